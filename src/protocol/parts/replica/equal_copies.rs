//! `Replica` remembers which copies a comparison has found equal. Their pushes need no further confirmation.

use std::collections::BTreeMap;

use flockwork_model::id::{NodeId, ObjectId, Partition};
use flockwork_model::job::Version;
use flockwork_model::time::Now;

use super::Replica;
use crate::comparison::{ComparisonResult, Difference};
use crate::parts::cluster::Cluster;

/// For each partition and node: the digest of both copies in the latest comparison, or `None` if they differed.
#[derive(Debug, Default)]
pub(crate) struct InSyncReplicas(BTreeMap<(Partition, NodeId), Option<Version>>);

impl InSyncReplicas {
    /// Returns whether the latest comparison of `partition` with `peer` found no difference. Without a comparison:
    /// `false`.
    pub(crate) fn agrees(&self, partition: Partition, peer: NodeId) -> bool {
        matches!(self.0.get(&(partition, peer)), Some(Some(_)))
    }

    /// Returns whether the copies were equal with this digest. `None` without a comparison.
    pub(crate) fn agrees_on(&self, partition: Partition, peer: NodeId, digest: Version) -> Option<bool> {
        self.0.get(&(partition, peer)).map(|agreed| *agreed == Some(digest))
    }

    /// Returns whether the latest comparison of `partition` with `peer` found a difference. Without a comparison: `false`.
    pub(crate) fn differs(&self, partition: Partition, peer: NodeId) -> bool {
        self.0.get(&(partition, peer)) == Some(&None)
    }

    /// Returns the partitions that differed in the latest comparison, each with the other node.
    pub(crate) fn differing(&self) -> impl Iterator<Item = (Partition, NodeId)> + '_ {
        self.0.iter().filter(|(_, agreed)| agreed.is_none()).map(|(key, _)| *key)
    }

    /// Notes the result of a comparison. Returns `true` if the copies differ now and the previous comparison did not
    /// show this.
    pub(crate) fn note(&mut self, partition: Partition, peer: NodeId, agreed: Option<Version>) -> bool {
        self.0.insert((partition, peer), agreed) != Some(None) && agreed.is_none()
    }

    /// Forgets the results for `partition` with nodes that are not in `peers`.
    pub(crate) fn retain(&mut self, partition: Partition, peers: &[NodeId]) {
        let of_partition = self.0.range((partition, NodeId(0))..=(partition, NodeId(u32::MAX)));
        let others: Vec<_> = of_partition.map(|(key, _)| *key).filter(|(_, node)| !peers.contains(node)).collect();
        for other in others {
            self.0.remove(&other);
        }
    }
}

impl Replica {
    /// Applies what a comparison found in the partitions that differ: notes the equal copies, and which blobs the other
    /// node has.
    pub(crate) fn apply_difference(&mut self, cluster: &Cluster, now: Now, peer: NodeId, difference: &Difference) {
        for (job, version) in &difference.same {
            let is_misplaced = !cluster.ring().is_replica(self.records.partition_of(*job));
            if let Some(held) = self.records.get(*job).filter(|held| !is_misplaced && held.compared() == *version) {
                self.replication.note_copy(*job, peer, held.revision, *version);
                self.check_copies(cluster, now, *job);
            }
        }
        for job in &difference.has_blobs_of {
            if let Some(held) = self.records.get(*job) {
                held.record().blobs().iter().for_each(|name| self.blobs.note_holder(name.id, peer));
            }
        }
    }

    /// Counts the pending pushes of the partitions that were equal as confirmed.
    pub(crate) fn confirm_equal_partitions(&mut self, cluster: &Cluster, now: Now, compared: &ComparisonResult) {
        let &ComparisonResult { peer, horizon, .. } = compared;
        for (partition, digest) in &compared.same {
            // If this node will hand off its copy, it needs acknowledgements: an equal copy alone is no promise to keep
            // the record. Also, the answer does not cover records that changed here after the question was sent.
            if !cluster.ring().is_replica(*partition) || self.records.digest(*partition, horizon) != *digest {
                continue;
            }
            let is_pushed = |job: &ObjectId| self.replication.is_spreading(*job) && !compared.unsaved.contains(job);
            let held = self.records.in_partition(*partition);
            let confirmed = held.filter(|(job, held)| is_pushed(job) && held.counts_at(horizon));
            let confirmed: Vec<_> = confirmed.map(|(job, held)| (job, held.revision, held.version)).collect();
            for (job, revision, version) in confirmed {
                self.replication.note_copy(job, peer, revision, version);
                self.check_copies(cluster, now, job);
            }
        }
    }
}
