//! Reports the log tail of a running pod to the node loop, so that the output survives a failure of the node.
//!
//! - The log is written to files `FILES_DELAY` after the first output. Before that, the output is lost if the node's
//!   process is killed.
//! - The first log tail is reported `FIRST_UPLOAD_DELAY` after the first output. While the pod writes more, reports
//!   follow at growing intervals, up to `MAX_UPLOAD_INTERVAL`.
//! - Each checkpoint carries a log tail too, in its own report.
//! - A pod without new output causes no work. A pod that ends before the first report costs only a timer: the report of
//!   its end includes the log tail.
//!
//! The node stores the log tail with the job. Each log tail replaces the previous one.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use super::log::AttemptLog;
use flockwork_io::clock;
use flockwork_model::pod::PodReport;

/// Delay from new output to the report of the log tail, if there was no recent report. A higher value saves a commit
/// and a message to the replicas for jobs that run up to this time. If the node fails, output of this time is lost.
const FIRST_UPLOAD_DELAY: Duration = Duration::from_secs(5);

/// Delay from the first output to writing the log to files. After this time, even a short log is written. A higher
/// value avoids files for more jobs. If the node's process is killed, output of this time is lost.
const FILES_DELAY: Duration = Duration::from_secs(1);

/// Maximum interval between two reports for one pod that keeps writing. The intervals double up to this value. The
/// traffic of a node is at most 32 KiB for each running pod in this interval.
const MAX_UPLOAD_INTERVAL: Duration = Duration::from_secs(30);

/// Reports the log tail whenever it is due. Runs until it is dropped.
pub(crate) async fn keep_uploading(log: &Arc<AttemptLog>, report: impl Fn(PodReport)) -> ! {
    let mut reported = [0, 0];
    let mut interval = UploadInterval::default();
    log.grows_beyond(reported).await;
    let first_output = Instant::now();
    sleep_until(first_output + FILES_DELAY).await;
    let unwritten = Arc::clone(log);
    // This fails only if the node is shutting down.
    let _ = tokio::task::spawn_blocking(move || unwritten.write_to_files()).await;
    let mut since = first_output;
    loop {
        sleep_until(interval.due(since)).await;
        let (at, lengths) = (clock::wall(), log.lengths());
        let mut tails = Box::new(log.tails());
        if lengths[0] == reported[0] {
            tails.stdout = None;
        }
        if lengths[1] == reported[1] {
            tails.stderr = None;
        }
        report(PodReport::Output { at, tails });
        reported = lengths;
        interval.reported(Instant::now());
        log.grows_beyond(reported).await;
        since = Instant::now();
    }
}

/// Decides when the next report is due.
#[derive(Debug, Default)]
struct UploadInterval {
    reported_at: Option<Instant>,
    pause: Duration,
}

impl UploadInterval {
    /// Returns when to report output that was written at `now`.
    fn due(&self, now: Instant) -> Instant {
        let first = now + FIRST_UPLOAD_DELAY;
        self.reported_at.map_or(first, |at| first.max(at + self.pause))
    }

    fn reported(&mut self, now: Instant) {
        self.pause =
            if self.reported_at.is_none() { FIRST_UPLOAD_DELAY * 2 } else { (self.pause * 2).min(MAX_UPLOAD_INTERVAL) };
        self.reported_at = Some(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_intervals_grow_and_restart_after_a_pause() {
        let begun = Instant::now();
        let at = |seconds: u64| begun + Duration::from_secs(seconds);
        let (mut interval, mut reported) = (UploadInterval::default(), Vec::new());
        let mut now = at(100);
        for _ in 0..5 {
            now = interval.due(now);
            reported.push((now - begun).as_secs());
            interval.reported(now);
        }
        assert_eq!(reported, [105, 115, 135, 165, 195]);
        assert_eq!(interval.due(at(1_000)), at(1_005));
    }
}
