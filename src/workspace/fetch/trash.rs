//! `Trash` keeps the local files that jobs with `--sync` have deleted, in `.flockwork-trash/JOB/PATH`, for a week.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use flockwork_client::output::render::note;

use super::destination::Destination;
use super::listed_set;
use crate::input_files::temporary_names::TRASH;

const KEEP_TIME: Duration = Duration::from_hours(7 * 24);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Reason {
    Deleted,
    /// The file is the old version of a result.
    Replaced,
}

/// The trash of one directory. When it is dropped, it names all that this command has moved.
#[derive(Debug)]
pub(super) struct Trash {
    root: PathBuf,
    moved: RefCell<BTreeMap<Reason, BTreeSet<String>>>,
}

impl Trash {
    pub(super) fn of(root: &Path) -> Self {
        Self { root: root.to_owned(), moved: RefCell::default() }
    }

    pub(super) fn delete_old_entries(&self) {
        let dir = self.root.join(TRASH);
        if dir.is_symlink() {
            return;
        }
        let is_old = |time: SystemTime| time.elapsed().is_ok_and(|age| age > KEEP_TIME);
        for job in dir.read_dir().into_iter().flatten().flatten() {
            if job.metadata().is_ok_and(|found| found.is_dir() && found.modified().is_ok_and(is_old)) {
                // After an error, the next command tries again.
                let _ = fs::remove_dir_all(job.path());
            }
        }
    }

    /// Moves the entry `path` into the directory for the job with this short id.
    pub(super) fn take(&self, job: &str, path: &str, reason: Reason) -> io::Result<()> {
        // The file may come from a directory that only its owner can enter.
        let of_job = format!("{TRASH}/{job}");
        let destination = Destination::open(&self.root, BTreeMap::from([(of_job.clone(), 0o700)]))?;
        let rules = format!("{TRASH}/.gitignore");
        if !self.root.join(&rules).exists() {
            let (mut file, partial) = destination.file(&rules, 0o644)?;
            file.write_all(b"*\n")?;
            partial.complete(&rules, None)?;
        }
        destination.rename(path, &format!("{of_job}/{path}"))?;
        self.moved.borrow_mut().entry(reason).or_default().insert(path.to_owned());
        destination.touch(&of_job, SystemTime::now(), None)
    }
}

impl Drop for Trash {
    fn drop(&mut self) {
        let dir = self.root.strip_prefix(".").unwrap_or(&self.root).join(TRASH);
        for (reason, moved) in self.moved.take() {
            let (verb, kept) = match reason {
                Reason::Deleted => ("deleted", "files"),
                Reason::Replaced => ("replaced", "old versions"),
            };
            let paths = listed_set(&moved).unwrap_or_default();
            note(&format!("{verb} {paths}; {} keeps the {kept} for a week", dir.display()));
        }
    }
}
