//! Handles requests that list, read, cancel, locate and explain jobs, or wait for them.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use futures_util::future::OptionFuture;
use serde::Serialize;
use tokio::time::Instant;

use super::flows;
use super::monotonic_reads;
use super::reason::Names;
use super::warnings::{self, QUEUE_OWNER_TIMEOUT};
use crate::app::App;
use crate::auth::requester::Requester;
use crate::cluster::nodes::find_node;
use crate::http::errors::ApiError;
use crate::http::input::{JobPath, NoQuery, Query, since_as_period};
use crate::http::json::Json;
use crate::http::patience::Patient;
use crate::jobs::views::{
    job_row, listed_job_view, node_ref, node_refs, row_with_usage, short_job_view, whole_job_view,
};
use crate::limits::turns::Work;
use flockwork_model::array::group::is_group_id;
use flockwork_model::array::range_text;
use flockwork_model::id::{JobIdPrefix, NodeId, ObjectId, Partition};
use flockwork_model::job::{Job, JobState, MAX_REASON_BYTES};
use flockwork_model::load::NodeLoad;
use flockwork_model::member::majority_in_reach;
use flockwork_model::request::{
    EncodedJob, Explanation, JobFilter, JobPage, JobSnapshot, ListCursor, Listed, MAX_PATTERN_BYTES,
};
use flockwork_model::shape::Shape;
use flockwork_model::spec::Stdin;
use flockwork_model::time::{Timestamp, duration};
use flockwork_model::wire::TYPICAL_RECORD_BYTES;
use flockwork_protocol::pending_reason::WaitingFor;
use flockwork_protocol::snapshot::Snapshot;
use flockwork_views::{ExplanationView, FitView, JobSelection, JobStage, JobView, ListView, ListedJobView, NodeRef};

/// A job that is younger than this is probably about to start, so it is not worth a question to its owner.
const USUAL_START_TIME: Duration = Duration::from_secs(1);

/// The reason of a cancel or a retirement, if the client gives none.
pub(super) const DEFAULT_REASON: &str = "a client requested it";

/// The text of a search must also fit a pattern in lower case, which can be longer.
const MAX_SEARCH_BYTES: usize = MAX_PATTERN_BYTES / 2;

const DEFAULT_LIMIT: u32 = 100;
const MAX_LIMIT: u32 = 1_000;

/// The highest `limit` with `fields=row`. The node reads such a page in parts of [`MAX_LIMIT`] jobs.
const MAX_LIMIT_OF_ROWS: u32 = 10_000;

/// After this time, a page gets no further part.
const MAX_PAGE_TIME: Duration = Duration::from_secs(1);

/// A page ends when its jobs exceed this size, even if it has fewer jobs than `limit`.
const MAX_LIST_BYTES: usize = 8 << 20;

/// From this number of jobs on, a second thread is worth its start.
const MIN_JOBS_FOR_TWO_THREADS: usize = 200;

const DEFAULT_WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_WAIT_TIMEOUT: Duration = Duration::from_secs(3_600);

/// The values of the parameter `fields`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fields {
    All,
    Short,
    Row,
    Usage,
}

/// The conditions that this node checks itself, because the other nodes do not know them.
#[derive(Debug, Clone)]
struct Sieve {
    exact_name: Option<String>,
    /// In lower case.
    search: Option<String>,
    group: Option<String>,
    is_dependent: bool,
    is_retry: bool,
    selection: JobSelection,
}

/// Jobs as JSON, each followed by a comma.
#[derive(Default)]
struct WrittenJobs {
    json: Vec<u8>,
    /// The number of jobs that were written, or left out because of their name or kind.
    count: usize,
    /// The number of jobs in `json`.
    shown: usize,
    /// One of these jobs that has not ended.
    unfinished: Option<ObjectId>,
}

/// List jobs
///
/// The newest jobs come first. The list leaves out standard input above 1 KiB, and all but the last 20 attempts of a
/// job. A page of large jobs can have fewer jobs than `limit`. Continue with `next_cursor` until it is null.
#[utoipa::path(get, path = "/v1/jobs", tag = "jobs", operation_id = "list_jobs", security(("token" = ["read"])),
    params(
        ("state" = Option<JobState>, Query, description = "Only jobs in this state"),
        ("name" = Option<String>, Query, description = "Only jobs whose name matches this pattern: `*` stands for any text, `?` for one character"),
        ("exact" = Option<bool>, Query, description = "`true`: `name` is the exact name, so `*` and `?` are no wildcards"),
        ("search" = Option<String>, Query, description = "Only jobs whose ID begins with this text, or whose title has it in upper or lower case. `*` and `?` are wildcards"),
        ("node" = Option<String>, Query, description = "Only jobs whose latest attempt is on this node (id or name)"),
        ("overlapped" = Option<bool>, Query, description = "Only jobs with attempts that ran, or may have run, at the same time, also tasks of arrays"),
        ("fields" = Option<String>, Query, description = "`short` returns only the most important fields of each job. `row` also leaves out the reason, and is the fastest. `usage` adds to `row` what each attempt has used"),
        ("mine" = Option<bool>, Query, description = "`true`: only jobs that were submitted with a token of the same name as that of this request, or likewise without a token"),
        ("user" = Option<String>, Query, description = "Only jobs that were submitted with a token of this name. `(no token)` selects those without a token"),
        ("since" = Option<String>, Query, description = "Only jobs that have ended within this much of the past, such as `12h` or a number of seconds, or since this Unix time, and jobs that have not ended"),
        ("array" = Option<String>, Query, description = "Only the tasks of this array (its ID, or the first digits), in the order of their numbers, or the runs of this schedule, the last one first, or the steps of this flow. Other lists have no tasks, except for `overlapped`, and for `node` with `state=running`"),
        ("group" = Option<String>, Query, description = "Only the arrays of this group, which hold one long list"),
        ("queue" = Option<String>, Query, description = "Only jobs in the queue with this name"),
        ("dependent" = Option<bool>, Query, description = "`true`: only jobs with the field `after`, which start after other jobs, and the steps of retried flows"),
        ("retry" = Option<bool>, Query, description = "`true`: only jobs with the field `retry_of`"),
        ("limit" = Option<u32>, Query, description = "Number of jobs on a page: 1 to 1000, or to 10000 with `fields=row`. The default is 100. A page can have fewer, or none, if the jobs are large or the search takes long. Only a page without `next_cursor` is the last one"),
        ("cursor" = Option<String>, Query, description = "`next_cursor` of the previous page"),
    ),
    responses((status = 200, body = ListView)))]
pub(crate) async fn list(State(app): State<App>, mut query: Query) -> Result<Response, ApiError> {
    let snapshot = app.handle().snapshot();
    let array = query.take("array", |text| text.parse::<JobIdPrefix>().map_err(|error| error.to_string()))?;
    let (is_dependent, is_retry) = (query.take_flag("dependent")?, query.take_flag("retry")?);
    let has_index_of_retries = array.is_none();
    let is_mine = query.take_flag("mine")?;
    let period = query.take("since", since_as_period)?;
    let selection = JobSelection {
        since: period.map(|period| flockwork_io::clock::wall() - period),
        user: query.take("user", |text| match text.len() {
            1..=MAX_PATTERN_BYTES => Ok(text.to_owned()),
            _ => Err(format!("must have 1 to {MAX_PATTERN_BYTES} bytes")),
        })?,
    };
    let mut flow = None;
    let mut parent_of_tasks = None;
    let mut filter = JobFilter {
        state: query.take("state", state_of)?,
        name: query.take("name", |text| match text.len() {
            0..=MAX_PATTERN_BYTES => Ok(text.to_owned()),
            _ => Err(format!("must have at most {MAX_PATTERN_BYTES} bytes")),
        })?,
        node: query.take("node", |text| match (find_node(&snapshot, text), text.parse()) {
            (Ok(member), _) => Ok(member.info.node),
            (Err(_), Ok(forgotten)) => Ok(forgotten),
            (Err(error), Err(_)) => {
                let hint = error.view.hint.map(|hint| format!("; {hint}")).unwrap_or_default();
                Err(format!("{}{hint}", error.view.message))
            }
        })?,
        overlapped: query.take_flag("overlapped")?,
        array: match array {
            Some(array) => {
                let record = app.job(array).await?.record;
                if record.is_flow() {
                    flow = Some(Arc::clone(&record));
                } else if record.has_tasks() {
                    parent_of_tasks = Some(Arc::clone(&record));
                } else {
                    return Err(ApiError::invalid("array", format!("job {} has no tasks", record.shown_id())));
                }
                Some(record.id)
            }
            None => None,
        },
        queue: query.take("queue", |text| Ok(text.to_owned()))?,
        dependent: is_dependent || is_retry && has_index_of_retries,
        unfinished: false,
        person: if is_mine {
            Some(Requester::current().name().to_owned())
        } else {
            selection.token_name().map(str::to_owned)
        },
    };
    let is_unfiltered = filter == JobFilter { array: filter.array, ..JobFilter::default() };
    let mut planned =
        parent_of_tasks.as_deref().filter(|_| is_unfiltered && period.is_some()).and_then(possibly_uncreated);
    // The nodes can skip ended jobs without unpacking them, unless this node must learn which tasks exist.
    filter.unfinished = period == Some(Duration::ZERO) && planned.as_ref().is_none_or(BTreeSet::is_empty);
    // Each name matches itself as a pattern. So the nodes search for the pattern, and this one leaves out other names.
    let exact_name = match (query.take_flag("exact")?, &filter.name) {
        (true, None) => return Err(ApiError::invalid("exact", "needs the parameter `name`")),
        (is_exact, name) => name.clone().filter(|_| is_exact),
    };
    let group = query.take("group", |text| {
        is_group_id(text)
            .then(|| text.to_ascii_lowercase())
            .ok_or_else(|| "must be `g` and 12 hexadecimal digits".to_owned())
    })?;
    let search = query.take("search", |text| match text.len() {
        0..=MAX_SEARCH_BYTES => Ok(text.to_lowercase()),
        _ => Err(format!("must have at most {MAX_SEARCH_BYTES} bytes")),
    })?;
    // A job of any age may match, so the search for a few of them reads whole parts.
    let is_sparse = selection.since.is_some() || search.is_some();
    let sieve = Sieve { exact_name, search, group, is_dependent, is_retry, selection };
    let fields = query.take("fields", |text| match text {
        "short" => Ok(Fields::Short),
        "row" => Ok(Fields::Row),
        "usage" => Ok(Fields::Usage),
        _ => Err(format!("`{text}` is invalid: use `short`, `row` or `usage`, or leave it out")),
    })?;
    let max_limit = if matches!(fields, Some(Fields::Row | Fields::Usage)) { MAX_LIMIT_OF_ROWS } else { MAX_LIMIT };
    let limit = query.take("limit", |text| match text.parse::<u32>() {
        Ok(limit) if (1..=max_limit).contains(&limit) => Ok(limit),
        _ => Err(format!("must be a number from 1 to {max_limit}")),
    })?;
    let after = query.take("cursor", |text| {
        cursor_of(text).ok_or_else(|| "is invalid: use the `next_cursor` of the previous page".to_owned())
    })?;
    query.finish()?;
    if array.is_none() {
        monotonic_reads::check_all(&app).await?;
    }
    let turn = app.turn(Work::ManyJobs).await;
    let (mut jobs, mut missing) = (WrittenJobs::default(), BTreeSet::new());
    let read = async |after, left: usize| {
        let limit = if is_sparse { MAX_LIMIT } else { MAX_LIMIT.min(left as u32) };
        match &flow {
            Some(flow) => flows::page_of_steps(&app, flow, &filter, after, limit).await.map(Arc::new),
            None => app.in_time(app.handle().list_encoded(filter.clone(), after, limit)).await.map(Arc::new),
        }
    };
    let limit = limit.unwrap_or(DEFAULT_LIMIT) as usize;
    let until = Instant::now() + MAX_PAGE_TIME;
    let mut part = read(after, limit).await?;
    let mut part_after = after;
    let mut outdated_task = None;
    let next = loop {
        // The nodes search the next part while this one is written.
        let room = limit - jobs.shown;
        let left = if is_sparse { room } else { limit.saturating_sub(jobs.count + part.records.len()) };
        let goes_on = left > 0
            && part.records.len() == MAX_LIMIT as usize
            && jobs.json.len() < MAX_LIST_BYTES / 2
            && Instant::now() < until;
        let following = OptionFuture::from(part.next().filter(|_| goes_on).map(|after| read(Some(after), left)));
        let (following, written) =
            tokio::join!(following, write_page(&part, &snapshot, fields.unwrap_or(Fields::All), &sieve, room));
        let WrittenJobs { json, count, shown, unfinished } = written?;
        if let Some(array) = &parent_of_tasks
            && outdated_task.is_none()
        {
            outdated_task = monotonic_reads::outdated_task(array, &filter, part_after, &part, unfinished);
        }
        if let Some(planned) = &mut planned {
            for task in &part.records {
                planned.remove(&task.position().job.task_number());
            }
        }
        part_after = part.next();
        jobs.json.extend(json);
        jobs.count += count;
        jobs.shown += shown;
        missing.extend(part.missing.iter().copied());
        match following {
            _ if count < part.records.len() => break Some(part.records[count - 1].position()),
            Some(following) if shown < room => part = following?,
            Some(_) | None => break part.next(),
        }
    };
    drop(turn);
    if let Some(task) = outdated_task {
        monotonic_reads::confirm_loss(&app, task, JobStage::Ended).await?;
    }
    let missing = Vec::from_iter(missing);
    let mut absent = Vec::new();
    // Tasks are stored with their array, which was found.
    if filter.array.is_none() || flow.is_some() {
        let assessment = &app.handle().snapshot().assessment;
        absent.extend(assessment.unreached.holders.iter().map(|node| node_ref(*node, Names(&snapshot.view))));
    }
    let partial = !missing.is_empty() || !absent.is_empty() || filter.array.is_none() && app.seeks_cluster();
    let uncreated_tasks = planned.map(|mut planned| {
        let [after, last] = [after, next].map(|cursor| cursor.map(|cursor| cursor.job.task_number()));
        planned.retain(|number| Some(*number) > after && last.is_none_or(|last| *number <= last));
        range_text(&Vec::from_iter(planned))
    });
    let empty: ListView =
        ListView { next_cursor: next.map(cursor_text), partial, missing, absent, uncreated_tasks, jobs: Vec::new() };
    let empty = serde_json::to_vec(&empty).map_err(cannot_write)?;
    let (head, tail) = empty.split_at(empty.len() - "]}".len());
    let body = [head, jobs.json.strip_suffix(b",").unwrap_or_default(), tail].concat();
    Ok(([(CONTENT_TYPE, "application/json")], body).into_response())
}

/// Returns the numbers of an array's tasks, or none of them if its counts show that all exist. `None` for a schedule.
fn possibly_uncreated(array: &Job) -> Option<BTreeSet<u32>> {
    let tasks = array.spec().array.as_ref().filter(|_| array.spec().schedule.is_none())?;
    let counts = array.tasks.as_ref().map(|progress| progress.tasks);
    if !array.is_final() && counts.is_some_and(|counts| counts.pending == 0 && counts.cancelled == 0) {
        return Some(BTreeSet::new());
    }
    tasks.numbers().ok().map(BTreeSet::from_iter)
}

/// Writes up to `room` jobs of a page, or fewer if they are large. Two threads share the work for long lists.
async fn write_page(
    page: &Arc<JobPage<EncodedJob>>,
    snapshot: &Arc<Snapshot>,
    fields: Fields,
    sieve: &Sieve,
    room: usize,
) -> Result<WrittenJobs, ApiError> {
    let write = async |range: Range<usize>| {
        let (page, snapshot, requester) = (Arc::clone(page), Arc::clone(snapshot), Requester::current());
        let sieve = sieve.clone();
        let writing = move || requester.calls(|| write_jobs(&page.records[range], &snapshot, fields, &sieve, room));
        tokio::task::spawn_blocking(writing).await.map_err(cannot_write)?
    };
    let count = page.records.len();
    if count < MIN_JOBS_FOR_TWO_THREADS || count > room {
        return write(0..count).await;
    }
    let (mut first, second) = tokio::try_join!(write(0..count / 2), write(count / 2..count))?;
    if first.json.len() + second.json.len() <= MAX_LIST_BYTES {
        first.json.extend(second.json);
        first.count += second.count;
        first.shown += second.shown;
        first.unfinished = first.unfinished.or(second.unfinished);
    }
    Ok(first)
}

/// Writes up to `room` jobs, until they exceed [`MAX_LIST_BYTES`].
fn write_jobs(
    records: &[EncodedJob],
    snapshot: &Snapshot,
    fields: Fields,
    Sieve { exact_name, search, group, is_dependent, is_retry, selection }: &Sieve,
    room: usize,
) -> Result<WrittenJobs, ApiError> {
    let mut written =
        WrittenJobs { json: Vec::with_capacity(records.len() * TYPICAL_RECORD_BYTES), ..WrittenJobs::default() };
    let pattern =
        JobFilter { name: search.as_ref().map(|text| format!("*{text}*")), ..JobFilter::default() }.name_pattern();
    let is_found = |job: &Job| {
        search.as_ref().zip(pattern.as_ref()).is_none_or(|(text, pattern)| {
            let is_id = text.len() >= JobIdPrefix::MIN_DIGITS && job.id.to_string().starts_with(text.as_str());
            is_id || pattern.matches(&job.spec().title().to_lowercase())
        })
    };
    for record in records {
        if written.shown == room || written.json.len() > MAX_LIST_BYTES {
            break;
        }
        let record = record.decode()?;
        written.count += 1;
        let changed_at = record.ended_at().unwrap_or(record.submission.submitted_at);
        if !record.is_listed()
            || !is_found(&record)
            || !selection.accepts(record.state(), changed_at, record.spec().submitted_by.as_deref())
            || exact_name.is_some() && record.spec().name != *exact_name
            || *is_dependent && !record.is_dependent()
            || *is_retry && record.submission.retry_of.is_none()
            || group.is_some() && record.spec().group() != *group
        {
            continue;
        }
        let view = match fields {
            Fields::Row => ListedJobView::Short(Box::new(job_row(&record, snapshot))),
            Fields::Usage => ListedJobView::Short(Box::new(row_with_usage(&record, snapshot))),
            Fields::Short => ListedJobView::Short(Box::new(short_job_view(&record, snapshot))),
            Fields::All => ListedJobView::Full(Box::new(listed_job_view(&record, snapshot))),
        };
        serde_json::to_writer(&mut written.json, &view).map_err(cannot_write)?;
        written.json.push(b',');
        written.shown += 1;
        if !record.state().is_terminal() {
            written.unfinished = Some(record.id);
        }
    }
    Ok(written)
}

fn cannot_write(error: impl Display) -> ApiError {
    ApiError::internal(format!("cannot write a list as JSON: {error}"))
}

/// Get a job
///
/// The answer has the state of the job and its reason, all attempts, and the result.
#[utoipa::path(get, path = "/v1/jobs/{id}", tag = "jobs", operation_id = "get_job", security(("token" = ["read"])),
    params(("id" = String, Path, description = "ID of the job, or its first digits"),
        ("Flockwork-Check-Cwd" = Option<String>, Header, description = "`true`: the answer is 409 if each live node says that it lacks the job's `cwd`")),
    responses((status = 200, body = JobView)))]
pub(crate) async fn read(
    Patient(app): Patient,
    JobPath(prefix): JobPath,
    _: NoQuery,
    headers: HeaderMap,
) -> Result<Json<JobView>, ApiError> {
    let answer = app.job(prefix).await?;
    Box::pin(super::cwd_check::check(&app, &headers, answer.record.spec())).await?;
    // The client may know a flow only through one of its steps.
    if answer.record.is_flow() && !answer.record.state().is_terminal() {
        monotonic_reads::check_all(&app).await?;
    }
    Ok(Json(view_with_result(&app, &answer).await))
}

/// Cancel a job
///
/// The answer has the state of the job right after the request. A running attempt takes a moment to stop. If the job
/// has ended before, the request changes nothing and succeeds.
#[utoipa::path(delete, path = "/v1/jobs/{id}", tag = "jobs", operation_id = "cancel_job", security(("token" = ["submit"])),
    params(("id" = String, Path, description = "ID of the job, or its first digits"),
        ("reason" = Option<String>, Query, description = "The reason. The job shows it to people")),
    responses((status = 200, body = JobView)))]
pub(crate) async fn cancel(
    State(app): State<App>,
    JobPath(prefix): JobPath,
    query: Query,
) -> Result<Json<JobView>, ApiError> {
    let reason = reason_in(query)?;
    let found = app.answer(app.handle().cancel(app.job_to_change(prefix).await?, reason)).await;
    Ok(Json(view(&app, &monotonic_reads::checked(&app, prefix, found).await?)))
}

/// Returns the parameter `reason` of a query that has no other parameters.
pub(super) fn reason_in(mut query: Query) -> Result<String, ApiError> {
    let reason = query.take("reason", |text| check_reason(text).map(|()| text.to_owned()))?;
    query.finish()?;
    Ok(reason.unwrap_or_else(|| DEFAULT_REASON.to_owned()))
}

/// Checks the length of the reason for cancelling a job.
pub(super) fn check_reason(text: &str) -> Result<(), String> {
    match text.len() {
        0..=MAX_REASON_BYTES => Ok(()),
        _ => Err(format!("must have at most {MAX_REASON_BYTES} bytes")),
    }
}

/// Wait for the end of a job
///
/// The node answers when the job has ended, or after `timeout`. In the second case the answer has `timed_out: true`.
/// If no node can answer at the moment, the request goes on until `timeout`.
/// Repeat the request until `state` is `succeeded`, `failed` or `cancelled`.
#[utoipa::path(get, path = "/v1/jobs/{id}/wait", tag = "jobs", operation_id = "wait_for_job", security(("token" = ["read"])),
    params(("id" = String, Path, description = "ID of the job, or its first digits"),
        ("timeout" = Option<String>, Query, description = "How long to wait, for example `1m30s`. The default is `1m`, the longest time `1h`")),
    responses((status = 200, body = JobView)))]
pub(crate) async fn wait(
    State(app): State<App>,
    JobPath(prefix): JobPath,
    mut query: Query,
) -> Result<Response, ApiError> {
    let wait_timeout = query.take("timeout", |text| match duration::parse(text)? {
        wait_timeout if wait_timeout <= MAX_WAIT_TIMEOUT => Ok(wait_timeout),
        _ => Err(format!("must be at most {} seconds", MAX_WAIT_TIMEOUT.as_secs())),
    })?;
    query.finish()?;
    let _slot = app.long_slot()?;
    let deadline = Instant::now() + wait_timeout.unwrap_or(DEFAULT_WAIT_TIMEOUT);
    let mut found = loop {
        match app.job_as_found(prefix).await {
            Err(error) if error.status == StatusCode::SERVICE_UNAVAILABLE && Instant::now() < deadline => {
                app.delay_retry().await?;
            }
            found => break found,
        }
    };
    // If the end that the client has seen is lost, the majority runs the job again, and the client can wait for that.
    if !majority_in_reach(&app.handle().snapshot().view) {
        found = monotonic_reads::checked(&app, prefix, found).await;
    }
    while let Ok(answer) = &found
        && !answer.record.state().is_terminal()
    {
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            let view = with_reason_of_owner(&app, answer).await;
            let warning = warnings::of_job(&app, &answer.record).await;
            return Ok(Json(JobView { timed_out: true, warning, ..view }).into_response());
        }
        if let Some(changed) = app.wait_for_change(answer.record.id, Some(answer.version), left).await.transpose() {
            found = changed;
        }
    }
    let answer = monotonic_reads::checked(&app, prefix, found).await?;
    Ok(Json(view_with_result(&app, &answer).await).into_response())
}

/// The nodes that store a job and the node that runs it.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(crate) struct WhereView {
    /// ID of the job.
    #[schema(value_type = String)]
    id: ObjectId,
    /// The partition of the job: a fixed part of all ids. All jobs of a partition have the same replicas.
    #[schema(value_type = u16)]
    partition: Partition,
    /// The node that decides when and where the job runs. Null if no node serves its partition.
    owner: Option<NodeRef>,
    /// The nodes that should store the job when all nodes are up.
    preference_list: Vec<NodeRef>,
    /// The nodes that store the job now. The first one is its owner.
    active_replicas: Vec<NodeRef>,
    /// The nodes that should have the job on disk, and whether they have the latest copy.
    replicas: Vec<ReplicaView>,
    /// The node that received the submit.
    coordinator: NodeRef,
    /// The node that runs the job. Null if the job does not run.
    executor: Option<NodeRef>,
}

/// A node that should have a job on disk.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(crate) struct ReplicaView {
    /// ID of the node that holds this replica.
    #[schema(value_type = String)]
    node: NodeId,
    /// Name of the node.
    name: String,
    /// True if the node has the latest copy on disk.
    agrees: bool,
}

/// Show where a job is stored
///
/// The answer names the job's owner, its replicas, and the node that runs it.
#[utoipa::path(get, path = "/v1/jobs/{id}/where", tag = "jobs", operation_id = "locate_job", security(("token" = ["read"])),
    params(("id" = String, Path, description = "ID of the job, or its first digits")),
    responses((status = 200, body = WhereView)))]
pub(crate) async fn locate(
    State(app): State<App>,
    JobPath(prefix): JobPath,
    _: NoQuery,
) -> Result<Json<WhereView>, ApiError> {
    let JobSnapshot { record, replicas, .. } = app.job(prefix).await?;
    let snapshot = app.answer(app.handle().fresh_snapshot()).await?;
    let names = Names(&snapshot.view);
    let placement = &snapshot.placement;
    let partition = placement.partition_of(record.id);
    let replica = |(node, agrees): (NodeId, bool)| ReplicaView { node, name: names.of(node), agrees };
    Ok(Json(WhereView {
        id: record.id,
        partition,
        owner: placement.owner(partition).map(|owner| node_ref(owner, names)),
        preference_list: node_refs(placement.preference_list(partition), names),
        active_replicas: node_refs(placement.active_replicas(partition), names),
        replicas: replicas.into_iter().map(replica).collect(),
        coordinator: node_ref(record.submission.coordinator, names),
        executor: record.current_attempt().map(|(_, attempt)| node_ref(attempt.claim.executor.node, names)),
    }))
}

/// Explain why a job runs or waits
///
/// The answer says what the job waits for, and for each node why it cannot run the job.
#[utoipa::path(get, path = "/v1/jobs/{id}/explain", tag = "jobs", operation_id = "explain_job", security(("token" = ["read"])),
    params(("id" = String, Path, description = "ID of the job, or its first digits")),
    responses((status = 200, body = ExplanationView)))]
pub(crate) async fn explain(
    State(app): State<App>,
    JobPath(prefix): JobPath,
    _: NoQuery,
) -> Result<Json<ExplanationView>, ApiError> {
    let record = app.job(prefix).await?.record;
    let (prefix, need) = (record.id.into(), record.need());
    let Explanation { id, state, reason, avoidance, waiting_for, owner, due_at, ahead, nodes } =
        app.answer(app.handle().explain(prefix)).await?;
    let reason = Box::pin(super::holding_step::add_to(reason, &app, &record)).await;
    // The published snapshot may be older than the start of the job.
    let snapshot = match state {
        JobState::Running => app.handle().fresh_snapshot().await.unwrap_or_else(|_| app.handle().snapshot()),
        JobState::Pending | JobState::Succeeded | JobState::Failed | JobState::Cancelled => app.handle().snapshot(),
    };
    let names = Names(&snapshot.view);
    let fit = |(node, obstacle): (NodeId, Option<String>)| {
        let info = snapshot.view.get(&node).map(|member| &member.info);
        let load = info.map(NodeLoad::of);
        FitView {
            node,
            name: names.of(node),
            fits: obstacle.is_none(),
            free: obstacle.is_none() && info.is_some_and(|info| info.free().fits(&need)),
            load_percent: load.map(|load| load.for_job((&need).into()).percent()),
            others_percent: load.map(|load| load.of_others().percent()),
            obstacle,
        }
    };
    let (owner, nodes) = (node_ref(owner, names), nodes.into_iter().map(fit).collect());
    let waiting_for = waiting_for.map(Into::into);
    Ok(Json(ExplanationView { id, state, reason, avoidance, waiting_for, owner, due_at, ahead, nodes }))
}

pub(super) fn view(app: &App, answer: &JobSnapshot) -> JobView {
    let snapshot: &Snapshot = &app.handle().snapshot();
    let kept_until = super::keeping::kept_until(&answer.record, app.handle().retention());
    JobView { kept_until, ..whole_job_view(answer, snapshot) }
}

/// Asks the owner why the job waits beside a node with room. Only the owner knows its queue's limit, and the nodes that it avoids.
async fn with_reason_of_owner(app: &App, answer: &JobSnapshot) -> JobView {
    let view = view(app, answer);
    let is_in_queue = view.waiting_for == Some(WaitingFor::Queue.into());
    let may_avoid_nodes = view.waiting_for == Some(WaitingFor::Resources.into()) && {
        let snapshot = app.handle().snapshot();
        let shape = Shape::of_job(&answer.record);
        snapshot.now.wall.since(view.submitted_at) >= USUAL_START_TIME
            && snapshot.view.values().any(|member| shape.fits(member) && member.info.free().fits(&shape.need))
    };
    if !is_in_queue && !may_avoid_nodes {
        return view;
    }
    match tokio::time::timeout(QUEUE_OWNER_TIMEOUT, app.answer(app.handle().explain(view.id.into()))).await {
        Ok(Ok(Explanation { state: JobState::Pending, reason, .. })) if is_in_queue => JobView { reason, ..view },
        Ok(Ok(Explanation { avoidance: Some(reason), .. })) => JobView { reason, ..view },
        Ok(_) | Err(_) => view,
    }
}

/// Returns the view of a job with its result. If no node that has the result answers, the view has only the size of the
/// result.
pub(super) async fn view_with_result(app: &App, answer: &JobSnapshot) -> JobView {
    let (view, warning) = tokio::join!(with_reason_of_owner(app, answer), warnings::of_job(app, &answer.record));
    let view = JobView { warning, ..view };
    if !Requester::current().sees_output_of(answer.record.spec()) {
        return view;
    }
    let Some((_, result)) = answer.record.result() else {
        let Ok(Some(large)) = super::files::large_result(app, &answer.record).await else { return view };
        let result_attempt = answer.record.representative_attempt().map(|attempt| attempt.claim.number);
        return JobView { result_bytes: Some(large.size), result_attempt, ..view };
    };
    match app.answer(app.handle().read_blob(result.blob(), answer.holders())).await {
        Ok(blob) => JobView { result: Some(Stdin(blob.bytes().to_vec())), ..view },
        Err(_) => view,
    }
}

fn state_of(text: &str) -> Result<JobState, String> {
    use JobState::{Cancelled, Failed, Pending, Running, Succeeded};
    let states = [Pending, Running, Succeeded, Failed, Cancelled];
    states.into_iter().find(|state| state.as_str() == text).ok_or_else(|| {
        let known: Vec<_> = states.iter().map(|state| state.as_str()).collect();
        format!("`{text}` is no state of a job: use one of {}", known.join(", "))
    })
}

/// Encodes a cursor as Base64 text: 8 bytes for the time and 16 for the id.
fn cursor_text(cursor: ListCursor) -> String {
    let mut bytes = Vec::with_capacity(24);
    bytes.extend_from_slice(&cursor.submitted_at.unix_ms().to_be_bytes());
    bytes.extend_from_slice(&cursor.job.0.to_be_bytes());
    data_encoding::BASE64URL_NOPAD.encode(&bytes)
}

fn cursor_of(text: &str) -> Option<ListCursor> {
    let bytes = data_encoding::BASE64URL_NOPAD.decode(text.as_bytes()).ok()?;
    let (time, job) = bytes.split_first_chunk::<8>()?;
    let job: [u8; 16] = job.try_into().ok()?;
    Some(ListCursor { submitted_at: Timestamp(u64::from_be_bytes(*time)), job: ObjectId(u128::from_be_bytes(job)) })
}
