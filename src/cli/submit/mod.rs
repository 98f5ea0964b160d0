//! `flockwork run` and `flockwork submit` send jobs to the cluster, one or many at a time.
//!
//! Every job is sent with an idempotency key. If the user gave none, the command creates a random key for each job
//! before the first request. A submit whose answer was lost can therefore be sent again, even to another node, and
//! creates one job. The key is part of the job's spec, so users see it there.

pub(super) mod context;
mod earlier_specs;
mod failure_summary;
mod file_defaults;
mod flow_file;
mod flows;
pub(super) mod input_files;
pub(super) mod job_options;
mod line_jobs;
mod lines;
mod long_lists;
mod old_nodes;
pub(super) mod replace;
mod spec_file;
mod stdin_hint;
mod task_dirs;
pub(super) mod warnings;

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::time::Duration;

use clap::Args;
use clap::builder::PossibleValuesParser;
use flockwork::model::array::{Array, fill_text};
use flockwork::model::id::ObjectId;
use flockwork::model::job::JobState;
use flockwork::model::schedule::{Missed, Overlap, Schedule};
use flockwork::model::spec::Spec;
use flockwork::model::time::duration;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::Value;
use tokio::signal::unix::{Signal, SignalKind, signal};

use self::failure_summary::Failures;
use self::file_defaults::FileDefaults;
use self::job_options::{JobOptions, check};
use self::replace::Replaced;
use self::spec_file::SpecFile;
use super::Session;
use super::client::answers::{Explained, Job, Receipt, Submitted};
use super::client::waiting::{EndedJobs, MAX_LONG_POLLS, Wanted, wait_for_all, wait_for_array};
use super::client::{Client, Request, RetrySafety, random_key};
use super::cluster::nodes::{Node, NodeList};
use super::jobs::flow_steps::is_skipped_within;
use super::jobs::logs::{LogReader, show_output_with_tags};
use super::jobs::{cancel_request, wait_once};
use super::local::node_process::quoted;
use super::output::error::{Failure, Kind, Outcome, exit};
use super::output::json_array::JsonArrayOption;
use super::output::render::{OutputForm, add_bar, note, now, printable, short_id};
use super::settings::text;
use lines::{ListSpecs, read_lines, specs_of_lines, specs_of_numbers, tasks_of};

/// The maximum number of jobs in one request. With so many, the cost of the request itself does not matter.
const MAX_JOBS_PER_REQUEST: usize = 1_000;

/// The maximum size of all specs in one request. It is far below the limit of a node.
const MAX_BYTES_PER_REQUEST: usize = 4 << 20;

/// How long a task of `run --each-node` waits for its node by default.
const EACH_NODE_TIMEOUT: Duration = Duration::from_secs(60);

/// The number of planned times that `submit --dry-run` prints for a schedule.
const PREVIEWED_RUNS: usize = 5;

/// How often `run` reads the state and progress of the job. Nodes forward progress once a second.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The number of steps of the progress bar.
const PROGRESS_PARTS: u64 = 1_000;

/// How long `run` waits for a second Ctrl-C, which leaves the job running, before it cancels the job.
const SECOND_CTRL_C_TIMEOUT: Duration = Duration::from_secs(1);

/// `flockwork run`.
#[derive(Debug, Clone, Args)]
pub(crate) struct RunArgs {
    #[command(flatten)]
    options: JobOptions,
    /// Print the id and do not wait, like `flockwork submit`
    #[arg(short, long, conflicts_with = "each_node")]
    detach: bool,
    /// Leave this out: ended jobs expire by themselves
    #[arg(long, hide = true)]
    rm: bool,
    /// Run the command once on each node that is alive, and begin each line of output with the name of the node
    #[arg(long, conflicts_with = "dry_run")]
    each_node: bool,
    /// Print the spec and submit nothing
    #[arg(long)]
    dry_run: bool,
    /// The program and its arguments
    #[arg(value_name = "CMD", required = true, trailing_var_arg = true)]
    command: Vec<String>,
}

/// `flockwork submit`.
#[derive(Debug, Clone, Args)]
pub(crate) struct SubmitArgs {
    #[command(flatten)]
    options: JobOptions,
    /// Submit the specs in this file (- for standard input): a JSON object, an array, or one object per line. A file
    /// in TOML is a flow of steps that start after each other. Job options apply to all fields that a spec
    /// does not set
    #[arg(short = 'f', long, value_name = "FILE|-", conflicts_with_all = ["command", "arg_file", "array"])]
    file: Option<String>,
    /// Run the command once for each line of this file (- for standard input), as the tasks of one job. In the command,
    /// paths and texts, {} is replaced by the line, {#} by its number, and {braces} by {}. Without {} in the command, --env,
    /// --cwd, --image or --user, the line becomes the last argument. With {} in --stdin, each line is a job of its own
    #[arg(short = 'a', long, value_name = "FILE|-", requires = "command")]
    arg_file: Option<String>,
    /// With --arg-file: create a job for each line instead of one array, and print all their ids. {} and {#} are also
    /// replaced in the text of --stdin
    #[arg(long, requires = "arg_file", conflicts_with_all = ["file", "array", "cron", "every", "replace", "parallel",
          "tasks_per_job", "halt"])]
    job_per_line: bool,
    /// Run the command once for each of these numbers, as the tasks of one job: 1-100, 0-90:10 or 3,5,8-10. {} is
    /// replaced by the number
    #[arg(long, value_name = "RANGE", requires = "command", conflicts_with = "arg_file")]
    array: Option<String>,
    /// Run the command at these times, as a schedule: minute, hour, day of month, month and day of week, as in a
    /// crontab. `flockwork cancel ID` ends it
    #[arg(long, value_name = "PATTERN", requires = "command", conflicts_with_all = ["arg_file", "array"])]
    cron: Option<String>,
    /// Run the command again and again, once in each interval of this length
    #[arg(long, value_name = "TIME", requires = "command", value_parser = duration::parse,
          conflicts_with_all = ["arg_file", "array", "cron"])]
    every: Option<Duration>,
    /// Time zone of --cron, such as Europe/Berlin [default: UTC]
    #[arg(long, value_name = "ZONE", requires = "cron")]
    time_zone: Option<String>,
    /// At a planned time, if an earlier run has not ended: skip the new run, replace the earlier one, or allow both
    #[arg(long, value_name = "HOW", default_value = "skip",
          value_parser = PossibleValuesParser::new(["skip", "replace", "allow"]))]
    overlap: String,
    /// After the whole cluster was off: run the last missed run, all of them, or none
    #[arg(long, value_name = "WHICH", default_value = "last",
          value_parser = PossibleValuesParser::new(["last", "all", "none"]))]
    missed: String,
    /// Run at most this many of the tasks at once
    #[arg(short = 'j', long, visible_alias = "jobs", value_name = "N")]
    parallel: Option<u32>,
    /// Run this many tasks one after the other in each job. This is faster for tasks that take less than about 0.1 s
    /// [default: 1, or 100 for more than 65,536 tasks]
    #[arg(long, value_name = "N")]
    tasks_per_job: Option<u32>,
    /// End the tasks early: `now` (stop running tasks) or `soon` (let them end), a comma, and fail=N, fail=P% or
    /// success=N
    #[arg(long, value_name = "RULE")]
    halt: Option<String>,
    /// Replace this job, usually a schedule. Of several users who replace it at the same time, only one succeeds. Runs of
    /// a schedule that have begun continue
    #[arg(long, value_name = "ID", requires = "command", conflicts_with_all = ["key", "arg_file"])]
    replace: Option<String>,
    /// Wait until the jobs have ended. The exit code is that of the job, or 1 if one of several did not succeed
    #[arg(long)]
    wait: bool,
    /// Print the specs and submit nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    json_array: JsonArrayOption,
    /// The program and its arguments
    #[arg(value_name = "CMD", required_unless_present = "file", trailing_var_arg = true)]
    command: Vec<String>,
}

pub(crate) async fn run(session: &Session, args: &RunArgs) -> Outcome {
    let mut args = args.clone();
    args.options.resolve_dependencies(session).await?;
    args.options.store_inputs(session, args.dry_run, &args.command, &[]).await?;
    let mut spec = args.options.spec(args.command.clone())?;
    check(&spec)?;
    warnings::of_spec(&spec);
    if args.each_node {
        task_dirs::settle(&mut spec, args.options.cwd.as_deref(), &[])?;
        return run_on_each_node(session, spec).await;
    }
    if args.dry_run {
        return dry_run(session, &[serde_json::to_value(&spec)?]);
    }
    let mut sent = serde_json::to_value(&spec)?;
    args.options.restore_earlier_inputs(&session.client()?, [&mut sent]).await?;
    let spec: Spec = serde_json::from_value(sent)?;
    if args.detach {
        let client = session.client()?;
        let show = |outcomes: &[SubmittedJob]| print_submitted(session, true, outcomes);
        let outcomes = submit_all(session, &client, vec![serde_json::to_value(&spec)?], show).await?;
        outcomes.iter().try_for_each(|outcome| accepted(&outcome.answer).map(drop))?;
        return Ok(if outcomes.iter().any(|job| job.is_below_durability) { exit::LESS_DURABLE } else { exit::SUCCESS });
    }
    run_spec(session, &spec, args.options.input().is_some()).await
}

/// Submits a job, shows its output, and returns its exit code. `has_input` says whether the job gets standard input.
pub(super) async fn run_spec(session: &Session, spec: &Spec, has_input: bool) -> Outcome {
    let spec = serde_json::to_value(spec)?;
    let client = session.client()?.persistent();
    // Ctrl-C is handled before the submit, because the job may run before the answer arrives.
    let mut ctrl_c = CtrlC::listen()?;
    let Some(outcomes) = ctrl_c.defer(submit_all(session, &client, vec![spec], |_| Ok(()))).await else {
        return Ok(exit::CANCELLED);
    };
    let outcomes = outcomes?;
    let [outcome] = outcomes.as_slice() else {
        return Err(Failure::internal("the node did not answer with exactly one job"));
    };
    let id = accepted(&outcome.answer)?;
    if outcome.is_below_durability {
        note(&outcome.durability());
    }
    if !session.printer.is_for_people() {
        let (job, raw) = tokio::select! {
            ended = wait_once(&client, &id, None) => ended?,
            () = ctrl_c.cancels(&client, std::slice::from_ref(&id)) => return Ok(exit::CANCELLED),
        };
        match session.printer.form {
            OutputForm::Id => session.printer.line(&id)?,
            OutputForm::Table | OutputForm::Wide | OutputForm::Json | OutputForm::Jsonl => {
                session.printer.json(&raw)?;
            }
        }
        return Ok(job.exit_code_for_shell());
    }
    let mut reader = LogReader::new(&client, id.clone(), OutputForm::Table);
    reader.attempts = Some("all".to_owned());
    if std::io::stderr().is_terminal() {
        let spinner = add_bar(indicatif::ProgressBar::new_spinner().with_message(spinner_text(&id)));
        spinner.enable_steady_tick(Duration::from_millis(120));
        reader.spinner = Some(spinner);
    }
    let bar = reader.spinner.clone();
    let unread_input = async {
        match has_input {
            true => std::future::pending().await,
            false => stdin_hint::watch().await,
        }
    };
    tokio::select! {
        never = show_status(&client, &id, bar.as_ref(), outcome.answer.warning.clone()) => match never {},
        never = unread_input => match never {},
        ended = reader.follow() => match ended {
            Ok(job) => {
                let code = report_end(&job);
                match reader.incomplete(job.representative_attempt().map(|attempt| attempt.number)) {
                    Some(failure) if code == exit::SUCCESS => Err(Failure { kind: Kind::Internal, ..failure }),
                    Some(failure) => {
                        super::print_failure(&failure);
                        Ok(code)
                    }
                    None => Ok(code),
                }
            }
            Err(failure) if failure.kind == Kind::OutputClosed => {
                note(&format!("the output was closed; {id} continues to run"));
                Err(failure)
            }
            Err(failure) if failure.kind == Kind::OutputFailed => {
                Err(failure.with_hint(format!("the job is not affected: `flockwork logs -f {id}` shows its output")))
            }
            Err(failure) if failure.kind == Kind::Unreachable => {
                Err(failure.with_hint(format!("the job is not affected: `flockwork logs -f {id}` follows it")))
            }
            Err(failure) => Err(failure),
        },
        () = ctrl_c.cancels(&client, std::slice::from_ref(&id)) => Ok(exit::CANCELLED),
    }
}

/// Runs the command of `spec` as an array with one task for each live node. Returns 0 if all tasks succeeded.
async fn run_on_each_node(session: &Session, spec: Spec) -> Outcome {
    let client = session.client()?.persistent();
    let listed: NodeList = client.read(&Request::get("/v1/nodes")).await?;
    let nodes = listed.nodes.into_iter().map(serde_json::from_value::<Node>).collect::<Result<Vec<Node>, _>>()?;
    let mut live: Vec<&Node> = nodes.iter().filter(|node| node.state == "alive").collect();
    live.sort_by_key(|node| &node.name);
    // Two nodes can have the same name.
    let is_unique = |name: &str| live.iter().filter(|node| node.name == name).count() == 1;
    let lines = live.iter().map(|node| if is_unique(&node.name) { &node.name } else { &node.id }).cloned().collect();
    let mut spec = Spec { array: Some(Box::new(Array { lines, ..Array::default() })), lost_limit: 0, ..spec };
    spec.require.insert("node".to_owned(), "{}".to_owned());
    spec.queue_timeout.get_or_insert(EACH_NODE_TIMEOUT);
    check(&spec)?;
    let mut ctrl_c = CtrlC::listen()?;
    let submitted = submit_all(session, &client, vec![serde_json::to_value(&spec)?], |_| Ok(()));
    let Some(outcomes) = ctrl_c.defer(submitted).await else {
        return Ok(exit::CANCELLED);
    };
    let Some(id) = outcomes?.first().map(|outcome| accepted(&outcome.answer)).transpose()? else {
        return Err(Failure::internal("the node did not answer with a job"));
    };
    tokio::select! {
        shown = show_output_with_tags(session, &client, &id) => shown?,
        () = ctrl_c.cancels(&client, std::slice::from_ref(&id)) => return Ok(exit::CANCELLED),
    }
    let (job, _) = wait_for_array(&client, &id, None).await?;
    if job.state != JobState::Succeeded {
        note(&format!("{} {}: {}", short_id(&id), job.state.as_str(), job.reason.as_deref().unwrap_or_default()));
        Failures::of_array(&client, &id).await?.explain(&client, &short_id(&id)).await;
    }
    Ok(job.exit_code_for_shell())
}

/// Shows why the job is pending and, if the job reports progress, how far it is. Never returns. `shown_reason` is the
/// pending reason that the user has seen already. After an error, the next request is sent one [`POLL_INTERVAL`] later.
pub(crate) async fn show_status(
    client: &Client,
    id: &str,
    bar: Option<&indicatif::ProgressBar>,
    mut shown_reason: Option<String>,
) -> std::convert::Infallible {
    let mut style = indicatif::ProgressStyle::with_template("{wide_bar} {percent}% {msg}, {elapsed}").ok();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Ok(job) = client.read::<Job>(&Request::get(format!("/v1/jobs/{id}"))).await else { continue };
        if job.state == JobState::Pending {
            let asked = client.read::<Explained>(&Request::get(format!("/v1/jobs/{id}/explain"))).await;
            if let Ok(explained) = asked
                && shown_reason.as_ref() != Some(&explained.reason)
            {
                let id = short_id(id);
                let text = format!("{id} is pending: {} (more: `flockwork explain {id}`)", explained.reason);
                match bar.filter(|bar| !bar.is_finished() && bar.length().is_none()) {
                    Some(spinner) => spinner.set_message(text),
                    // Without a spinner, only a reason that will not pass by itself is worth a line.
                    None if explained.is_stuck() => note(&text),
                    None => {}
                }
                shown_reason = Some(explained.reason);
            }
            continue;
        }
        // Progress is shown only with a spinner.
        let Some(bar) = bar else { return std::future::pending().await };
        if shown_reason.take().is_some() && bar.length().is_none() {
            bar.set_message(spinner_text(id));
        }
        if let Some(progress) = job.progress
            && (!bar.is_finished() || bar.length().is_none())
        {
            if bar.is_finished() {
                // The first output removed the spinner. A progress bar is shown below the output.
                bar.reset();
            }
            if let Some(style) = style.take() {
                bar.set_length(PROGRESS_PARTS);
                bar.set_style(style);
            }
            bar.set_position((progress.fraction * PROGRESS_PARTS as f64) as u64);
            bar.set_message(printable(&progress.message).into_owned());
        }
    }
}

fn spinner_text(id: &str) -> String {
    format!("{}: waiting for output", short_id(id))
}

/// Returns the exit code for a job that has ended. Prints the reason if the job did not succeed, and the note of the
/// executor otherwise.
fn report_end(job: &Job) -> u8 {
    let code = job.exit_code_for_shell();
    if code != exit::SUCCESS {
        let (state, reason) = (job.state.as_str(), job.reason.as_deref().unwrap_or_default());
        note(&match reason {
            "" => format!("{} {state}: no reason was given", job.id),
            _ if reason.starts_with(state) => format!("{} {reason}", job.id),
            _ => format!("{} {state}: {reason}", job.id),
        });
    } else if let Some(remark) = job.representative_attempt().and_then(|attempt| attempt.remark.as_deref()) {
        note(&format!("{} {}, but {remark}", job.id, job.state.as_str()));
    }
    code
}

/// Handles Ctrl-C from the moment when this value is created. Until then, Ctrl-C ends the program at once.
pub(super) struct CtrlC {
    signals: Signal,
    /// True if Ctrl-C was pressed and the job is not cancelled yet.
    is_pressed: bool,
}

impl CtrlC {
    pub(super) fn listen() -> Result<Self, Failure> {
        let signals = signal(SignalKind::interrupt());
        let signals = signals.map_err(|error| Failure::internal(format!("cannot handle Ctrl-C: {error}")))?;
        Ok(Self { signals, is_pressed: false })
    }

    /// Runs `operation` to its end, and remembers whether Ctrl-C was pressed meanwhile. Returns `None` if Ctrl-C was
    /// pressed twice.
    pub(super) async fn defer<T>(&mut self, operation: impl Future<Output = T>) -> Option<T> {
        tokio::pin!(operation);
        loop {
            tokio::select! {
                done = &mut operation => return Some(done),
                _ = self.signals.recv() => {}
            }
            if self.is_pressed {
                note("stopped waiting; the job may have been accepted: see `flockwork ps`");
                return None;
            }
            self.is_pressed = true;
            note("Ctrl-C: waiting for the job's id to cancel it; Ctrl-C again stops that");
        }
    }

    /// Waits for Ctrl-C, and cancels the jobs. Returns if Ctrl-C is pressed again; within [`SECOND_CTRL_C_TIMEOUT`], the
    /// jobs are not cancelled.
    pub(super) async fn cancels(mut self, client: &Client, jobs: &[String]) {
        if !self.is_pressed {
            self.signals.recv().await;
        }
        note("Ctrl-C: cancelling the job; press Ctrl-C again now to let it run");
        let second_ctrl_c = tokio::time::timeout(SECOND_CTRL_C_TIMEOUT, self.signals.recv()).await;
        let ids = jobs.join(", ");
        if second_ctrl_c.is_ok() {
            note(&format!("not cancelled: {ids} continues to run"));
            return;
        }
        let cancelling = async {
            for id in jobs {
                client.ask(&cancel_request(id, Some("Ctrl-C"))).await?;
            }
            Ok::<_, Failure>(())
        };
        tokio::select! {
            cancelled = cancelling => match cancelled {
                Ok(()) => note("cancelled; waiting until the job has ended (Ctrl-C stops waiting)"),
                Err(failure) => note(&format!("cannot cancel the job: {failure}")),
            },
            _ = self.signals.recv() => {
                note(&format!("stopped waiting; {ids} may still run"));
                return;
            }
        }
        self.signals.recv().await;
        note(&format!("stopped waiting for the end of {ids}"));
    }
}

/// Returns the schedule that the options describe, if there is one.
fn schedule(args: &SubmitArgs) -> Option<Schedule> {
    let SubmitArgs { cron, every, time_zone, .. } = args;
    (cron.is_some() || every.is_some()).then(|| Schedule {
        cron: cron.clone(),
        every: *every,
        time_zone: time_zone.clone(),
        overlap: match args.overlap.as_str() {
            "replace" => Overlap::Replace,
            "allow" => Overlap::Allow,
            _ => Overlap::Skip,
        },
        missed: match args.missed.as_str() {
            "all" => Missed::All,
            "none" => Missed::None,
            _ => Missed::Last,
        },
    })
}

pub(crate) async fn submit(session: &Session, args: &SubmitArgs) -> Outcome {
    let lists = [("--file", &args.file), ("--arg-file", &args.arg_file)];
    if args.options.input() == Some("-")
        && let Some((list, _)) = lists.iter().find(|(_, from)| from.as_deref() == Some("-"))
    {
        return Err(Failure::usage(format!("standard input cannot be both {list} - and the input of the jobs"))
            .with_hint(format!("write one of them to a file, and use {list} FILE or --stdin FILE")));
    }
    if schedule(args).is_none() && (args.overlap != "skip" || args.missed != "last") {
        note("warning: --overlap and --missed have no effect without --cron or --every");
    }
    let mut args = args.clone();
    args.options.resolve_dependencies(session).await?;
    let mut replaced = match &args.replace {
        Some(old) if !args.dry_run => Some(Replaced::find(session, old).await?),
        Some(_) | None => None,
    };
    if let Some(old) = &replaced {
        args.options.key = Some(old.key());
    }
    let lines = args.arg_file.as_deref().map(read_lines).transpose()?.unwrap_or_default();
    if args.arg_file.is_some() && lines.iter().all(|line| line.trim().is_empty()) {
        note("nothing to submit: the input is empty");
        return Ok(exit::SUCCESS);
    }
    let tasks = if args.options.has_inputs_for_tasks() { tasks_of(&args, &lines)? } else { Vec::new() };
    args.options.store_inputs(session, args.dry_run, &args.command, &tasks).await?;
    let args = &args;
    let ListSpecs { mut specs, condition } = match (&args.file, &args.arg_file, &args.array) {
        (Some(file), ..) => match spec_file::read(file)? {
            SpecFile::Flow(flow) if schedule(args).is_none() => return flows::submit(session, args, file, &flow).await,
            SpecFile::Flow(flow) => {
                vec![flows::schedule_of(session, args, (file, &flow), replaced.as_mut()).await?].into()
            }
            SpecFile::Json(specs) => specs_of_file(args, text::name_of(file), &specs, replaced.as_mut())?.into(),
        },
        (None, Some(_), _) => specs_of_lines(session, args, lines).await?,
        (None, None, Some(range)) => {
            let mut specs = specs_of_numbers(session, args, range).await?;
            if let (Some(old), [only]) = (&mut replaced, specs.as_mut_slice()) {
                prepare_replacement(old, only)?;
            }
            specs.into()
        }
        (None, None, None) => {
            let mut spec = with_limits(args, args.options.spec(args.command.clone())?);
            if args.tasks_per_job.is_some() {
                return Err(Failure::usage("--tasks-per-job needs the tasks of --array or --arg-file"));
            }
            spec.schedule = schedule(args).map(Box::new);
            if let Some(old) = &mut replaced {
                old.prepare(&mut spec);
            }
            check(&spec)?;
            warnings::of_spec(&spec);
            vec![serde_json::to_value(&spec)?].into()
        }
    };
    if specs.is_empty() {
        note("nothing to submit: the input is empty");
        return Ok(exit::SUCCESS);
    }
    if args.dry_run {
        if let Some(times) = schedule(args).and_then(|schedule| schedule.times(now()).ok()) {
            let next: Vec<String> = times.following(now()).take(PREVIEWED_RUNS).map(|at| at.to_string()).collect();
            note(&format!("next runs: {}", next.join(", ")));
        }
        if condition.is_some() {
            note("a submit adds to the field `after` of each array the id of the one before it");
        }
        return dry_run(session, &specs);
    }
    let is_single = specs.len() == 1;
    let is_array = specs.iter().any(|spec| spec.get("array").is_some());
    let mut client = session.client()?;
    args.options.restore_earlier_inputs(&client, &mut specs).await?;
    if args.wait {
        client = client.persistent();
    }
    let mut events = match specs.len() {
        0..=MAX_LONG_POLLS => None,
        _ if !args.wait || is_array => None,
        _ => Some(EndedJobs::listen(&client).await),
    };
    let submitted = async {
        if args.arg_file.is_some() && is_array && !is_single {
            return long_lists::submit(session, &client, specs, condition).await;
        }
        submit_all(session, &client, specs, |outcomes| print_submitted(session, is_single, outcomes)).await
    };
    let submitted = match &mut events {
        Some(events) => events.during(submitted).await,
        None => submitted.await,
    };
    let outcomes = match &replaced {
        Some(old) => submitted.map_err(|refused| old.explain(refused))?,
        None => submitted?,
    };
    if args.options.input().is_none()
        && ![&args.file, &args.arg_file].into_iter().any(|from| from.as_deref() == Some("-"))
    {
        stdin_hint::hint_if_unread();
    }
    let mut ids = Vec::new();
    let mut code = exit::SUCCESS;
    for outcome in &outcomes {
        match accepted(&outcome.answer) {
            Ok(id) => ids.push(id),
            Err(failure) if is_single => return Err(failure),
            Err(failure) => {
                super::print_failure(&failure);
                code = failure.exit_code();
            }
        }
        if outcome.is_below_durability {
            code = if code == exit::SUCCESS { exit::LESS_DURABLE } else { code };
        }
    }
    if let (Some(old), [new]) = (replaced, ids.as_slice()) {
        old.end(&client, new).await?;
    }
    if !args.wait {
        return Ok(code);
    }
    match ids.as_slice() {
        [] => Ok(code),
        arrays if is_array => report_arrays(&client, arrays, code).await,
        [id] if is_single => Ok(report_end(&wait_once(&client, id, None).await?.0)),
        _ => report_many(&client, selection_by_name(args), &ids, outcomes.len(), events.as_mut(), code).await,
    }
}

/// Waits until the arrays have ended, and reports how. `code` is the exit code if all of them succeed.
async fn report_arrays(client: &Client, arrays: &[String], code: u8) -> Outcome {
    // The first failure is the cause if later arrays were skipped.
    let mut first_failure = None;
    for id in arrays {
        let (job, _) = wait_for_array(client, id, None).await?;
        note(&format!("{} {}: {}", short_id(id), job.state.as_str(), job.reason.as_deref().unwrap_or_default()));
        if job.state == JobState::Succeeded && job.spec.get("files_out").is_some() {
            super::jobs::fetch::show_notes_of_tasks(client, id).await;
        }
        if job.state != JobState::Succeeded {
            Failures::of_array(client, id).await?.explain(client, &short_id(id)).await;
            first_failure.get_or_insert(job.exit_code_for_shell());
        }
    }
    Ok(first_failure.unwrap_or(code))
}

/// Returns the option of `ps` that selects the submitted jobs, if they have a name.
fn selection_by_name(args: &SubmitArgs) -> Option<String> {
    args.options.name.as_ref().map(|name| format!("--name {}", quoted(&fill_text(name, "*", "*"))))
}

/// Waits until many jobs have ended, and reports how. `selection` selects them in `ps`. `submitted` is their number, with
/// those that were refused, and `code` the exit code if all of them succeed.
async fn report_many(
    client: &Client,
    selection: Option<String>,
    ids: &[String],
    submitted: usize,
    events: Option<&mut EndedJobs<'_>>,
    code: u8,
) -> Outcome {
    let (mut succeeded, mut skipped, mut failures) = (0, 0, Failures::default());
    let judged = ids.iter().map(String::as_str).collect();
    wait_for_all(client, ids, None, Wanted::Unsuccessful, events, |_, ended| match ended {
        Some((job, _)) if job.state == JobState::Failed => failures.add(&job),
        Some((job, _)) if is_skipped_within(&job, &judged) => skipped += 1,
        Some((job, _)) if job.state != JobState::Succeeded => {}
        Some(_) | None => succeeded += 1,
    })
    .await?;
    let mut counted = format!("{succeeded} of {submitted} succeeded");
    let cancelled = ids.len() - succeeded - skipped - failures.count;
    for (count, what) in [(failures.count, "failed"), (cancelled, "cancelled"), (skipped, "skipped")] {
        if count > 0 {
            counted.push_str(&format!(", {count} {what}"));
        }
    }
    note(&counted);
    let selection = selection.unwrap_or_else(|| format!("-n {}", failures.count));
    failures.explain(client, &selection).await;
    Ok(if succeeded + skipped < ids.len() { exit::FAILED } else { code })
}

/// Prints the specs that would be sent. Several specs are printed one per line.
fn dry_run(session: &Session, specs: &[Value]) -> Outcome {
    for spec in specs {
        if specs.len() == 1 || session.json_array.is_some() {
            session.print_result(spec)?;
        } else {
            session.printer.line(&spec.to_string())?;
        }
    }
    Ok(exit::SUCCESS)
}

/// A node's answer for one submitted job.
#[derive(Debug)]
pub(super) struct SubmittedJob {
    raw: Value,
    pub(super) answer: Submitted,
    is_below_durability: bool,
}

impl SubmittedJob {
    /// Returns a sentence that says on how many nodes the job is stored.
    fn durability(&self) -> String {
        let sign = if self.is_below_durability { "warning: " } else { "" };
        let id = short_id(self.answer.id.as_deref().unwrap_or_default());
        match &self.answer.receipt {
            Some(Receipt { stored, wanted, replicas }) => {
                let nodes = if *stored == 1 { "node" } else { "nodes" };
                format!("{sign}{id} is stored on {stored} {nodes} ({}), requested: {wanted}", replicas.join(", "))
            }
            None if self.is_below_durability => format!("{sign}{id} is stored on fewer nodes than requested"),
            None => format!("{id} is stored"),
        }
    }
}

/// How often a job of a batch is submitted if no node answers for it. Each time takes up to ten seconds.
const MAX_SUBMITS_OF_JOB: usize = 4;

/// Sends the specs in batches, and calls `show` with the new answers after each batch.
pub(super) async fn submit_all(
    session: &Session,
    client: &Client,
    mut specs: Vec<Value>,
    show: impl Fn(&[SubmittedJob]) -> Result<(), Failure>,
) -> Result<Vec<SubmittedJob>, Failure> {
    old_nodes::check_placeholders(client, &specs).await?;
    for spec in &mut specs {
        ensure_key(spec);
    }
    let bar = submit_progress(specs.len());
    let is_single = specs.len() == 1;
    let mut outcomes: Vec<SubmittedJob> = Vec::with_capacity(specs.len());
    for batch in batches(specs) {
        let (status, answers) =
            submit_batch(client, batch, is_single).await.map_err(|failure| match outcomes.len() {
                0 => failure,
                count => {
                    let message = format!("after {count} jobs were submitted: {}", failure.message);
                    Failure { message, ..failure }
                }
            })?;
        let shown = outcomes.len();
        for raw in answers {
            let answer: Submitted = serde_json::from_value(raw.clone())?;
            // For a single job, the status 202 says the same. For many jobs, only the receipts do.
            let is_below_durability = answer.receipt.as_ref().is_some_and(|r| r.stored < r.wanted)
                || (is_single && status == reqwest::StatusCode::ACCEPTED);
            outcomes.push(SubmittedJob { raw, answer, is_below_durability });
        }
        show(&outcomes[shown..])?;
        bar.set_position(outcomes.len() as u64);
    }
    bar.finish_and_clear();
    print_warnings(&outcomes);
    if let Some(newest) = outcomes.iter().rev().find_map(|outcome| accepted(&outcome.answer).ok())
        && let Err(error) = session.state.remember_last(&newest)
    {
        note(&format!("cannot save the job's id for `last`: {error}"));
    }
    Ok(outcomes)
}

/// Submits a batch, and returns the answer for each job. Submits those jobs again for which no node answered in time, for
/// example because a node has just died. This is safe, because each job has a key.
async fn submit_batch(
    client: &Client,
    batch: Vec<Value>,
    is_single: bool,
) -> Result<(reqwest::StatusCode, Vec<Value>), Failure> {
    let ask = async |body: &Value| {
        let request = Request::post("/v1/jobs", RetrySafety::Freely).json(body).answer_within(Duration::from_secs(60));
        let sent = client.ask(&request).await?;
        let answers = match sent.body.get("jobs") {
            Some(Value::Array(answers)) => answers.clone(),
            _ => vec![sent.body],
        };
        Ok::<_, Failure>((sent.status, answers))
    };
    if let ([only], true) = (batch.as_slice(), is_single) {
        return ask(only).await;
    }
    let body = Value::Array(batch);
    let (status, mut answers) = ask(&body).await?;
    for _ in 1..MAX_SUBMITS_OF_JOB {
        let is_unanswered = |at: &usize| answers[*at]["error"]["code"] == "unavailable";
        let unanswered: Vec<usize> = (0..answers.len()).filter(is_unanswered).collect();
        if unanswered.is_empty() {
            break;
        }
        let again = unanswered.iter().map(|at| body[*at].clone()).collect();
        let Ok((_, new)) = ask(&again).await else { break };
        for (at, answer) in unanswered.into_iter().zip(new) {
            answers[at] = answer;
        }
    }
    Ok((status, answers))
}

/// Prints how many jobs no live node can run, one line for each reason.
fn print_warnings(outcomes: &[SubmittedJob]) {
    let mut jobs_by_warning: BTreeMap<&str, usize> = BTreeMap::new();
    for warning in outcomes.iter().filter_map(|outcome| outcome.answer.warning.as_deref()) {
        *jobs_by_warning.entry(warning).or_default() += 1;
    }
    for (warning, jobs) in jobs_by_warning {
        let of_many = if outcomes.len() > 1 { format!("{jobs} of {} jobs: ", outcomes.len()) } else { String::new() };
        note(&format!("warning: {of_many}{warning} (more: `flockwork explain last`)"));
    }
}

/// Returns a spinner for one job, or a progress bar for many jobs. It is hidden if standard error is no terminal.
fn submit_progress(jobs: usize) -> ProgressBar {
    if !std::io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    if jobs == 1 {
        let spinner = add_bar(ProgressBar::new_spinner());
        spinner.enable_steady_tick(Duration::from_millis(120));
        return spinner;
    }
    let style = ProgressStyle::with_template("{wide_bar} {pos} of {len} submitted, {elapsed}")
        .expect("the template is a valid constant");
    add_bar(ProgressBar::new(jobs as u64).with_style(style))
}

/// Prints the ids to standard output, and the durability to standard error.
fn print_submitted(session: &Session, is_single: bool, outcomes: &[SubmittedJob]) -> Result<(), Failure> {
    let accepted = || outcomes.iter().filter_map(|outcome| Some((outcome, outcome.answer.id.as_deref()?)));
    let lines: Vec<String> = accepted()
        .map(|(outcome, id)| match session.printer.form {
            OutputForm::Json if is_single => format!("{:#}", outcome.raw),
            OutputForm::Json | OutputForm::Jsonl => outcome.raw.to_string(),
            OutputForm::Table | OutputForm::Wide | OutputForm::Id => id.to_owned(),
        })
        .collect();
    if session.json_array.is_some() {
        accepted().try_for_each(|(outcome, _)| session.print_result(&outcome.raw))?;
    } else if !lines.is_empty() {
        session.printer.line(&lines.join("\n"))?;
    }
    for (outcome, _) in accepted() {
        if outcome.is_below_durability || (is_single && session.printer.is_for_people()) {
            note(&outcome.durability());
        }
    }
    Ok(())
}

/// Returns the id of an accepted job, or the reason why the node refused it.
pub(super) fn accepted(answer: &Submitted) -> Result<String, Failure> {
    match (&answer.id, &answer.error) {
        (Some(id), _) if id.parse::<ObjectId>().is_ok() => Ok(id.clone()),
        (_, Some(refused)) => Err(refused.clone().into_failure()),
        (Some(id), None) => Err(Failure::internal(format!("the node answered with an invalid job id: `{id}`"))),
        (None, None) => Err(Failure::internal("the node answered without a job id")),
    }
}

/// Adds a random idempotency key to a spec without one.
fn ensure_key(spec: &mut Value) {
    if let Some(fields) = spec.as_object_mut()
        && fields.get("key").is_none_or(Value::is_null)
    {
        fields.insert("key".to_owned(), Value::String(random_key()));
    }
}

/// Splits the specs into requests within [`MAX_JOBS_PER_REQUEST`] and [`MAX_BYTES_PER_REQUEST`].
fn batches(specs: Vec<Value>) -> Vec<Vec<Value>> {
    let mut batches = vec![Vec::new()];
    let mut bytes = 0;
    for spec in specs {
        // Nodes also limit the tasks of a request, so an array is sent alone.
        let size = if spec["array"].is_null() { spec.to_string().len() } else { MAX_BYTES_PER_REQUEST };
        let full = batches
            .last()
            .is_some_and(|batch| batch.len() >= MAX_JOBS_PER_REQUEST || bytes + size > MAX_BYTES_PER_REQUEST);
        if full {
            batches.push(Vec::new());
            bytes = 0;
        }
        bytes += size;
        if let Some(batch) = batches.last_mut() {
            batch.push(spec);
        }
    }
    batches.retain(|batch| !batch.is_empty());
    batches
}

fn file_defaults(args: &SubmitArgs) -> Result<FileDefaults, Failure> {
    let options = Spec { schedule: schedule(args).map(Box::new), ..with_limits(args, args.options.spec(Vec::new())?) };
    FileDefaults::new(&options, args.tasks_per_job)
}

/// Reads the specs of a JSON file. Fields that a spec does not set come from the options.
fn specs_of_file(
    args: &SubmitArgs,
    file: &str,
    text: &str,
    replaced: Option<&mut Replaced>,
) -> Result<Vec<Value>, Failure> {
    let wrong = |place: &str, why: &dyn std::fmt::Display| {
        Failure::usage(format!("{file}, {place}{why}"))
            .with_hint("`flockwork submit --dry-run -- CMD` prints a spec; write one per line, or an array")
    };
    let documents = spec_file::documents(text).map_err(|error| wrong("", &error))?;
    let defaults = file_defaults(args)?;
    let mut specs = Vec::with_capacity(documents.len());
    for (at, (line, document)) in documents.into_iter().enumerate() {
        let place = format!("line {line}, spec {}: ", at + 1);
        let Value::Object(fields) = document else {
            return Err(wrong(&place, &"not an object such as {\"command\": [\"echo\", \"hi\"]}"));
        };
        let spec = defaults.spec(&(at + 1).to_string(), fields);
        spec_file::check_spec(&spec).map_err(|error| wrong(&place, &error))?;
        specs.push(spec);
    }
    if !specs.is_empty() {
        defaults.check_effect(file, &specs)?;
    }
    match (specs.as_mut_slice(), replaced) {
        ([_, _, ..], _) if args.replace.is_some() => {
            return Err(Failure::usage(format!("--replace needs one new job, but {file} has {}", specs.len())));
        }
        ([only], Some(old)) => prepare_replacement(old, only)?,
        _ => {}
    }
    Ok(specs)
}

fn prepare_replacement(old: &mut Replaced, new: &mut Value) -> Result<(), Failure> {
    let mut spec = serde_json::from_value(new.take())?;
    old.prepare(&mut spec);
    *new = serde_json::to_value(&spec)?;
    Ok(())
}

/// Adds the options that concern the tasks of an array.
fn with_limits(args: &SubmitArgs, spec: Spec) -> Spec {
    Spec { parallel: args.parallel, halt: args.halt.clone(), ..spec }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_are_limited_by_jobs_and_bytes() {
        let small = vec![serde_json::json!({"command": ["true"]}); 2_500];
        assert_eq!(batches(small).iter().map(Vec::len).collect::<Vec<_>>(), [1_000, 1_000, 500]);
        let large = vec![serde_json::json!({"stdin": "x".repeat(1 << 20)}); 7];
        assert_eq!(batches(large).iter().map(Vec::len).collect::<Vec<_>>(), [3, 3, 1]);
        assert!(batches(Vec::new()).is_empty());
    }

    #[test]
    fn missing_key_is_random_and_given_key_is_kept() {
        let mut mine = serde_json::json!({"key": "mine"});
        ensure_key(&mut mine);
        assert_eq!(mine["key"], "mine");
        let (mut one, mut other) = (serde_json::json!({}), serde_json::json!({"key": null}));
        ensure_key(&mut one);
        ensure_key(&mut other);
        assert_ne!(one["key"], other["key"]);
    }
}
