//! `RetryTurns` lets the retry of a run wait for the other runs and retries of a schedule that allows no overlap.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use tokio::sync::MutexGuard;

use flockwork_model::dependency::{Condition, Dependency};
use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_model::request::{JobDraft, JobFilter};
use flockwork_model::schedule::{Overlap, PLANNED_AT};
use flockwork_model::work::Reach;

use super::work::Works;
use crate::app::App;
use crate::http::errors::ApiError;

/// A retry waits for so many jobs before it, which wait for the older ones. So a cancel of some of them keeps the order.
const MAX_AWAITED: usize = 64;

/// Serves one request. Drop it after the submit, so that the next request finds the new retries.
pub(super) struct RetryTurns<'a> {
    app: &'a App,
    lock: Option<MutexGuard<'a, ()>>,
    /// The unfinished jobs of each schedule, the oldest first.
    open: BTreeMap<ObjectId, Vec<Turn>>,
}

#[derive(Clone, Copy)]
struct Turn {
    job: ObjectId,
    /// The run of which the job is a step. The steps of one run may overlap.
    flow: Option<ObjectId>,
}

impl<'a> RetryTurns<'a> {
    pub(super) fn new(app: &'a App) -> Self {
        Self { app, lock: None, open: BTreeMap::new() }
    }

    /// Extends `after` of a retry. Earlier retries of the same request appear there with their old ids.
    pub(super) async fn enqueue(&mut self, works: &Works<'_>, draft: &mut JobDraft) -> Result<(), ApiError> {
        let app = self.app;
        let Some(old) = draft.retry_of else { return Ok(()) };
        if !draft.spec.env.contains_key(PLANNED_AT) {
            return Ok(());
        }
        let Some((schedule, own)) = turn_of(works, old).await? else { return Ok(()) };
        let rule = works.stored(schedule).await?.and_then(|job| Some(job.spec().schedule.as_ref()?.overlap));
        if rule.is_none_or(|rule| rule == Overlap::Allow) {
            return Ok(());
        }
        if self.lock.is_none() {
            self.lock = Some(app.retries_of_runs().lock().await);
        }
        // A repeated request must give the same spec.
        let record = app.job(old.into()).await?.record;
        if let Some(same) = works.retry_with_key(&record, &draft.spec).await? {
            let earlier = same.spec().after.iter().filter(|after| after.condition == Condition::Ended);
            let turns: Vec<Dependency> = earlier.skip(ended_count(draft)).copied().collect();
            draft.spec.after.extend(turns);
            return Ok(());
        }
        let open = match self.open.entry(schedule) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(unknown) => unknown.insert(open_turns(app, works, schedule).await?),
        };
        // A step takes the place of its run, so two runs never wait for each other.
        let before = open.iter().take_while(|other| own.flow.is_none() || other.flow != own.flow).count();
        for other in &open[before.saturating_sub(MAX_AWAITED)..before] {
            if draft.spec.after.iter().all(|after| after.job != other.job) {
                draft.spec.after.push(Dependency { job: other.job, condition: Condition::Ended });
            }
        }
        open.insert(before, own);
        Ok(())
    }
}

fn ended_count(draft: &JobDraft) -> usize {
    draft.spec.after.iter().filter(|after| after.condition == Condition::Ended).count()
}

/// Returns the schedule of a run, of a step of a run, or of their retries.
async fn turn_of(works: &Works<'_>, job: ObjectId) -> Result<Option<(ObjectId, Turn)>, ApiError> {
    let Some(record) = works.stored(job).await? else { return Ok(None) };
    let work = works.members(&record, Reach::Sources).await?;
    let Some(first) = work.members().first() else { return Ok(None) };
    let flow = first.fact.flow;
    let schedule = match flow {
        Some(flow) => works.stored(flow).await?.and_then(|run| run.submission.task_of).map(|run| run.array),
        None => first.fact.task_of,
    };
    Ok(schedule.map(|schedule| (schedule, Turn { job, flow })))
}

async fn open_turns(app: &App, works: &Works<'_>, schedule: ObjectId) -> Result<Vec<Turn>, ApiError> {
    let mut turns = Vec::new();
    for state in [JobState::Pending, JobState::Running] {
        let runs =
            app.tasks(schedule, Some(state), |run| Some(Turn { job: run.id, flow: run.is_flow().then_some(run.id) }));
        turns.extend(runs.await?);
    }
    let mut retries = Vec::new();
    let listing = app.for_each_job(JobFilter { unfinished: true, ..JobFilter::default() }, |job| {
        if job.submission.retry_of.is_some() && !job.is_flow() && job.spec().env.contains_key(PLANNED_AT) {
            retries.push(job.id);
        }
    });
    listing.await?;
    while let Some(retry) = retries.pop() {
        turns.extend(turn_of(works, retry).await?.filter(|(other, _)| *other == schedule).map(|(_, turn)| turn));
    }
    Ok(turns)
}
