//! Defines the request for a *tunnel*: a byte stream from a client into a running attempt.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::file::FileRef;
use crate::id::AttemptKey;

/// The [call](crate::call) that opens a tunnel. After its answer, the connection carries the messages of the tunnel.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TunnelRequest {
    pub attempt: AttemptKey,
    pub target: Target,
}

/// The far end of a tunnel.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Target {
    /// A further process of the attempt.
    Command { command: Vec<String>, terminal: Option<Terminal> },
    /// A further process that rank 0 starts in another rank. `env` is added to the variables of that rank.
    Task { command: Vec<String>, env: BTreeMap<String, String> },
    /// The terminal of a job that waits for its client.
    Terminal(Terminal),
    /// A TCP port on which the attempt listens.
    Port(u16),
}

/// The purpose for which the files of a running attempt are stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FilesFor {
    /// The record of the job will refer to them, and so keep them.
    Checkpoint,
    Client,
}

/// The files of an attempt, as they were stored at one time.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredFiles {
    /// `None` if there are no files.
    pub directory: Option<FileRef>,
    /// Notes for people about files that are missing.
    pub notes: Vec<String>,
}

/// The terminal of a client.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Terminal {
    /// The value for the variable `TERM`.
    #[schema(example = "xterm")]
    pub name: String,
    /// The size of the window at the start.
    pub size: WindowSize,
}

/// The size of a terminal's window.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct WindowSize {
    /// The height in lines.
    pub rows: u16,
    /// The width in characters.
    pub columns: u16,
}
