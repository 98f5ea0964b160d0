//! Defines the values that all other layers use: ids, time, settings, jobs and messages.
//!
//! - This layer does no IO, starts no task and reads no clock.
//! - Objects that are replicated define here how two copies merge.

pub mod blob;
mod capacity;
mod cluster;
mod deprecated;
pub(crate) mod encoding;
pub mod file;
pub mod id;
mod invalid_field;
mod jobs;
mod messages;
mod stream;
pub mod time;
pub mod unknown;
mod version;

#[expect(deprecated, reason = "exports the old name")]
pub use self::deprecated::record;

#[doc(hidden)]
pub use self::capacity::{activity, sharing};
pub use self::capacity::{gpu, ports, resources, shape};
#[doc(hidden)]
pub use self::cluster::reach;
pub use self::cluster::{config, features, invite, member, part_time, ring, roster, scale};
#[doc(hidden)]
pub use self::jobs::headline;
pub use self::jobs::{
    array, attempt, dependency, export, flow, hook, job, kind, queue, report, round, schedule, service, spec, trace,
};
#[doc(hidden)]
pub use self::jobs::{output_order, packed};
#[doc(hidden)]
pub use self::messages::tunnel;
pub use self::messages::{request, wire};
