//! `flockwork logs` shows the output of jobs, and of the tasks, steps or runs that belong to them.

mod one_run;
mod printing;
mod read_ahead;
mod reader;

use std::collections::BTreeSet;
use std::time::Instant;

use clap::Args;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use flockwork_client::http::Client;
use flockwork_client::http::job_list::note_missing_jobs;
use flockwork_client::jobs::job_status::show_status;
use flockwork_client::jobs::names::Intent;
use flockwork_client::jobs::notes;
use flockwork_client::jobs::since::Since;
use flockwork_client::jobs::work::note_newer_retry;
use flockwork_client::output::error::{Outcome, exit, print_failure};
use flockwork_client::output::render::{OutputForm, note, now, printable, write_stderr};
use flockwork_client::session::Session;
use flockwork_model::array::{COLUMN_PREFIX, Row, has_placeholder};
use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_model::time::Timestamp;
use flockwork_model::wire::Stream;
use flockwork_views::{JobView, LogLine};
use serde_json::json;

pub use self::one_run::FailedOutput;
pub use self::printing::write_now;
use self::read_ahead::ReadAhead;
use self::reader::RETRY_DELAY;
pub use self::reader::{LogEnd, LogReader};

/// The number of tasks that are read at once.
const TASKS_PER_PAGE: usize = 1_000;

/// A follower reads a page of tasks again when its age is so many times the duration of its request. It then finds the tasks
/// that have ended meanwhile, whose outputs come together.
const PAGE_AGE_FACTOR: u32 = 10;

/// `flockwork logs`.
#[derive(Debug, Clone, Args)]
pub struct LogsArgs {
    /// IDs of the jobs, their beginnings, their names, or `last`; the output is shown one job after the other
    #[arg(value_name = "ID", required = true)]
    jobs: Vec<String>,
    /// Follow the output until the job has ended
    #[arg(short, long)]
    follow: bool,
    /// Show the attempt with this number, or `all` [default: the successful attempt, or else the running or last one;
    /// after a checkpoint, also earlier ones; with --follow, also later ones]
    #[arg(long, value_name = "N|all", value_parser = attempt)]
    attempt: Option<String>,
    /// Show only this stream
    #[arg(long, value_parser = PossibleValuesParser::new(["stdout", "stderr"]).map(|name| stream_named(&name)))]
    stream: Option<Stream>,
    /// Show only the last N lines, and with --follow what comes after them
    #[arg(short = 'n', long, value_name = "N")]
    tail: Option<usize>,
    /// Show only what was written since then: 10m, 18:00, yesterday or 2026-12-24T10:00
    #[arg(long, value_name = "TIME|DURATION", value_parser = Since::parse)]
    since: Option<Since>,
    /// Begin each line with the time at which it was written
    #[arg(short = 't', long)]
    timestamps: bool,
    /// Begin each line with the input of its task, for the output of an array
    #[arg(long)]
    tag: bool,
    /// Exit with 0 even if some of the output is missing
    #[arg(long)]
    partial: bool,
    #[arg(skip)]
    failed_output: FailedOutput,
}

fn stream_named(name: &str) -> Stream {
    if name == "stdout" { Stream::Stdout } else { Stream::Stderr }
}

pub async fn logs(session: &Session, args: &LogsArgs) -> Outcome {
    let client = session.client()?.persistent();
    let mut code = exit::SUCCESS;
    for job in &session.find_all(&client, &args.jobs, Intent::Output).await? {
        let job = client.job(job).await?;
        let id = job.id;
        if args.jobs.len() > 1 {
            match session.printer.form {
                OutputForm::Table | OutputForm::Wide => note(&format!("output of {}", job.shown_id())),
                // The pieces of output that follow do not contain the id of their job.
                OutputForm::Json | OutputForm::Jsonl => session.printer.line(&json!({"job": id}).to_string())?,
                OutputForm::Id => {}
            }
        }
        let warning = partial_output_warning(&job);
        let failed = matches!(job.state, JobState::Failed | JobState::Cancelled).then(|| job.clone());
        let shown = match job.tasks {
            _ if job.is_schedule() => logs_of_runs(session, args, &client, id).await?,
            _ if !job.steps.is_empty() => logs_of_steps(session, args, &client, id, "").await?,
            Some(_) => logs_of_tasks(session, args, &client, job, "").await?,
            None => logs_of(session, args, &client, (id, None), None, None).await?,
        };
        if let Some(warning) = warning
            && !args.follow
        {
            note(&warning);
        }
        if let Some(failed) = failed {
            if !args.follow {
                note_failed_start(&failed);
            }
            Box::pin(note_newer_retry(&client, &failed)).await;
        }
        code = match shown {
            exit::SUCCESS => code,
            incomplete => incomplete,
        };
    }
    if code != exit::SUCCESS {
        write_stderr("hint: with --partial, the exit code is 0 even if output is missing\n");
    }
    Ok(code)
}

/// Says why a job has no output. A shell would print that to standard error, with the same exit codes.
fn note_failed_start(job: &JobView) {
    if let Some(attempt) = job.representative_attempt().filter(|attempt| attempt.started_at.is_none())
        && matches!(job.exit_code, Some(126 | 127))
    {
        note(&format!("{} did not start: {}", job.shown_id(), attempt.reason));
    }
}

/// The output of an unfinished array or flow has gaps that a reader cannot see.
fn partial_output_warning(job: &JobView) -> Option<String> {
    let has_parts = job.tasks.is_some() || !job.steps.is_empty();
    if !has_parts || job.is_schedule() || job.state.is_terminal() {
        return None;
    }
    let id = job.shown_id();
    Some(format!("warning: the output is partial, because {id} has not ended; `flockwork logs -f {id}` shows all"))
}

/// Follows the output of all tasks of an array. Each line begins with the input of its task.
pub(crate) async fn show_output_with_tags(session: &Session, client: &Client, array: ObjectId) -> Outcome {
    let (jobs, attempt, stream, tail, since) = (Vec::new(), None, None, None, None);
    let (follow, timestamps, tag, partial) = (true, false, true, false);
    let job = client.job(array).await?;
    let failed_output = FailedOutput::of_run(&job.spec);
    let args = LogsArgs { jobs, follow, attempt, stream, tail, since, timestamps, tag, partial, failed_output };
    logs_of_tasks(session, &args, client, job, "").await
}

/// Shows the output of all tasks of an array, one after the other in the order of their numbers. Each tag begins with
/// `outer`.
async fn logs_of_tasks(session: &Session, args: &LogsArgs, client: &Client, job: JobView, outer: &str) -> Outcome {
    let array = job.id;
    let mut just_read = Some(job);
    let mut code = exit::SUCCESS;
    let (mut cursor, mut shown): (Option<String>, _) = (None, BTreeSet::new());
    // The page with the last task that was created in its turn. A cancel creates tasks ahead of their turn.
    let (mut page_of_newest, mut has_ended) = (None, false);
    let mut is_table = false;
    // Tasks that require different nodes are created out of order. These are the numbers of such tasks.
    let mut awaited: Vec<u32> = Vec::new();
    'pages: loop {
        // The owner creates tasks while others run. So the last pages are read again until the array has ended.
        if cursor == page_of_newest {
            let array = match just_read.take() {
                Some(job) => job,
                None => client.job(array).await?,
            };
            has_ended = array.state.is_terminal();
            // Only the names of columns in the spec tell the rows of `--table` from lines of JSON.
            is_table = args.tag && serde_json::to_value(&array.spec)?.to_string().contains(COLUMN_PREFIX);
            let varies =
                array.spec.require.iter().any(|(label, value)| has_placeholder(label) || has_placeholder(value));
            let tasks = array.spec.array.as_ref().filter(|_| varies && args.follow && !has_ended);
            awaited = tasks.and_then(|tasks| tasks.numbers().ok()).unwrap_or_default();
        }
        let asked_at = Instant::now();
        let mut page = client.tasks(array).page(TASKS_PER_PAGE, cursor.as_deref()).await?;
        let outdated_at = asked_at + asked_at.elapsed() * PAGE_AGE_FACTOR + RETRY_DELAY;
        let mut ahead = ReadAhead::of(page.jobs.iter().filter(|task| !shown.contains(&task.number)));
        for task in page.jobs {
            if awaited.get(shown.len()).is_some_and(|next| task.number > Some(*next)) {
                page.next_cursor = None;
                break;
            }
            let input = task
                .input()
                .map(|input| printable(&if is_table { Row::shown(input) } else { input.to_owned() }).into_owned());
            if task.state != JobState::Cancelled || !task.attempts.is_empty() {
                page_of_newest.clone_from(&cursor);
            }
            if shown.insert(task.number) {
                let input = input.unwrap_or_else(|| task.number.unwrap_or_default().to_string());
                let tag = args.tag.then(|| format!("{outer}{input}\t"));
                let is_followed = args.follow && !task.state.is_terminal();
                code = match logs_of_part(session, args, client, task, tag, &mut ahead).await? {
                    exit::SUCCESS => code,
                    incomplete => incomplete,
                };
                if is_followed && Instant::now() > outdated_at {
                    continue 'pages;
                }
            }
        }
        match page.next_cursor {
            Some(next) => cursor = Some(next),
            None if has_ended || !args.follow => return Ok(code),
            None => {
                cursor.clone_from(&page_of_newest);
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

/// Shows the output of all steps of a flow, in their order. The tag of a step is `outer` and its name.
async fn logs_of_steps(session: &Session, args: &LogsArgs, client: &Client, flow: ObjectId, outer: &str) -> Outcome {
    let read = async || client.job(flow).await;
    // The steps of a pending flow do not exist yet.
    while args.follow && read().await?.state == flockwork_model::job::JobState::Pending {
        tokio::time::sleep(RETRY_DELAY).await;
    }
    let (mut code, mut steps) = (exit::SUCCESS, Vec::new());
    client.tasks(flow).for_each(|step| steps.push(step)).await?;
    let mut ahead = ReadAhead::of(steps.iter());
    for step in steps {
        let tag = format!("{outer}{}\t", printable(&step.spec.title()));
        code = code.max(match step.spec.array.is_some() {
            true => logs_of_tasks(session, args, client, client.job(step.id).await?, &tag).await?,
            false => logs_of_part(session, args, client, step, args.tag.then_some(tag), &mut ahead).await?,
        });
    }
    Ok(code)
}

/// Shows the output of all runs of a schedule, the oldest first. The tag of a run is its planned time.
async fn logs_of_runs(session: &Session, args: &LogsArgs, client: &Client, schedule: ObjectId) -> Outcome {
    let (mut code, mut shown) = (exit::SUCCESS, BTreeSet::new());
    let read = async || client.job(schedule).await;
    loop {
        let (before, mut runs) = (read().await?, Vec::new());
        note_missing_jobs(&client.tasks(schedule).rows().for_each(|run| runs.push((run.number, run.id))).await?);
        runs.sort();
        for (number, id) in runs.into_iter().filter(|(number, _)| shown.insert(*number)) {
            let tag = args.tag.then(|| format!("{}\t", Timestamp::from_secs(number.unwrap_or_default().into())));
            code = code.max(match !before.spec.steps.is_empty() {
                true => logs_of_steps(session, args, client, id, &tag.unwrap_or_default()).await?,
                false => logs_of(session, args, client, (id, Some(id.to_string())), tag, None).await?,
            });
        }
        if before.state.is_terminal() || !args.follow {
            return Ok(code);
        }
        // The list can be long, so it is read again only after a change.
        while read().await.map(|now| (now.tasks, now.state) == (before.tasks, before.state))? {
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

/// Shows the output of a task or step. One that was removed does not hide the others.
async fn logs_of_part(
    session: &Session,
    args: &LogsArgs,
    client: &Client,
    part: JobView,
    tag: Option<String>,
    ahead: &mut ReadAhead,
) -> Outcome {
    if part.removed {
        note(&format!("the output of {} was removed", part.shown_id()));
        return Ok(if args.partial { exit::SUCCESS } else { exit::FAILED });
    }
    // The list of a flow can be older than its end, so a step is always asked for.
    let has_not_run = part.array.is_some() && part.state == JobState::Pending && part.attempts.is_empty();
    let whole = if session.printer.form == OutputForm::Id {
        None
    } else if has_not_run && !args.follow && args.attempt.is_none() {
        Some(Vec::new())
    } else {
        ahead.take(client, args, part.id).await?
    };
    if whole.is_some() && args.follow {
        notes::show(&part);
    }
    logs_of(session, args, client, (part.id, Some(part.shown_id())), tag, whole).await
}

/// Reports missing output, under `name` if the job is a part of another one. `whole` is the complete output, if it has been
/// read already.
async fn logs_of(
    session: &Session,
    args: &LogsArgs,
    client: &Client,
    (id, name): (ObjectId, Option<String>),
    tag: Option<String>,
    whole: Option<Vec<LogLine>>,
) -> Outcome {
    let mut reader = LogReader::new(client, id, session.printer.form);
    reader.tag = tag;
    reader.stream = args.stream;
    reader.since = args.since.map(|since| since.start(now()));
    reader.has_times = args.timestamps;
    reader.attempts.clone_from(&args.attempt);
    if let Some(lines) = whole {
        reader.tail = args.tail;
        reader.show_whole(lines).await?;
        return Ok(exit::SUCCESS);
    }
    if let Some(lines) = args.tail {
        reader.request_only_end(lines);
    }
    if args.tail.is_some() && args.follow {
        // The output so far is read first, because its end decides which lines are shown.
        (reader.tail, reader.is_followed_later) = (args.tail, true);
        reader.read_all().await?;
    }
    reader.tail = args.tail.filter(|_| !args.follow);
    let incomplete = match session.printer.form {
        OutputForm::Id => {
            session.printer.line(&id.to_string())?;
            None
        }
        OutputForm::Table | OutputForm::Wide | OutputForm::Json | OutputForm::Jsonl if args.follow => {
            let is_plain = args.attempt.is_none() && args.tail.is_none() && args.since.is_none() && !args.timestamps;
            if is_plain && session.printer.is_for_people() {
                reader.keep_to_one_run(args.failed_output);
            }
            let job = tokio::select! {
                never = show_status(client, id, None, None) => never,
                job = reader.follow() => job?,
            };
            if name.is_none() {
                note_failed_start(&job);
            }
            reader.incomplete(Some(&job))
        }
        OutputForm::Table | OutputForm::Wide | OutputForm::Json | OutputForm::Jsonl => {
            reader.read_all().await?;
            reader.incomplete(None)
        }
    };
    match incomplete {
        Some(mut failure) if !args.partial => {
            if let Some(name) = name {
                failure.message = format!("{name}: {}", failure.message);
            }
            print_failure(&failure);
            Ok(failure.exit_code())
        }
        Some(_) | None => Ok(exit::SUCCESS),
    }
}

fn attempt(text: &str) -> Result<String, String> {
    match text.parse::<u32>() {
        Ok(number) => Ok(number.to_string()),
        Err(_) if text == "all" => Ok(text.to_owned()),
        Err(_) => Err("write the number of an attempt, or all".to_owned()),
    }
}
