//! Carries out the actions of [`plan`](super::plan) in a local directory, for `--sync`, `fetch` and `--return`.
//!
//! - A download can take long, and the user may edit meanwhile. So the plan that counts is made just before the rename.
//! - A conflict or a refused name does not stop the other files.
//!
//! A command with `--sync` stands in for a local one, also under make, so it promises more:
//!
//! - The plan and the rename happen under a lock of the directory, because other commands may write there too.
//! - Files take their names in the order of the changes, so a marker such as `step.done` never comes before its data.
//! - The files after a missing one get an old time, so that make repeats their step.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use flockwork_client::output::error::Failure;
use flockwork_io::file_version::{FileVersion, Stamp};
use flockwork_model::file::{MODE_BITS, usual_mode};
use flockwork_model::spec::Driver;
use futures_util::{StreamExt, TryStreamExt};

use super::copying::{Copier, Wanted, groups_of};
use super::destination::{Destination, Partial};
use super::file_list::{FileList, JobChange};
use super::journals;
use super::observer::Observer;
use super::path_state::{PathState, has_content, version_at};
use super::plan::Action;
use super::report::Arrived;
use super::root::Root;
use super::trash::Reason;
use super::{MAX_PARALLEL_READS, cannot_write};
use crate::input_files::{Fact, PROJECT};

/// The time of the files that follow a missing one: 2 January 1980, which FAT and zip can still store.
const OLD_TIME: Duration = Duration::from_secs(315_619_200);

/// What happens to a change when its turn has come.
pub(super) enum Step<'a> {
    /// It gets its name: a whole file, or else a link or directory.
    Place(Option<Partial<'a>>),
    /// The file is here already, with this stamp.
    Touch(String, Option<Stamp>),
    /// The file is here already, and has got its time.
    Report,
    Skip,
    Refuse(io::Error),
}

struct Writer<'a> {
    root: &'a Root,
    observer: &'a Observer<'a>,
    destination: &'a Destination<'a>,
    arrived: Arrived,
}

/// Writes the changes. `modes` has the modes for new directories, by their local paths.
pub(super) async fn write(
    observer: &Observer<'_>,
    copier: Copier<'_>,
    changes: &[JobChange<'_>],
    modes: BTreeMap<String, u32>,
) -> Result<Arrived, Failure> {
    let root = observer.root;
    let failed = |error| cannot_write(&root.path, &error);
    let destination = &Destination::open(&root.path, modes).map_err(failed)?;
    let mut writer = Writer { root, observer, destination, arrived: Arrived::default() };
    // A change has no step while its download is under way.
    let mut steps = Vec::new();
    let mut wanted = Vec::new();
    for (turn, change) in changes.iter().enumerate() {
        let Some(file) = change.file else {
            steps.push(Some(Step::Place(None)));
            continue;
        };
        let step = match writer.foresee(change) {
            Ok((Action::Write, path)) => {
                wanted.push(Wanted { turn, change, file, place: change.list.places.get(&file.id).copied(), path });
                steps.push(None);
                continue;
            }
            Ok((Action::Touch, path)) => Step::Touch(path.clone(), writer.stamp_at(&path)),
            Ok(_) => Step::Skip,
            Err(error) => Step::Refuse(error),
        };
        copier.bar.inc(file.size);
        steps.push(Some(step));
    }
    let downloads = groups_of(&mut wanted).map(|group| copier.copy_available(group, destination, root.policy));
    let mut downloads = downloads.buffer_unordered(MAX_PARALLEL_READS);
    // With `--sync`, a whole file waits until all changes before it have had their turns.
    let mut next = 0;
    while let Some(whole) = downloads.try_next().await? {
        for (turn, step) in whole {
            if root.is_synced() {
                steps[turn] = Some(step);
            } else {
                writer.take_turn(&changes[turn], step)?;
            }
        }
        while root.is_synced()
            && let Some(step) = steps.get_mut(next).and_then(Option::take)
        {
            writer.take_turn(&changes[next], step)?;
            next += 1;
        }
    }
    for (change, step) in changes.iter().zip(steps).skip(next) {
        match step {
            Some(step) => writer.take_turn(change, step)?,
            // The file is lost. Without `--sync`, it may have had its turn instead, but then a gap has no effect.
            None => writer.arrived.has_gap = true,
        }
    }
    destination.complete().map_err(failed)?;
    Ok(writer.arrived)
}

impl Writer<'_> {
    /// Plans before the download, because `--sync` may not need a file, or may need it in another directory.
    fn foresee(&self, change: &JobChange<'_>) -> io::Result<(Action, String)> {
        if self.root.is_synced() { self.decide(change) } else { Ok((Action::Write, change.path.clone())) }
    }

    /// Returns the action with its path. In a conflict, that is a free path, or one that has the job's version already.
    fn decide(&self, change: &JobChange<'_>) -> io::Result<(Action, String)> {
        let JobChange { path, left, .. } = change;
        let action = self.observer.plan(change)?;
        if action != Action::Beside {
            return Ok((action, path.clone()));
        }
        let taken = self.observer.foreign_data(path).or(self.root.obstacle_above(path)).unwrap_or(path);
        let (beside, is_there) = self.root.place_beside(path, taken, self.observer.short_id, left)?;
        Ok((if is_there { Action::Touch } else { Action::Write }, beside))
    }

    fn stamp_at(&self, path: &str) -> Option<Stamp> {
        version_at(&self.root.join(path)).map(FileVersion::stamp)
    }

    fn take_turn(&mut self, change: &JobChange<'_>, step: Step<'_>) -> Result<(), Failure> {
        let placed = match step {
            Step::Place(partial) => self.place(change, partial),
            Step::Touch(path, stamp) if self.stamp_at(&path) == stamp => self.touch(change, &path).map(|()| Some(path)),
            // An edit since the plan must stay newer than the job's files.
            Step::Touch(..) | Step::Skip => Ok(None),
            Step::Report => Ok(Some(change.path.clone())),
            Step::Refuse(error) => Err(error),
        };
        match placed {
            Ok(Some(path)) if path != change.path => {
                self.arrived.add_conflict(&change.path, path, self.observer.cause_of_conflict(change));
            }
            Ok(Some(path)) if self.root.is_synced() || change.left != PathState::Directory => {
                self.arrived.paths.insert(path);
            }
            Ok(_) => {}
            Err(error) => self.arrived.add_refusal(&self.root.path, &change.path, &error)?,
        }
        Ok(())
    }

    /// Returns the path at which the job's version is now.
    fn place(&mut self, change: &JobChange<'_>, partial: Option<Partial<'_>>) -> io::Result<Option<String>> {
        let _lock = self.root.is_synced().then(|| self.root.ledger.lock());
        let (action, path) = self.decide(change)?;
        match (action, partial, &change.left) {
            (Action::Write, Some(partial), _) => {
                let mode = self.merged_mode(change, &path);
                if self.root.is_synced() && path == change.path {
                    self.make_room(change)?;
                }
                partial.complete(&path, mode)?;
                if self.root.is_synced() && self.arrived.has_gap {
                    self.touch(change, &path)?;
                }
            }
            (Action::Write, None, PathState::Link(target)) => self.destination.link(&path, target)?,
            (Action::Write, None, _) => {
                self.destination.directory(&path)?;
                // This ends the deletion under make of a directory that has stayed here.
                if let Some(time) = change.modified {
                    self.destination.touch(&path, time, None)?;
                }
            }
            (Action::Touch, Some(_), _) => self.touch(change, &path)?,
            (Action::Touch, None, _) => {}
            _ => return Ok(None),
        }
        Ok(Some(path))
    }

    /// Moves into the trash what the new file outdates.
    fn make_room(&self, JobChange { list, path, .. }: &JobChange<'_>) -> io::Result<()> {
        let Root { trash, ledger, .. } = self.root;
        // The journal goes first, because it must never lie beside the new database.
        for journal in journals::partners_of(path) {
            if journals::is_spent(self.observer, list, &journal, path) {
                trash.take(self.observer.short_id, &journal, Reason::Deleted)?;
            }
        }
        let (spec, local) = (self.observer.spec, self.root.join(path));
        let is_old_result = spec.cache && ledger.has(&Fact::CameFromJob(path)) && local.is_file();
        // A resumed job starts from its saved files, so it may never have seen the version that was sent.
        let may_be_unseen =
            !spec.resume.is_empty() && list.originals.files.get(path).is_some_and(|sent| has_content(&local, *sent));
        if is_old_result || may_be_unseen {
            trash.take(self.observer.short_id, path, Reason::Replaced)?;
        }
        Ok(())
    }

    fn touch(&mut self, change: &JobChange<'_>, path: &str) -> io::Result<()> {
        let is_after_gap = self.root.is_synced() && self.arrived.has_gap && path == change.path;
        let time = if is_after_gap { UNIX_EPOCH + OLD_TIME } else { change.modified.unwrap_or_else(SystemTime::now) };
        self.destination.touch(path, time, self.merged_mode(change, path))?;
        self.arrived.has_files_after_gap |= is_after_gap;
        Ok(())
    }

    /// For `--sync`: the mode of the local file at `path`, with the bits that the job has changed. `None` for a new file.
    fn merged_mode(&self, JobChange { list, name, mode, .. }: &JobChange<'_>, path: &str) -> Option<u32> {
        let original = *list.originals.files.get(*name).filter(|_| self.root.is_synced())?;
        let local = self.root.join(path).symlink_metadata().ok().filter(|found| found.is_file())?.mode();
        let mut sent = list.originals.modes.get(*name).copied().unwrap_or(usual_mode(original));
        if self.observer.spec.driver == Driver::Container {
            // The node has opened the file to all users of the container.
            sent |= usual_mode(original) & 0o555;
        }
        let changed = sent ^ mode;
        Some((local & !changed | mode & changed) & MODE_BITS)
    }
}

/// Carries out the deletions of a job with `--sync`: those that are `in_the_way` of its files, or else the others.
pub(super) fn delete(
    observer: &Observer<'_>,
    list: &FileList<'_>,
    in_the_way: bool,
    arrived: &mut Arrived,
) -> Result<(), Failure> {
    let root = observer.root;
    let job = list.source.id;
    let directories: BTreeSet<&str> = list.originals.directories.iter().map(String::as_str).collect();
    for path in list.deleted_files().filter(|path| list.is_in_the_way(path) == in_the_way) {
        let _lock = root.ledger.lock();
        let done = Fact::DeletionDone { job, path };
        let take = || root.trash.take(observer.short_id, path, Reason::Deleted);
        match observer.plan_for(&list.change(path), None) {
            Ok(Action::Trash) => match with_writable_parent(root, path, &directories, take) {
                Ok(()) => root.ledger.add([done, Fact::Trashed { listing: observer.sent_at, path }]),
                Err(error) => arrived.add_refusal(&root.path, path, &error)?,
            },
            Ok(Action::Keep(why)) => {
                // An input such as `--in NAME=ELSEWHERE` only shares its name with the local file.
                if !observer.spec.files_in.keys().any(|input| input != PROJECT && Path::new(path).starts_with(input)) {
                    arrived.undeleted.insert(path.to_owned(), why);
                }
            }
            _ => root.ledger.add([done]),
        }
    }
    // Each directory comes after those in it. It goes only if it is empty, so files that were not sent stay.
    for path in directories.iter().rev().filter(|path| list.is_in_the_way(path) == in_the_way) {
        let _lock = root.ledger.lock();
        let done = Fact::DeletionDone { job, path };
        if !root.ledger.has(&done)
            && root.obstacle_above(path).is_none()
            && with_writable_parent(root, path, &directories, || fs::remove_dir(root.join(path))).is_ok()
        {
            root.ledger.add([done]);
        }
    }
    Ok(())
}

/// Runs `remove` for the entry `path`. If its directory is read-only and `deleted` too, it is writable meanwhile.
fn with_writable_parent(
    root: &Root,
    path: &str,
    deleted: &BTreeSet<&str>,
    remove: impl FnOnce() -> io::Result<()>,
) -> io::Result<()> {
    let Some((parent, _)) = path.rsplit_once('/').filter(|(parent, _)| deleted.contains(parent)) else {
        return remove();
    };
    let parent = root.join(parent);
    let before = parent.metadata()?.permissions();
    if before.mode() & 0o200 != 0 {
        return remove();
    }
    fs::set_permissions(&parent, fs::Permissions::from_mode(before.mode() | 0o200))?;
    remove().and(fs::set_permissions(&parent, before))
}
