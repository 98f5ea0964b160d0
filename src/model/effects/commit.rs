//! Defines the transaction that the protocol gives to the store.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::blob::{Blob, BlobId};
use crate::id::ObjectId;
use crate::job::Job;
use crate::member::NodeInfo;
use crate::time::Timestamp;

/// One transaction of the store.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Commit {
    /// The sequence number of the commit, counted since the node's start.
    pub number: u64,
    /// Records to insert or replace.
    pub put: Vec<Arc<Job>>,
    /// For records in `put` that wait for a time to pass: since when this node has known them, by its own clock.
    pub known_at: BTreeMap<ObjectId, Timestamp>,
    pub delete: Vec<ObjectId>,
    pub put_blobs: Vec<Blob>,
    /// Blobs to delete, because no record refers to them any more.
    pub drop_blobs: Vec<BlobId>,
    /// The members to remember for the next start, or `None` if they have not changed.
    pub members: Option<Vec<NodeInfo>>,
}
