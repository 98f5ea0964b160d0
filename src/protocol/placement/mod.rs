//! Decides which job starts on which node. `Peer` knows only the [`Dispatcher`](dispatcher::Dispatcher).

mod avoidance;
mod choices;
mod declined_owners;
pub(crate) mod dispatcher;
mod failing_nodes;
mod forecast;
pub(crate) mod holds;
mod memory_gates;
mod memory_waits;
pub mod order;
mod other_use;
mod own_use;
pub mod preemption;
mod rented;
pub mod reservations;
pub(crate) mod restarts;
pub mod scheduler;
pub mod shares;
mod short_jobs;
mod spread;
mod task_times;
