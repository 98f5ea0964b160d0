//! Defines the record of a job with its parts, and each kind of record.

pub mod array;
pub mod attempt;
pub mod dependency;
pub(super) mod driver;
pub mod end_cause;
pub mod export;
pub mod file_layers;
pub mod flow;
#[doc(hidden)]
pub mod headline;
pub mod hook;
pub mod job;
pub mod kind;
pub mod merge_trace;
pub mod notes;
pub mod old_notes;
pub mod old_reasons;
pub mod output_order;
pub mod packed;
pub mod placement_notes;
pub mod queue;
pub mod report;
mod rivals;
pub mod round;
pub mod saved_work;
pub mod schedule;
pub mod service;
pub mod spec;
mod state;
mod task;
pub mod time_spent;
pub mod trace;
pub mod work;
