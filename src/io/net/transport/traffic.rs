//! Counts the traffic of the peer connections for the metrics.
//!
//! - The frames by which nodes compare their records are also counted separately.
//! - Bytes are those of whole frames with their length fields. Greetings and the headers of lower layers are not
//!   included.
//! - A frame counts as sent when it is in the queue of a link. Some of these frames are lost if the connection breaks.

use std::sync::atomic::{AtomicU64, Ordering};

use flockwork_model::wire::{Frame, Message};

/// The size of the length field before each frame.
const LENGTH_BYTES: usize = 4;

/// The traffic of all links since the start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Traffic {
    /// Frames that were queued for peers.
    pub sent: Count,
    /// Frames that were received from peers.
    pub received: Count,
    /// The part of `sent` by which nodes compare what they store, including the records that they fetch.
    pub comparison_sent: Count,
    /// The same part of `received`.
    pub comparison_received: Count,
}

/// A number of frames and their size.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Count {
    /// The number of frames.
    pub frames: u64,
    /// Their total size in bytes.
    pub bytes: u64,
}

/// The counters behind [`Traffic`].
#[derive(Debug, Default)]
pub(super) struct Meters {
    sent: Meter,
    received: Meter,
    comparison_sent: Meter,
    comparison_received: Meter,
}

#[derive(Debug, Default)]
struct Meter {
    frames: AtomicU64,
    bytes: AtomicU64,
}

impl Meter {
    fn add(&self, bytes: usize) {
        self.frames.fetch_add(1, Ordering::Relaxed);
        self.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    fn read(&self) -> Count {
        Count { frames: self.frames.load(Ordering::Relaxed), bytes: self.bytes.load(Ordering::Relaxed) }
    }
}

impl Meters {
    pub(super) fn count_sent(&self, frame: Option<&Frame>, encoded_bytes: usize) {
        self.sent.add(encoded_bytes + LENGTH_BYTES);
        if frame.is_some_and(is_comparison) {
            self.comparison_sent.add(encoded_bytes + LENGTH_BYTES);
        }
    }

    pub(super) fn count_received(&self, frame: Option<&Frame>, encoded_bytes: usize) {
        self.received.add(encoded_bytes + LENGTH_BYTES);
        if frame.is_some_and(is_comparison) {
            self.comparison_received.add(encoded_bytes + LENGTH_BYTES);
        }
    }

    pub(super) fn read(&self) -> Traffic {
        Traffic {
            sent: self.sent.read(),
            received: self.received.read(),
            comparison_sent: self.comparison_sent.read(),
            comparison_received: self.comparison_received.read(),
        }
    }
}

fn is_comparison(frame: &Frame) -> bool {
    let Frame::Message(message) = frame else {
        return false;
    };
    matches!(
        message,
        Message::Compare { .. } | Message::Differences { .. } | Message::Fetch { .. } | Message::Fetched { .. }
    )
}
