//! Encodes values for the database and checks them when they are read.
//!
//! | bytes | content |
//! |---|---|
//! | 0 | format, now [`FORMAT`] |
//! | 1 to 4 | CRC-32 of the format byte and the value, little-endian |
//! | 5 to the end | the value: MessagePack, or the plain bytes of a blob |
//!
//! MessagePack contains the names of the fields, so older and newer versions can read each other's values. The format
//! number increases only if older versions must not read a new value.

use flockwork_model::encoding;
use flockwork_model::job::Job;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The format that this version writes, and the newest that it reads.
pub(super) const FORMAT: u8 = 1;

/// The length of the format byte and the checksum.
pub(super) const HEADER_BYTES: usize = 5;

/// Why stored bytes cannot be used as a value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum Unreadable {
    /// There are fewer bytes than the header has.
    #[error("its value is incomplete")]
    Short,
    /// The bytes differ from those that were written.
    #[error("its checksum is wrong")]
    Checksum,
    /// A newer version has written the value.
    #[error("its value has format {0}, and this version reads only up to format {FORMAT}")]
    Newer(u8),
    /// The checksum is correct, but the bytes cannot be decoded.
    #[error("its value cannot be decoded: {0}")]
    Undecodable(String),
    /// The value can be decoded, but the record fails its validation.
    #[error("it is invalid: {0}")]
    Invalid(String),
}

/// Encodes `value` and replaces the content of `buffer`.
pub(super) fn pack<T: Serialize>(value: &T, buffer: &mut Vec<u8>) {
    pack_with(buffer, |buffer| rmp_serde::encode::write_named(buffer, value));
}

/// [`pack`] with the code that `model` has compiled.
pub(super) fn pack_job(job: &Job, buffer: &mut Vec<u8>) {
    pack_with(buffer, |buffer| encoding::append_job(buffer, job));
}

fn pack_with(buffer: &mut Vec<u8>, append: impl FnOnce(&mut Vec<u8>) -> Result<(), rmp_serde::encode::Error>) {
    buffer.clear();
    buffer.extend_from_slice(&[FORMAT, 0, 0, 0, 0]);
    append(buffer).expect("MessagePack can represent all stored types");
    let checksum = checksum(FORMAT, &buffer[HEADER_BYTES..]);
    buffer[1..HEADER_BYTES].copy_from_slice(&checksum.to_le_bytes());
}

/// Encodes `value` into a new buffer.
pub(super) fn packed<T: Serialize>(value: &T) -> Vec<u8> {
    let mut buffer = Vec::new();
    pack(value, &mut buffer);
    buffer
}

/// Stores `value` without encoding it as MessagePack, and replaces the content of `buffer`.
pub(super) fn pack_bytes(value: &[u8], buffer: &mut Vec<u8>) {
    buffer.clear();
    buffer.push(FORMAT);
    buffer.extend_from_slice(&checksum(FORMAT, value).to_le_bytes());
    buffer.extend_from_slice(value);
}

/// Decodes a value that [`pack`] has written.
pub(super) fn unpack<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Unreadable> {
    rmp_serde::from_slice(unpack_bytes(bytes)?).map_err(|error| Unreadable::Undecodable(error.to_string()))
}

/// [`unpack`] with the code that `model` has compiled.
pub(super) fn unpack_job(bytes: &[u8]) -> Result<Job, Unreadable> {
    encoding::read_job(unpack_bytes(bytes)?).map_err(|error| Unreadable::Undecodable(error.to_string()))
}

/// Returns the bytes that [`pack_bytes`] has written.
pub(super) fn unpack_bytes(bytes: &[u8]) -> Result<&[u8], Unreadable> {
    let Some(([format, stored @ ..], value)) = bytes.split_first_chunk::<HEADER_BYTES>() else {
        return Err(Unreadable::Short);
    };
    // The checksum is checked first, because a damaged format byte must not look like a newer format.
    if u32::from_le_bytes(*stored) != checksum(*format, value) {
        return Err(Unreadable::Checksum);
    }
    if *format > FORMAT {
        return Err(Unreadable::Newer(*format));
    }
    Ok(value)
}

fn checksum(format: u8, value: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&[format]);
    hasher.update(value);
    hasher.finalize()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_flipped_bit_is_detected() {
        let mut packed = Vec::new();
        pack(&("a value", 17), &mut packed);
        assert_eq!(unpack::<(String, u8)>(&packed), Ok(("a value".to_owned(), 17)));
        for bit in 0..packed.len() * 8 {
            let mut damaged = packed.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(unpack::<(String, u8)>(&damaged), Err(Unreadable::Checksum), "bit {bit}");
        }
        for end in 0..packed.len() {
            assert!(unpack::<(String, u8)>(&packed[..end]).is_err(), "cut at {end}");
        }
    }

    #[test]
    fn newer_formats_and_undecodable_values_are_distinguished_from_damage() {
        let packed = |format: u8, value: &[u8]| [&[format][..], &checksum(format, value).to_le_bytes(), value].concat();
        assert_eq!(unpack::<u8>(&packed(FORMAT + 1, &[1])), Err(Unreadable::Newer(FORMAT + 1)));
        assert!(matches!(unpack::<u8>(&packed(FORMAT, &[0xc1])), Err(Unreadable::Undecodable(_))));
    }
}
