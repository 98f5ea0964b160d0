//! Simulates a machine's disk, which keeps its content when the node's process ends.
//!
//! - The disk writes one transaction at a time.
//! - A crash during a transaction leaves it either synced, without a confirmation, or completely absent. Earlier
//!   transactions stay.
//! - A full disk fails every transaction and changes nothing.
//! - A failed sync leaves either state, and ends the process.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flockwork_model::blob::{Blob, BlobId};
use flockwork_model::id::ObjectId;
use flockwork_model::job::Job;
use flockwork_model::member::NodeInfo;
use flockwork_model::time::Timestamp;
use flockwork_protocol::effect::Commit;

/// The content of a machine's disk, and its faults.
#[derive(Debug, Default)]
pub struct Disk {
    pub records: BTreeMap<ObjectId, Arc<Job>>,
    /// Since when the node knows each record that waits for a time to pass, by the machine's wall clock.
    pub known_at: BTreeMap<ObjectId, Timestamp>,
    pub blobs: BTreeMap<BlobId, Blob>,
    /// Records that the node dropped after all other nodes that should have them had them on disk. A record that comes
    /// back is removed from this set.
    pub handed_off: BTreeSet<ObjectId>,
    /// Records that the node dropped from memory, but not yet from the disk. They stay for long if the disk is full.
    pub pending_deletes: BTreeSet<ObjectId>,
    pub members: Vec<NodeInfo>,
    /// The generation of the node's last start.
    pub generation: u64,
    pub full: bool,
    /// True while no transaction ends.
    pub hangs: bool,
    /// True if the next sync fails.
    pub fails_to_sync: bool,
    /// The longest time that a sync may take, in milliseconds; 0 for a healthy disk.
    pub slow_ms: f64,
    pub writing: Option<Write>,
}

/// The transaction that is being written, with the process that began it.
#[derive(Debug)]
pub struct Write {
    pub process: u64,
    pub commit: Commit,
}

impl Disk {
    /// Ends all faults of the disk.
    pub fn repair(&mut self) {
        (self.full, self.hangs, self.slow_ms, self.fails_to_sync) = (false, false, 0.0, false);
    }

    /// Ends the transaction of `process`. Returns its number, and whether it is on the disk.
    pub fn finish(&mut self, process: u64) -> Option<(u64, bool)> {
        let write = self.writing.take_if(|write| write.process == process)?;
        let number = write.commit.number;
        if !self.full {
            self.apply(write.commit);
        }
        Some((number, !self.full))
    }

    /// Ends the current transaction when the process dies. The transaction was `synced`, or it is lost.
    pub fn crash(&mut self, synced: bool) {
        if let Some(write) = self.writing.take()
            && synced
            && !self.full
        {
            self.apply(write.commit);
        }
    }

    fn apply(&mut self, commit: Commit) {
        for record in commit.put {
            self.handed_off.remove(&record.id);
            self.pending_deletes.remove(&record.id);
            self.known_at.remove(&record.id);
            self.records.insert(record.id, record);
        }
        self.known_at.extend(commit.known_at);
        for job in commit.delete {
            self.records.remove(&job);
            self.pending_deletes.remove(&job);
            self.known_at.remove(&job);
        }
        self.blobs.extend(commit.put_blobs.into_iter().map(|blob| (blob.id(), blob)));
        for blob in commit.drop_blobs {
            self.blobs.remove(&blob);
        }
        if let Some(members) = commit.members {
            self.members = members;
        }
    }
}
