//! Applies what this owner has learnt from the tasks of each array: where they are slow, and when they wait for memory.
//!
//! The knowledge is only in memory, so it costs a task no commit and no message. A new owner learns it again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flockwork_model::attempt::Phase;
use flockwork_model::crowding::Program;
use flockwork_model::id::{AttemptKey, NodeId, ObjectId};
use flockwork_model::job::Job;
use flockwork_model::load::NodeLoad;
use flockwork_model::shape::Shape;
use flockwork_model::time::Moment;

use super::choosing::is_placed;
use super::noting::ArrayNotes;
use super::{Action, Context, Dispatcher};
use crate::placement::avoidance::{Avoidance, Cause};
use crate::placement::memory_waits::MemoryWaits;
use crate::placement::task_times::{Straggler, TaskTimes};

/// A straggler on a node that is not slow moves only until it has taken so many times the median. It may simply be a long
/// task, and would lose all this work.
const MAX_MEDIANS_TO_LOSE: u32 = 4;
/// Shorter tasks gain nothing from fewer threads, and their records stay smaller without the mark.
const MIN_TIME_TO_SHARE_CPUS: Duration = Duration::from_millis(100);

/// An array that this node owns.
#[derive(Debug)]
pub(super) struct OwnedArray {
    pub(super) id: ObjectId,
    /// The number of tasks that could start now if they existed.
    pub(super) uncreated: u32,
    pub(super) memory_waits: MemoryWaits,
    /// Early claims are left out, because they include the wait for a slot.
    pub(super) times: TaskTimes,
    pub(super) notes: ArrayNotes,
}

impl Dispatcher {
    /// Notes that this node owns an array, and how many of its tasks could start now, but do not exist yet.
    pub(crate) fn expect_tasks(&mut self, id: ObjectId, tasks: u32) {
        let new = || OwnedArray {
            id,
            uncreated: 0,
            memory_waits: MemoryWaits::default(),
            times: TaskTimes::default(),
            notes: ArrayNotes::default(),
        };
        self.arrays.entry(key_of(id)).or_insert_with(new).uncreated = tasks;
    }

    pub(super) fn array_of(&self, task: ObjectId) -> Option<&OwnedArray> {
        self.arrays.get(&task.without_task_number())
    }

    /// Handles a task without a live attempt.
    pub(super) fn handle_task_end(&mut self, now: Moment, record: &Job) {
        let (Some(array), Some(attempt)) =
            (self.arrays.get_mut(&record.id.without_task_number()), record.last_attempt())
        else {
            return;
        };
        let is_reused = record.representative_reuse().is_some();
        array.times.handle_end(now, record.id, attempt.outcome.phase == Phase::Succeeded && !is_reused);
        array.notes.handle_attempt(now, attempt);
    }

    /// The number of tasks of an array that could start now, if the nodes had room.
    fn ready_tasks(cx: &Context<'_>, array: &OwnedArray) -> u32 {
        cx.records.task_counts(array.id).pending + array.uncreated
    }

    /// Lets a waiting task leave out a slow node, if it would end sooner on a quicker one.
    pub(super) fn slowness(&self, cx: &Context<'_>, task: ObjectId, node: NodeId) -> Option<Avoidance> {
        let array = self.array_of(task).filter(|array| array.times.slow_nodes().contains_key(&node))?;
        let (now, record) = (cx.now.moment, cx.records.get(task)?.record());
        let at_once = |other: NodeId, running: u32| {
            let may_run = self.scheduler.fits(task, other, cx.view)
                && self.scheduler.expected_failure(now, task, other, cx.view).is_none();
            if may_run { self.jobs_at_once(cx, &record, &cx.view[&other].info, running) } else { 0 }
        };
        let until = array.times.too_slow_until(now, node, Self::ready_tasks(cx, array) as usize, at_once)?;
        Some(Cause::Slow.until(until))
    }

    /// Lets a waiting task leave out a node with this `load`, if the node seems to lack its memory.
    pub(super) fn wait_for_memory(
        &self,
        cx: &Context<'_>,
        task: ObjectId,
        load: impl FnOnce() -> Option<NodeLoad>,
    ) -> Option<Avoidance> {
        let need = self.scheduler.class_of(task).map(|class| &class.shape.need).filter(|need| need.memory.bytes > 0)?;
        let load = load().filter(|load| load.lacks_memory_for(need.into()))?;
        let until = self.array_of(task)?.memory_waits.deadline(
            &cx.records.get(task)?.record(),
            self.scheduler.due_since(task)?,
            |sibling| is_placed(&self.scheduler, cx, sibling),
            |node| self.load_of(cx, node).is_some_and(|load| load.other.are_jobs_idle),
        )?;
        let by_jobs = load.other.undeclared_bytes > load.other.memory_bytes / 2;
        Some(Avoidance { cause: Cause::MemoryInUse { by_jobs }, until })
    }

    /// Whether an offered task should use only its part of the CPUs, because enough tasks follow it to fill all slots again.
    ///
    /// The last tasks then still get all CPUs. A task with a time limit must not become slower, and the other exceptions set
    /// their threads by rules of their own.
    pub(crate) fn should_share_cpus(&self, cx: &Context<'_>, task: &Job) -> bool {
        let Some(array) = self.array_of(task.id).filter(|_| self.scheduler.class_of_offer(task.id).is_some()) else {
            return false;
        };
        let spec = task.spec();
        let at_once = cx.census.slots().all / u64::from(spec.slots.max(1));
        let is_followed = u64::from(Self::ready_tasks(cx, array)) > at_once;
        let is_held_back = spec.queue.as_ref().is_some_and(|queue| {
            let queues = cx.records.queues();
            u64::from(queues.limit(queue)) < at_once || queues.starts_left(&queue.name, cx.now.wall).is_some()
        });
        let has_time_limit = task.timeout().or(task.total_timeout()).or(spec.heartbeat_timeout).is_some();
        let has_own_rule = spec.cpus.millis > 0 || spec.nodes.is_some() || spec.env.contains_key("SLURM_JOB_USER");
        let is_short = array.times.median().is_some_and(|median| median < MIN_TIME_TO_SHARE_CPUS);
        is_followed && !(is_held_back || has_time_limit || has_own_rule || is_short)
    }

    /// Forgets the arrays that have ended, and acts on what the others show.
    pub(super) fn review_arrays(&mut self, cx: &Context<'_>) {
        self.arrays.retain(|_, array| cx.records.get(array.id).is_some_and(|held| !held.state().is_terminal()));
        let mut may_have_waited = false;
        for array in self.arrays.values_mut() {
            array.times.review(cx.now.moment);
            may_have_waited |= array.memory_waits.review(|task| is_placed(&self.scheduler, cx, task));
        }
        self.scheduler.is_due |= may_have_waited;
        self.set_classes_apart(cx);
        self.update_notes(cx);
        let others_wait = cx.census.with_backlog().any(|node| node != cx.me.node);
        if self.scheduler.first().is_none() && !others_wait {
            let stragglers: Vec<AttemptKey> =
                self.arrays.values().flat_map(|array| self.stragglers_to_move(cx, array)).collect();
            self.actions.extend(stragglers.into_iter().map(Action::MarkStraggler));
        }
    }

    /// Keeps the jobs that leave out a slow node or wait at a memory gate from blocking other jobs.
    fn set_classes_apart(&mut self, cx: &Context<'_>) {
        let with_slow_node = self.arrays.values().filter(|array| !array.times.slow_nodes().is_empty());
        let arrays: Vec<ObjectId> = with_slow_node.map(|array| array.id).collect();
        let sharing =
            cx.view.values().filter(|member| member.is_live()).filter_map(|member| member.info.load.sharing.as_ref());
        let gossiped = sharing.flat_map(|sharing| &sharing.memory_gates).map(|gate| gate.program);
        let programs: BTreeSet<Program> = gossiped.chain(self.memory_gates.programs()).collect();
        self.actions.extend(self.scheduler.set_apart(&arrays, programs).into_iter().map(Action::Reconsider));
    }

    /// Returns the attempts that should start again on a quick node, at most one for each free slot there.
    fn stragglers_to_move(&self, cx: &Context<'_>, array: &OwnedArray) -> Vec<AttemptKey> {
        let mut moved = Vec::new();
        let mut taken_slots: BTreeMap<NodeId, u64> = BTreeMap::new();
        for Straggler { task, node, age, median } in array.times.stragglers(cx.now.moment) {
            let is_worth_it = match array.times.slow_nodes().get(&node) {
                Some(_) => !array.times.ends_soon(node, age, median),
                None => age < median * MAX_MEDIANS_TO_LOSE,
            };
            let Some(record) = cx.records.get(task).filter(|_| is_worth_it).map(|held| held.record()) else { continue };
            let Some((claim, attempt)) = record.current_attempt() else { continue };
            let may_stop = attempt.started_at.is_none() && record.spec().has_input_files() || record.spec().preemptible;
            let was_moved = record.attempts.values().any(|attempt| attempt.is_straggler);
            if !may_stop || was_moved || attempt.round.is_some() || record.stop.is_some() {
                continue;
            }
            let shape = Shape::of_job(&record);
            let has_room = |other: &NodeId| {
                let Some(member) = cx.view.get(other).filter(|member| *other != node && shape.fits(member)) else {
                    return false;
                };
                let free = self.scheduler.free_on(member);
                let is_gated =
                    Program::of(&record).is_some_and(|program| self.gate_room(cx, *other, program) == Some(0));
                free.fits(&shape.need)
                    && u64::from(free.slots) > taken_slots.get(other).copied().unwrap_or(0)
                    && !is_gated
            };
            if let Some(quick) = array.times.quick_nodes().find(has_room) {
                *taken_slots.entry(quick).or_default() += u64::from(shape.need.slots);
                moved.push(AttemptKey { job: task, claim });
            }
        }
        moved
    }
}

/// The part that the ids of the array's tasks have in common.
pub(super) fn key_of(array: ObjectId) -> u128 {
    array.of_task(0).without_task_number()
}
