//! Contains all decisions of a node as state machines that do no IO.
//!
//! - Callers pass in the time and a seeded random number generator. Equal inputs and an equal seed give an equal run.
//! - `handle_*` takes an event, `poll_*` returns work to do, and functions named by a noun only read.
//! - [`peer::Peer`] connects the state machines of one node. Its output is a queue of [`effect::Effect`]s.

pub mod absences;
pub mod agreement;
pub mod arrays;
pub mod autoscale;
pub mod blobs;
pub mod cancel_order;
pub mod chunked_sorted_set;
pub mod client_requests;
pub mod comparison;
pub mod convergence;
pub mod dependencies;
pub mod early_claims;
pub mod effect;
pub mod event_follower;
pub mod event_log;
pub mod failure_detector;
pub mod flows;
pub mod handoff;
pub mod heavy_records;
pub mod heavy_requests;
pub mod histogram;
pub mod job_statistics;
pub mod lifecycle;
pub mod long_polls;
pub mod membership;
pub mod old_copies;
pub mod ownership;
pub mod peer;
pub mod pending_reason;
pub mod pending_submits;
pub mod pods;
pub mod previous_run;
pub mod queues;
pub mod quotas;
pub mod records;
pub mod replication;
pub mod reported_outcomes;
pub mod reservations;
pub mod review_batch;
pub mod ring;
pub mod sabotage;
pub mod scheduler;
pub mod schedules;
pub mod sequence_numbers;
pub mod snapshot;
pub mod storage_queue;
pub mod task_plan;
pub mod unlisted_holders;
