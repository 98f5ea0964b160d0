//! `flockwork cancel` and `flockwork retry` change given jobs, or all jobs that match a filter.
//!
//! - One request covers up to 1,000 jobs. Only `cancel -o json` adds one for each job, because it prints whole jobs.
//! - A cancel ends all waiting jobs before the first running one, also if it needs several requests.
//! - The command first reads the ids of all jobs that match a filter. So users see how many jobs match before any is
//!   cancelled, and jobs that are submitted meanwhile are not changed.

mod retry_group;
mod retry_inputs;
mod retry_key;
mod retry_limits;

use std::collections::HashSet;
use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, ValueEnum};
use flockwork_client::http::Client;
use flockwork_client::http::job_list::note_missing_jobs;
use flockwork_client::jobs::cancelling::{MAX_JOBS_PER_REQUEST, cancel_waiting_first};
use flockwork_client::jobs::facts::gap_in_resumed_files;
use flockwork_client::jobs::flow_steps;
use flockwork_client::jobs::names::{Intent, Named};
use flockwork_client::jobs::outcome::wait_and_report;
use flockwork_client::jobs::work::note_newer_retry;
use flockwork_client::output::bars::with_spinner;
use flockwork_client::output::error::{Failure, Kind, Outcome, exit, print_failure};
use flockwork_client::output::json_array::JsonArrayOption;
use flockwork_client::output::question;
use flockwork_client::output::render::{OutputForm, Printer, note};
use flockwork_client::session::Session;
use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_run::submit::submitted_from;
use flockwork_views::{CancelOutcomeView, CancelledJob, JobView, OutcomeView, SubmittedView, short_id, shown_id_of};
use flockwork_workspace::fetch::sync::bring_back_retries;
use flockwork_workspace::input_files::leases::with_short_lease;
use futures_util::{StreamExt, stream};
use serde_json::{Value, json};

use self::retry_group::GroupRetry;
use self::retry_inputs::RetryInputs;
use self::retry_key::RetryKey;
use self::retry_limits::RetryLimits;

/// How many requests for single jobs are open at once.
const MAX_CONCURRENT_REQUESTS: usize = 8;

/// How long a node may take to copy the checkpoints of many tasks.
const RESUME_TIMEOUT: Duration = Duration::from_secs(3_600);

/// The idempotency key of retries by `--state` or `--name`. Nodes add the id of each old job to it, so such a retry
/// creates at most one new job for each old one, however often the command is repeated.
const SELECTION_KEY: &str = "retry";

/// `flockwork cancel`.
#[derive(Debug, Clone, Args)]
pub(crate) struct CancelArgs {
    /// IDs of the jobs, their beginnings, their names, or `last`
    #[arg(value_name = "ID", required_unless_present_any = ["state", "name"], conflicts_with_all = ["state", "name"])]
    jobs: Vec<String>,
    /// Select all jobs in this state, instead of ids [default with --name: both states]
    #[arg(long, value_enum)]
    state: Option<OpenState>,
    /// Select all jobs whose name matches, instead of ids: * is any text, ? is one character
    #[arg(long, value_name = "PATTERN", value_parser = NonEmptyStringValueParser::new())]
    name: Option<String>,
    /// Take --name as the exact name: * and ? are no wildcards
    #[arg(long, requires = "name", conflicts_with = "jobs")]
    exact: bool,
    /// Cancel the whole flow of each of these steps
    #[arg(long, conflicts_with_all = ["state", "name"])]
    flow: bool,
    /// Do not ask for confirmation with --state or --name
    #[arg(short, long)]
    yes: bool,
    /// Reason to show with the job
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
    #[command(flatten)]
    json_array: JsonArrayOption,
}

/// `flockwork retry`.
#[derive(Debug, Clone, Args)]
pub(crate) struct RetryArgs {
    /// IDs of the jobs, their beginnings, their names, or `last`
    #[arg(value_name = "ID", required_unless_present_any = ["state", "name"], conflicts_with_all = ["state", "name"])]
    jobs: Vec<String>,
    /// Select all jobs in this state, instead of ids [default with --name: failed]
    #[arg(long, value_enum)]
    state: Option<EndedState>,
    /// Select all jobs whose name matches, instead of ids: * is any text, ? is one character
    #[arg(long, value_name = "PATTERN", value_parser = NonEmptyStringValueParser::new())]
    name: Option<String>,
    /// Take --name as the exact name: * and ? are no wildcards
    #[arg(long, requires = "name", conflicts_with = "jobs")]
    exact: bool,
    /// Retry the jobs that failed or were cancelled, of all that a flow or --after connects with these, and the jobs
    /// after them
    #[arg(long, conflicts_with_all = ["state", "name"])]
    flow: bool,
    #[command(flatten)]
    inputs: RetryInputs,
    /// Continue from the checkpoint of the old job, and keep its files of --out; each task of an array from its own
    #[arg(long)]
    resume: bool,
    #[command(flatten)]
    limits: RetryLimits,
    /// Wait for the end of the new jobs, and exit like `flockwork wait`
    #[arg(long)]
    wait: bool,
    #[command(flatten)]
    json_array: JsonArrayOption,
}

/// The states of jobs that can be cancelled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum OpenState {
    Pending,
    Running,
}

/// The states of jobs that can be submitted again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum EndedState {
    Succeeded,
    Failed,
    Cancelled,
}

pub(crate) async fn cancel(session: &Session, args: &CancelArgs) -> Outcome {
    let client = session.client()?;
    let mut ids = session.find_all(&client, &args.jobs, Intent::Change).await?;
    if args.flow {
        ids = flow_steps::flows_of(&client, &ids).await?.iter().map(ToString::to_string).collect();
    } else if ids.len() > args.jobs.len() {
        // The end of an array can start the next one of its list, so the later ones are cancelled first.
        for array in ids.iter().skip(1).rev() {
            match client.cancel(array, args.reason.as_deref()).await {
                Err(failure) if failure.kind == Kind::Unreachable => return Err(failure),
                // The requests below report a refusal.
                Ok(_) | Err(_) => {}
            }
        }
    }
    if let [id] = ids.as_slice() {
        let answer = client.cancel(id, args.reason.as_deref()).raw().await?;
        match session.printer.form {
            OutputForm::Json | OutputForm::Jsonl => session.print_result(&answer.body)?,
            OutputForm::Table | OutputForm::Wide | OutputForm::Id => {
                let JobView { id, state, array, number, .. } = answer.read()?;
                session.printer.line(&cancelled_text(session.printer, &CancelledJob { id, state, array, number }))?;
            }
        }
        return Ok(exit::SUCCESS);
    }
    if ids.is_empty() {
        let states: &[JobState] = match args.state {
            Some(OpenState::Pending) => &[JobState::Pending],
            Some(OpenState::Running) => &[JobState::Running],
            None => &[JobState::Pending, JobState::Running],
        };
        ids = matching(&client, states, args.name.as_deref(), args.exact, args.state.is_none(), &mut drop).await?;
        if ids.is_empty() {
            note("no job matches: nothing was cancelled");
            return Ok(exit::SUCCESS);
        }
        if !args.yes && !confirm_cancel(ids.len())? {
            return Ok(exit::FAILED);
        }
    }
    let mut outcomes = Vec::new();
    // The jobs that were cancelled before a failure are printed, too.
    let finished = cancel_waiting_first(&client, &ids, args.reason.as_deref(), &mut outcomes).await;
    let (mut code, mut cancelled) = (exit::SUCCESS, Vec::new());
    for outcome in outcomes.into_iter().flatten() {
        match outcome {
            CancelOutcomeView::Cancelled(job) => cancelled.push(job),
            CancelOutcomeView::Refused { error, .. } => code = report_refusal(error.into()),
        }
    }
    if matches!(session.printer.form, OutputForm::Json | OutputForm::Jsonl) {
        finished?;
        print_whole_jobs(session, &client, &cancelled).await?;
        return Ok(code);
    }
    let line = |job| cancelled_text(session.printer, job);
    if !cancelled.is_empty() {
        session.printer.line(&cancelled.iter().map(line).collect::<Vec<_>>().join("\n"))?;
    }
    finished.map(|()| code)
}

/// Reads the jobs with a request for each, and prints all their fields.
async fn print_whole_jobs(session: &Session, client: &Client, jobs: &[CancelledJob]) -> Result<(), Failure> {
    let requests = stream::iter(jobs).map(async |job| client.job(job.id).raw().await);
    let mut answers = requests.buffered(MAX_CONCURRENT_REQUESTS);
    while let Some(answer) = answers.next().await {
        session.print_result(&answer?.body)?;
    }
    Ok(())
}

/// Names the newest failed run, if the refused job is a schedule that goes on.
async fn with_failed_run(client: &Client, job: Option<&JobView>, failure: Failure) -> Failure {
    let is_refused = failure.kind == Kind::Refused;
    if let Some(schedule) = job.filter(|job| is_refused && job.is_schedule() && !job.state.is_terminal())
        && let Ok(page) = client.tasks(schedule.id).in_state(JobState::Failed).page(1, None).await
        && let Some(run) = page.jobs.first()
    {
        let run = run.short_id();
        return failure.with_hint(format!("it is a schedule: `flockwork retry {run}` retries its newest failed run"));
    }
    failure
}

pub(crate) async fn retry(session: &Session, args: &RetryArgs) -> Outcome {
    let client = with_short_lease(session.client()?);
    let (mut ids, mut group) = (Vec::new(), None);
    for text in &args.jobs {
        match session.find(&client, text, Intent::Change).await? {
            Named::Job(id) => ids.push(id),
            Named::Group(parts) => {
                let retry = GroupRetry::read(&client, &parts).await?;
                ids.extend(retry.old_ids());
                group = (args.jobs.len() == 1 && !args.flow).then_some(retry);
            }
        }
    }
    let is_selection = ids.is_empty();
    let is_flow = args.flow || matches!(ids.as_slice(), [id] if flow_steps::is_flow(&client, id).await);
    let (mut body, mut samples) = (serde_json::to_value(&args.limits)?, Vec::new());
    body["resume"] = args.resume.then_some(true).into();
    // Only the given options are sent.
    body.as_object_mut().into_iter().for_each(|fields| fields.retain(|_, value| !value.is_null()));
    if is_flow {
        body["flow"] = true.into();
        ids = flow_steps::to_retry(&client, &ids).await?;
        if ids.is_empty() {
            note("no job of the flow or of its retries can run again now: nothing was submitted");
            return Ok(exit::SUCCESS);
        }
    }
    if is_selection {
        let state = match args.state {
            Some(EndedState::Succeeded) => JobState::Succeeded,
            Some(EndedState::Cancelled) => JobState::Cancelled,
            Some(EndedState::Failed) | None => JobState::Failed,
        };
        let mut sample = |job| retry_inputs::add_sample(&mut samples, job);
        ids = matching(&client, &[state], args.name.as_deref(), args.exact, false, &mut sample).await?;
        ids.sort();
        if ids.is_empty() {
            note("no job matches: nothing was submitted");
            return Ok(exit::SUCCESS);
        }
    }
    if !is_selection {
        samples = retry_inputs::read_samples(&client, &ids).await;
    }
    if !is_flow {
        flow_steps::note_single_steps(&samples);
    }
    if let ([old], false) = (samples.as_slice(), is_flow || is_selection) {
        note_newer_retry(&client, old).await;
    }
    Box::pin(submitted_from::read(session)).await;
    let remarks = args.inputs.store(session, &client, &samples, &mut body).await?;
    let mut code = exit::SUCCESS;
    let (mut new, mut retried_before) = (Vec::new(), 0);
    if let Some(group) = group {
        new = group.submit(session, &client, body).await?;
    } else if let ([id], false, false, false) = (ids.as_slice(), is_selection, is_flow, body != json!({})) {
        let key = RetryKey::of(&session.state, id);
        let answer = match client.retry(id, &key.text).raw().await.map_err(|failure| key.handle_failure(failure)) {
            Ok(answer) => answer,
            Err(failure) => return Err(with_failed_run(&client, samples.first(), failure).await),
        };
        new.push(print_retried(session, &answer.read()?, &answer.body)?);
    } else {
        // The node connects the new jobs of one request with each other.
        let chunk = if is_flow { ids.len() } else { MAX_JOBS_PER_REQUEST };
        for ids in ids.chunks(chunk) {
            body["jobs"] = ids.into();
            let own_key = RetryKey::of(&session.state, &body.to_string());
            let key = if is_selection {
                SELECTION_KEY.to_owned()
            } else if is_flow {
                // Two commands at the same time choose the same steps, and must not run them twice.
                format!("{SELECTION_KEY}-{:.32}", blake3::hash(ids.concat().as_bytes()).to_hex())
            } else {
                own_key.text.clone()
            };
            let mut call = client.retry_many(&body, &key);
            if args.resume {
                call = call.within(RESUME_TIMEOUT);
            }
            let answer = with_spinner("submitting the new jobs", call.raw()).await;
            let answer = answer.map_err(|failure| own_key.handle_failure(failure))?;
            for (outcome, raw) in answer.read()?.jobs.into_iter().zip(answer.into_items("jobs")) {
                match outcome {
                    // The earlier retry had other files, or has a newer checkpoint.
                    OutcomeView::Refused { error }
                        if is_selection && matches!(error.field.as_deref(), Some("key" | "retry_of")) =>
                    {
                        retried_before += 1;
                    }
                    OutcomeView::Refused { error } => code = report_refusal(error.into()),
                    OutcomeView::Submitted(submitted) if is_selection && submitted.existed => retried_before += 1,
                    OutcomeView::Submitted(submitted) => new.push(print_retried(session, &submitted, &raw)?),
                }
            }
        }
    }
    if args.resume
        && let Some(gap) = retry_inputs::read_samples(&client, &new).await.iter().find_map(gap_in_resumed_files)
    {
        note(&format!("warning: {gap}"));
    }
    let newest = new.last().copied();
    remarks.iter().filter(|_| newest.is_some()).for_each(|remark| note(remark));
    if let Some(step) = newest.filter(|_| is_flow && session.printer.is_for_people())
        && let Ok(flow) = flow_steps::flow_of(&client, step).await
    {
        note(&format!("the new flow is {0}: `flockwork wait {0}` waits for it", short_id(flow)));
    }
    if retried_before > 0 {
        note(&format!("skipped jobs that already have a retry: {retried_before}. To retry them again, name their ids"));
    }
    if let Some(newest) = newest
        && let Err(error) = session.state.remember_last(newest)
    {
        note(&format!("cannot save the job's id for `last`: {error}"));
    }
    if args.wait && !new.is_empty() {
        let client = client.persistent();
        code = exit::combined(wait_and_report(&client, &new).await?, code);
        if samples.iter().any(|job| job.spec.sync) {
            return bring_back_retries(&client, &new, code).await;
        }
    }
    Ok(code)
}

/// Returns the line for a job in the forms other than JSON.
fn cancelled_text(printer: Printer, job: &CancelledJob) -> String {
    if !printer.is_for_people() {
        return job.id.to_string();
    }
    let state = if job.state.is_terminal() { job.state.as_str() } else { "is being cancelled" };
    format!("{}  {state}", shown_id_of(job.id, job.array, job.number))
}

/// Prints the new job, and returns its id.
fn print_retried(session: &Session, new: &SubmittedView, raw: &Value) -> Result<ObjectId, Failure> {
    new.warning.iter().for_each(|warning| note(&format!("warning: {warning}")));
    match session.printer.form {
        OutputForm::Table | OutputForm::Wide | OutputForm::Id => session.printer.line(&new.id.to_string())?,
        OutputForm::Json | OutputForm::Jsonl => session.print_result(raw)?,
    }
    Ok(new.id)
}

/// Prints why a node refused one of many jobs, and returns the exit code for it.
fn report_refusal(failure: Failure) -> u8 {
    print_failure(&failure);
    failure.exit_code()
}

/// Returns the ids of all jobs that are in one of the states and whose name matches, the newest first for each
/// state. A schedule is in a state also between its runs, so it counts only `with_schedules`. `seen` gets each job.
async fn matching(
    client: &Client,
    states: &[JobState],
    name: Option<&str>,
    is_exact: bool,
    with_schedules: bool,
    seen: &mut dyn FnMut(JobView),
) -> Result<Vec<String>, Failure> {
    let (mut ids, mut schedules) = (Vec::new(), 0);
    for state in states {
        let list = client.jobs().in_state(*state).named(name).exact(is_exact);
        let take = |job: JobView| match &job.spec {
            spec if spec.schedule.is_some() && !with_schedules => schedules += 1,
            _ => {
                ids.push(job.id.to_string());
                seen(job);
            }
        };
        note_missing_jobs(&list.for_each(take).await?);
    }
    if schedules > 0 {
        note(&format!(
            "left out {schedules} schedule{}: name a schedule by its id",
            if schedules == 1 { "" } else { "s" }
        ));
    }
    // A job that starts between the two requests is in both lists.
    let mut known = HashSet::new();
    ids.retain(|id| known.insert(id.clone()));
    Ok(ids)
}

/// Asks the user at the terminal for confirmation. Without a terminal, this is a usage error.
fn confirm_cancel(jobs: usize) -> Result<bool, Failure> {
    let jobs = if jobs == 1 { "1 job".to_owned() } else { format!("{jobs} jobs") };
    if !question::can_ask() {
        return Err(Failure::usage(format!("--state and --name match {jobs}; without a terminal, --yes is needed"))
            .with_hint("`flockwork ps` with the same options lists them"));
    }
    let is_yes = question::confirm(&format!("Cancel {jobs}?"))?;
    if !is_yes {
        note("nothing was cancelled");
    }
    Ok(is_yes)
}
