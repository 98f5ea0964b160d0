//! Puts the small files of a large directory into *packs*: pieces that hold their contents one after the other.
//!
//! The hash of a path decides where a pack ends, as in content-defined chunking. So a new or changed file changes one or two packs.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::blob::Blob;
use crate::file::{FileContent, FileRef, PIECE_BYTES};
use crate::request::{ErrorCode, RequestError};

/// The largest file that shares a piece with others, in bytes.
pub const MAX_PACKED_BYTES: u64 = 256 << 10;
const MEAN_PACK_BYTES: u64 = 1 << 20;
/// Each file counts with so many further bytes, so that a pack of tiny files ends too.
const BYTES_PER_FILE: u64 = 512;

/// Where the content of a small file is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct PackPlace {
    /// The stored file that holds the contents of many small ones.
    pub pack: FileRef,
    /// The position of the content in the pack, in bytes.
    pub offset: u32,
}

impl PackPlace {
    /// Returns the content of `file`, given that of the pack.
    ///
    /// # Errors
    /// The pack is too short. Any client can have stored the directory.
    pub fn cut(self, pack: &Bytes, file: FileRef) -> Result<Bytes, RequestError> {
        let content = pack.get(self.offset as usize..).and_then(|rest| rest.get(..usize::try_from(file.size).ok()?));
        let outside = || RequestError::new(ErrorCode::Conflict, "the directory names a file outside of its pack");
        content.map(|content| pack.slice_ref(content)).ok_or_else(outside)
    }
}

/// Divides entries, in the order of their paths, into groups that fit into a piece.
#[derive(Debug, Default)]
pub struct PackCutter {
    bytes: u64,
}

impl PackCutter {
    /// Adds an entry of at most [`MAX_PACKED_BYTES`], and returns whether it is the last one of its group.
    pub fn ends_with(&mut self, path: &str, bytes: u64) -> bool {
        let [a, b, c, d, ..] = *blake3::hash(path.as_bytes()).as_bytes();
        self.bytes += bytes + BYTES_PER_FILE;
        let is_last = u64::from(u32::from_le_bytes([a, b, c, d])) % MEAN_PACK_BYTES < bytes + BYTES_PER_FILE
            || self.bytes + MAX_PACKED_BYTES > PIECE_BYTES as u64;
        if is_last {
            self.bytes = 0;
        }
        is_last
    }
}

/// A pack that is being filled.
#[derive(Debug, Default)]
pub struct Pack {
    pub bytes: Vec<u8>,
}

impl Pack {
    /// Adds a content. Returns the reference that it would have as a stored file, and its offset.
    pub fn add(&mut self, content: Vec<u8>) -> (FileRef, u32) {
        let offset = self.bytes.len() as u32;
        self.bytes.extend_from_slice(&content);
        (FileContent::Piece(Blob::new(content).reference()).reference(), offset)
    }
}
