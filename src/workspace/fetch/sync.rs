//! Brings the changes of jobs with `--sync` back, for `run`, `submit --wait`, `parallel` and `fetch`.
//!
//! - No local change is overwritten: see [`plan`](super::plan). A deleted file goes to the [`trash`](super::trash).
//! - Nothing is written into the directories of version control.
//! - Hidden files return unasked only to the directory that has sent the job. Another user's job could otherwise plant
//!   a file such as `.envrc`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use flockwork_client::http::Client;
use flockwork_client::jobs::collecting::mark_if_ended;
use flockwork_client::jobs::facts::exit_code_for_shell;
use flockwork_client::jobs::watcher::wait_once;
use flockwork_client::jobs::work::Works;
use flockwork_client::output::error::{Failure, Kind, Outcome, exit, print_failure};
use flockwork_client::output::render::note;
use flockwork_client::signals::ctrl_c::CtrlC;
use flockwork_client::signals::termination::Termination;
use flockwork_model::file::{PIECE_BYTES, TOP};
use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_model::spec::Spec;
use flockwork_model::stored::local_names::VERSION_CONTROL;
use flockwork_views::JobView;
use futures_util::{StreamExt, TryStreamExt, stream};

use super::arrival::Arrival;
use super::copying::Copier;
use super::file_list::FileList;
use super::losses::Losses;
use super::named::Copied;
use super::plan::Policy;
use super::report::Arrived;
use super::root::Root;
use super::staging::Staging;
use super::version::Version;
use super::{Fetch, MAX_PARALLEL_READS, Source, listed_set, lists_of, project_of, returning_bar, select, sources_of};
use crate::input_files::Fact;
use crate::input_files::temporary_names::TRASH;

/// A directory that this command has sent with `--sync`.
#[derive(Debug)]
pub struct SyncedDir(Root);

impl SyncedDir {
    pub fn current() -> Self {
        Self(Root { has_sent_job: true, ..Root::new(Path::new(TOP), Policy::ThreeWay) })
    }

    /// When this directory was listed for the job. `None` if another directory has sent it.
    pub fn sent_at(&self, spec: &Spec) -> Option<SystemTime> {
        self.0.sent_at(project_of(spec))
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
        Ok(!sources.iter().all(|source| self.0.ledger.has(&source.return_fact())))
    }

    /// Writes the changes of a task that has ended. For `before_write`, see [`copy_named`](super::named::copy_named).
    pub async fn copy_task<Guard>(
        &self,
        client: &Client,
        task: &JobView,
        before_write: impl AsyncFn(Vec<PathBuf>, u64) -> Guard,
    ) -> Result<Copied, Failure> {
        let source = Source::of(task, Version::at_end_of(task));
        let list = FileList::read(client, &source).await?;
        let bytes = bytes_in(&list);
        let changed = list.tree.paths().chain(list.deleted_files());
        let _guard = before_write(changed.map(|path| self.0.join(path)).collect(), bytes).await;
        let losses = Losses::default();
        write_changes(&self.0, client, task, vec![list], None, &losses).await?.check(&losses)?;
        Ok(Copied { bytes, ..Copied::default() })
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
        sources
            .retain(|source| !(job.is_array() && is_earlier(source) && self.0.ledger.has(&Fact::Returned(source.id))));
        // The command has printed the reason of a failure.
        sources.iter_mut().for_each(|source| source.note = None);
        let lists = lists_of(client, job, &sources, job.is_array(), None, losses).await?;
        let arrived = write_changes(&self.0, client, job, lists, None, losses).await?;
        if job.uncollected && arrived.has_all(losses) {
            mark_if_ended(client, job).await;
        }
        Ok(arrived)
    }
}

/// Brings the changes of a job, or of the tasks of an array, into the root.
async fn write_changes(
    root: &Root,
    client: &Client,
    job: &JobView,
    mut lists: Vec<FileList<'_>>,
    staging: Option<&Staging>,
    losses: &Losses,
) -> Result<Arrived, Failure> {
    let mut all = Arrived::default();
    for path in lists.iter_mut().flat_map(remove_reserved) {
        all.add_refusal(&root.path, &path, &std::io::Error::other(format!("--sync writes nothing into {path}")))?;
    }
    let mut arrivals: Vec<Arrival> = lists.iter().map(|list| Arrival::new(root, &job.spec, list)).collect();
    // This comes before the first write, so that no task replaces a file that a reused task returns too.
    for arrival in &arrivals {
        arrival.note_outputs();
    }
    for arrival in &arrivals {
        arrival.delete(true, &mut all)?;
    }
    // `parallel` has a bar of its own for its many small tasks.
    let bar = &returning_bar(lists.iter().map(bytes_in).sum(), if job.number.is_some() { PIECE_BYTES } else { 0 });
    let copier = Copier { client, staging, losses: Some(losses), bar };
    let writing = stream::iter(&mut arrivals).map(|arrival| arrival.write(copier)).buffer_unordered(MAX_PARALLEL_READS);
    for arrived in writing.try_collect::<Vec<_>>().await? {
        all.merge(arrived);
    }
    // After `mv`, the old file is the only local copy as long as the new one is not in its place.
    let may_delete = all.has_all(losses) && !all.has_conflicts();
    for arrival in &arrivals {
        if may_delete {
            arrival.delete(false, &mut all)?;
        }
        arrival.hide_from_make();
    }
    Ok(all)
}

fn bytes_in(list: &FileList<'_>) -> u64 {
    list.tree.files.values().map(|file| file.size).sum()
}

/// Drops the changes in the directories of version control and in the trash. Some file systems ignore the case of names.
///
/// Returns those of the directories in which the job has written more than the index, which even `git status` renews.
fn remove_reserved(FileList { tree, originals, .. }: &mut FileList<'_>) -> BTreeSet<String> {
    let is_reserved = |part: &&Path| {
        let name = part.file_name().unwrap_or_default();
        VERSION_CONTROL.iter().chain(&[TRASH]).any(|reserved| name.eq_ignore_ascii_case(reserved))
    };
    let directory_of = |path: &str| Some(Path::new(path).ancestors().find(is_reserved)?.to_string_lossy().into_owned());
    let reserved: BTreeSet<String> = tree.paths().filter_map(directory_of).collect();
    let written = tree.files.keys().filter(|path| !path.ends_with("/index"));
    let written: BTreeSet<String> = written.filter_map(|path| directory_of(path)).collect();
    tree.remove_all(&reserved);
    let is_free = |path: &String| !Path::new(path).ancestors().any(|part| is_reserved(&part));
    originals.files.retain(|path, _| is_free(path));
    originals.links.retain(|path, _| is_free(path));
    originals.directories.retain(is_free);
    written
}

impl Fetch<'_> {
    /// Returns false if the user has expected files, and there are none.
    pub(super) async fn copy_changes(self, job: &JobView, mut lists: Vec<FileList<'_>>) -> Result<bool, Failure> {
        let Self { client, args, staging, losses, .. } = self;
        let takes_all = args.paths.is_empty() && args.version == Version::default();
        let root = Root { takes_all, ..Root::new(&args.to, Policy::ThreeWay) };
        let is_unchanged = lists.iter().all(|list| list.tree.entries() == 0 && !list.source.is_removed);
        let has_deleted = lists.iter().any(|list| list.deleted_files().next().is_some());
        if root.sent_at(project_of(&job.spec)).is_none() || !args.paths.is_empty() {
            select(&args.paths, &mut lists)?;
        }
        let has_files = lists.iter().any(|list| list.tree.entries() > 0);
        self.report(write_changes(&root, client, job, lists, staging, losses).await?, &args.to)?;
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
        && let Some(paths) = listed_set(&all.paths)
    {
        note(&format!("returned {paths}"));
    }
    all.check(losses)
}
