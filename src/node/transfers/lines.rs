//! `Line` keeps a few connections to one node for the bytes of large blobs, and knows whether compression pays.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::link::OpenCount;
use flockwork_io::calls::CallConnection;
use flockwork_model::file::PIECE_BYTES;
use flockwork_model::timeouts::CALL_IDLE_TIMEOUT;

/// About the time in which one CPU compresses a piece.
const COMPRESSION_TIME: Duration = Duration::from_millis(20);
/// Fewer bytes fit into the buffers of the kernel, and take little more than a round trip.
pub(super) const MIN_BULK_BYTES: usize = 1 << 20;

/// The connections to one node for one purpose. Many would crowd out the probes on a slow link.
#[derive(Debug)]
pub(super) struct Line {
    pub(super) turns: Semaphore,
    /// The transfers that have a turn, or wait for one.
    pub(super) open: OpenCount,
    idle: Mutex<Vec<(Instant, CallConnection)>>,
    pace: Mutex<Pace>,
}

/// How long the last transfers took for a piece.
#[derive(Debug, Default)]
struct Pace {
    any: Option<Duration>,
    uncompressed: Option<Duration>,
    has_failed: bool,
}

impl Line {
    pub(super) fn new(connections: usize) -> Self {
        Self {
            turns: Semaphore::new(connections),
            open: OpenCount::default(),
            idle: Mutex::default(),
            pace: Mutex::default(),
        }
    }

    pub(super) fn take(&self) -> Option<CallConnection> {
        self.idle.lock().pop().map(|(_, connection)| connection)
    }

    pub(super) fn give_back(&self, connection: CallConnection) {
        self.idle.lock().push((Instant::now(), connection));
    }

    /// Returns whether a connection stays open.
    pub(super) fn close_idle(&self) -> bool {
        let mut idle = self.idle.lock();
        idle.retain(|(since, _)| since.elapsed() < CALL_IDLE_TIMEOUT);
        !idle.is_empty()
    }

    pub(super) fn note_transfer(&self, bytes: usize, wire_bytes: usize, taken: Duration) {
        let mut pace = self.pace.lock();
        pace.has_failed = false;
        if wire_bytes >= MIN_BULK_BYTES {
            pace.any = Some(taken.mul_f64(PIECE_BYTES as f64 / bytes as f64));
            if wire_bytes == bytes {
                pace.uncompressed = pace.any;
            }
        }
    }

    pub(super) fn note_failure(&self) {
        self.pace.lock().has_failed = true;
    }

    pub(super) fn has_failed(&self) -> bool {
        self.pace.lock().has_failed
    }

    /// Whether the link may be faster than compression. If that is wrong, one uncompressed transfer shows it.
    pub(super) fn outruns_compression(&self) -> bool {
        let pace = self.pace.lock();
        pace.uncompressed.or(pace.any).is_some_and(|time| time < COMPRESSION_TIME)
    }
}
