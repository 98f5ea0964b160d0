//! Measures how long a member usually takes to answer, so that the detector knows how long to wait for it.
//!
//! The estimator is that of TCP (Jacobson and Karels, "Congestion Avoidance and Control", SIGCOMM 1988; RFC 6298,
//! section 2): a smoothed mean and a smoothed deviation. Each ping has its own number, so an answer always names its
//! ping.
//!
//! A process that was frozen answers all waiting pings at once when it continues. These answers look like long round
//! trips. If they counted, this node would wait too long for the member's later answers. Therefore:
//!
//! - If two answers arrive much closer together than their pings were sent, the first answer waited at the member. Its
//!   sample is removed.
//! - An answer does not count if the member was suspected when the ping was sent.
//! - A single late answer does not count yet. The detector soon pings the member again. If that answer is late too, the
//!   round trip has become longer, and both answers count.

use std::time::Duration;

use flockwork_model::time::Moment;

/// The estimated round trip to one member.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct RoundTrip {
    estimate: Estimate,
    last: Option<LastAnswer>,
    /// The round trip of a late answer, until the next answer shows whether it counts.
    unconfirmed: Option<Duration>,
}

#[derive(Debug, Clone, Copy, Default)]
struct Estimate {
    smoothed: Option<Duration>,
    deviation: Duration,
}

#[derive(Debug, Clone, Copy)]
struct LastAnswer {
    sent_at: Moment,
    received_at: Moment,
    /// The estimate without this answer.
    estimate_before: Estimate,
}

impl RoundTrip {
    /// Adds the answer to one ping. `was_suspected` tells whether the member was suspected when the ping was sent, and
    /// `is_late` whether the answer came after the detector had stopped waiting for it.
    pub(super) fn observe(&mut self, sent_at: Moment, received_at: Moment, was_suspected: bool, is_late: bool) {
        if let Some(last) = self.last
            && received_at.since(last.received_at) < sent_at.since(last.sent_at) / 2
        {
            self.estimate = last.estimate_before;
            self.unconfirmed = None;
        }
        self.last = Some(LastAnswer { sent_at, received_at, estimate_before: self.estimate });
        if was_suspected {
            return;
        }
        let sample = received_at.since(sent_at);
        match self.unconfirmed.take() {
            None if is_late => self.unconfirmed = Some(sample),
            Some(earlier) if is_late => {
                self.estimate.add_sample(earlier);
                self.estimate.add_sample(sample);
            }
            Some(_) | None => self.estimate.add_sample(sample),
        }
    }

    /// Whether the last answer was late, so that the member should be pinged again soon.
    pub(super) fn needs_confirmation(&self) -> bool {
        self.unconfirmed.is_some()
    }

    /// The smoothed round trip. `None` before the first sample.
    pub(super) fn smoothed(&self) -> Option<Duration> {
        self.estimate.smoothed
    }

    /// How long after its ping an answer is late. Zero before the first sample.
    pub(super) fn overdue_after(&self) -> Duration {
        let Estimate { smoothed, deviation } = self.estimate;
        smoothed.map_or(Duration::ZERO, |smoothed| smoothed + deviation * 4)
    }
}

impl Estimate {
    fn add_sample(&mut self, sample: Duration) {
        *self = match self.smoothed {
            None => Self { smoothed: Some(sample), deviation: sample / 2 },
            Some(smoothed) => Self {
                smoothed: Some((smoothed * 7 + sample) / 8),
                deviation: (self.deviation * 3 + smoothed.abs_diff(sample)) / 4,
            },
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeout_follows_the_round_trip_up_and_down() {
        let mut trip = RoundTrip::default();
        let mut now = Moment::START;
        let mut pings = |trip: &mut RoundTrip, count: u32, takes: u64| {
            for _ in 0..count {
                now = now + Duration::from_secs(1);
                trip.observe(now, now + Duration::from_millis(takes), false, takes > 100);
            }
        };
        assert_eq!(trip.overdue_after(), Duration::ZERO);
        pings(&mut trip, 20, 2);
        assert!(trip.overdue_after() < Duration::from_millis(5));
        pings(&mut trip, 20, 300);
        assert!(trip.overdue_after() > Duration::from_millis(300));
        pings(&mut trip, 60, 2);
        assert!(trip.overdue_after() < Duration::from_millis(10));
    }

    #[test]
    fn delayed_answers_of_a_frozen_process_do_not_count() {
        let mut trip = RoundTrip::default();
        let at = |ms| Moment::START + Duration::from_millis(ms);
        for second in 1..20 {
            trip.observe(at(second * 1_000), at(second * 1_000 + 2), false, false);
        }
        for (sent, was_suspected) in [(20_000, false), (20_400, false), (20_800, true), (22_400, true)] {
            trip.observe(at(sent), at(23_500), was_suspected, true);
        }
        assert!(trip.overdue_after() < Duration::from_millis(10), "{trip:?}");
        // The first answer after a suspicion does not count either.
        trip.observe(at(25_000), at(27_000), true, true);
        assert!(trip.overdue_after() < Duration::from_millis(10), "{trip:?}");
    }

    #[test]
    fn late_answer_counts_only_if_the_next_one_is_late_too() {
        let mut trip = RoundTrip::default();
        let at = |ms| Moment::START + Duration::from_millis(ms);
        trip.observe(at(1_000), at(1_002), false, false);
        trip.observe(at(2_000), at(2_900), false, true);
        assert!(trip.needs_confirmation() && trip.overdue_after() < Duration::from_millis(10), "{trip:?}");
        trip.observe(at(3_000), at(3_002), false, false);
        assert!(!trip.needs_confirmation() && trip.overdue_after() < Duration::from_millis(10), "{trip:?}");
        trip.observe(at(4_000), at(4_900), false, true);
        trip.observe(at(6_000), at(6_900), false, true);
        assert!(!trip.needs_confirmation() && trip.overdue_after() > Duration::from_millis(300), "{trip:?}");
    }
}
