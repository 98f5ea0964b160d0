//! Cancels or retries many jobs with one request.
//!
//! - A request lists the ids of its jobs. There is no filter, so a request cannot affect jobs that the client has not
//!   seen.
//! - The node sends one request per job to the owner of the job, many at once.
//! - If one job is refused, the others are not affected.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use axum::body::Bytes;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use futures_util::stream::{self, StreamExt};
use serde::Deserialize;

use super::flows::widen_later_arrays;
use super::new_inputs::NewInputs;
use super::origin::{renew_commit, submitted_from};
use super::read::{DEFAULT_REASON, check_reason};
use super::retry_dependencies::{self, with_new_ids};
use super::retry_turns::RetryTurns;
use super::submit::{
    JobOutcome, MAX_CONCURRENT_JOBS, bulk_response, common_status, key_of, retry_draft, submit_as_flow, submit_drafts,
};
use super::work::Works;
use crate::app::App;
use crate::auth::requester::checked_for_change;
use crate::http::errors::ApiError;
use crate::http::input::{MAX_JOBS_PER_REQUEST, NoQuery, read_json};
use crate::http::json::Json;
use crate::http::patience::Patient;
use crate::limits::spec_limits::SpecBudget;
use crate::limits::turns::Work;
use flockwork_model::file::FileRef;
use flockwork_model::flow::fits_one_flow;
use flockwork_model::id::{JobIdPrefix, ObjectId};
use flockwork_model::job::{Job, JobState};
use flockwork_model::request::JobDraft;
use flockwork_model::resources::{Cpus, Gpus, Memory};
use flockwork_model::spec::Software;
use flockwork_model::time::duration;
use flockwork_protocol::cancel_order::{self, JobToCancel};
use flockwork_views::{BulkView, CancelOutcomeView, CancelledJob, CancelledView, ErrorBody};

/// A valid body, which errors show.
const JOBS_EXAMPLE: &str = "{\"jobs\": [\"ID\", \"ID\"]}";

/// The jobs to cancel.
#[derive(Debug, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct CancelBody {
    /// IDs of the jobs, or their first digits. At most 10,000.
    jobs: Vec<String>,
    /// The reason. The jobs show it to people.
    #[serde(default)]
    reason: Option<String>,
    /// True: running jobs are left as they are. A client that needs several requests sends all with this field first,
    /// and then names the jobs again whose state was `running`.
    #[serde(default)]
    skip_running: bool,
}

/// The jobs to retry.
#[derive(Debug, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct RetryBody {
    /// IDs of the jobs, or their first digits. At most 10,000, each only once.
    jobs: Vec<String>,
    /// `true`: the new jobs are the steps of one flow, so all are submitted or none. Jobs that are too large for one flow
    /// are submitted without one. An array that waits for another of the jobs runs all its tasks again.
    #[serde(default)]
    flow: bool,
    /// A stored directory that replaces the entry `./` of `files_in` in each new job. These jobs have no `submitter_env`.
    #[serde(default)]
    project: Option<FileRef>,
    /// Stored files that each new job gets, as in the field `files_in` of a spec. They replace what the old job had at
    /// these paths.
    #[serde(default)]
    files_in: BTreeMap<String, FileRef>,
    /// New values of the field `software`, by the ids of the stored directories that they replace.
    #[serde(default)]
    #[schema(value_type = BTreeMap<String, Software>)]
    software: BTreeMap<ObjectId, Software>,
    /// `true`: each new job or task continues from the checkpoint of the old one, and keeps its files of `files_out`.
    /// Without `flow`, a job is refused if one of its retries has a newer checkpoint.
    #[serde(default)]
    resume: bool,
    /// New jobs by the ids of old ones. A job that waited for such an old job waits for the new one. Not with `flow`.
    #[serde(default)]
    #[schema(value_type = BTreeMap<String, String>)]
    replaced: BTreeMap<ObjectId, ObjectId>,
    /// Replaces this field of each spec.
    #[serde(default)]
    #[schema(value_type = Option<f64>)]
    cpus: Option<Cpus>,
    /// Replaces this field of each spec.
    #[serde(default)]
    #[schema(value_type = Option<String>)]
    memory: Option<Memory>,
    /// Replaces this field of each spec.
    #[serde(default)]
    #[schema(value_type = Option<f64>)]
    gpus: Option<Gpus>,
    /// Replaces this field of each spec.
    #[serde(default, with = "duration::option")]
    #[schema(value_type = Option<String>)]
    timeout: Option<Duration>,
    /// Replaces this field of each spec.
    #[serde(default, with = "duration::option")]
    #[schema(value_type = Option<String>)]
    total_timeout: Option<Duration>,
}

fn cancel_outcome(record: &Job) -> CancelOutcomeView {
    let (array, number) = record.submission.task_of.map(|task| (task.array, task.number)).unzip();
    CancelOutcomeView::Cancelled(CancelledJob { id: record.id, state: record.state(), array, number })
}

/// Cancel many jobs
///
/// The waiting jobs are cancelled first, so that none of them gets the slot of a running one.
///
/// The answer has a result for each job, in the order of the request. Its status is 207 if the results differ, else the
/// status that they all have. A job that has already ended does not change, and counts as a success.
#[utoipa::path(post, path = "/v1/jobs/cancel", tag = "jobs", operation_id = "cancel_many", security(("token" = ["submit"])),
    request_body(content = CancelBody, description = "The jobs, and the reason"),
    responses(
        (status = 200, description = "All jobs are cancelled, or had ended before", body = CancelledView),
        (status = 207, description = "Some jobs were refused", body = CancelledView),
        (status = 413, description = "More than 10,000 jobs", body = ErrorBody),
        (status = 422, description = "An id or the reason is invalid. No job was cancelled", body = ErrorBody),
    ))]
pub(crate) async fn cancel(State(app): State<App>, _: NoQuery, body: Bytes) -> Result<Response, ApiError> {
    let CancelBody { jobs, reason, skip_running } = read_json(&body, JOBS_EXAMPLE)?;
    let reason = reason.unwrap_or_else(|| DEFAULT_REASON.to_owned());
    check_reason(&reason).map_err(|message| ApiError::invalid("reason", message))?;
    let reading = prefixes_of(&jobs)?.into_iter().map(async |prefix| {
        let record = app.job(prefix).await?.record;
        // Records can be large, so they are not collected.
        Ok((checked_for_change(&record, prefix)?, JobToCancel::of(&record), cancel_outcome(&record)))
    });
    let read: Vec<Result<_, ApiError>> = stream::iter(reading).buffered(MAX_CONCURRENT_JOBS).collect().await;
    let (mut answers, mut targets, mut open) = (Vec::new(), Vec::new(), Vec::new());
    for (at, read) in read.into_iter().enumerate() {
        answers.push(read.map(|(prefix, job, present)| {
            if !(skip_running
                && matches!(present, CancelOutcomeView::Cancelled(CancelledJob { state: JobState::Running, .. })))
            {
                targets.push((at, prefix));
                open.push(job);
            }
            present
        }));
    }
    for round in cancel_order::rounds(&open) {
        let requests = round.into_iter().map(async |position| {
            let (at, prefix) = targets[position];
            let answer = app.answer(app.handle().cancel(prefix, reason.clone())).await;
            (at, answer.map(|answer| cancel_outcome(&answer.record)))
        });
        for (at, answer) in stream::iter(requests).buffered(MAX_CONCURRENT_JOBS).collect::<Vec<_>>().await {
            answers[at] = answer;
        }
    }
    let statuses: Vec<StatusCode> =
        answers.iter().map(|answer| answer.as_ref().map_or_else(|error| error.status, |_| StatusCode::OK)).collect();
    let outcomes = jobs
        .into_iter()
        .zip(answers)
        .map(|(id, answer)| answer.unwrap_or_else(|error| CancelOutcomeView::Refused { id, error: error.view }));
    Ok((common_status(&statuses), Json(CancelledView { jobs: outcomes.collect() })).into_response())
}

/// Retry many jobs
///
/// Submits a new job for each job of the request, as `/v1/jobs/{id}/retry` does. The answer has a result for each job,
/// in the order of the request. If requests have the same header `Idempotency-Key`, only the first one creates jobs.
///
/// If a job of the request waited for another one of them, as `after` says, the new job waits for the other new job.
#[utoipa::path(post, path = "/v1/jobs/retry", tag = "jobs", operation_id = "retry_many", security(("token" = ["submit"])),
    params(("Idempotency-Key" = Option<String>, Header, description = "The `key` of each new job is this text, `/` and the id of the old job"),
        ("Flockwork-Submitted-From" = Option<String>, Header, description = "The field `submitted_from` of jobs that get new files, as JSON")),
    request_body(content = RetryBody, description = "The jobs"),
    responses(
        (status = 200, description = "The list is empty, or all new jobs existed before with the same `key`", body = BulkView),
        (status = 201, description = "New jobs", body = BulkView),
        (status = 202, description = "New jobs, stored on fewer nodes than their `durability` requires", body = BulkView),
        (status = 409, description = "The jobs have not ended, or cannot be retried in this way", body = ErrorBody),
        (status = 207, description = "Some jobs were refused, or are stored on fewer nodes than others", body = BulkView),
        (status = 413, description = "More than 10,000 jobs", body = ErrorBody),
        (status = 422, description = "An id is invalid. No job was submitted", body = ErrorBody),
    ))]
pub(crate) async fn retry(
    Patient(app): Patient,
    _: NoQuery,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Response, ApiError> {
    let key = key_of(&headers)?;
    let from = submitted_from(&headers)?;
    let _turn = app.turn(Work::BulkRequest).await;
    let RetryBody {
        jobs,
        flow,
        project,
        files_in,
        software,
        resume,
        replaced,
        cpus,
        memory,
        gpus,
        timeout,
        total_timeout,
    } = read_json(&body, JOBS_EXAMPLE)?;
    if flow && !replaced.is_empty() {
        return Err(ApiError::invalid("replaced", "is not allowed with `flow`"));
    }
    let mut seen = BTreeSet::new();
    if let Some(at) = jobs.iter().position(|job| !seen.insert(job)) {
        return Err(ApiError::invalid(format!("jobs[{at}]"), "is listed twice"));
    }
    let works = &Works::new(&app);
    let requests = prefixes_of(&jobs)?.into_iter().map(|prefix| {
        let (app, key) = (&app, key.as_deref());
        async move { retry_draft(app, works, prefix, |old| key.map(|key| format!("{key}/{old}"))).await }
    });
    let mut budget = SpecBudget::new();
    let admit =
        |draft: Result<JobDraft, ApiError>| draft.and_then(|draft| budget.admit_retry(&draft.spec).map(|()| draft));
    let mut drafts: Vec<_> = stream::iter(requests).buffered(MAX_CONCURRENT_JOBS).map(admit).collect().await;
    let with_new_input = Box::pin(retry_dependencies::update(works, &mut drafts, &replaced, flow)).await?;
    if flow {
        widen_later_arrays(&app, works, &mut drafts, &with_new_input).await?;
    }
    for draft in drafts.iter_mut().flatten() {
        renew_commit(&mut draft.spec, from.as_deref());
        if let Some(old) = &mut draft.spec.software
            && let Some(new) = software.get(&old.files.id)
        {
            **old = new.clone();
        }
    }
    NewInputs::new(project, files_in, from).give_to(&app, &mut drafts).await;
    // In a flow, the new limits are for the steps that have failed, and not for those that wait for them.
    let repeated: BTreeSet<ObjectId> = drafts.iter().flatten().filter_map(|draft| draft.retry_of).collect();
    let only_follows = |draft: &JobDraft| flow && draft.spec.after.iter().any(|after| repeated.contains(&after.job));
    for JobDraft { spec, .. } in drafts.iter_mut().flatten().filter(|draft| !only_follows(draft)) {
        (spec.cpus, spec.memory, spec.gpus) =
            (cpus.unwrap_or(spec.cpus), memory.unwrap_or(spec.memory), gpus.unwrap_or(spec.gpus));
        if gpus == Some(Gpus::default()) {
            spec.gpu_memory = None;
        }
        (spec.timeout, spec.total_timeout) = (timeout.or(spec.timeout), total_timeout.or(spec.total_timeout));
    }
    if resume {
        super::resuming::resume(&app, works, &mut drafts, &with_new_input, flow).await?;
    }
    for outcome in &mut drafts {
        if let Ok(draft) = outcome
            && let Err(error) = Box::pin(super::resuming::refuse_changed_state(&app, works, draft)).await
        {
            *outcome = Err(error);
        }
    }
    let mut turns = RetryTurns::new(&app);
    for draft in drafts.iter_mut().flatten() {
        Box::pin(turns.enqueue(works, draft)).await?;
    }
    // A step cannot name a group of other steps.
    let has_groups = drafts.iter().flatten().any(|draft| !draft.spec.source_groups.is_empty());
    let is_one_flow = flow && !has_groups && fits_one_flow(drafts.iter().flatten().map(|draft| &draft.spec));
    let outcomes = if is_one_flow && !drafts.is_empty() {
        submit_as_flow(&app, works, drafts.into_iter().collect::<Result<_, _>>()?, key).await?
    } else {
        retry_in_order(&app, drafts, replaced).await?
    };
    app.keep_works_of(outcomes.iter().filter_map(|outcome| outcome.job).collect());
    Ok(bulk_response(outcomes))
}

/// Submits the retries of several jobs, each after those on which it depends. Their fields `after` then name the new
/// jobs instead of the old ones.
async fn retry_in_order(
    app: &App,
    drafts: Vec<Result<JobDraft, ApiError>>,
    replaced: BTreeMap<ObjectId, ObjectId>,
) -> Result<Vec<JobOutcome>, ApiError> {
    let mut outcomes: Vec<Option<JobOutcome>> = drafts.iter().map(|_| None).collect();
    let mut waiting: BTreeMap<usize, Result<JobDraft, ApiError>> = drafts.into_iter().enumerate().collect();
    // The new job for each old one. `None` if the retry was refused.
    let mut new_ids: BTreeMap<_, _> = replaced.into_iter().map(|(old, new)| (old, Some(new))).collect();
    while !waiting.is_empty() {
        let old_ids: BTreeSet<ObjectId> = waiting.values().flatten().filter_map(|draft| draft.retry_of).collect();
        let is_ready = |draft: &JobDraft| !draft.spec.after.iter().any(|after| old_ids.contains(&after.job));
        let (ready, later) = waiting.into_iter().partition(|(_, draft)| draft.as_ref().map_or(true, is_ready));
        waiting = later;
        let ready: BTreeMap<usize, Result<JobDraft, ApiError>> = ready;
        if ready.is_empty() {
            return Err(ApiError::conflict("some of the jobs wait for each other"));
        }
        // A round whose retries are all refused waits for nothing else.
        tokio::task::yield_now().await;
        let old_ids: Vec<_> =
            ready.values().map(|draft| draft.as_ref().ok().and_then(|draft| draft.retry_of)).collect();
        let places: Vec<usize> = ready.keys().copied().collect();
        let drafts = ready.into_values().map(|draft| draft.and_then(|draft| with_new_ids(draft, &new_ids)));
        let submitted = submit_drafts(app, drafts.collect()).await?;
        for ((place, old), outcome) in places.into_iter().zip(old_ids).zip(submitted) {
            new_ids.extend(old.map(|old| (old, outcome.job)));
            outcomes[place] = Some(outcome);
        }
    }
    Ok(outcomes.into_iter().flatten().collect())
}

fn prefixes_of(jobs: &[String]) -> Result<Vec<JobIdPrefix>, ApiError> {
    if jobs.len() > MAX_JOBS_PER_REQUEST {
        return Err(ApiError::too_large(format!("the request has more than {MAX_JOBS_PER_REQUEST} jobs"))
            .with_hint("send several smaller requests")
            .with_field("jobs"));
    }
    let read = |(at, text): (usize, &String)| {
        text.parse().map_err(|error: flockwork_model::id::ParseIdError| {
            ApiError::invalid(format!("jobs[{at}]"), error.to_string())
        })
    };
    jobs.iter().enumerate().map(read).collect()
}
