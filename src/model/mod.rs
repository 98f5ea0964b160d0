//! Defines the values that all other layers use: ids, time, settings, jobs and messages.
//!
//! - This layer does no IO, starts no task and reads no clock.
//! - Objects that are replicated define here how two copies merge.

pub mod array;
pub mod attempt;
pub mod blob;
pub mod config;
pub mod dependency;
mod deprecated;
pub mod export;
pub mod features;
pub mod file;
pub mod flow;
pub mod gpu;
pub mod id;
pub mod invite;
pub mod job;
pub mod kind;
pub mod member;
pub mod output_order;
pub mod packed;
pub mod ports;
pub mod queue;
pub mod report;
pub mod request;
pub mod resources;
pub mod ring;
mod rivals;
pub mod roster;
pub mod schedule;
pub mod service;
pub mod shape;
pub mod spec;
mod task;
pub mod time;
pub mod trace;
pub mod unknown;
pub mod wire;

#[expect(deprecated, reason = "exports the old name")]
pub use self::deprecated::record;
