//! Finds the records that differ between this node and its peers, and makes them equal (anti-entropy).
//!
//! Pushes alone are not enough: messages are lost, nodes are down for a while, and the ring changes. Therefore nodes
//! also compare their records. One comparison with one peer is a *round*:
//!
//! 1. This node sends a digest of each partition in question. Equal partitions cost twenty bytes and end here.
//! 2. The peer lists the IDs and versions of its records in the partitions that differ.
//! 3. This node fetches the records that it lacks. The peer compares too if it lacks any.
//!
//! Rules:
//!
//! - At most one round with each peer is in progress. Further requests wait for the next round.
//! - In a large cluster only a few questions are open at a time. Each may need a handshake, and hundreds of them at once
//!   would all time out.
//! - A round has a [`Purpose`]: routine, or a takeover before this node becomes the owner of the partition. In a
//!   takeover, the peer stops deciding for the partition.
//! - Sealed records that expire before the *horizon*, the present hour, are ignored. If the peer's horizon is later, it
//!   only answers with that hour, and this node repeats the round with it.
//! - An unanswered request is repeated, and the answer to either copy counts. Otherwise a busy peer that always answers
//!   late would never finish a round.
//! - A record that several peers hold in the same version is fetched from one of them. The rounds with the other peers
//!   wait, and fetch the record themselves if that peer does not deliver it.
//!
//! This module does not know what the records contain, or which node should hold them.
//!
//! See Demers et al., "Epidemic Algorithms for Replicated Database Maintenance", PODC 1987.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flockwork_model::id::{Generation, NodeId, ObjectId, Partition};
use flockwork_model::job::Version;
use flockwork_model::scale::Scale;
use flockwork_model::time::Moment;
use flockwork_model::wire::{MAX_COMPARE_PARTITIONS, MAX_FETCH_JOBS, Message};

use crate::records::Records;
use flockwork_model::sequence_numbers::SequenceNumbers;

/// How often a request is sent in one round. The timeout doubles each time. After that a new round begins, with new
/// digests.
const MAX_REQUESTS_PER_ROUND: u32 = 4;
/// The timeout for requested records is this many times longer than the timeout for the first answer.
const FETCH_TIMEOUT_FACTOR: u32 = 4;
/// The most questions that wait for their answers in a large cluster.
const MAX_OPEN_QUESTIONS: usize = 2;
/// A question no longer counts as open when it was sent this often, because its peer may be down.
const OPEN_UNTIL_REQUESTS: u32 = 3;

/// Why partitions are compared. If there are two reasons, the higher one counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Purpose {
    /// To keep replicas equal.
    Routine,
    /// To learn the latest state of a partition before this node becomes its owner.
    Takeover,
}

/// The requested comparisons and the rounds in progress.
#[derive(Debug)]
pub struct Comparison {
    answer_timeout: Duration,
    lag: Duration,
    numbers: SequenceNumbers,
    wanted: BTreeMap<NodeId, BTreeMap<Partition, Purpose>>,
    rounds: BTreeMap<NodeId, Round>,
    /// The records that are being fetched, or will be.
    fetches: BTreeMap<ObjectId, PendingFetch>,
    /// The peers to which the present request must be sent again.
    to_repeat: BTreeSet<NodeId>,
    /// The latest horizon that each peer has used.
    horizons: BTreeMap<NodeId, u32>,
    /// How often each peer has finished a round or delivered records.
    progress: BTreeMap<NodeId, u64>,
    /// The partitions whose latest difference from a peer was only that one copy lacked the bytes of pieces.
    equal_records: BTreeSet<(NodeId, Partition)>,
    /// Whether the open questions are limited, and the peer of the latest one. Peers take turns then.
    is_limited: bool,
    last_asked: NodeId,
}

#[derive(Debug)]
struct Round {
    number: u64,
    horizon: u32,
    purpose: Purpose,
    /// The compared partitions, with their digests at the time of the request.
    partitions: BTreeMap<Partition, Version>,
    differing: BTreeSet<Partition>,
    /// The records that the peer has not written to its disk yet.
    unsaved: BTreeSet<ObjectId>,
    /// The records that are still to be requested, in the versions that the peer has.
    to_fetch: Vec<(ObjectId, Version)>,
    /// The requested records that have not arrived yet.
    requested: BTreeMap<ObjectId, Version>,
    /// Records that the peer has too, but that are fetched from another peer.
    fetched_elsewhere: BTreeSet<ObjectId>,
    fetching: bool,
    /// When the request was sent for the first time.
    asked_at: Moment,
    requests_sent: u32,
    give_up_at: Moment,
}

/// A record that is being fetched from one peer.
#[derive(Debug)]
struct PendingFetch {
    version: Version,
    from: NodeId,
    /// The other peers that have the same version.
    other_holders: Vec<NodeId>,
}

impl Round {
    fn question(&self) -> Message {
        let digests = self.partitions.iter().map(|(partition, digest)| (*partition, *digest)).collect();
        let takeover = self.purpose == Purpose::Takeover;
        Message::Compare { round: self.number, takeover, horizon: self.horizon, digests }
    }
}

/// The result of a finished round.
#[derive(Debug)]
pub struct ComparisonResult {
    pub peer: NodeId,
    pub purpose: Purpose,
    /// When the request was sent for the first time.
    pub asked_at: Moment,
    /// The horizon of the round: sealed records that expire before this hour were ignored.
    pub horizon: u32,
    /// The partitions that were equal when the request was sent, with their digests.
    pub same: Vec<(Partition, Version)>,
    /// The partitions that differed. This node has already merged all records that the peer had.
    pub differed: Vec<Partition>,
    /// The records that the peer had not written to its disk when it answered.
    pub unsaved: BTreeSet<ObjectId>,
}

/// The content of a [`Message::Differences`].
#[derive(Debug)]
pub struct ComparisonAnswer {
    pub round: u64,
    pub horizon: u32,
    /// The records of the peer in the partitions that differ.
    pub partitions: Vec<(Partition, Vec<(ObjectId, Version)>)>,
    /// The records that the peer has not written to its disk yet.
    pub unsaved: Vec<ObjectId>,
}

/// How the records of a peer differ from those of this node.
#[derive(Debug, Default)]
pub struct Difference {
    /// Records that the peer has on disk in the same version.
    pub same: Vec<(ObjectId, Version)>,
    /// Records for which this node lacks blobs that the peer has.
    pub has_blobs_of: Vec<ObjectId>,
}

impl Comparison {
    /// Creates the state of a node's present run. A request that is not answered within `answer_timeout` is repeated.
    pub fn new(start: Generation, answer_timeout: Duration) -> Self {
        Self {
            answer_timeout,
            lag: Duration::ZERO,
            numbers: SequenceNumbers::of(start),
            wanted: BTreeMap::new(),
            rounds: BTreeMap::new(),
            fetches: BTreeMap::new(),
            to_repeat: BTreeSet::new(),
            horizons: BTreeMap::new(),
            progress: BTreeMap::new(),
            equal_records: BTreeSet::new(),
            is_limited: false,
            last_asked: NodeId(0),
        }
    }

    /// Gives all answers this much more time.
    pub(crate) fn set_lag(&mut self, lag: Duration) {
        self.lag = lag;
    }

    pub(crate) fn set_scale(&mut self, scale: Scale) {
        self.is_limited = !scale.is_quick();
    }

    /// Withdraws the questions for a takeover that were not sent yet, because they would stop the present owner. They
    /// become routine ones if this node `has_records` of the partition.
    pub(crate) fn withdraw_takeover(&mut self, partition: Partition, has_records: bool) {
        self.wanted.retain(|_, wanted| {
            if wanted.get(&partition) == Some(&Purpose::Takeover) {
                wanted.remove(&partition);
                wanted.extend(has_records.then_some((partition, Purpose::Routine)));
            }
            !wanted.is_empty()
        });
    }

    /// The peer of the next new round. If questions are limited, takeovers come first.
    fn next_peer(&self) -> Option<NodeId> {
        let mut free = self.wanted.iter().filter(|(peer, _)| !self.rounds.contains_key(peer));
        if !self.is_limited {
            return free.next().map(|(peer, _)| *peer);
        }
        let open = self.rounds.values().filter(|round| !round.fetching && round.requests_sent < OPEN_UNTIL_REQUESTS);
        if open.count() >= MAX_OPEN_QUESTIONS {
            return None;
        }
        let turn = |(peer, wanted): &(&NodeId, &BTreeMap<Partition, Purpose>)| {
            (Reverse(wanted.values().copied().max()), **peer <= self.last_asked)
        };
        free.min_by_key(turn).map(|(peer, _)| *peer)
    }

    pub fn request(&mut self, peer: NodeId, partition: Partition, purpose: Purpose) {
        let wanted = self.wanted.entry(peer).or_default().entry(partition).or_insert(purpose);
        *wanted = purpose.max(*wanted);
    }

    pub fn handle_node_down(&mut self, peer: NodeId) {
        self.wanted.remove(&peer);
        self.end_round(peer);
        self.horizons.remove(&peer);
        self.progress.remove(&peer);
        self.equal_records.retain(|(node, _)| *node != peer);
    }

    /// Returns the peers that owe an answer, each with a number that grows when it makes progress.
    pub(crate) fn awaited(&self) -> impl Iterator<Item = (NodeId, u64)> + '_ {
        let awaited = self.rounds.iter().filter(|(_, round)| !round.fetching || !round.requested.is_empty());
        awaited.map(|(peer, _)| (*peer, self.progress.get(peer).copied().unwrap_or(0)))
    }

    /// Returns the partitions in which unfinished rounds have found differences, each with the peer.
    pub(crate) fn differing(&self) -> impl Iterator<Item = (Partition, NodeId)> + '_ {
        self.rounds.iter().flat_map(|(peer, round)| round.differing.iter().map(move |partition| (*partition, *peer)))
    }

    /// Whether the latest difference from `peer` was only that one copy lacked the bytes of pieces.
    pub(crate) fn differs_only_in_pieces(&self, partition: Partition, peer: NodeId) -> bool {
        self.equal_records.contains(&(peer, partition))
    }

    /// Whether a comparison of `partition` with `peer` is requested or in progress.
    pub fn is_pending(&self, peer: NodeId, partition: Partition) -> bool {
        self.wanted.get(&peer).is_some_and(|wanted| wanted.contains_key(&partition))
            || self.rounds.get(&peer).is_some_and(|round| round.partitions.contains_key(&partition))
    }

    /// Returns the next request to send: a repeated one, or the first one of a new round. `hour` is the present hour.
    pub fn poll_message(&mut self, now: Moment, hour: u32, records: &Records) -> Option<(NodeId, Message)> {
        while let Some(peer) = self.to_repeat.pop_first() {
            if let Some(round) = self.rounds.get_mut(&peer).filter(|round| !round.fetching) {
                round.give_up_at = now + self.answer_timeout * (1 << round.requests_sent);
                round.requests_sent += 1;
                return Some((peer, round.question()));
            }
        }
        let peer = self.next_peer()?;
        self.last_asked = peer;
        let wanted = self.wanted.get_mut(&peer)?;
        let purpose = wanted.values().copied().max()?;
        let horizon = self.horizons.get(&peer).copied().unwrap_or(0).max(hour);
        let chosen: BTreeMap<Partition, Version> = wanted
            .iter()
            .filter(|(_, reason)| **reason == purpose)
            .map(|(partition, _)| (*partition, records.digest(*partition, horizon)))
            .take(MAX_COMPARE_PARTITIONS)
            .collect();
        wanted.retain(|partition, _| !chosen.contains_key(partition));
        if wanted.is_empty() {
            self.wanted.remove(&peer);
        }
        let number = self.numbers.take();
        let round = Round {
            number,
            horizon,
            purpose,
            partitions: chosen,
            differing: BTreeSet::new(),
            unsaved: BTreeSet::new(),
            to_fetch: Vec::new(),
            requested: BTreeMap::new(),
            fetched_elsewhere: BTreeSet::new(),
            fetching: false,
            asked_at: now,
            requests_sent: 1,
            give_up_at: now + self.answer_timeout,
        };
        let question = round.question();
        self.rounds.insert(peer, round);
        Some((peer, question))
    }

    /// Handles the peer's list of records in the partitions that differ. Records for which `wants` returns false are
    /// not fetched.
    pub fn handle_differences(
        &mut self,
        now: Moment,
        peer: NodeId,
        answer: ComparisonAnswer,
        records: &Records,
        wants: impl Fn(ObjectId) -> bool,
    ) -> Difference {
        let ComparisonAnswer { round: number, horizon, partitions, unsaved } = answer;
        let mut difference = Difference::default();
        let Some(round) = self.rounds.get_mut(&peer).filter(|round| round.number == number && !round.fetching) else {
            return difference;
        };
        if horizon > round.horizon {
            self.horizons.insert(peer, horizon);
            self.restart_round(peer);
            return difference;
        }
        let horizon = round.horizon;
        // The clock of the other node may be corrected.
        self.horizons.remove(&peer);
        round.unsaved.extend(unsaved);
        let mut to_fetch = Vec::new();
        for (partition, theirs) in partitions {
            if !round.partitions.contains_key(&partition) {
                continue;
            }
            round.differing.insert(partition);
            let mut theirs: BTreeMap<ObjectId, Version> = theirs.into_iter().collect();
            let mut are_records_equal = true;
            for (job, held) in records.in_partition(partition).filter(|(_, held)| held.counts_at(horizon)) {
                let their_version = theirs.remove(&job);
                are_records_equal &= their_version.is_some_and(|version| {
                    version == held.compared()
                        || held.is_piece() && [held.version, held.compared_without_blobs()].contains(&version)
                });
                match their_version {
                    Some(version) if version == held.compared() => {
                        if !round.unsaved.contains(&job) {
                            difference.same.push((job, version));
                        }
                    }
                    Some(version) if version == held.version => difference.has_blobs_of.push(job),
                    Some(version) if version != held.compared_without_blobs() => to_fetch.push((job, version)),
                    // The peer lacks the record or its blobs, and fetches them itself.
                    Some(_) | None => {}
                }
            }
            if are_records_equal && theirs.is_empty() {
                self.equal_records.insert((peer, partition));
            } else {
                self.equal_records.remove(&(peer, partition));
            }
            // Ignores IDs that belong to another partition. The next comparison of this partition would not find them.
            to_fetch.extend(theirs.into_iter().filter(|(job, _)| records.partition_of(*job) == partition));
        }
        round.fetching = true;
        round.give_up_at = now + self.answer_timeout * FETCH_TIMEOUT_FACTOR;
        to_fetch.retain(|(job, _)| wants(*job));
        for (job, version) in to_fetch {
            self.plan_fetch(peer, job, version);
        }
        difference
    }

    /// Plans to fetch this version of a record from `peer`, or waits if the same version is being fetched from another
    /// peer.
    fn plan_fetch(&mut self, peer: NodeId, job: ObjectId, version: Version) {
        let Some(round) = self.rounds.get_mut(&peer) else {
            return;
        };
        match self.fetches.get_mut(&job) {
            Some(fetch) if fetch.version == version && fetch.from != peer => {
                fetch.other_holders.push(peer);
                round.fetched_elsewhere.insert(job);
                return;
            }
            Some(_) => {}
            None => {
                self.fetches.insert(job, PendingFetch { version, from: peer, other_holders: Vec::new() });
            }
        }
        round.to_fetch.push((job, version));
    }

    /// Handles requested records that have arrived and were merged. `arrived` contains their versions after the merge.
    /// `last` is true for the last message of the answer.
    pub fn handle_fetched(
        &mut self,
        now: Moment,
        peer: NodeId,
        number: u64,
        arrived: impl IntoIterator<Item = (ObjectId, Version)>,
        last: bool,
    ) {
        let Some(round) = self.rounds.get_mut(&peer).filter(|round| round.number == number && round.fetching) else {
            return;
        };
        *self.progress.entry(peer).or_default() += 1;
        let mut settled: Vec<(ObjectId, bool)> = Vec::new();
        for (job, version) in arrived {
            if let Some(wanted) = round.requested.remove(&job) {
                settled.push((job, wanted == version));
            }
        }
        if last {
            settled.extend(std::mem::take(&mut round.requested).into_keys().map(|job| (job, false)));
        }
        round.give_up_at = now + self.answer_timeout * FETCH_TIMEOUT_FACTOR;
        for other in self.rounds.values_mut().filter(|round| !round.fetched_elsewhere.is_empty()) {
            other.give_up_at = now + self.answer_timeout * FETCH_TIMEOUT_FACTOR;
        }
        for (job, has_arrived) in settled {
            self.end_fetch(peer, job, has_arrived);
        }
    }

    /// Ends the fetch of a record from `peer`. If the requested version has not arrived, the record is requested from
    /// another peer that has it.
    fn end_fetch(&mut self, peer: NodeId, job: ObjectId, has_arrived: bool) {
        if self.fetches.get(&job).is_none_or(|fetch| fetch.from != peer) {
            return;
        }
        let Some(PendingFetch { version, other_holders, .. }) = self.fetches.remove(&job) else {
            return;
        };
        for other in other_holders {
            if let Some(round) = self.rounds.get_mut(&other) {
                round.fetched_elsewhere.remove(&job);
            }
            if !has_arrived {
                self.plan_fetch(other, job, version);
            }
        }
    }

    /// Removes a round, and leaves its unfinished fetches to the other rounds.
    fn end_round(&mut self, peer: NodeId) -> Option<Round> {
        let round = self.rounds.remove(&peer)?;
        for job in &round.fetched_elsewhere {
            if let Some(fetch) = self.fetches.get_mut(job) {
                fetch.other_holders.retain(|other| *other != peer);
            }
        }
        let to_fetch = round.to_fetch.iter().map(|(job, _)| *job);
        for job in to_fetch.chain(round.requested.keys().copied()) {
            self.end_fetch(peer, job, false);
        }
        Some(round)
    }

    /// Returns the next action of a round that can continue.
    pub fn poll_action(&mut self) -> Option<ComparisonAction> {
        let can_go_on = |round: &Round| {
            round.fetching
                && round.requested.is_empty()
                && (!round.to_fetch.is_empty() || round.fetched_elsewhere.is_empty())
        };
        let peer = self.rounds.iter().find(|(_, round)| can_go_on(round)).map(|(peer, _)| *peer)?;
        let round = self.rounds.get_mut(&peer)?;
        if !round.to_fetch.is_empty() {
            let rest = round.to_fetch.split_off(round.to_fetch.len().min(MAX_FETCH_JOBS));
            let requested = std::mem::replace(&mut round.to_fetch, rest);
            let jobs = requested.iter().map(|(job, _)| *job).collect();
            round.requested.extend(requested);
            return Some(ComparisonAction::Ask(peer, Message::Fetch { round: round.number, jobs }));
        }
        let Round { purpose, asked_at, horizon, partitions, differing, unsaved, .. } = self.end_round(peer)?;
        *self.progress.entry(peer).or_default() += 1;
        let same = partitions.into_iter().filter(|(partition, _)| !differing.contains(partition)).collect();
        let differed = differing.into_iter().collect();
        Some(ComparisonAction::Done(ComparisonResult { peer, purpose, asked_at, horizon, same, differed, unsaved }))
    }

    pub fn poll_timeout(&self) -> Option<Moment> {
        self.rounds.values().map(|round| round.give_up_at + self.lag).min()
    }

    /// Repeats unanswered requests. Restarts rounds that had no answer for too long, or that stopped while fetching.
    pub fn handle_timeout(&mut self, now: Moment) {
        let late: Vec<(NodeId, bool)> = self
            .rounds
            .iter()
            .filter(|(_, round)| round.give_up_at + self.lag <= now)
            .map(|(peer, round)| (*peer, round.fetching || round.requests_sent >= MAX_REQUESTS_PER_ROUND))
            .collect();
        for (peer, is_over) in late {
            if is_over {
                self.restart_round(peer);
            } else {
                self.to_repeat.insert(peer);
            }
        }
    }

    /// Restarts all rounds, because this process was frozen and the answers that have arrived meanwhile are old.
    pub fn start_over(&mut self) {
        for peer in self.rounds.keys().copied().collect::<Vec<_>>() {
            self.restart_round(peer);
        }
    }

    fn restart_round(&mut self, peer: NodeId) {
        if let Some(round) = self.end_round(peer) {
            for partition in round.partitions.into_keys() {
                self.request(peer, partition, round.purpose);
            }
        }
    }
}

/// The next action of a round.
#[derive(Debug)]
pub enum ComparisonAction {
    /// Send this message to this peer.
    Ask(NodeId, Message),
    Done(ComparisonResult),
}

#[cfg(test)]
mod tests {
    use super::*;

    const B: NodeId = NodeId(0xb);
    const C: NodeId = NodeId(0xc);
    const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
    const ALL: Partition = Partition(0);

    /// Returns an empty node that has received these lists of records from its peers.
    fn after_answers(answers: &[(NodeId, &[(u128, u128)])]) -> (Comparison, Records) {
        let (mut comparison, records) = (Comparison::new(Generation(1), ANSWER_TIMEOUT), Records::new(1));
        for (peer, theirs) in answers {
            comparison.request(*peer, ALL, Purpose::Takeover);
            let (_, question) = comparison.poll_message(Moment::START, 0, &records).unwrap();
            let Message::Compare { round, .. } = question else { panic!("{question:?}") };
            let theirs = theirs.iter().map(|(job, version)| (ObjectId(*job), Version(*version))).collect();
            let answer = ComparisonAnswer { round, horizon: 0, partitions: vec![(ALL, theirs)], unsaved: vec![] };
            comparison.handle_differences(Moment::START, *peer, answer, &records, |_| true);
        }
        (comparison, records)
    }

    /// Returns the requests for records that it sends. An empty list means that the round with this peer has finished.
    fn poll_requests(comparison: &mut Comparison) -> Vec<(NodeId, Vec<u128>)> {
        let describe = |step| match step {
            ComparisonAction::Ask(peer, Message::Fetch { jobs, .. }) => (peer, jobs.iter().map(|job| job.0).collect()),
            ComparisonAction::Ask(_, other) => panic!("{other:?}"),
            ComparisonAction::Done(compared) => (compared.peer, vec![]),
        };
        std::iter::from_fn(|| comparison.poll_action().map(describe)).collect()
    }

    fn receive(comparison: &mut Comparison, peer: NodeId, arrived: &[(u128, u128)]) {
        let arrived = arrived.iter().map(|(job, version)| (ObjectId(*job), Version(*version)));
        let round = comparison.rounds[&peer].number;
        comparison.handle_fetched(Moment::START, peer, round, arrived, true);
    }

    #[test]
    fn equal_records_are_fetched_from_one_peer() {
        let (mut comparison, _) = after_answers(&[(B, &[(1, 10), (2, 20)]), (C, &[(1, 10), (2, 21), (3, 30)])]);
        assert_eq!(poll_requests(&mut comparison), [(B, vec![1, 2]), (C, vec![2, 3])], "the versions of job 2 differ");
        receive(&mut comparison, C, &[(2, 21), (3, 30)]);
        assert_eq!(poll_requests(&mut comparison), [], "job 1 is still being fetched from B");
        receive(&mut comparison, B, &[(1, 10), (2, 22)]);
        assert_eq!(poll_requests(&mut comparison), [(B, vec![]), (C, vec![])]);
        assert!(comparison.fetches.is_empty());
    }

    #[test]
    fn undelivered_version_is_fetched_from_the_next_peer() {
        let (mut comparison, _) = after_answers(&[(B, &[(1, 10), (2, 20)]), (C, &[(1, 10), (2, 20)])]);
        assert_eq!(poll_requests(&mut comparison), [(B, vec![1, 2])]);
        receive(&mut comparison, B, &[(2, 19)]);
        assert_eq!(
            poll_requests(&mut comparison),
            [(B, vec![]), (C, vec![2, 1])],
            "B has deleted job 1 and has an older version of job 2"
        );
        receive(&mut comparison, C, &[(1, 10), (2, 20)]);
        assert_eq!(poll_requests(&mut comparison), [(C, vec![])]);
        assert!(comparison.fetches.is_empty());
    }

    #[test]
    fn peer_that_is_down_is_replaced_by_the_next_one() {
        let (mut comparison, _) = after_answers(&[(B, &[(1, 10)]), (C, &[(1, 10)])]);
        assert_eq!(poll_requests(&mut comparison), [(B, vec![1])]);
        comparison.handle_node_down(B);
        assert_eq!(poll_requests(&mut comparison), [(C, vec![1])]);
        comparison.handle_node_down(C);
        assert_eq!(poll_requests(&mut comparison), []);
        assert!(comparison.fetches.is_empty());
    }

    #[test]
    fn round_restarts_after_its_timeout() {
        let (mut comparison, records) = after_answers(&[(B, &[(1, 10)]), (C, &[(1, 10)])]);
        assert_eq!(poll_requests(&mut comparison), [(B, vec![1])]);
        let late = comparison.poll_timeout().unwrap();
        comparison.handle_timeout(late);
        assert!(comparison.fetches.is_empty() && comparison.is_pending(B, ALL) && comparison.is_pending(C, ALL));
        assert!(comparison.poll_message(late, 0, &records).is_some());
    }

    #[test]
    fn node_of_a_large_cluster_asks_few_peers_at_once_and_waits_for_no_silent_one() {
        let (mut comparison, records) = (Comparison::new(Generation(1), ANSWER_TIMEOUT), Records::new(2));
        comparison.set_scale(Scale(200));
        for peer in 1..=5 {
            comparison.request(NodeId(peer), ALL, if peer == 4 { Purpose::Takeover } else { Purpose::Routine });
        }
        comparison.request(NodeId(6), Partition(1), Purpose::Takeover);
        comparison.withdraw_takeover(Partition(1), false);
        let mut asked_at = |now: Moment| {
            comparison.handle_timeout(now);
            std::iter::from_fn(|| comparison.poll_message(now, 0, &records)).map(|(peer, _)| peer.0).collect::<Vec<_>>()
        };
        assert_eq!(asked_at(Moment::START), [4, 5]);
        assert_eq!(asked_at(Moment::START + ANSWER_TIMEOUT), [4, 5]);
        assert_eq!(asked_at(Moment::START + ANSWER_TIMEOUT * 3), [4, 5, 1, 2]);
    }
}
