//! `Turn` lets uploads that run at the same time send their pieces in one order, through one window of bytes.
//!
//! The first upload then ends early, and the next one uses the link while the nodes still sync.

use std::sync::Arc;

use flockwork_model::file::PIECE_BYTES;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::{CancellationToken, DropGuard};

/// The order of several uploads.
#[derive(Debug)]
pub struct Turns {
    free_bytes: Arc<Semaphore>,
    last: Option<CancellationToken>,
}

impl Turns {
    /// The window has the size of so many whole pieces.
    pub fn new(pieces: usize) -> Self {
        Self { free_bytes: Arc::new(Semaphore::new(pieces * PIECE_BYTES)), last: None }
    }

    pub fn take(&mut self) -> Turn {
        let end = CancellationToken::new();
        Turn {
            free_bytes: Arc::clone(&self.free_bytes),
            earlier: self.last.replace(end.clone()),
            _end: end.drop_guard(),
        }
    }
}

/// The place of one upload. The next upload sends when this value is dropped.
#[derive(Debug)]
pub struct Turn {
    free_bytes: Arc<Semaphore>,
    earlier: Option<CancellationToken>,
    _end: DropGuard,
}

impl Turn {
    /// Waits until a piece of this size may be sent. It counts until the result is dropped.
    pub(super) async fn admit(&self, bytes: u64) -> Option<OwnedSemaphorePermit> {
        if let Some(earlier) = &self.earlier {
            earlier.cancelled().await;
        }
        Arc::clone(&self.free_bytes).acquire_many_owned(bytes as u32).await.ok()
    }
}
