//! Defines the values that all other layers use: ids, time, settings, jobs and messages.
//!
//! - This layer does no IO, starts no task and reads no clock.
//! - Objects that are replicated define here how two copies merge.

pub mod blob;
mod capacity;
mod cluster;
mod effects;
pub mod encoding;
pub mod file;
pub mod id;
mod invalid_field;
mod jobs;
pub mod merging;
mod messages;
pub mod patch;
pub mod shell;
pub mod stored;
mod stream;
pub mod time;
pub mod unknown;
mod version;
pub mod word;

pub use self::capacity::{activity, daily_usage, shared_losses, sharing};
pub use self::capacity::{bid, crowding, load};
pub use self::capacity::{gpu, ports, resources, shape};
pub use self::cluster::{config, features, invite, member, part_time, ring, roster, scale};
pub use self::cluster::{reach, restart, spreading, sync_report, timeouts, verdict};
pub use self::effects::{commit, pod, previous_run};
pub use self::jobs::{
    array, attempt, dependency, export, flow, hook, job, kind, queue, report, round, schedule, service, spec, trace,
};
pub use self::jobs::{end_cause, file_layers, notes, old_reasons, output_order, packed, saved_work, time_spent, work};
pub use self::jobs::{headline, merge_trace, old_notes, placement_notes};
pub use self::messages::{call, sequence_numbers, tunnel};
pub use self::messages::{request, wire};
