//! Translates the states of jobs, and their reasons, into the words of Slurm.

use flockwork_client::output::error::Failure;
use flockwork_model::attempt::Phase;
use flockwork_model::end_cause::EndCause;
use flockwork_model::job::{JobState, WaitingFor};
use flockwork_views::{JobView, Word};

/// The states of Slurm that no job has here. Options accept them.
const UNUSED_STATES: &str = "BOOT_FAIL BF CONFIGURING CF DEADLINE DL PREEMPTED PR REQUEUED RQ REQUEUE_FED RF \
    REQUEUE_HOLD RH RESIZING RS RESV_DEL_HOLD RD REVOKED RV SIGNALING SI SPECIAL_EXIT SE STAGE_OUT SO STOPPED ST SUSPENDED S";

/// A state of Slurm.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SlurmState {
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
    pub(crate) fn names(self) -> (&'static str, &'static str) {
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

    pub(crate) fn is_open(self) -> bool {
        matches!(self, Self::Pending | Self::Running | Self::Completing)
    }

    /// Reads `PD,running` or `all`.
    ///
    /// # Errors
    /// A name is no state of Slurm.
    pub(crate) fn read_list(text: &str) -> Result<Vec<Self>, Failure> {
        let mut states = Vec::new();
        for name in text.split(',').map(str::trim).filter(|name| !name.is_empty()) {
            let is_name = |known: &str| known.eq_ignore_ascii_case(name);
            let is_named = |state: &Self| is_name(state.names().0) || is_name(state.names().1) || is_name("all");
            let before = states.len();
            states.extend(Self::ALL.into_iter().filter(is_named));
            if states.len() == before && !UNUSED_STATES.split_whitespace().any(is_name) {
                let all = Self::ALL.map(|state| state.names().0).join(",");
                return Err(
                    Failure::usage(format!("`{name}` is no state of a job")).with_hint(format!("states: {all}"))
                );
            }
        }
        Ok(states)
    }

    /// Returns Slurm's word for the reason why a job is in this state.
    pub(crate) fn reason(self, job: &JobView) -> &'static str {
        match self {
            Self::Pending => match job.waiting_for.as_ref().and_then(Word::known) {
                Some(WaitingFor::Jobs | WaitingFor::Queue | WaitingFor::PausedQueue) => "Dependency",
                Some(WaitingFor::Time) => "BeginTime",
                Some(WaitingFor::Resume) => "JobHeldUser",
                Some(WaitingFor::FittingNode | WaitingFor::Majority) => "ReqNodeNotAvail",
                Some(WaitingFor::Resources) | None => "Resources",
            },
            Self::Failed => "NonZeroExitCode",
            Self::OutOfMemory => "OutOfMemory",
            Self::NodeFail => "NodeDown",
            Self::Timeout => "TimeLimit",
            Self::Running | Self::Completing | Self::Completed | Self::Cancelled => "None",
        }
    }

    pub(crate) fn of(job: &JobView) -> Self {
        let is_out_of_memory = job.end_cause() == Some(EndCause::OutOfMemory);
        match job.state {
            JobState::Pending => Self::Pending,
            JobState::Running if job.stopping == Some(true) => Self::Completing,
            JobState::Running => Self::Running,
            JobState::Succeeded => Self::Completed,
            JobState::Cancelled => Self::Cancelled,
            JobState::Failed if job.timed_out => Self::Timeout,
            JobState::Failed if is_out_of_memory => Self::OutOfMemory,
            JobState::Failed => match job.representative_attempt() {
                Some(attempt) if attempt.phase == Phase::Lost => Self::NodeFail,
                Some(_) | None => Self::Failed,
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn job(fields: Value) -> JobView {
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
            (json!({"state": "running", "stopping": true}), "COMPLETING", "CG"),
            (json!({"state": "running", "stopping": false, "reason": "stopping"}), "RUNNING", "R"),
            (json!({"state": "succeeded"}), "COMPLETED", "CD"),
            (json!({"exit_code": 1}), "FAILED", "F"),
            (json!({"attempts": [{"number": 1, "phase": "failed", "cause": "out_of_memory"}]}), "OUT_OF_MEMORY", "OOM"),
            (json!({"timed_out": true}), "TIMEOUT", "TO"),
            (json!({"attempts": lost}), "NODE_FAIL", "NF"),
            (json!({"state": "cancelled"}), "CANCELLED", "CA"),
        ] {
            assert_eq!(SlurmState::of(&job(fields)).names(), (long, short));
        }
        assert_eq!(SlurmState::read_list("pd,Running,SUSPENDED").unwrap(), [SlurmState::Pending, SlurmState::Running]);
        assert_eq!(SlurmState::read_list("all").unwrap().len(), 9);
        assert!(SlurmState::read_list("PD,RUNING").unwrap_err().message.contains("RUNING"));
    }
}
