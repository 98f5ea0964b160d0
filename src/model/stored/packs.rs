//! Puts the small files of a directory into *packs*: pieces that hold their contents one after the other.
//!
//! The hash of a path decides where a pack ends, as in content-defined chunking. So a new or changed file changes one or two packs.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::blob::Blob;
use crate::file::{FileContent, FileRef, PIECE_BYTES};
use crate::request::{ErrorCode, RequestError};
use crate::stored::needs_packs;

/// A directory with fewer files has no packs.
const MIN_PACKED_FILES: usize = 64;
/// Each file counts with so many further bytes, so that a pack of tiny files ends too.
const BYTES_PER_FILE: u64 = 512;

/// The size of packs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Packing {
    /// For a directory whose record lists its files. The packs follow from that list, and are no part of its id.
    Fine,
    /// For a directory with [shards](super::shards).
    Coarse,
}

impl Packing {
    /// Returns the packing for a directory with these files.
    pub fn of<'a>(paths: impl ExactSizeIterator<Item = &'a String>, allows_fine: bool) -> Option<Self> {
        let is_worth_it = allows_fine && paths.len() >= MIN_PACKED_FILES;
        if needs_packs(paths) { Some(Self::Coarse) } else { is_worth_it.then_some(Self::Fine) }
    }

    /// The largest file that shares a piece with others.
    pub fn max_file_bytes(self) -> u64 {
        match self {
            Self::Fine => 64 << 10,
            Self::Coarse => 256 << 10,
        }
    }

    pub fn max_pack_bytes(self) -> u64 {
        match self {
            Self::Fine => 320 << 10,
            Self::Coarse => PIECE_BYTES as u64,
        }
    }

    fn mean_pack_bytes(self) -> u64 {
        match self {
            Self::Fine => 128 << 10,
            Self::Coarse => 1 << 20,
        }
    }
}

/// Returns the files of each fine pack of a directory. Stored directories rely on this division, so it must never change.
pub fn fine_groups(directory: &BTreeMap<String, FileRef>) -> Vec<Vec<FileRef>> {
    let (mut groups, mut group, mut cutter) = (Vec::new(), Vec::new(), PackCutter::new(Packing::Fine));
    for (path, file) in directory {
        if !path.starts_with('/') && file.size <= Packing::Fine.max_file_bytes() {
            group.push(*file);
            if cutter.ends_with(path, file.size) {
                groups.push(std::mem::take(&mut group));
            }
        }
    }
    if !group.is_empty() {
        groups.push(group);
    }
    groups
}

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
#[derive(Debug)]
pub struct PackCutter {
    packing: Packing,
    bytes: u64,
}

impl PackCutter {
    pub fn new(packing: Packing) -> Self {
        Self { packing, bytes: 0 }
    }

    /// Adds an entry of at most [`Packing::max_file_bytes`], and returns whether it is the last one of its group.
    pub fn ends_with(&mut self, path: &str, bytes: u64) -> bool {
        let [a, b, c, d, ..] = *blake3::hash(path.as_bytes()).as_bytes();
        self.bytes += bytes + BYTES_PER_FILE;
        let is_last = u64::from(u32::from_le_bytes([a, b, c, d])) % self.packing.mean_pack_bytes()
            < bytes + BYTES_PER_FILE
            || self.bytes + self.packing.max_file_bytes() > self.packing.max_pack_bytes();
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::ObjectId;

    #[test]
    fn fine_packs_end_where_stored_directories_expect() {
        let file =
            |number: u64| (format!("{number:03}"), FileRef { id: ObjectId(0), size: number * 400, executable: false });
        let lengths: Vec<usize> = fine_groups(&(0..200).map(file).collect()).iter().map(Vec::len).collect();
        assert_eq!(
            lengths,
            [
                24, 1, 8, 11, 7, 4, 10, 5, 3, 4, 3, 2, 3, 8, 3, 2, 2, 2, 5, 1, 4, 2, 2, 6, 1, 3, 1, 2, 1, 2, 1, 3, 2,
                1, 4, 4, 2, 2, 1, 1, 3, 1, 1, 1, 5
            ]
        );
    }
}
