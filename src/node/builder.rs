//! Collects everything with which a node starts.
//!
//! Programs may list all fields of [`NodeOptions`] and of its `Config`, so these structs cannot grow. A later option is a
//! private field of [`NodeBuilder`], with a default and a method that sets it.

use flockwork_executor::{GuardProgram, Handlers};
use flockwork_io::node_options::NodeOptions;

use crate::{Node, StartError};

/// A node that has not started yet, from [`Node::builder`].
#[derive(Debug)]
#[must_use = "the node runs only after `start`"]
pub struct NodeBuilder {
    pub(crate) options: NodeOptions,
    pub(crate) handlers: Handlers,
    pub(crate) guard: GuardProgram,
}

impl NodeBuilder {
    pub(crate) fn new(options: NodeOptions) -> Self {
        Self { options, handlers: Handlers::new(), guard: GuardProgram::default() }
    }

    /// Sets the functions for jobs with the driver `handler`. By default there are none.
    pub fn handlers(self, handlers: Handlers) -> Self {
        Self { handlers, ..self }
    }

    /// Sets the program that ends the pods if this process is killed. The default guard has no leases.
    pub fn guard(self, guard: GuardProgram) -> Self {
        Self { guard, ..self }
    }

    /// Starts the node. Programs that this process starts later do not inherit its open files.
    ///
    /// # Errors
    /// See [`StartError`]. Everything that was already started is stopped again.
    pub async fn start(self) -> Result<Node, StartError> {
        Node::start_from(self).await
    }
}
