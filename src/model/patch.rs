//! A `Patch` carries a piece between a client and a node as ranges of a file that the receiver has, plus new bytes.
//!
//! 1. The receiver sends the [`signature`] of each piece of its file, the *base*.
//! 2. The sender cuts its piece into chunks in the same way, and leaves out those that the base has.
//! 3. The receiver [rebuilds](Rebuild) the piece, and checks its hash.
//!
//! FastCDC ends a chunk where the content says so. After an inserted line, all later chunks are therefore the same as before,
//! although all pieces differ. No chunk is ever stored, and two releases that cut differently only send more bytes.

use std::collections::BTreeSet;

use data_encoding::BASE64;
use fastcdc::v2020::FastCDC;
use serde::{Deserialize, Serialize};

use crate::blob::{Blob, BlobRef};
use crate::encoding;
use crate::file::PIECE_BYTES;

/// A smaller change is sent whole, because that takes less time than a further round trip.
pub const MIN_PATCHED_BYTES: u64 = 128 << 10;

/// The size of an encoded patch that has only new bytes, with room for the other fields.
pub const MAX_PATCH_BYTES: usize = PIECE_BYTES + (1 << 10);

/// One request asks for the signatures of at most so many pieces. The node reads them all.
pub const MAX_SIGNED_PIECES: usize = 16;

/// Each chunk costs 8 bytes of a signature, and each change costs about one chunk.
const AVERAGE_CHUNK_BYTES: usize = 16 << 10;

/// One patch uses at most so many pieces of the base, because the receiver reads each of them whole.
const MAX_BASE_PIECES: usize = 8;

/// The signatures of pieces.
#[derive(Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Signatures {
    /// For each piece, 8 bytes for each of its chunks, in Base64. Empty for a piece that cannot be read.
    pub pieces: Vec<String>,
}

/// The reason why a patch or a signature is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidPatch(&'static str);

/// The length minus one in two bytes, and six bytes of the hash. The hash of the piece reveals a false match.
type ChunkKey = [u8; 8];

fn chunks_of(piece: &[u8]) -> impl Iterator<Item = (ChunkKey, &[u8])> {
    FastCDC::new(piece, AVERAGE_CHUNK_BYTES / 4, AVERAGE_CHUNK_BYTES, AVERAGE_CHUNK_BYTES * 4).map(move |chunk| {
        let bytes = &piece[chunk.offset..][..chunk.length];
        let mut key: ChunkKey = blake3::hash(bytes).as_bytes().as_chunks().0[0];
        key[..2].copy_from_slice(&((chunk.length - 1) as u16).to_le_bytes());
        (key, bytes)
    })
}

pub fn signature(piece: &[u8]) -> String {
    BASE64.encode(&chunks_of(piece).flat_map(|(key, _)| key).collect::<Vec<u8>>())
}

/// The chunks that the receiver has, sorted by their keys. Each has the number of its piece, and its offset there.
#[derive(Debug)]
pub struct Base(Vec<(ChunkKey, u32, u32)>);

impl Base {
    /// Takes signatures with the numbers of their pieces, counted from 0.
    ///
    /// # Errors
    /// A signature is not Base64.
    pub fn of(signatures: impl IntoIterator<Item = (u32, String)>) -> Result<Self, InvalidPatch> {
        let mut chunks = Vec::new();
        for (piece, text) in signatures {
            let keys = BASE64.decode(text.as_bytes()).map_err(|_| InvalidPatch("must have signatures in Base64"))?;
            let mut offset = 0_u32;
            for key in keys.as_chunks::<8>().0 {
                chunks.push((*key, piece, offset));
                offset = offset.saturating_add(u32::from(u16::from_le_bytes([key[0], key[1]])) + 1);
            }
        }
        chunks.sort_unstable();
        chunks.dedup_by_key(|(key, ..)| *key);
        Ok(Self(chunks))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the encoded patch that makes `piece` from this base.
    pub fn patch_for(&self, piece: &Blob) -> Vec<u8> {
        let mut patch = Patch { piece: piece.reference(), ranges: Vec::new(), new_bytes: Vec::new() };
        let mut used = BTreeSet::new();
        let mut to = 0;
        for (key, bytes) in chunks_of(piece.bytes()) {
            let length = bytes.len() as u32;
            match self.0.binary_search_by_key(&key, |(key, ..)| *key).map(|at| self.0[at]) {
                Ok((_, base_piece, from)) if used.len() < MAX_BASE_PIECES || used.contains(&base_piece) => {
                    used.insert(base_piece);
                    patch.add(Range { base_piece, from, to, length });
                }
                Ok(_) | Err(_) => patch.new_bytes.extend_from_slice(bytes),
            }
            to += length;
        }
        encoding::to_vec(&patch).expect("MessagePack can write numbers and bytes")
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct Patch {
    piece: BlobRef,
    /// In the order of the new piece.
    ranges: Vec<Range>,
    /// The content of all gaps between the ranges.
    #[serde(with = "serde_bytes")]
    new_bytes: Vec<u8>,
}

/// Bytes that are at the offset `from` in a piece of the base, and belong at the offset `to` of the new piece.
#[derive(Debug, Serialize, Deserialize)]
struct Range {
    base_piece: u32,
    from: u32,
    to: u32,
    length: u32,
}

impl Patch {
    fn add(&mut self, next: Range) {
        let is_continued = |last: &Range| {
            (last.base_piece, last.from.saturating_add(last.length), last.to + last.length)
                == (next.base_piece, next.from, next.to)
        };
        match self.ranges.last_mut() {
            Some(last) if is_continued(last) => last.length += next.length,
            Some(_) | None => self.ranges.push(next),
        }
    }
}

/// A piece that has the new bytes of its patch, and takes the pieces of the base one at a time.
#[derive(Debug)]
pub struct Rebuild {
    piece: BlobRef,
    ranges: Vec<Range>,
    bytes: Vec<u8>,
}

impl Rebuild {
    /// # Errors
    /// The bytes are no patch, or exceed its limits.
    pub fn of(encoded: &[u8]) -> Result<Self, InvalidPatch> {
        let Patch { piece, ranges, new_bytes } =
            rmp_serde::from_slice(encoded).map_err(|_| InvalidPatch("must be a patch in MessagePack"))?;
        let copied: u64 = ranges.iter().map(|range| u64::from(range.length)).sum();
        if piece.size > PIECE_BYTES as u64 || copied + new_bytes.len() as u64 != piece.size {
            return Err(InvalidPatch("must have ranges and new bytes that add up to a piece of at most 4 MiB"));
        }
        let mut bytes = Vec::with_capacity(piece.size as usize);
        let mut rest = new_bytes.as_slice();
        for range in &ranges {
            let gap = (range.to as usize).checked_sub(bytes.len()).and_then(|length| rest.split_off(..length));
            bytes.extend_from_slice(gap.ok_or(InvalidPatch("must have ordered ranges, and new bytes for each gap"))?);
            bytes.resize(bytes.len() + range.length as usize, 0);
        }
        bytes.extend_from_slice(rest);
        let rebuild = Self { piece, ranges, bytes };
        if rebuild.base_pieces().len() > MAX_BASE_PIECES {
            return Err(InvalidPatch("must use at most 8 pieces of the base"));
        }
        Ok(rebuild)
    }

    /// The numbers of the pieces that [`copy_from`](Self::copy_from) must get.
    pub fn base_pieces(&self) -> BTreeSet<u32> {
        self.ranges.iter().map(|range| range.base_piece).collect()
    }

    /// # Errors
    /// A range lies outside of `content`.
    pub fn copy_from(&mut self, base_piece: u32, content: &[u8]) -> Result<(), InvalidPatch> {
        for range in self.ranges.iter().filter(|range| range.base_piece == base_piece) {
            let source = content.get(range.from as usize..).and_then(|rest| rest.get(..range.length as usize));
            let source = source.ok_or(InvalidPatch("must have only ranges within the base"))?;
            self.bytes[range.to as usize..][..source.len()].copy_from_slice(source);
        }
        Ok(())
    }

    /// # Errors
    /// The result is another piece than the sender has meant.
    pub fn finish(self) -> Result<Blob, InvalidPatch> {
        let blob = Blob::new(self.bytes);
        if blob.reference() == self.piece { Ok(blob) } else { Err(InvalidPatch("must give the hash that it names")) }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn noise(seed: u8, length: usize) -> Vec<u8> {
        let mut bytes = vec![0; length];
        blake3::Hasher::new().update(&[seed]).finalize_xof().fill(&mut bytes);
        bytes
    }

    fn patch(old: &[Vec<u8>], new: &[u8]) -> Vec<u8> {
        Base::of((0..).zip(old.iter().map(|piece| signature(piece)))).unwrap().patch_for(&Blob::new(new.to_vec()))
    }

    fn apply(old: &[Vec<u8>], patch: &[u8]) -> Result<Blob, InvalidPatch> {
        let mut rebuild = Rebuild::of(patch)?;
        for number in rebuild.base_pieces() {
            rebuild.copy_from(number, old.get(number as usize).map_or(&[][..], Vec::as_slice))?;
        }
        rebuild.finish()
    }

    #[test]
    fn patch_for_shifted_content_is_small() {
        let old = [noise(1, 1 << 20), noise(2, 1 << 20)];
        let new = [&b"a new row\n"[..], &old[0], &old[1]].concat();
        let patch = patch(&old, &new);
        assert!(patch.len() < 150_000, "{}", patch.len());
        assert!(apply(&old, &patch).unwrap().bytes()[..] == new[..]);
    }

    #[test]
    fn patch_keeps_its_limits_for_unrelated_and_scattered_content() {
        let old: Vec<Vec<u8>> = (0..12).map(|seed| noise(seed, 200_000)).collect();
        for new in [old.concat(), noise(99, PIECE_BYTES), Vec::new()] {
            let patch = patch(&old, &new);
            assert!(patch.len() <= MAX_PATCH_BYTES && apply(&old, &patch).unwrap().bytes()[..] == new[..]);
        }
    }

    #[test]
    fn base_that_has_changed_since_its_signature_is_noticed() {
        let mut old = [noise(1, 100_000)];
        let patch = patch(&old, &old[0]);
        old[0][5] ^= 1;
        assert_eq!(apply(&old, &patch), Err(InvalidPatch("must give the hash that it names")));
        old[0].pop();
        assert_eq!(apply(&old, &patch), Err(InvalidPatch("must have only ranges within the base")));
    }

    proptest! {
        #[test]
        fn patch_rebuilds_any_edit(at in 0..150_000_usize, removed in 0..50_000_usize, added in 0..50_000_usize) {
            let old = [noise(1, 200_000)];
            let new = [&old[0][..at], &noise(2, added), &old[0][at + removed..]].concat();
            prop_assert!(apply(&old, &patch(&old, &new)).unwrap().bytes()[..] == new[..]);
        }

        #[test]
        fn patch_with_arbitrary_ranges_is_refused(numbers in prop::collection::vec((0..40_u32, 0..40_u32, 0..40_u32), 1..4)) {
            let ranges: Vec<Range> = numbers.iter().map(|&(from, to, length)| Range { base_piece: 0, from, to, length }).collect();
            let size = ranges.iter().map(|range| range.length as usize).sum::<usize>() + 20;
            let patch = Patch { piece: Blob::new(vec![9; size]).reference(), ranges, new_bytes: vec![1; 20] };
            prop_assert!(apply(&[vec![2; 60]], &encoding::to_vec(&patch).unwrap()).is_err());
        }
    }
}
