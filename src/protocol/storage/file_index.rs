//! Finds the stored files to which this node's records refer, and those that an attempt has saved.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use flockwork_model::id::{Dot, ObjectId};
use flockwork_model::job::Job;
use flockwork_model::packed::Summary;

#[derive(Debug, Default, PartialEq)]
pub(crate) struct FileIndex {
    /// The number of references to each file, and to each job whose files are awaited.
    references: BTreeMap<ObjectId, u32>,
    saved: BTreeSet<(Dot, ObjectId)>,
    removed_jobs: BTreeSet<ObjectId>,
}

/// The files that a record needs, and the jobs whose files it needs. A task 0 stands for all tasks of its array.
pub(crate) fn needs_of(record: &Job) -> impl Iterator<Item = ObjectId> + '_ {
    let jobs = record.spec().sources().filter(|_| !record.state().is_terminal());
    record.files().map(|file| file.id).chain(jobs.flat_map(|job| [job, job.of_task(0)]))
}

/// Returns one id for all tasks of the array to which `task` belongs.
pub(crate) fn first_task(task: ObjectId) -> ObjectId {
    ObjectId(task.0 - u128::from(task.task_number()))
}

impl FileIndex {
    pub(super) fn concerns(summary: Summary) -> bool {
        summary.is_file() || summary.names_files() || summary.is_dependent() && !summary.state.is_terminal()
    }

    pub(super) fn insert(&mut self, record: &Job) {
        self.removed_jobs.extend(record.is_removed().then_some(record.id));
        needs_of(record).for_each(|id| *self.references.entry(id).or_default() += 1);
        self.saved.extend(record.saves().map(|save| (save.series.0, record.id)));
    }

    pub(super) fn remove(&mut self, record: &Job) {
        self.removed_jobs.remove(&record.id);
        for id in needs_of(record) {
            if let Entry::Occupied(mut count) = self.references.entry(id) {
                *count.get_mut() -= 1;
                if *count.get() == 0 {
                    count.remove();
                }
            }
        }
        record.saves().for_each(|save| _ = self.saved.remove(&(save.series.0, record.id)));
    }

    pub(crate) fn removed_jobs(&self) -> &BTreeSet<ObjectId> {
        &self.removed_jobs
    }

    pub(crate) fn refers_to(&self, id: ObjectId) -> bool {
        self.references.contains_key(&id)
    }

    pub(crate) fn saved_by(&self, claim: Dot) -> Vec<ObjectId> {
        self.saved.range((claim, ObjectId(0))..=(claim, ObjectId(u128::MAX))).map(|(_, file)| *file).collect()
    }
}
