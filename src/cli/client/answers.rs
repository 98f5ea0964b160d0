//! Types for the answers of nodes, with the fields that the command line uses.
//!
//! - Only ids and required fields must be present, because a node of another version may send fewer or more fields.
//! - These types are used for tables and decisions only. `-o json` prints the unchanged answer of the node.

use flockwork_model::array::TaskCounts;
use flockwork_model::attempt::Phase;
use flockwork_model::headline::{TitleParts, representative_attempt};
use flockwork_model::job::JobState;
use flockwork_model::time::Timestamp;
use serde::Deserialize;

use crate::output::error::{Failure, Kind, exit};
use crate::output::render::short_id;

/// The answer to `GET /v1/jobs/{id}/explain`.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct Explained {
    #[serde(default)]
    pub(crate) reason: String,
    #[serde(default)]
    nodes: Vec<Fit>,
}

#[derive(Debug, Clone, Deserialize)]
struct Fit {
    #[serde(default)]
    fits: bool,
}

impl Explained {
    /// True if no live node can run the job, even without other jobs.
    pub(crate) fn is_stuck(&self) -> bool {
        self.nodes.iter().all(|node| !node.fits)
    }
}

/// A job.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct Job {
    pub(crate) id: String,
    pub(crate) state: JobState,
    #[serde(default)]
    pub(crate) kept_until: Option<Timestamp>,
    #[serde(default)]
    pub(crate) removed: bool,
    #[serde(default)]
    pub(crate) starts_by: Option<Timestamp>,

    #[serde(default)]
    pub(crate) name: Option<String>,
    #[serde(default, rename = "final")]
    pub(crate) is_final: bool,
    #[serde(default)]
    pub(crate) timed_out: bool,
    /// Absent unless the job runs, and from nodes up to version 0.4.0.
    #[serde(default)]
    pub(crate) stopping: Option<bool>,
    #[serde(default)]
    pub(crate) retry_of: Option<String>,
    #[serde(default)]
    pub(crate) hooks: Vec<String>,
    #[serde(default)]
    pub(crate) hook_of: Option<String>,
    /// The equal job that ran in place of this one.
    #[serde(default)]
    pub(crate) reused_from: Option<String>,
    #[serde(default)]
    pub(crate) reason: Option<String>,
    /// The kind of obstacle of a pending job, such as `resources`.
    #[serde(default)]
    pub(crate) waiting_for: Option<String>,
    #[serde(default)]
    pub(crate) silent_node: Option<SilentNode>,
    #[serde(default)]
    pub(crate) spec: serde_json::Value,
    #[serde(default)]
    pub(crate) submitted_at: Option<Timestamp>,
    #[serde(default)]
    pub(crate) started_at: Option<Timestamp>,
    #[serde(default)]
    pub(crate) ended_at: Option<Timestamp>,
    #[serde(default)]
    pub(crate) exit_code: Option<i32>,
    #[serde(default)]
    pub(crate) signal: Option<i32>,
    #[serde(default)]
    pub(crate) progress: Option<Progress>,
    #[serde(default)]
    pub(crate) checkpoint: Option<Checkpoint>,
    #[serde(default)]
    pub(crate) result: Option<serde_json::Value>,
    #[serde(default)]
    pub(crate) result_bytes: Option<u64>,
    /// Number of the attempt that returned the result.
    #[serde(default)]
    pub(crate) result_attempt: Option<u32>,
    /// True if the job never ran, because another one did not end as required.
    #[serde(default)]
    pub(crate) skipped: bool,
    /// True if the job waits until it is resumed.
    #[serde(default)]
    pub(crate) paused: bool,
    /// The next planned times, if the job is a schedule.
    #[serde(default)]
    pub(crate) next_runs: Vec<Timestamp>,
    /// The tasks of an array.
    #[serde(default)]
    pub(crate) tasks: Option<TaskCounts>,
    /// The array of a task.
    #[serde(default)]
    pub(crate) array: Option<String>,
    /// The number of a task.
    #[serde(default)]
    pub(crate) number: Option<u32>,
    /// The group of an array.
    #[serde(default)]
    pub(crate) group: Option<String>,
    /// The flow of a step.
    #[serde(default)]
    pub(crate) flow: Option<String>,
    /// The steps of a flow.
    #[serde(default)]
    pub(crate) steps: Vec<Step>,
    #[serde(default)]
    pub(crate) attempts: Vec<Attempt>,
    #[serde(default)]
    pub(crate) replicas: Option<Replicas>,
}

/// A step of a flow.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct Step {
    pub(crate) name: String,
    pub(crate) id: String,
}

/// The progress that a job reports.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct Progress {
    pub(crate) fraction: f64,
    #[serde(default)]
    pub(crate) message: String,
}

impl Progress {
    /// Returns the progress as text, such as `40.0%, second pass`.
    pub(crate) fn text(&self) -> String {
        let percent = format!("{:.1}%", self.fraction * 100.0);
        if self.message.is_empty() { percent } else { format!("{percent}, {}", self.message) }
    }
}

/// The newest checkpoint of a job.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct Checkpoint {
    pub(crate) size: u64,
    pub(crate) attempt: u32,
    #[serde(default)]
    pub(crate) saved_at: Option<Timestamp>,
}

/// One execution of a job.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct Attempt {
    pub(crate) number: u32,
    #[serde(default)]
    pub(crate) node: String,
    #[serde(default)]
    pub(crate) node_name: Option<String>,
    pub(crate) phase: Phase,
    #[serde(default)]
    pub(crate) started_at: Option<Timestamp>,
    #[serde(default)]
    pub(crate) ended_at: Option<Timestamp>,
    #[serde(default)]
    pub(crate) exit_code: Option<i32>,
    #[serde(default)]
    pub(crate) signal: Option<i32>,
    #[serde(default)]
    pub(crate) reason: Option<String>,
    /// Why the attempt has ended. It is text, because newer nodes know more causes.
    #[serde(default)]
    pub(crate) cause: Option<String>,
    /// A note of the executor about the outcome, for people.
    #[serde(default)]
    pub(crate) remark: Option<String>,
    /// Number of bytes on standard output.
    #[serde(default)]
    pub(crate) stdout_bytes: Option<u64>,
    /// Number of bytes on standard error.
    #[serde(default)]
    pub(crate) stderr_bytes: Option<u64>,
    #[serde(default)]
    pub(crate) usage: Option<Usage>,
    #[serde(default)]
    pub(crate) overlaps: Vec<Overlap>,
    #[serde(default)]
    pub(crate) ranks: Vec<Rank>,
}

/// The part of an attempt that runs on one node.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct Rank {
    pub(crate) node_name: String,
    pub(crate) address: String,
    #[serde(default)]
    pub(crate) end: Option<String>,
    #[serde(default)]
    pub(crate) reason: String,
}

/// The processor time and memory that an attempt used.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct Usage {
    #[serde(default)]
    pub(crate) cpu_ms: Option<u64>,
    #[serde(default)]
    pub(crate) peak_memory_bytes: Option<u64>,
}

impl Usage {
    /// Returns the usage as text.
    pub(crate) fn text(&self) -> String {
        let cpu = self.cpu_ms.map(|ms| format!("{:.1} s of processor time", ms as f64 / 1_000.0));
        let memory =
            self.peak_memory_bytes.map(|bytes| format!("at most {:.1} MiB of memory", bytes as f64 / 1_048_576.0));
        [cpu, memory].into_iter().flatten().collect::<Vec<_>>().join(", ")
    }
}

/// Another attempt that ran, or may have run, at the same time.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct Overlap {
    pub(crate) number: u32,
    #[serde(default)]
    pub(crate) node: String,
    #[serde(default)]
    pub(crate) certain: bool,
}

/// How many replicas have the newest version of the job.
#[derive(Debug, Clone, Copy, Deserialize)]
pub(crate) struct Replicas {
    pub(crate) agree: u32,
    pub(crate) of: u32,
}

/// The short form of a job, which lists use.
#[derive(Debug, Deserialize)]
pub(crate) struct ListedJob {
    pub(crate) id: String,
    pub(crate) title: String,
    pub(crate) state: JobState,
    pub(crate) node: Option<ListedNode>,
    #[serde(default)]
    pub(crate) nodes: Option<usize>,
    #[serde(default)]
    pub(crate) silent_node: Option<SilentNode>,
    pub(crate) attempt: Option<u32>,
    #[serde(default)]
    pub(crate) tasks: Option<TaskCounts>,
    #[serde(default)]
    pub(crate) tasks_per_job: Option<u32>,
    #[serde(default)]
    pub(crate) array: Option<String>,
    #[serde(default)]
    pub(crate) number: Option<u32>,
    #[serde(default)]
    pub(crate) paused: bool,
    #[serde(default)]
    pub(crate) group: Option<String>,
    /// The line or the row of a task.
    #[serde(default)]
    pub(crate) input: Option<String>,
    #[serde(default)]
    pub(crate) reused_from: Option<String>,
    #[serde(default)]
    pub(crate) next_run: Option<Timestamp>,
    pub(crate) submitted_at: Option<Timestamp>,
    pub(crate) started_at: Option<Timestamp>,
    pub(crate) ended_at: Option<Timestamp>,
    #[serde(default)]
    pub(crate) submitted_by: Option<String>,
}

/// The wait for the node of a running job, which does not answer.
#[derive(Debug, Clone, Copy, Deserialize)]
pub(crate) struct SilentNode {
    pub(crate) lost_in_seconds: Option<u64>,
}

/// The node of a listed job.
#[derive(Debug, Deserialize)]
pub(crate) struct ListedNode {
    pub(crate) name: String,
}

impl ListedJob {
    /// See [`Job::short_id`].
    pub(crate) fn short_id(&self) -> String {
        short_id_of(&self.id, self.array.as_deref(), self.number)
    }
}

impl From<Job> for ListedJob {
    fn from(job: Job) -> Self {
        let attempt = job.representative_attempt();
        Self {
            title: job.title(),
            node: attempt.map(|attempt| ListedNode { name: attempt.node_label().to_owned() }),
            nodes: attempt.map(|attempt| attempt.ranks.len()),
            attempt: attempt.map(|attempt| attempt.number),
            next_run: job.next_runs.first().copied(),
            silent_node: job.silent_node,
            input: None,
            submitted_by: job.spec["submitted_by"].as_str().map(str::to_owned),
            reused_from: job.reused_from,
            id: job.id,
            state: job.state,
            tasks: job.tasks,
            tasks_per_job: job.spec["array"]["tasks_per_job"].as_u64().and_then(|tasks| tasks.try_into().ok()),
            array: job.array,
            group: job.group,
            number: job.number,
            paused: job.paused,
            submitted_at: job.submitted_at,
            started_at: job.started_at,
            ended_at: job.ended_at,
        }
    }
}

/// Returns the name of the first of several nodes, with the number of the others: `node-1 +3`.
pub(crate) fn with_other_nodes(first: &str, nodes: usize) -> String {
    if nodes > 1 { format!("{first} +{}", nodes - 1) } else { first.to_owned() }
}

/// Returns the whole id of a job as people see it: `ARRAY.NUMBER` for a task.
pub(crate) fn shown_id_of(id: &str, array: Option<&str>, number: Option<u32>) -> String {
    array.zip(number).map_or_else(|| id.to_owned(), |(array, number)| format!("{array}.{number}"))
}

pub(crate) fn short_id_of(id: &str, array: Option<&str>, number: Option<u32>) -> String {
    match (array, number) {
        (Some(array), Some(number)) => format!("{}.{number}", short_id(array)),
        _ => short_id(id),
    }
}

impl Job {
    /// A warning if the job, or one of its tasks, continues from a checkpoint whose files were not all stored.
    pub(crate) fn gap_in_resumed_files(&self) -> Option<&'static str> {
        let has_gap = self.spec["resume"].as_array()?.iter().any(|work| work["lacks_files"] == true);
        has_gap.then_some("some files of the old job are missing here, or older than its checkpoint")
    }

    /// Whether the job has a checkpoint: its own, or the one with which it has begun.
    pub(crate) fn can_resume(&self) -> bool {
        self.checkpoint.is_some() || self.spec["resume"].is_array()
    }

    /// False for a job of an array that runs several tasks itself.
    pub(crate) fn is_array(&self) -> bool {
        self.spec["array"].is_object() && self.spec["schedule"].is_null() && self.array.is_none()
    }

    /// Returns the title that lists of nodes show for this job.
    pub(crate) fn title(&self) -> String {
        let words = self.spec["command"].as_array().into_iter().flatten();
        let command: Vec<&str> = words.filter_map(serde_json::Value::as_str).collect();
        let (handler, image) = (self.spec["handler"].as_str(), self.spec["image"].as_str());
        TitleParts { name: self.name.as_deref(), handler, image, steps: self.steps.len() }.title(&command)
    }

    /// Returns a short name for the job that other commands accept: the first digits of its id, or those of its array
    /// and the number of the task.
    pub(crate) fn short_id(&self) -> String {
        short_id_of(&self.id, self.array.as_deref(), self.number)
    }

    /// See [`shown_id_of`].
    pub(crate) fn shown_id(&self) -> String {
        shown_id_of(&self.id, self.array.as_deref(), self.number)
    }

    /// Returns the attempt to show first. Answers do not say which of two rivals leads, so the newer one counts.
    pub(crate) fn representative_attempt(&self) -> Option<&Attempt> {
        let number = |attempt: &&Attempt| attempt.number;
        let succeeded = self.attempts.iter().filter(|attempt| attempt.phase == Phase::Succeeded);
        let current = || self.attempts.iter().filter(|attempt| attempt.phase.is_live()).max_by_key(number);
        representative_attempt(succeeded, number, current, || self.attempts.iter().max_by_key(number))
    }

    /// Returns the exit code of `run` and `wait` for a job that has ended.
    pub(crate) fn exit_code_for_shell(&self) -> u8 {
        match self.state {
            JobState::Succeeded => exit::SUCCESS,
            JobState::Cancelled if self.skipped => exit::FAILED,
            JobState::Cancelled => exit::CANCELLED,
            JobState::Pending | JobState::Running | JobState::Failed => {
                if self.timed_out {
                    return exit::TIMED_OUT;
                }
                let by_code = self.exit_code.and_then(|code| u8::try_from(code).ok());
                let by_signal = self.signal.and_then(|signal| u8::try_from(128 + signal).ok());
                by_code.or(by_signal).filter(|code| *code != exit::SUCCESS).unwrap_or(exit::FAILED)
            }
        }
    }
}

impl Attempt {
    /// Returns the name of the executor, or else its id.
    pub(crate) fn node_label(&self) -> &str {
        self.node_name.as_deref().filter(|name| !name.is_empty()).unwrap_or(&self.node)
    }

    /// Returns the names of all nodes that run the attempt.
    pub(crate) fn node_names(&self) -> Vec<&str> {
        [self.node_label()].into_iter().chain(self.ranks.iter().skip(1).map(|rank| rank.node_name.as_str())).collect()
    }

    /// Returns the exit code or the signal as text. Empty if there is neither.
    pub(crate) fn exit_text(&self) -> String {
        match (self.exit_code, self.signal) {
            (Some(code), _) => code.to_string(),
            (None, Some(signal)) => format!("signal {signal}"),
            (None, None) => String::new(),
        }
    }
}

/// A page of jobs. `T` has the fields that the caller needs.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct JobsPage<T> {
    pub(crate) jobs: Vec<T>,
    #[serde(default)]
    pub(crate) next_cursor: Option<String>,
    /// The nodes for whose jobs no node answered.
    #[serde(default)]
    pub(crate) missing: Vec<String>,
}

/// On how many nodes a submitted job is stored, and how many were requested.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct Receipt {
    pub(crate) stored: u32,
    pub(crate) wanted: u32,
    #[serde(default)]
    pub(crate) replicas: Vec<String>,
}

/// The answer for one submitted job.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct Submitted {
    #[serde(default)]
    pub(crate) id: Option<String>,
    /// True if an earlier request with the same key has created the job.
    #[serde(default)]
    pub(crate) existed: bool,
    #[serde(default)]
    pub(crate) receipt: Option<Receipt>,
    /// Why no live node can run the job.
    #[serde(default)]
    pub(crate) warning: Option<String>,
    #[serde(default)]
    pub(crate) error: Option<RefusedJob>,
}

/// Why a node refused one of many jobs.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct RefusedJob {
    pub(crate) message: String,
    #[serde(default)]
    pub(crate) hint: Option<String>,
    #[serde(default)]
    code: String,
    #[serde(default)]
    field: Option<String>,
}

impl RefusedJob {
    pub(crate) fn into_failure(self) -> Failure {
        let kind = if self.code == "not_found" { Kind::NotFound } else { Kind::Refused };
        Failure { kind, message: self.message, hint: self.hint, field: self.field }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn exit_code(json: serde_json::Value) -> u8 {
        let mut job = serde_json::json!({"id": "00", "state": "failed"});
        for (name, value) in json.as_object().unwrap() {
            job[name] = value.clone();
        }
        serde_json::from_value::<Job>(job).unwrap().exit_code_for_shell()
    }

    #[test]
    fn title_and_attempt_are_those_that_nodes_choose() {
        let attempts = [1, 2].map(|number| serde_json::json!({"number": number, "phase": "succeeded"}));
        let job =
            serde_json::json!({"id": "00", "state": "succeeded", "spec": {"image": "alpine"}, "attempts": attempts});
        let job = Job::deserialize(&job).unwrap();
        assert_eq!(job.title(), "alpine");
        assert_eq!(job.representative_attempt().unwrap().number, 1);
    }

    #[test]
    fn exit_code_follows_shell_conventions() {
        use serde_json::json;
        assert_eq!(exit_code(json!({"state": "succeeded", "exit_code": 0})), 0);
        assert_eq!(exit_code(json!({"exit_code": 3})), 3);
        assert_eq!(exit_code(json!({"exit_code": 127})), 127);
        assert_eq!(exit_code(json!({"signal": 9})), 137);
        assert_eq!(exit_code(json!({"timed_out": true, "signal": 9})), 124);
        assert_eq!(exit_code(json!({"state": "cancelled", "signal": 15})), 130);
        assert_eq!(exit_code(json!({"state": "cancelled", "skipped": true})), 1);
        assert_eq!(exit_code(json!({})), 1);
        assert_eq!(exit_code(json!({"exit_code": 0})), 1, "a failed job never has exit code 0");
    }
}
