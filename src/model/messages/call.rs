//! Defines the calls with which a node asks the executor, the disk or the program of another node.
//!
//! - A call has exactly one answer, or its caller gives up. It changes no `Peer`, and is not repeated.
//! - A short call takes the link. Any other call gets a connection of its own, so that no record waits behind it.
//!
//! **A new call** needs a line in the list below, a route, and an arm in `node/calls/server.rs`.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::activity::NodeActivity;
use crate::blob::{BlobId, BlobRef};
use crate::daily_usage::UsageExchange;
use crate::file::FileRef;
use crate::id::{AttemptKey, NodeId, ObjectId};
use crate::job::CacheKey;
use crate::merge_trace::MergeTrace;
use crate::request::{Receipt, RequestError};
use crate::restart::{RestartOrder, RestartState};
use crate::spec::CwdOrigin;
use crate::stored::{FileRequest, RepairPace};
use crate::timeouts::GATHER_TIMEOUT;
use crate::tunnel::{FilesFor, StoredFiles, TunnelRequest};
use crate::wire::{BlobPart, LogChunk, LogRequest};

/// How long the answer about a log may take, in addition to the time for which the call waits for output.
const LOG_TIMEOUT: Duration = Duration::from_secs(5);
const ACTIVITY_TIMEOUT: Duration = Duration::from_secs(30);
const BLOB_PART_TIMEOUT: Duration = Duration::from_secs(3);

/// The arguments of one kind of call. They determine the type of its answer.
pub trait Arguments: Into<Call> {
    type Output;

    /// Returns `None` for the answer to another kind of call. Only a faulty node sends one.
    fn output_of(answer: Answer) -> Option<Self::Output>;
}

/// Declares each call once, as `Name(Arguments) -> Output`.
macro_rules! calls {
    ($($(#[$doc:meta])* $name:ident($arguments:ty) -> $output:ty;)*) => {
        /// A call with its arguments.
        #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
        pub enum Call {
            $($(#[$doc])* $name($arguments),)*
        }

        /// The answer to the [`Call`] of the same name.
        #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
        pub enum Answer {
            $($name($output),)*
        }

        $(impl From<$arguments> for Call {
            fn from(arguments: $arguments) -> Self {
                Self::$name(arguments)
            }
        }

        impl Arguments for $arguments {
            type Output = $output;

            fn output_of(answer: Answer) -> Option<$output> {
                if let Answer::$name(output) = answer { Some(output) } else { None }
            }
        })*
    };
}

calls! {
    /// Reads a part of an attempt's log. The error says why the node has none.
    ReadLog(LogRequest) -> Result<LogChunk, String>;
    /// Reads what the running attempts use.
    ReadActivity(ReadActivity) -> NodeActivity;
    /// Reads the last merges of concurrent copies of a job, newest first.
    ReadMerges(ReadMerges) -> Vec<MergeTrace>;
    /// Reads a part of a small blob.
    ReadBlobPart(ReadBlobPart) -> BlobPart;
    /// Reads a large blob. If the answer is `true`, its bytes follow.
    ReadBlob(ReadBlob) -> bool;
    /// Stores a piece of a file, whose bytes follow the call.
    StorePiece(StorePiece) -> Receipt;
    /// Reads how many large blobs the node is moving.
    ReadLinkLoad(ReadLinkLoad) -> LinkLoad;
    /// Stores the files of a running attempt as they are now.
    StoreLiveFiles(StoreLiveFiles) -> StoredFiles;
    /// Lists the next of the files that an attempt could not store, by their paths. The answer is empty after the last.
    ListUnstored(ListUnstored) -> Vec<(String, UnstoredEntry)>;
    /// Reads a part of such a file.
    ReadUnstored(ReadUnstored) -> UnstoredPart;
    /// Ends idle workers.
    EndWorkers(EndWorkers) -> ();
    /// Passes an order on to the program of the node.
    Restart(RestartOrder) -> RestartState;
    /// Opens a tunnel into an attempt.
    OpenTunnel(TunnelRequest) -> ();
    /// Compares and merges the usage counters of two nodes.
    ExchangeUsage(UsageExchange) -> UsageExchange;
    /// Asks whether the node certainly lacks a working directory.
    LacksDirectory(LacksDirectory) -> bool;
    /// Lists some jobs that would lose output with the node.
    ListLongLogs(ListLongLogs) -> Vec<ObjectId>;
    /// Stores a part of a log that a draining node hands off.
    StoreLogPart(LogFilePart) -> ();
    /// Like `ReadLog`, for a log that another node has handed off.
    ReadLogCopy(ReadLogCopy) -> Result<LogChunk, String>;
}

/// How a call travels, and how long its caller waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Route {
    Link {
        timeout: Duration,
    },
    /// A connection of its own. The answer must come soon.
    Connection,
    /// A connection of its own. The caller waits as long as it gets [`Reply::Working`].
    PatientConnection,
}

impl Call {
    pub fn route(&self) -> Route {
        match self {
            Self::ReadLog(request) | Self::ReadLogCopy(ReadLogCopy { request }) => {
                Route::Link { timeout: Duration::from_millis(request.wait_ms.into()) + LOG_TIMEOUT }
            }
            Self::ReadActivity(_) | Self::ExchangeUsage(_) => Route::Link { timeout: ACTIVITY_TIMEOUT },
            Self::ReadBlobPart(_) | Self::ReadLinkLoad(_) | Self::LacksDirectory(_) => {
                Route::Link { timeout: BLOB_PART_TIMEOUT }
            }
            Self::ReadMerges(_) => Route::Link { timeout: GATHER_TIMEOUT },
            Self::ReadBlob(_) | Self::EndWorkers(_) | Self::OpenTunnel(_) => Route::Connection,
            Self::StorePiece(_)
            | Self::StoreLiveFiles(_)
            | Self::ListUnstored(_)
            | Self::ListLongLogs(_)
            | Self::StoreLogPart(_)
            | Self::ReadUnstored(_)
            | Self::Restart(_) => Route::PatientConnection,
        }
    }
}

/// A message of the called node on the connection of a call.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Reply {
    /// The answer is not ready yet.
    Working,
    Done(Result<Answer, RequestError>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadActivity {
    /// Limits the answer to the attempts of this job, or of its tasks.
    pub job: Option<ObjectId>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadMerges {
    pub job: ObjectId,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadBlobPart {
    pub blob: BlobId,
    /// The index of the part, from 0.
    pub part: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadBlob {
    pub blob: BlobRef,
    /// The number of bytes that the caller has already. With the size of the blob, the node only checks its copy.
    pub offset: u64,
    #[serde(default)]
    pub encoding: BlobEncoding,
    /// Set if no work waits for the blob. The answer then waits for its turn, with [`Reply::Working`].
    #[serde(default)]
    pub repair: Option<RepairPace>,
}

impl ReadBlob {
    /// A read that nodes of all versions understand.
    pub fn raw(blob: BlobRef, offset: u64) -> Self {
        Self { blob, offset, encoding: BlobEncoding::Raw, repair: None }
    }
}

/// The form in which the bytes of a blob follow a call or an answer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum BlobEncoding {
    #[default]
    Raw,
    /// Blocks, each compressed if that pays.
    Blocks,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadLinkLoad {}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LacksDirectory {
    pub path: String,
    /// The asking user is no administrator, so the answer must not show what a private directory contains.
    #[serde(default)]
    pub is_restricted: bool,
    /// The directory that the user has at this path. Another one counts as missing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<Box<CwdOrigin>>,
}

/// The open transfers of a node for which work waits.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LinkLoad {
    pub sending: u32,
    pub receiving: u32,
    /// The blobs that the node fetches or writes as their replica.
    pub copying: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StorePiece {
    pub piece: BlobRef,
    pub usage: FileRequest,
    #[serde(default)]
    pub encoding: BlobEncoding,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreLiveFiles {
    pub attempt: AttemptKey,
    pub purpose: FilesFor,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndWorkers {
    /// An attempt that one of the workers has run.
    pub attempt: AttemptKey,
    /// The hash of the workers' spec.
    pub spec: CacheKey,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListUnstored {
    pub attempt: AttemptKey,
    /// The last path of the previous answer, or an empty text.
    pub after: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum UnstoredEntry {
    File {
        file: FileRef,
        mode: u32,
    },
    Link {
        target: String,
    },
    Directory {
        mode: u32,
    },
    /// A match of `files_out` that cannot be read.
    Missing {
        reason: String,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadUnstored {
    pub attempt: AttemptKey,
    pub path: String,
    pub offset: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnstoredPart {
    pub file_size: u64,
    pub bytes: Bytes,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListLongLogs {
    /// The called node.
    pub node: NodeId,
}

/// The parts of a log come in order, file by file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogFilePart {
    pub attempt: AttemptKey,
    /// The name of the file in the directory of the log.
    pub file: String,
    pub offset: u64,
    pub bytes: Bytes,
    /// Whether the log is complete with this part. The answer then waits until all its files are synced.
    pub is_last: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadLogCopy {
    pub request: LogRequest,
}
