//! Contains all decisions of a node as state machines that do no IO.
//!
//! - Callers pass in the time and a seeded random number generator. Equal inputs and an equal seed give an equal run.
//! - `handle_*` takes an event, `poll_*` returns work to do, and functions named by a noun only read.
//! - [`peer::Peer`] connects the state machines of one node. Its output is a queue of [`effect::Effect`]s.

mod attempts;
mod clients;
mod cluster;
mod copies;
#[doc(hidden)]
pub mod effect;
mod jobs;
mod metrics;
#[doc(hidden)]
pub mod peer;
#[doc(hidden)]
pub mod sabotage;
#[doc(hidden)]
pub mod sequence_numbers;
pub mod snapshot;
mod storage;
#[doc(hidden)]
pub mod storage_queue;

#[doc(hidden)]
pub use self::attempts::{pods, previous_run, ranks, reported_outcomes, reservations};
#[doc(hidden)]
pub use self::clients::{client_requests, event_follower, event_log, heavy_requests, long_polls, pending_submits};
#[doc(hidden)]
pub use self::cluster::{absences, failure_detector, membership, ownership, ring};
#[doc(hidden)]
pub use self::copies::{agreement, blobs, comparison, convergence, handoff, old_copies, replication, unlisted_holders};
#[doc(hidden)]
pub use self::jobs::{
    arrays, autoscale, cache_lookups, cancel_order, dependencies, early_claims, flows, gathering, lifecycle, order,
    pending_reason, preemption, review_batch, scheduler, schedules, shares, task_plan,
};
pub(crate) use self::jobs::{hooks, state_reason};
pub(crate) use self::metrics::counters;
#[doc(hidden)]
pub use self::metrics::{histogram, job_statistics};
#[doc(hidden)]
pub use self::storage::{chunked_sorted_set, heavy_records, queues, quotas, records};
