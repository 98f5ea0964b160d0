//! `Coverage` finds the partitions that have no caught-up copy in reach, for the verdict, lists, exports and `forget`.
//!
//! - A *gap* opens when a member with records of a partition falls silent, and no live replica has any.
//! - Gossip names a member's partitions only after a while. Until then, only the nodes that passed it a job know. So if all
//!   replicas of a partition fall silent together, every node assumes a *possible gap*. It does not count in the share.
//! - The gap closes when one of its silent holders serves again, or when all of them are forgotten. New jobs and new
//!   replicas do not close it, because they bring none of the older records.
//! - A node that has not seen the holders fall silent cannot tell what their temporary replicas have copied.
//! - A node that has reached no majority since its start may have missed jobs of any partition.

use std::collections::{BTreeMap, BTreeSet};

use flockwork_model::id::{NodeId, Partition};
use flockwork_model::member::{ClusterView, Member, MemberState, PartitionSet, Status, majority_in_reach};
use flockwork_model::part_time::full_time_members;

use crate::ring::Ring;
use crate::unlisted_holders::UnlistedHolders;

/// The jobs that only absent members have.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UnreachedJobs {
    /// The absent members that have such jobs, or may have. Empty if all jobs are in reach.
    pub holders: BTreeSet<NodeId>,
    /// The share of the gaps in the partitions with records, rounded up. Zero if this node knows of no gap.
    pub percent: u32,
}

impl UnreachedJobs {
    /// Returns the warning for an operator who gives up `node`, if it is one of the holders.
    pub fn loss_without(&self, node: NodeId) -> Option<String> {
        let is_holder = self.holders.contains(&node);
        is_holder
            .then(|| format!("{}. They are lost unless one of their nodes starts again with its data", self.describe()))
    }

    /// Returns a clause for users.
    pub fn describe(&self) -> String {
        match self.percent {
            0 => "some jobs may have no copy in reach".to_owned(),
            percent => format!("about {percent}% of the jobs and files have no copy in reach"),
        }
    }
}

#[derive(Debug, Clone, Default)]
pub(super) struct Coverage {
    /// Whether each full-time member was alive in the previous view.
    was_alive: BTreeMap<NodeId, bool>,
    /// Each gap with its silent holders.
    gaps: BTreeMap<Partition, BTreeSet<NodeId>>,
    /// The silent replicas of each possible gap.
    possible_gaps: BTreeSet<BTreeSet<NodeId>>,
    has_met_majority: bool,
}

impl Coverage {
    pub(super) fn handle_view(&mut self, me: NodeId, view: &ClusterView, ring: &Ring, unlisted: &UnlistedHolders) {
        // A node that starts knows only some of the members.
        if view.get(&me).is_none_or(|own| own.info.status.is_starting()) {
            return;
        }
        self.has_met_majority |= majority_in_reach(view);
        let is_back = |member: &Member| is_alive(member) && !member.info.status.is_starting();
        let stays_open = |holders: &mut BTreeSet<NodeId>| {
            holders.retain(|node| view.get(node).is_some_and(|member| member.state != MemberState::Left));
            !holders.is_empty() && !holders.iter().filter_map(|node| view.get(node)).any(is_back)
        };
        self.gaps.retain(|_, holders| stays_open(holders));
        self.possible_gaps = std::mem::take(&mut self.possible_gaps)
            .into_iter()
            .filter_map(|mut replicas| stays_open(&mut replicas).then_some(replicas))
            .collect();
        let members: Vec<&Member> = full_time_members(view).collect();
        let mut affected = PartitionSet::default();
        let mut has_witnessed_loss = false;
        for member in &members {
            let was_alive = self.was_alive.get(&member.info.node);
            if !is_alive(member) && was_alive != Some(&false) {
                affected.union_with(&member.info.held_partitions);
                affected.union_with(&unlisted.partitions());
                has_witnessed_loss |= was_alive.is_some();
            }
        }
        if has_witnessed_loss {
            self.possible_gaps.extend(silent_replicas(view, ring));
        }
        for partition in ring.all().filter(|partition| affected.contains(*partition)) {
            if let Some(holders) = self.find_gap(partition, &members, ring, unlisted) {
                self.gaps.entry(partition).or_insert(holders);
            }
        }
        self.was_alive = members.iter().map(|member| (member.info.node, is_alive(member))).collect();
    }

    /// Returns the silent holders of the partition, if no live member can stand in for them.
    fn find_gap(
        &self,
        partition: Partition,
        members: &[&Member],
        ring: &Ring,
        unlisted: &UnlistedHolders,
    ) -> Option<BTreeSet<NodeId>> {
        let preferred = ring.preference_list(partition);
        let mut silent = BTreeSet::new();
        let mut has_live_copy = false;
        for member in members.iter().filter(|member| member.info.held_partitions.contains(partition)) {
            let node = member.info.node;
            if is_alive(member) {
                // An executor has only its own jobs. A node that drains or is read-only still has what it had as a replica.
                has_live_copy |= ring.should_keep(node, partition) || member.info.status != Status::Serving;
            } else {
                silent.insert(node);
            }
        }
        let is_witnessed = silent.iter().any(|node| self.was_alive.get(node) == Some(&true));
        if !is_witnessed && !preferred.is_empty() && preferred.iter().all(|node| silent.contains(node)) {
            return Some(preferred.iter().copied().collect());
        }
        // A replica that has received a job passes it on to the other replicas.
        let is_silent = |node: &NodeId| members.iter().any(|member| member.info.node == *node && !is_alive(member));
        if unlisted.holders(partition).any(|node| preferred.contains(&node)) && preferred.iter().all(is_silent) {
            silent.extend(preferred.iter().copied());
        }
        // A submit waits for a majority of the copies. Fewer holders have a record that is on its way, or has expired.
        if has_live_copy || (silent.len() as u32) < ring.majority_of(partition) {
            return None;
        }
        // The return of a mere executor must not close the gap.
        let replicas: BTreeSet<NodeId> =
            silent.iter().copied().filter(|node| ring.should_keep(*node, partition)).collect();
        Some(if replicas.is_empty() { silent } else { replicas })
    }

    pub(super) fn unreached_jobs(&self, view: &ClusterView) -> UnreachedJobs {
        let is_down = |node: &NodeId| view.get(node).is_some_and(|member| member.state == MemberState::Down);
        let mut unreached = UnreachedJobs::default();
        let mut gaps = 0_usize;
        // Requests still go to suspects.
        for holders in self.gaps.values().filter(|holders| holders.iter().any(is_down)) {
            unreached.holders.extend(holders);
            gaps += 1;
        }
        if gaps > 0 {
            let mut held: PartitionSet = self.gaps.keys().copied().collect();
            for member in full_time_members(view) {
                held.union_with(&member.info.held_partitions);
            }
            unreached.percent = (100 * gaps).div_ceil(held.iter().count()) as u32;
        }
        unreached.holders.extend(self.possible_gaps.iter().filter(|replicas| replicas.iter().any(is_down)).flatten());
        if !self.has_met_majority {
            unreached.holders.extend(full_time_members(view).map(|member| member.info.node).filter(is_down));
        }
        unreached
    }
}

/// Returns the active replicas of each partition for which all of them are suspects. No other node has got its latest writes.
fn silent_replicas(view: &ClusterView, ring: &Ring) -> impl Iterator<Item = BTreeSet<NodeId>> {
    let is_suspect = |node: &NodeId| view.get(node).is_some_and(|member| member.state == MemberState::Suspect);
    ring.all()
        .map(|partition| ring.active_replicas(partition))
        .filter(move |replicas| !replicas.is_empty() && replicas.iter().all(is_suspect))
        .map(|replicas| replicas.iter().copied().collect())
}

fn is_alive(member: &Member) -> bool {
    member.state == MemberState::Alive
}
