//! `flockwork ps` lists jobs, tasks or steps.

use std::collections::{BTreeMap, HashSet};
use std::io::IsTerminal;
use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, ValueEnum};
use flockwork_client::cluster::split_reason;
use flockwork_client::http::Client;
use flockwork_client::http::call::{read_answer, read_item};
use flockwork_client::http::job_list::{PAGE_SIZE, note_missing_jobs, warn_of_absent_holders};
use flockwork_client::jobs::facts::with_other_nodes;
use flockwork_client::jobs::flow_steps::flows_of;
use flockwork_client::jobs::names::Intent;
use flockwork_client::jobs::since::Since;
use flockwork_client::lists::{Entry, List, state_hash, watch};
use flockwork_client::output::error::{Failure, Kind, Outcome, exit};
use flockwork_client::output::render::{
    OutputForm, Printer, Tone, note, now, printable, shortened, span, span_between,
};
use flockwork_client::session::Session;
use flockwork_model::array::TaskCounts;
use flockwork_model::id::NodeId;
use flockwork_model::job::{CacheKey, JobState};
use flockwork_model::time::Timestamp;
use flockwork_views::{JobSelection, JobView, ListView, ShortJobView, short_id_of};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::history::word_after_retry;

/// The number of jobs on a page with only the fields of a table.
const ROWS_PAGE_SIZE: usize = 5_000;

/// A list reserves space for up to so many jobs, so that it is not copied while it grows. Unused space takes no memory.
const MAX_RESERVED_ENTRIES: usize = 1 << 18;

/// The jobs behind a cut table are counted up to this number.
const MAX_COUNTED_JOBS: usize = 1_000;

/// A table asks about the retries of at most so many rows, which is the limit of one request.
const MAX_ROWS_WITH_RETRIES: usize = 200;

const DEFAULT_LIMIT: usize = 50;

/// `flockwork ps`.
#[derive(Debug, Clone, Args)]
pub(crate) struct PsArgs {
    /// List the tasks of this array, or the steps of this flow: its id, the beginning of it, or `last`
    #[arg(value_name = "ARRAY")]
    array: Option<String>,
    /// Take ARRAY as a step, and list all steps of its flow
    #[arg(long, requires = "array")]
    flow: bool,
    /// List only jobs in this state
    #[arg(long, value_enum)]
    state: Option<StateName>,
    /// List only jobs whose name matches: * is any text, ? is one character
    #[arg(long, value_name = "PATTERN")]
    name: Option<String>,
    /// Take --name as the exact name: * and ? are no wildcards
    #[arg(long, requires = "name")]
    exact: bool,
    /// List the tasks of all arrays and the runs of all schedules, instead of the jobs
    #[arg(long, conflicts_with = "array")]
    tasks: bool,
    /// List only jobs whose last attempt is on this node (ID or name); with --state running also the tasks of arrays
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// List only jobs in this queue
    #[arg(long, value_name = "QUEUE")]
    queue: Option<String>,
    /// List only the jobs that were submitted with your token's name, or like you without a token
    #[arg(long)]
    mine: bool,
    /// List only the jobs of this user, as `usage` names them
    #[arg(long, value_name = "NAME", conflicts_with = "mine", value_parser = NonEmptyStringValueParser::new())]
    user: Option<String>,
    /// Leave out the jobs that ended before then, such as 12h, 18:00 or yesterday, and show the user of each job
    #[arg(long, value_name = "TIME", value_parser = Since::parse)]
    since: Option<Since>,
    /// List at most this many jobs, newest first
    #[arg(short = 'n', long, value_name = "N", default_value_t = DEFAULT_LIMIT, conflicts_with = "all")]
    limit: usize,
    /// List all jobs
    #[arg(short, long)]
    all: bool,
    /// Print only the ids, like -o id
    #[arg(short, long)]
    quiet: bool,
    /// Print the list again after each change, until Ctrl-C
    #[arg(short, long)]
    watch: bool,
}

impl PsArgs {
    fn selection(&self) -> JobSelection {
        JobSelection { since: self.since.map(|since| since.start(now())), user: self.user.clone() }
    }

    fn shows_users(&self, form: OutputForm) -> bool {
        form == OutputForm::Wide || self.since.is_some()
    }
}

/// A job state, as a value of `--state`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum StateName {
    Pending,
    Running,
    Succeeded,
    Failed,
    Cancelled,
}

impl From<StateName> for JobState {
    fn from(name: StateName) -> Self {
        match name {
            StateName::Pending => Self::Pending,
            StateName::Running => Self::Running,
            StateName::Succeeded => Self::Succeeded,
            StateName::Failed => Self::Failed,
            StateName::Cancelled => Self::Cancelled,
        }
    }
}

pub(crate) async fn ps(session: &Session, args: &PsArgs) -> Outcome {
    let client = session.client()?;
    let mut arrays = session.find_all(&client, args.array.as_slice(), Intent::Read).await?;
    if args.flow {
        arrays = flows_of(&client, &arrays).await?.iter().map(ToString::to_string).collect();
    }
    let form = if args.quiet { OutputForm::Id } else { session.printer.form };
    if args.watch {
        let client = client.persistent();
        return watch(&client, form, async || Ok(list(&client, args, &arrays, form).await?.0)).await;
    }
    let printer = Printer::new(form);
    // One more entry shows whether the list is cut. A script that asks for a few ids wants no note.
    let notes_cut = printer.is_for_people() || form == OutputForm::Id && args.limit == DEFAULT_LIMIT;
    let limit = args.limit.saturating_add(usize::from(notes_cut && args.limit > 0));
    let (mut jobs, missing) = list(&client, &PsArgs { limit, ..args.clone() }, &arrays, form).await?;
    let is_cut = !args.all && jobs.entries.len() > args.limit;
    let shown = is_cut.then(|| {
        jobs.entries.truncate(args.limit);
        jobs.entries.iter().map(|entry| entry.id.clone()).collect()
    });
    jobs.print(printer)?;
    if let Some(shown) = shown {
        note_cut(&client, args, &arrays, &shown).await?;
    }
    note_missing_jobs(&missing);
    let asks_for_failures = args.since.is_some() && args.state == Some(StateName::Failed);
    if asks_for_failures && printer.is_for_people() && arrays.is_empty() && !args.tasks {
        // A schedule stays pending when its run fails.
        let (failed_tasks, _) = read_all_tasks(&client, args, 1, OutputForm::Id).await?;
        if !failed_tasks.is_empty() {
            note("tasks of arrays or runs of schedules have failed; --tasks lists them");
        }
    }
    if printer.is_for_people()
        && std::io::stdout().is_terminal()
        && let Some(reason) = split_reason(&client).await
    {
        note(&format!("the other side of a split may have more jobs; {reason}"));
    }
    Ok(exit::SUCCESS)
}

/// Says that the table is cut, and counts the unfinished jobs that it lacks.
async fn note_cut(client: &Client, args: &PsArgs, arrays: &[String], shown: &HashSet<String>) -> Result<(), Failure> {
    let mut counts = Vec::new();
    for state in
        [StateName::Running, StateName::Pending].into_iter().filter(|it| args.state.is_none_or(|state| state == *it))
    {
        let args = PsArgs { state: Some(state), limit: shown.len() + MAX_COUNTED_JOBS, ..args.clone() };
        let entries = list(client, &args, arrays, OutputForm::Table).await?.0.entries;
        let count = entries.iter().filter(|entry| !shown.contains(&entry.id)).count();
        let bound = if entries.len() < args.limit { "" } else { "at least " };
        if count > 0 {
            counts.push(format!("{bound}{count} {}", JobState::from(state).as_str()));
        }
    }
    let among = if counts.is_empty() { String::new() } else { format!(", among them {}", counts.join(" and ")) };
    note(&format!("there are more jobs{among}; --all lists them"));
    Ok(())
}

/// Reads the jobs that `ps` shows. Also returns the nodes for whose jobs no node answered.
async fn list(
    client: &Client,
    args: &PsArgs,
    arrays: &[String],
    form: OutputForm,
) -> Result<(List, Vec<NodeId>), Failure> {
    let wanted = if args.all { usize::MAX } else { args.limit };
    let (entries, mut missing) = match args.tasks {
        true => read_all_tasks(client, args, wanted, form).await?,
        false if arrays.len() > 1 => read_tasks(client, args, arrays, wanted, form).await?,
        false => read_entries(client, args, arrays.first().map(String::as_str), wanted, form).await?,
    };
    missing.sort();
    missing.dedup();
    Ok((table_of(entries, args.shows_users(form)), missing))
}

fn table_of(entries: Vec<Entry>, shows_users: bool) -> List {
    let mut header = vec!["ID", "STATE", "NODE", "ATTEMPT", "AGE", "TIME"];
    header.extend(shows_users.then_some("PERSON"));
    header.push("JOB");
    if entries.iter().any(|entry| entry.row.split('\t').count() > header.len()) {
        header.push("INPUT");
    }
    List { header, texts: &["NODE", "PERSON", "JOB", "INPUT"], entries }
}

/// Reads up to `wanted` tasks that match the options, from one array or schedule after the other, the newest first.
async fn read_all_tasks(
    client: &Client,
    args: &PsArgs,
    wanted: usize,
    form: OutputForm,
) -> Result<(Vec<Entry>, Vec<NodeId>), Failure> {
    let mut arrays = Vec::new();
    let selection = args.selection();
    let add = |job: ShortJobView| {
        if job.tasks.is_some() && selection.accepts_row(&job) {
            arrays.push(job.id.to_string());
        }
    };
    let missing = client.jobs().rows().for_each(add).await?;
    let (entries, without_answer) = read_tasks(client, args, &arrays, wanted, form).await?;
    Ok((entries, [missing, without_answer].concat()))
}

async fn read_tasks(
    client: &Client,
    args: &PsArgs,
    arrays: &[String],
    wanted: usize,
    form: OutputForm,
) -> Result<(Vec<Entry>, Vec<NodeId>), Failure> {
    let (mut entries, mut missing) = (Vec::new(), Vec::new());
    for array in arrays {
        if entries.len() >= wanted {
            break;
        }
        match read_entries(client, args, Some(array), wanted - entries.len(), form).await {
            Ok((tasks, without_answer)) => {
                entries.extend(tasks);
                missing.extend(without_answer);
            }
            // The array has expired meanwhile.
            Err(failure) if failure.kind == Kind::NotFound => {}
            Err(failure) => return Err(failure),
        }
    }
    Ok((entries, missing))
}

/// Reads up to `wanted` jobs that match the options, or such tasks of `array`.
async fn read_entries(
    client: &Client,
    args: &PsArgs,
    array: Option<&str>,
    wanted: usize,
    form: OutputForm,
) -> Result<(Vec<Entry>, Vec<NodeId>), Failure> {
    let printer = Printer::new(form);
    // The short form of many jobs is read several times as fast.
    let is_short = matches!(form, OutputForm::Table | OutputForm::Wide | OutputForm::Id);
    let has_rows = args.watch || printer.is_for_people();
    let page_size = if is_short { ROWS_PAGE_SIZE } else { PAGE_SIZE };
    let list = array
        .map_or_else(|| client.jobs(), |array| client.tasks(array))
        .in_state(args.state.map(JobState::from))
        .named(args.name.as_deref())
        .exact(args.exact)
        .on_node(args.node.as_deref())
        .in_queue(args.queue.as_deref())
        .mine(args.mine)
        .since(args.since.map(Since::period))
        .of_user(args.user.as_deref());
    let read = async |cursor: Option<&str>, count: usize| {
        let limit = count.min(page_size);
        if is_short {
            list.clone().rows().page(limit, cursor).only_printed().bytes().await
        } else {
            list.page(limit, cursor).only_printed().bytes().await
        }
    };
    let layout = RowLayout { printer, shows_users: args.shows_users(form), state_word: None };
    let (mut entries, mut missing) = (Vec::with_capacity(wanted.min(MAX_RESERVED_ENTRIES)), Vec::new());
    // The jobs of a Python `map` share a row, unless the user has asked for them by name.
    let joins_maps = printer.is_for_people() && args.name.is_none();
    let mut maps: BTreeMap<CacheKey, (usize, Box<ShortJobView>)> = BTreeMap::new();
    // The newest jobs come first, so a whole list shows each retry before the job that it repeats.
    let mut may_have_retry = args.state.is_some() || array.is_some();
    let mut retried: Vec<(usize, ShortJobView)> = Vec::new();
    let mut body = read(None, wanted).await?;
    loop {
        // The node writes the next page while this one is read.
        let early_cursor = leading_cursor(&body).filter(|_| wanted - entries.len() >= 2 * page_size);
        let following = async {
            let Some(cursor) = early_cursor else { return Ok(None) };
            read(Some(&cursor), wanted).await.map(Some)
        };
        let reading = tokio::task::spawn_blocking(move || items_of(layout, &body, is_short, has_rows));
        let (page, following) = tokio::join!(reading, following);
        let page = page.map_err(|error| Failure::internal(error.to_string()))??;
        warn_of_absent_holders(&page);
        for item in page.jobs {
            match item {
                Item::Entry(entry) => entries.push(entry),
                Item::MaybeRetried(job) => {
                    may_have_retry |= job.retry_of.is_some();
                    if may_have_retry && retried.len() < MAX_ROWS_WITH_RETRIES {
                        retried.push((entries.len(), (*job).clone()));
                    }
                    entries.push(entry_of(layout, now(), *job, Value::Null));
                }
                Item::OfMap(map, job) => {
                    if let Some((_, row)) = maps.get_mut(&map) {
                        add_to_row(row, &job);
                        continue;
                    }
                    if joins_maps {
                        maps.insert(map, (entries.len(), job.clone()));
                    }
                    entries.push(entry_of(layout, now(), *job, Value::Null));
                }
            }
        }
        entries.truncate(wanted);
        missing.extend(page.missing);
        let Some(cursor) = page.next_cursor.filter(|_| entries.len() < wanted) else { break };
        body = match following? {
            Some(body) => body,
            None if maps.is_empty() => read(Some(&cursor), wanted - entries.len()).await?,
            None => read(Some(&cursor), page_size).await?,
        };
    }
    for (position, row) in maps.into_values() {
        if let Some(entry) = entries.get_mut(position) {
            *entry = entry_of(layout, now(), *row, Value::Null);
        }
    }
    add_retries(client, layout, retried, &mut entries).await;
    Ok((entries, missing))
}

/// Shows these jobs, which have these positions in `entries`, as they are after their retries.
async fn add_retries(client: &Client, layout: RowLayout, jobs: Vec<(usize, ShortJobView)>, entries: &mut [Entry]) {
    if jobs.is_empty() {
        return;
    }
    let ids = Vec::from_iter(jobs.iter().map(|(_, job)| job.id));
    // Without an answer, each row shows its own run.
    let Ok(views) = client.retries(&ids).await else { return };
    for (position, job) in jobs {
        if let (Some(view), Some(entry)) = (views.get(&job.id.to_string()), entries.get_mut(position)) {
            let layout = RowLayout { state_word: word_after_retry(job.state, view.state), ..layout };
            *entry = entry_of(layout, now(), ShortJobView { tasks: view.tasks.or(job.tasks), ..job }, Value::Null);
        }
    }
}

/// Adds an older job to the row of its `map`. The row has the id and the state of the job that matters most.
fn add_to_row(row: &mut ShortJobView, older: &ShortJobView) {
    const BY_IMPORTANCE: [JobState; 5] =
        [JobState::Succeeded, JobState::Cancelled, JobState::Failed, JobState::Pending, JobState::Running];
    let importance = |state: JobState| BY_IMPORTANCE.iter().position(|other| *other == state);
    let mut counts = row.tasks.unwrap_or_default();
    if counts == TaskCounts::default() {
        *counts.of(row.state) += 1;
    }
    *counts.of(older.state) += 1;
    // An executor cancels a job that it replaces. After Ctrl-C, no newer job ends later.
    let is_replaced = older.state == JobState::Cancelled && older.ended_at < row.ended_at;
    if !is_replaced && importance(older.state) > importance(row.state) {
        row.id = older.id;
        row.state = older.state;
    }
    row.tasks = Some(counts);
    row.attempt = None;
    row.reused_from = None;
    row.submitted_at = older.submitted_at;
    row.started_at = row.started_at.into_iter().chain(older.started_at).min();
    row.ended_at = row.ended_at.zip(older.ended_at).map(|(own, other)| own.max(other));
}

/// Prints a row for each array of a group.
pub(super) async fn show_arrays(session: &Session, client: &Client, arrays: &[String]) -> Outcome {
    let layout =
        RowLayout { printer: session.printer, shows_users: session.printer.form == OutputForm::Wide, state_word: None };
    let mut entries = Vec::new();
    for id in arrays {
        entries.push(entry_of(layout, now(), client.job(id).await?.into(), Value::Null));
    }
    table_of(entries, layout.shows_users).print(session.printer)?;
    Ok(exit::SUCCESS)
}

/// Returns the cursor of the next page, if a page begins with it.
fn leading_cursor(body: &[u8]) -> Option<String> {
    let value = body.strip_prefix(br#"{"next_cursor":"#)?;
    String::deserialize(&mut serde_json::Deserializer::from_slice(value)).ok()
}

/// How a job becomes a row of the table.
#[derive(Clone, Copy)]
struct RowLayout {
    printer: Printer,
    shows_users: bool,
    /// Replaces the state of a job that has a retry.
    state_word: Option<&'static str>,
}

/// A job of a page.
enum Item {
    Entry(Entry),
    OfMap(CacheKey, Box<ShortJobView>),
    /// A retry, or a job that has ended without success.
    MaybeRetried(Box<ShortJobView>),
}

/// Reads a page, and converts its jobs to entries of the list.
fn items_of(layout: RowLayout, body: &[u8], is_short: bool, has_rows: bool) -> Result<ListView<Item>, Failure> {
    let now = now();
    if is_short && has_rows {
        return read_page(body, |job: ShortJobView| match job.map {
            Some(map) => Ok(Item::OfMap(map, Box::new(job))),
            None if job.retry_of.is_some() || matches!(job.state, JobState::Failed | JobState::Cancelled) => {
                Ok(Item::MaybeRetried(Box::new(job)))
            }
            None => Ok(Item::Entry(entry_of(layout, now, job, Value::Null))),
        });
    }
    let entry = |raw: Value| {
        if has_rows {
            return Ok(Item::Entry(entry_of(layout, now, ShortJobView::from(read_item::<JobView>(&raw)?), raw)));
        }
        let id = raw["id"].as_str().unwrap_or_default().to_owned();
        Ok(Item::Entry(Entry { id, raw, row: String::new(), state: 0 }))
    };
    read_page(body, entry)
}

fn read_page<T: DeserializeOwned>(
    body: &[u8],
    entry: impl Fn(T) -> Result<Item, Failure>,
) -> Result<ListView<Item>, Failure> {
    let ListView { jobs, next_cursor, partial, missing, absent, uncreated_tasks } = read_answer(body)?;
    let jobs = jobs.into_iter().map(entry).collect::<Result<_, _>>()?;
    Ok(ListView { jobs, next_cursor, partial, missing, absent, uncreated_tasks })
}

/// Returns a job as an entry of the list. `raw` is the answer that describes it.
fn entry_of(layout: RowLayout, now: Timestamp, job: ShortJobView, raw: Value) -> Entry {
    let RowLayout { printer, shows_users, state_word } = layout;
    let what = if job.tasks_per_job > Some(1) || job.map.is_some() { "jobs" } else { "tasks" };
    let place = match (&job.tasks, &job.node, job.next_run) {
        (Some(tasks), _, _) if job.paused && job.started_at.is_some() => {
            format!("{}/{} {what}, paused", tasks.ended(), tasks.total())
        }
        _ if job.paused => "paused".to_owned(),
        _ if job.reused_from.is_some() => "(reused)".to_owned(),
        (_, _, Some(next)) => format!("next in {}", span(next.since(now))),
        (Some(tasks), _, _) if tasks.failed > 0 => {
            format!("{}/{} {what}, {} failed", tasks.ended(), tasks.total(), tasks.failed)
        }
        (Some(tasks), _, _) => format!("{}/{} {what}", tasks.ended(), tasks.total()),
        (None, Some(node), _) => {
            let nodes = with_other_nodes(&printable(&node.name), job.nodes.unwrap_or(1) as usize);
            match job.silent_node.map(|silent| silent.lost_in_seconds) {
                Some(Some(left)) => format!("{nodes} (lost in {})", span(Duration::from_secs(left))),
                Some(None) => format!("{nodes} (down)"),
                None => nodes,
            }
        }
        (None, None, _) => String::new(),
    };
    let ran_until = job.ended_at.or_else(|| (job.state == JobState::Running).then_some(now));
    let tasks = job.tasks.as_ref().map(|tasks| (tasks.ended(), tasks.failed));
    let state =
        state_hash(&(job.state.as_str(), job.attempt, tasks, job.paused, job.next_run, job.silent_node.is_some()));
    let is_whole = printer.form == OutputForm::Wide || printer.has_width();
    let shown = |text: &str| if is_whole { printable(text).into_owned() } else { shortened(text, 48) };
    let mut row = vec![
        short_id_of(job.id, job.array, job.number),
        state_word.map_or_else(|| printer.paint(job.state.as_str(), Tone::of_job(job.state)), str::to_owned),
        place,
        job.attempt.map(|number| number.to_string()).unwrap_or_default(),
        span(now.since(job.submitted_at)),
        span_between(job.started_at, ran_until),
    ];
    row.extend(shows_users.then(|| shown(job.submitted_by.as_deref().unwrap_or("-"))));
    row.push(shown(&job.group.as_ref().map_or_else(|| job.title.clone(), |group| format!("{group}: {}", job.title))));
    row.extend(job.input.as_deref().map(shown));
    Entry { id: job.id.to_string(), raw, row: row.join("\t"), state }
}
