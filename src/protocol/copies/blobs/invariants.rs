//! `Blobs` checks its references and its counts of bytes.

use std::collections::BTreeSet;

use flockwork_model::blob::BlobId;
use flockwork_model::id::ObjectId;

use super::{BlobLocation, Blobs};
use crate::invariant::{BrokenInvariant, ensure_equal};

impl Blobs {
    /// `needed` has each blob with each job that needs it.
    pub(crate) fn check_invariants(&self, mut needed: BTreeSet<(BlobId, ObjectId)>) -> Result<(), BrokenInvariant> {
        let mut surplus = BTreeSet::new();
        let mut stored_bytes = 0;
        let mut bytes_in_transit: u64 = self.requested.values().map(|(_, size)| size).sum();
        for (id, entry) in &self.entries {
            ensure_equal("a kept blob has a reference", entry.referenced_by.iter().next().is_some(), true)?;
            for job in entry.referenced_by.iter() {
                if !needed.remove(&(*id, job)) {
                    surplus.insert((*id, job));
                }
            }
            match entry.location {
                BlobLocation::Stored => stored_bytes += entry.size,
                BlobLocation::ToStore(_) => bytes_in_transit += entry.size,
                BlobLocation::Missing(_) => {}
            }
        }
        self.to_request.check_invariants(|id| self.is_missing(id))?;
        ensure_equal("differing references to blobs", surplus, needed)?;
        ensure_equal("bytes of stored blobs", self.stored_bytes, stored_bytes)?;
        ensure_equal("bytes of blobs in transit", self.bytes_in_transit, bytes_in_transit)
    }
}
