//! Describes what nodes offer and jobs need, and tests whether the two fit.

pub mod activity;
pub mod bid;
pub mod crowding;
pub mod daily_usage;
pub mod gpu;
pub mod load;
pub mod ports;
pub mod resources;
pub mod shape;
pub mod shared_losses;
pub mod sharing;
