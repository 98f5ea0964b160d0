//! Compares the copies of one job on all nodes that may store it, for operators.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::sync::Arc;

use axum::extract::State;
use futures_util::future::join_all;

use super::merge_traces;
use super::writers::Writers;
use crate::app::App;
use crate::http::errors::ApiError;
use crate::http::input::{JobPath, NoQuery};
use crate::http::json::Json;
use crate::jobs::reason::Names;
use crate::jobs::views::{clock_as_text, node_ref, view_of_copy};
use crate::limits::turns::Work;
use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::job::Job;
use flockwork_model::member::MemberState;
use flockwork_model::request::{ErrorCode, Request, RequestError, Response};
use flockwork_protocol::snapshot::Snapshot;
use flockwork_protocol::unknown_job::unknown_job;
use flockwork_views::{ComparisonView, CopiesView, CopyRelation, CopyView};

/// Compare the copies of a job
///
/// The answer has the copies from all nodes that should store the job, and their last merges of concurrent copies.
#[utoipa::path(get, path = "/debug/jobs/{id}", tag = "debug", operation_id = "compare_job_copies", security(("token" = ["read"])),
    params(("id" = String, Path, description = "ID of the job, or its first digits")),
    responses((status = 200, body = CopiesView)))]
pub(crate) async fn copies(
    State(app): State<App>,
    JobPath(prefix): JobPath,
    _: NoQuery,
) -> Result<Json<CopiesView>, ApiError> {
    // A full id needs no lookup, so this request also works when the owner does not answer.
    let id = if prefix.low == prefix.high { prefix.low } else { app.job(prefix).await?.record.id };
    let snapshot = app.answer(app.handle().fresh_snapshot()).await?;
    let copies = join_all(snapshot.possible_holders(id).into_iter().map(|node| read_copy(&app, node, id))).await;
    let is_file = |copy: &ReplicaCopy| matches!(copy, Ok(Some(record)) if record.is_file());
    if copies.iter().all(|(_, copy)| matches!(copy, Ok(None)) || is_file(copy)) {
        return Err(unknown_job(prefix, &snapshot.view).into());
    }
    let held: Vec<(NodeId, &Job)> =
        copies.iter().filter_map(|(node, copy)| Some((*node, copy.as_ref().ok()?.as_deref()?))).collect();
    let mut comparisons = Vec::new();
    for (at, (a, first)) in held.iter().enumerate() {
        for (b, second) in &held[at + 1..] {
            comparisons.push(ComparisonView { a: *a, b: *b, order: clock_order(first, second).to_owned() });
        }
    }
    let is_missing_on_a_node = copies.iter().any(|(_, copy)| matches!(copy, Ok(None)));
    let agree = !is_missing_on_a_node && held.windows(2).all(|pair| pair[0].1 == pair[1].1);
    let traces = match held.first() {
        Some((_, job)) => merge_traces::read(&app, job, merging_nodes(job, &copies)).await,
        None => Vec::new(),
    };
    let names = Names(&snapshot.view);
    let merged_clocks = traces.iter().map(|(_, trace)| &trace.clocks.merged);
    let writers = Writers::of(held.iter().map(|(_, record)| &record.clock).chain(merged_clocks), names);
    let merges = traces.iter().map(|(node, trace)| merge_traces::view(*node, trace, &writers, names)).collect();
    let replicas = copies.iter().map(|(node, copy)| copy_view(id, *node, copy, &held, &writers, &snapshot)).collect();
    let verdict = snapshot.assessment.verdict.clone();
    Ok(Json(CopiesView { verdict, id, agree, replicas, comparisons, merges }))
}

/// Returns the holders and executors of a job, without those that have just failed to answer.
fn merging_nodes(job: &Job, answers: &[(NodeId, ReplicaCopy)]) -> BTreeSet<NodeId> {
    let mut nodes: BTreeSet<NodeId> = job.attempts.values().map(|attempt| attempt.claim.executor.node).collect();
    for (node, copy) in answers {
        if copy.is_ok() {
            nodes.insert(*node);
        } else {
            nodes.remove(node);
        }
    }
    nodes
}

/// The copy of a job on one node: `Ok(None)` if the node has none, or the reason why it is unknown.
type ReplicaCopy = Result<Option<Arc<Job>>, RequestError>;

async fn read_copy(app: &App, node: NodeId, job: ObjectId) -> (NodeId, ReplicaCopy) {
    let _turn = app.turn(Work::OneJob).await;
    let copy = match app.handle().request_from(node, Request::Copy(job.into())).await {
        Ok(Response::Copy(copy)) => Ok(copy),
        Ok(_) => Err(RequestError::new(ErrorCode::Internal, "the node sent no copy of a job")),
        Err(error) => Err(error),
    };
    (node, copy)
}

/// Orders two copies by their vector clocks. A seal replaces the clock, and is newer than every unsealed copy.
fn compare(a: &Job, b: &Job) -> Option<Ordering> {
    if a.is_final() || b.is_final() { Some(a.seal.cmp(&b.seal)) } else { a.clock.partial_cmp(&b.clock) }
}

fn clock_order(a: &Job, b: &Job) -> &'static str {
    match compare(a, b) {
        Some(Ordering::Less) => "BEFORE",
        Some(Ordering::Greater) => "AFTER",
        Some(Ordering::Equal) => "EQUAL",
        None => "CONCURRENT",
    }
}

fn relation(copy: &Job, held: &[(NodeId, &Job)]) -> CopyRelation {
    let orders: Vec<Option<Ordering>> = held.iter().map(|(_, other)| compare(copy, other)).collect();
    if orders.contains(&Some(Ordering::Less)) {
        CopyRelation::Behind
    } else if orders.contains(&None) {
        CopyRelation::Concurrent
    } else {
        CopyRelation::Equal
    }
}

fn copy_view(
    job: ObjectId,
    node: NodeId,
    copy: &ReplicaCopy,
    held: &[(NodeId, &Job)],
    writers: &Writers,
    snapshot: &Snapshot,
) -> CopyView {
    let names = Names(&snapshot.view);
    let is_replica = snapshot.placement.preference_list(snapshot.placement.partition_of(job)).contains(&node);
    let has_left = snapshot.view.get(&node).is_none_or(|member| member.state == MemberState::Left);
    let node = node_ref(node, names);
    let mut view = CopyView {
        node,
        relation: None,
        present: None,
        error: None,
        version: None,
        clock: None,
        clock_by_name: None,
        record: None,
    };
    match copy {
        Err(error) => {
            view.relation = if has_left { None } else { Some(CopyRelation::Unknown.into()) };
            view.error = Some(ApiError::from(error.clone()).view);
        }
        Ok(None) => {
            view.relation = if is_replica { Some(CopyRelation::Missing.into()) } else { None };
            view.present = Some(false);
        }
        Ok(Some(record)) => {
            view.relation = Some(relation(record, held).into());
            view.present = Some(true);
            view.version = Some(format!("{:?}", record.version()));
            view.clock = Some(clock_as_text(&record.clock));
            view.clock_by_name = Some(writers.by_name(&record.clock));
            view.record = Some(view_of_copy(record, snapshot));
        }
    }
    view
}
