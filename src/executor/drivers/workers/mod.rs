//! Keeps the process of an attempt as a *worker*, which serves later attempts of equal jobs without a new start.
//!
//! A job asks for this with the variable `FLOCKWORK_KEEP_WARM`. Its process starts like any other, and also gets a socket
//! (`channel`). If the process reports an exit code there and closes its outputs, the attempt ends and the process stays.
//!
//! Invariants:
//! - A worker serves one attempt at a time, and only attempts that would have started an equal process (`key`).
//! - Each attempt has its own input, outputs, token, result and deadlines. `process` supervises it like any other. So a stop, a
//!   time limit or a crash ends the worker, and no other attempt.
//! - A worker keeps the OS user, the control group and the work directory of its first attempt. The guard knows its group.
//! - After the start, the node writes no file into that directory, because the worker could lead it elsewhere with a link.
//! - When a worker or its node ends, the files that it has written stay on the node, as those of one of its attempts (`worker`).
//! - An idle worker is paused. It holds no slot, and ends when jobs need its memory or its devices (`pool`).

mod channel;
mod key;
mod pool;
mod worker;

use std::io;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use rustix::process::Pid;

use self::channel::Channel;
use self::key::{WorkerKey, attempt_inputs, idle_limit};
pub(crate) use self::pool::{Workers, end_all, end_idle, make_room};
use self::worker::{WaitingProcess, Worker};
use super::process;
use crate::cgroups::pod_cgroups::PodCgroup;
use crate::context::Core;
use crate::files;
use crate::files::work_dirs::WorkDir;
use crate::launch::failure::{could_not_start, node_cannot_start};
use crate::pod::Pod;
use crate::supervision::pod_deadlines::Cause;
use flockwork_model::attempt::{Exit, Usage};
use flockwork_model::pod::{PodEnd, PodStart};

/// The variable with the number of the worker's end of its socket.
pub(crate) const SOCKET_VARIABLE: &str = "FLOCKWORK_WORKER_FD";

/// The connection between a pod and its worker. It stays empty for other pods.
#[derive(Debug, Default)]
pub(crate) struct WorkerLink {
    state: Mutex<LinkState>,
    /// The processor time that the worker has used for earlier attempts, in milliseconds.
    earlier_cpu_ms: AtomicU64,
}

#[derive(Debug, Default)]
struct LinkState {
    channel: Option<Arc<Channel>>,
    /// The worker's end of the socket, until its process has started.
    far_end: Option<OwnedFd>,
    /// The process, after it has ended the attempt without an exit.
    waiting: Option<(Pid, Option<PodCgroup>)>,
}

impl WorkerLink {
    /// The descriptor that the new process must inherit.
    pub(crate) fn far_end(&self) -> Option<RawFd> {
        self.state.lock().far_end.as_ref().map(AsRawFd::as_raw_fd)
    }

    /// Returns the part of the usage of a process that belongs to this pod.
    pub(crate) fn own_part_of(&self, usage: Usage) -> Usage {
        let earlier = self.earlier_cpu_ms.load(Ordering::Relaxed);
        Usage { cpu_ms: usage.cpu_ms.map(|total| total.saturating_sub(earlier)), ..usage }
    }

    /// Returns the exit code that the worker reports. Never returns if the pod has no worker, or if that exits instead.
    pub(super) async fn reported_exit(&self) -> Exit {
        let channel = {
            let mut state = self.state.lock();
            state.far_end = None;
            state.channel.clone()
        };
        if let Some(channel) = channel
            && let Ok(code) = channel.read_byte().await
        {
            return Exit::Code(code.into());
        }
        std::future::pending().await
    }

    /// Takes over the process after [`reported_exit`](Self::reported_exit).
    pub(super) fn keep(&self, group: Pid, control: Option<PodCgroup>) {
        self.state.lock().waiting = Some((group, control));
    }

    fn open(&self) -> io::Result<()> {
        let (channel, far_end) = Channel::pair()?;
        *self.state.lock() = LinkState { channel: Some(Arc::new(channel)), far_end: Some(far_end), waiting: None };
        Ok(())
    }

    fn attach(&self, channel: Arc<Channel>, earlier_cpu_ms: u64) {
        self.earlier_cpu_ms.store(earlier_cpu_ms, Ordering::Relaxed);
        self.state.lock().channel = Some(channel);
    }

    /// Empties the link. Returns the process if it waits for another attempt.
    fn detach(&self) -> Option<WaitingProcess> {
        let LinkState { channel, waiting, .. } = std::mem::take(&mut *self.state.lock());
        let (group, control) = waiting?;
        Some(WaitingProcess { group, control, channel: channel? })
    }
}

/// Runs a pod of the driver `process` until its end: in an idle worker if one fits, or else in a new process.
pub(crate) async fn run(core: &Arc<Core>, pod: &Arc<Pod>, start: &PodStart) -> PodEnd {
    let idle_limit = match idle_limit(&start.submission.spec) {
        Ok(limit) => limit,
        Err(reason) => return could_not_start(126, reason),
    };
    let Some((idle_limit, key)) = idle_limit.and_then(|limit| Some((limit, WorkerKey::of(core, start)?))) else {
        return process::run(core, pod, start).await;
    };
    // These futures are large, and would be copied for each pod without a worker.
    match Box::pin(run_in_idle_worker(core, pod, start, &key)).await {
        Ok(Some(end)) | Err(end) => return end,
        Ok(None) => {}
    }
    if let Err(error) = pod.worker.open() {
        return node_cannot_start(&format!("this node cannot start another process: {error}"));
    }
    let end = Box::pin(process::run(core, pod, start)).await;
    if let Some(process) = pod.worker.detach() {
        let worker = Worker::new(core, pod, start, key, idle_limit);
        Box::pin(worker::conclude(core, pod, start, worker, Some(process))).await;
    }
    end
}

/// Returns `None` if no idle worker accepts the attempt.
///
/// # Errors
/// The attempt has ended before its start.
async fn run_in_idle_worker(
    core: &Arc<Core>,
    pod: &Arc<Pod>,
    start: &PodStart,
    key: &WorkerKey,
) -> Result<Option<PodEnd>, PodEnd> {
    if !core.workers.has_idle(key) {
        return Ok(None);
    }
    let inputs = attempt_inputs(start);
    let fetched = files::fetch_inputs(core, pod, &inputs).await?;
    let own = fetched.as_ref().map(WorkDir::own).unwrap_or_default();
    let paths: Vec<_> = inputs.submission.spec.files_in.keys().map(|name| own.join(name)).collect();
    fetched.into_iter().for_each(|work_dir| pod.keep_work_dir(work_dir));
    while let Some(idle) = core.workers.take(key) {
        if let Some((worker, spawned)) = idle.hand_over(core, pod, start, paths.clone()).await {
            let end = process::supervise(core, pod, start, spawned).await;
            worker::conclude(core, pod, start, worker, pod.worker.detach()).await;
            return Ok(Some(end));
        }
        if pod.stop.is_cancelled() {
            return Err(Cause::Stopped.before_start());
        }
    }
    // A new process gets a work directory with all inputs.
    pod.linked_files.lock().clear();
    if let Some(work_dir) = pod.take_work_dir() {
        worker::remove_work_dir(core, work_dir).await;
    }
    Ok(None)
}
