//! Reads the output of pods, and stores it as logs.

pub(super) mod handoff;
pub(super) mod log;
pub(super) mod log_tail_upload;
pub(super) mod reader;
pub(super) mod streams;
