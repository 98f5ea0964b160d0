//! `Cluster` decides when this node joins, drains or leaves, and what it may own and must keep.
//!
//! A paused process does not trust its old view. It gives up its partitions, and compares again.

use std::time::Duration;

use flockwork_model::id::{NodeId, Partition};
use flockwork_model::member::{Member, MemberState, Status};
use flockwork_model::part_time::{PART_TIME_WEIGHT, full_time_members};
use flockwork_model::spec::Durability;
use flockwork_model::time::Now;
use flockwork_model::timeouts;

use super::{Cluster, ClusterEvent};
use crate::ring::majority;
use crate::sabotage::Bug;

impl Cluster {
    /// Begins to serve when a joining node sees the same ring as the serving members, or after `join_grace`.
    pub(crate) fn try_to_join(&mut self, now: Now) {
        if !self.status().is_starting() || !self.membership.may_join() || self.old_disk.is_some() {
            return;
        }
        let waited = now.moment.since(self.started);
        let timing = &self.config.timing;
        let others = || self.membership.view().values().filter(|member| member.info.node != self.me.node);
        let mut serving =
            others().filter(|m| m.state == MemberState::Alive && m.info.status == Status::Serving).peekable();
        let knows_full_time = full_time_members(self.membership.view()).any(Member::is_live);
        // With only a part-time member, this node would be the only replica, beside the cluster of its seeds.
        let may_found_with = |member: &Member| !self.has_seeds || member.info.weight != PART_TIME_WEIGHT;
        let joined = if self.has_seeds && !knows_full_time {
            // A part-time node that has met only other part-time nodes would refuse every job.
            false
        } else if serving.peek().is_some() {
            serving.all(|member| member.info.ring == self.ring.fingerprint())
        } else if others().any(|member| member.state == MemberState::Alive && may_found_with(member)) {
            // All members are new. Nodes that start at the same time get a moment to find each other.
            waited >= timing.gossip_interval * 3
        } else {
            !self.has_seeds && others().next().is_none()
        };
        if joined || waited >= timing.join_grace {
            self.membership.set_status(now, Status::Serving);
            self.set_draining(now, self.intake.was_draining());
            self.gossip_urgently = true;
        }
    }

    pub(crate) fn set_draining(&mut self, now: Now, on: bool) {
        match (on, self.status()) {
            _ if self.is_leaving => {}
            (true, Status::Serving) => self.membership.set_status(now, Status::Draining),
            (false, Status::Draining) => self.membership.set_status(now, Status::Serving),
            (false, Status::Joining | Status::Restarting) => self.intake.end_drain(),
            (_, Status::ReadOnly) if !self.status_when_writable.is_starting() => {
                self.status_when_writable = if on { Status::Draining } else { Status::Serving };
            }
            _ => {}
        }
    }

    /// Gives up the duties of this node because its disk takes no writes, or takes them up again.
    pub(crate) fn set_read_only(&mut self, now: Now, on: bool) {
        match (on, self.status()) {
            (true, Status::ReadOnly | Status::Left) => {}
            (true, status) => {
                self.status_when_writable = status;
                self.membership.set_status(now, Status::ReadOnly);
            }
            (false, Status::ReadOnly) => self.membership.set_status(now, self.status_when_writable),
            (false, _) => {}
        }
    }

    pub(crate) fn begin_to_leave(&mut self, now: Now) {
        self.is_leaving = true;
        self.membership.set_status(now, Status::Draining);
    }

    /// Announces that this node has left.
    pub(crate) fn say_goodbye(&mut self, now: Now) {
        self.membership.set_status(now, Status::Left);
        self.gossip_urgently = true;
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.status() == Status::Draining && !self.is_leaving
    }

    /// Whether this node starts pods now.
    pub(crate) fn takes_jobs(&self) -> bool {
        self.status() == Status::Serving && self.intake.takes_jobs()
    }

    /// Returns whether this node decides for `partition` now: it is the owner and caught up.
    pub(crate) fn decides_for(&self, partition: Partition) -> bool {
        self.ownership.is_caught_up(partition)
    }

    pub(crate) fn may_own(&self, partition: Partition) -> bool {
        let serves = match self.status() {
            Status::Serving | Status::Draining => true,
            Status::Joining | Status::Restarting | Status::ReadOnly | Status::Left => false,
        };
        serves && self.ring.owner(partition) == Some(self.me.node) && self.membership.conflict().is_none()
    }

    /// Gives up all partitions, and compares with the other nodes before this node decides again.
    pub(super) fn take_over_again(&mut self) {
        self.ownership.handle_pause();
        self.events.push_back(ClusterEvent::PartitionsLost);
        self.ring.handle_pause();
    }

    /// Handles the active replicas of an owned partition that are new. Returns whether its jobs must be reconciled.
    pub(crate) fn handle_returned_replicas(&mut self, partition: Partition, returned: &[NodeId]) -> bool {
        self.ownership.handle_replicas(partition, returned, |node| self.membership.is_live(node))
    }

    /// Returns [`timeouts::exclusive_start_delay`]. A cluster of one node has no other executor to wait for.
    pub(crate) fn exclusive_start_delay(&self) -> Duration {
        let timing = self.membership.timing();
        let members = u32::try_from(self.membership.view().len()).unwrap_or(u32::MAX);
        if members == 1 || self.sabotage.has(Bug::StartExclusiveTooEarly) {
            return Duration::ZERO;
        }
        timeouts::exclusive_start_delay(timing, members)
    }

    /// Returns whether this node is an active replica of the partition, or will be after its restart. So a restarting
    /// node does not hand off what is on its disk.
    pub(crate) fn is_replica_after_restart(&self, partition: Partition) -> bool {
        let is_back =
            self.status() == Status::Restarting && self.ring.preference_list(partition).contains(&self.me.node);
        is_back || self.ring.is_replica(partition)
    }

    /// Returns whether this node must keep its misplaced copies of the partition, because the partition has fewer
    /// permanent replicas than its preference list has nodes. A node that drains or leaves does not wait for more.
    pub(crate) fn has_too_few_copies(&self, partition: Partition) -> bool {
        let is_leaving = match self.status() {
            Status::Draining | Status::Left => true,
            Status::Joining | Status::Restarting | Status::Serving | Status::ReadOnly => self.is_leaving,
        };
        let active = self.ring.active_replicas(partition).iter();
        let permanent = active.filter(|node| self.ring.should_keep(**node, partition)).count();
        !is_leaving
            && permanent < self.ring.preference_list(partition).len()
            && !self.sabotage.has(Bug::DropCopyTooEarly)
    }

    pub(crate) fn copies_wanted(&self, durability: Durability, partition: Partition) -> u32 {
        // A member that is still joining has no place on the ring, but soon takes copies.
        let preferred = self.ring.preference_list(partition);
        let joins = |member: &&Member| {
            let node = member.info.node;
            member.is_live()
                && member.info.status == Status::Joining
                && !preferred.contains(&node)
                && !self.ring.is_part_time(node)
        };
        let most = self.config.cluster.replicas as usize;
        let joining = self.membership.view().values().take_while(|_| preferred.len() < most).filter(joins).count();
        let replicas = most.min(preferred.len() + joining);
        match durability {
            Durability::One => 1,
            Durability::Majority => majority(replicas.max(1)),
            Durability::All => replicas.max(1) as u32,
        }
    }
}
