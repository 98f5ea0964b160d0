//! Tracks the attempts that this node executes.

pub(crate) mod intake;
pub mod pods;
pub mod ranks;
pub mod reported_outcomes;
