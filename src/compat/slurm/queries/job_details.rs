//! Reads the script, the output files and the dependencies of a job, which lists of jobs leave out.

use std::path::Path;

use flockwork_client::http::Client;
use flockwork_client::output::error::Failure;
use flockwork_model::dependency::{Condition, Dependency};
use flockwork_model::job::WaitingFor;
use flockwork_views::JobView;
use futures_util::{StreamExt, TryStreamExt, stream};

use super::job_rows::{JobRow, MAX_CONCURRENT, find};
use super::table::or_null;
use crate::slurm::batch_job::BatchJob;
use crate::slurm::file_names::FileNameValues;

/// Values of a job that need further requests. A text is empty if the job has no such value, or if the node hides it.
#[derive(Debug, Clone, Default)]
pub(crate) struct JobDetails {
    /// The path of the script, or the command of `srun`.
    pub(crate) command: String,
    /// The names of the output files, with placeholders.
    output: String,
    error: String,
    /// How many processes `srun` starts, if the submitter gave a number.
    processes: Option<u32>,
    /// The jobs for which this job still waits, such as `afterok:17(unfulfilled)`.
    pub(crate) dependency: String,
}

impl JobDetails {
    pub(crate) async fn read(client: &Client, job: &JobView) -> Result<Self, Failure> {
        let is_shortened = job.spec.stdin.is_none() && job.spec.env.contains_key("SLURM_JOB_USER");
        let whole = if is_shortened { find(client, &job.id.to_string()).await? } else { None };
        let stdin = whole.as_ref().unwrap_or(job).spec.stdin.as_ref();
        let batch: BatchJob = stdin.and_then(|stdin| serde_json::from_slice(&stdin.0).ok()).unwrap_or_default();
        let output = batch.output.clone().unwrap_or_default();
        Ok(Self {
            command: batch.command.clone().unwrap_or_else(|| batch.arguments.join(" ")),
            error: batch.error.clone().unwrap_or_else(|| output.clone()),
            output,
            processes: batch.environment.get("SLURM_NTASKS").and_then(|tasks| tasks.parse().ok()),
            dependency: open_dependencies(client, job).await?.join(","),
        })
    }

    pub(crate) fn processes(&self) -> u32 {
        self.processes.unwrap_or(1)
    }
}

/// Returns the dependencies of a job on jobs that have not ended.
async fn open_dependencies(client: &Client, job: &JobView) -> Result<Vec<String>, Failure> {
    if job.waiting_for != Some(WaitingFor::Jobs.into()) {
        return Ok(Vec::new());
    }
    let describe = async |dependency: &Dependency| {
        let kind = match dependency.condition {
            Condition::Succeeded => "afterok",
            Condition::Failed => "afternotok",
            Condition::Ended => "afterany",
        };
        let other = find(client, &dependency.job.to_string()).await?;
        let other = other.as_ref().and_then(JobRow::new).filter(|other| other.state.is_open());
        Ok::<_, Failure>(other.map(|other| format!("{kind}:{}(unfulfilled)", other.id())))
    };
    let texts: Vec<_> = stream::iter(&job.spec.after).map(describe).buffered(MAX_CONCURRENT).try_collect().await?;
    Ok(texts.into_iter().flatten().collect())
}

/// Returns the path of the file with the standard output of a job.
pub(super) fn stdout_path(row: &JobRow) -> String {
    output_path(row, &row.details.output)
}

/// Returns the path of the file with the standard error of a job.
pub(super) fn stderr_path(row: &JobRow) -> String {
    output_path(row, &row.details.error)
}

fn output_path(row: &JobRow, pattern: &str) -> String {
    if pattern.is_empty() {
        return or_null(pattern);
    }
    let values = FileNameValues {
        job: row.plain_id(),
        array: row.number.to_string(),
        // Slurm uses this number if there is no single task.
        task: row.task().unwrap_or(u32::MAX - 1).to_string(),
        job_name: row.name.clone(),
        node: if row.nodes.is_empty() { "%N".to_owned() } else { row.batch_host().to_owned() },
        user: row.user.clone(),
        ..FileNameValues::default()
    };
    Path::new(&row.dir).join(values.fill(pattern)).display().to_string()
}
