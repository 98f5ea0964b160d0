//! Reports what network partitions caused: nodes that were away, and jobs that ran twice.
//!
//! - Both sides of a network partition continue. If the executor of a job is on the other side, the job starts once
//!   more on this side.
//! - The jobs come from the merged records. These have all attempts of both sides, and survive restarts.
//! - The absences of nodes come from the memory of the answering node.

use std::collections::BTreeMap;

use axum::extract::State;
use serde::Serialize;

use crate::app::App;
use crate::http::errors::ApiError;
use crate::http::input::NoQuery;
use crate::http::json::Json;
use crate::jobs::queues::QueueExcessView;
use crate::jobs::reason::Names;
use crate::jobs::views::NodeRef;
use flockwork_model::attempt::{Attempt, Overlap, Phase};
use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::job::{Job, JobState};
use flockwork_model::member::MemberState;
use flockwork_model::request::JobFilter;
use flockwork_model::time::Timestamp;
use flockwork_protocol::membership::Verdict;

/// Highest number of jobs in a report.
const MAX_JOBS: u32 = 1_000;

/// The effects of network partitions: nodes that were away, and jobs that ran twice.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(crate) struct MergesView {
    /// The node that answers.
    node: NodeRef,
    /// Times in which a node was down, oldest first, as far back as the answering node remembers.
    absences: Vec<AbsenceView>,
    /// Queues in which more jobs ran than allowed, as far as their owners remember.
    queues: Vec<QueueExcessView>,
    /// Jobs with attempts that ran, or may have run, at the same time, newest first.
    jobs: Vec<MergedJobView>,
    /// Number of pairs of attempts that certainly ran at the same time.
    certain: usize,
    /// Number of other pairs, which may have run at the same time.
    possible: usize,
    /// True if there are further jobs with overlaps that this answer does not list.
    more: bool,
    /// IDs of nodes that did not answer. They may know of further jobs with overlaps.
    #[schema(value_type = Vec<String>)]
    missing: Vec<NodeId>,
}

/// A time in which a node was down, as the answering node saw it.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(crate) struct AbsenceView {
    /// The node.
    #[serde(flatten)]
    node: NodeRef,
    /// Time at which the node was declared down.
    #[schema(value_type = String, format = DateTime)]
    pub(crate) from: Timestamp,
    /// Time at which the node returned. Null if it is still away.
    #[schema(value_type = Option<String>, format = DateTime)]
    pub(crate) until: Option<Timestamp>,
    /// Why the node was declared down.
    reason: String,
}

/// A job that ran, or may have run, twice at the same time.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(crate) struct MergedJobView {
    /// ID of the job.
    #[schema(value_type = String)]
    id: ObjectId,
    /// ID of the array, if this job is a task of it.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    array: Option<ObjectId>,
    /// Number of the task in its array.
    #[serde(skip_serializing_if = "Option::is_none")]
    number: Option<u32>,
    /// Name of the job, or its command.
    title: String,
    /// State of the job.
    state: JobState,
    /// The pairs of attempts that overlapped.
    overlaps: Vec<PairView>,
}

/// Two attempts that ran, or may have run, at the same time.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(crate) struct PairView {
    /// True if both attempts certainly ran at the same time. False if one may have ended before the other started.
    certain: bool,
    /// The attempt that started first.
    first: RunView,
    /// The other attempt.
    second: RunView,
    /// Time from which both ran. Null if it is unknown whether one of them started.
    #[schema(value_type = Option<String>, format = DateTime)]
    from: Option<Timestamp>,
    /// Time until which both ran. Null if that is unknown.
    #[schema(value_type = Option<String>, format = DateTime)]
    until: Option<Timestamp>,
    /// How long both ran, in seconds, by the clocks of their nodes. Null if that is unknown. If `certain` is false,
    /// this is the longest possible time.
    seconds: Option<f64>,
}

/// One of two attempts that overlapped.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(crate) struct RunView {
    /// Number of the attempt. During a network partition two attempts can get the same number.
    number: u32,
    /// The node that ran the attempt.
    #[serde(flatten)]
    node: NodeRef,
    /// Phase of the attempt.
    #[schema(value_type = String)]
    phase: Phase,
    /// Start of the attempt, by the clock of its node.
    #[schema(value_type = Option<String>, format = DateTime)]
    started_at: Option<Timestamp>,
    /// End of the attempt, by the clock of its node. Null if it still runs, or if the end is unknown.
    #[schema(value_type = Option<String>, format = DateTime)]
    ended_at: Option<Timestamp>,
    /// Why the attempt ended.
    reason: String,
}

impl RunView {
    fn new(attempt: &Attempt, names: Names<'_>) -> Self {
        Self {
            number: attempt.claim.number,
            node: NodeRef::new(attempt.claim.executor.node, names),
            phase: attempt.phase(),
            started_at: attempt.started_at,
            ended_at: (!attempt.is_live() && attempt.outcome.reported_by_executor).then_some(attempt.outcome.at),
            reason: if attempt.is_live() { String::new() } else { attempt.outcome.reason.clone() },
        }
    }
}

/// List jobs that ran twice
///
/// During a network partition both sides continue, and a job can run on both. The answer lists these jobs, and the
/// nodes that were away.
#[utoipa::path(get, path = "/debug/merges", tag = "debug", operation_id = "get_merges", security(("token" = ["read"])), responses((status = 200, body = MergesView)))]
pub(crate) async fn report(State(app): State<App>, _: NoQuery) -> Result<Json<MergesView>, ApiError> {
    let filter = JobFilter { overlapped: true, ..JobFilter::default() };
    let listing = app.list(filter, None, MAX_JOBS).await?;
    let queues = app.answer_about_many(app.handle().queues()).await?;
    let members = app.answer(app.handle().members()).await?;
    let snapshot = app.handle().snapshot();
    let names = Names(&snapshot.view);
    let jobs: Vec<MergedJobView> = listing.records.iter().map(|record| merged(record, names)).collect();
    let of_kind = |certain| jobs.iter().flat_map(|job| &job.overlaps).filter(|pair| pair.certain == certain).count();
    Ok(Json(MergesView {
        node: NodeRef::new(snapshot.node, names),
        queues: queues.into_iter().filter_map(QueueExcessView::of).collect(),
        absences: absences(&members.history, names),
        certain: of_kind(true),
        possible: of_kind(false),
        jobs,
        more: listing.more,
        missing: listing.missing.into_iter().collect(),
    }))
}

fn merged(record: &Job, names: Names<'_>) -> MergedJobView {
    let pairs = record.overlaps();
    let pairs = pairs.iter().filter_map(|overlap| pair(record, overlap, names));
    let task = record.submission.task_of;
    MergedJobView {
        id: record.id,
        array: task.map(|task| task.array),
        number: task.map(|task| task.number),
        title: record.spec().title(),
        state: record.state(),
        overlaps: pairs.collect(),
    }
}

fn pair(record: &Job, overlap: &Overlap, names: Names<'_>) -> Option<PairView> {
    let (one, other) = (record.attempts.get(&overlap.first)?, record.attempts.get(&overlap.second)?);
    let (one, other) = (RunView::new(one, names), RunView::new(other, names));
    let (first, second) = if one.started_at <= other.started_at { (one, other) } else { (other, one) };
    let from = first.started_at.and(second.started_at);
    let until = first.ended_at.zip(second.ended_at).map(|(a, b)| a.min(b)).or(first.ended_at.or(second.ended_at));
    let seconds = from.zip(until).map(|(from, until)| until.since(from).as_secs_f64());
    Some(PairView { certain: overlap.certain, first, second, from, until, seconds })
}

/// Returns the times in which a node was down, oldest first.
pub(crate) fn absences(history: &[Verdict], names: Names<'_>) -> Vec<AbsenceView> {
    let mut absences: Vec<AbsenceView> = Vec::new();
    let mut open: BTreeMap<NodeId, usize> = BTreeMap::new();
    for verdict in history {
        match verdict.is {
            Some(MemberState::Down) => {
                open.entry(verdict.node).or_insert(absences.len());
                if open.get(&verdict.node) == Some(&absences.len()) {
                    let (from, reason) = (verdict.at, verdict.reason.clone());
                    absences.push(AbsenceView { node: NodeRef::new(verdict.node, names), from, until: None, reason });
                }
            }
            Some(MemberState::Alive) => {
                let ended = open.remove(&verdict.node).and_then(|at| absences.get_mut(at));
                if let Some(absence) = ended {
                    absence.until = Some(verdict.at);
                }
            }
            Some(MemberState::Suspect | MemberState::Left) | None => {}
        }
    }
    absences
}
