//! Defines the messages with which nodes free disk space and check copies.

use serde::{Deserialize, Serialize};

use crate::encoding::at_most;
use crate::id::{Dot, ObjectId};
use crate::stored::Save;
use crate::wire::MAX_KEPT_FILES;

/// A message between the `Peer`s of two nodes that have the [`STORAGE_LEVEL`](crate::features::STORAGE_LEVEL). It travels as a frame
/// of its own, and may be lost, repeated or late.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum StorageMessage {
    /// This save is durable, so the earlier ones of its series have ended.
    Replaced(Save),
    /// These jobs were removed, so their logs must go.
    RemovedJobs(#[serde(deserialize_with = "at_most::<_, _, MAX_KEPT_FILES>")] Vec<ObjectId>),
    /// The attempts with these claims belong to removed jobs that no other job needs.
    RemovedAttempts(#[serde(deserialize_with = "at_most::<_, _, MAX_KEPT_FILES>")] Vec<Dot>),
    /// These files have lost a reference.
    Released(#[serde(deserialize_with = "at_most::<_, _, MAX_KEPT_FILES>")] Vec<ObjectId>),
    /// Asks, with the number of a round, to which of these files or jobs the receiver refers.
    AskNeeded(u64, #[serde(deserialize_with = "at_most::<_, _, MAX_KEPT_FILES>")] Vec<ObjectId>),
    Needed(u64, #[serde(deserialize_with = "at_most::<_, _, MAX_KEPT_FILES>")] Vec<ObjectId>),
    /// Asks the receiver to read the blobs of these records, because the sender is about to drop its copies.
    Verify(#[serde(deserialize_with = "at_most::<_, _, MAX_KEPT_FILES>")] Vec<ObjectId>),
    Verified(#[serde(deserialize_with = "at_most::<_, _, MAX_KEPT_FILES>")] Vec<ObjectId>),
    /// Asks, with the number of a round, which of these jobs the receiver holds. The sender was off for long.
    AskKnown(u64, #[serde(deserialize_with = "at_most::<_, _, MAX_KEPT_FILES>")] Vec<ObjectId>),
    /// Also has the hour up to which the sender has deleted records.
    Known(u64, u32, #[serde(deserialize_with = "at_most::<_, _, MAX_KEPT_FILES>")] Vec<ObjectId>),
}

impl StorageMessage {
    /// Returns `None` for another kind of frame.
    pub fn read(frame: &[u8]) -> Option<Self> {
        crate::encoding::read_untrusted(frame).ok()
    }
}
