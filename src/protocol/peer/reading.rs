//! `Peer` shows the state of its parts to the node loop and to the simulator's checkers.

use std::sync::Arc;
use std::time::Duration;

use flockwork_model::blob::{Blob, BlobId};
use flockwork_model::id::{ObjectId, Partition};
use flockwork_model::member::Status;
use flockwork_model::merge_trace::MergeTrace;
use flockwork_model::ring::Placement;
use flockwork_model::time::Now;

use super::Peer;
use crate::histogram::Histogram;
use crate::invariant::{BrokenInvariant, ensure_equal};
use crate::membership::Membership;
use crate::parts::owner::losses::old_disk_warning;
use crate::records::Records;
use crate::snapshot::{JobCounts, Snapshot};
use crate::verdict::Assessment;

impl Peer {
    /// Computes all indexes, the references to blobs and the reserved capacity again. This unpacks every record.
    /// Call it when `poll_effect` has returned `None`.
    ///
    /// # Errors
    /// The first difference, or the error of [`check_end_of_step`](Self::check_end_of_step).
    pub fn check_invariants(&self) -> Result<(), BrokenInvariant> {
        self.check_end_of_step()?;
        self.base.replica.check_invariants()?;
        self.base.dispatcher.reservations().check_invariants()
    }

    /// Checks in constant time that all outputs of the parts were passed on.
    ///
    /// # Errors
    /// An event or action is left. It would wait for an unrelated input.
    pub fn check_end_of_step(&self) -> Result<(), BrokenInvariant> {
        ensure_equal("waiting events of the cluster", self.base.cluster.waiting_events(), 0)?;
        ensure_equal("waiting events of the replica", self.base.replica.waiting_events(), 0)?;
        ensure_equal("waiting actions of the agenda", self.base.agenda.waiting_actions(), 0)?;
        ensure_equal("waiting actions of the dispatcher", self.base.dispatcher.waiting_actions(), 0)
    }

    /// Returns the last merges of concurrent copies of a job, newest first.
    pub fn merges_of(&self, job: ObjectId) -> Vec<MergeTrace> {
        self.base.replica.merge_log().of(job)
    }

    /// Returns the state of this node, for the API, the metrics and the debug pages.
    pub fn snapshot(&self, now: Now) -> Snapshot {
        let owned = self.base.cluster.ring().owned().filter(|partition| self.base.cluster.decides_for(*partition));
        let jobs = JobCounts {
            held: self.base.replica.records().len() as u64,
            open: self.base.replica.records().open().len() as u64,
            owned: owned.map(|partition| u64::from(self.base.replica.records().open_in(partition))).sum(),
            waiting: self.base.dispatcher.queue().backlog() as u64,
            impossible: self.base.dispatcher.queue().unplaceable() as u64,
            pods: self.runner.pods().iter().count() as u64,
            has_logs_to_hand_off: self.has_logs && self.drains_without_pods(),
        };
        let not_ready = self.base.cluster.membership().conflict().or_else(|| match self.base.cluster.status() {
            Status::Joining | Status::Restarting => Some("looking for the other nodes of the cluster".to_owned()),
            Status::ReadOnly if !self.base.replica.full_disk().is_full() => {
                Some("the disk does not finish its writes in time".to_owned())
            }
            Status::ReadOnly => Some("the disk is full: nothing can be written".to_owned()),
            Status::Left => Some("leaving the cluster".to_owned()),
            Status::Serving | Status::Draining => None,
        });
        let counters = self
            .base
            .counters
            .values()
            .chain(self.base.replica.counters().values())
            .chain(self.base.cluster.membership().counters())
            .collect();
        Snapshot {
            now,
            node: self.base.cluster.id(),
            generation: self.base.cluster.me().generation,
            node_info: self.base.cluster.info().clone(),
            not_ready,
            complaints: self
                .base
                .cluster
                .membership()
                .complaints()
                .into_iter()
                .chain(old_disk_warning(&self.base))
                .collect(),
            seeds_unanswered: 0,
            local_health: self.base.cluster.membership().local_health(),
            view: self.base.cluster.view().clone(),
            absences: self.base.cluster.absences().down().clone(),
            hold_back: self.base.cluster.hold_back().cloned(),
            placement: Arc::clone(self.base.cluster.ring().placement()),
            convergence: self.repair.convergence(&self.base, self.runner.pods(), now),
            assessment: self.assess(now),
            quarantined: self.base.agenda.quarantine().named(),
            jobs,
            statistics: self.base.replica.statistics().clone(),
            round_trips: self.base.cluster.membership().round_trips(),
            commit_times: Histogram::default(),
            counters,
            paths: Default::default(),
            clock_skews_ms: Vec::new(),
            free_disk_bytes: 0,
        }
    }

    /// Returns the verdict of this node on the whole cluster.
    pub fn assess(&self, now: Now) -> Assessment {
        let mut assessment = self.verdict.assess(now, self.base.cluster.view(), self.base.cluster.ring().fingerprint());
        if let Some(hold) = self.base.cluster.hold_back() {
            assessment.unreached.holders.extend(&hold.awaited);
        }
        assessment
    }

    /// Returns the job records of this node, for the simulator's checkers.
    pub fn records(&self) -> &Records {
        self.base.replica.records()
    }

    /// Returns the membership, for the debug pages and the simulator's checkers.
    pub fn membership(&self) -> &Membership {
        self.base.cluster.membership()
    }

    /// Returns the ring as this node computes it.
    pub fn placement(&self) -> &Placement {
        self.base.cluster.ring()
    }

    pub fn blobs(&self) -> &crate::blobs::Blobs {
        self.base.replica.blobs()
    }

    /// Returns a blob that this node has in memory and not yet on disk, for nodes that ask for it.
    pub fn unstored_blob(&self, id: BlobId) -> Option<&Blob> {
        self.base.replica.blobs().unstored(id)
    }

    /// Returns whether this node decides for `partition` now: it is the owner and caught up.
    pub fn decides_for(&self, partition: Partition) -> bool {
        self.base.cluster.decides_for(partition)
    }

    /// By how much ages that come from the wall clock may be too high.
    pub fn doubted_time(&self, now: Now) -> Duration {
        self.base.cluster.doubted_time(now)
    }

    /// Returns whether all records of this node are on disk and confirmed by the nodes that should have them.
    pub fn is_fully_replicated(&self) -> bool {
        self.base.replica.is_fully_replicated()
    }

    /// Whether a record of this node lacks the blob, and may get it.
    pub fn misses_blob(&self, id: BlobId) -> bool {
        self.base.replica.misses_blob(id)
    }
}
