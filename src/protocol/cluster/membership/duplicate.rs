//! Decides which of several processes with one node id is the member.
//!
//! Processes share an id if a data directory was copied. Each of them asks the others directly, and asks other members
//! which process they follow. A member that follows a process reaches the node at the address of that process.
//!
//! | other members follow | the process that must stop |
//! |---|---|
//! | one of the processes | each of the others |
//! | different processes | the earlier start, because members replace a live start only by a later one |
//! | none of them | the later start |
//!
//! - Both processes reach the same result, because they ask the same members.
//! - A member pings the process that it follows, and reports the generation of that process. Two starts within one second
//!   have the same generation. Then the member follows the process that got its ping.
//! - A process that answers neither directly nor to a member has ended. Most such processes are earlier starts of this
//!   node at another address, which gossip still mentions.
//! - A process that has started does not join before this is decided.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use flockwork_model::id::{Generation, NodeId};
use flockwork_model::time::Moment;

/// A process has ended if it leaves more than this many questions in a row unanswered.
const MAX_SILENCES: u32 = 3;
/// How many rounds of questions are needed before an answer counts. The first packets may still be on their way.
const MIN_ROUNDS: u32 = 2;
/// After this many rounds, no further answer of a member is expected.
const MAX_ROUNDS: u32 = 4;
/// The time between two rounds after the role is decided, in probe intervals.
const DECIDED_INTERVALS: u32 = 5;
/// The maximum number of other processes that are remembered.
const MAX_PROCESSES: usize = 16;

/// One process. The later start has the higher generation. If the generations are equal, the higher address counts as
/// later.
pub(super) type ProcessStart = (Generation, SocketAddr);

/// The error message of a process that must not run as `node`, because another process does so at `addr`.
pub fn explain_duplicate(node: NodeId, addr: SocketAddr) -> String {
    format!(
        "node {node} already runs at {addr}, and this process has the same identity: its data directory is a copy. \
         Start it with an empty --data-dir, and it joins as a new node; or stop the other process first"
    )
}

/// The other processes with this node's id, and what the members say about them.
#[derive(Debug)]
pub(super) struct Duplicates {
    own: ProcessStart,
    others: BTreeMap<ProcessStart, Process>,
    /// The start that each asked member follows, and the round in which the member answered.
    followed: BTreeMap<NodeId, (Followed, u32)>,
    /// The members that have pinged this process in this round.
    pinged_by: BTreeSet<NodeId>,
    round: u32,
    asked_at: Option<Moment>,
    /// The number of the last question to the members.
    seq: u64,
}

/// The process that a member follows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Followed {
    Own,
    Other(Generation),
}

#[derive(Debug, Default)]
struct Process {
    /// The number of the last question to the process.
    seq: u64,
    answered: bool,
    silences: u32,
    /// How many questions the process was sent.
    rounds: u32,
}

impl Process {
    fn has_ended(&self) -> bool {
        self.silences > MAX_SILENCES
    }

    fn is_running(&self) -> bool {
        self.answered && !self.has_ended()
    }
}

/// The role of this process among those with its id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    /// No other process answers.
    Alone,
    /// The decision is open. The address is that of another process, if one has answered.
    Undecided(Option<SocketAddr>),
    /// This process is the member. Another one runs at this address and must stop.
    Member(SocketAddr),
    /// This process must stop. The member is the process at this address.
    Superfluous(SocketAddr),
}

impl Duplicates {
    pub(super) fn new(own: ProcessStart) -> Self {
        let (others, followed, pinged_by) = Default::default();
        Self { own, others, followed, pinged_by, round: 0, asked_at: None, seq: 0 }
    }

    /// Adds a process that is known from gossip or from its own packet. Returns whether the process was unknown.
    pub(super) fn add_process(&mut self, other: ProcessStart) -> bool {
        // The process at this process's own address is this process. Earlier starts used the same address.
        if other.1 == self.own.1 || self.others.contains_key(&other) {
            return false;
        }
        if self.others.len() >= MAX_PROCESSES {
            let ended = self.others.iter().find(|(_, process)| process.has_ended()).map(|(start, _)| *start);
            let Some(ended) = ended else { return false };
            self.others.remove(&ended);
        }
        self.others.insert(other, Process::default());
        true
    }

    /// Notes that the process has announced its shutdown.
    pub(super) fn handle_leave(&mut self, other: ProcessStart) {
        if let Some(process) = self.others.get_mut(&other) {
            process.silences = MAX_SILENCES + 1;
        }
    }

    /// Notes that a process with this node's id sent a packet. `seq` is the number of the question that it answers.
    pub(super) fn handle_packet(&mut self, (generation, addr): ProcessStart, seq: Option<u64>) {
        // A packet may come from another address than the one in the gossip.
        let known = |(start, process): &(&ProcessStart, &mut Process)| match seq {
            Some(seq) => process.seq == seq,
            None => start.0 == generation && (generation != self.own.0 || start.1 == addr),
        };
        if let Some((_, process)) = self.others.iter_mut().find(known) {
            (process.answered, process.silences) = (true, 0);
        }
    }

    /// Notes that a member has sent a ping to the address of this process.
    pub(super) fn handle_ping_of_member(&mut self, member: NodeId) {
        if self.asked_at.is_some() {
            self.pinged_by.insert(member);
        }
    }

    /// Handles the report of `member` that the process it follows has answered with this generation.
    pub(super) fn handle_followed(&mut self, member: NodeId, seq: u64, generation: Generation) {
        let is_current = seq == self.seq;
        // The pings of earlier rounds are forgotten, so a late report with this generation proves no other process.
        let is_own = generation == self.own.0 && (!is_current || self.pinged_by.contains(&member));
        if is_current {
            let followed = if is_own { Followed::Own } else { Followed::Other(generation) };
            self.followed.insert(member, (followed, self.round));
        }
        if !is_own && let Some((_, process)) = self.others.iter_mut().find(|(start, _)| start.0 == generation) {
            (process.answered, process.silences) = (true, 0);
        }
    }

    /// Whether a round is due. Until the role is decided, one is due after each `interval`, and later less often.
    pub(super) fn wants_round(&self, now: Moment, interval: Duration) -> bool {
        let wait = match self.role() {
            Role::Undecided(_) => interval,
            Role::Alone | Role::Member(_) | Role::Superfluous(_) => interval * DECIDED_INTERVALS,
        };
        self.others.values().any(|process| !process.has_ended()) && self.asked_at.is_none_or(|at| now >= at + wait)
    }

    /// Begins a round. The caller sends question `seq` to other members, and the returned questions to the other
    /// processes. `next_seq` returns their numbers.
    pub(super) fn begin_round(
        &mut self,
        now: Moment,
        seq: u64,
        mut next_seq: impl FnMut() -> u64,
    ) -> Vec<(SocketAddr, u64)> {
        (self.asked_at, self.seq) = (Some(now), seq);
        self.round += 1;
        self.pinged_by.clear();
        let round = self.round;
        self.followed.retain(|_, (_, answered_in)| *answered_in + MIN_ROUNDS >= round);
        let mut questions = Vec::new();
        for ((_, addr), process) in self.others.iter_mut().filter(|(_, process)| !process.has_ended()) {
            // The process had time until now to answer the last question.
            process.silences += 1;
            process.rounds += 1;
            process.seq = next_seq();
            questions.push((*addr, process.seq));
        }
        questions
    }

    /// The role of this process. `Undecided` until enough questions were asked.
    pub(super) fn role(&self) -> Role {
        let active = || self.others.iter().filter(|(_, process)| !process.has_ended());
        let running = || active().filter(|(_, process)| process.is_running());
        let Some(rounds) = active().map(|(_, process)| process.rounds).min() else { return Role::Alone };
        let is_followed = |process: Followed| self.followed.values().any(|(followed, _)| *followed == process);
        let follows_own = is_followed(Followed::Own);
        let followed = running().find(|(start, _)| is_followed(Followed::Other(start.0)));
        let Some((other, _)) = followed.or_else(|| running().next()) else { return Role::Undecided(None) };
        let min_rounds = if follows_own || followed.is_some() { MIN_ROUNDS } else { MAX_ROUNDS };
        let own_stops = match (follows_own, followed.is_some()) {
            (true, false) => false,
            (false, true) => true,
            (true, true) => self.own < *other,
            (false, false) => self.own > *other,
        };
        match rounds >= min_rounds {
            false => Role::Undecided(Some(other.1)),
            true if own_stops => Role::Superfluous(other.1),
            true => Role::Member(other.1),
        }
    }
}
