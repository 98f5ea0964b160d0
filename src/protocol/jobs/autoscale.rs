//! Computes how many nodes the jobs need, and which nodes can be removed.
//!
//! - Each owner gossips the resources that its waiting jobs need ([`summarize_waiting_jobs`]). So every node can answer
//!   for the whole cluster ([`plan_scaling`]).
//! - The answer is an absolute number. So it does no harm if two programs act on it, or one program acts twice.
//! - New nodes are expected to be like the present ones. A job counts only if most present nodes could run it.
//! - Without a majority of the members, the number of nodes stays as it is.
//! - Part-time nodes are removed first. While there are any, as many full-time nodes stay as each record has replicas.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use flockwork_model::gpu::GpuShares;
use flockwork_model::id::NodeId;
use flockwork_model::load::SPARE_MEMORY_DIVISOR;
use flockwork_model::member::{
    ClusterView, MAX_DEMANDS, Member, MemberState, NodeInfo, Status, WaitingDemand, majority_in_reach,
};
use flockwork_model::part_time::is_part_time;
use flockwork_model::queue::Queue;
use flockwork_model::resources::Resources;
use flockwork_model::shape::Shape;
use flockwork_model::time::{Timestamp, duration};

/// Waiting jobs with equal requirements.
#[derive(Debug, Clone, Copy)]
pub struct WaitingJobs<'a> {
    /// Their requirements on a node.
    pub shape: &'a Shape,
    /// The queue that limits how many of them run at once.
    pub queue: Option<&'a Queue>,
    pub jobs: usize,
    /// Since when the first of them has waited.
    pub since: Timestamp,
}

/// Returns the resources for which jobs of this owner wait, the largest number of jobs first.
///
/// `free_places` returns how many more jobs of a queue may start. Jobs that wait for a place in their queue do not
/// count, since they would wait on new nodes as well.
pub fn summarize_waiting_jobs<'a>(
    waiting: impl IntoIterator<Item = WaitingJobs<'a>>,
    view: &ClusterView,
    free_places: impl Fn(&Queue) -> usize,
) -> Vec<WaitingDemand> {
    let mut places: BTreeMap<&str, usize> = BTreeMap::new();
    let mut by_need: BTreeMap<&Resources, WaitingDemand> = BTreeMap::new();
    for WaitingJobs { shape, queue, mut jobs, since } in waiting {
        if let Some(queue) = queue {
            let left = places.entry(&queue.name).or_insert_with(|| free_places(queue));
            jobs = jobs.min(*left);
            *left -= jobs;
        }
        if jobs == 0 || !would_fit_new_node(shape, view) {
            continue;
        }
        let new = || WaitingDemand { need: shape.need.clone(), jobs: 0, oldest: since };
        let demand = by_need.entry(&shape.need).or_insert_with(new);
        demand.jobs = demand.jobs.saturating_add(u32::try_from(jobs).unwrap_or(u32::MAX));
        demand.oldest = demand.oldest.min(since);
    }
    let mut demands: Vec<WaitingDemand> = by_need.into_values().collect();
    demands.sort_by_key(|demand| Reverse(demand.jobs));
    demands.truncate(MAX_DEMANDS);
    demands
}

/// Whether a new node could probably run jobs of this shape: most of the present nodes could. A job that requires a
/// certain node cannot run on a new one.
pub(crate) fn would_fit_new_node(shape: &Shape, view: &ClusterView) -> bool {
    let (fitting, others): (Vec<&Member>, Vec<&Member>) =
        view.values().filter(|member| member.takes_work()).partition(|member| shape.fits(member));
    !shape.require.contains_key("node") && fitting.len() > others.len()
}

/// How many nodes the cluster has and needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScalingPlan {
    /// The number of live nodes that run jobs or could.
    pub nodes: usize,
    pub joining: usize,
    /// The number of nodes that the jobs need, at least 1. Without a majority, the number of members.
    pub needed: usize,
    /// Whether a majority of the members is in reach. Otherwise the number of nodes must stay as it is.
    pub has_majority: bool,
    /// Why so many are needed, as a sentence.
    pub reason: String,
    /// The nodes that can be removed without a loss, in the order in which to remove them.
    pub removable: Vec<NodeId>,
}

/// Computes how many nodes the jobs need. A node can be removed when it has been idle for `idle`, unless it has the label
/// `autoscale=keep`. If new nodes have no GPUs, jobs that need GPUs do not count. `clock` returns the present time by the
/// clock of a node.
///
/// The waiting jobs first fill the free resources of the present nodes, in thought. The jobs that are left need new
/// nodes. If none is left, the resources in use say how many nodes would be enough.
pub fn plan_scaling(
    view: &ClusterView,
    idle: Duration,
    new_nodes_have_gpus: bool,
    clock: impl Fn(NodeId) -> Timestamp,
) -> ScalingPlan {
    let live = || view.values().filter(|member| member.is_live());
    let present: Vec<&Member> =
        live().filter(|member| matches!(member.info.status, Status::Serving | Status::ReadOnly)).collect();
    let (nodes, joining) = (present.len(), live().filter(|member| member.info.status.is_starting()).count());
    if !majority_in_reach(view) {
        let needed = view.values().filter(|member| member.state != MemberState::Left).count();
        let reason = format!("no majority of the members is in reach, so the number of nodes stays at {needed}");
        return ScalingPlan { nodes, joining, needed, has_majority: false, reason, removable: Vec::new() };
    }
    if nodes == 0 {
        let reason = "no node takes jobs".to_owned();
        return ScalingPlan { nodes, joining, needed: 1, has_majority: true, reason, removable: Vec::new() };
    }
    let mut rooms: Vec<Resources> = present.iter().map(|member| free_resources(member)).collect();
    let mut waiting = merge_demands(live(), clock_since(&clock));
    waiting.retain(|need, _| new_nodes_have_gpus || need.gpus.is_empty());
    let waiting_jobs: u64 = waiting.values().map(|(jobs, _)| *jobs).sum();
    let longest = waiting.values().map(|(_, longest)| *longest).max().unwrap_or_default();
    let mut new_nodes_permille: u64 = 0;
    for (need, (jobs, _)) in waiting.iter().rev() {
        let mut per_node: Vec<u32> = present.iter().map(|member| count_fitting(&member.info.capacity, need)).collect();
        per_node.sort_unstable();
        let per_node = u64::from(per_node[(nodes - 1) / 2]);
        if per_node == 0 {
            continue;
        }
        let mut left = *jobs;
        for room in &mut rooms {
            let placed = u64::from(count_fitting(room, need)).min(left);
            *room = room_left(room, need, u32::try_from(placed).unwrap_or(u32::MAX));
            left -= placed;
        }
        new_nodes_permille = new_nodes_permille.saturating_add(left.saturating_mul(1_000).div_ceil(per_node));
    }
    let in_use = present.iter().zip(&rooms).map(|(member, room)| {
        let used = member.info.capacity.minus(room);
        if used.is_zero() { 0 } else { used.permille_of(&member.info.capacity).clamp(1, 1_000) }
    });
    let in_use = usize::try_from(in_use.sum::<u64>().div_ceil(1_000)).unwrap_or(nodes);
    let more = usize::try_from(new_nodes_permille.div_ceil(1_000)).unwrap_or(usize::MAX);
    let needed = if more > 0 { nodes.saturating_add(more) } else { in_use.max(1) };
    let mut reason = if more > 0 {
        let (wait, new) = (if waiting_jobs == 1 { "job waits" } else { "jobs wait" }, if more == 1 { "" } else { "s" });
        let longest = duration::format(Duration::from_secs(longest.as_secs()));
        format!("{waiting_jobs} {wait} for up to {longest}; that is work for {more} more node{new}")
    } else if in_use == 0 {
        "no job runs or waits".to_owned()
    } else {
        format!("the jobs fill {in_use} of {nodes} node{}", if nodes == 1 { "" } else { "s" })
    };
    let widest =
        live().filter_map(|member| Some(member.info.load.sharing.as_ref()?.widest as usize)).max().unwrap_or(0);
    if widest > needed {
        reason = format!("a job waits for {widest} nodes at once");
    }
    let needed = needed.max(widest);
    let suspect = view.values().find(|member| member.state == MemberState::Suspect);
    if let Some(suspect) = suspect.filter(|_| needed < nodes) {
        reason.push_str(&format!("; none is removed while {} does not answer", suspect.info.name));
    }
    let removable = if suspect.is_some() { Vec::new() } else { removable(view, needed, idle, clock_since(&clock)) };
    ScalingPlan { nodes, joining, needed, has_majority: true, reason, removable }
}

/// Returns a function that computes how long ago a time was that a node has gossiped.
fn clock_since(clock: &impl Fn(NodeId) -> Timestamp) -> impl Fn(&Member, Timestamp) -> Duration {
    |member, at| clock(member.info.node).since(at)
}

/// Returns the waiting jobs of all owners by their needs: their number, and how long the oldest one has waited.
fn merge_demands<'a>(
    owners: impl Iterator<Item = &'a Member>,
    since: impl Fn(&Member, Timestamp) -> Duration,
) -> BTreeMap<Resources, (u64, Duration)> {
    let mut merged: BTreeMap<Resources, (u64, Duration)> = BTreeMap::new();
    for owner in owners {
        for demand in &owner.info.waiting {
            let (jobs, longest) = merged.entry(demand.need.clone()).or_default();
            *jobs += u64::from(demand.jobs);
            *longest = (*longest).max(since(owner, demand.oldest));
        }
    }
    merged
}

/// The resources of a node that more jobs could use. A node counts as full if its jobs use more than they have reserved:
/// more than 90% of the processors, or all but 5% of the memory.
fn free_resources(member: &Member) -> Resources {
    let (info, load) = (&member.info, &member.info.load);
    let is_busy =
        load.cpu_permille > 900 || load.memory_available_bytes < info.capacity.memory.bytes / SPARE_MEMORY_DIVISOR;
    let runs_jobs = !load.used.is_zero();
    if info.status == Status::ReadOnly || runs_jobs && is_busy {
        return Resources::default();
    }
    info.capacity.minus(&load.used)
}

/// Whether the node has the label `autoscale=keep`.
pub(crate) fn is_kept(info: &NodeInfo) -> bool {
    info.labels.get("autoscale").is_some_and(|value| value == "keep")
}

/// Returns the nodes that can be removed if the jobs need `needed` nodes. First come those that are draining already:
/// the program that began to remove them may have been stopped. Then come part-time nodes, those that leave by
/// themselves, and the newest.
fn removable(
    view: &ClusterView,
    needed: usize,
    idle: Duration,
    since: impl Fn(&Member, Timestamp) -> Duration,
) -> Vec<NodeId> {
    let is_idle = |member: &&Member| member.info.idle_since.is_some_and(|at| since(member, at) >= idle);
    let with_status = |status| view.values().filter(move |member| member.is_live() && member.info.status == status);
    let may_go = |member: &&Member| !is_kept(&member.info);
    let draining = with_status(Status::Draining).filter(is_idle).filter(may_go).map(|member| member.info.node);
    let (part_time, full_time): (Vec<&Member>, Vec<&Member>) =
        with_status(Status::Serving).partition(|member| is_part_time(member));
    let surplus = (part_time.len() + full_time.len()).saturating_sub(needed);
    let replicas = part_time.first().map_or(0, |member| member.info.cluster.replicas as usize);
    let in_order = |members: &[&Member]| {
        let infos = members.iter().copied().filter(is_idle).filter(may_go).map(|member| &member.info);
        let mut nodes: Vec<_> = infos.map(|it| Reverse((it.leaves_when_idle, it.generation, it.node))).collect();
        nodes.sort_unstable();
        nodes.into_iter().map(|Reverse((_, _, node))| node)
    };
    let spare = in_order(&full_time).take(full_time.len().saturating_sub(replicas));
    draining.chain(in_order(&part_time).chain(spare).take(surplus)).collect()
}

/// Returns how many jobs with this need fit into `free` together.
fn count_fitting(free: &Resources, need: &Resources) -> u32 {
    let times = |free: u64, need: u64| free.checked_div(need).unwrap_or(u64::MAX);
    let named = need.named.iter().map(|(name, number)| times(free.number_of(name).into(), (*number).into()));
    let count = named
        .fold(times(free.memory.bytes, need.memory.bytes), u64::min)
        .min(times(free.cpus.millis.into(), need.cpus.millis.into()))
        .min(times(free.slots.into(), need.slots.into()))
        .min(if need.ports.is_empty() { u64::MAX } else { free.ports.fits(&need.ports).into() });
    free.gpus.take(&need.gpus, u32::try_from(count).unwrap_or(u32::MAX)).0
}

/// Returns what `jobs` jobs with this need leave of `free`.
fn room_left(free: &Resources, need: &Resources, jobs: u32) -> Resources {
    let gpus = free.gpus.take(&need.gpus, jobs).1;
    Resources { gpus, ..free.minus(&multiple(&without_gpus(need), jobs)) }
}

fn without_gpus(need: &Resources) -> Resources {
    Resources { gpus: GpuShares::default(), ..need.clone() }
}

/// Returns `count` times these resources.
fn multiple(resources: &Resources, count: u32) -> Resources {
    (0..u32::BITS).rev().fold(Resources::default(), |sum, bit| {
        let doubled = sum.plus(&sum);
        if count >> bit & 1 == 1 { doubled.plus(resources) } else { doubled }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use flockwork_model::id::Generation;
    use flockwork_model::member::{Load, NodeInfo};
    use flockwork_model::spec::{Driver, Spec};
    use flockwork_model::time::Moment;

    const NOW: Timestamp = Timestamp(1_000_000);
    const IDLE: Duration = Duration::from_secs(60);

    fn slots(slots: u32) -> Resources {
        Resources { slots, ..Resources::default() }
    }

    /// A node that uses `used` of its four slots. Without jobs, it has been idle for an hour.
    fn member(node: u32, used: u32) -> Member {
        let info = NodeInfo {
            generation: Generation(node.into()),
            capacity: slots(4),
            load: Load { used: slots(used), ..Load::default() },
            drivers: [Driver::Process].into(),
            idle_since: (used == 0).then_some(Timestamp(0)),
            ..NodeInfo::sample(node)
        };
        Member { info, state: MemberState::Alive, since: Moment::START }
    }

    fn waiting(need: u32, jobs: u32) -> WaitingDemand {
        WaitingDemand { need: slots(need), jobs, oldest: NOW - Duration::from_secs(52) }
    }

    fn view(members: impl IntoIterator<Item = Member>) -> ClusterView {
        members.into_iter().map(|member| (member.info.node, member)).collect()
    }

    fn plan(members: impl IntoIterator<Item = Member>) -> ScalingPlan {
        plan_scaling(&view(members), IDLE, true, |_| NOW)
    }

    #[test]
    fn waiting_jobs_fill_free_slots_before_new_nodes() {
        let mut owner = member(1, 4);
        owner.info.waiting = vec![waiting(1, 41)];
        let grown = plan([owner.clone(), member(2, 3)]);
        assert_eq!((grown.nodes, grown.needed), (2, 12));
        assert_eq!(grown.reason, "41 jobs wait for up to 52s; that is work for 10 more nodes");
        owner.info.waiting = vec![waiting(1, 1)];
        let enough = plan([owner.clone(), member(2, 3)]);
        assert_eq!((enough.needed, enough.reason.as_str()), (2, "the jobs fill 2 of 2 nodes"));
        // Two jobs of three slots do not fit on one node, although six of eight slots would be free.
        owner.info.waiting = vec![waiting(3, 2)];
        assert_eq!(plan([owner]).needed, 3);
    }

    #[test]
    fn joining_nodes_are_counted_apart() {
        let (mut owner, mut joining) = (member(1, 4), member(2, 0));
        owner.info.waiting = vec![waiting(2, 4)];
        joining.info.status = Status::Joining;
        let plan = plan([owner, joining]);
        assert_eq!((plan.nodes, plan.joining, plan.needed), (1, 1, 3));
    }

    #[test]
    fn idle_nodes_are_removable_newest_first() {
        let surplus = plan([member(1, 0), member(2, 0), member(3, 1), member(4, 0)]);
        assert_eq!((surplus.needed, surplus.removable), (1, vec![NodeId(4), NodeId(2), NodeId(1)]));
        let all_idle = plan([member(1, 0), member(2, 0)]);
        assert_eq!((all_idle.needed, all_idle.removable), (1, vec![NodeId(2)]), "the last node stays");
        let mut recently_busy = member(2, 0);
        recently_busy.info.idle_since = Some(NOW - IDLE / 2);
        assert_eq!(plan([member(1, 0), recently_busy]).removable, [NodeId(1)]);
        let mut leaves_by_itself = member(1, 0);
        leaves_by_itself.info.leaves_when_idle = true;
        assert_eq!(plan([leaves_by_itself, member(2, 0)]).removable, [NodeId(1)]);
    }

    #[test]
    fn part_time_nodes_go_first_and_replace_no_replica() {
        let part_time = |node, used| {
            let member = member(node, used);
            Member { info: NodeInfo { weight: 0, ..member.info }, ..member }
        };
        let idle = (3..=6).map(|node| member(node, 0));
        assert_eq!(plan(idle.chain([part_time(1, 0), part_time(2, 4)])).removable, [NodeId(1), NodeId(6)]);
        assert_eq!(plan([member(1, 0), part_time(2, 4)]).removable, []);
    }

    #[test]
    fn removal_that_was_interrupted_comes_first() {
        let mut draining = member(1, 0);
        draining.info.status = Status::Draining;
        let plan = plan([draining, member(2, 0), member(3, 0)]);
        assert_eq!((plan.nodes, plan.removable), (2, vec![NodeId(1), NodeId(3)]));
    }

    #[test]
    fn busy_machine_has_no_free_resources() {
        let (mut busy, mut idle) = (member(1, 1), member(2, 0));
        busy.info.load.cpu_permille = 950;
        idle.info.load.cpu_permille = 950;
        busy.info.waiting = vec![waiting(1, 4)];
        let plan = plan([busy, idle]);
        assert_eq!((plan.needed, plan.removable), (2, Vec::new()), "other programs keep the idle machine busy");
    }

    #[test]
    fn nothing_changes_without_a_majority_or_with_a_suspect() {
        let mut owner = member(1, 4);
        owner.info.waiting = vec![waiting(1, 41)];
        let down = |node| Member { state: MemberState::Down, ..member(node, 0) };
        let cut_off = plan([owner, member(2, 0), down(3), down(4)]);
        assert_eq!((cut_off.needed, cut_off.has_majority, cut_off.removable), (4, false, Vec::new()));
        let suspect = Member { state: MemberState::Suspect, ..member(3, 0) };
        let doubtful = plan([member(1, 0), member(2, 0), suspect]);
        assert_eq!((doubtful.needed, doubtful.removable), (1, Vec::new()));
        assert!(doubtful.reason.ends_with("none is removed while n3 does not answer"), "{}", doubtful.reason);
    }

    #[test]
    fn only_jobs_that_new_nodes_could_run_are_gossiped() {
        let shape = |spec: &Spec| Shape::of(spec);
        let require = |label: &str| Spec { require: [(label.to_owned(), "n1".to_owned())].into(), ..Spec::default() };
        let shapes = [Spec::default(), require("gpu"), require("node"), Spec { slots: 5, ..Spec::default() }];
        let shapes = shapes.each_ref().map(shape);
        let queue = Queue { name: "db".into(), limit: 3, for_all: false, rate: None };
        let jobs = |shape, queue, jobs, since| WaitingJobs { shape, queue, jobs, since: Timestamp(since) };
        let waiting = shapes.iter().map(|shape| jobs(shape, None, 40, 7));
        let in_queue = [jobs(&shapes[0], Some(&queue), 2, 5), jobs(&shapes[0], Some(&queue), 9, 6)];
        let gossiped = summarize_waiting_jobs(waiting.chain(in_queue), &view([member(1, 4)]), |_| 3);
        assert_eq!(gossiped, [WaitingDemand { need: shapes[0].need.clone(), jobs: 43, oldest: Timestamp(5) }]);
    }

    #[test]
    fn needs_of_a_damaged_peer_do_no_harm() {
        let mut owner = member(1, 4);
        owner.info.waiting = vec![waiting(0, u32::MAX), waiting(1, u32::MAX), waiting(u32::MAX, 1)];
        owner.info.capacity = slots(u32::MAX);
        assert!(plan([owner]).needed >= 1);
        assert_eq!((count_fitting(&slots(9), &slots(4)), multiple(&slots(3), 7)), (2, slots(21)));
    }
}
