//! Handles the requests about jobs, with their logs, files and events.

pub(super) mod backup;
pub(super) mod bulk;
mod event_summary;
pub(super) mod events;
pub(super) mod file_selection;
pub(super) mod files;
pub(super) mod flows;
pub(super) mod keeping;
pub(super) mod logs;
mod named_inputs;
mod new_inputs;
pub(super) mod pieces;
pub(super) mod queues;
mod ranks;
pub(super) mod read;
pub(super) mod reason;
pub(super) mod removal;
mod resuming;
pub(super) mod schedules;
pub(super) mod services;
pub(super) mod submit;
pub(super) mod tunnels;
mod unstored;
pub(super) mod updates;
pub(super) mod views;
pub(super) mod watches;
pub(crate) mod work;
