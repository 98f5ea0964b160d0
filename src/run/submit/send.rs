//! Sends specs to a node in batches, and prints the answers.
//!
//! Every job is sent with an idempotency key. If the user gave none, the command creates a random key for each job
//! before the first request. A submit whose answer was lost can therefore be sent again, even to another node, and
//! creates one job. The key is part of the job's spec, so users see it there.

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::sync::atomic::{AtomicBool, Ordering};

use flockwork_client::http::{Client, random_key};
use flockwork_client::jobs::job_warnings;
use flockwork_client::json;
use flockwork_client::output::bars::add_spinner;
use flockwork_client::output::error::{Failure, exit};
use flockwork_client::output::render::{OutputForm, add_bar, joined, note};
use flockwork_client::session::Session;
use flockwork_model::id::ObjectId;
use flockwork_model::spec::{CwdOrigin, Spec};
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

/// A job that a node has accepted.
#[derive(Debug)]
pub struct SubmittedJob {
    pub view: SubmittedView,
    /// The answer with all fields that the node has sent, for `-o json`.
    raw: Value,
}

/// A node's answer for one spec.
pub(super) type Answer = Result<SubmittedJob, Failure>;

impl SubmittedJob {
    /// The exit code of a command that does not wait for the job.
    pub(super) fn exit_code(&self) -> u8 {
        if self.view.receipt.stored < self.view.receipt.wanted { exit::LESS_DURABLE } else { exit::SUCCESS }
    }

    pub(super) fn warn_of_few_copies(&self) {
        if self.exit_code() == exit::SUCCESS {
            return;
        }
        let (id, ReceiptView { stored, wanted, replicas }) = (short_id(self.view.id), &self.view.receipt);
        note(&format!(
            "warning: {id} is stored on only {stored} of {wanted} nodes ({}). The job is accepted, so do not submit it \
             again. Other nodes are out of reach or cannot write, and get their copies once they can; \
             `flockwork status` shows what is wrong",
            joined(replicas)
        ));
    }
}

/// Like [`submit_all`] for one spec. It prints no id.
pub async fn submit_one(session: &Session, client: &Client, spec: &mut Spec) -> Result<SubmittedJob, Failure> {
    submit_all(session, client, std::slice::from_mut(spec), &|_| Ok(())).await?.remove(0)
}

/// Sends the specs in batches, and calls `show` with the new answers after each batch.
///
/// Each spec gets a key, and loses its `cwd_origin`. The refusal of a single spec is an error of the whole call.
pub(super) async fn submit_all(
    session: &Session,
    client: &Client,
    mut specs: &mut [Spec],
    show: &dyn Fn(&[Answer]) -> Result<(), Failure>,
) -> Result<Vec<Answer>, Failure> {
    let sender = Sender { client, origin: current_dir::take_origin(specs)?, is_single: specs.len() == 1 };
    idle_slots::advise(client, specs).await;
    Box::pin(super::submitted_from::read(session)).await;
    for spec in &mut *specs {
        spec.key.get_or_insert_with(random_key);
    }
    let bar = submit_progress(specs.len());
    let mut answers = Vec::new();
    while let Some(batch) = specs.split_off_mut(..batch_length(specs)) {
        let new = Box::pin(sender.send(batch)).await.map_err(|failure| match answers.len() {
            0 => failure,
            count => Failure { message: format!("after {count} jobs were submitted: {failure}"), ..failure },
        })?;
        show(&new)?;
        answers.extend(new);
        bar.set_position(answers.len() as u64);
    }
    bar.finish_and_clear();
    print_warnings(client, &answers).await;
    if let Some(newest) = answers.iter().flatten().next_back() {
        remember_last(session, newest.view.id);
    }
    Ok(answers)
}

pub(super) fn remember_last(session: &Session, id: ObjectId) {
    if let Err(error) = session.state.remember_last(id) {
        note(&format!("cannot save the job's id for `last`: {error}"));
    }
}

/// Sends the batches of one submit.
struct Sender<'a> {
    client: &'a Client,
    /// The current directory, if the jobs start there.
    origin: Option<Box<CwdOrigin>>,
    /// Whether the whole submit has only one spec.
    is_single: bool,
}

impl Sender<'_> {
    /// Submits a batch by the [rule for the current directory](current_dir).
    async fn send(&self, batch: &mut [Spec]) -> Result<Vec<Answer>, Failure> {
        /// Saves the question to all nodes for the further arrays of `parallel`.
        static IS_ON_NO_NODE: AtomicBool = AtomicBool::new(false);
        if let Some(origin) = &self.origin
            && (origin.needed_for.is_some() || !batch[0].cwd_optional)
        {
            if origin.needed_for.is_some() || !IS_ON_NO_NODE.load(Ordering::Relaxed) {
                match (self.send_until_answered(batch, true).await, &origin.needed_for) {
                    (Err(failure), Some(path)) if is_on_no_node(&failure) => {
                        return Err(current_dir::refusal(path, batch[0].schedule.is_some()));
                    }
                    (Err(failure), None) if is_on_no_node(&failure) => IS_ON_NO_NODE.store(true, Ordering::Relaxed),
                    (sent, _) => return sent,
                }
            }
            batch.iter_mut().for_each(current_dir::make_optional);
        }
        self.send_until_answered(batch, false).await
    }

    /// Submits those jobs again for which no node answered in time, for example because a node has just died. This is
    /// safe, because each job has a key. With `needs_dir`, some node must have the current directory.
    async fn send_until_answered(&self, batch: &[Spec], needs_dir: bool) -> Result<Vec<Answer>, Failure> {
        if self.is_single {
            let sent = self.client.submit(&batch[0]).starting_in(self.origin.as_deref(), needs_dir).raw().await?;
            return Ok(vec![Ok(SubmittedJob { view: sent.read()?, raw: sent.body })]);
        }
        let mut outcomes = self.ask(batch, needs_dir).await?;
        for _ in 1..MAX_SUBMITS_OF_JOB {
            let is_unanswered =
                |at: &usize| matches!(&outcomes[*at].0, OutcomeView::Refused { error } if error.code == "unavailable");
            let unanswered: Vec<usize> = (0..outcomes.len()).filter(is_unanswered).collect();
            if unanswered.is_empty() {
                break;
            }
            let again: Vec<Spec> = unanswered.iter().map(|at| batch[*at].clone()).collect();
            let Ok(new) = self.ask(&again, needs_dir).await else { break };
            for (at, outcome) in unanswered.into_iter().zip(new) {
                outcomes[at] = outcome;
            }
        }
        Ok(outcomes.into_iter().map(|(outcome, raw)| Ok(SubmittedJob { view: accepted(outcome)?, raw })).collect())
    }

    /// Sends one request. Returns the outcome for each spec, also as the node has written it.
    async fn ask(&self, specs: &[Spec], needs_dir: bool) -> Result<Vec<(OutcomeView, Value)>, Failure> {
        let sent = self.client.submit_many(specs).starting_in(self.origin.as_deref(), needs_dir).raw().await?;
        Ok(sent.read()?.jobs.into_iter().zip(sent.into_items("jobs")).collect())
    }
}

/// Prints how many jobs wait until a person acts, one line for each reason.
async fn print_warnings(client: &Client, answers: &[Answer]) {
    let mut jobs_by_warning: BTreeMap<&str, usize> = BTreeMap::new();
    for warning in answers.iter().flatten().flat_map(|job| &job.view.warning) {
        *jobs_by_warning.entry(warning).or_default() += 1;
    }
    for (warning, jobs) in jobs_by_warning {
        job_warnings::remember(warning);
        let of_many = if answers.len() > 1 { format!("{jobs} of {} jobs: ", answers.len()) } else { String::new() };
        let job = match answers {
            [Ok(flow)] if let Some(step) = &flow.view.warned_step => {
                Box::pin(id_of_step(client, flow.view.id, step)).await
            }
            _ => Some("last".to_owned()),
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
        return add_spinner("submitting".to_owned());
    }
    let style = ProgressStyle::with_template("{wide_bar} {pos} of {len} submitted, {elapsed}")
        .expect("the template is a valid constant");
    add_bar(ProgressBar::new(jobs as u64).with_style(style))
}

/// Prints the ids to standard output, and warns of jobs with too few copies.
pub(super) fn print_submitted(session: &Session, is_single: bool, answers: &[Answer]) -> Result<(), Failure> {
    let mut lines = Vec::new();
    for SubmittedJob { view, raw } in answers.iter().flatten() {
        match session.printer.form {
            _ if session.json_array.is_some() => session.print_result(raw)?,
            OutputForm::Json if is_single => lines.push(format!("{raw:#}")),
            OutputForm::Json | OutputForm::Jsonl => lines.push(raw.to_string()),
            OutputForm::Table | OutputForm::Wide | OutputForm::Id => lines.push(view.id.to_string()),
        }
    }
    if !lines.is_empty() {
        session.printer.line(&lines.join("\n"))?;
    }
    answers.iter().flatten().for_each(SubmittedJob::warn_of_few_copies);
    Ok(())
}

/// Returns the accepted job, or the reason why the node refused it.
pub fn accepted(outcome: OutcomeView) -> Result<SubmittedView, Failure> {
    match outcome {
        OutcomeView::Submitted(job) => Ok(job),
        OutcomeView::Refused { error } => Err(error.into()),
    }
}

/// Returns how many of the first specs form a request within [`MAX_JOBS_PER_REQUEST`] and [`MAX_BYTES_PER_REQUEST`].
/// That is at least 1.
fn batch_length(specs: &[Spec]) -> usize {
    let mut bytes = 0;
    let fitting = specs.iter().take(MAX_JOBS_PER_REQUEST).take_while(|spec| {
        // Nodes also limit the tasks of a request, so an array is sent alone.
        bytes += if spec.array.is_some() { MAX_BYTES_PER_REQUEST } else { json::size_of(spec) };
        bytes <= MAX_BYTES_PER_REQUEST
    });
    fitting.count().max(1)
}

#[cfg(test)]
mod tests {
    use flockwork_model::spec::Stdin;

    use super::*;

    fn lengths(mut specs: &[Spec]) -> Vec<usize> {
        std::iter::from_fn(|| specs.split_off(..batch_length(specs)).map(<[Spec]>::len)).collect()
    }

    #[test]
    fn batches_are_limited_by_jobs_and_bytes() {
        assert_eq!(lengths(&vec![Spec::default(); 2_500]), [1_000, 1_000, 500]);
        let large = Spec { stdin: Some(Stdin(vec![b'x'; 1 << 20])), ..Spec::default() };
        assert_eq!(lengths(&vec![large; 7]), [3, 3, 1]);
        assert!(lengths(&[]).is_empty());
    }

    #[test]
    fn array_is_sent_alone() {
        let (job, array) = (Spec::default, || Spec { array: Some(Box::default()), ..Spec::default() });
        assert_eq!(lengths(&[job(), job(), array(), array(), job()]), [2, 1, 1, 1]);
    }
}
