//! A `Fact` is the small extract of a record that the rules of a work need.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::attempt::Exit;
use crate::dependency::Condition;
use crate::id::{NodeId, ObjectId};
use crate::job::{Job, JobState};
use crate::kind::Kind;
use crate::time::Timestamp;

/// The links, the state and the date of one job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fact {
    pub id: ObjectId,
    pub state: JobState,
    pub submitted_at: Timestamp,
    /// The name of the submitter's token.
    pub submitted_by: Option<String>,
    pub retry_of: Option<ObjectId>,
    /// The array of a task, or the schedule of a run.
    pub task_of: Option<ObjectId>,
    /// The flow of a step.
    pub flow: Option<ObjectId>,
    /// The long list of an array. A step has none.
    pub group: Option<String>,
    pub after: BTreeMap<ObjectId, Condition>,
    /// The job was cancelled, because a condition of `after` cannot hold.
    pub is_skipped: bool,
    pub parts: Parts,
    /// The node of the attempt that has decided the state.
    pub node: Option<NodeId>,
    /// That attempt has reached its time limit.
    pub has_timed_out: bool,
    pub is_removed: bool,
    /// See [`Job::has_replaced_result`].
    pub has_replaced_result: bool,
    /// The job has saved a checkpoint, or has begun with one.
    pub has_checkpoint: bool,
    /// The hour after which the job expires, counted from 1970, if that is known.
    pub last_hour: Option<u32>,
    /// How long the job stays after its end.
    pub retention: Duration,
}

/// The jobs that a job consists of.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Parts {
    /// Also for a schedule, because each of its runs is a work of its own.
    None,
    Tasks(Tasks),
    Steps(Vec<ObjectId>),
}

/// The tasks that an array plans.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tasks {
    /// A job that runs several tasks has the number of the first.
    pub numbers: BTreeSet<u32>,
    /// The tasks for which the spec of the array has a checkpoint.
    pub resumed: BTreeSet<u32>,
    pub have_all_succeeded: bool,
}

impl Fact {
    /// Describes a single job without links.
    pub fn new(id: ObjectId, state: JobState, submitted_at: Timestamp) -> Self {
        Self {
            id,
            state,
            submitted_at,
            submitted_by: None,
            retry_of: None,
            task_of: None,
            flow: None,
            group: None,
            after: BTreeMap::new(),
            is_skipped: false,
            parts: Parts::None,
            node: None,
            has_timed_out: false,
            is_removed: false,
            has_replaced_result: false,
            has_checkpoint: false,
            last_hour: None,
            retention: Duration::ZERO,
        }
    }

    /// `retention` is that of the node, for jobs without a `ttl`.
    pub fn of(job: &Job, retention: Option<Duration>) -> Self {
        let (spec, submission) = (job.spec(), &job.submission);
        let parts = match job.kind() {
            Kind::Array => Parts::Tasks(Tasks {
                numbers: spec.array.iter().flat_map(|array| array.numbers().unwrap_or_default()).collect(),
                resumed: spec.resume.iter().filter_map(|work| work.task).collect(),
                have_all_succeeded: job
                    .tasks
                    .as_ref()
                    .is_some_and(|count| count.tasks.succeeded == count.tasks.total()),
            }),
            Kind::Flow => Parts::Steps(job.steps().into_iter().map(|(step, _)| step).collect()),
            Kind::Job | Kind::Schedule | Kind::QueueSetting | Kind::File => Parts::None,
        };
        Self {
            submitted_by: spec.submitted_by.clone(),
            retry_of: submission.retry_of,
            task_of: submission.task_of.map(|task| task.array),
            flow: submission.flow,
            group: spec.group().filter(|_| submission.flow.is_none()),
            after: spec.after.iter().map(|after| (after.job, after.condition)).collect(),
            is_skipped: job.state() == JobState::Cancelled && job.stop.as_ref().is_some_and(|stop| stop.skipped),
            parts,
            node: job.representative_attempt().map(|attempt| attempt.node_of_outcome()),
            has_timed_out: job.representative_attempt().is_some_and(|it| it.outcome.exit == Some(Exit::TimedOut)),
            is_removed: job.is_removed(),
            has_replaced_result: job.has_replaced_result(),
            has_checkpoint: job.checkpoint().is_some() || spec.resumed_work().is_some(),
            last_hour: job.last_hour(retention),
            retention: job.retention(retention.unwrap_or_default()),
            ..Self::new(job.id, job.state(), submission.submitted_at)
        }
    }

    /// `None` unless the job is an array.
    pub fn tasks(&self) -> Option<&Tasks> {
        if let Parts::Tasks(tasks) = &self.parts { Some(tasks) } else { None }
    }

    /// Empty unless the job is a flow.
    pub fn steps(&self) -> &[ObjectId] {
        if let Parts::Steps(steps) = &self.parts { steps } else { &[] }
    }
}

/// The `ttl` that an `Executor` of the Python package gives to its jobs, and the arguments that start its worker.
const PYTHON_TTL: Duration = Duration::from_secs(86_400);
pub(crate) const PYTHON_WORKERS: [&str; 2] = ["flockrun.worker", ".flockrun.zip"];

impl Job {
    /// Returns how long the job stays after its end. `of_node` applies to jobs without a `ttl`.
    ///
    /// It also applies to a failed job with the default `ttl` of a Python `Executor`. That program may be gone by then, and a
    /// mark in its specs would make them differ from those that `key` and `cache` know.
    #[doc(hidden)]
    pub fn retention(&self, of_node: Duration) -> Duration {
        let spec = self.spec();
        let is_failed_call = spec.ttl == Some(PYTHON_TTL)
            && self.state() == JobState::Failed
            && spec.command.iter().any(|word| PYTHON_WORKERS.contains(&word.as_str()));
        if is_failed_call { of_node.max(PYTHON_TTL) } else { spec.ttl.unwrap_or(of_node) }
    }

    /// Returns the hour after which the job expires, also before its seal. `retention` is that of the node.
    #[doc(hidden)]
    pub fn last_hour(&self, retention: Option<Duration>) -> Option<u32> {
        let ttl = retention.map(|of_node| self.retention(of_node)).or(self.spec().ttl);
        let after_end = || self.ended_at().zip(ttl).map(|(end, ttl)| end + ttl);
        self.expires_hour().or_else(|| after_end().max(self.kept_until).map(Timestamp::hour))
    }
}
