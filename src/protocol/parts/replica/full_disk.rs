//! `FullDisk` decides when a node whose disk was full tries to write and to serve again.
//!
//! A disk is seldom completely full: a small write succeeds, and the next one fails. If the node served again after
//! each successful write, it would change its status all the time, and all nodes would move work each time. Therefore:
//!
//! - After a failed write the node pauses before it tries again. The pause doubles with each failure, from
//!   [`MIN_RETRY_DELAY`] to [`MAX_RETRY_DELAY`].
//! - After the first successful write the node waits for the same pause. It serves again only if no write fails in this
//!   time.
//! - While a disk is nearly full, the node takes no new files.
//!
//! `Replica` changes the status of the node: see `handle_commit_failed`.

use std::time::Duration;

use flockwork_model::time::Moment;

/// The pause after the first failure, and the longest one.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(8);
/// A failure this long after the previous one counts as the first again.
const FAILURE_RESET_DELAY: Duration = Duration::from_secs(60);

/// How long a node treats its disk as nearly full after it was.
const REFUSAL_TIME: Duration = Duration::from_secs(30);

/// The retry state of a disk on which writes failed because it was full.
#[derive(Debug, Default)]
pub(crate) struct FullDisk {
    failed_at: Option<Moment>,
    pause: Duration,
    due: Option<(Moment, FullDiskStep)>,
    is_full: bool,
    nearly_full_until: Option<Moment>,
    pub(super) has_low_reserve: bool,
    /// See [`Peer::handle_free_disk`](crate::peer::Peer::handle_free_disk). `None` before the first measurement.
    pub(crate) free_bytes_for_people: Option<u64>,
}

/// The next step for a node whose disk was full.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FullDiskStep {
    /// Try to write again.
    Retry,
    /// Return to the earlier status: all writes have succeeded for a while.
    Recovery,
}

impl FullDisk {
    pub(crate) fn handle_failure(&mut self, now: Moment) {
        self.is_full = true;
        let is_another = self.failed_at.is_some_and(|at| now.since(at) < FAILURE_RESET_DELAY);
        self.pause = if is_another { (self.pause * 2).min(MAX_RETRY_DELAY) } else { MIN_RETRY_DELAY };
        self.failed_at = Some(now);
        self.due = Some((now + self.pause, FullDiskStep::Retry));
    }

    pub(crate) fn handle_success(&mut self, now: Moment) {
        if self.is_full && !matches!(self.due, Some((_, FullDiskStep::Recovery))) {
            self.due = Some((now + self.pause, FullDiskStep::Recovery));
        }
    }

    pub(crate) fn is_full(&self) -> bool {
        self.is_full
    }

    pub(crate) fn handle_nearly_full(&mut self, now: Moment) {
        self.nearly_full_until = Some(now + REFUSAL_TIME);
    }

    pub(crate) fn handle_space(&mut self) {
        self.nearly_full_until = None;
    }

    pub(crate) fn is_nearly_full(&self, now: Moment) -> bool {
        self.nearly_full_until.is_some_and(|until| now < until)
    }

    pub(crate) fn poll_timeout(&self) -> Option<Moment> {
        self.due.map(|(at, _)| at)
    }

    /// Returns the step that is due, once.
    pub(crate) fn handle_timeout(&mut self, now: Moment) -> Option<FullDiskStep> {
        let (_, step) = self.due.take_if(|(at, _)| *at <= now)?;
        self.is_full = step != FullDiskStep::Recovery;
        Some(step)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn node_recovers_only_after_a_time_without_failures() {
        let (mut disk, start) = (FullDisk::default(), Moment::default());
        disk.handle_failure(start);
        assert_eq!(disk.handle_timeout(start + SECOND), Some(FullDiskStep::Retry));
        disk.handle_success(start + SECOND);
        disk.handle_failure(start + SECOND * 2);
        assert_eq!(disk.handle_timeout(start + SECOND * 3), None);
        assert_eq!(disk.handle_timeout(start + SECOND * 4), Some(FullDiskStep::Retry));
        disk.handle_success(start + SECOND * 4);
        disk.handle_success(start + SECOND * 5);
        assert_eq!(disk.poll_timeout(), Some(start + SECOND * 6));
        assert_eq!(disk.handle_timeout(start + SECOND * 6), Some(FullDiskStep::Recovery));
        assert_eq!((disk.poll_timeout(), disk.is_full()), (None, false));
    }

    #[test]
    fn retry_delay_is_limited_and_starts_again_after_a_minute() {
        let (mut disk, mut now) = (FullDisk::default(), Moment::default());
        for _ in 0..10 {
            disk.handle_failure(now);
            now = disk.poll_timeout().unwrap();
            assert_eq!(disk.handle_timeout(now), Some(FullDiskStep::Retry));
        }
        disk.handle_failure(now);
        assert_eq!(disk.poll_timeout(), Some(now + MAX_RETRY_DELAY));
        now = now + FAILURE_RESET_DELAY;
        disk.handle_failure(now);
        assert_eq!(disk.poll_timeout(), Some(now + MIN_RETRY_DELAY));
    }
}
