//! Checks the steps of a new flow, lists the steps of a flow, and builds the flow that retries several jobs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use futures_util::stream::{self, StreamExt};
use tokio::time::Instant;

use super::submit::MAX_CONCURRENT_JOBS;
use super::work::Works;
use crate::app::App;
use crate::http::errors::ApiError;
use crate::limits::spec_limits::SpecBudget;
use flockwork_model::flow::Step;
use flockwork_model::id::ObjectId;
use flockwork_model::job::{Job, JobState};
use flockwork_model::load::memory_warning;
use flockwork_model::member::ClusterView;
use flockwork_model::request::{EncodedJob, JobDraft, JobFilter, JobPage, ListCursor};
use flockwork_model::schedule::PLANNED_AT;
use flockwork_model::shape::Shape;
use flockwork_model::spec::Spec;
use flockwork_model::work::Reach;
use flockwork_protocol::lifecycle::waits_for_jobs;
use flockwork_protocol::task_shapes::tasks_without_node;
use flockwork_views::StepView;

/// How long the answer to the submit of a flow waits until its steps are stored.
const STEPS_TIMEOUT: Duration = Duration::from_secs(15);

/// Returns the steps of a flow, and none for other jobs.
pub(crate) fn step_views(record: &Job) -> Vec<StepView> {
    let steps = record.spec().steps.iter().zip(record.steps());
    steps.map(|(step, (id, _))| StepView { name: step.name.clone(), id }).collect()
}

/// Returns why no live node can run the job, or one of its steps.
pub(crate) fn warning(spec: &Spec, view: &ClusterView) -> Option<String> {
    if spec.steps.is_empty() {
        let shape = Shape::of(spec);
        let misfit = shape.too_few_nodes(spec.nodes, view).or_else(|| tasks_without_node(spec, view, |_| true));
        misfit.or_else(|| memory_warning(&shape, view))
    } else {
        let (step, warning) = warned_step(spec, view)?;
        Some(format!("step {}: {warning}", step.name))
    }
}

/// Returns the first step that has a warning, with that warning.
pub(super) fn warned_step<'a>(spec: &'a Spec, view: &ClusterView) -> Option<(&'a Step, String)> {
    spec.steps.iter().find_map(|step| Some((step, warning(&step.spec, view)?)))
}

/// Refuses a request for something that only the steps of a flow have, such as `output`.
pub(super) fn refuse_flow(record: &Job, what: &str) -> Result<(), ApiError> {
    if !record.is_flow() {
        return Ok(());
    }
    let id = record.id;
    Err(ApiError::conflict(format!("job {id} is a flow, and only its steps have {what}"))
        .with_hint(format!("`flockwork ps {id}` lists the steps")))
}

/// Waits for a while until the steps of a new flow are stored or refused. Returns its record.
pub(super) async fn await_steps(app: &App, flow: ObjectId) -> Result<Arc<Job>, ApiError> {
    let deadline = Instant::now() + STEPS_TIMEOUT;
    let mut answer = app.job(flow.into()).await?;
    while answer.record.state() == JobState::Pending && !waits_for_jobs(&answer.record) && Instant::now() < deadline {
        let changed = app.wait_for_change(flow, Some(answer.version), deadline - Instant::now()).await?;
        answer = changed.unwrap_or(answer);
    }
    Ok(answer.record)
}

/// Reads the steps of a flow that follow `after`, at most `limit`, and returns those that the filter accepts.
pub(super) async fn page_of_steps(
    app: &App,
    flow: &Job,
    filter: &JobFilter,
    after: Option<ListCursor>,
    limit: u32,
) -> Result<JobPage<EncodedJob>, ApiError> {
    let steps: Vec<ObjectId> = flow.steps().into_iter().map(|(id, _)| id).collect();
    let first = after.and_then(|after| steps.iter().position(|id| *id == after.job)).map_or(0, |at| at + 1);
    let mut answers = stream::iter(steps[first..].to_vec())
        .map(|id| async move { (id, app.job(id.into()).await) })
        .buffered(MAX_CONCURRENT_JOBS);
    let (pattern, mut page) = (filter.name_pattern(), JobPage::default());
    while let Some((id, answer)) = answers.next().await {
        let step = match answer {
            // The step has expired, or is not stored yet.
            Err(error) if error.status == StatusCode::NOT_FOUND => {
                super::monotonic_reads::check_missing_step(app, flow, id).await?;
                continue;
            }
            answer => answer?.record,
        };
        let spec = step.spec();
        let node = step.representative_attempt().map(|attempt| attempt.claim.executor.node);
        let is_accepted = filter.state.is_none_or(|state| step.state() == state)
            && pattern.as_ref().is_none_or(|pattern| spec.name.as_ref().is_some_and(|name| pattern.matches(name)))
            && filter.node.is_none_or(|wanted| node == Some(wanted))
            && filter.queue.as_ref().is_none_or(|name| spec.queue.as_ref().is_some_and(|queue| queue.name == *name))
            && (!filter.overlapped || !step.overlaps().is_empty())
            && (!filter.dependent || !spec.after.is_empty())
            && filter.accepts_person_of(spec);
        if is_accepted && page.records.len() == limit as usize {
            page.more = true;
            break;
        }
        page.records.extend(is_accepted.then(|| EncodedJob::of(&step)));
    }
    Ok(page)
}

/// Returns a draft with the hooks, the person and the planned time of the flow of `step`. It is empty if that flow
/// has no hooks, and is no run of a schedule.
pub(super) async fn frame_of_retried_flow(
    app: &App,
    works: &Works<'_>,
    step: Option<ObjectId>,
) -> Result<JobDraft, ApiError> {
    let empty = JobDraft { spec: Spec::default(), retry_of: None };
    let Some(step) = step else { return Ok(empty) };
    let step = app.job(step.into()).await?.record;
    // The step may have been retried alone since.
    let work = works.members(&step, Reach::Sources).await?;
    let Some(id) = work.members().iter().rev().find_map(|run| run.fact.flow) else { return Ok(empty) };
    let Some(flow) = works.stored(id).await? else { return Ok(empty) };
    let Spec { mut env, on_end, on_failure, submitted_by, token_id, user, .. } = flow.spec().clone();
    env.retain(|variable, _| variable == PLANNED_AT);
    if !flow.spec().has_hooks() && env.is_empty() || submitted_by != step.spec().submitted_by {
        return Ok(empty);
    }
    let mut spec = Spec { env, on_end, on_failure, submitted_by, token_id, user, ..Spec::default() };
    spec.hook_scripts.clone_from(&flow.spec().hook_scripts);
    Ok(JobDraft { spec, retry_of: Some(id) })
}

/// Gives an array all its tasks again if its input is new.
pub(super) async fn widen_later_arrays(
    app: &App,
    works: &Works<'_>,
    drafts: &mut [Result<JobDraft, ApiError>],
    with_new_input: &BTreeSet<ObjectId>,
) -> Result<(), ApiError> {
    let mut budget = SpecBudget::new();
    for draft in drafts.iter_mut().flatten() {
        let Some(old) = draft.retry_of else { continue };
        if draft.spec.array.is_none() || !with_new_input.contains(&old) {
            continue;
        }
        let work = works.members(&app.job(old.into()).await?.record, Reach::Sources).await?;
        if let Some(array) = work.expired_source() {
            let message = format!("array {array} has expired, and all its tasks would have to run again");
            return Err(ApiError::conflict(message).with_hint("submit the flow again"));
        }
        if let Some(member) = work.member(old).filter(|member| member.number.is_none()) {
            draft.spec.array.clone_from(&app.job(member.first.into()).await?.record.spec().array);
            budget.admit_retry(&draft.spec)?;
        }
    }
    Ok(())
}

/// The names for a flow of retries.
#[derive(Debug, Default)]
pub(super) struct RetriedNames {
    pub(super) flow: Option<String>,
    /// By the ids of the old jobs. No two are equal.
    steps: BTreeMap<ObjectId, String>,
}

/// Finds the names that these jobs had in their oldest stored flows.
pub(super) async fn names_of_retries(works: &Works<'_>, old_ids: &[ObjectId]) -> Result<RetriedNames, ApiError> {
    let mut names = RetriedNames::default();
    let mut read_flows = BTreeSet::new();
    let mut step_names: BTreeMap<ObjectId, String> = BTreeMap::new();
    let mut taken: BTreeSet<String> = old_ids.iter().map(ObjectId::to_string).collect();
    for &old in old_ids {
        let Some(job) = works.stored(old).await? else { continue };
        let work = works.members(&job, Reach::Sources).await?;
        for id in work.members().iter().filter_map(|run| run.fact.flow) {
            if read_flows.insert(id)
                && let Some(flow) = works.stored(id).await?
            {
                names.flow = names.flow.or_else(|| flow.spec().name.clone());
                step_names.extend(step_views(&flow).into_iter().map(|step| (step.id, step.name)));
            }
        }
        let name = work.members().iter().find_map(|run| step_names.get(&run.fact.id));
        // In `after`, a colon ends the name. Steps of different flows can have the same name.
        if let Some(name) = name.filter(|name| !name.contains(':'))
            && taken.insert(name.clone())
        {
            names.steps.insert(old, name.clone());
        }
    }
    Ok(names)
}

/// Returns the steps of a flow that retries these jobs. A step without a name gets the id of the job that it retries.
pub(super) fn steps_of_retries(drafts: Vec<JobDraft>, names: &RetriedNames) -> Vec<Step> {
    let mut waiting: BTreeMap<ObjectId, JobDraft> =
        drafts.into_iter().filter_map(|draft| Some((draft.retry_of?, draft))).collect();
    let name_of = |old: &ObjectId| names.steps.get(old).cloned().unwrap_or_else(|| old.to_string());
    let retried: BTreeMap<ObjectId, String> = waiting.keys().map(|old| (*old, name_of(old))).collect();
    let mut steps = Vec::with_capacity(waiting.len());
    // A job is on the stack twice: first as its id, to add the jobs for which it waits, and then with its draft.
    let mut stack: Vec<(ObjectId, Option<JobDraft>)> = retried.keys().map(|old| (*old, None)).collect();
    while let Some((old, draft)) = stack.pop() {
        let Some(mut draft) = draft else {
            if let Some(draft) = waiting.remove(&old) {
                let awaited: Vec<_> = draft.spec.after.iter().map(|after| (after.job, None)).collect();
                stack.push((old, Some(draft)));
                stack.extend(awaited);
            }
            continue;
        };
        let of_steps = draft.spec.after.extract_if(.., |after| retried.contains_key(&after.job));
        let after =
            of_steps.map(|after| after.to_string().replacen(&after.job.to_string(), &name_of(&after.job), 1)).collect();
        let of_steps = draft.spec.files_from.extract_if(.., |_, job| retried.contains_key(job));
        let files_from = of_steps.map(|(path, job)| (path, name_of(&job))).collect();
        let JobDraft { spec, retry_of } = draft;
        steps.push(Step { name: name_of(&old), spec, after, files_from, retry_of });
    }
    steps
}
