//! The user's side of the files of a job: what is sent, and what returns.
//!
//! - `input_files` stores local files and projects in the cluster, and remembers what it has sent.
//! - `software` sends the user's environment and tools along.
//! - `fetch` writes the files of jobs into local directories. It compares them with what was sent, so local edits are kept.
#![allow(clippy::disallowed_methods, reason = "the command line owns its clock, its tasks and its random numbers")]

pub mod fetch;
pub mod input_files;
pub mod software;
