//! `Arrival` passes the changes of one job with `--sync` to the [`writer`], and notes in the ledger what later commands need.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use flockwork_client::output::error::Failure;
use flockwork_model::spec::Spec;

use super::copying::Copier;
use super::file_list::{FileList, JobChange};
use super::observer::Observer;
use super::path_state::{PathState, parents_of};
use super::report::Arrived;
use super::root::Root;
use super::{journals, writer};
use crate::input_files::{Fact, entries_of};

/// File systems take their times from a clock that can be so far behind. The next local write must still be newer.
const CLOCK_TICK: Duration = Duration::from_millis(10);

pub(super) struct Arrival<'a> {
    observer: Observer<'a>,
    list: &'a FileList<'a>,
}

impl<'a> Arrival<'a> {
    pub(super) fn new(root: &'a Root, spec: &'a Spec, list: &'a FileList<'a>) -> Self {
        let listed_at = root.sent_at(list.source.project_in(spec));
        // With the time of the listing, a source that was edited here meanwhile is newer than the job's product.
        let sent_at = listed_at.unwrap_or(SystemTime::now() - CLOCK_TICK - offset_of(list.newest_rank()));
        let observer =
            Observer { sent_at, is_sender: listed_at.is_some(), ..Observer::new(root, spec, &list.source.short_id) };
        Self { observer, list }
    }

    /// Notes the files that the next submit of this command with `--cache` need not count as input.
    pub(super) fn note_outputs(&self) {
        let Self { observer: Observer { root, spec, sent_at, .. }, list } = self;
        let Some(producer) = self.observer.producer(list.source) else { return };
        let is_array = spec.array.is_some();
        // Nothing of a failed job can be reused, and its next run may continue from these files.
        if !is_array && !list.source.has_succeeded {
            return;
        }
        let entries = entries_of(&list.tree);
        let command = spec.command.as_slice();
        if !is_array {
            let created = entries.keys().filter(|path| list.sent(path).is_none());
            root.ledger.add(created.map(|path| Fact::CreatedBy { command, path }));
        }
        // A sweep overwrites the results of its predecessors, which may have had other options. Any other file that a
        // job has changed is state, such as a counter.
        let is_output = |path: &str| {
            let origin = if is_array { Fact::CameFromJob(path) } else { Fact::CreatedBy { command, path } };
            list.sent(path).is_none() || root.ledger.has(&origin)
        };
        let outputs = entries.iter().filter(|(path, _)| is_output(path));
        root.ledger.set_time(outputs.map(|(path, (content, _))| Fact::Output { producer, path, content }), *sent_at);
    }

    /// Call this first for the entries that are `in_the_way` of the files, and for the others when all are in their places.
    pub(super) fn delete(&self, in_the_way: bool, arrived: &mut Arrived) -> Result<(), Failure> {
        let Self { observer, list } = self;
        // A file may be missing from a part of a result although the job has kept it, or has moved it.
        let is_whole = observer.root.takes_all && list.source.has_succeeded && !list.source.is_incomplete;
        if is_whole && observer.is_sender { writer::delete(observer, list, in_the_way, arrived) } else { Ok(()) }
    }

    pub(super) async fn write(&mut self, copier: Copier<'_>) -> Result<Arrived, Failure> {
        let list = self.list;
        self.note_paths();
        self.observer.misfits = journals::misfits(&self.observer, list);
        let time_of = |name| self.observer.sent_at + offset_of(list.ranks.get(name).copied().unwrap_or_default());
        let mut changes: Vec<JobChange> =
            list.changes().map(|change| JobChange { modified: Some(time_of(change.name)), ..change }).collect();
        // The job wrote its files in this order. Within one tick of the clock, a marker is the smaller file.
        changes.sort_by_key(|change| (change.file.is_none(), change.modified, Reverse(change.bytes())));
        let arrived = writer::write(&self.observer, copier, &changes, list.tree.attributes.directories.clone()).await?;
        if !list.source.has_succeeded || !arrived.has_gap {
            self.observer.root.ledger.add([list.source.return_fact()]);
        }
        Ok(arrived)
    }

    /// Comes before the first write, because another command may list the directory at any time.
    fn note_paths(&self) {
        let Self { observer, list } = self;
        let Root { ledger, .. } = observer.root;
        let paths: BTreeSet<&str> = list.tree.paths().flat_map(|path| parents_of(path).chain([path])).collect();
        ledger.add(paths.into_iter().filter(|path| !observer.root.join(path).exists()).map(Fact::CameFromJob));
        if !list.source.has_succeeded {
            let changed = list.tree.files.iter().filter(|(path, _)| list.sent(path) != list.left(path));
            ledger.add(changed.map(|(path, file)| observer.unfinished(list.source, path, file.id)));
        } else if observer.is_sender {
            let rewritten = list.tree.paths().filter(|path| list.sent(path).is_some());
            ledger.add(rewritten.map(|path| Fact::Rewritten { listing: observer.sent_at, path }));
        }
    }

    /// Hides the deleted entries that have stayed here from the later commands of make.
    pub(super) fn hide_from_make(&self) {
        let Self { observer: Observer { root, .. }, list } = self;
        let Some(deletions) = root.deletions() else { return };
        list.originals.directories.iter().filter(|name| !list.is_in_the_way(name)).for_each(|name| deletions.add(name));
        for name in list.deleted_files() {
            if PathState::at(&root.join(name)).is_ok_and(|local| local == list.sent(name)) {
                deletions.add(name);
            }
        }
    }
}

/// Each rank adds a microsecond to the time of a file.
fn offset_of(rank: i64) -> Duration {
    Duration::from_micros(rank.unsigned_abs())
}
