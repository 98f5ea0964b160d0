//! Estimates for the failure detector how slow answers are at present, from the round trips with all members.
//!
//! In a large cluster, a false suspicion causes work on hundreds of nodes. If the network or the machines are busy, that work
//! would cause further suspicions. So slow answers of any member make a node more patient with all of them.

use std::time::Duration;

/// The part of the estimate that is left after a quicker answer.
const DECAY: f64 = 0.9;

/// The longest of the latest round trips.
#[derive(Debug)]
pub(super) struct Congestion {
    slowest: Option<Duration>,
    most: Duration,
}

impl Congestion {
    pub(super) fn new(most: Duration) -> Self {
        Self { slowest: None, most }
    }

    pub(super) fn observe(&mut self, round_trip: Duration) {
        self.slowest = Some(self.slowest.unwrap_or_default().mul_f64(DECAY).max(round_trip.min(self.most)));
    }

    /// Returns `most` until the first answer, because many nodes may be starting together with this one.
    pub(super) fn slowest(&self) -> Duration {
        self.slowest.unwrap_or(self.most)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_answer_counts_at_once_and_fades() {
        let ms = Duration::from_millis;
        let mut congestion = Congestion::new(ms(1_000));
        assert_eq!(congestion.slowest(), ms(1_000));
        congestion.observe(ms(1));
        assert_eq!(congestion.slowest(), ms(1));
        congestion.observe(ms(5_000));
        congestion.observe(ms(1));
        assert_eq!(congestion.slowest(), ms(900));
    }
}
