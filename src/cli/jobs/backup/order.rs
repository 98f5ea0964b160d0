//! Orders the jobs of an export into rounds for `flockwork import`. The jobs of one round may arrive in any order.
//!
//! - Queue settings come first, so that no job starts in a paused queue.
//! - A job follows the jobs for which it waits. Its owner would take a missing job for an expired one.
//! - An array or a schedule follows its tasks, so that its owner creates none of them again. An unfinished array also
//!   precedes them, with a pause.
//! - An unfinished flow precedes its steps with a pause, which ends in the last round.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use flockwork_model::id::ObjectId;
use flockwork_model::job::Job;
use flockwork_model::kind::Kind;

use super::Heading;

/// The facts about an exported job that decide its round.
#[derive(Debug, Clone)]
pub(super) struct Item {
    pub(super) id: ObjectId,
    /// The position of its entry in the file.
    pub(super) at: Range<u64>,
    pub(super) heading: Heading,
    kind: Kind,
    /// The flow of which it is a step.
    pub(super) flow: Option<ObjectId>,
    /// The jobs for which it waits, its flow included.
    after: Vec<ObjectId>,
}

impl Item {
    pub(super) fn new(record: &Job, at: Range<u64>) -> Self {
        let heading = Heading::of(record);
        let flow = record.submission.flow;
        let after = record.spec().after.iter().map(|after| after.job).chain(flow);
        let after = after.filter(|_| heading != Heading::Ended).collect();
        Self { id: record.id, at, heading, kind: record.kind(), flow, after }
    }

    /// Whether the record arrives with a pause in this stage.
    pub(super) fn is_paused_in(&self, stage: Stage) -> bool {
        stage == Stage::PausedArray || self.is_unfinished(Kind::Flow) && stage != Stage::FlowResumed
    }

    fn is_unfinished(&self, kind: Kind) -> bool {
        self.kind == kind && self.heading != Heading::Ended
    }
}

/// The part that an item has in the import of its group. Parts are imported in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    PausedArray,
    Task,
    Whole,
    FlowResumed,
}

/// The order of an import. A *group* is a job with its tasks or runs, and has the id of that job.
#[derive(Debug)]
pub(super) struct Order<'a> {
    pub(super) rounds: Vec<(Stage, Vec<&'a Item>)>,
    /// The arrays and schedules, by the part of the id that their tasks share.
    parents: BTreeMap<u128, ObjectId>,
    /// The groups that must be whole before a group begins.
    needs: BTreeMap<ObjectId, BTreeSet<ObjectId>>,
}

impl<'a> Order<'a> {
    pub(super) fn of(items: &'a [Item]) -> Self {
        let parents = items.iter().filter(|item| matches!(item.kind, Kind::Array | Kind::Schedule));
        let parents = parents.map(|item| (item.id.of_task(0).without_task_number(), item.id)).collect();
        let mut order = Self { rounds: Vec::new(), parents, needs: BTreeMap::new() };
        let groups: BTreeSet<ObjectId> = items.iter().map(|item| order.group_of(item.id)).collect();
        for item in items {
            let group = order.group_of(item.id);
            let needs = item.after.iter().map(|job| order.group_of(*job));
            let needs: Vec<ObjectId> = needs.filter(|needed| *needed != group && groups.contains(needed)).collect();
            order.needs.entry(group).or_default().extend(needs);
        }
        let depths = depths(&order.needs);
        let mut rounds: BTreeMap<(usize, Stage), Vec<&Item>> = BTreeMap::new();
        for item in items {
            let group = order.group_of(item.id);
            let depth =
                if item.kind == Kind::QueueSetting { 0 } else { depths.get(&group).copied().unwrap_or(usize::MAX) };
            if item.is_unfinished(Kind::Flow) {
                rounds.entry((usize::MAX, Stage::FlowResumed)).or_default().push(item);
            }
            if item.is_unfinished(Kind::Array) {
                rounds.entry((depth, Stage::PausedArray)).or_default().push(item);
            }
            rounds.entry((depth, if group == item.id { Stage::Whole } else { Stage::Task })).or_default().push(item);
        }
        // An export has the newest job first, and older jobs should start first.
        order.rounds =
            rounds.into_iter().map(|((_, stage), items)| (stage, items.into_iter().rev().collect())).collect();
        order
    }

    pub(super) fn group_of(&self, job: ObjectId) -> ObjectId {
        self.parents.get(&job.without_task_number()).copied().unwrap_or(job)
    }

    /// The groups for which a group waits.
    pub(super) fn needs_of(&self, group: ObjectId) -> impl Iterator<Item = ObjectId> + '_ {
        self.needs.get(&group).into_iter().flatten().copied()
    }
}

/// Returns for each group the length of the longest chain of groups that ends with it. Leaves out groups behind a cycle.
fn depths(needs: &BTreeMap<ObjectId, BTreeSet<ObjectId>>) -> BTreeMap<ObjectId, usize> {
    let mut waiting: BTreeMap<ObjectId, Vec<ObjectId>> = BTreeMap::new();
    for (group, needed) in needs {
        needed.iter().for_each(|needed| waiting.entry(*needed).or_default().push(*group));
    }
    let mut open: BTreeMap<ObjectId, usize> = needs.iter().map(|(group, needed)| (*group, needed.len())).collect();
    let mut ready: Vec<ObjectId> = open.iter().filter(|(_, open)| **open == 0).map(|(group, _)| *group).collect();
    let (mut depths, mut depth) = (BTreeMap::new(), 0);
    while !ready.is_empty() {
        depth += 1;
        for group in std::mem::take(&mut ready) {
            depths.insert(group, depth);
            for next in waiting.remove(&group).unwrap_or_default() {
                let open = open.entry(next).and_modify(|open| *open -= 1).or_default();
                ready.extend((*open == 0).then_some(next));
            }
        }
    }
    depths
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_job_follows_all_that_it_needs() {
        let [last, array, first, setting, expired] = [1, 2, 3, 4, 5].map(|number| ObjectId(number << 120));
        let item = |id, kind, after: &[ObjectId]| Item {
            id,
            at: 0..0,
            heading: Heading::Job,
            kind,
            flow: None,
            after: after.into(),
        };
        let items = [
            // The task for which it waits does not exist yet.
            item(last, Kind::Job, &[first, array.of_task(9)]),
            item(array, Kind::Array, &[first]),
            item(array.of_task(1), Kind::Job, &[]),
            item(first, Kind::Job, &[expired]),
            item(setting, Kind::QueueSetting, &[]),
        ];
        let rounds = Order::of(&items).rounds.into_iter();
        let rounds: Vec<(Stage, Vec<ObjectId>)> =
            rounds.map(|(stage, items)| (stage, items.iter().map(|item| item.id).collect())).collect();
        let expected = [
            (Stage::Whole, setting),
            (Stage::Whole, first),
            (Stage::PausedArray, array),
            (Stage::Task, array.of_task(1)),
            (Stage::Whole, array),
            (Stage::Whole, last),
        ];
        assert_eq!(rounds, expected.map(|(stage, job)| (stage, vec![job])));
    }
}
