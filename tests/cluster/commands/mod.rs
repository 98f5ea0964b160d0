//! Tests the command line and the web console as clients of real nodes.

mod clients;
mod console;
mod few_bytes;
mod finding;
mod long_lists;
mod missing_parts;
mod notes;
pub mod options;
mod round_trips;
mod screens;
mod task_names;
pub mod top;
mod true_causes;
mod tunnels;
mod whole_results;
