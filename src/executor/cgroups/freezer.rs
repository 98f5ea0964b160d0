//! Pauses and resumes control groups of version 2, on a thread of its own.
//!
//! The kernel needs its lock for all control groups to do so, and a job can delay the holder of that lock. The caller
//! must be able to end such a job.

use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};
use std::{io, thread};

use parking_lot::Mutex;

use super::open_cgroup::OpenCgroup;

/// Carries out requests in their order. The thread ends when this is dropped.
#[derive(Debug)]
pub(crate) struct Freezer {
    requests: mpsc::Sender<(Arc<OpenCgroup>, bool)>,
    /// When the thread began its current request.
    busy_since: Arc<Mutex<Option<Instant>>>,
}

impl Freezer {
    /// Starts the thread that carries out the requests.
    ///
    /// # Errors
    /// No thread can be started.
    pub(crate) fn start() -> io::Result<Self> {
        let (requests, received) = mpsc::channel::<(Arc<OpenCgroup>, bool)>();
        let busy_since = Arc::new(Mutex::new(None));
        let shared = Arc::clone(&busy_since);
        let set_busy_since = move |time| *shared.lock() = time;
        thread::Builder::new().name("freezer".to_owned()).spawn(move || {
            for (group, is_paused) in received {
                set_busy_since(Some(Instant::now()));
                group.set_paused(is_paused);
                set_busy_since(None);
            }
        })?;
        Ok(Self { requests, busy_since })
    }

    /// Requests [`OpenCgroup::set_paused`], and returns at once.
    pub(crate) fn set_paused(&self, group: Arc<OpenCgroup>, is_paused: bool) {
        // The thread runs as long as the sender exists.
        let _ = self.requests.send((group, is_paused));
    }

    /// How long the current request has taken. Zero if there is none.
    pub(crate) fn busy_for(&self) -> Duration {
        self.busy_since.lock().map(|since| since.elapsed()).unwrap_or_default()
    }
}
