//! Brings the changes of jobs with `--sync` back, for `run`, `submit --wait`, `parallel` and `fetch`.
//!
//! - No local change is overwritten: see [`verdict`](super::verdict). A deleted file goes to the [`trash`].
//! - Nothing is written into the directories of version control.
//! - Hidden files return unasked only to the directory that has sent the job. Another user's job could otherwise plant
//!   a file such as `.envrc`.

mod arrival;
mod in_use;
mod trash;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use flockwork_client::http::Client;
use flockwork_client::jobs::collecting::mark_if_ended;
use flockwork_client::jobs::facts::exit_code_for_shell;
use flockwork_client::jobs::watcher::wait_once;
use flockwork_client::jobs::work::Works;
use flockwork_client::output::bars::progress_bar;
use flockwork_client::output::error::{Failure, Kind, Outcome, exit, print_failure};
use flockwork_client::output::render::note;
use flockwork_client::signals::ctrl_c::CtrlC;
use flockwork_client::signals::termination::Termination;
use flockwork_model::file::{PIECE_BYTES, TOP, Tree, listed};
use flockwork_model::id::ObjectId;
use flockwork_model::job::{CacheKey, JobState};
use flockwork_model::spec::Spec;
use flockwork_model::stored::local_names::VERSION_CONTROL;
use flockwork_views::JobView;
use futures_util::{StreamExt, TryStreamExt, stream};
use indicatif::{ProgressBar, ProgressFinish};

use self::arrival::Arrival;
use self::in_use::OpenFiles;
use self::trash::Trash;
use super::losses::Losses;
use super::named::Copied;
use super::report::Arrived;
use super::staging::Staging;
use super::version::Version;
use super::{
    Fetch, FileList, MAX_PARALLEL_READS, Source, cannot_write, files_of, lists_of, print_path, select, sources_of,
};
use crate::input_files::temporary_names::TRASH;
use crate::input_files::{Deletions, Fact, Ledger, PROJECT, entries_of, producer_of};

/// A local directory that takes changes.
#[derive(Debug)]
pub struct SyncedDir {
    path: PathBuf,
    ledger: Ledger,
    /// Whether this very command has sent the directory.
    has_sent_job: bool,
    /// Whether the command takes all changes of each job, and so also its deletions.
    takes_all: bool,
    open_files: OpenFiles,
    trash: Trash,
}

impl SyncedDir {
    pub fn current() -> Self {
        Self { has_sent_job: true, ..Self::at(Path::new(TOP)) }
    }

    fn at(path: &Path) -> Self {
        Self {
            path: path.to_owned(),
            ledger: Ledger::of(path),
            has_sent_job: false,
            takes_all: true,
            open_files: OpenFiles::default(),
            trash: Trash::of(path),
        }
    }

    /// When this directory was listed for the job. `None` if another directory has sent it.
    pub fn sent_at(&self, spec: &Spec) -> Option<SystemTime> {
        self.ledger.time_of(&Fact::Sent(spec.files_in.get(PROJECT)?.id))
    }

    /// The same for one task, which may have got a newer directory than its array.
    fn listed_at(&self, spec: &Spec, source: &Source) -> Option<SystemTime> {
        source.project.map_or_else(|| self.sent_at(spec), |id| self.ledger.time_of(&Fact::Sent(id)))
    }

    /// For a job with `cache` that this directory has sent: the producer of its outputs, and the time of the listing.
    fn producer(&self, spec: &Spec, source: &Source) -> Option<(CacheKey, SystemTime)> {
        let project = source.project.or_else(|| Some(spec.files_in.get(PROJECT)?.id)).filter(|_| spec.cache)?;
        Some((producer_of(spec, project), self.listed_at(spec, source)?))
    }

    /// Notes the files that the next submit of this command with `--cache` need not count as input.
    fn note_outputs(&self, spec: &Spec, source: &Source, list: &FileList) {
        let Some((producer, listed_at)) = self.producer(spec, source) else { return };
        let is_array = spec.array.is_some();
        // Nothing of a failed job can be reused, and its next run may continue from these files.
        if !is_array && !source.has_succeeded {
            return;
        }
        let entries = entries_of(&list.contents.tree);
        let command = spec.command.as_slice();
        if !is_array {
            let created = entries.keys().filter(|path| list.sent(path).is_none());
            self.ledger.add(created.map(|path| Fact::CreatedBy { command, path }));
        }
        // A sweep overwrites the results of its predecessors, which may have had other options. Any other file that a
        // job has changed is state, such as a counter.
        let is_output = |path: &str| {
            let origin = if is_array { Fact::CameFromJob(path) } else { Fact::CreatedBy { command, path } };
            list.sent(path).is_none() || self.ledger.has(&origin)
        };
        let outputs = entries.iter().filter(|(path, _)| is_output(path));
        self.ledger.set_time(outputs.map(|(path, (content, _))| Fact::Output { producer, path, content }), listed_at);
    }

    /// `fetch` may have selected some files, and may write to another directory.
    fn deletions(&self) -> Option<Deletions<'_>> {
        Deletions::of_make(&self.ledger).filter(|_| self.has_sent_job)
    }

    /// Whether this directory has sent a job with `sync`, and has not got all of its changes yet.
    pub async fn awaits_files_of(&self, client: &Client, job: &JobView) -> Result<bool, Failure> {
        if self.sent_at(&job.spec).is_none() || job.removed {
            return Ok(false);
        }
        if !job.state.is_terminal() {
            return Ok(true);
        }
        let sources = sources_of(&mut Works::new(client), job, Version::at_end_of(job)).await?;
        let arrival = |source: &Source| {
            if source.has_succeeded { Fact::Returned(source.id) } else { Fact::ReturnedUnfinished(source.id) }
        };
        Ok(!sources.iter().all(|source| self.ledger.has(&arrival(source))))
    }

    /// Writes the changes of a task that has ended. For `before_write`, see [`copy_named`](super::named::copy_named).
    pub async fn copy_task<Guard>(
        &self,
        client: &Client,
        task: &JobView,
        before_write: impl AsyncFn(Vec<PathBuf>, u64) -> Guard,
    ) -> Result<Copied, Failure> {
        let source = Source::of(task, Version::at_end_of(task));
        let (list, _) = files_of(client, &source, false).await?;
        let bytes = bytes_in(&list);
        let changed = list.contents.tree.paths().chain(list.deleted_files());
        let _guard = before_write(changed.map(|path| self.path.join(path)).collect(), bytes).await;
        let losses = Losses::default();
        let arrived = self.write(client, task, &[source], vec![list], None, &losses).await?;
        arrived.check(&losses)?;
        let paths = arrived.paths.iter().map(|path| self.path.join(path)).collect();
        Ok(Copied { bytes, paths, ..Copied::default() })
    }

    /// Writes the changes of a job or an array that has ended.
    async fn copy_job(&self, client: &Client, job: &JobView, losses: &Losses) -> Result<Arrived, Failure> {
        // A file can have specs with and without `sync`.
        if !job.spec.sync {
            return Ok(Arrived::default());
        }
        let mut sources = sources_of(&mut Works::new(client), job, Version::at_end_of(job)).await?;
        // A retry also stands for the tasks of its earlier runs, whose files the user may have edited since.
        let is_earlier = |source: &Source| source.id.without_task_number() != job.id.of_task(0).without_task_number();
        sources.retain(|source| !(job.is_array() && is_earlier(source) && self.ledger.has(&Fact::Returned(source.id))));
        // The command has printed the reason of a failure.
        sources.iter_mut().for_each(|source| source.note = None);
        let lists = lists_of(client, job, &sources, job.is_array(), None, losses).await?;
        let arrived = self.write(client, job, &sources, lists, None, losses).await?;
        if job.uncollected && arrived.has_all(losses) {
            mark_if_ended(client, job).await;
        }
        Ok(arrived)
    }

    async fn write(
        &self,
        client: &Client,
        job: &JobView,
        sources: &[Source],
        mut lists: Vec<FileList>,
        staging: Option<&Staging>,
        losses: &Losses,
    ) -> Result<Arrived, Failure> {
        let mut all = Arrived::default();
        for path in lists.iter_mut().flat_map(remove_reserved) {
            all.add_refusal(&self.path, &path, &std::io::Error::other(format!("--sync writes nothing into {path}")))?;
        }
        // This comes before the first write, so that no task replaces a file that a reused task returns too.
        for (source, list) in sources.iter().zip(&lists) {
            self.note_outputs(&job.spec, source, list);
        }
        let deletes = |source: &Source| self.takes_all && source.has_succeeded && !source.is_incomplete;
        for (source, list) in sources.iter().zip(&lists).filter(|(source, _)| deletes(source)) {
            self.delete(&job.spec, source, list, true, &mut all)?;
        }
        let bytes: u64 = lists.iter().map(bytes_in).sum();
        // `parallel` has a bar of its own for its many small tasks.
        let is_brief = bytes == 0 || job.number.is_some() && bytes <= PIECE_BYTES as u64;
        let bar = if is_brief { ProgressBar::hidden() } else { progress_bar(bytes) };
        let bar = &bar.with_prefix("returning ").with_finish(ProgressFinish::AndClear);
        let writing = sources.iter().zip(&lists).map(|(source, list)| async move {
            let arrival =
                Arrival::new(self, &job.spec, source, list).map_err(|error| cannot_write(&self.path, &error))?;
            arrival.write(client, staging, losses, bar).await
        });
        let mut written = stream::iter(writing).buffer_unordered(MAX_PARALLEL_READS);
        while let Some(arrived) = written.try_next().await? {
            all.merge(arrived);
        }
        // After `mv`, the old file is the only local copy as long as the new one is not in its place.
        let may_delete = all.has_all(losses) && !all.has_conflicts();
        for (source, list) in sources.iter().zip(&lists) {
            if may_delete && deletes(source) {
                self.delete(&job.spec, source, list, false, &mut all)?;
            }
            self.hide_from_make(list);
        }
        Ok(all)
    }
}

fn bytes_in(list: &FileList) -> u64 {
    list.contents.tree.files.values().map(|file| file.size).sum()
}

/// Drops the changes in the directories of version control and in the trash. Some file systems ignore the case of names.
///
/// Returns those of the directories in which the job has written more than the index, which even `git status` renews.
fn remove_reserved(FileList { contents, originals, .. }: &mut FileList) -> BTreeSet<String> {
    let is_reserved = |part: &&Path| {
        let name = part.file_name().unwrap_or_default();
        VERSION_CONTROL.iter().chain(&[TRASH]).any(|reserved| name.eq_ignore_ascii_case(reserved))
    };
    let directory_of = |path: &str| Some(Path::new(path).ancestors().find(is_reserved)?.to_string_lossy().into_owned());
    let reserved: BTreeSet<String> = contents.tree.paths().filter_map(directory_of).collect();
    let written = contents.tree.files.keys().filter(|path| !path.ends_with("/index"));
    let written: BTreeSet<String> = written.filter_map(|path| directory_of(path)).collect();
    contents.tree.remove_all(&reserved);
    let is_free = |path: &String| !Path::new(path).ancestors().any(|part| is_reserved(&part));
    originals.files.retain(|path, _| is_free(path));
    originals.links.retain(|path, _| is_free(path));
    originals.directories.retain(is_free);
    written
}

impl Fetch<'_> {
    /// Returns false if the user has expected files, and there are none.
    pub(super) async fn copy_changes(
        self,
        job: &JobView,
        sources: &[Source],
        mut lists: Vec<FileList>,
    ) -> Result<bool, Failure> {
        let Self { session, client, args, staging, losses, .. } = self;
        let takes_all = args.paths.is_empty() && args.version == Version::default();
        let local = SyncedDir { takes_all, ..SyncedDir::at(&args.to) };
        let is_sender = local.sent_at(&job.spec).is_some();
        let is_unchanged = lists.iter().all(|list| list.contents.tree.entries() == 0)
            && !sources.iter().any(|source| source.is_removed);
        let has_deleted = lists.iter().any(|list| list.deleted_files().next().is_some());
        if !is_sender || !args.paths.is_empty() {
            let mut trees: Vec<Tree> = lists.iter_mut().map(|list| std::mem::take(&mut list.contents.tree)).collect();
            select(&args.paths, &mut trees)?;
            lists.iter_mut().zip(trees).for_each(|(list, tree)| list.contents.tree = tree);
        }
        let has_files = lists.iter().any(|list| list.contents.tree.entries() > 0);
        let arrived = local.write(client, job, sources, lists, staging, losses).await?;
        arrived.paths.iter().try_for_each(|path| print_path(session, &args.to.join(path)))?;
        self.arrived.borrow_mut().merge(arrived);
        if is_unchanged && args.paths.is_empty() && job.state == JobState::Succeeded {
            if !has_deleted {
                note(&format!("{} has changed no file", job.short_id()));
            }
            return Ok(true);
        }
        Ok(has_files)
    }
}

pub fn fetch_advice(ids: &[ObjectId]) -> String {
    match ids {
        [id] => format!("`flockwork fetch --follow {id}` brings its files here"),
        _ => "`flockwork fetch --follow ID` brings the files of each job here".to_owned(),
    }
}

/// Ends a command that has sent the current directory, and has waited for its jobs with the outcome `waited`.
///
/// `ended` is one of the jobs, if the command has read it. The exit code of a failed job counts before a failed copy.
pub async fn bring_back(client: &Client, ids: &[ObjectId], ended: Option<&JobView>, waited: Outcome) -> Outcome {
    let advice = fetch_advice(ids);
    let is_output_closed = waited.as_ref().is_err_and(|failure| failure.kind == Kind::OutputClosed);
    let mut code = match waited {
        Ok(code) => code,
        // The files are the result, so `| head` must not end the command before they are here.
        Err(_) if is_output_closed => ended.map_or(exit::SUCCESS, exit_code_for_shell),
        Err(failure) if ended.is_some() => {
            print_failure(&failure);
            failure.exit_code()
        }
        Err(failure) => return Err(failure.with_hint(format!("the job is not affected: {advice}"))),
    };
    let copying = async {
        match ended {
            None if is_output_closed => {
                let (job, _) = wait_once(client, ids[0], None).await?;
                code = exit_code_for_shell(&job);
                copy_all(client, ids, Some(&job)).await
            }
            ended => copy_all(client, ids, ended).await,
        }
    };
    // A signal drops the copy, which deletes its unfinished files.
    let (mut ctrl_c, mut termination) = (CtrlC::listen()?, Termination::listen(true)?);
    let stopped = |code: u8| {
        note(&advice);
        Ok(code)
    };
    let copied = tokio::select! {
        copied = Box::pin(copying) => copied,
        () = ctrl_c.pressed() => return stopped(exit::CANCELLED),
        code = termination.next() => return stopped(code),
    };
    let Err(mut failure) = copied else { return Ok(code) };
    if failure.hint.is_none() || failure.kind == Kind::Unreachable {
        failure = failure.with_hint(advice);
    }
    if code == exit::SUCCESS {
        return Err(failure);
    }
    print_failure(&failure);
    Ok(code)
}

/// Ends a `retry` that has waited for its jobs with the exit `code`. Those that this directory has sent return their files.
pub async fn bring_back_retries(client: &Client, ids: &[ObjectId], code: u8) -> Outcome {
    let local = SyncedDir::current();
    let jobs = stream::iter(ids).map(|id| wait_once(client, *id, None)).buffered(MAX_PARALLEL_READS);
    let jobs: Vec<JobView> = jobs.map_ok(|(job, _)| job).try_collect().await?;
    let (ours, others): (Vec<_>, Vec<_>) = jobs.iter().partition(|job| local.sent_at(&job.spec).is_some());
    note_waiting_files(others);
    let ids: Vec<ObjectId> = ours.iter().map(|job| job.id).collect();
    bring_back(client, &ids, None, Ok(code)).await
}

/// Says how to get the changes of ended jobs with `--sync`, for a command that does not return them.
pub fn note_waiting_files<'a>(jobs: impl IntoIterator<Item = &'a JobView>) {
    let synced = jobs.into_iter().filter(|job| job.spec.sync && job.state.is_terminal() && !job.removed);
    let ids: Vec<ObjectId> = synced.map(|job| job.id).collect();
    if !ids.is_empty() {
        note(&fetch_advice(&ids));
    }
}

async fn copy_all(client: &Client, ids: &[ObjectId], ended: Option<&JobView>) -> Result<(), Failure> {
    let local = &SyncedDir::current();
    let losses = &Losses::default();
    let copying = ids.iter().map(|id| async move {
        match ended.filter(|job| job.id == *id) {
            Some(job) => local.copy_job(client, job, losses).await,
            None => local.copy_job(client, &wait_once(client, *id, None).await?.0, losses).await,
        }
    });
    let mut copied = stream::iter(copying).buffer_unordered(MAX_PARALLEL_READS);
    let mut all = Arrived::default();
    while let Some(arrived) = copied.try_next().await? {
        all.merge(arrived);
    }
    // Under make, this line would follow each command.
    if std::env::var_os("MAKELEVEL").is_none()
        && let Some(paths) = listed(all.paths.iter().cloned(), all.paths.len())
    {
        note(&format!("returned {paths}"));
    }
    all.check(losses)
}
