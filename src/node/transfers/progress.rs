//! `Progress` measures one transfer while it runs, so that a slow node is known long before its last byte.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Instant;

use super::lines::MIN_BULK_BYTES;
use super::link::Link;
use super::speeds::{CHECK_INTERVAL, Check};
use flockwork_io::calls::PeerAddress;
use flockwork_model::id::NodeId;

pub(super) struct Progress<'a> {
    link: &'a Link,
    node: NodeId,
    size: usize,
    /// Empty while the transfer waits for its turn or its connection.
    begun: OnceLock<Instant>,
    moved: AtomicUsize,
}

impl<'a> Progress<'a> {
    pub(super) fn new(link: &'a Link, node: NodeId, size: usize) -> Self {
        Self { link, node, size, begun: OnceLock::new(), moved: AtomicUsize::new(0) }
    }

    pub(super) fn begin(&self) {
        self.begun.get_or_init(Instant::now);
    }

    pub(super) fn count(&self, bytes: usize) {
        self.moved.fetch_add(bytes, Relaxed);
        self.link.count(bytes);
    }

    pub(super) fn end(&self, wire_bytes: usize) {
        if wire_bytes >= MIN_BULK_BYTES {
            self.record();
        }
    }

    /// Records the speed at each check. Returns those of `others` for which the transfer should leave, once there are any.
    pub(super) async fn until_slow_beside(&self, others: &[PeerAddress]) -> Vec<PeerAddress> {
        loop {
            let before = self.link.moved_bytes();
            tokio::time::sleep(CHECK_INTERVAL).await;
            if self.begun.get().is_some_and(|begun| begun.elapsed() > CHECK_INTERVAL / 2) {
                self.record();
            }
            let remaining_bytes = self.size.saturating_sub(self.moved.load(Relaxed));
            let link_bytes = self.link.moved_bytes().wrapping_sub(before);
            let check = Check { node: self.node, remaining_bytes, link_bytes };
            let mut quicker = others.to_vec();
            quicker.retain(|(other, _)| self.link.speeds.lock().should_leave_for(check, *other));
            if !quicker.is_empty() {
                return quicker;
            }
        }
    }

    pub(super) async fn keep_measuring(&self) -> ! {
        loop {
            self.until_slow_beside(&[]).await;
        }
    }

    fn record(&self) {
        if let Some(begun) = self.begun.get() {
            self.link.speeds.lock().record(Instant::now(), self.node, self.moved.load(Relaxed), begun.elapsed());
        }
    }
}
