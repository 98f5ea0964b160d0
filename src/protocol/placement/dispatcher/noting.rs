//! Puts into words what this owner has learnt from the tasks of an array, for `explain` and for the array's record.

use std::collections::BTreeMap;
use std::time::Duration;

use flockwork_model::attempt::{Attempt, Phase};
use flockwork_model::crowding::MemoryKill;
use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::placement_notes::{
    AVOIDED_NODE, FAILING_NODE, OUT_OF_MEMORY, PlacementNote, RESERVE_MEMORY, SLOW_NODE, SLOW_TASK,
};
use flockwork_model::resources::Memory;
use flockwork_model::time::Moment;

use super::arrays::{OwnedArray, key_of};
use super::{Action, Context, Dispatcher};
use crate::state_reason::Names;

/// The kernel kills the tasks of one wave within this time. A note waits for that, so that it has the final numbers.
const SETTLING_TIME: Duration = Duration::from_secs(2);
/// How often the text of a stored note may change. Each change writes the whole record of the array.
const REWRITE_INTERVAL: Duration = Duration::from_secs(60);
/// A task is worth a note when it has run so many times as long as the median, and for at least this time.
const SLOW_TASK_FACTOR: u32 = 5;
const MIN_SLOW_TASK_TIME: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct ArrayNotes {
    /// For each node, the most jobs at a kill, and the lowest limit after one.
    kills: BTreeMap<NodeId, MemoryKill>,
    first_kill_at: Option<Moment>,
    /// The most memory that a successful task has used.
    peak_bytes: u64,
    /// The same for the other attempts. A killed one never shows its full size.
    unfinished_peak_bytes: u64,
    stored: Vec<PlacementNote>,
    stored_at: Moment,
}

impl ArrayNotes {
    pub(super) fn handle_attempt(&mut self, now: Moment, attempt: &Attempt) {
        if let Some(kill) = attempt.memory_kill {
            let known = self.kills.entry(attempt.claim.executor.node).or_insert(kill);
            known.jobs = known.jobs.max(kill.jobs);
            known.limit = known.limit.min(kill.limit);
            known.room_bytes = known.room_bytes.max(kill.room_bytes);
            self.first_kill_at.get_or_insert(now);
        }
        let has_succeeded = attempt.outcome.phase == Phase::Succeeded;
        let peak = if has_succeeded { &mut self.peak_bytes } else { &mut self.unfinished_peak_bytes };
        *peak = attempt.usage.as_ref().and_then(|usage| usage.peak_memory_bytes).unwrap_or(0).max(*peak);
    }

    fn describe_kills(&self, names: Names<'_>) -> Option<String> {
        let (node, kill) = self.kills.iter().max_by_key(|(_, kill)| kill.room_bytes)?;
        let name = names.of(*node);
        let mut text = match kill.limit {
            _ if kill.was_alone() => {
                format!("{name} has too little free memory for a task, so that task moved to another node")
            }
            0 => {
                format!("{name} ran out of memory with {} jobs, so a task had to wait there for the others", kill.jobs)
            }
            limit => format!(
                "{name} ran out of memory with {} jobs, so it lowered these tasks to {limit} at a time",
                kill.jobs
            ),
        };
        let others: Vec<NodeId> = self.kills.keys().copied().filter(|other| other != node).collect();
        if !others.is_empty() {
            text.push_str(&format!(" ({} ran out too)", names.list(&others)));
        }
        Some(text)
    }

    /// `largest_bytes` is the memory of the largest node.
    fn advise_reservation(&self, largest_bytes: u64) -> String {
        let bytes = self.peak_bytes + self.peak_bytes / 5;
        let bytes =
            bytes.next_multiple_of(if bytes > 4 << 30 { 1 << 30 } else { 16 << 20 }).min(largest_bytes >> 20 << 20);
        // Only a success gives a number, and that task may have been smaller than the victims.
        if bytes <= self.peak_bytes.max(self.unfinished_peak_bytes) {
            return "With --mem SIZE, the nodes would know how many tasks fit".to_owned();
        }
        format!("With --mem {}, no task would have to start again", Memory { bytes })
    }
}

impl Dispatcher {
    /// Returns the notes that this owner has about an array now.
    pub(crate) fn placement_notes(&self, cx: &Context<'_>, array: ObjectId) -> Vec<PlacementNote> {
        let Some(array) = self.arrays.get(&key_of(array)) else { return Vec::new() };
        let has_reservation = || cx.records.get(array.id).is_some_and(|held| held.record().spec().memory.bytes > 0);
        let largest_bytes = || cx.view.values().map(|member| member.info.capacity.memory.bytes).max().unwrap_or(0);
        let has_kills = !array.notes.kills.is_empty();
        let (failing, slow) = (self.describe_failing_nodes(cx, array), describe_slow_node(cx, array));
        // These notes also explain the waits that follow. And a short wait is over before a user could act on it.
        let is_explained = has_kills || failing.is_some() || slow.is_some();
        let has_waited = |task| self.scheduler.has_waited(cx.now.moment, task, SETTLING_TIME);
        let needs_reason = !is_explained && self.scheduler.first_task_of(array.id).is_some_and(has_waited);
        let notes = [
            (OUT_OF_MEMORY, array.notes.describe_kills(Names(cx.view))),
            (
                RESERVE_MEMORY,
                (has_kills && !has_reservation()).then(|| array.notes.advise_reservation(largest_bytes())),
            ),
            (FAILING_NODE, failing),
            (SLOW_NODE, slow),
            (AVOIDED_NODE, if needs_reason { self.describe_avoidance(cx, array.id) } else { None }),
            (SLOW_TASK, describe_slow_task(cx, array)),
        ];
        notes.into_iter().filter_map(|(kind, text)| Some(PlacementNote::new(kind, text?))).collect()
    }

    /// Has the notes stored that have changed.
    pub(super) fn update_notes(&mut self, cx: &Context<'_>) {
        let now = cx.now.moment;
        let is_settled =
            |array: &&OwnedArray| array.notes.first_kill_at.is_none_or(|at| now.since(at) >= SETTLING_TIME);
        let settled: Vec<ObjectId> = self.arrays.values().filter(is_settled).map(|array| array.id).collect();
        for id in settled {
            let notes = self.placement_notes(cx, id);
            let Some(known) = self.arrays.get_mut(&key_of(id)).map(|array| &mut array.notes) else { continue };
            let has_new_kind = notes.iter().any(|note| known.stored.iter().all(|stored| stored.kind != note.kind));
            let interval = if notes.len() < known.stored.len() { SETTLING_TIME } else { REWRITE_INTERVAL };
            if has_new_kind || notes != known.stored && now.since(known.stored_at) >= interval {
                known.stored.clone_from(&notes);
                known.stored_at = now;
                self.actions.push_back(Action::Note(id, notes));
            }
        }
    }

    fn describe_failing_nodes(&self, cx: &Context<'_>, array: &OwnedArray) -> Option<String> {
        let nodes = self.scheduler.failing_nodes(cx.now.moment, array.id);
        let text = || {
            format!(
                "tasks keep failing on {} and work elsewhere, so they go to other nodes",
                Names(cx.view).list(&nodes)
            )
        };
        (!nodes.is_empty()).then(text)
    }
}

fn describe_slow_node(cx: &Context<'_>, array: &OwnedArray) -> Option<String> {
    // If all nodes seem slow, the tasks have become longer.
    array.times.quick_nodes().next()?;
    let slow = array.times.slow_nodes();
    let factor = slow.values().map(|slowness| times_as_long(slowness.own, slowness.usual)).min()?;
    let nodes = Names(cx.view).list(&slow.keys().copied().collect::<Vec<_>>());
    Some(format!("tasks take at least {factor} times as long on {nodes}, so the last ones go to other nodes"))
}

fn describe_slow_task(cx: &Context<'_>, array: &OwnedArray) -> Option<String> {
    let slowest = array.times.stragglers(cx.now.moment).max_by_key(|straggler| straggler.age)?;
    let factor = times_as_long(slowest.age, slowest.median);
    let (number, node) = (slowest.task.task_number(), Names(cx.view).of(slowest.node));
    let is_notable = factor >= SLOW_TASK_FACTOR && slowest.age >= MIN_SLOW_TASK_TIME;
    is_notable.then(|| format!("task {number} has run {factor} times as long as the median, on {node}"))
}

fn times_as_long(time: Duration, usual: Duration) -> u32 {
    time.div_duration_f64(usual.max(Duration::from_millis(1))) as u32
}
