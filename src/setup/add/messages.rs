//! Defines the lines of JSON that `flockwork add` and the installer on a host exchange.
//!
//! With `--program`, the two can have different versions. So new fields need defaults.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use flockwork_model::id::KeyId;
use serde::{Deserialize, Serialize};

/// Precedes each message from a host. The start files of a shell can print other text.
pub(super) const MARKER: &str = "flockwork-add: ";

/// A line for the installer.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Request {
    /// Asks for the [`Survey`] of a node with these options.
    Survey {
        options: Vec<String>,
    },
    /// Asks the running node for a token with the role `admin`.
    Token {
        name: String,
    },
    /// Lets the running node restart with its stored settings, and keep its jobs.
    Restart,
    /// These are the steps of the [`uninstaller`](super::uninstaller).
    Inspect,
    Stop {
        release: Option<Release>,
        purge: bool,
    },
    Remove {
        caller: Option<FileIdentity>,
    },
    #[serde(untagged)]
    Install(InstallRequest),
}

/// The data that the installer needs to start a node. It has no `Debug`, because the invite is secret.
#[derive(Default, Serialize, Deserialize)]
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
    /// With `--new-cluster`, the SSH addresses of its hosts. See [`host_addresses`](super::host_addresses).
    #[serde(default)]
    pub(super) new_cluster: Option<Vec<IpAddr>>,
}

/// The answer of the installer. It has no `Debug`, because a token is secret.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum InstallAnswer {
    Running(RunningNode),
    Survey(Survey),
    Token(String),
    Installation(Installation),
    /// Has sentences for the user.
    Done(Vec<String>),
    Failed {
        message: String,
        hint: Option<String>,
    },
}

/// The number of an inode, and the time of its last change.
pub(super) type FileIdentity = (u64, i64, i64);

/// What `flockwork add` has left on a host.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Installation {
    pub(super) is_installed: bool,
    pub(super) has_service: bool,
    /// The id of the service's node, if that is ready.
    pub(super) running_node: Option<String>,
    /// The node's address for other nodes.
    pub(super) last_address: Option<SocketAddr>,
    pub(super) host_name: Option<String>,
    /// `None` if there are no data.
    pub(super) data_dir: Option<PathBuf>,
    /// The result of an earlier uninstall.
    pub(super) release: Option<Release>,
}

/// Why the data of a node may be deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Release {
    Drained,
    /// No other node has them, so the user must agree.
    ClusterEnded,
}

/// The state of a host before `--new-cluster` changes it.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Survey {
    pub(super) membership: Membership,
    pub(super) data_dir: String,
    /// The address of the host at which the SSH connection has arrived, if other machines can use it.
    pub(super) ssh_ip: Option<IpAddr>,
}

/// The cluster of a host's node, which may be stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Membership {
    Free,
    Of(KeyId),
    /// The host has a node whose cluster has no known id, such as one with `--insecure`.
    Unidentified,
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
    /// The address that the node announces for clients.
    #[serde(default)]
    pub(super) http: Option<SocketAddr>,
    /// The address that it announces for other nodes.
    #[serde(default)]
    pub(super) cluster: Option<SocketAddr>,
}

/// The kind of service that keeps a node running.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum ServiceKind {
    SystemdSystem,
    SystemdUser,
    Detached,
}
