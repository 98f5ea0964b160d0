//! `Avoidance` says why a waiting job leaves out a node, and until when. `dispatcher/avoiding.rs` decides it.
//!
//! While a healthy node has room and a job waits, that needs evidence about this very work: the job, or its array, submit or script.

use flockwork_model::id::NodeId;
use flockwork_model::time::Moment;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Avoidance {
    pub(super) cause: Cause,
    pub(super) until: Deadline,
}

/// The end of an avoidance. An event counts as later than any time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Deadline {
    At(Moment),
    /// The end of a job on the node.
    EndOfJob,
    /// A free slot on a node on which the job is expected to work.
    RoomElsewhere,
    /// The job would certainly fail there.
    Never,
}

/// The evidence against a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Cause {
    /// One attempt has failed there, or attempts have only timed out.
    FailedOnce,
    FailedTwice,
    /// Tasks of the array that the job retries have failed there, and none has succeeded.
    FailedBeforeRetry {
        is_proven: bool,
    },
    CannotStart {
        is_task: bool,
    },
    /// The program of a task could not start there, and this other node has tried no task yet.
    AwaitsTrialOn(NodeId),
    /// The node has rejected the container, and its Docker may be broken. Only another node can tell.
    RejectedContainer,
    /// The node has returned attempts before their start, for example because of a full disk.
    Returned,
    /// The node lacks the directory of the submit, or cannot build the environment.
    NoPrerequisite,
    LostTwice,
    /// The job has run out of memory although it was alone, and the node has no more.
    TooSmall,
    /// See [`FailingNodes`](super::failing_nodes::FailingNodes).
    OthersFail,
    /// See [`TaskTimes`](super::task_times::TaskTimes).
    Slow,
    /// See [`MemoryGates`](super::memory_gates::MemoryGates).
    FullGate,
    /// The kernel has killed the job twice, and the node has no more memory free than the job had then.
    KilledTwice,
    /// See [`MemoryWaits`](super::memory_waits::MemoryWaits).
    MemoryInUse {
        by_jobs: bool,
    },
    /// See [`SharedLosses`](flockwork_model::shared_losses::SharedLosses).
    LostTogether,
}

impl Cause {
    pub(super) fn until(self, moment: Moment) -> Avoidance {
        Avoidance { cause: self, until: Deadline::At(moment) }
    }

    pub(super) fn until_end_of_job(self) -> Avoidance {
        Avoidance { cause: self, until: Deadline::EndOfJob }
    }

    /// Continues the sentence "it avoids the node, because".
    pub(super) fn text(self, name: impl Fn(NodeId) -> String) -> String {
        let text = match self {
            Self::FailedOnce | Self::FailedTwice => "it has failed there",
            Self::FailedBeforeRetry { .. } => "its tasks have only failed there before the retry",
            Self::CannotStart { .. } | Self::RejectedContainer | Self::Returned | Self::NoPrerequisite => {
                "it could not start there"
            }
            Self::AwaitsTrialOn(node) => {
                return format!("{} has tried no task yet, and it could not start", name(node));
            }
            Self::LostTwice => "it was lost there twice",
            Self::TooSmall => "it has run out of memory alone, and would have no more there",
            Self::OthersFail => "such jobs fail there and work elsewhere",
            Self::Slow => "it would end sooner on a quicker node",
            Self::FullGate => "such jobs have run out of memory there",
            Self::KilledTwice => "it has run out of memory twice, and no more is free there",
            Self::MemoryInUse { by_jobs: true } => "jobs without --mem use the memory there",
            Self::MemoryInUse { by_jobs: false } => "other programs use the memory there",
            Self::LostTogether => "it was lost twice with a job that runs there, and one of them may crash its node",
        };
        text.to_owned()
    }
}
