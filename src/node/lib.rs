//! Starts and stops a node: one `Peer`, the loop that drives it, and the IO services around it.
//!
//! - [`Node::start`] binds the sockets, opens the store, and starts the IO services and then the loop. If a step fails,
//!   the node has not joined the cluster yet.
//! - [`Node::shut_down`] ends the pods, whose jobs continue elsewhere. It then hands off the records, announces that
//!   the node leaves, and closes the files.

#![allow(clippy::disallowed_methods, reason = "a node has a clock and tasks, and passes them to the lower layers")]

mod address;
mod builder;
mod calls;
mod cluster_access;
pub mod counters;
pub mod export;
pub mod files;
mod followed_addresses;
mod gpu_watch;
pub mod handle;
mod info_changes;
mod joining;
mod logs;
mod naming;
mod node_loop;
mod publisher;
mod reminders;
pub mod restarts;
mod results;
mod saved_shares;
mod scrubbing;
mod seeds;
mod start;
mod transfers;
pub mod usage;
pub mod work;

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use flockwork_executor::{GuardProgram, Handlers, remove_containers_of};
use flockwork_io::credentials::{Credentials, CredentialsError};
use flockwork_io::gossip::GossipError;
use flockwork_io::node_options::NodeOptions;
use flockwork_io::store::{StoreError, lock_dir};
use flockwork_model::id::NodeId;
use flockwork_model::reach::node_of_alias;
use flockwork_model::spec::InvalidField;
use flockwork_protocol::membership::explain_duplicate;

pub use builder::NodeBuilder;
use handle::Handle;
use naming::NodeName;
use restarts::Restarts;
pub use results::WaitError;
use seeds::Seeds;
pub use seeds::Unreached;

/// The directory of the executor, in the data directory.
const PODS_DIR: &str = "pods";

/// The reason why a node could not start. The node has not joined the cluster.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// An option has an invalid value.
    #[error(transparent)]
    Options(#[from] InvalidField),
    /// The data directory cannot be used.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The node cannot listen on its cluster address.
    #[error("cannot listen on {addr} for peers: {error}")]
    Listen {
        /// The address.
        addr: SocketAddr,
        /// The error of the operating system.
        error: io::Error,
    },
    /// Another process runs with the id that is stored in this data directory.
    #[error("{}", explain_duplicate(*.node, *.addr))]
    Duplicate {
        /// The id of the node.
        node: NodeId,
        /// The address of the other process.
        addr: SocketAddr,
    },
    /// The node has no key, or belongs to another cluster.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// The cluster does not admit this node.
    #[error("{0}")]
    NotAdmitted(String),
    /// No member answers. Without an answer, the node cannot prove that it belongs to the cluster.
    #[error("no member of the cluster answers: {0}")]
    NoMember(String),
    /// The advertised host has no address.
    #[error("cannot advertise {host}: {error}")]
    Advertise {
        /// The name of the host.
        host: String,
        /// The error of the lookup.
        error: io::Error,
    },
    /// The node cannot run pods.
    #[error("cannot run pods: {0}")]
    Executor(io::Error),
    /// Gossip cannot start.
    #[error(transparent)]
    Gossip(#[from] GossipError),
}

/// The reason why a node stopped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Stopped {
    /// The node was asked to stop, and has left the cluster.
    Left,
    /// The node must not run, because another process has its id, or because its key was revoked. The text gives the
    /// details.
    Refused(String),
    /// The node failed. The text gives the reason.
    Failed(String),
}

impl std::fmt::Display for Stopped {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Left => f.write_str("it has left the cluster"),
            Self::Refused(reason) | Self::Failed(reason) => f.write_str(reason),
        }
    }
}

/// A running node. Dropping it does not stop it: see [`shut_down`](Self::shut_down).
#[derive(Debug)]
pub struct Node {
    handle: Handle,
    credentials: Option<Arc<Credentials>>,
    id: NodeId,
    name: NodeName,
    seeds: Seeds,
    cluster_addr: SocketAddr,
    leave: CancellationToken,
    stopped: watch::Receiver<Option<Stopped>>,
    restarts: Option<Restarts>,
}

impl Node {
    /// Removes the containers that the node of this data directory has left, unless this node still runs. Returns whether there
    /// were any. `docker` is the socket of the daemon.
    ///
    /// Call this if a port of the node is in use. Containers outlive a node that is killed with its guard, and can take its ports.
    pub async fn remove_leftover_containers(data_dir: &Path, docker: Option<PathBuf>) -> bool {
        let pods = data_dir.join(PODS_DIR);
        let Some(Ok(_lock)) = pods.exists().then(|| lock_dir(data_dir)) else { return false };
        remove_containers_of(&pods, docker).await
    }

    /// Prepares the start of a node.
    pub fn builder(options: NodeOptions) -> NodeBuilder {
        NodeBuilder::new(options)
    }

    /// Starts a node.
    ///
    /// - `handlers` are the functions for jobs with the driver `handler`.
    /// - `guard` is the program that ends the pods if this process is killed.
    ///
    /// Programs that this process starts later do not inherit its open files.
    ///
    /// # Errors
    /// See [`StartError`]. Everything that was already started is stopped again.
    pub async fn start(options: NodeOptions, handlers: Handlers, guard: GuardProgram) -> Result<Self, StartError> {
        Self::builder(options).handlers(handlers).guard(guard).start().await
    }

    /// Returns a handle, which sends requests to the node.
    pub fn handle(&self) -> Handle {
        self.handle.clone()
    }

    /// The credentials of the node, with which it serves HTTPS and checks tokens. `None` if it runs without security.
    pub fn credentials(&self) -> Option<Arc<Credentials>> {
        self.credentials.clone()
    }

    /// Present if the builder was made [restartable](NodeBuilder::restartable).
    #[doc(hidden)]
    pub fn restarts(&self) -> Option<&Restarts> {
        self.restarts.as_ref()
    }

    /// The id of the node.
    pub fn id(&self) -> NodeId {
        self.id
    }

    /// The name of the node. A node that is named after its host adds its id when it meets a member with that name.
    pub fn name(&self) -> &str {
        self.name.get()
    }

    /// Calls the seeds and some of the known members, and returns what it observes at each address. This explains why a
    /// node is alone. The list is empty if the node knows of no other one. Takes at most four seconds.
    pub async fn unreached(&self) -> Vec<Unreached> {
        let snapshot = self.handle.snapshot();
        let others = snapshot.view.values().filter(|member| member.info.node != self.id);
        self.seeds
            .check_with(
                others.map(|member| member.info.cluster_addr).filter(|addr| node_of_alias(*addr).is_none()).collect(),
            )
            .await
    }

    /// The address for other nodes.
    pub fn cluster_addr(&self) -> SocketAddr {
        self.cluster_addr
    }

    /// Waits until the node has stopped, and returns the reason.
    pub async fn stopped(&self) -> Stopped {
        let mut stopped = self.stopped.clone();
        match stopped.wait_for(Option::is_some).await {
            Ok(why) => why.clone().unwrap_or(Stopped::Left),
            Err(_) => Stopped::Failed("the supervisor task of the node has stopped".to_owned()),
        }
    }

    /// Leaves the cluster and waits until the node has stopped. This takes at most about 30 seconds, beside the
    /// time for the grace periods and the files of its jobs.
    pub async fn shut_down(&self) -> Stopped {
        self.leave.cancel();
        self.stopped().await
    }
}
