//! Runs jobs on a cluster of equal nodes that needs no manager.
//!
//! A program can contain a node, and let the cluster run its async functions as jobs:
//!
//! 1. Register each function under a name in `Handlers`, on all nodes that have any.
//! 2. Start a `Node` with `NodeOptions`. Nodes with the same [`Invite`] form a cluster, and find each other by `seeds`.
//! 3. Submit a [`Spec`] through the node's `Handle`. The cluster stores it as a [`Job`], and chooses a node for it.
//! 4. Wait for the result of the job.
//!
//! ```
//! # #[cfg(feature = "node")]
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use flockwork::{Config, Driver, GuardProgram, Handlers, Machine, Node, NodeOptions, Profile, Spec};
//!
//! let mut handlers = Handlers::new();
//! handlers.register("greet", |context| async move {
//!     context.report.result(format!("hello from {}", context.node)).await?;
//!     Ok(())
//! });
//!
//! let dir = tempfile::tempdir()?;
//! let mut options = NodeOptions::new(dir.path(), Config::new(Profile::Local, Machine::new(dir.path()).capacity()));
//! options.name = Some("a".into());
//! let node = Node::start(options, handlers, GuardProgram::default()).await?;
//! let handle = node.handle();
//! handle.snapshots().wait_for(|snapshot| snapshot.not_ready.is_none()).await?;
//!
//! let spec = Spec { driver: Driver::Handler, handler: Some("greet".into()), ..Spec::default() };
//! let job = handle.submit(vec![spec.into()]).await?.remove(0)?;
//! assert_eq!(handle.wait_for_result(job.id).await?, Some("hello from a".into()));
//!
//! node.shut_down().await;
//! # Ok(())
//! # }
//! # #[cfg(not(feature = "node"))]
//! # fn main() {}
//! ```
//!
//! The default `GuardProgram` has no leases: if this program freezes, its jobs with [`OnPartition::Pause`] can run twice.
//! The page "Use it from Rust" of the manual shows how to get them.
//!
//! # What is stable
//!
//! Later versions add fields, so end a literal of a [`Spec`] with `..Spec::default()`, and begin the options of a node with
//! `NodeOptions::new`. The inner crates, such as `flockwork-model`, change freely.
//!
//! Without the feature `node`, which is on by default, the crate has only values such as [`Spec`] and [`Job`].

pub use flockwork_model::{
    config::{Config, Profile},
    id::{Fence, NodeId, ObjectId},
    invite::Invite,
    job::{Job, JobState},
    request::{ErrorCode, JobDraft, RequestError, Submitted},
    spec::{Driver, OnPartition, Spec},
    wire::{LogChunk, LogRequest, Stream},
};
pub use flockwork_protocol::snapshot::Snapshot;
#[cfg(feature = "node")]
pub use {
    flockwork_executor::{GuardProgram, HandlerContext, HandlerError, Handlers, LogWriter, ReportError, Reporter},
    flockwork_io::{keys::found_cluster, machine::Machine, node_options::NodeOptions},
    flockwork_node::{Node, NodeBuilder, StartError, Stopped, WaitError, handle::Handle},
};

/// The types of the fields of a [`Spec`].
pub mod spec {
    pub use flockwork_model::{
        array::Array,
        dependency::Dependency,
        file::FileRef,
        flow::Step,
        queue::Queue,
        resources::{Cpus, Gpus, Memory},
        roster::Role,
        schedule::Schedule,
        service::Service,
        spec::{Backoff, Durability, Limit, Pull, Software, Stdin},
    };
}

/// Serves the HTTP API, the metrics and the web console of one node.
#[cfg(feature = "node")]
pub mod api {
    pub use flockwork_api::{ApiConfig, serve};
}

/// The processes of a node.
#[cfg(feature = "node")]
pub mod io {
    /// The guard, for a program that is its own [`GuardProgram`](crate::GuardProgram).
    pub mod executor {
        pub use flockwork_executor::guard_main;
    }
}
