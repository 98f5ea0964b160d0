//! Pauses between steps that can wait, for longer if the machine is busy. Probes and jobs need its processors more.

use std::ops::RangeInclusive;
use std::time::Duration;

use tokio::time::{Instant, sleep_until, timeout};

/// A pause lasts longer by this multiple of the time by which its timer was late.
const DELAY_PER_LATENESS: u32 = 20;

/// Waits for `time`, and for up to `most_delay` longer if a late timer shows that the machine is busy.
pub(super) async fn pause(time: Duration, most_delay: Duration) {
    pause_until(time, Duration::ZERO..=most_delay, std::future::pending()).await;
}

/// Waits for `time`, and then for a delay that grows with the lateness of the timer. `pressing` ends the delay.
pub(super) async fn pause_until(time: Duration, delay: RangeInclusive<Duration>, pressing: impl Future<Output = ()>) {
    let due = Instant::now() + time;
    sleep_until(due).await;
    let delay = (due.elapsed() * DELAY_PER_LATENESS).clamp(*delay.start(), *delay.end());
    if delay > time / 4 {
        let _ = timeout(delay, pressing).await;
    }
}
