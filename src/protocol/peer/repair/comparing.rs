//! `Peer` compares its partitions with other nodes and exchanges the records that differ.
//!
//! - Each `compare_interval` this node compares all common partitions with one random member that has some. Ring changes and
//!   takeovers start further comparisons.
//! - In a large cluster, most of these comparisons leave out the partitions that have not changed here since they were equal.
//!   If the other copy has changed, the other node asks.
//! - Each node fetches what it is missing. If the question of another node shows a difference that this node does not
//!   know of, this node asks back.
//! - If a partition is equal on both nodes, pushes of its records need no further confirmation.
//! - A node that takes over a partition is caught up when all comparisons for the takeover have finished.
//!
//! [`Comparison`](crate::comparison::Comparison) keeps track of the questions and answers. This file applies
//! them to the records.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use rand::RngExt;

use flockwork_model::id::{NodeId, ObjectId, Partition};
use flockwork_model::job::Version;
use flockwork_model::time::{Moment, Now};
use flockwork_model::wire::{MAX_FETCHED_RECORDS, Message};

use crate::comparison::{ComparisonAnswer, ComparisonResult, Purpose};
use crate::peer::Peer;
use crate::replication::MAX_PUSH_BYTES;
use crate::sabotage::Bug;

/// In a large cluster, about one in so many routine comparisons includes the partitions that have not changed.
const COMPLETE_COMPARISON_ODDS: u32 = 16;

/// The records that another node has asked for in a comparison, and has not been sent yet.
#[derive(Debug)]
pub(crate) struct OpenFetch {
    from: NodeId,
    round: u64,
    jobs: VecDeque<ObjectId>,
}

impl Peer {
    /// Starts a comparison with one random live member: all partitions that both should hold, and misplaced copies that
    /// the member should have.
    pub(crate) fn compare_with_random_member(&mut self, now: Now) {
        if self.base.cluster.has_bug(Bug::SkipAntiEntropy) {
            return;
        }
        let is_held = |partition: &Partition| {
            self.base.cluster.ring().should_keep(self.base.cluster.id(), *partition)
                || !self.base.cluster.is_replica_after_restart(*partition)
                    && self.base.replica.records().count_in(*partition) > 0
        };
        let held: Vec<Partition> = self.base.cluster.ring().all().filter(is_held).collect();
        let keepers = |partition: &Partition| {
            let (ring, partition) = (self.base.cluster.ring(), *partition);
            ring.other_replicas(partition).filter(move |node| ring.should_keep(*node, partition))
        };
        let partners: BTreeSet<NodeId> = held.iter().flat_map(keepers).collect();
        self.compare_differing_again(&partners);
        let Some(peer) = self.base.random_member(|member| partners.contains(&member.info.node)) else { return };
        let is_small = self.base.cluster.scale().is_small();
        let is_complete = is_small || self.base.rng.random_ratio(1, COMPLETE_COMPARISON_ODDS);
        for partition in held.into_iter().filter(|partition| self.base.cluster.ring().should_keep(peer, *partition)) {
            let is_tracked = |(job, _)| self.base.replica.replication().is_spreading(job);
            if !is_small
                && !self.base.cluster.ring().is_replica(partition)
                && self.base.replica.records().in_partition(partition).all(is_tracked)
            {
                // An executor has few records of a partition, and the answer would list all. A push brings back what is newer.
                let running = self
                    .base
                    .replica
                    .records()
                    .in_partition(partition)
                    .filter(|(_, held)| held.runs_on(self.base.cluster.info()));
                for job in running.map(|(job, _)| job).collect::<Vec<_>>() {
                    self.base.replica.push_once(job, peer);
                }
            } else if is_complete || self.may_differ(now, partition, peer) {
                self.comparison.request(peer, partition, Purpose::Routine);
            }
        }
    }

    fn may_differ(&self, now: Now, partition: Partition, peer: NodeId) -> bool {
        let agrees = self.base.replica.in_sync_replicas().agrees_on(
            partition,
            peer,
            self.base.replica.records().digest(partition, self.base.cluster.horizon(now)),
        );
        let has_records = || {
            self.base.replica.records().count_in(partition) > 0
                || self.base.cluster.membership().holders(partition).any(|node| node == peer)
        };
        agrees.map_or_else(has_records, |agrees| !agrees)
    }

    /// Repeats the comparisons that found a difference in a partition without open jobs. With many partners, it would take
    /// minutes until chance selects each of them.
    fn compare_differing_again(&mut self, partners: &BTreeSet<NodeId>) {
        for (partition, peer) in
            self.base.replica.in_sync_replicas().differing().filter(|(_, peer)| partners.contains(peer))
        {
            let are_keepers = [self.base.cluster.id(), peer]
                .into_iter()
                .all(|node| self.base.cluster.ring().should_keep(node, partition));
            if are_keepers && self.base.replica.records().open_in(partition) == 0 {
                self.comparison.request(peer, partition, Purpose::Routine);
            }
        }
    }

    /// Answers a comparison that another node began. That node treats sealed records as expired if their hour is before
    /// `horizon`. If `takeover` is true, this node stops deciding for the partitions.
    pub(crate) fn handle_compare(&mut self, now: Now, from: NodeId, question: Message) {
        let Message::Compare { round, takeover, horizon, digests } = question else { return };
        self.base.cluster.handle_horizon(now, from, horizon);
        let is_in_range =
            |(partition, _): &(Partition, Version)| u32::from(partition.0) < self.base.cluster.ring().partitions();
        if !self.base.cluster.is_live(from) || !digests.iter().all(is_in_range) {
            // If the sender is down in this node's view, another node has taken over its partitions. The sender must
            // first refute that it is down, and then asks again.
            return;
        }
        if self.base.cluster.horizon(now) > horizon {
            let (horizon, partitions, unsaved) = (self.base.cluster.horizon(now), Vec::new(), Vec::new());
            return self.base.replica.send(
                &self.base.cluster,
                from,
                Message::Differences { round, horizon, partitions, unsaved },
            );
        }
        let mut differing = Vec::new();
        for (partition, theirs) in &digests {
            if takeover {
                self.step_down(now.moment, *partition, from);
            }
            let differs = self.base.replica.records().digest(*partition, horizon) != *theirs;
            if differs {
                differing.push((*partition, self.base.replica.records().versions_in(*partition, horizon).collect()));
            }
            if differs != self.base.replica.in_sync_replicas().differs(*partition, from)
                && self.base.cluster.ring().should_keep(self.base.cluster.id(), *partition)
            {
                self.comparison.request(from, *partition, Purpose::Routine);
            }
        }
        let asked: BTreeSet<Partition> = digests.iter().map(|(partition, _)| *partition).collect();
        let is_asked = |job: &ObjectId| asked.contains(&self.base.replica.records().partition_of(*job));
        let unsaved = self.base.replica.storage_queue().unsaved().filter(is_asked).collect();
        self.base.replica.send(
            &self.base.cluster,
            from,
            Message::Differences { round, horizon, partitions: differing, unsaved },
        );
    }

    pub(crate) fn handle_differences(&mut self, now: Now, from: NodeId, answer: ComparisonAnswer) {
        // A node that has only misplaced copies hands them off. If it also fetched newer versions, it would never finish.
        let (me, ring, records) = (self.base.cluster.info(), self.base.cluster.ring(), self.base.replica.records());
        let wants = |job: ObjectId| match records.get(job) {
            Some(held) => ring.is_replica(records.partition_of(job)) || held.runs_on(me),
            None => ring.should_keep(me.node, records.partition_of(job)),
        };
        let difference = self.comparison.handle_differences(now.moment, from, answer, records, wants);
        self.base.replica.apply_difference(&self.base.cluster, now, from, &difference);
    }

    /// Notes the records that a comparison found missing on another node. They are sent in parts, over several steps.
    pub(crate) fn handle_fetch(&mut self, from: NodeId, round: u64, jobs: Vec<ObjectId>) {
        // A node has one comparison with this node at a time.
        self.fetches.retain(|fetch| fetch.from != from || fetch.round >= round);
        self.fetches.push_back(OpenFetch { from, round, jobs: jobs.into() });
    }

    /// Sends the next part of the oldest fetch. Returns `false` if there is none.
    pub(crate) fn continue_fetch(&mut self, now: Moment) -> bool {
        let Some(fetch) = self.fetches.front_mut() else { return false };
        let (mut records, mut bytes, mut weight) = (Vec::new(), 0, 0);
        while records.len() < MAX_FETCHED_RECORDS
            && bytes < MAX_PUSH_BYTES
            && let Some(job) = fetch.jobs.pop_front()
        {
            let Some(held) = self.base.replica.records().get(job) else { continue };
            records.push(held.record());
            bytes += held.load_bytes();
            weight += held.weight();
        }
        let (to, round, last) = (fetch.from, fetch.round, fetch.jobs.is_empty());
        self.fetches.pop_front_if(|_| last);
        self.base.agenda.add_work(weight);
        let known_for = self.base.replica.records().known_for(now, &records);
        self.base.replica.send(&self.base.cluster, to, Message::Fetched { round, records, known_for, last });
        true
    }

    pub(crate) fn handle_fetched(&mut self, now: Now, from: NodeId, fetched: Message) {
        let Message::Fetched { round, records, known_for, last } = fetched else { return };
        let known_for = BTreeMap::from_iter(known_for);
        let mut came = Vec::with_capacity(records.len());
        for record in records {
            let job = record.id;
            if let Some(version) =
                self.base.replica.absorb_known(&self.base.cluster, now, from, record, known_for.get(&job))
            {
                came.push((job, version));
            }
        }
        self.comparison.handle_fetched(now.moment, from, round, came, last);
    }

    /// Applies the result of a comparison: confirms equal copies, repeats the comparison if copies differed, and
    /// continues takeovers.
    pub(super) fn finish_comparison(&mut self, now: Now, compared: ComparisonResult) {
        self.base.replica.confirm_equal_partitions(&self.base.cluster, now, &compared);
        let ComparisonResult { peer, purpose, asked_at, same, differed, .. } = compared;
        self.base.counters.comparisons += 1;
        self.base.counters.differing_partitions += differed.len() as u64;
        let shown = same.iter().map(|(p, digest)| (*p, Some(*digest))).chain(differed.iter().map(|p| (*p, None)));
        for (partition, agreed) in shown {
            // Ignore nodes that are no active replicas, because they will drop their copies.
            let acts = self.base.cluster.ring().active_replicas(partition).contains(&peer);
            let is_news = acts && self.base.replica.note_comparison(partition, peer, agreed);
            if let Some(leaving) = &mut self.leaving {
                leaving.handle_compared(partition, peer, agreed.is_some(), asked_at);
            }
            if is_news && self.base.cluster.ring().should_keep(peer, partition) {
                // This node has fetched what it was missing. A second comparison shows whether the copies are equal now.
                self.comparison.request(peer, partition, Purpose::Routine);
            }
            if purpose == Purpose::Takeover && self.base.cluster.handle_takeover_answer(partition, peer) {
                self.base.reconcile_partition(partition);
            }
        }
    }

    pub(crate) fn answer_old_disk(&mut self, now: Now, from: NodeId, round: u64, mut jobs: Vec<ObjectId>) {
        let is_old = |job| self.base.cluster.old_disk().is_some_and(|own| own.unknown().contains(&job));
        jobs.retain(|job| self.base.replica.records().get(*job).is_some() && !is_old(*job));
        // A new node has deleted nothing, whatever its clock says.
        let horizon = if self.base.cluster.clock().is_stranger() { 0 } else { self.base.cluster.horizon(now) };
        self.base.tell(from, Message::Known { round, horizon, jobs });
    }
}
