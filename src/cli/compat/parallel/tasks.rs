//! Follows the tasks of an array: reads the output of each task when it has ended.
//!
//! - The event stream of the cluster says which tasks have ended. Once a second, the counts of the array show whether an
//!   event was lost. Then the list of tasks is read.
//! - Only a few outputs are in memory at once.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use flockwork::model::id::ObjectId;
use flockwork::model::job::JobState;
use futures_util::stream::{FuturesUnordered, StreamExt};
use serde::Deserialize;
use tokio::time::{Instant, sleep, sleep_until};

use crate::cli::client::answers::Job;
use crate::cli::client::jobs::{for_each_job, wait_once};
use crate::cli::client::waiting::{EndedJobs, EventItem};
use crate::cli::client::{Client, Request};
use crate::cli::jobs::logs::{LogEnd, LogReader, StreamName};
use crate::cli::output::error::{Failure, Kind};
use crate::cli::output::render::OutputForm;

/// How many outputs are read at once.
const MAX_READERS: usize = 8;

/// How many outputs are read at once while their tasks run.
const MAX_LIVE_READERS: usize = 256;

/// How often the counts of the array are read.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How often the output of an ended task is requested.
const MAX_TRIES: u32 = 8;

/// The delay before the second request. It grows by the same time with each further one.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// When the output of tasks is shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Order {
    /// After the end of each task.
    Ended,
    /// In the order of the inputs.
    Input,
    /// While the tasks run.
    Live,
}

/// A task that has ended.
#[derive(Debug)]
pub(super) struct EndedTask {
    pub(super) number: u32,
    pub(super) job: Job,
    /// The output, unless it was already printed.
    pub(super) output: Vec<(StreamName, Vec<u8>)>,
    /// Why some of the output is missing.
    pub(super) missing: Option<Failure>,
}

/// Calls `take` for each task that has ended, and returns the array. Tasks that were cancelled are left out. `numbers` are
/// those of the tasks, and `tag` returns the text before each line that is printed while a task runs.
pub(super) async fn follow(
    client: &Client,
    array: ObjectId,
    numbers: &[u32],
    events: &mut EndedJobs<'_>,
    order: Order,
    tag: impl Fn(u32) -> Option<String>,
    mut take: impl AsyncFnMut(EndedTask) -> Result<(), Failure>,
) -> Result<Job, Failure> {
    let of_array = array.of_task(0).without_task_number();
    let read_array = Request::get(format!("/v1/jobs/{array}"));
    // Tasks whose output is not being read yet, and those of them that have ended.
    let mut open: BTreeSet<u32> = numbers.iter().copied().collect();
    let mut ended: BTreeSet<u32> = BTreeSet::new();
    let mut reading = FuturesUnordered::new();
    let (mut sequence, mut ready): (VecDeque<u32>, BTreeMap<u32, EndedTask>) = (VecDeque::new(), BTreeMap::new());
    let mut next_check = Instant::now() + CHECK_INTERVAL;
    loop {
        let most = if order == Order::Live { MAX_LIVE_READERS } else { MAX_READERS };
        while reading.len() + ready.len() < most {
            let next =
                if order == Order::Input { open.first().filter(|next| ended.contains(next)) } else { ended.first() };
            let Some(next) = next.copied() else { break };
            ended.remove(&next);
            open.remove(&next);
            sequence.push_back(next);
            let live_tag = if order == Order::Live { Some(tag(next)) } else { None };
            reading.push(read_task(client, array, next, live_tag));
        }
        if reading.is_empty() && open.is_empty() {
            return client.read(&read_array).await;
        }
        tokio::select! {
            Some(task) = reading.next() => {
                let task = task?;
                ready.insert(task.number, task);
                if order != Order::Input {
                    while let Some((_, task)) = ready.pop_first() {
                        take(task).await?;
                    }
                    continue;
                }
                while let Some(task) = sequence.front().and_then(|next| ready.remove(next)) {
                    sequence.pop_front();
                    take(task).await?;
                }
            }
            Some(event) = events.next() => match event {
                EventItem::Ended(id, state) => {
                    let Ok(id) = id.parse::<ObjectId>() else { continue };
                    if id == array {
                        next_check = Instant::now();
                    } else if state != JobState::Cancelled
                        && id.without_task_number() == of_array
                        && open.contains(&id.task_number())
                    {
                        ended.insert(id.task_number());
                    }
                }
                EventItem::Gap | EventItem::NotOpened => {}
            },
            () = sleep_until(next_check), if !open.is_empty() => {
                next_check = Instant::now() + CHECK_INTERVAL;
                let job: Job = client.read(&read_array).await?;
                let known = numbers.len() - open.len() + ended.len();
                let is_over = job.state.is_terminal();
                if is_over || order == Order::Live || job.tasks.is_some_and(|tasks| tasks.ended() as usize > known) {
                    let listed = listed_tasks(client, array, order == Order::Live).await?;
                    ended.extend(listed.into_iter().filter(|number| open.contains(number)));
                }
                if is_over {
                    // The other tasks never ran.
                    open.retain(|number| ended.contains(number));
                }
            }
        }
    }
}

/// The used fields of a task in a list.
#[derive(Debug, Deserialize)]
struct ListedTask {
    number: Option<u32>,
    state: JobState,
}

/// Returns the numbers of the tasks that have ended. With `is_live`, also those that run.
async fn listed_tasks(client: &Client, array: ObjectId, is_live: bool) -> Result<Vec<u32>, Failure> {
    let mut numbers = Vec::new();
    let list = Request::get("/v1/jobs").query("array", array).query("fields", "row");
    for_each_job(client, list, |task: ListedTask| {
        let has_output = match task.state {
            JobState::Pending | JobState::Cancelled => false,
            JobState::Running => is_live,
            JobState::Succeeded | JobState::Failed => true,
        };
        numbers.extend(task.number.filter(|_| has_output));
    })
    .await?;
    Ok(numbers)
}

/// Reads the output of a task. With `live_tag`, prints it until the task has ended, with this text before each line.
async fn read_task(
    client: &Client,
    array: ObjectId,
    number: u32,
    live_tag: Option<Option<String>>,
) -> Result<EndedTask, Failure> {
    let id = array.of_task(number).to_string();
    let mut reader = LogReader::new(client, id.clone(), OutputForm::Table);
    if let Some(tag) = live_tag {
        reader.tag = tag;
        let job = reader.follow().await?;
        let missing = reader.incomplete(job.representative_attempt().map(|attempt| attempt.number));
        return Ok(EndedTask { number, job, output: Vec::new(), missing });
    }
    reader.captured = Some(Vec::new());
    // After a node died, another one may answer that does not know yet how the task has ended, or what it has written.
    let (job, _) = wait_once(client, &id, None).await?;
    let attempt = job.representative_attempt();
    let bytes = attempt.map_or(0, |of| of.stdout_bytes.unwrap_or(0) + of.stderr_bytes.unwrap_or(0));
    let mut missing = None;
    for tries in 1.. {
        let why = match reader.read(false).await? {
            LogEnd::Broken(why) => why,
            LogEnd::Complete => {
                missing = reader.incomplete(None);
                let read: usize = reader.captured.iter().flatten().map(|(_, piece)| piece.len()).sum();
                if missing.is_some() || read as u64 >= bytes {
                    break;
                }
                format!("no node has sent more than {read} of {bytes} bytes of task {number}")
            }
        };
        if tries == MAX_TRIES {
            return Err(Failure::new(Kind::Unreachable, why));
        }
        sleep(RETRY_DELAY * tries).await;
    }
    Ok(EndedTask { number, job, missing, output: reader.captured.take().unwrap_or_default() })
}
