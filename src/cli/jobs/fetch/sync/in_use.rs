//! Finds the local files that must not be replaced although their content is as it was sent.
//!
//! - A program that has a file open for writing would go on writing to the old one, which has no name any more.
//! - A database and its journal fit only each other. SQLite applies a foreign journal, and so destroys the database.

use std::collections::BTreeSet;
use std::fs;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use flockwork_io::procfs;
use parking_lot::Mutex;

/// The endings of the journals of SQLite and DuckDB.
const JOURNAL_ENDINGS: [&str; 3] = ["-wal", "-journal", ".wal"];

/// For how long a look at the processes holds. A file that seems open may have been closed, so that answer ages sooner.
const MAX_AGE: Duration = Duration::from_secs(1);
const MAX_AGE_IF_OPEN: Duration = Duration::from_millis(100);

/// The mode of an entry in `/proc/PID/fd` has this bit if the descriptor can write.
const WRITES: u32 = 0o200;

/// The files that other processes of this user have open for writing.
#[derive(Debug, Default)]
pub(super) struct OpenFiles(Mutex<Option<(Instant, BTreeSet<PathBuf>)>>);

impl OpenFiles {
    pub(super) fn has(&self, file: &Path) -> bool {
        let Ok(file) = fs::canonicalize(file) else { return false };
        let mut latest = self.0.lock();
        latest.take_if(|(at, open)| at.elapsed() > if open.contains(&file) { MAX_AGE_IF_OPEN } else { MAX_AGE });
        let look = || {
            let open = files_open_for_writing();
            (Instant::now(), open)
        };
        latest.get_or_insert_with(look).1.contains(&file)
    }
}

fn files_open_for_writing() -> BTreeSet<PathBuf> {
    let others = procfs::processes().filter(|(process, _)| *process != rustix::process::getpid());
    let descriptors = others.flat_map(|(process, _)| procfs::descriptors(process));
    let writing = descriptors.filter(|link| link.symlink_metadata().is_ok_and(|link| link.mode() & WRITES != 0));
    writing.filter_map(|link| fs::read_link(link).ok()).collect()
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
