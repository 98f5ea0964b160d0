//! `ShortJobs` notices a stream of very short jobs on this node. Their owner keeps them while it has room.
//!
//! Such a job has ended before a better node would pay for its offer, and for the further copy of its record.

use std::time::Duration;

use flockwork_model::time::Moment;

const MAX_RUN_TIME: Duration = Duration::from_millis(250);
/// A stream has so many short jobs in a row, and at most this gap between two ends.
const MIN_JOBS: u32 = 4;
const MAX_GAP: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub(crate) struct ShortJobs {
    in_a_row: u32,
    last_end: Moment,
}

impl ShortJobs {
    pub(crate) fn handle_end(&mut self, now: Moment, run_time: Duration) {
        let before = if now.since(self.last_end) <= MAX_GAP { self.in_a_row } else { 0 };
        self.in_a_row = if run_time <= MAX_RUN_TIME { before.saturating_add(1) } else { 0 };
        self.last_end = now;
    }

    pub(crate) fn is_streaming(&self, now: Moment) -> bool {
        self.in_a_row >= MIN_JOBS && now.since(self.last_end) <= MAX_GAP
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stream_ends_with_a_long_job_or_a_pause() {
        let (mut jobs, now) = (ShortJobs::default(), Moment::START);
        (0..MIN_JOBS).for_each(|_| jobs.handle_end(now, MAX_RUN_TIME));
        assert!(jobs.is_streaming(now) && !jobs.is_streaming(now + MAX_GAP * 2));
        jobs.handle_end(now, MAX_RUN_TIME * 2);
        assert!(!jobs.is_streaming(now));
    }
}
