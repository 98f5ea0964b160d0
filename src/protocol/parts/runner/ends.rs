//! `Runner` stops pods, and writes the outcomes of attempts.

use flockwork_model::attempt::{AttemptOutcome, Exit, Phase};
use flockwork_model::crowding::MemoryKill;
use flockwork_model::end_cause::EndCause;
use flockwork_model::file_layers::FEW_COPIES_NOTE;
use flockwork_model::id::{AttemptKey, Dot, ObjectId};
use flockwork_model::job::{Job, JobState};
use flockwork_model::notes::{Note, NoteKind};
use flockwork_model::previous_run::PreviousRunEnd;
use flockwork_model::resources::Resources;
use flockwork_model::time::{Now, Timestamp, duration};
use flockwork_model::time_spent::FileTimes;

use super::Runner;
use super::metering::clocks_at;
use super::ranks::handle_end_of_follower;
use crate::effect::{Effect, PodArtifacts, PodEnd, PodEvent};
use crate::parts::base::Base;
use crate::records::Held;
use crate::sabotage::Bug;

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
    pub(super) file_times: Option<FileTimes>,
    pub(super) memory_kill: Option<MemoryKill>,
}

impl EndedPod {
    /// Turns a success into a failure, because the result cannot be stored.
    pub(super) fn lose_result(&mut self) {
        if self.end == PodEnd::Exited(Exit::Code(0)) {
            self.end = PodEnd::ResultLost;
        }
    }
}

impl Runner {
    /// Tells a pod of this node to end. The attempt is returned, unless its job is over. The pod may still save a
    /// checkpoint, unless it is superseded.
    pub(crate) fn end_pod(&mut self, base: &mut Base, now: Now, key: AttemptKey, cause: EndCause) {
        self.end_pod_with_reason(base, now, key, cause, cause.reason());
    }

    pub(crate) fn end_pod_with_reason(
        &mut self,
        base: &mut Base,
        now: Now,
        key: AttemptKey,
        cause: EndCause,
        reason: &'static str,
    ) {
        if self.pods.stop(key.claim, cause, reason).is_none() {
            return;
        }
        if cause == EndCause::Superseded {
            base.replica.emit(Effect::RevokePodAccess(key));
        }
        base.replica.emit(Effect::StopPod(key));
        let record = base.replica.records().get(key.job).map(|held| held.record());
        if record.is_some_and(|record| record.spec().stop_grace.is_some() && record.stop.is_none()) {
            self.announce_stop(base, now, key, reason);
        }
    }

    /// Reports that a pod was not started, so that another node can run the attempt.
    pub(super) fn cancel_start(&mut self, base: &mut Base, now: Now, key: AttemptKey, reason: &str) {
        let end = PodEnd::NodeCannotStart { reason: reason.to_owned() };
        self.handle_pod(base, now, PodEvent::Ended { key, at: now.wall, end, left: Box::default() });
    }

    /// Reports an attempt that did not run here and counts against no limit.
    pub(super) fn return_attempt(&mut self, base: &mut Base, now: Now, job: ObjectId, claim: Dot, reason: &str) {
        base.replica.write(&base.cluster, now, job, |record, dot| {
            let (phase, at, reason) = (Phase::Returned, now.wall, reason.to_owned());
            record.advance(claim, AttemptOutcome { phase, reported_by_executor: true, dot, at, exit: None, reason });
        });
        self.note_end_of_task(base, now, AttemptKey { job, claim });
    }

    /// Reports an attempt of an earlier run of this node as lost, with the time of its end if that is known.
    pub(super) fn report_lost_in_restart(&self, base: &mut Base, now: Now, key: AttemptKey, left: PodArtifacts) {
        let executor = |held: Held<'_>| Some(held.record().attempts.get(&key.claim)?.claim.executor);
        let Some(executor) = base.replica.records().get(key.job).and_then(executor) else { return };
        let (at, exit, reason) = match self.previous_run.end_of(executor.generation, key) {
            Some(PreviousRunEnd::KilledAt(at)) => {
                (at, Some(Exit::KILLED), "the node stopped unexpectedly, and its pods were killed")
            }
            Some(PreviousRunEnd::EndedBefore(at)) => (at, None, "the machine was restarted"),
            None => (now.wall, None, "the node was restarted"),
        };
        base.replica.write(&base.cluster, now, key.job, |record, dot| {
            left.files.into_iter().for_each(|files| record.save_files(dot, key.claim, files));
            let (phase, notes) = (Phase::Lost, [vec![Note::new(NoteKind::EndReason, reason)], left.notes].concat());
            let outcome = AttemptOutcome { phase, reported_by_executor: true, dot, at, exit, reason: String::new() };
            record.advance_with_notes(key.claim, outcome, &notes);
        });
    }

    /// Adds to the end of a pod why it was told to end.
    pub(super) fn ended_pod(&self, key: AttemptKey, at: Timestamp, end: PodEnd) -> EndedPod {
        let pod = self.pods.get(key.claim);
        let (because, cause) = pod.map_or(("", None), |pod| (pod.ended_because, pod.cause));
        let (file_times, memory_kill) = pod.map_or((None, None), |pod| (pod.file_times, pod.memory_kill));
        EndedPod { at, end, because, cause, file_times, memory_kill }
    }

    /// Frees the capacity of a pod that has ended or will not start, and writes its end.
    pub(super) fn remove_pod(
        &mut self,
        base: &mut Base,
        now: Now,
        key: AttemptKey,
        ending: EndedPod,
        left: PodArtifacts,
    ) {
        self.release_start_checkpoint(base, key);
        let follower = self.follower_number(base, key);
        let pod = self.pods.remove(key.claim);
        self.meter.handle_end(clocks_at(base, now, ending.at), key.claim, left.usage.and_then(|usage| usage.cpu_ms));
        if ending.cause != Some(EndCause::NodeLost) {
            base.dispatcher.end_use(now.moment, key.job);
        }
        if pod.is_some_and(|pod| !pod.services.is_empty()) {
            base.cluster.gossip_at_once();
        }
        let capacity = base.dispatcher.reservations().capacity_of(key.claim).cloned();
        base.dispatcher.release_capacity(key.claim);
        if base.cluster.has_bug(Bug::IgnoreLateReports)
            && base.replica.records().get(key.job).is_some_and(|held| held.record().is_superseded(key.claim))
        {
            return;
        }
        match follower {
            Some(number) => handle_end_of_follower(base, now, key, number, ending, left),
            None if ending.cause == Some(EndCause::NodeLost) && ending.end == PodEnd::KilledByGuard => {
                self.report_lost_in_restart(base, now, key, left);
            }
            None => self.handle_end(base, now, key, ending, left),
        }
        keep_place(base, now, key.job, capacity);
        self.note_end_of_task(base, now, key);
        base.agenda.reconsider(key.job);
    }
}

/// Keeps the capacity that an attempt has released, if its job is a crashed service that will start again on this node.
pub(super) fn keep_place(base: &mut Base, now: Now, job: ObjectId, capacity: Option<Resources>) {
    let pending = base.replica.records().get(job).filter(|held| held.state() == JobState::Pending);
    if let Some((held, capacity)) = pending.zip(capacity) {
        base.dispatcher.keep_place(now.moment, base.cluster.id(), &held.record(), capacity);
    }
}

/// Reports an attempt that was marked as lost before this node could start it.
pub(super) fn report_not_started(base: &mut Base, now: Now, key: AttemptKey) {
    let end = PodEnd::NodeCannotStart { reason: "its node was away when it should start".to_owned() };
    let ending = EndedPod { at: now.wall, end, because: "", cause: None, file_times: None, memory_kill: None };
    base.replica.write(&base.cluster, now, key.job, |record, dot| {
        let mut notes = Vec::new();
        let outcome = attempt_outcome(record, key.claim, dot, ending, &mut notes);
        record.advance_with_notes(key.claim, outcome, &notes);
    });
}

/// Whether a failure of this attempt would be [one while cut off](flockwork_model::attempt::Attempt::failed_cut_off).
/// A job without any lost attempt to spare must not run again.
pub(super) fn would_fail_cut_off(base: &Base, key: AttemptKey) -> bool {
    let held = base.replica.records().get(key.job).filter(|_| base.cluster.absences().may_have_other_side());
    let Some(record) = held.map(|held| held.record()).filter(|record| record.spec().lost_limit > 0) else {
        return false;
    };
    let attempt = record.attempts.get(&key.claim);
    // After a restart, all members are suspected until they have answered.
    if attempt.is_some_and(|it| it.claim.executor != base.cluster.me()) && base.cluster.absences().down().is_empty() {
        return false;
    }
    attempt.is_some_and(|attempt| attempt.cut_off || attempt.claim.majority == Some(true))
        || base.replica.is_from_before_cut(&base.cluster, key.job)
}

/// Returns the outcome of an attempt whose pod ended, as its executor reports it. An attempt that was told to end
/// although the job is not over is returned: it counts against no limit. Adds the reason of the end to the pod's `notes`.
pub(super) fn attempt_outcome(
    record: &Job,
    claim: Dot,
    dot: Dot,
    ending: EndedPod,
    notes: &mut Vec<Note>,
) -> AttemptOutcome {
    let EndedPod { at, end, because, .. } = ending;
    let is_lost = record.attempts.get(&claim).is_some_and(|attempt| attempt.phase() == Phase::Lost);
    // The job failed because this attempt was lost, and must not begin again now that its node is back.
    let has_failed = is_lost && record.stop.is_none() && record.state() == JobState::Failed;
    let lacked_copies = record.attempts.get(&claim).is_some_and(|attempt| attempt.lacked_copies);
    let (phase, exit, reason) = match end {
        PodEnd::Stopped(_) | PodEnd::KilledByGuard | PodEnd::NodeCannotStart { .. } if has_failed => {
            (Phase::Lost, None, "its node was away, and the job had failed when it returned".to_owned())
        }
        PodEnd::Exited(Exit::Code(0)) => (Phase::Succeeded, Some(Exit::Code(0)), String::new()),
        PodEnd::Exited(exit) => (Phase::Failed, Some(exit), String::new()),
        PodEnd::ResultLost => (Phase::Failed, Some(Exit::Code(0)), String::new()),
        PodEnd::Silent(limit) => (Phase::Failed, None, format!("no heartbeat for {}", duration::format(limit))),
        PodEnd::Stopped(exit) => {
            let over = record.stop.is_some() || record.is_superseded(claim) || record.state().is_terminal();
            (if over { Phase::Stopped } else { Phase::Returned }, Some(exit), because.to_owned())
        }
        PodEnd::KilledByGuard => (Phase::Returned, Some(Exit::KILLED), NODE_WAS_FROZEN.to_owned()),
        PodEnd::CouldNotStart { code, reason } => (Phase::Failed, Some(Exit::Code(code)), reason),
        PodEnd::NodeCannotStart { reason } => (Phase::Returned, None, reason),
    };
    // The executor may have given the same reason with a more exact kind.
    if !reason.is_empty() && notes.iter().all(|note| note.text != reason) {
        notes.insert(0, Note::new(NoteKind::EndReason, reason));
    }
    if phase == Phase::Succeeded && lacked_copies {
        notes.push(Note::new(NoteKind::FewCopies, FEW_COPIES_NOTE));
    }
    let mut outcome = AttemptOutcome { phase, reported_by_executor: true, dot, at, exit, reason: String::new() };
    outcome.describe(notes);
    outcome
}
