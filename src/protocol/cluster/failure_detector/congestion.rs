//! Estimates for the failure detector how slow answers are at present, from the round trips with all members.
//!
//! A false suspicion causes work on all nodes, and so does a needless repetition. If the network or the machines are busy,
//! that work would cause more of both. So slow answers of any member make a node more patient with all of them.

use std::time::Duration;

/// The part of the estimate that is left after a quicker answer.
const DECAY: f64 = 0.9;
const KEPT_ROUND_TRIPS: usize = 16;
/// One pause of a process can cause so many slow round trips.
const OUTLIERS: usize = 2;

#[derive(Debug)]
pub(super) struct Congestion {
    slowest: Option<Duration>,
    latest: [Duration; KEPT_ROUND_TRIPS],
    most: Duration,
}

impl Congestion {
    pub(super) fn new(most: Duration) -> Self {
        Self { slowest: None, latest: Default::default(), most }
    }

    pub(super) fn observe(&mut self, round_trip: Duration) {
        let round_trip = round_trip.min(self.most);
        self.slowest = Some(self.slowest.unwrap_or_default().mul_f64(DECAY).max(round_trip));
        self.latest.rotate_right(1);
        self.latest[0] = round_trip;
    }

    /// Returns `most` until the first answer, because many nodes may be starting together with this one.
    pub(super) fn slowest(&self) -> Duration {
        self.slowest.unwrap_or(self.most)
    }

    /// The longest of the latest round trips, without outliers.
    pub(super) fn lasting(&self) -> Duration {
        let mut latest = self.latest;
        *latest.select_nth_unstable(KEPT_ROUND_TRIPS - 1 - OUTLIERS).1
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

    #[test]
    fn slowness_lasts_from_the_third_slow_answer_until_quick_ones_replace_it() {
        let ms = Duration::from_millis;
        let mut congestion = Congestion::new(ms(1_000));
        for (round_trip, lasting) in [(500, 0), (400, 0), (300, 300)] {
            congestion.observe(ms(round_trip));
            assert_eq!(congestion.lasting(), ms(lasting));
        }
        (OUTLIERS..KEPT_ROUND_TRIPS).for_each(|_| congestion.observe(ms(1)));
        assert_eq!(congestion.lasting(), ms(1));
    }
}
