//! Reads and sets the CPU priority, the IO priority and the OOM score of threads and processes.
//!
//! The kernel may refuse each change, and a process can end at any time. The node also works without these settings.

use std::fs;
use std::time::Duration;

use rustix::process::{Pid, getpriority_process, setpriority_process};

use super::procfs;

/// The values of `ioprio_set(2)`. A class has the levels 0 (first) to 7.
const IOPRIO_WHO_PROCESS: libc::c_long = 1;
const IOPRIO_BEST_EFFORT: libc::c_long = 2 << 13;
const IOPRIO_DEFAULT_LEVEL: libc::c_long = 4;

/// How long a thread has used a CPU, and how long it was runnable without one.
#[derive(Debug, Clone, Copy, Default)]
pub struct SchedulerTimes {
    pub running: Duration,
    pub waiting: Duration,
}

impl SchedulerTimes {
    /// Blocks.
    pub fn of(thread: Pid) -> Option<Self> {
        let text = procfs::read(thread, "schedstat")?;
        let mut times = text.split_whitespace().map(|nanos| nanos.parse().ok().map(Duration::from_nanos));
        Some(Self { running: times.next()??, waiting: times.next()?? })
    }
}

/// Gives a thread a negative nice value. Its later threads and children start with 0. Returns whether the kernel allows it.
pub fn raise_without_children(thread: Pid, nice: i32) -> bool {
    let id = libc::c_long::from(thread.as_raw_nonzero().get());
    let no_priority: libc::c_int = 0;
    #[expect(unsafe_code, reason = "rustix lacks these calls, and the functions of musl always fail")]
    // SAFETY: the kernel only reads the parameter, which outlives the call.
    let resets = unsafe {
        let policy = libc::syscall(libc::SYS_sched_getscheduler, id) | libc::c_long::from(libc::SCHED_RESET_ON_FORK);
        libc::syscall(libc::SYS_sched_setscheduler, id, policy, &raw const no_priority) == 0
    };
    resets && setpriority_process(Some(thread), nice).is_ok()
}

/// Gives a thread at least this nice value.
pub fn lower(thread: Pid, nice: i32) {
    if getpriority_process(Some(thread)).is_ok_and(|now| now < nice) {
        let _ = setpriority_process(Some(thread), nice);
    }
}

/// Gives the calling thread the highest IO priority that needs no root, unless the operator has chosen one. Children would
/// inherit it, so the thread must start no jobs.
pub(crate) fn raise_io_of_this_thread() {
    let this_thread: libc::c_long = 0;
    #[expect(unsafe_code, reason = "neither the C library nor rustix has these calls")]
    // SAFETY: the calls take only numbers.
    unsafe {
        let now = libc::syscall(libc::SYS_ioprio_get, IOPRIO_WHO_PROCESS, this_thread);
        // The value for "not chosen" depends on the version of Linux.
        if [0, IOPRIO_DEFAULT_LEVEL, IOPRIO_BEST_EFFORT | IOPRIO_DEFAULT_LEVEL].contains(&now) {
            libc::syscall(libc::SYS_ioprio_set, IOPRIO_WHO_PROCESS, this_thread, IOPRIO_BEST_EFFORT);
        }
    }
}

/// Blocks.
pub fn oom_score_adj(process: Pid) -> Option<i32> {
    procfs::read(process, "oom_score_adj")?.trim().parse().ok()
}

/// Blocks.
pub fn set_oom_score_adj(process: Pid, score: i32) {
    let _ = fs::write(format!("/proc/{process}/oom_score_adj"), score.to_string());
}
