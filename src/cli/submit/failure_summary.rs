//! Summarises for `submit --wait` why jobs failed.
//!
//! The summary has the most frequent reason, the last output line of one job, the first failed jobs, and a command that
//! lists all of them.

use std::collections::BTreeMap;
use std::time::Duration;

use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_model::wire::Stream;
use flockwork_views::{JobView, short_id};

use crate::client::Client;
use crate::client::endpoints::LogQuery;
use crate::jobs::cancel_and_retry::retry_command;
use crate::output::error::Failure;
use crate::output::render::{printable, shortened, write_stderr};

/// How many failed jobs the summary lists.
const MAX_LISTED: usize = 10;

/// How long the summary waits for the last line of a job's output.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(5);

/// The longest line that the summary shows, in characters.
const MAX_LINE_CHARS: usize = 200;

/// The size of the end of an output in which the last line is searched, in bytes.
const OUTPUT_END_BYTES: usize = 4 << 10;

/// The failed jobs of one submit.
#[derive(Debug, Default)]
pub(crate) struct Failures {
    pub(crate) count: usize,
    /// For each reason, the number of jobs, and the id and the short id of the first one.
    reasons: BTreeMap<String, (usize, (ObjectId, String))>,
    /// The ids and titles of the first failed jobs.
    listed: Vec<(String, String)>,
    /// The command for the first job that has run out of memory or time.
    retry: Option<String>,
    /// The number of failed jobs on each node.
    nodes: BTreeMap<String, usize>,
}

impl Failures {
    pub(crate) fn add(&mut self, job: &JobView) {
        self.count += 1;
        if let Some(attempt) = job.representative_attempt() {
            *self.nodes.entry(attempt.node_name.clone()).or_default() += 1;
        }
        if self.retry.is_none() {
            self.retry = retry_command(job, &short_id(job.array.unwrap_or(job.id)));
        }
        // The reason of an attempt contains neither a node nor a number, so equal reasons are counted together.
        let of_attempt = job.representative_attempt().filter(|_| !job.timed_out).map(|attempt| &attempt.reason);
        let reason = of_attempt.filter(|reason| !reason.is_empty()).unwrap_or(&job.reason);
        self.reasons.entry(reason.to_owned()).or_insert_with(|| (0, (job.id, job.short_id()))).0 += 1;
        if self.listed.len() < MAX_LISTED {
            self.listed.push((job.short_id(), job.spec.title()));
        }
    }

    /// Reads the failed tasks of an array.
    pub(crate) async fn of_array(client: &Client, array: ObjectId) -> Result<Self, Failure> {
        let mut failures = Self::default();
        client.tasks(array).in_state(JobState::Failed).for_each(|task| failures.add(&task)).await?;
        Ok(failures)
    }

    /// Prints the summary to standard error. With `selection`, `flockwork ps --state failed` lists these jobs.
    pub(crate) async fn explain(&self, client: &Client, selection: &str) {
        let Some((reason, (count, (example, short_example)))) =
            self.reasons.iter().max_by_key(|(_, (count, _))| *count)
        else {
            return;
        };
        let jobs = if *count == 1 { "1 job".to_owned() } else { format!("{count} jobs") };
        let mut text = format!("  most frequent reason ({jobs}): {}\n", shortened(reason, MAX_LINE_CHARS));
        if let Some((node, there)) = self.nodes.iter().find(|(_, there)| **there > 1 && **there * 4 >= self.count * 3) {
            let share = if *there == self.count { "all".to_owned() } else { format!("{there} of them") };
            text.push_str(&format!("  {} failed, {share} on {}\n", self.count, printable(node)));
        }
        if let Some(line) = last_line(client, *example).await {
            text.push_str(&format!("  last output of {}: {}\n", short_example, shortened(&line, MAX_LINE_CHARS)));
        }
        for (id, title) in &self.listed {
            text.push_str(&format!("  failed: {id}  {}\n", shortened(title, 48)));
        }
        text.push_str(&format!("  more: flockwork ps --state failed {}\n", printable(selection)));
        text.extend(self.retry.iter().map(|command| format!("  try: {command}\n")));
        write_stderr(&text);
    }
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
            if let Some(line) = text.lines().rev().find(|line| !line.trim().is_empty()) {
                return Some(line.trim().to_owned());
            }
        }
        None
    };
    tokio::time::timeout(OUTPUT_TIMEOUT, read).await.ok().flatten()
}
