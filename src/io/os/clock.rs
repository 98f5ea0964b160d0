//! Reads the monotonic clock and the wall clock for the protocol.
//!
//! - Both readings of a [`Now`] are taken together.
//! - Moments come from the monotonic clock. That clock cannot be set, and it stops while the machine is suspended. So
//!   the timers of a suspended node continue where they stopped.
//! - The wall clock may jump in either direction. It is used for people, schedules and expiry times, but never for
//!   timeouts.
//! - Leases use `BootTime`, which counts a suspend, because other nodes continue meanwhile.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use rustix::time::ClockId;

use crate::faults::Faults;
use flockwork_model::id::Generation;
use flockwork_model::time::{Moment, Now, Timestamp};

/// A clock whose moments count from its creation.
#[derive(Debug, Clone)]
pub struct Clock {
    started: Instant,
    faults: Faults,
}

impl Clock {
    /// Creates a clock that starts at [`Moment::START`].
    #[expect(clippy::new_without_default, reason = "a clock that starts now is not a default value")]
    pub fn new() -> Self {
        Self::with_faults(Faults::disarmed())
    }

    /// Creates a clock whose wall clock can be wrong by a simulated fault.
    pub fn with_faults(faults: Faults) -> Self {
        Self { started: Instant::now(), faults }
    }

    /// Reads both clocks.
    pub fn now(&self) -> Now {
        Now { moment: self.moment(), wall: self.wall() }
    }

    /// Reads the wall clock.
    pub fn wall(&self) -> Timestamp {
        Timestamp(wall().unix_ms().saturating_add_signed(self.faults.clock_offset_ms()))
    }

    /// Reads the monotonic clock.
    pub fn moment(&self) -> Moment {
        Moment::from_start(self.started.elapsed())
    }

    /// Converts `moment` for a timer.
    pub fn instant(&self, moment: Moment) -> Instant {
        // The platform cannot represent a moment that is too far in the future. In this case the timer ends after a
        // day, and the caller converts the moment again.
        const MAX_DELAY: Duration = Duration::from_secs(86_400);
        self.started.checked_add(moment.since_start()).unwrap_or_else(|| Instant::now() + MAX_DELAY)
    }
}

/// The time since the machine has started, including suspends (`CLOCK_BOOTTIME`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct BootTime(Duration);

impl BootTime {
    pub fn now() -> Self {
        Self(rustix::time::clock_gettime(ClockId::Boottime).try_into().unwrap_or_default())
    }

    /// The time since `earlier`, or zero if `earlier` is later.
    pub fn since(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }

    pub fn plus(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(duration))
    }

    pub fn minus(self, duration: Duration) -> Self {
        Self(self.0.saturating_sub(duration))
    }
}

/// Reads the system's wall clock. A time before 1970 counts as the beginning of 1970.
pub fn wall() -> Timestamp {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Timestamp(u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX))
}

/// The highest generation that a node can have. A generation is the time of the start, in seconds since 1970. Any clock
/// can be wrong by years, so the limit only leaves room for later starts.
pub fn latest_generation() -> Generation {
    Generation(1 << 36)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moments_count_from_the_creation_of_the_clock_and_convert_to_instants() {
        let clock = Clock::new();
        let (first, second) = (clock.now().moment, clock.now().moment);
        assert!(first <= second && second < Moment::START + Duration::from_secs(60));
        let due = Moment::START + Duration::from_secs(5);
        assert_eq!(clock.instant(due), clock.started + Duration::from_secs(5));
        assert!(clock.instant(Moment::from_start(Duration::MAX)) > Instant::now());
    }
}
