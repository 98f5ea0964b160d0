//! Sends specs to a node in batches, and prints the answers.
//!
//! Every job is sent with an idempotency key. If the user gave none, the command creates a random key for each job
//! before the first request. A submit whose answer was lost can therefore be sent again, even to another node, and
//! creates one job. The key is part of the job's spec, so users see it there.

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use flockwork_client::http::{Client, random_key};
use flockwork_client::jobs::job_warnings;
use flockwork_client::output::error::{Failure, Outcome, exit};
use flockwork_client::output::render::{OutputForm, add_bar, joined, note};
use flockwork_client::session::Session;
use flockwork_model::id::ObjectId;
use flockwork_model::spec::CwdOrigin;
use flockwork_views::{OutcomeView, ReceiptView, SubmittedView, short_id};
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::Value;

use super::current_dir::{self, is_on_no_node};
use super::idle_slots;

/// The maximum number of jobs in one request. With so many, the cost of the request itself does not matter.
const MAX_JOBS_PER_REQUEST: usize = 1_000;

/// The maximum size of all specs in one request. It is far below the limit of a node.
const MAX_BYTES_PER_REQUEST: usize = 4 << 20;

/// How often a job of a batch is submitted if no node answers for it. Each time takes up to ten seconds.
const MAX_SUBMITS_OF_JOB: usize = 4;

/// A node's answer for one submitted job.
#[derive(Debug)]
pub struct SubmittedJob {
    raw: Value,
    answer: OutcomeView,
    pub(super) is_below_durability: bool,
}

impl SubmittedJob {
    /// Fails with the reason if the node refused the job.
    pub fn id(&self) -> Result<ObjectId, Failure> {
        Ok(accepted(&self.answer)?.id)
    }

    /// Why the job waits until a person acts.
    pub(super) fn warning(&self) -> Option<&str> {
        accepted(&self.answer).ok()?.warning.as_deref()
    }

    pub(super) fn warn_of_few_copies(&self) {
        let (true, Ok(job)) = (self.is_below_durability, accepted(&self.answer)) else { return };
        let (id, ReceiptView { stored, wanted, replicas }) = (short_id(job.id), &job.receipt);
        note(&format!(
            "warning: {id} is stored on only {stored} of {wanted} nodes ({}). The job is accepted, so do not submit it \
             again. Other nodes are out of reach or cannot write, and get their copies once they can; \
             `flockwork status` shows what is wrong",
            joined(replicas)
        ));
    }
}

/// Shows the answers for one batch.
type ShowJobs<'a> = dyn Fn(&[SubmittedJob]) -> Result<(), Failure> + 'a;

/// Sends the specs in batches, and calls `show` with the new answers after each batch.
pub async fn submit_all(
    session: &Session,
    client: &Client,
    mut specs: Vec<Value>,
    show: &ShowJobs<'_>,
) -> Result<Vec<SubmittedJob>, Failure> {
    let origin = current_dir::take_origin(&mut specs)?;
    idle_slots::advise(client, &specs).await;
    Box::pin(super::submitted_from::read(session)).await;
    for spec in &mut specs {
        ensure_key(spec);
    }
    let bar = submit_progress(specs.len());
    let is_single = specs.len() == 1;
    let mut outcomes: Vec<SubmittedJob> = Vec::with_capacity(specs.len());
    for batch in batches(specs) {
        let sent = match &origin {
            Some(origin) => Box::pin(submit_from_current_dir(client, batch, is_single, origin)).await,
            None => submit_batch(client, &Value::Array(batch), is_single, None).await,
        };
        let answers = sent.map_err(|failure| match outcomes.len() {
            0 => failure,
            count => {
                let message = format!("after {count} jobs were submitted: {}", failure.message);
                Failure { message, ..failure }
            }
        })?;
        let shown = outcomes.len();
        outcomes.extend(answers);
        show(&outcomes[shown..])?;
        bar.set_position(outcomes.len() as u64);
    }
    bar.finish_and_clear();
    print_warnings(client, &outcomes).await;
    if let Some(newest) = outcomes.iter().rev().find_map(|outcome| outcome.id().ok())
        && let Err(error) = session.state.remember_last(newest)
    {
        note(&format!("cannot save the job's id for `last`: {error}"));
    }
    Ok(outcomes)
}

/// Submits a batch by the [rule for the current directory](current_dir).
async fn submit_from_current_dir(
    client: &Client,
    batch: Vec<Value>,
    is_single: bool,
    origin: &CwdOrigin,
) -> Result<Vec<SubmittedJob>, Failure> {
    /// Saves the question to all nodes for the further arrays of `parallel`.
    static IS_ON_NO_NODE: AtomicBool = AtomicBool::new(false);
    let mut batch = Value::Array(batch);
    if let Some(path) = &origin.needed_for {
        return match submit_batch(client, &batch, is_single, Some((origin, true))).await {
            Err(failure) if is_on_no_node(&failure) => {
                Err(current_dir::refusal(path, batch[0]["schedule"].is_object()))
            }
            sent => sent,
        };
    }
    if batch[0]["cwd_optional"] != true {
        if !IS_ON_NO_NODE.load(Ordering::Relaxed) {
            match submit_batch(client, &batch, is_single, Some((origin, true))).await {
                Err(failure) if is_on_no_node(&failure) => IS_ON_NO_NODE.store(true, Ordering::Relaxed),
                sent => return sent,
            }
        }
        batch.as_array_mut().into_iter().flatten().for_each(current_dir::make_optional);
    }
    submit_batch(client, &batch, is_single, Some((origin, false))).await
}

/// Submits a batch, and returns the answer for each job. Submits those jobs again for which no node answered in time, for
/// example because a node has just died. This is safe, because each job has a key.
///
/// `dir` is the current directory if the jobs start there, and whether some node must have it.
async fn submit_batch(
    client: &Client,
    body: &Value,
    is_single: bool,
    dir: Option<(&CwdOrigin, bool)>,
) -> Result<Vec<SubmittedJob>, Failure> {
    let lacks_copies = |job: &SubmittedView| job.receipt.stored < job.receipt.wanted;
    if is_single {
        let call = match dir {
            Some((origin, is_required)) => client.submit_from(&body[0], origin, is_required),
            None => client.submit(&body[0]),
        };
        let sent = call.raw().await?;
        let job = sent.read()?;
        // The status 202 says the same as the receipt.
        let is_below_durability = lacks_copies(&job) || sent.status == reqwest::StatusCode::ACCEPTED;
        return Ok(vec![SubmittedJob { raw: sent.body, answer: OutcomeView::Submitted(job), is_below_durability }]);
    }
    let ask = async |specs: &Value| -> Result<Vec<SubmittedJob>, Failure> {
        let call = match dir {
            Some((origin, is_required)) => client.submit_from(specs, origin, is_required),
            None => client.submit_many(specs),
        };
        let sent = call.raw().await?;
        let job_of = |(answer, raw)| SubmittedJob {
            raw,
            is_below_durability: accepted(&answer).is_ok_and(lacks_copies),
            answer,
        };
        Ok(sent.read()?.jobs.into_iter().zip(sent.into_items("jobs")).map(job_of).collect())
    };
    let mut answers = ask(body).await?;
    for _ in 1..MAX_SUBMITS_OF_JOB {
        let is_unanswered =
            |at: &usize| matches!(&answers[*at].answer, OutcomeView::Refused { error } if error.code == "unavailable");
        let unanswered: Vec<usize> = (0..answers.len()).filter(is_unanswered).collect();
        if unanswered.is_empty() {
            break;
        }
        let again = unanswered.iter().map(|at| body[*at].clone()).collect();
        let Ok(new) = ask(&again).await else { break };
        for (at, answer) in unanswered.into_iter().zip(new) {
            answers[at] = answer;
        }
    }
    Ok(answers)
}

/// Prints how many jobs wait until a person acts, one line for each reason.
async fn print_warnings(client: &Client, outcomes: &[SubmittedJob]) {
    let mut jobs_by_warning: BTreeMap<&str, usize> = BTreeMap::new();
    for warning in outcomes.iter().filter_map(SubmittedJob::warning) {
        *jobs_by_warning.entry(warning).or_default() += 1;
    }
    for (warning, jobs) in jobs_by_warning {
        job_warnings::remember(warning);
        let of_many = if outcomes.len() > 1 { format!("{jobs} of {} jobs: ", outcomes.len()) } else { String::new() };
        let flow = match outcomes {
            [only] => accepted(&only.answer).ok(),
            _ => None,
        };
        let job = match flow.and_then(|flow| Some((flow.id, flow.warned_step.as_deref()?))) {
            Some((flow, step)) => Box::pin(id_of_step(client, flow, step)).await,
            None => Some("last".to_owned()),
        };
        let more = job.map(|job| format!(" (more: `flockwork explain {job}`)")).unwrap_or_default();
        note(&format!("warning: {of_many}{warning}{more}"));
    }
}

/// The steps of a schedule have no id yet.
async fn id_of_step(client: &Client, flow: ObjectId, name: &str) -> Option<String> {
    let steps = client.job(flow).await.ok()?.steps;
    steps.into_iter().find(|step| step.name == name).map(|step| short_id(step.id))
}

/// Returns a spinner for one job, or a progress bar for many jobs. It is hidden if standard error is no terminal.
fn submit_progress(jobs: usize) -> ProgressBar {
    if !std::io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    if jobs == 1 {
        let spinner = add_bar(ProgressBar::new_spinner().with_message("submitting"));
        spinner.enable_steady_tick(Duration::from_millis(120));
        return spinner;
    }
    let style = ProgressStyle::with_template("{wide_bar} {pos} of {len} submitted, {elapsed}")
        .expect("the template is a valid constant");
    add_bar(ProgressBar::new(jobs as u64).with_style(style))
}

/// Prints the ids to standard output, and warns of jobs with too few copies.
pub(super) fn print_submitted(session: &Session, is_single: bool, outcomes: &[SubmittedJob]) -> Result<(), Failure> {
    let accepted = || outcomes.iter().filter_map(|outcome| Some((outcome, outcome.id().ok()?)));
    let lines: Vec<String> = accepted()
        .map(|(outcome, id)| match session.printer.form {
            OutputForm::Json if is_single => format!("{:#}", outcome.raw),
            OutputForm::Json | OutputForm::Jsonl => outcome.raw.to_string(),
            OutputForm::Table | OutputForm::Wide | OutputForm::Id => id.to_string(),
        })
        .collect();
    if session.json_array.is_some() {
        accepted().try_for_each(|(outcome, _)| session.print_result(&outcome.raw))?;
    } else if !lines.is_empty() {
        session.printer.line(&lines.join("\n"))?;
    }
    outcomes.iter().for_each(SubmittedJob::warn_of_few_copies);
    Ok(())
}

/// Prints the specs that would be sent. Several specs are printed one per line.
pub(super) fn dry_run(session: &Session, specs: &[Value]) -> Outcome {
    let mut specs = specs.to_vec();
    current_dir::take_origin(&mut specs)?;
    for spec in &specs {
        if specs.len() == 1 || session.json_array.is_some() {
            session.print_result(spec)?;
        } else {
            session.printer.line(&spec.to_string())?;
        }
    }
    Ok(exit::SUCCESS)
}

/// Returns the accepted job, or the reason why the node refused it.
pub fn accepted(answer: &OutcomeView) -> Result<&SubmittedView, Failure> {
    match answer {
        OutcomeView::Submitted(job) => Ok(job),
        OutcomeView::Refused { error } => Err(error.clone().into()),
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
