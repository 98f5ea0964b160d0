//! Finds the one fact that decides the verdict, from the cluster view and the sync reports of the members.
//!
//! The first match counts:
//!
//! | state | fact |
//! |---|---|
//! | split | no path carries a member's records, no seed has answered, or a full-time member is down or long suspect |
//! | stuck | a disk is full or stalled, or a live member reports a wait without progress |
//! | converging | a member is suspect or starts, rings differ, or a report is missing or has a problem |
//! | converged | none of these, also if links are relayed, or large pieces wait for a member |
//!
//! A member whose machine refuses connections causes no split, if a majority and a copy of each job are in reach.

use std::collections::{BTreeMap, BTreeSet};

use flockwork_model::id::NodeId;
use flockwork_model::member::{ClusterView, Fingerprint, Member, MemberState, Status, majority_in_reach};
use flockwork_model::part_time::full_time_members;
use flockwork_model::sync_report::{DiskPace, Problem, ProblemKind, SyncReport};
use flockwork_model::time::Moment;
use flockwork_model::verdict::ClusterState;

use super::coverage::UnreachedJobs;

/// How far a node has come with its seed addresses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum SeedSearch {
    /// The node has reached a member, or has no seed address except its own.
    #[default]
    Done,
    /// The first calls are in progress.
    Calling,
    /// No seed has answered. Each text has an address, and what happened there.
    Unanswered(Vec<String>),
}

/// The knowledge of one node about the cluster.
#[derive(Debug, Clone, Copy)]
pub(super) struct Facts<'a> {
    pub(super) view: &'a ClusterView,
    /// The ring that this node computes.
    pub(super) ring: Fingerprint,
    pub(super) reports: &'a BTreeMap<NodeId, SyncReport>,
    /// The down members whose machines refuse connections.
    pub(super) stopped: &'a BTreeSet<NodeId>,
    pub(super) seeds: &'a SeedSearch,
    /// A suspicion from before this time has outlasted the usual grace period. An isolated node waits much longer
    /// until it declares members down.
    pub(super) overdue_before: Moment,
    pub(super) unreached: &'a UnreachedJobs,
}

/// The fact that decides the verdict.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Finding {
    SeedsUnanswered(Vec<String>),
    /// The probes of these down `members` reach the `reporters`, and their records do not.
    NoPath {
        members: Vec<NodeId>,
        reporters: Vec<NodeId>,
    },
    OutOfReach(Vec<NodeId>),
    /// These members are out of reach, with all copies of some jobs.
    NoCopy(Vec<NodeId>, UnreachedJobs),
    OnlyPartTime,
    StalledDisks(Vec<NodeId>),
    FullDisks(Vec<NodeId>),
    /// These `reporters` have a problem of one kind. `blamed` is the member for which they all wait.
    Reported {
        kind: ProblemKind,
        is_stuck: bool,
        reporters: Vec<NodeId>,
        blamed: Option<NodeId>,
    },
    Suspect(Vec<NodeId>),
    Starting(Vec<NodeId>),
    OtherRing(Vec<NodeId>),
    NoReport(Vec<NodeId>),
    CallingSeeds,
    Agreement {
        stopped: Vec<NodeId>,
        /// The pairs whose direct link fails, each with its hub.
        relayed: BTreeMap<[NodeId; 2], NodeId>,
        /// The size of the pieces whose further copy waits for the return of a member.
        deferred_bytes: u64,
    },
}

impl Finding {
    pub(super) fn state(&self) -> ClusterState {
        match self {
            Self::SeedsUnanswered(_)
            | Self::NoPath { .. }
            | Self::OutOfReach(_)
            | Self::NoCopy(..)
            | Self::OnlyPartTime => ClusterState::Split,
            Self::StalledDisks(_) | Self::FullDisks(_) | Self::Reported { is_stuck: true, .. } => ClusterState::Stuck,
            Self::Reported { is_stuck: false, .. }
            | Self::Suspect(_)
            | Self::Starting(_)
            | Self::OtherRing(_)
            | Self::NoReport(_)
            | Self::CallingSeeds => ClusterState::Converging,
            Self::Agreement { .. } => ClusterState::Converged,
        }
    }
}

impl<'a> Facts<'a> {
    pub(super) fn judge(self) -> Finding {
        if let Some(split) = self.split() {
            return split;
        }
        let is_stalled = |report: &SyncReport| report.defects.disk == DiskPace::Stalled;
        if let Some(nodes) = self.live_members(|member| self.report_of(member).is_some_and(is_stalled)) {
            return Finding::StalledDisks(nodes);
        }
        if let Some(nodes) = self.live_members(|member| member.info.status == Status::ReadOnly) {
            return Finding::FullDisks(nodes);
        }
        if let Some(disagreement) = self.disagreement() {
            return disagreement;
        }
        if *self.seeds == SeedSearch::Calling {
            return Finding::CallingSeeds;
        }
        let down = full_time_members(self.view).filter(|member| !member.is_live());
        let deferred_bytes =
            self.live_reports().map(|(_, report)| report.backlog.deferred_bytes).fold(0, u64::saturating_add);
        Finding::Agreement { stopped: ids(down).unwrap_or_default(), relayed: self.relayed(), deferred_bytes }
    }

    fn relayed(self) -> BTreeMap<[NodeId; 2], NodeId> {
        let mut relayed = BTreeMap::new();
        for (node, report) in self.live_reports() {
            for (other, hub) in &report.defects.relayed {
                relayed.insert([node.min(*other), node.max(*other)], *hub);
            }
        }
        relayed
    }

    /// The live members that exchange only probes with `member`. The end that notices first ends the check of the other.
    fn without_path_to(self, member: &Member) -> Vec<NodeId> {
        let node = member.info.node;
        let lacks = |report: &SyncReport, other: NodeId| report.defects.without_path.contains(&other);
        let own = self.reports.get(&node).filter(|_| !self.stopped.contains(&node));
        let ends = self
            .live_reports()
            .filter(|(other, report)| lacks(report, node) || own.is_some_and(|own| lacks(own, *other)));
        ends.map(|(other, _)| other).collect()
    }

    fn live_reports(self) -> impl Iterator<Item = (NodeId, &'a SyncReport)> {
        self.view.iter().filter_map(move |(node, member)| Some((*node, self.report_of(member)?)))
    }

    fn split(self) -> Option<Finding> {
        let members = full_time_members(self.view);
        let is_silent = |member: &Member| {
            !member.is_live() || member.state == MemberState::Suspect && member.since < self.overdue_before
        };
        if self.unreached.percent > 0
            && let Some(nodes) = ids(members.clone().filter(|member| is_silent(member)))
        {
            return Some(Finding::NoCopy(nodes, self.unreached.clone()));
        }
        let has_no_path = |member: &&Member| is_silent(member) && !self.without_path_to(member).is_empty();
        let pathless = members.clone().filter(has_no_path);
        if let Some(members) = ids(pathless.clone()) {
            let reporters: BTreeSet<NodeId> = pathless.flat_map(|member| self.without_path_to(member)).collect();
            return Some(Finding::NoPath { members, reporters: reporters.into_iter().collect() });
        }
        // A firewall around the smaller side can refuse connections too.
        let has_majority = majority_in_reach(self.view);
        let has_stopped = |member: &Member| has_majority && self.stopped.contains(&member.info.node);
        let silent = members.clone().filter(|member| is_silent(member) && !has_stopped(member));
        if let Some(nodes) = ids(silent) {
            return Some(Finding::OutOfReach(nodes));
        }
        match self.seeds {
            SeedSearch::Unanswered(causes) => Some(Finding::SeedsUnanswered(causes.clone())),
            SeedSearch::Done if !members.clone().any(Member::is_live) => Some(Finding::OnlyPartTime),
            SeedSearch::Done | SeedSearch::Calling => None,
        }
    }

    /// Returns why the live members do not agree. Each side of a network partition can agree by itself.
    pub(super) fn disagreement(self) -> Option<Finding> {
        let reported = self.worst_problem();
        if let Some(Finding::Reported { is_stuck: true, .. }) = reported {
            return reported;
        }
        if let Some(nodes) = self.live_members(|member| member.state == MemberState::Suspect) {
            return Some(Finding::Suspect(nodes));
        }
        if let Some(nodes) = self.live_members(|member| member.info.status.is_starting()) {
            return Some(Finding::Starting(nodes));
        }
        if let Some(nodes) = self.live_members(|member| member.info.ring != self.ring) {
            return Some(Finding::OtherRing(nodes));
        }
        if let Some(nodes) = self.live_members(|member| self.report_of(member).is_none()) {
            return Some(Finding::NoReport(nodes));
        }
        reported
    }

    fn worst_problem(self) -> Option<Finding> {
        let problem_of = |member: &Member| Some((member.info.node, self.report_of(member)?.problem.as_ref()?));
        let mut problems: Vec<(NodeId, &Problem)> = self.view.values().filter_map(problem_of).collect();
        // A node that has all records stores nothing while another node fetches them.
        let do_copies_move = problems
            .iter()
            .any(|(_, problem)| problem.kind == ProblemKind::Copies && !problem.is_stuck && !problem.awaits_pieces);
        let is_stuck = |problem: &Problem| problem.is_stuck && !(problem.kind == ProblemKind::Copies && do_copies_move);
        let worst =
            problems.iter().map(|(_, problem)| *problem).min_by_key(|problem| (!is_stuck(problem), problem.kind))?;
        problems.retain(|(_, problem)| problem.kind == worst.kind && !(problem.awaits_pieces && is_stuck(worst)));

        let mut complaints: BTreeMap<NodeId, usize> = BTreeMap::new();
        for member in problems.iter().flat_map(|(_, problem)| &problem.members) {
            *complaints.entry(*member).or_default() += 1;
        }
        let blamed = complaints.into_iter().max_by_key(|(_, count)| *count).map(|(member, _)| member);
        problems.retain(|(_, problem)| blamed.is_none_or(|blamed| problem.members.contains(&blamed)));
        let reporters = problems.iter().map(|(node, _)| *node).collect();
        Some(Finding::Reported { kind: worst.kind, is_stuck: is_stuck(worst), reporters, blamed })
    }

    /// Returns the report from the present start of a live member.
    pub(super) fn report_of(self, member: &Member) -> Option<&'a SyncReport> {
        let report = self.reports.get(&member.info.node);
        report.filter(|report| member.is_live() && report.generation == member.info.generation)
    }

    fn live_members(self, is_wanted: impl Fn(&Member) -> bool) -> Option<Vec<NodeId>> {
        ids(self.view.values().filter(|member| member.is_live() && is_wanted(member)))
    }
}

/// Returns `None` if there are no members.
fn ids<'a>(members: impl Iterator<Item = &'a Member>) -> Option<Vec<NodeId>> {
    let nodes: Vec<NodeId> = members.map(|member| member.info.node).collect();
    if nodes.is_empty() { None } else { Some(nodes) }
}

#[cfg(test)]
mod tests {
    use flockwork_model::id::Generation;
    use flockwork_model::member::NodeInfo;
    use flockwork_model::part_time::PART_TIME_WEIGHT;
    use flockwork_model::time::Timestamp;

    use super::*;
    use crate::verdict::company::Company;

    #[derive(Default)]
    struct Cluster {
        view: ClusterView,
        reports: BTreeMap<NodeId, SyncReport>,
        stopped: BTreeSet<NodeId>,
        seeds: SeedSearch,
        unreached: UnreachedJobs,
    }

    impl Cluster {
        fn of(nodes: u32) -> Self {
            let mut cluster = Self::default();
            for info in (1..=nodes).map(NodeInfo::sample) {
                let report = SyncReport {
                    backlog: Default::default(),
                    is_stopping: false,
                    generation: info.generation,
                    members: nodes,
                    records: 0,
                    differing: 0,
                    problem: None,
                    defects: Default::default(),
                };
                cluster.reports.insert(info.node, report);
                cluster.view.insert(info.node, Member { info, state: MemberState::Alive, since: Moment::START });
            }
            cluster
        }

        fn member(&mut self, node: u32) -> &mut Member {
            self.view.get_mut(&NodeId(node)).unwrap()
        }

        fn report(&mut self, node: u32, kind: ProblemKind, members: &[u32], is_stuck: bool) {
            let members = members.iter().copied().map(NodeId).collect();
            self.reports.get_mut(&NodeId(node)).unwrap().problem =
                Some(Problem { kind, members, is_stuck, awaits_pieces: false });
        }

        fn facts(&self) -> Facts<'_> {
            let Self { view, reports, stopped, seeds, unreached } = self;
            Facts {
                view,
                ring: Fingerprint::default(),
                reports,
                stopped,
                seeds,
                overdue_before: Moment::START,
                unreached,
            }
        }

        fn verdict(&self) -> String {
            let verdict = self.facts().judge().into_verdict(&self.view, &Company::default(), Timestamp(0));
            format!("{}: {}", verdict.state.as_str(), verdict.reason)
        }
    }

    #[test]
    fn silent_member_splits_the_cluster_and_a_stopped_one_does_not() {
        let mut cluster = Cluster::of(3);
        assert_eq!(cluster.verdict(), "converged: all 3 nodes agree");
        cluster.report(3, ProblemKind::Commit, &[], true);
        cluster.member(3).state = MemberState::Down;
        assert_eq!(cluster.verdict(), "split: n3 is down: off, or cut off");
        assert_eq!(cluster.facts().disagreement(), None);
        cluster.stopped.insert(NodeId(3));
        assert_eq!(cluster.verdict(), "converged: both running nodes agree; n3 is down");
    }

    #[test]
    fn refused_connections_prove_nothing_without_a_majority() {
        let mut cluster = Cluster::of(3);
        for node in [2, 3] {
            cluster.member(node).state = MemberState::Down;
            cluster.stopped.insert(NodeId(node));
        }
        assert_eq!(cluster.verdict(), "split: n2 and n3 are down: off, or cut off");
    }

    #[test]
    fn suspect_splits_the_cluster_after_the_usual_grace_period() {
        let mut cluster = Cluster::of(3);
        cluster.member(3).state = MemberState::Suspect;
        assert_eq!(cluster.verdict(), "converging: n3 does not answer");
        let later = Facts { overdue_before: Moment::START + std::time::Duration::from_secs(1), ..cluster.facts() };
        assert_eq!(later.judge(), Finding::OutOfReach(vec![NodeId(3)]));
    }

    #[test]
    fn part_time_member_may_be_away_but_is_no_cluster() {
        let mut cluster = Cluster::of(2);
        cluster.member(2).info.weight = PART_TIME_WEIGHT;
        cluster.member(2).state = MemberState::Down;
        assert_eq!(cluster.verdict(), "converged: n1 is the only node");
        cluster.member(1).info.weight = PART_TIME_WEIGHT;
        assert_eq!(cluster.facts().judge(), Finding::OnlyPartTime);
    }

    #[test]
    fn node_is_not_converged_before_a_seed_has_answered() {
        let mut cluster = Cluster { seeds: SeedSearch::Calling, ..Cluster::of(1) };
        assert_eq!(cluster.facts().judge().state(), ClusterState::Converging);
        cluster.seeds = SeedSearch::Unanswered(vec!["a:7071: connection refused".to_owned()]);
        assert_eq!(cluster.verdict(), "split: no seed has answered: a:7071: connection refused");
    }

    #[test]
    fn verdict_names_the_cause_and_not_its_effects() {
        let mut cluster = Cluster::of(3);
        cluster.report(1, ProblemKind::Unanswered, &[2], true);
        cluster.report(2, ProblemKind::Unanswered, &[1, 3], true);
        cluster.report(3, ProblemKind::Unanswered, &[2], false);
        assert!(cluster.verdict().starts_with("stuck: n2 is alive, but does not answer n1 and n3: "));
        cluster.report(2, ProblemKind::Commit, &[], true);
        assert_eq!(cluster.verdict(), "stuck: a write to the disk does not finish on n2");
    }

    #[test]
    fn copies_are_stuck_only_if_no_differing_node_stores_any() {
        let mut cluster = Cluster::of(3);
        cluster.report(1, ProblemKind::Copies, &[], true);
        cluster.report(2, ProblemKind::Copies, &[], false);
        assert_eq!(cluster.verdict(), "converging: copies differ on n1 and n2");
        cluster.report(2, ProblemKind::Copies, &[], true);
        assert_eq!(cluster.facts().judge().state(), ClusterState::Stuck);
    }

    #[test]
    fn repair_of_pieces_hides_no_stuck_copies() {
        let mut cluster = Cluster::of(3);
        cluster.report(1, ProblemKind::Copies, &[], true);
        cluster.report(2, ProblemKind::Copies, &[], false);
        let repairing = cluster.reports.get_mut(&NodeId(2)).unwrap();
        repairing.problem.as_mut().unwrap().awaits_pieces = true;
        repairing.backlog.add_partition(flockwork_model::id::Partition(1));
        assert_eq!(cluster.verdict(), "stuck: copies differ on n1");
    }

    #[test]
    fn report_of_an_earlier_start_does_not_count() {
        let mut cluster = Cluster::of(3);
        cluster.member(2).info.generation = Generation(2);
        assert_eq!(cluster.facts().judge(), Finding::NoReport(vec![NodeId(2)]));
    }
}
