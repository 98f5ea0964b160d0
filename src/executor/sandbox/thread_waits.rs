//! Measures how long threads have waited for a processor, or inside the kernel, from repeated samples of `/proc`.
//!
//! This module reads `status` and `schedstat`, because reading `stat` takes a lock that a job can hold.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use rustix::process::Pid;

use flockwork_io::procfs::{self, Status};

/// A thread counts as waiting until it has got this much processor time. One time slice is usually shorter.
const MIN_PROGRESS: Duration = Duration::from_millis(5);

/// The state of a thread, see proc_pid_status(5).
#[derive(Debug, Clone, Copy)]
pub(crate) enum ThreadState {
    /// The thread runs, or waits for a processor.
    Runnable,
    /// The thread waits for a lock of the kernel, or for a device.
    Blocked,
}

/// Returns those of `threads` that are in `state`, with the processor time that each has used. Blocks.
pub(super) fn sample(threads: impl IntoIterator<Item = Pid>, state: ThreadState) -> Vec<(Pid, Duration)> {
    let letter = match state {
        ThreadState::Runnable => 'R',
        ThreadState::Blocked => 'D',
    };
    let used_time = |thread| {
        Status::of(thread).filter(|status| status.state() == Some(letter))?;
        let nanos = procfs::read(thread, "schedstat")?.split(' ').next()?.parse().ok()?;
        Some((thread, Duration::from_nanos(nanos)))
    };
    threads.into_iter().filter_map(used_time).collect()
}

/// Lists the threads of all processes for which `is_wanted` holds. Blocks.
pub(super) fn threads_of_machine(is_wanted: impl Fn(&Pid) -> bool) -> impl Iterator<Item = Pid> {
    procfs::processes().map(|(process, _)| process).filter(is_wanted).flat_map(procfs::threads_of)
}

/// The threads that were in one state at the last sample.
#[derive(Debug, Default)]
pub(crate) struct ThreadWaits {
    /// For each thread: when its wait began, and its processor time then.
    waits: HashMap<Pid, (Instant, Duration)>,
}

impl ThreadWaits {
    /// Takes the result of [`sample`]. Returns the longest wait, or `None` if the sample is empty.
    ///
    /// A wait is zero at its first sample.
    pub(super) fn handle_sample(&mut self, sample: Vec<(Pid, Duration)>, now: Instant) -> Option<Duration> {
        let wait_of = |(thread, used): (Pid, Duration)| {
            let earlier = self.waits.get(&thread).filter(|(_, before)| used.abs_diff(*before) < MIN_PROGRESS);
            (thread, earlier.copied().unwrap_or((now, used)))
        };
        self.waits = sample.into_iter().map(wait_of).collect();
        self.waits.values().map(|(since, _)| now - *since).max()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_lasts_until_the_thread_has_made_progress() {
        let (mut waits, start) = (ThreadWaits::default(), Instant::now());
        let mut wait_after = |seconds, used_ms: Option<u64>| {
            let sample = used_ms.map(|used| (Pid::INIT, Duration::from_millis(used))).into_iter().collect();
            waits.handle_sample(sample, start + Duration::from_secs(seconds)).map(|wait| wait.as_secs())
        };
        assert_eq!([wait_after(0, Some(10)), wait_after(1, Some(12)), wait_after(2, Some(14))], [0, 1, 2].map(Some));
        assert_eq!(wait_after(3, Some(16)), Some(0));
        assert_eq!([wait_after(4, None), wait_after(5, Some(16))], [None, Some(0)]);
    }

    #[test]
    fn running_thread_is_found_among_those_of_its_process() {
        let threads = || threads_of_machine(|process| *process == rustix::process::getpid());
        let has_this = |state| sample(threads(), state).iter().any(|(thread, _)| *thread == rustix::thread::gettid());
        assert!(has_this(ThreadState::Runnable) && !has_this(ThreadState::Blocked));
    }
}
