//! `Link` shares one direction of this node's network link between work and repair.
//!
//! Work never waits here. Repairs take turns, with the pauses of their [`RepairPace`].

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use tokio::sync::{Mutex, MutexGuard, watch};
use tokio::time::{Instant, sleep_until, timeout_at};

use super::speeds::Speeds;
use flockwork_model::stored::RepairPace;

/// The number of transfers that are open.
#[derive(Debug, Default)]
pub(super) struct OpenCount(watch::Sender<u32>);

/// Counts until it is dropped.
pub(super) struct Counted<'a>(&'a OpenCount);

impl OpenCount {
    pub(super) fn begin(&self) -> Counted<'_> {
        self.0.send_modify(|count| *count += 1);
        Counted(self)
    }

    pub(super) fn get(&self) -> u32 {
        *self.0.borrow()
    }

    async fn until_zero(&self) {
        // This fails only without a sender.
        let _ = self.0.subscribe().wait_for(|count| *count == 0).await;
    }
}

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.0.0.send_modify(|count| *count -= 1);
    }
}

#[derive(Debug, Default)]
pub(super) struct Link {
    pub(super) work: OpenCount,
    pub(super) speeds: parking_lot::Mutex<Speeds>,
    moved_bytes: AtomicUsize,
    /// When the last repair has ended, and how long its bytes have taken.
    last_repair: Mutex<Option<(Instant, Duration)>>,
}

/// The permission to move one blob.
pub(super) enum Turn<'a> {
    Work(Counted<'a>),
    Repair(MutexGuard<'a, Option<(Instant, Duration)>>),
}

impl Link {
    pub(super) fn count(&self, bytes: usize) {
        self.moved_bytes.fetch_add(bytes, Relaxed);
    }

    /// The bytes of all transfers so far, before compression. The counter wraps around.
    pub(super) fn moved_bytes(&self) -> usize {
        self.moved_bytes.load(Relaxed)
    }

    pub(super) async fn turn(&self, repair: Option<RepairPace>) -> Turn<'_> {
        let Some(pace) = repair else { return Turn::Work(self.work.begin()) };
        let last = self.last_repair.lock().await;
        if let Some((ended, taken)) = *last {
            sleep_until(ended + pace.pause_after(taken, false)).await;
            // After the timeout, the repair goes on beside the work.
            let _ = timeout_at(ended + pace.pause_after(taken, true), self.work.until_zero()).await;
        }
        Turn::Repair(last)
    }
}

impl Turn<'_> {
    /// Ends a turn whose bytes have `taken` this time. A turn that is only dropped causes no pause.
    pub(super) fn end(self, taken: Duration) {
        match self {
            Self::Work(counted) => drop(counted),
            Self::Repair(mut last) => *last = Some((Instant::now(), taken)),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn repair_yields_to_work_and_does_not_starve() {
        let link = Link::default();
        link.turn(Some(RepairPace::Urgent)).await.end(Duration::from_hours(1));
        let work = link.turn(None).now_or_never().expect("work never waits");
        let waiting = tokio::time::timeout(Duration::from_millis(20), link.turn(Some(RepairPace::Urgent)));
        assert!(waiting.await.is_err());
        drop(work);
        link.turn(Some(RepairPace::Urgent)).await.end(Duration::from_millis(1));
        let _work = link.turn(None).await;
        assert!(matches!(link.turn(Some(RepairPace::Relaxed)).await, Turn::Repair(_)));
    }
}
