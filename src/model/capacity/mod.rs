//! Describes what nodes offer and jobs need, and tests whether the two fit.

pub mod activity;
#[doc(hidden)]
pub mod bid;
#[doc(hidden)]
pub mod crowding;
pub mod daily_usage;
pub mod gpu;
#[doc(hidden)]
pub mod load;
pub mod ports;
pub mod resources;
pub mod shape;
pub mod shared_losses;
pub mod sharing;
