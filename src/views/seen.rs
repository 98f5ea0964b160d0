//! `SeenJobs` is the header in which a client tells a node what it has seen, so that its reads are monotonic.
//!
//! The header names stages instead of versions. A version can be lost with its node, but another attempt reaches the stage again.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use flockwork_model::array::TaskCounts;
use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;

/// The name of the header, and the `field` in the error of a node that knows less than the client.
pub const SEEN_HEADER: &str = "Flockwork-Seen";

/// The most jobs in the header. It then stays below 8 KiB, the usual limit of proxies.
pub const MAX_SEEN_JOBS: usize = 240;

/// How far a job has come. A success outranks other ends, as it does when copies merge.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum JobStage {
    Stored,
    Ended,
    Succeeded,
}

impl JobStage {
    const ALL: [Self; 3] = [Self::Stored, Self::Ended, Self::Succeeded];

    pub fn of(state: JobState) -> Self {
        match state {
            JobState::Pending | JobState::Running => Self::Stored,
            JobState::Failed | JobState::Cancelled => Self::Ended,
            JobState::Succeeded => Self::Succeeded,
        }
    }

    fn as_str(self) -> &'static str {
        match self {
            Self::Stored => "stored",
            Self::Ended => "ended",
            Self::Succeeded => "succeeded",
        }
    }
}

/// Whether all steps of a flow must exist. A flow can end before it stores them, and those of a sealed flow may have expired.
pub fn has_stored_steps(is_final: bool, steps: Option<TaskCounts>) -> bool {
    !is_final && steps.is_some_and(|steps| steps.succeeded > 0 && steps.unfinished() == 0)
}

/// Its text is `stored=ID ID, succeeded=ID`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SeenJobs(pub BTreeMap<ObjectId, JobStage>);

impl fmt::Display for SeenJobs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut groups = Vec::new();
        for stage in JobStage::ALL {
            let ids = Vec::from_iter(self.0.iter().filter(|(_, seen)| **seen == stage).map(|(id, _)| id.to_string()));
            if !ids.is_empty() {
                groups.push(format!("{}={}", stage.as_str(), ids.join(" ")));
            }
        }
        f.write_str(&groups.join(", "))
    }
}

impl FromStr for SeenJobs {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut jobs = BTreeMap::new();
        for group in text.split(',').map(str::trim).filter(|group| !group.is_empty()) {
            let invalid = || format!("`{group}` is invalid: write `stored=`, `ended=` or `succeeded=`, and whole IDs");
            let (word, ids) = group.split_once('=').ok_or_else(invalid)?;
            let stage = JobStage::ALL.into_iter().find(|stage| stage.as_str() == word).ok_or_else(invalid)?;
            for id in ids.split(' ') {
                let known = jobs.entry(id.parse::<ObjectId>().map_err(|_| invalid())?).or_insert(stage);
                *known = stage.max(*known);
            }
        }
        if jobs.len() > MAX_SEEN_JOBS {
            return Err(format!("must have at most {MAX_SEEN_JOBS} IDs"));
        }
        Ok(Self(jobs))
    }
}
