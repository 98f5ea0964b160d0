//! Waits until jobs have ended, and shows the progress: of the jobs, or of the tasks of a single array.

use std::collections::BTreeMap;
use std::time::Duration;

use flockwork_model::array::group::refresh_interval;
use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_views::JobView;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use serde_json::Value;

use super::watcher::{LONG_POLL_TIMEOUT, MAX_LONG_POLLS, Update, Watcher, wait_once};
use crate::http::{Client, outage};
use crate::output::error::Failure;
use crate::output::progress::Progress;

/// The time of one long poll if the jobs take turns.
const SHARED_POLL_TIMEOUT: Duration = Duration::from_secs(5);

/// How often the progress bar of an array changes. Its owner stores the counts as often.
const ARRAY_POLL_TIMEOUT: Duration = Duration::from_secs(1);

/// Which ended jobs the caller wants to read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wanted {
    /// All jobs. Their state before the call is unknown.
    All,
    /// At least the jobs that have not succeeded, or whose result is incomplete.
    Unsuccessful,
}

/// Returns the jobs in the order of `ids`: when all have ended, or with their present states after `timeout`.
pub async fn wait_for(
    client: &Client,
    ids: &[ObjectId],
    timeout: Option<Duration>,
) -> Result<Vec<(JobView, Value)>, Failure> {
    let mut ended = BTreeMap::new();
    let mut keep = |job: JobView, raw| drop(ended.insert(job.id, (job, raw)));
    let waiting = wait_for_each(Watcher::for_jobs(client, ids.len()).await, ids, Wanted::All, &mut keep);
    match tokio::time::timeout(timeout.unwrap_or(Duration::MAX), waiting).await {
        Ok(waited) => waited?,
        Err(_) => outage::limit_waiting(),
    }
    let reading = stream::iter(ids).map(|id| (*id, ended.remove(id))).map(async |(id, ended)| match ended {
        Some(job) => Ok(job),
        None => wait_once(client, id, Some(Duration::ZERO)).await,
    });
    reading.buffered(MAX_LONG_POLLS).try_collect().await
}

/// Waits until all jobs have ended. Calls `take` once for each wanted job, also with the answer of the node.
pub(crate) async fn wait_for_each(
    mut watcher: Watcher<'_>,
    ids: &[ObjectId],
    wanted: Wanted,
    take: &mut dyn FnMut(JobView, Value),
) -> Result<(), Failure> {
    ids.iter().for_each(|id| watcher.watch(*id));
    let (mut progress, is_single) = (Progress::new(watcher.jobs_left()), ids.len() == 1);
    let mut shows_tasks = false;
    let mut awaits_first_event = wanted == Wanted::Unsuccessful;
    if is_single {
        watcher.poll_timeout = ARRAY_POLL_TIMEOUT;
    } else if watcher.takes_turns() {
        watcher.poll_timeout = SHARED_POLL_TIMEOUT;
        if wanted == Wanted::All {
            watcher.catch_up();
        }
    }
    while watcher.jobs_left() > 0 {
        let (job, raw) = match watcher.next().await? {
            Update::Read(read) => *read,
            Update::Ended(id, state) => {
                if awaits_first_event && ids.contains(&id) {
                    // From here on, events report the successes. Polls in the order of the jobs would read each one too.
                    awaits_first_event = false;
                    watcher.poll_last_jobs_first();
                }
                if state == JobState::Succeeded && wanted == Wanted::Unsuccessful && watcher.forget(id) {
                    progress.count_next(state);
                }
                continue;
            }
        };
        if is_single {
            watcher.poll_timeout = poll_timeout_of(&job);
            if let Some(tasks) = &job.tasks {
                if !std::mem::replace(&mut shows_tasks, true) {
                    progress = Progress::new(tasks.total() as usize);
                }
                progress.show(tasks);
            }
        } else if job.state.is_terminal() {
            progress.count_next(job.state);
        }
        if job.state.is_terminal() {
            take(job, raw);
        }
    }
    Ok(())
}

/// Only the counts of tasks change the progress before the end of a job.
fn poll_timeout_of(job: &JobView) -> Duration {
    if job.spec.array.is_none() && job.tasks.is_none() {
        return LONG_POLL_TIMEOUT;
    }
    let lines = job.spec.array.iter().flat_map(|array| &array.lines);
    ARRAY_POLL_TIMEOUT.max(refresh_interval(lines.map(String::len).sum()))
}
