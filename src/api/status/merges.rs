//! Reports what network partitions caused: nodes that were away, and jobs that ran twice.
//!
//! - Both sides of a network partition continue. If the executor of a job is on the other side, the job starts once
//!   more on this side.
//! - The jobs come from the merged records. These have all attempts of both sides, and survive restarts.
//! - The absences of nodes come from the memory of the answering node.

use std::collections::BTreeMap;

use axum::extract::State;

use crate::app::App;
use crate::http::errors::ApiError;
use crate::http::input::NoQuery;
use crate::http::json::Json;
use crate::jobs::queues::excess_of;
use crate::jobs::reason::Names;
use crate::jobs::views::node_ref;
use flockwork_model::attempt::{Attempt, Overlap};
use flockwork_model::id::NodeId;
use flockwork_model::job::Job;
use flockwork_model::member::MemberState;
use flockwork_model::request::JobFilter;
use flockwork_protocol::membership::Verdict;
use flockwork_views::{AbsenceView, MergedJobView, MergesView, PairView, RunView};

/// Highest number of jobs in a report.
const MAX_JOBS: u32 = 1_000;

fn run_view(attempt: &Attempt, names: Names<'_>) -> RunView {
    RunView {
        number: attempt.claim.number,
        node: node_ref(attempt.claim.executor.node, names),
        phase: attempt.phase().into(),
        started_at: attempt.started_at,
        ended_at: (!attempt.is_live() && attempt.outcome.reported_by_executor).then_some(attempt.outcome.at),
        reason: if attempt.is_live() { String::new() } else { attempt.outcome.reason.clone() },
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
    let assessment = &snapshot.assessment;
    let names = Names(&snapshot.view);
    let jobs: Vec<MergedJobView> = listing.records.iter().map(|record| merged(record, names)).collect();
    let of_kind = |certain| jobs.iter().flat_map(|job| &job.overlaps).filter(|pair| pair.certain == certain).count();
    Ok(Json(MergesView {
        node: node_ref(snapshot.node, names),
        queues: queues.into_iter().filter_map(excess_of).collect(),
        absences: absences(&members.history, names),
        certain: of_kind(true),
        possible: of_kind(false),
        jobs,
        more: listing.more,
        missing: listing.missing.union(&assessment.unreached.holders).copied().collect(),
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

/// Whether both attempts have run, and at the same time by the clocks of their nodes.
pub(super) fn is_certain(record: &Job, overlap: &Overlap) -> bool {
    let outlasts_start =
        |one: &Attempt, other: &Attempt| one.is_live() || one.outcome.at > other.started_at.unwrap_or(other.claim.at);
    let attempts = record.attempts.get(&overlap.first).zip(record.attempts.get(&overlap.second));
    overlap.certain && attempts.is_some_and(|(one, other)| outlasts_start(one, other) && outlasts_start(other, one))
}

fn pair(record: &Job, overlap: &Overlap, names: Names<'_>) -> Option<PairView> {
    let (one, other) = (record.attempts.get(&overlap.first)?, record.attempts.get(&overlap.second)?);
    let (one, other) = (run_view(one, names), run_view(other, names));
    let (first, second) = if one.started_at <= other.started_at { (one, other) } else { (other, one) };
    let from = first.started_at.and(second.started_at);
    let until = first.ended_at.zip(second.ended_at).map(|(a, b)| a.min(b)).or(first.ended_at.or(second.ended_at));
    let seconds = from.zip(until).map(|(from, until)| until.since(from).as_secs_f64());
    Some(PairView { certain: is_certain(record, overlap), first, second, from, until, seconds })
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
                    absences.push(AbsenceView { node: node_ref(verdict.node, names), from, until: None, reason });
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

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::status::job_index::{IndexedJob, Overlapping};
    use flockwork_model::attempt::{AttemptOutcome, Exit, Phase};
    use flockwork_model::id::{Actor, Dot, Generation, ObjectId};
    use flockwork_model::job::Submission;
    use flockwork_model::member::ClusterView;
    use flockwork_model::spec::Spec;
    use flockwork_model::time::Timestamp;

    /// Node 1 runs the job from 10 to 20. Node 2 has not heard of that end, and starts the job again.
    fn job_that_starts_again(at: Timestamp) -> Job {
        let actor = |node| Actor { node: NodeId(node), generation: Generation(1) };
        let dot = |node, counter| Dot { actor: actor(node), counter };
        let submission = Submission::new(Spec::default(), Timestamp(1), NodeId(1), Vec::new());
        let mut job = Job::new(ObjectId(1), Arc::new(submission), dot(1, 1));
        job.claim(dot(1, 2), actor(1), Timestamp(10));
        job.start(dot(1, 3), dot(1, 2), Timestamp(10));
        job.claim(dot(2, 1), actor(2), at);
        job.start(dot(2, 2), dot(2, 1), at);
        let outcome = AttemptOutcome {
            phase: Phase::Failed,
            reported_by_executor: true,
            dot: dot(1, 4),
            at: Timestamp(20),
            exit: Some(Exit::Code(1)),
            reason: String::new(),
        };
        job.advance(dot(1, 2), outcome);
        job
    }

    #[test]
    fn summary_and_report_count_the_same_jobs() {
        let view = ClusterView::new();
        for (start, expected) in [(15, Overlapping::Certainly), (25, Overlapping::Perhaps)] {
            let job = job_that_starts_again(Timestamp(start));
            assert_eq!(IndexedJob::new(&job, &view, Timestamp(30)).overlapping(), expected);
            assert_eq!(merged(&job, Names(&view)).overlaps[0].certain, expected == Overlapping::Certainly);
        }
    }
}
