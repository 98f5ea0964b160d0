//! Compresses the bytes of files for the network, with zstd at level 1. Hashes and disks always have the raw bytes.
//!
//! - A sample decides first, so bytes that are compressed already cost little CPU time.
//! - Unpacking needs no more memory than the size that the caller allows, whatever the frame claims.

mod frames;
pub mod locality;

use std::io;

pub use self::frames::{MIN_PACKED_BYTES, Packer, Unpacker, ZSTD, frame};

pub const LEVEL: i32 = 1;

const SAMPLE_BYTES: usize = 16 << 10;

/// Whether the beginning of `bytes` shrinks enough for compression to pay.
pub fn is_compressible(bytes: &[u8]) -> bool {
    pack_whole(&bytes[..bytes.len().min(SAMPLE_BYTES)]).is_some()
}

/// Returns one zstd frame, or `None` if it would save less than a tenth.
pub fn pack(bytes: &[u8]) -> Option<Vec<u8>> {
    if bytes.len() > SAMPLE_BYTES && !is_compressible(bytes) {
        return None;
    }
    pack_whole(bytes)
}

fn pack_whole(bytes: &[u8]) -> Option<Vec<u8>> {
    zstd::bulk::compress(bytes, LEVEL).ok().filter(|packed| packed.len() < bytes.len() - bytes.len() / 10)
}

/// Unpacks whole frames. Fails if they are damaged, or contain more than `max_bytes`.
pub fn unpack(packed: &[u8], max_bytes: usize) -> io::Result<Vec<u8>> {
    zstd::bulk::decompress(packed, max_bytes).map_err(|error| {
        let message = format!("the compressed data are damaged, or unpack to more than {max_bytes} bytes: {error}");
        io::Error::new(io::ErrorKind::InvalidData, message)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_compressible_bytes_are_packed() {
        let text = b"1700000000,sensor7,21.5,ok\n".repeat(10_000);
        assert_eq!(unpack(&pack(&text).unwrap(), text.len()).unwrap(), text);
        let noise: Vec<u8> = (0..100_000).map(|_| rand::random()).collect();
        assert_eq!(pack(&noise), None);
        assert_eq!(pack(&[]), None);
    }

    #[test]
    fn damaged_and_oversized_frames_are_refused() {
        let packed = pack(&vec![0; 1 << 20]).unwrap();
        assert!(unpack(&packed, (1 << 20) - 1).is_err());
        assert!(unpack(&packed[..packed.len() - 1], 1 << 20).is_err());
    }
}
