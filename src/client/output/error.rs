//! The error type of all commands: a message, a hint and an exit code for scripts.
//!
//! - The kind of a [`Failure`] says who can correct it: the user (usage, not found, refused), the cluster (unreachable)
//!   or the developers (internal). The exit code follows from the kind.
//! - A closed output pipe (`flockwork ps | head`) also ends a command as a [`Failure`], but its exit code is 0.

use std::io::IsTerminal;
use std::{fmt, io};

use flockwork_model::id::ObjectId;
use flockwork_model::request::ErrorCause;
use flockwork_views::ErrorView;

use super::render::{printable, wants_colour, write_stderr};

/// The exit codes of the program. `run` and `wait` also return the exit code of the job.
pub mod exit {
    pub const SUCCESS: u8 = 0;
    pub const FAILED: u8 = 1;
    pub const USAGE: u8 = 2;
    pub(crate) const NOT_FOUND: u8 = 3;
    pub const REFUSED: u8 = 4;
    pub const UNREACHABLE: u8 = 5;
    pub const LESS_DURABLE: u8 = 6;
    pub const TIMED_OUT: u8 = 124;
    pub(crate) const INTERNAL: u8 = 125;
    /// The work has succeeded, but its result is not whole.
    pub const INCOMPLETE: u8 = INTERNAL;
    pub const CANCELLED: u8 = 130;
    pub(crate) const DISCONNECTED: u8 = 255;

    /// Returns the code of a command that has two outcomes. [`INCOMPLETE`] replaces only 0. Of other failures, the first counts.
    pub fn combined(first: u8, second: u8) -> u8 {
        if matches!(first, SUCCESS | INCOMPLETE) && second != SUCCESS { second } else { first }
    }
}

/// The class of a failure. It decides the exit code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// The command was valid, but its operation failed.
    Failed,
    /// The command line, the environment or the settings file is invalid. Nothing was done.
    Usage,
    /// No such job or node exists.
    NotFound,
    /// A node refused a valid request. Nothing was changed.
    Refused,
    /// No node answered, or none was ready. A request that was sent may have been carried out.
    Unreachable,
    /// The connection to a process in a job has ended before that process.
    Disconnected,
    /// An error of flockwork: for instance, an invalid answer or a file that cannot be written.
    Internal,
    /// The reader of the output pipe has closed it.
    OutputClosed,
    /// The output cannot be written, for instance because the disk is full.
    OutputFailed,
}

/// An error that ends a command.
#[derive(Debug)]
pub struct Failure {
    pub kind: Kind,
    /// The cause that a node has given for its refusal.
    pub cause: Option<ErrorCause>,
    /// The error, on one line.
    pub message: String,
    /// Advice on how to correct the error.
    pub hint: Option<String>,
    /// The field of the request that a node has refused.
    pub field: Option<String>,
}

impl Failure {
    pub fn new(kind: Kind, message: impl Into<String>) -> Self {
        Self { kind, cause: None, message: message.into(), hint: None, field: None }
    }

    pub fn usage(message: impl Into<String>) -> Self {
        Self::new(Kind::Usage, message)
    }

    pub fn internal(message: impl Into<String>) -> Self {
        Self::new(Kind::Internal, message)
    }

    #[must_use]
    pub fn with_hint(self, hint: impl Into<String>) -> Self {
        Self { hint: Some(hint.into()), ..self }
    }

    /// Says how to follow submitted jobs again, if the cluster has gone out of reach.
    pub fn while_waiting_for(self, ids: &[ObjectId]) -> Self {
        match ids {
            _ if self.kind != Kind::Unreachable => self,
            [id] => self.with_hint(format!("the job is not affected: `flockwork wait {id}` waits again")),
            _ => self.with_hint("the jobs are not affected: `flockwork wait` with their ids waits again"),
        }
    }

    /// Returns the exit code for this kind of failure.
    pub fn exit_code(&self) -> u8 {
        match self.kind {
            Kind::Failed => exit::FAILED,
            Kind::Usage => exit::USAGE,
            Kind::NotFound => exit::NOT_FOUND,
            Kind::Refused => exit::REFUSED,
            Kind::Unreachable => exit::UNREACHABLE,
            Kind::Internal | Kind::OutputFailed => exit::INTERNAL,
            Kind::Disconnected => exit::DISCONNECTED,
            Kind::OutputClosed => exit::SUCCESS,
        }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

/// Converts errors of writes to standard output. A closed pipe counts as success: `| head` has read enough.
impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::BrokenPipe {
            Self::new(Kind::OutputClosed, "the output pipe was closed")
        } else {
            Self::new(Kind::OutputFailed, format!("cannot write the output: {error}"))
        }
    }
}

/// For the refusal of one of many jobs, which has no status of its own.
impl From<ErrorView> for Failure {
    fn from(ErrorView { code, cause, message, hint, field }: ErrorView) -> Self {
        Self { kind: if code == "not_found" { Kind::NotFound } else { Kind::Refused }, cause, message, hint, field }
    }
}

impl From<serde_json::Error> for Failure {
    fn from(error: serde_json::Error) -> Self {
        Self::internal(format!("invalid JSON: {error}"))
    }
}

impl From<anyhow::Error> for Failure {
    fn from(error: anyhow::Error) -> Self {
        Self::internal(format!("{error:#}"))
    }
}

/// The result of a command: its exit code, or a failure.
pub type Outcome = Result<u8, Failure>;

/// Prints the message and the hint of a failure to standard error.
pub fn print_failure(failure: &Failure) {
    let mut text = format!("error: {}\n", printable(&failure.message));
    if let Some(hint) = &failure.hint {
        let lines: Vec<_> = hint.split('\n').map(printable).collect();
        text.push_str(&format!("hint: {}\n", lines.join("\n")));
    }
    write_stderr(&text);
}

/// Returns the message about wrong arguments, with colours for a terminal.
pub fn error_text(error: &clap::Error) -> String {
    let text = error.render();
    if wants_colour(io::stderr().is_terminal()) { text.ansi().to_string() } else { text.to_string() }
}

/// Returns the message about an invalid value. Rust's messages about invalid numbers do not say what is allowed, so
/// they are replaced.
pub fn value_error_text(error: &clap::Error) -> String {
    error_text(error)
        .replace("invalid digit found in string", "it must be a whole number")
        .replace("number too large to fit in target type", "the number is too large")
}
