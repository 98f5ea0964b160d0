//! `Watcher` tells a command when jobs and tasks end. All waits for several jobs, or for tasks, go through it.
//!
//! - A few long polls ask about one watched job after the other.
//! - The event stream of the cluster reports ends sooner, in any order. A lost event only delays an update.
//! - All requests are stored futures, so the caller may stop waiting for [`Watcher::next`] at any time.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_model::notes::{Note, or_of_remark};
use flockwork_model::timeouts::LONG_POLL_EXTRA_TIMEOUT;
use flockwork_views::JobView;
use futures_util::future::{FutureExt, LocalBoxFuture};
use futures_util::stream::{self, FuturesUnordered, LocalBoxStream, StreamExt};
use serde_json::Value;
use tokio::time::Instant;

use super::{job_warnings, notes};
use crate::http::call::read_answer;
use crate::http::events::{ChangedJob, Event};
use crate::http::{Client, Stream};
use crate::output::error::{Failure, Kind};

/// The maximum number of long polls at once. For so few jobs, no event stream is needed.
pub(crate) const MAX_LONG_POLLS: usize = 16;

/// How long one `/wait` request waits for the end of a job before the next one.
pub(crate) const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(30);

/// The delay before the event stream is opened again.
const REOPEN_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub enum Update {
    /// A watched job, also as the node has sent it. A job that has ended comes once, and is then no longer watched.
    Read(Box<(JobView, Value)>),
    /// Any job or task of the cluster has ended. A watched one is read next, unless the caller forgets it.
    Ended(ObjectId, JobState),
}

#[derive(Debug)]
pub enum EventItem {
    /// Earlier events may be missing.
    Gap,
    Ended(ChangedJob),
}

/// Requests for jobs, of which [`MAX_LONG_POLLS`] run at once.
#[derive(Default)]
struct Requests<'a> {
    queued: VecDeque<ObjectId>,
    running: FuturesUnordered<LocalBoxFuture<'a, Polled>>,
}

type Polled = (ObjectId, Result<(JobView, Value), Failure>);

impl<'a> Requests<'a> {
    fn start(&mut self, client: &'a Client, watched: &BTreeSet<ObjectId>, timeout: Duration) {
        while self.running.len() < MAX_LONG_POLLS
            && let Some(id) = self.queued.pop_front()
        {
            if watched.contains(&id) {
                self.running.push(async move { (id, wait_once(client, id, Some(timeout)).await) }.boxed_local());
            }
        }
    }
}

#[expect(missing_debug_implementations, reason = "it consists of futures")]
pub struct Watcher<'a> {
    pub client: &'a Client,
    /// How long a long poll waits before it is the next job's turn. A lower value gives more updates, and costs more requests.
    pub poll_timeout: Duration,
    watched: BTreeSet<ObjectId>,
    /// Has each watched job.
    polls: Requests<'a>,
    /// Has the jobs that may have ended. They do not wait behind the long polls.
    reads: Requests<'a>,
    events: LocalBoxStream<'a, EventItem>,
    /// The events that arrived [`during`](Self::during) other work.
    early_events: VecDeque<EventItem>,
}

impl<'a> Watcher<'a> {
    /// Opens the event stream only if long polls are too few for this number of jobs.
    pub async fn for_jobs(client: &'a Client, count: usize) -> Self {
        if count > MAX_LONG_POLLS {
            Self::with_events(client).await
        } else {
            Self::new(client, stream::pending().boxed_local())
        }
    }

    /// Returns when the event stream is open. If it cannot be opened, the watcher tries again later.
    pub async fn with_events(client: &'a Client) -> Self {
        Self::new(client, job_ends(client).await)
    }

    fn new(client: &'a Client, events: LocalBoxStream<'a, EventItem>) -> Self {
        Self {
            client,
            poll_timeout: LONG_POLL_TIMEOUT,
            watched: BTreeSet::new(),
            polls: Requests::default(),
            reads: Requests::default(),
            events,
            early_events: VecDeque::new(),
        }
    }

    pub fn watch(&mut self, job: ObjectId) {
        if self.watched.insert(job) {
            self.polls.queued.push_back(job);
        }
    }

    /// Returns whether the job was watched.
    pub fn forget(&mut self, job: ObjectId) -> bool {
        self.watched.remove(&job)
    }

    pub(crate) fn jobs_left(&self) -> usize {
        self.watched.len()
    }

    /// Whether some watched jobs wait for their turn.
    pub fn takes_turns(&self) -> bool {
        self.watched.len() > MAX_LONG_POLLS
    }

    /// Looks for the jobs that have ended without an event.
    pub(crate) fn catch_up(&mut self) {
        self.reads.queued = self.polls.queued.clone();
    }

    /// Lets the jobs that were watched last have the next long polls.
    pub(crate) fn poll_last_jobs_first(&mut self) {
        self.polls.queued.make_contiguous().reverse();
    }

    /// Runs `work`, and keeps the events that arrive meanwhile.
    pub async fn during<T>(&mut self, work: impl Future<Output = T>) -> T {
        tokio::pin!(work);
        loop {
            tokio::select! {
                done = &mut work => return done,
                Some(event) = self.events.next() => self.early_events.push_back(event),
            }
        }
    }

    pub async fn next(&mut self) -> Result<Update, Failure> {
        loop {
            let update = match self.early_events.pop_front() {
                Some(event) => self.handle_event(event),
                None => self.receive().await?,
            };
            if let Some(update) = update {
                return Ok(update);
            }
        }
    }

    async fn receive(&mut self) -> Result<Option<Update>, Failure> {
        self.polls.start(self.client, &self.watched, self.poll_timeout);
        self.reads.start(self.client, &self.watched, Duration::ZERO);
        tokio::select! {
            Some(polled) = self.polls.running.next() => {
                self.polls.queued.push_back(polled.0);
                self.handle_answer(polled)
            }
            Some(polled) = self.reads.running.next() => self.handle_answer(polled),
            Some(event) = self.events.next() => Ok(self.handle_event(event)),
        }
    }

    fn handle_answer(&mut self, (id, answer): Polled) -> Result<Option<Update>, Failure> {
        if !self.watched.contains(&id) {
            return Ok(None);
        }
        let (job, raw) = answer?;
        if job.state.is_terminal() {
            self.forget(id);
        }
        Ok(Some(Update::Read(Box::new((job, raw)))))
    }

    fn handle_event(&mut self, event: EventItem) -> Option<Update> {
        let EventItem::Ended(ChangedJob { id, state, title, reason, notes }) = event else {
            self.catch_up();
            return None;
        };
        if self.watched.contains(&id) {
            self.client.remember_state(id, state);
            self.reads.queued.push_front(id);
            // The caller may forget the job before it is read.
            if state == JobState::Succeeded {
                let notes = or_of_remark(&notes, &reason, false);
                if !notes.iter().all(Note::leaves_result_whole) {
                    // This is no plain success, so the caller must get the job itself.
                    return None;
                }
                notes::show_of_event(id, &title, &notes);
            }
        }
        Some(Update::Ended(id, state))
    }
}

/// Reports the ends of all jobs and tasks of the cluster from now on. The stream never ends.
pub async fn job_ends(client: &Client) -> LocalBoxStream<'_, EventItem> {
    stream::unfold((client.events().await.ok(), client), next_item).boxed_local()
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
                if let Some(job) = event.ended_job() {
                    break EventItem::Ended(job);
                }
            }
            Err(_) => open = None,
        }
    };
    Some((item, (open, client)))
}

/// Replaces [`wait_once`] for a job that has succeeded, and came within another answer.
pub fn accept_success(client: &Client, raw: &Value) -> Result<JobView, Failure> {
    let text = raw.to_string();
    client.seen.lock().handle_jobs(text.as_bytes());
    let job = read_answer(text.as_bytes())?;
    notes::show(&job);
    Ok(job)
}

/// Returns the job as soon as it has ended, or its present state after `timeout`. Shows the warnings and notes of the node.
pub async fn wait_once(client: &Client, id: ObjectId, timeout: Option<Duration>) -> Result<(JobView, Value), Failure> {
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
        job_warnings::show(&job);
        notes::show(&job);
        if job.state.is_terminal() || timeout.is_some_and(|timeout| begun.elapsed() >= timeout) {
            return Ok((job, answer.body));
        }
    }
}
