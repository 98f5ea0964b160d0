//! Pauses and resumes control groups of version 2, on a thread of its own.
//!
//! The kernel needs its lock for all control groups to do so, and a job can delay the holder of that lock. The caller
//! must be able to end such a job.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

/// Carries out requests in their order. The thread ends when this is dropped.
#[derive(Debug)]
pub(super) struct Freezer {
    requests: mpsc::Sender<(PathBuf, bool)>,
    /// When the thread began its current request.
    busy_since: Arc<Mutex<Option<Instant>>>,
}

impl Freezer {
    /// # Errors
    /// No thread can be started.
    pub(super) fn start() -> io::Result<Self> {
        let (requests, received) = mpsc::channel::<(PathBuf, bool)>();
        let busy_since = Arc::new(Mutex::new(None));
        let shared = Arc::clone(&busy_since);
        let set_busy_since = move |time| *shared.lock().unwrap_or_else(PoisonError::into_inner) = time;
        thread::Builder::new().name("freezer".to_owned()).spawn(move || {
            for (group, is_paused) in received {
                set_busy_since(Some(Instant::now()));
                // This fails if the job has ended, and before Linux 5.2.
                let _ = fs::write(group.join("cgroup.freeze"), if is_paused { "1" } else { "0" });
                set_busy_since(None);
            }
        })?;
        Ok(Self { requests, busy_since })
    }

    /// Each thread of a paused group stops when it leaves the kernel, so it holds no lock then. It can still be killed.
    pub(super) fn set_paused(&self, group: PathBuf, is_paused: bool) {
        // The thread runs as long as the sender exists.
        let _ = self.requests.send((group, is_paused));
    }

    /// How long the current request has taken. Zero if there is none.
    pub(super) fn busy_for(&self) -> Duration {
        self.busy_since.lock().unwrap_or_else(PoisonError::into_inner).map(|since| since.elapsed()).unwrap_or_default()
    }
}
