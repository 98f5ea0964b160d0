//! Tells whether a process that a job has left behind can still write into the job's directory.
//!
//! A daemon can leave its process group and drop its marker. But once the directory has a new path, the daemon reaches it only
//! through its working directory, an open file, a memory map or a mount, and `/proc` shows all of these.

use std::collections::HashSet;
use std::path::PathBuf;
use std::time::Duration;
use std::{fs, io};

use rustix::process::{Pid, geteuid, getpid};

use flockwork_io::procfs::{self, ListedProcess, Status};

/// How often the processes are listed at most. A process can fork and exit between a list and the look at it.
const MAX_ROUNDS: usize = 16;

/// The pause before another look at a process that could not be read, because it may just start or end.
const PAUSE: Duration = Duration::from_millis(1);

/// Whether a process may use the directory with this unique `name`. The `cleared` ones are older than the job. Blocks.
pub(crate) fn may_be_in_use(name: &str, mut cleared: HashSet<ListedProcess>) -> bool {
    if procfs::read(getpid(), "mountinfo").is_none_or(|mounts| mounts.contains(name)) {
        return true;
    }
    for _ in 0..MAX_ROUNDS {
        let unknown: Vec<ListedProcess> = procfs::processes().filter(|process| !cleared.contains(process)).collect();
        if unknown.is_empty() {
            return false;
        }
        let expected = cleared.len() + unknown.len();
        for process in unknown {
            match uses(process.0, name) {
                Some(true) => return true,
                Some(false) => _ = cleared.insert(process),
                None => {}
            }
        }
        if cleared.len() < expected {
            std::thread::sleep(PAUSE);
        }
    }
    true
}

/// Returns `None` if the process cannot be read.
fn uses(process: Pid, name: &str) -> Option<bool> {
    let Some(status) = Status::of(process) else { return Some(false) };
    // Only root can start a process of another user. Such a process could also delay a read of its memory maps for ever.
    let is_foreign = status.real_user().is_some_and(|user| user != 0 && user != geteuid().as_raw());
    let look = || {
        let leads_there = |link: PathBuf| fs::read_link(link).map(|path| path.to_string_lossy().contains(name));
        let mentions = |file| procfs::read(process, file).is_some_and(|text| text.contains(name));
        io::Result::Ok(
            leads_there(format!("/proc/{process}/cwd").into())?
                || procfs::descriptors(process).any(|link| leads_there(link).unwrap_or(false))
                || !is_foreign && (mentions("maps") || mentions("mountinfo")),
        )
    };
    // A thread of the kernel has no memory, and so counts as ending too.
    let has_ended = || status.is_ending() && procfs::threads_of(process).count() <= 1;
    look().ok().or_else(|| (is_foreign || has_ended()).then_some(false))
}
