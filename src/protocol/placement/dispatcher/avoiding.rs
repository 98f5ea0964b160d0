//! Decides whether a waiting job avoids a node, for all choices of this owner, and words that answer for users.

use std::collections::BTreeMap;

use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::time::Timestamp;

use super::pulling::Fit;
use super::{Context, Dispatcher};
use crate::placement::avoidance::{Avoidance, Cause, Deadline};
use crate::state_reason::Names;

impl Dispatcher {
    /// Returns why a waiting job leaves out a node that fits it. Nothing else keeps a due job from a node with room.
    fn avoidance(&self, cx: &Context<'_>, job: ObjectId, node: NodeId, fit: Fit) -> Option<Avoidance> {
        let now = cx.now.moment;
        let lasts = |avoidance: &Avoidance| avoidance.until > Deadline::At(now);
        let load = || match fit {
            Fit::Now => self.load_of(cx, node),
            Fit::Later => Some(self.load_of(cx, node)?.without_jobs()),
        };
        let is_gated = |program| self.gate_room(cx, node, program) == Some(0);
        self.scheduler
            .expected_failure(now, job, node, cx.view)
            .or_else(|| self.slowness(cx, job, node).filter(lasts))
            .or_else(|| self.scheduler.wait_after_kills(job, load).filter(lasts))
            .or_else(|| self.wait_for_memory(cx, job, load).filter(lasts))
            .or_else(|| {
                self.scheduler.program_of(job).is_some_and(is_gated).then(|| Cause::FullGate.until_end_of_job())
            })
            .or_else(|| self.is_kept_apart(cx, job, node).then(|| Cause::LostTogether.until_end_of_job()))
    }

    /// Whether a waiting job may start on `node` if that has room.
    pub(super) fn may_run_on(&self, cx: &Context<'_>, job: ObjectId, node: NodeId) -> bool {
        self.scheduler.fits(job, node, cx.view) && self.avoidance(cx, job, node, Fit::Now).is_none()
    }

    /// Like [`may_run_on`](Self::may_run_on), for the time when the jobs on the node have ended.
    pub(super) fn may_run_later_on(&self, cx: &Context<'_>, job: ObjectId, node: NodeId) -> bool {
        self.scheduler.fits(job, node, cx.view) && self.avoidance(cx, job, node, Fit::Later).is_none()
    }

    /// The nodes that a waiting job avoids: now if they have room for it, and otherwise also after the end of their jobs.
    fn avoided_nodes(&self, cx: &Context<'_>, job: ObjectId) -> Vec<(NodeId, Fit, Avoidance)> {
        // Most jobs avoid no node, and should not cost a look at each.
        let class = self.scheduler.class_of(job).filter(|it| it.may_avoid_nodes() || it.shape.need.memory.bytes > 0);
        let Some(class) = class else { return Vec::new() };
        let fitting = cx.view.iter().filter(|(node, _)| self.scheduler.fits(job, **node, cx.view));
        let avoided = fitting.filter_map(|(node, member)| {
            let fit = if self.scheduler.free_on(member).fits(&class.shape.need) { Fit::Now } else { Fit::Later };
            Some((*node, fit, self.avoidance(cx, job, *node, fit)?))
        });
        avoided.collect()
    }

    /// The nodes that should not ask for a waiting job. A node knows its own gates and jobs better than this owner does.
    pub(super) fn avoided_nodes_to_report(&self, cx: &Context<'_>, job: ObjectId) -> impl Iterator<Item = NodeId> {
        let avoided = self.avoided_nodes(cx, job).into_iter();
        avoided.filter(|(.., it)| !matches!(it.cause, Cause::FullGate | Cause::LostTogether)).map(|(node, ..)| node)
    }

    /// Says why a waiting job, or the first waiting task of an array, leaves out nodes that have room for it.
    pub(crate) fn describe_avoidance(&self, cx: &Context<'_>, job: ObjectId) -> Option<String> {
        let record = cx.records.get(job)?.record();
        let job = if record.has_tasks() { self.scheduler.first_task_of(job)? } else { job };
        let mut by_cause: BTreeMap<Cause, (Vec<NodeId>, Deadline)> = BTreeMap::new();
        for (node, _, avoidance) in self.avoided_nodes(cx, job).into_iter().filter(|(_, fit, _)| *fit == Fit::Now) {
            let (nodes, until) = by_cause.entry(avoidance.cause).or_insert((Vec::new(), avoidance.until));
            nodes.push(node);
            *until = avoidance.until.min(*until);
        }
        let (names, record) = (Names(cx.view), cx.records.get(job)?.record());
        let describe = |(cause, (nodes, until)): (Cause, (Vec<NodeId>, Deadline))| {
            let until = match until {
                Deadline::At(at) => {
                    let seconds = (cx.now.wall + at.since(cx.now.moment)).to_secs();
                    format!(" until {}", Timestamp::from_secs(seconds.into()))
                }
                Deadline::EndOfJob => " until a job ends there".to_owned(),
                Deadline::RoomElsewhere => " until another node has room".to_owned(),
                Deadline::Never => String::new(),
            };
            let failed_start =
                record.recent_attempts().find(|it| it.has_failed_to_start() && nodes.contains(&it.node_of_outcome()));
            let detail = failed_start.map(|attempt| format!(": {}", attempt.outcome.reason)).unwrap_or_default();
            let why = cause.text(|node| names.of(node));
            format!("it avoids {}{until}, because {why}{detail}", names.list(&nodes))
        };
        (!by_cause.is_empty()).then(|| by_cause.into_iter().map(describe).collect::<Vec<_>>().join("; "))
    }
}
