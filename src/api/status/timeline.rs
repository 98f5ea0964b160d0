//! Answers with the attempts in a period of time, for the timeline of the console.
//!
//! If there are more attempts than the client wants, the answer has the number of running and failed attempts over time
//! instead, for each node.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::extract::State;
use serde::Serialize;

use super::job_index::{IndexedAttempt, IndexedJob, Jobs, Overlapping};
use super::merges::absences;
use crate::app::App;
use crate::http::errors::ApiError;
use crate::http::input::Query;
use crate::http::json::Json;
use crate::jobs::reason::Names;
use flockwork_model::attempt::Phase;
use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::time::Timestamp;
use flockwork_views::AbsenceView;

const DEFAULT_PERIOD: Duration = Duration::from_secs(600);
const DEFAULT_LIMIT: usize = 500;
const MAX_LIMIT: usize = 5_000;

/// Number of equal parts of the period for which running and failed attempts are counted.
const DENSITY_PARTS: usize = 120;

/// The attempts in a period of time.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(crate) struct AttemptsView {
    /// Begin of the period.
    #[schema(value_type = String, format = DateTime)]
    from: Timestamp,
    /// End of the period.
    #[schema(value_type = String, format = DateTime)]
    to: Timestamp,
    /// Number of attempts that ran in the period.
    total: usize,
    /// True if the answer covers all jobs. False while the node still reads them, or if there are too many jobs.
    complete: bool,
    /// The attempts, in the order of their start. Null if there are more than `limit`.
    attempts: Option<Vec<TimelineAttemptView>>,
    /// Running and failed attempts over time, by the id of the node. Each node has 120 pairs of numbers, one for each
    /// equal part of the period: attempts that ran in this part, and attempts that failed in it. Null if `attempts` is
    /// present.
    #[schema(value_type = Option<BTreeMap<String, Vec<Vec<usize>>>>)]
    density: Option<BTreeMap<NodeId, Vec<(usize, usize)>>>,
    /// Times in which a node was down, oldest first, as far back as the answering node remembers.
    absences: Vec<AbsenceView>,
}

/// An attempt in the timeline.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, utoipa::ToSchema)]
pub(crate) struct TimelineAttemptView {
    /// ID of the job.
    #[schema(value_type = String)]
    job: ObjectId,
    /// Name of the job, or its command.
    title: String,
    /// Number of the attempt.
    number: u32,
    /// ID of the node that ran the attempt.
    #[schema(value_type = String)]
    node: NodeId,
    /// Phase of the attempt.
    phase: Phase,
    /// Start of the attempt.
    #[schema(value_type = String, format = DateTime)]
    started_at: Timestamp,
    /// End of the attempt. Null if it still runs.
    #[schema(value_type = Option<String>, format = DateTime)]
    ended_at: Option<Timestamp>,
    /// The next attempt of the job. Null if there is none.
    replaced_by: Option<SuccessorView>,
    /// True if another attempt of the job certainly ran at the same time.
    ran_twice: bool,
}

/// The next attempt of a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, utoipa::ToSchema)]
pub(crate) struct SuccessorView {
    /// Number of the attempt.
    number: u32,
    /// ID of the node that runs the attempt.
    #[schema(value_type = String)]
    node: NodeId,
}

/// A period of time.
#[derive(Debug, Clone, Copy)]
struct Period {
    from: Timestamp,
    to: Timestamp,
}

impl Period {
    fn contains(self, attempt: &IndexedAttempt) -> bool {
        attempt.started_at < self.to && attempt.ended_at.is_none_or(|ended_at| ended_at >= self.from)
    }

    /// Returns the part of the period that contains `time`, or the nearest part.
    fn part_of(self, time: Timestamp) -> usize {
        let length = self.to.since(self.from).as_millis().max(1);
        let part = time.since(self.from).as_millis() * DENSITY_PARTS as u128 / length;
        usize::try_from(part).unwrap_or(usize::MAX).min(DENSITY_PARTS - 1)
    }
}

/// List attempts for a timeline
///
/// The answer has all attempts that ran between `from` and `to`, and the times in which nodes were down. If there are
/// more than `limit` attempts, `density` has numbers instead.
#[utoipa::path(get, path = "/v1/attempts", tag = "jobs", operation_id = "list_attempts", security(("token" = ["read"])),
    params(
        ("from" = Option<String>, Query, description = "Begin of the period, in RFC 3339. The default is 10 minutes before `to`"),
        ("to" = Option<String>, Query, description = "End of the period, in RFC 3339. The default is now"),
        ("limit" = Option<usize>, Query, description = "Most attempts in the answer: 1 to 5000. The default is 500"),
    ),
    responses((status = 200, body = AttemptsView)))]
pub(crate) async fn list(State(app): State<App>, mut query: Query) -> Result<Json<AttemptsView>, ApiError> {
    let time = |text: &str| {
        let time = text.parse::<jiff::Timestamp>().ok().and_then(|time| u64::try_from(time.as_millisecond()).ok());
        time.map(Timestamp).ok_or_else(|| format!("`{text}` is no time: use the form 2026-01-31T12:00:00Z"))
    };
    let (from, to) = (query.take("from", time)?, query.take("to", time)?);
    let limit = query.take("limit", |text| match text.parse::<usize>() {
        Ok(limit) if (1..=MAX_LIMIT).contains(&limit) => Ok(limit),
        _ => Err(format!("must be a number from 1 to {MAX_LIMIT}")),
    })?;
    query.finish()?;
    let snapshot = app.answer(app.handle().fresh_snapshot()).await?;
    let to = to.unwrap_or(snapshot.now.wall);
    let period = Period { from: from.unwrap_or_else(|| before(to, DEFAULT_PERIOD)), to };
    if period.from >= period.to {
        return Err(ApiError::invalid("from", "must be earlier than `to`"));
    }
    let members = app.answer(app.handle().members()).await?;
    let limit = limit.unwrap_or(DEFAULT_LIMIT);
    let compute = move |jobs: &Jobs| (jobs.complete, select(jobs, period, limit));
    let (complete, Selection { total, attempts, density }) = app.index().read(&app, compute).await;
    let mut absences = absences(&members.history, Names(&snapshot.view));
    absences.retain(|absence| absence.from < to && absence.until.is_none_or(|until| until > period.from));
    Ok(Json(AttemptsView { from: period.from, to, total, complete, attempts, density, absences }))
}

fn before(time: Timestamp, by: Duration) -> Timestamp {
    Timestamp(time.unix_ms().saturating_sub(u64::try_from(by.as_millis()).unwrap_or(u64::MAX)))
}

#[derive(Debug)]
struct Selection {
    total: usize,
    attempts: Option<Vec<TimelineAttemptView>>,
    density: Option<BTreeMap<NodeId, Vec<(usize, usize)>>>,
}

fn select(jobs: &Jobs, period: Period, limit: usize) -> Selection {
    let in_period = || jobs.iter().flat_map(|job| job.attempts.iter().enumerate().map(move |(at, it)| (job, at, it)));
    let in_period = || in_period().filter(|(_, _, attempt)| period.contains(attempt));
    let total = in_period().count();
    if total > limit {
        let density = density(in_period().map(|(_, _, attempt)| attempt), period);
        return Selection { total, attempts: None, density: Some(density) };
    }
    let mut attempts: Vec<_> = in_period().map(|(job, at, attempt)| view(job, at, attempt)).collect();
    attempts.sort_by_key(|attempt| (attempt.started_at, attempt.job));
    Selection { total, attempts: Some(attempts), density: None }
}

fn view(job: &IndexedJob, at: usize, attempt: &IndexedAttempt) -> TimelineAttemptView {
    let next = job.attempts.get(at + 1).map(|next| SuccessorView { number: next.number, node: next.node });
    TimelineAttemptView {
        job: job.id,
        title: job.title.to_string(),
        number: attempt.number,
        node: attempt.node,
        phase: attempt.phase,
        started_at: attempt.started_at,
        ended_at: attempt.ended_at,
        replaced_by: next,
        ran_twice: attempt.overlap == Overlapping::Certainly,
    }
}

fn density<'a>(
    attempts: impl Iterator<Item = &'a IndexedAttempt>,
    period: Period,
) -> BTreeMap<NodeId, Vec<(usize, usize)>> {
    let mut density: BTreeMap<NodeId, Vec<(usize, usize)>> = BTreeMap::new();
    for attempt in attempts {
        let parts = density.entry(attempt.node).or_insert_with(|| vec![(0, 0); DENSITY_PARTS]);
        let last = attempt.ended_at.map_or(DENSITY_PARTS - 1, |ended_at| period.part_of(ended_at));
        parts[period.part_of(attempt.started_at)..=last].iter_mut().for_each(|(running, _)| *running += 1);
        if attempt.phase == Phase::Failed && attempt.ended_at.is_some_and(|ended_at| ended_at <= period.to) {
            parts[last].1 += 1;
        }
    }
    density
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use flockwork_model::attempt::{AttemptOutcome, Exit};
    use flockwork_model::id::{Actor, Dot, Generation};
    use flockwork_model::job::{Job, Submission};
    use flockwork_model::member::ClusterView;
    use flockwork_model::spec::Spec;

    /// Returns a job whose only attempt ran from second `number` to the next one, on one of two nodes.
    fn job(number: u64) -> Job {
        let executor = Actor { node: NodeId(number as u32 % 2), generation: Generation(1) };
        let dot = |counter| Dot { actor: executor, counter };
        let submission = Submission::new(Spec::default(), Timestamp(1), executor.node, vec![executor.node]);
        let mut job = Job::new(ObjectId(u128::from(number)), Arc::new(submission), dot(1));
        let (start, end) = (Timestamp(number * 1_000), Timestamp(number * 1_000 + 999));
        job.claim(dot(2), executor, start);
        job.start(dot(3), dot(2), start);
        let (phase, exit) = (Phase::Failed, Some(Exit::Code(1)));
        let reason = String::new();
        job.advance(dot(2), AttemptOutcome { phase, reported_by_executor: true, dot: dot(4), at: end, exit, reason });
        job
    }

    #[test]
    fn too_many_attempts_become_numbers_over_time() {
        let records: Vec<Job> = (0..240).map(job).collect();
        let jobs = Jobs::of(&records, &ClusterView::new(), Timestamp(240_000));
        let period = Period { from: Timestamp(0), to: Timestamp(240_000) };
        let few = select(&jobs, period, 240);
        assert_eq!((few.total, few.attempts.map(|attempts| attempts.len()), few.density), (240, Some(240), None));
        let many = select(&jobs, period, 239);
        assert!(many.attempts.is_none() && many.total == 240);
        // Each of the 120 parts has two seconds, so one attempt of each node ran and failed in it.
        let density = many.density.unwrap();
        assert_eq!(density, BTreeMap::from([0, 1].map(|node| (NodeId(node), vec![(1, 1); DENSITY_PARTS]))));
        let later = Period { from: Timestamp(100_000), to: Timestamp(102_000) };
        assert_eq!(select(&jobs, later, 500).total, 2);
    }
}
