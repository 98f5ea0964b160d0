//! The `Request` of version 0.3.0.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::encoding::at_most;
use crate::id::{JobIdPrefix, NodeId, ObjectId};
use crate::job::{CacheKey, Update, Version};
use crate::member::{DrainOrder, PartitionSet};
use crate::older_nodes;
#[cfg(doc)]
use crate::request::Response;
use crate::request::{self, JobFilter, JobToCreate, ListCursor, MAX_CACHE_KEYS};
use crate::schedule::ScheduleAction;
use crate::wire::MAX_SUBMIT_JOBS;

/// A request to a node that can answer it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Request {
    /// Store these jobs. The answer is [`Response::Submitted`], with one outcome for each job in the same order.
    Submit {
        /// The jobs.
        #[serde(deserialize_with = "at_most::<_, _, MAX_SUBMIT_JOBS>")]
        jobs: Vec<JobToCreate>,
        /// Whether the node shall store the jobs even if it is not their owner, because the owner does not answer.
        #[serde(rename = "insist")]
        accept_without_ownership: bool,
    },
    /// Read a job. The answer is [`Response::Job`].
    Job(JobIdPrefix),
    /// Read a job as soon as its version differs from `known`, or after `patience`. The answer is [`Response::Job`].
    Watch {
        /// The id of the job.
        job: ObjectId,
        /// The version that the client knows.
        known: Option<Version>,
        /// How long the node may wait for a change before it answers.
        #[serde(with = "crate::time::duration")]
        patience: Duration,
    },
    /// Cancel a job. The answer is [`Response::Job`] with the changed record.
    Cancel {
        /// The id of the job.
        job: JobIdPrefix,
        /// The reason, as text for users.
        reason: String,
    },
    /// Pause or resume a schedule. The answer is [`Response::Job`] with the changed record.
    Pause {
        /// The id of the schedule.
        job: JobIdPrefix,
        /// Whether the schedule is paused from now on.
        is_paused: bool,
    },
    /// Trigger or retire a schedule. The answer is [`Response::Job`], with the new run or the changed schedule.
    Schedule {
        /// The id of the schedule.
        job: JobIdPrefix,
        /// The change that the client asks for.
        action: ScheduleAction,
    },
    /// Change a job or an array that has not ended. The answer is [`Response::Job`] with the changed record.
    Update {
        /// The id of the job.
        job: JobIdPrefix,
        /// The new values.
        update: Update,
    },
    /// Explain why a job runs or does not run. The answer is [`Response::Explanation`].
    Explain(JobIdPrefix),
    /// List the jobs of `partitions`, newest first. The answer is [`Response::Jobs`] or [`Response::EncodedJobs`].
    List {
        /// The conditions for the listed jobs.
        filter: JobFilter,
        /// The last job of the previous page. The answer begins with the next one.
        after: Option<ListCursor>,
        /// The maximum number of jobs in the answer.
        limit: u32,
        /// The partitions for which the node shall answer.
        partitions: PartitionSet,
        /// Whether the sender can read [`Response::EncodedJobs`]. Version 0.1.0 cannot.
        #[serde(default)]
        accepts_encoded: bool,
    },
    /// Count the jobs and records that would be affected if this node went down. The answering node counts only in the
    /// partitions that it owns. The answer is [`Response::NodeImpact`].
    #[serde(rename = "Dependents")]
    NodeImpact(NodeId),
    /// Change whether the answering node drains, or only ask. The answer is [`Response::Drain`].
    Drain(Option<DrainOrder>),
    /// Read the state of the queues of `partitions`. The answer is [`Response::Queues`].
    Queues {
        /// The partitions for which the node shall answer.
        partitions: PartitionSet,
    },
    /// Search the answering node's records for jobs that have succeeded with these keys. The answer is
    /// [`Response::EqualJobs`].
    EqualJobs {
        /// The keys.
        #[serde(deserialize_with = "at_most::<_, _, MAX_CACHE_KEYS>")]
        keys: Vec<CacheKey>,
    },
    /// Read the answering node's own copy of a record, for debugging. The answer is [`Response::Copy`].
    Copy(JobIdPrefix),
    /// Read the events of the answering node that follow `after`. The node waits up to `patience` for the first one.
    /// The answer is [`Response::Events`].
    Events {
        /// The sequence number of the last event that the client knows. `None` only asks for the newest number.
        after: Option<u64>,
        /// How long the node may wait for an event before it answers.
        #[serde(with = "crate::time::duration")]
        patience: Duration,
    },
}

impl Request {
    /// How long the answering node may wait for news.
    pub fn patience(&self) -> Duration {
        request::Request::from(self.clone()).patience()
    }

    /// Changes how long the answering node may wait. Has no effect on requests that do not wait.
    #[must_use]
    pub fn with_patience(self, new: Duration) -> Self {
        request::Request::from(self.clone()).with_patience(new).into_released().unwrap_or(self)
    }

    /// Returns the same request for `new`, which are some of `all` partitions, if the answer depends on partitions.
    #[must_use]
    pub fn for_partitions(&self, new: PartitionSet, all: u32) -> Self {
        request::Request::from(self.clone()).for_partitions(new, all).into_released().unwrap_or_else(|| self.clone())
    }
}

impl From<Request> for request::Request {
    fn from(request: Request) -> Self {
        match request {
            Request::Submit { jobs, accept_without_ownership } => {
                older_nodes::read_submit(jobs, accept_without_ownership)
            }
            Request::Job(value) => Self::Job(value),
            Request::Watch { job, known, patience } => Self::Watch { job, known, patience },
            Request::Cancel { job, reason } => Self::Cancel { job, reason },
            Request::Pause { job, is_paused } => Self::Pause { job, is_paused },
            Request::Schedule { job, action } => Self::Schedule { job, action },
            Request::Update { job, update } => Self::Update { job, update },
            Request::Explain(value) => Self::Explain(value),
            Request::List { filter, after, limit, partitions, accepts_encoded } => {
                Self::List { filter, after, limit, partitions, accepts_encoded }
            }
            Request::NodeImpact(value) => Self::NodeImpact(value),
            Request::Drain(value) => Self::Drain(value),
            Request::Queues { partitions } => Self::Queues { partitions },
            Request::EqualJobs { keys } => Self::EqualJobs { keys },
            Request::Copy(value) => Self::Copy(value),
            Request::Events { after, patience } => Self::Events { after, patience },
        }
    }
}

impl request::Request {
    #[expect(clippy::wildcard_enum_match_arm, reason = "later variants have no released form")]
    pub fn into_released(self) -> Option<Request> {
        Some(match older_nodes::as_submit(&self).unwrap_or(self) {
            Self::Submit { jobs, accept_without_ownership } => Request::Submit { jobs, accept_without_ownership },
            Self::Job(value) => Request::Job(value),
            Self::Watch { job, known, patience } => Request::Watch { job, known, patience },
            Self::Cancel { job, reason } => Request::Cancel { job, reason },
            Self::Pause { job, is_paused } => Request::Pause { job, is_paused },
            Self::Schedule { job, action } => Request::Schedule { job, action },
            Self::Update { job, update } => Request::Update { job, update },
            Self::Explain(value) => Request::Explain(value),
            Self::List { filter, after, limit, partitions, accepts_encoded } => {
                Request::List { filter, after, limit, partitions, accepts_encoded }
            }
            Self::NodeImpact(value) => Request::NodeImpact(value),
            Self::Drain(value) => Request::Drain(value),
            Self::Queues { partitions } => Request::Queues { partitions },
            Self::EqualJobs { keys } => Request::EqualJobs { keys },
            Self::Copy(value) => Request::Copy(value),
            Self::Events { after, patience } => Request::Events { after, patience },
            _ => return None,
        })
    }
}
