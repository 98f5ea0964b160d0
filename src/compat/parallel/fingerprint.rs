//! `Fingerprints` hashes what defines each task, so that `--resume` takes no stale result for a new one.
//!
//! - A file counts with its size, mode and time. No content is read.
//! - A file that the command has written itself counts as it was before, until somebody changes it.
//! - In a doubt the fingerprint differs, and the task runs again. That includes a build with another hash function.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use flockwork_client::output::error::Failure;
use flockwork_workspace::input_files::{SharedInputs, TaskInputs};
use serde::{Deserialize, Serialize};

use super::input::TaskInput;
use super::task::TaskBuilder;

pub(super) fn hash_of(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// The hashes of the path and the metadata of a local file or link.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct FileState {
    pub(super) path: u64,
    /// `None` if there is nothing, or a directory.
    stamp: Option<u64>,
}

impl FileState {
    pub(super) fn absent(path: &Path) -> Self {
        Self { path: hash_of(std::path::absolute(path).as_deref().unwrap_or(path)), stamp: None }
    }

    pub(super) fn read(path: &Path) -> Self {
        let file = path.metadata().ok().filter(|found| !found.is_dir());
        let file = file.map(|file| (file.len(), file.mode(), file.mtime(), file.mtime_nsec()));
        let target = path.read_link().ok();
        let exists = file.is_some() || target.is_some();
        Self { stamp: exists.then(|| hash_of((file, target))), ..Self::absent(path) }
    }
}

/// The stamps of a file around a write. `after` is `None` if the write has not ended.
#[derive(Debug, Clone, Copy)]
struct Write {
    before: Option<u64>,
    after: Option<u64>,
}

/// The files that the commands of one joblog have written.
#[derive(Debug, Clone, Default)]
pub(super) struct OwnFiles(BTreeMap<u64, Write>);

impl OwnFiles {
    pub(super) fn begin_write(&mut self, file: FileState) {
        let before = self.original(file).stamp;
        self.0.insert(file.path, Write { before, after: None });
    }

    pub(super) fn end_write(&mut self, file: FileState) {
        match self.0.get_mut(&file.path) {
            Some(write) if file.stamp.is_some() => write.after = file.stamp,
            Some(_) | None => _ = self.0.remove(&file.path),
        }
    }

    /// Returns the state that the file would have without these writes.
    pub(super) fn original(&self, file: FileState) -> FileState {
        let Some(write) = self.0.get(&file.path) else { return file };
        // After a kill, a replaced file looks like one that the user has edited. A new file was no input.
        let is_own = if write.after.is_some() { write.after == file.stamp } else { write.before.is_none() };
        if is_own { FileState { stamp: write.before, ..file } } else { file }
    }
}

#[derive(Debug)]
pub(super) struct Fingerprints {
    own_files: OwnFiles,
    /// The part that all tasks share.
    common: u64,
}

impl Fingerprints {
    pub(super) fn new(own_files: OwnFiles) -> Self {
        Self { own_files, common: hash_of(std::env::current_dir().ok()) }
    }

    pub(super) fn add_common(&mut self, value: impl Hash) {
        self.common = hash_of((self.common, value));
    }

    /// Call this before the files are read for their upload.
    pub(super) fn add_common_files<'a>(&mut self, paths: impl IntoIterator<Item = &'a Path>) {
        self.add_common(self.of_files(paths));
    }

    pub(super) fn add_common_states(&mut self, files: impl Iterator<Item = FileState>) {
        self.add_common(sum_of(files));
    }

    fn of_files<'a>(&self, paths: impl IntoIterator<Item = &'a Path>) -> u64 {
        sum_of(paths.into_iter().map(|path| self.own_files.original(FileState::read(path))))
    }

    pub(super) fn of_task(&self, builder: &TaskBuilder, input: &TaskInput) -> Result<u64, Failure> {
        let task = builder.build(input, 1)?;
        let returns: Vec<&String> = task.returns.iter().map(|path| &path.name).collect();
        let mut transfers = Vec::new();
        for path in builder.transfers(input)? {
            let mut files = TaskInputs::beside(&SharedInputs::default());
            // The upload reports a path that cannot be listed. Of a directory, it may still send the other entries.
            let is_listed = files.add(&path.name, &path.local()).is_ok() || !path.local().is_dir();
            transfers.push((path.name, if is_listed { self.of_files(files.local_paths()) } else { rand::random() }));
        }
        Ok(hash_of((self.common, &task.command, &task.dir, &input.block, returns, transfers)))
    }
}

/// The order of the files does not matter.
fn sum_of(files: impl Iterator<Item = FileState>) -> u64 {
    files.filter(|file| file.stamp.is_some()).map(hash_of).fold(0, u64::wrapping_add)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(stamp: Option<u64>) -> FileState {
        FileState { path: 1, stamp }
    }

    #[test]
    fn replaced_file_counts_as_before_until_it_is_edited() {
        let mut own = OwnFiles::default();
        for stamp in [1, 2] {
            own.begin_write(file(Some(stamp)));
            own.end_write(file(Some(stamp + 1)));
        }
        assert_eq!(own.original(file(Some(3))).stamp, Some(1));
        assert_eq!(own.original(file(Some(4))).stamp, Some(4));
    }

    #[test]
    fn interrupted_write_hides_only_a_new_file() {
        for (before, expected) in [(None, None), (Some(1), Some(2))] {
            let mut own = OwnFiles::default();
            own.begin_write(file(before));
            assert_eq!(own.original(file(Some(2))).stamp, expected);
        }
    }
}
