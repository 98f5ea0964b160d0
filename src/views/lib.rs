//! Defines the JSON answers of the HTTP API once, for the node that writes them and the command line that reads them.
//!
//! A record is what nodes merge. A view is for people and programs: it has names beside ids, and times as text.
//!
//! - Names and doc comments become the OpenAPI document, so each name exists once.
//! - A reader ignores the unknown fields of a newer node. A [`Word`] keeps its unknown values.
//! - A command also reads the nodes of the release before its own. So a new field is an `Option`, or has `#[serde(default)]`
//!   and `#[schema(required)]` for one release.
//! - Nearly all commands read jobs or nodes, and the list of nodes must show which ones are too old. So these need only
//!   the fields that name them and their state.
//!
//! An answer that only the web console reads is defined beside its handler.

mod access;
mod attempt;
mod convergence;
mod error;
mod events;
mod impact;
mod job;
mod list;
mod members;
mod merge_trace;
mod merges;
mod names;
mod nodes;
mod outcomes;
mod output;
mod ring;
mod running;
mod scheduling;
mod seen;
mod selection;
mod space;
mod spec;
mod summary;
mod usage;

pub use self::access::*;
pub use self::attempt::*;
pub use self::convergence::*;
pub use self::error::*;
pub use self::events::*;
pub use self::impact::*;
pub use self::job::*;
pub use self::list::*;
pub use self::members::*;
pub use self::merge_trace::*;
pub use self::merges::*;
pub use self::names::*;
pub use self::nodes::*;
pub use self::outcomes::*;
pub use self::output::*;
pub use self::ring::*;
pub use self::running::*;
pub use self::scheduling::*;
pub use self::seen::*;
pub use self::selection::*;
pub use self::space::*;
pub use self::spec::*;
pub use self::summary::*;
pub use self::usage::*;
pub use flockwork_model::word::Word;
