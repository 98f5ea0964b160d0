//! Says which files of a job `flockwork fetch` copies, and by which routes.

use std::time::Duration;

use clap::Args;

use super::encoded;
use crate::client::Request;
use crate::client::answers::Job;
use crate::output::error::{Failure, Kind};
use flockwork_model::blob::MAX_CHECKPOINT_BYTES;
use flockwork_model::file::FileRef;
use flockwork_model::job::JobState;

/// How long a node may take to store the files of a running job.
const LIVE_FILES_TIMEOUT: Duration = Duration::from_secs(3_600);

/// How long a node may take to list a million files.
const LIST_TIMEOUT: Duration = Duration::from_secs(60);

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
    /// Copy only the files of this attempt
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    attempt: Option<u32>,
}

impl Version {
    /// Whether a task has such files.
    pub(super) fn concerns(self, task: &Job) -> bool {
        (!self.checkpoint || task.can_resume()) && self.attempt <= task.attempts.iter().map(|it| it.number).max()
    }

    /// The version for one task of an array. With `--running`, the other tasks give the files that they have left.
    pub(super) fn of_task(self, task: &Job) -> Self {
        let has_started = task.representative_attempt().is_some_and(|attempt| attempt.started_at.is_some());
        Self { running: self.running && task.state == JobState::Running && has_started, ..self }
    }

    pub(super) fn list(self, job: &str) -> Request {
        let request = self.with_attempt(Request::get(format!("/v1/jobs/{job}/files")));
        match (self.running, self.checkpoint) {
            (true, _) => request.query("running", true).answer_within(LIVE_FILES_TIMEOUT),
            (_, true) => request.query("checkpoint", true).answer_within(LIST_TIMEOUT),
            _ => request.answer_within(LIST_TIMEOUT),
        }
    }

    /// Files that can change are read by their ids. A small checkpoint is no stored file.
    pub(super) fn content(self, job: &str, path: &str, file: FileRef) -> Request {
        if self.checkpoint && !path.contains('/') && file.size <= MAX_CHECKPOINT_BYTES {
            Request::get(format!("/v1/jobs/{job}/checkpoint"))
        } else if self.running || self.checkpoint {
            Request::get(format!("/v1/files/{}", file.id))
        } else {
            self.with_attempt(Request::get(format!("/v1/jobs/{job}/files/{}", encoded(path))))
        }
    }

    /// The pack that has the file at `path`.
    pub(super) fn pack(self, job: &str, path: &str, pack: FileRef) -> Request {
        let request = self.content(job, path, pack);
        if self.running || self.checkpoint { request } else { request.query("pack", true) }
    }

    fn with_attempt(self, request: Request) -> Request {
        self.attempt.into_iter().fold(request, |request, number| request.query("attempt", number))
    }

    /// Says why there is nothing to copy.
    pub(super) fn nothing_in(self, job: &Job) -> Failure {
        let (id, short) = (job.shown_id(), job.short_id());
        let (what, hint) = if self.checkpoint {
            ("has no such files in a checkpoint", "a job saves one with `flockwork pod checkpoint FILE`".to_owned())
        } else if self.running {
            ("has written no such files yet", format!("`flockwork exec {short} -- ls` lists its directory"))
        } else if job.spec["files_out"][0].is_null() {
            let hint = "a job keeps the files that match its option --out: `flockwork run --out 'plots/*' -- CMD`";
            ("has left no such files", hint.to_owned())
        } else if job.state == JobState::Running && self.attempt.is_none() {
            ("still runs", format!("`flockwork fetch {short} --running` copies its files as they are now"))
        } else if job.representative_attempt().is_some_and(|attempt| attempt.cause.as_deref() == Some("node_lost")) {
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

pub(super) fn unstored_content(job: &str, path: &str) -> Request {
    Request::get(format!("/v1/jobs/{job}/files/{}", encoded(path))).query("unstored", true)
}
