//! `Peer` shows the state of its parts to the node loop and to the simulator's checkers.

use std::sync::Arc;
use std::time::Duration;

use flockwork_model::blob::{Blob, BlobId};
use flockwork_model::id::Partition;
use flockwork_model::member::Status;
use flockwork_model::ring::Placement;
use flockwork_model::time::Now;

use super::Peer;
use crate::histogram::Histogram;
use crate::membership::Membership;
use crate::records::Records;
use crate::snapshot::{JobCounts, Snapshot};
use crate::verdict::Assessment;

impl Peer {
    /// Returns the state of this node, for the API, the metrics and the debug pages.
    pub fn snapshot(&self, now: Now) -> Snapshot {
        let owned = self.cluster.ring().owned().filter(|partition| self.cluster.decides_for(*partition));
        let jobs = JobCounts {
            held: self.replica.records().len() as u64,
            open: self.replica.records().open().len() as u64,
            owned: owned.map(|partition| u64::from(self.replica.records().open_in(partition))).sum(),
            waiting: self.dispatcher.queue().backlog() as u64,
            impossible: self.dispatcher.queue().unplaceable() as u64,
            pods: self.pods.iter().count() as u64,
        };
        let not_ready = self.cluster.membership().conflict().or_else(|| match self.cluster.status() {
            Status::Joining | Status::Restarting => Some("looking for the other nodes of the cluster".to_owned()),
            Status::ReadOnly => Some("the disk is full: nothing can be written".to_owned()),
            Status::Left => Some("leaving the cluster".to_owned()),
            Status::Serving | Status::Draining => None,
        });
        let counters = self
            .counters
            .values()
            .chain(self.replica.counters().values())
            .chain(self.cluster.membership().counters())
            .collect();
        Snapshot {
            now,
            node: self.cluster.id(),
            generation: self.cluster.me().generation,
            node_info: self.cluster.info().clone(),
            not_ready,
            complaints: self.cluster.membership().complaints().into_iter().chain(self.old_disk_warning()).collect(),
            seeds_unanswered: 0,
            local_health: self.cluster.membership().local_health(),
            view: self.cluster.view().clone(),
            absences: self.cluster.absences().down().clone(),
            hold_back: self.cluster.hold_back().cloned(),
            placement: Arc::clone(self.cluster.ring().placement()),
            convergence: self.convergence(now),
            quarantined: self.agenda.quarantine().named(),
            jobs,
            statistics: self.replica.statistics().clone(),
            round_trips: self.cluster.membership().round_trips(),
            commit_times: Histogram::default(),
            counters,
            paths: Default::default(),
            clock_skews_ms: Vec::new(),
            free_disk_bytes: 0,
        }
    }

    /// Returns the verdict of this node on the whole cluster.
    pub fn assess(&self, now: Now) -> Assessment {
        self.verdict.assess(now, self.cluster.view(), self.cluster.ring().fingerprint())
    }

    /// Returns the job records of this node, for the simulator's checkers.
    pub fn records(&self) -> &Records {
        self.replica.records()
    }

    /// Returns the membership, for the debug pages and the simulator's checkers.
    pub fn membership(&self) -> &Membership {
        self.cluster.membership()
    }

    /// Returns the ring as this node computes it.
    pub fn placement(&self) -> &Placement {
        self.cluster.ring()
    }

    pub fn blobs(&self) -> &crate::blobs::Blobs {
        self.replica.blobs()
    }

    /// Returns a blob that this node has in memory and not yet on disk, for nodes that ask for it.
    pub fn unstored_blob(&self, id: BlobId) -> Option<&Blob> {
        self.replica.blobs().unstored(id)
    }

    /// Returns whether this node decides for `partition` now: it is the owner and caught up.
    pub fn decides_for(&self, partition: Partition) -> bool {
        self.cluster.decides_for(partition)
    }

    /// By how much ages that come from the wall clock may be too high.
    pub fn doubted_time(&self, now: Now) -> Duration {
        self.cluster.doubted_time(now)
    }

    /// Returns whether all records of this node are on disk and confirmed by the nodes that should have them.
    pub fn is_fully_replicated(&self) -> bool {
        self.replica.is_fully_replicated()
    }

    /// Whether a record of this node lacks the blob, and may get it.
    pub fn misses_blob(&self, id: BlobId) -> bool {
        self.replica.misses_blob(id)
    }
}
