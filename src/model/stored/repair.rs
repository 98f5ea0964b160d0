//! Describes the pieces that a replica has yet to copy, and how much of the links it may use for them.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::id::Partition;
use crate::member::PartitionSet;

/// The largest blob that travels among the records. A larger one gets a connection of its own.
pub const MAX_SMALL_BLOB_BYTES: u64 = 64 << 10;

/// A backlog must fit into one gossip value, so further partitions share their bits with these.
const LISTED_PARTITIONS: u16 = 2_048;

/// A piece for one slow receiver must not hold up all other repairs for minutes.
const MAX_PAUSE: Duration = Duration::from_secs(10);

/// The urgency of a piece for which no client and no job waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RepairPace {
    /// Only one copy is in reach, or a drain waits. Takes an idle link, and shares a busy one for half of the time.
    Urgent,
    /// Takes half of an idle link, and shares a busy one for a tenth of the time.
    #[serde(other)]
    Relaxed,
}

impl RepairPace {
    /// The pause before the next piece, if the last one has `taken` this time.
    pub fn pause_after(self, taken: Duration, is_link_busy: bool) -> Duration {
        match (self, is_link_busy) {
            (Self::Urgent, false) => Duration::ZERO,
            (Self::Urgent, true) | (Self::Relaxed, false) => taken,
            (Self::Relaxed, true) => (taken * 9).min(MAX_PAUSE).max(taken),
        }
    }
}

/// The large pieces of which a replica has only the records.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RepairBacklog {
    partitions: PartitionSet,
    /// The size of the pieces that are being copied.
    pub due_bytes: u64,
    /// The time for `due_bytes` at the recent rate, if there is one.
    pub seconds_left: Option<u64>,
    /// Whether no node delivers the due pieces.
    pub is_stalled: bool,
    /// The size of the pieces that wait for the return of a member.
    pub deferred_bytes: u64,
    /// The time until that wait ends, rounded up.
    pub deferred_minutes: u64,
}

impl RepairBacklog {
    pub fn add_partition(&mut self, partition: Partition) {
        self.partitions.insert(Partition(partition.0 % LISTED_PARTITIONS));
    }

    /// Whether the replica may lack pieces of the partition.
    pub fn concerns(&self, partition: Partition) -> bool {
        self.partitions.contains(Partition(partition.0 % LISTED_PARTITIONS))
    }

    /// Whether pieces are arriving.
    pub fn is_moving(&self) -> bool {
        self.due_bytes > 0 && !self.is_stalled
    }
}
