//! Requests about jobs that many commands send: wait for one job, read a list, cancel a job.

use std::time::Duration;

use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::Instant;

use super::answers::{Job, JobsPage};
use super::{Client, Request, RetrySafety};
use crate::output::error::{Failure, Kind};
use crate::output::render::note;

/// How long one `/wait` request waits for the end of a job before the next one.
pub(crate) const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(30);

/// How much longer than requested the answer to a long poll may take.
const LONG_POLL_EXTRA_TIMEOUT: Duration = Duration::from_secs(10);

/// The number of jobs on one page of a list.
pub(crate) const PAGE_SIZE: u32 = 1_000;

pub(crate) async fn read_job(client: &Client, id: &str) -> Result<Job, Failure> {
    client.read(&Request::get(format!("/v1/jobs/{id}"))).await
}

/// Returns the job as soon as it has ended, or its present state after `timeout`.
pub(crate) async fn wait_once(client: &Client, id: &str, timeout: Option<Duration>) -> Result<(Job, Value), Failure> {
    let begun = Instant::now();
    loop {
        let left = timeout.map(|timeout| timeout.saturating_sub(begun.elapsed()));
        let poll = left.unwrap_or(LONG_POLL_TIMEOUT).min(LONG_POLL_TIMEOUT);
        let request = Request::get(format!("/v1/jobs/{id}/wait"))
            .query("timeout", poll.as_secs_f64())
            .answer_within(poll + LONG_POLL_EXTRA_TIMEOUT);
        let answer = match client.ask(&request).await {
            // Restarts in a row can cut every long poll, although the node serves in between.
            Err(failure) if failure.kind == Kind::Unreachable => {
                let at_once = Request::get(format!("/v1/jobs/{id}/wait")).query("timeout", 0);
                tokio::time::timeout(LONG_POLL_EXTRA_TIMEOUT, client.ask(&at_once)).await.unwrap_or(Err(failure))?
            }
            answer => answer?,
        };
        let job: Job = answer.read()?;
        let out_of_time = timeout.is_some_and(|timeout| begun.elapsed() >= timeout);
        if job.state.is_terminal() || out_of_time {
            return Ok((job, answer.body));
        }
    }
}

/// Reads all pages of a list of jobs, and calls `take` for each job. `list` is the request for the first page. Returns the
/// nodes for whose jobs no node answered.
pub(crate) async fn for_each_job<T: DeserializeOwned>(
    client: &Client,
    list: Request,
    mut take: impl FnMut(T),
) -> Result<Vec<String>, Failure> {
    read_pages(client, list, &mut take).await
}

/// The body of [`for_each_job`], which is compiled once for each type of job instead of once for each caller.
async fn read_pages<T: DeserializeOwned>(
    client: &Client,
    list: Request,
    take: &mut dyn FnMut(T),
) -> Result<Vec<String>, Failure> {
    let list = list.query("limit", PAGE_SIZE);
    let (mut missing, mut request) = (Vec::new(), list.clone());
    loop {
        let page: JobsPage<T> = client.read(&request).await?;
        missing.extend(page.missing);
        page.jobs.into_iter().for_each(&mut *take);
        match page.next_cursor {
            Some(next) => request = list.clone().query("cursor", next),
            None => {
                missing.sort();
                missing.dedup();
                return Ok(missing);
            }
        }
    }
}

/// Prints a note if a list of jobs is incomplete. `missing` are the nodes for whose jobs no node answered.
pub(crate) fn note_missing_jobs(missing: &[String]) {
    if !missing.is_empty() {
        note(&format!("the list is incomplete: no node answered for the jobs of {}", missing.join(", ")));
    }
}

/// Returns the request that cancels a job. It can safely be sent twice.
pub(crate) fn cancel_request(id: &str, reason: Option<&str>) -> Request {
    let request = Request::delete(format!("/v1/jobs/{id}"), RetrySafety::Freely);
    match reason {
        Some(reason) => request.query("reason", reason),
        None => request,
    }
}
