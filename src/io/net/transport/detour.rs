//! `Detour` decides when a link asks other members for a relay, and when a relayed link tries the direct path again.
//!
//! The link reports each failed call before it tries a detour. So the end of a process is noticed without delay.

use std::time::Duration;

use tokio::time::Instant;

use super::connection::HandshakeError;

/// The pause after a try doubles from the first of these to the second.
const MIN_PAUSE: Duration = Duration::from_secs(1);
const MAX_PAUSE: Duration = Duration::from_secs(16);

#[derive(Debug)]
pub(super) struct Detour {
    is_trying: bool,
    pause: Duration,
    next_try_at: Instant,
}

impl Detour {
    pub(super) fn new() -> Self {
        Self { is_trying: false, pause: MIN_PAUSE, next_try_at: Instant::now() }
    }

    /// Whether the path may have caused the last of so many `failures` in a row.
    pub(super) fn may_help(error: &HandshakeError, failures: u32, was_padded: bool) -> bool {
        // A process that restarts refuses a few calls, and a busy one misses a handshake.
        error.is_connect_failure() || was_padded && matches!(error, HandshakeError::Silent) || failures >= 3
    }

    /// `None` during a try.
    pub(super) fn next_try_at(&self) -> Option<Instant> {
        (!self.is_trying).then_some(self.next_try_at)
    }

    /// Returns whether a try may begin now.
    pub(super) fn begin_try(&mut self) -> bool {
        let is_due = self.next_try_at().is_some_and(|at| at <= Instant::now());
        self.is_trying |= is_due;
        is_due
    }

    /// Returns whether this was the first try since the path has changed.
    pub(super) fn end_try(&mut self) -> bool {
        let pause = self.pause;
        (self.is_trying, self.pause, self.next_try_at) = (false, MAX_PAUSE.min(pause * 2), Instant::now() + pause);
        pause == MIN_PAUSE
    }

    /// Handles a new connection, or the end of a relay.
    pub(super) fn reset(&mut self) {
        (self.pause, self.next_try_at) = (MIN_PAUSE, Instant::now());
    }
}
