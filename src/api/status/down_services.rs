//! Says whether a service is down or keeps crashing, for the attention list.

use flockwork_model::attempt::{Attempt, Phase};
use flockwork_model::job::{Job, JobState, STABLE_TIME};
use flockwork_model::time::Timestamp;

/// A running service is named from this number of crashes in a row on, until it has become stable.
const MIN_CRASHES_IN_A_ROW: u32 = 3;

/// Why a service that has not ended needs attention.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outage {
    /// It waits for its next attempt.
    Down,
    /// It waits, and its last attempts have all crashed soon.
    DownAfterCrashes,
    /// It runs at the moment, but its last attempts have all crashed soon.
    KeepsCrashing,
    /// It runs at the moment, but its last attempts have all ended soon, and some or all were lost with their nodes.
    KeepsRestarting,
}

impl Outage {
    /// Returns `None` for a service that has yet to start, or that a user has paused or stopped.
    pub(super) fn of(record: &Job, now: Timestamp) -> Option<Self> {
        if !record.spec().is_service() || record.attempts.is_empty() || record.is_held() || record.stop.is_some() {
            return None;
        }
        let crashes = record.recent_attempts().filter(|attempt| attempt.phase() == Phase::Failed);
        let keeps_crashing = crashes.count() >= MIN_CRASHES_IN_A_ROW as usize;
        // This count includes the lost attempts.
        let keeps_ending = record.failures_in_a_row() >= MIN_CRASHES_IN_A_ROW;
        let started_at = record.current_attempt().and_then(|(_, attempt)| attempt.started_at);
        let is_stable = started_at.is_some_and(|at| now.since(at) >= STABLE_TIME);
        match record.state() {
            JobState::Pending if keeps_crashing => Some(Self::DownAfterCrashes),
            JobState::Pending => Some(Self::Down),
            JobState::Running if keeps_crashing && !is_stable => Some(Self::KeepsCrashing),
            JobState::Running if keeps_ending && !is_stable => Some(Self::KeepsRestarting),
            JobState::Running | JobState::Succeeded | JobState::Failed | JobState::Cancelled => None,
        }
    }
}

/// Describes how the last attempt of a service has ended.
pub(super) fn last_end(record: &Job) -> String {
    let ended = record.recent_attempts().filter(|attempt| !attempt.is_live());
    let Some(last) = ended.max_by_key(|attempt: &&Attempt| attempt.fence()) else { return String::new() };
    match (last.phase(), last.outcome.exit) {
        (Phase::Lost, _) => "it was lost with its node".to_owned(),
        (Phase::Failed, Some(exit)) => exit.text(),
        _ => last.outcome.reason.clone(),
    }
}
