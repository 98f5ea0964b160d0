//! Refuses an answer that is older than what the client has [seen](SeenJobs).
//!
//! - A record that is as far as the client costs no further question. Requests without the header are never refused.
//! - The end of an array or a flow stands for the ends of its tasks or steps.
//! - An older or missing record gives 503 while a member has a newer copy, or is absent and may have one.
//! - Otherwise the seen state is lost or has expired, and the client gets what exists.

use std::collections::BTreeSet;

use axum::extract::Request as HttpRequest;
use axum::http::StatusCode;
use axum::middleware::Next;
use axum::response::Response as HttpResponse;
use futures_util::stream::{self, StreamExt};

use super::reason::Names;
use crate::app::App;
use crate::http::errors::ApiError;
use flockwork_model::file::listed;
use flockwork_model::id::{JobIdPrefix, ObjectId};
use flockwork_model::job::Job;
use flockwork_model::member::{MemberState, majority_in_reach};
use flockwork_model::part_time::full_time_members;
use flockwork_model::request::ErrorCause;
use flockwork_model::request::{EncodedJob, JobFilter, JobPage, JobSnapshot, ListCursor, Listed, Request, Response};
use flockwork_views::{JobStage, SEEN_HEADER, SeenJobs, has_stored_steps, short_id};

pub(crate) const DESCRIPTION: &str = "What the client has seen of the jobs of this request, such as `stored=ID ID, ended=ID, \
    succeeded=ID`. A node that knows less answers 503, until no other member can know more";

/// The operations that read jobs for a client.
pub(crate) const OPERATIONS: [&str; 15] = [
    "list_jobs",
    "get_job",
    "wait_for_job",
    "cancel_job",
    "retry_job",
    "retry_many",
    "get_job_logs",
    "get_logs",
    "get_results",
    "get_file_lists",
    "list_job_files",
    "read_job_file",
    "read_job_result",
    "read_job_checkpoint",
    "remove_job_files",
];

/// The number of members that are asked for their copies at the same time.
const MAX_CONCURRENT_QUESTIONS: usize = 16;

tokio::task_local! {
    static SEEN: SeenJobs;
}

/// Makes the header of a request known to the checks below.
pub(crate) async fn read_header(request: HttpRequest, next: Next) -> Result<HttpResponse, ApiError> {
    let Some(value) = request.headers().get(SEEN_HEADER) else { return Ok(next.run(request).await) };
    let seen = String::from_utf8_lossy(value.as_bytes()).parse::<SeenJobs>();
    let seen = seen.map_err(|why| ApiError::invalid(SEEN_HEADER, why))?;
    Ok(SEEN.scope(seen, next.run(request)).await)
}

/// The jobs in the header of the current request.
fn seen_jobs() -> Vec<ObjectId> {
    SEEN.try_with(|seen| seen.0.keys().copied().collect()).unwrap_or_default()
}

fn seen_stage(job: ObjectId) -> Option<JobStage> {
    SEEN.try_with(|seen| seen.0.get(&job).copied()).ok().flatten()
}

/// Passes on the outcome of a read of `prefix`, unless the client has seen more.
pub(crate) async fn checked(
    app: &App,
    prefix: JobIdPrefix,
    found: Result<JobSnapshot, ApiError>,
) -> Result<JobSnapshot, ApiError> {
    match &found {
        Ok(answer) => check_record(app, &answer.record).await?,
        Err(error) if error.status == StatusCode::NOT_FOUND => Box::pin(check_missing(app, prefix)).await?,
        Err(_) => {}
    }
    found
}

async fn check_record(app: &App, record: &Job) -> Result<(), ApiError> {
    let by_parent = record.parent().and_then(seen_stage).min(Some(JobStage::Ended));
    match seen_stage(record.id).max(by_parent) {
        // A sealed record replaces all other copies.
        Some(seen) if seen > JobStage::of(record.state()) && !record.is_final() => {
            Box::pin(confirm_loss(app, record.id, seen)).await
        }
        Some(_) | None => Ok(()),
    }
}

async fn check_missing(app: &App, prefix: JobIdPrefix) -> Result<(), ApiError> {
    let seen = seen_jobs();
    // The ids of a flow and of its steps do not show that they belong together.
    let is_only_relative = seen.len() == 1;
    for id in seen {
        let has_prefix = (prefix.low..=prefix.high).contains(&id);
        let (is_named, is_its_array) = match prefix.task {
            Some(number) => (id == prefix.low.of_task(number), has_prefix),
            None => (has_prefix, id.of_task(prefix.low.task_number()) == prefix.low),
        };
        if is_named {
            confirm_loss(app, id, JobStage::Stored).await?;
        } else if is_its_array || is_only_relative {
            // The task or step may never have existed, so the record that the client has seen decides.
            match app.job_as_found(id.into()).await {
                Err(error) if error.status == StatusCode::NOT_FOUND => confirm_loss(app, id, JobStage::Stored).await?,
                found => check_record(app, &found?.record).await?,
            }
            // A network partition may have healed between the two reads.
            if let Ok(arrived) = app.job_as_found(prefix).await {
                return Err(behind(arrived.record.id, "its copy has only just arrived"));
            }
        }
    }
    Ok(())
}

/// Checks that a step which was not found may be left out of the list of its flow.
pub(super) async fn check_missing_step(app: &App, flow: &Job, step: ObjectId) -> Result<(), ApiError> {
    if seen_stage(flow.id).is_some() && has_stored_steps(flow.is_final(), flow.tasks.as_ref().map(|steps| steps.tasks))
    {
        confirm_loss(app, step, JobStage::Stored).await?;
    }
    Ok(())
}

/// Checks all jobs in the header, for an answer that depends on them.
pub(super) async fn check_all(app: &App) -> Result<(), ApiError> {
    for id in seen_jobs() {
        if let Err(error) = app.job(id.into()).await
            && error.status != StatusCode::NOT_FOUND
        {
            return Err(error);
        }
    }
    Ok(())
}

/// Returns a task that is `unfinished` or missing on a page, although the client has seen the end of its array.
/// That end can reach a replica before the ends of the tasks do.
pub(super) fn outdated_task(
    array: &Job,
    filter: &JobFilter,
    after: Option<ListCursor>,
    page: &JobPage<EncodedJob>,
    unfinished: Option<ObjectId>,
) -> Option<ObjectId> {
    if seen_stage(array.id) < Some(JobStage::Ended) || !array.state().is_terminal() {
        return None;
    }
    let is_unfiltered = *filter == JobFilter { array: filter.array, ..JobFilter::default() };
    if is_unfiltered && unfinished.is_none() { first_missing_task(array, after, page) } else { unfinished }
}

fn first_missing_task(array: &Job, after: Option<ListCursor>, page: &JobPage<EncodedJob>) -> Option<ObjectId> {
    // The tasks of a sealed array may have expired, and cancelled tasks may never have had a record.
    if array.is_final() || array.tasks.as_ref()?.tasks.cancelled > 0 {
        return None;
    }
    let listed = BTreeSet::from_iter(page.records.iter().map(|task| task.position().job.task_number()));
    let before = after.map(|after| after.job.task_number());
    let last = page.next().map_or(u32::MAX, |next| next.job.task_number());
    let mut planned = array.spec().array.as_ref()?.numbers().ok()?.into_iter();
    let number = planned.find(|number| Some(*number) > before && *number <= last && !listed.contains(number))?;
    Some(array.id.of_task(number))
}

/// Returns the error for a large result that cannot be read. Its pieces have other replicas than the record of its job.
pub(super) fn unread_result(app: &App, job: &Job, error: ApiError) -> ApiError {
    // A job with `files_out` may have no result. Commands report the loss of its files at once.
    let is_expected = seen_stage(job.id) == Some(JobStage::Succeeded) && !job.spec().keeps_files();
    if is_expected
        && error.status == StatusCode::NOT_FOUND
        && let Err(behind) = require_all_members(app, job.id)
    {
        behind
    } else {
        error
    }
}

/// Runs a read of the job's files. Their records have other replicas than the job's, so a node that returns from a network
/// partition can know the job's end before it reaches them.
pub(super) async fn read_files<T, F>(app: &App, job: &Job, read: impl Fn() -> F) -> Result<T, ApiError>
where
    F: Future<Output = Result<T, ApiError>>,
{
    match read().await {
        Err(error) if error.view.cause == Some(ErrorCause::NoStoredFile) && !seen_jobs().is_empty() => {
            // On the larger side, commands report lost files at once.
            if !majority_in_reach(&app.handle().snapshot().view) {
                require_all_members(app, job.id)?;
            }
            // The partition may have healed since the first read.
            read().await
        }
        outcome => outcome,
    }
}

/// Succeeds if no member can have a copy of the job at this stage.
pub(super) async fn confirm_loss(app: &App, job: ObjectId, stage: JobStage) -> Result<(), ApiError> {
    require_all_members(app, job)?;
    let snapshot = app.handle().snapshot();
    let partition = snapshot.placement.partition_of(job);
    let mut holders = BTreeSet::from_iter(snapshot.placement.active_replicas(partition).iter().copied());
    for member in snapshot.view.values() {
        if member.is_live() && member.info.held_partitions.contains(partition) {
            holders.insert(member.info.node);
        }
    }
    let ask =
        |node| async move { (node, app.answer(app.handle().request_from(node, Request::Copy(job.into()))).await) };
    let mut copies = stream::iter(holders).map(ask).buffer_unordered(MAX_CONCURRENT_QUESTIONS);
    while let Some((node, copy)) = copies.next().await {
        let name = Names(&snapshot.view).of(node);
        let Ok(Response::Copy(copy)) = copy else { return Err(behind(job, &format!("{name} has not answered"))) };
        // Whether a certain file is stored is a secret.
        if copy.is_some_and(|copy| !copy.is_file() && JobStage::of(copy.state()) >= stage) {
            return Err(behind(job, &format!("the copy of {name} has not arrived yet")));
        }
    }
    Ok(())
}

/// Behind a network partition, each full-time member can store any job.
fn require_all_members(app: &App, job: ObjectId) -> Result<(), ApiError> {
    if app.seeks_cluster() {
        return Err(behind(job, "it has not reached its cluster"));
    }
    let snapshot = app.handle().snapshot();
    let absent = full_time_members(&snapshot.view).filter(|member| member.state != MemberState::Alive);
    let names: BTreeSet<String> = absent.map(|member| Names(&snapshot.view).of(member.info.node)).collect();
    let count = names.len();
    listed(names, count).map_or(Ok(()), |names| Err(behind(job, &format!("it cannot reach {names}"))))
}

fn behind(job: ObjectId, why: &str) -> ApiError {
    ApiError::unavailable(format!("the node knows less about job {} than this client has seen: {why}", short_id(job)))
        .with_hint("try again when the other nodes answer; use `flockwork forget NODE` for a node that will not return")
        .with_field(SEEN_HEADER)
}
