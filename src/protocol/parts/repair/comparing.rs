//! `Repair` compares its partitions with other nodes and exchanges the records that differ.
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

use super::Repair;
use crate::comparison::{ComparisonAnswer, ComparisonResult, Purpose};
use crate::parts::base::Base;
use crate::replication::MAX_PUSH_BYTES;
use crate::sabotage::Bug;

/// In a large cluster, about one in so many routine comparisons includes the partitions that have not changed.
const COMPLETE_COMPARISON_ODDS: u32 = 16;

/// The records that another node has asked for in a comparison, and has not been sent yet.
#[derive(Debug)]
pub(super) struct OpenFetch {
    from: NodeId,
    round: u64,
    jobs: VecDeque<ObjectId>,
}

impl Repair {
    /// Starts a comparison with one random live member: all partitions that both should hold, and misplaced copies that
    /// the member should have.
    pub(crate) fn compare_with_random_member(&mut self, base: &mut Base, now: Now) {
        if base.cluster.has_bug(Bug::SkipAntiEntropy) {
            return;
        }
        let is_held = |partition: &Partition| {
            base.cluster.ring().should_keep(base.cluster.id(), *partition)
                || !base.cluster.is_replica_after_restart(*partition) && base.replica.records().count_in(*partition) > 0
        };
        let held: Vec<Partition> = base.cluster.ring().all().filter(is_held).collect();
        let keepers = |partition: &Partition| {
            let (ring, partition) = (base.cluster.ring(), *partition);
            ring.other_replicas(partition).filter(move |node| ring.should_keep(*node, partition))
        };
        let partners: BTreeSet<NodeId> = held.iter().flat_map(keepers).collect();
        self.compare_differing_again(base, &partners);
        let Some(peer) = base.random_member(|member| partners.contains(&member.info.node)) else { return };
        let is_small = base.cluster.scale().is_small();
        let is_complete = is_small || base.rng.random_ratio(1, COMPLETE_COMPARISON_ODDS);
        for partition in held.into_iter().filter(|partition| base.cluster.ring().should_keep(peer, *partition)) {
            let is_tracked = |(job, _)| base.replica.replication().is_spreading(job);
            if !is_small
                && !base.cluster.ring().is_replica(partition)
                && base.replica.records().in_partition(partition).all(is_tracked)
            {
                // An executor has few records of a partition, and the answer would list all. A push brings back what is newer.
                // An outdated copy also needs that: it waits for the confirmation of an executor that has dropped the job.
                let running = base
                    .replica
                    .records()
                    .in_partition(partition)
                    .filter(|(_, held)| !held.live_executors().is_empty());
                for job in running.map(|(job, _)| job).collect::<Vec<_>>() {
                    base.replica.push_once(job, peer);
                }
            } else if is_complete || may_differ(base, now, partition, peer) {
                self.comparison.request(peer, partition, Purpose::Routine);
            }
        }
    }

    /// Repeats the comparisons that found a difference in a partition without open jobs. With many partners, it would take
    /// minutes until chance selects each of them.
    fn compare_differing_again(&mut self, base: &Base, partners: &BTreeSet<NodeId>) {
        for (partition, peer) in base.replica.in_sync_replicas().differing().filter(|(_, peer)| partners.contains(peer))
        {
            let pair = [base.cluster.id(), peer];
            let are_keepers = pair.iter().all(|node| base.cluster.ring().should_keep(*node, partition));
            // Until all pieces are copied, each comparison would list the whole partition.
            let awaits_pieces = self.comparison.differs_only_in_pieces(partition, peer)
                && pair.iter().any(|node| base.replica.lacks_pieces(&base.cluster, *node, partition));
            if are_keepers && !awaits_pieces && base.replica.records().open_in(partition) == 0 {
                self.comparison.request(peer, partition, Purpose::Routine);
            }
        }
    }

    /// Answers a comparison that another node began. That node treats sealed records as expired if their hour is before
    /// `horizon`. If `takeover` is true, this node stops deciding for the partitions.
    pub(crate) fn handle_compare(&mut self, base: &mut Base, now: Now, from: NodeId, question: Message) {
        let Message::Compare { round, takeover, horizon, digests } = question else { return };
        base.cluster.handle_horizon(now, from, horizon);
        let is_in_range =
            |(partition, _): &(Partition, Version)| u32::from(partition.0) < base.cluster.ring().partitions();
        if !base.cluster.is_live(from) || !digests.iter().all(is_in_range) {
            // If the sender is down in this node's view, another node has taken over its partitions. The sender must
            // first refute that it is down, and then asks again.
            return;
        }
        if base.cluster.horizon(now) > horizon {
            let (horizon, partitions, unsaved) = (base.cluster.horizon(now), Vec::new(), Vec::new());
            return base.replica.send(
                &base.cluster,
                from,
                Message::Differences { round, horizon, partitions, unsaved },
            );
        }
        let mut differing = Vec::new();
        for (partition, theirs) in &digests {
            if takeover {
                self.step_down(base, now.moment, *partition, from);
            }
            let differs = base.replica.records().digest(*partition, horizon) != *theirs;
            if differs {
                differing.push((*partition, base.replica.records().versions_in(*partition, horizon).collect()));
            }
            if differs != base.replica.in_sync_replicas().differs(*partition, from)
                && base.cluster.ring().should_keep(base.cluster.id(), *partition)
            {
                self.comparison.request(from, *partition, Purpose::Routine);
            }
        }
        let asked: BTreeSet<Partition> = digests.iter().map(|(partition, _)| *partition).collect();
        let is_asked = |job: &ObjectId| asked.contains(&base.replica.records().partition_of(*job));
        let unsaved = base.replica.storage_queue().unsaved().filter(is_asked).collect();
        base.replica.send(&base.cluster, from, Message::Differences { round, horizon, partitions: differing, unsaved });
    }

    pub(crate) fn handle_differences(&mut self, base: &mut Base, now: Now, from: NodeId, answer: ComparisonAnswer) {
        // A node that has only misplaced copies hands them off. If it also fetched newer versions, it would never finish.
        let (me, ring, records) = (base.cluster.info(), base.cluster.ring(), base.replica.records());
        let wants = |job: ObjectId| match records.get(job) {
            Some(held) => ring.is_replica(records.partition_of(job)) || held.runs_on(me),
            None => ring.should_keep(me.node, records.partition_of(job)),
        };
        let difference = self.comparison.handle_differences(now.moment, from, answer, records, wants);
        base.replica.apply_difference(&base.cluster, now, from, &difference);
    }

    /// Notes the records that a comparison found missing on another node. They are sent in parts, over several steps.
    pub(crate) fn handle_fetch(&mut self, from: NodeId, round: u64, jobs: Vec<ObjectId>) {
        // A node has one comparison with this node at a time.
        self.fetches.retain(|fetch| fetch.from != from || fetch.round >= round);
        self.fetches.push_back(OpenFetch { from, round, jobs: jobs.into() });
    }

    /// Sends the next part of the oldest fetch. Returns `false` if there is none.
    pub(crate) fn continue_fetch(&mut self, base: &mut Base, now: Moment) -> bool {
        let Some(fetch) = self.fetches.front_mut() else { return false };
        let (mut records, mut bytes, mut weight) = (Vec::new(), 0, 0);
        while records.len() < MAX_FETCHED_RECORDS
            && bytes < MAX_PUSH_BYTES
            && let Some(job) = fetch.jobs.pop_front()
        {
            let Some(held) = base.replica.records().get(job) else { continue };
            records.push(held.record());
            bytes += held.load_bytes();
            weight += held.weight();
        }
        let (to, round, last) = (fetch.from, fetch.round, fetch.jobs.is_empty());
        self.fetches.pop_front_if(|_| last);
        base.agenda.add_work(weight);
        let known_for = base.replica.records().known_for(now, &records);
        base.replica.send(&base.cluster, to, Message::Fetched { round, records, known_for, last });
        true
    }

    pub(crate) fn handle_fetched(&mut self, base: &mut Base, now: Now, from: NodeId, fetched: Message) {
        let Message::Fetched { round, records, known_for, last } = fetched else { return };
        let known_for = BTreeMap::from_iter(known_for);
        let mut came = Vec::with_capacity(records.len());
        for record in records {
            let job = record.id;
            if let Some(version) = base.replica.absorb_known(&base.cluster, now, from, record, known_for.get(&job)) {
                came.push((job, version));
            }
        }
        self.comparison.handle_fetched(now.moment, from, round, came, last);
    }

    /// Applies the result of a comparison: confirms equal copies, repeats the comparison if copies differed, and
    /// continues takeovers.
    pub(super) fn finish_comparison(&mut self, base: &mut Base, now: Now, compared: ComparisonResult) {
        base.replica.confirm_equal_partitions(&base.cluster, now, &compared);
        let ComparisonResult { peer, purpose, asked_at, same, differed, .. } = compared;
        base.counters.comparisons += 1;
        base.counters.differing_partitions += differed.len() as u64;
        let shown = same.iter().map(|(p, digest)| (*p, Some(*digest))).chain(differed.iter().map(|p| (*p, None)));
        for (partition, agreed) in shown {
            // Ignore nodes that are no active replicas, because they will drop their copies.
            let acts = base.cluster.ring().active_replicas(partition).contains(&peer);
            let is_news = acts && base.replica.note_comparison(partition, peer, agreed);
            if let Some(leaving) = &mut self.leaving {
                leaving.handle_compared(partition, peer, agreed.is_some(), asked_at);
            }
            if is_news && base.cluster.ring().should_keep(peer, partition) {
                // This node has fetched what it was missing. A second comparison shows whether the copies are equal now.
                self.comparison.request(peer, partition, Purpose::Routine);
            }
            if purpose == Purpose::Takeover && base.cluster.handle_takeover_answer(partition, peer) {
                base.reconcile_partition(partition);
            }
        }
    }
}

fn may_differ(base: &Base, now: Now, partition: Partition, peer: NodeId) -> bool {
    let agrees = base.replica.in_sync_replicas().agrees_on(
        partition,
        peer,
        base.replica.records().digest(partition, base.cluster.horizon(now)),
    );
    let has_records = || {
        base.replica.records().count_in(partition) > 0
            || base.cluster.membership().holders(partition).any(|node| node == peer)
    };
    agrees.map_or_else(has_records, |agrees| !agrees)
}

pub(crate) fn answer_old_disk(base: &mut Base, now: Now, from: NodeId, round: u64, mut jobs: Vec<ObjectId>) {
    let is_old = |job| base.cluster.old_disk().is_some_and(|own| own.unknown().contains(&job));
    jobs.retain(|job| base.replica.records().get(*job).is_some() && !is_old(*job));
    // A new node has deleted nothing, whatever its clock says.
    let horizon = if base.cluster.clock().is_stranger() { 0 } else { base.cluster.horizon(now) };
    base.tell(from, Message::Known { round, horizon, jobs });
}
