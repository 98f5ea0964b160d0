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
//! # Modules
//!
//! Most programs need only the names at the top of this crate. The modules are layers, and each uses only earlier ones:
//!
//! | module | content |
//! |---|---|
//! | [`model`] | the values: ids, specs, records, settings and messages |
//! | [`protocol`] | the decisions of a node, as state machines without IO |
//! | `io` | sockets, disks, clocks and processes |
//! | `node` | the loop that connects `protocol` and `io` |
//! | `api` | the HTTP API and the web console, which a program can serve for its node |
//!
//! The last three need the feature `node`, which is on by default. Modules that are hidden from this documentation
//! are public only for tests and benchmarks. Each layer is a crate such as `flockwork-model`; only the paths of this crate
//! are stable.

mod exports;
mod released;

#[cfg(feature = "node")]
pub use crate::exports::{api, io, node};
pub use crate::exports::{model, protocol};

#[doc(inline)]
pub use crate::model::{
    config::{Config, Profile},
    id::ObjectId,
    invite::Invite,
    job::{Job, JobState},
    request::{ErrorCode, JobDraft, RequestError},
    spec::{Driver, OnPartition, Spec},
};
#[cfg(feature = "node")]
#[doc(inline)]
pub use crate::{
    io::executor::{GuardProgram, HandlerContext, HandlerError, Handlers},
    io::keys::found_cluster,
    io::machine::Machine,
    node::{Node, NodeBuilder, StartError, WaitError, handle::Handle, options::NodeOptions},
};
