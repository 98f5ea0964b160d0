//! Reads jobs from the cluster, and describes them as Slurm does, for `squeue`, `sacct` and `scontrol`.
//!
//! The tasks of an array are jobs of their own, `N_3`. Tasks that wait are one row, `N_[4-9%2]`, as in Slurm.

use std::collections::BTreeSet;
use std::time::Duration;

use flockwork::model::array::Array;
use flockwork::model::attempt::Phase;
use flockwork::model::job::JobState;
use flockwork::model::resources::Memory;
use flockwork::model::time::{Timestamp, duration};
use futures_util::{StreamExt, TryStreamExt, stream};
use serde_json::Value;

use super::names::DEFAULT_PARTITION;
use super::numbers::{JobName, JobNumber};
use super::values::clock_text;
use crate::cli::client::answers::Job;
use crate::cli::client::jobs::{for_each_job, note_missing_jobs};
use crate::cli::client::{Client, Request};
use crate::cli::output::error::{Failure, Kind};
use crate::cli::output::render::now;

/// How many jobs are read at the same time.
const MAX_CONCURRENT: usize = 16;

/// A state of Slurm.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SlurmState {
    Pending,
    Running,
    Completing,
    Completed,
    Failed,
    OutOfMemory,
    NodeFail,
    Timeout,
    Cancelled,
}

impl SlurmState {
    const ALL: [Self; 9] = [
        Self::Pending,
        Self::Running,
        Self::Completing,
        Self::Completed,
        Self::Failed,
        Self::OutOfMemory,
        Self::NodeFail,
        Self::Timeout,
        Self::Cancelled,
    ];

    /// Returns the long name and the short one.
    pub(super) fn names(self) -> (&'static str, &'static str) {
        match self {
            Self::Pending => ("PENDING", "PD"),
            Self::Running => ("RUNNING", "R"),
            Self::Completing => ("COMPLETING", "CG"),
            Self::Completed => ("COMPLETED", "CD"),
            Self::Failed => ("FAILED", "F"),
            Self::OutOfMemory => ("OUT_OF_MEMORY", "OOM"),
            Self::NodeFail => ("NODE_FAIL", "NF"),
            Self::Timeout => ("TIMEOUT", "TO"),
            Self::Cancelled => ("CANCELLED", "CA"),
        }
    }

    pub(super) fn is_open(self) -> bool {
        matches!(self, Self::Pending | Self::Running | Self::Completing)
    }

    /// Reads `PD,running` or `all`. States that flockwork does not have match no job.
    pub(super) fn read_list(text: &str) -> Vec<Self> {
        let names: Vec<String> = text.split(',').map(|name| name.trim().to_ascii_uppercase()).collect();
        let is_named = |state: &Self| {
            let (long, short) = state.names();
            names.iter().any(|name| name == long || name == short || name == "ALL")
        };
        Self::ALL.into_iter().filter(is_named).collect()
    }

    fn of(job: &Job) -> Self {
        let reason = job.reason.as_deref().unwrap_or_default();
        match job.state {
            JobState::Pending => Self::Pending,
            JobState::Running if reason.starts_with("stopping") => Self::Completing,
            JobState::Running => Self::Running,
            JobState::Succeeded => Self::Completed,
            JobState::Cancelled => Self::Cancelled,
            JobState::Failed if job.timed_out => Self::Timeout,
            JobState::Failed if reason.contains("out of memory") => Self::OutOfMemory,
            JobState::Failed => match job.representative_attempt() {
                Some(attempt) if attempt.phase == Phase::Lost => Self::NodeFail,
                Some(_) | None => Self::Failed,
            },
        }
    }
}

/// A job, or all waiting tasks of an array.
#[derive(Debug, Clone)]
pub(super) struct JobRow {
    pub(super) number: JobNumber,
    /// `3`, or `[4-9%2]` for several tasks.
    pub(super) task: Option<String>,
    pub(super) state: SlurmState,
    pub(super) name: String,
    pub(super) user: String,
    pub(super) partition: String,
    pub(super) nodes: String,
    pub(super) reason: String,
    pub(super) dir: String,
    pub(super) cpus: u64,
    pub(super) memory: Memory,
    pub(super) time_limit: Option<Duration>,
    pub(super) priority: i64,
    pub(super) submitted_at: Option<Timestamp>,
    pub(super) started_at: Option<Timestamp>,
    pub(super) ended_at: Option<Timestamp>,
    pub(super) exit_code: i32,
    pub(super) signal: i32,
    pub(super) restarts: usize,
    pub(super) peak_memory: Option<Memory>,
    pub(super) cpu_time: Option<Duration>,
}

impl JobRow {
    fn new(job: &Job) -> Option<Self> {
        let spec = &job.spec;
        let text = |value: &Value| value.as_str().map(str::to_owned);
        let number = JobNumber::of_id(job.array.as_ref().unwrap_or(&job.id))?;
        let attempt = job.representative_attempt();
        let usage = attempt.and_then(|attempt| attempt.usage.as_ref());
        Some(Self {
            number,
            task: job.array.as_ref().and(job.number).map(|task| task.to_string()),
            state: SlurmState::of(job),
            name: job.title(),
            user: text(&spec["env"]["SLURM_JOB_USER"]).unwrap_or_default(),
            partition: text(&spec["require"]["partition"]).unwrap_or_else(|| DEFAULT_PARTITION.to_owned()),
            nodes: attempt.map(|attempt| attempt.node_label().to_owned()).unwrap_or_default(),
            reason: job.reason.clone().unwrap_or_default(),
            dir: text(&spec["cwd"]).unwrap_or_default(),
            cpus: spec["cpus"].as_f64().unwrap_or_default().ceil().max(1.0) as u64,
            memory: text(&spec["memory"]).and_then(|memory| memory.parse().ok()).unwrap_or_default(),
            time_limit: text(&spec["timeout"]).and_then(|timeout| duration::parse(&timeout).ok()),
            priority: spec["priority"].as_i64().unwrap_or_default(),
            submitted_at: job.submitted_at,
            started_at: job.started_at,
            ended_at: job.ended_at,
            exit_code: job.exit_code.unwrap_or_default(),
            signal: job.signal.unwrap_or_default(),
            restarts: job.attempts.len().saturating_sub(1),
            peak_memory: usage.and_then(|usage| usage.peak_memory_bytes).map(|bytes| Memory { bytes }),
            cpu_time: usage.and_then(|usage| usage.cpu_ms).map(Duration::from_millis),
        })
    }

    /// Returns `N`, `N_3` or `N_[4-9%2]`.
    pub(super) fn id(&self) -> String {
        self.task.as_ref().map_or_else(|| self.number.to_string(), |task| format!("{}_{task}", self.number))
    }

    /// Returns how long the job has run.
    pub(super) fn elapsed(&self) -> Duration {
        self.started_at.map(|started| self.ended_at.unwrap_or_else(now).since(started)).unwrap_or_default()
    }

    /// Returns how long the job has run, as text.
    pub(super) fn elapsed_text(&self) -> String {
        clock_text(self.elapsed())
    }

    /// Returns the time limit as text.
    pub(super) fn time_limit_text(&self) -> String {
        self.time_limit.map_or_else(|| "UNLIMITED".to_owned(), clock_text)
    }
}

/// Returns a time in the time zone of this machine, as Slurm writes it.
pub(super) fn time_text(at: Option<Timestamp>, missing: &str) -> String {
    let zoned = at.and_then(|at| jiff::Timestamp::from_millisecond(i64::try_from(at.unix_ms()).ok()?).ok());
    let text =
        zoned.map(|at| at.to_zoned_datetime(jiff::tz::TimeZone::system()).strftime("%Y-%m-%dT%H:%M:%S").to_string());
    text.unwrap_or_else(|| missing.to_owned())
}

/// Which jobs a command asks for.
#[derive(Debug, Clone, Default)]
pub(super) struct Selection {
    /// Without names, all jobs.
    pub(super) jobs: Vec<JobName>,
    /// Names of the jobs, separated by commas.
    pub(super) names: Option<String>,
    pub(super) users: Option<String>,
    /// Only jobs that have not ended are needed.
    pub(super) only_open: bool,
}

/// Returns the rows of the selected jobs, newest first. Unknown numbers are left out.
pub(super) async fn read(client: &Client, selection: &Selection) -> Result<Vec<JobRow>, Failure> {
    let jobs = if selection.jobs.is_empty() {
        let names = selection.names.as_deref().map_or_else(|| vec![None], |names| names.split(',').map(Some).collect());
        let states: &[Option<&str>] = if selection.only_open { &[Some("pending"), Some("running")] } else { &[None] };
        let mut jobs = Vec::new();
        for (name, state) in names.iter().flat_map(|name| states.iter().map(move |state| (*name, *state))) {
            jobs.extend(list(client, &[("name", name), ("state", state)]).await?);
        }
        jobs
    } else {
        let prefixes: BTreeSet<String> = selection.jobs.iter().map(|job| job.number.id_prefix()).collect();
        let read = |prefix: String| async move {
            match client.read::<Job>(&Request::get(format!("/v1/jobs/{prefix}"))).await {
                Ok(job) => Ok(Some(job)),
                Err(failure) if failure.kind == Kind::NotFound => Ok(None),
                Err(failure) => Err(failure),
            }
        };
        let jobs = stream::iter(prefixes).map(read).buffered(MAX_CONCURRENT).try_collect::<Vec<_>>().await?;
        jobs.into_iter().flatten().collect()
    };
    let mut seen = BTreeSet::new();
    let jobs: Vec<Job> = jobs.into_iter().filter(|job| seen.insert(job.id.clone())).collect();
    let rows = stream::iter(&jobs).map(|job| rows_of(client, job)).buffered(MAX_CONCURRENT);
    let rows = rows.try_collect::<Vec<_>>().await?.into_iter().flatten();
    let is_wanted = |row: &JobRow| {
        let task = row.task.as_ref().and_then(|task| task.parse().ok());
        let has_name = |names: &String| names.split(',').any(|name| name == row.name);
        // Jobs that were not submitted by `sbatch` have no user.
        let has_user = |users: &String| row.user.is_empty() || users.split(',').any(|user| user == row.user);
        selection.names.as_ref().is_none_or(has_name)
            && selection.users.as_ref().is_none_or(has_user)
            && (!selection.only_open || row.state.is_open())
            && (selection.jobs.is_empty()
                || selection.jobs.iter().any(|job| {
                    job.number == row.number
                        && (job.includes(task) || row.task.as_ref().is_some_and(|t| t.starts_with('[')))
                }))
    };
    Ok(rows.filter(is_wanted).collect())
}

/// Returns the jobs for which the filters hold.
async fn list(client: &Client, filters: &[(&'static str, Option<&str>)]) -> Result<Vec<Job>, Failure> {
    let mut request = Request::get("/v1/jobs");
    for (name, value) in filters {
        if let Some(value) = value {
            request = request.query(name, value);
        }
    }
    let mut jobs = Vec::new();
    let missing = for_each_job(client, request, |job| jobs.push(job)).await?;
    note_missing_jobs(&missing);
    Ok(jobs)
}

/// Returns the row of a job, or those of the tasks of an array.
async fn rows_of(client: &Client, job: &Job) -> Result<Vec<JobRow>, Failure> {
    let whole = JobRow::new(job).into_iter();
    if job.tasks.is_none() || !job.next_runs.is_empty() {
        return Ok(whole.collect());
    }
    let tasks = list(client, &[("array", Some(&job.id))]).await?;
    let (mut rows, mut known) = (Vec::new(), BTreeSet::new());
    for task in tasks.iter().filter(|task| task.state != JobState::Pending) {
        rows.extend(JobRow::new(task));
        known.extend(task.number);
    }
    // The other tasks wait, or were cancelled before they were created.
    for row in whole {
        let Some(waiting) = waiting_tasks(job, &known) else { break };
        let state = if job.state.is_terminal() { SlurmState::Cancelled } else { SlurmState::Pending };
        // The rest of the reason counts all tasks.
        let reason = row.reason.split_once("; ").map_or("Resources", |(_, obstacle)| obstacle).to_owned();
        rows.push(JobRow { task: Some(waiting), state, reason, nodes: String::new(), started_at: None, ..row });
    }
    Ok(rows)
}

/// Returns the tasks of an array that are not in `known`: `[4-9%2]`, or `4` for a single one.
fn waiting_tasks(array: &Job, known: &BTreeSet<u32>) -> Option<String> {
    let total = array.tasks.as_ref()?.total();
    let range = array.spec["array"]["range"].as_str().map_or_else(|| format!("1-{total}"), str::to_owned);
    let tasks_per_job = array.spec["array"]["tasks_per_job"].as_u64().and_then(|tasks| tasks.try_into().ok());
    let all = Array { tasks_per_job, ..Array::of_range(range) };
    let waiting = all.filtered(|number| !known.contains(&number)).ok()?.range.filter(|range| !range.is_empty())?;
    if waiting.bytes().all(|byte| byte.is_ascii_digit()) {
        return Some(waiting);
    }
    let parallel = array.spec["parallel"].as_u64().map(|parallel| format!("%{parallel}")).unwrap_or_default();
    Some(format!("[{waiting}{parallel}]"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn job(fields: Value) -> Job {
        let mut job = json!({"id": "3f2a9c0417be5d6880aa10c2fe49b7d1", "state": "failed"});
        job.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        serde_json::from_value(job).unwrap()
    }

    #[test]
    fn states_have_the_names_of_slurm() {
        let lost = json!([{"number": 1, "phase": "lost"}]);
        for (fields, long, short) in [
            (json!({"state": "pending"}), "PENDING", "PD"),
            (json!({"state": "running"}), "RUNNING", "R"),
            (json!({"state": "running", "reason": "stopping (cancelled): ..."}), "COMPLETING", "CG"),
            (json!({"state": "succeeded"}), "COMPLETED", "CD"),
            (json!({"exit_code": 1}), "FAILED", "F"),
            (json!({"reason": "attempt 1: ended by signal 9 on b: out of memory"}), "OUT_OF_MEMORY", "OOM"),
            (json!({"timed_out": true}), "TIMEOUT", "TO"),
            (json!({"attempts": lost}), "NODE_FAIL", "NF"),
            (json!({"state": "cancelled"}), "CANCELLED", "CA"),
        ] {
            assert_eq!(SlurmState::of(&job(fields)).names(), (long, short));
        }
        assert_eq!(SlurmState::read_list("pd,Running,SUSPENDED"), [SlurmState::Pending, SlurmState::Running]);
        assert_eq!(SlurmState::read_list("all").len(), 9);
    }

    #[test]
    fn waiting_tasks_are_one_row() {
        let array = |range: &str| {
            job(json!({"state": "running", "spec": {"array": {"range": range}, "parallel": 2}, "tasks": {
                "pending": 4, "running": 0, "succeeded": 0, "failed": 0, "cancelled": 0}}))
        };
        assert_eq!(waiting_tasks(&array("0-9:3"), &[0, 3].into()), Some("[6,9%2]".into()));
        assert_eq!(waiting_tasks(&array("1-2"), &[1].into()), Some("2".into()));
        assert_eq!(waiting_tasks(&array("1-2"), &[1, 2].into()), None);
    }

    #[test]
    fn row_has_the_values_of_the_spec() {
        let spec = json!({"cpus": 2.0, "memory": "1GiB", "timeout": "2m", "require": {"partition": "long"},
                          "env": {"SLURM_JOB_USER": "ana"}, "cwd": "/data"});
        let row = JobRow::new(&job(json!({"spec": spec, "name": "x", "exit_code": 3}))).unwrap();
        assert_eq!((row.cpus, row.memory.bytes, row.time_limit_text().as_str()), (2, 1 << 30, "00:02:00"));
        assert_eq!((row.partition.as_str(), row.user.as_str(), row.exit_code), ("long", "ana", 3));
    }
}
