//! Finds the job that counts for each task of an array: its own, or that of its newest retry.

use std::collections::{BTreeMap, BTreeSet};

use crate::client::jobs::read_job;
use flockwork_model::array::Array;
use flockwork_model::job::JobState;
use flockwork_model::time::Timestamp;
use serde::Deserialize;

use crate::client::answers::{Job, JobsPage};
use crate::client::jobs::{PAGE_SIZE, for_each_job, note_missing_jobs};
use crate::client::{Client, Request};
use crate::output::error::{Failure, Kind};
use crate::output::render::note;

/// A row of the table, without its result.
#[derive(Debug)]
pub(super) struct Task {
    pub(super) number: u32,
    /// The id of the job that counts, as commands accept it.
    pub(super) id: String,
    /// The line of the task. `None` if the array has only numbers.
    pub(super) input: Option<String>,
    pub(super) state: JobState,
    /// `None` if the task was not created, or has expired.
    pub(super) job: Option<Job>,
    pub(super) is_retry: bool,
    /// When its array was submitted, or the task itself if it was retried alone.
    pub(super) submitted_at: Option<Timestamp>,
}

#[derive(Debug, Deserialize)]
struct ListedRetry {
    id: String,
    retry_of: Option<String>,
    submitted_at: Timestamp,
}

/// Returns all tasks of an array. If it is a retry, these are the tasks of the first array.
pub(super) async fn tasks_of(client: &Client, named: Job) -> Result<Vec<Task>, Failure> {
    check_kind(&named)?;
    let mut chain = vec![named];
    while let Some(earlier) = chain.last().and_then(|array| array.retry_of.clone()) {
        match read_job(client, &earlier).await {
            Ok(array) => chain.push(array),
            Err(failure) if failure.kind == Kind::NotFound => {
                note(&format!("warning: the array retries some tasks of {earlier}, whose other tasks have expired"));
                break;
            }
            Err(failure) => return Err(failure),
        }
    }
    let (mut tasks, mut known) = (BTreeMap::new(), BTreeSet::new());
    for array in chain.iter().rev() {
        let of_array = own_tasks(client, array, !known.is_empty()).await?;
        known.extend(of_array.values().filter_map(|task| Some(task.job.as_ref()?.id.clone())));
        known.insert(array.id.clone());
        tasks.extend(of_array);
    }
    let since = chain.last().and_then(|first| first.submitted_at);
    add_later_retries(client, &mut tasks, known, since).await?;
    Ok(tasks.into_values().collect())
}

fn check_kind(job: &Job) -> Result<(), Failure> {
    let id = job.short_id();
    let (what, hint) = if job.spec.get("schedule").is_some() {
        ("is a schedule", format!("`flockwork ps {id}` lists its runs, and `flockwork job RUN` shows a result"))
    } else if job.spec.get("steps").is_some() {
        ("is a flow", format!("name one of its steps that is an array; `flockwork ps {id}` lists them"))
    } else if job.spec["array"]["tasks_per_job"].as_u64() > Some(1) {
        ("runs several tasks in each job", format!("such tasks have no results; try `flockwork logs {id}`"))
    } else if job.spec.get("array").is_none() {
        (
            "is a single job",
            format!("`flockwork job {id}` shows its result, and `flockwork fetch {id}` copies its files"),
        )
    } else {
        return Ok(());
    };
    Err(Failure::new(Kind::Refused, format!("results needs an array with a job for each task, but {id} {what}"))
        .with_hint(hint))
}

async fn own_tasks(client: &Client, array: &Job, is_retry: bool) -> Result<BTreeMap<u32, Task>, Failure> {
    let mut jobs = BTreeMap::new();
    let list = Request::get("/v1/jobs").query("array", &array.id);
    if !for_each_job(client, list, |job: Job| jobs.extend(job.number.map(|number| (number, job)))).await?.is_empty() {
        return Err(Failure::new(Kind::Unreachable, format!("no node answered for some tasks of {}", array.id)));
    }
    let uncreated = match array.tasks {
        _ if !array.state.is_terminal() => JobState::Pending,
        // The task has expired before its array.
        Some(counts) if counts.succeeded == counts.total() => JobState::Succeeded,
        Some(_) | None => JobState::Cancelled,
    };
    let planned = Array::deserialize(&array.spec["array"])?;
    let inputs = planned.tasks().map_err(|invalid| Failure::internal(invalid.to_string()))?;
    let tasks = inputs.into_iter().map(|(number, input)| {
        let (job, input) = (jobs.remove(&number), (!planned.lines.is_empty()).then(|| input.into_owned()));
        let state = job.as_ref().map_or(uncreated, |job| job.state);
        (
            number,
            Task {
                number,
                id: format!("{}.{number}", array.id),
                input,
                state,
                job,
                is_retry,
                submitted_at: array.submitted_at,
            },
        )
    });
    Ok(tasks.collect())
}

/// Replaces the tasks by their newest retries. `known` has the ids of the arrays and their tasks.
async fn add_later_retries(
    client: &Client,
    tasks: &mut BTreeMap<u32, Task>,
    mut known: BTreeSet<String>,
    since: Option<Timestamp>,
) -> Result<(), Failure> {
    // The numbers of the tasks that were retried alone, by the id of the retry.
    let mut numbers: BTreeMap<String, u32> = BTreeMap::new();
    for (id, old) in retries_since(client, since).await?.into_iter().rev() {
        if !known.contains(&old) || !known.insert(id.clone()) {
            continue;
        }
        let retry = read_job(client, &id).await?;
        let mut newer = Vec::new();
        if retry.spec.get("array").is_some() {
            newer.extend(own_tasks(client, &retry, true).await?.into_values());
        } else {
            let number = match numbers.get(&old) {
                Some(number) => Some(*number),
                None => read_job(client, &old).await?.number,
            };
            let Some(Task { number, input, .. }) = number.and_then(|number| tasks.get(&number)) else { continue };
            numbers.insert(id.clone(), *number);
            newer.push(Task {
                number: *number,
                id,
                input: input.clone(),
                state: retry.state,
                submitted_at: retry.submitted_at,
                job: Some(retry),
                is_retry: true,
            });
        }
        for task in newer {
            known.extend(task.job.as_ref().map(|job| job.id.clone()));
            if tasks.get(&task.number).is_some_and(|old| old.submitted_at <= task.submitted_at) {
                tasks.insert(task.number, task);
            }
        }
    }
    Ok(())
}

/// Returns the ids of the retries that were submitted from this time on, each with that of its old job. The newest is first.
async fn retries_since(client: &Client, since: Option<Timestamp>) -> Result<Vec<(String, String)>, Failure> {
    let list = Request::get("/v1/jobs").query("fields", "row").query("limit", PAGE_SIZE);
    let (mut retries, mut request) = (Vec::new(), list.clone());
    loop {
        let page: JobsPage<ListedRetry> = client.read(&request).await?;
        note_missing_jobs(&page.missing);
        let is_past = page.jobs.last().is_some_and(|job| Some(job.submitted_at) < since);
        retries.extend(page.jobs.into_iter().filter_map(|job| Some((job.id, job.retry_of?))));
        match page.next_cursor.filter(|_| !is_past) {
            Some(next) => request = list.clone().query("cursor", next),
            None => return Ok(retries),
        }
    }
}
