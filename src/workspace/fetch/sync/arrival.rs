//! `Arrival` writes the changes of one job with `--sync` into the local directory.
//!
//! - A download can take long, and other commands may write here meanwhile. So each file gets a second verdict just before it
//!   takes its name, under a lock of the directory.
//! - Files take their names in the order in which the job wrote them, so a marker such as `step.done` never comes before its data.
//! - A conflict or a refused name does not stop the later files. They get an old time, so that make repeats their step.

use std::cell::{Cell, RefCell};
use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap, VecDeque};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use flockwork_client::http::Client;
use flockwork_client::output::error::Failure;
use flockwork_model::file::{FileRef, MODE_BITS, Tree, usual_mode};
use flockwork_model::id::ObjectId;
use flockwork_model::spec::{Driver, Spec};
use flockwork_model::stored::local_names::is_local_directory;
use indicatif::ProgressBar;

use super::SyncedDir;
use super::in_use::{is_void, partners_of};
use crate::fetch::copying::{Copier, Wanted};
use crate::fetch::destination::{Destination, Parked, Partial};
use crate::fetch::losses::Losses;
use crate::fetch::report::{Arrived, Cause};
use crate::fetch::staging::Staging;
use crate::fetch::verdict::{Change, Entry, Verdict, obstacle_above, place_beside_part};
use crate::fetch::{FileList, Source, cannot_write};
use crate::input_files::{Fact, PROJECT};

/// File systems take their times from a clock that can be so far behind. The next local write must still be newer.
const CLOCK_TICK: Duration = Duration::from_millis(10);

/// The time of the files that follow a missing one: 2 January 1980, which FAT and zip can still store.
const OLD_TIME: Duration = Duration::from_secs(315_619_200);

/// What happens to a file when its turn has come.
enum Step<'a> {
    /// It is here already, with this time of modification.
    Touch(String, Option<SystemTime>),
    Rename(Parked<'a>),
    Refuse(io::Error),
}

/// The files that do not have their names yet.
struct Turns<'a> {
    names: VecDeque<&'a str>,
    ready: HashMap<String, Step<'a>>,
}

pub(super) struct Arrival<'a> {
    local: &'a SyncedDir,
    spec: &'a Spec,
    source: &'a Source,
    list: &'a FileList,
    destination: Destination<'a>,
    /// The time for a file with the rank 0. Each further rank adds a microsecond.
    oldest: SystemTime,
    is_sender: bool,
    /// The databases and journals that would not fit their local partners.
    misfits: BTreeSet<&'a str>,
    /// Whether an earlier file is not in its place.
    has_gap: Cell<bool>,
    arrived: RefCell<Arrived>,
}

impl<'a> Arrival<'a> {
    pub(super) fn new(
        local: &'a SyncedDir,
        spec: &'a Spec,
        source: &'a Source,
        list: &'a FileList,
    ) -> io::Result<Self> {
        let destination = Destination::open(&local.path, &list.contents.tree.attributes.directories)?;
        let ranks = list.contents.times.values().max().map_or(0, |rank| rank.unsigned_abs());
        // With the time of the listing, a source that was edited here meanwhile is newer than the job's product.
        let sent_at = local.listed_at(spec, source);
        let oldest = sent_at.unwrap_or_else(|| SystemTime::now() - CLOCK_TICK - Duration::from_micros(ranks));
        Ok(Self {
            local,
            spec,
            source,
            list,
            destination,
            oldest,
            is_sender: sent_at.is_some(),
            misfits: BTreeSet::new(),
            has_gap: Cell::new(false),
            arrived: RefCell::default(),
        })
    }

    pub(super) async fn write(
        mut self,
        client: &Client,
        staging: Option<&Staging>,
        losses: &Losses,
        bar: &ProgressBar,
    ) -> Result<Arrived, Failure> {
        let tree = &self.list.contents.tree;
        self.add_to_ledger();
        self.misfits = self.find_misfits();
        self.write_files(client, staging, losses, bar).await?;
        for name in tree.attributes.directories.keys().chain(tree.attributes.links.keys()) {
            self.write_link_or_directory(name).or_else(|error| self.refuse(name, &error))?;
        }
        self.destination.complete().map_err(|error| cannot_write(&self.local.path, &error))?;
        if self.source.has_succeeded && !self.has_gap.get() {
            self.local.ledger.add([Fact::Returned(self.source.id)]);
        } else if !self.source.has_succeeded {
            self.local.ledger.add([Fact::ReturnedUnfinished(self.source.id)]);
        }
        Ok(self.arrived.into_inner())
    }

    async fn write_files(
        &self,
        client: &Client,
        staging: Option<&Staging>,
        losses: &Losses,
        bar: &ProgressBar,
    ) -> Result<(), Failure> {
        let contents = &self.list.contents;
        let mut files: Vec<(&String, &FileRef)> = contents.tree.files.iter().collect();
        // Within one tick of the clock, the marker is the smaller file.
        files.sort_by_cached_key(|(name, file)| (self.time_of(name), Reverse(file.size)));
        let mut turns = Turns { names: VecDeque::new(), ready: HashMap::new() };
        let (mut downloads, mut wanted) = (Tree::default(), Vec::new());
        for (name, file) in files {
            let step = match self.verdict(name) {
                Ok(Verdict::Write(path)) => {
                    downloads.add_file(path.clone(), *file, contents.tree.mode_of(name, *file));
                    wanted.push(Wanted {
                        source: self.source,
                        name: name.clone(),
                        path,
                        place: contents.places.get(&file.id).copied(),
                        is_unstored: self.list.unstored.contains(name),
                        modified: Some(self.time_of(name)),
                    });
                    turns.names.push_back(name);
                    continue;
                }
                Ok(Verdict::Touch(path)) => Some(Step::Touch(path.clone(), self.modified(&path))),
                Ok(Verdict::Drop) => None,
                Err(error) => Some(Step::Refuse(error)),
            };
            bar.inc(file.size);
            if let Some(step) = step {
                turns.names.push_back(name);
                turns.ready.insert(name.clone(), step);
            }
        }
        let turns = RefCell::new(turns);
        let complete = |file: &Wanted<'_>, whole: io::Result<Partial>| {
            let park = |partial| Step::Rename(self.destination.park(partial, Path::new(&file.path)));
            turns.borrow_mut().ready.insert(file.name.clone(), whole.map_or_else(Step::Refuse, park));
            self.take_turns(&mut turns.borrow_mut(), false)
        };
        let (destination, dir) = (&self.destination, &self.local.path);
        let copier = Copier { client, all: &downloads, destination, dir, bar, keeps_equal: false, complete: &complete };
        copier.copy_available(wanted, staging, losses).await?;
        self.take_turns(&mut turns.borrow_mut(), true)
    }

    /// Gives the files their names as far as they are ready. After the downloads, a file that is not ready is lost.
    fn take_turns(&self, turns: &mut Turns<'_>, are_downloads_over: bool) -> Result<(), Failure> {
        while let Some(&name) = turns.names.front() {
            let done = match turns.ready.remove(name) {
                None if !are_downloads_over => break,
                None => {
                    self.has_gap.set(true);
                    Ok(())
                }
                // An edit since the verdict must stay newer than the job's files.
                Some(Step::Touch(path, modified)) if self.modified(&path) != modified => Ok(()),
                Some(Step::Touch(path, _)) => self.touch(name, path),
                Some(Step::Rename(mut parked)) => parked.take().and_then(|partial| self.complete_file(name, partial)),
                Some(Step::Refuse(error)) => Err(error),
            };
            done.or_else(|error| self.refuse(name, &error))?;
            turns.names.pop_front();
        }
        Ok(())
    }

    fn refuse(&self, name: &str, error: &io::Error) -> Result<(), Failure> {
        self.has_gap.set(true);
        self.arrived.borrow_mut().add_refusal(&self.local.path, name, error)
    }

    fn modified(&self, path: &str) -> Option<SystemTime> {
        self.local.path.join(path).symlink_metadata().ok()?.modified().ok()
    }

    /// Finds the changed files with a partner that will stay here, and differs from the one that the job has left.
    fn find_misfits(&self) -> BTreeSet<&'a str> {
        let FileList { contents, originals, .. } = self.list;
        let stays_different = |partner: &String| {
            let path = self.local.path.join(partner);
            let found = path.symlink_metadata().ok().filter(|found| found.is_file() && !is_void(&path));
            found.is_some_and(|found| match contents.tree.files.contains_key(partner) {
                true => !matches!(self.verdict(partner), Ok(Verdict::Write(at) | Verdict::Touch(at)) if at == *partner),
                // The job has deleted it, or has never seen this version.
                false => {
                    originals.files.contains_key(partner)
                        || !self.is_sender
                        || found.modified().is_ok_and(|time| time > self.oldest)
                }
            })
        };
        // Most new files are no journal, and need no look at the disk.
        let has_partners = |name: &str, partners: &[String]| {
            let came_from_job = |partner: &String| self.local.ledger.has(&Fact::CameFromJob(partner));
            partners.len() == 1 || originals.files.contains_key(name) || partners.iter().any(came_from_job)
        };
        let is_misfit = |name: &&str| {
            let partners = partners_of(name);
            has_partners(name, &partners)
                && partners.iter().any(|partner| !self.is_spent_journal(partner, name) && stays_different(partner))
        };
        contents.tree.files.keys().map(String::as_str).filter(is_misfit).collect()
    }

    /// Whether an earlier job has returned this `journal`, the job has left `database` without it, and nothing here uses them.
    fn is_spent_journal(&self, journal: &str, database: &str) -> bool {
        let SyncedDir { path: dir, ledger, trash, takes_all, .. } = self.local;
        let is_returned = journal.starts_with(database) && ledger.has(&Fact::CameFromJob(journal));
        if !is_returned || !takes_all || self.list.left(journal).is_some() {
            return false;
        }
        let Ok(Some(Entry::File(content))) = Entry::at(&dir.join(journal)) else { return false };
        let is_unchanged =
            self.list.sent(journal) == Some(Entry::File(content)) || ledger.has(&self.unfinished(journal, content));
        is_unchanged && ![database, journal].iter().any(|name| trash.open_files.has(&dir.join(name)))
    }

    /// Comes before the first write, because another command may list the directory at any time.
    fn add_to_ledger(&self) {
        let tree = &self.list.contents.tree;
        let with_parents = |path: &'a str| path.match_indices('/').map(move |(at, _)| &path[..at]).chain([path]);
        let paths: BTreeSet<&str> = tree.paths().flat_map(with_parents).collect();
        let new = paths.into_iter().filter(|path| !self.local.path.join(path).exists());
        let is_new =
            |path: &str, file: &FileRef| self.list.originals.files.get(path).is_none_or(|sent| sent.id != file.id);
        let unfinished = tree.files.iter().filter(|(path, file)| !self.source.has_succeeded && is_new(path, file));
        let unfinished = unfinished.map(|(path, file)| self.unfinished(path, file.id));
        self.local.ledger.add(new.map(Fact::CameFromJob).chain(unfinished));
        if self.is_sender && self.source.has_succeeded {
            let rewritten = tree.paths().filter(|path| self.list.sent(path).is_some());
            self.local.ledger.add(rewritten.map(|path| Fact::Rewritten { listing: self.oldest, path }));
        }
    }

    fn unfinished<'b>(&'b self, path: &'b str, content: ObjectId) -> Fact<'b> {
        let Spec { command, env, files_in, .. } = self.spec;
        let project = files_in.get(PROJECT).map(|project| project.id);
        Fact::Unfinished { project, command, env, task: &self.source.directory, path, content }
    }

    fn verdict(&self, name: &str) -> io::Result<Verdict> {
        let (sent, left) = (self.list.sent(name), self.list.left(name));
        if let Some(data) = self.foreign_data(name) {
            let left = left.unwrap_or(Entry::Directory);
            let (beside, is_there) = place_beside_part(&self.local.path, name, data, &self.source.short_id, &left)?;
            return Ok(if is_there { Verdict::Touch(beside) } else { Verdict::Write(beside) });
        }
        let is_same_kind =
            || left.is_none() == self.local.path.join(name).symlink_metadata().is_ok_and(|found| found.is_dir());
        if self.local.deletions().is_some_and(|deletions| deletions.contains(name) && is_same_kind()) {
            return Ok(Verdict::Write(name.to_owned()));
        }
        let is_old_product = sent.is_none() && self.is_in_cache(name) && self.modified(name) <= Some(self.oldest);
        let is_deleted_by_task = || self.local.ledger.has(&Fact::Trashed { listing: self.oldest, path: name });
        let change = Change {
            path: name,
            was_here: self.is_sender && sent.is_some() && !is_deleted_by_task(),
            sent,
            left: left.unwrap_or(Entry::Directory),
        };
        let is_superseded = |content: ObjectId| {
            is_old_product
                || self.local.ledger.has(&self.unfinished(name, content))
                || self.is_old_output(name, content)
        };
        let is_in_use = || self.misfits.contains(name) || self.is_open(name);
        change.verdict(&self.local.path, &self.source.short_id, is_superseded, is_in_use)
    }

    /// Whether an earlier submit of this command with `--cache` has returned the content, and no task of this one has.
    fn is_old_output(&self, path: &str, content: ObjectId) -> bool {
        self.local.producer(self.spec, self.source).is_some_and(|(producer, listed_at)| {
            let returned = self.local.ledger.time_of(&Fact::Output { producer, path, content: &content.to_string() });
            returned.is_some_and(|time| time < listed_at)
        })
    }

    /// The path of `--data` in which the file lies, if that data has come from outside of this directory.
    fn foreign_data(&self, name: &str) -> Option<&'a str> {
        let mut paths = self.spec.data.iter().map(|data| data.trim_end_matches('/'));
        let is_absent = |data: &str| self.local.path.join(data).symlink_metadata().is_err();
        paths.find(|data| self.is_sender && Path::new(name).starts_with(data) && is_absent(data))
    }

    /// Whether the file is in a local environment or cache, such as `target`. It was not sent then, and `--out` has named it.
    fn is_in_cache(&self, name: &str) -> bool {
        let mut dirs = name.match_indices('/').map(|(at, _)| self.local.path.join(&name[..at]));
        !self.spec.files_out.is_empty() && dirs.any(|dir| is_local_directory(&dir, Path::exists))
    }

    fn is_open(&self, name: &str) -> bool {
        let path = self.local.path.join(name);
        path.symlink_metadata().is_ok_and(|found| found.is_file()) && self.local.open_files.has(&path)
    }

    fn complete_file(&self, name: &str, partial: Partial) -> io::Result<()> {
        let _lock = self.local.ledger.lock();
        match self.verdict(name)? {
            Verdict::Write(path) => {
                // The journal goes first, because it must never lie beside the new database.
                for journal in
                    partners_of(name).iter().filter(|journal| path == name && self.is_spent_journal(journal, name))
                {
                    self.local.trash.take(&self.local.path, self.source, journal)?;
                }
                let mode = self.merged_mode(name, &path);
                let is_result = self.spec.cache && self.local.ledger.has(&Fact::CameFromJob(name));
                if is_result && path == name && self.local.path.join(name).is_file() {
                    self.local.trash.take_replaced(&self.local.path, self.source, name)?;
                }
                self.destination.complete_at(partial, Path::new(&path), mode)?;
                if self.has_gap.get() {
                    return self.touch(name, path);
                }
                self.report(name, path);
                Ok(())
            }
            Verdict::Touch(path) => self.touch(name, path),
            Verdict::Drop => Ok(()),
        }
    }

    fn touch(&self, name: &str, path: String) -> io::Result<()> {
        let is_after_gap = self.has_gap.get() && path == name;
        let time = if is_after_gap { UNIX_EPOCH + OLD_TIME } else { self.time_of(name) };
        self.destination.touch(Path::new(&path), time, self.merged_mode(name, &path))?;
        self.arrived.borrow_mut().has_files_after_gap |= is_after_gap;
        self.report(name, path);
        Ok(())
    }

    fn write_link_or_directory(&self, name: &str) -> io::Result<()> {
        let _lock = self.local.ledger.lock();
        let path = match (self.verdict(name)?, self.list.contents.tree.attributes.links.get(name)) {
            (Verdict::Write(path), Some(target)) => self.destination.link(Path::new(&path), target).map(|()| path)?,
            (Verdict::Write(path), None) => {
                self.destination.directory(Path::new(&path))?;
                // This ends the deletion of a directory that has stayed here.
                self.destination.touch(Path::new(&path), self.oldest, None).map(|()| path)?
            }
            (Verdict::Touch(path), _) => path,
            (Verdict::Drop, _) => return Ok(()),
        };
        self.report(name, path);
        Ok(())
    }

    fn report(&self, name: &str, path: String) {
        if path == name {
            self.arrived.borrow_mut().paths.insert(path);
            return;
        }
        let above = obstacle_above(&self.local.path, name);
        let was_file = |path: &str| self.list.sent(path).is_some() && self.list.left(path).is_none();
        let was_directory =
            self.local.path.join(name).is_dir() && self.list.originals.directories.iter().any(|it| it == name);
        let cause = match above.filter(|above| self.local.path.join(above).is_symlink()) {
            Some(link) => Cause::BehindLink(link.to_owned()),
            None if self.foreign_data(name).is_some() => Cause::ForeignData,
            None if was_directory || was_file(above.unwrap_or(name)) => Cause::OtherKind,
            None if self.is_open(name) => Cause::Open,
            None if self.misfits.contains(name) => Cause::Journal,
            None if self.list.sent(name).is_some() => Cause::Edited,
            None => Cause::Unsent,
        };
        self.has_gap.set(true);
        self.arrived.borrow_mut().add_conflict(name, path, cause);
    }

    fn time_of(&self, name: &str) -> SystemTime {
        self.oldest + Duration::from_micros(self.list.contents.times.get(name).map_or(0, |rank| rank.unsigned_abs()))
    }

    /// The mode of the local file at `path`, with the bits that the job has changed. `None` for a new file.
    fn merged_mode(&self, name: &str, path: &str) -> Option<u32> {
        let FileList { contents, originals, .. } = self.list;
        let original = *originals.files.get(name)?;
        let local = self.local.path.join(path).symlink_metadata().ok().filter(|found| found.is_file())?.mode();
        let mut sent = originals.modes.get(name).copied().unwrap_or_else(|| usual_mode(original));
        if self.spec.driver == Driver::Container {
            // The node has opened the file to all users of the container.
            sent |= usual_mode(original) & 0o555;
        }
        let left = contents.tree.mode_of(name, contents.tree.files[name]);
        let changed = sent ^ left;
        Some((local & !changed | left & changed) & MODE_BITS)
    }
}
