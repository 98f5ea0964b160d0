//! Waits until many jobs have ended, and shows a progress bar for users.
//!
//! - The event stream of the cluster says which jobs have ended, in any order.
//! - At the same time, a few long polls ask about one open job after the other. A lost event can therefore delay the
//!   progress bar, but not the end of the wait.
//! - A job is read once, after its end. A job that succeeded is not read at all if the caller needs only its state.

use std::collections::{HashMap, VecDeque};
use std::io::IsTerminal;
use std::time::Duration;

use flockwork_model::array::TaskCounts;
use flockwork_model::array::group::refresh_interval;
use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_views::JobView;
use futures_util::stream::{FuturesUnordered, LocalBoxStream, StreamExt};
use indicatif::{ProgressBar, ProgressState, ProgressStyle};
use serde_json::Value;
use tokio::time::Instant;

use super::events::Event;
use super::task_remarks::TaskRemarks;
use super::{Client, Stream};
use crate::output::error::{Failure, Kind};
use crate::output::render::{add_bar, span};

/// The maximum number of long polls at once. For so few jobs, no event stream is needed.
pub(crate) const MAX_LONG_POLLS: usize = 16;

/// How long one long poll waits before it is the next job's turn, if there are more than [`MAX_LONG_POLLS`] jobs. A
/// lower value finds jobs whose event was lost sooner, and costs more requests.
const SHARED_POLL_TIMEOUT: Duration = Duration::from_secs(5);

/// The delay before the event stream is opened again.
const REOPEN_DELAY: Duration = Duration::from_secs(1);

/// An item from the event stream.
#[derive(Debug)]
pub(crate) enum EventItem {
    /// The stream begins here, or continues after a gap. Earlier events may be missing.
    Gap,
    /// A job has ended.
    Ended(ObjectId, JobState),
}

/// Receives the ends of all jobs of the cluster from the event stream.
pub(crate) struct EndedJobs<'a> {
    news: LocalBoxStream<'a, EventItem>,
    /// Items that arrived before [`wait_for_all`] was called.
    early: VecDeque<EventItem>,
}

impl<'a> EndedJobs<'a> {
    /// Returns when the stream is open. If it cannot be opened, the listener tries again later.
    pub(crate) async fn listen(client: &'a Client) -> Self {
        let news = futures_util::stream::unfold((client.events().await.ok(), client), next_item).boxed_local();
        Self { news, early: VecDeque::new() }
    }

    /// Runs `work`, and collects the items that arrive meanwhile.
    pub(crate) async fn during<T>(&mut self, work: impl Future<Output = T>) -> T {
        tokio::pin!(work);
        loop {
            tokio::select! {
                done = &mut work => return done,
                Some(news) = self.news.next() => self.early.push_back(news),
            }
        }
    }

    /// Returns the next item. Never returns `None`.
    pub(crate) async fn next(&mut self) -> Option<EventItem> {
        match self.early.pop_front() {
            Some(news) => Some(news),
            None => self.news.next().await,
        }
    }
}

type Listener<'a> = (Option<Stream<'a>>, &'a Client);

/// Reads the event stream, and opens it again if the connection breaks.
async fn next_item((mut open, client): Listener<'_>) -> Option<(EventItem, Listener<'_>)> {
    let item = loop {
        let Some(stream) = &mut open else {
            tokio::time::sleep(REOPEN_DELAY).await;
            open = client.events().await.ok();
            if open.is_some() {
                break EventItem::Gap;
            }
            continue;
        };
        match stream.next_event().await {
            Ok(Event::Gap) => break EventItem::Gap,
            Ok(event) => {
                if let Some((id, state)) = event.ended_job() {
                    break EventItem::Ended(id, state);
                }
            }
            Err(_) => open = None,
        }
    };
    Some((item, (open, client)))
}

/// How long one `/wait` request waits for the end of a job before the next one.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(30);

/// How much longer than requested the answer to a long poll may take.
const LONG_POLL_EXTRA_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the job as soon as it has ended, or its present state after `timeout`.
pub(crate) async fn wait_once(
    client: &Client,
    id: ObjectId,
    timeout: Option<Duration>,
) -> Result<(JobView, Value), Failure> {
    let begun = Instant::now();
    loop {
        let left = timeout.map(|timeout| timeout.saturating_sub(begun.elapsed()));
        let poll = left.unwrap_or(LONG_POLL_TIMEOUT).min(LONG_POLL_TIMEOUT);
        let answer = match client.poll_job(id, poll).within(poll + LONG_POLL_EXTRA_TIMEOUT).raw().await {
            // Restarts in a row can cut every long poll, although the node serves in between.
            Err(failure) if failure.kind == Kind::Unreachable => {
                let at_once = client.poll_job(id, Duration::ZERO).raw();
                tokio::time::timeout(LONG_POLL_EXTRA_TIMEOUT, at_once).await.unwrap_or(Err(failure))?
            }
            answer => answer?,
        };
        let job = answer.read()?;
        if job.state.is_terminal() || timeout.is_some_and(|timeout| begun.elapsed() >= timeout) {
            return Ok((job, answer.body));
        }
    }
}

/// Which ended jobs the caller wants to read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wanted {
    /// All jobs. Their state before the call is unknown.
    All,
    /// All jobs that have not succeeded. They were submitted after `events` began.
    Unsuccessful,
}

/// Waits until all jobs have ended, or until `timeout` has passed. Calls `take` once for each job, with its index in
/// `ids` and the answer of the node. The answer is `None` for a job that succeeded, if the caller does not want it.
/// After `timeout`, `take` gets the present state of the other jobs.
pub(crate) async fn wait_for_all(
    client: &Client,
    ids: &[ObjectId],
    timeout: Option<Duration>,
    wanted: Wanted,
    events: Option<&mut EndedJobs<'_>>,
    mut take: impl FnMut(usize, Option<(JobView, Value)>),
) -> Result<(), Failure> {
    let places: HashMap<ObjectId, usize> = ids.iter().enumerate().map(|(at, id)| (*id, at)).collect();
    let deadline = timeout.map(|timeout| Instant::now() + timeout);
    let poll_timeout = if ids.len() > MAX_LONG_POLLS { SHARED_POLL_TIMEOUT } else { LONG_POLL_TIMEOUT };
    let mut progress = Progress::new(ids.len());
    let mut is_taken = vec![false; ids.len()];
    let mut left = ids.len();
    let mut to_ask: VecDeque<usize> = (0..ids.len()).collect();
    // For this many jobs, the long poll returns at once, because their events may have been missed.
    let mut unconfirmed = if wanted == Wanted::All { ids.len() } else { 0 };
    let mut asked = FuturesUnordered::new();
    let mut events = events;
    while left > 0 {
        while asked.len() < MAX_LONG_POLLS
            && let Some(at) = to_ask.pop_front()
        {
            if is_taken[at] {
                continue;
            }
            let until = deadline
                .map_or(poll_timeout, |deadline| deadline.saturating_duration_since(Instant::now()).min(poll_timeout));
            let poll = if unconfirmed > 0 && ids.len() > MAX_LONG_POLLS { Duration::ZERO } else { until };
            unconfirmed = unconfirmed.saturating_sub(1);
            asked.push(async move { (at, wait_once(client, ids[at], Some(poll)).await) });
        }
        let heard = async {
            match &mut events {
                Some(events) => events.next().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            Some((at, answer)) = asked.next() => {
                let (job, raw) = answer?;
                let is_over = deadline.is_some_and(|deadline| deadline <= Instant::now());
                if is_taken[at] {
                    continue;
                }
                if job.state.is_terminal() {
                    progress.count(at, job.state);
                } else if !is_over {
                    to_ask.push_back(at);
                    continue;
                }
                is_taken[at] = true;
                left -= 1;
                take(at, Some((job, raw)));
            }
            Some(news) = heard => match news {
                EventItem::Gap => unconfirmed = left,
                EventItem::Ended(id, state) => {
                    let Some(at) = places.get(&id).copied().filter(|at| !is_taken[*at]) else { continue };
                    progress.count(at, state);
                    if state == JobState::Succeeded && wanted == Wanted::Unsuccessful {
                        is_taken[at] = true;
                        left -= 1;
                        take(at, None);
                    } else {
                        to_ask.push_front(at);
                    }
                }
            },
        }
    }
    Ok(())
}

/// How often the progress bar of an array changes. Its owner stores the counts as often.
const ARRAY_POLL_TIMEOUT: Duration = Duration::from_secs(1);

/// Waits until an array has ended, or until `timeout` has passed. Returns its present state.
pub(crate) async fn wait_for_array(
    client: &Client,
    id: ObjectId,
    timeout: Option<Duration>,
) -> Result<(JobView, Value), Failure> {
    let deadline = timeout.map(|timeout| Instant::now() + timeout);
    let (mut progress, mut poll) = (None, ARRAY_POLL_TIMEOUT);
    let mut task_remarks = TaskRemarks::default();
    loop {
        let left = deadline.map_or(poll, |at| at.saturating_duration_since(Instant::now()));
        let (job, raw) = wait_once(client, id, Some(left.min(poll))).await?;
        let lines = job.spec.array.iter().flat_map(|array| &array.lines);
        poll = poll.max(refresh_interval(lines.map(String::len).sum()));
        if let Some(tasks) = &job.tasks {
            progress.get_or_insert_with(|| Progress::new(tasks.total() as usize)).show(tasks);
        }
        task_remarks.check(client, &job).await;
        if job.state.is_terminal() || deadline.is_some_and(|at| at <= Instant::now()) {
            return Ok((job, raw));
        }
    }
}

/// A progress bar that shows how many jobs have ended. It is hidden if standard error is no terminal.
#[derive(Debug)]
pub(crate) struct Progress {
    bar: ProgressBar,
    is_counted: Vec<bool>,
    unsuccessful: usize,
}

impl Progress {
    pub(crate) fn new(jobs: usize) -> Self {
        let bar = if !std::io::stderr().is_terminal() {
            ProgressBar::hidden()
        } else if jobs == 1 {
            add_bar(ProgressBar::new_spinner())
        } else {
            let left = |state: &ProgressState, text: &mut dyn std::fmt::Write| {
                let (begun, rate) = (state.pos() > 0 && state.per_sec() > 0.0, state.per_sec());
                // An error while drawing the bar must not end the command.
                let _ = if begun { write!(text, ", {rate:.1}/s, {} left", span(state.eta())) } else { Ok(()) };
            };
            let style = ProgressStyle::with_template("{wide_bar} {pos} of {len} ended{msg}{left}")
                .expect("the template is a valid constant");
            add_bar(ProgressBar::new(jobs as u64).with_style(style.with_key("left", left)))
        };
        bar.enable_steady_tick(Duration::from_millis(200));
        Self { bar, is_counted: vec![false; jobs], unsuccessful: 0 }
    }

    /// Counts a job that has ended. Further calls for the same job do nothing.
    fn count(&mut self, at: usize, state: JobState) {
        if !std::mem::replace(&mut self.is_counted[at], true) {
            self.count_next(state);
        }
    }

    /// Adds jobs that only [`count_next`](Self::count_next) will count.
    pub(crate) fn add(&self, jobs: usize) {
        self.bar.inc_length(jobs as u64);
    }

    /// Counts a further job that has ended.
    pub(crate) fn count_next(&mut self, state: JobState) {
        if state != JobState::Succeeded {
            self.unsuccessful += 1;
            self.bar.set_message(format!(", {} failed", self.unsuccessful));
        }
        self.bar.inc(1);
    }

    /// Shows the present state of an array.
    fn show(&self, tasks: &TaskCounts) {
        self.bar.set_position(tasks.ended().into());
        if tasks.failed > 0 {
            self.bar.set_message(format!(", {} failed", tasks.failed));
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}
