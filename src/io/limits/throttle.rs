//! Limits how often a log line is written, for lines that other machines can cause.
//!
//! Without a limit, another machine could cause thousands of lines a second. The next line that is written contains the
//! number of lines that were omitted.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Allows one log line, and then none until the interval is over. The default interval is 10 s.
#[derive(Debug)]
pub(crate) struct Throttle {
    every: Duration,
    state: Mutex<(Option<Instant>, u64)>,
}

impl Throttle {
    /// Allows one line in each interval `every`.
    pub(crate) fn new(every: Duration) -> Self {
        Self { every, state: Mutex::default() }
    }

    /// Returns the number of lines omitted since the last written one, or `None` if no line may be written now.
    pub(crate) fn admit(&self) -> Option<u64> {
        self.admit_at(Instant::now())
    }

    fn admit_at(&self, now: Instant) -> Option<u64> {
        let mut state = self.state.lock();
        if state.0.is_some_and(|last| now.duration_since(last) < self.every) {
            state.1 += 1;
            return None;
        }
        state.0 = Some(now);
        Some(std::mem::take(&mut state.1))
    }
}

impl Default for Throttle {
    fn default() -> Self {
        Self::new(Duration::from_secs(10))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_line_waits_and_reports_the_omitted_ones() {
        let (throttle, begun) = (Throttle::default(), Instant::now());
        let admitted = [0, 1, 9, 10, 19, 40].map(|seconds| throttle.admit_at(begun + Duration::from_secs(seconds)));
        assert_eq!(admitted, [Some(0), None, None, Some(2), None, Some(1)]);
    }
}
