//! Defines the file that `flockwork export` writes and `flockwork import` reads.
//!
//! ```text
//! "flockwork export 1\n"   entry   entry   ...   Entry::End
//! ```
//!
//! - An entry is its length in four bytes, big-endian, and an [`Entry`] as MessagePack. Entries have no certain order.
//! - Only the pieces before [`Entry::Start`] are special: each is a page of usage counters. Releases before 0.6.0 take
//!   them for unused files.
//! - The last entry has the hash of all bytes before it. So a reader notices a truncated or damaged file.
//! - Records have the form in which nodes store them, so later releases read them.
//! - [`FORMAT_VERSION`] grows when an older release would misread a file.

pub mod records;

use std::ops::Range;

use serde::{Deserialize, Serialize};

use self::records::ExportedJob;
use crate::blob::{Blob, BlobId};
use crate::encoding::{self, read_untrusted};
use crate::file::FileContent;
use crate::time::Timestamp;

/// The first bytes of every export. The version of the format and a line end follow.
pub const SIGNATURE: &str = "flockwork export ";

/// The version of the format that this release writes, and the highest one that it reads.
pub const FORMAT_VERSION: u32 = 1;

/// The maximum size of an entry, in bytes. A job with the largest spec and the largest checkpoint fits.
pub const MAX_ENTRY_BYTES: usize = 32 << 20;

/// The maximum length of the first line, in bytes.
const MAX_FIRST_LINE_BYTES: usize = 32;

/// The size of the length before each entry, in bytes.
const LENGTH_BYTES: usize = 4;

/// A part of an export.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Entry {
    /// The time at which the export began. Later changes of the cluster may be missing.
    Start(Timestamp),
    /// A job, an array, a task, a schedule, a run or a queue setting.
    Job(Box<ExportedJob>),
    /// The bytes of a piece of a stored file.
    Piece(Blob),
    /// The pieces of a large stored file, or the files of a stored directory.
    Parts(FileContent),
    /// A sentence about data that is missing, or that is likely to be missing.
    Gap(String),
    /// A sentence about a member that was absent, while other nodes had the acknowledged jobs.
    Warning(String),
    /// The hash of all bytes before this entry.
    End(BlobId),
}

/// The reason why bytes are no export that this release can use.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// The bytes do not begin like an export.
    #[error("is no file of `flockwork export`")]
    Foreign,
    /// A later release has written the bytes, in this version of the format.
    #[error("has format {0}, and this version of flockwork reads only format {FORMAT_VERSION}")]
    LaterFormat(u32),
    /// The last entry is missing.
    #[error("is truncated: its end is missing")]
    Truncated,
    /// Bytes were changed or added.
    #[error("is damaged: {0}")]
    Damaged(String),
}

impl Entry {
    /// Reads the bytes at a position that [`Reader::poll_entry`] has returned.
    ///
    /// # Errors
    /// The bytes are no entry.
    pub fn decode(bytes: &[u8]) -> Result<Self, ReadError> {
        read_untrusted(bytes).map_err(|error| ReadError::Damaged(format!("an entry cannot be read ({error})")))
    }
}

/// Turns entries into the bytes of an export.
#[derive(Debug)]
pub struct Writer {
    hasher: blake3::Hasher,
}

impl Writer {
    /// Returns a writer, and the first bytes of the export.
    pub fn begin() -> (Self, Vec<u8>) {
        let (mut hasher, bytes) = (blake3::Hasher::new(), format!("{SIGNATURE}{FORMAT_VERSION}\n").into_bytes());
        hasher.update(&bytes);
        (Self { hasher }, bytes)
    }

    /// Returns the next bytes of the export.
    pub fn write(&mut self, entry: &Entry) -> Vec<u8> {
        let encoded = encoding::to_vec(entry).expect("MessagePack can write every entry");
        let bytes = [&(encoded.len() as u32).to_be_bytes()[..], &encoded].concat();
        self.hasher.update(&bytes);
        bytes
    }

    /// Returns the last bytes of the export.
    pub fn finish(mut self) -> Vec<u8> {
        let hash = BlobId(*self.hasher.finalize().as_bytes());
        self.write(&Entry::End(hash))
    }
}

/// Turns the bytes of an export into entries. It keeps only the bytes of entries that it has not returned yet.
#[derive(Debug, Default)]
pub struct Reader {
    /// The hash of the bytes that were read. Its count is the position in the export.
    hasher: blake3::Hasher,
    buffer: Vec<u8>,
    /// The number of bytes in `buffer` that were read.
    read: usize,
    has_ended: bool,
}

impl Reader {
    /// Takes the next bytes of the export.
    pub fn handle_bytes(&mut self, bytes: &[u8]) {
        self.buffer.drain(..std::mem::take(&mut self.read));
        self.buffer.extend_from_slice(bytes);
    }

    /// Returns the next entry and its position in the export, or `None` if it needs more bytes. Checks [`Entry::End`], and
    /// leaves it out.
    ///
    /// # Errors
    /// The bytes are no export, or were changed.
    pub fn poll_entry(&mut self) -> Result<Option<(Range<u64>, Entry)>, ReadError> {
        if self.has_ended || self.hasher.count() == 0 && !self.read_first_line()? {
            return Ok(None);
        }
        let Some((length, rest)) = self.buffer[self.read..].split_first_chunk::<LENGTH_BYTES>() else {
            return Ok(None);
        };
        let length = u32::from_be_bytes(*length) as usize;
        if length > MAX_ENTRY_BYTES {
            return Err(ReadError::Damaged(format!("the entry at byte {} is too long", self.hasher.count())));
        }
        let Some(bytes) = rest.get(..length) else { return Ok(None) };
        let entry = Entry::decode(bytes)?;
        if let Entry::End(hash) = &entry {
            if self.hasher.finalize() != hash.0 {
                return Err(ReadError::Damaged("its content does not match its checksum".to_owned()));
            }
            self.has_ended = true;
        }
        self.advance(LENGTH_BYTES + length);
        let end = self.hasher.count();
        Ok((!self.has_ended).then_some((end - length as u64..end, entry)))
    }

    /// Checks that the export was whole. The caller has read all entries.
    ///
    /// # Errors
    /// The end is missing, or bytes follow it.
    pub fn finish(self) -> Result<(), ReadError> {
        match self.has_ended {
            true if self.read < self.buffer.len() => Err(ReadError::Damaged("bytes follow its end".to_owned())),
            true => Ok(()),
            false if self.hasher.count() == 0 && !self.buffer.starts_with(SIGNATURE.as_bytes()) => {
                Err(ReadError::Foreign)
            }
            false => Err(ReadError::Truncated),
        }
    }

    /// Returns `false` if the line is not whole yet.
    fn read_first_line(&mut self) -> Result<bool, ReadError> {
        let Some(end) = self.buffer.iter().take(MAX_FIRST_LINE_BYTES).position(|byte| *byte == b'\n') else {
            return if self.buffer.len() < MAX_FIRST_LINE_BYTES { Ok(false) } else { Err(ReadError::Foreign) };
        };
        let line = std::str::from_utf8(&self.buffer[..end]).ok();
        match line.and_then(|line| line.strip_prefix(SIGNATURE)?.parse().ok()) {
            Some(FORMAT_VERSION) => self.advance(end + 1),
            Some(0) | None => return Err(ReadError::Foreign),
            Some(later) => return Err(ReadError::LaterFormat(later)),
        }
        Ok(true)
    }

    fn advance(&mut self, bytes: usize) {
        self.hasher.update(&self.buffer[self.read..self.read + bytes]);
        self.read += bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> (Vec<Entry>, Vec<u8>) {
        let entries = vec![Entry::Start(Timestamp(7)), Entry::Piece(Blob::new("abc")), Entry::Gap("b is down".into())];
        let (mut writer, mut bytes) = Writer::begin();
        bytes.extend(entries.iter().flat_map(|entry| writer.write(entry)));
        bytes.extend(writer.finish());
        (entries, bytes)
    }

    fn read(bytes: &[u8], at_once: usize) -> Result<Vec<Entry>, ReadError> {
        let (mut reader, mut entries) = (Reader::default(), Vec::new());
        for part in bytes.chunks(at_once) {
            reader.handle_bytes(part);
            while let Some((at, entry)) = reader.poll_entry()? {
                assert_eq!(Entry::decode(&bytes[at.start as usize..at.end as usize]).as_ref(), Ok(&entry));
                entries.push(entry);
            }
        }
        reader.finish().map(|()| entries)
    }

    #[test]
    fn entries_are_read_from_parts_of_any_size() {
        let (entries, bytes) = sample();
        for at_once in 1..=bytes.len() {
            assert_eq!(read(&bytes, at_once).as_ref(), Ok(&entries));
        }
    }

    #[test]
    fn every_truncation_and_every_changed_byte_is_noticed() {
        let (_, bytes) = sample();
        for length in SIGNATURE.len()..bytes.len() {
            assert_eq!(read(&bytes[..length], 9), Err(ReadError::Truncated));
        }
        for at in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 1;
            assert!(read(&changed, 9).is_err(), "byte {at}");
        }
        assert!(matches!(read(&bytes.repeat(2), 9), Err(ReadError::Damaged(_))));
    }

    #[test]
    fn first_line_names_the_format() {
        assert_eq!(read(b"flockwork export 2\nnew", 9), Err(ReadError::LaterFormat(2)));
        for foreign in [&b""[..], b"{}", b"a,b\n1,2\n", &[0; 99]] {
            assert_eq!(read(foreign, 9), Err(ReadError::Foreign));
        }
    }
}
