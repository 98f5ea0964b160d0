//! Pauses between steps that can wait, for longer if the machine is busy. Probes and jobs need its processors more.

use std::time::Duration;

use tokio::time::{Instant, sleep_until, timeout};

/// A pause lasts longer by this multiple of the time by which its timer was late.
const DELAY_PER_LATENESS: u32 = 20;

/// Waits for `time`, and for up to `most_delay` longer if a late timer shows that the machine is busy.
pub(super) async fn pause(time: Duration, most_delay: Duration) {
    pause_until(time, most_delay, std::future::pending()).await;
}

/// Like [`pause`], but `pressing` ends the delay after `time`.
pub(super) async fn pause_until(time: Duration, most_delay: Duration, pressing: impl Future<Output = ()>) {
    let due = Instant::now() + time;
    sleep_until(due).await;
    if let Some(delay) = delay_after(time, due.elapsed(), most_delay) {
        let _ = timeout(delay, pressing).await;
    }
}

/// Returns the delay after a pause of `time` whose timer was late. A short delay is not worth another timer.
fn delay_after(time: Duration, lateness: Duration, most_delay: Duration) -> Option<Duration> {
    let delay = most_delay.min(lateness * DELAY_PER_LATENESS);
    (delay > time / 4).then_some(delay)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_late_timer_causes_a_delay() {
        let ms = Duration::from_millis;
        let delays = [0, 1, 10, 500].map(|lateness| delay_after(ms(100), ms(lateness), ms(1_000)));
        assert_eq!(delays, [None, None, Some(ms(200)), Some(ms(1_000))]);
    }
}
