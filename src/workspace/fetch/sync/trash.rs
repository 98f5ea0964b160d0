//! `Trash` carries out the deletions of jobs with `--sync`: it moves the local files into a hidden directory.
//!
//! | the local entry | what happens |
//! |---|---|
//! | is as it was sent | it moves to `.flockwork-trash/JOB/PATH`, and is deleted a week later |
//! | has changed, is open, or lies behind a link | it stays, and that is a conflict |
//! | came from another task | it stays |
//! | is a directory | it goes if it is empty, so files that were not sent stay |
//!
//! Each deletion happens once, so the user can restore a file and then fetch the job again.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use flockwork_client::output::error::Failure;
use flockwork_client::output::render::note;
use flockwork_model::file::listed;
use flockwork_model::spec::Spec;
use parking_lot::Mutex;

use super::SyncedDir;
use super::in_use::OpenFiles;
use crate::fetch::destination::Destination;
use crate::fetch::report::Arrived;
use crate::fetch::verdict::{Entry, obstacle_above};
use crate::fetch::{FileList, Source, has_content};
use crate::input_files::temporary_names::TRASH;
use crate::input_files::{Fact, PROJECT};

const KEEP_TIME: Duration = Duration::from_hours(7 * 24);

/// The trash of one directory. When it is dropped, it names all that this command has moved.
#[derive(Debug)]
pub(super) struct Trash {
    dir: PathBuf,
    pub(super) open_files: OpenFiles,
    deleted: Mutex<BTreeSet<String>>,
    replaced: Mutex<BTreeSet<String>>,
}

impl Trash {
    /// Opens the trash of `top`, and deletes its old entries.
    pub(super) fn of(top: &Path) -> Self {
        let dir = top.join(TRASH);
        if dir.symlink_metadata().is_ok_and(|found| found.is_dir()) {
            let is_old = |time: SystemTime| time.elapsed().is_ok_and(|age| age > KEEP_TIME);
            for job in dir.read_dir().into_iter().flatten().flatten() {
                if job.metadata().is_ok_and(|found| found.is_dir() && found.modified().is_ok_and(is_old)) {
                    // After an error, the next command tries again.
                    let _ = fs::remove_dir_all(job.path());
                }
            }
        }
        Self { dir, open_files: OpenFiles::with_readers(), deleted: Mutex::default(), replaced: Mutex::default() }
    }

    pub(super) fn take(&self, top: &Path, source: &Source, name: &str) -> io::Result<()> {
        self.move_in(top, source, name, &self.deleted)
    }

    /// Takes the old version of a result.
    pub(super) fn take_replaced(&self, top: &Path, source: &Source, name: &str) -> io::Result<()> {
        self.move_in(top, source, name, &self.replaced)
    }

    fn move_in(&self, top: &Path, source: &Source, name: &str, moved: &Mutex<BTreeSet<String>>) -> io::Result<()> {
        // The file may come from a directory that only its owner can enter.
        let of_job = format!("{TRASH}/{}", source.short_id);
        let modes = BTreeMap::from([(of_job.clone(), 0o700)]);
        let destination = Destination::open(top, &modes)?;
        if !self.dir.join(".gitignore").exists() {
            let (mut rules, partial) = destination.file(&Path::new(TRASH).join(".gitignore"), 0o644)?;
            rules.write_all(b"*\n")?;
            partial.complete()?;
        }
        destination.rename(Path::new(name), &Path::new(&of_job).join(name))?;
        moved.lock().insert(name.to_owned());
        destination.touch(Path::new(&of_job), SystemTime::now(), None)
    }
}

impl Drop for Trash {
    fn drop(&mut self) {
        let dir = self.dir.strip_prefix(".").unwrap_or(&self.dir).display();
        for (verb, kept, moved) in
            [("deleted", "files", self.deleted.get_mut()), ("replaced", "old versions", self.replaced.get_mut())]
        {
            if let Some(paths) = listed(moved.iter().cloned(), moved.len()) {
                note(&format!("{verb} {paths}; {dir} keeps the {kept} for a week"));
            }
        }
    }
}

impl SyncedDir {
    /// Call this only if the job has succeeded: first for the entries that are `in_the_way` of its files, and for the others
    /// when all its files are in their places.
    pub(super) fn delete(
        &self,
        spec: &Spec,
        source: &Source,
        list: &FileList,
        in_the_way: bool,
        arrived: &mut Arrived,
    ) -> Result<(), Failure> {
        let Some(listing) = self.listed_at(spec, source) else { return Ok(()) };
        let is_open = |path: &&str| {
            list.is_in_the_way(path) == in_the_way && !self.ledger.has(&Fact::DeletionDone { job: source.id, path })
        };
        let directories: BTreeSet<&str> = list.originals.directories.iter().map(String::as_str).collect();
        for path in list.deleted_files().filter(is_open) {
            let _lock = self.ledger.lock();
            let done = Fact::DeletionDone { job: source.id, path };
            let is_replaced = in_the_way && self.ledger.has(&Fact::Trashed { listing, path });
            if is_replaced
                || self.ledger.has(&Fact::Rewritten { listing, path })
                || self.path.join(path).symlink_metadata().is_err()
            {
                self.ledger.add([done]);
            } else if let Some(why) = self.obstacle_to_deleting(list, path) {
                // An input such as `--in NAME=ELSEWHERE` only shares its name with the local file.
                if !spec.files_in.keys().any(|input| input != PROJECT && Path::new(path).starts_with(input)) {
                    arrived.add_undeleted(path, why);
                }
            } else {
                match self.with_writable_parent(path, &directories, || self.trash.take(&self.path, source, path)) {
                    Ok(()) => self.ledger.add([done, Fact::Trashed { listing, path }]),
                    Err(error) => arrived.add_refusal(&self.path, path, &error)?,
                }
            }
        }
        // Each directory comes after those in it.
        for path in
            directories.iter().copied().rev().filter(is_open).filter(|path| obstacle_above(&self.path, path).is_none())
        {
            let _lock = self.ledger.lock();
            if self.with_writable_parent(path, &directories, || fs::remove_dir(self.path.join(path))).is_ok() {
                self.ledger.add([Fact::DeletionDone { job: source.id, path }]);
            }
        }
        Ok(())
    }

    /// Runs `remove` for the entry `name`. If its directory is read-only and `deleted` too, it is writable meanwhile.
    fn with_writable_parent(
        &self,
        name: &str,
        deleted: &BTreeSet<&str>,
        remove: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<()> {
        let Some((parent, _)) = name.rsplit_once('/').filter(|(parent, _)| deleted.contains(parent)) else {
            return remove();
        };
        let parent = self.path.join(parent);
        let before = parent.metadata()?.permissions();
        if before.mode() & 0o200 != 0 {
            return remove();
        }
        fs::set_permissions(&parent, fs::Permissions::from_mode(before.mode() | 0o200))?;
        remove().and(fs::set_permissions(&parent, before))
    }

    fn obstacle_to_deleting(&self, list: &FileList, name: &str) -> Option<&'static str> {
        let path = self.path.join(name);
        // For a link that leaves the directory, the job has got the file behind it.
        let is_as_sent = match list.originals.files.get(name) {
            Some(sent) if path.is_symlink() => has_content(&path, *sent),
            Some(_) | None => Entry::at(&path).is_ok_and(|local| local == list.sent(name)),
        };
        if obstacle_above(&self.path, name).is_some() {
            Some("it lies behind a link")
        } else if !is_as_sent {
            Some("it has changed here")
        } else if !path.is_symlink() && self.trash.open_files.has(&path) {
            Some("a local program has it open")
        } else {
            None
        }
    }

    /// Hides the deleted entries that have stayed here from the later commands of make.
    pub(super) fn hide_from_make(&self, list: &FileList) {
        let Some(deletions) = self.deletions() else { return };
        list.originals.directories.iter().filter(|name| !list.is_in_the_way(name)).for_each(|name| deletions.add(name));
        for name in list.deleted_files() {
            if Entry::at(Path::new(name)).is_ok_and(|local| local == list.sent(name)) {
                deletions.add(name);
            }
        }
    }
}
