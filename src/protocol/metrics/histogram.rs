//! Counts durations for the metrics of a node.

use std::time::Duration;

/// Counts durations by fixed upper limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Histogram {
    /// One count for each upper limit, and a last one for all longer durations.
    counts: [u64; Self::UPPER_LIMITS_US.len() + 1],
    sum: Duration,
}

impl Histogram {
    /// The upper limits in microseconds, from 0.1 ms (a message to another node) to one day.
    const UPPER_LIMITS_US: [u64; 19] = [
        100,
        300,
        1_000,
        3_000,
        10_000,
        30_000,
        100_000,
        300_000,
        1_000_000,
        3_000_000,
        10_000_000,
        30_000_000,
        60_000_000,
        180_000_000,
        600_000_000,
        1_800_000_000,
        3_600_000_000,
        21_600_000_000,
        86_400_000_000,
    ];

    pub fn observe(&mut self, duration: Duration) {
        let bucket = Self::UPPER_LIMITS_US.partition_point(|limit| Duration::from_micros(*limit) < duration);
        self.counts[bucket] += 1;
        self.sum = self.sum.saturating_add(duration);
    }

    /// Returns each upper limit with the number of durations up to that limit.
    pub fn cumulative(&self) -> impl Iterator<Item = (Duration, u64)> {
        let limits = Self::UPPER_LIMITS_US.iter().map(|limit| Duration::from_micros(*limit));
        limits.zip(&self.counts).scan(0, |sum, (limit, count)| {
            *sum += count;
            Some((limit, *sum))
        })
    }

    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    pub fn sum(&self) -> Duration {
        self.sum
    }
}
