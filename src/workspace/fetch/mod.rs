//! `flockwork fetch` copies the files that jobs have left into a local directory.
//!
//! The files of an array's tasks come into one directory. If their names can be equal, each task gets a directory in it.
//! The files of a retried task come from the run that counts.

mod bulk_lists;
mod copying;
mod destination;
mod follow;
mod inputs;
pub mod losses;
pub mod named;
mod parts;
mod patching;
mod placing;
mod report;
mod selection;
mod staging;
pub mod sync;
mod verdict;
mod version;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use clap::Args;
use destination::Destination;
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
use flockwork_model::file::{Attributes, FileRef, TOP, Tree, check_path, listed};
use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_model::notes::NoteKind;
use flockwork_model::stored::{Contents, TimeOrder};
use flockwork_model::time::Timestamp;
use flockwork_views::{AttemptView, FileView, FilesView, JobView, OriginalsView};
use futures_util::{StreamExt, TryStreamExt, stream};
use indicatif::{ProgressBar, ProgressStyle};

use self::bulk_lists::SmallFiles;
use self::copying::Wanted;
use self::losses::{Losses, has_no_copy};
use self::placing::Placer;
use self::report::Arrived;
use self::selection::select;
use self::staging::Staging;
use self::verdict::Entry;
use self::version::Version;
use crate::input_files;
use crate::input_files::{Written, reference_of};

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

/// The files of one job.
#[derive(Debug, Default)]
struct FileList {
    contents: Contents,
    /// The paths of the files that only the node of the job has.
    unstored: BTreeSet<String>,
    originals: OriginalsView,
}

impl FileList {
    /// Returns the entry that a job with `sync` got at this path.
    fn sent(&self, name: &str) -> Option<Entry> {
        Entry::of(&self.originals.files, &self.originals.links, name)
    }

    /// The files and links that a job with `sync` has deleted. This is true only as long as no files are deselected.
    fn deleted_files(&self) -> impl Iterator<Item = &str> {
        let sent = self.originals.files.keys().chain(self.originals.links.keys());
        sent.map(String::as_str).filter(|name| self.left(name).is_none())
    }

    /// Returns the file or link that the job has left at this path.
    fn left(&self, name: &str) -> Option<Entry> {
        Entry::of(&self.contents.tree.files, &self.contents.tree.attributes.links, name)
    }

    /// Whether a deleted entry is in the way, because the job has put a file in place of a directory, or the reverse.
    fn is_in_the_way(&self, name: &str) -> bool {
        self.contents.tree.select(name).is_some()
            || name.match_indices('/').any(|(at, _)| self.left(&name[..at]).is_some())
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
    fn is_whole_with(&self, list: &FileList, is_synced: bool) -> bool {
        let is_from_above = |path: &str| {
            let top = path.split('/').next().unwrap_or_default();
            top.starts_with("above") && top.contains(".flockwork-")
        };
        let is_delivered = |gap: &Option<NoteKind>| match gap {
            Some(NoteKind::StrandedFiles) => !list.unstored.is_empty(),
            // `--sync` promises each file in its place, and these arrive in a directory of their own.
            Some(NoteKind::FilesAbove) => !is_synced && list.contents.tree.paths().any(is_from_above),
            Some(_) | None => false,
        };
        !self.is_incomplete || !self.gaps.is_empty() && self.gaps.iter().all(is_delivered)
    }

    /// The beginning of the notes on its files.
    fn label(&self, is_task: bool) -> String {
        if is_task { format!("task {}: ", self.directory) } else { String::new() }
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
            project: job.spec.files_in.get(input_files::PROJECT).map(|project| project.id),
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
async fn lists_of(
    client: &Client,
    job: &JobView,
    sources: &[Source],
    has_others: bool,
    staging: Option<&Staging>,
    losses: &Losses,
) -> Result<Vec<FileList>, Failure> {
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
        let list = known.remove(&source.id);
        listing.push(async move {
            if let Some(list) = list {
                return checked_list(
                    list,
                    source,
                    &source.label(job.tasks.is_some()),
                    Vec::from_iter(source.note.clone()),
                );
            }
            match files_of(client, source, job.tasks.is_some()).await {
                Err(failure) if has_others || has_no_copy(&failure) => {
                    losses
                        .add(client, format!("the files of {}", source.short_id), Some(&source.short_id), failure)
                        .await?;
                    Ok((FileList::default(), Vec::new()))
                }
                listed => listed,
            }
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
    let Fetch { session, client, args, staging, losses, .. } = fetch;
    // Each step of a flow has a directory of its own.
    let has_others = job.tasks.is_some() || to != args.to;
    let mut lists = lists_of(client, job, sources, has_others, staging, losses).await?;
    if !sources.iter().zip(&lists).all(|(source, list)| source.is_whole_with(list, job.spec.sync)) {
        fetch.raise_code(exit::INCOMPLETE);
    }
    if job.spec.sync && !args.version.checkpoint {
        return Ok(fetch.copy_changes(job, sources, lists).await?.then_some(Layout::Merged));
    }
    let mut trees: Vec<Tree> = lists.iter_mut().map(|list| std::mem::take(&mut list.contents.tree)).collect();
    let modes: Vec<_> = trees.iter().map(|tree| tree.attributes.directories.clone()).collect();
    select(&args.patterns(), &mut trees)?;
    let is_apart =
        job.tasks.is_some() && (args.version.checkpoint || is_table_with_common_names(job) || have_equal_names(&trees));
    let directory_of = |source: &Source| if is_apart { format!("{}/", source.directory) } else { String::new() };
    let directory_modes =
        sources.iter().zip(modes).flat_map(|(source, modes)| below(&directory_of(source), modes)).collect();
    let (mut all, mut files, mut contested) = (Tree::default(), Vec::new(), BTreeSet::new());
    for ((source, tree), FileList { contents: list, unstored, .. }) in sources.iter().zip(trees).zip(lists) {
        let (newest, now) = (list.times.values().copied().max().unwrap_or_default(), SystemTime::now());
        let (dir, Attributes { directories, links, modes }) = (directory_of(source), tree.attributes);
        let copies = tree.files.iter().map(|(name, file)| Wanted {
            source,
            name: name.clone(),
            path: format!("{dir}{name}"),
            place: list.places.get(&file.id).copied(),
            is_unstored: unstored.contains(name),
            modified: list.times.get(name).map(|rank| TimeOrder::time_of(*rank, newest, now)),
        });
        files.extend(copies.filter(|copy| !all.files.contains_key(&copy.path)));
        let attributes =
            Attributes { directories: below(&dir, directories), links: below(&dir, links), modes: below(&dir, modes) };
        all.merge(&Tree { files: below(&dir, tree.files), attributes }, &mut contested)
            .map_err(|path| Failure::internal(format!("two tasks have different files `{path}`")))?;
    }
    if let Some(links) = listed(contested.iter().cloned(), contested.len()) {
        note(&format!(
            "warning: skipped links that differ between the tasks: {links}. To get them, fetch a single task"
        ));
    }
    if all.entries() == 0 {
        return Ok(None);
    }
    // `--in` sends the targets of links, and `--out` may bring them back unchanged.
    files.retain(|Wanted { path, .. }| !is_behind_link(to, path) || !has_content(&to.join(path), all.files[path]));
    files.retain(|Wanted { name, path, .. }| !named::is_unchanged_data(job, name, &to.join(path), all.files[path]));
    all.attributes.directories.retain(|path, _| !is_behind_link(to, path) || !to.join(path).is_dir());
    let _written = Written::to_paths(paths_of(&all).map(|path| to.join(path)));
    let destination = Destination::open(to, &directory_modes).map_err(|error| cannot_write(to, &error))?;
    let bar = progress_bar(all.files.values().map(|file| file.size).sum());
    let arrived = Placer::new(job, sources, destination, to).write(fetch, &all, files, &bar).await?;
    bar.finish_and_clear();
    for path in &arrived.paths {
        print_path(session, &to.join(path))?;
    }
    fetch.arrived.borrow_mut().merge(arrived);
    if job.tasks.is_some() {
        warn_of_other_directories(to, &all, is_apart);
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
    let tops: BTreeSet<&str> = paths_of(fetched).filter_map(|path| path.split('/').next()).collect();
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

/// Whether two of the trees have different files with one name.
fn have_equal_names(trees: &[Tree]) -> bool {
    let mut known = BTreeMap::new();
    trees.iter().flat_map(|tree| &tree.files).any(|(path, file)| *known.entry(path).or_insert(file.id) != file.id)
}

/// Puts `dir` before each path.
fn below<T>(dir: &str, entries: BTreeMap<String, T>) -> BTreeMap<String, T> {
    entries.into_iter().map(|(path, entry)| (format!("{dir}{path}"), entry)).collect()
}

/// Shows of how many tasks something was read.
pub fn tasks_bar(tasks: usize) -> ProgressBar {
    let style =
        ProgressStyle::with_template("{wide_bar} {pos} of {len} tasks read").expect("the template is a valid constant");
    add_bar(ProgressBar::new(tasks as u64).with_style(style))
}

/// Whether `path`, or a directory above it, is a link in `dir`.
fn is_behind_link(dir: &Path, path: &str) -> bool {
    Path::new(path).ancestors().any(|part| !part.as_os_str().is_empty() && dir.join(part).is_symlink())
}

fn has_content(path: &Path, file: FileRef) -> bool {
    path.metadata().is_ok_and(|found| found.is_file() && found.len() == file.size)
        && reference_of(path).is_ok_and(|found| found.id == file.id)
}

fn show_notes<'a>(mut notes: impl Iterator<Item = &'a String>) {
    notes.by_ref().take(MAX_SHOWN_NOTES).for_each(|text| note(text));
    let more = notes.count();
    if more > 0 {
        note(&format!("warning: further tasks with a note: {more}; `flockwork job ID.N` shows one"));
    }
}

/// Lists the files of a job, with notes for the user. No path and no link of the result leads out of the directory.
async fn files_of(client: &Client, source: &Source, is_task: bool) -> Result<(FileList, Vec<String>), Failure> {
    if is_task && source.is_removed {
        return Ok((
            FileList::default(),
            vec![format!("warning: the files of task {} were removed", source.directory)],
        ));
    }
    let (mut list, mut all_notes) = (source.version.list(client, source.id).await, Vec::from_iter(source.note.clone()));
    let who = source.label(is_task);
    // A task may have ended meanwhile.
    if let Some(failure) =
        list.as_ref().err().filter(|failure| is_task && source.version.running && failure.kind == Kind::Refused)
    {
        all_notes.push(format!("warning: {who}{}", failure.message));
        list = Version::default().list(client, source.id).await;
    }
    checked_list(list?, source, &who, all_notes)
}

/// Converts the answer of a node. Its notes are added to `all_notes`, and begin with `who`.
fn checked_list(
    FilesView { files, times, attributes, replaced, notes, originals }: FilesView,
    source: &Source,
    who: &str,
    mut all_notes: Vec<String>,
) -> Result<(FileList, Vec<String>), Failure> {
    all_notes.extend(notes.iter().map(|note| format!("warning: {who}{note}")));
    let replaced = listed(replaced.iter().map(|path| format!("`{path}`")), replaced.len());
    all_notes.extend(
        replaced.map(|paths| format!("{who}replaced by a later attempt: {paths}; {}", source.earlier_versions)),
    );
    let mut attributes = attributes.unwrap_or_default();
    attributes.directories.remove(TOP);
    let unstored = files.iter().filter(|file| file.unstored).map(|file| file.path.clone()).collect();
    let places = files.iter().filter_map(|listed| Some((listed.file.id, listed.place?))).collect();
    let files = files.into_iter().map(|FileView { path, file, .. }| (path, file));
    let tree = Tree { files: files.collect(), attributes };
    let valid = paths_of(&tree).try_for_each(|path| check_path("path", path));
    valid.and_then(|()| tree.attributes.validate()).map_err(|invalid| Failure::internal(invalid.to_string()))?;
    let mut contents = Contents { tree, places, ..Contents::default() };
    contents.set_times(times.into_iter());
    Ok((FileList { contents, unstored, originals: originals.unwrap_or_default() }, all_notes))
}

fn paths_of(tree: &Tree) -> impl Iterator<Item = &String> {
    tree.files.keys().chain(tree.attributes.links.keys()).chain(tree.attributes.directories.keys())
}

fn cannot_write(path: &Path, error: &io::Error) -> Failure {
    Failure::new(Kind::Failed, format!("cannot write {}: {error}", path.display()))
}
