//! Says which files of a job `flockwork fetch` copies, and by which routes.

use std::time::Duration;

use clap::Args;
use flockwork_client::http::Client;
use flockwork_client::http::call::{Call, Download};
use flockwork_client::http::endpoints::FileVersion;
use flockwork_client::output::error::{Failure, Kind};
use flockwork_model::blob::MAX_CHECKPOINT_BYTES;
use flockwork_model::end_cause::EndCause;
use flockwork_model::file::FileRef;
use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_views::{FilesView, JobView};

/// How long a node may take to store the files of a running job.
const LIVE_FILES_TIMEOUT: Duration = Duration::from_secs(3_600);

/// How long a node may take to list a million files.
pub(super) const LIST_TIMEOUT: Duration = Duration::from_secs(60);

/// Without any of these options, `fetch` copies the files that the job has left.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Args)]
#[group(multiple = false)]
pub(super) struct Version {
    /// Copy the files of --out as they are now on the node: while the job runs, or if they could not be stored
    #[arg(long)]
    pub(super) running: bool,
    /// Copy the newest checkpoint, as the file or directory `checkpoint`
    #[arg(long)]
    pub(super) checkpoint: bool,
    /// Copy the files that the job was sent, into an empty directory. The id of a first run gives those before a retry
    #[arg(long, conflicts_with_all = ["follow", "flow", "newest"])]
    pub(super) inputs: bool,
    /// Copy only the files of this attempt
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    attempt: Option<u32>,
}

impl Version {
    /// The files with which `job` has ended. Without the number, a node that lags could give those of an earlier attempt.
    pub(super) fn at_end_of(job: &JobView) -> Self {
        // With a checkpoint, the files of several attempts count.
        let has_one_of_several = job.attempts.len() > 1 && job.checkpoint.is_none() && job.state == JobState::Succeeded;
        if !has_one_of_several {
            return Self::default();
        }
        Self { attempt: job.representative_attempt().map(|attempt| attempt.number), ..Self::default() }
    }

    /// Whether a task has such files.
    pub(super) fn concerns(self, task: &JobView) -> bool {
        (!self.checkpoint || task.can_resume()) && self.attempt <= task.attempts.iter().map(|it| it.number).max()
    }

    /// The version for one task of an array. With `--running`, the other tasks give the files that they have left.
    pub(super) fn of_task(self, task: &JobView) -> Self {
        let has_started = task.representative_attempt().is_some_and(|attempt| attempt.started_at.is_some());
        Self { running: self.running && task.state == JobState::Running && has_started, ..self }
    }

    pub(super) fn list(self, client: &Client, job: ObjectId) -> Call<'_, FilesView> {
        match (self.running, self.checkpoint) {
            (true, _) => client.files(job, FileVersion::Running).within(LIVE_FILES_TIMEOUT),
            (_, true) => client.files(job, FileVersion::Checkpoint).within(LIST_TIMEOUT),
            _ if self.inputs => client.files(job, FileVersion::Inputs).within(LIST_TIMEOUT),
            _ => client.files(job, FileVersion::Stored { attempt: self.attempt }).within(LIST_TIMEOUT),
        }
    }

    /// Files that can change are read by their ids. A small checkpoint is no stored file.
    pub(super) fn content<'a>(self, client: &'a Client, job: ObjectId, path: &str, file: FileRef) -> Download<'a> {
        if self.checkpoint && path == "checkpoint" && file.size <= MAX_CHECKPOINT_BYTES {
            client.checkpoint(job)
        } else if self.running || self.checkpoint || self.inputs {
            client.stored_file(file.id)
        } else {
            client.file(job, path, self.attempt)
        }
    }

    /// The pack that has the file at `path`.
    pub(super) fn pack<'a>(self, client: &'a Client, job: ObjectId, path: &str, pack: FileRef) -> Download<'a> {
        if self.running || self.checkpoint || self.inputs {
            self.content(client, job, path, pack)
        } else {
            client.pack(job, path, self.attempt)
        }
    }

    /// Says why there is nothing to copy.
    pub(super) fn nothing_in(self, job: &JobView) -> Failure {
        let (id, short) = (job.shown_id(), job.short_id());
        let (what, hint) = if self.inputs {
            let hint = format!(
                "only --sync, --project, --in and --data send files; `flockwork job {short}` shows its directory"
            );
            ("was sent no such files", hint)
        } else if self.checkpoint {
            ("has no such files in a checkpoint", "a job saves one with `flockwork pod checkpoint FILE`".to_owned())
        } else if self.running {
            ("has written no such files yet", format!("`flockwork exec {short} -- ls` lists its directory"))
        } else if !job.spec.keeps_files() {
            let hint = "a job keeps the files that match its option --out: `flockwork run --out 'plots/*' -- CMD`";
            ("has left no such files", hint.to_owned())
        } else if job.state == JobState::Running && self.attempt.is_none() {
            (
                "still runs",
                format!(
                    "`flockwork fetch {short} --running` copies its files as they are now, and --follow waits for its end"
                ),
            )
        } else if job.end_cause() == Some(EndCause::NodeLost) {
            (
                "has no such files stored",
                "its node was lost, and stores the files that it has when it returns".to_owned(),
            )
        } else if job.state == JobState::Pending {
            ("has no such files yet", format!("`flockwork wait {short}` waits for its end"))
        } else {
            ("has left no such files", format!("`flockwork job {short}` shows its attempts, and why they ended"))
        };
        Failure::new(Kind::NotFound, format!("job {id} {what}")).with_hint(hint)
    }
}
