//! `Replica` checks the indexes of its records, and that it keeps exactly the blobs that its jobs need.

use std::collections::BTreeSet;

use super::Replica;
use crate::invariant::BrokenInvariant;

impl Replica {
    pub(crate) fn check_invariants(&self) -> Result<(), BrokenInvariant> {
        self.records.check_invariants()?;
        let mut references = BTreeSet::new();
        for (job, held) in self.records.iter() {
            references.extend(held.record().blobs().iter().map(|blob| (blob.id, job)));
        }
        for (job, newer) in &self.newer_checkpoints {
            references.insert((newer.checkpoint.blob.id, *job));
        }
        for (job, unread) in &self.unread_checkpoints {
            references.extend(unread.iter().map(|blob| (blob.id, *job)));
        }
        self.blobs.check_invariants(references)
    }
}
