//! Submits the tasks of one command, and reports them until all have ended.
//!
//! Tasks are submitted in one of two ways:
//!
//! - **At once**, if all inputs are known and the nodes can apply all options. The tasks then survive this program.
//! - **Paced**, otherwise: this program submits a task when its input has arrived, its files are stored and a slot is
//!   free. It also applies `--delay` and `--halt`.

use std::collections::{BTreeSet, VecDeque};
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use flockwork_client::http::Client;
use flockwork_client::jobs::cancelling::cancel_all;
use flockwork_client::jobs::watcher::Watcher;
use flockwork_client::output::bars::with_spinner;
use flockwork_client::output::error::{Failure, Kind, Outcome, exit};
use flockwork_client::output::progress::Progress;
use flockwork_client::output::render::note;
use flockwork_client::session::Session;
use flockwork_client::settings::state::Growth;
use flockwork_client::signals::ctrl_c::CtrlC;
use flockwork_client::signals::termination::Termination;
use flockwork_client::spec_check::check;
use flockwork_model::array::MAX_TASKS;
use flockwork_model::dependency::{Condition, Dependency};
use flockwork_model::file::FileRef;
use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_model::spec::{Spec, Stdin};
use flockwork_run::submit::long_lists::GrowingList;
use flockwork_workspace::input_files::leases::is_whole;
use futures_util::future::{FutureExt, join_all};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until};

use super::files::cleanup::{self, Event};
use super::files::columns;
use super::files::returns::Returns;
use super::follower::{EndedTask, Follower, News};
use super::halt::{HaltRule, Tally};
use super::input::TaskInput;
use super::journal::{Delivery, Journal, Line, NotedTask};
use super::missing_dir;
use super::queue::InputQueue;
use super::report::{OTHER_ERROR, Report};
use super::results::ResultFiles;
use super::specs::{MAX_BLOCK_BYTES_IN_SPEC, Specs};
use super::task::{Task, TaskBuilder};

/// How long the command may take to cancel its tasks after a signal of [`Termination`].
const TERMINATION_TIMEOUT: Duration = Duration::from_secs(20);

/// The most submits at the same time. Each needs a connection.
const MAX_PARALLEL_SUBMITS: usize = 16;

/// The rules for starting tasks.
#[derive(Debug, Clone, Copy)]
pub(super) struct Pace {
    /// How many tasks run at once. `None`: as many as the nodes can run.
    pub(super) limit: Option<u32>,
    pub(super) delay: Option<Duration>,
    pub(super) halt: Option<HaltRule>,
    /// Whether each task needs an array of its own: for its slot, its block or its time.
    pub(super) is_one_by_one: bool,
    pub(super) has_bar: bool,
}

/// The parts of a command that decide what is submitted.
pub(super) struct Plan {
    pub(super) inputs: InputQueue,
    /// The number of inputs that were read before the start.
    pub(super) known_tasks: usize,
    /// The number of the last task, if these were all inputs.
    pub(super) last_task: Option<u32>,
    pub(super) builder: Arc<TaskBuilder>,
    pub(super) specs: Specs,
    pub(super) pace: Pace,
    pub(super) cleans_up: bool,
    /// The client for uploads. With `--cleanup`, it asks for a short lease.
    pub(super) uploader: Arc<Client>,
    /// When the upload of the files for all tasks began, while only a short lease keeps them.
    pub(super) shared_since: Option<SystemTime>,
    pub(super) journal: Rc<Journal>,
}

/// The way to [`cleanup::run`], and its result. `None` without `--cleanup`.
type CleanupLink = Option<(mpsc::UnboundedSender<Event>, oneshot::Receiver<Result<(), Failure>>)>;

struct Dispatcher<'a> {
    session: &'a Session,
    client: &'a Client,
    plan: Plan,
    follower: Follower<'a>,
    report: Report,
    tally: Tally,
    progress: Option<Progress>,
    list: GrowingList,
    cleanup: CleanupLink,
    /// The number of submitted tasks that have not ended.
    running: usize,
    /// The tasks that have ended before `--halt now` could stop them. They are reported no more than killed ones.
    surplus: BTreeSet<u32>,
    /// The slots of ended tasks, in the order of their ends.
    free_slots: VecDeque<u32>,
    /// The slots of the other tasks. Collected tasks can have equal ones.
    used_slots: Vec<u32>,
    has_returns: bool,
    has_submitted: bool,
    next_start: Instant,
    /// Whether no further task is submitted.
    is_stopped: bool,
    /// Whether the user or another command has cancelled the tasks.
    is_cancelled: bool,
}

/// Runs the tasks, and returns the exit code of the command. `outputs` are the files to which all tasks are reported.
pub(super) async fn run<'a>(
    session: &'a Session,
    watcher: Watcher<'a>,
    plan: Plan,
    report: Report,
    outputs: Vec<PathBuf>,
) -> Outcome {
    let client = watcher.client;
    let (sender, events) = mpsc::unbounded_channel();
    let (done, cleaned) = oneshot::channel();
    let cleanup = plan.cleans_up.then_some((sender, cleaned));
    let journal = Rc::clone(&plan.journal);
    let has_late_file = Rc::clone(&plan.specs.has_late_file);
    let cleaning = async {
        // After Ctrl-C, the command does not wait for the result.
        let _ = done.send(cleanup::run(client, events, outputs, &journal).await);
        std::future::pending().await
    };
    let mut termination = Termination::listen(report.has_joblog())?;
    let overdue = async {
        let code = termination.next().await;
        sleep(TERMINATION_TIMEOUT).await;
        code
    };
    let outcome = tokio::select! {
        biased;
        outcome = dispatch(session, watcher, plan, report, cleanup) => outcome,
        never = Box::pin(cleaning) => never,
        code = overdue => {
            note("stopped waiting; tasks may still run: see `flockwork ps`");
            Ok(code)
        }
    };
    if matches!(outcome, Ok(exit::CANCELLED)) && journal.is_kept() {
        note("to run the remaining tasks, repeat the command with --resume");
    }
    outcome.map(|code| if code == exit::SUCCESS && has_late_file.get() { exit::INCOMPLETE } else { code })
}

async fn dispatch<'a>(
    session: &'a Session,
    watcher: Watcher<'a>,
    plan: Plan,
    report: Report,
    cleanup: CleanupLink,
) -> Outcome {
    let client = watcher.client;
    let mut termination = Termination::listen(report.has_joblog())?;
    let is_serial = plan.pace.limit == Some(1);
    let returns = Returns::new(client, is_serial, plan.cleans_up, Rc::clone(&plan.journal));
    let mut dispatcher = Dispatcher {
        session,
        client,
        follower: Follower::new(watcher, report.order, is_serial, returns),
        report,
        tally: Tally::new(plan.pace.halt, plan.known_tasks),
        progress: plan.pace.has_bar.then(|| Progress::new(0)),
        plan,
        list: GrowingList::new(),
        cleanup,
        running: 0,
        surplus: BTreeSet::new(),
        free_slots: VecDeque::new(),
        used_slots: Vec::new(),
        has_returns: false,
        has_submitted: false,
        next_start: Instant::now(),
        is_stopped: false,
        is_cancelled: false,
    };
    for event in dispatcher.plan.journal.cleanup_events() {
        dispatcher.tell_cleanup(event);
    }
    let mut ctrl_c = CtrlC::listen()?;
    let Some(submitted) = ctrl_c.defer(dispatcher.submit_at_once()).await else { return Ok(exit::CANCELLED) };
    submitted?;
    loop {
        let Some(submitted) = ctrl_c.defer(dispatcher.submit_due()).await else { return Ok(exit::CANCELLED) };
        if let Err(failure) = submitted {
            dispatcher.plan.inputs.fail(failure);
        }
        tokio::select! {
            biased;
            () = ctrl_c.pressed() => break,
            code = termination.next() => {
                dispatcher.cancel("the command was ended by a signal").await?;
                // Tasks that have ended meanwhile belong into the joblog.
                while !dispatcher.advance().await? {}
                return Ok(code);
            }
            is_over = dispatcher.advance() => match is_over {
                Ok(false) => {}
                Ok(true) => return tokio::select! {
                    biased;
                    outcome = dispatcher.finish() => outcome,
                    () = ctrl_c.pressed() => Ok(exit::CANCELLED),
                },
                Err(failure) => {
                    if failure.kind == Kind::OutputClosed {
                        dispatcher.cancel("the output of the command was closed").await?;
                    }
                    return Err(with_advice(failure, dispatcher.advice()));
                }
            },
        }
    }
    (dispatcher.is_stopped, dispatcher.is_cancelled) = (true, true);
    let arrays = dispatcher.follower.open_arrays();
    let ending = async {
        while !dispatcher.advance().await? {}
        Ok(exit::CANCELLED)
    };
    tokio::select! {
        biased;
        code = ending => code,
        () = ctrl_c.cancels(client, &arrays) => Ok(exit::CANCELLED),
    }
}

fn with_advice(failure: Failure, advice: &str) -> Failure {
    if failure.kind == Kind::Unreachable { failure.with_hint(advice) } else { failure }
}

fn arrival_of(EndedTask { task, job, returned_bytes, .. }: &EndedTask) -> Event {
    let logs = job.attempts.iter().flat_map(|attempt| [attempt.stdout_bytes, attempt.stderr_bytes]).flatten();
    Event::Arrived {
        task: task.number,
        input_bytes: task.block_bytes as u64 + task.sent.as_ref().map_or(0, |sent| sent.bytes()),
        left_bytes: returned_bytes + logs.sum::<u64>(),
        results: task.results.iter().flat_map(ResultFiles::paths).collect(),
    }
}

impl Plan {
    /// Only an upload that outlasts the short lease gets that of `client`, because `--cleanup` could not free it early.
    async fn store_again(&self, client: &Client, block: Vec<u8>) -> Result<FileRef, Failure> {
        let since = SystemTime::now();
        let file = self.uploader.store_bytes(block.clone()).await?;
        if is_whole(&self.uploader, file, since).await? { Ok(file) } else { client.store_bytes(block).await }
    }

    /// Adds the inputs of the array that has `task`. If an input was freed after its short lease, it is stored again.
    async fn add_inputs(
        &mut self,
        client: &Client,
        spec: &mut Spec,
        task: &Task,
        input: Option<TaskInput>,
    ) -> Result<(), Failure> {
        let shared = spec.files_in.clone();
        if let Some(TaskInput { block: Some(block), block_upload, .. }) = input {
            match block_upload.and_then(|upload| upload.stored) {
                Some((file, since)) if is_whole(&self.uploader, file, since).await? => self.specs.add_block(spec, file),
                _ if block.len() <= MAX_BLOCK_BYTES_IN_SPEC => spec.stdin = Some(Stdin(block)),
                _ => self.specs.add_block(spec, self.store_again(client, block).await?),
            }
        }
        columns::add_files(client, spec, task).await?;
        let Some(since) = self.shared_since.take() else { return Ok(()) };
        let Some((inputs, project)) = self.specs.local.take() else { return Ok(()) };
        for file in shared.into_values() {
            if !is_whole(&self.uploader, file, since).await? {
                return inputs.store_with(Some(&self.uploader), project.as_ref()).await.map(drop);
            }
        }
        Ok(())
    }
}

impl Dispatcher<'_> {
    /// Submits all tasks if the nodes can pace them.
    async fn submit_at_once(&mut self) -> Result<(), Failure> {
        let Plan { inputs, builder, specs, pace, .. } = &self.plan;
        let halt = pace.halt.and_then(HaltRule::for_nodes);
        let has_earlier = inputs.iter().any(|input| input.earlier.is_some());
        if !inputs.is_complete() || has_earlier || pace.is_one_by_one || halt.is_some() != pace.halt.is_some() {
            return Ok(());
        }
        let tasks: Vec<Rc<Task>> =
            inputs.iter().map(|input| builder.build(input, 0).map(Rc::new)).collect::<Result<_, _>>()?;
        let chunks = specs.chunks(&tasks)?;
        // A node counts the tasks of one array. Arrays with files can be small, and must not wait for each other.
        if (halt.is_some() || tasks.iter().any(|task| task.has_files())) && chunks.len() > 1 {
            return Ok(());
        }
        let spec_of = |chunk: &&[Rc<Task>]| Spec { parallel: pace.limit, halt: halt.clone(), ..specs.array(chunk) };
        let arrays: Vec<Spec> = chunks.iter().map(spec_of).collect();
        arrays.iter().try_for_each(check)?;
        self.plan.inputs.clear();
        // Only one array runs at a time, so that together they keep the limit.
        let mut before = None;
        for (spec, chunk) in arrays.into_iter().zip(chunks) {
            before = Some(self.submit(spec, before, chunk).await?);
        }
        Ok(())
    }

    /// Returns how many further tasks may be submitted now, apart from `--delay`.
    fn room(&self) -> usize {
        let limit = self.plan.pace.limit.map_or(MAX_TASKS, |limit| limit as usize);
        // With `-k`, one slow task holds back the outputs of all later ones.
        let is_behind = self.follower.unread() >= limit.saturating_add(MAX_TASKS);
        if self.is_stopped || is_behind { 0 } else { limit.saturating_sub(self.running) }
    }

    /// Follows the first waiting tasks, as far as an earlier command has submitted them.
    fn collect_earlier(&mut self) -> Result<(), Failure> {
        let earlier: Vec<_> = self.plan.inputs.iter().map_while(|input| input.earlier).collect();
        if self.is_stopped {
            return Ok(());
        }
        if !earlier.is_empty() {
            note(&format!(
                "tasks that the earlier command has started, and that need not run again: {}",
                earlier.len()
            ));
        }
        for (input, earlier) in self.plan.inputs.take(earlier.len()).iter().zip(earlier) {
            let task = Rc::new(self.plan.builder.build(input, earlier.noted.slot)?);
            self.tell_cleanup(Event::Collected { array: earlier.array, task: task.number });
            self.follow(earlier.array, None, &[task]);
        }
        Ok(())
    }

    fn take_slot(&mut self, taken: &[u32]) -> u32 {
        let freed = std::iter::from_fn(|| self.free_slots.pop_front());
        freed
            .chain(1..=u32::MAX)
            .find(|slot| !self.used_slots.contains(slot) && !taken.contains(slot))
            .unwrap_or(u32::MAX)
    }

    /// Submits the waiting tasks for which there is room.
    async fn submit_due(&mut self) -> Result<(), Failure> {
        self.collect_earlier()?;
        let pace = self.plan.pace;
        let room = if self.next_start > Instant::now() { 0 } else { self.room() };
        // The first array goes alone, because it begins the list, and shows whether the nodes accept such tasks.
        let at_once = if pace.delay.is_none() && self.has_submitted { MAX_PARALLEL_SUBMITS } else { 1 };
        let room = if pace.is_one_by_one { room.min(at_once) } else { room };
        if pace.is_one_by_one && self.plan.inputs.len() < room {
            self.plan.inputs.receive().now_or_never();
        }
        let due = self.plan.inputs.iter().take(room).take_while(|input| input.earlier.is_none()).count();
        let inputs = self.plan.inputs.take(due);
        if pace.is_one_by_one && !inputs.is_empty() {
            self.submit_each(inputs).await?;
            self.next_start = Instant::now() + pace.delay.unwrap_or_default();
        } else if !inputs.is_empty() {
            let tasks: Vec<Rc<Task>> =
                inputs.iter().map(|input| self.plan.builder.build(input, 0).map(Rc::new)).collect::<Result<_, _>>()?;
            for chunk in self.plan.specs.chunks(&tasks)? {
                self.submit(self.plan.specs.array(chunk), None, chunk).await?;
            }
        }
        Ok(())
    }

    /// Submits an array for each input. Their requests travel at the same time, so that they share a round trip.
    async fn submit_each(&mut self, inputs: Vec<TaskInput>) -> Result<(), Failure> {
        let mut arrays: Vec<(Spec, [Rc<Task>; 1])> = Vec::new();
        let mut outcome = Ok(());
        for input in inputs {
            let taken: Vec<u32> = arrays.iter().map(|(_, [task])| task.slot).collect();
            match self.prepare_single(input, &taken).await {
                Ok(array) => arrays.push(array),
                Err(failure) => {
                    outcome = Err(failure);
                    break;
                }
            }
        }
        let (session, client) = (self.session, self.client);
        let sending = arrays.into_iter().map(|(spec, task)| async move {
            let submitted = missing_dir::submit(session, client, spec, &task).await;
            (submitted, task)
        });
        let mut refusal = None;
        for (submitted, task) in self.follower.during(join_all(sending)).await {
            match submitted {
                Ok(array) => self.record(array, None, &task, refusal.is_some()),
                Err(failure) => refusal = refusal.or(Some(failure)),
            }
        }
        refusal.map_or(outcome, Err)
    }

    /// Gives a task its slot, which is none of those `taken`, and its block.
    async fn prepare_single(&mut self, input: TaskInput, taken: &[u32]) -> Result<(Spec, [Rc<Task>; 1]), Failure> {
        let slot = self.take_slot(taken);
        let task = [Rc::new(self.plan.builder.build(&input, slot)?)];
        Ok((self.prepare(self.plan.specs.array(&task), None, &task, Some(input)).await?, task))
    }

    /// Submits an array, which waits for the end of the array `after`.
    async fn submit(&mut self, spec: Spec, after: Option<ObjectId>, tasks: &[Rc<Task>]) -> Result<ObjectId, Failure> {
        let spec = self.prepare(spec, after, tasks, None).await?;
        let array = self.follower.during(missing_dir::submit(self.session, self.client, spec, tasks)).await?;
        self.record(array, after, tasks, false);
        Ok(array)
    }

    fn growth_after(&self, tasks: &[Rc<Task>]) -> Growth {
        let is_last = tasks.last().map(|task| task.number) == self.plan.last_task;
        if is_last { Growth::Complete } else { Growth::Open }
    }

    /// Completes the spec of an array. `input` is that of its only task.
    async fn prepare(
        &mut self,
        mut spec: Spec,
        after: Option<ObjectId>,
        tasks: &[Rc<Task>],
        input: Option<TaskInput>,
    ) -> Result<Spec, Failure> {
        spec.key = self.list.next_key(tasks[0].number, self.growth_after(tasks));
        spec.after.extend(after.map(|job| Dependency { job, condition: Condition::Ended }));
        self.follower.during(self.plan.add_inputs(self.client, &mut spec, &tasks[0], input)).await?;
        check(&spec)?;
        for dir in tasks.iter().filter_map(|task| task.dir.as_ref()) {
            // If the directory stays missing, the task fails and says so.
            let _ = std::fs::create_dir_all(dir);
        }
        Ok(spec)
    }

    /// Notes a submitted array, and follows it. After a gap, which a refused array has left, the list stays incomplete.
    fn record(&mut self, id: ObjectId, after: Option<ObjectId>, tasks: &[Rc<Task>], follows_gap: bool) {
        let growth = if follows_gap { Growth::Open } else { self.growth_after(tasks) };
        let last = &tasks[tasks.len() - 1];
        // The next array names the files for all tasks, but not always those of this batch.
        let for_shared = if self.plan.specs.has_shared_files() { last.number.saturating_add(1) } else { 0 };
        let kept_until = last.sent.as_ref().map_or(0, |sent| sent.directory.last_task).max(for_shared);
        let noted = |task: &Rc<Task>| NotedTask { number: task.number, slot: task.slot, fingerprint: task.fingerprint };
        let noted = tasks.iter().map(noted).collect();
        self.plan.journal.write(&Line::Submitted { array: id, cleans_up: self.plan.cleans_up, tasks: noted });
        self.list.add(self.session, id, tasks[0].number, growth);
        let numbers = tasks.iter().map(|task| task.number).collect();
        self.tell_cleanup(Event::Submitted { array: id, tasks: numbers, kept_until });
        self.follow(id, after, tasks);
        self.has_submitted = true;
    }

    fn follow(&mut self, array: ObjectId, after: Option<ObjectId>, tasks: &[Rc<Task>]) {
        self.follower.add(array, after, tasks);
        self.used_slots.extend(tasks.iter().map(|task| task.slot).filter(|slot| *slot > 0));
        self.has_returns |= tasks.iter().any(|task| task.returns_files());
        self.running += tasks.len();
        self.progress.iter().for_each(|progress| progress.add(tasks.len()));
    }

    /// Waits until news were handled or a task may be due. Returns whether the command has ended.
    async fn advance(&mut self) -> Result<bool, Failure> {
        if self.is_stopped {
            // This also stops the uploads.
            self.plan.inputs.clear();
        }
        if self.plan.inputs.is_exhausted() && !self.is_cancelled {
            self.list.complete(self.session);
        }
        let (inputs, is_idle) = (&self.plan.inputs, self.follower.is_idle());
        let (has_waiting, is_complete) = (inputs.len() > 0, inputs.is_complete());
        if is_idle && (self.is_stopped || (is_complete && !has_waiting)) {
            return Ok(true);
        }
        let has_room = self.room() > 0;
        let news = tokio::select! {
            biased;
            news = self.follower.next(), if !is_idle => news?,
            () = sleep_until(self.next_start), if has_room && has_waiting => return Ok(false),
            () = self.plan.inputs.receive(), if has_room && !has_waiting && !is_complete => return Ok(false),
        };
        if let Some(news) = news {
            self.handle(news).await?;
        }
        // The slots of all tasks that have ended during the last submit are filled together.
        while self.plan.pace.is_one_by_one
            && let Some(news) = self.follower.next().now_or_never().transpose()?.flatten()
        {
            self.handle(news).await?;
        }
        Ok(false)
    }

    async fn handle(&mut self, news: News) -> Result<(), Failure> {
        match news {
            News::Ended(task, state) => {
                self.running -= 1;
                if let Some(at) = self.used_slots.iter().position(|slot| *slot == task.slot) {
                    self.free_slots.push_back(self.used_slots.swap_remove(at));
                }
                if state == JobState::Cancelled && self.is_stopped {
                    self.tell_cleanup(Event::Halted(task.number));
                    return Ok(());
                }
                if self.tally.is_surplus(state != JobState::Succeeded) {
                    self.surplus.insert(task.number);
                    return Ok(());
                }
                self.progress.iter_mut().for_each(|progress| progress.count_next(state));
                if let Some(rule) = self.tally.count(task.number, state != JobState::Succeeded) {
                    note(&format!("--halt ends the command, because task {} has ended: {}", task.number, task.command));
                    self.is_stopped = true;
                    if rule.stops_running {
                        cancel_all(self.client, &self.follower.open_arrays(), "--halt").await?;
                    }
                }
            }
            News::Output(ended) if self.surplus.contains(&ended.task.number) => {
                self.tell_cleanup(Event::Halted(ended.task.number));
            }
            News::Output(ended) => {
                let number = ended.task.number;
                let delivery = match &ended.missing {
                    // `--cleanup` must leave the files that the nodes have kept.
                    None if ended.job.incomplete => Delivery::Partial,
                    None => Delivery::Whole,
                    Some(failure) if failure.kind != Kind::Failed => Delivery::Broken,
                    Some(_) => Delivery::Partial,
                };
                let arrival = arrival_of(&ended);
                let _noted =
                    self.plan.journal.note_write(ended.task.results.iter().flat_map(ResultFiles::paths).collect());
                let exit_code = self.follower.returns.during(self.report.take(*ended)).await?;
                self.tally.set_exit_code(number, exit_code);
                self.plan.journal.write(&Line::Reported { task: number, delivery });
                if delivery == Delivery::Whole {
                    self.tell_cleanup(arrival);
                }
            }
            News::Cancelled if self.tally.is_halted() || self.is_cancelled => {}
            News::Cancelled => self.cancel("another part of the same command was cancelled").await?,
        }
        Ok(())
    }

    /// Says how to get the results after the cluster was out of reach.
    fn advice(&self) -> &'static str {
        if self.plan.journal.is_kept() {
            "the submitted tasks are not affected: the same command with --resume collects them"
        } else if self.has_returns {
            "the submitted tasks are not affected: `flockwork fetch last --follow` copies their files, and then \
             `flockwork logs last` shows their output"
        } else {
            "the submitted tasks are not affected: `flockwork wait last` waits again, and then \
             `flockwork logs last` shows their output"
        }
    }

    fn tell_cleanup(&self, event: Event) {
        if let Some((events, _)) = &self.cleanup {
            // If the cleanup has failed, `finish` says so.
            let _ = events.send(event);
        }
    }

    /// Cancels the submitted tasks, and submits no further one.
    async fn cancel(&mut self, reason: &str) -> Result<(), Failure> {
        (self.is_stopped, self.is_cancelled) = (true, true);
        cancel_all(self.client, &self.follower.open_arrays(), reason).await?;
        Ok(())
    }

    async fn finish(self) -> Outcome {
        if self.is_cancelled {
            return Ok(exit::CANCELLED);
        }
        self.follower.returns.mark_collected().await;
        self.tell_cleanup(Event::End);
        if let Some((events, cleaned)) = self.cleanup {
            drop(events);
            if let Ok(Err(failure)) = with_spinner("removing the files from the cluster", cleaned).await {
                return Err(failure);
            }
        }
        self.plan.inputs.finish()?;
        if !self.report.is_incomplete && !self.is_stopped {
            self.plan.journal.delete();
        }
        let of_results = if self.report.is_incomplete { OTHER_ERROR } else { self.report.code_of_successes };
        let code = self.tally.exit_code();
        Ok(if code == exit::SUCCESS { of_results } else { code })
    }
}
