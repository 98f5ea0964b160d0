//! Follows the tasks of several arrays: says when each has ended, and reads its output.
//!
//! - A [`Watcher`] says which tasks have ended, and reads each array about once a second. If its counts show that an event
//!   was lost, the list of its tasks is read.
//! - The files of a task are copied at its end, whatever the order. Its output is reported after they have arrived.
//! - One request reads the short outputs of all tasks that have succeeded meanwhile. Other outputs have a request each.
//! - Only a few large outputs are in memory at once.
//! - All requests are stored futures, so the caller may stop waiting for [`Follower::next`] at any time.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use flockwork_client::http::Client;
use flockwork_client::jobs::watcher::{Update, Watcher, wait_once};
use flockwork_client::output::error::{Failure, Kind};
use flockwork_client::output::render::OutputForm;
use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_model::wire::Stream;
use flockwork_run::logs::{FailedOutput, LogEnd, LogReader};
use flockwork_views::{JobView, LogLine, MAX_JOBS_PER_READ, ShortJobView};
use futures_util::future::{FutureExt, LocalBoxFuture};
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::sleep;

use super::files::returns::{Returned, Returns, SMALL_BYTES};
use super::task::Task;

/// How many outputs are read at once.
const MAX_READERS: usize = 8;

/// The same for outputs that are known to be small.
const MAX_SMALL_READERS: usize = 24;

/// How many jobs stay in memory between their files and their output. With `-k`, all tasks can wait for a slow one.
const MAX_KEPT_JOBS: usize = 1_000;

/// How many outputs are read at once while their tasks run.
const MAX_LIVE_READERS: usize = 256;

/// How often the counts of the arrays are read.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The same if the arrays take turns. It gives 50 requests a second.
const SHARED_CHECK_INTERVAL: Duration = Duration::from_millis(320);

/// How many arrays are checked at once.
const MAX_CHECKS: usize = 8;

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
    /// While the tasks run, in complete lines.
    LiveLines,
}

impl Order {
    pub(super) fn is_live(self) -> bool {
        matches!(self, Self::Live | Self::LiveLines)
    }
}

/// A task that has ended.
#[derive(Debug)]
pub(super) struct EndedTask {
    pub(super) task: Rc<Task>,
    pub(super) job: JobView,
    /// The output, unless it was already printed.
    pub(super) stdout: Vec<u8>,
    pub(super) stderr: Vec<u8>,
    /// The size of the files of `--return`.
    pub(super) returned_bytes: u64,
    /// Why some of the output or of these files is missing.
    pub(super) missing: Option<Failure>,
}

/// A change of the followed tasks.
#[derive(Debug)]
pub(super) enum News {
    /// The task runs no more. With the state `Cancelled`, no output follows.
    Ended(Rc<Task>, JobState),
    /// The output of a task, after its end was reported.
    Output(Box<EndedTask>),
    /// A whole array was cancelled.
    Cancelled,
}

/// An array with tasks that have not ended.
#[derive(Debug)]
struct OpenArray {
    id: ObjectId,
    /// The array for which it waits.
    after: Option<ObjectId>,
    tasks: BTreeMap<u32, Rc<Task>>,
    /// The number of its other tasks.
    ended: usize,
    /// The number of ended tasks when the array was last read.
    counted: usize,
    is_being_checked: bool,
}

/// The state of an array, and of those of its tasks that have begun.
#[derive(Debug)]
struct Check {
    array: ObjectId,
    state: JobState,
    /// The number of tasks that have succeeded or failed, as the array counts them.
    finished: usize,
    tries: u32,
    tasks: Vec<ShortJobView>,
}

type Requests<'a, T> = FuturesUnordered<LocalBoxFuture<'a, Result<T, Failure>>>;

/// For each task, its whole output with its job in the last line, or `None` if it needs a request of its own.
type ShortOutputs = BTreeMap<u32, Option<Vec<LogLine>>>;

/// Follows the arrays of one command.
pub(super) struct Follower<'a> {
    client: &'a Client,
    watcher: Watcher<'a>,
    pub(super) returns: Returns<'a>,
    /// The tasks whose files are being copied. With a live order, their outputs can be complete before.
    returning: BTreeMap<u32, Option<EndedTask>>,
    /// The outcomes of these copies, until the outputs are read.
    returned: BTreeMap<u32, Result<u64, Failure>>,
    /// The jobs that these copies have read.
    jobs: BTreeMap<u32, JobView>,
    order: Order,
    /// Whether one task runs at a time. The outputs then keep the order of the inputs, also if events do not.
    is_serial: bool,
    /// The key is [`key_of`] the array.
    arrays: BTreeMap<u128, OpenArray>,
    /// The tasks whose output is not being read yet, with their arrays.
    unread: BTreeMap<u32, (ObjectId, Rc<Task>)>,
    /// Those of them that have an output.
    readable: BTreeSet<u32>,
    /// At most one request, so that the next one has all tasks that end meanwhile.
    reading_many: Requests<'a, ShortOutputs>,
    short_outputs: ShortOutputs,
    reading: Requests<'a, EndedTask>,
    /// With [`Order::Input`]: the tasks that are read, with their outputs until it is their turn.
    held: BTreeMap<u32, Option<EndedTask>>,
    checks: Requests<'a, Check>,
    news: VecDeque<News>,
}

impl<'a> Follower<'a> {
    pub(super) fn new(watcher: Watcher<'a>, order: Order, is_serial: bool, returns: Returns<'a>) -> Self {
        Self {
            client: watcher.client,
            watcher,
            returns,
            returning: BTreeMap::new(),
            returned: BTreeMap::new(),
            jobs: BTreeMap::new(),
            order: if is_serial && order == Order::Ended { Order::Input } else { order },
            is_serial,
            arrays: BTreeMap::new(),
            unread: BTreeMap::new(),
            readable: BTreeSet::new(),
            reading_many: Requests::new(),
            short_outputs: BTreeMap::new(),
            reading: Requests::new(),
            held: BTreeMap::new(),
            checks: Requests::new(),
            news: VecDeque::new(),
        }
    }

    /// Follows these tasks of a submitted array. Their numbers are higher than those of earlier calls.
    pub(super) fn add(&mut self, id: ObjectId, after: Option<ObjectId>, tasks: &[Rc<Task>]) {
        self.unread.extend(tasks.iter().map(|task| (task.number, (id, Rc::clone(task)))));
        let new = OpenArray { id, after, tasks: BTreeMap::new(), ended: 0, counted: 0, is_being_checked: false };
        let array = self.arrays.entry(key_of(id)).or_insert(new);
        array.tasks.extend(tasks.iter().map(|task| (task.number, Rc::clone(task))));
        // An array that waits for another one has no news, and reading it can cost a megabyte.
        if after.is_none_or(|before| !self.arrays.contains_key(&key_of(before))) {
            self.watcher.watch(id);
        }
    }

    /// Runs `work`. Meanwhile, events are kept and downloads continue.
    pub(super) async fn during<T>(&mut self, work: impl Future<Output = T>) -> T {
        self.returns.during(self.watcher.during(Box::pin(work))).await
    }

    /// The ids of the arrays with tasks that have not ended.
    pub(super) fn open_arrays(&self) -> Vec<String> {
        self.arrays.values().map(|array| array.id.to_string()).collect()
    }

    /// The number of tasks whose output is not being read yet.
    pub(super) fn unread(&self) -> usize {
        self.unread.len()
    }

    /// Whether all news about all tasks were returned.
    pub(super) fn is_idle(&self) -> bool {
        self.arrays.is_empty()
            && self.unread.is_empty()
            && self.reading.is_empty()
            && self.returning.is_empty()
            && self.news.is_empty()
    }

    /// Returns `None` if the follower is idle.
    pub(super) async fn next(&mut self) -> Result<Option<News>, Failure> {
        loop {
            if !self.news.is_empty() || self.is_idle() {
                return Ok(self.news.pop_front());
            }
            self.start_requests();
            tokio::select! {
                Some(task) = self.reading.next() => self.handle_output(task?),
                Some(outputs) = self.reading_many.next() => self.short_outputs.extend(outputs?),
                Some(returned) = self.returns.next() => self.handle_returned(returned),
                update = self.watcher.next(), if self.checks.len() < MAX_CHECKS => self.handle_update(update?),
                Some(check) = self.checks.next() => self.handle_check(check?)?,
            }
        }
    }

    /// The output of this task is read only while fewer others are.
    fn max_readers(&self, task: u32) -> usize {
        match (self.order.is_live(), self.is_serial) {
            (true, true) => 1,
            (true, false) => MAX_LIVE_READERS,
            (false, _) if self.jobs.get(&task).is_some_and(|job| output_bytes(job) <= SMALL_BYTES) => MAX_SMALL_READERS,
            (false, _) => MAX_READERS,
        }
    }

    fn start_requests(&mut self) {
        let is_in_order = self.is_serial || self.order == Order::Input;
        while let Some(&number) = self.readable.first()
            && self.reading.len().max(self.held.len()) < self.max_readers(number)
            && (!is_in_order || self.unread.keys().next() == Some(&number))
        {
            if self.may_be_short(number) {
                self.request_short_outputs();
                break;
            }
            self.readable.remove(&number);
            let whole = self.short_outputs.remove(&number).flatten();
            let Some((array, task)) = self.unread.remove(&number) else { continue };
            self.held.extend((self.order == Order::Input).then_some((number, None)));
            self.reading
                .push(read_task(self.client, array, task, self.jobs.remove(&number), whole, self.order).boxed_local());
        }
        self.watcher.poll_timeout = if self.watcher.takes_turns() { SHARED_CHECK_INTERVAL } else { CHECK_INTERVAL };
    }

    /// Whether the request for many outputs has yet to try this task. A task whose job is known needs at most one request.
    fn may_be_short(&self, task: u32) -> bool {
        let is_known = self.short_outputs.contains_key(&task) || self.jobs.contains_key(&task);
        !self.order.is_live() && !is_known && self.unread.contains_key(&task)
    }

    fn request_short_outputs(&mut self) {
        if self.reading_many.is_empty() {
            let next = self.readable.iter().take(MAX_JOBS_PER_READ).filter(|task| self.may_be_short(**task));
            let tasks = next.map(|task| self.unread[task].0.of_task(*task)).collect();
            self.reading_many.push(read_short_outputs(self.client, tasks).boxed_local());
        }
    }

    fn handle_returned(&mut self, (number, copied): Returned) {
        let bytes = copied.map(|(job, bytes)| {
            if !self.order.is_live() && self.jobs.len() < MAX_KEPT_JOBS {
                self.jobs.insert(number, job);
            }
            bytes
        });
        self.returned.insert(number, bytes);
        match self.returning.remove(&number).flatten() {
            Some(ended) => self.handle_output(ended),
            None => self.set_readable(number),
        }
    }

    fn handle_output(&mut self, mut ended: EndedTask) {
        match self.returned.remove(&ended.task.number) {
            Some(Ok(bytes)) => ended.returned_bytes = bytes,
            Some(Err(failure)) => ended.missing = Some(failure),
            None => {}
        }
        if ended.job.state == JobState::Cancelled {
            // Only a task that was followed while it ran can be cancelled here. The check of its array reports it.
            self.held.remove(&ended.task.number);
        } else if self.order == Order::Input {
            self.held.insert(ended.task.number, Some(ended));
        } else {
            self.end(ended.job.id.without_task_number(), ended.task.number, ended.job.state);
            match self.returning.get_mut(&ended.task.number) {
                Some(waiting) => *waiting = Some(ended),
                None => self.news.push_back(News::Output(Box::new(ended))),
            }
        }
        while let Some(first) = self.held.first_entry().filter(|first| first.get().is_some()) {
            self.news.extend(first.remove().map(|ended| News::Output(Box::new(ended))));
        }
    }

    fn handle_update(&mut self, update: Update) {
        match update {
            Update::Ended(id, _) if self.arrays.contains_key(&key_of(id)) => self.watcher.watch(id),
            Update::Ended(_, JobState::Cancelled) => {}
            Update::Ended(id, state) => self.end(id.without_task_number(), id.task_number(), state),
            Update::Read(read) => {
                let JobView { id, state, tasks, .. } = read.0;
                let Some(array) = self.arrays.get_mut(&key_of(id)) else { return };
                // An event can be a little slower than the counts, so it has time until the next read.
                let has_lost_event = array.counted > array.ended;
                array.counted = tasks.map_or(0, |tasks| tasks.ended() as usize);
                if state == JobState::Succeeded && tasks.is_some_and(|tasks| tasks.succeeded == tasks.total()) {
                    for number in array.tasks.keys().copied().collect::<Vec<_>>() {
                        self.end(key_of(id), number, state);
                    }
                } else if state.is_terminal() || (self.order.is_live() || has_lost_event) && !array.is_being_checked {
                    array.is_being_checked = true;
                    let finished = tasks.map_or(0, |tasks| tasks.succeeded + tasks.failed) as usize;
                    let check = Check { array: id, state, finished, tries: 0, tasks: Vec::new() };
                    self.checks.push(list_tasks(self.client, check).boxed_local());
                }
            }
        }
    }

    fn handle_check(&mut self, check: Check) -> Result<(), Failure> {
        let key = key_of(check.array);
        for (number, state) in check.tasks.iter().filter_map(|task| Some((task.number?, task.state))) {
            match state {
                JobState::Succeeded | JobState::Failed => self.end(key, number, state),
                JobState::Running if self.order.is_live() => self.set_readable(number),
                JobState::Running | JobState::Pending | JobState::Cancelled => {}
            }
        }
        let Some(array) = self.arrays.get_mut(&key) else { return Ok(()) };
        array.is_being_checked = false;
        if !check.state.is_terminal() {
            return Ok(());
        }
        // A task that a stale list lacks must not pass for a cancelled one.
        let listed = check.tasks.iter().filter(|task| matches!(task.state, JobState::Succeeded | JobState::Failed));
        if listed.count().max(array.ended) < check.finished {
            if check.tries == MAX_TRIES {
                return Err(Failure::new(Kind::Unreachable, format!("no node lists all tasks of {}", check.array)));
            }
            self.checks.push(list_tasks(self.client, check).boxed_local());
            return Ok(());
        }
        let never_ended: Vec<u32> = array.tasks.keys().copied().collect();
        self.news.extend((check.state == JobState::Cancelled).then_some(News::Cancelled));
        never_ended.into_iter().for_each(|number| self.end(key, number, JobState::Cancelled));
        Ok(())
    }

    /// Reports the end of a task, unless that was done.
    fn end(&mut self, key: u128, number: u32, state: JobState) {
        let Some(array) = self.arrays.get_mut(&key) else { return };
        let Some(task) = array.tasks.remove(&number) else { return };
        array.ended += 1;
        let id = array.id;
        if array.tasks.is_empty() {
            self.arrays.remove(&key);
            self.watcher.forget(id);
            for next in self.arrays.values().filter(|next| next.after == Some(id)) {
                self.watcher.watch(next.id);
            }
        }
        if state == JobState::Cancelled {
            self.unread.remove(&number);
            self.readable.remove(&number);
        } else if !task.returns_files() {
            self.set_readable(number);
        } else {
            self.returning.insert(number, None);
            self.returns.add(id, Rc::clone(&task));
        }
        self.news.push_back(News::Ended(task, state));
    }

    fn set_readable(&mut self, number: u32) {
        self.readable.extend(self.unread.contains_key(&number).then_some(number));
    }
}

/// Returns the part that the ids of all tasks of an array share.
fn key_of(array: ObjectId) -> u128 {
    array.of_task(0).without_task_number()
}

/// Lists the tasks of an array that was just read.
async fn list_tasks(client: &Client, check: Check) -> Result<Check, Failure> {
    sleep(RETRY_DELAY * check.tries).await;
    let mut tasks = Vec::new();
    client.tasks(check.array).rows().for_each(|task| tasks.push(task)).await?;
    Ok(Check { tasks, tries: check.tries + 1, ..check })
}

fn captured_bytes(reader: &LogReader<'_>) -> u64 {
    reader.captured.iter().flatten().map(|(_, piece)| piece.len() as u64).sum()
}

fn output_bytes(job: &JobView) -> u64 {
    job.representative_attempt().map_or(0, |of| of.stdout_bytes.unwrap_or(0) + of.stderr_bytes.unwrap_or(0))
}

/// The result has the first of the `tasks`, and the further ones that have fitted into the response.
async fn read_short_outputs(client: &Client, tasks: Vec<ObjectId>) -> Result<ShortOutputs, Failure> {
    let logs = match client.short_logs_with_jobs(&tasks).await {
        Ok(answer) if !answer.logs.is_empty() => answer.logs,
        // The request for one task retries, and reports the cause.
        Ok(_) => vec![None],
        Err(failure) => {
            if failure.kind == Kind::Unreachable && !client.has_live_node().await {
                return Err(failure);
            }
            tasks.iter().map(|_| None).collect()
        }
    };
    let has_job = |lines: &Vec<LogLine>| matches!(lines.last(), Some(LogLine::End { job: Some(_), .. }));
    Ok(tasks.iter().zip(logs).map(|(task, lines)| (task.task_number(), lines.filter(has_job))).collect())
}

/// Reads the output of a task, unless it is there as a `whole`. With a live order, prints it until the task has ended.
async fn read_task(
    client: &Client,
    array: ObjectId,
    task: Rc<Task>,
    ended: Option<JobView>,
    whole: Option<Vec<LogLine>>,
    order: Order,
) -> Result<EndedTask, Failure> {
    let id = array.of_task(task.number);
    let mut reader = LogReader::new(client, id, OutputForm::Table);
    if order.is_live() {
        task.announce()?;
        // An empty tag makes the reader print complete lines.
        reader.tag = (order == Order::LiveLines).then(|| task.tag.clone());
        reader.adds_last_line_end = false;
        reader.keep_to_one_run(FailedOutput::Kept);
        let job = reader.follow().await?;
        let missing = reader.incomplete(Some(&job));
        return Ok(EndedTask { task, job, stdout: Vec::new(), stderr: Vec::new(), returned_bytes: 0, missing });
    }
    reader.captured = Some(Vec::new());
    if let Some(lines) = whole {
        reader.show_whole(lines).await?;
    }
    // After a node died, another one may answer that does not know yet how the task has ended, or what it has written.
    let job = match reader.take_success()?.or(ended) {
        Some(job) => job,
        None => wait_once(client, id, None).await?.0,
    };
    let bytes = output_bytes(&job);
    let mut missing = None;
    for tries in 1.. {
        // A node reports a success together with the size of the output.
        if tries == 1 && captured_bytes(&reader) == bytes && job.state == JobState::Succeeded && !job.removed {
            break;
        }
        let why = match reader.read(false).await? {
            LogEnd::Broken(why) => why,
            LogEnd::Complete => {
                missing = reader.incomplete(None);
                let read = captured_bytes(&reader);
                if missing.is_some() || read >= bytes {
                    break;
                }
                format!("no node has sent more than {read} of {bytes} bytes of task {}", task.number)
            }
        };
        if tries == MAX_TRIES {
            return Err(Failure::new(Kind::Unreachable, why));
        }
        sleep(RETRY_DELAY * tries).await;
    }
    let (mut stdout, mut stderr) = (Vec::new(), Vec::new());
    for (stream, bytes) in reader.captured.take().unwrap_or_default() {
        if stream == Stream::Stdout { &mut stdout } else { &mut stderr }.extend(bytes);
    }
    Ok(EndedTask { task, job, stdout, stderr, returned_bytes: 0, missing })
}
