//! Estimates how far the wall clocks of other nodes differ from this node's clock.
//!
//! Each probe contains the time at which its sender sent it. This node subtracts its own time at the arrival:
//!
//! ```text
//! sent_at - arrived_at = clock difference - transit time
//! ```
//!
//! The transit time varies and is never negative, so the largest recent result is the most accurate. Its error is the
//! shortest transit time, which is well below a millisecond in a local network.
//!
//! The estimate helps people to interpret time stamps. Schedules and the expiry of tokens use the median of all clocks.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

use flockwork_model::time::{Moment, Now, Timestamp};

/// How long a measurement counts. Clocks drift by at most a few milliseconds in this time.
const WINDOW: Duration = Duration::from_secs(60);

/// The number of senders that are remembered. It is limited because any machine can send datagrams.
const MAX_SENDERS: usize = 4_096;

/// The largest difference in the current window and in the previous one, in milliseconds.
#[derive(Debug, Clone, Copy)]
struct SkewSample {
    since: Moment,
    /// The clocks of this node at the last measurement.
    measured: Now,
    now: i64,
    before: Option<i64>,
}

/// The clock differences by sender address.
#[derive(Debug, Default)]
pub(crate) struct Skews(Mutex<BTreeMap<SocketAddr, SkewSample>>);

impl Skews {
    /// Adds a measurement: a datagram of `from` has arrived at `now`, and was sent at `sent_at` by the sender's clock.
    pub(super) fn add_measurement(&self, from: SocketAddr, now: Now, sent_at: Timestamp) {
        let seen = difference(sent_at, now.wall);
        let mut all = self.lock();
        if !all.contains_key(&from) && all.len() >= MAX_SENDERS {
            all.retain(|_, best| now.moment.since(best.since) < WINDOW * 2);
            if all.len() >= MAX_SENDERS {
                return;
            }
        }
        let best = all.entry(from).or_insert(SkewSample { since: now.moment, measured: now, now: seen, before: None });
        let age = now.moment.since(best.since);
        // If the difference jumps, one of the two clocks was set. The old measurements are then useless.
        let was_set = seen.abs_diff(best.now) > MAX_TRANSIT_MS;
        if was_set {
            *best = SkewSample { since: now.moment, measured: now, now: seen, before: None };
        } else if age >= WINDOW {
            *best = SkewSample {
                since: now.moment,
                measured: now,
                now: seen,
                before: (age < WINDOW * 2).then_some(best.now),
            };
        } else {
            (best.now, best.measured) = (best.now.max(seen), now);
        }
    }

    /// How far the clock of `from` is ahead, in milliseconds, if it was measured recently.
    pub(crate) fn of(&self, from: SocketAddr, now: Now) -> Option<i64> {
        let best = *self.lock().get(&from)?;
        // If this node's clock was set since, the others must not seem to have jumped with it.
        let own_jump = difference(now.wall, best.measured.wall + now.moment.since(best.measured.moment));
        let own_jump = if own_jump.unsigned_abs() > MAX_TRANSIT_MS { own_jump } else { 0 };
        let skew = best.before.map_or(best.now, |before| before.max(best.now)).saturating_sub(own_jump);
        (now.moment.since(best.since) < WINDOW * 2).then_some(skew)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<SocketAddr, SkewSample>> {
        // If a thread panicked while it held the lock, the map still contains valid numbers.
        self.0.lock()
    }
}

/// The longest plausible transit time, in milliseconds. If the difference changes by more, a clock was set.
const MAX_TRANSIT_MS: u64 = 5_000;

fn difference(theirs: Timestamp, ours: Timestamp) -> i64 {
    let (theirs, ours) = (i128::from(theirs.unix_ms()), i128::from(ours.unix_ms()));
    i64::try_from(theirs - ours).unwrap_or(if theirs > ours { i64::MAX } else { i64::MIN })
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: i64 = 3_600_000;

    #[test]
    fn largest_recent_difference_counts_until_the_clock_is_set() {
        let (skews, peer) = (Skews::default(), SocketAddr::from(([127, 0, 0, 1], 7)));
        let at = |ms: u64| Now {
            moment: Moment::START + Duration::from_millis(ms),
            wall: Timestamp(1_700_000_000_000 + ms),
        };
        let receive = |ms: u64, ahead: i64, transit: u64| {
            let sent = at(ms).wall.unix_ms().saturating_add_signed(ahead) - transit;
            skews.add_measurement(peer, at(ms), Timestamp(sent));
            skews.of(peer, at(ms))
        };
        assert_eq!(skews.of(peer, at(0)), None);
        assert_eq!(receive(1_000, -HOUR_MS, 40), Some(-HOUR_MS - 40));
        assert_eq!(receive(2_000, -HOUR_MS, 1), Some(-HOUR_MS - 1));
        assert_eq!(receive(3_000, -HOUR_MS, 900), Some(-HOUR_MS - 1));
        assert_eq!(receive(4_000, 2 * HOUR_MS, 3), Some(2 * HOUR_MS - 3));
        assert_eq!(receive(70_000, 2 * HOUR_MS, 50), Some(2 * HOUR_MS - 3), "the previous window counts too");
        assert_eq!(skews.of(peer, at(400_000)), None, "the measurement is too old");
    }
}
