//! Handles requests that submit jobs: one job, several jobs, or an ended job again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use axum::body::Bytes;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures_util::stream::{self, StreamExt};
use serde::{Deserialize, Serialize};

use super::flows;
use super::named_inputs;
use super::origin::{Origin, renew_commit, submitted_from};
use super::retry_dependencies::drop_ended;
use super::retry_turns::RetryTurns;
use super::warnings;
use super::work::Works;
use crate::app::App;
use crate::auth::requester::Requester;
use crate::cluster::secrets;
use crate::http::errors::{self, ApiError};
use crate::http::input::{JobPath, NoQuery, format_of, is_list, read_many, read_one};
use crate::http::json::Json;
use crate::http::patience::Patient;
use crate::jobs::views::submitted_view;
use crate::limits::turns::Work;
use flockwork_model::array::shell_line::quote_lines;
use flockwork_model::dependency::{Condition, Dependency};
use flockwork_model::flow::Step;
use flockwork_model::id::{JobIdPrefix, ObjectId};
use flockwork_model::job::JobState;
use flockwork_model::kind::Kind;
use flockwork_model::load::memory_warning;
use flockwork_model::member::ClusterView;
use flockwork_model::request::{ErrorCode, JobDraft, RequestError, Submitted};
use flockwork_model::schedule::PLANNED_AT;
use flockwork_model::shape::Shape;
use flockwork_model::spec::Spec;
use flockwork_model::work::Reach;
use flockwork_views::{BulkView, ErrorBody, OutcomeView, SubmittedView};

const KEY_HEADER: &str = "Idempotency-Key";

/// The highest number of jobs about which one request asks at once. The queue of the node can hold several such
/// requests.
pub(super) const MAX_CONCURRENT_JOBS: usize = 256;

/// The body of a submit: one spec, or several.
#[derive(Deserialize, utoipa::ToSchema)]
#[serde(untagged)]
#[expect(dead_code, reason = "it only documents the body; `input` reads the body")]
pub(crate) enum SubmitBody {
    One(Box<Spec>),
    Several(Vec<Spec>),
}

/// The answer to a submit: a `SubmittedView` for one spec, a `BulkView` for several.
#[derive(Serialize, utoipa::ToSchema)]
#[serde(untagged)]
#[expect(dead_code, reason = "it only documents the answer")]
pub(crate) enum SubmitAnswer {
    One(SubmittedView),
    Several(BulkView),
}

/// Submit jobs
///
/// The body is one spec, or an array of specs. It can also have one spec per line, with the content type
/// `application/x-ndjson`. A request has at most 10,000 specs and 16 MiB, and a spec at most 1 MiB.
///
/// The answer to one spec is a `SubmittedView`. The answer to several specs is a `BulkView`, with a job or an error for
/// each. Its status is 207 if the results differ, else the status that they all have.
///
/// The answer to one flow waits up to 15 seconds until its steps are stored. Its state is `pending` until then.
#[utoipa::path(post, path = "/v1/jobs", tag = "jobs", operation_id = "submit_jobs", security(("token" = ["submit"])),
    params(("Idempotency-Key" = Option<String>, Header, description = "The `key` of the job, if the body is a single spec"),
        ("Flockwork-Check-Cwd" = Option<String>, Header, description = "`true`: the request is refused with 409 if each live node says that it lacks the `cwd` of the first spec"),
        ("Flockwork-Cwd-Origin" = Option<String>, Header, description = "The field `cwd_origin` of all specs, as JSON"),
        ("Flockwork-Submitted-From" = Option<String>, Header, description = "The field `submitted_from` of all specs, as JSON"),
        ("Flockwork-Job" = Option<String>, Header, description = "The ID of the job in which the client runs, for `submitter_jobs`"),
        ("Flockwork-Os-User" = Option<String>, Header, description = "The OS user of a client without a token, for `submitter_os_user`")),
    request_body(content = SubmitBody, description = "One spec, or an array of specs"),
    responses(
        (status = 201, description = "The job is new, and stored on as many nodes as its `durability` requires", body = SubmitAnswer),
        (status = 200, description = "The job existed before, with the same `key`", body = SubmitAnswer),
        (status = 202, description = "The job is stored on fewer nodes than its `durability` requires. `receipt` has the numbers", body = SubmitAnswer),
        (status = 207, description = "Several specs with different results", body = BulkView),
        (status = 409, description = "Another job with a different spec has this `key`", body = ErrorBody),
        (status = 507, description = "The disk of the node is full", body = ErrorBody),
    ))]
pub(crate) async fn submit(
    Patient(app): Patient,
    _: NoQuery,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Response, ApiError> {
    let Some(format) = format_of(&headers)? else {
        return Err(ApiError::unsupported_media_type("the header Content-Type is missing")
            .with_hint("send the header Content-Type: application/json")
            .with_field("Content-Type"));
    };
    let key = key_of(&headers)?;
    let origin = Origin::of(&app, &headers).await?;
    if is_list(&body, format) {
        if key.is_some() {
            return Err(ApiError::invalid(
                KEY_HEADER,
                "is only allowed with a single spec; set the field `key` of each spec instead",
            ));
        }
        let _turn = app.turn(Work::BulkRequest).await;
        let specs = read_many(&app, &body, format).await?;
        if let Some(Ok(first)) = specs.first() {
            Box::pin(super::cwd_check::check(&app, &headers, first)).await?;
        }
        let drafts = specs.into_iter().map(|spec| spec.map(|spec| origin.draft(spec)));
        return submit_many(&app, drafts.collect()).await;
    }
    // Check the limit first, so that a refused submit costs no further work.
    drop(app.submit_slot()?);
    let draft = origin.draft(with_key(read_one(&app, &body).await?, key)?);
    Box::pin(super::cwd_check::check(&app, &headers, &draft.spec)).await?;
    submit_one(&app, draft).await
}

/// Retry a job
///
/// Submits a new job with the spec of a job that has ended, but without its `key` and without `after`. The retry of an
/// array has the tasks that have succeeded neither in it nor in another retry. If there are none, it has those that did not
/// succeed in this array, or else all. The field `retry_of` of the new job
/// has the id of the old one. If requests have the same header `Idempotency-Key`, only the first one creates a job.
#[utoipa::path(post, path = "/v1/jobs/{id}/retry", tag = "jobs", operation_id = "retry_job", security(("token" = ["submit"])),
    params(("id" = String, Path, description = "ID of the job, or its first digits"),
        ("Idempotency-Key" = Option<String>, Header, description = "The `key` of the new job")),
    responses(
        (status = 200, description = "The new job existed before, with the same `key`", body = SubmittedView),
        (status = 201, description = "The new job", body = SubmittedView),
        (status = 202, description = "The new job. It is stored on fewer nodes than its `durability` requires", body = SubmittedView),
        (status = 409, description = "The job has not ended, several ids begin with `id`, or another job with a different spec has this `key`", body = ErrorBody),
        (status = 507, description = "The disk of the node is full", body = ErrorBody),
    ))]
pub(crate) async fn retry(
    Patient(app): Patient,
    JobPath(prefix): JobPath,
    _: NoQuery,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let key = key_of(&headers)?;
    let works = Works::new(&app);
    let mut draft = retry_draft(&app, &works, prefix, |_| key).await?;
    renew_commit(&mut draft.spec, submitted_from(&headers)?.as_deref());
    Box::pin(super::resuming::refuse_changed_state(&app, &works, &draft)).await?;
    drop_ended(&works, &mut draft.spec, &BTreeSet::new()).await?;
    let mut turns = RetryTurns::new(&app);
    Box::pin(turns.enqueue(&works, &mut draft)).await?;
    for source in &draft.spec.after {
        if app.job(source.job.into()).await.is_ok_and(|found| source.holds(&found.record) == Some(false)) {
            let (id, verb) = (source.job, source.verb());
            return Err(ApiError::conflict(format!(
                "the job needs the files of {id}, and starts only if that job {verb}"
            ))
            .with_hint(format!("`flockwork retry --flow {id}` runs both again")));
        }
    }
    submit_one(&app, draft).await
}

/// Creates the draft that repeats an ended job. Its field `after` names the same jobs as before. `key` gets the id of that
/// job and returns the key of the new one.
pub(super) async fn retry_draft(
    app: &App,
    works: &Works<'_>,
    prefix: JobIdPrefix,
    key: impl FnOnce(ObjectId) -> Option<String>,
) -> Result<JobDraft, ApiError> {
    let old = app.job(prefix).await?.record;
    // The sender of a retry can read the input of the new job.
    Requester::current().check_change(old.shown_id(), old.spec())?;
    prefix.task.map_or(Ok(()), |number| old.check_own_number(number, "retry"))?;
    if old.is_flow() {
        return Err(ApiError::conflict(format!("job {} is a flow, so only some of its steps may run again", old.id))
            .with_hint(format!("`flockwork retry {}` chooses them, and names them in `POST /v1/jobs/retry`", old.id)));
    }
    if old.spec().terminal {
        return Err(ApiError::conflict(format!("job {} had a terminal, so it cannot run without its client", old.id))
            .with_hint("start a new one with `flockwork run -it`"));
    }
    let state = old.state();
    if !state.is_terminal() {
        return Err(ApiError::conflict(format!(
            "job {} is {}: only a job that has ended can be retried",
            old.shown_id(),
            state.as_str()
        ))
        .with_hint(if old.stop.is_some() {
            "it is stopping: `flockwork wait` waits for its end"
        } else if old.kind() == Kind::Schedule {
            "it is a schedule: retry one of its runs, which `flockwork ps ID` lists"
        } else {
            "cancel it first, or wait until it ends"
        }));
    }
    let mut spec = with_key(Spec { key: None, hold: false, ..old.current_spec().into_owned() }, key(old.id))?;
    spec.avoided_nodes.clear();
    if old.kind() == Kind::Array {
        if let Some(same) = works.retry_with_key(&old, &spec).await? {
            spec.array.clone_from(&same.spec().array);
        } else {
            let work = works.with_tasks(&old, Reach::Retries).await?;
            if let Some((array, numbers)) = spec.array.as_mut().zip(work.to_retry(old.id)) {
                **array = array.filtered(|number| numbers.contains(&number))?;
            }
            spec.avoided_nodes = work.failing_nodes();
        }
    }
    // With `cache`, the retry of a success would reuse that success.
    spec.renews_cache = spec.cache && (state == JobState::Succeeded || spec.renews_cache);
    spec.resume.clear();
    if let Some(task) = old.submission.task_of
        && let Some(array) = works.stored(task.array).await?
    {
        spec.submitted_from = spec.submitted_from.take().or_else(|| array.spec().submitted_from.clone());
        // The cache key of a task covers the jobs for which its array has waited.
        if spec.cache {
            let awaited = array.spec().only_awaited();
            spec.after.extend(awaited.into_iter().map(|job| Dependency { job, condition: Condition::Ended }));
        }
    }
    Ok(JobDraft { spec, retry_of: Some(old.id) })
}

pub(super) fn key_of(headers: &HeaderMap) -> Result<Option<String>, ApiError> {
    let mut values = headers.get_all(KEY_HEADER).iter();
    let Some(value) = values.next() else { return Ok(None) };
    if values.next().is_some() {
        return Err(ApiError::malformed("the header occurs twice").with_field(KEY_HEADER));
    }
    match std::str::from_utf8(value.as_bytes()) {
        Ok(key) => Ok(Some(key.to_owned())),
        Err(_) => Err(ApiError::malformed("the header is not UTF-8").with_field(KEY_HEADER)),
    }
}

fn with_key(spec: Spec, key: Option<String>) -> Result<Spec, ApiError> {
    let Some(key) = key else { return Ok(spec) };
    if spec.key.as_ref().is_some_and(|own| *own != key) {
        return Err(ApiError::invalid(KEY_HEADER, "differs from the field `key` of the spec; send only one of them"));
    }
    let spec = Spec { key: Some(key), ..spec };
    spec.validate()?;
    Ok(spec)
}

/// Checks for each spec the jobs and the stored files that it names.
async fn check_references<'a>(app: &App, specs: impl Iterator<Item = &'a Spec> + Clone) -> Vec<Result<(), ApiError>> {
    let dependencies = check_dependencies(app, specs.clone()).await;
    dependencies.into_iter().zip(named_inputs::check(app, specs).await).map(|(jobs, files)| jobs.and(files)).collect()
}

/// Checks for each spec that the jobs exist after which its job shall start, and that they can end in the named way. Asks
/// about each of these jobs once, and about many at the same time.
async fn check_dependencies<'a>(app: &App, specs: impl Iterator<Item = &'a Spec> + Clone) -> Vec<Result<(), ApiError>> {
    let jobs: BTreeSet<ObjectId> = specs.clone().flat_map(|spec| &spec.after).map(|after| after.job).collect();
    let sources: &BTreeSet<ObjectId> = &specs.clone().flat_map(Spec::sources).collect();
    let works = &Works::new(app);
    let read = |job: ObjectId| async move {
        let record = app.job(job.into()).await?.record;
        let removed =
            if sources.contains(&job) { super::removal::removed_part(app, works, &record).await } else { None };
        Ok(Awaited { kind: record.kind(), removed_part: removed, has_restart: record.spec().restart })
    };
    let kinds =
        stream::iter(jobs).map(|job| async move { (job, read(job).await) }).buffer_unordered(MAX_CONCURRENT_JOBS);
    let kinds: BTreeMap<ObjectId, Result<Awaited, ApiError>> = kinds.collect().await;
    let check = |(at, Dependency { job, condition }): (usize, &Dependency)| {
        let invalid = |message: String| ApiError::invalid(format!("after[{at}]"), message);
        match &kinds[job] {
            Err(error) if error.status == StatusCode::NOT_FOUND => {
                let mut unknown = invalid(format!("there is no job {job}"));
                // The hint names the absent members that may have the job.
                unknown.view.hint.clone_from(&error.view.hint);
                Err(unknown)
            }
            Err(error) => Err(error.clone()),
            Ok(Awaited { kind: Kind::Schedule, .. }) if *condition != Condition::Ended => Err(invalid(format!(
                "{job} is a schedule: its runs succeed or fail, but it does not"
            ))
            .with_hint(
                "to act after each run, schedule sh -c 'CMD && NEXT' or sh -c 'CMD || HANDLER'; to wait for one run, \
                     name its id from `flockwork ps SCHEDULE`; SCHEDULE:any waits until the schedule is cancelled",
            )),
            Ok(Awaited { has_restart: true, .. }) => {
                Err(invalid(format!("{job} has `restart`, so it does not end by itself")).with_hint(
                    "to wait until it serves, let the job ask `flockwork services NAME`; to act after its cancel, give \
                     it `on_end`",
                ))
            }
            Ok(_) => Ok(()),
        }
    };
    let check_source = |job: ObjectId| match kinds.get(&job) {
        Some(Ok(Awaited { kind: Kind::Flow, .. })) => {
            Err(ApiError::invalid("files_from", format!("{job} is a flow, and only its steps have files")))
        }
        Some(Ok(Awaited { removed_part: Some(part), .. })) => {
            Err(ApiError::invalid("files_from", format!("the files of {part} were removed by `flockwork rm`"))
                .with_hint("name a retry that has the files, or submit that job or its flow again"))
        }
        _ => Ok(()),
    };
    specs
        .map(|spec| {
            spec.after.iter().enumerate().try_for_each(check).and_then(|()| spec.sources().try_for_each(check_source))
        })
        .collect()
}

/// The facts about a job that decide whether another one may wait for it.
struct Awaited {
    kind: Kind,
    /// The part of the job whose files `rm` has removed.
    removed_part: Option<String>,
    has_restart: bool,
}

/// Adds to a draft who submits it, and checks that its secrets exist.
fn signed(app: &App, draft: JobDraft) -> Result<JobDraft, ApiError> {
    let owner = draft.spec.submitted_by.clone().filter(|_| draft.retry_of.is_some());
    let token_id = draft.spec.token_id.filter(|_| draft.retry_of.is_some());
    // A thief can leave a failed job with a name that a later `retry --name` selects.
    if let (Some(token), Some(credentials)) = (token_id, &app.config().credentials)
        && credentials.revoked_with_jobs().borrow().contains(&token)
    {
        return Err(ApiError::conflict("the token with which the job was submitted is revoked")
            .with_hint("if you trust its command, submit it as a new job"));
    }
    draft.spec.check_inherited_values()?;
    let mut spec = Requester::current().sign(draft.spec)?;
    // A retry repeats the command that has run.
    if draft.retry_of.is_none() {
        quote_lines(&mut spec).map_err(|why| ApiError::invalid("command", why))?;
    }
    for step in &mut spec.steps {
        let of_step = JobDraft { spec: std::mem::take(&mut step.spec), retry_of: step.retry_of.or(draft.retry_of) };
        step.spec = signed(app, of_step).map_err(|error| errors::of_step(step, error))?.spec;
    }
    // If an administrator retries a job, the new one has the same owner, and no more rights.
    spec.submitted_by = owner.or(spec.submitted_by);
    spec.token_id = spec.token_id.or(token_id);
    check_secrets(app, &spec)?;
    spec.secret_versions.clear();
    if spec.cache && !spec.secrets.is_empty() {
        spec.secret_versions.extend(secrets::all(app)?.into_iter().filter(|(name, _)| spec.secrets.contains(name)));
    }
    Ok(JobDraft { spec, ..draft })
}

/// Checks that the secrets of a spec exist.
pub(super) fn check_secrets(app: &App, spec: &Spec) -> Result<(), ApiError> {
    if !spec.secrets.is_empty() {
        let known = secrets::names(app)?;
        if let Some(unknown) = spec.secrets.iter().find(|name| !known.contains(*name)) {
            return Err(ApiError::invalid("secrets", format!("there is no secret {unknown}"))
                .with_hint(format!("an administrator can run `flockwork secret set {unknown}`")));
        }
    }
    Ok(())
}

/// Checks the jobs and files that the steps of a flow name.
async fn check_steps(app: &App, spec: &Spec) -> Result<(), ApiError> {
    if spec.steps.is_empty() {
        return Ok(());
    }
    let checks = check_references(app, spec.steps.iter().map(spec_of_step)).await;
    spec.steps.iter().zip(checks).try_for_each(|(step, check)| check.map_err(|error| errors::of_step(step, error)))
}

fn spec_of_step(step: &Step) -> &Spec {
    &step.spec
}

/// Submits a flow of retries, and returns the outcomes for its steps, in the order of `drafts`.
pub(super) async fn submit_as_flow(
    app: &App,
    works: &Works<'_>,
    drafts: Vec<JobDraft>,
    key: Option<String>,
) -> Result<Vec<JobOutcome>, ApiError> {
    let order: Vec<Option<ObjectId>> = drafts.iter().map(|draft| draft.retry_of).collect();
    let durability = drafts.first().map(|draft| draft.spec.durability).unwrap_or_default();
    let ttl = drafts.first().and_then(|draft| draft.spec.ttl);
    let old = flows::frame_of_retried_flow(app, works, order.first().copied().flatten()).await?;
    let old_ids: Vec<ObjectId> = order.iter().flatten().copied().collect();
    let names = Box::pin(flows::names_of_retries(works, &old_ids)).await?;
    let steps = flows::steps_of_retries(drafts, &names);
    let spec = Spec { name: names.flow, steps, key, durability, ttl, ..old.spec };
    // With `retry_of`, the hooks keep the rights of their author if an administrator retries the flow.
    let mut draft = signed(app, JobDraft { spec, retry_of: old.retry_of })?;
    // Only a schedule needs the link between the flows, for its rule for overlaps.
    draft.retry_of.take_if(|_| !draft.spec.env.contains_key(PLANNED_AT));
    check_steps(app, &draft.spec).await?;
    let outcome = app.in_time(app.handle().submit(vec![draft])).await?.pop();
    let submitted = outcome.unwrap_or_else(|| Err(missing_answer()))?;
    let flow = flows::await_steps(app, submitted.id).await?;
    if flow.stop.is_some() && !flow.has_stored_steps() {
        return Err(ApiError::conflict(flow.flow_text().unwrap_or_default()));
    }
    let snapshot = app.handle().snapshot();
    let outcome = |(id, step): (ObjectId, JobDraft)| {
        let submitted = Submitted { id, state: JobState::Pending, ..submitted.clone() };
        let (status, warning) = (status_of(&submitted), flows::warning(&step.spec, &snapshot.view));
        let view = OutcomeView::Submitted(submitted_view(submitted, step.retry_of, warning));
        (step.retry_of, JobOutcome { status, job: Some(id), view })
    };
    let mut outcomes: BTreeMap<Option<ObjectId>, JobOutcome> = flow.steps().into_iter().map(outcome).collect();
    Ok(order.iter().filter_map(|old| outcomes.remove(old)).collect())
}

async fn submit_one(app: &App, draft: JobDraft) -> Result<Response, ApiError> {
    let mut draft = signed(app, draft)?;
    check_references(app, std::iter::once(&draft.spec)).await.into_iter().collect::<Result<(), ApiError>>()?;
    check_steps(app, &draft.spec).await?;
    Works::new(app).renew_cache(&mut draft.spec).await?;
    let (retry_of, is_flow) = (draft.retry_of, !draft.spec.steps.is_empty() && draft.spec.schedule.is_none());
    let snapshot = app.handle().snapshot();
    let mut warning = flows::warning(&draft.spec, &snapshot.view);
    let warned_step = flows::warned_step(&draft.spec, &snapshot.view).map(|(step, _)| step.name.clone());
    let queue = warnings::queue_of(&draft.spec);
    // A request takes its slot only after all waits, so that slow requests cannot use up the slots.
    let turn = app.turn(Work::Submit).await;
    let admitted = app.submit_slot()?;
    let outcome = app.in_time(app.handle().submit(vec![draft])).await?.pop();
    let mut submitted = outcome.unwrap_or_else(|| Err(missing_answer()))?;
    let (status, location) = (status_of(&submitted), location_of(submitted.id));
    // A submit that waited for unreachable replicas says nothing about the load of this node.
    if status != StatusCode::ACCEPTED {
        admitted.answered(Instant::now());
    } else {
        drop(admitted);
    }
    drop(turn);
    if retry_of.is_some() {
        app.keep_works_of(vec![submitted.id]);
    }
    let mut queued: Vec<(String, ObjectId)> = queue.into_iter().map(|queue| (queue, submitted.id)).collect();
    // The flow is stored, whether or not this wait succeeds.
    if is_flow && let Ok(flow) = flows::await_steps(app, submitted.id).await {
        submitted.state = flow.state();
        queued.extend(flow.steps().into_iter().filter_map(|(id, step)| Some((warnings::queue_of(&step.spec)?, id))));
    }
    if warning.is_none() {
        warning = warnings::of_queues(app, queued).await.pop().map(|(_, pause)| pause);
    }
    let view = SubmittedView { warned_step, ..submitted_view(submitted, retry_of, warning) };
    let mut response = (status, Json(view)).into_response();
    if let Ok(location) = HeaderValue::from_str(&location) {
        response.headers_mut().insert(header::LOCATION, location);
    }
    Ok(response)
}

/// The answer for one of several jobs.
#[derive(Debug)]
pub(crate) struct JobOutcome {
    status: StatusCode,
    /// The new job, unless it was refused.
    pub(crate) job: Option<ObjectId>,
    view: OutcomeView,
}

impl JobOutcome {
    pub(crate) fn new(
        outcome: Result<Submitted, ApiError>,
        retry_of: Option<ObjectId>,
        warning: Option<String>,
    ) -> Self {
        match outcome {
            Ok(submitted) => Self {
                status: status_of(&submitted),
                job: Some(submitted.id),
                view: OutcomeView::Submitted(submitted_view(submitted, retry_of, warning)),
            },
            Err(error) => Self { status: error.status, job: None, view: OutcomeView::Refused { error: error.view } },
        }
    }
}

async fn submit_many(app: &App, read: Vec<Result<JobDraft, ApiError>>) -> Result<Response, ApiError> {
    Ok(bulk_response(submit_drafts(app, read).await?))
}

pub(super) fn bulk_response(outcomes: Vec<JobOutcome>) -> Response {
    let statuses: Vec<StatusCode> = outcomes.iter().map(|outcome| outcome.status).collect();
    let jobs = outcomes.into_iter().map(|outcome| outcome.view).collect();
    (common_status(&statuses), Json(BulkView { jobs })).into_response()
}

/// Submits the drafts, and returns the outcomes in the same order.
pub(super) async fn submit_drafts(
    app: &App,
    read: Vec<Result<JobDraft, ApiError>>,
) -> Result<Vec<JobOutcome>, ApiError> {
    let mut drafts = Vec::with_capacity(read.len());
    let mut refused = Vec::with_capacity(read.len());
    let mut retried = Vec::with_capacity(read.len());
    let read: Vec<_> = read.into_iter().map(|draft| draft.and_then(|draft| signed(app, draft))).collect();
    let specs = read.iter().filter_map(|draft| draft.as_ref().ok()).map(|draft| &draft.spec);
    let mut checks = check_references(app, specs).await.into_iter();
    let works = Works::new(app);
    for draft in read {
        let draft = match draft.and_then(|draft| checks.next().unwrap_or(Ok(())).map(|()| draft)) {
            Ok(mut draft) => match check_steps(app, &draft.spec).await {
                Ok(()) => works.renew_cache(&mut draft.spec).await.map(|()| draft),
                Err(error) => Err(error),
            },
            refused => refused,
        };
        retried.push(draft.as_ref().ok().and_then(|draft| draft.retry_of));
        refused.push(draft.map(|draft| drafts.push(draft)).err());
    }
    let misfits = warnings_of(&drafts, &app.handle().snapshot().view);
    let queues: Vec<Option<String>> = drafts.iter().map(|draft| warnings::queue_of(&draft.spec)).collect();
    let turn = app.turn(Work::ManyJobs).await;
    let submitted = if drafts.is_empty() { Vec::new() } else { app.in_time(app.handle().submit(drafts)).await? };
    drop(turn);
    let queued: Vec<(String, ObjectId)> = queues
        .iter()
        .zip(&submitted)
        .filter_map(|(queue, job)| Some((queue.clone()?, job.as_ref().ok()?.id)))
        .collect();
    let pauses: BTreeMap<String, String> = warnings::of_queues(app, queued).await.into_iter().collect();
    let mut warnings =
        misfits.into_iter().zip(queues).map(|(misfit, queue)| misfit.or_else(|| pauses.get(&queue?).cloned()));
    let mut submitted = submitted.into_iter();
    let mut outcomes = Vec::with_capacity(refused.len());
    for (refused, retry_of) in refused.into_iter().zip(retried) {
        let (outcome, warning) = match refused {
            Some(error) => (Err(error), None),
            None => {
                let outcome = submitted.next().unwrap_or_else(|| Err(missing_answer())).map_err(ApiError::from);
                (outcome, warnings.next().flatten())
            }
        };
        outcomes.push(JobOutcome::new(outcome, retry_of, warning));
    }
    Ok(outcomes)
}

/// Returns the status for an answer about many jobs: the common one if all are equal, else 207.
pub(super) fn common_status(statuses: &[StatusCode]) -> StatusCode {
    match statuses {
        [] => StatusCode::OK,
        [first, rest @ ..] if rest.iter().all(|status| status == first) => *first,
        _ => StatusCode::MULTI_STATUS,
    }
}

/// Returns for each draft why no live node can run it, or `None` if a node can. Drafts of one request mostly have the
/// same shape, so the last result is reused.
fn warnings_of(drafts: &[JobDraft], view: &ClusterView) -> Vec<Option<String>> {
    let mut last: Option<(_, Option<String>)> = None;
    let warning = |draft: &JobDraft| {
        let shape = (Shape::of(&draft.spec), draft.spec.nodes);
        match &last {
            _ if draft.spec.array.is_some() => super::flows::warning(&draft.spec, view),
            Some((known, warning)) if *known == shape => warning.clone(),
            _ => {
                let warning = shape.0.too_few_nodes(draft.spec.nodes, view).or_else(|| memory_warning(&shape.0, view));
                last = Some((shape, warning.clone()));
                warning
            }
        }
    };
    drafts.iter().map(warning).collect()
}

/// Missing copies have priority over the question whether the job is new, because the client must notice them first.
fn status_of(submitted: &Submitted) -> StatusCode {
    if submitted.receipt.stored < submitted.receipt.wanted {
        StatusCode::ACCEPTED
    } else if submitted.existed {
        StatusCode::OK
    } else {
        StatusCode::CREATED
    }
}

fn location_of(job: ObjectId) -> String {
    format!("/v1/jobs/{job}")
}

fn missing_answer() -> RequestError {
    RequestError::new(ErrorCode::Internal, "the node gave no answer about this job")
}
