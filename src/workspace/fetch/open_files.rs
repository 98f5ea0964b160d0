//! `OpenFiles` finds the files that other processes of this user have open.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use flockwork_io::procfs;

use super::path_state::is_plain_file;

/// For how long a look at the processes holds. A file that seems open may have been closed, so that answer ages sooner.
const MAX_AGE: Duration = Duration::from_secs(1);
const MAX_AGE_IF_OPEN: Duration = Duration::from_millis(100);

/// The end of a look at the processes, and the files that were open.
type Look = (Instant, BTreeSet<PathBuf>);

/// The latest looks at the processes: for the writers, and for the readers too.
#[derive(Debug, Default)]
pub(super) struct OpenFiles(RefCell<[Option<Look>; 2]>);

impl OpenFiles {
    pub(super) fn has_writer(&self, file: &Path) -> bool {
        is_plain_file(file) && self.has(file, false)
    }

    /// Whether a process reads or writes the file.
    pub(super) fn has_user(&self, file: &Path) -> bool {
        self.has(file, true)
    }

    fn has(&self, file: &Path, with_readers: bool) -> bool {
        let Ok(file) = fs::canonicalize(file) else { return false };
        let latest = &mut self.0.borrow_mut()[usize::from(with_readers)];
        latest.take_if(|(at, open)| at.elapsed() > if open.contains(&file) { MAX_AGE_IF_OPEN } else { MAX_AGE });
        latest.get_or_insert_with(|| look_at_processes(with_readers)).1.contains(&file)
    }
}

fn look_at_processes(with_readers: bool) -> Look {
    let own_binary = std::env::current_exe().ok();
    let mut open = BTreeSet::new();
    for (process, _) in procfs::processes().filter(|(process, _)| *process != rustix::process::getpid()) {
        // Under make, other commands read the files all the time, to send them.
        let counts_reads = with_readers && fs::read_link(format!("/proc/{process}/exe")).ok() != own_binary;
        let counts = |link: &PathBuf| counts_reads || procfs::can_write(link);
        open.extend(procfs::descriptors(process).filter(counts).filter_map(|link| fs::read_link(link).ok()));
    }
    (Instant::now(), open)
}
