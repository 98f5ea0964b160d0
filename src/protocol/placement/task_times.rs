//! `TaskTimes` learns how long the tasks of one array take on each node, and so finds slow nodes and slow tasks.
//!
//! - A time runs from the claim to the success, so it includes the fetch of the inputs. A running task counts with its age.
//! - A node is slow if three of its tasks, and most of them, took over twice as long as is usual on the other nodes. One or two
//!   prove nothing, because neighbouring tasks are often equally long.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::time::Moment;

/// How many of its latest times count for a node.
const KEPT_TIMES: usize = 8;
/// The number of tasks that make a node slow, or a median meaningful.
const MIN_TASKS: usize = 3;
/// A smaller delay is within the noise of a start.
const MIN_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct TaskTimes {
    nodes: BTreeMap<NodeId, NodeTimes>,
    running: BTreeMap<ObjectId, (NodeId, Moment)>,
    successes: usize,
    /// The results of the last review.
    slow_nodes: BTreeMap<NodeId, Slowness>,
    median: Option<Duration>,
}

#[derive(Debug, Default)]
struct NodeTimes {
    latest: VecDeque<Duration>,
    running: u32,
    most_running: u32,
    last_start: Moment,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Slowness {
    /// The time of a task on the slow node. It is a lower bound while those tasks still run.
    pub(super) own: Duration,
    pub(super) usual: Duration,
}

/// A running task that has taken over twice the median.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Straggler {
    pub(super) task: ObjectId,
    pub(super) node: NodeId,
    pub(super) age: Duration,
    pub(super) median: Duration,
}

fn is_slow(time: Duration, usual: Duration) -> bool {
    time > usual + usual.max(MIN_DELAY)
}

/// Of two middle values, returns the lower one.
fn median_of(times: impl IntoIterator<Item = Duration>) -> Option<Duration> {
    let mut times: Vec<Duration> = times.into_iter().collect();
    let middle = times.len().checked_sub(1)? / 2;
    Some(*times.select_nth_unstable(middle).1)
}

impl TaskTimes {
    pub(super) fn handle_claim(&mut self, now: Moment, task: ObjectId, node: NodeId) {
        self.handle_end(now, task, false);
        self.running.insert(task, (node, now));
        let times = self.nodes.entry(node).or_default();
        times.running += 1;
        times.most_running = times.most_running.max(times.running);
        times.last_start = now;
    }

    pub(super) fn handle_end(&mut self, now: Moment, task: ObjectId, has_succeeded: bool) {
        let Some((node, since)) = self.running.remove(&task) else { return };
        let times = self.nodes.entry(node).or_default();
        times.running -= 1;
        if has_succeeded {
            self.successes += 1;
            times.latest.push_front(now.since(since));
            times.latest.truncate(KEPT_TIMES);
        }
    }

    /// Finds the median and the slow nodes again.
    pub(super) fn review(&mut self, now: Moment) {
        if self.successes < MIN_TASKS {
            return;
        }
        self.median = median_of(self.nodes.values().flat_map(|times| times.latest.iter().copied()));
        let typical =
            self.nodes.iter().filter_map(|(node, times)| Some((median_of(times.latest.iter().copied())?, *node)));
        let mut typical: Vec<(Duration, NodeId)> = typical.collect();
        typical.sort_unstable();
        let mut ages: BTreeMap<NodeId, Vec<Duration>> = BTreeMap::new();
        for (node, since) in self.running.values() {
            ages.entry(*node).or_default().push(now.since(*since));
        }
        self.slow_nodes.clear();
        for (node, times) in &self.nodes {
            let others = typical.len() - usize::from(!times.latest.is_empty());
            let mut of_others = typical.iter().filter(|(_, other)| other != node);
            let Some(&(usual, _)) = of_others.nth(others.saturating_sub(1) / 2) else { continue };
            let all = times.latest.iter().chain(ages.get(node).into_iter().flatten());
            let slow: Vec<Duration> = all.copied().filter(|time| is_slow(*time, usual)).collect();
            // A young task has shown nothing yet, so only ended ones speak for the node.
            let quick = times.latest.iter().filter(|time| !is_slow(**time, usual)).count();
            if slow.len() >= MIN_TASKS && slow.len() > quick {
                self.slow_nodes.insert(*node, Slowness { own: median_of(slow).unwrap_or(usual), usual });
            }
        }
    }

    pub(super) fn median(&self) -> Option<Duration> {
        self.median
    }

    pub(super) fn slow_nodes(&self) -> &BTreeMap<NodeId, Slowness> {
        &self.slow_nodes
    }

    /// The nodes that are not slow, and on which a task has succeeded.
    pub(super) fn quick_nodes(&self) -> impl Iterator<Item = NodeId> + '_ {
        let quick =
            self.nodes.iter().filter(|(node, times)| !times.latest.is_empty() && !self.slow_nodes.contains_key(node));
        quick.map(|(node, _)| *node)
    }

    /// If the quick nodes would finish so many `tasks` before `node` has finished one, returns until when that holds at most.
    /// `at_once` says how many tasks a node takes now, given the number that it runs.
    ///
    /// With twelve slots at 2 s and a node at 6 s, this holds for the last 24 tasks, because those slots are busy at first.
    pub(super) fn too_slow_until(
        &self,
        now: Moment,
        node: NodeId,
        tasks: usize,
        at_once: impl Fn(NodeId, u32) -> u32,
    ) -> Option<Moment> {
        let slowness = self.slow_nodes.get(&node)?;
        let (mut slots, mut until) = (0, now);
        for (other, times) in self.quick_nodes().map(|other| (other, &self.nodes[&other])) {
            // A node that has started no task for this long is busy with other work, so the wait for it must end.
            let at_work_until = times.last_start + slowness.own;
            if at_work_until > now {
                slots += at_once(other, times.running).min(times.most_running);
                until = until.max(at_work_until);
            }
        }
        let rounds = 1.0 + tasks as f64 / f64::from(slots);
        (rounds * slowness.usual.as_secs_f64() <= slowness.own.as_secs_f64()).then_some(until)
    }

    /// Whether a task of this age would end on `node` within `time`, as the earlier tasks there suggest.
    pub(super) fn ends_soon(&self, node: NodeId, age: Duration, time: Duration) -> bool {
        let usual = self.nodes.get(&node).and_then(|times| median_of(times.latest.iter().copied()));
        usual.is_some_and(|usual| usual.abs_diff(age) < time)
    }

    /// The first tasks to end are the short ones. So there is no straggler while more tasks run than have succeeded.
    pub(super) fn stragglers(&self, now: Moment) -> impl Iterator<Item = Straggler> + '_ {
        let median = if self.successes >= self.running.len() { self.median } else { None };
        self.running.iter().filter_map(move |(&task, &(node, since))| {
            let (age, median) = (now.since(since), median?);
            is_slow(age, median).then_some(Straggler { task, node, age, median })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SLOW: NodeId = NodeId(4);

    fn at(seconds: u64) -> Moment {
        Moment::START + Duration::from_secs(seconds)
    }

    /// Three nodes have run three rounds of four tasks in 2 s each. The fourth has had `slow_tasks` since the start.
    fn after_three_rounds(slow_tasks: u128) -> TaskTimes {
        let mut times = TaskTimes::default();
        for task in 0..slow_tasks {
            times.handle_claim(at(0), ObjectId(100 + task), SLOW);
        }
        for round in 0..3 {
            for task in 0..12 {
                times.handle_claim(at(2 * round), ObjectId(task), NodeId(task as u32 / 4));
            }
            for task in 0..12 {
                times.handle_end(at(2 * round + 2), ObjectId(task), true);
            }
        }
        times.review(at(6));
        times
    }

    #[test]
    fn slow_node_gets_none_of_the_last_tasks() {
        let times = after_three_rounds(4);
        let is_too_slow = |node, tasks| times.too_slow_until(at(6), node, tasks, |_, _| 8).is_some();
        assert_eq!([1, 24, 25].map(|tasks| is_too_slow(SLOW, tasks)), [true, true, false]);
        assert!(!is_too_slow(NodeId(0), 1));
    }

    #[test]
    fn slow_node_gets_the_tasks_that_no_quick_one_will_take() {
        let times = after_three_rounds(4);
        let until = |now, tasks, at_once| times.too_slow_until(at(now), SLOW, tasks, |_, _| at_once);
        assert_eq!([until(6, 6, 1), until(6, 7, 1), until(6, 1, 0), until(10, 1, 4)], [Some(at(10)), None, None, None]);
    }

    #[test]
    fn two_long_tasks_are_stragglers_and_make_no_node_slow() {
        let times = after_three_rounds(2);
        assert!(times.slow_nodes().is_empty());
        assert_eq!([4, 5].map(|second| times.stragglers(at(second)).count()), [0, 2]);
    }
}
