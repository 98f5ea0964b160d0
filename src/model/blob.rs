//! Names bytes that are stored beside a record by their hash: checkpoints, results and log tails.
//!
//! - A record contains only a [`BlobRef`]: the hash and the size of the bytes.
//! - The reference of a [`Blob`] always matches its bytes. The constructor computes it, also when a blob is read from
//!   the wire.
//! - A blob never changes, so it needs no version and no merging.

use std::fmt;
use std::str::FromStr;

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// The maximum size of a checkpoint, in bytes.
pub const MAX_CHECKPOINT_BYTES: u64 = 16 << 20;

/// The maximum size of a result, in bytes.
pub const MAX_RESULT_BYTES: u64 = 64 << 10;

/// The maximum size of a log tail, in bytes. Each attempt has one tail for each of its two outputs.
pub const MAX_TAIL_BYTES: u64 = 16 << 10;

/// The BLAKE3 hash of a blob's bytes. As text, it has 64 hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BlobId(pub [u8; 32]);

impl fmt::Display for BlobId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for BlobId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0[..4].iter().try_for_each(|byte| write!(f, "{byte:02x}"))?;
        f.write_str("…")
    }
}

/// The error for a text that is not a valid [`BlobId`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("not a blob id: must have 64 hexadecimal digits")]
pub struct ParseBlobIdError;

impl FromStr for BlobId {
    type Err = ParseBlobIdError;

    fn from_str(text: &str) -> Result<Self, ParseBlobIdError> {
        let bytes = data_encoding::HEXLOWER_PERMISSIVE.decode(text.as_bytes()).map_err(|_| ParseBlobIdError)?;
        bytes.try_into().map(Self).map_err(|_| ParseBlobIdError)
    }
}

impl Serialize for BlobId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() { serializer.collect_str(self) } else { serializer.serialize_bytes(&self.0) }
    }
}

impl<'de> Deserialize<'de> for BlobId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if deserializer.is_human_readable() {
            return String::deserialize(deserializer)?.parse().map_err(de::Error::custom);
        }
        let bytes = serde_bytes::ByteBuf::deserialize(deserializer)?;
        bytes.into_vec().try_into().map(Self).map_err(|_| de::Error::custom("a blob id must have 32 bytes"))
    }
}

/// The id and size of a blob, as stored in a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct BlobRef {
    /// The hash of the content.
    pub id: BlobId,
    /// The size in bytes.
    pub size: u64,
}

/// Bytes together with their id and size. Cheap to clone.
#[derive(Clone, PartialEq, Eq)]
pub struct Blob {
    reference: BlobRef,
    bytes: Bytes,
}

impl Blob {
    /// Creates a blob and computes its id.
    pub fn new(bytes: impl Into<Bytes>) -> Self {
        let bytes = bytes.into();
        let id = BlobId(*blake3::hash(&bytes).as_bytes());
        Self { reference: BlobRef { id, size: bytes.len() as u64 }, bytes }
    }

    /// The id and size, as stored in a record.
    pub fn reference(&self) -> BlobRef {
        self.reference
    }

    /// The hash of the content.
    pub fn id(&self) -> BlobId {
        self.reference.id
    }

    /// The size in bytes.
    pub fn size(&self) -> u64 {
        self.reference.size
    }

    /// Returns the same blob, which keeps `guard` until the last reference to its bytes is dropped.
    #[must_use]
    pub fn with_guard(self, guard: impl Send + 'static) -> Self {
        struct Guarded<G>(Bytes, G);
        impl<G> AsRef<[u8]> for Guarded<G> {
            fn as_ref(&self) -> &[u8] {
                &self.0
            }
        }
        Self { bytes: Bytes::from_owner(Guarded(self.bytes, guard)), ..self }
    }

    /// The content.
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }
}

impl fmt::Debug for Blob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Blob").field("id", &self.reference.id).field("size", &self.reference.size).finish()
    }
}

/// Writes only the content, because the id follows from it.
impl Serialize for Blob {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.bytes)
    }
}

impl<'de> Deserialize<'de> for Blob {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Self::new(serde_bytes::ByteBuf::deserialize(deserializer)?.into_vec()))
    }
}

/// The result of asking another node for a blob.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BlobFetchResult {
    Found(Blob),
    /// The other node does not have the blob.
    Absent,
    /// The other node did not answer, or it sent a different blob.
    Failed,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_the_id_that_it_writes() {
        let blob = Blob::new(&b"state"[..]);
        assert_eq!(blob.id().to_string().parse(), Ok(blob.id()));
        assert_eq!("xy".parse::<BlobId>(), Err(ParseBlobIdError));
        assert!(blob.id().to_string()[2..].parse::<BlobId>().is_err());
        let packed = rmp_serde::to_vec_named(&blob.reference()).unwrap();
        assert_eq!(rmp_serde::from_slice::<BlobRef>(&packed).unwrap(), blob.reference());
    }

    #[test]
    fn deserialised_blob_has_the_id_of_its_bytes() {
        let blob = Blob::new(&b"state"[..]);
        let mut packed = rmp_serde::to_vec_named(&blob).unwrap();
        assert_eq!(rmp_serde::from_slice::<Blob>(&packed).unwrap(), blob);
        if let Some(last) = packed.last_mut() {
            *last ^= 1;
        }
        assert_ne!(rmp_serde::from_slice::<Blob>(&packed).unwrap().id(), blob.id());
    }
}
