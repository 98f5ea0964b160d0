//! Defines the lines of JSON that `flockwork add` and the installer on a host exchange.
//!
//! With `--program`, the two can have different versions. So new fields need defaults.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::output::error::{Failure, Kind};

/// Precedes each message from a host. The start files of a shell can print other text.
pub(super) const MARKER: &str = "flockwork-add: ";

/// The data that the installer needs to start a node. It has no `Debug`, because the invite is secret.
#[derive(Serialize, Deserialize)]
pub(super) struct InstallRequest {
    pub(super) invite: String,
    /// The options of `flockwork node` that must be equal on all nodes, each as `--name=value`.
    pub(super) cluster_options: Vec<String>,
    /// The options of `flockwork node` that the user has written.
    pub(super) options: Vec<String>,
    /// The names of the options that a settings file or the cluster sets. The service drops its earlier values of these.
    #[serde(default)]
    pub(super) set_elsewhere: BTreeSet<String>,
    /// The user's command without `options`, unless it is `flockwork node --install`.
    #[serde(default)]
    pub(super) command: Option<String>,
}

/// The answer of the installer.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum InstallAnswer {
    Running(RunningNode),
    Failed { message: String, hint: Option<String> },
}

impl InstallAnswer {
    pub(super) fn into_result(self) -> Result<RunningNode, Failure> {
        match self {
            Self::Running(node) => Ok(node),
            Self::Failed { message, hint } => Err(Failure { hint, ..Failure::new(Kind::Failed, message) }),
        }
    }
}

/// A node that is ready on its host.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct RunningNode {
    pub(super) node: String,
    pub(super) name: String,
    pub(super) service: ServiceKind,
    /// True if the node ran before this command.
    pub(super) was_running: bool,
    pub(super) survives_reboot: bool,
    pub(super) warnings: Vec<String>,
}

/// The kind of service that keeps a node running.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum ServiceKind {
    SystemdSystem,
    SystemdUser,
    Detached,
}
