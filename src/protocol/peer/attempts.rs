//! `Peer` starts the pods of this node, and decides again when their records change.
//!
//! 1. The owner claims this node for an attempt. When enough nodes have stored the claim, the owner tells this node to
//!    start.
//! 2. The node takes the reserved capacity and waits for the checkpoint of an earlier attempt, if there is one.
//! 3. The start waits until the claim is on this node's disk. Then a last check decides whether the pod may still
//!    start.
//! 4. When the pod ends, the node writes the outcome of the attempt into the job record.
//!
//! [`lifecycle`](crate::lifecycle) decides what an executor does about an attempt. `reports` handles
//! progress, checkpoints and results.

use std::sync::Arc;

use flockwork_model::attempt::{AttemptOutcome, Exit, Phase};
use flockwork_model::end_cause::EndCause;
use flockwork_model::id::{AttemptKey, Dot, Fence, ObjectId};
use flockwork_model::job::{Job, JobState, StopKind};
use flockwork_model::previous_run::PreviousRunEnd;
use flockwork_model::spec::OnPartition;
use flockwork_model::time::{Now, Timestamp};

use super::Peer;
use crate::effect::{Effect, PodArtifacts, PodEnd, PodEvent, PodStart};
use crate::lifecycle::{ExecutorAction, NO_MAJORITY, PodState, executor_decides};
use crate::records::Held;
use crate::sabotage::Bug;

/// Number of gossip intervals for which a node starts no exclusive job after a pause, or after it has reached a
/// majority again. In this time it learns the recent decisions of other nodes. The owner repeats its request to start.
const VIEW_UPDATE_GOSSIP_INTERVALS: u32 = 4;

/// Reason of an attempt that is returned because its reservation expired and the capacity is in use.
pub(super) const NO_FREE_CAPACITY: &str = "the node has no free capacity for it any more";

/// Reason of an attempt that is returned because its node drains or is closed to jobs.
pub(super) const NO_NEW_WORK: &str = "the node takes no new work";

/// Reason of an attempt that is returned because the guard ended its pod while the node was frozen.
const NODE_WAS_FROZEN: &str = "the node was frozen for so long that its guard ended the pod";

/// How a pod of this node ended, and when.
#[derive(Debug)]
pub(super) struct EndedPod {
    pub(super) at: Timestamp,
    pub(super) end: PodEnd,
    /// Why the pod was told to end; empty if it was not.
    pub(super) because: &'static str,
    pub(super) cause: Option<EndCause>,
}

impl EndedPod {
    /// Turns a success into a failure, because the result cannot be stored.
    pub(super) fn lose_result(&mut self) {
        if self.end == PodEnd::Exited(Exit::Code(0)) {
            self.end = PodEnd::ResultLost;
        }
    }
}

impl Peer {
    /// Carries out the next action for each attempt of the job that names this node as executor.
    pub(super) fn reconcile_own_attempts(&mut self, now: Now, job: ObjectId) {
        // If every executor has reported its outcome, only a pod or reserved capacity can be left. Most records need
        // not be unpacked for this check.
        let is_at_work = || self.dispatcher.reservations().holds_any_of(job) || self.pods.runs(job);
        let concerns =
            |held: &Held<'_>| held.summary.has_attempts() && (held.summary.has_unreported_attempts() || is_at_work());
        let Some(record) = self.records.get(job).filter(concerns).map(|held| held.record()) else {
            return;
        };
        self.reconcile_as_executor(now, &record);
        for (claim, _) in record.attempts.iter().filter(|(_, attempt)| attempt.round.is_some()) {
            self.reconcile_rank(now, job, *claim);
        }
    }

    fn reconcile_as_executor(&mut self, now: Now, record: &Job) {
        let job = record.id;
        for (claim, attempt) in &record.attempts {
            if attempt.claim.executor.node != self.me.node || self.pods.is_recovering(*claim) {
                continue;
            }
            if !attempt.is_live() && self.pods.get(*claim).is_none() {
                self.dispatcher.release_capacity(*claim);
                if self.membership.me().continues(attempt.claim.executor.generation) && attempt.lost_mark().is_none() {
                    continue;
                }
            }
            let state = self.pods.state(*claim);
            self.update_pod_timeout(record, *claim);
            let is_cut_off = self.absences.is_cut_off() && !self.sabotage.has(Bug::TrustMinority);
            if state == PodState::Running && is_cut_off && !attempt.was_cut_off() {
                self.write(now, job, |record, dot| record.note_cut_off(dot, *claim));
            }
            match executor_decides(record, *claim, attempt, self.me, state, self.membership.view()) {
                ExecutorAction::Wait => {
                    if attempt.is_live()
                        && attempt.claim.executor == self.me
                        && !self.take_or_await_capacity(now, record, *claim)
                        && self.may_decide(job)
                    {
                        self.return_attempt(now, job, *claim, NO_FREE_CAPACITY);
                    }
                }
                ExecutorAction::EndPod(NO_MAJORITY) if !self.absences.is_cut_off() => {}
                ExecutorAction::EndPod(reason) => {
                    let cause = match record.stop.as_ref().map(|stop| stop.kind) {
                        Some(StopKind::Cancelled) => EndCause::Cancel,
                        Some(StopKind::TimedOut) => EndCause::TotalTimeout,
                        None => EndCause::Superseded,
                    };
                    self.end_pod_with_reason(now, AttemptKey { job, claim: *claim }, cause, reason);
                }
                _ if !self.may_decide(job) => return,
                ExecutorAction::Revive => _ = self.write(now, job, |record, dot| record.revive(dot, *claim)),
                ExecutorAction::ReportNotStarted if self.sabotage.has(Bug::IgnoreLateReports) => {}
                ExecutorAction::ReportNotStarted => self.report_not_started(now, AttemptKey { job, claim: *claim }),
                ExecutorAction::ReturnAttempt(reason) => self.return_attempt(now, job, *claim, reason),
                ExecutorAction::ReportLostInRestart => {
                    let key = AttemptKey { job, claim: *claim };
                    self.report_lost_in_restart(now, key, PodArtifacts::default());
                }
            }
        }
    }

    /// Reports an attempt that did not run here and counts against no limit.
    pub(super) fn return_attempt(&mut self, now: Now, job: ObjectId, claim: Dot, reason: &str) {
        self.write(now, job, |record, dot| {
            let (phase, at, reason) = (Phase::Returned, now.wall, reason.to_owned());
            record.advance(claim, AttemptOutcome { phase, reported_by_executor: true, dot, at, exit: None, reason });
        });
        self.note_end_of_task(now, AttemptKey { job, claim });
    }

    /// Reports an attempt that was marked as lost before this node could start it.
    fn report_not_started(&mut self, now: Now, key: AttemptKey) {
        let end = PodEnd::NodeCannotStart { reason: "its node was away when it should start".to_owned() };
        let ending = EndedPod { at: now.wall, end, because: "", cause: None };
        self.write(now, key.job, |record, dot| {
            let outcome = attempt_outcome(record, key.claim, dot, ending, String::new());
            record.advance(key.claim, outcome);
        });
    }

    /// Reports an attempt of an earlier run of this node as lost, with the time of its end if that is known.
    fn report_lost_in_restart(&mut self, now: Now, key: AttemptKey, left: PodArtifacts) {
        let executor = |held: Held<'_>| Some(held.record().attempts.get(&key.claim)?.claim.executor);
        let Some(executor) = self.records.get(key.job).and_then(executor) else { return };
        let (at, exit, reason) = match self.previous_run.end_of(executor.generation, key) {
            Some(PreviousRunEnd::KilledAt(at)) => {
                (at, Some(Exit::KILLED), "the node stopped unexpectedly, and its pods were killed")
            }
            Some(PreviousRunEnd::EndedBefore(at)) => (at, None, "the machine was restarted"),
            None => (now.wall, None, "the node was restarted"),
        };
        self.write(now, key.job, |record, dot| {
            left.files.into_iter().for_each(|files| record.save_files(dot, key.claim, files));
            let (phase, reason) = (Phase::Lost, with_remark(reason, &left.remark));
            record.advance(key.claim, AttemptOutcome { phase, reported_by_executor: true, dot, at, exit, reason });
        });
    }

    /// Starts the pod of a claim that enough nodes have stored. Does nothing if the pod was started already.
    pub(super) fn start_pod(&mut self, now: Now, job: ObjectId, claim: Dot) {
        if self.follower_number(AttemptKey { job, claim }).is_some() {
            self.reconcile_rank(now, job, claim);
        } else if let Some(start) = self.prepare_pod(now, job, claim) {
            self.send_start(start);
        }
    }

    pub(super) fn send_start(&mut self, start: PodStart) {
        // The pod needs only its own claim and checkpoint on disk.
        if self.storage_queue.is_stored(start.key.job) && start.checkpoint.is_none() {
            self.storage_queue.send(Effect::StartPod(start));
        } else {
            self.storage_queue.send_when_stored(Effect::StartPod(start));
        }
    }

    /// Takes the capacity for the pod of a claim, and counts the pod as running. Returns `None` if it may not start now.
    pub(super) fn prepare_pod(&mut self, now: Now, job: ObjectId, claim: Dot) -> Option<PodStart> {
        let record = self.records.get(job)?.record();
        let attempt = record.attempts.get(&claim)?;
        let startable = attempt.claim.executor == self.me
            && (attempt.outcome.phase == Phase::Claimed || self.sabotage.has(Bug::StartTwice))
            && (self.pods.get(claim).is_none() || self.sabotage.has(Bug::StartTwice))
            && executor_decides(&record, claim, attempt, self.me, PodState::None, self.membership.view())
                == ExecutorAction::Wait;
        if !startable || !self.view_is_fresh_enough_to_start(now, &record) {
            return None;
        }
        if !self.takes_jobs() {
            self.dispatcher.release_capacity(claim);
            self.return_attempt(now, job, claim, NO_NEW_WORK);
            return None;
        }
        if !self.take_or_await_capacity(now, &record, claim) {
            self.return_attempt(now, job, claim, NO_FREE_CAPACITY);
            return None;
        }
        if self.early_claims.confirm(claim) {
            return None;
        }
        self.prepare_reserved_pod(now, &record, claim)
    }

    /// Counts a pod that has its capacity as running. Returns `None` while it waits for its checkpoint or for other ranks.
    pub(super) fn prepare_reserved_pod(&mut self, now: Now, record: &Job, claim: Dot) -> Option<PodStart> {
        let (job, attempt) = (record.id, record.attempts.get(&claim)?);
        let key = AttemptKey { job, claim };
        if self.waits_for_checkpoint(now, record, key) {
            return None;
        }
        let saved = record.checkpoint();
        let has_content = saved.is_some_and(|saved| saved.stored.is_some() || !self.blobs.is_missing(saved.blob.id))
            && !self.sabotage.has(Bug::IgnoreCheckpoint);
        self.pods.start(now.moment, key, saved, has_content);
        if has_content {
            self.keep_for_pods(job, self.pods.unread_checkpoints(job).collect());
        }
        if let Some(pod) = self.pods.get_mut(claim) {
            pod.is_preemptible = record.spec().preemptible;
            pod.rank = record.round(claim).and_then(|round| round.rank_on(self.me.node)).unwrap_or(0);
        }
        self.update_pod_timeout(record, claim);
        self.dispatch(now, |dispatcher, cx| dispatcher.handle_start(cx, record));
        let start = PodStart {
            key,
            number: attempt.claim.number,
            fence: attempt.claim.queue_fence.map_or_else(|| attempt.fence(), Fence::of_queue),
            submission: Arc::clone(&record.submission),
            checkpoint: saved.filter(|_| has_content).map(|checkpoint| checkpoint.blob),
            stored_checkpoint: match saved.filter(|_| has_content) {
                Some(own) => own.stored,
                None => record.spec().resumed_work().map(|work| work.stored_checkpoint()),
            },
            gpus: self.gpus_of(claim),
            rank: None,
        };
        let Some(round) = record.round(claim) else { return Some(start) };
        self.hold_rank(now, round, start, saved.filter(|_| has_content));
        None
    }

    /// Returns the GPUs that an attempt may use, or `None` if this node does not assign GPUs.
    fn gpus_of(&self, claim: Dot) -> Option<Vec<String>> {
        let gpus = self.config.gpus.as_ref()?;
        let used = self.dispatcher.reservations().gpus_of(claim).filter_map(|position| gpus.get(position));
        Some(used.map(|gpu| gpu.index.clone()).collect())
    }

    /// Tells a pod of this node to end. The attempt is returned, unless its job is over. The pod may still save a
    /// checkpoint, unless it is superseded.
    pub(super) fn end_pod(&mut self, now: Now, key: AttemptKey, cause: EndCause) {
        self.end_pod_with_reason(now, key, cause, cause.reason());
    }

    fn end_pod_with_reason(&mut self, now: Now, key: AttemptKey, cause: EndCause, reason: &'static str) {
        if self.pods.stop(key.claim, cause, reason).is_none() {
            return;
        }
        if cause == EndCause::Superseded {
            self.storage_queue.send(Effect::RevokePodAccess(key));
        }
        self.storage_queue.send(Effect::StopPod(key));
        let record = self.records.get(key.job).map(|held| held.record());
        if record.is_some_and(|record| record.spec().stop_grace.is_some() && record.stop.is_none()) {
            self.announce_stop(now, key, reason);
        }
    }

    /// Tells a pod its time limit, if that has changed.
    pub(super) fn update_pod_timeout(&mut self, record: &Job, claim: Dot) {
        let timeout = record.timeout();
        if let Some(pod) = self.pods.get_mut(claim)
            && (pod.rank == 0 || !record.spec().launcher)
            && pod.changed_timeout.unwrap_or(record.spec().timeout) != timeout
        {
            pod.changed_timeout = Some(timeout);
            self.dispatcher.handle_time_limit(record);
            self.storage_queue.send(Effect::SetPodTimeout { key: AttemptKey { job: record.id, claim }, timeout });
        }
    }

    /// Returns whether this node knows the recent decisions of others well enough to start the job. Only exclusive jobs
    /// need this. The clock is checked first, because a pause of this process may not have been noticed yet.
    fn view_is_fresh_enough_to_start(&mut self, now: Now, record: &Job) -> bool {
        if record.spec().on_partition == OnPartition::Run {
            return true;
        }
        self.membership.notice_pause(now);
        self.read_membership();
        let caught_up_after =
            self.membership.scale().for_news(self.config.timing.gossip_interval * VIEW_UPDATE_GOSSIP_INTERVALS);
        let is_alone = self.membership.view().len() == 1;
        is_alone || self.ring.majority_since().is_some_and(|since| now.moment.since(since) >= caught_up_after)
    }

    /// Reports that a pod was not started, so that another node can run the attempt.
    pub(super) fn cancel_start(&mut self, now: Now, key: AttemptKey, reason: &str) {
        let end = PodEnd::NodeCannotStart { reason: reason.to_owned() };
        self.handle_pod(now, PodEvent::Ended { key, at: now.wall, end, left: Box::default() });
    }

    /// Returns whether the attempt must wait because its checkpoint, or the output for a hook, is still being fetched.
    fn waits_for_checkpoint(&mut self, now: Now, record: &Job, key: AttemptKey) -> bool {
        let blob = self
            .awaited_checkpoint(record.id)
            .or(record.checkpoint.as_deref().map(|known| &**known))
            .map(|checkpoint| checkpoint.blob.id);
        let may_arrive =
            blob.into_iter().chain(record.hook_tails().map(|tail| tail.id)).any(|id| self.blobs.may_arrive(id));
        self.pods.waits_for_checkpoint(now.moment, key, may_arrive)
    }

    /// Starts the attempts that have waited too long for their checkpoint.
    pub(super) fn start_without_checkpoints(&mut self, now: Now) {
        for AttemptKey { job, claim } in self.pods.overdue(now.moment) {
            self.start_pod(now, job, claim);
            self.pods.stop_waiting(claim);
        }
    }

    pub fn handle_pod(&mut self, now: Now, event: PodEvent) {
        match event {
            PodEvent::Postponed { key } => self.handle_postponed_pod(now, key),
            PodEvent::Started { key, at } => {
                self.counters.started += 1;
                self.dispatcher.handle_program_start(now.moment, key.job);
                self.release_start_checkpoint(key);
                if self.follower_number(key).is_none() {
                    let remark = self.pods.start_note(key.claim);
                    let continues = self.pods.get(key.claim).and_then(|pod| pod.continues);
                    let continues = continues.filter(|_| self.may_write_later_fields());
                    self.write(now, key.job, |record, dot| {
                        record.start_with_note(dot, key.claim, at, remark);
                        if continues.is_some() && !record.spec().files_out.is_empty() {
                            record.update_attempt(dot, key.claim, |later| later.continues = continues);
                        }
                    });
                }
            }
            PodEvent::Recovering { key } => self.handle_recovering_pod(now, key),
            PodEvent::OutOfMemory { key } => {
                if let Some(pod) = self.pods.get_mut(key.claim) {
                    pod.cause.get_or_insert(EndCause::OutOfMemory);
                }
            }
            PodEvent::StoringDelayed { key, reason } => self.announce_stop(now, key, &reason),
            PodEvent::StoringGivenUp { key } => self.note_unstored_files(now, key),
            PodEvent::Saved { key, save } => self.announce_save(key, save),
            PodEvent::Transfer { key, transfer } => self.note_transfer(now, key, transfer),
            PodEvent::CheckpointFiles { key, directory, is_behind } => {
                self.note_checkpoint_files(now, key, directory, is_behind);
            }
            PodEvent::Reported { key, report } => self.handle_report(now, key, report),
            PodEvent::Ended { key, at, end, left } => self.remove_pod(now, key, self.ended_pod(key, at, end), *left),
        }
    }

    /// Adds to the end of a pod why it was told to end.
    pub(super) fn ended_pod(&self, key: AttemptKey, at: Timestamp, end: PodEnd) -> EndedPod {
        let (because, cause) = self.pods.get(key.claim).map_or(("", None), |pod| (pod.ended_because, pod.cause));
        EndedPod { at, end, because, cause }
    }

    /// Frees the capacity of a pod that has ended or will not start, and writes its end.
    pub(super) fn remove_pod(&mut self, now: Now, key: AttemptKey, ending: EndedPod, left: PodArtifacts) {
        self.release_start_checkpoint(key);
        let follower = self.follower_number(key);
        let pod = self.pods.remove(key.claim);
        if ending.cause != Some(EndCause::NodeLost) {
            self.dispatcher.end_use(now.moment, key.job);
        }
        if pod.is_some_and(|pod| !pod.services.is_empty()) {
            self.gossip_at_once();
        }
        self.dispatcher.release_capacity(key.claim);
        if self.sabotage.has(Bug::IgnoreLateReports)
            && self.records.get(key.job).is_some_and(|held| held.record().is_superseded(key.claim))
        {
            return;
        }
        match follower {
            Some(number) => self.handle_end_of_follower(now, key, number, ending, left),
            None if ending.cause == Some(EndCause::NodeLost) && ending.end == PodEnd::KilledByGuard => {
                self.report_lost_in_restart(now, key, left);
            }
            None => self.handle_end(now, key, ending, left),
        }
        self.note_end_of_task(now, key);
        self.jobs_to_reconcile.insert(key.job);
    }

    /// Starts the pods of a job that have waited for a blob.
    pub(super) fn start_waiting_pods(&mut self, now: Now, job: ObjectId) {
        for claim in self.pods.waiting_of(job) {
            self.start_pod(now, job, claim);
        }
    }

    /// Returns whether a start that has waited for the disk may still leave. If not, the attempt is returned.
    pub(super) fn check_start(&mut self, now: Now, start: &PodStart) -> bool {
        let is_exclusive = start.submission.spec.on_partition == OnPartition::Pause;
        if let Some(reason) = self.pods.reason_not_to_start(now.moment, start.key.claim, is_exclusive) {
            self.cancel_start(now, start.key, reason);
            return false;
        }
        // The executor has ignored a time limit that came before the pod.
        if let Some(timeout) = self.pods.get(start.key.claim).and_then(|pod| pod.changed_timeout) {
            self.storage_queue.send(Effect::SetPodTimeout { key: start.key, timeout });
        }
        true
    }
}

/// Returns the outcome of an attempt whose pod ended, as its executor reports it. An attempt that was told to end
/// although the job is not over is returned: it counts against no limit.
pub(super) fn attempt_outcome(record: &Job, claim: Dot, dot: Dot, ending: EndedPod, remark: String) -> AttemptOutcome {
    let EndedPod { at, end, because, .. } = ending;
    let is_lost = record.attempts.get(&claim).is_some_and(|attempt| attempt.phase() == Phase::Lost);
    // The job failed because this attempt was lost, and must not begin again now that its node is back.
    let has_failed = is_lost && record.stop.is_none() && record.state() == JobState::Failed;
    let (phase, exit, reason) = match end {
        PodEnd::Stopped(_) | PodEnd::KilledByGuard | PodEnd::NodeCannotStart { .. } if has_failed => {
            (Phase::Lost, None, "its node was away, and the job had failed when it returned".to_owned())
        }
        PodEnd::Exited(Exit::Code(0)) => (Phase::Succeeded, Some(Exit::Code(0)), remark),
        PodEnd::Exited(exit) => (Phase::Failed, Some(exit), remark),
        PodEnd::ResultLost => (Phase::Failed, Some(Exit::Code(0)), remark),
        PodEnd::Silent(limit) => (
            Phase::Failed,
            None,
            with_remark(&format!("no heartbeat for {}", humantime::format_duration(limit)), &remark),
        ),
        PodEnd::Stopped(exit) => {
            let over = record.stop.is_some() || record.is_superseded(claim) || record.state().is_terminal();
            (if over { Phase::Stopped } else { Phase::Returned }, Some(exit), with_remark(because, &remark))
        }
        PodEnd::KilledByGuard => (Phase::Returned, Some(Exit::KILLED), with_remark(NODE_WAS_FROZEN, &remark)),
        PodEnd::CouldNotStart { code, reason } => (Phase::Failed, Some(Exit::Code(code)), reason),
        PodEnd::NodeCannotStart { reason } => (Phase::Returned, None, reason),
    };
    AttemptOutcome { phase, reported_by_executor: true, dot, at, exit, reason }
}

fn with_remark(reason: &str, remark: &str) -> String {
    [reason, remark].into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join("; ")
}
