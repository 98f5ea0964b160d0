//! Defines the *round*: an attempt that runs on several nodes, with one *rank* on each.
//!
//! - A round is part of one [`Attempt`]. So retries, lost marks, rivals and checkpoints follow the rules of all attempts.
//! - Rank 0 is the executor of that attempt. It reports the outcome, which is that of the rank with the worst end.
//! - The nodes of the ranks never change. Every other field merges by its maximum, so the merge is commutative, associative
//!   and idempotent.
//! - A [broken](Round::is_broken) round stays broken in every later copy.

use std::cmp::Reverse;

use serde::{Deserialize, Serialize};

use super::attempt::{Attempt, Exit, Usage};
use super::report::Checkpoint;
use crate::encoding::{at_most, is_default};
use crate::file::FileRef;
use crate::id::{Actor, Dot, NodeId, ObjectId};
use crate::time::Timestamp;

/// The maximum number of nodes of one job.
pub const MAX_RANKS: usize = 256;

/// The ports of rounds. They lie below those that Linux gives to outgoing connections.
const PORTS: std::ops::Range<u16> = 20_000..30_000;

/// The ranks of one attempt.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Round {
    /// The ranks, in the order of their numbers. Each has another node.
    #[serde(deserialize_with = "at_most::<_, _, MAX_RANKS>")]
    pub ranks: Vec<Rank>,
}

/// The part of a round that runs on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rank {
    /// The node, in one of its starts.
    pub executor: Actor,
    /// The IP address at which the other ranks reach the node.
    pub address: String,
    /// Present when the node has capacity and the checkpoint. It starts its pod when all ranks are ready.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ready: Option<Ready>,
    /// Whether the node has told the pod to end for a reason of its own, such as a shutdown.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_stopping: bool,
    /// The worst end that a node has written.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub end: Option<RankEnd>,
    /// The write in which the node itself reported the end. For rank 0, the outcome of the attempt says this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reported: Option<Dot>,
    /// The files that the rank left. Rank 0 adds them to those of the attempt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub files: Option<FileRef>,
    /// The processor time and memory that the rank used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub usage: Option<Usage>,
}

/// The state in which a rank starts. All ranks of a round must have an equal one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Ready {
    /// The attempt that saved the checkpoint, and the number of that report.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    checkpoint: Option<(Dot, u64)>,
}

impl Ready {
    /// The state of a rank that continues from `checkpoint`.
    pub fn with(checkpoint: Option<&Checkpoint>) -> Self {
        Self { checkpoint: checkpoint.map(|checkpoint| (checkpoint.claim, checkpoint.serial)) }
    }
}

/// How a rank has ended. Merges by maximum, in the order of the fields.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RankEnd {
    /// The kind of the end.
    pub phase: RankPhase,
    /// The time of the end, by the clock of the node that wrote it.
    pub at: Timestamp,
    /// How the pod ended. Absent if it never ran, or if that is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exit: Option<Exit>,
    /// The reason, as text for users.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
}

/// The kinds of ends, from the best to the worst.
///
/// Ranks usually fail when another one vanishes. So a loss and a return outrank a failure, and the round uses no retry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum RankPhase {
    /// The rank ended with exit code 0.
    Succeeded,
    /// The rank was stopped, because its job was stopped or another rank had ended badly.
    Stopped,
    /// The rank ended with an error.
    Failed,
    /// The node gave the rank back, for instance because it shut down.
    Returned,
    /// The node went down or was restarted.
    Lost,
}

/// Returns the port at which rank 0 may listen in attempt `number` of a job. Successive attempts have different ports.
pub fn port_of(job: ObjectId, number: u32) -> u16 {
    let offset = job.0.wrapping_add(number.into()) % PORTS.len() as u128;
    PORTS.start + offset as u16
}

/// Returns a host file for Open MPI, from the address and the number of processes of each rank.
pub fn host_file<'a>(ranks: impl IntoIterator<Item = (&'a str, u32)>) -> String {
    let mut hosts: Vec<(&str, u32)> = Vec::new();
    for (address, slots) in ranks {
        // Several nodes of one machine have one address, and Open MPI refuses a second line for it.
        match hosts.iter_mut().find(|(known, _)| *known == address) {
            Some((_, sum)) => *sum = sum.saturating_add(slots),
            None => hosts.push((address, slots)),
        }
    }
    hosts.iter().map(|(address, slots)| format!("{address} slots={slots}\n")).collect()
}

/// Converts a [`host_file`] for the launcher of MPICH.
pub fn for_hydra(host_file: &str) -> String {
    host_file.replace(" slots=", ":")
}

/// The variables with the path of a [`host_file`], for Open MPI 4 and 5.
pub const HOST_FILE_VARIABLES: [&str; 2] = ["OMPI_MCA_orte_default_hostfile", "PRTE_MCA_prte_default_hostfile"];

/// The variables that name the network interface of a rank.
pub const INTERFACE_VARIABLES: [&str; 6] = [
    "FLOCKWORK_INTERFACE",
    "GLOO_SOCKET_IFNAME",
    "HYDRA_IFACE",
    "FI_TCP_IFACE",
    "NCCL_SOCKET_IFNAME",
    "UCX_NET_DEVICES",
];

impl Rank {
    /// Creates a rank that is not ready yet.
    pub fn new(executor: Actor, address: String) -> Self {
        Self { executor, address, ready: None, is_stopping: false, end: None, reported: None, files: None, usage: None }
    }

    /// The kind of the rank's end. `None` while it has not ended.
    pub fn phase(&self) -> Option<RankPhase> {
        self.end.as_ref().map(|end| end.phase)
    }

    /// Sets the end, unless a worse one is known.
    pub fn note_end(&mut self, end: RankEnd) {
        self.end = self.end.take().max(Some(end));
    }

    fn merge(&mut self, other: &Self) {
        self.ready = self.ready.max(other.ready);
        self.is_stopping |= other.is_stopping;
        other.end.iter().for_each(|end| self.note_end(end.clone()));
        self.reported = self.reported.max(other.reported);
        self.files = self.files.max(other.files);
        self.usage = self.usage.max(other.usage);
    }
}

impl Round {
    /// The number of the rank that runs on `node`.
    pub fn rank_on(&self, node: NodeId) -> Option<usize> {
        self.ranks.iter().position(|rank| rank.executor.node == node)
    }

    /// Whether every rank is ready. No pod of the round starts before that.
    pub fn are_all_ready(&self) -> bool {
        self.ranks.iter().all(|rank| rank.ready.is_some())
    }

    /// Whether the round can no longer succeed.
    pub fn is_broken(&self) -> bool {
        self.ranks.iter().any(|rank| rank.is_stopping || rank.phase() > Some(RankPhase::Succeeded))
    }

    /// Whether the command of a rank has failed.
    pub fn has_failure(&self) -> bool {
        self.ranks.iter().any(|rank| rank.phase() == Some(RankPhase::Failed))
    }

    /// The ranks after the first one.
    pub fn followers(&self) -> &[Rank] {
        self.ranks.get(1..).unwrap_or_default()
    }

    /// The number and the end of the rank that decides the outcome: the earliest of those with the worst end.
    pub fn worst_end(&self) -> Option<(usize, &RankEnd)> {
        let ends = self.ranks.iter().enumerate().filter_map(|(number, rank)| Some((number, rank.end.as_ref()?)));
        ends.max_by_key(|(number, end)| (end.phase, Reverse((end.at, *number))))
    }

    pub(super) fn merge_into(own: &mut Option<Box<Self>>, other: Option<&Self>) {
        fn places(round: &Round) -> impl Iterator<Item = (Actor, &str)> {
            round.ranks.iter().map(|rank| (rank.executor, rank.address.as_str()))
        }
        let Some(other) = other else { return };
        // Two copies have different nodes only if a node has a fault.
        match own.as_deref_mut().map(|own| (places(own).cmp(places(other)), own)) {
            Some((std::cmp::Ordering::Equal, own)) => {
                own.ranks.iter_mut().zip(&other.ranks).for_each(|(own, other)| own.merge(other));
            }
            Some((std::cmp::Ordering::Greater, _)) => {}
            Some((std::cmp::Ordering::Less, _)) | None => *own = Some(Box::new(other.clone())),
        }
    }
}

impl Attempt {
    /// The ranks after the first one. Empty unless the attempt is a round.
    pub fn followers(&self) -> &[Rank] {
        self.round.as_deref().map_or(&[], Round::followers)
    }

    /// All nodes that run the attempt, beginning with its executor.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> + '_ {
        [self.claim.executor.node].into_iter().chain(self.followers().iter().map(|rank| rank.executor.node))
    }

    /// The nodes of the ranks after the first one that have not reported their ends.
    pub fn unreported_followers(&self) -> impl Iterator<Item = Actor> + '_ {
        self.followers().iter().filter(|rank| rank.reported.is_none()).map(|rank| rank.executor)
    }

    /// The node on which the attempt got its outcome: its executor, or the node of the rank that ended worst.
    pub fn node_of_outcome(&self) -> NodeId {
        let round = self.round.as_deref().filter(|_| self.outcome.reported_by_executor);
        let worst = round.and_then(|round| {
            let (number, end) = round.worst_end()?;
            (end.phase >= RankPhase::Failed).then(|| round.ranks[number].executor)
        });
        worst.unwrap_or(self.claim.executor).node
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::id::Generation;

    const PHASES: [RankPhase; 5] =
        [RankPhase::Succeeded, RankPhase::Stopped, RankPhase::Failed, RankPhase::Returned, RankPhase::Lost];

    fn rank(node: u32, end: Option<(RankPhase, u64)>) -> Rank {
        let end = end.map(|(phase, at)| RankEnd { phase, at: Timestamp(at), exit: None, reason: String::new() });
        Rank { end, ..Rank::new(Actor { node: NodeId(node), generation: Generation(1) }, String::new()) }
    }

    fn any_round() -> impl Strategy<Value = Option<Box<Round>>> {
        let end = proptest::option::of((proptest::sample::select(&PHASES[..]), 0..3u64));
        let any_rank = (0..2u32, end, any::<bool>(), any::<bool>()).prop_map(|(node, end, is_stopping, is_ready)| {
            Rank { is_stopping, ready: is_ready.then(|| Ready::with(None)), ..rank(node, end) }
        });
        proptest::option::of(proptest::collection::vec(any_rank, 1..3).prop_map(|ranks| Box::new(Round { ranks })))
    }

    fn merged(one: &Option<Box<Round>>, other: &Option<Box<Round>>) -> Option<Box<Round>> {
        let mut merged = one.clone();
        Round::merge_into(&mut merged, other.as_deref());
        merged
    }

    proptest! {
        #[test]
        fn merge_is_commutative_associative_and_idempotent(a in any_round(), b in any_round(), c in any_round()) {
            prop_assert_eq!(merged(&a, &b), merged(&b, &a));
            prop_assert_eq!(merged(&merged(&a, &b), &c), merged(&a, &merged(&b, &c)));
            prop_assert_eq!(merged(&a, &a), a);
        }
    }

    #[test]
    fn host_file_has_one_line_for_each_address() {
        assert_eq!(host_file([("::2", 4), ("::1", 3), ("::2", 4)]), "::2 slots=8\n::1 slots=3\n");
    }

    #[test]
    fn loss_outranks_failures_and_the_first_failure_outranks_later_ones() {
        let ends = [(RankPhase::Failed, 9), (RankPhase::Failed, 5), (RankPhase::Stopped, 1)];
        let mut round = Round { ranks: (0..).zip(ends).map(|(node, end)| rank(node, Some(end))).collect() };
        assert_eq!(round.worst_end().unwrap().0, 1);
        round.ranks.push(rank(3, Some((RankPhase::Lost, 20))));
        assert_eq!(round.worst_end().unwrap().0, 3);
    }
}
