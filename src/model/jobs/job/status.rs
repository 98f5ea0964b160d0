//! Reads from a record how its job stands: the state, the result, the end, and attempts that overlapped.

use std::collections::{BTreeMap, BTreeSet};

use crdts::CmRDT;

use super::{Job, JobState, StopKind};
use crate::attempt::{Attempt, Overlap, Phase};
use crate::id::{Actor, Clock, Dot, NodeId};
use crate::kind::Kind;
use crate::report::ResultRef;
use crate::spec::OnPartition;
use crate::time::Timestamp;

/// The maximum number of attempt pairs that are compared to find overlaps. Only a job with thousands of attempts from
/// disconnected owners reaches this number.
const MAX_COMPARED_PAIRS: usize = 1_000_000;

impl Job {
    /// The state of the job, according to this copy.
    pub fn state(&self) -> JobState {
        match self.kind() {
            Kind::Job | Kind::QueueSetting => self.state_of_attempts(),
            Kind::Array => self.state_of_array(),
            Kind::Flow => self.state_before_steps().unwrap_or_else(|| self.state_of_array()),
            Kind::Schedule => self.state_of_schedule(),
            Kind::File => JobState::Succeeded,
        }
    }

    fn state_of_attempts(&self) -> JobState {
        if !self.spec().restart && self.attempts.values().any(|attempt| attempt.outcome.phase == Phase::Succeeded) {
            return JobState::Succeeded;
        }
        // Version 0.2.0 knows neither these marks nor these failures, and seals such a job as ended.
        let may_continue =
            !self.is_final() || self.attempts.values().all(|attempt| attempt.mark == 0 && !attempt.failed_cut_off);
        if may_continue && self.attempts.values().any(|attempt| attempt.is_live()) {
            return JobState::Running;
        }
        match self.stop.as_ref().map(|stop| stop.kind) {
            Some(StopKind::Cancelled) => JobState::Cancelled,
            Some(StopKind::TimedOut) => JobState::Failed,
            None if may_continue && (self.has_provisional_loss() || !self.is_out_of_attempts()) => JobState::Pending,
            None => JobState::Failed,
        }
    }

    /// The nodes that the next attempt should avoid: the job has failed there, was too slow there, or its program could not
    /// start. Or it was twice lost there, or returned before its start, for example because of a full disk.
    pub fn unsuitable_nodes(&self) -> BTreeSet<NodeId> {
        let mut faults: BTreeMap<NodeId, u32> = BTreeMap::new();
        for attempt in self.recent_attempts() {
            *faults.entry(attempt.node_of_outcome()).or_default() += match attempt.outcome.phase {
                Phase::Failed => 2,
                Phase::Returned if attempt.has_failed_to_start() || attempt.is_straggler => 2,
                Phase::Lost => 1,
                Phase::Returned if attempt.started_at.is_none() => 1,
                Phase::Claimed | Phase::Running | Phase::Returned | Phase::Stopped | Phase::Succeeded => 0,
            };
        }
        faults.into_iter().filter(|(_, faults)| *faults >= 2).map(|(node, _)| node).collect()
    }

    /// The attempt that describes the state of the job best: the [success that counts](Self::counted_success), else the
    /// current attempt, else the last one.
    pub fn representative_attempt(&self) -> Option<&Attempt> {
        let chosen = self.counted_success().or_else(|| self.current_attempt());
        chosen.map(|(_, attempt)| attempt).or_else(|| self.last_attempt())
    }

    /// The result of the job, and the attempt that returned it.
    ///
    /// - If the job succeeded: the result of the success that counts. If that attempt returned none, the last result
    ///   before it, but never that of another success.
    /// - Otherwise: the last result of any attempt.
    pub fn result(&self) -> Option<(&Attempt, ResultRef)> {
        let shown = self.representative_attempt()?;
        let counts = |attempt: &Attempt| match attempt.outcome.phase == Phase::Succeeded {
            true => attempt.claim == shown.claim,
            false => shown.outcome.phase != Phase::Succeeded || attempt.fence() <= shown.fence(),
        };
        let results = self.attempts.iter().filter(|(_, attempt)| counts(attempt));
        let results = results.filter_map(|(dot, attempt)| Some((*dot, &**attempt, attempt.result?)));
        let last = results.max_by_key(|(dot, attempt, _)| (attempt.fence() == shown.fence(), attempt.fence(), *dot));
        last.map(|(_, attempt, result)| (attempt, result))
    }

    /// Whether the job has continued from the checkpoint of an earlier attempt. Its output is then that of the
    /// [representative attempt](Self::representative_attempt) and of all earlier ones.
    ///
    /// The claim cannot tell, because a pod may start with a checkpoint that arrived after its claim. A service has no whole
    /// output, and drops its old attempts.
    pub fn has_continued(&self) -> bool {
        let (Some(checkpoint), Some(shown)) = (self.checkpoint(), self.representative_attempt()) else { return false };
        !self.spec().is_service() && (checkpoint.chain > 0 || checkpoint.number < shown.claim.number)
    }

    /// The attempts whose own executor, or one of whose ranks, has not reported how it ended.
    pub fn unreported_attempts(&self) -> impl Iterator<Item = &Attempt> {
        let attempts = self.attempts.values().map(|attempt| &**attempt);
        attempts.filter(|attempt| !attempt.is_reported())
    }

    /// The nodes that have yet to report how an attempt or a rank ended.
    pub fn unreported_nodes(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.unreported_attempts().flat_map(|attempt| {
            let is_awaited = attempt.is_live() || !attempt.outcome.reported_by_executor;
            let executor = is_awaited.then_some(attempt.claim.executor);
            executor.into_iter().chain(attempt.unreported_followers()).map(|executor| executor.node)
        })
    }

    /// The executors of the live attempts, and the nodes of the ranks that have not reported their ends.
    pub fn live_executors(&self) -> impl Iterator<Item = Actor> + '_ {
        self.attempts.values().flat_map(|attempt| {
            let followers = attempt.unreported_followers().filter(|_| !self.is_final());
            attempt.is_live().then_some(attempt.claim.executor).into_iter().chain(followers)
        })
    }

    /// The time at which the last attempt ended, by the clock of the node that reported it.
    pub fn last_attempt_ended_at(&self) -> Option<Timestamp> {
        self.attempts.values().filter(|attempt| !attempt.is_live()).map(|attempt| attempt.outcome.at).max()
    }

    /// The time at which the job ended. `None` if it has not ended.
    pub fn ended_at(&self) -> Option<Timestamp> {
        if !self.state().is_terminal() {
            return None;
        }
        if let Some(progress) = &self.tasks {
            return Some(progress.at);
        }
        match self.representative_attempt() {
            Some(attempt) if attempt.outcome.phase == Phase::Succeeded => Some(attempt.outcome.at),
            _ => self.last_attempt_ended_at().max(self.stop.as_ref().map(|stop| stop.at)),
        }
    }

    /// All pairs of attempts that ran, or may have run, at the same time.
    ///
    /// Two attempts overlap unless the owner knew the end of the earlier attempt when it claimed the later one. Only a
    /// report of the attempt's own executor counts. Attempts in different starts of one node never overlap, because no
    /// pod outlives its node.
    pub fn overlaps(&self) -> Vec<Overlap> {
        let mut ran: Vec<(Dot, &Attempt)> = Vec::new();
        let own = self.attempts.iter().filter(|(dot, _)| self.reuse_of(**dot).is_none());
        ran.extend(own.filter(|(_, attempt)| attempt.may_have_run()).map(|(dot, it)| (*dot, &**it)));
        ran.sort_unstable_by_key(|(dot, attempt)| (attempt.claim.number, *dot));
        let mut overlaps = Vec::new();
        // The writes that reported the ends of all earlier attempts. An owner that knew all of them at its claim
        // started the attempt after those ends. Most claims are like this, so few pairs need a comparison.
        let mut ends = Clock::new();
        let is_exclusive = self.spec().on_partition == OnPartition::Pause;
        let (mut all_ended, mut compared) = (true, 0);
        for (at, (dot, attempt)) in ran.iter().enumerate() {
            let has_seen_all_ends = ends <= attempt.claim.known_writes;
            if !all_ended || !has_seen_all_ends {
                compared += at;
                if compared > MAX_COMPARED_PAIRS {
                    break;
                }
                overlaps
                    .extend(ran[..at].iter().filter_map(|earlier| overlap(*earlier, (*dot, attempt), is_exclusive)));
            }
            all_ended &= attempt.is_reported();
            attempt.reports().for_each(|report| ends.apply(report.into()));
        }
        overlaps.sort_unstable();
        overlaps
    }
}

/// Returns the overlap of two attempts, or `None` if one followed the other.
fn overlap(
    (one_claim, one): (Dot, &Attempt),
    (other_claim, other): (Dot, &Attempt),
    is_exclusive: bool,
) -> Option<Overlap> {
    let (here, there) = (one.claim.executor, other.claim.executor);
    let (earlier, later) = if here.generation < there.generation { (one, there) } else { (other, here) };
    // A pod has outlasted a restart if the later start has something else to report about it than its loss.
    let outcome = &earlier.outcome;
    let was_carried = outcome.reported_by_executor
        && outcome.phase != Phase::Lost
        && outcome.dot.actor.generation >= later.generation;
    let in_turn =
        (here.node == there.node && here.generation != there.generation && one.round.is_none() && !was_carried)
            || one.outcome_was_known_to(&other.claim.known_writes)
            || other.outcome_was_known_to(&one.claim.known_writes);
    let (first, second) = (one_claim.min(other_claim), one_claim.max(other_claim));
    // The owner of an exclusive job waits for the end of an attempt that is cut off, but cannot learn of it.
    let was_awaited = is_exclusive && one.is_reported() && Some(one.outcome.at) <= other.started_at;
    (!in_turn).then(|| Overlap { first, second, certain: one.certainly_ran() && other.certainly_ran() && !was_awaited })
}
