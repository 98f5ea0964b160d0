//! `flockwork results` prints one table for an array: the input, the state and the JSON result of each task.
//!
//! The table has a row for each task, also for one that has not ended. The row of a retried task comes from the run that counts.

mod sheet;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{IsTerminal, Write};

use clap::Args;
use flockwork_client::http::Client;
use flockwork_client::http::call::Download;
use flockwork_client::http::endpoints::FileVersion;
use flockwork_client::jobs::collecting::mark_if_ended;
use flockwork_client::jobs::names::Intent;
use flockwork_client::jobs::tasks::{Task, check_kind, tasks_of};
use flockwork_client::jobs::work::Works;
use flockwork_client::output::error::{Failure, Kind, Outcome, exit};
use flockwork_client::output::render::{OutputForm, note, printable};
use flockwork_client::session::Session;
use flockwork_model::array::TaskCounts;
use flockwork_model::attempt::Phase;
use flockwork_model::file::listed;
use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_views::{Gap, JobView, ResultView, ResultsView, Word, short_id};
use flockwork_workspace::fetch::losses::{Losses, has_no_copy};
use flockwork_workspace::fetch::{MAX_PARALLEL_READS, tasks_bar};
use flockwork_workspace::input_files::{Written, note_printed_table};
use futures_util::{StreamExt, TryStreamExt, stream};

use self::sheet::{Sheet, read_json};

/// A larger result is no row of a table.
const MAX_RESULT_BYTES: u64 = 1 << 20;

/// The most results that a node returns at once.
const TASKS_PER_REQUEST: usize = 200;

/// The node works on the next request while the command reads a response.
const MAX_PARALLEL_REQUESTS: usize = 2;

/// The arguments of `flockwork results`.
#[derive(Debug, Args)]
pub(crate) struct ResultsArgs {
    /// ID of the array, its beginning, its name, or `last`
    #[arg(value_name = "ID")]
    array: String,
}

/// The result of a task, as far as it was found.
#[derive(Debug, PartialEq, Eq)]
enum Found {
    /// JSON, or the text of a result that is no JSON.
    Text(String),
    /// The reason why there is nothing, as it follows the word "tasks".
    Nothing(&'static str),
}

const NO_RESULT: Found = Found::Nothing("without a result or a JSON file of --out");
const TOO_LARGE: Found = Found::Nothing("with a result of more than 1 MiB");

pub(crate) async fn results(session: &Session, args: &ResultsArgs) -> Outcome {
    let _written = Written::to_stdout();
    let client = session.client()?.persistent();
    let (mut works, mut tasks) = (Works::new(&client), Vec::new());
    let mut arrays = Vec::new();
    let named = session.find(&client, &args.array, Intent::Results).await?;
    for id in named.with_all_rows(&mut works).await? {
        let array = client.job(&id).await?;
        check_kind(&array)?;
        tasks.extend(tasks_of(&mut works, &array, false).await?);
        arrays.push(array);
    }
    if session.printer.form == OutputForm::Id {
        tasks.iter().try_for_each(|task| session.printer.line(&task.id))?;
        return Ok(exit::SUCCESS);
    }
    let (bar, losses) = (tasks_bar(tasks.len()), Losses::default());
    let reading = stream::iter(tasks.chunks(TASKS_PER_REQUEST)).map(|tasks| results_of(&client, tasks, &losses));
    let reading = reading.buffered(MAX_PARALLEL_REQUESTS).inspect_ok(|found| bar.inc(found.len() as u64));
    let found: Vec<Found> = reading.try_concat().await?;
    bar.finish_and_clear();
    let mut sheet = Sheet::default();
    for (task, found) in tasks.iter().zip(&found) {
        sheet.add(task, if let Found::Text(text) = found { Some(text) } else { None });
    }
    let versions = code_versions(&client, &arrays, &tasks).await?;
    sheet.add_code(&versions);
    match session.printer.form {
        OutputForm::Json => session.printer.line(&format!("[\n  {}\n]", sheet.json_rows().join(",\n  ")))?,
        OutputForm::Jsonl => session.printer.line(&sheet.json_rows().join("\n"))?,
        OutputForm::Table | OutputForm::Wide if std::io::stdout().is_terminal() => {
            session.printer.line(&sheet.aligned())?;
        }
        OutputForm::Table | OutputForm::Wide | OutputForm::Id => {
            let mut out = std::io::stdout().lock();
            out.write_all(&sheet.csv()?)?;
            out.flush()?;
        }
    }
    if let Some(array) = arrays.first() {
        note_printed_table(&array.spec);
    }
    note_gaps(&tasks, &found);
    if let Some(version) = versions.first().map(short_id) {
        note(&format!(
            "the rows were not all sent the same files: code, data, or results that had returned before a `retry --sync`. \
             The column `code` names a job for each version: `flockwork job {version}` \
             shows its commit, and `flockwork fetch {version} --inputs --to DIR` gives its submitter the files"
        ));
    }
    losses.report("not read")?;
    // The mark covers the other arrays of a long list.
    // Failed tasks may have checkpoints, which the table does not show.
    if let Some(array) = arrays.last().filter(|array| array.spec.keeps_files() || array.state == JobState::Succeeded) {
        mark_if_ended(&client, array).await;
    }
    Ok(named.exit_code(if found.contains(&TOO_LARGE) { exit::INCOMPLETE } else { exit::SUCCESS }))
}

/// Returns the version of each task's code, or nothing if all have the same. Only a node can compare them for a colleague.
async fn code_versions(client: &Client, arrays: &[JobView], tasks: &[Task]) -> Result<Vec<ObjectId>, Failure> {
    if !tasks.iter().any(|task| task.is_retry) {
        return Ok(Vec::new());
    }
    let mut by_source = BTreeMap::new();
    for array in arrays {
        let rows = client.rows(array.id).await?.rows;
        by_source.extend(rows.into_iter().filter_map(|row| Some((row.source, row.code?))));
    }
    // A run that has just been replaced counts as a version of its own.
    let versions: Vec<ObjectId> =
        tasks.iter().map(|task| *by_source.get(&task.source).unwrap_or(&task.source)).collect();
    Ok(if BTreeSet::from_iter(&versions).len() > 1 { versions } else { Vec::new() })
}

/// Says which rows lack their results, and which come from retries.
fn note_gaps(tasks: &[Task], found: &[Found]) {
    let mut counts = TaskCounts::default();
    tasks.iter().for_each(|task| *counts.of(task.state) += 1);
    if counts.succeeded < counts.total() {
        note(&counts.text("tasks"));
    }
    let numbers = |tasks: Vec<&Task>| listed(tasks.iter().map(|task| task.number.to_string()), tasks.len());
    if let Some(numbers) = numbers(tasks.iter().filter(|task| task.is_retry).collect()) {
        note(&format!("these tasks were retried, so you get the rows of their newest run: {numbers}"));
    }
    let succeeded = || tasks.iter().zip(found).filter(|(task, _)| task.state == JobState::Succeeded);
    let mut reasons = Vec::new();
    for (_, found) in succeeded() {
        if let Found::Nothing(why) = found
            && !reasons.contains(why)
        {
            reasons.push(why);
            let lacking = succeeded().filter(|(_, other)| *other == found).map(|(task, _)| task);
            note(&printable(&format!("warning: tasks {why}: {}", numbers(lacking.collect()).unwrap_or_default())));
        }
    }
}

/// Reads the results of tasks with one request. The unusual ones are read one by one.
async fn results_of(client: &Client, tasks: &[Task], losses: &Losses) -> Result<Vec<Found>, Failure> {
    let ended = tasks.iter().filter_map(|task| task.job.as_ref()).filter(|job| job.state.is_terminal());
    let ids: Vec<ObjectId> = ended.map(|job| job.id).collect();
    let mut served = BTreeMap::new();
    if !ids.is_empty() {
        match client.results(&ids).await {
            Ok(ResultsView { results }) => served.extend(ids.into_iter().zip(results)),
            Err(failure) if failure.kind == Kind::Unreachable && !client.has_live_node().await => return Err(failure),
            Err(_) => {}
        }
    }
    let reading = stream::iter(tasks).map(async |task| match task.job.as_ref().and_then(|job| served.get(&job.id)) {
        Some(ResultView { text: Some(text), from_file, .. }) if !from_file || read_json(text).is_some() => {
            Ok(Found::Text(text.clone()))
        }
        Some(ResultView { gap: Some(Word::Known(Gap::NoResult)), .. }) => Ok(NO_RESULT),
        Some(_) | None => match result_of(client, task.job.as_ref()).await {
            Err(failure) => {
                let id = task.job.as_ref().map_or_else(|| task.id.clone(), JobView::short_id);
                losses.add(client, format!("the result of {id}"), Some(&id), failure).await?;
                Ok(Found::Nothing("whose files are missing"))
            }
            found => found,
        },
    });
    reading.buffered(MAX_PARALLEL_READS).try_collect().await
}

/// Reads the result of a task, or else its one JSON file.
async fn result_of(client: &Client, job: Option<&JobView>) -> Result<Found, Failure> {
    let Some(job) = job.filter(|job| job.state.is_terminal()) else { return Ok(Found::Nothing("that have expired")) };
    // A list of jobs does not show a large result, which replaces a small one of an earlier attempt.
    let is_stale = has_stale_result(job) && has_stale_result(&client.job(job.id).await?);
    let found = if is_stale { NO_RESULT } else { read_text(client.result(job.id)).await? };
    if found != NO_RESULT || !job.spec.keeps_files() {
        return Ok(found);
    }
    if job.removed {
        return Ok(Found::Nothing("whose files were removed"));
    }
    let mut files = client.files(job.id, FileVersion::Stored { attempt: None }).await?.files;
    files.retain(|file| file.path.to_lowercase().ends_with(".json"));
    Ok(match files.as_slice() {
        [] => NO_RESULT,
        [only] if only.file.size > MAX_RESULT_BYTES => TOO_LARGE,
        [only] => match read_text(client.file(job.id, &only.path, None)).await? {
            Found::Text(text) if read_json(&text).is_none() => Found::Nothing("with a JSON file that is invalid"),
            found @ (Found::Text(_) | Found::Nothing(_)) => found,
        },
        _ => Found::Nothing("with several JSON files, of which none counts"),
    })
}

/// Whether the job has succeeded, but its result is that of an attempt that failed.
fn has_stale_result(job: &JobView) -> bool {
    let source = job.attempts.iter().find(|attempt| Some(attempt.number) == job.result_attempt);
    job.state == JobState::Succeeded && source.is_some_and(|attempt| attempt.phase == Phase::Failed)
}

async fn read_text(download: Download<'_>) -> Result<Found, Failure> {
    let (mut content, mut bytes) = (download.open().await, Vec::new());
    loop {
        let mut open = match content {
            Err(failure) if failure.kind == Kind::NotFound && !has_no_copy(&failure) => return Ok(NO_RESULT),
            content => content?,
        };
        content = match open.next().await {
            Ok(Some(part)) if (bytes.len() + part.len()) as u64 > MAX_RESULT_BYTES => return Ok(TOO_LARGE),
            Ok(Some(part)) => {
                bytes.extend_from_slice(&part);
                Ok(open)
            }
            Ok(None) => {
                return Ok(
                    String::from_utf8(bytes).map_or(Found::Nothing("with a result that is no text"), Found::Text)
                );
            }
            // If a node stops answering, another one begins again.
            Err(why) => {
                drop(open.give_up(&why));
                bytes.clear();
                download.open().await
            }
        };
    }
}
