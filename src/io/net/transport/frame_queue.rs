//! Holds the encoded frames that wait for one link, and lets probes overtake the others.

use std::io;

use bytes::{Buf, Bytes, BytesMut};

use super::connection;

/// A batch ends with the frame that reaches this size. A probe waits for at most one batch.
const BATCH_BYTES: usize = 256 << 10;
/// The size of the length field before each frame.
const LENGTH_BYTES: usize = 4;

/// Frames with their length fields, ready to be written.
#[derive(Debug, Default)]
pub(super) struct FrameQueue {
    urgent: BytesMut,
    ordinary: BytesMut,
    frames: usize,
}

impl FrameQueue {
    pub(super) fn frames(&self) -> usize {
        self.frames
    }

    pub(super) fn bytes(&self) -> usize {
        self.urgent.len() + self.ordinary.len()
    }

    /// Adds a frame, unless those of its kind would then take more than `max_bytes`.
    pub(super) fn push(&mut self, encoded: Bytes, is_urgent: bool, max_bytes: usize) -> io::Result<()> {
        let buffer = if is_urgent { &mut self.urgent } else { &mut self.ordinary };
        if buffer.len() + encoded.len() > max_bytes {
            return Err(io::ErrorKind::StorageFull.into());
        }
        connection::append(encoded, buffer)?;
        self.frames += 1;
        Ok(())
    }

    /// Takes the next batch of whole frames, and returns their number too.
    pub(super) fn take(&mut self) -> Option<(BytesMut, usize)> {
        let buffer = if self.urgent.is_empty() { &mut self.ordinary } else { &mut self.urgent };
        let (mut bytes, mut frames) = (0, 0);
        while bytes < buffer.len().min(BATCH_BYTES) {
            bytes += LENGTH_BYTES + (&buffer[bytes..]).get_u32() as usize;
            frames += 1;
        }
        self.frames -= frames;
        // An empty queue keeps no memory.
        let batch = if bytes == buffer.len() { std::mem::take(buffer) } else { buffer.split_to(bytes) };
        (frames > 0).then_some((batch, frames))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probe_waits_for_one_batch_and_fits_into_a_full_queue() {
        let (mut queue, most) = (FrameQueue::default(), 4 * BATCH_BYTES);
        let large = |byte| Bytes::from(vec![byte; BATCH_BYTES]);
        let pushed: Vec<bool> = (1..=4).map(|byte| queue.push(large(byte), false, most).is_ok()).collect();
        assert_eq!(pushed, [true, true, true, false]);
        let next = |queue: &mut FrameQueue| queue.take().map(|(batch, frames)| (batch[LENGTH_BYTES], frames));
        assert_eq!(next(&mut queue), Some((1, 1)));
        queue.push(Bytes::from_static(&[9]), true, most).unwrap();
        let rest: Vec<_> = std::iter::from_fn(|| next(&mut queue)).collect();
        assert_eq!((rest, queue.frames(), queue.bytes()), (vec![(9, 1), (2, 1), (3, 1)], 0, 0));
    }
}
