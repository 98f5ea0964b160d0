//! `Arrival` writes the changes of one job with `--sync` into the local directory.
//!
//! A download can take long, and other commands may write here meanwhile. So each file gets a second verdict just before it
//! takes its name, under a lock of the directory.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, SystemTime};

use flockwork_model::file::{FileRef, MODE_BITS, Tree, usual_mode};
use flockwork_model::id::ObjectId;
use flockwork_model::spec::{Driver, Spec};
use indicatif::ProgressBar;

use super::verdict::{Change, Entry, Verdict};
use super::{Arrived, SyncedDir};
use crate::client::Client;
use crate::jobs::fetch::copying::{Copier, Wanted};
use crate::jobs::fetch::destination::{Destination, Partial};
use crate::jobs::fetch::staging::Staging;
use crate::jobs::fetch::{FileList, Source, cannot_write};
use crate::jobs::losses::Losses;
use crate::output::error::Failure;
use crate::submit::input_files::{Deletions, Fact, PROJECT};

/// File systems take their times from a clock that can be so far behind. The next local write must still be newer.
const CLOCK_TICK: Duration = Duration::from_millis(10);

pub(super) struct Arrival<'a> {
    local: &'a SyncedDir,
    spec: &'a Spec,
    source: &'a Source,
    list: &'a FileList,
    destination: Destination<'a>,
    /// The time for a file with the rank 0. Each further rank adds a microsecond.
    oldest: SystemTime,
    is_sender: bool,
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
        let sent_at = local.sent_at(spec);
        let oldest = sent_at.unwrap_or_else(|| SystemTime::now() - CLOCK_TICK - Duration::from_micros(ranks));
        Ok(Self {
            local,
            spec,
            source,
            list,
            destination,
            oldest,
            is_sender: sent_at.is_some(),
            arrived: RefCell::default(),
        })
    }

    pub(super) async fn write(
        self,
        client: &Client,
        staging: Option<&Staging>,
        losses: &Losses,
        bar: &ProgressBar,
    ) -> Result<Arrived, Failure> {
        let dir = &self.local.path;
        let tree = &self.list.contents.tree;
        self.add_to_ledger();
        self.note_deletions();
        let mut downloads = Tree::default();
        let mut wanted = Vec::new();
        for (name, file) in &tree.files {
            let failed = |error| cannot_write(&dir.join(name), &error);
            match self.verdict(name).map_err(failed)? {
                Verdict::Write(path) => {
                    downloads.add_file(path.clone(), *file, tree.mode_of(name, *file));
                    wanted.push(Wanted {
                        source: self.source,
                        name: name.clone(),
                        path,
                        place: self.list.contents.places.get(&file.id).copied(),
                        is_unstored: self.list.unstored.contains(name),
                        modified: Some(self.time_of(name)),
                    });
                    continue;
                }
                Verdict::Touch(path) => self.touch(name, path).map_err(failed)?,
                Verdict::Drop => {}
            }
            bar.inc(file.size);
        }
        let complete = |name: &str, partial| self.complete_file(name, partial);
        let destination = &self.destination;
        let copier = Copier { client, all: &downloads, destination, dir, bar, complete: Some(&complete) };
        copier.copy_available(wanted, staging, losses).await?;
        for name in tree.attributes.directories.keys().chain(tree.attributes.links.keys()) {
            self.write_link_or_directory(name).map_err(|error| cannot_write(&dir.join(name), &error))?;
        }
        self.destination.complete().map_err(|error| cannot_write(dir, &error))?;
        Ok(self.arrived.into_inner())
    }

    /// Comes before the first write, because another command may list the directory at any time.
    fn add_to_ledger(&self) {
        let tree = &self.list.contents.tree;
        let with_parents = |path: &'a str| path.match_indices('/').map(move |(at, _)| &path[..at]).chain([path]);
        let new = tree.paths().flat_map(with_parents).filter(|path| !self.local.path.join(path).exists());
        let is_new =
            |path: &str, file: &FileRef| self.list.originals.files.get(path).is_none_or(|sent| sent.id != file.id);
        let unfinished = tree.files.iter().filter(|(path, file)| !self.source.has_succeeded && is_new(path, file));
        let unfinished = unfinished.map(|(path, file)| self.unfinished(path, file.id));
        self.local.ledger.add(new.map(Fact::MayBeSent).chain(unfinished));
    }

    /// `fetch` may have selected some files, and may write to another directory.
    fn deletions(&self) -> Option<Deletions<'_>> {
        Deletions::of_make(&self.local.ledger).filter(|_| self.local.has_sent_job)
    }

    fn note_deletions(&self) {
        let Some(deletions) = self.deletions() else { return };
        let FileList { contents, originals, .. } = self.list;
        originals.directories.iter().for_each(|name| deletions.add(name));
        for name in originals.files.keys().chain(originals.links.keys()) {
            let sent = entry_in(&originals.files, &originals.links, name);
            if contents.tree.select(name).is_none() && Entry::at(Path::new(name)).is_ok_and(|local| local == sent) {
                deletions.add(name);
            }
        }
    }

    fn unfinished<'b>(&'b self, path: &'b str, content: ObjectId) -> Fact<'b> {
        let Spec { command, env, files_in, .. } = self.spec;
        let project = files_in.get(PROJECT).map(|project| project.id);
        Fact::Unfinished { project, command, env, task: &self.source.directory, path, content }
    }

    fn verdict(&self, name: &str) -> io::Result<Verdict> {
        let FileList { contents, originals, .. } = self.list;
        let sent = entry_in(&originals.files, &originals.links, name);
        let left = entry_in(&contents.tree.files, &contents.tree.attributes.links, name);
        let is_same_kind =
            || left.is_none() == self.local.path.join(name).symlink_metadata().is_ok_and(|found| found.is_dir());
        if self.deletions().is_some_and(|deletions| deletions.contains(name) && is_same_kind()) {
            return Ok(Verdict::Write(name.to_owned()));
        }
        let change = Change {
            path: name,
            was_here: self.is_sender && sent.is_some(),
            sent,
            left: left.unwrap_or(Entry::Directory),
        };
        let is_superseded = |content| self.local.ledger.has(&self.unfinished(name, content));
        change.verdict(&self.local.path, &self.source.short_id, is_superseded)
    }

    fn complete_file(&self, name: &str, partial: Partial) -> io::Result<()> {
        let _lock = self.local.ledger.lock();
        match self.verdict(name)? {
            Verdict::Write(path) => {
                self.destination.complete_at(partial, Path::new(&path), self.merged_mode(name, &path))?;
                self.report(name, path);
                Ok(())
            }
            Verdict::Touch(path) => self.touch(name, path),
            Verdict::Drop => Ok(()),
        }
    }

    fn touch(&self, name: &str, path: String) -> io::Result<()> {
        self.destination.touch(Path::new(&path), self.time_of(name), self.merged_mode(name, &path))?;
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
        let was_sent = entry_in(&self.list.originals.files, &self.list.originals.links, name).is_some();
        self.arrived.borrow_mut().add(name, path, was_sent);
    }

    fn time_of(&self, name: &str) -> SystemTime {
        self.oldest + Duration::from_micros(self.list.contents.times.get(name).map_or(0, |rank| rank.unsigned_abs()))
    }

    /// The mode of the local file at `path`, with the bits that the job has changed. `None` for a new file.
    fn merged_mode(&self, name: &str, path: &str) -> Option<u32> {
        let FileList { contents, originals, .. } = self.list;
        let local = self.local.path.join(path).symlink_metadata().ok().filter(|found| found.is_file())?.mode();
        let original = *originals.files.get(name)?;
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

fn entry_in(files: &BTreeMap<String, FileRef>, links: &BTreeMap<String, String>, name: &str) -> Option<Entry> {
    files.get(name).map(|file| Entry::File(file.id)).or_else(|| links.get(name).cloned().map(Entry::Link))
}
