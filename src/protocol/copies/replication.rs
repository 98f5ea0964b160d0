//! Sends records that this node has changed to their replicas, and tracks which replicas have stored them.
//!
//! - A record that this node has changed is pushed to each target until the target confirms that this revision, or a
//!   later one, is on its disk. A push contains whole records. A later push thus replaces an earlier one, and a lost
//!   push is simply repeated.
//! - A record that other nodes have changed is only tracked: comparisons show which nodes have it. It is pushed only to
//!   nodes that lack it.
//! - Each peer has two queues. Records that this node has changed are sent first. The *handoff* queue contains records
//!   that a comparison has shown to be missing, for example after a change of the ring. It is sent at a limited rate,
//!   one push at a time, so that normal work continues.
//! - At most `MAX_UNCONFIRMED_PUSHES` to a peer are unconfirmed at a time. All other records wait as mere IDs.
//! - An unanswered push is repeated, and the answer to either copy counts. The timeout follows the mean response time
//!   of the peer. Otherwise a busy peer would get all records twice, and would become even slower.
//! - A submit, a claim or a pod can wait until enough copies exist: see [`Replication::wait`] and
//!   [`Replication::satisfied`].
//!
//! This module does not know which nodes should be the targets, or what records mean.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flockwork_model::id::{Generation, NodeId, ObjectId};
use flockwork_model::job::{Job, Version};
use flockwork_model::time::Moment;
use flockwork_model::wire::{MAX_PUSH_RECORDS, Message};

use super::blobs::Blobs;
use super::send_queues::Outbox;
use crate::records::Records;
use flockwork_model::sequence_numbers::SequenceNumbers;

/// A push is full when its records and blobs have this many bytes. It may exceed the limit by its last record.
pub(crate) const MAX_PUSH_BYTES: usize = 512 << 10;
pub(crate) const MAX_UNCONFIRMED_PUSHES: usize = 4;
/// The timeout of a push doubles after each unanswered push, up to this factor.
const MAX_TIMEOUT_FACTOR: u32 = 8;
/// The maximum number of repeated pushes whose first answer is still accepted.
const MAX_LATE_PUSHES: usize = 256;
/// The maximum number of overdue records that are pushed again at once.
const MAX_RESENT_AT_ONCE: usize = 2_048;
/// The maximum rate of the handoff to one node, in bytes a second: a fifth of a gigabit link.
const HANDOFF_BYTES_PER_SECOND: u64 = 24 << 20;

/// All records that are pushed or tracked, and the unconfirmed pushes.
#[derive(Debug)]
pub struct Replication<W> {
    resend_after: Duration,
    lag: Duration,
    push_numbers: SequenceNumbers,
    spreads: BTreeMap<ObjectId, Spread<W>>,
    queues: Outbox,
    unconfirmed: BTreeMap<u64, Push>,
    /// Pushes that were not answered in time. Their records are queued again.
    late_pushes: BTreeMap<u64, Push>,
    resend_timers: BTreeMap<NodeId, ResendTimer>,
    resends: BTreeSet<(Moment, u64)>,
    deadlines: BTreeSet<(Moment, ObjectId)>,
    /// The job ID at which the next search for overdue records begins.
    search_from: ObjectId,
}

/// A record that is pushed or tracked.
#[derive(Debug)]
struct Spread<W> {
    /// True if this node has changed the record and pushes it to all targets. False if the record is only tracked.
    pushes_until_confirmed: bool,
    /// True if the targets should fetch the piece of the record at once.
    is_awaited: bool,
    /// The revision that all targets must have.
    revision: u64,
    /// The revision on this node's disk.
    stored_here: u64,
    started: Moment,
    targets: BTreeSet<NodeId>,
    /// The copies that targets have on disk. Copies on other nodes do not count, because those nodes will drop them.
    copies: BTreeMap<NodeId, StoredCopy>,
    waiters: Vec<Waiter<W>>,
}

#[derive(Debug, Clone, Copy)]
struct StoredCopy {
    revision: u64,
    version: Version,
}

#[derive(Debug)]
struct Push {
    to: NodeId,
    urgent: bool,
    jobs: Vec<(ObjectId, u64)>,
    sent_at: Moment,
    resend_at: Moment,
}

/// Measures how fast a node answers pushes, to choose the timeout of the next push.
#[derive(Debug, Clone, Copy, Default)]
struct ResendTimer {
    /// The moving average of the response times.
    mean: Duration,
    /// How many of the latest pushes in a row were not answered in time.
    unanswered: u32,
    answers: u64,
}

impl ResendTimer {
    fn handle_answer(&mut self, took: Duration) {
        self.mean = if self.mean.is_zero() { took } else { (self.mean * 7 + took) / 8 };
        self.unanswered = 0;
        self.answers += 1;
    }

    /// Returns the timeout of the next push: at least `at_least`, longer after unanswered pushes, and at least twice
    /// the mean response time.
    fn resend_after(&self, at_least: Duration) -> Duration {
        let doubled =
            at_least.saturating_mul(1_u32.checked_shl(self.unanswered).unwrap_or(u32::MAX).min(MAX_TIMEOUT_FACTOR));
        doubled.max(self.mean * 2)
    }
}

/// A request to be told when enough copies exist.
#[derive(Debug)]
struct Waiter<W> {
    revision: u64,
    wanted: u32,
    deadline: Moment,
    token: W,
}

/// The answer to a [`Replication::wait`].
#[derive(Debug)]
pub struct CopyWaitResult<W> {
    pub job: ObjectId,
    /// The nodes that have the record on disk. This node may be one of them.
    pub replicas: Vec<NodeId>,
    /// The number of copies that were wanted.
    pub wanted: u32,
    pub token: W,
}

impl<W> Replication<W> {
    /// Creates the state of a node's present run. A push that is not confirmed within `resend_after` is repeated.
    pub fn new(start: Generation, resend_after: Duration) -> Self {
        Self {
            resend_after,
            lag: Duration::ZERO,
            push_numbers: SequenceNumbers::of(start),
            spreads: BTreeMap::new(),
            queues: Outbox::default(),
            unconfirmed: BTreeMap::new(),
            late_pushes: BTreeMap::new(),
            resend_timers: BTreeMap::new(),
            resends: BTreeSet::new(),
            deadlines: BTreeSet::new(),
            search_from: ObjectId(0),
        }
    }

    /// Pushes a record that this node has changed until all `targets` have `revision` or a later one.
    pub fn spread(&mut self, now: Moment, job: ObjectId, revision: u64, targets: BTreeSet<NodeId>) {
        self.spread_delayed(None, now, job, revision, targets);
    }

    /// Like [`spread`](Self::spread). If `first` names a target, the others get the record with their next push, or after
    /// `resend_after`.
    pub fn spread_first_to(
        &mut self,
        first: Option<NodeId>,
        now: Moment,
        job: ObjectId,
        revision: u64,
        targets: BTreeSet<NodeId>,
    ) {
        self.spread_delayed(first.zip(Some(self.resend_after)), now, job, revision, targets);
    }

    /// Like [`spread_first_to`](Self::spread_first_to), with the longest delay for the others.
    pub(crate) fn spread_delayed(
        &mut self,
        first: Option<(NodeId, Duration)>,
        now: Moment,
        job: ObjectId,
        revision: u64,
        targets: BTreeSet<NodeId>,
    ) {
        let spread = self.spreads.entry(job).or_insert_with(|| Spread::new(now, revision));
        spread.pushes_until_confirmed = true;
        spread.revision = revision;
        spread.set_targets(targets);
        for node in spread.missing() {
            match first.filter(|(first, _)| *first != node) {
                Some((_, delay)) => self.queues.delay(node, job, now + delay),
                None => _ = self.queues.of(node).urgent.insert(job),
            }
        }
    }

    /// Lets the pushes of a record say that a client or a job waits for its piece.
    pub(crate) fn set_awaited(&mut self, job: ObjectId) {
        if let Some(spread) = self.spreads.get_mut(&job) {
            spread.is_awaited = true;
        }
    }

    /// Tracks which of the `targets` have the record, without pushing it.
    pub fn track(&mut self, now: Moment, job: ObjectId, revision: u64, targets: BTreeSet<NodeId>) {
        let spread = self.spreads.entry(job).or_insert_with(|| Spread::new(now, revision));
        spread.set_targets(targets);
    }

    /// Changes the targets of a record. New targets get the record; for the others nothing changes.
    pub fn retarget(&mut self, job: ObjectId, targets: BTreeSet<NodeId>) {
        if let Some(spread) = self.spreads.get_mut(&job) {
            let before = spread.set_targets(targets);
            if spread.pushes_until_confirmed {
                for node in spread.missing().filter(|node| !before.contains(node)) {
                    self.queues.of(node).urgent.insert(job);
                }
            }
        }
    }

    /// Forgets that `node` has the record, because it may have dropped its copy. If the node is still a target, the
    /// record is pushed again.
    pub fn recheck(&mut self, job: ObjectId, node: NodeId) {
        let had_it = |spread: &mut Spread<W>| spread.copies.remove(&node).is_some() && spread.pushes_until_confirmed;
        if self.spreads.get_mut(&job).is_some_and(had_it) {
            self.queues.of(node).urgent.insert(job);
        }
    }

    /// Returns records that have waited for confirmation for longer than `limit`. If there are too many for one call,
    /// the next call continues behind them.
    pub fn take_overdue(&mut self, now: Moment, limit: Duration) -> Vec<ObjectId> {
        let overdue = self.spreads.range(self.search_from..).filter(|(_, spread)| now.since(spread.started) > limit);
        let overdue: Vec<ObjectId> = overdue.map(|(job, _)| *job).take(MAX_RESENT_AT_ONCE).collect();
        let last = overdue.last().filter(|_| overdue.len() == MAX_RESENT_AT_ONCE);
        self.search_from = last.map_or(ObjectId(0), |last| ObjectId(last.0.wrapping_add(1)));
        overdue
    }

    /// Pushes records again to all targets that are not known to have them. Skips targets with queued or unconfirmed
    /// pushes.
    pub fn push_again(&mut self, jobs: &[ObjectId]) {
        let busy: BTreeSet<NodeId> =
            self.queues.iter().filter(|(_, queues)| queues.is_busy()).map(|(node, _)| *node).collect();
        for job in jobs {
            let missing = self.spreads.get(job).into_iter().flat_map(Spread::missing);
            for node in missing.filter(|node| !busy.contains(node)) {
                let queues = self.queues.of(node);
                if !queues.later.contains(job) {
                    queues.handoff.insert(*job);
                }
            }
        }
    }

    /// Queues the record for a node that lacks it. An unanswered push is repeated only if the node is also a target of
    /// [`spread`](Self::spread) or [`track`](Self::track).
    pub fn push_once(&mut self, job: ObjectId, to: NodeId) {
        let queues = self.queues.of(to);
        if !queues.urgent.contains(&job) {
            queues.handoff.insert(job);
        }
    }

    /// Returns the number of changed records that wait for their push to `node`.
    pub fn unsent_to(&self, node: NodeId) -> usize {
        self.queues.get(node).map_or(0, |queues| queues.urgent.len())
    }

    /// Returns the nodes that owe the answer to a push, each with the number of its answers.
    pub(crate) fn awaited(&self) -> impl Iterator<Item = (NodeId, u64)> + '_ {
        let awaited = self.queues.iter().filter(|(_, queues)| queues.is_busy());
        awaited.map(|(node, _)| (*node, self.resend_timers.get(node).map_or(0, |timer| timer.answers)))
    }

    /// Returns the number of records that wait for their handoff, counted once for each receiving node.
    pub fn handoffs_waiting(&self) -> u64 {
        self.queues.iter().map(|(_, queues)| queues.handoff.len() as u64).sum()
    }

    /// Requests an answer when `wanted` nodes have this revision on disk, or at `deadline`.
    /// [`satisfied`](Self::satisfied) returns the answer. Does nothing if the record is neither pushed nor tracked.
    pub fn wait(&mut self, job: ObjectId, revision: u64, wanted: u32, deadline: Moment, token: W) {
        if let Some(spread) = self.spreads.get_mut(&job) {
            spread.waiters.push(Waiter { revision, wanted, deadline, token });
            self.deadlines.insert((deadline, job));
            for node in spread.missing() {
                if self.queues.get(node).is_some_and(|queues| queues.unconfirmed >= MAX_UNCONFIRMED_PUSHES) {
                    self.queues.of(node).with_waiters.insert(job);
                }
            }
        }
    }

    /// Notes that this node has `revision` on its own disk.
    pub fn handle_stored_here(&mut self, job: ObjectId, revision: u64) {
        if let Some(spread) = self.spreads.get_mut(&job) {
            spread.stored_here = spread.stored_here.max(revision);
        }
    }

    /// Handles the confirmation of push `seq` by `from`. `versions` contains `None` for records that the node does not
    /// keep. Returns the records of the push.
    pub fn handle_stored(
        &mut self,
        now: Moment,
        from: NodeId,
        seq: u64,
        versions: &[Option<Version>],
    ) -> Vec<ObjectId> {
        let is_from = |push: &Push| push.to == from;
        let Some(push) = self.take_unconfirmed(seq, is_from).or_else(|| remove_if(&mut self.late_pushes, seq, is_from))
        else {
            return Vec::new();
        };
        self.resend_timers.entry(from).or_default().handle_answer(now.since(push.sent_at));
        for ((job, revision), version) in push.jobs.iter().zip(versions) {
            let spread = self.spreads.get_mut(job).filter(|spread| spread.targets.contains(&from));
            if let (Some(spread), Some(version)) = (spread, version) {
                let copy = spread.copies.entry(from).or_insert(StoredCopy { revision: 0, version: *version });
                if *revision >= copy.revision {
                    *copy = StoredCopy { revision: *revision, version: *version };
                }
            }
        }
        push.jobs.into_iter().map(|(job, _)| job).collect()
    }

    /// Notes that `node` has this node's present revision, according to a comparison.
    pub fn note_copy(&mut self, job: ObjectId, node: NodeId, revision: u64, version: Version) {
        if let Some(spread) = self.spreads.get_mut(&job).filter(|spread| spread.targets.contains(&node)) {
            spread.copies.insert(node, StoredCopy { revision, version });
        }
    }

    /// Returns the answers of waiters that have enough copies, or whose deadline has passed.
    pub fn satisfied(&mut self, now: Moment, job: ObjectId, me: NodeId) -> Vec<CopyWaitResult<W>> {
        self.satisfied_among(now, job, me, |_| true)
    }

    /// Like [`satisfied`](Self::satisfied), but counts the copy of another node only if `counts` is true for that node.
    pub fn satisfied_among(
        &mut self,
        now: Moment,
        job: ObjectId,
        me: NodeId,
        counts: impl Fn(NodeId) -> bool,
    ) -> Vec<CopyWaitResult<W>> {
        let Some(spread) = self.spreads.get_mut(&job) else {
            return Vec::new();
        };
        let mut satisfied = Vec::new();
        let mut at = 0;
        while at < spread.waiters.len() {
            let waiter = &spread.waiters[at];
            let here = (spread.stored_here >= waiter.revision).then_some(me);
            let there =
                spread.copies.iter().filter(|(_, copy)| copy.revision >= waiter.revision).map(|(node, _)| *node);
            let replicas: Vec<NodeId> = here.into_iter().chain(there.filter(|node| counts(*node))).collect();
            if replicas.len() >= waiter.wanted as usize || waiter.deadline <= now {
                let waiter = spread.waiters.swap_remove(at);
                self.deadlines.remove(&(waiter.deadline, job));
                satisfied.push(CopyWaitResult { job, replicas, wanted: waiter.wanted, token: waiter.token });
            } else {
                at += 1;
            }
        }
        satisfied
    }

    /// Whether all targets have the record and no waiter is left.
    pub fn is_complete(&self, job: ObjectId) -> bool {
        self.spreads.get(&job).is_none_or(|spread| spread.waiters.is_empty() && spread.missing().next().is_none())
    }

    pub fn forget(&mut self, job: ObjectId) {
        if let Some(spread) = self.spreads.remove(&job) {
            for waiter in spread.waiters {
                self.deadlines.remove(&(waiter.deadline, job));
            }
        }
    }

    pub fn is_spreading(&self, job: ObjectId) -> bool {
        self.spreads.contains_key(&job)
    }

    /// Whether this node has changed the record and pushes it until all targets have it.
    pub fn pushes_until_confirmed(&self, job: ObjectId) -> bool {
        self.spreads.get(&job).is_some_and(|spread| spread.pushes_until_confirmed)
    }

    /// Returns all records that are pushed or tracked, with the time since when.
    pub fn spreading(&self) -> impl Iterator<Item = (ObjectId, Moment)> + '_ {
        self.spreads.iter().map(|(job, spread)| (*job, spread.started))
    }

    /// Returns the targets that are known to have exactly `version`, or `None` if the record is neither pushed nor
    /// tracked.
    pub fn known_copies(&self, job: ObjectId, version: Version) -> Option<BTreeSet<NodeId>> {
        let spread = self.spreads.get(&job)?;
        Some(spread.copies.iter().filter(|(_, copy)| copy.version == version).map(|(node, _)| *node).collect())
    }

    pub fn handle_node_down(&mut self, node: NodeId) {
        self.queues.remove(node);
        self.resend_timers.remove(&node);
        self.late_pushes.retain(|_, push| push.to != node);
        let lost: Vec<u64> = self.unconfirmed.iter().filter(|(_, push)| push.to == node).map(|(seq, _)| *seq).collect();
        for seq in lost {
            self.take_unconfirmed(seq, |_| true);
        }
    }

    /// Gives all confirmations this much more time.
    pub(crate) fn set_lag(&mut self, lag: Duration) {
        self.lag = lag;
    }

    /// Returns when the next push must be repeated, the next handoff may be sent, or the next waiter's deadline passes.
    pub fn poll_timeout(&self) -> Option<Moment> {
        let resend = self.resends.first().map(|(at, _)| *at + self.lag);
        let deadline = self.deadlines.first().map(|(at, _)| *at);
        [resend, deadline, self.queues.poll_timeout()].into_iter().flatten().min()
    }

    /// Queues the records of unanswered pushes again. Returns the jobs with a waiter whose deadline has passed.
    pub fn handle_timeout(&mut self, now: Moment) -> Vec<ObjectId> {
        self.queues.handle_timeout(now);
        while let Some((at, seq)) = self.resends.first().copied().filter(|(at, _)| *at + self.lag <= now) {
            self.resends.remove(&(at, seq));
            let Some(push) = self.take_unconfirmed(seq, |_| true) else { continue };
            self.resend_timers.entry(push.to).or_default().unanswered += 1;
            for (job, revision) in &push.jobs {
                let still_missing = self.spreads.get(job).is_some_and(|spread| {
                    spread.targets.contains(&push.to)
                        && spread.copies.get(&push.to).is_none_or(|copy| copy.revision < *revision)
                });
                if still_missing {
                    let queues = self.queues.of(push.to);
                    if push.urgent {
                        queues.urgent.insert(*job)
                    } else {
                        queues.handoff.insert(*job)
                    };
                }
            }
            self.late_pushes.insert(seq, push);
            if self.late_pushes.len() > MAX_LATE_PUSHES {
                self.late_pushes.pop_first();
            }
        }
        let mut overdue = Vec::new();
        while let Some((at, job)) = self.deadlines.first().copied().filter(|(at, _)| *at <= now) {
            self.deadlines.remove(&(at, job));
            overdue.push(job);
        }
        overdue
    }

    /// Returns the next push, if any node may be sent one now.
    pub fn poll_push(&mut self, now: Moment, records: &Records, blobs: &mut Blobs) -> Option<(NodeId, Message)> {
        loop {
            let (to, queues) = self.queues.poll_ready(now)?;
            let urgent = !queues.urgent.is_empty();
            let mut batch: Vec<Arc<Job>> = Vec::new();
            let mut jobs = Vec::new();
            let mut inline_blobs = Vec::new();
            let mut lacking = Vec::new();
            let mut awaited = Vec::new();
            let mut bytes = 0;
            while let Some(job) = if urgent { queues.take_urgent() } else { queues.handoff.pop_first() } {
                // A late confirmation may have arrived since the record was queued again.
                let has_it = |revision: u64| {
                    let copy = self.spreads.get(&job).and_then(|spread| spread.copies.get(&to));
                    urgent && copy.is_some_and(|copy| copy.revision >= revision)
                };
                if let Some(held) = records.get(job).filter(|held| !has_it(held.revision)) {
                    let record = held.record();
                    bytes += held.load_bytes();
                    let record_blobs = blobs.take_inline_blobs(to, &record.blobs());
                    bytes += record_blobs.iter().map(|blob| blob.bytes().len()).sum::<usize>();
                    inline_blobs.extend(record_blobs);
                    batch.push(record);
                    lacking.extend(held.lacks_blobs.then_some(job));
                    if held.is_piece() && self.spreads.get(&job).is_some_and(|spread| spread.is_awaited) {
                        awaited.push(job);
                    }
                    jobs.push((job, held.revision));
                }
                if batch.len() >= MAX_PUSH_RECORDS || bytes >= MAX_PUSH_BYTES {
                    break;
                }
            }
            if batch.is_empty() {
                continue;
            }
            queues.unconfirmed += 1;
            if !urgent {
                queues.handoff_unconfirmed = true;
                queues.next_handoff_at =
                    now + Duration::from_micros(bytes as u64 * 1_000_000 / HANDOFF_BYTES_PER_SECOND);
            }
            let seq = self.push_numbers.take();
            let resend_at = now + self.resend_timers.entry(to).or_default().resend_after(self.resend_after);
            self.resends.insert((resend_at, seq));
            self.unconfirmed.insert(seq, Push { to, urgent, jobs, sent_at: now, resend_at });
            let known_for = records.known_for(now, &batch);
            return Some((to, Message::Push { seq, records: batch, blobs: inline_blobs, lacking, known_for, awaited }));
        }
    }

    fn take_unconfirmed(&mut self, seq: u64, accepts: impl Fn(&Push) -> bool) -> Option<Push> {
        let push = remove_if(&mut self.unconfirmed, seq, accepts)?;
        self.resends.remove(&(push.resend_at, seq));
        let queues = self.queues.of(push.to);
        queues.unconfirmed = queues.unconfirmed.saturating_sub(1);
        queues.handoff_unconfirmed &= push.urgent;
        Some(push)
    }
}

fn remove_if(pushes: &mut BTreeMap<u64, Push>, seq: u64, accepts: impl Fn(&Push) -> bool) -> Option<Push> {
    pushes.get(&seq).filter(|push| accepts(push))?;
    pushes.remove(&seq)
}

impl<W> Spread<W> {
    fn new(now: Moment, revision: u64) -> Self {
        Self {
            pushes_until_confirmed: false,
            is_awaited: false,
            revision,
            stored_here: 0,
            started: now,
            targets: BTreeSet::new(),
            copies: BTreeMap::new(),
            waiters: Vec::new(),
        }
    }

    /// Replaces the targets, and returns the previous ones. Forgets the copies of nodes that are no longer targets.
    /// Such a node drops its copy, and may become a target again before it has a new one.
    fn set_targets(&mut self, targets: BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        self.copies.retain(|node, _| targets.contains(node));
        std::mem::replace(&mut self.targets, targets)
    }

    fn missing(&self) -> impl Iterator<Item = NodeId> + '_ {
        let has = |node: &NodeId| self.copies.get(node).is_some_and(|copy| copy.revision >= self.revision);
        self.targets.iter().filter(move |node| !has(node)).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flockwork_model::id::{Actor, Dot, Generation};
    use flockwork_model::job::Submission;
    use flockwork_model::spec::Spec;
    use flockwork_model::time::Timestamp;

    const JOB: ObjectId = ObjectId(1);
    const ME: NodeId = NodeId(0xa);
    const B: NodeId = NodeId(0xb);
    const C: NodeId = NodeId(0xc);
    const VERSION: Version = Version(7);

    fn after(ms: u64) -> Moment {
        Moment::default() + Duration::from_millis(ms)
    }

    /// Returns a record in revision 1 that this node has changed and stored. A waiter wants two copies of it.
    fn awaited(targets: &[NodeId]) -> Replication<()> {
        let mut replication = Replication::new(Generation(1), Duration::from_millis(300));
        replication.spread(after(0), JOB, 1, targets.iter().copied().collect());
        replication.wait(JOB, 1, 2, after(2_000), ());
        replication.handle_stored_here(JOB, 1);
        replication
    }

    #[test]
    fn copies_on_other_nodes_than_targets_do_not_count() {
        let mut replication = awaited(&[B]);
        // A comparison finds a copy on C, which was a replica before the ring changed.
        replication.note_copy(JOB, C, 1, VERSION);
        assert!(replication.satisfied(after(1), JOB, ME).is_empty());
        replication.note_copy(JOB, B, 1, VERSION);
        let waited = replication.satisfied(after(2), JOB, ME);
        assert_eq!(waited.iter().map(|waited| waited.replicas.clone()).collect::<Vec<_>>(), [vec![ME, B]]);
    }

    #[test]
    fn copy_of_a_former_target_does_not_count_when_it_is_a_target_again() {
        let mut replication = awaited(&[B, C]);
        replication.note_copy(JOB, B, 1, VERSION);
        // B drains and hands off its copy. Soon after that it serves again, and lacks the record.
        replication.retarget(JOB, BTreeSet::from([C]));
        replication.retarget(JOB, BTreeSet::from([B, C]));
        assert!(replication.satisfied(after(1), JOB, ME).is_empty());
        replication.note_copy(JOB, C, 1, VERSION);
        assert!(!replication.is_complete(JOB), "B still lacks the record");
        let waited = replication.satisfied(after(2), JOB, ME);
        assert_eq!(waited.iter().map(|waited| waited.replicas.clone()).collect::<Vec<_>>(), [vec![ME, C]]);
    }

    /// Returns records that this node has changed and that B should get.
    fn written(jobs: u128) -> (Replication<()>, Records) {
        let (mut replication, mut records) =
            (Replication::new(Generation(1), Duration::from_millis(300)), Records::new(32));
        for job in (1..=jobs).map(ObjectId) {
            let (spec, submitted_at) = (Spec::default(), Timestamp(0));
            let submission = Submission::new(spec, submitted_at, ME, vec![ME, B]);
            let dot = Dot { actor: Actor { node: ME, generation: Generation(1) }, counter: 1 };
            let (revision, _) = records.put(after(0), Arc::new(Job::new(job, Arc::new(submission), dot)));
            replication.spread(after(0), job, revision, BTreeSet::from([B]));
        }
        (replication, records)
    }

    /// Returns the number of the next push, and how many records it contains.
    fn push(replication: &mut Replication<()>, at: Moment, records: &Records) -> Option<(u64, usize)> {
        match replication.poll_push(at, records, &mut Blobs::new())? {
            (_, Message::Push { seq, records, .. }) => Some((seq, records.len())),
            (_, other) => panic!("{other:?}"),
        }
    }

    #[test]
    fn push_is_repeated_later_only_while_the_lag_lasts() {
        let (mut replication, records) = written(1);
        push(&mut replication, after(0), &records).unwrap();
        for (lag_ms, is_repeated) in [(2_000, false), (0, true)] {
            replication.set_lag(Duration::from_millis(lag_ms));
            assert_eq!(replication.poll_timeout(), Some(after(300 + lag_ms)));
            replication.handle_timeout(after(1_000));
            assert_eq!(push(&mut replication, after(1_000), &records).is_some(), is_repeated);
        }
    }

    #[test]
    fn late_confirmation_counts_and_extends_the_timeout() {
        let (mut replication, mut records) = written(1);
        let (first, _) = push(&mut replication, after(0), &records).unwrap();
        assert_eq!(replication.poll_timeout(), Some(after(300)));
        replication.handle_timeout(after(300));
        let (second, _) = push(&mut replication, after(300), &records).unwrap();
        assert_eq!(replication.poll_timeout(), Some(after(900)), "the timeout has doubled");
        assert_eq!(replication.handle_stored(after(800), B, first, &[Some(VERSION)]), [JOB]);
        assert!(replication.is_complete(JOB));
        // A record that was queued again is not sent if its confirmation has arrived.
        replication.handle_timeout(after(900));
        assert_eq!(push(&mut replication, after(900), &records), None);
        replication.handle_stored(after(1_100), B, second, &[Some(VERSION)]);
        let record = records.get(JOB).unwrap().record();
        let (revision, _) = records.put(after(2_000), record);
        replication.spread(after(2_000), JOB, revision, BTreeSet::from([B]));
        push(&mut replication, after(2_000), &records).unwrap();
        assert_eq!(replication.poll_timeout(), Some(after(3_600)), "twice the mean response time");
    }

    #[test]
    fn one_handoff_at_a_time_is_sent_to_a_node() {
        let jobs = 3 * MAX_PUSH_RECORDS;
        let (mut replication, records) = written(jobs as u128);
        replication.handle_node_down(B);
        (1..=jobs as u128).for_each(|job| replication.push_once(ObjectId(job), B));
        let (first, count) = push(&mut replication, after(0), &records).unwrap();
        assert_eq!(count, MAX_PUSH_RECORDS);
        assert_eq!(push(&mut replication, after(1_000), &records), None);
        replication.handle_stored(after(1_000), B, first, &vec![Some(VERSION); count]);
        assert!(push(&mut replication, after(1_000), &records).is_some());
    }

    #[test]
    fn awaited_record_overtakes_a_backlog() {
        let count = 2 * MAX_UNCONFIRMED_PUSHES * MAX_PUSH_RECORDS;
        let (mut replication, records) = written(count as u128);
        let sent: Vec<u64> = std::iter::from_fn(|| Some(push(&mut replication, after(0), &records)?.0)).collect();
        let last = ObjectId(count as u128);
        replication.wait(last, records.latest_revision(), 2, after(2_000), ());
        replication.handle_stored(after(1), B, sent[0], &[]);
        let (next, _) = push(&mut replication, after(1), &records).unwrap();
        assert_eq!(replication.handle_stored(after(2), B, next, &[])[0], last);
    }
}
