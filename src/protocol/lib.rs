//! Contains all decisions of a node as state machines that do no IO.
//!
//! - Callers pass in the time and a seeded random number generator. Equal inputs and an equal seed give an equal run.
//! - `handle_*` takes an event, `poll_*` returns work to do, and functions named by a noun only read.
//! - [`peer::Peer`] connects the state machines of one node. Its output is a queue of [`effect::Effect`]s.

mod attempts;
mod clients;
mod cluster;
mod copies;
pub mod effect;
pub mod invariant;
mod jobs;
mod metrics;
mod parts;
pub mod peer;
pub mod placement;
pub mod sabotage;
pub mod snapshot;
mod storage;
pub mod storage_queue;
pub mod usage;
pub mod verdict;

pub use self::attempts::{pods, ranks, reported_outcomes};
pub use self::clients::{
    client_requests, event_follower, event_log, heavy_requests, long_polls, pending_submits, unknown_job,
};
pub use self::cluster::{absences, census, failure_detector, membership, ownership, ring};
pub use self::copies::{agreement, blobs, comparison, convergence, handoff, old_copies, replication, unlisted_holders};
pub(crate) use self::jobs::hooks;
pub use self::jobs::{
    arrays, autoscale, cache_lookups, cancel_order, dependencies, early_claims, flows, lifecycle, pending_reason,
    review_batch, schedules, task_plan,
};
pub use self::jobs::{state_reason, task_shapes};
pub use self::metrics::counters;
pub use self::metrics::{histogram, job_statistics};
pub use self::placement::{order, preemption, shares};
pub use self::storage::{chunked_sorted_set, heavy_records, queues, quotas, records};
