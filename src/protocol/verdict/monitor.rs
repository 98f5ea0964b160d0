//! `VerdictMonitor` keeps the facts for the verdict of this node, and knows since when the verdict has held.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flockwork_model::config::Timing;
use flockwork_model::id::{Actor, NodeId};
use flockwork_model::member::{ClusterView, Fingerprint, MemberState};
use flockwork_model::scale::Scale;
use flockwork_model::sync_report::{Defects, MAX_LISTED_PATHS, SyncReport};
use flockwork_model::time::{Moment, Now, Timestamp};
use flockwork_model::verdict::{ClusterState, ClusterVerdict};

use super::company::Company;
use super::coverage::{Coverage, UnreachedJobs};
use super::finding::{Facts, SeedSearch};
use super::reporter::{Observation, Reporter};
use crate::ring::Ring;
use crate::unlisted_holders::UnlistedHolders;

/// For how many probe intervals a refused connection proves that a member has stopped, for each down member. Down members
/// are probed in turn, so the proof is renewed. Without a new one, the member may run again behind a broken link.
const REFUSAL_INTERVALS: u32 = 40;

/// The verdict of one node on the whole cluster, with the reports behind it.
#[derive(Debug, Clone)]
pub struct Assessment {
    pub verdict: ClusterVerdict,
    /// True if the cluster is converged, and also on a side of a network partition that agrees by itself.
    pub live_nodes_agree: bool,
    /// When `live_nodes_agree` took its present value.
    pub agreement_changed_at: Timestamp,
    /// The reports of the live members.
    pub reports: BTreeMap<NodeId, SyncReport>,
    pub unreached: UnreachedJobs,
}

impl Assessment {
    /// Judges a cluster of which only the view is known, for tests that have no `Peer`.
    pub fn without_reports(view: &ClusterView, ring: Fingerprint, now: Timestamp) -> Self {
        let facts = Facts {
            view,
            ring,
            reports: &BTreeMap::new(),
            stopped: &BTreeSet::new(),
            seeds: &SeedSearch::Done,
            overdue_before: Moment::START,
            unreached: &UnreachedJobs::default(),
        };
        Self {
            verdict: facts.judge().into_verdict(view, &Company::default(), now),
            live_nodes_agree: false,
            agreement_changed_at: Timestamp::default(),
            reports: BTreeMap::new(),
            unreached: UnreachedJobs::default(),
        }
    }
}

#[derive(Debug)]
pub(crate) struct VerdictMonitor {
    me: NodeId,
    probe_interval: Duration,
    suspicion_max: Duration,
    reporter: Reporter,
    coverage: Coverage,
    company: Company,
    /// The latest report of each member, this node included.
    reports: BTreeMap<NodeId, SyncReport>,
    refused_at: BTreeMap<NodeId, Moment>,
    relayed: BTreeMap<NodeId, NodeId>,
    seeds: SeedSearch,
    state: Timed<ClusterState>,
    live_nodes_agree: Timed<bool>,
}

#[derive(Debug, Clone, Copy)]
struct Timed<T> {
    value: T,
    since: Timestamp,
}

impl<T: PartialEq> Timed<T> {
    fn updated(self, now: Now, value: T) -> Self {
        if value == self.value { self } else { Self { value, since: now.wall } }
    }
}

impl VerdictMonitor {
    pub(crate) fn new(now: Now, me: Actor, timing: &Timing) -> Self {
        let reporter = Reporter::new(now.moment, me.generation, timing);
        Self {
            me: me.node,
            probe_interval: timing.probe_interval,
            suspicion_max: timing.suspicion_max,
            reports: BTreeMap::from([(me.node, reporter.report().clone())]),
            reporter,
            coverage: Coverage::default(),
            company: Company::default(),
            refused_at: BTreeMap::new(),
            relayed: BTreeMap::new(),
            seeds: SeedSearch::Done,
            state: Timed { value: ClusterState::Converging, since: now.wall },
            live_nodes_agree: Timed { value: false, since: now.wall },
        }
    }

    pub(crate) fn own_report(&self) -> &SyncReport {
        self.reporter.report()
    }

    /// Replaces the reports of the other nodes. If gossip knows several starts of a member, the one in `view` counts.
    pub(crate) fn handle_reports(&mut self, reports: Vec<(NodeId, SyncReport)>, view: &ClusterView) {
        self.reports.clear();
        for (node, report) in reports {
            let is_present_start = view.get(&node).is_some_and(|member| member.info.generation == report.generation);
            if is_present_start || !self.reports.contains_key(&node) {
                self.reports.insert(node, report);
            }
        }
        self.reports.insert(self.me, self.reporter.report().clone());
    }

    pub(crate) fn reports_of_others(&self) -> impl Iterator<Item = (NodeId, &SyncReport)> {
        self.reports.iter().filter(|(node, _)| **node != self.me).map(|(node, report)| (*node, report))
    }

    pub(crate) fn defects_of_others(&self) -> impl Iterator<Item = (NodeId, &Defects)> {
        self.reports_of_others().map(|(node, report)| (node, &report.defects))
    }

    pub(crate) fn handle_relayed_links(&mut self, relayed: BTreeMap<NodeId, NodeId>) {
        self.relayed = relayed.into_iter().take(MAX_LISTED_PATHS).collect();
    }

    pub(crate) fn handle_view(&mut self, view: &ClusterView, ring: &Ring, unlisted: &UnlistedHolders) {
        self.coverage.handle_view(self.me, view, ring, unlisted);
    }

    pub(crate) fn handle_seed_search(&mut self, seeds: SeedSearch) {
        self.seeds = seeds;
    }

    pub(crate) fn handle_refused(&mut self, now: Moment, node: NodeId) {
        self.refused_at.insert(node, now);
    }

    pub(crate) fn handle_link_up(&mut self, node: NodeId) {
        self.refused_at.remove(&node);
    }

    /// Returns whether the report of this node has changed.
    pub(crate) fn handle_observation(&mut self, now: Now, mut observation: Observation, view: &ClusterView) -> bool {
        let ring = observation.ring;
        self.company.handle_view(now.moment, view, ring);
        observation.defects.relayed.clone_from(&self.relayed);
        let has_changed = self.reporter.handle_observation(now.moment, observation);
        if has_changed {
            self.reports.insert(self.me, self.reporter.report().clone());
        }
        self.refused_at.retain(|node, _| view.contains_key(node));
        let stopped = self.stopped(now.moment, view);
        let unreached = self.coverage.unreached_jobs(view);
        let facts = self.facts(now.moment, view, ring, &stopped, &unreached);
        let state = facts.judge().state();
        let live_nodes_agree = state == ClusterState::Converged || facts.disagreement().is_none();
        self.state = self.state.updated(now, state);
        self.live_nodes_agree = self.live_nodes_agree.updated(now, live_nodes_agree);
        has_changed
    }

    pub(crate) fn assess(&self, now: Now, view: &ClusterView, ring: Fingerprint) -> Assessment {
        let stopped = self.stopped(now.moment, view);
        let unreached = self.coverage.unreached_jobs(view);
        let facts = self.facts(now.moment, view, ring, &stopped, &unreached);
        let finding = facts.judge();
        let state = self.state.updated(now, finding.state());
        let agreement = self.live_nodes_agree.updated(now, facts.disagreement().is_none());
        let reports = view.iter().filter_map(|(node, member)| Some((*node, facts.report_of(member)?.clone())));
        Assessment {
            verdict: finding.into_verdict(view, &self.company, state.since),
            live_nodes_agree: agreement.value,
            agreement_changed_at: agreement.since,
            reports: reports.collect(),
            unreached: unreached.clone(),
        }
    }

    fn facts<'a>(
        &'a self,
        now: Moment,
        view: &'a ClusterView,
        ring: Fingerprint,
        stopped: &'a BTreeSet<NodeId>,
        unreached: &'a UnreachedJobs,
    ) -> Facts<'a> {
        let overdue_before = now - Scale(view.len()).for_news(self.suspicion_max);
        Facts { view, ring, reports: &self.reports, stopped, seeds: &self.seeds, overdue_before, unreached }
    }

    fn stopped(&self, now: Moment, view: &ClusterView) -> BTreeSet<NodeId> {
        let down = view.values().filter(|member| member.state == MemberState::Down).map(|member| member.info.node);
        let intervals = REFUSAL_INTERVALS * down.clone().count() as u32;
        let valid_for = Scale(view.len()).pace(self.probe_interval * intervals);
        down.filter(|node| self.refused_at.get(node).is_some_and(|at| now.since(*at) < valid_for)).collect()
    }
}
