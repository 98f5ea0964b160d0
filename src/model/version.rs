//! Defines the hash by which nodes compare records, partitions and rosters.

use serde::{Deserialize, Serialize};

/// The hash of a record's canonical bytes. Equal records have equal versions.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Version(pub u128);

impl Version {
    /// Computes the version of a record from its canonical bytes.
    pub fn of(canonical: &[u8]) -> Self {
        let hash = blake3::hash(canonical);
        Self(u128::from_be_bytes(hash.as_bytes()[..16].try_into().expect("16 of 32 bytes")))
    }
}

impl std::fmt::Debug for Version {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}
