//! Commands that show jobs or wait for them: `job` and `wait`.
//!
//! Any node answers for the whole cluster, so these commands need not know where a job is stored.

pub(super) mod backup;
pub(super) mod cancel_and_retry;
pub(super) mod events;
mod history;
mod last_output;
pub(super) mod ps;
pub(super) mod questions;
pub(super) mod queue;
pub(super) mod results;
pub(super) mod services;
pub(super) mod space;
mod time_spent;
pub(super) mod top;
pub(super) mod traces;
pub(super) mod trigger;
pub(super) mod update;
pub(super) mod usage;

use std::time::Duration;

use clap::Args;
use flockwork_client::http::Client;
use flockwork_client::jobs::advice::{SERVICE_ADVICE, is_service_without_retries, retry_command, suggest_retry};
use flockwork_client::jobs::facts::{gap_in_resumed_files, shortfall_of_copies, with_other_nodes};
use flockwork_client::jobs::failure_summary::thread_hint_of_tasks;
use flockwork_client::jobs::flow_steps::flows_of;
use flockwork_client::jobs::names::{Intent, full_id};
use flockwork_client::jobs::notes;
use flockwork_client::jobs::outcome::{exit_code_of, wait_with_status};
use flockwork_client::jobs::task_names::with_task_names;
use flockwork_client::jobs::waiting::wait_for;
use flockwork_client::jobs::work::newer_retry_text;
use flockwork_client::output::error::{Failure, Outcome, exit};
use flockwork_client::output::json_array::JsonArrayOption;
use flockwork_client::output::render::{
    OutputForm, Printer, Tone, joined, note, now, printable, shortened, span_between,
};
use flockwork_client::session::Session;
use flockwork_client::signals::sigterm::OnSigterm;
use flockwork_model::array::Row;
use flockwork_model::attempt::Phase;
use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_model::time::{Timestamp, duration};
use flockwork_views::{AttemptView, JobView, ProgressView, UsageView, Word};
use flockwork_workspace::fetch::sync;
use serde_json::Value;

use self::history::History;
use self::time_spent::TimeOfTasks;

/// The arguments of commands about one job.
#[derive(Debug, Clone, Args)]
pub(crate) struct JobArgs {
    /// ID of the job, its beginning, its name, or `last`
    #[arg(value_name = "ID")]
    pub(crate) job: String,
}

/// `flockwork wait`.
#[derive(Debug, Clone, Args)]
pub(crate) struct WaitArgs {
    /// IDs of the jobs, their beginnings, their names, or `last`
    #[arg(value_name = "ID", required = true)]
    jobs: Vec<String>,
    /// Wait for the whole flow of each of these steps
    #[arg(long)]
    flow: bool,
    /// Stop waiting after this time, with exit code 124; the jobs continue
    #[arg(long, value_name = "TIME", value_parser = duration::parse)]
    timeout: Option<Duration>,
    #[command(flatten)]
    json_array: JsonArrayOption,
}

pub(crate) async fn job(session: &Session, args: &JobArgs) -> Outcome {
    let client = session.client()?;
    let named = session.find(&client, &args.job, Intent::Read).await?;
    if named.ids().len() > 1 && session.printer.is_for_people() {
        return ps::show_arrays(session, &client, &named.ids()).await;
    }
    let id = named.single(&args.job);
    let mut answer = client.job(id).raw().await?;
    let job = answer.read()?;
    let is_shortened = session.printer.is_for_people() && job.result_bytes > Some(MAX_RESULT_CHARS as u64);
    if job.result.is_some() && !is_shortened && session.printer.form != OutputForm::Id {
        // The node decides whether reading the result collects the work.
        let _ = client.result(job.id).open().await;
    }
    match session.printer.form {
        OutputForm::Table | OutputForm::Wide => {
            let reason = if job.state == JobState::Running && !job.steps.is_empty() {
                // Only the explanation names the step that holds the flow up.
                client.explain(job.id).await.map_or_else(|_| job.reason.clone(), |answer| answer.reason)
            } else {
                with_task_names(&client, &job, &job.reason).await
            };
            let (tasks, in_use, output, retry, from) = tokio::join!(
                usage::sample_tasks(&client, &job),
                top::present_use(&client, &job),
                last_output::last_lines(&client, &job),
                newer_retry_text(&client, &job),
                history::submitted_from(&client, &job)
            );
            let times = time_spent::lines(&job, &tasks).into_iter().map(|line| ("time", line));
            let used = usage::of_tasks(&job, &tasks).into_iter().map(|line| ("used", line));
            let mut uses: Vec<_> = times.chain(used).chain(in_use.into_iter().map(|line| ("in use", line))).collect();
            if let Some(warning) = shortfall_of_copies(&job, &tasks) {
                uses.push(("warning", warning.to_owned()));
            }
            uses.extend(notes::of_placement(&job).iter().map(|note| ("placement", printable(&note.text).into_owned())));
            uses.extend(thread_hint_of_tasks(&client, &job).await.map(|hint| ("note", hint.to_owned())));
            uses.extend(notes::lines(&job).iter().map(|line| ("warning", printable(line).into_owned())));
            let has_retries = retry.is_some() || job.retry_of.is_some();
            let whole = if has_retries { history::with_retries(&client, &job).await } else { None };
            let job = JobView { reason, ..job };
            print_job(session, &job, &answer.body, &uses, &History { from, whole })?;
            if !output.is_empty() {
                let heading = session.printer.paint("end of the output", Tone::Faint);
                session.printer.line(&format!("\n{heading}\n  {}", output.join("\n  ")))?;
            }
            if let Some(retry) = retry {
                note(&retry);
            }
        }
        OutputForm::Json | OutputForm::Jsonl => {
            if let Some(time) = TimeOfTasks::of(&usage::sample_tasks(&client, &job).await) {
                answer.body["time_of_tasks"] = serde_json::to_value(time)?;
            }
            session.printer.json(&answer.body)?;
        }
        OutputForm::Id => session.printer.line(&job.id.to_string())?,
    }
    Ok(exit::SUCCESS)
}

/// Prints all fields of a job as JSON.
pub(crate) async fn inspect(session: &Session, args: &JobArgs) -> Outcome {
    let id = session.find_one(&session.client()?, &args.job, Intent::Read).await?;
    let answer = session.client()?.job(id).raw().await?;
    Printer::new(OutputForm::Json).json(&answer.body)?;
    Ok(exit::SUCCESS)
}

/// The longest result that `job` prints, in characters.
const MAX_RESULT_CHARS: usize = 200;

/// The width of the longest field name that `job` prints.
const NAME_WIDTH: usize = 10;

fn print_job(
    session: &Session,
    job: &JobView,
    raw: &Value,
    uses: &[(&str, String)],
    history: &History,
) -> Result<(), Failure> {
    let printer = session.printer;
    let id = |id: Option<ObjectId>| id.map(|id| id.to_string()).unwrap_or_default();
    let time = |at: Option<Timestamp>| at.map(|at| at.to_string()).unwrap_or_default();
    let mut state = printer.paint(job.state.as_str(), Tone::of_job(job.state));
    if let Some(word) = history.whole.as_ref().and_then(|whole| history::word_after_retry(job.state, whole.state)) {
        state.push_str(&format!(", {word}"));
    }
    if job.incomplete {
        state.push_str(", incomplete");
    }
    if job.is_final {
        state.push_str(", final");
    }
    let ended = match (job.exit_code, job.signal) {
        (Some(code), _) => format!("exit code {code}"),
        (None, Some(signal)) => format!("signal {signal}"),
        (None, None) => String::new(),
    };
    let replicas = job.replicas.map(|r| format!("{} of {} agree", r.agree, r.of)).unwrap_or_default();
    // The reason of an array contains these numbers already.
    let progress = job.progress.as_ref().filter(|_| job.tasks.is_none());
    let progress = progress.map(progress_text).unwrap_or_default();
    // A job of an array may run several tasks.
    let tasks = job.number.and(job.spec.array.as_ref().and_then(|array| array.range.as_deref()));
    let checkpoint = job
        .checkpoint
        .as_ref()
        .map(|saved| format!("{} bytes, saved by attempt {} at {}", saved.size, saved.attempt, saved.saved_at));
    let result = match (job.result.as_ref().map(|result| str::from_utf8(&result.0)), job.result_bytes) {
        (Some(Ok(text)), _) => shortened(text.trim_end(), MAX_RESULT_CHARS),
        (Some(_), Some(bytes)) => format!("{bytes} bytes; -o json shows them"),
        (None, Some(bytes)) if bytes > flockwork_model::blob::MAX_RESULT_BYTES => {
            format!("{bytes} bytes; GET {} reads them", Client::result_path(job.short_id()))
        }
        (None, Some(bytes)) => format!("{bytes} bytes; no node that has them can be reached now"),
        (_, None) => String::new(),
    };
    // The attempt is shown only if the result is not that of the representative attempt.
    let representative = job.representative_attempt().map(|attempt| attempt.number);
    let result_of = job.result_attempt.filter(|number| Some(*number) != representative);
    let input = job.input().filter(|input| input.parse().ok() != job.number);
    let is_lost_service = is_service_without_retries(&job.spec) && job.state == JobState::Failed;
    // The warning of a pending job is its reason.
    let is_running = job.state == JobState::Running && job.spec.checkpoint.is_some();
    let pairs = [
        ("id", job.shown_id()),
        ("tasks", tasks.unwrap_or_default().to_owned()),
        ("job", printable(&job.spec.title()).into_owned()),
        ("input", input.map(|input| shortened(&Row::shown(input), MAX_RESULT_CHARS)).unwrap_or_default()),
        ("state", state),
        ("in all", history.whole.as_ref().map(|whole| whole.text.clone()).unwrap_or_default()),
        (if history.whole.is_some() { "this run" } else { "reason" }, printable(&job.reason).into_owned()),
        ("group", job.group.clone().unwrap_or_default()),
        ("flow", id(job.flow)),
        ("retry of", id(job.retry_of)),
        ("hooks", joined(&job.hooks)),
        ("hook of", id(job.hook_of)),
        ("next runs", joined(&job.next_runs)),
        ("submitted", job.submitted_at.to_string()),
        ("person", printable(job.spec.submitted_by.as_deref().unwrap_or_default()).into_owned()),
        ("from", history.from.as_ref().map(|from| printable(&from.directory).into_owned()).unwrap_or_default()),
        ("commit", history.from.as_ref().and_then(history::commit_text).unwrap_or_default()),
        ("changed", job.changed.join(", ")),
        ("started", time(job.started_at)),
        ("ended", time(job.ended_at)),
        ("ended with", ended),
        ("progress", printable(&progress).into_owned()),
        ("checkpoint", checkpoint.unwrap_or_default()),
        ("result", printable(&result).into_owned()),
        ("result of", result_of.map(|number| format!("attempt {number}")).unwrap_or_default()),
        ("warning", printable(job.warning.as_deref().filter(|_| is_running).unwrap_or_default()).into_owned()),
        ("warning", gap_in_resumed_files(job).unwrap_or_default().to_owned()),
        ("kept until", time(job.kept_until)),
        ("removed", if job.removed { "its files, logs and checkpoints".to_owned() } else { String::new() }),
        ("advice", if is_lost_service { SERVICE_ADVICE.to_owned() } else { String::new() }),
        ("try", retry_command(job, &job.short_id()).unwrap_or_default()),
        ("replicas", replicas),
    ];
    let mut text = String::new();
    for (name, value) in pairs.iter().filter(|(_, value)| !value.is_empty()) {
        text.push_str(&(printer.format_field(name, NAME_WIDTH, value) + "\n"));
    }
    if let Some(spec) = raw.get("spec").filter(|_| printer.form == OutputForm::Wide) {
        text.push_str(&printer.format_field("spec", NAME_WIDTH, &printable(&spaced_json(spec)?)));
    }
    printer.line(text.trim_end())?;
    for (name, text) in uses {
        printer.line(&printer.format_field(name, NAME_WIDTH, text))?;
    }
    if job.attempts.is_empty() {
        return Ok(());
    }
    for (attempt, usage) in job.attempts.iter().filter_map(|attempt| Some((attempt, attempt.usage.as_ref()?))) {
        let used = format!("{} by attempt {}", usage_text(usage), attempt.number);
        printer.line(&printer.format_field("used", NAME_WIDTH, &used))?;
        let compared = usage::compared_with_spec(job, attempt);
        if !compared.is_empty() {
            printer.line(&printer.format_field("", NAME_WIDTH, &compared))?;
        }
    }
    let rows = job.attempts.iter().map(|attempt| {
        let until = attempt.ended_at.or_else(|| attempt.phase.is_live().then(now));
        let mut overlaps: Vec<(u32, String)> = attempt
            .overlaps
            .iter()
            .map(|with| {
                let other = job.attempts.iter().find(|other| (other.number, &other.node) == (with.number, &with.node));
                let place =
                    other.map_or_else(|| with.node.to_string(), |other| printable(&other.node_name).into_owned());
                (with.number, format!("{} on {place}{}", with.number, if with.certain { "" } else { " (possibly)" }))
            })
            .collect();
        overlaps.sort();
        let overlaps: Vec<String> = overlaps.into_iter().map(|(_, text)| text).collect();
        let mut phase = Word::Known(attempt.phase).to_string();
        if attempt.counts && job.attempts.iter().filter(|other| other.phase == Phase::Succeeded).count() > 1 {
            phase.push_str(" (counts)");
        }
        vec![
            attempt.number.to_string(),
            with_other_nodes(&printable(attempt.node_name.as_str()), attempt.ranks.len()),
            printer.paint(&phase, Tone::of_phase(attempt.phase)),
            span_between(attempt.started_at, until),
            exit_text(attempt),
            overlaps.join(", "),
            printable(&attempt.reason).into_owned(),
        ]
    });
    printer.line("")?;
    printer.table(
        &["ATTEMPT", "NODE", "PHASE", "TIME", "EXIT", "OVERLAPS", "REASON"],
        &["NODE", "REASON"],
        rows.collect(),
    )?;
    job.representative_attempt().map_or(Ok(()), |attempt| print_ranks(printer, attempt))
}

/// Prints the nodes of an attempt that runs on several.
fn print_ranks(printer: Printer, attempt: &AttemptView) -> Result<(), Failure> {
    if attempt.ranks.len() < 2 {
        return Ok(());
    }
    let rows = attempt.ranks.iter().enumerate().map(|(number, rank)| {
        let end = rank.end.as_ref().map_or_else(|| "-".to_owned(), ToString::to_string);
        let texts = [&rank.node_name, &rank.address, &end, &rank.reason];
        [number.to_string()].into_iter().chain(texts.map(|text| printable(text).into_owned())).collect()
    });
    printer.line("")?;
    Ok(printer.table(&["RANK", "NODE", "ADDRESS", "END", "REASON"], &["NODE", "REASON"], rows.collect())?)
}

/// Returns a text such as `40.0%, second pass`.
fn progress_text(ProgressView { fraction, message }: &ProgressView) -> String {
    let percent = format!("{:.1}%", fraction * 100.0);
    if message.is_empty() { percent } else { format!("{percent}, {message}") }
}

fn usage_text(usage: &UsageView) -> String {
    let cpu = usage.cpu_ms.map(|ms| format!("{:.1} s of processor time", ms as f64 / 1_000.0));
    let memory =
        usage.peak_memory_bytes.map(|bytes| format!("at most {:.1} MiB of memory", bytes as f64 / 1_048_576.0));
    [cpu, memory].into_iter().flatten().collect::<Vec<_>>().join(", ")
}

fn exit_text(attempt: &AttemptView) -> String {
    match (attempt.exit_code, attempt.signal) {
        (Some(code), _) => code.to_string(),
        (None, Some(signal)) => format!("signal {signal}"),
        (None, None) => String::new(),
    }
}

/// Returns JSON on one line, with a space after each comma and colon so that the line can be wrapped.
fn spaced_json(value: &Value) -> serde_json::Result<String> {
    use serde_json::ser::{Formatter, Serializer};
    use std::io::{Result, Write};

    struct Spaced;

    impl Formatter for Spaced {
        fn begin_array_value<W: ?Sized + Write>(&mut self, writer: &mut W, first: bool) -> Result<()> {
            writer.write_all(if first { b"" } else { b", " })
        }

        fn begin_object_key<W: ?Sized + Write>(&mut self, writer: &mut W, first: bool) -> Result<()> {
            writer.write_all(if first { b"" } else { b", " })
        }

        fn begin_object_value<W: ?Sized + Write>(&mut self, writer: &mut W) -> Result<()> {
            writer.write_all(b": ")
        }
    }

    let mut text = Vec::new();
    serde::Serialize::serialize(value, &mut Serializer::with_formatter(&mut text, Spaced))?;
    Ok(String::from_utf8_lossy(&text).into_owned())
}

pub(crate) async fn wait(session: &Session, args: &WaitArgs) -> Outcome {
    let client = session.client()?.persistent();
    let (mut ids, mut gap) = (Vec::new(), None);
    for text in &args.jobs {
        let named = session.find(&client, text, Intent::Await).await?;
        gap = gap.or(named.missing_arrays());
        for id in named.ids() {
            ids.push(full_id(&client, &id).await?);
        }
    }
    if args.flow {
        ids = flows_of(&client, &ids).await?;
    }
    OnSigterm::Continue.watch(&ids);
    let with_hint = |failure: Failure| failure.while_waiting_for(&ids);
    if !args.flow && args.jobs.len() == 1 && ids.len() > 1 && args.timeout.is_none() {
        // This shows the progress of a group.
        for array in &ids {
            wait_for(&client, &[*array], None).await.map_err(with_hint)?;
        }
    }
    let jobs = wait_with_status(&client, &ids, args.timeout).await.map_err(with_hint)?;
    let unfinished = jobs.iter().filter(|(job, _)| !job.state.is_terminal()).count();
    for (job, raw) in &jobs {
        match session.printer.form {
            OutputForm::Table | OutputForm::Wide => {
                let state = session.printer.paint(job.state.as_str(), Tone::of_job(job.state));
                let reason = with_task_names(&client, job, notes::plain_reason(job)).await;
                let reason = printable(&reason);
                session.printer.message(format!("{}  {state}  {reason}", job.shown_id()).trim_end())?;
                suggest_retry(job);
            }
            OutputForm::Json | OutputForm::Jsonl => session.print_result(raw)?,
            OutputForm::Id => session.printer.line(&job.id.to_string())?,
        }
    }
    if session.printer.is_for_people() {
        sync::note_waiting_files(jobs.iter().map(|(job, _)| job));
    }
    if unfinished > 0 {
        note(&format!("timeout: {unfinished} of {} jobs have not ended", jobs.len()));
        return Ok(exit::TIMED_OUT);
    }
    if let Some(gap) = gap {
        note(&format!("{gap}, so it has not succeeded"));
        return Ok(exit::combined(exit_code_of(&jobs), exit::FAILED));
    }
    Ok(exit_code_of(&jobs))
}
