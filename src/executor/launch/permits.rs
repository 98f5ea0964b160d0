//! Limits how many pods start at the same time.

use std::time::Duration;

use tokio::sync::SemaphorePermit;
use tokio::task::{JoinError, JoinHandle};

/// Maximum number of processes that are spawned at the same time. A value above the number of CPUs helps only if
/// spawning waits for a slow file system.
pub(crate) const MAX_PARALLEL_SPAWNS: usize = 16;

/// How long a start counts towards [`MAX_PARALLEL_SPAWNS`]. A program can be on a file system that does not answer, and
/// such jobs must not stop all others.
const MAX_SPAWN_TURN: Duration = Duration::from_millis(250);

/// Waits for a step of a start, which may block. Frees the permit after the step, or after [`MAX_SPAWN_TURN`].
pub(crate) async fn with_permit<T>(permit: SemaphorePermit<'_>, mut step: JoinHandle<T>) -> Result<T, JoinError> {
    if let Ok(done) = tokio::time::timeout(MAX_SPAWN_TURN, &mut step).await {
        return done;
    }
    drop(permit);
    step.await
}

#[cfg(test)]
mod tests {
    use tokio::sync::Semaphore;

    use super::*;

    #[tokio::test]
    async fn start_that_blocks_frees_its_permit() {
        let permits = Semaphore::new(1);
        let (unblock, blocked) = tokio::sync::oneshot::channel();
        let first = with_permit(permits.acquire().await.unwrap(), tokio::spawn(blocked));
        let second = async {
            drop(permits.acquire().await.unwrap());
            unblock.send(()).unwrap();
        };
        let (first, ()) = tokio::join!(first, second);
        first.unwrap().unwrap();
    }
}
