//! The logs, files and results of jobs.

use std::collections::BTreeMap;

use flockwork_model::array::TaskCounts;
use flockwork_model::file::{Attributes, FileRef};
use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::job::JobState;
use flockwork_model::stored::PackPlace;
use flockwork_model::time::Timestamp;
use flockwork_model::wire::Stream;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{ErrorView, JobView, Word};

/// The request header that asks for the job in the last line of its output.
pub const WITH_JOB_HEADER: &str = "Flockwork-With-Job";

/// The most jobs whose results, outputs or lists of files one request reads.
pub const MAX_JOBS_PER_READ: usize = 200;

/// The short outputs of ended jobs.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct LogsView {
    /// The lines of each job, in the order of the request, or null. After 2 MiB or two seconds, the further jobs are left out.
    pub logs: Vec<Option<Vec<LogLine>>>,
}

/// A line of the output in the format `application/x-ndjson`. The last line has `end` or `error`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(untagged)]
pub enum LogLine {
    /// A part of an output that is valid UTF-8.
    Text {
        /// The output: `stdout` or `stderr`.
        stream: Stream,
        /// Number of the attempt.
        attempt: u32,
        /// ID of the node of the attempt. It tells apart two attempts that got the same number in a network partition.
        #[schema(value_type = Option<String>)]
        node: Option<NodeId>,
        /// Offset of the first byte in this output.
        offset: u64,
        /// When the job wrote this part, to 10 ms. Absent if it is not known.
        #[serde(skip_serializing_if = "Option::is_none")]
        #[schema(value_type = Option<String>, format = DateTime)]
        at: Option<Timestamp>,
        /// The text.
        text: String,
    },
    /// A part of an output that is not valid UTF-8.
    Bytes {
        /// The output: `stdout` or `stderr`.
        stream: Stream,
        /// Number of the attempt.
        attempt: u32,
        /// ID of the node of the attempt. It tells apart two attempts that got the same number in a network partition.
        #[schema(value_type = Option<String>)]
        node: Option<NodeId>,
        /// Offset of the first byte in this output.
        offset: u64,
        /// When the job wrote this part, to 10 ms. Absent if it is not known.
        #[serde(skip_serializing_if = "Option::is_none")]
        #[schema(value_type = Option<String>, format = DateTime)]
        at: Option<Timestamp>,
        /// The bytes in Base64.
        base64: String,
    },
    Missing(#[schema(inline)] MissingOutput),
    /// The last line if all output was read.
    End {
        /// Always true.
        end: bool,
        /// State of the job.
        #[schema(value_type = JobState)]
        state: Word<JobState>,
        /// The job, if it has succeeded and the request has the header `Flockwork-With-Job`.
        #[serde(skip_serializing_if = "Option::is_none")]
        #[schema(value_type = Option<JobView>)]
        job: Option<serde_json::Value>,
        /// True if `job` ran without its directory, no live node has it, and the request has the header `Flockwork-Check-Cwd`.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        cwd_on_no_node: bool,
    },
    /// The last line after an error. Some output was not read: try again, or ask another node.
    Error {
        /// The error.
        error: ErrorView,
    },
}

/// A part of an output that is missing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MissingOutput {
    /// The output: `stdout` or `stderr`.
    pub stream: Stream,
    /// Number of the attempt.
    pub attempt: u32,
    /// ID of the node of the attempt. It tells apart two attempts that got the same number in a network partition.
    #[schema(value_type = Option<String>)]
    pub node: Option<NodeId>,
    /// Name of the node that ran the attempt.
    pub node_name: String,
    /// Why this part is missing.
    pub missing: String,
    /// Offset of the first missing byte.
    pub offset: u64,
    /// Number of missing bytes. Absent if the number is unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes: Option<u64>,
    /// True if later bytes of this output are available. They come next.
    pub tail: bool,
    /// Time at which the later bytes were stored, if the attempt may have written more since then.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, format = DateTime)]
    pub as_of: Option<Timestamp>,
    /// True if the missing part may still be on a node that cannot be reached now.
    pub unreachable: bool,
}

/// The files of a job.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct FilesView {
    /// The files, in the order of their paths.
    pub files: Vec<FileView>,
    /// For each file, a number that is greater for a later modification. Left out if the order is unknown.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub times: Vec<i64>,
    /// Links, empty directories and modes. Left out if the files alone describe what the job has left.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub attributes: Option<Attributes>,
    /// The paths at which a later attempt has replaced the file of an earlier one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replaced: Vec<String>,
    /// Notes for people about files that are missing or old.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
    /// For a job with `sync`: what it got at these paths. Only the submitter and administrators see it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub originals: Option<OriginalsView>,
}

/// The short lists of files of ended jobs.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct FileListsView {
    /// One entry for each job, in the order of the request, or null.
    pub lists: Vec<Option<FileListView>>,
}

/// The files of a job, with the contents of the small ones.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct FileListView {
    /// The same as `GET /v1/jobs/{id}/files` gives with the header `Flockwork-Packs`.
    pub list: FilesView,
    /// Some of these files or packs in base64, up to 16 KiB in all. The `id` of each is the first half of its BLAKE3 hash.
    pub contents: Vec<String>,
}

/// The inputs that a job has changed or deleted, as they were before. A path that the job has created has no entry.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct OriginalsView {
    /// The files, by their paths.
    pub files: BTreeMap<String, FileRef>,
    /// The mode of each file that has another one than 644 (420), or than 755 (493) if it is executable.
    pub modes: BTreeMap<String, u32>,
    /// The targets of the links, by their paths.
    pub links: BTreeMap<String, String>,
    /// The directories that the job has deleted.
    pub directories: Vec<String>,
}

/// A file of a job.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct FileView {
    /// The path below the working directory of the job.
    pub path: String,
    /// The stored file.
    #[serde(flatten)]
    pub file: FileRef,
    /// Present if the file shares a stored file with others, as in a directory of more than 10,000. Its own id then names no stored file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub place: Option<PackPlace>,
    /// True if only the node of the job has the file. Read it by its path, with the parameter `unstored`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unstored: bool,
}

/// A job, or all tasks of an array, after the retries.
#[derive(Debug, Clone, Copy, Serialize, Deserialize, ToSchema)]
pub struct RetriedView {
    /// State of the run that counts, or of all tasks together.
    pub state: JobState,
    /// For a single job: ID of the retry that counts.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub run: Option<ObjectId>,
    /// For an array and for its retries: the tasks of the first array, by the state of the run that counts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tasks: Option<TaskCounts>,
    /// Number of tasks or jobs for which a retry counts.
    pub retried: u32,
}

/// The tasks of an array after all its retries.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct RowsView {
    /// One entry for each task of the first array, in the order of their numbers.
    pub rows: Vec<RowView>,
}

/// The run that counts for one task.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct RowView {
    /// Number of the task.
    pub number: u32,
    /// ID of the job that has the result and the files. Null if it was not created, or has expired.
    #[schema(value_type = Option<String>)]
    pub job: Option<ObjectId>,
    /// ID of the array of that job, or its own ID if the task was retried alone.
    #[schema(value_type = String)]
    pub source: ObjectId,
    /// State of that job.
    pub state: JobState,
    /// The version of the code: the ID of the oldest among the array and its retries that was sent the same files. For
    /// jobs without files, the Git commit decides.
    #[serde(default)]
    #[schema(value_type = Option<String>)]
    pub code: Option<ObjectId>,
}

/// The results of jobs.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ResultsView {
    /// One entry for each job, in the order of the request. After 2 MiB, the further jobs are left out.
    pub results: Vec<ResultView>,
}

/// The result of a job.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct ResultView {
    /// The result, or else the job's only JSON file.
    pub text: Option<String>,
    /// True if `text` is from a file.
    pub from_file: bool,
    /// Why `text` is null.
    #[schema(value_type = Option<Gap>)]
    pub gap: Option<Word<Gap>>,
    /// Run time of the attempt that counts, if it has ended.
    pub seconds: Option<f64>,
    /// Why the job is in its state.
    pub reason: String,
    /// Why the result cannot be read now.
    pub error: Option<String>,
}

/// Why a job has no result as text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Gap {
    NoResult,
    Expired,
    Removed,
    SeveralFiles,
    TooLarge,
    NoText,
}
