//! Tests how nodes find and recognize each other, and what they report about the cluster.

mod detours;
mod five_hosts;
mod identity;
pub mod networks;
mod part_time;
mod reports;
mod returning;
mod seeds;
mod shared_home;
mod verdicts;
