//! The `PodEvent` of version 0.3.0.

use crate::id::AttemptKey;
use crate::pod::{self, PodArtifacts, PodEnd, PodReport};
use crate::time::Timestamp;

/// An event that an executor reports about a pod. It reports the end of each started pod exactly once.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PodEvent {
    /// The pod's process runs.
    Started {
        key: AttemptKey,
        /// When the process started.
        at: Timestamp,
    },
    /// The pod is part of a sequence and does not start, because the pods before it took too long. No end is reported.
    Postponed { key: AttemptKey },
    /// The pod used the pod API.
    Reported { key: AttemptKey, report: PodReport },
    /// The pod has ended, and no process of it is left.
    Ended {
        key: AttemptKey,
        /// When the pod ended. After a restart of the node this may be long ago.
        at: Timestamp,
        end: PodEnd,
        /// The pod's result, log tails and usage.
        left: Box<PodArtifacts>,
    },
}

impl From<PodEvent> for pod::PodEvent {
    fn from(event: PodEvent) -> Self {
        match event {
            PodEvent::Started { key, at } => Self::Started { key, at },
            PodEvent::Postponed { key } => Self::Postponed { key },
            PodEvent::Reported { key, report } => Self::Reported { key, report },
            PodEvent::Ended { key, at, end, left } => Self::Ended { key, at, end, left },
        }
    }
}

impl pod::PodEvent {
    #[expect(clippy::wildcard_enum_match_arm, reason = "later variants have no released form")]
    pub fn into_released(self) -> Option<PodEvent> {
        Some(match self {
            Self::Started { key, at } => PodEvent::Started { key, at },
            Self::Postponed { key } => PodEvent::Postponed { key },
            Self::Reported { key, report } => PodEvent::Reported { key, report },
            Self::Ended { key, at, end, left } => PodEvent::Ended { key, at, end, left },
            _ => return None,
        })
    }
}
