//! Decides which job starts on which node. `Peer` knows only the [`Dispatcher`](dispatcher::Dispatcher).

pub(crate) mod dispatcher;
mod failing_nodes;
mod forecast;
pub(crate) mod holds;
pub mod order;
pub mod preemption;
pub mod reservations;
pub mod scheduler;
pub mod shares;
