//! Summarises for `submit --wait` why jobs failed.
//!
//! The summary has the most frequent reason, the first failed jobs with their nodes and inputs, the last output line of
//! a few, and a command that lists all of them. A failed array stands for its failed tasks.

use std::collections::BTreeMap;
use std::time::Duration;

use flockwork_model::attempt::Exit;
use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_model::notes::{Note, NoteKind, remark};
use flockwork_model::wire::Stream;
use flockwork_views::{JobView, short_id};
use futures_util::future::join_all;
use futures_util::{StreamExt, TryStreamExt, stream};

use super::advice::retry_command;
use super::notes;
use super::report::READS_AT_ONCE;
use crate::http::Client;
use crate::http::endpoints::LogQuery;
use crate::output::error::Failure;
use crate::output::render::{printable, shortened, write_stderr};

/// How many failed jobs the summary lists.
const MAX_LISTED: usize = 10;

/// For so many of them it shows the last line of the output.
const MAX_QUOTED: usize = 3;

/// How long the summary waits for the last line of a job's output.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(5);

/// The longest line that the summary shows, in characters.
const MAX_LINE_CHARS: usize = 200;

/// The size of the end of an output in which the last line is searched, in bytes.
const OUTPUT_END_BYTES: usize = 4 << 10;

/// The failed jobs of one submit.
#[derive(Debug, Default)]
pub struct Failures {
    count: usize,
    /// Whether a failure is that of a whole job, and not of a task.
    has_jobs: bool,
    /// For each reason, the number of jobs, and the id and the short id of the first one.
    reasons: BTreeMap<String, (usize, (ObjectId, String))>,
    /// The first failed jobs: the id, the short id and a description of each.
    listed: Vec<(ObjectId, String, String)>,
    /// Failed arrays whose tasks are not read yet.
    arrays: Vec<JobView>,
    /// The peak of the largest job that has run out of memory or time, and the command for it.
    retry: Option<(Option<u64>, String)>,
    /// The number of failed jobs on each node.
    nodes: BTreeMap<String, usize>,
    thread_hint: Option<&'static str>,
}

/// Names our `OMP_NUM_THREADS` if a task has failed with it, because the same command may work as a single job.
fn thread_hint(job: &JobView) -> Option<&'static str> {
    let had_variable = job.representative_attempt()?.shares_cpus && !job.spec.env.contains_key("OMP_NUM_THREADS");
    (had_variable && job.state == JobState::Failed).then_some(
        "flockwork has set OMP_NUM_THREADS to share the CPUs. If that is the cause, put `env -u OMP_NUM_THREADS` before the command",
    )
}

/// Returns the [`thread_hint`] of a task, or of the first failed task of an array.
pub async fn thread_hint_of_tasks(client: &Client, job: &JobView) -> Option<&'static str> {
    if job.tasks.as_ref().is_none_or(|tasks| tasks.failed == 0) {
        return thread_hint(job);
    }
    thread_hint(client.tasks(job.id).in_state(JobState::Failed).page(1, None).await.ok()?.jobs.first()?)
}

/// Returns the reason of a failure without the note about a missing directory. Only that note names a node, so equal
/// failures then have equal reasons.
fn common_reason(job: &JobView) -> String {
    let Some(attempt) = job.representative_attempt() else { return job.reason.clone() };
    let mut others = attempt.all_notes().into_owned();
    let count = others.len();
    others.retain(|note| note.kind != NoteKind::MissingDirectory);
    if others.len() == count || job.timed_out && !attempt.timed_out {
        return if job.timed_out || attempt.reason.is_empty() { &job.reason } else { &attempt.reason }.clone();
    }
    let exit = match (attempt.timed_out, attempt.signal, attempt.exit_code) {
        _ if others.iter().any(Note::is_cause) => None,
        (true, _, _) => Some(Exit::TimedOut),
        (false, Some(signal), _) => Some(Exit::Signal(signal)),
        (false, None, code) => code.map(Exit::Code),
    };
    if let Some(exit) = exit {
        others.insert(0, Note::new(NoteKind::EndReason, exit.text()));
    }
    remark(&others, true)
}

impl Failures {
    pub(crate) fn add(&mut self, job: &JobView) {
        if job.tasks.is_some() && job.array.is_none() && self.arrays.len() < MAX_LISTED {
            self.arrays.push(job.clone());
        } else {
            self.add_itself(job);
        }
    }

    fn add_itself(&mut self, job: &JobView) {
        self.count += 1;
        self.has_jobs |= job.array.is_none();
        if let Some(attempt) = job.representative_attempt() {
            *self.nodes.entry(attempt.node_name.clone()).or_default() += 1;
        }
        let peak = job.representative_attempt().and_then(|attempt| attempt.usage.as_ref()?.peak_memory_bytes);
        let retry = retry_command(job, &short_id(job.array.unwrap_or(job.id))).map(|command| (peak, command));
        self.retry = self.retry.take().max(retry);
        self.thread_hint = self.thread_hint.or(thread_hint(job));
        notes::show_missing_directory(job);
        self.reasons.entry(common_reason(job)).or_insert_with(|| (0, (job.id, job.short_id()))).0 += 1;
        if self.listed.len() < MAX_LISTED {
            self.listed.push((job.id, job.short_id(), describe(job)));
        }
    }

    /// Reads the failed tasks of an array.
    pub async fn of_array(client: &Client, array: ObjectId) -> Result<Self, Failure> {
        let mut failures = Self::default();
        client.tasks(array).in_state(JobState::Failed).for_each(|task| failures.add_itself(&task)).await?;
        Ok(failures)
    }

    /// Reads the failed steps of a flow, as far as they are in reach.
    pub(crate) async fn of_flow(client: &Client, flow: &JobView) -> Self {
        let mut failures = Self::default();
        let ids: Vec<ObjectId> = flow.steps.iter().map(|step| step.id).collect();
        let mut steps = stream::iter(ids).map(|id| async move { client.job(id).await }).buffered(READS_AT_ONCE);
        while let Ok(Some(step)) = steps.try_next().await {
            if step.state == JobState::Failed {
                failures.add(&step);
            }
        }
        failures
    }

    /// Replaces the arrays by their failed tasks. Returns the selections with which `ps` lists all failures.
    async fn read_tasks(&mut self, client: &Client, selection: &str) -> Vec<String> {
        let mut selections = Vec::from_iter((self.count > 0).then(|| selection.to_owned()));
        for array in std::mem::take(&mut self.arrays) {
            let before = self.count;
            let read = client.tasks(array.id).in_state(JobState::Failed).for_each(|task| self.add_itself(&task)).await;
            if read.is_err() || self.count == before {
                self.add_itself(&array);
            }
            selections.push(array.short_id());
        }
        selections
    }

    /// Prints the summary to standard error. With `selection`, `flockwork ps --state failed` lists these jobs.
    pub async fn explain(mut self, client: &Client, selection: &str) {
        let selections = self.read_tasks(client, selection).await;
        let Some((reason, (count, (example, short_example)))) =
            self.reasons.iter().max_by_key(|(_, (count, _))| *count)
        else {
            return;
        };
        let unit = if self.has_jobs { "jobs" } else { "tasks" };
        let label = match (*count, self.reasons.len()) {
            (1, 1) => "reason".to_owned(),
            (1, _) => format!("reason of {short_example}"),
            (_, 1) => format!("reason ({count} {unit})"),
            _ => format!("most frequent reason ({count} {unit})"),
        };
        let mut text = format!("  {label}: {}\n", shortened(reason, MAX_LINE_CHARS));
        if let Some((node, there)) = self.nodes.iter().find(|(_, there)| **there > 1 && **there * 4 >= self.count * 3) {
            let share = if *there == self.count { "all".to_owned() } else { format!("{there} of them") };
            text.push_str(&format!("  {} failed, {share} on {}\n", self.count, printable(node)));
        }
        let others = self.listed.iter().filter(|(id, ..)| id != example).map(|(id, short, _)| (*id, short));
        let quoted: Vec<(ObjectId, &String)> =
            [(*example, short_example)].into_iter().chain(others).take(MAX_QUOTED).collect();
        let lines = join_all(quoted.iter().map(|(id, _)| last_line(client, *id))).await;
        for ((_, short), line) in quoted.iter().zip(lines) {
            text.extend(line.map(|line| format!("  last output of {short}: {}\n", shortened(&line, MAX_LINE_CHARS))));
        }
        for (_, short, description) in &self.listed {
            text.push_str(&format!("  failed: {short}  {description}\n"));
        }
        for selection in selections {
            text.push_str(&format!("  more: flockwork ps --state failed {}\n", printable(&selection)));
        }
        text.extend(self.thread_hint.map(|hint| format!("  note: {hint}\n")));
        text.extend(self.retry.iter().map(|(_, command)| format!("  try: {command}\n")));
        write_stderr(&text);
    }
}

/// The title of a step's task names the step.
fn describe(job: &JobView) -> String {
    let mut text = shortened(&job.spec.title(), 48);
    text.extend(job.representative_attempt().map(|attempt| format!("  on {}", printable(&attempt.node_name))));
    text.extend(job.input().map(|input| format!("  input: {}", shortened(input, MAX_LINE_CHARS))));
    text
}

/// Returns the last line of a job's standard error that is not blank, or else of its standard output.
async fn last_line(client: &Client, job: ObjectId) -> Option<String> {
    let read = async {
        for stream in [Stream::Stderr, Stream::Stdout] {
            let query = LogQuery { stream: Some(stream), ..LogQuery::default() };
            let Ok(mut output) = client.log_text(job, query).open().await else { continue };
            let mut end = Vec::new();
            while let Ok(Some(bytes)) = output.next().await {
                end.extend_from_slice(&bytes);
                end.drain(..end.len().saturating_sub(OUTPUT_END_BYTES));
            }
            let text = String::from_utf8_lossy(&end);
            let text = console::strip_ansi_codes(&text);
            if let Some(line) = text.rsplit(['\n', '\r']).find(|line| !line.trim().is_empty()) {
                return Some(line.trim().to_owned());
            }
        }
        None
    };
    tokio::time::timeout(OUTPUT_TIMEOUT, read).await.ok().flatten()
}
