//! Defines the members of a cluster, their keys and settings, and the ring that they form.

pub mod config;
pub mod features;
pub mod invite;
pub mod member;
pub mod part_time;
pub mod reach;
pub mod restart;
pub mod ring;
pub mod roster;
pub mod scale;
pub mod spreading;
pub mod sync_report;
pub mod timeouts;
pub mod verdict;
