//! `Replica` stores the records that other nodes push, and acknowledges them.
//!
//! The sender of a push may drop its own copy when the push is acknowledged. An acknowledgement is therefore a promise
//! to keep the record. This node sends it only when all of these hold:
//!
//! - The record is on its disk.
//! - Its blobs have arrived, or no live node has them.
//! - This node keeps the record by its own view of the ring. So two nodes that each expect the other to keep a record
//!   cannot both drop it.
//!
//! Otherwise this node remembers the sender, and asks it to push the record again when the conditions hold.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::job::{Job, Version};
use flockwork_model::member::Status;
use flockwork_model::time::{Moment, Now};
use flockwork_model::wire::Message;

use super::Replica;
use crate::effect::Effect;
use crate::parts::cluster::Cluster;
use crate::sabotage::Bug;
use crate::storage_queue::{Outgoing, StoredHere};

impl Replica {
    /// Merges pushed records and acknowledges them when they are on disk. Records that miss blobs, or that this node
    /// would not keep, are acknowledged later: see [`handle_request_push`](Self::handle_request_push).
    ///
    /// A full disk can delay the acknowledgement for long. `acknowledge` leaves out the records that were dropped in
    /// the meantime.
    pub(crate) fn handle_push(&mut self, cluster: &Cluster, now: Now, from: NodeId, push: Message) {
        let Message::Push { seq, records, blobs, lacking, known_for, awaited } = push else { return };
        let (lacking, known_for) = (BTreeSet::from_iter(lacking), BTreeMap::from_iter(known_for));
        let came = self.blobs.add_content(blobs);
        self.save_received_blobs(cluster, now, &came);
        let mut copies = Vec::with_capacity(records.len());
        for record in records {
            let job = record.id;
            if self.refuses_new_copies(cluster, &record) {
                copies.push(None);
                continue;
            }
            let merged = match lacking.contains(&job) {
                true => Arc::clone(&record),
                false => self.keep_checkpoint_until_fetched(now, from, Arc::clone(&record)),
            };
            let version = self.absorb_known(cluster, now, from, merged, known_for.get(&job));
            // The sender may drop its copy after the acknowledgement. So its latest statement that it has the blobs
            // replaces an earlier one that it has not.
            if self.blobs.missing_count() > 0 && !lacking.contains(&job) {
                self.note_offered_blobs(cluster, from, &record, awaited.contains(&job));
            }
            if version.is_some() && (self.expects_blobs(job) || !self.keeps_record(cluster, job)) {
                self.unacknowledged_pushes.entry(job).or_default().insert(from);
                copies.push(None);
            } else {
                let held = self.records.get(job).map(|_| job);
                copies.push(version.map(|version| StoredHere { version, job: held }));
            }
        }
        self.blobs.drop_unreferenced_content();
        let stored = Outgoing::Stored { to: from, seq, copies };
        if cluster.has_bug(Bug::AcknowledgeBeforeSync) {
            return self.storage_queue.send(stored);
        }
        self.storage_queue.send_when_stored(stored);
    }

    /// Returns the acknowledgement of a push that is on disk now. It covers the records that this node still has and
    /// will keep.
    pub(crate) fn acknowledge(
        &mut self,
        cluster: &Cluster,
        to: NodeId,
        seq: u64,
        copies: Vec<Option<StoredHere>>,
    ) -> Effect {
        let mut versions = Vec::with_capacity(copies.len());
        for copy in copies {
            let job = copy.and_then(|copy| copy.job);
            let is_gone = job.is_some_and(|job| self.records.get(job).is_none());
            let moves_on = job.filter(|job| !self.keeps_record(cluster, *job));
            if let Some(job) = moves_on {
                self.unacknowledged_pushes.entry(job).or_default().insert(to);
            }
            versions.push(copy.filter(|_| !is_gone && moves_on.is_none()).map(|copy| copy.version));
        }
        Effect::Send { to, message: Message::Stored { seq, versions } }
    }

    /// Pushes records again to `from`, which could not acknowledge them the first time and asks for them now.
    pub(crate) fn handle_request_push(&mut self, cluster: &Cluster, from: NodeId, jobs: &[ObjectId]) {
        for job in jobs {
            if self.targets(cluster, *job).contains(&from) {
                self.replication.push_once(*job, from);
            }
        }
    }

    /// After a ring change: asks for the records that were not acknowledged and that this node would keep now.
    pub(crate) fn request_unacknowledged_pushes(&mut self, cluster: &Cluster) {
        let kept: Vec<ObjectId> = self
            .unacknowledged_pushes
            .keys()
            .copied()
            .filter(|job| self.keeps_record(cluster, *job) && !self.expects_blobs(*job))
            .collect();
        for job in kept {
            self.request_push(cluster, job);
        }
    }

    pub(super) fn request_push(&mut self, cluster: &Cluster, job: ObjectId) {
        for node in self.unacknowledged_pushes.remove(&job).unwrap_or_default() {
            self.send(cluster, node, Message::RequestPush { jobs: vec![job] });
        }
    }

    /// Returns whether this node declines a record that is new to it. A draining node would only hand it off again. The
    /// sender keeps its copy and soon sees in the ring which node should have it.
    fn refuses_new_copies(&self, cluster: &Cluster, record: &Job) -> bool {
        let active = cluster.ring().active_replicas(self.records.partition_of(record.id));
        cluster.status() == Status::Draining
            && self.records.get(record.id).is_none()
            && !active.is_empty()
            && !active.contains(&cluster.id())
            && !record.live_executors().any(|executor| executor.node == cluster.id())
    }

    /// Returns whether any push was due.
    pub(crate) fn send_pushes(&mut self, cluster: &Cluster, now: Moment) -> bool {
        let mut progress = false;
        while let Some((to, message)) = self.replication.poll_push(now, &self.records, &mut self.blobs) {
            progress = true;
            self.send(cluster, to, message);
        }
        progress
    }

    /// Handles the acknowledgement of a push.
    pub(crate) fn handle_stored(
        &mut self,
        cluster: &Cluster,
        now: Now,
        from: NodeId,
        seq: u64,
        versions: &[Option<Version>],
    ) {
        for job in self.replication.handle_stored(now.moment, from, seq, versions) {
            self.check_copies(cluster, now, job);
        }
    }
}
