//! Computes the waiting time between a failed attempt and the next one.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::time::duration;

/// The waiting time between a failed attempt and the next one. It grows by `factor` after each failure, up to `max`. A
/// random part of up to a quarter is subtracted, so that jobs that failed together do not start again together.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default)]
pub struct Backoff {
    /// The waiting time after the first failure.
    #[serde(with = "duration")]
    #[schema(value_type = String, default = "1s")]
    pub initial: Duration,
    /// The factor by which the waiting time grows after each further failure, from 1 to 1000.
    pub factor: f64,
    /// The maximum waiting time.
    #[serde(with = "duration")]
    #[schema(value_type = String, default = "1m")]
    pub max: Duration,
}

impl Default for Backoff {
    fn default() -> Self {
        Self { initial: Duration::from_secs(1), factor: 2.0, max: Duration::from_secs(60) }
    }
}

/// The number of failures after which a job must wait before each retry, even without a backoff. The record of a job grows
/// with its attempts, so a job that failed again and again without a pause would keep its nodes busy.
const FAILURES_WITHOUT_WAIT: u32 = 100;
/// How much the shortest waiting time grows with each further failure.
const WAIT_PER_FAILURE: Duration = Duration::from_millis(10);
/// The highest value of the shortest waiting time.
const MAX_SHORTEST_WAIT: Duration = Duration::from_secs(60);

impl Backoff {
    /// The waiting time after `failures` failed attempts, before the random part is subtracted.
    pub fn wait_after(&self, failures: u32) -> Duration {
        let further = failures.saturating_sub(FAILURES_WITHOUT_WAIT);
        let shortest = WAIT_PER_FAILURE.saturating_mul(further).min(MAX_SHORTEST_WAIT);
        let grown = self.initial.as_secs_f64() * self.factor.powi(failures.saturating_sub(1).min(1_000) as i32);
        // A newer version may allow factors that would overflow here.
        let wanted =
            if grown.is_finite() { self.max.min(Duration::from_secs_f64(grown.clamp(0.0, 1e9))) } else { self.max };
        wanted.max(shortest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_grows_to_its_maximum() {
        let backoff = Backoff::default();
        assert_eq!(backoff.wait_after(1), Duration::from_secs(1));
        assert_eq!(backoff.wait_after(3), Duration::from_secs(4));
        assert_eq!(backoff.wait_after(u32::MAX), backoff.max);
        let none = Backoff { initial: Duration::ZERO, ..backoff };
        assert_eq!([100, 101, 1_100].map(|failures| none.wait_after(failures).as_millis()), [0, 10, 10_000]);
    }
}
