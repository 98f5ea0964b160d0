//! Reads and writes the record of a schedule: its state, its pauses and its handled times.

use crdts::CmRDT;

use super::{Job, JobState};
use crate::id::Dot;
use crate::time::Timestamp;

impl Job {
    pub(super) fn state_of_schedule(&self) -> JobState {
        let running = self.tasks.as_ref().map_or(0, |progress| progress.tasks.unfinished());
        match &self.stop {
            _ if running > 0 => JobState::Running,
            Some(_) => JobState::Cancelled,
            None => JobState::Pending,
        }
    }

    /// Returns the next `count` planned times after `now`, if the job is a schedule that is neither paused nor
    /// cancelled.
    pub fn next_runs(&self, now: Timestamp, count: usize) -> Vec<Timestamp> {
        let schedule = self.spec().schedule.as_ref().filter(|_| self.stop.is_none() && !self.is_paused());
        let times = schedule.and_then(|schedule| schedule.times(self.submission.submitted_at).ok());
        times.map(|times| times.following(now).take(count).collect()).unwrap_or_default()
    }

    /// Whether the job is a schedule that begins no runs until it is resumed.
    pub fn is_paused(&self) -> bool {
        self.pauses % 2 == 1
    }

    /// Pauses or resumes a schedule. After it was resumed, it begins no runs for the times before `at`.
    pub fn set_paused(&mut self, dot: Dot, is_paused: bool, at: Timestamp) {
        if !self.is_final() && self.is_paused() != is_paused {
            self.pauses = self.pauses.saturating_add(1);
            self.clock.apply(dot.into());
            self.handle_until(dot, Some(at));
        }
    }

    /// Records that the planned times of a schedule were handled up to this one.
    pub fn handle_until(&mut self, dot: Dot, until: Option<Timestamp>) {
        if !self.is_final() && until > self.handled_until {
            self.handled_until = until;
            self.clock.apply(dot.into());
        }
    }
}
