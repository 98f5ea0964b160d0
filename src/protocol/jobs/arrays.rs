//! Decides which tasks of an array exist, which are stopped, and when the array has ended.
//!
//! - The owner of an array creates its tasks late: only as many are unfinished at a time as the cluster needs to be
//!   busy. So a large array takes little memory before it runs, and other jobs wait behind few of its tasks.
//! - The owner counts the tasks that it holds. It stores the counts in the record of the array at most once a second,
//!   so that every node can show how far the array is. Each write copies the lines, so long lists are counted less often.
//! - After a network partition, both sides may have created tasks. A task has the same id everywhere, so it is one job.
//!   The side without a majority begins with the last task, so that fewer tasks run twice.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flockwork_model::array::group::refresh_interval;
use flockwork_model::array::{ArrayProgress, Halt, TaskCounts, TaskOf};
use flockwork_model::id::ObjectId;
use flockwork_model::job::{Changes, Job, StopKind, Submission};
use flockwork_model::member::ClusterView;
use flockwork_model::notes::Notes;
use flockwork_model::shape::Shape;
use flockwork_model::time::{Moment, Now, Timestamp};

use super::autoscale::WaitingJobs;
use super::shape_windows::ShapeWindows;
use super::task_notes::TaskNotes;
use super::task_plan::{ARRAY_HALTED, ARRAY_STOPPED, TaskPlan};
use crate::sabotage::{Bug, Sabotage};

/// The number of unfinished tasks for each slot of the cluster. With two, the next task is ready when one ends.
const TASKS_PER_SLOT: u32 = 2;
/// The period over which the ended tasks are counted. The owner creates that many more tasks in advance, because short
/// tasks end faster than new ones can be stored.
const RATE_PERIOD: Duration = Duration::from_millis(100);
/// At most so many more tasks are created in advance while tasks are reused. Each lookup then covers many of them.
const MAX_TASKS_FOR_REUSE: u32 = 384;
/// How often the counts of an array that runs are stored.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// How often an array or a schedule checks whether its owner has memory and quota for more tasks again.
pub const MEMORY_CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The memory for the specs of the tasks that are created at once, in bytes. Their creation causes the next steps.
const MAX_CREATED_BYTES: usize = 2 << 20;
/// The number of these tasks. The owner answers no probe meanwhile, so thousands would make it a suspect.
const MAX_CREATED_TASKS: u32 = 512;

/// The arrays that this node runs as their owner.
#[derive(Debug, Default)]
pub struct Arrays {
    running: BTreeMap<ObjectId, RunningArray>,
    changed: BTreeSet<ObjectId>,
    /// The size of the lines of all running arrays.
    line_bytes: usize,
    /// The plan that was read last of an array that does not run. A cancel of many tasks needs it for each.
    last_plan: Option<Arc<TaskPlan>>,
    sabotage: Sabotage,
}

#[derive(Debug)]
struct RunningArray {
    /// Until when a client wants the array and its tasks to be kept.
    kept_until: Option<Timestamp>,
    plan: Arc<TaskPlan>,
    shape: Shape,
    halt: Option<Halt>,
    stop: Option<StopKind>,
    /// The counts in the record.
    stored: Option<ArrayProgress>,
    stored_at: Option<Moment>,
    line_bytes: usize,
    /// The positions in the plan of tasks that may not exist yet.
    missing: std::ops::Range<usize>,
    /// Replaces `missing` if the tasks require different nodes.
    windows: Option<ShapeWindows>,
    /// When the present period of `RATE_PERIOD` began, and how many tasks had ended then.
    period: (Moment, u32),
    /// How many tasks ended in the last period.
    rate: u32,
    /// How many more tasks are created in advance, because the last ones were reused.
    for_reuse: u32,
    /// The values of the array that count now.
    parallel: Option<u32>,
    is_held: bool,
    changes: Option<Changes>,
    /// The waiting tasks that were created before `parallel` was lowered, and that must not start yet.
    surplus: BTreeSet<ObjectId>,
    notes: TaskNotes,
}

/// The state of the cluster on which the number of tasks depends.
#[derive(Debug, Clone, Copy)]
pub struct ArrayContext {
    /// The slots of all nodes that take work. Each early claim that they may have counts as a further slot.
    pub slots: u32,
    /// Whether a majority of the members is in reach.
    pub has_majority: bool,
    /// For how long the owner must create no tasks, because it lacks memory or its replicas are behind.
    pub hold_for: Option<Duration>,
}

/// The next steps of the owner for an array.
#[derive(Debug, PartialEq, Default)]
pub struct ArraySteps {
    /// Store these tasks as new jobs.
    pub create: Vec<(ObjectId, Submission)>,
    /// Stop the tasks that have not ended.
    pub stop: Option<TasksToStop>,
    /// Store these counts in the record of the array.
    pub count: Option<ArrayProgress>,
    /// When the counts have to be stored, or the owner may create tasks again.
    pub again_at: Option<Moment>,
}

/// Which tasks of an array to stop, and why.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TasksToStop {
    pub kind: StopKind,
    /// The reason, as text for users.
    pub reason: &'static str,
    /// Whether running tasks are stopped too, or only those that wait.
    pub running: bool,
}

impl Arrays {
    /// Plants a bug, see [`crate::sabotage`].
    #[cfg(feature = "sabotage")]
    pub fn plant(&mut self, sabotage: Sabotage) {
        self.sabotage = sabotage;
    }

    /// Handles the present record of an array that this node owns.
    pub fn update(&mut self, now: Moment, record: &Job) {
        let array = self.running.entry(record.id).or_insert_with(|| {
            let plan = Arc::new(TaskPlan::of(record));
            let line_bytes = record.spec().array.iter().flat_map(|array| &array.lines).map(String::len).sum();
            self.line_bytes += line_bytes;
            RunningArray {
                line_bytes,
                shape: Shape::of(record.spec()),
                missing: 0..plan.jobs.numbers.len(),
                windows: ShapeWindows::of(record.spec()),
                plan,
                halt: record.halt(),
                kept_until: None,
                stop: None,
                stored: None,
                stored_at: None,
                period: (now, 0),
                rate: 0,
                for_reuse: 0,
                parallel: None,
                is_held: false,
                changes: None,
                surplus: BTreeSet::new(),
                notes: TaskNotes::default(),
            }
        });
        array.stop = record.stop.as_ref().map(|stop| stop.kind);
        array.stored = record.tasks.as_ref().map(|progress| ***progress);
        (array.parallel, array.is_held) = (record.parallel(), record.is_held());
        array.kept_until = record.kept_until;
        array.changes = record.changes.as_deref().copied();
    }

    /// Returns the changes that the tasks of a running array take over.
    pub fn changes_for_tasks(&self, array: ObjectId) -> Option<Changes> {
        self.running.get(&array)?.changes?.for_tasks()
    }

    pub(crate) fn kept_until(&self, array: ObjectId) -> Option<Timestamp> {
        self.running.get(&array)?.kept_until
    }

    /// Whether the task must wait, because it was created before `parallel` was lowered.
    pub fn is_surplus(&self, array: ObjectId, task: ObjectId) -> bool {
        self.running.get(&array).is_some_and(|array| array.surplus.contains(&task))
    }

    /// Finds the waiting tasks that exceed a changed `parallel`. Returns the tasks for which this is news.
    pub fn update_surplus(
        &mut self,
        id: ObjectId,
        tasks: TaskCounts,
        waiting: impl Iterator<Item = ObjectId>,
    ) -> Vec<ObjectId> {
        let Some(array) = self.running.get_mut(&id).filter(|array| array.changes.is_some()) else { return Vec::new() };
        let most = array.parallel.filter(|most| tasks.unfinished() > *most);
        let surplus =
            most.map(|most| waiting.skip(most.saturating_sub(tasks.running) as usize).collect()).unwrap_or_default();
        let before = std::mem::replace(&mut array.surplus, surplus);
        before.symmetric_difference(&array.surplus).copied().collect()
    }

    /// Returns the plan of an array, which need not run.
    pub fn plan_of(&mut self, array: &Job) -> Arc<TaskPlan> {
        if let Some(running) = self.running.get(&array.id) {
            return Arc::clone(&running.plan);
        }
        // A key can give one id to several submissions.
        self.last_plan
            .take_if(|plan| (plan.array, plan.submission.submitted_at) != (array.id, array.submission.submitted_at));
        Arc::clone(self.last_plan.get_or_insert_with(|| Arc::new(TaskPlan::of(array))))
    }

    /// Forgets an array that has ended, or that another node owns now.
    pub fn remove(&mut self, array: ObjectId) {
        self.line_bytes -= self.running.remove(&array).map_or(0, |array| array.line_bytes);
        self.changed.remove(&array);
    }

    /// Forgets an array whose end is stored, because its numbers and its template take much memory. If one of its tasks
    /// changes later, the owner reads the array again.
    pub fn remove_if_ended(&mut self, array: ObjectId) {
        if self.running.get(&array).and_then(|array| array.stored).is_some_and(|stored| stored.tasks.unfinished() == 0)
        {
            self.remove(array);
        }
    }

    /// Notes that a task has changed. Returns `false` if this node does not run the array.
    pub fn handle_task_change(&mut self, array: ObjectId) -> bool {
        let is_running = self.running.contains_key(&array);
        if is_running {
            self.changed.insert(array);
        }
        is_running
    }

    pub(crate) fn handle_task_state(&mut self, task: TaskOf, has_ended: bool) {
        if let Some(windows) = self.running.get_mut(&task.array).and_then(|array| array.windows.as_mut()) {
            windows.handle_task(task.number, has_ended);
        }
    }

    pub(crate) fn handle_task_end(&mut self, array: ObjectId, task: &Job) {
        if let Some(array) = self.running.get_mut(&array) {
            array.notes.handle_task(task);
        }
    }

    /// Reads the notes of some tasks that have ended under an earlier owner. Returns whether the array may continue.
    pub(crate) fn catch_up_on_notes<I: Iterator<Item = Arc<Job>>>(
        &mut self,
        id: ObjectId,
        tasks: TaskCounts,
        successes_from: impl FnOnce(u32) -> I,
    ) -> bool {
        let Some(array) = self.running.get_mut(&id) else { return true };
        // Each seal of a task wakes its ended array.
        let has_all_stored = array
            .stored
            .is_some_and(|stored| stored.tasks.unfinished() == 0 && stored.tasks.succeeded >= tasks.succeeded);
        has_all_stored || array.notes.catch_up(successes_from)
    }

    /// The notes to store with the next count. If there are none, the stored ones stay.
    pub(crate) fn notes(&self, array: ObjectId) -> Notes {
        self.running.get(&array).and_then(|array| array.notes.notes()).cloned().unwrap_or_default()
    }

    /// Tells an array whose tasks require different nodes of the members, the sum of their slots, and its unfinished tasks.
    pub(crate) fn update_windows(
        &mut self,
        now: Moment,
        id: ObjectId,
        view: &ClusterView,
        slots: u64,
        unfinished: impl Iterator<Item = ObjectId>,
    ) {
        if let Some(windows) = self.running.get_mut(&id).and_then(|array| array.windows.as_mut()) {
            windows.update(now, view, slots, unfinished.map(|task| task.task_number()));
        }
    }

    /// Notes whether a task with `cache` has found an equal one.
    pub fn handle_lookup(&mut self, array: ObjectId, is_reused: bool) {
        if let Some(RunningArray { for_reuse, .. }) = self.running.get_mut(&array) {
            *for_reuse = if is_reused { (*for_reuse + 4).min(MAX_TASKS_FOR_REUSE) } else { *for_reuse / 2 };
        }
    }

    /// Returns the tasks that do not exist yet, and that could run at once if the cluster had more nodes. `tasks` returns
    /// the tasks of an array that exist. An array whose tasks require different labels is left out.
    pub fn uncreated_tasks(&self, tasks: impl Fn(ObjectId) -> TaskCounts) -> impl Iterator<Item = WaitingJobs<'_>> {
        let creates_more = |array: &RunningArray| {
            array.stop.is_none()
                && !array.is_held
                && array.stored.is_none_or(|stored| !stored.is_halted && stored.tasks.unfinished() > 0)
                && array.plan.template.require.keys().all(|label| array.shape.require.contains_key(label))
        };
        self.running.iter().filter(move |(_, array)| creates_more(array)).map(move |(id, array)| {
            let (tasks, spec) = (tasks(*id), &array.plan.submission.spec);
            let uncreated = (array.plan.jobs.numbers.len() as u32).saturating_sub(tasks.total());
            let allowed = array.parallel.unwrap_or(u32::MAX).saturating_sub(tasks.unfinished());
            let since = array.stored.map_or(array.plan.submission.submitted_at, |stored| stored.started_at);
            WaitingJobs {
                shape: &array.shape,
                queue: spec.queue.as_ref(),
                jobs: uncreated.min(allowed) as usize,
                since,
            }
        })
    }

    pub fn poll_changed(&mut self) -> Option<ObjectId> {
        self.changed.pop_first()
    }

    /// Returns what to do next for an array. `tasks` are the tasks that exist, and `exists` finds out whether one does.
    pub fn next_steps(
        &mut self,
        now: Now,
        id: ObjectId,
        tasks: TaskCounts,
        context: ArrayContext,
        exists: impl Fn(ObjectId) -> bool,
    ) -> ArraySteps {
        let mut steps = ArraySteps::default();
        let Some(array) = self.running.get_mut(&id) else {
            return steps;
        };
        if array.stored.is_some_and(|stored| have_expired(&stored.tasks, &tasks)) {
            return steps;
        }
        let mut counts = tasks;
        let uncreated = (array.plan.jobs.numbers.len() as u32).saturating_sub(tasks.total());
        counts.pending += uncreated;
        let is_halted =
            array.stored.is_some_and(|stored| stored.is_halted) || array.halt.is_some_and(|halt| halt.applies(&counts));
        if array.stop.is_some() || is_halted {
            counts.pending -= uncreated;
            counts.cancelled += uncreated;
            let running = array.stop.is_some() || array.halt.is_some_and(|halt| halt.stops_running);
            steps.stop = (tasks.pending > 0 || running && tasks.running > 0).then(|| TasksToStop {
                kind: array.stop.unwrap_or(StopKind::Cancelled),
                reason: if array.stop.is_some() { ARRAY_STOPPED } else { ARRAY_HALTED },
                running,
            });
        } else if uncreated > 0 && array.stored.is_some_and(|stored| stored.tasks.unfinished() == 0) {
            // The missing tasks existed when the array ended.
            return steps;
        } else if let Some(delay) = context.hold_for {
            steps.again_at = Some(now.moment + delay);
        } else if uncreated > 0 && !array.is_held {
            steps.create = array.create_tasks(now.moment, tasks, context, exists);
        }
        let progress = ArrayProgress {
            revision: array.stored.map_or(1, |stored| stored.revision.saturating_add(1)),
            at: now.wall,
            started_at: array.stored.map_or(now.wall, |stored| stored.started_at),
            is_halted: is_halted && !self.sabotage.has(Bug::ForgetHalt),
            tasks: counts,
        };
        if array.stored.is_none_or(|stored| (stored.tasks, stored.is_halted) != (counts, progress.is_halted)) {
            let is_routine = array.stored.is_some_and(|stored| milestones(&stored) == milestones(&progress));
            let is_long = refresh_interval(array.line_bytes) > SAVE_INTERVAL;
            let interval = if is_routine && is_long { refresh_interval(self.line_bytes) } else { SAVE_INTERVAL };
            let due = array.stored_at.map_or(now.moment, |at| at + interval);
            if due <= now.moment || counts.unfinished() == 0 {
                steps.count = Some(progress);
                (array.stored, array.stored_at) = (Some(progress), Some(now.moment));
            } else {
                steps.again_at = Some(steps.again_at.map_or(due, |at| at.min(due)));
            }
        }
        steps
    }

    /// Returns how many further tasks could start at once, beside the existing `tasks`.
    pub(crate) fn uncreated_ready_tasks(&self, id: ObjectId, tasks: TaskCounts) -> u32 {
        let Some(array) = self.running.get(&id) else { return 0 };
        // Other tasks may need other nodes.
        if array.is_held || array.windows.is_some() {
            return 0;
        }
        let uncreated = (array.plan.jobs.numbers.len() as u32).saturating_sub(tasks.total());
        uncreated.min(array.parallel.unwrap_or(u32::MAX).saturating_sub(tasks.unfinished()))
    }
}

/// Whether a task has started, whether one has failed, and whether the array is halted.
fn milestones(ArrayProgress { tasks, is_halted, .. }: &ArrayProgress) -> [bool; 3] {
    [tasks.pending < tasks.total(), tasks.failed > 0, *is_halted]
}

/// Whether tasks of an array have expired since its last count. An array that has ended stays as it was counted then:
/// its owner must not create the expired tasks again.
///
/// If a count has grown, a network partition has healed and changed the states of tasks. The owner then counts again.
pub fn have_expired(counted: &TaskCounts, held: &TaskCounts) -> bool {
    let has_grown =
        held.succeeded > counted.succeeded || held.failed > counted.failed || held.cancelled > counted.cancelled;
    counted.unfinished() == 0 && !has_grown && held.succeeded + held.failed < counted.succeeded + counted.failed
}

impl RunningArray {
    fn create_tasks(
        &mut self,
        now: Moment,
        tasks: TaskCounts,
        context: ArrayContext,
        exists: impl Fn(ObjectId) -> bool,
    ) -> Vec<(ObjectId, Submission)> {
        let (since, ended) = self.period;
        if now.since(since) >= RATE_PERIOD {
            self.rate = tasks.ended().saturating_sub(ended);
            self.period = (now, tasks.ended());
        }
        let wanted = context.slots.saturating_mul(TASKS_PER_SLOT).saturating_add(self.rate.max(self.for_reuse));
        let (plan, most) = (&*self.plan, self.parallel.unwrap_or(u32::MAX).max(1));
        if let Some(windows) = self.windows.as_mut().filter(|windows| windows.knows_members()) {
            let exists = |number| exists(plan.array.of_task(number));
            let numbers = windows.next_tasks(wanted as usize, !context.has_majority, exists);
            let positions = numbers.filter_map(|number| plan.jobs.position_of(number));
            return submissions(plan, positions, most.saturating_sub(tasks.unfinished()));
        }
        let wanted = wanted.clamp(1, most);
        // New tasks share commits and pushes if they are created only when half of the spare ones have started.
        if tasks.unfinished() > wanted - wanted.saturating_sub(context.slots) / 2 {
            return Vec::new();
        }
        let missing = &mut self.missing;
        let positions = std::iter::from_fn(|| if context.has_majority { missing.next() } else { missing.next_back() });
        submissions(plan, positions.filter(|at| !exists(plan.id_at(*at))), wanted.saturating_sub(tasks.unfinished()))
    }
}

/// Returns at most `most` tasks. It takes no position that it does not use.
fn submissions(plan: &TaskPlan, positions: impl Iterator<Item = usize>, most: u32) -> Vec<(ObjectId, Submission)> {
    let (mut created, mut bytes) = (Vec::new(), 0);
    for at in positions.take(most.min(MAX_CREATED_TASKS) as usize) {
        let submission = plan.submission_at(at);
        bytes += submission.spec.memory_bytes();
        created.push((plan.id_at(at), submission));
        if bytes >= MAX_CREATED_BYTES {
            break;
        }
    }
    created
}

#[cfg(test)]
mod tests {
    use super::*;
    use flockwork_model::array::Array;
    use flockwork_model::id::{Actor, Dot, Generation, NodeId};
    use flockwork_model::job::{JobState, StopRequest};
    use flockwork_model::spec::Spec;
    use flockwork_model::time::Timestamp;

    const ID: ObjectId = ObjectId(7 << 120);
    const CONTEXT: ArrayContext = ArrayContext { slots: 2, has_majority: true, hold_for: None };

    fn dot(counter: u64) -> Dot {
        Dot { actor: Actor { node: NodeId(1), generation: Generation(1) }, counter }
    }

    fn array(halt: Option<&str>) -> Job {
        let spec = Spec {
            command: vec!["work".into(), "{}".into()],
            array: Some(Box::new(Array::of_range("1-10"))),
            halt: halt.map(str::to_owned),
            ..Spec::default()
        };
        Job::new(ID, Arc::new(Submission::new(spec, Timestamp(5), NodeId(1), vec![NodeId(1)])), dot(1))
    }

    /// An owner with the tasks that it created, by number.
    struct Owner {
        arrays: Arrays,
        record: Job,
        tasks: BTreeMap<ObjectId, JobState>,
        now: Now,
        writes: u64,
    }

    impl Owner {
        fn new(record: Job) -> Self {
            let now = Now { moment: Moment::START, wall: Timestamp(10) };
            Self { arrays: Arrays::default(), record, tasks: BTreeMap::new(), now, writes: 1 }
        }

        /// Carries out the next steps. Returns the numbers of the new tasks.
        fn step(&mut self, context: ArrayContext) -> Vec<u32> {
            let mut counts = TaskCounts::default();
            self.tasks.values().for_each(|state| *counts.of(*state) += 1);
            self.arrays.update(self.now.moment, &self.record);
            let steps = self.arrays.next_steps(self.now, ID, counts, context, |task| self.tasks.contains_key(&task));
            if let Some(stop) = steps.stop {
                let stopped = self.tasks.values_mut().filter(|state| match state {
                    JobState::Pending => true,
                    JobState::Running => stop.running,
                    JobState::Succeeded | JobState::Failed | JobState::Cancelled => false,
                });
                stopped.for_each(|state| *state = JobState::Cancelled);
            }
            self.writes += 1;
            if let Some(progress) = steps.count {
                self.record.count_tasks(dot(self.writes), progress);
            }
            self.tasks.extend(steps.create.iter().map(|(task, _)| (*task, JobState::Pending)));
            steps.create.iter().map(|(_, task)| task.task_of.expect("it is a task").number).collect()
        }

        fn end_tasks(&mut self, state: JobState, count: usize) {
            let open = self.tasks.values_mut().filter(|state| !state.is_terminal());
            open.take(count).for_each(|task| *task = state);
            self.now.moment = self.now.moment + SAVE_INTERVAL;
        }
    }

    #[test]
    fn tasks_for_a_large_cluster_are_created_in_several_steps() {
        let spec = Spec { array: Some(Box::new(Array::of_range("1-1200"))), ..array(None).spec().clone() };
        let submission = Submission::new(spec, Timestamp(5), NodeId(1), vec![NodeId(1)]);
        let mut owner = Owner::new(Job::new(ID, Arc::new(submission), dot(1)));
        let context = ArrayContext { slots: 32_000, ..CONTEXT };
        assert_eq!([(); 4].map(|()| owner.step(context).len()), [512, 512, 176, 0]);
    }

    #[test]
    fn tasks_are_created_as_others_end() {
        let mut owner = Owner::new(array(None));
        assert_eq!(owner.step(CONTEXT), [1, 2, 3, 4]);
        assert_eq!(owner.step(CONTEXT), [0; 0]);
        owner.end_tasks(JobState::Succeeded, 1);
        assert_eq!(
            (owner.step(CONTEXT), owner.record.state()),
            (vec![5, 6], JobState::Running),
            "one more for the rate"
        );
        owner.end_tasks(JobState::Succeeded, 5);
        assert_eq!(owner.step(CONTEXT).len(), 4);
        owner.end_tasks(JobState::Succeeded, 4);
        owner.step(CONTEXT);
        assert_eq!((owner.record.state(), owner.tasks.len()), (JobState::Succeeded, 10));
    }

    #[test]
    fn next_owner_and_minority_create_only_missing_tasks() {
        let mut owner = Owner::new(array(None));
        owner.step(CONTEXT);
        let mut next = Owner { tasks: owner.tasks.clone(), ..Owner::new(owner.record.clone()) };
        next.end_tasks(JobState::Failed, 2);
        assert_eq!(next.step(ArrayContext { has_majority: false, ..CONTEXT }), [10, 9]);
        assert_eq!(owner.arrays.running[&ID].plan.submission_at(8), next.arrays.running[&ID].plan.submission_at(8));
    }

    #[test]
    fn expired_tasks_are_not_created_again() {
        let mut owner = Owner::new(array(None));
        while !owner.record.state().is_terminal() {
            owner.step(CONTEXT);
            owner.end_tasks(JobState::Succeeded, 10);
        }
        let mut next = Owner { tasks: owner.tasks.into_iter().skip(1).collect(), ..Owner::new(owner.record.clone()) };
        assert_eq!((next.step(CONTEXT), &next.record), (Vec::new(), &owner.record));
    }

    #[test]
    fn halt_ends_the_array_for_good() {
        let mut owner = Owner::new(array(Some("now,fail=2")));
        owner.step(CONTEXT);
        owner.end_tasks(JobState::Failed, 2);
        owner.step(CONTEXT);
        owner.step(CONTEXT);
        let counted = owner.record.tasks.as_ref().unwrap().tasks;
        assert_eq!((owner.record.state(), counted.failed, counted.cancelled), (JobState::Failed, 2, 8));
        // An executor that was cut off reports that its task succeeded.
        *owner.tasks.values_mut().find(|state| **state == JobState::Failed).unwrap() = JobState::Succeeded;
        assert_eq!(owner.step(CONTEXT), [0; 0]);
        assert_eq!((owner.record.state(), owner.record.tasks.as_ref().unwrap().tasks.succeeded), (JobState::Failed, 1));
    }

    #[test]
    fn halted_array_is_counted_again_after_a_network_partition() {
        let mut owner = Owner::new(array(Some("now,fail=2")));
        owner.step(ArrayContext { slots: 5, ..CONTEXT });
        owner.end_tasks(JobState::Failed, 2);
        owner.step(CONTEXT);
        owner.step(CONTEXT);
        // The other side had cancelled the failed tasks before they ran, and its copies count.
        owner.tasks.values_mut().for_each(|state| *state = JobState::Cancelled);
        owner.step(CONTEXT);
        let counted = owner.record.tasks.as_ref().unwrap().tasks;
        assert_eq!((counted.failed, counted.cancelled), (0, 10));
    }

    #[test]
    fn stopped_array_is_cancelled_when_its_tasks_have_ended() {
        let mut owner = Owner::new(array(None));
        owner.step(CONTEXT);
        let (kind, reason) = (StopKind::Cancelled, String::new());
        owner.record.request_stop(StopRequest { kind, dot: dot(99), at: Timestamp(11), reason, skipped: false });
        owner.step(CONTEXT);
        owner.step(CONTEXT);
        assert_eq!((owner.record.state(), owner.tasks.len()), (JobState::Cancelled, 4));
    }
}
