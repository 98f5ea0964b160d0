//! Finds the local files that must not be replaced although their content is as it was sent.
//!
//! - A program that has a file open for writing would go on writing to the old one, which has no name any more.
//! - A database and its journal fit only each other. SQLite applies a foreign journal, and so destroys the database.

use std::collections::BTreeSet;
use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use flockwork_io::databases::JOURNAL_ENDINGS;
use flockwork_io::procfs;
use parking_lot::Mutex;

/// For how long a look at the processes holds. A file that seems open may have been closed, so that answer ages sooner.
const MAX_AGE: Duration = Duration::from_secs(1);
const MAX_AGE_IF_OPEN: Duration = Duration::from_millis(100);

/// The files that other processes of this user have open for writing.
#[derive(Debug, Default)]
pub(super) struct OpenFiles {
    /// Whether the files that they only read count too.
    with_readers: bool,
    latest: Mutex<Option<(Instant, BTreeSet<PathBuf>)>>,
}

impl OpenFiles {
    pub(super) fn with_readers() -> Self {
        Self { with_readers: true, ..Self::default() }
    }

    pub(super) fn has(&self, file: &Path) -> bool {
        let Ok(file) = fs::canonicalize(file) else { return false };
        let mut latest = self.latest.lock();
        latest.take_if(|(at, open)| at.elapsed() > if open.contains(&file) { MAX_AGE_IF_OPEN } else { MAX_AGE });
        let look = || {
            let open = open_files(self.with_readers);
            (Instant::now(), open)
        };
        latest.get_or_insert_with(look).1.contains(&file)
    }
}

fn open_files(with_readers: bool) -> BTreeSet<PathBuf> {
    let own_binary = std::env::current_exe().ok();
    let mut open = BTreeSet::new();
    for (process, _) in procfs::processes().filter(|(process, _)| *process != rustix::process::getpid()) {
        // Under make, other commands read the files all the time, to send them.
        let counts_reads = with_readers && fs::read_link(format!("/proc/{process}/exe")).ok() != own_binary;
        let counts = |link: &PathBuf| counts_reads || procfs::can_write(link);
        open.extend(procfs::descriptors(process).filter(counts).filter_map(|link| fs::read_link(link).ok()));
    }
    open
}

/// The databases and journals that belong together with `name`, if they exist.
pub(super) fn partners_of(name: &str) -> Vec<String> {
    match JOURNAL_ENDINGS.iter().find_map(|ending| name.strip_suffix(ending)) {
        Some(database) => vec![database.to_owned()],
        None => JOURNAL_ENDINGS.iter().map(|ending| format!("{name}{ending}")).collect(),
    }
}

/// Whether a journal is empty, or its header is zeroed. SQLite leaves it so after a commit, and then ignores it.
pub(super) fn is_void(journal: &Path) -> bool {
    let mut header = Vec::new();
    fs::File::open(journal).and_then(|file| file.take(8).read_to_end(&mut header)).is_ok()
        && header.iter().all(|byte| *byte == 0)
}
