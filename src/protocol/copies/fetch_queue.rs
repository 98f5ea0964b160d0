//! `FetchQueue` orders the missing blobs that can be requested, so that work comes before repair.

use std::collections::{BTreeMap, BTreeSet};

use flockwork_model::blob::{BlobId, BlobRef};
use flockwork_model::file::PIECE_BYTES;
use flockwork_model::id::Partition;

/// Why a blob is fetched. An earlier class goes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FetchClass {
    /// A client or a job waits for the blob.
    Awaited,
    Usual,
    /// A large piece, whose turn [`PieceRepair`](super::piece_repair::PieceRepair) decides.
    Repair(Partition),
}

#[derive(Debug, Default)]
pub(super) struct FetchQueue {
    ready: BTreeSet<(FetchClass, BlobId)>,
    /// The missing blobs that were given a class, with their sizes.
    classes: BTreeMap<BlobId, (FetchClass, u64)>,
    repair_bytes: BTreeMap<Partition, u64>,
}

impl FetchQueue {
    pub(super) fn len(&self) -> usize {
        self.ready.len()
    }

    pub(super) fn class_of(&self, id: BlobId) -> FetchClass {
        self.classes.get(&id).map_or(FetchClass::Usual, |(class, _)| *class)
    }

    pub(super) fn repair_bytes(&self) -> &BTreeMap<Partition, u64> {
        &self.repair_bytes
    }

    /// Sets the class of a missing blob, unless it was given an earlier one.
    pub(super) fn classify(&mut self, blob: BlobRef, class: FetchClass) {
        if self.classes.get(&blob.id).is_some_and(|(known, _)| *known <= class) {
            return;
        }
        // A faulty node may state any size.
        let size = blob.size.clamp(1, PIECE_BYTES as u64);
        if self.remove(blob.id) {
            self.ready.insert((class, blob.id));
        }
        self.classes.insert(blob.id, (class, size));
        if let FetchClass::Repair(partition) = class {
            *self.repair_bytes.entry(partition).or_default() += size;
        }
    }

    pub(super) fn insert(&mut self, id: BlobId) {
        self.ready.insert((self.class_of(id), id));
    }

    /// Takes the next blob of a class. It keeps that class until [`remove`](Self::remove).
    pub(super) fn pop(&mut self, class: FetchClass) -> Option<BlobId> {
        let first = *self.ready.range((class, BlobId([0; 32]))..).next().filter(|(found, _)| *found == class)?;
        self.ready.remove(&first);
        Some(first.1)
    }

    /// Forgets a blob and its class. Returns whether it was ready.
    pub(super) fn remove(&mut self, id: BlobId) -> bool {
        let (class, size) = self.classes.remove(&id).unwrap_or((FetchClass::Usual, 0));
        if let FetchClass::Repair(partition) = class
            && let Some(bytes) = self.repair_bytes.get_mut(&partition)
        {
            *bytes -= size;
            if *bytes == 0 {
                self.repair_bytes.remove(&partition);
            }
        }
        self.ready.remove(&(class, id))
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
        queue.classify(piece, FetchClass::Awaited);
        queue.classify(piece, repair);
        assert!(queue.repair_bytes().is_empty());
        assert_eq!((queue.pop(repair), queue.pop(FetchClass::Awaited)), (None, Some(piece.id)));
    }
}
