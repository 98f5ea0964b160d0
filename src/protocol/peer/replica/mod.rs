//! `Peer` holds the records and blobs of this node, writes them to its disk, and copies them to other nodes.
//!
//! - A record changes in two ways only: this node writes to it, or merges the copy of another node.
//! - A change is stored and pushed at once. All else follows from a [`ReplicaEvent`].
//! - All effects of the node leave through this part, because many must wait for a commit.

mod blobs;
mod disk;
pub(crate) mod equal_copies;
mod files;
pub(crate) mod full_disk;
mod imports;
mod limits;
pub(crate) mod newer_checkpoints;
mod pushes;
pub(crate) mod receipts;
mod targets;
mod writes;

use std::sync::Arc;
use std::time::Duration;

use flockwork_model::id::{AttemptKey, NodeId, ObjectId};
use flockwork_model::job::Job;
use flockwork_model::request::SubmitOutcome;
use flockwork_model::time::{Moment, Now};
use flockwork_model::wire::Message;

use super::Peer;
use crate::effect::Effect;
use crate::records::Held;
use crate::unknown_job::unknown_job;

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

impl Peer {
    pub(crate) fn send(&mut self, to: NodeId, message: Message) {
        // These messages are repeated.
        if self.cluster.old_disk().is_some() && matches!(message, Message::Push { .. } | Message::Fetched { .. }) {
            return;
        }
        self.note_sent_copies(to, &message);
        self.storage_queue.send(Effect::Send { to, message });
    }

    /// Notes which records a message gives to node `to`, before it is sent.
    fn note_sent_copies(&mut self, to: NodeId, message: &Message) {
        self.note_copies(to, message);
        if let Message::Request { request, .. } = message {
            for job in request.written_ids() {
                self.note_holder(to, job);
            }
        }
    }

    /// Notes that `node` has the records in the message, which it sent or receives.
    pub(crate) fn note_copies(&mut self, node: NodeId, message: &Message) {
        if let Message::Push { records, .. } | Message::Fetched { records, .. } = message {
            records.iter().for_each(|record| self.note_holder(node, record.id));
        }
    }

    fn note_holder(&mut self, node: NodeId, job: ObjectId) {
        self.unlisted_holders.note_holder(self.cluster.view(), node, self.records.partition_of(job));
    }

    /// Saves the members for the next start of this node, if they have changed.
    pub(crate) fn save_changed_members(&mut self) {
        if let Some(members) = self.unlisted_holders.save_members(self.cluster.members_to_save()) {
            self.storage_queue.save_members(members);
        }
    }

    /// Saves the members in any case, because the node's own entry has its clock.
    pub(crate) fn save_clock(&mut self) {
        let members = self.unlisted_holders.save(self.cluster.members_to_save());
        self.storage_queue.save_members(members);
    }

    /// Saves the members, if a change of them or of the partitions that they hold has waited long enough.
    pub(crate) fn save_members_when_due(&mut self, now: Moment) {
        if self.cluster.take_due_members(now) {
            self.save_changed_members();
        }
        if let Some(members) = self.unlisted_holders.save_partitions(now, || self.cluster.members_to_save()) {
            self.storage_queue.save_members(members);
        }
    }

    pub(crate) fn review_unlisted_holders(&mut self, now: Moment) {
        let gossip_interval = self.cluster.scale().for_comparisons(self.cluster.config().timing.gossip_interval);
        self.unlisted_holders.review(now, self.cluster.view(), gossip_interval);
    }

    pub(crate) fn replica_timeout(&self) -> Option<Moment> {
        let timeouts = [
            self.replication.poll_timeout(),
            self.storage_queue.poll_timeout(),
            self.blobs.poll_timeout(),
            self.full_disk.poll_timeout(),
        ];
        timeouts.into_iter().flatten().min()
    }

    pub(crate) fn handle_replica_timeout(&mut self, now: Now) {
        for job in self.replication.handle_timeout(now.moment) {
            self.check_copies(now, job);
        }
        self.storage_queue.handle_timeout(now.moment);
        self.blobs.handle_timeout(now.moment);
    }

    /// Returns whether all records of this node are on disk and confirmed by the nodes that should have them.
    pub fn is_fully_replicated(&self) -> bool {
        self.replication.spreading().next().is_none() && self.storage_queue.is_settled()
    }

    /// Whether this side has no majority, and a side that has one may know the job, its array or its schedule.
    pub(crate) fn is_from_before_cut(&self, job: ObjectId) -> bool {
        let is_known = |job| {
            let held = self.records.get(job);
            held.is_some_and(|held| self.cluster.absences().other_side_may_know(&held.record(), held.known_since))
        };
        let array = || Some(self.records.get(job)?.record().submission.task_of?.array);
        self.cluster.absences().may_have_other_side() && (is_known(job) || array().is_some_and(is_known))
    }

    /// Handles by how many milliseconds the clocks of other members are ahead of this node's.
    pub fn handle_clock_skews(&mut self, now: Now, skews: impl IntoIterator<Item = i64>) {
        let is_first =
            self.cluster.handle_skews(now, skews) && now.moment.since(self.cluster.started()) < Duration::from_mins(1);
        let agreed = self.cluster.clock().corrected(now).wall;
        if !is_first || agreed == now.wall {
            return;
        }
        // The ages of the stored jobs, from which delays and time limits count, came from the wrong clock.
        for job in self.records.open().iter().copied().collect::<Vec<_>>() {
            let Some(held) = self.records.get(job) else { continue };
            let since = if agreed < now.wall {
                (held.known_since + now.wall.since(agreed)).min(self.cluster.started().max(held.known_since))
            } else if held.summary.is_task() {
                continue;
            } else {
                held.known_since.min(now.moment - agreed.since(held.record().submission.submitted_at))
            };
            self.records.set_known_since(job, since);
            self.agenda.reconsider(job);
        }
    }

    /// Returns the record of a job that this node owns. The write of any other node could be lost to a seal.
    pub(crate) fn owned_job(&self, job: ObjectId) -> Result<Arc<Job>, SubmitOutcome> {
        if !self.cluster.decides_for(self.records.partition_of(job)) {
            return Err(SubmitOutcome::NotOwner);
        }
        let record = self.records.get(job).filter(|held| !held.summary.is_file()).map(|held| held.record());
        record.ok_or_else(|| SubmitOutcome::Refused(unknown_job(job.into(), self.cluster.view())))
    }

    /// Returns the task of an array or a schedule that has the highest number.
    pub(crate) fn newest_task(&self, array: ObjectId) -> Option<Held<'_>> {
        self.records.get(array.of_task(self.records.newest_task(array)?.0))
    }
}
