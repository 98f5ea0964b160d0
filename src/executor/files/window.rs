//! `Window` lets one job transfer several files at once, in bounded memory.
//!
//! A single file leaves the link idle at its beginning and at its end. The pieces of other files fill these gaps.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use flockwork_model::file::PIECE_BYTES;

/// The part of one file that travels at a time. In a save, as much again may wait for its copies.
const MAX_BYTES_OF_FILE: usize = 4 * PIECE_BYTES;

/// Has room for `LARGE_FILES` files of any size, or for more smaller ones. Clones share it.
#[derive(Debug, Clone)]
pub(super) struct Window<const LARGE_FILES: usize>(Arc<Semaphore>);

impl<const LARGE_FILES: usize> Default for Window<LARGE_FILES> {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(LARGE_FILES * MAX_BYTES_OF_FILE)))
    }
}

impl<const LARGE_FILES: usize> Window<LARGE_FILES> {
    /// Waits for room for a file of `size` bytes.
    pub(super) async fn enter(self, size: u64) -> OwnedSemaphorePermit {
        let bytes = size.min(MAX_BYTES_OF_FILE as u64) as u32;
        self.0.acquire_many_owned(bytes).await.expect("the semaphore is never closed")
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn more_files_fit_if_they_are_smaller() {
        let fitting = |size: u64| {
            let window = Window::<2>::default();
            let permits: Vec<_> = std::iter::from_fn(|| window.clone().enter(size).now_or_never()).collect();
            permits.len()
        };
        assert_eq!([64 << 30, 8 << 20].map(fitting), [2, 4]);
    }
}
