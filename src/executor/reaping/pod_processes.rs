//! Finds the processes of a pod beside its first one, signals them, and waits for their end.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use rustix::process::{Pid, Signal};
use tokio::time::{Instant, sleep, timeout};

use super::pod_marker::{self, PodMarker};
use super::proc_environ::EnvironmentReader;
use flockwork_io::job_processes::{self, Process, number, split_with_descendants};

/// How long a search may take. A process can hold a lock that the search needs.
pub(crate) const SEARCH_TIMEOUT: Duration = Duration::from_secs(3);

/// The first and the longest pause between two searches. The kernel has no event for the end of a group.
const MIN_PAUSE: Duration = Duration::from_millis(5);
const MAX_PAUSE: Duration = Duration::from_millis(250);

/// How long a busy process may take to end by itself, or to connect its pipe, after the first process has exited.
const SETTLE_TIMEOUT: Duration = Duration::from_millis(500);

/// The processes of one pod.
#[derive(Debug, Clone)]
pub(crate) struct PodProcesses {
    group: Pid,
    marker: PodMarker,
    /// Whether each process that was seen belongs to the pod, by its id and start. It may lose its parent later.
    seen: BTreeMap<(u32, Option<u64>), bool>,
}

impl PodProcesses {
    pub(crate) fn new(group: Pid, marker: PodMarker) -> Self {
        Self { group, marker, seen: BTreeMap::new() }
    }

    /// A container has no `first` process here, so only the marker tells its processes.
    pub(crate) fn of(first: Option<Pid>, marker: PodMarker) -> Self {
        Self::new(first.or(Pid::from_raw(i32::MAX)).expect("the number is positive, and no process has it"), marker)
    }

    /// Sends SIGTERM to each process once. SIGCONT follows, because stopped processes would not handle SIGTERM.
    ///
    /// The commands of tunnels, which the node has started beside the pod, get the signals only `with_commands`.
    pub(crate) async fn terminate(&mut self, with_commands: bool) {
        const SIGNALS: &[Signal] = &[Signal::TERM, Signal::CONT];
        let (first, node) = (self.group, Some(std::process::id()));
        let is_command =
            |it: &Process| it.id != first && it.stat.parent() == node && it.stat.group() == Some(number(it.id));
        let (_, mut others) = split_with_descendants(self.find().await, |it| !with_commands && is_command(it));
        others.retain(|process| process.stat.group() != Some(number(self.group)));
        // An error means that the group has ended, which the caller notices.
        SIGNALS.iter().for_each(|signal| _ = rustix::process::kill_process_group(self.group, *signal));
        signal_all(others, SIGNALS).await;
    }

    /// Kills all processes, and returns their names.
    pub(crate) async fn kill(&mut self) -> Vec<String> {
        signal_all(self.find().await, &[Signal::KILL]).await
    }

    pub(crate) async fn wait_for_all(&mut self) {
        let mut pause = MIN_PAUSE;
        while !self.find().await.is_empty() {
            sleep(pause).await;
            pause = MAX_PAUSE.min(pause * 2);
        }
    }

    /// Waits up to `grace` for the readers of pipes, such as the `gzip` of `tee >(gzip > f)`. Kills all other processes, and
    /// returns their names. `own_input` is the pipe that the node has given to the pod.
    pub(crate) async fn wait_for_pipe_readers(
        &mut self,
        own_input: Option<PathBuf>,
        grace: Duration,
    ) -> BTreeSet<String> {
        let (begun, mut pause, mut killed) = (Instant::now(), MIN_PAUSE, BTreeSet::new());
        let is_pipe =
            |input: &PathBuf| input.to_string_lossy().starts_with("pipe:") && Some(input) != own_input.as_ref();
        let mut readers: Vec<Process> = Vec::new();
        while begun.elapsed() < grace {
            let all = self.find().await;
            if all.is_empty() {
                return killed;
            }
            // Programs such as `sort` close their input before they write.
            let is_reader =
                |it: &Process| it.input.as_ref().is_none_or(is_pipe) || readers.iter().any(|known| known.id == it.id);
            let others;
            (readers, others) = split_with_descendants(all, is_reader);

            let (is_early, is_busy) = (begun.elapsed() < SETTLE_TIMEOUT, |it: &Process| it.stat.is_busy());
            if !(is_early && others.iter().any(is_busy)) {
                killed.extend(signal_all(others, &[Signal::KILL]).await);
            }
            sleep(pause).await;
            pause = MAX_PAUSE.min(pause * 2);
        }
        killed.extend(self.kill().await);
        killed
    }

    async fn find(&mut self) -> Vec<Process> {
        let mut copy = self.clone();
        let search = tokio::task::spawn_blocking(move || (copy.search(), copy));
        let Ok(Ok((found, copy))) = timeout(SEARCH_TIMEOUT, search).await else { return Vec::new() };
        *self = copy;
        found
    }

    /// Blocks.
    pub(crate) fn search(&mut self) -> Vec<Process> {
        let key = |process: &Process| (number(process.id), process.stat.start_ticks());
        let mut environments = EnvironmentReader::default();
        let own = job_processes::find(self.group, |process| {
            let has_marker = || pod_marker::mark_of(process.id, &mut environments).as_ref() == Some(&self.marker);
            *self.seen.entry(key(process)).or_insert_with(has_marker)
        });
        self.seen.extend(own.iter().map(|process| (key(process), true)));
        own
    }
}

/// Sends a signal to the process group of a command, and to the descendants that have left the group.
pub(crate) async fn signal_command(group: Pid, signal: Signal) {
    let sending = tokio::task::spawn_blocking(move || {
        for process in job_processes::find(group, |_| false).iter().filter(|process| !process.is_in_group(group)) {
            process.signal(&[signal]);
        }
    });
    let _ = timeout(SEARCH_TIMEOUT, sending).await;
    // An error means that the group has ended.
    let _ = rustix::process::kill_process_group(group, signal);
}

/// Returns the names of the processes.
async fn signal_all(processes: Vec<Process>, signals: &'static [Signal]) -> Vec<String> {
    let names = processes.iter().map(|process| process.stat.name().to_owned()).collect();
    let sending = tokio::task::spawn_blocking(move || processes.iter().for_each(|process| process.signal(signals)));
    let _ = timeout(SEARCH_TIMEOUT, sending).await;
    names
}
