//! `JobSelection` applies `since` and `user` to a list of jobs.

use flockwork_model::job::JobState;
use flockwork_model::time::Timestamp;

use crate::ShortJobView;

/// A condition that is `None` accepts all jobs.
#[derive(Debug, Clone, Default)]
pub struct JobSelection {
    /// The job had not ended before this time.
    pub since: Option<Timestamp>,
    /// The user, as `flockwork usage` or `flockwork ps` names them.
    pub user: Option<String>,
}

impl JobSelection {
    /// The name of the user's token. It is empty for the jobs without a token.
    pub fn token_name(&self) -> Option<&str> {
        self.user.as_deref().map(|user| if matches!(user, "(no token)" | "-") { "" } else { user })
    }

    /// Whether a job with these properties is listed. `changed_at` is its end, or its submit if no end is known.
    pub fn accepts(&self, state: JobState, changed_at: Timestamp, submitted_by: Option<&str>) -> bool {
        self.since.is_none_or(|since| !state.is_terminal() || changed_at >= since)
            && self.token_name().is_none_or(|name| name == submitted_by.unwrap_or_default())
    }

    /// Whether the job of this row is listed.
    pub fn accepts_row(&self, job: &ShortJobView) -> bool {
        self.accepts(job.state, job.ended_at.unwrap_or(job.submitted_at), job.submitted_by.as_deref())
    }
}
