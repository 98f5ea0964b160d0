//! Reads and writes the gossip by which nodes share their capacity.
//!
//! The use of a node is gossiped when its load changes anyway. It causes gossip of its own only while several people wait, and once
//! a minute while jobs run.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::load::OtherUse;
use flockwork_model::member::Load;
use flockwork_model::stored::Disk;
use flockwork_model::time::{Moment, Timestamp};

use crate::placement::dispatcher::{Context, Dispatcher};
use crate::placement::order::TOLERANCE;
use crate::sabotage::Bug;

use flockwork_model::sharing::{Head, MAX_AVOIDED_NODES, MAX_HEADS, Sharing, Ticket};

/// The shortest time between two changes of the gossiped use or ranks, in a small cluster.
pub(super) const UPDATE_INTERVAL: Duration = Duration::from_secs(1);
/// The longest time for which the use of running jobs is not gossiped, in a small cluster.
const MAX_USE_AGE: Duration = Duration::from_secs(60);
/// How many classes of one lane a node names.
pub(super) const MAX_HEADS_PER_LANE: usize = 4;

/// This node's latest report of its waiting jobs, and the times at which it gossiped them and its use.
#[derive(Debug, Default)]
pub(super) struct Report {
    pub(super) revision: u64,
    pub(super) heads: Vec<Head>,
    heads_at: Option<Moment>,
    use_at: Option<Moment>,
    reclaimable_at: Option<Moment>,
}

impl Dispatcher {
    pub(crate) fn report_disk(&mut self, disk: Disk) {
        self.disk = self.disk.filter(|known| !known.differs_from(disk)).or(Some(disk));
    }

    pub(crate) fn handle_scaling_request(&mut self, now: Moment, min_nodes: u32) {
        self.scaling_requests.handle_request(now, min_nodes);
    }

    /// Reads what a member has gossiped about its waiting and its preemptible jobs.
    pub(crate) fn read_sharing_of(&mut self, cx: &Context<'_>, node: NodeId) {
        let member = cx.view.get(&node).filter(|member| member.is_live() && node != cx.me.node);
        let Some(info) = member.map(|member| &member.info) else { return };
        let sharing = info.load.sharing.as_deref();
        match sharing.and_then(|sharing| sharing.reclaimable.clone()) {
            Some(reclaimable) => self.preemption_requests.executors.insert(node, reclaimable),
            None => self.preemption_requests.executors.remove(&node),
        };
        let (revision, heads) = sharing.map_or((0, &[][..]), |sharing| (sharing.revision, &sharing.heads));
        if !self.sabotage.has(Bug::IgnoreOtherOwners) {
            self.other_owners.handle_heads(node, (info.generation, revision), heads);
        }
    }

    /// Returns the capacity that is not free for all, and the number of jobs that wait. Only gossip adds `sharing`.
    pub(crate) fn load(&self, cx: &Context<'_>) -> Load {
        let backlog = u32::try_from(self.scheduler.backlog()).unwrap_or(u32::MAX);
        Load { used: cx.me.capacity.minus(&self.room(cx, None, None)), backlog, sharing: None, ..cx.me.load }
    }

    /// Returns the load for the answer to an offer.
    pub(super) fn load_to_answer(&self, cx: &Context<'_>) -> Load {
        let (mut load, other_use) = (self.load(cx), self.other_use.present());
        let memory_gates = self.gates_to_report(cx);
        let losses = self.losses_to_report();
        if other_use != OtherUse::default() || !memory_gates.is_empty() || !losses.is_empty() {
            load.sharing = Some(Arc::new(Sharing { other_use, memory_gates, losses, ..Sharing::default() }));
        }
        load
    }

    /// Returns since when no job has run on this node, or `None` while one runs or holds capacity.
    pub(crate) fn idle_since(&mut self, cx: &Context<'_>) -> Option<Timestamp> {
        let has_run_job = self.reservations.take_activity();
        let is_idle = self.reservations.jobs().next().is_none() && self.holds.is_empty();
        is_idle.then(|| cx.me.idle_since.filter(|_| !has_run_job).unwrap_or(cx.now.wall))
    }

    /// Finds the best waiting jobs of this node, and returns them. The first job of every lane is more important than any second one.
    pub(super) fn update_heads(&mut self, cx: &Context<'_>) -> Vec<ObjectId> {
        let mut all: Vec<_> = self.scheduler.heads(MAX_HEADS_PER_LANE).collect();
        let is_too_long = all.len() > MAX_HEADS;
        all.sort_by_cached_key(|(before, _, Head { ticket: Ticket { lane, .. }, .. })| {
            (*before, lane.preemptible, !lane.urgent, is_too_long.then(|| self.score_of(cx, &lane.person)))
        });
        let complete = |(_, job, head)| {
            let is_passive = self.hold_requests.get(&job).is_some_and(|request| request.is_pausing(cx.now.moment));
            let avoids = self.avoided_nodes_to_report(cx, job).take(MAX_AVOIDED_NODES).collect();
            (job, Head { is_passive, avoids, ..head })
        };
        let (jobs, heads): (_, Vec<Head>) = all.into_iter().take(MAX_HEADS).map(complete).unzip();
        if heads != self.report.heads {
            (self.report.heads, self.report.revision) = (heads, self.report.revision + 1);
        }
        jobs
    }

    /// Returns the value to gossip with `load`.
    pub(crate) fn sharing_to_gossip(&mut self, cx: &Context<'_>, load: &Load) -> Option<Arc<Sharing>> {
        let with_capacity: BTreeSet<ObjectId> = self.reservations.jobs().collect();
        for job in self.shares.holders().filter(|job| !with_capacity.contains(job)).collect::<Vec<_>>() {
            self.end_use(cx.now.moment, job);
        }
        self.update_heads(cx);
        let (scale, known) = (cx.scale, &cx.me.load);
        let is_sent_anyway = (&load.used, load.backlog) != (&known.used, known.backlog);
        let known = known.sharing.clone();
        let mut sharing = known.as_deref().cloned().unwrap_or_default();
        let is_older = |at: Option<Moment>, age| at.is_none_or(|at| cx.now.moment.since(at) >= scale.pace(age));

        let report = &self.report;
        let is_new = |head: &Head| {
            let covers = |old: &Head| {
                old.ticket.lane == head.ticket.lane && old.ticket.rank <= head.ticket.rank.saturating_add(TOLERANCE)
            };
            !sharing.heads.iter().any(covers)
        };
        let is_news = report.heads.is_empty() || report.heads.iter().any(is_new);
        if sharing.revision != report.revision
            && (is_sent_anyway || is_older(report.heads_at, if is_news { cx.gossip_interval } else { UPDATE_INTERVAL }))
        {
            (sharing.revision, sharing.heads) = (report.revision, report.heads.clone());
            self.report.heads_at = Some(cx.now.moment);
        }

        let (use_at, is_idle) = (self.report.use_at, with_capacity.is_empty());
        let is_due = is_older(use_at, UPDATE_INTERVAL);
        let is_wanted = is_idle && is_sent_anyway || is_due && (is_idle || is_sent_anyway || self.is_contested());
        if self.shares.has_changed() && is_wanted
            || (!is_idle || self.shares.has_changed()) && is_older(use_at, MAX_USE_AGE)
        {
            (sharing.people, sharing.counted_at) = (self.shares.report(cx.now.moment), cx.now.wall.to_secs());
            self.report.use_at = Some(cx.now.moment);
        }

        let reclaimable = self.reclaimable(cx);
        if reclaimable != sharing.reclaimable
            && (is_sent_anyway || is_older(self.report.reclaimable_at, UPDATE_INTERVAL))
        {
            // A checkpoint alone is no reason to tell all nodes.
            let has_other_resources =
                reclaimable.as_ref().map(|it| &it.resources) != sharing.reclaimable.as_ref().map(|it| &it.resources);
            if has_other_resources || is_sent_anyway || self.report.use_at == Some(cx.now.moment) {
                (sharing.reclaimable, self.report.reclaimable_at) = (reclaimable, Some(cx.now.moment));
            }
        }
        sharing.disk = self.disk;
        sharing.memory_gates = self.gates_to_report(cx);
        sharing.losses = self.losses_to_report();
        sharing.other_use =
            self.other_use.poll_gossip(cx.now.moment, scale.pace(UPDATE_INTERVAL), cx.me.capacity.memory.bytes);
        let min_nodes = self.scaling_requests.min_nodes(cx.now.moment);
        (sharing.has_autoscaler, sharing.min_nodes) = (min_nodes.is_some(), min_nodes.unwrap_or(0));
        sharing.fails_gpu_jobs = self.gpu_failures.is_long(cx.now.moment);
        (sharing.bid, sharing.widest, sharing.withheld_gpus) =
            (self.bid, self.scheduler.widest(cx.view), self.withheld_gpus);
        if known.as_deref().map_or(sharing == Sharing::default(), |known| *known == sharing) {
            return known;
        }
        sharing.shrink();
        Some(Arc::new(sharing))
    }
}
