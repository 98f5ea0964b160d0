//! Keeps a short entry for each job in memory, for the summary and the timeline of the console.
//!
//! Invariants:
//!
//! - The index exists only while clients ask for it. A minute after the last request it is freed.
//! - Entries are computed from the merged records that [`Handle::list`](flockwork_node::handle::Handle::list) returns. An
//!   event only says which job to read again.
//! - The task reads only after a request, and for at most a fifth of the time, however many jobs change.
//! - The records of a page are decoded one at a time. A decoded record is many times as large as its entry.
//! - The number of entries has a limit. [`Jobs::complete`] is false if there may be jobs without an entry.
//!
//! One task fills the index. A round reads the list of all jobs, and the tasks of each array that changed. If there are
//! many jobs, the task reads only two kinds of them between two rounds: jobs that changed, and jobs that wait. The
//! reason why a job waits depends on the time and on the members.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use parking_lot::{Mutex, MutexGuard, RwLock};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{Notify, broadcast, watch};
use tokio::time::{Instant, sleep_until, timeout};

use super::down_services::{Outage, last_end};
use super::equal_work;
use super::merges::is_certain;
use crate::app::App;
use crate::limits::turns::Work;
use flockwork_model::array::{ArrayProgress, TaskOf, numbers_of, range_text};
use flockwork_model::attempt::{Attempt, Phase};
use flockwork_model::config::DEFAULT_RETENTION;
use flockwork_model::dependency::Dependency;
use flockwork_model::id::{Dot, NodeId, ObjectId};
use flockwork_model::job::{CacheKey, Job, JobState, StopKind};
use flockwork_model::kind::Kind;
use flockwork_model::member::ClusterView;
use flockwork_model::notes::NoteKind;
use flockwork_model::request::{Event, EventKind, JobFilter, ListCursor};
use flockwork_model::time::Timestamp;
use flockwork_model::work::{Fact, Parts, Tasks};
use flockwork_protocol::pending_reason::{PendingReason, WaitingFor, obstacle_of_tasks, pending_reason};
use flockwork_views::AttentionKind;

/// Number of jobs that one request of the task reads.
const PAGE: u32 = 1_000;

/// Most entries of the index. If the jobs are spread over more nodes than each job has copies, every node sends a full
/// page, so fewer jobs are read.
const MAX_JOBS: usize = 200_000;

/// Most attempts of one job in the index. Older ones are left out.
const MAX_ATTEMPTS: usize = 16;

/// Longest text of a problem, in characters.
const MAX_PROBLEM: usize = 200;

/// If more jobs than this have changed, the task starts a new round instead of reading each of them.
const MAX_CHANGED: usize = 1_000;

/// Number of changed jobs that are read at once.
const MAX_CONCURRENT_READS: usize = 32;

/// After a read, the task pauses for at least this many times as long as the read took.
const PAUSE_FACTOR: u32 = 4;

/// A round of many jobs is repeated after this time, or later if rounds take long. It finds changes that caused no
/// event here. A round of few jobs costs little, so it is repeated for each request.
const ROUND_INTERVAL: Duration = Duration::from_secs(10);

/// The index is freed after this time without a request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Longest time for which a request waits until the task has read the latest changes. It then gets the entries as they
/// are.
const MAX_WAIT: Duration = Duration::from_millis(400);

/// The entry of a job.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct IndexedJob {
    pub(crate) id: ObjectId,
    pub(crate) title: Box<str>,
    pub(super) submitted_by: Option<Box<str>>,
    pub(super) submitted_at: Timestamp,
    pub(crate) state: JobState,
    pub(crate) waiting_for: Option<WaitingFor>,
    /// The reason why no node can run the job, or why the job failed. An array has the first problem if all its tasks
    /// have it. The second one belongs to each task that failed. A task or run that has succeeded can have a warning.
    pub(super) problem: Option<Problem>,
    /// For a service that is down or keeps crashing, with how its last attempt has ended.
    pub(super) outage: Option<Box<(Outage, String)>>,
    pub(crate) ended_at: Option<Timestamp>,
    /// The array to which the job belongs as a task.
    pub(crate) task_of: Option<TaskOf>,
    pub(super) is_schedule: bool,
    /// Whether its files have waited for longer than ended jobs usually stay.
    pub(super) is_forgotten: bool,
    pub(super) retry_of: Option<ObjectId>,
    after: Box<[Dependency]>,
    group: Option<Box<str>>,
    /// The numbers of an array's tasks, as a range.
    numbers: Option<Box<str>>,
    /// Equal for ended jobs that did equal work.
    work: Option<CacheKey>,
    /// The latest count of the tasks, if the job is an array.
    pub(crate) tasks: Option<ArrayProgress>,
    /// The node of an attempt whose start was not reported. The attempt may run all the same.
    pub(super) claimed_on: Option<NodeId>,
    /// The latest attempts that ran, in the order of their fences.
    pub(crate) attempts: Box<[IndexedAttempt]>,
}

/// A problem of a job.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Problem {
    pub(crate) kind: AttentionKind,
    /// The reason, without the names of nodes and the numbers of attempts. So jobs with the same problem have the same
    /// text.
    pub(crate) text: Box<str>,
}

/// An attempt in the entry of its job.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct IndexedAttempt {
    pub(crate) number: u32,
    pub(crate) node: NodeId,
    pub(crate) phase: Phase,
    /// Start of the attempt, or the time of the claim if the executor did not report the start.
    pub(crate) started_at: Timestamp,
    pub(crate) ended_at: Option<Timestamp>,
    pub(crate) overlap: Overlapping,
}

/// Whether an attempt ran while another attempt of its job ran.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) enum Overlapping {
    /// No other attempt ran at the same time.
    #[default]
    No,
    /// Another attempt may have run at the same time.
    Perhaps,
    /// Another attempt certainly ran at the same time.
    Certainly,
}

impl IndexedJob {
    pub(crate) fn new(record: &Job, view: &ClusterView, now: Timestamp) -> Self {
        let tasks = record.tasks.as_ref().filter(|_| record.has_tasks()).map(|progress| ***progress);
        let task_of = record.submission.task_of;
        let pending = pending_reason(record, view, now, None);
        let claimed = record.current_attempt().filter(|(_, attempt)| attempt.phase() == Phase::Claimed);
        let problem = |kind, text: String| Problem { kind, text: text.chars().take(MAX_PROBLEM).collect() };
        let array = record.spec().array.as_ref().filter(|_| record.kind() == Kind::Array);
        Self {
            id: record.id,
            title: record.spec().title().into(),
            submitted_by: record.spec().submitted_by.as_deref().map(Box::from),
            submitted_at: record.submission.submitted_at,
            state: record.state(),
            waiting_for: pending.as_ref().map(|reason| reason.waiting_for),
            problem: match impossible(record, pending, view) {
                Some(text) => Some(problem(AttentionKind::NoFittingNode, text)),
                None if task_of.is_some() && record.state() == JobState::Succeeded => {
                    let mut notes = record.notes().into_iter().map(|counted| counted.note);
                    let doubt =
                        notes.find(|note| note.kind == NoteKind::KilledProcesses || !note.leaves_result_whole());
                    doubt.map(|note| problem(AttentionKind::Warning, note.to_string()))
                }
                None => failure(record).map(|text| problem(AttentionKind::Failed, text)),
            },
            outage: Outage::of(record, now)
                .map(|outage| Box::new((outage, first_clause(&last_end(record)).to_owned()))),
            ended_at: record.ended_at(),
            work: equal_work::key_of(record),
            retry_of: record.submission.retry_of.filter(|_| task_of.is_none()),
            after: record.spec().after.iter().copied().collect(),
            group: record.spec().group().filter(|_| record.submission.flow.is_none()).map(Box::from),
            numbers: array.map(|array| range_text(&array.numbers().unwrap_or_default()).into()),
            task_of,
            is_forgotten: record.is_uncollected()
                && record.ended_at().is_some_and(|end| end + DEFAULT_RETENTION <= now),
            is_schedule: record.spec().schedule.is_some(),
            tasks,
            claimed_on: claimed.map(|(_, attempt)| attempt.claim.executor.node),
            attempts: attempts_of(record),
        }
    }

    pub(super) fn is_array(&self) -> bool {
        self.numbers.is_some()
    }

    /// Returns the facts that decide which run counts.
    pub(super) fn fact(&self) -> Fact {
        let tasks = |range: &str| Tasks {
            numbers: numbers_of(range).unwrap_or_default().into_iter().collect(),
            have_all_succeeded: self.state == JobState::Succeeded,
            ..Tasks::default()
        };
        Fact {
            retry_of: self.retry_of,
            task_of: self.task_of.map(|task| task.array),
            group: self.group.as_deref().map(str::to_owned),
            after: self.after.iter().map(|after| (after.job, after.condition)).collect(),
            parts: self.numbers.as_deref().map(tasks).map_or(Parts::None, Parts::Tasks),
            ..Fact::new(self.id, self.state, self.submitted_at)
        }
    }

    /// Returns a short name for the job that all commands accept.
    pub(super) fn short_id(&self) -> String {
        let digits = |id: ObjectId| id.to_string().chars().take(8).collect::<String>();
        self.task_of.map_or_else(|| digits(self.id), |task| format!("{}.{}", digits(task.array), task.number))
    }

    /// Whether two attempts of the job ran at the same time.
    pub(super) fn overlapping(&self) -> Overlapping {
        self.attempts.iter().map(|attempt| attempt.overlap).max().unwrap_or_default()
    }
}

/// Returns why no live node can run the job, or any of its tasks.
fn impossible(record: &Job, pending: Option<PendingReason>, view: &ClusterView) -> Option<String> {
    let has_unfinished_tasks = record.tasks.as_ref().is_some_and(|progress| progress.tasks.unfinished() > 0);
    match pending {
        Some(reason) => (reason.waiting_for == WaitingFor::FittingNode).then_some(reason.sentence),
        None if has_unfinished_tasks && record.stop.is_none() => obstacle_of_tasks(record, view),
        None => None,
    }
}

/// Describes why a failed job failed, without node names and attempt numbers. Returns `None` for an array with failed
/// tasks: each of these has a reason of its own.
fn failure(record: &Job) -> Option<String> {
    if record.state() != JobState::Failed || record.is_removed() {
        return None;
    }
    if let Some(stop) = record.stop.as_ref().filter(|stop| stop.kind == StopKind::TimedOut) {
        return Some(if stop.reason.is_empty() { "time limit reached".to_owned() } else { stop.reason.clone() });
    }
    if record.has_tasks() || record.is_flow() {
        return None;
    }
    let Some(last) = record.representative_attempt() else { return Some("no attempt ran".to_owned()) };
    Some(match (last.outcome.phase, last.outcome.exit, last.outcome.reason.as_str()) {
        (Phase::Lost, _, _) => "too many attempts were lost with their nodes".to_owned(),
        (_, Some(exit), reason) if reason.is_empty() || last.has_only_circumstances() => exit.text(),
        (_, Some(exit), reason) => format!("{}: {}", exit.text(), first_clause(reason)),
        (_, None, "") => "failed without a reason".to_owned(),
        (_, None, reason) => first_clause(reason).to_owned(),
    })
}

/// Returns a reason without its details, such as the directories that were searched for a program.
fn first_clause(reason: &str) -> &str {
    reason.split("; ").next().unwrap_or(reason)
}

fn attempts_of(record: &Job) -> Box<[IndexedAttempt]> {
    let ran = |attempt: &Attempt| attempt.outcome.phase == Phase::Running || attempt.may_have_run();
    let mut order: Vec<(Dot, &Attempt)> = Vec::with_capacity(record.attempts.len());
    let own = record.attempts.iter().filter(|(dot, _)| record.reuse_of(**dot).is_none());
    order.extend(own.map(|(dot, attempt)| (*dot, &**attempt)).filter(|(_, attempt)| ran(attempt)));
    order.sort_unstable_by_key(|(dot, attempt)| (attempt.fence(), *dot));
    let omitted = order.len().saturating_sub(MAX_ATTEMPTS);
    let overlaps = if order.len() > 1 { record.overlaps() } else { Vec::new() };
    let time = |attempt: &Attempt| {
        let started_at = attempt.started_at.unwrap_or(attempt.claim.at);
        (started_at, (!attempt.is_live()).then_some(attempt.outcome.at.max(started_at)))
    };
    let overlap_of = |dot: Dot| {
        let pairs = overlaps.iter().filter(|pair| pair.first == dot || pair.second == dot);
        let kinds =
            pairs.map(|pair| if is_certain(record, pair) { Overlapping::Certainly } else { Overlapping::Perhaps });
        kinds.max().unwrap_or_default()
    };
    let shown = order[omitted..].iter().map(|(dot, attempt)| {
        let (started_at, ended_at) = time(attempt);
        IndexedAttempt {
            number: attempt.claim.number,
            node: attempt.claim.executor.node,
            phase: attempt.phase(),
            started_at,
            ended_at,
            overlap: overlap_of(*dot),
        }
    });
    shown.collect()
}

/// The entries of the index.
#[derive(Debug, Default)]
pub(crate) struct Jobs {
    /// The entries by submit time and id, each with the last round that found the job.
    entries: BTreeMap<ListCursor, (u32, IndexedJob)>,
    round: u32,
    /// The arrays and schedules whose tasks have entries, each with the round that read these, and the count of tasks
    /// at that time.
    tasks_read: BTreeMap<ObjectId, (u32, ArrayProgress)>,
    /// Whether the first round has not ended yet.
    pub(super) counting: bool,
    /// Whether every job that the cluster knows had an entry at the end of the last round.
    pub(crate) complete: bool,
}

impl Jobs {
    fn unread() -> Self {
        Self { counting: true, ..Self::default() }
    }

    /// Returns all entries, newest first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &IndexedJob> {
        self.entries.values().rev().map(|(_, job)| job)
    }

    /// Whether the job is an array whose tasks the index has not read completely.
    pub(super) fn lacks_tasks_of(&self, job: &IndexedJob) -> bool {
        job.is_array() && job.tasks.is_some() && !self.tasks_read.contains_key(&job.id)
    }

    /// Returns the jobs and tasks for which a later retry has succeeded or failed, or a later submit has succeeded.
    pub(super) fn superseded(&self) -> BTreeSet<ObjectId> {
        let retried_array = |job: &IndexedJob| Some((job.id, job.tasks.and(job.retry_of)?));
        let arrays: BTreeMap<ObjectId, ObjectId> = self.iter().filter_map(retried_array).collect();
        let of_task = |task: TaskOf| Some(arrays.get(&task.array)?.of_task(task.number));
        let earlier: BTreeMap<ObjectId, ObjectId> =
            self.iter().filter_map(|job| Some((job.id, job.task_of.map_or(job.retry_of, of_task)?))).collect();
        let (mut decided, mut superseded) = (BTreeSet::new(), BTreeSet::new());
        for job in self.iter().filter(|job| matches!(job.state, JobState::Succeeded | JobState::Failed)) {
            let runs = std::iter::successors(earlier.get(&job.id), |run| earlier.get(run)).take(earlier.len());
            let Some(first) = runs.inspect(|run| _ = superseded.insert(**run)).last() else { continue };
            // One job can be retried twice.
            if !decided.insert(first) {
                superseded.insert(job.id);
            }
        }
        superseded.extend(self.repaired_by_equal_work());
        superseded
    }

    /// Only a submit after the failure counts. Of equal jobs that were submitted together, each is meant to succeed.
    fn repaired_by_equal_work(&self) -> Vec<ObjectId> {
        let in_state = |state: JobState| self.iter().filter(move |job| job.state == state);
        let mut failures: BTreeMap<Option<CacheKey>, Vec<&IndexedJob>> = BTreeMap::new();
        for failure in in_state(JobState::Failed) {
            failures.entry(failure.work).or_default().push(failure);
        }
        let mut repaired = Vec::new();
        // The newest success comes first.
        for success in in_state(JobState::Succeeded) {
            for failure in failures.remove(&success.work).unwrap_or_default() {
                if failure.ended_at.is_some_and(|end| end <= success.submitted_at) {
                    repaired.push(failure.id);
                }
            }
        }
        repaired
    }

    fn insert(&mut self, record: &Job, view: &ClusterView, now: Timestamp) {
        if !record.is_listed() {
            return;
        }
        let cursor = ListCursor { submitted_at: record.submission.submitted_at, job: record.id };
        self.entries.insert(cursor, (self.round, IndexedJob::new(record, view, now)));
    }

    /// Returns the arrays and schedules whose tasks have changed since they were read.
    fn with_changed_tasks(&self) -> Vec<(ObjectId, ArrayProgress)> {
        let arrays = self.iter().filter_map(|job| Some((job.id, job.tasks?)));
        // A claimed task counts as running, so its start changes no count.
        let starting: BTreeSet<ObjectId> =
            self.iter().filter_map(|job| Some(job.claimed_on.and(job.task_of)?.array)).collect();
        arrays
            .filter(|(id, tasks)| {
                starting.contains(id) || self.tasks_read.get(id).is_none_or(|(_, read)| read != tasks)
            })
            .collect()
    }

    /// Ends a round. If all nodes have answered, removes the entries of expired jobs: the round has read them in vain.
    fn end_round(&mut self, complete: Option<bool>) {
        (self.counting, self.complete) = (false, complete == Some(true));
        if complete.is_none() {
            return;
        }
        let round = self.round;
        let found = self.entries.values().filter(|(found_in, job)| *found_in == round && job.tasks.is_some());
        let arrays: BTreeSet<ObjectId> = found.map(|(_, job)| job.id).collect();
        self.tasks_read.retain(|array, _| arrays.contains(array));
        // The tasks of an array that has not changed were not read again.
        let is_unchanged = |array| self.tasks_read.get(&array).is_some_and(|(read_in, _)| *read_in != round);
        self.entries.retain(|_, (found_in, job)| {
            *found_in == round || job.task_of.is_some_and(|task| is_unchanged(task.array))
        });
    }

    fn has_pending(&self) -> bool {
        self.entries.values().any(|(_, job)| job.state == JobState::Pending)
    }
}

#[cfg(test)]
impl Jobs {
    /// Creates an index of these records, for unit tests.
    pub(crate) fn of(records: &[Job], view: &ClusterView, now: Timestamp) -> Self {
        let mut jobs = Self { complete: true, ..Self::default() };
        records.iter().for_each(|record| jobs.insert(record, view, now));
        jobs
    }
}

/// The index of one node. Cloning it is cheap.
#[derive(Debug, Clone)]
pub(crate) struct JobIndex(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    jobs: RwLock<Jobs>,
    /// Whether the task runs.
    is_maintained: Mutex<bool>,
    /// Lets one reader compute at a time. Each computation goes through all jobs of the index.
    computing: Arc<tokio::sync::Mutex<()>>,
    /// Wakes the task.
    wanted: Notify,
    /// Grows by one when the task begins to read, and again when it has read. So it is odd while the task reads.
    reads: watch::Sender<u64>,
}

impl Default for JobIndex {
    fn default() -> Self {
        let reads = watch::channel(0).0;
        Self(Arc::new(Shared {
            jobs: RwLock::new(Jobs::unread()),
            is_maintained: Mutex::default(),
            computing: Arc::default(),
            wanted: Notify::new(),
            reads,
        }))
    }
}

impl JobIndex {
    /// Returns what `compute` makes of the entries, with the changes until now. If reading these takes too long, the
    /// result is based on older entries.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        app: &App,
        compute: impl FnOnce(&Jobs) -> T + Send + 'static,
    ) -> T {
        let mut reads = self.0.reads.subscribe();
        let before = *reads.borrow_and_update();
        self.0.wanted.notify_one();
        if !std::mem::replace(&mut *self.is_maintained(), true) {
            tokio::spawn(maintain(app.clone(), self.clone()));
        }
        // A read that has already begun may have missed the latest changes, so the next one counts.
        let next_read = before + 2 + before % 2;
        let _ = timeout(MAX_WAIT, reads.wait_for(|reads| *reads >= next_read)).await;
        let _turn = app.turn(Work::ManyJobs).await;
        let computing = Arc::clone(&self.0.computing).lock_owned().await;
        let shared = Arc::clone(&self.0);
        beside_runtime(move || {
            let _computing = computing;
            compute(&shared.jobs.read())
        })
        .await
    }

    fn is_maintained(&self) -> MutexGuard<'_, bool> {
        self.0.is_maintained.lock()
    }

    async fn update<T: Send + 'static>(&self, change: impl FnOnce(&mut Jobs) -> T + Send + 'static) -> T {
        let shared = Arc::clone(&self.0);
        beside_runtime(move || change(&mut shared.jobs.write())).await
    }

    /// Only the task writes, so it never waits here.
    fn count(&self) -> usize {
        self.0.jobs.read().entries.len()
    }
}

/// Runs work that takes long, or waits for the lock of the index.
///
/// `block_in_place` would move the node's other tasks to another thread each time. The allocator keeps a heap for each
/// thread, so the node's memory would spread over all of them.
async fn beside_runtime<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => result,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // The runtime shuts down, and drops this task too.
        Err(_) => std::future::pending().await,
    }
}

/// Fills the index until no client has asked for [`IDLE_TIMEOUT`], or until the node stops.
async fn maintain(app: App, index: JobIndex) {
    let mut changes = Changes { events: app.handle().events(), jobs: BTreeSet::new(), missed_events: false };
    let (mut next_round, mut next_read) = (Instant::now(), Instant::now());
    loop {
        let wanted = async {
            sleep_until(next_read).await;
            timeout(IDLE_TIMEOUT, index.0.wanted.notified()).await.is_ok()
        };
        let is_wanted = tokio::select! {
            () = app.stop().cancelled() => return,
            is_wanted = changes.collect_until(wanted) => is_wanted,
        };
        if !is_wanted {
            index.update(|jobs| *jobs = Jobs::unread()).await;
            *index.is_maintained() = false;
            return;
        }
        let begun = Instant::now();
        index.0.reads.send_modify(|reads| *reads += 1);
        let has_few_jobs = index.count() < PAGE as usize;
        if has_few_jobs || begun >= next_round || changes.missed_events || changes.jobs.len() > MAX_CHANGED {
            changes.jobs.clear();
            changes.missed_events = false;
            let complete = read_all(&app, &index).await;
            index.update(move |jobs| jobs.end_round(complete)).await;
            let pause = complete.map_or(Duration::ZERO, |_| ROUND_INTERVAL.max(begun.elapsed() * 10));
            next_round = Instant::now() + pause;
        } else {
            read_changed(&app, &index, std::mem::take(&mut changes.jobs)).await;
        }
        index.0.reads.send_modify(|reads| *reads += 1);
        next_read = Instant::now() + begun.elapsed() * PAUSE_FACTOR;
    }
}

/// The jobs that changed since they were last read.
struct Changes {
    events: broadcast::Receiver<(NodeId, Event)>,
    jobs: BTreeSet<ObjectId>,
    missed_events: bool,
}

impl Changes {
    /// Notes the jobs of all events until `end` is ready, and returns its result.
    async fn collect_until<T>(&mut self, end: impl Future<Output = T>) -> T {
        let mut end = pin!(end);
        loop {
            tokio::select! {
                result = &mut end => return result,
                received = self.events.recv() => match received {
                    Ok((_, event)) => match event.kind {
                        EventKind::Job { job, .. } | EventKind::Overlap { job, .. } => {
                            self.jobs.insert(job);
                        }
                        EventKind::Member { .. } | EventKind::Forgotten { .. } | EventKind::Rejected { .. } => {}
                    },
                    Err(RecvError::Lagged(_)) => self.missed_events = true,
                    Err(RecvError::Closed) => return end.await,
                },
            }
        }
    }
}

/// Reads all jobs, newest first. If there are too many, it also reads older ones that matter most to users. Returns
/// whether these are all, or `None` if nodes did not answer.
async fn read_all(app: &App, index: &JobIndex) -> Option<bool> {
    index.update(|jobs| jobs.round += 1).await;
    let snapshot = app.handle().snapshot();
    let replicas = snapshot.node_info.cluster.replicas as usize;
    let live = snapshot.view.values().filter(|member| member.is_live()).count();
    let most = if live <= replicas { MAX_JOBS } else { MAX_JOBS / live };
    let mut complete = read_list(app, index, JobFilter::default(), most).await;
    if complete == Some(false) {
        for state in [JobState::Running, JobState::Pending, JobState::Failed] {
            read_list(app, index, JobFilter { state: Some(state), ..JobFilter::default() }, most / 4).await;
        }
    }
    // A merge can add an attempt to a task without changing the counts of its array.
    read_list(app, index, JobFilter { overlapped: true, ..JobFilter::default() }, most / 4).await;
    for (array, tasks) in index.update(|jobs| jobs.with_changed_tasks()).await {
        let left = most.saturating_sub(index.count());
        let has_all = read_list(app, index, JobFilter { array: Some(array), ..JobFilter::default() }, left).await;
        if has_all == Some(true) {
            index.update(move |jobs| jobs.tasks_read.insert(array, (jobs.round, tasks))).await;
        }
        complete = complete.zip(has_all).map(|(all_jobs, all_tasks)| all_jobs && all_tasks);
    }
    complete
}

/// Reads up to `most` jobs that `filter` accepts. Returns whether these are all, or `None` if nodes did not answer.
async fn read_list(app: &App, index: &JobIndex, filter: JobFilter, most: usize) -> Option<bool> {
    let (mut after, mut count, mut all_answered) = (None, 0, true);
    while count < most {
        let listing = app.answer_about_many(app.handle().list_encoded(filter.clone(), after, PAGE)).await.ok()?;
        all_answered &= listing.missing.is_empty();
        count += listing.records.len();
        after = listing.next();
        let snapshot = app.handle().snapshot();
        let insert_all = move |jobs: &mut Jobs| {
            for record in &listing.records {
                jobs.insert(&record.decode().ok()?, &snapshot.view, snapshot.now.wall);
            }
            Some(())
        };
        index.update(insert_all).await?;
        if after.is_none() {
            return all_answered.then_some(true);
        }
    }
    all_answered.then_some(false)
}

async fn read_changed(app: &App, index: &JobIndex, changed: BTreeSet<ObjectId>) {
    let requests = changed.into_iter().map(|job| app.job(job.into()));
    let mut answers = stream::iter(requests).buffer_unordered(MAX_CONCURRENT_READS);
    while let Some(answer) = answers.next().await {
        let snapshot = app.handle().snapshot();
        if let Ok(answer) = answer {
            index.update(move |jobs| jobs.insert(&answer.record, &snapshot.view, snapshot.now.wall)).await;
        }
    }
    if index.update(|jobs| jobs.has_pending()).await {
        let pending = JobFilter { state: Some(JobState::Pending), ..JobFilter::default() };
        read_list(app, index, pending, PAGE as usize).await;
    }
}
