//! `flockwork fetch` copies the files that jobs have left into a local directory.
//!
//! The files of an array's tasks come into one directory. If their names can be equal, each task gets a directory in it.
//! The files of a retried task come from the run that counts.

mod arrival;
mod bulk_lists;
mod copying;
mod destination;
mod file_list;
mod follow;
mod inputs;
mod journals;
pub mod losses;
mod merging;
pub mod named;
mod observer;
mod open_files;
mod parts;
mod patching;
mod path_state;
mod plan;
mod report;
mod root;
mod selection;
mod staging;
pub mod sync;
mod trash;
mod version;
mod writer;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use clap::Args;
use flockwork_client::http::Client;
use flockwork_client::jobs::collecting::mark_if_ended;
use flockwork_client::jobs::names::Intent;
use flockwork_client::jobs::notes;
use flockwork_client::jobs::tasks::counted_jobs;
use flockwork_client::jobs::work::{Works, note_newer_retry};
use flockwork_client::output::bars::{progress_bar, with_spinner};
use flockwork_client::output::error::{Failure, Kind, Outcome, exit};
use flockwork_client::output::json_array::JsonArrayOption;
use flockwork_client::output::render::{add_bar, note, printable};
use flockwork_client::session::Session;
use flockwork_client::signals::termination::Termination;
use flockwork_model::array::{Row, differs_between_tasks};
use flockwork_model::file::{Tree, listed};
use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_model::notes::NoteKind;
use flockwork_model::spec::Spec;
use flockwork_model::time::Timestamp;
use flockwork_views::{AttemptView, FilesView, JobView};
use futures_util::{StreamExt, TryStreamExt, stream};
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};

use self::bulk_lists::SmallFiles;
use self::file_list::FileList;
use self::losses::{Losses, has_no_copy};
use self::merging::Merged;
use self::report::Arrived;
use self::selection::select;
use self::staging::Staging;
use self::version::Version;
use crate::input_files::{Fact, PROJECT, Written};

/// The number of tasks whose notes are shown.
const MAX_SHOWN_NOTES: usize = 5;

/// The number of files, or of lists of files, that are read at the same time.
pub const MAX_PARALLEL_READS: usize = 8;

/// The arguments of `flockwork fetch`.
#[derive(Debug, Args)]
pub struct FetchArgs {
    /// Job, or array: then the files of all tasks
    #[arg(value_name = "ID")]
    job: String,
    /// Files to copy, such as 'plots/*.png' [default: all but hidden]
    #[arg(value_name = "PATH")]
    paths: Vec<String>,
    /// Directory to copy into
    #[arg(long, value_name = "DIR", default_value = ".")]
    to: PathBuf,
    /// Wait for the end like `wait`, and download while tasks still run
    #[arg(long, conflicts_with = "running")]
    follow: bool,
    /// Copy the whole flow of this step, into one directory for each step
    #[arg(long)]
    flow: bool,
    /// Of a schedule, copy only the newest run that has succeeded
    #[arg(long)]
    newest: bool,
    #[command(flatten)]
    version: Version,
    #[command(flatten)]
    json_array: JsonArrayOption,
}

impl FetchArgs {
    fn patterns(&self) -> Vec<String> {
        // A checkpoint is whole only with its hidden files, and a database with its journal.
        if self.version.checkpoint && self.paths.is_empty() {
            vec!["checkpoint*".to_owned()]
        } else {
            self.paths.clone()
        }
    }
}

/// One run of the command.
#[derive(Debug, Clone, Copy)]
struct Fetch<'a> {
    session: &'a Session,
    client: &'a Client,
    args: &'a FetchArgs,
    staging: Option<&'a Staging>,
    losses: &'a Losses,
    arrived: &'a RefCell<Arrived>,
    /// The exit code that the state of the work calls for.
    code: &'a Cell<u8>,
}

/// Whether the tasks share a directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Layout {
    Merged,
    Numbered,
}

/// A job whose files are fetched.
struct Source {
    id: ObjectId,
    short_id: String,
    /// The name of its own directory: the number of a task.
    directory: String,
    /// After a failure: the remark of its node, which names the files that were not kept.
    note: Option<String>,
    /// Says where the versions of earlier attempts are.
    earlier_versions: &'static str,
    is_removed: bool,
    has_succeeded: bool,
    /// Whether it has succeeded, but its result is not whole.
    is_incomplete: bool,
    /// The kinds of the notes that make it so. `None` stands for a kind of a later version.
    gaps: Vec<Option<NoteKind>>,
    submitted_at: Timestamp,
    /// The directory that it got. The tasks of a retry may have got a newer one than the others of their array.
    project: Option<ObjectId>,
    /// Whether each list that was read after the end of the job has the same files.
    has_one_list: bool,
    small_files: OnceCell<SmallFiles>,
    version: Version,
}

impl Source {
    /// Whether `list` is the whole result. It is also if it has the very files that the notes miss.
    fn is_whole_with(&self, list: &FileList<'_>, is_synced: bool) -> bool {
        let is_from_above = |path: &str| {
            let top = path.split('/').next().unwrap_or_default();
            top.starts_with("above") && top.contains(".flockwork-")
        };
        let is_delivered = |gap: &Option<NoteKind>| match gap {
            Some(NoteKind::StrandedFiles) => !list.unstored.is_empty(),
            // `--sync` promises each file in its place, and these arrive in a directory of their own.
            Some(NoteKind::FilesAbove) => !is_synced && list.tree.paths().any(is_from_above),
            Some(_) | None => false,
        };
        !self.is_incomplete || !self.gaps.is_empty() && self.gaps.iter().all(is_delivered)
    }

    /// The directory that it got as a task of `array`, or else as a single job.
    fn project_in(&self, array: &Spec) -> Option<ObjectId> {
        self.project.or(project_of(array))
    }

    /// The fact that its changes have arrived in a directory.
    fn return_fact(&self) -> Fact<'static> {
        if self.has_succeeded { Fact::Returned(self.id) } else { Fact::ReturnedUnfinished(self.id) }
    }

    /// Returns `None` if the task has no such files.
    fn of_task(task: &JobView, version: Version) -> Option<Self> {
        version.concerns(task).then(|| Self::of(task, version.of_task(task)))
    }

    fn of(job: &JobView, version: Version) -> Self {
        let failure = if job.state == JobState::Succeeded { None } else { job.representative_attempt() };
        let remark = failure.and_then(|attempt| attempt.remark.as_deref());
        let notes = job.representative_attempt().map(AttemptView::all_notes).unwrap_or_default();
        Self {
            id: job.id,
            short_id: job.short_id(),
            is_removed: job.removed,
            has_succeeded: job.state == JobState::Succeeded,
            is_incomplete: job.incomplete,
            gaps: notes.iter().filter(|note| !note.leaves_result_whole()).map(|note| note.kind.known()).collect(),
            submitted_at: job.submitted_at,
            project: project_of(&job.spec),
            has_one_list: job.state == JobState::Succeeded
                && job.attempts.len() == 1
                && job.checkpoint.is_none()
                && !job.removed,
            small_files: OnceCell::new(),
            earlier_versions: if job.attempts.len() > 1 {
                "`--attempt N` copies earlier versions"
            } else {
                "the old job has the earlier versions"
            },
            version,
            directory: job.number.unwrap_or_default().to_string(),
            note: remark.map(|remark| format!("warning: {}: {remark}", job.short_id())),
        }
    }
}

fn project_of(spec: &Spec) -> Option<ObjectId> {
    Some(spec.files_in.get(PROJECT)?.id)
}

pub async fn fetch(session: &Session, args: &FetchArgs) -> Outcome {
    let client = session.client()?.persistent();
    let mut works = Works::new(&client);
    // Each run has its own inputs, whereas the results of all runs belong together.
    let intent = if args.version.inputs { Intent::Output } else { Intent::Results };
    let named = session.find(&client, &args.job, intent).await?;
    let ids = if args.version.inputs { named.ids() } else { named.with_all_rows(&mut works).await? };
    let job = client.job(&ids[0]).await?;
    if args.newest && !job.is_schedule() {
        return Err(Failure::usage(format!("--newest: {} is no schedule", job.short_id())));
    }
    let fetch = Fetch {
        session,
        client: &client,
        args,
        staging: None,
        losses: &Losses::default(),
        arrived: &RefCell::default(),
        code: &Cell::new(exit::SUCCESS),
    };
    if args.version.inputs {
        return Box::pin(fetch.copy_inputs(&job, &ids[1..])).await;
    }
    if !args.follow {
        return fetch.copy_jobs(&job, &ids[1..]).await.map(|code| named.exit_code(code));
    }
    // A signal drops the command, which deletes its early downloads.
    let mut termination = Termination::listen(true)?;
    tokio::select! {
        outcome = Box::pin(fetch.follow(&job, &ids)) => outcome,
        code = termination.next() => Ok(code),
    }
}

impl Fetch<'_> {
    /// Copies the files of `job`, and of the further arrays of its list.
    async fn copy_jobs(self, job: &JobView, further: &[String]) -> Outcome {
        let Self { client, args, .. } = self;
        let has_copied = if job.is_schedule() {
            self.runs(job).await?
        } else if self.wants_flow(job) {
            self.steps(job).await?
        } else {
            if !job.is_array() {
                note_newer_retry(client, job).await;
            }
            let mut works = Works::new(client);
            let mut sources = self.sources(&mut works, job).await?;
            self.judge(job, &sources);
            for id in further {
                match client.job(id).await {
                    Ok(array) => {
                        let of_array = self.sources(&mut works, &array).await?;
                        self.judge(&array, &of_array);
                        sources.extend(of_array);
                    }
                    Err(failure) => self.losses.add(client, format!("the files of {id}"), None, failure).await?,
                }
            }
            copy(self, job, &sources, &args.to).await?.is_some()
        };
        let arrived = self.arrived.take();
        let is_only_checkpoint = args.version.checkpoint && !job.spec.keeps_files();
        if has_copied && (args.version == Version::default() || is_only_checkpoint) && arrived.has_all(self.losses) {
            mark_if_ended(client, job).await;
        }
        arrived.check(self.losses)?;
        if !has_copied {
            return Err(args.version.nothing_in(job));
        }
        // These options ask for unfinished files, and a schedule has no end.
        if args.version != Version::default() || job.is_schedule() {
            return Ok(exit::SUCCESS);
        }
        if self.code.get() == exit::FAILED && !args.follow {
            note(&format!("{} has not succeeded as a whole, so these files may be incomplete", job.short_id()));
        }
        Ok(self.code.get())
    }

    /// Sets the exit code if the `sources` of a job or array are not those of a success.
    fn judge(self, job: &JobView, sources: &[Source]) {
        let is_stopped_service = job.state == JobState::Cancelled && (job.spec.restart || !job.spec.serve.is_empty());
        let is_halted = job.state == JobState::Succeeded && job.tasks.is_some_and(|it| it.succeeded < it.total());
        // A task that is not created yet is no source.
        let has_each_task =
            job.state == JobState::Succeeded || sources.len() >= job.tasks.map_or(1, |it| it.total()) as usize;
        let has_succeeded = has_each_task && sources.iter().all(|source| source.has_succeeded);
        if !has_succeeded && !is_stopped_service && !is_halted {
            self.raise_code(exit::FAILED);
        }
    }

    /// Prints the paths that have arrived in `to`. The problems are named at the end of the command.
    fn report(self, arrived: Arrived, to: &Path) -> Result<(), Failure> {
        arrived.paths.iter().try_for_each(|path| print_path(self.session, &to.join(path)))?;
        self.arrived.borrow_mut().merge(arrived);
        Ok(())
    }

    fn raise_code(self, code: u8) {
        self.code.set(exit::combined(self.code.get(), code));
    }

    /// Returns the jobs in reach that have the files of `job`, and notes the others as losses.
    async fn sources(self, works: &mut Works<'_>, job: &JobView) -> Result<Vec<Source>, Failure> {
        works.accept_gaps();
        let sources = sources_of(works, job, self.args.version).await?;
        if let Some(failure) = works.take_gaps().into_iter().next() {
            let found: BTreeSet<u32> = sources.iter().filter_map(|source| source.directory.parse().ok()).collect();
            let planned = job.spec.array.iter().flat_map(|array| array.numbers().into_iter().flatten());
            let lacking: Vec<u32> = planned.filter(|number| !found.contains(number)).collect();
            let id = job.short_id();
            let tasks = listed(lacking.iter().map(|number| format!("{id}.{number}")), lacking.len());
            let tasks = tasks.unwrap_or_else(|| format!("further tasks of {id}"));
            self.losses.add(self.client, format!("the files of {tasks}"), None, failure).await?;
        }
        Ok(sources)
    }
}

/// Reads the list of each source, and shows its notes. With `has_others`, a list that is out of reach is only a loss.
async fn lists_of<'a>(
    client: &Client,
    job: &JobView,
    sources: &'a [Source],
    has_others: bool,
    staging: Option<&Staging>,
    losses: &Losses,
) -> Result<Vec<FileList<'a>>, Failure> {
    let bar = if sources.len() > 1 { tasks_bar(sources.len()) } else { ProgressBar::hidden() };
    let mut known = BTreeMap::new();
    for source in sources.iter().filter(|source| source.has_one_list) {
        if let Some(list) = staging.and_then(|staging| staging.take_list(source.id)) {
            known.insert(source.id, list);
        }
    }
    let unread = sources.iter().filter(|source| !known.contains_key(&source.id)).collect();
    known.extend(bulk_lists::read(client, unread, &bar).await?);
    bar.set_position(0);
    let mut listing = Vec::with_capacity(sources.len());
    for source in sources {
        let view = known.remove(&source.id);
        listing.push(async move {
            let (view, notes) = match view_of(client, source, view, job.tasks.is_some()).await {
                Err(failure) if has_others || has_no_copy(&failure) => {
                    let id = &source.short_id;
                    losses.add(client, format!("the files of {id}"), Some(id), failure).await?;
                    Default::default()
                }
                listed => listed?,
            };
            Ok::<_, Failure>((FileList::new(source, view)?, notes))
        });
    }
    let listing = stream::iter(listing).buffered(MAX_PARALLEL_READS).inspect(|_| bar.inc(1));
    let is_running = sources.iter().any(|source| source.version.running);
    let waiting = if is_running { "the node of the job stores its files" } else { "reading the list" };
    let (lists, notes): (Vec<FileList>, Vec<Vec<String>>) = with_spinner(waiting, listing.try_collect()).await?;
    bar.finish_and_clear();
    show_notes(notes.iter().flatten());
    Ok(lists)
}

/// Copies the files of `job`, which `sources` have. Returns `None` if there are none.
async fn copy(fetch: Fetch<'_>, job: &JobView, sources: &[Source], to: &Path) -> Result<Option<Layout>, Failure> {
    let Fetch { client, args, staging, losses, .. } = fetch;
    // Each step of a flow has a directory of its own.
    let has_others = job.tasks.is_some() || to != args.to;
    let mut lists = lists_of(client, job, sources, has_others, staging, losses).await?;
    if !lists.iter().all(|list| list.source.is_whole_with(list, job.spec.sync)) {
        fetch.raise_code(exit::INCOMPLETE);
    }
    if job.spec.sync && !args.version.checkpoint {
        return Ok(fetch.copy_changes(job, lists).await?.then_some(Layout::Merged));
    }
    select(&args.patterns(), &mut lists)?;
    let is_apart =
        job.tasks.is_some() && (args.version.checkpoint || is_table_with_common_names(job) || have_equal_names(&lists));
    let mut all = Merged::of(&lists, is_apart)
        .map_err(|path| Failure::internal(format!("two tasks have different files `{path}`")))?;
    if let Some(links) = listed_set(&all.contested) {
        note(&format!(
            "warning: skipped links that differ between the tasks: {links}. To get them, fetch a single task"
        ));
    }
    if all.tree.entries() == 0 {
        return Ok(None);
    }
    let mut written = Written::default();
    written.add(all.tree.paths().map(|path| to.join(path)));
    all.write(fetch, job, to).await?;
    if job.tasks.is_some() {
        warn_of_other_directories(to, &all.tree, is_apart);
    }
    Ok(Some(if is_apart { Layout::Numbered } else { Layout::Merged }))
}

fn print_path(session: &Session, path: &Path) -> Result<(), Failure> {
    let shown = path.strip_prefix(".").unwrap_or(path).to_string_lossy();
    if session.json_array.is_some() {
        session.print_result(&shown.into())?;
    } else {
        session.printer.line(&printable(&shown))?;
    }
    Ok(())
}

async fn sources_of(works: &mut Works<'_>, job: &JobView, version: Version) -> Result<Vec<Source>, Failure> {
    if job.tasks.is_none() {
        notes::show(job);
        return Ok(vec![Source::of(job, version)]);
    }
    if !job.is_array() {
        let mut runs = Vec::new();
        works.for_each_task(job.id, |run| runs.push(run)).await?;
        // The list of retries for the oldest run serves all.
        runs.sort_by_key(|run| run.id);
        let mut sources = Vec::new();
        for run in runs {
            let directory = run.number.unwrap_or_default().to_string();
            let counted = works.counted_run(run).await?;
            notes::show(&counted);
            sources.extend(Source::of_task(&counted, version).map(|source| Source { directory, ..source }));
        }
        return Ok(sources);
    }
    let jobs = counted_jobs(works, job, version == Version::default()).await?;
    for (_, task) in &jobs {
        notes::show(task);
    }
    Ok(jobs
        .iter()
        .filter_map(|(number, job)| Some(Source { directory: number.to_string(), ..Source::of_task(job, version)? }))
        .collect())
}

/// Names the directories in `to` that look like those of tasks, but got nothing. An earlier sweep may have left them.
fn warn_of_other_directories(to: &Path, fetched: &Tree, is_apart: bool) {
    let tops: BTreeSet<&str> = fetched.paths().filter_map(|path| path.split('/').next()).collect();
    let names_in = |dir: &Path| -> Vec<String> {
        let entries = dir.read_dir().into_iter().flatten().flatten();
        entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
    };
    let is_other = |name: &String| {
        !tops.contains(name.as_str())
            && names_in(&to.join(name)).iter().any(|inner| is_apart || tops.contains(inner.as_str()))
    };
    let numbered = names_in(to).into_iter().filter_map(|name| Some((name.parse::<u32>().ok()?, name)));
    let others: BTreeSet<(u32, String)> = numbered.filter(|(_, name)| is_other(name)).collect();
    if let Some(names) = listed(others.iter().map(|(_, name)| format!("{name}/")), others.len()) {
        note(&format!("warning: these directories got no files from this fetch, and keep their older ones: {names}"));
    }
}

/// Whether the tasks are rows of a table, and may leave files with one name. Their contents then decide nothing.
fn is_table_with_common_names(array: &JobView) -> bool {
    let first_line = array.spec.array.as_ref().and_then(|array| array.lines.first());
    first_line.is_some_and(|line| Row::parse(line).is_some())
        && array.spec.files_out.iter().any(|pattern| !differs_between_tasks(pattern))
}

/// Whether two of the jobs have different files with one name.
fn have_equal_names(lists: &[FileList<'_>]) -> bool {
    let mut known = BTreeMap::new();
    lists.iter().flat_map(|list| &list.tree.files).any(|(path, file)| *known.entry(path).or_insert(file.id) != file.id)
}

/// Shows of how many tasks something was read.
pub fn tasks_bar(tasks: usize) -> ProgressBar {
    let style =
        ProgressStyle::with_template("{wide_bar} {pos} of {len} tasks read").expect("the template is a valid constant");
    add_bar(ProgressBar::new(tasks as u64).with_style(style))
}

/// The bar for a command that returns the files of its own job. It is hidden for up to `max_hidden` bytes.
fn returning_bar(bytes: u64, max_hidden: usize) -> ProgressBar {
    let bar = if bytes > max_hidden as u64 { progress_bar(bytes) } else { ProgressBar::hidden() };
    bar.with_prefix("returning ").with_finish(ProgressFinish::AndClear)
}

/// Names the first of the paths for a message. Returns `None` if there are none.
fn listed_set(paths: &BTreeSet<String>) -> Option<String> {
    listed(paths.iter().cloned(), paths.len())
}

fn show_notes<'a>(mut notes: impl Iterator<Item = &'a String>) {
    notes.by_ref().take(MAX_SHOWN_NOTES).for_each(|text| note(text));
    let more = notes.count();
    if more > 0 {
        note(&format!("warning: further tasks with a note: {more}; `flockwork job ID.N` shows one"));
    }
}

/// Returns the list of a job, which may be `known` already, with notes for the user.
async fn view_of(
    client: &Client,
    source: &Source,
    known: Option<FilesView>,
    is_task: bool,
) -> Result<(FilesView, Vec<String>), Failure> {
    if is_task && source.is_removed {
        return Ok((
            FilesView::default(),
            vec![format!("warning: the files of task {} were removed", source.directory)],
        ));
    }
    let who = if is_task { format!("task {}: ", source.directory) } else { String::new() };
    let mut notes = Vec::from_iter(source.note.clone());
    let view = match known {
        Some(view) => view,
        None => match source.version.list(client, source.id).await {
            // A task may have ended meanwhile.
            Err(failure) if is_task && source.version.running && failure.kind == Kind::Refused => {
                notes.push(format!("warning: {who}{}", failure.message));
                Version::default().list(client, source.id).await?
            }
            view => view?,
        },
    };
    notes.extend(view.notes.iter().map(|note| format!("warning: {who}{note}")));
    if let Some(paths) = listed(view.replaced.iter().map(|path| format!("`{path}`")), view.replaced.len()) {
        notes.push(format!("{who}replaced by a later attempt: {paths}; {}", source.earlier_versions));
    }
    Ok((view, notes))
}

fn cannot_write(path: &Path, error: &io::Error) -> Failure {
    Failure::new(Kind::Failed, format!("cannot write {}: {error}", path.display()))
}
