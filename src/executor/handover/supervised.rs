//! Shows the process and the pipes of a supervised pod to a handover, and holds the pod still meanwhile.

use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use rustix::process::Pid;
use tokio::net::unix::pipe::{Receiver, Sender};

use crate::supervision::usage::MemorySamples;
use flockwork_model::wire::Stream;

/// Pods share this lock while they move bytes through a pipe, or begin to end. A handover has it alone.
pub(crate) type Gate = Arc<tokio::sync::RwLock<()>>;

/// The state of the task that supervises a process.
#[derive(Debug, Default)]
pub(crate) struct Supervised {
    /// The first process, from the report of its start until it ends or is told to.
    pub(super) process: Mutex<Option<Pid>>,
    pub(super) input: Mutex<Weak<Sender>>,
    pub(super) outputs: Mutex<[Weak<Receiver>; 2]>,
    /// The number of bytes that were written to the input.
    pub(crate) input_offset: AtomicUsize,
    pub(crate) samples: MemorySamples,
}

impl Supervised {
    pub(crate) fn begin(&self, process: Pid) {
        *self.process.lock() = Some(process);
    }

    /// Call this before the process gets a signal or is reaped.
    pub(crate) async fn end(&self, gate: &Gate) {
        let _unfrozen = gate.read().await;
        *self.process.lock() = None;
    }

    pub(crate) fn share_input(&self, pipe: Sender) -> Arc<Sender> {
        let pipe = Arc::new(pipe);
        *self.input.lock() = Arc::downgrade(&pipe);
        pipe
    }

    pub(crate) fn share_output(&self, stream: Stream, pipe: Receiver) -> Arc<Receiver> {
        let pipe = Arc::new(pipe);
        self.outputs.lock()[stream as usize] = Arc::downgrade(&pipe);
        pipe
    }

    pub(super) fn open_outputs(&self) -> [Option<Arc<Receiver>>; 2] {
        self.outputs.lock().each_ref().map(Weak::upgrade)
    }
}
