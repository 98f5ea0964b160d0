//! Tracks the attempts that this node executes.

pub mod pods;
pub mod ranks;
pub mod reported_outcomes;
