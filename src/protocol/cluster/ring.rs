//! Tracks which nodes store each partition, as it follows from the cluster view.
//!
//! - The placement is computed again only if a member's state, start, status or weight changed. A suspicion moves no
//!   records, and neither does a member that still joins.
//! - A **temporary replica** is an active replica that is not on the preference list: it replaces a node that is down.
//!
//! **Delayed repair.** Most nodes are back within seconds, for example after a restart or a network fault. If all
//! records of a down node were copied at once, and dropped again after its return, each restart would move a part of
//! the data twice. Therefore:
//!
//! - For `repair_after` a temporary replica receives only new writes. They count as copies for acknowledgements.
//! - After `repair_after` it receives all other records, too.
//! - There is no delay if fewer than a majority of the preference list is active: the next failure could lose the last
//!   copy.
//!
//! Each node measures the delay by its own clock. A node that still waits accepts records from a node that no longer
//! waits. The method is known as hinted handoff: DeCandia et al., "Dynamo", SOSP 2007, section 4.6.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use flockwork_model::config::Config;
use flockwork_model::id::{Generation, NodeId, Partition};
use flockwork_model::member::{ClusterView, Member, MemberState, PartitionSet, Status, majority_in_reach};
use flockwork_model::part_time::is_part_time;
use flockwork_model::ring::Placement;
use flockwork_model::time::Moment;

use super::successors::is_replaced;

/// The parts of a member on which the placement depends: ID, state, generation, status, weight, and whether it is part-time.
type RingMember = (NodeId, MemberState, Generation, Status, u16, bool);

/// The placement of one node, with the delays of its repairs. All methods of [`Placement`] can be called on it.
#[derive(Debug)]
pub struct Ring {
    me: NodeId,
    replicas: u32,
    repair_after: Duration,
    placement: Arc<Placement>,
    /// The partitions of which this node is an active replica.
    replicated: Vec<Partition>,
    /// The epoch of the cluster view that was handled last.
    epoch: Option<u64>,
    /// The members from which the placement was computed.
    members: Option<Vec<RingMember>>,
    majority_since: Option<Moment>,
    /// Since when each node has been missing from its preference lists.
    absent_since: BTreeMap<NodeId, Moment>,
    delayed: PartitionSet,
    delay_ends_at: Option<Moment>,
}

/// The changes that follow from a new cluster view.
#[derive(Debug)]
pub struct ViewChange {
    /// A majority of the members has come in reach, or is no longer.
    pub has_majority_changed: bool,
    /// The replicas before the change, if the placement was computed again.
    pub former: Option<FormerRing>,
}

/// The replicas before the placement was computed again.
#[derive(Debug)]
pub struct FormerRing {
    pub placement: Arc<Placement>,
    delayed: PartitionSet,
}

impl FormerRing {
    /// Whether `node` should have held all records of the partition. See [`Ring::should_keep`].
    pub fn should_keep(&self, node: NodeId, partition: Partition) -> bool {
        should_keep(&self.placement, &self.delayed, node, partition)
    }
}

impl Deref for Ring {
    type Target = Placement;

    fn deref(&self) -> &Placement {
        &self.placement
    }
}

impl Ring {
    pub fn new(me: NodeId, config: &Config, view: &ClusterView) -> Self {
        let placement = Arc::new(Placement::new(view, config.cluster.partitions, config.cluster.replicas));
        Self {
            me,
            replicas: config.cluster.replicas,
            repair_after: config.timing.repair_after,
            replicated: replicated_by(me, &placement),
            placement,
            epoch: None,
            members: None,
            majority_since: None,
            absent_since: BTreeMap::new(),
            delayed: PartitionSet::default(),
            delay_ends_at: None,
        }
    }

    /// Handles the present cluster view. Returns `None` if this epoch of the view was handled already.
    pub fn handle_view(&mut self, now: Moment, epoch: u64, view: &ClusterView) -> Option<ViewChange> {
        if self.epoch.replace(epoch) == Some(epoch) {
            return None;
        }
        let has_majority = majority_in_reach(view);
        let has_majority_changed = has_majority != self.majority_since.is_some();
        if has_majority_changed {
            self.majority_since = has_majority.then_some(now);
        }
        let members = Some(ring_members(view));
        let former = (self.members != members).then(|| {
            self.members = members;
            let placement = Arc::new(self.placement.after(view, self.replicas));
            self.replicated = replicated_by(self.me, &placement);
            let placement = std::mem::replace(&mut self.placement, placement);
            self.give_up_replaced(now, view);
            FormerRing { placement, delayed: self.update_delays(now) }
        });
        Some(ViewChange { has_majority_changed, former })
    }

    /// Handles a pause of this process: the next call of [`handle_view`](Self::handle_view) reports all changes again.
    pub fn handle_pause(&mut self) {
        (self.epoch, self.members, self.majority_since) = (None, None, None);
    }

    /// Lets the present majority count only from `now`.
    pub(crate) fn doubt_majority(&mut self, now: Moment) {
        self.majority_since = self.majority_since.map(|_| now);
    }

    /// Ends the wait for members whose disks are gone.
    fn give_up_replaced(&mut self, now: Moment, view: &ClusterView) {
        for node in view.keys().filter(|node| is_replaced(view, **node)) {
            let since = self.absent_since.entry(*node).or_insert(now);
            *since = (*since).min(now - self.repair_after);
        }
    }

    /// Updates which nodes are missing from their preference lists, and which partitions wait for them. Returns the
    /// partitions that waited before.
    fn update_delays(&mut self, now: Moment) -> PartitionSet {
        let placement = &self.placement;
        let missing = |partition: Partition| {
            let active = placement.active_replicas(partition);
            placement.preference_list(partition).iter().copied().filter(|node| !active.contains(node))
        };
        let absent: BTreeSet<NodeId> = placement.all().flat_map(missing).collect();
        self.absent_since.retain(|node, _| absent.contains(node));
        for node in absent {
            self.absent_since.entry(node).or_insert(now);
        }
        let ends = |since: &Moment| *since + self.repair_after;
        let is_expected = |node: NodeId| self.absent_since.get(&node).is_some_and(|since| now < ends(since));
        let is_delayed = |partition: &Partition| {
            let (preferred, missing_count) = (placement.preference_list(*partition).len(), missing(*partition).count());
            missing_count > 0
                && preferred - missing_count >= majority(preferred) as usize
                && missing(*partition).all(is_expected)
        };
        let delayed = placement.all().filter(is_delayed).collect();
        self.delay_ends_at = self.absent_since.values().map(ends).filter(|at| *at > now).min();
        std::mem::replace(&mut self.delayed, delayed)
    }

    pub fn poll_timeout(&self) -> Option<Moment> {
        self.delay_ends_at
    }

    /// Returns the partitions whose repair is no longer delayed. Their temporary replicas receive all records now.
    pub fn handle_timeout(&mut self, now: Moment) -> PartitionSet {
        if self.delay_ends_at.is_none_or(|at| at > now) {
            return PartitionSet::default();
        }
        let before = self.update_delays(now);
        before.iter().filter(|partition| !self.delayed.contains(*partition)).collect()
    }

    /// Returns the partitions whose replicas are not the same as before.
    pub fn changed_since(&self, former: &FormerRing) -> PartitionSet {
        let has_changed = |partition: &Partition| {
            self.active_replicas(*partition) != former.placement.active_replicas(*partition)
                || self.preference_list(*partition) != former.placement.preference_list(*partition)
                || self.delayed.contains(*partition) != former.delayed.contains(*partition)
        };
        self.all().filter(has_changed).collect()
    }

    pub fn placement(&self) -> &Arc<Placement> {
        &self.placement
    }

    /// Returns since when a majority of the members has been in reach; `None` while there is no majority.
    pub fn majority_since(&self) -> Option<Moment> {
        self.majority_since
    }

    /// Returns the partitions of which this node is an active replica.
    pub fn replicated(&self) -> impl Iterator<Item = Partition> + '_ {
        self.replicated.iter().copied()
    }

    /// Returns the partitions that the ring gives to this node as owner.
    pub fn owned(&self) -> impl Iterator<Item = Partition> + '_ {
        self.replicated().filter(|partition| self.owner(*partition) == Some(self.me))
    }

    /// Whether this node is an active replica of the partition.
    pub fn is_replica(&self, partition: Partition) -> bool {
        self.active_replicas(partition).contains(&self.me)
    }

    /// Returns the active replicas without this node.
    pub fn other_replicas(&self, partition: Partition) -> impl Iterator<Item = NodeId> + '_ {
        self.active_replicas(partition).iter().copied().filter(|node| *node != self.me)
    }

    /// Returns the preference list and the active replicas. Most nodes appear twice.
    pub fn all_replicas(&self, partition: Partition) -> impl Iterator<Item = NodeId> + '_ {
        self.preference_list(partition).iter().chain(self.active_replicas(partition)).copied()
    }

    /// Whether the repair of the partition is delayed, because a node of its preference list is expected back.
    pub fn is_delayed(&self, partition: Partition) -> bool {
        self.delayed.contains(partition)
    }

    /// Returns when the temporary replicas of the partition receive all records, or did. `None` if no node is missing.
    pub fn repaired_from(&self, partition: Partition) -> Option<Moment> {
        let since = self.preference_list(partition).iter().filter_map(|node| self.absent_since.get(node)).min();
        since.map(|since| *since + self.repair_after)
    }

    /// Whether `node` is a replica of the partition only until a down node is back.
    pub fn is_temporary_replica(&self, node: NodeId, partition: Partition) -> bool {
        self.is_delayed(partition) && !self.preference_list(partition).contains(&node)
    }

    /// Whether `node` should hold all records of the partition, and not only recent writes.
    pub fn should_keep(&self, node: NodeId, partition: Partition) -> bool {
        should_keep(&self.placement, &self.delayed, node, partition)
    }

    /// Returns the majority of the partition's preference list.
    pub fn majority_of(&self, partition: Partition) -> u32 {
        majority(self.preference_list(partition).len())
    }

    /// Returns how many copies make a record safe: a majority of its preference list, or all active replicas if there
    /// are fewer.
    pub fn copies_for_safety(&self, partition: Partition) -> u32 {
        self.majority_of(partition).min(self.active_replicas(partition).len() as u32).max(1)
    }
}

fn replicated_by(node: NodeId, placement: &Placement) -> Vec<Partition> {
    placement.all().filter(|partition| placement.active_replicas(*partition).contains(&node)).collect()
}

fn should_keep(placement: &Placement, delayed: &PartitionSet, node: NodeId, partition: Partition) -> bool {
    placement.active_replicas(partition).contains(&node)
        && (!delayed.contains(partition) || placement.preference_list(partition).contains(&node))
}

/// Returns the parts of all members on which the placement depends. A suspect counts as alive: suspicions are the most
/// frequent change, and they do not move records.
fn ring_members(view: &ClusterView) -> Vec<RingMember> {
    let has_status =
        |member: &Member, status| member.is_live() && member.info.status == status && !is_part_time(member);
    // A joining member has no position on the ring, except while no member serves. The placement lists all part-time ones.
    let any_serves = view.values().any(|member| has_status(member, Status::Serving));
    let matters = |member: &&Member| !any_serves || !has_status(member, Status::Joining);
    let one = |member: &Member| {
        let state = if member.is_live() { MemberState::Alive } else { member.state };
        let info = &member.info;
        (info.node, state, info.generation, info.status, info.weight, is_part_time(member))
    };
    view.values().filter(matters).map(one).collect()
}

/// Returns the smallest number that is more than half of `of`.
pub fn majority(of: usize) -> u32 {
    (of / 2 + 1) as u32
}

#[cfg(test)]
mod tests {
    use super::*;
    use flockwork_model::config::Profile;
    use flockwork_model::id::ObjectId;
    use flockwork_model::member::NodeInfo;
    use flockwork_model::resources::Resources;
    use rand::rngs::StdRng;
    use rand::seq::IndexedRandom;
    use rand::{RngExt, SeedableRng};

    const SECOND: Duration = Duration::from_secs(1);
    const PARTITION: Partition = Partition(0);

    fn view(states: &[(u32, MemberState)]) -> ClusterView {
        let member = |(node, state): &(u32, MemberState)| {
            (NodeId(*node), Member { info: NodeInfo::sample(*node), state: *state, since: Moment::START })
        };
        states.iter().map(member).collect()
    }

    fn ring_of(me: u32, view: &ClusterView) -> Ring {
        let mut config = Config::new(Profile::Lan, Resources::default());
        (config.cluster.partitions, config.cluster.replicas, config.timing.repair_after) = (8, 3, SECOND);
        Ring::new(NodeId(me), &config, view)
    }

    #[test]
    fn temporary_replica_receives_all_records_after_a_while() {
        let all = [1, 2, 3, 4].map(|node| (node, MemberState::Alive));
        let mut ring = ring_of(1, &view(&all));
        let down = ring.preference_list(PARTITION)[0];
        let fourth = NodeId(10 - ring.preference_list(PARTITION).iter().map(|node| node.0).sum::<u32>());
        let now = Moment::START + SECOND;
        assert!(ring.handle_view(Moment::START, 1, &view(&all)).is_some_and(|change| change.has_majority_changed));

        let states = all.map(|(node, state)| (node, if NodeId(node) == down { MemberState::Down } else { state }));
        let change = ring.handle_view(now, 2, &view(&states)).unwrap();
        assert!(!change.has_majority_changed && ring.majority_since() == Some(Moment::START));
        assert!(ring.changed_since(&change.former.unwrap()).contains(PARTITION));
        assert!(ring.active_replicas(PARTITION).contains(&fourth) && ring.is_temporary_replica(fourth, PARTITION));
        assert!(!ring.should_keep(fourth, PARTITION));

        assert!(ring.handle_timeout(now + SECOND / 2).is_empty());
        assert_eq!(ring.poll_timeout(), Some(now + SECOND));
        assert!(ring.handle_timeout(now + SECOND).contains(PARTITION));
        assert!(ring.should_keep(fourth, PARTITION) && ring.poll_timeout().is_none());
    }

    #[test]
    fn suspicion_changes_no_ring() {
        let mut ring = ring_of(1, &view(&[(1, MemberState::Alive)]));
        let (alive, suspect) = (MemberState::Alive, MemberState::Suspect);
        assert!(ring.handle_view(Moment::START, 1, &view(&[(1, alive), (2, alive)])).unwrap().former.is_some());
        assert!(ring.handle_view(Moment::START, 1, &view(&[(1, alive)])).is_none(), "the same epoch");
        let change = ring.handle_view(Moment::START, 2, &view(&[(1, alive), (2, suspect)])).unwrap();
        assert!(change.former.is_none() && change.has_majority_changed);
    }

    #[test]
    fn joining_member_changes_the_ring_only_while_no_member_serves() {
        for (status_of_first, is_rebuilt) in [(Status::Serving, false), (Status::Joining, true)] {
            let mut both = view(&[(1, MemberState::Alive), (2, MemberState::Alive)]);
            both.get_mut(&NodeId(1)).unwrap().info.status = status_of_first;
            both.get_mut(&NodeId(2)).unwrap().info.status = Status::Joining;
            let mut first = both.clone();
            first.remove(&NodeId(2));
            let mut ring = ring_of(1, &first);
            ring.handle_view(Moment::START, 1, &first);
            assert_eq!(ring.handle_view(Moment::START, 2, &both).unwrap().former.is_some(), is_rebuilt);

            both.get_mut(&NodeId(2)).unwrap().info.status = Status::Serving;
            assert!(ring.handle_view(Moment::START, 3, &both).unwrap().former.is_some());
        }
    }

    #[test]
    fn placement_follows_from_the_view_also_after_changes_without_a_rebuild() {
        let states =
            [MemberState::Alive, MemberState::Alive, MemberState::Suspect, MemberState::Down, MemberState::Left];
        let statuses = [Status::Joining, Status::Joining, Status::Serving, Status::Restarting, Status::Draining];
        let facts = |placement: &Placement| {
            let part_time = [1, 2, 3, 4].map(|node| placement.is_part_time(NodeId(node)));
            (placement.fingerprint(), placement.walk(ObjectId(7)), part_time)
        };
        let mut rng = StdRng::seed_from_u64(1);
        let mut members = view(&[(1, MemberState::Alive)]);
        let mut ring = ring_of(1, &members);
        let mut spared = 0;
        for epoch in 0..3_000 {
            let mut info = NodeInfo::sample(rng.random_range(1..=4));
            info.status = *statuses.choose(&mut rng).unwrap();
            info.weight = rng.random_range(0..=2);
            let state = *states.choose(&mut rng).unwrap();
            if rng.random_bool(0.2) {
                members.remove(&info.node);
            } else {
                members.insert(info.node, Member { info, state, since: Moment::START });
            }
            spared += usize::from(ring.handle_view(Moment::START, epoch, &members).unwrap().former.is_none());
            assert_eq!(facts(&ring), facts(&Placement::new(&members, 8, 3)), "{members:?}");
        }
        assert!(spared > 100, "{spared}");
    }
}
