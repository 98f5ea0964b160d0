//! `Probation` makes a path or a disk that fails again and again prove itself for longer each time.
//!
//! Each return moves records and owners, and each relapse stops jobs until it is noticed.

use std::time::Duration;

use flockwork_model::time::Moment;

const MAX_DOUBLINGS: u32 = 6;
/// A failure this long after the last recovery counts as the first again.
const RESET_AFTER: Duration = Duration::from_secs(3_600);

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Probation {
    relapses: u32,
    recovered_at: Option<Moment>,
}

impl Probation {
    pub(crate) fn handle_failure(&mut self, now: Moment) {
        let is_relapse = self.recovered_at.is_some_and(|at| now.since(at) < RESET_AFTER);
        self.relapses = if is_relapse { MAX_DOUBLINGS.min(self.relapses + 1) } else { 0 };
    }

    pub(crate) fn handle_recovery(&mut self, now: Moment) {
        self.recovered_at = Some(now);
    }

    /// How many times as much proof is needed as after a first failure.
    pub(crate) fn factor(self) -> u32 {
        1 << self.relapses
    }
}
