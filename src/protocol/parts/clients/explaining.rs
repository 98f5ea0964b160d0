//! `Clients` explains why a job runs or does not run.

use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::job::JobState;
use flockwork_model::member::Member;
use flockwork_model::request::{Explanation, Response};
use flockwork_model::shape::Shape;
use flockwork_model::time::{Now, Timestamp};

use crate::lifecycle::{OwnerAction, TOKEN_REVOKED, due_at, owner_decides};
use crate::membership::Protocol;
use crate::parts::base::Base;
use crate::parts::owner::owner_context;
use crate::pending_reason::{WaitingFor, obstacle_of_tasks, paused_queue_reason, pending_reason, wait_for_nodes};
use crate::pods::Pods;
use crate::records::Held;
use crate::task_shapes::tasks_without_node;

pub(super) fn explain(base: &Base, pods: &Pods, now: Now, job: ObjectId) -> Response {
    let partition = base.replica.records().partition_of(job);
    let Some(held) = base.replica.records().get(job).filter(|_| base.cluster.decides_for(partition)) else {
        return Response::NotOwner;
    };
    let record = held.record();
    let view = base.cluster.view();
    let shape = Shape::of_job(&record);
    let obstacle = |member: &Member| {
        let obstacle = shape
            .obstacle_of_rank(record.spec().nodes.unwrap_or(1) as usize, member)
            .map(|obstacle| obstacle.to_string());
        obstacle.or_else(|| reason_unreachable(base, member.info.node))
    };
    let live = view.values().filter(|member| member.is_live());
    let nodes = live.map(|member| (member.info.node, obstacle(member))).collect();
    let due = due_at(&record, &owner_context(base, now.moment, &held));
    let due_at = (due > now.moment && held.state() == JobState::Pending).then(|| now.wall + due.since(now.moment));
    let (reason, waiting_for) = reason_for_state(base, now, &held, due_at);
    let cx = base.placement_context(pods, now);
    let avoidance = base.dispatcher.describe_avoidance(&cx, job);
    // If the job avoids nodes with room, "waits for free resources" would mislead.
    let is_replaced = avoidance.is_some() && waiting_for == Some(WaitingFor::Resources);
    let mut sentences = if is_replaced { Vec::new() } else { vec![reason] };
    sentences.extend(avoidance.iter().cloned().chain(base.dispatcher.explain(&cx, &record)));
    Response::Explanation(Explanation {
        id: job,
        state: held.state(),
        reason: sentences.join("; "),
        avoidance,
        waiting_for,
        owner: base.cluster.id(),
        due_at,
        ahead: base.dispatcher.queue().ahead_of(job),
        nodes,
    })
}

/// Returns why this node cannot send a job to a live member, or `None` if it can.
fn reason_unreachable(base: &Base, node: NodeId) -> Option<String> {
    let name = &base.cluster.info().name;
    if base.cluster.membership().blocked(node) == Some(Protocol::Tcp) {
        return Some(format!("TCP from {name} is blocked, perhaps by a firewall"));
    }
    base.cluster
        .without_path()
        .any(|other| other == node)
        .then(|| format!("TCP from {name} is blocked, or loses large packets"))
}

/// Returns the sentence, and what the job waits for.
fn reason_for_state(base: &Base, now: Now, held: &Held<'_>, due_at: Option<Timestamp>) -> (String, Option<WaitingFor>) {
    let record = &held.record();
    let view = base.cluster.view();
    if record.has_tasks()
        && !held.state().is_terminal()
        && let Some(reason) = base.replica.reason_to_hold_tasks(&base.cluster, record.id)
    {
        return (reason.into(), None);
    }
    if let Some(reason) = wait_for_nodes(record, view, now, base.cluster.absences().down(), base.cluster.hold_back()) {
        return (reason, None);
    }
    if let Some(reason) = record.flow_text() {
        return (reason, None);
    }
    if let Some(reason) = pending_reason(record, view, now.wall, due_at) {
        let reason = reason.with_queue_setting(record, base.replica.records().queues(), now.wall);
        return (reason.sentence, Some(reason.waiting_for));
    }
    let name = |node: NodeId| view.get(&node).map_or_else(|| node.to_string(), |member| member.info.name.clone());
    let mut waiting_for = None;
    let sentence = match owner_decides(now.moment, record, &owner_context(base, now.moment, held)) {
        OwnerAction::Place => "waits for free resources".into(),
        OwnerAction::AwaitJobs(_) => "waits for other jobs".into(),
        OwnerAction::Wait(_) | OwnerAction::Confirm(_) => match record.current_attempt() {
            Some((_, attempt)) => {
                let node = attempt.nodes().map(name).collect::<Vec<_>>().join(", ");
                let verb = if attempt.started_at.is_some() { "runs on" } else { "is about to start on" };
                let stopping = if record.stop.is_some() { ", and is being stopped" } else { "" };
                format!("attempt {} {verb} {node}{stopping}", attempt.claim.number)
            }
            None => "the job waits for its next attempt".into(),
        },
        OwnerAction::MarkLost(_) | OwnerAction::MarkLostProvisionally(_) => {
            "the node that ran the job is down; another node will run it".into()
        }
        OwnerAction::TimeOut(reason) => reason,
        OwnerAction::CancelForToken => TOKEN_REVOKED.into(),
        OwnerAction::RunTasks(_) => {
            let counts = record.counts_text().unwrap_or_else(|| "its first tasks are about to be created".into());
            let is_waiting = |number| {
                let task = base.replica.records().get(record.id.of_task(number));
                !held.state().is_terminal() && task.is_none_or(|task| task.state() == JobState::Pending)
            };
            let obstacle =
                obstacle_of_tasks(record, view).or_else(|| tasks_without_node(record.spec(), view, is_waiting));
            let has_pending = record.tasks.as_ref().is_none_or(|progress| progress.tasks.pending > 0);
            let pause = match &record.spec().queue {
                Some(queue) if has_pending && base.replica.records().queues().limit(queue) == 0 => {
                    waiting_for = Some(WaitingFor::PausedQueue);
                    Some(paused_queue_reason(&queue.name))
                }
                Some(_) | None => None,
            };
            [Some(counts), obstacle, pause].into_iter().flatten().collect::<Vec<_>>().join("; ")
        }
        OwnerAction::Nothing => match held.state() {
            JobState::Succeeded => "the job succeeded".into(),
            JobState::Cancelled => {
                let reason = record.stop.as_ref().map(|stop| stop.reason.as_str()).filter(|r| !r.is_empty());
                reason
                    .map_or_else(|| "the job was cancelled".into(), |reason| format!("the job was cancelled: {reason}"))
            }
            JobState::Failed => match &record.stop {
                Some(stop) => stop.reason.clone(),
                None => format!(
                    "no attempt is left: {} failed, {} were lost with their node",
                    record.failures(),
                    record.losses()
                ),
            },
            JobState::Pending | JobState::Running => "no action is needed".into(),
        },
    };
    (sentence, waiting_for)
}
