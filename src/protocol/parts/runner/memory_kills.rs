//! `Runner` lets a job start again if the kernel has killed one of its processes because the cluster had started too much beside it.
//!
//! - The exit code of a victim does not matter, because a script or a pipeline can hide the kill.
//! - A job that died alone starts again only if another node has clearly more memory. So a job that fits nowhere fails at once.
//! - Like the loss of a node, a kill uses no retry, and `lost_limit` bounds how often it is forgiven.

use flockwork_model::attempt::{AttemptOutcome, Exit, Phase};
use flockwork_model::crowding::{MemoryKill, has_more_room};
use flockwork_model::id::{AttemptKey, Dot};
use flockwork_model::job::Job;
use flockwork_model::notes::{Note, NoteKind};
use flockwork_model::pod::Shortage;
use flockwork_model::shape::Shape;
use flockwork_model::time::Now;

use super::Runner;
use crate::parts::base::Base;
use crate::sabotage::Bug;

impl Runner {
    pub(super) fn handle_shortage(&mut self, base: &mut Base, now: Now, key: AttemptKey, shortage: Shortage) {
        let Some(record) = base.replica.records().get(key.job).map(|held| held.record()) else { return };
        let kill =
            base.dispatch(&self.pods, now, |dispatcher, cx| dispatcher.handle_shortage(cx, key, &record, shortage));
        let mut victims = vec![key];
        if base.cluster.has_bug(Bug::RepeatExitAfterKill) {
            victims.extend(self.pods.iter());
        }
        for victim in victims {
            if let Some(pod) = self.pods.get_mut(victim.claim) {
                pod.memory_kill = kill;
            }
        }
    }
}

/// Whether the job of a victim gets another attempt without a retry.
pub(super) fn starts_again(base: &Base, key: AttemptKey, kill: MemoryKill) -> bool {
    let Some(record) = base.replica.records().get(key.job).map(|held| held.record()) else { return false };
    let (spec, shape) = (record.spec(), Shape::of_job(&record));
    let has_attempts_left = record.memory_kills().count() < spec.lost_limit as usize && !spec.terminal;
    let is_wanted = record.stop.is_none() && !record.state().is_terminal() && !record.is_superseded(key.claim);
    let mut others = base.cluster.view().values().filter(|member| member.info.node != base.cluster.id());
    let may_fit =
        !kill.was_alone() || others.any(|member| shape.fits(member) && has_more_room(&member.info, kill.room_bytes));
    has_attempts_left && is_wanted && may_fit
}

/// Adds a kill to the outcome of an attempt. `is_forgiven` comes from [`starts_again`].
pub(super) fn add_kill(
    record: &mut Job,
    claim: Dot,
    outcome: &mut AttemptOutcome,
    notes: &mut Vec<Note>,
    kill: MemoryKill,
    is_forgiven: bool,
) {
    let is_final_code = matches!(outcome.exit, Some(Exit::Code(code)) if record.spec().no_retry_on.contains(&code));
    if is_forgiven && outcome.phase == Phase::Failed && !is_final_code {
        outcome.phase = Phase::Returned;
        let why = if kill.was_alone() { "another node has more memory" } else { "other jobs ran beside it" };
        notes.push(Note::new(NoteKind::EndReason, format!("{why}, so it starts again without using a retry")));
    }
    // A job with several tasks has returned itself.
    if outcome.phase == Phase::Returned {
        record.update_attempt(outcome.dot, claim, |attempt| attempt.memory_kill = Some(kill));
    }
}

/// Tells the user of a job that has succeeded in the end how to avoid the lost time.
pub(super) fn note_of_earlier_kills(record: &Job) -> Option<Note> {
    record.memory_kills().next()?;
    let kind = if record.spec().memory.bytes == 0 { NoteKind::StartedAgainUnreserved } else { NoteKind::StartedAgain };
    Some(Note::new(kind, "it had to start again, because its node ran out of memory"))
}
