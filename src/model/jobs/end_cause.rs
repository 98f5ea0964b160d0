//! `EndCause` says why an attempt has ended, for code that must tell the causes apart.
//!
//! An executor stores the cause only if the exit of the attempt does not imply it. So the records of most jobs stay small.

use serde::{Deserialize, Serialize};

use crate::attempt::{Attempt, Exit, Phase};
use crate::old_reasons;
use crate::word::Word;

/// Why an attempt has ended. Later versions may add causes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum EndCause {
    Exit,
    Signal,
    Cancel,
    Timeout,
    TotalTimeout,
    HeartbeatTimeout,
    OutOfMemory,
    Preemption,
    Requeue,
    Drain,
    NodeStop,
    /// The command of `--only-when` has failed.
    NodeClosed,
    NodeLost,
    /// Another rank of the round has ended.
    OtherRank,
    /// Another attempt counts, or may run on the other side of a network partition.
    Superseded,
    NotStarted,
}

impl EndCause {
    /// The reason of such an attempt, for people.
    pub const fn reason(self) -> &'static str {
        match self {
            Self::Exit => "its program has exited",
            Self::Signal => "a signal ended its program",
            Self::Cancel | Self::TotalTimeout => "the job was stopped",
            Self::Timeout => "ran longer than its `timeout`",
            Self::HeartbeatTimeout => "no heartbeat",
            Self::OutOfMemory => "out of memory",
            Self::Preemption => "it was preempted by a job that is not preemptible",
            Self::Requeue => "the job asked to begin again",
            Self::Drain => "the node was drained with --now",
            Self::NodeStop => "the node was shut down",
            Self::NodeClosed => "the command of --only-when failed on its node",
            Self::NodeLost => "the node was restarted",
            Self::OtherRank => "stopped with the other ranks",
            Self::Superseded => "another attempt superseded it",
            Self::NotStarted => "it could not start",
        }
    }
}

impl Attempt {
    /// Why the attempt has ended. `None` while it is live, or if an older node has not recorded that.
    pub fn end_cause(&self) -> Option<EndCause> {
        let stored = self.cause.as_ref().and_then(Word::known);
        let of_other_rank = self.rank_cause.as_ref().and_then(Word::known);
        let of_other_rank_or_old = || of_other_rank.or_else(|| old_reasons::end_cause(&self.outcome.reason));
        match (self.phase(), self.outcome.exit) {
            (Phase::Claimed | Phase::Running, _) => None,
            (Phase::Succeeded, _) => Some(EndCause::Exit),
            (Phase::Lost, _) => Some(EndCause::NodeLost),
            _ if self.started_at.is_none() => Some(EndCause::NotStarted),
            (Phase::Returned | Phase::Stopped, _) => stored.or_else(of_other_rank_or_old),
            (Phase::Failed, Some(Exit::TimedOut)) => Some(EndCause::Timeout),
            (Phase::Failed, None) => Some(EndCause::HeartbeatTimeout),
            (Phase::Failed, Some(exit)) => {
                let is_out_of_memory = |cause: &EndCause| *cause == EndCause::OutOfMemory;
                let own = stored.filter(is_out_of_memory);
                let usual = if matches!(exit, Exit::Signal(_)) { EndCause::Signal } else { EndCause::Exit };
                own.or_else(of_other_rank_or_old).filter(is_out_of_memory).or(Some(usual))
            }
        }
    }
}
