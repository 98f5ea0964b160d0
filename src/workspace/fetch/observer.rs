//! `Observer` looks at a local directory and its ledger, to answer the questions of [`plan`] about the files of one job.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use flockwork_model::id::ObjectId;
use flockwork_model::job::CacheKey;
use flockwork_model::spec::Spec;
use flockwork_model::stored::local_names::is_local_directory;

use super::file_list::JobChange;
use super::path_state::{PathState, has_content, parents_of};
use super::plan::{Action, Case, Sign, plan};
use super::report::Cause;
use super::root::Root;
use super::{Source, project_of};
use crate::input_files::{Fact, producer_of};

pub(super) struct Observer<'a> {
    pub(super) root: &'a Root,
    pub(super) spec: &'a Spec,
    /// The id that becomes part of a name in a conflict.
    pub(super) short_id: &'a str,
    /// When the job was sent. With `--sync`, its files get this time, and all tasks of a submit have the same.
    pub(super) sent_at: SystemTime,
    /// Whether the root has sent the job.
    pub(super) is_sender: bool,
    /// The databases and journals that would not fit their local partners.
    pub(super) misfits: BTreeSet<&'a str>,
}

impl<'a> Observer<'a> {
    pub(super) fn new(root: &'a Root, spec: &'a Spec, short_id: &'a str) -> Self {
        Self { root, spec, short_id, sent_at: UNIX_EPOCH, is_sender: false, misfits: BTreeSet::new() }
    }

    pub(super) fn plan(&self, change: &JobChange<'_>) -> io::Result<Action> {
        self.plan_for(change, Some(change.left.clone()))
    }

    /// With `None` for `left`, plans the deletion of the file or link that the job got.
    pub(super) fn plan_for(&self, change: &JobChange<'_>, left: Option<PathState>) -> io::Result<Action> {
        let here = &|| PathState::at(&self.root.join(&change.path));
        let is = &|sign| self.sees(sign, change);
        plan(&Case { sent: change.list.sent(change.name), here, left, is }, self.root.policy)
    }

    pub(super) fn sees(&self, sign: Sign, change: &JobChange<'_>) -> bool {
        let Self { root, spec, sent_at: listing, .. } = *self;
        let Root { ledger, open_files, .. } = root;
        let list = change.list;
        let path = change.path.as_str();
        let local = &root.join(path);
        match sign {
            Sign::Sender => self.is_sender,
            Sign::Blocked => root.obstacle_above(path).is_some(),
            Sign::InForeignData => self.foreign_data(path).is_some(),
            Sign::InCache => {
                !spec.files_out.is_empty()
                    && parents_of(path).any(|dir| is_local_directory(&root.join(dir), Path::exists))
            }
            Sign::Newer => local
                .symlink_metadata()
                .is_ok_and(|found| found.is_file() && found.modified().is_ok_and(|time| time > listing)),
            Sign::LinkToSent => {
                local.is_symlink() && list.originals.files.get(path).is_some_and(|sent| has_content(local, *sent))
            }
            Sign::OpenForWriting => open_files.has_writer(local),
            Sign::Open => !local.is_symlink() && open_files.has_user(local),
            Sign::Misfit => self.misfits.contains(path),
            Sign::DeletedUnderMake => {
                // Only the deletion of the same kind of entry counts, because a rename cannot change the kind.
                root.deletions().is_some_and(|deletions| deletions.contains(path))
                    && (change.left == PathState::Directory) == (local.is_dir() && !local.is_symlink())
            }
            Sign::Trashed => ledger.has(&Fact::Trashed { listing, path }),
            Sign::Rewritten => ledger.has(&Fact::Rewritten { listing, path }),
            Sign::DeletionDone => ledger.has(&Fact::DeletionDone { job: list.source.id, path }),
            Sign::InTheWay => list.is_in_the_way(path),
            Sign::Unfinished(content) => ledger.has(&self.unfinished(list.source, path, content)),
            Sign::OldOutput(content) => self.producer(list.source).is_some_and(|producer| {
                let returned = ledger.time_of(&Fact::Output { producer, path, content: &content.to_string() });
                returned.is_some_and(|time| time < listing)
            }),
            Sign::Input(content) => spec.files_in.get(path).is_some_and(|input| input.id == content),
            Sign::Fetched(content) => ledger.has(&root.fetched(path, content)),
        }
    }

    /// Explains why the job's version went beside its place.
    pub(super) fn cause_of_conflict(&self, change: &JobChange<'_>) -> Cause {
        let JobChange { list, path, .. } = change;
        let above = self.root.obstacle_above(path);
        let taken = above.unwrap_or(path);
        let was_file = list.sent(taken).is_some() && list.left(taken).is_none();
        let was_directory = self.root.join(path).is_dir() && list.originals.directories.contains(path);
        match above {
            _ if !self.root.is_synced() => Cause::Edited,
            Some(link) if self.root.join(link).is_symlink() => Cause::BehindLink(link.to_owned()),
            _ if self.sees(Sign::InForeignData, change) => Cause::ForeignData,
            _ if was_directory || was_file => Cause::OtherKind,
            _ if self.sees(Sign::OpenForWriting, change) => Cause::Open,
            _ if self.sees(Sign::Misfit, change) => Cause::Journal,
            _ if list.sent(path).is_some() => Cause::Edited,
            _ => Cause::Unsent,
        }
    }

    /// The path of `--data` in which `path` lies, if that data has come from outside of the root.
    pub(super) fn foreign_data(&self, path: &str) -> Option<&'a str> {
        let mut all = self.spec.data.iter().map(|data| data.trim_end_matches('/'));
        all.find(|data| {
            self.is_sender && Path::new(path).starts_with(data) && self.root.join(data).symlink_metadata().is_err()
        })
    }

    /// For a job with `cache` that the root has sent: the producer of its outputs.
    pub(super) fn producer(&self, source: &Source) -> Option<CacheKey> {
        let project = source.project_in(self.spec)?;
        (self.spec.cache && self.is_sender).then(|| producer_of(self.spec, project))
    }

    pub(super) fn unfinished<'b>(&'b self, source: &'b Source, path: &'b str, content: ObjectId) -> Fact<'b> {
        let Spec { command, env, .. } = self.spec;
        Fact::Unfinished { project: project_of(self.spec), command, env, task: &source.directory, path, content }
    }
}
