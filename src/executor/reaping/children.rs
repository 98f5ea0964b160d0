//! Reaps child processes that the node did not start: orphans if it is the first process (PID 1), and those of jobs.
//!
//! Linux makes PID 1 the parent of orphaned processes. When they end, they stay as zombies until PID 1 reads their exit
//! status. The node must not read the status of a process that it started itself, because another task waits for that.
//! Therefore this file keeps a list of the node's own processes:
//!
//! - A process is added before anyone can look for ended processes: [`start`](Children::start) holds the lock
//!   `starting`.
//! - A process stays on the list until its status was read: [`reap`](Children::reap).

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard, RwLock};
use rustix::process::{Pid, WaitOptions};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use flockwork_io::log::warn;
use flockwork_io::procfs;
use flockwork_model::attempt::Usage;

/// Delay between the end of a process and the search for ended processes, so that one search finds several.
const LOOK_DELAY: Duration = Duration::from_millis(200);

/// The processes that this node started.
#[derive(Debug)]
pub(crate) struct Children {
    /// Whether this process is PID 1 and becomes the parent of orphaned processes.
    adopts: bool,
    starting: RwLock<()>,
    known: Mutex<BTreeSet<u32>>,
}

impl Children {
    /// An empty list. `is_alone` means that this program starts processes only by [`start`](Self::start).
    pub(crate) fn new(is_alone: bool) -> Arc<Self> {
        let adopts = is_alone && std::process::id() == 1;
        Arc::new(Self { adopts, starting: RwLock::default(), known: Mutex::default() })
    }

    /// Starts a process. `id_of` returns its process id.
    pub(crate) fn start<C>(
        &self,
        start: impl FnOnce() -> io::Result<C>,
        id_of: impl FnOnce(&C) -> Option<u32>,
    ) -> io::Result<C> {
        if !self.adopts {
            return start();
        }
        let _starting = self.starting.read();
        let child = start()?;
        self.known().extend(id_of(&child));
        Ok(child)
    }

    /// Reads the exit status and the usage of a process. Returns `None` if it has not ended, or if another process traces it: Linux
    /// shows the end to the tracer first.
    pub(crate) fn reap(&self, child: Pid) -> io::Result<Option<(ExitStatus, Usage)>> {
        let try_wait = || try_wait_with_usage(child);
        if !self.adopts {
            return try_wait();
        }
        // The list stays locked, because a new process can get the same id as soon as the status is read.
        let mut known = self.known();
        let status = try_wait();
        if !matches!(status, Ok(None)) {
            known.remove(&child.as_raw_nonzero().get().cast_unsigned());
        }
        status
    }

    /// Adds a process that the node has started before its restart.
    pub(crate) fn adopt(&self, child: u32) {
        self.known().extend(self.adopts.then_some(child));
    }

    /// Removes a process from the list whose status was read in another way, or is not needed.
    pub(crate) fn forget(&self, child: u32) {
        self.known().remove(&child);
    }

    /// Reaps orphaned processes until `closing` is cancelled.
    pub(crate) async fn keep_reaping(self: Arc<Self>, closing: CancellationToken) {
        let ended = if self.adopts { signal(SignalKind::child()) } else { return };
        let mut ended = match ended {
            Ok(ended) => ended,
            Err(error) => return warn!(%error, "orphaned processes of jobs will stay as zombies"),
        };
        let mut is_done = false;
        loop {
            if is_done {
                tokio::select! {
                    () = closing.cancelled() => return,
                    _ = ended.recv() => {}
                }
            }
            if tokio::time::timeout(LOOK_DELAY, closing.cancelled()).await.is_ok() {
                return;
            }
            let children = Arc::clone(&self);
            is_done = tokio::task::spawn_blocking(move || children.reap_adopted()).await.unwrap_or(true);
        }
    }

    /// Reaps orphaned processes that have ended. Returns false if this must be repeated: a process is just starting, or
    /// one of the node's own processes has ended, which can hide others until it is reaped.
    fn reap_adopted(&self) -> bool {
        loop {
            // A start can hang, and this search must not delay the others.
            let Some(_starts_blocked) = self.starting.try_write() else { return false };
            let Some(ended) = ended_child(None).map(|ended| ended.process) else { return true };
            if self.known().contains(&ended) {
                return false;
            }
            reap_unknown(ended);
        }
    }

    fn known(&self) -> MutexGuard<'_, BTreeSet<u32>> {
        self.known.lock()
    }
}

/// Reaps the ended child processes of the users that `is_abandoned` accepts. Blocks.
///
/// A job can make the node the parent of further processes (`CLONE_PARENT`). Each would keep its process id for ever, until
/// the machine has none left. `is_abandoned` must refuse the users of running pods, whose processes other tasks wait for.
pub(crate) fn reap_children_of(is_abandoned: impl Fn(u32) -> bool) {
    if ended_child(None).is_none() {
        return;
    }
    for child in all() {
        reap_threads_of(child);
        if ended_child(Some(child)).is_some_and(|ended| is_abandoned(ended.user)) {
            reap_unknown(child);
        }
    }
}

/// The child processes of all threads. Blocks.
fn all() -> Vec<u32> {
    let threads = fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
    let lists: Vec<String> = threads.flat_map(|thread| fs::read_to_string(thread.path().join("children"))).collect();
    lists.iter().flat_map(|list| list.split_whitespace()).flat_map(str::parse).collect()
}

/// Reaps the ended threads of a child process, except its first one. Blocks.
///
/// A thread can ask the node to trace it (`PTRACE_TRACEME`). Its process then ends only after the node has reaped the thread.
pub(crate) fn reap_threads_of(child: u32) {
    let threads = Pid::from_raw(child.cast_signed()).into_iter().flat_map(procfs::threads_of);
    let threads = threads.map(|thread| thread.as_raw_nonzero().get().cast_unsigned());
    threads.filter(|thread| *thread != child).for_each(reap_unknown);
}

fn try_wait_with_usage(child: Pid) -> io::Result<Option<(ExitStatus, Usage)>> {
    let mut status = 0;
    #[expect(unsafe_code, reason = "neither the standard library nor rustix returns the usage of a process")]
    // SAFETY: the call writes to values of the right types, for which zero is valid.
    let (reaped, used) = unsafe {
        let mut used: libc::rusage = std::mem::zeroed();
        (libc::wait4(child.as_raw_nonzero().get(), &raw mut status, libc::WNOHANG, &raw mut used), used)
    };
    if reaped < 0 {
        return Err(io::Error::last_os_error());
    }
    let micros = |time: libc::timeval| time.tv_sec as u64 * 1_000_000 + time.tv_usec as u64;
    let cpu_ms = Some((micros(used.ru_utime) + micros(used.ru_stime)) / 1_000);
    let usage = Usage { cpu_ms, peak_memory_bytes: Some((used.ru_maxrss as u64) << 10) };
    Ok((reaped > 0).then(|| (ExitStatus::from_raw(status), usage)))
}

fn reap_unknown(process: u32) {
    if let Some(pid) = Pid::from_raw(process.cast_signed()) {
        let _ = rustix::process::waitpid(Some(pid), WaitOptions::NOHANG);
    }
}

/// A child process that has ended, and is not reaped.
struct EndedChild {
    process: u32,
    /// Its real user id.
    user: u32,
}

/// Returns the child with this process id if it has ended. Without an id, returns any ended child.
fn ended_child(process: Option<u32>) -> Option<EndedChild> {
    let (kind, id) = process.map_or((libc::P_ALL, 0), |process| (libc::P_PID, process));
    #[expect(
        unsafe_code,
        reason = "neither the standard library nor rustix says which process has ended without reaping it"
    )]
    // SAFETY: the call writes to a value of the right type, for which zero is valid. The kernel sets the pid and the uid.
    unsafe {
        let mut ended: libc::siginfo_t = std::mem::zeroed();
        let outcome = libc::waitid(kind, id, &raw mut ended, libc::WEXITED | libc::WNOHANG | libc::WNOWAIT);
        let process = u32::try_from(ended.si_pid()).ok().filter(|pid| outcome == 0 && *pid > 0)?;
        Some(EndedChild { process, user: ended.si_uid() })
    }
}
