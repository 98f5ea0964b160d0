//! Reads for `flockwork job` where a job came from, and what its retries have made of it.

use flockwork_client::http::Client;
use flockwork_client::output::bars::with_spinner;
use flockwork_client::output::render::printable;
use flockwork_model::array::TaskCounts;
use flockwork_model::job::JobState;
use flockwork_model::spec::SubmittedFrom;
use flockwork_views::JobView;

/// The facts about a job that need further requests. They only inform, so a failed request leaves them out.
pub(super) struct History {
    pub(super) from: Option<SubmittedFrom>,
    pub(super) whole: Option<WholeArray>,
}

/// The tasks of a first array, after all retries.
pub(super) struct WholeArray {
    pub(super) state: JobState,
    pub(super) text: String,
}

/// A task has the origin of its array.
pub(super) async fn submitted_from(client: &Client, job: &JobView) -> Option<SubmittedFrom> {
    match (job.spec.submitted_from.as_deref(), job.array) {
        (None, Some(array)) => client.job(array).await.ok()?.spec.submitted_from.as_deref().cloned(),
        (own, _) => own.cloned(),
    }
}

pub(super) fn commit_text(from: &SubmittedFrom) -> Option<String> {
    let changes = match from.has_changes {
        Some(true) => "with uncommitted changes",
        _ if from.has_untracked_files => "with untracked files",
        Some(false) => "clean",
        None => "not checked for changes",
    };
    Some(format!("{:.12}, {changes}", printable(from.commit.as_deref()?)))
}

pub(super) async fn with_retries(client: &Client, job: &JobView) -> Option<WholeArray> {
    let array = job.spec.array.as_ref().filter(|_| job.is_array())?;
    let mut tasks = TaskCounts::default();
    for row in with_spinner("reading the retries", client.rows(job.id)).await.ok()?.rows {
        *tasks.of(row.state) += 1;
    }
    let what = if array.tasks_per_job() > 1 { "jobs" } else { "tasks" };
    Some(WholeArray { state: tasks.state(), text: tasks.text(what) })
}

/// Returns the word for a job that has not succeeded, if a retry has made up for that or still runs.
pub(super) fn word_after_retry(own: JobState, with_retries: JobState) -> Option<&'static str> {
    match with_retries {
        _ if !matches!(own, JobState::Failed | JobState::Cancelled) => None,
        JobState::Succeeded => Some("repaired"),
        JobState::Pending | JobState::Running => Some("retried"),
        JobState::Failed | JobState::Cancelled => None,
    }
}
