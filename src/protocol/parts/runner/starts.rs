//! `Runner` starts the pods of this node, and decides again when their records change.
//!
//! 1. The owner claims this node for an attempt. When enough nodes have stored the claim, the owner tells this node to
//!    start.
//! 2. The node takes the reserved capacity and waits for the checkpoint of an earlier attempt, if there is one.
//! 3. The start waits until the claim is on this node's disk. Then a last check decides whether the pod may still
//!    start.
//! 4. When the pod ends, `ends` writes the outcome of the attempt into the job record.
//!
//! [`lifecycle`](crate::lifecycle) decides what an executor does about an attempt. `reports` handles
//! progress, checkpoints and results.

use std::sync::Arc;

use flockwork_model::attempt::Phase;
use flockwork_model::end_cause::EndCause;
use flockwork_model::id::{AttemptKey, Dot, Fence, ObjectId};
use flockwork_model::job::{Job, StopKind};
use flockwork_model::member::Status;
use flockwork_model::spec::OnPartition;
use flockwork_model::time::Now;

use super::Runner;
use super::ends::{keep_place, report_not_started};
use crate::effect::{Effect, PodArtifacts, PodStart};
use crate::lifecycle::{ExecutorAction, NO_MAJORITY, PodState, executor_decides};
use crate::parts::base::Base;
use crate::records::Held;
use crate::sabotage::Bug;

/// Number of gossip intervals for which a node starts no exclusive job after a pause, or after it has reached a
/// majority again. In this time it learns the recent decisions of other nodes. The owner repeats its request to start.
const VIEW_UPDATE_GOSSIP_INTERVALS: u32 = 4;

/// Reason of an attempt that is returned because its reservation expired and the capacity is in use.
pub(super) const NO_FREE_CAPACITY: &str = "the node has no free capacity for it any more";

/// Reason of an attempt that is returned because its node drains or is closed to jobs.
pub(super) const NO_NEW_WORK: &str = "the node takes no new work";

impl Runner {
    /// Carries out the next action for each attempt of the job that names this node as executor.
    pub(crate) fn reconcile_own_attempts(&mut self, base: &mut Base, now: Now, job: ObjectId) {
        // If every executor has reported its outcome, only a pod or reserved capacity can be left. Most records need
        // not be unpacked for this check.
        let is_at_work = || base.dispatcher.reservations().holds_any_of(job) || self.pods.runs(job);
        let concerns =
            |held: &Held<'_>| held.summary.has_attempts() && (held.summary.has_unreported_attempts() || is_at_work());
        let Some(record) = base.replica.records().get(job).filter(concerns).map(|held| held.record()) else {
            return;
        };
        self.reconcile_as_executor(base, now, &record);
        // `review_ranks` ends the ranks of dropped attempts.
        if record.dropped_attempts > 0 && record.spec().nodes.is_none() {
            self.end_dropped_attempts(base, now, &record);
        }
        for (claim, _) in record.attempts.iter().filter(|(_, attempt)| attempt.round.is_some()) {
            self.reconcile_rank(base, now, job, *claim);
        }
    }

    /// Ends the attempts that the record has dropped while this node was cut off.
    fn end_dropped_attempts(&mut self, base: &mut Base, now: Now, record: &Job) {
        for claim in base.dispatcher.reservations().claims_of(record.id) {
            if record.attempts.contains_key(&claim) {
                continue;
            }
            if self.pods.get(claim).is_some() {
                self.end_pod(base, now, AttemptKey { job: record.id, claim }, EndCause::Superseded);
            } else {
                base.dispatcher.release_capacity(claim);
            }
        }
    }

    fn reconcile_as_executor(&mut self, base: &mut Base, now: Now, record: &Job) {
        let job = record.id;
        for (claim, attempt) in &record.attempts {
            if attempt.claim.executor.node != base.cluster.id() || self.pods.is_recovering(*claim) {
                continue;
            }
            if !attempt.is_live() && self.pods.get(*claim).is_none() {
                base.dispatcher.release_capacity(*claim);
                if base.cluster.info().continues(attempt.claim.executor.generation) && attempt.lost_mark().is_none() {
                    continue;
                }
            }
            let state = self.pods.state(*claim);
            self.update_pod_timeout(base, record, *claim);
            let is_cut_off = base.cluster.absences().is_cut_off() && !base.cluster.has_bug(Bug::TrustMinority);
            if state == PodState::Running && is_cut_off && !attempt.was_cut_off() {
                base.replica.write(&base.cluster, now, job, |record, dot| record.note_cut_off(dot, *claim));
            }
            match executor_decides(record, *claim, attempt, base.cluster.me(), state, base.cluster.view()) {
                ExecutorAction::Wait if state == PodState::Running && attempt.is_straggler => {
                    self.return_straggler(base, now, record, AttemptKey { job, claim: *claim });
                }
                ExecutorAction::Wait => {
                    if attempt.is_live()
                        && attempt.claim.executor == base.cluster.me()
                        && !self.take_or_await_capacity(base, now, record, *claim)
                        && base.may_decide(job)
                    {
                        self.return_attempt(base, now, job, *claim, NO_FREE_CAPACITY);
                    }
                }
                ExecutorAction::EndPod(NO_MAJORITY) if !base.cluster.absences().is_cut_off() => {}
                ExecutorAction::EndPod(reason) => {
                    let cause = match record.stop.as_ref().map(|stop| stop.kind) {
                        Some(StopKind::Cancelled) => EndCause::Cancel,
                        Some(StopKind::TimedOut) => EndCause::TotalTimeout,
                        None => EndCause::Superseded,
                    };
                    self.end_pod_with_reason(base, now, AttemptKey { job, claim: *claim }, cause, reason);
                }
                _ if !base.may_decide(job) => return,
                ExecutorAction::Revive => {
                    _ = base.replica.write(&base.cluster, now, job, |record, dot| record.revive(dot, *claim));
                }
                ExecutorAction::ReportNotStarted if base.cluster.has_bug(Bug::IgnoreLateReports) => {}
                ExecutorAction::ReportNotStarted => report_not_started(base, now, AttemptKey { job, claim: *claim }),
                ExecutorAction::ReturnAttempt(reason) => self.return_attempt(base, now, job, *claim, reason),
                ExecutorAction::ReportLostInRestart => {
                    let key = AttemptKey { job, claim: *claim };
                    self.report_lost_in_restart(base, now, key, PodArtifacts::default());
                }
            }
        }
    }

    /// Gives back a task for which its owner has a quicker node. A command that has started is stopped only with the user's consent.
    fn return_straggler(&mut self, base: &mut Base, now: Now, record: &Job, key: AttemptKey) {
        if record.spec().preemptible {
            let reason =
                "it was preempted, because it took much longer than the other tasks and a quicker node was free";
            self.end_pod_with_reason(base, now, key, EndCause::Preemption, reason);
        } else {
            base.replica.emit(Effect::StopFetch(key));
        }
    }

    /// Starts the pod of a claim that enough nodes have stored. Does nothing if the pod was started already.
    pub(crate) fn start_pod(&mut self, base: &mut Base, now: Now, job: ObjectId, claim: Dot) {
        if self.follower_number(base, AttemptKey { job, claim }).is_some() {
            self.reconcile_rank(base, now, job, claim);
        } else if let Some(start) = self.prepare_pod(base, now, job, claim) {
            send_start(base, start);
        }
    }

    /// Starts the pods of a job that have waited for a blob.
    pub(crate) fn start_waiting_pods(&mut self, base: &mut Base, now: Now, job: ObjectId) {
        for claim in self.pods.waiting_of(job) {
            self.start_pod(base, now, job, claim);
        }
    }

    /// Returns whether a start that has waited for the disk may still leave. If not, the attempt is returned.
    pub(crate) fn check_start(&mut self, base: &mut Base, now: Now, start: &PodStart) -> bool {
        let is_exclusive = start.submission.spec.on_partition == OnPartition::Pause;
        if let Some(reason) = self.pods.reason_not_to_start(now.moment, start.key.claim, is_exclusive) {
            self.cancel_start(base, now, start.key, reason);
            return false;
        }
        // The executor has ignored a time limit that came before the pod.
        if let Some(timeout) = self.pods.get(start.key.claim).and_then(|pod| pod.changed_timeout) {
            base.replica.emit(Effect::SetPodTimeout { key: start.key, timeout });
        }
        true
    }

    /// Returns the attempts whose starts wait for the disk of a read-only node.
    pub(super) fn cancel_waiting_starts(&mut self, base: &mut Base, now: Now) {
        if base.cluster.status() == Status::ReadOnly {
            for key in base.replica.take_waiting_starts() {
                self.cancel_start(base, now, key, "the disk of the node takes no writes");
            }
        }
    }

    /// Takes the capacity for the pod of a claim, and counts the pod as running. Returns `None` if it may not start now.
    pub(super) fn prepare_pod(&mut self, base: &mut Base, now: Now, job: ObjectId, claim: Dot) -> Option<PodStart> {
        let record = base.replica.records().get(job)?.record();
        let attempt = record.attempts.get(&claim)?;
        let startable = attempt.claim.executor == base.cluster.me()
            && (attempt.outcome.phase == Phase::Claimed || base.cluster.has_bug(Bug::StartTwice))
            && (self.pods.get(claim).is_none() || base.cluster.has_bug(Bug::StartTwice))
            && executor_decides(&record, claim, attempt, base.cluster.me(), PodState::None, base.cluster.view())
                == ExecutorAction::Wait;
        if !startable || !view_is_fresh_enough_to_start(base, now, &record) {
            return None;
        }
        if !base.cluster.takes_jobs() {
            let capacity = base.dispatcher.reservations().capacity_of(claim).cloned();
            base.dispatcher.release_capacity(claim);
            self.return_attempt(base, now, job, claim, NO_NEW_WORK);
            keep_place(base, now, job, capacity);
            return None;
        }
        if !self.take_or_await_capacity(base, now, &record, claim) {
            self.return_attempt(base, now, job, claim, NO_FREE_CAPACITY);
            return None;
        }
        if self.early_claims.confirm(claim) {
            return None;
        }
        self.prepare_reserved_pod(base, now, &record, claim)
    }

    /// Counts a pod that has its capacity as running. Returns `None` while it waits for its checkpoint or for other ranks.
    pub(super) fn prepare_reserved_pod(
        &mut self,
        base: &mut Base,
        now: Now,
        record: &Job,
        claim: Dot,
    ) -> Option<PodStart> {
        let (job, attempt) = (record.id, record.attempts.get(&claim)?);
        let key = AttemptKey { job, claim };
        if self.waits_for_checkpoint(base, now, record, key) {
            return None;
        }
        let saved = record.checkpoint();
        let has_content = saved
            .is_some_and(|saved| saved.stored.is_some() || !base.replica.blobs().is_missing(saved.blob.id))
            && !base.cluster.has_bug(Bug::IgnoreCheckpoint);
        self.pods.start(now.moment, key, saved, has_content);
        if has_content {
            base.replica.keep_for_pods(job, self.pods.unread_checkpoints(job).collect());
        }
        if let Some(pod) = self.pods.get_mut(claim) {
            pod.is_preemptible = record.spec().preemptible;
            pod.rank = record.round(claim).and_then(|round| round.rank_on(base.cluster.id())).unwrap_or(0);
        }
        self.update_pod_timeout(base, record, claim);
        base.dispatch(&self.pods, now, |dispatcher, cx| dispatcher.handle_start(cx, record));
        let threads =
            attempt.shares_cpus.then(|| base.dispatcher.threads_for(&base.placement_context(&self.pods, now), record));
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
            saved_files: record.files_to_restore(saved.filter(|_| has_content).map(|checkpoint| checkpoint.claim)),
            gpus: gpus_of(base, claim),
            rank: None,
            threads,
            flow: attempt.flow.or(record.submission.flow),
        };
        let Some(round) = record.round(claim) else { return Some(start) };
        self.hold_rank(base, now, round, start, saved.filter(|_| has_content));
        None
    }

    /// Tells a pod its time limit, if that has changed.
    pub(super) fn update_pod_timeout(&mut self, base: &mut Base, record: &Job, claim: Dot) {
        let timeout = record.timeout();
        if let Some(pod) = self.pods.get_mut(claim)
            && (pod.rank == 0 || !record.spec().launcher)
            && pod.changed_timeout.unwrap_or(record.spec().timeout) != timeout
        {
            pod.changed_timeout = Some(timeout);
            base.dispatcher.handle_time_limit(record);
            base.replica.emit(Effect::SetPodTimeout { key: AttemptKey { job: record.id, claim }, timeout });
        }
    }

    /// Returns whether the attempt must wait because its checkpoint, or the output for a hook, is still being fetched.
    fn waits_for_checkpoint(&mut self, base: &Base, now: Now, record: &Job, key: AttemptKey) -> bool {
        let blob = base
            .replica
            .awaited_checkpoint(record.id)
            .or(record.checkpoint.as_deref().map(|known| &**known))
            .map(|checkpoint| checkpoint.blob.id);
        let may_arrive = blob
            .into_iter()
            .chain(record.hook_tails().map(|tail| tail.id))
            .any(|id| base.replica.blobs().may_arrive(id));
        self.pods.waits_for_checkpoint(now.moment, key, may_arrive)
    }

    /// Starts the attempts that have waited too long for their checkpoint.
    pub(super) fn start_without_checkpoints(&mut self, base: &mut Base, now: Now) {
        for AttemptKey { job, claim } in self.pods.overdue(now.moment) {
            self.start_pod(base, now, job, claim);
            self.pods.stop_waiting(claim);
        }
    }

    /// Releases the checkpoint of a pod that has started or does not start any more.
    pub(super) fn release_start_checkpoint(&mut self, base: &mut Base, key: AttemptKey) {
        if self.pods.unread_checkpoints(key.job).next().is_some() {
            self.pods.release_checkpoint(key.claim);
            base.replica.keep_for_pods(key.job, self.pods.unread_checkpoints(key.job).collect());
        }
    }
}

pub(super) fn send_start(base: &mut Base, start: PodStart) {
    // The pod needs only its own claim and checkpoint on disk.
    if base.replica.storage_queue().is_stored(start.key.job) && start.checkpoint.is_none() {
        base.replica.emit(Effect::StartPod(start));
    } else {
        base.replica.emit_when_stored(Effect::StartPod(start));
    }
}

/// Returns the GPUs that an attempt may use, or `None` if this node does not assign GPUs.
fn gpus_of(base: &Base, claim: Dot) -> Option<Vec<String>> {
    let gpus = base.cluster.config().gpus.as_ref()?;
    let used = base.dispatcher.reservations().gpus_of(claim).filter_map(|position| gpus.get(position));
    Some(used.map(|gpu| gpu.index.clone()).collect())
}

/// Returns whether this node knows the recent decisions of others well enough to start the job. Only exclusive jobs
/// need this. The clock is checked first, because a pause of this process may not have been noticed yet.
fn view_is_fresh_enough_to_start(base: &mut Base, now: Now, record: &Job) -> bool {
    if record.spec().on_partition == OnPartition::Run {
        return true;
    }
    base.cluster.notice_pause(now);
    base.cluster.read_membership(now.moment);
    let caught_up_after =
        base.cluster.scale().for_news(base.cluster.config().timing.gossip_interval * VIEW_UPDATE_GOSSIP_INTERVALS);
    let is_alone = base.cluster.view().len() == 1;
    is_alone || base.cluster.ring().majority_since().is_some_and(|since| now.moment.since(since) >= caught_up_after)
}
