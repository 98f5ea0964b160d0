//! The endpoints for stored bytes: input files, what jobs have written, and backups.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::Path;
use std::time::Duration;

use flockwork_model::file::FileRef;
use flockwork_model::id::ObjectId;
use flockwork_model::patch::Signatures;
use flockwork_model::stored::{DirectoryBody, PACKS_HEADER};
use flockwork_model::wire::Stream;
use flockwork_views::{
    BulkView, CHECK_CWD_HEADER, FileListsView, FilesView, LEASE_HEADER, LogsView, MissingView, RemovalView,
    ResultsView, RetriedView, RowsView, SpaceView, WITH_JOB_HEADER, Word,
};
use indicatif::ProgressBar;
use serde_json::json;

use crate::http::RetrySafety::Freely;
use crate::http::call::{Call, Download};
use crate::http::request::encoded;
use crate::http::{Client, Request};

/// Which files of a job are meant.
#[derive(Debug, Clone, Copy)]
pub enum FileVersion {
    /// Those that the job has left, or had left at the end of this attempt.
    Stored {
        attempt: Option<u32>,
    },
    /// Those in the directory of the running attempt.
    Running,
    Checkpoint,
    /// Those that the job was sent.
    Inputs,
}

/// Which part of a job's output is meant. By default, that is all output of the newest attempt so far.
#[derive(Debug, Clone, Copy, Default)]
pub struct LogQuery<'a> {
    pub follow: bool,
    pub stream: Option<Stream>,
    /// A number, or `all`.
    pub attempt: Option<&'a str>,
    pub last_bytes: Option<usize>,
    /// Whether the last line should say if no node has the job's directory.
    pub checks_cwd: bool,
}

impl Client {
    /// Returns the same client, whose uploads ask for this lease.
    pub fn with_lease(self, lease: Option<Duration>) -> Self {
        Self { lease, ..self }
    }

    pub fn lease(&self) -> Option<Duration> {
        self.lease
    }

    fn upload_request(&self, path: &str) -> Request {
        let request = Request::post(path, Freely).uploading();
        match self.lease {
            Some(lease) => request.header(LEASE_HEADER, lease.as_secs()),
            None => request,
        }
    }

    pub fn renew_lease(&self, file: ObjectId) -> Call<'_, FileRef> {
        self.call(self.upload_request(&format!("/v1/files/{file}/lease"))).patient()
    }

    pub fn release_file(&self, file: ObjectId) -> Call<'_, ()> {
        self.call(Request::delete(format!("/v1/files/{file}/lease"), Freely))
    }

    pub fn store_bytes(&self, bytes: Vec<u8>) -> Call<'_, FileRef> {
        self.call(self.upload_request("/v1/files").bytes(bytes).moving_file()).patient()
    }

    /// Stores the piece that `patch` makes from the stored file `base`.
    pub fn store_patch(&self, base: ObjectId, patch: Vec<u8>) -> Call<'_, FileRef> {
        self.call(self.upload_request("/v1/files").query("base", base).bytes(patch).moving_file()).patient()
    }

    pub fn signatures(&self, pieces: &[ObjectId]) -> Call<'_, Signatures> {
        self.call(Request::post("/v1/pieces/signatures", Freely).uploading().json(&json!({"pieces": pieces})))
    }

    /// A stored file as patches for a local one.
    pub fn patches(&self, file: ObjectId, base: &Signatures) -> Download<'_> {
        let request = Request::post(format!("/v1/files/{file}/patches"), Freely).json(&json!(base));
        self.download(request.header("Accept-Encoding", flockwork_io::compression::ZSTD))
    }

    /// `bar` counts the bytes that were sent.
    pub fn store_file(&self, path: &Path, bar: ProgressBar) -> Call<'_, FileRef> {
        self.call(self.upload_request("/v1/files").file(path, bar))
    }

    pub fn store_directory(&self, directory: &DirectoryBody) -> Call<'_, FileRef> {
        self.call(self.upload_request("/v1/directories").json_without_jobs(directory)).patient()
    }

    pub fn missing_pieces(&self, pieces: &[ObjectId]) -> Call<'_, MissingView> {
        self.call(self.upload_request("/v1/pieces/missing").json(&json!({"pieces": pieces})))
    }

    pub fn join_pieces(&self, pieces: &[ObjectId]) -> Call<'_, FileRef> {
        self.call(self.upload_request("/v1/pieces/join").json(&json!({"pieces": pieces}))).patient()
    }

    pub fn stored_file(&self, file: ObjectId) -> Download<'_> {
        self.download(Request::get(format!("/v1/files/{file}")))
    }

    pub fn files(&self, job: ObjectId, version: FileVersion) -> Call<'_, FilesView> {
        let request = Request::get(format!("/v1/jobs/{job}/files")).header(PACKS_HEADER, 1).with_long_answer();
        self.call(match version {
            FileVersion::Stored { attempt } => request.optional("attempt", attempt),
            FileVersion::Running => request.flag("running", true),
            FileVersion::Checkpoint => request.flag("checkpoint", true),
            FileVersion::Inputs => request.flag("inputs", true),
        })
    }

    pub fn file(&self, job: ObjectId, path: &str, attempt: Option<u32>) -> Download<'_> {
        self.download(file_request(job, path).optional("attempt", attempt))
    }

    /// The whole pack that contains this file.
    pub fn pack(&self, job: ObjectId, path: &str, attempt: Option<u32>) -> Download<'_> {
        self.download(file_request(job, path).optional("attempt", attempt).flag("pack", true))
    }

    /// A file that only the node of the job has.
    pub fn unstored_file(&self, job: ObjectId, path: &str) -> Download<'_> {
        self.download(file_request(job, path).flag("unstored", true))
    }

    pub fn checkpoint(&self, job: ObjectId) -> Download<'_> {
        self.download(Request::get(format!("/v1/jobs/{job}/checkpoint")))
    }

    pub fn result(&self, job: ObjectId) -> Download<'_> {
        self.download(Request::get(Self::result_path(job)))
    }

    /// For messages to users, because no command prints a large result.
    pub fn result_path(job: impl Display) -> String {
        format!("/v1/jobs/{job}/result")
    }

    /// The keys are the ids of those jobs that have or are retries.
    pub fn retries(&self, jobs: &[ObjectId]) -> Call<'_, BTreeMap<String, RetriedView>> {
        self.call(request_for_many("/v1/retries", jobs))
    }

    pub fn rows(&self, array: ObjectId) -> Call<'_, RowsView> {
        self.call(Request::get(format!("/v1/jobs/{array}/rows")).with_long_answer())
    }

    pub fn results(&self, jobs: &[ObjectId]) -> Call<'_, ResultsView> {
        self.call(request_for_many("/v1/results", jobs))
    }

    pub fn short_logs(&self, jobs: &[ObjectId], stream: Option<Stream>, attempt: Option<&str>) -> Call<'_, LogsView> {
        self.call(
            request_for_many("/v1/logs", jobs).optional("stream", stream.map(Word::Known)).optional("attempt", attempt),
        )
    }

    /// The last line of each output has its job, if that has succeeded.
    pub fn short_logs_with_jobs(&self, jobs: &[ObjectId]) -> Call<'_, LogsView> {
        self.call(request_for_many("/v1/logs", jobs).header(WITH_JOB_HEADER, 1))
    }

    pub fn file_lists(&self, jobs: &[ObjectId], with_contents: bool) -> Call<'_, FileListsView> {
        self.call(request_for_many("/v1/file-lists", jobs).flag("contents", with_contents))
    }

    /// Each line is a [`LogLine`](flockwork_views::LogLine).
    pub fn log_lines(&self, job: ObjectId, query: LogQuery<'_>) -> Download<'_> {
        let mut request = log_request(job, query).accept("application/x-ndjson");
        if query.checks_cwd {
            request = request.header(CHECK_CWD_HEADER, true);
        }
        self.download(if query.follow { request.header(WITH_JOB_HEADER, 1) } else { request })
    }

    pub fn log_text(&self, job: ObjectId, query: LogQuery<'_>) -> Download<'_> {
        self.download(log_request(job, query).accept("text/plain"))
    }

    pub fn remove_files(&self, job: &str) -> Call<'_, RemovalView> {
        self.call(Request::delete(format!("/v1/jobs/{job}/files"), Freely))
    }

    pub(crate) fn collect(&self, job: ObjectId) -> Call<'_, serde_json::Value> {
        self.call(Request::post(format!("/v1/jobs/{job}/collect"), Freely))
    }

    pub fn disks(&self) -> Call<'_, SpaceView> {
        self.call(Request::get("/v1/disks"))
    }

    pub fn export(&self) -> Download<'_> {
        self.download(Request::get("/v1/export").accept("application/octet-stream"))
    }

    pub fn import(&self, entries: Vec<u8>) -> Call<'_, BulkView> {
        self.call(Request::post("/v1/import", Freely).bytes(entries))
    }
}

fn request_for_many(path: &str, jobs: &[ObjectId]) -> Request {
    let ids: Vec<String> = jobs.iter().map(ToString::to_string).collect();
    Request::get(path).query("jobs", ids.join(",")).with_long_answer()
}

fn file_request(job: ObjectId, path: &str) -> Request {
    Request::get(format!("/v1/jobs/{job}/files/{}", encoded(path)))
}

fn log_request(job: ObjectId, LogQuery { follow, stream, attempt, last_bytes, .. }: LogQuery<'_>) -> Request {
    Request::get(format!("/v1/jobs/{job}/logs"))
        .flag("follow", follow)
        .optional("stream", stream.map(Word::Known))
        .optional("attempt", attempt)
        .optional("last_bytes", last_bytes)
}
