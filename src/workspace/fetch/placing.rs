//! `Placer` writes the files of a job without `--sync` for `fetch`, and keeps the local edits.
//!
//! - A local file is an *edit* if it is newer than the submit, and its content came from no `fetch`. The job's version then
//!   goes beside it, as with `--sync`. The decision falls just before the rename, because a download can take long.
//! - A name that the disk refuses does not stop the other files.
//!
//! `python/flockrun/edits.py` has the same rule, and shares the ledger.

use std::cell::RefCell;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use flockwork_client::http::node_clock;
use flockwork_client::output::error::Failure;
use flockwork_model::file::Tree;
use flockwork_model::id::ObjectId;
use flockwork_views::JobView;
use indicatif::ProgressBar;

use super::copying::{Copier, Wanted};
use super::destination::{Destination, Partial};
use super::report::{Arrived, Cause};
use super::verdict::{Entry, place_beside};
use super::{Fetch, Source, cannot_write};
use crate::input_files::{Fact, Ledger};

pub(super) struct Placer<'a> {
    job: &'a JobView,
    destination: Destination<'a>,
    dir: &'a Path,
    /// The absolute path of `dir`, without links.
    real_dir: PathBuf,
    /// The ledger of the root directory, because one file can be fetched by `--to out` and from within `out`.
    ledger: Ledger,
    submitted_at: SystemTime,
    arrived: RefCell<Arrived>,
}

impl<'a> Placer<'a> {
    pub(super) fn new(job: &'a JobView, sources: &[Source], destination: Destination<'a>, dir: &'a Path) -> Self {
        // A retry also delivers the tasks of its earlier runs. The time is rounded up, since it has only milliseconds.
        let first = sources.iter().map(|source| source.submitted_at).fold(job.submitted_at, Ord::min);
        Self {
            job,
            destination,
            dir,
            real_dir: dir.canonicalize().unwrap_or_else(|_| dir.to_owned()),
            ledger: Ledger::of(Path::new("/")),
            submitted_at: node_clock::to_local(UNIX_EPOCH + Duration::from_millis(first.0.saturating_add(1))),
            arrived: RefCell::default(),
        }
    }

    /// Writes `files`, and the links and directories of `all`.
    pub(super) async fn write(
        self,
        fetch: Fetch<'_>,
        all: &Tree,
        files: Vec<Wanted<'_>>,
        bar: &ProgressBar,
    ) -> Result<Arrived, Failure> {
        self.ledger.add(all.files.iter().map(|(path, file)| self.fetched(path, file.id)));
        self.arrived.borrow_mut().paths.extend(all.files.keys().chain(all.attributes.links.keys()).cloned());
        let complete = |file: &Wanted<'_>, whole: io::Result<Partial>| {
            let placed = whole.and_then(|partial| {
                let path = self.place_of(&file.path, &Entry::File(all.files[&file.path].id))?;
                self.destination.complete_at(partial, Path::new(&path), None)
            });
            self.check(&file.path, placed)
        };
        let copier = Copier {
            client: fetch.client,
            all,
            destination: &self.destination,
            dir: self.dir,
            bar,
            keeps_equal: true,
            complete: &complete,
        };
        let lost = copier.copy_available(files, fetch.staging, fetch.losses).await?;
        self.arrived.borrow_mut().paths.retain(|path| !lost.contains(path));
        for name in all.attributes.directories.keys() {
            self.check(name, self.destination.directory(Path::new(name)).map(drop))?;
        }
        for (name, target) in &all.attributes.links {
            if !self.dir.join(name).read_link().is_ok_and(|found| found == Path::new(target)) {
                let place = self.place_of(name, &Entry::Link(target.clone()));
                self.check(name, place.and_then(|path| self.destination.link(Path::new(&path), target)))?;
            }
        }
        self.destination.complete().map_err(|error| cannot_write(self.dir, &error))?;
        Ok(self.arrived.into_inner())
    }

    /// Returns the path for the job's entry `left`, and notes a conflict.
    fn place_of(&self, name: &str, left: &Entry) -> io::Result<String> {
        if !self.is_edit(name, left)? {
            return Ok(name.to_owned());
        }
        let (beside, _) = place_beside(self.dir, name, &self.job.short_id(), left)?;
        self.arrived.borrow_mut().add_conflict(name, beside.clone(), Cause::Edited);
        Ok(beside)
    }

    fn is_edit(&self, name: &str, left: &Entry) -> io::Result<bool> {
        let path = self.dir.join(name);
        let modified = path.symlink_metadata().ok().filter(|found| found.is_file()).and_then(|it| it.modified().ok());
        if modified.is_none_or(|time| time <= self.submitted_at) {
            return Ok(false);
        }
        Ok(match Entry::at(&path)? {
            Some(local) if local == *left => false,
            Some(Entry::File(content)) => {
                // An input that was written just before the submit seems newer if the node's clock is behind.
                let is_input = self.job.spec.files_in.get(name).is_some_and(|input| input.id == content);
                !is_input && !self.ledger.has(&self.fetched(name, content))
            }
            local => local.is_some(),
        })
    }

    fn fetched(&self, name: &str, content: ObjectId) -> Fact<'static> {
        Fact::Fetched(self.real_dir.join(name).to_string_lossy().into_owned(), content)
    }

    fn check(&self, name: &str, written: io::Result<()>) -> Result<(), Failure> {
        written.or_else(|error| self.arrived.borrow_mut().add_refusal(self.dir, name, &error))
    }
}
