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
use flockwork_model::job::JobState;
use futures_util::stream::{FuturesUnordered, LocalBoxStream, StreamExt};
use indicatif::{ProgressBar, ProgressState, ProgressStyle};
use serde::Deserialize;
use serde_json::Value;
use tokio::time::Instant;

use super::answers::Job;
use super::jobs::{LONG_POLL_TIMEOUT, wait_once};
use super::task_remarks::TaskRemarks;
use super::{Client, Request, Stream};
use crate::output::error::Failure;
use crate::output::render::{add_bar, span};

/// The maximum number of long polls at once. For so few jobs, no event stream is needed.
pub(crate) const MAX_LONG_POLLS: usize = 16;

/// How long one long poll waits before it is the next job's turn, if there are more than [`MAX_LONG_POLLS`] jobs. A
/// lower value finds jobs whose event was lost sooner, and costs more requests.
const SHARED_POLL_TIMEOUT: Duration = Duration::from_secs(5);

/// The delay before the event stream is opened again.
const REOPEN_DELAY: Duration = Duration::from_secs(1);

/// The longest line of the event stream. Events are far smaller.
const MAX_EVENT_BYTES: usize = 1 << 20;

/// An item from the event stream.
#[derive(Debug)]
pub(crate) enum EventItem {
    /// The stream begins here, or continues after a gap. Earlier events may be missing.
    Gap,
    /// The stream could not be opened.
    NotOpened,
    /// A job has ended.
    Ended(String, JobState),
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
        let listener =
            Listener { client, open: None, delay: Duration::ZERO, pending: Vec::new(), news: VecDeque::new() };
        let next = |mut listener: Listener<'a>| async move { Some((listener.next().await, listener)) };
        let mut news = futures_util::stream::unfold(listener, next).boxed_local();
        // The first item is a `Gap` or `NotOpened`. It has no meaning here, because no job is waited for yet.
        let _ = news.next().await;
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

/// Reads the event stream, and opens it again if the connection breaks.
struct Listener<'a> {
    client: &'a Client,
    open: Option<Stream<'a>>,
    /// The delay before the stream is opened.
    delay: Duration,
    /// The beginning of an incomplete line.
    pending: Vec<u8>,
    news: VecDeque<EventItem>,
}

impl Listener<'_> {
    async fn next(&mut self) -> EventItem {
        loop {
            if let Some(news) = self.news.pop_front() {
                return news;
            }
            match &mut self.open {
                None => {
                    tokio::time::sleep(std::mem::replace(&mut self.delay, REOPEN_DELAY)).await;
                    self.pending.clear();
                    let request = Request::get("/v1/events").accept("text/event-stream");
                    self.open = self.client.open(&request).await.ok();
                    self.news.push_back(if self.open.is_some() { EventItem::Gap } else { EventItem::NotOpened });
                }
                Some(stream) => match stream.next().await {
                    Ok(Some(bytes)) if self.pending.len() < MAX_EVENT_BYTES => self.read(&bytes),
                    Ok(_) | Err(_) => self.open = None,
                },
            }
        }
    }

    /// Parses the complete lines. The data of every event is one line.
    fn read(&mut self, bytes: &[u8]) {
        self.pending.extend_from_slice(bytes);
        let end = self.pending.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
        let rest = self.pending.split_off(end);
        for line in std::mem::replace(&mut self.pending, rest).split(|byte| *byte == b'\n') {
            if line.starts_with(b"event: lagged") {
                self.news.push_back(EventItem::Gap);
            } else if let Some(data) = line.strip_prefix(b"data: ")
                && let Ok(Changed { id, state }) = serde_json::from_slice(data)
                && state.is_terminal()
            {
                self.news.push_back(EventItem::Ended(id, state));
            }
        }
    }
}

/// The used fields of a `job` event. No other event has the state of a job.
#[derive(Debug, Deserialize)]
struct Changed {
    id: String,
    state: JobState,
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
    ids: &[String],
    timeout: Option<Duration>,
    wanted: Wanted,
    events: Option<&mut EndedJobs<'_>>,
    mut take: impl FnMut(usize, Option<(Job, Value)>),
) -> Result<(), Failure> {
    let places: HashMap<&str, usize> = ids.iter().enumerate().map(|(at, id)| (id.as_str(), at)).collect();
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
            asked.push(async move { (at, wait_once(client, &ids[at], Some(poll)).await) });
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
                EventItem::NotOpened => {}
                EventItem::Ended(id, state) => {
                    let Some(at) = places.get(id.as_str()).copied().filter(|at| !is_taken[*at]) else { continue };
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
    id: &str,
    timeout: Option<Duration>,
) -> Result<(Job, Value), Failure> {
    let deadline = timeout.map(|timeout| Instant::now() + timeout);
    let (mut progress, mut poll) = (None, ARRAY_POLL_TIMEOUT);
    let mut task_remarks = TaskRemarks::default();
    loop {
        let left = deadline.map_or(poll, |at| at.saturating_duration_since(Instant::now()));
        let (job, raw) = wait_once(client, id, Some(left.min(poll))).await?;
        let lines = job.spec["array"]["lines"].as_array().into_iter().flatten().filter_map(Value::as_str);
        poll = poll.max(refresh_interval(lines.map(str::len).sum()));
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
