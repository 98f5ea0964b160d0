//! Finds out which files the processes of a job have open for writing, and holds these processes still.
//!
//! Both use `/proc` and signals, so they work on every file system, without root and without a control group.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, test_kill_process};
use tokio::sync::{Mutex, OwnedMutexGuard, OwnedRwLockReadGuard};
use tokio::time::sleep;

use crate::launch::account::Rights;
use crate::reaping::pod_processes::PodProcesses;
use flockwork_io::databases::is_sqlite;
use flockwork_io::index::Entry;
use flockwork_io::job_processes::{Process, number};
use flockwork_io::procfs::{self, Stat, Status};

/// How long a process may take to stop. It first finishes the write that it has begun.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// The inode and the name of a file. Devices and paths differ between a container, a memory map and the node.
pub(super) type FileKey = (u64, String);

pub(super) fn key_of(path: &str, inode: u64) -> FileKey {
    (inode, path.rsplit('/').next().unwrap_or(path).to_owned())
}

/// How a file is open. If it is open several times, the least favourable way counts.
#[derive(Debug, Clone, Copy)]
pub(super) struct Writer {
    pub(super) appends: bool,
    /// A write through a memory map may change no time stamp.
    pub(super) is_mapped: bool,
    pub(super) survives_sigterm: bool,
    pub(super) size: u64,
}

/// The files that a job has open for writing. SQLite's are left out, because a database is whole together with its journal.
#[derive(Debug, Clone, Default)]
pub(super) struct Writers {
    pub(super) files: BTreeMap<FileKey, Writer>,
    /// Whether the node may not look into some process, as into those of root in a container.
    pub(super) is_incomplete: bool,
    pub(super) has_victim_of_sigterm: bool,
}

impl Writers {
    /// Blocks.
    pub(super) fn find(processes: &mut PodProcesses, rights: Option<&Rights>) -> Self {
        let all = processes.search();
        let mut writers = Self { is_incomplete: all.is_empty(), ..Self::default() };
        for process in all {
            let mut added = writers.add_process(process.id);
            // Within a container, root may not look into the processes of other users.
            if let Some(rights) = rights.filter(|_| added.is_err()) {
                added = rights.look_up(|| writers.add_process(process.id)).and_then(|added| added);
            }
            writers.is_incomplete |= added.is_err_and(|error| error.kind() == ErrorKind::PermissionDenied);
        }
        writers
    }

    pub(super) fn of(&self, path: &str, entry: &Entry) -> Option<Writer> {
        self.files.get(&key_of(path, entry.inode())).copied()
    }

    fn add_process(&mut self, process: Pid) -> io::Result<()> {
        let maps = fs::read(format!("/proc/{process}/maps"))?;
        let survives_sigterm = Status::of(process).is_some_and(|status| status.survives(Signal::TERM));
        self.has_victim_of_sigterm |= !survives_sigterm;
        for line in String::from_utf8_lossy(&maps).lines() {
            if let [_, "rw-s" | "rwxs", _, _, inode, path] = line.splitn(6, ' ').collect::<Vec<_>>()[..] {
                let writer = Writer { appends: false, is_mapped: true, survives_sigterm, size: 0 };
                self.add(key_of(path, inode.parse().unwrap_or_default()), writer);
            }
        }
        for link in procfs::descriptors(process).filter(|link| procfs::can_write(link)) {
            let (Ok(path), Ok(found)) = (fs::read_link(&link), link.metadata()) else { continue };
            if found.is_file() && !File::open(&link).is_ok_and(is_sqlite) {
                let writer = Writer { appends: appends(&link), is_mapped: false, survives_sigterm, size: found.len() };
                self.add(key_of(&path.to_string_lossy(), found.ino()), writer);
            }
        }
        Ok(())
    }

    fn add(&mut self, key: FileKey, writer: Writer) {
        if key.1.ends_with("-wal") || key.1.ends_with("-journal") {
            return;
        }
        let known = self.files.entry(key).or_insert(writer);
        known.appends &= writer.appends;
        known.is_mapped |= writer.is_mapped;
        known.survives_sigterm &= writer.survives_sigterm;
    }
}

fn appends(descriptor: &Path) -> bool {
    let info = fs::read_to_string(descriptor.to_string_lossy().replace("/fd/", "/fdinfo/")).unwrap_or_default();
    let flags = info.lines().find_map(|line| i32::from_str_radix(line.strip_prefix("flags:")?.trim(), 8).ok());
    flags.is_some_and(|flags| flags & libc::O_APPEND != 0)
}

/// The processes of a job rest until this value is dropped.
///
/// A shell with job control takes a stopped child for ended. So parents stop before their children, and continue after them.
///
/// No order hides the stop from a process that [awaits SIGCHLD](awaits_children), such as `script`, which then stops itself. It
/// goes last and continues first. Otherwise the pending SIGCHLD of the stop could swallow that of its child's exit.
#[derive(Debug)]
pub(super) struct Pause {
    stopped: Vec<Process>,
    /// Whether all processes rest.
    pub(super) is_complete: bool,
    /// The next binary of a restarted node would not continue the processes.
    _delays_restart: OwnedRwLockReadGuard<()>,
    /// Keeps the [`continue_parents`] of an earlier pause from ending this one.
    turn: OwnedMutexGuard<()>,
}

impl Pause {
    /// Blocks.
    pub(super) fn begin(
        processes: &mut PodProcesses,
        gate: OwnedRwLockReadGuard<()>,
        turn: OwnedMutexGuard<()>,
    ) -> Self {
        let mut pause = Self { stopped: Vec::new(), is_complete: false, _delays_restart: gate, turn };
        let deadline = Instant::now() + STOP_TIMEOUT;
        // A process may start another one before it stops, so the search is repeated.
        while Instant::now() < deadline {
            let mut running = processes.search();
            let has_any = !running.is_empty();
            // A process that its user has stopped stays so.
            running.retain(|process| !rests(process.id));
            if running.is_empty() {
                pause.is_complete = has_any;
                break;
            }
            let last = running.extract_if(.., |process| awaits_children(process)).collect();
            let have_stopped = pause.stop(running, deadline);
            // Even after a failure, the last ones must be among those to continue.
            if !pause.stop(last, deadline) || !have_stopped {
                break;
            }
        }
        pause
    }

    /// Returns whether all of them have stopped.
    fn stop(&mut self, mut running: Vec<Process>, deadline: Instant) -> bool {
        while !running.is_empty() {
            let ids: BTreeSet<_> = running.iter().map(|process| Some(number(process.id))).collect();
            let first = self.stopped.len();
            self.stopped.extend(running.extract_if(.., |process| !ids.contains(&process.stat.parent())));
            let parents = &self.stopped[first..];
            for process in parents {
                process.signal(&[Signal::STOP]);
            }
            while let Some(late) = parents.iter().find(|process| !rests(process.id)) {
                if Instant::now() > deadline || test_kill_process(late.id) == Err(rustix::io::Errno::PERM) {
                    return false;
                }
                std::thread::sleep(Duration::from_millis(1));
            }
            if parents.is_empty() {
                return false;
            }
        }
        true
    }
}

impl Drop for Pause {
    fn drop(&mut self) {
        for process in self.stopped.iter().rev() {
            process.signal(&[Signal::CONT]);
        }
        let parents = self.stopped.extract_if(.., |process| awaits_children(process)).collect();
        tokio::spawn(continue_parents(parents, Arc::clone(OwnedMutexGuard::mutex(&self.turn))));
    }
}

fn awaits_children(process: &Process) -> bool {
    Status::of(process.id).is_some_and(|status| status.awaits(Signal::CHILD))
}

/// Continues the parents that answer the stop of their child only after the pause, as on a busy machine.
async fn continue_parents(parents: Vec<Process>, turn: Arc<Mutex<()>>) {
    // The waits double, and take 8 seconds together.
    for step in 0..13 {
        sleep(Duration::from_millis(1 << step)).await;
        let _turn = turn.lock().await;
        for parent in parents.iter().filter(|parent| rests(parent.id)) {
            parent.signal(&[Signal::CONT]);
        }
    }
}

fn rests(process: Pid) -> bool {
    procfs::threads_of(process).filter_map(Stat::of).all(|thread| thread.is_stopped() || thread.has_ended())
}
