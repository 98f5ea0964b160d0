//! Keeps the counts of answered requests and of panics, for the metrics.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};

use flockwork_protocol::histogram::Histogram;

/// The answered requests, by method and route.
#[derive(Debug, Default)]
pub(super) struct Requests {
    /// The number of requests with each status.
    pub(super) answered: BTreeMap<(&'static str, String, u16), u64>,
    /// The times until the headers of the answers.
    pub(super) durations: BTreeMap<(&'static str, String), Histogram>,
}

/// Counters of the HTTP server itself.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    requests: Mutex<Requests>,
    panics: AtomicU64,
}

impl Counts {
    pub(crate) fn count_panic(&self) {
        self.panics.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn panics(&self) -> u64 {
        self.panics.load(Ordering::Relaxed)
    }

    pub(super) fn requests(&self) -> MutexGuard<'_, Requests> {
        self.requests.lock()
    }
}
