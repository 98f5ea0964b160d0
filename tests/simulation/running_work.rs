//! Checks that faults cost no running work on healthy machines, and that a stopped node keeps its copies.
//!
//! - An attempt is *protected* if its node has reached a majority since before the attempt began. The world decides
//!   this by its network and its processes, not by the view of any node.
//! - *Wasted work* is the time of attempts that were stopped although their node lived. Stops that users asked for do
//!   not count: a cancel, a time limit, a preemption, `restart --now`, or the shutdown of the node.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flockwork_model::attempt::Attempt;
use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_model::member::MemberState;
use flockwork_model::spec::OnPartition;

use crate::network::short;
use crate::world::World;

pub const WORK_CHECKER: &str = "a fault of one machine costs no work on the others";
pub const COPIES_CHECKER: &str = "stopping a node deletes none of its copies";

/// How long after a node has reached a majority again all nodes know this.
const VIEW_UPDATE_TIMEOUT: Duration = Duration::from_secs(5);

/// The times that decide which attempts are protected, and the work that was lost.
#[derive(Debug, Default)]
pub struct RunningWork {
    /// When each node was last seen without a majority in reach.
    apart_at: BTreeMap<usize, Duration>,
    /// The records that each node held when it was asked to stop.
    held_at_stop: BTreeMap<usize, BTreeSet<ObjectId>>,
    /// The runs that were told to end.
    stopped: BTreeSet<usize>,
    /// The nodes whose operators have told them to return their jobs.
    pub returning: BTreeSet<usize>,
    pub wasted: Duration,
}

impl World {
    /// Notes which nodes reach no majority. The world calls this before and after faults can change.
    pub fn note_nodes_without_majority(&mut self) {
        let apart: Vec<usize> = (0..self.nodes.len()).filter(|node| !self.reaches_majority(*node)).collect();
        self.running_work.apart_at.extend(apart.into_iter().map(|node| (node, self.now)));
    }

    /// Whether the node runs, and exchanges packets without loss with more than half of the full-time machines.
    pub(crate) fn reaches_majority(&self, node: usize) -> bool {
        let runs = |at: usize| self.process(at).is_some_and(|process| !process.paused);
        // A machine that left while it was out of reach still counts.
        let still_counts = |at: usize| {
            let member = self.peer(node).and_then(|peer| peer.membership().view().get(&self.nodes[at].id));
            member.is_some_and(|member| member.state != MemberState::Left)
        };
        let full_time = || (0..self.nodes.len()).filter(|at| !self.nodes[*at].is_part_time);
        let members = || full_time().filter(|at| !self.nodes[*at].has_left || still_counts(*at));
        let reached = members().filter(|at| runs(*at) && self.network.delivers(node, *at, true)).count();
        let loses_packets = self.network.loss > 0.0 || self.network.stragglers > 0.0;
        runs(node) && !loses_packets && reached * 2 > members().count()
    }

    fn is_protected(&self, run: usize) -> bool {
        let run = &self.ledger.runs[run];
        self.was_with_majority_since(run.node, run.started)
    }

    pub fn was_with_majority_since(&self, node: usize, since: Option<Duration>) -> bool {
        let apart_at = self.running_work.apart_at.get(&node).copied().unwrap_or_default();
        since.is_some_and(|since| since > apart_at + VIEW_UPDATE_TIMEOUT)
    }

    /// Checks a pod that its node tells to end.
    pub fn check_stopped_run(&mut self, run: usize) {
        let (job, node, started) =
            (self.ledger.runs[run].job, self.ledger.runs[run].node, self.ledger.runs[run].started);
        let held = self.peer(node).and_then(|peer| peer.records().get(job));
        let (Some(started), Some(record)) = (started, held.map(|held| held.record())) else { return };
        let is_leaving = self.process(node).is_some_and(|process| process.leave_until.is_some());
        let cannot_be_carried = record.spec().nodes.is_some() || record.spec().on_partition == OnPartition::Pause;
        let is_returned = cannot_be_carried && self.restarts.returns_jobs(node);
        let is_asked_for = is_leaving || is_returned || self.running_work.returning.contains(&node);
        if record.stop.is_some()
            || is_asked_for
            || !self.running_work.stopped.insert(run)
            || self.check_preemption(&record, run)
        {
            return;
        }
        self.running_work.wasted += self.now - started;
        self.note_nodes_without_majority();
        if record.state() == JobState::Succeeded || !self.is_protected(run) || self.follows_other_rank(&record, run) {
            return;
        }
        let claim = self.ledger.runs[run].claim;
        let text = format!("n{node} stops {} by {claim} after {:?}", short(job.0), self.now - started);
        // Two owners can each start the first attempt that they know of. Neither attempt replaces the other.
        let has_known_it = |other: &Attempt| other.claim.known_writes.get(&claim.actor) >= claim.counter;
        let rivals = || record.attempts.iter().filter(|(dot, other)| **dot != claim && other.is_live());
        let is_double_start = rivals().next().is_some() && rivals().all(|(_, other)| !has_known_it(other));
        if is_double_start || record.is_final() {
            self.record_exception(WORK_CHECKER, text);
        } else {
            self.report_violation(WORK_CHECKER, text);
        }
    }

    /// Counts a pod that ended by itself. It is a case for the checker if it ran during a fault of another machine.
    pub fn note_finished_run(&mut self, run: usize) {
        let started = self.ledger.runs[run].started;
        let saw_fault =
            self.running_work.apart_at.iter().any(|(node, at)| Some(*at) >= started && !self.nodes[*node].has_left);
        self.count_judged(WORK_CHECKER, usize::from(saw_fault && self.is_protected(run)));
    }

    /// Notes the records of a node that is asked to stop.
    pub fn note_copies_at_stop(&mut self, node: usize) {
        let held = self.peer(node).into_iter().flat_map(|peer| peer.records().iter());
        self.running_work.held_at_stop.insert(node, held.map(|(job, _)| job).collect());
    }

    /// Checks the disk of a node whose process exits after it was asked to stop.
    pub fn check_copies_after_stop(&mut self, node: usize) {
        let held = self.running_work.held_at_stop.remove(&node).unwrap_or_default();
        let disk = &self.nodes[node].disk;
        // A disk that is full or slow may never have had the newest records.
        if disk.full || disk.writing.is_some() {
            return;
        }
        let is_deleted = |job: &&ObjectId| !disk.records.contains_key(job) && !self.may_have_expired(**job);
        let deleted = held.iter().filter(is_deleted).count();
        self.check(COPIES_CHECKER, deleted == 0, || format!("n{node} has deleted {deleted} of {} records", held.len()));
    }
}
