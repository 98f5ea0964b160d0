//! `Retention` keeps files as long as jobs refer to them.
//!
//! A file is a record that refers to a blob or to other files (see `model/file.rs`). The record has an expiry time.
//! Every node deletes it after that time, by its own clock.
//!
//! - **Postponing.** While a job exists, its owner postpones the expiry of the files to which the job refers, several
//!   times within [`Config::file_retention`](flockwork_model::config::Config::file_retention). If a file refers to other
//!   files, their expiry is postponed too.
//! - **Delayed deletion.** After a long power failure, all expiry times have passed before the owners can postpone
//!   them. So a node deletes no file in the first half of the retention after its start, or after it could not reach a
//!   majority, unless all members agree that they do not need it.
//! - **Fresh uploads** are not postponed, because each copy of a large directory would be written twice in a row.
//! - **Recent saves** are not postponed. They have their time from the save, and a postponement would be a shared use.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flockwork_model::file::FileContent;
use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::job::Job;
use flockwork_model::time::{Moment, Now, Timestamp};
use flockwork_model::wire::{MAX_KEPT_FILES, Message};

use super::Retention;
use crate::parts::base::Base;
use crate::records::Held;
use crate::sabotage::Bug;

/// How many times an owner postpones the end of a file within its retention. Single messages may be lost.
const ROUNDS_PER_RETENTION: u32 = 4;

/// How fast large directories are written again with their new time. Other records would wait behind a burst of them.
const HEAVY_BYTES_PER_SECOND: f64 = 4e6;

/// Which files this node keeps for longer, and which it may give up.
#[derive(Debug)]
pub(super) struct KeptFiles {
    /// When the files of all jobs are kept for longer again.
    next_round: Moment,
    /// Jobs that refer to files since the last round.
    new: BTreeSet<ObjectId>,
    /// The files that this node has yet to keep for longer, with the new time. The flag is true for a part of another file.
    to_keep: BTreeMap<(ObjectId, bool), Timestamp>,
    /// The entries of `to_keep` that were carried out since `recent` was last cleared. They are not repeated: each new job
    /// would otherwise write and push all its directories again.
    recent: BTreeSet<(ObjectId, bool)>,
    clear_recent_at: Moment,
    /// Until when no further file is kept, after a heavy one.
    paused_until: Option<Moment>,
    /// The hour in which expired files last became candidates of `sweep`.
    swept_hour: u32,
}

impl KeptFiles {
    /// Begins the first round soon after the start, when the node knows what it owns.
    pub(super) fn new(now: Moment, retention: Duration) -> Self {
        Self {
            next_round: now + retention / (8 * ROUNDS_PER_RETENTION),
            new: BTreeSet::new(),
            to_keep: BTreeMap::new(),
            recent: BTreeSet::new(),
            clear_recent_at: now,
            paused_until: None,
            swept_hour: 0,
        }
    }

    pub(super) fn has_work(&self) -> bool {
        !self.to_keep.is_empty() && self.paused_until.is_none()
    }

    pub(super) fn poll_timeout(&self) -> Option<Moment> {
        self.paused_until
    }
}

impl Retention {
    /// Asks the members about expired files, while this node may not delete them by itself.
    pub(super) fn sweep_expired_files(&mut self, base: &Base, now: Now) {
        let hour = base.cluster.horizon(now);
        if std::mem::replace(&mut self.kept_files.swept_hour, hour) != hour {
            for file in base.replica.records().expired(hour, usize::MAX, true) {
                self.sweep.add(now.moment, file);
            }
        }
    }

    /// Notes a job that refers to files, so that its owner soon keeps them for longer.
    pub(crate) fn note_new_files(&mut self, base: &Base, now: Now, before: Option<&Job>, record: &Job) {
        if record.is_file() || record.files().next().is_none() {
            return;
        }
        let known = before.filter(|before| before.files().next().is_some());
        if known.is_none_or(|known| files_to_keep(base, now, known) != files_to_keep(base, now, record)) {
            self.kept_files.new.insert(record.id);
        }
    }

    /// Postpones the end of the files to which this node's jobs refer: for new jobs at once, for all from time to time.
    pub(super) fn keep_needed_files(&mut self, base: &mut Base, now: Now) {
        if base.cluster.has_bug(Bug::ForgetNeededFiles) {
            return;
        }
        let retention = base.cluster.config().file_retention;
        let mut jobs = std::mem::take(&mut self.kept_files.new);
        if self.kept_files.next_round <= now.moment {
            self.kept_files.next_round = now.moment + retention / ROUNDS_PER_RETENTION;
            let needs =
                base.replica.records().iter().filter(|(_, held)| held.summary.names_files() && !held.summary.is_file());
            jobs.extend(needs.map(|(job, _)| job));
        }
        let owned = jobs.into_iter().filter(|job| base.cluster.decides_for(base.replica.records().partition_of(*job)));
        let records = owned.filter_map(|job| base.replica.records().get(job)).map(|held| held.record());
        let files = records.flat_map(|record| files_to_keep(base, now, &record)).collect();
        self.keep_files(base, now, files, base.cluster.clock().latest(now) + retention, false);
    }

    /// Tells the owners of these files to keep them. `are_parts` is true if the files are parts of other files.
    pub(super) fn keep_files(
        &mut self,
        base: &mut Base,
        now: Now,
        files: BTreeSet<ObjectId>,
        until: Timestamp,
        are_parts: bool,
    ) {
        let mut by_owner: BTreeMap<NodeId, Vec<ObjectId>> = BTreeMap::new();
        for file in files {
            if let Some(owner) = base.cluster.ring().owner(base.replica.records().partition_of(file)) {
                by_owner.entry(owner).or_default().push(file);
            }
        }
        for (owner, files) in by_owner {
            for files in files.chunks(MAX_KEPT_FILES) {
                if owner == base.cluster.id() {
                    self.handle_keep_files(base, now, files, until, are_parts);
                } else {
                    base.replica.send(
                        &base.cluster,
                        owner,
                        Message::KeepFiles { files: files.to_vec(), until, are_parts },
                    );
                }
            }
        }
    }

    /// Notes files that must be kept until a later time. Directories can be large, so this takes several steps.
    pub(crate) fn handle_keep_files(
        &mut self,
        base: &Base,
        now: Now,
        files: &[ObjectId],
        until: Timestamp,
        are_parts: bool,
    ) {
        // A sender with a wrong clock must not keep files for ever.
        let until = until.min(base.cluster.clock().latest(now) + base.cluster.config().file_retention);
        if self.kept_files.clear_recent_at <= now.moment {
            self.kept_files.recent.clear();
            self.kept_files.clear_recent_at =
                now.moment + base.cluster.config().file_retention / (4 * ROUNDS_PER_RETENTION);
        }
        let is_file = |file: &&ObjectId| base.replica.records().get(**file).is_some_and(|held| held.summary.is_file());
        for file in files.iter().filter(is_file).filter(|file| !self.kept_files.recent.contains(&(**file, are_parts))) {
            let latest = self.kept_files.to_keep.entry((*file, are_parts)).or_insert(until);
            *latest = until.max(*latest);
        }
    }

    /// Keeps one of the noted files for longer, with the files to which it refers. Returns `false` if none is left.
    ///
    /// A directory in a directory is kept, but not its files. No client needs that, and the work for deeply nested
    /// directories would have no limit.
    pub(super) fn keep_next_file(&mut self, base: &mut Base, now: Now) -> bool {
        self.kept_files.paused_until.take_if(|until| *until <= now.moment);
        if self.kept_files.paused_until.is_some() {
            return false;
        }
        let Some(((file, is_part), until)) = self.kept_files.to_keep.pop_first() else { return false };
        self.kept_files.recent.insert((file, is_part));
        base.count_work(file);
        let heavy_bytes = base.replica.records().get(file).filter(Held::is_heavy).map(|held| held.load_bytes() as f64);
        self.kept_files.paused_until =
            heavy_bytes.map(|bytes| now.moment + Duration::from_secs_f64(bytes / HEAVY_BYTES_PER_SECOND));
        let record =
            base.replica.records().get(file).filter(|held| held.summary.names_files()).map(|held| held.record());
        let is_directory = |record: &Job| matches!(record.submission.file.as_deref(), Some(FileContent::Directory(_)));
        if let Some(record) = record.filter(|record| !(is_part && is_directory(record))) {
            self.keep_files(base, now, record.files().map(|part| part.id).collect(), until, true);
        }
        if base.replica.has_file(file) && !is_fresh_upload(base, now, file, until) {
            base.replica.write(&base.cluster, now, file, |record, dot| record.keep_until(dot, until));
        }
        true
    }
}

/// Whether an upload has just given the file nearly the time `until`, and its promise still protects it from a sweep.
fn is_fresh_upload(base: &Base, now: Now, file: ObjectId, until: Timestamp) -> bool {
    let slack = base.cluster.config().file_retention / (8 * ROUNDS_PER_RETENTION);
    base.replica.records().get(file).map(|held| held.record()).is_some_and(|record| {
        record.promised_until() > Some(base.cluster.clock().latest(now))
            && record.kept_until.is_some_and(|kept| kept + slack >= until)
    })
}

/// The files of a job, without those of a recent checkpoint that the job may still replace.
fn files_to_keep(base: &Base, now: Now, record: &Job) -> Vec<ObjectId> {
    let mut files: Vec<ObjectId> = record.files().map(|file| file.id).collect();
    let is_recent = |at: Timestamp| {
        now.wall.since(at).max(at.since(now.wall)) < base.cluster.config().file_retention / ROUNDS_PER_RETENTION
    };
    if let Some(checkpoint) = record.checkpoint().filter(|it| is_recent(it.saved_at) && !record.state().is_terminal()) {
        let beside =
            record.attempts.get(&checkpoint.claim).filter(|it| it.is_live()).and_then(|it| it.checkpoint_files);
        let saved = beside
            .filter(|it| !it.is_behind)
            .and_then(|it| it.directory)
            .into_iter()
            .chain(checkpoint.stored.map(|it| it.content));
        for saved in saved {
            files.iter().position(|file| *file == saved.id).map(|at| files.remove(at));
        }
    }
    files
}
