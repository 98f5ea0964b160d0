//! Reads jobs from the cluster, and describes them as Slurm does, for `squeue`, `sacct`, `scontrol` and `scancel`.
//!
//! The tasks of an array are jobs of their own, `N_3`. Tasks that wait are one row, `N_[4-9%2]`, as in Slurm.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::time::Duration;

use flockwork_client::http::Client;
use flockwork_client::http::job_list::{JobList, note_missing_jobs};
use flockwork_client::output::error::{Failure, Kind};
use flockwork_client::output::render::now;
use flockwork_model::array::{Array, numbers_of};
use flockwork_model::job::JobState;
use flockwork_model::resources::Memory;
use flockwork_model::time::{Timestamp, duration};
use flockwork_views::{AttemptView, JobView, ListView};
use futures_util::{StreamExt, TryStreamExt, stream};

use super::job_details::JobDetails;
use super::states::SlurmState;
use super::table::accepts;
use crate::slurm::names::DEFAULT_PARTITION;
use crate::slurm::numbers::{JobName, JobNumber};

/// How many jobs are read at the same time.
pub(super) const MAX_CONCURRENT: usize = 16;

/// The tasks of an array that a row stands for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Tasks {
    /// The job is no array.
    None,
    One(u32),
    /// Tasks that have not started. `text` is such as `4-9%2`.
    Several {
        numbers: Vec<u32>,
        text: String,
    },
}

/// A job, or all waiting tasks of an array.
#[derive(Debug, Clone)]
pub(crate) struct JobRow {
    /// The id in flockwork. Waiting tasks have that of their array.
    pub(crate) job_id: String,
    pub(crate) number: JobNumber,
    pub(crate) tasks: Tasks,
    /// Whether [`Self::raw_id`] is the number of the array.
    stands_for_array: bool,
    pub(crate) state: SlurmState,
    pub(crate) name: String,
    /// Empty if no command of Slurm has submitted the job.
    pub(crate) user: String,
    pub(crate) is_schedule: bool,
    pub(crate) partition: String,
    /// The names of the nodes, with commas between them.
    pub(crate) nodes: String,
    pub(super) node_count: u64,
    /// One word of Slurm, because programs split lines at spaces.
    pub(crate) reason: &'static str,
    /// The reason as a sentence of flockwork.
    pub(super) explanation: String,
    pub(crate) dir: String,
    /// Processors, GPUs and memory are those of one node.
    pub(crate) cpus: u64,
    pub(crate) gpus: u64,
    pub(crate) memory: Memory,
    pub(crate) time_limit: Option<Duration>,
    pub(crate) priority: i64,
    pub(super) may_requeue: bool,
    pub(crate) submitted_at: Option<Timestamp>,
    pub(super) started_at: Option<Timestamp>,
    pub(super) starts_by: Option<Timestamp>,
    pub(super) ended_at: Option<Timestamp>,
    pub(crate) exit_code: i32,
    pub(crate) signal: i32,
    pub(super) restarts: usize,
    pub(super) peak_memory: Option<Memory>,
    pub(super) cpu_time: Option<Duration>,
    /// Empty unless the selection asks for details.
    pub(super) details: JobDetails,
}

impl JobRow {
    pub(crate) fn new(job: &JobView) -> Option<Self> {
        let spec = &job.spec;
        let number = JobNumber::of_id(&job.array.unwrap_or(job.id).to_string())?;
        let state = SlurmState::of(job);
        let attempt = job.representative_attempt().filter(|_| state != SlurmState::Pending);
        let usage = attempt.and_then(|attempt| attempt.usage.as_ref());
        // Nodes hide the variables of other people's jobs.
        let named_partition = spec.env.get("SLURM_JOB_PARTITION").cloned().filter(|name| name != "(hidden)");
        let partition = named_partition.or_else(|| spec.require.get("partition").cloned());
        // `slurm batch` reports the signal that has stopped its script as a shell does.
        let is_stopped = matches!(state, SlurmState::Cancelled | SlurmState::Timeout | SlurmState::OutOfMemory);
        let (exit_code, signal) = match job.exit_code {
            Some(code @ 129..=192) if is_stopped => (0, code - 128),
            code => (code.unwrap_or_default(), job.signal.unwrap_or_default()),
        };
        Some(Self {
            job_id: job.id.to_string(),
            number,
            tasks: job.array.as_ref().and(job.number).map_or(Tasks::None, Tasks::One),
            stands_for_array: false,
            state,
            name: job.spec.title(),
            user: spec.env.get("SLURM_JOB_USER").cloned().unwrap_or_default(),
            is_schedule: job.is_schedule(),
            partition: partition.unwrap_or_else(|| DEFAULT_PARTITION.to_owned()),
            nodes: attempt.map(node_list).unwrap_or_default(),
            node_count: spec.nodes.unwrap_or(1).into(),
            reason: state.reason(job),
            explanation: job.reason.clone(),
            dir: spec.cwd.clone().unwrap_or_default(),
            cpus: spec.cpus.millis.div_ceil(1_000).max(1).into(),
            gpus: spec.gpus.millis.div_ceil(1_000).into(),
            memory: spec.memory,
            time_limit: spec.timeout,
            priority: spec.priority.into(),
            may_requeue: spec.lost_limit != 0,
            submitted_at: Some(job.submitted_at),
            started_at: job.started_at.filter(|_| state != SlurmState::Pending),
            starts_by: job.starts_by,
            ended_at: job.ended_at,
            exit_code,
            signal,
            restarts: job.attempts.len().saturating_sub(1),
            peak_memory: usage.and_then(|usage| usage.peak_memory_bytes).map(|bytes| Memory { bytes }),
            cpu_time: usage.and_then(|usage| usage.cpu_ms).map(Duration::from_millis),
            details: JobDetails::default(),
        })
    }

    /// Returns `N`, `N_3` or `N_[4-9%2]`.
    pub(crate) fn id(&self) -> String {
        match &self.tasks {
            Tasks::None => self.number.to_string(),
            Tasks::One(task) => format!("{}_{task}", self.number),
            Tasks::Several { text, .. } => format!("{}_[{text}]", self.number),
        }
    }

    /// Returns the value of `SLURM_JOB_ID`. Several tasks have the number of their array.
    pub(super) fn plain_id(&self) -> String {
        self.task().map_or_else(|| self.number.to_string(), |task| self.number.of_task(task).to_string())
    }

    /// Returns `JobIDRaw`. As in Slurm, one task has the number of its array.
    pub(super) fn raw_id(&self) -> String {
        if self.stands_for_array { self.number.to_string() } else { self.plain_id() }
    }

    /// Returns the number of the task, if the row is a single one.
    pub(crate) fn task(&self) -> Option<u32> {
        match self.tasks {
            Tasks::One(task) => Some(task),
            Tasks::None | Tasks::Several { .. } => None,
        }
    }

    /// Returns `3` or `4-9%2`, if the job is an array.
    pub(super) fn tasks_text(&self) -> Option<String> {
        match &self.tasks {
            Tasks::None => None,
            Tasks::One(task) => Some(task.to_string()),
            Tasks::Several { text, .. } => Some(text.clone()),
        }
    }

    /// Returns one row for each task.
    pub(crate) fn split(mut self) -> Vec<Self> {
        match std::mem::replace(&mut self.tasks, Tasks::None) {
            Tasks::Several { numbers, .. } => {
                let last = numbers.last().copied().filter(|_| self.stands_for_array);
                let row = |task| Self { tasks: Tasks::One(task), stands_for_array: Some(task) == last, ..self.clone() };
                numbers.into_iter().map(row).collect()
            }
            tasks @ (Tasks::None | Tasks::One(_)) => vec![Self { tasks, ..self }],
        }
    }

    /// Returns how long the job has run.
    pub(super) fn elapsed(&self) -> Duration {
        self.started_at.map(|started| self.ended_at.unwrap_or_else(now).since(started)).unwrap_or_default()
    }

    /// Returns the end of the job, or else the time at which its limit ends it.
    pub(super) fn expected_end(&self) -> Option<Timestamp> {
        let limit_ms = self.time_limit.and_then(|limit| u64::try_from(limit.as_millis()).ok());
        self.ended_at.or_else(|| self.started_at?.unix_ms().checked_add(limit_ms?).map(Timestamp))
    }

    /// Returns the reserved memory, such as `200M` or `4G`.
    pub(super) fn memory_text(&self) -> String {
        match self.memory.bytes >> 20 {
            0 => "0".to_owned(),
            mebibytes if mebibytes % 1_024 == 0 => format!("{}G", mebibytes >> 10),
            mebibytes => format!("{mebibytes}M"),
        }
    }

    /// Returns the reserved resources, such as `cpu=2,mem=200M,node=1`.
    pub(super) fn resources_text(&self) -> String {
        let (nodes, bytes) = (self.node_count, self.memory.bytes.saturating_mul(self.node_count));
        let all = Self { memory: Memory { bytes }, ..self.clone() };
        let memory = if bytes > 0 { format!(",mem={}", all.memory_text()) } else { String::new() };
        let gpus = if self.gpus > 0 { format!(",gres/gpu={}", self.gpus * nodes) } else { String::new() };
        format!("cpu={0}{memory},node={nodes},billing={0}{gpus}", self.all_cpus())
    }

    pub(super) fn all_cpus(&self) -> u64 {
        self.cpus * self.node_count
    }

    /// The node that runs the script. Empty if the job has none.
    pub(super) fn batch_host(&self) -> &str {
        self.nodes.split(',').next().unwrap_or_default()
    }
}

/// Returns a time in the time zone of this machine, as Slurm writes it.
pub(super) fn time_text(at: Option<Timestamp>, missing: &str) -> String {
    let zoned = at.and_then(|at| jiff::Timestamp::from_millisecond(i64::try_from(at.unix_ms()).ok()?).ok());
    let text =
        zoned.map(|at| at.to_zoned_datetime(jiff::tz::TimeZone::system()).strftime("%Y-%m-%dT%H:%M:%S").to_string());
    text.unwrap_or_else(|| missing.to_owned())
}

/// The jobs that a command asks for. Lists are separated by commas, and an absent one accepts all jobs.
#[derive(Debug, Clone, Default)]
pub(crate) struct Selection {
    /// Without names, all jobs.
    pub(crate) jobs: Vec<JobName>,
    pub(crate) names: Option<String>,
    pub(crate) users: Option<String>,
    pub(crate) partitions: Option<String>,
    pub(crate) nodes: Option<Vec<String>>,
    /// Only jobs that have not ended are needed.
    pub(crate) only_open: bool,
    /// Jobs that have ended before this time are not needed.
    pub(crate) ended_since: Option<Timestamp>,
    /// Whether the rows need their [`JobDetails`].
    pub(crate) with_details: bool,
}

impl Selection {
    /// Returns the parameter `since` of a list, with which the node leaves out ended jobs.
    fn since(&self) -> Option<Duration> {
        if self.only_open {
            return Some(Duration::ZERO);
        }
        // The node converts the time with two looks at its clock, so it gets a second to spare.
        let unix_time = Duration::from_millis(self.ended_since?.unix_ms().saturating_sub(1_000));
        // It would read a smaller number as a period.
        (unix_time.as_secs_f64() >= duration::MIN_UNIX_SECONDS).then_some(unix_time)
    }

    fn names_task(&self, number: JobNumber, task: Option<u32>) -> bool {
        self.jobs.is_empty() || self.jobs.iter().any(|job| job.includes(number, task))
    }

    /// Whether a job, or an array with all its tasks, passes the filters about its spec.
    fn accepts_spec(&self, row: &JobRow) -> bool {
        accepts(self.names.as_deref(), &row.name)
            // Jobs that were not submitted by `sbatch` have no user.
            && (row.user.is_empty() || accepts(self.users.as_deref(), &row.user))
            && row.partition.split(',').any(|partition| accepts(self.partitions.as_deref(), partition))
    }

    fn accepts_progress(&self, row: &JobRow) -> bool {
        (!self.only_open || row.state.is_open())
            && self
                .nodes
                .as_ref()
                .is_none_or(|nodes| row.nodes.split(',').any(|own| nodes.iter().any(|node| node == own)))
    }
}

/// Returns the rows of the selected jobs, oldest first. Unknown numbers are left out.
pub(crate) async fn read(client: &Client, selection: &Selection) -> Result<Vec<JobRow>, Failure> {
    let mut jobs = if selection.jobs.is_empty() {
        let names = selection.names.as_deref().map_or_else(|| vec![None], |names| names.split(',').map(Some).collect());
        let mut jobs = Vec::new();
        for name in names {
            jobs.extend(list(client.jobs().named(name).since(selection.since())).await?);
        }
        jobs
    } else {
        let prefixes: BTreeSet<String> = selection.jobs.iter().map(JobName::id_prefix).collect();
        let jobs = stream::iter(&prefixes).map(|prefix| find(client, prefix)).buffered(MAX_CONCURRENT);
        jobs.try_collect::<Vec<_>>().await?.into_iter().flatten().collect()
    };
    let mut seen = BTreeSet::new();
    jobs.retain(|job| seen.insert(job.id));
    jobs.sort_by_key(|job| job.submitted_at);
    let rows = stream::iter(&jobs).map(|job| rows_of(client, job, selection)).buffered(MAX_CONCURRENT);
    let rows = rows.try_collect::<Vec<_>>().await?.into_iter().flatten();
    Ok(rows.filter(|row| selection.accepts_progress(row)).collect())
}

/// Returns the job whose id begins with `prefix`, if there is one.
pub(crate) async fn find(client: &Client, prefix: &str) -> Result<Option<JobView>, Failure> {
    match client.job(prefix).await {
        Ok(job) => Ok(Some(job)),
        Err(failure) if failure.kind == Kind::NotFound => Ok(None),
        Err(failure) => Err(failure),
    }
}

/// Returns the jobs for which the filters hold.
async fn list(list: JobList<'_, JobView>) -> Result<Vec<JobView>, Failure> {
    let mut jobs = Vec::new();
    let missing = list.for_each(|job| jobs.push(job)).await?;
    note_missing_jobs(&missing);
    Ok(jobs)
}

/// Returns the tasks of an array, and the numbers of those that do not exist. The numbers are `None` if the list is whole.
async fn list_tasks(
    client: &Client,
    array: &JobView,
    since: Option<Duration>,
) -> Result<(Vec<JobView>, Option<BTreeSet<u32>>), Failure> {
    if since.is_some() {
        let (mut tasks, mut uncreated) = (Vec::new(), Some(BTreeSet::new()));
        let mut take = |page: ListView<JobView>| {
            tasks.extend(page.jobs);
            match (page.uncreated_tasks, &mut uncreated) {
                // An empty text is no range.
                (Some(range), Some(numbers)) => numbers.extend(numbers_of(&range).unwrap_or_default()),
                _ => uncreated = None,
            }
            ControlFlow::Continue(())
        };
        let missing = client.tasks(array.id).since(since).read_pages(&mut take).await?;
        // A node names them only for an array. Without them, the ended tasks would seem to wait.
        if uncreated.is_some() {
            note_missing_jobs(&missing);
            return Ok((tasks, uncreated));
        }
    }
    Ok((list(client.tasks(array.id)).await?, None))
}

/// Returns the row of a job, or those of the selected tasks of an array.
async fn rows_of(client: &Client, job: &JobView, selection: &Selection) -> Result<Vec<JobRow>, Failure> {
    let Some(mut whole) = JobRow::new(job).filter(|row| selection.accepts_spec(row)) else { return Ok(Vec::new()) };
    if selection.with_details {
        whole.details = JobDetails::read(client, job).await?;
    }
    let number = whole.number;
    if job.tasks.is_none() || !job.next_runs.is_empty() {
        return Ok(if selection.names_task(number, None) { vec![whole] } else { Vec::new() });
    }
    let (mut tasks, mut unstarted) = list_tasks(client, job, selection.since()).await?;
    if let Some(unstarted) = &mut unstarted {
        unstarted.extend(tasks.iter().filter(|task| task.state == JobState::Pending).filter_map(|task| task.number));
    }
    tasks.retain(|task| task.state != JobState::Pending);
    tasks.sort_by_key(|task| task.number);
    let started: BTreeSet<u32> = tasks.iter().filter_map(|task| task.number).collect();
    let rows = tasks.iter().filter(|task| selection.names_task(number, task.number)).filter_map(JobRow::new);
    let mut rows: Vec<JobRow> = rows.map(|row| JobRow { details: whole.details.clone(), ..row }).collect();
    // The other tasks wait, or were cancelled before they were created.
    let waits = |task: u32| unstarted.as_ref().map_or_else(|| !started.contains(&task), |all| all.contains(&task));
    if let Some(waiting) = tasks_where(job, |task| waits(task) && selection.names_task(number, Some(task))) {
        let state = if job.state.is_terminal() { SlurmState::Cancelled } else { SlurmState::Pending };
        let running = tasks.iter().filter(|task| task.state == JobState::Running).count() as u64;
        let is_at_limit = state.is_open() && job.spec.parallel.is_some_and(|limit| running >= limit.into());
        let reason = if is_at_limit { "JobArrayTaskLimit" } else { state.reason(job) };
        rows.push(JobRow { tasks: waiting, state, reason, nodes: String::new(), started_at: None, ..whole });
    }
    // Snakemake takes the state under the number of the array for all tasks. So a task that has not ended goes first.
    if let Some(last) = rows.iter_mut().max_by_key(|row| row.state.is_open()) {
        last.stands_for_array = selection.names_task(number, None);
    }
    Ok(rows)
}

/// Returns the tasks of an array that `keep` accepts. `None` if there are none.
fn tasks_where(array: &JobView, keep: impl Fn(u32) -> bool) -> Option<Tasks> {
    let total = array.tasks.as_ref()?.total();
    let planned = array.spec.array.as_deref();
    let range = planned.and_then(|array| array.range.clone()).unwrap_or_else(|| format!("1-{total}"));
    let tasks_per_job = planned.and_then(|array| array.tasks_per_job);
    let kept = Array { tasks_per_job, ..Array::of_range(range) }.filtered(keep).ok()?;
    let range = kept.range.as_deref().filter(|range| !range.is_empty())?;
    if let Ok(task) = range.parse() {
        return Some(Tasks::One(task));
    }
    let parallel = array.spec.parallel.map(|parallel| format!("%{parallel}")).unwrap_or_default();
    Some(Tasks::Several { numbers: kept.numbers().ok()?, text: format!("{range}{parallel}") })
}

/// Returns the names of all nodes that run the attempt.
fn node_list(attempt: &AttemptView) -> String {
    let others = attempt.ranks.iter().skip(1).map(|rank| rank.node_name.as_str());
    [attempt.node_name.as_str()].into_iter().chain(others).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn job(fields: serde_json::Value) -> JobView {
        let mut job = json!({"id": "3f2a9c0417be5d6880aa10c2fe49b7d1", "state": "failed"});
        job.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        serde_json::from_value(job).unwrap()
    }

    #[test]
    fn waiting_tasks_are_one_row() {
        let array = |range: &str| {
            job(json!({"state": "running", "spec": {"array": {"range": range}, "parallel": 2}, "tasks": {
                "pending": 4, "running": 0, "succeeded": 0, "failed": 0, "cancelled": 0}}))
        };
        let several = Tasks::Several { numbers: vec![6, 9], text: "6,9%2".into() };
        assert_eq!(tasks_where(&array("0-9:3"), |task| task > 3), Some(several));
        assert_eq!(tasks_where(&array("1-2"), |task| task > 1), Some(Tasks::One(2)));
        assert_eq!(tasks_where(&array("1-2"), |_| false), None);
    }

    #[test]
    fn stopped_job_has_a_signal_and_no_exit_code() {
        let outcome =
            |state| JobRow::new(&job(json!({"state": state, "exit_code": 143}))).map(|row| (row.exit_code, row.signal));
        assert_eq!([outcome("cancelled"), outcome("failed")], [Some((0, 15)), Some((143, 0))]);
    }

    #[test]
    fn row_has_the_values_of_the_spec() {
        let spec = json!({"cpus": 2.0, "memory": "1GiB", "timeout": "2m", "require": {"partition": "long"},
                          "env": {"SLURM_JOB_USER": "ana"}, "cwd": "/data", "gpus": 1, "name": "x"});
        let row = JobRow::new(&job(json!({"spec": spec, "exit_code": 3}))).unwrap();
        assert_eq!(row.resources_text(), "cpu=2,mem=1G,node=1,billing=2,gres/gpu=1");
        assert_eq!((row.time_limit, row.exit_code), (Some(Duration::from_secs(120)), 3));
        assert_eq!([&row.user, &row.partition, &row.dir, row.reason], ["ana", "long", "/data", "NonZeroExitCode"]);
    }
}
