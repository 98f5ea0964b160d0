//! Collects everything with which a node starts.

use tokio::sync::{mpsc, watch};

use crate::restarts::{Inheritance, Order};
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
    pub(crate) restart_orders: Option<mpsc::Sender<Order>>,
    pub(crate) inheritance: Option<Inheritance>,
    pub(crate) wait_cause: watch::Sender<String>,
}

impl NodeBuilder {
    pub(crate) fn new(options: NodeOptions) -> Self {
        Self {
            options,
            handlers: Handlers::new(),
            guard: GuardProgram::default(),
            restart_orders: None,
            inheritance: None,
            wait_cause: watch::Sender::default(),
        }
    }

    /// Sets the functions for jobs with the driver `handler`. By default there are none.
    pub fn handlers(self, handlers: Handlers) -> Self {
        Self { handlers, ..self }
    }

    /// Sets the program that ends the pods if this process is killed. The default guard has no leases.
    pub fn guard(self, guard: GuardProgram) -> Self {
        Self { guard, ..self }
    }

    /// Passes orders to restart on to the program. With an `inheritance`, this start is the result of one.
    #[doc(hidden)]
    pub fn restartable(self, orders: mpsc::Sender<Order>, inheritance: Option<Inheritance>) -> Self {
        Self { restart_orders: Some(orders), inheritance, ..self }
    }

    /// Tells the program why the start waits for a seed.
    #[doc(hidden)]
    pub fn report_waiting(self, wait_cause: watch::Sender<String>) -> Self {
        Self { wait_cause, ..self }
    }

    /// Starts the node. Programs that this process starts later do not inherit its open files.
    ///
    /// # Errors
    /// See [`StartError`]. Everything that was already started is stopped again.
    pub async fn start(self) -> Result<Node, StartError> {
        crate::start::start(self).await
    }
}
