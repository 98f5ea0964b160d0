//! Says when a due job may wait beside a node with room: only with evidence about this very work.
//!
//! The evidence comes from the pods that really ran, and from the quirks of the machine. A node's own reason proves nothing.

use flockwork_model::attempt::{Attempt, Phase};
use flockwork_model::crowding::{GateRoom, Program};
use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::job::Job;
use flockwork_model::load::NodeLoad;
use flockwork_model::member::NodeInfo;
use flockwork_model::shared_losses::SharedLosses;

use crate::pods::Run;
use crate::world::World;

pub const AVOIDANCE_CHECKER: &str = "no job waits beside a free node without evidence";

impl World {
    pub fn has_evidence_against(&self, record: &Job, info: &NodeInfo) -> bool {
        let Some(node) = self.place_of(info.node) else { return false };
        let quirks = self.nodes[node].quirks;
        let is_slow = record.submission.task_of.is_some() && quirks.extra_time > 0;
        let was_too_small = quirks.memory_bytes.is_some() && record.memory_kills().any(|kill| kill.was_alone());
        let was_killed_twice =
            self.hunger.killed.iter().filter(|run| self.ledger.runs[**run].job == record.id).count() >= 2;
        let load = NodeLoad::of(info);
        let jobs_hold_memory = load.free_memory_bytes() < load.without_jobs().free_memory_bytes();
        let is_gated = Program::of(record).and_then(|program| GateRoom::on(info, program)) == Some(0);
        let is_retry_of_failures = record.spec().avoided_nodes.iter().filter(|it| **it == info.node).count() >= 3;
        is_slow
            || was_too_small
            || was_killed_twice && jobs_hold_memory
            || is_gated && (quirks.swaps || self.has_killed_such_job(record, node))
            || is_retry_of_failures
            || SharedLosses::of(record).excludes_node(info)
            || self.has_fared_badly(record, info.node)
            || self.array_fails_only_on(record.id, info.node)
    }

    /// Whether the kernel of a machine has killed a task of the job's array, or else a single job with its program.
    fn has_killed_such_job(&self, record: &Job, node: usize) -> bool {
        let is_such = |run: &Run| match record.submission.task_of {
            Some(_) => run.job.without_task_number() == record.id.without_task_number(),
            None => self.ledger.spec_of(run.job).is_some_and(|it| it.command.first() == record.spec().command.first()),
        };
        self.hunger.killed.iter().map(|run| &self.ledger.runs[*run]).any(|run| run.node == node && is_such(run))
    }

    /// One failure of the job itself is enough only if another job of its array or submit was started elsewhere.
    fn has_fared_badly(&self, record: &Job, node: NodeId) -> bool {
        if !record.unsuitable_nodes().contains(&node) {
            return false;
        }
        let there: Vec<&Attempt> = record.recent_attempts().filter(|it| it.node_of_outcome() == node).collect();
        let group = |job: &Job| match job.submission.task_of {
            Some(task) => (Some(task.array), None),
            None => (None, Some((job.submission.coordinator, job.submission.submitted_at))),
        };
        let ran_elsewhere = |other: &Job| {
            let is_sibling = other.id != record.id && group(other) == group(record);
            is_sibling && other.attempts.values().any(|attempt| attempt.claim.executor.node != node)
        };
        let mut peers = self.up().into_iter().filter_map(|node| self.peer(node));
        !matches!(there[..], [only] if only.phase() == Phase::Failed)
            || peers.any(|peer| peer.records().iter().any(|(_, held)| ran_elsewhere(&held.record())))
    }

    /// Whether the last three attempts of the task's array on `node` have failed or were too large for it, while one works elsewhere.
    fn array_fails_only_on(&self, task: ObjectId, node: NodeId) -> bool {
        self.up().into_iter().filter_map(|holder| self.peer(holder)).any(|peer| {
            let (mut here, mut works_elsewhere) = (Vec::new(), false);
            let records = peer.records().iter();
            for (_, held) in records.filter(|(other, _)| other.without_task_number() == task.without_task_number()) {
                for attempt in held.record().attempts.values() {
                    let was_too_large = attempt.memory_kill.is_some_and(|kill| kill.was_alone());
                    let has_failed = attempt.phase() == Phase::Failed || was_too_large;
                    if attempt.claim.executor.node != node {
                        works_elsewhere |= [Phase::Running, Phase::Succeeded].contains(&attempt.phase());
                    } else if has_failed || attempt.phase() == Phase::Succeeded {
                        here.push((attempt.outcome.at, has_failed));
                    }
                }
            }
            here.sort();
            works_elsewhere && here.last_chunk::<3>().is_some_and(|last| last.iter().all(|(_, failed)| *failed))
        })
    }
}
