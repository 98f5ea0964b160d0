//! `FetchQueue` orders the missing blobs that can be requested, so that work comes before repair.

use std::collections::{BTreeMap, BTreeSet};

use flockwork_model::blob::{BlobId, BlobRef};
use flockwork_model::file::PIECE_BYTES;
use flockwork_model::id::Partition;

use crate::invariant::{BrokenInvariant, ensure_equal};

/// Why a blob is fetched. An earlier class goes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FetchClass {
    /// A client or a job waits for the blob.
    Awaited,
    Usual,
    /// A large piece, whose turn [`PieceRepair`](super::piece_repair::PieceRepair) decides.
    Repair(Partition),
}

/// A class, and the order of arrival in it. In the order of hashes, steady work would starve some pieces.
type Place = (FetchClass, u64);

const UNCLASSIFIED: Place = (FetchClass::Usual, 0);

#[derive(Debug, Default)]
pub(super) struct FetchQueue {
    ready: BTreeSet<(Place, BlobId)>,
    /// The missing blobs that were given a class, with their sizes.
    places: BTreeMap<BlobId, (Place, u64)>,
    arrivals: u64,
    repair_bytes: BTreeMap<Partition, u64>,
}

impl FetchQueue {
    pub(super) fn len(&self) -> usize {
        self.ready.len()
    }

    pub(super) fn class_of(&self, id: BlobId) -> FetchClass {
        self.place_of(id).0
    }

    fn place_of(&self, id: BlobId) -> Place {
        self.places.get(&id).map_or(UNCLASSIFIED, |(place, _)| *place)
    }

    pub(super) fn repair_bytes(&self) -> &BTreeMap<Partition, u64> {
        &self.repair_bytes
    }

    /// Sets the class of a missing blob, unless it was given an earlier one.
    pub(super) fn classify(&mut self, blob: BlobRef, class: FetchClass) {
        if self.places.contains_key(&blob.id) && self.class_of(blob.id) <= class {
            return;
        }
        // A faulty node may state any size.
        let size = blob.size.clamp(1, PIECE_BYTES as u64);
        self.arrivals += 1;
        let place = (class, self.arrivals);
        if self.remove(blob.id) {
            self.ready.insert((place, blob.id));
        }
        self.places.insert(blob.id, (place, size));
        if let FetchClass::Repair(partition) = class {
            *self.repair_bytes.entry(partition).or_default() += size;
        }
    }

    pub(super) fn insert(&mut self, id: BlobId) {
        self.ready.insert((self.place_of(id), id));
    }

    /// Takes the next blob of a class. It keeps that class until [`remove`](Self::remove).
    pub(super) fn pop(&mut self, class: FetchClass) -> Option<BlobId> {
        let first = *self.ready.range(((class, 0), BlobId([0; 32]))..).next().filter(|(place, _)| place.0 == class)?;
        self.ready.remove(&first);
        Some(first.1)
    }

    /// Forgets a blob and its class. Returns whether it was ready.
    pub(super) fn remove(&mut self, id: BlobId) -> bool {
        let (place, size) = self.places.remove(&id).unwrap_or((UNCLASSIFIED, 0));
        if let (FetchClass::Repair(partition), _) = place
            && let Some(bytes) = self.repair_bytes.get_mut(&partition)
        {
            *bytes -= size;
            if *bytes == 0 {
                self.repair_bytes.remove(&partition);
            }
        }
        self.ready.remove(&(place, id))
    }

    pub(super) fn check_invariants(&self, is_missing: impl Fn(BlobId) -> bool) -> Result<(), BrokenInvariant> {
        for (place, id) in &self.ready {
            ensure_equal("a blob to request is missing", is_missing(*id), true)?;
            ensure_equal("place of a blob to request", *place, self.place_of(*id))?;
        }
        let mut repair_bytes: BTreeMap<Partition, u64> = BTreeMap::new();
        for (id, ((class, _), size)) in &self.places {
            ensure_equal("a blob with a class is missing", is_missing(*id), true)?;
            if let FetchClass::Repair(partition) = class {
                *repair_bytes.entry(*partition).or_default() += size;
            }
        }
        ensure_equal("bytes to repair", &self.repair_bytes, &repair_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_awaited_piece_leaves_the_repair_for_good() {
        let piece = BlobRef { id: BlobId([7; 32]), size: 100 };
        let repair = FetchClass::Repair(Partition(3));
        let mut queue = FetchQueue::default();
        queue.insert(piece.id);
        queue.classify(piece, repair);
        assert_eq!((queue.pop(FetchClass::Usual), queue.repair_bytes()[&Partition(3)]), (None, 100));
        assert_eq!(queue.check_invariants(|_| true), Ok(()));
        assert!(queue.check_invariants(|_| false).is_err());
        queue.classify(piece, FetchClass::Awaited);
        queue.classify(piece, repair);
        assert!(queue.repair_bytes().is_empty());
        assert_eq!((queue.pop(repair), queue.pop(FetchClass::Awaited)), (None, Some(piece.id)));
    }
}
