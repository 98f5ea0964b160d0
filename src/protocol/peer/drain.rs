//! `Peer` drains this node and hands off its records before it leaves the cluster.
//!
//! - **Drain:** the node accepts no new jobs or copies and hands off its records. Its pods run on. `drain` can be
//!   undone.
//! - **Leave:** the node also stops its pods, which continue on other nodes. It keeps its copies, because the other
//!   nodes may be stopped next. It may stop when `has_handed_off` is true.
//! - A record counts as handed off when a node that sees the same ring has the same copy.
//! - The node counts the records that have too few copies elsewhere, to warn before it stops.

use std::time::Duration;

use flockwork_model::end_cause::EndCause;
use flockwork_model::id::{ObjectId, Partition};
use flockwork_model::member::{DrainOrder, DrainProgress, Member, MemberState, Status};
use flockwork_model::part_time::full_time_members;
use flockwork_model::time::{Moment, Now};

use super::Peer;
use crate::comparison::Purpose;
use crate::handoff::{Handoff, TooFewCopies};
use crate::records::Held;
use crate::sabotage::Bug;

impl Peer {
    /// Starts a drain (`true`) or ends it (`false`). Has no effect once the node leaves.
    pub fn drain(&mut self, now: Now, on: bool) {
        if self.status() == Status::ReadOnly {
            self.full_disk.handle_drain(on);
        } else {
            self.set_draining(now, on);
        }
    }

    /// Begins to leave the cluster: stops the pods, which continue on other nodes, and hands off the records.
    /// [`has_handed_off`](Self::has_handed_off) says when this is done.
    pub fn leave(&mut self, now: Now) {
        self.begin_handoff();
        self.begin_to_leave(now);
        self.save_changed_members();
        self.return_pods(now, EndCause::NodeStop);
    }

    /// Starts a drain, and returns the attempts of this node instead of waiting for their end.
    pub fn drain_now(&mut self, now: Now) {
        self.drain(now, true);
        self.return_pods(now, EndCause::Drain);
    }

    /// Carries out an order that another node has passed on, for a client that cannot dial this node.
    pub(super) fn serve_drain(&mut self, now: Now, order: Option<DrainOrder>) -> DrainProgress {
        match order {
            Some(DrainOrder::Begin) => self.drain(now, true),
            Some(DrainOrder::BeginNow) => self.drain_now(now),
            Some(DrainOrder::End) => self.drain(now, false),
            None => {}
        }
        self.snapshot(now).drain_progress()
    }

    /// Sets whether this node takes jobs. If not, it returns its attempts. It keeps its records, unlike in a drain.
    pub fn set_open(&mut self, now: Now, is_open: bool) {
        if self.intake.set_open(is_open) {
            self.return_pods(now, EndCause::NodeClosed);
        }
        self.publish_intake();
    }

    /// Whether this node starts pods now.
    pub(super) fn takes_jobs(&self) -> bool {
        self.status() == Status::Serving && self.intake.takes_jobs()
    }

    /// The longest time that a pod of this node asks for between SIGTERM and SIGKILL.
    pub fn longest_stop_grace(&self) -> Duration {
        let records = self.pods.iter().filter_map(|key| self.records.get(key.job));
        records.filter_map(|held| held.record().spec().stop_grace).max().unwrap_or_default()
    }

    fn return_pods(&mut self, now: Now, cause: EndCause) {
        for key in self.pods.iter().collect::<Vec<_>>() {
            self.end_pod(now, key, cause);
        }
    }

    /// Returns how many records of this leaving node have too few copies on other nodes.
    pub fn count_too_few_copies(&self) -> usize {
        let before = self.leaving.as_ref().map(|leaving| &leaving.too_few_copies);
        let may_have_too_few = |job: ObjectId, held: &Held<'_>| {
            before.is_none_or(|TooFewCopies { partitions, jobs, revision }| {
                held.revision > *revision || jobs.contains(&job) || partitions.contains(self.records.partition_of(job))
            })
        };
        self.records
            .iter()
            .filter(|(job, held)| may_have_too_few(*job, held) && self.job_has_too_few_copies(*job))
            .count()
    }

    fn find_too_few_copies(&self) -> TooFewCopies {
        let at_rest =
            |partition: &Partition| self.count_other_copies(*partition) < self.copies_wanted_elsewhere(*partition);
        let spreading = self.replication.spreading().map(|(job, _)| job);
        TooFewCopies {
            partitions: self.records.partitions_held().iter().filter(at_rest).collect(),
            jobs: spreading.filter(|job| self.job_has_too_few_copies(*job)).collect(),
            revision: self.records.latest_revision(),
        }
    }

    fn job_has_too_few_copies(&self, job: ObjectId) -> bool {
        let partition = self.records.partition_of(job);
        let version = self.records.get(job).map(|held| held.version);
        let known = version.and_then(|version| self.replication.known_copies(job, version));
        // A record that is not being pushed has reached all nodes that should keep it.
        let copies = known.map_or_else(|| self.count_other_copies(partition), |nodes| nodes.len());
        copies < self.copies_wanted_elsewhere(partition)
    }

    fn count_other_copies(&self, partition: Partition) -> usize {
        self.ring.other_replicas(partition).filter(|node| self.ring.should_keep(*node, partition)).count()
    }

    /// Returns how many copies other nodes must have: a majority of the replicas, or as many as there are other
    /// full-time nodes, and at least one.
    fn copies_wanted_elsewhere(&self, partition: Partition) -> usize {
        let others = full_time_members(self.membership.view())
            .filter(|member| member.takes_work() && member.info.node != self.me.node);
        (self.ring.majority_of(partition) as usize).min(others.count()).max(1)
    }

    /// Returns whether this leaving node may stop: it has no pod and no unsaved or unconfirmed record, and another
    /// node has each of its partitions.
    pub fn has_handed_off(&self) -> bool {
        if self.sabotage.has(Bug::LeaveWithoutHandoff) {
            return self.pods.iter().next().is_none();
        }
        // A node acknowledges a record only if it would keep it by its own view of the ring. So all nodes that
        // acknowledged know that this node leaves.
        self.pods.iter().next().is_none() && self.is_fully_replicated() && self.is_every_partition_handed_off()
    }

    /// Returns whether another active replica has the same copy of each partition. A partition without one is ready if
    /// no member can take it later.
    fn is_every_partition_handed_off(&self) -> bool {
        let ring = self.ring.fingerprint();
        self.records.partitions_held().iter().all(|partition| {
            let mut others = self.ring.other_replicas(partition).peekable();
            let holds = |node| self.leaving.as_ref().is_some_and(|leaving| leaving.is_copied_to(ring, partition, node));
            match others.peek() {
                // This node tracks each misplaced copy until the replicas have confirmed it.
                Some(_) if !self.ring.is_replica(partition) => true,
                Some(_) => others.any(holds),
                None => !self.handoff_may_become_possible(),
            }
        })
    }

    /// Returns whether another full-time member has not left. Such a member may be able to take records soon, even if it
    /// is out of reach, still joining or read-only now.
    fn handoff_may_become_possible(&self) -> bool {
        full_time_members(self.membership.view()).any(|member| member.info.node != self.me.node)
    }

    /// While this node leaves: compares its partitions with the other active replicas, as soon as they see the same
    /// ring.
    pub(super) fn compare_with_handoff_targets(&mut self, now: Moment) {
        let Some(leaving) = &mut self.leaving else { return };
        let ring = self.ring.fingerprint();
        let agrees = |member: &&Member| member.state == MemberState::Alive && member.info.ring == ring;
        let agreeing = self.membership.view().values().filter(agrees).map(|member| member.info.node).collect();
        leaving.handle_ring(now, ring, &agreeing);
        for partition in self.records.partitions_held().iter().filter(|partition| self.ring.is_replica(*partition)) {
            for node in self.ring.other_replicas(partition) {
                if leaving.needs_comparison(partition, node) && !self.comparison.is_pending(node, partition) {
                    self.comparison.request(node, partition, Purpose::Routine);
                }
            }
        }
    }

    /// Announces that this node has left. This is the last gossip of a leaving node.
    pub fn say_goodbye(&mut self, now: Now) {
        self.membership.set_status(now, Status::Left);
        self.gossip_urgently = true;
    }

    pub(super) fn set_draining(&mut self, now: Now, on: bool) {
        match (on, self.status()) {
            _ if self.is_leaving => {}
            (true, Status::Serving) => self.membership.set_status(now, Status::Draining),
            (false, Status::Draining) => self.membership.set_status(now, Status::Serving),
            (false, Status::Joining | Status::Restarting) => self.intake.end_drain(),
            _ => {}
        }
    }

    fn begin_handoff(&mut self) {
        self.leaving = Some(Handoff::new(self.find_too_few_copies()));
    }

    fn begin_to_leave(&mut self, now: Now) {
        self.is_leaving = true;
        self.membership.set_status(now, Status::Draining);
    }
}
