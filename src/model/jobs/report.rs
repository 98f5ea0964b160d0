//! Defines what an attempt reports and leaves behind: progress, checkpoint, result and log tails.
//!
//! - Only the executor of the attempt writes these values, in order. Serial numbers tell which one is later.
//! - Each value merges by the maximum of a total order, so it never goes back to an earlier one.

use std::cmp::Ordering;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::blob::{BlobId, BlobRef, MAX_CHECKPOINT_BYTES};
use crate::file::FileRef;
use crate::id::{Dot, NodeId};
use crate::invalid_field::InvalidField;
use crate::stream::Stream;
use crate::time::Timestamp;
use crate::unknown::Extensible;

/// The maximum length of a progress message, in bytes.
pub const MAX_MESSAGE_BYTES: usize = 256;

/// The minimum time between two stored progress reports of an attempt. Of the reports in between, only the latest is
/// stored.
pub const MIN_PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// The progress that an attempt reported. Merges by maximum: the later report counts, even if its progress is lower.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Progress {
    /// The number of this report among those of the attempt.
    pub serial: u64,
    /// The progress in thousandths, from 0 to 1000.
    pub permille: u16,
    /// A message from the job. Empty if the job gave none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub message: String,
}

impl Progress {
    /// Checks progress that another node or a disk supplied.
    ///
    /// # Errors
    /// The progress is above 1000, or the message is longer than [`MAX_MESSAGE_BYTES`].
    pub fn validate(&self) -> Result<(), InvalidField> {
        if self.permille > 1_000 || self.message.len() > MAX_MESSAGE_BYTES {
            return Err(InvalidField::new(
                "progress",
                "must be at most 1000 permille, with a message of at most 256 bytes",
            ));
        }
        Ok(())
    }
}

/// Saved work from which the next attempt continues.
///
/// Merges by maximum, in the order of the fields. So a checkpoint of an attempt that resumed saved work always replaces
/// those of the attempt before. This holds even if the earlier attempt still runs in another network partition and
/// keeps saving.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Checkpoint {
    /// How often the job resumed from a checkpoint before this one. 0 in an attempt that started from the beginning,
    /// else one more than in the checkpoint from which the attempt resumed.
    pub chain: u32,
    /// The number of the attempt that saved this checkpoint.
    pub number: u32,
    /// The node of that attempt.
    pub node: NodeId,
    /// The number of this report among those of the attempt.
    pub serial: u64,
    /// The write id of the attempt's claim.
    pub claim: Dot,
    /// The saved bytes. With `stored`, they are [`StoredCheckpoint::STAND_IN`].
    pub blob: BlobRef,
    /// The time of the save, by the node's clock.
    pub saved_at: Timestamp,
    /// The saved work, if it is a directory or too large for a blob.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stored: Option<StoredCheckpoint>,
}

/// Saved work that is a stored file or directory. It is stored completely before a checkpoint refers to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct StoredCheckpoint {
    /// The file or directory.
    pub content: FileRef,
    /// Whether it is a directory.
    pub is_directory: bool,
}

impl StoredCheckpoint {
    /// The blob of such a checkpoint. A job gets it only on an older node that has joined the cluster after the save.
    pub const STAND_IN: &str = "This checkpoint is too large for this node, which needs flockwork 0.3.0.\n";
}

impl Extensible for Checkpoint {
    const LAST_UNSORTED_FIELD: &'static str = "saved_at";
}

impl Checkpoint {
    /// The size of the saved work, in bytes.
    pub fn size(&self) -> u64 {
        self.stored.map_or(self.blob.size, |stored| stored.content.size)
    }

    /// Checks a checkpoint that another node or a disk supplied.
    ///
    /// # Errors
    /// The checkpoint is larger than [`MAX_CHECKPOINT_BYTES`].
    pub fn validate(&self) -> Result<(), InvalidField> {
        if self.blob.size > MAX_CHECKPOINT_BYTES {
            return Err(InvalidField::new("checkpoint", format!("must have at most {MAX_CHECKPOINT_BYTES} bytes")));
        }
        Ok(())
    }
}

/// The result that an attempt returned. Of several results, the last one counts.
///
/// Merges by maximum, in the order of the fields. A result that the pod leaves at its end comes after all that it
/// reported before. It is encoded without a serial number, as in versions that knew no other results.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ResultRef {
    /// The number of this report among those of the attempt, or [`FINAL_SERIAL`](Self::FINAL_SERIAL).
    #[serde(default = "final_serial", skip_serializing_if = "is_final_serial")]
    pub serial: u64,
    /// The hash of the result.
    pub id: BlobId,
    /// The size of the result, in bytes.
    pub size: u64,
}

impl ResultRef {
    /// The serial number of the result that a pod leaves at its end. It is higher than that of every report.
    pub const FINAL_SERIAL: u64 = u64::MAX;

    /// A result that the running attempt reported.
    pub fn posted(serial: u64, blob: BlobRef) -> Self {
        Self { serial, id: blob.id, size: blob.size }
    }

    /// The result that the pod left at its end.
    pub fn left(blob: BlobRef) -> Self {
        Self::posted(Self::FINAL_SERIAL, blob)
    }

    /// The reference to the bytes of the result.
    pub fn blob(&self) -> BlobRef {
        BlobRef { id: self.id, size: self.size }
    }
}

fn final_serial() -> u64 {
    ResultRef::FINAL_SERIAL
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_final_serial(serial: &u64) -> bool {
    *serial == ResultRef::FINAL_SERIAL
}

/// The last part of one output of an attempt.
///
/// Ordered by its end offset, which only grows. The other fields make the order total.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogTail {
    /// The offset of the first byte in the whole output.
    pub offset: u64,
    /// The bytes from `offset` on.
    pub blob: BlobRef,
    /// The time at which the tail was taken, by the node's clock. Absent if it was taken after the attempt had ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub as_of: Option<Timestamp>,
}

impl LogTail {
    /// The offset after the last byte, in the whole output.
    pub fn end(&self) -> u64 {
        self.offset.saturating_add(self.blob.size)
    }

    fn order(&self) -> impl Ord {
        (self.end(), self.offset, self.blob, self.as_of)
    }
}

impl Ord for LogTail {
    fn cmp(&self, other: &Self) -> Ordering {
        self.order().cmp(&other.order())
    }
}

impl PartialOrd for LogTail {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// The last parts of both outputs. An output without any bytes has none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct LogTails {
    /// The tail of standard output.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stdout: Option<LogTail>,
    /// The tail of standard error.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stderr: Option<LogTail>,
    /// The order in which the tails were written. Absent if all of standard error came after all of standard output.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub order: Option<TailOrder>,
}

/// The order in which the tails of both outputs were written, as an encoded
/// [`OutputOrder`](super::output_order::OutputOrder).
///
/// Merges by maximum, in the order of the fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TailOrder {
    /// The length of both outputs together when the order was taken, in bytes.
    pub written: u64,
    /// The encoded order.
    pub blob: BlobRef,
}

impl LogTails {
    /// Whether both outputs are empty.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// The tail of one output.
    pub fn of(&self, stream: Stream) -> Option<LogTail> {
        match stream {
            Stream::Stdout => self.stdout,
            Stream::Stderr => self.stderr,
        }
    }

    /// The blobs of the tails and of their order.
    pub fn blobs(&self) -> impl Iterator<Item = BlobRef> {
        let tails = self.stdout.into_iter().chain(self.stderr).map(|tail| tail.blob);
        tails.chain(self.order.map(|order| order.blob))
    }

    /// Merges each field by maximum. Of two tails of one output, the one that ends later is the newer one.
    pub(crate) fn merge(&mut self, other: &Self) {
        self.stdout = self.stdout.max(other.stdout);
        self.stderr = self.stderr.max(other.stderr);
        self.order = self.order.max(other.order);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::blob::Blob;

    #[test]
    fn final_result_is_encoded_as_in_older_versions() {
        let blob = Blob::new("42").reference();
        let (old, new) =
            (rmp_serde::to_vec_named(&blob).unwrap(), rmp_serde::to_vec_named(&ResultRef::left(blob)).unwrap());
        assert_eq!(old, new);
        assert_eq!(rmp_serde::from_slice::<ResultRef>(&old).unwrap(), ResultRef::left(blob));
        let posted = ResultRef::posted(3, blob);
        assert_eq!(rmp_serde::from_slice::<ResultRef>(&rmp_serde::to_vec_named(&posted).unwrap()).unwrap(), posted);
        assert!(posted < ResultRef::posted(4, Blob::new("1").reference()) && posted < ResultRef::left(blob));
    }

    #[test]
    fn tail_with_the_greater_end_offset_is_newer() {
        let tail = |offset, bytes: &'static str, at: Option<u64>| LogTail {
            offset,
            blob: Blob::new(bytes).reference(),
            as_of: at.map(Timestamp),
        };
        let tails = [tail(0, "abc", Some(9)), tail(0, "abcd", Some(1)), tail(3, "de", None)];
        assert!(tails.is_sorted());
    }
}
