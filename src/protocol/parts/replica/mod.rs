//! `Replica` holds the records and blobs of this node, writes them to its disk, and copies them to other nodes.
//!
//! - A record changes in two ways only: this node writes to it, or merges the copy of another node.
//! - A change is stored and pushed at once. All else follows from a [`ReplicaEvent`].
//! - All effects of the node leave through this part, because many must wait for a commit.

mod access;
mod blobs;
mod disk;
mod equal_copies;
mod fetches;
mod files;
mod full_disk;
mod imports;
mod invariants;
mod limits;
mod newer_checkpoints;
mod pushes;
pub(crate) mod receipts;
mod slow_disk;
mod targets;
#[cfg(test)]
mod tests;
mod writes;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use flockwork_model::blob::BlobRef;
use flockwork_model::config::Config;
use flockwork_model::id::{Actor, AttemptKey, Dot, NodeId, ObjectId};
use flockwork_model::job::Job;
use flockwork_model::packed::PackedRecord;
use flockwork_model::request::SubmitOutcome;
use flockwork_model::time::{Moment, Now, Timestamp};
use flockwork_model::wire::Message;

use self::equal_copies::InSyncReplicas;
use self::full_disk::FullDisk;
use self::newer_checkpoints::NewerCheckpoint;
use self::receipts::CopyWaiter;
use self::slow_disk::SlowDisk;
use crate::blobs::Blobs;
use crate::copies::merge_log::MergeLog;
use crate::copies::piece_repair::PieceRepair;
use crate::counters::RecordCounters;
use crate::effect::Effect;
use crate::job_statistics::JobStatistics;
use crate::parts::agenda::Agenda;
use crate::parts::cluster::Cluster;
use crate::records::{Held, Records};
use crate::replication::Replication;
use crate::reported_outcomes::ReportedOutcomes;
use crate::storage_queue::StorageQueue;
use crate::unknown_job::unknown_job;
use crate::unlisted_holders::UnlistedHolders;

/// A change among the records that concerns other parts.
#[derive(Debug)]
pub(crate) enum ReplicaEvent {
    Changed {
        before: Option<Arc<Job>>,
        after: Arc<Job>,
    },
    /// The copy of node `from` has changed a record. `Changed` follows.
    Merged {
        from: NodeId,
        before: Arc<Job>,
        after: Arc<Job>,
    },
    /// Node `from` has sent an invalid record.
    Rejected {
        job: ObjectId,
        from: NodeId,
        reason: String,
    },
    /// The record has expired, or had no space.
    Dropped(ObjectId),
    /// The record is unchanged, but its job may have another next action.
    Reconsider(ObjectId),
    /// A blob of the job has arrived, or no live node has it.
    BlobSettled(ObjectId),
    /// The record at position `at` of a submit has its copies, or its time is over.
    SubmitCopied {
        submit: u64,
        at: usize,
        outcome: SubmitOutcome,
    },
    /// The same for a claim.
    ClaimCopied {
        key: AttemptKey,
        has_enough: bool,
    },
}

/// The records and blobs of this node, and what it knows about their other copies.
#[derive(Debug)]
pub(crate) struct Replica {
    records: Records,
    blobs: Blobs,
    piece_repair: PieceRepair,
    /// Newer checkpoints of jobs, whose contents are being fetched.
    newer_checkpoints: BTreeMap<ObjectId, NewerCheckpoint>,
    /// The checkpoints that starting pods have yet to read.
    unread_checkpoints: BTreeMap<ObjectId, Vec<BlobRef>>,
    next_write: Dot,
    reported_outcomes: ReportedOutcomes,
    storage_queue: StorageQueue,
    full_disk: FullDisk,
    slow_disk: SlowDisk,
    replication: Replication<CopyWaiter>,
    /// The nodes whose push of a record was not acknowledged yet, because blobs are missing or this node would not keep
    /// it.
    unacknowledged_pushes: BTreeMap<ObjectId, BTreeSet<NodeId>>,
    in_sync_replicas: InSyncReplicas,
    unlisted_holders: UnlistedHolders,
    events: VecDeque<ReplicaEvent>,
    counters: RecordCounters,
    statistics: JobStatistics,
    merge_log: MergeLog,
}

impl Replica {
    pub(crate) fn new(
        now: Now,
        me: Actor,
        config: &Config,
        stored: Vec<PackedRecord>,
        known_at: &BTreeMap<ObjectId, Timestamp>,
        stored_blobs: &[BlobRef],
    ) -> Self {
        // Only the wall clock continued while this process was stopped. `known_at` was read from the same clock, so
        // clock differences between machines do not matter. `submitted_at` comes from the coordinator's clock and is
        // used only without it.
        let known_at = |job: ObjectId, submitted_at| known_at.get(&job).copied().unwrap_or(submitted_at);
        let known_since = |job, submitted_at| now.moment - now.wall.since(known_at(job, submitted_at));
        let mut records = Records::load(config.cluster.partitions, stored, now.moment, known_since);
        let mut blobs = Blobs::new();
        let mut storage_queue = StorageQueue::default();
        let naming = || records.iter().filter(|(_, held)| held.summary.names_blobs());
        let named = naming().flat_map(|(job, held)| held.record().blobs().into_iter().map(move |blob| (job, blob)));
        for unnamed in blobs.load(stored_blobs, named) {
            storage_queue.save_blob(unnamed);
        }
        let lacking: Vec<ObjectId> = if blobs.missing_count() == 0 {
            Vec::new()
        } else {
            let lacks_any = |record: &Job| record.blobs().iter().any(|blob| blobs.is_missing(blob.id));
            naming().filter(|(_, held)| lacks_any(&held.record())).map(|(job, _)| job).collect()
        };
        for job in lacking {
            records.set_lacks_blobs(job, true);
            fetches::classify_blobs(&mut blobs, &records, job);
        }
        Self {
            records,
            blobs,
            piece_repair: PieceRepair::default(),
            newer_checkpoints: BTreeMap::new(),
            unread_checkpoints: BTreeMap::new(),
            next_write: Dot { actor: me, counter: 1 },
            reported_outcomes: ReportedOutcomes::default(),
            storage_queue,
            full_disk: FullDisk::default(),
            slow_disk: SlowDisk::default(),
            replication: Replication::new(me.generation, config.timing.resend_after),
            unacknowledged_pushes: BTreeMap::new(),
            in_sync_replicas: InSyncReplicas::default(),
            unlisted_holders: UnlistedHolders::default(),
            events: VecDeque::new(),
            counters: RecordCounters::default(),
            statistics: JobStatistics::default(),
            merge_log: MergeLog::default(),
        }
    }

    #[cfg(feature = "sabotage")]
    pub(crate) fn plant(&mut self, sabotage: crate::sabotage::Sabotage) {
        self.records.sabotage = sabotage;
    }

    pub(crate) fn send(&mut self, cluster: &Cluster, to: NodeId, message: Message) {
        // These messages are repeated.
        if cluster.old_disk().is_some() && matches!(message, Message::Push { .. } | Message::Fetched { .. }) {
            return;
        }
        self.note_sent_copies(cluster, to, &message);
        self.storage_queue.send(Effect::Send { to, message });
    }

    /// Notes which records a message gives to node `to`, before it is sent.
    fn note_sent_copies(&mut self, cluster: &Cluster, to: NodeId, message: &Message) {
        self.note_copies(cluster, to, message);
        if let Message::Request { request, .. } = message {
            for job in request.written_ids() {
                self.note_holder(cluster, to, job);
            }
        }
    }

    /// Notes that `node` has the records in the message, which it sent or receives.
    pub(crate) fn note_copies(&mut self, cluster: &Cluster, node: NodeId, message: &Message) {
        if let Message::Push { records, .. } | Message::Fetched { records, .. } = message {
            records.iter().for_each(|record| self.note_holder(cluster, node, record.id));
        }
    }

    fn note_holder(&mut self, cluster: &Cluster, node: NodeId, job: ObjectId) {
        self.unlisted_holders.note_holder(cluster.view(), node, self.records.partition_of(job));
    }

    /// Saves the members for the next start of this node, if they have changed.
    pub(crate) fn save_changed_members(&mut self, cluster: &Cluster) {
        if let Some(members) = self.unlisted_holders.save_members(cluster.members_to_save()) {
            self.storage_queue.save_members(members);
        }
    }

    /// Saves the members in any case, because the node's own entry has its clock.
    pub(crate) fn save_clock(&mut self, cluster: &Cluster) {
        let members = self.unlisted_holders.save(cluster.members_to_save());
        self.storage_queue.save_members(members);
    }

    /// Saves the members, if a change of them or of the partitions that they hold has waited long enough.
    pub(crate) fn save_members_when_due(&mut self, cluster: &mut Cluster, now: Moment) {
        if cluster.take_due_members(now) {
            self.save_changed_members(cluster);
        }
        if let Some(members) = self.unlisted_holders.save_partitions(now, || cluster.members_to_save()) {
            self.storage_queue.save_members(members);
        }
    }

    pub(crate) fn review_unlisted_holders(&mut self, cluster: &Cluster, now: Moment) {
        let gossip_interval = cluster.scale().for_comparisons(cluster.config().timing.gossip_interval);
        self.unlisted_holders.review(now, cluster.view(), gossip_interval);
    }

    pub(crate) fn poll_timeout(&self) -> Option<Moment> {
        let timeouts = [
            self.replication.poll_timeout(),
            self.storage_queue.poll_timeout(),
            self.blobs.poll_timeout(),
            self.full_disk.poll_timeout(),
        ];
        timeouts.into_iter().flatten().min()
    }

    pub(crate) fn set_lag(&mut self, lag: Duration) {
        self.replication.set_lag(lag);
    }

    pub(crate) fn handle_timeout(&mut self, cluster: &Cluster, now: Now) {
        for job in self.replication.handle_timeout(now.moment) {
            self.check_copies(cluster, now, job);
        }
        self.storage_queue.handle_timeout(now.moment);
        self.blobs.handle_timeout(now.moment);
    }

    /// Returns whether all records of this node are on disk and confirmed by the nodes that should have them.
    pub(crate) fn is_fully_replicated(&self) -> bool {
        self.replication.spreading().next().is_none() && self.storage_queue.is_settled()
    }

    /// Whether this side has no majority, and a side that has one may know the job, its array or its schedule.
    pub(crate) fn is_from_before_cut(&self, cluster: &Cluster, job: ObjectId) -> bool {
        let is_known = |job| {
            let held = self.records.get(job);
            held.is_some_and(|held| cluster.absences().other_side_may_know(&held.record(), held.known_since))
        };
        let array = || Some(self.records.get(job)?.record().submission.task_of?.array);
        cluster.absences().may_have_other_side() && (is_known(job) || array().is_some_and(is_known))
    }

    /// Handles by how many milliseconds the clocks of other members are ahead of this node's.
    pub(crate) fn handle_clock_skews(
        &mut self,
        cluster: &mut Cluster,
        agenda: &mut Agenda,
        now: Now,
        skews: impl IntoIterator<Item = i64>,
    ) {
        let is_first = cluster.handle_skews(now, skews) && now.moment.since(cluster.started()) < Duration::from_mins(1);
        let agreed = cluster.clock().corrected(now).wall;
        if !is_first || agreed == now.wall {
            return;
        }
        // The ages of the stored jobs, from which delays and time limits count, came from the wrong clock.
        for job in self.records.open().iter().copied().collect::<Vec<_>>() {
            let Some(held) = self.records.get(job) else { continue };
            let since = if agreed < now.wall {
                (held.known_since + now.wall.since(agreed)).min(cluster.started().max(held.known_since))
            } else if held.summary.is_task() {
                continue;
            } else {
                held.known_since.min(now.moment - agreed.since(held.record().submission.submitted_at))
            };
            self.records.set_known_since(job, since);
            agenda.reconsider(job);
        }
    }

    /// Returns the record of a job that this node owns. The write of any other node could be lost to a seal.
    pub(crate) fn owned_job(&self, cluster: &Cluster, job: ObjectId) -> Result<Arc<Job>, SubmitOutcome> {
        if !cluster.decides_for(self.records.partition_of(job)) {
            return Err(SubmitOutcome::NotOwner);
        }
        let record = self.records.get(job).filter(|held| !held.summary.is_file()).map(|held| held.record());
        record.ok_or_else(|| SubmitOutcome::Refused(unknown_job(job.into(), cluster.view())))
    }

    /// Returns the task of an array or a schedule that has the highest number.
    pub(crate) fn newest_task(&self, array: ObjectId) -> Option<Held<'_>> {
        self.records.get(array.of_task(self.records.newest_task(array)?.0))
    }
}
