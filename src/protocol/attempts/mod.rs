//! Tracks the attempts that this node executes, and the capacity that they take.

pub mod pods;
pub mod ranks;
pub mod reported_outcomes;
pub mod reservations;
