//! Groups the input files of tasks that follow each other, so that small files share their requests and their array.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use flockwork_client::output::error::Failure;
use flockwork_model::file::{PIECE_BYTES, is_within};
use flockwork_workspace::input_files::{SharedInputs, TaskInputs};

use super::columns::MAX_COLUMNS;
use super::paths::FilePath;
use crate::parallel::input::TaskInput;

/// A task waits for about so many bytes of other tasks.
pub(super) const BATCH_BYTES: u64 = PIECE_BYTES as u64;

/// The most tasks of a batch. A batch with so many files is full too.
const MAX_BATCH_TASKS: usize = 256;

/// A task of a batch.
#[derive(Debug)]
pub(super) struct BatchedTask {
    pub(super) input: TaskInput,
    /// The entries that it takes. None of them lies in another one.
    pub(super) names: Vec<String>,
}

/// Tasks whose inputs are one stored directory.
#[derive(Debug)]
pub(super) struct Batch {
    pub(super) tasks: Vec<BatchedTask>,
    pub(super) files: TaskInputs,
    pub(super) bytes: u64,
    listed: BTreeSet<FilePath>,
    /// The local directory from which each top entry comes. `a/./x` and `b/./x` need two batches.
    roots: BTreeMap<String, PathBuf>,
    /// Whether the batch must have no further task.
    is_closed: bool,
}

impl Batch {
    pub(super) fn new(shared: &SharedInputs) -> Self {
        Self {
            tasks: Vec::new(),
            files: TaskInputs::beside(shared),
            bytes: 0,
            listed: BTreeSet::new(),
            roots: BTreeMap::new(),
            is_closed: false,
        }
    }

    /// Whether a task with these inputs may join.
    pub(super) fn has_room_for(&self, paths: &[FilePath]) -> bool {
        if self.tasks.is_empty() {
            return true;
        }
        let has_other_root = |path: &FilePath| self.roots.get(top_of(path)).is_some_and(|root| *root != path.root);
        if self.is_closed || paths.len() > MAX_COLUMNS || paths.iter().any(has_other_root) {
            return false;
        }
        let new: Vec<&FilePath> = paths.iter().filter(|path| !self.listed.contains(path)).collect();
        let bytes: u64 = new.iter().flat_map(|path| path.local().metadata()).map(|found| found.len()).sum();
        new.is_empty() || self.bytes + bytes <= BATCH_BYTES && self.files.file_count() < MAX_BATCH_TASKS
    }

    pub(super) fn add(&mut self, input: TaskInput, paths: &[FilePath]) -> Result<(), Failure> {
        for path in paths {
            if self.listed.insert(path.clone()) {
                self.files.add(&path.name, &path.local())?;
                self.bytes += self.files.bytes_of(&path.name);
            }
            let earlier = self.roots.insert(top_of(path).to_owned(), path.root.clone());
            self.is_closed |= earlier.is_some_and(|root| root != path.root);
        }
        let all: BTreeSet<String> = paths.iter().map(|path| path.name.clone()).collect();
        let is_outermost = |name: &&String| name.rsplit_once('/').is_none_or(|(dir, _)| !is_within(dir, &all));
        let names = all.iter().filter(is_outermost).cloned().collect();
        // A task with many inputs takes the whole directory. Blocks of `--pipe` would fill the memory.
        self.is_closed |= paths.len() > MAX_COLUMNS || input.block.is_some() || self.tasks.len() + 1 == MAX_BATCH_TASKS;
        self.tasks.push(BatchedTask { input, names });
        Ok(())
    }
}

fn top_of(path: &FilePath) -> &str {
    path.name.split_once('/').map_or(&path.name, |(top, _)| top)
}
