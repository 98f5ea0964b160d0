//! Notices that the jobs of one array or submit keep failing on a node, and not on others.
//!
//! - That node then rests, and gets one trial job after each rest. Other jobs get it as before.
//! - The rests double only with proof that the node is the cause. Neighbouring rows of a sweep often share a bad parameter.
//! - Until a job has succeeded on a node, a failure there leaves its slot empty, because the neighbours may be about to fail too.
//! - A success there ends this. So does an attempt that runs much longer than the failed ones.
//! - A wrong command fails on all nodes, so it pauses none.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flockwork_model::attempt::{Attempt, Phase};
use flockwork_model::crowding::{FAILURES_AS_PROOF, MemoryKill};
use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::job::{Job, JobState, Submission};
use flockwork_model::time::Moment;

use crate::records::Records;

/// After how many failures in a row a node is paused.
const MAX_FAILURES: u32 = FAILURES_AS_PROOF as u32;
const FIRST_PAUSE: Duration = Duration::from_secs(1);
/// The first pause if no job has ever worked on the node, so that it probably lacks something.
const FIRST_PAUSE_WITHOUT_SUCCESS: Duration = Duration::from_secs(10);
const MAX_PAUSE: Duration = Duration::from_secs(3_600);
/// The same without proof. Twenty failures then take 10 seconds, and seventy a quarter of an hour.
const FIRST_UNPROVEN_PAUSE: Duration = Duration::from_millis(250);
const MAX_UNPROVEN_PAUSE: Duration = Duration::from_secs(60);
const UNPROVEN_GROWTH: f64 = 1.09;
/// So many attempts that work on other nodes prove that a node is the cause.
const WITNESSES: usize = 2;
/// An attempt counts as sound after this time, plus twice the time of the longest failure.
const TRIAL_TIME: Duration = Duration::from_secs(10);
/// Attempts that begin within this time count as equally old.
const START_SPREAD: Duration = Duration::from_secs(2);

/// How often groups are forgotten that have had no attempt since the last time. Those with a failing node stay for `MAX_PAUSE`.
const FORGET_INTERVAL: Duration = Duration::from_secs(5);

/// The tasks of one array or of one list of arrays, or the jobs of one submit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Group(u32);

/// The failures in a row on this node, of whichever groups.
#[derive(Debug, Default)]
pub(super) struct Streak {
    failures: u32,
    last_at: Option<Moment>,
}

impl Streak {
    /// How long a streak counts after its last failure. One further failure renews it.
    const TIMEOUT: Duration = Duration::from_secs(600);

    pub(super) fn add(&mut self, now: Moment, has_failed: bool) {
        (self.failures, self.last_at) = (if has_failed { self.failures + 1 } else { 0 }, Some(now));
    }

    pub(super) fn is_long(&self, now: Moment) -> bool {
        self.failures >= MAX_FAILURES && self.last_at.is_some_and(|at| now.since(at) < Self::TIMEOUT)
    }
}

/// Whether an attempt has failed or succeeded. Other ends say nothing about its node, and nor does the failure of a round.
pub(super) fn has_failed(attempt: &Attempt) -> Option<bool> {
    let lacked_memory = attempt.memory_kill.is_some_and(MemoryKill::was_alone);
    let is_failure = attempt.round.is_none()
        && (attempt.outcome.phase == Phase::Failed || attempt.has_failed_to_start() || lacked_memory);
    (is_failure || attempt.outcome.phase == Phase::Succeeded).then_some(is_failure)
}

/// How the jobs of this owner fare on each node.
#[derive(Debug, Default)]
pub(super) struct FailingNodes {
    groups: BTreeMap<Group, BTreeMap<NodeId, History>>,
    /// The histories whose node may be paused. Each queued job looks for one, and a group may run on all nodes.
    failing: BTreeSet<(Group, NodeId)>,
    running: BTreeMap<ObjectId, (Group, NodeId, Moment)>,
    /// The open arrays that are parts of a [list](flockwork_model::array::group), as those of `parallel --trc` are.
    lists: BTreeMap<ObjectId, Group>,
    forgotten_at: Option<Moment>,
}

/// The attempts of one group on one node.
#[derive(Debug, Default)]
struct History {
    running: u32,
    has_succeeded: bool,
    /// The number of failures since the last success, and the time of the longest one.
    failures: u32,
    longest_failure: Duration,
    /// The start of the first of these failures.
    failing_since: Option<Moment>,
    /// When the program first could not start, since the last success.
    unstartable_since: Option<Moment>,
    latest_starts: [Option<Moment>; WITNESSES],
    pause: Duration,
    paused_at: Option<Moment>,
    paused_until: Option<Moment>,
    /// The start of the first attempt since the last end.
    trial_since: Option<Moment>,
    ended_at: Option<Moment>,
}

impl History {
    /// If no job has succeeded yet, returns when the running neighbours of a failed one will have clearly outlived it.
    fn awaits_neighbours(&self, now: Moment) -> Option<Moment> {
        let end = self.latest_starts[0]? + self.longest_failure * 3 / 2 + START_SPREAD;
        (!self.has_succeeded && self.failures > 0 && self.running > 0 && now < end).then_some(end)
    }

    /// When the running trial will count as sound.
    fn end_of_trial(&self) -> Option<Moment> {
        Some(self.trial_since? + self.longest_failure * 2 + TRIAL_TIME)
    }
}

impl FailingNodes {
    pub(super) fn group_of(&self, record: &Job) -> Group {
        let Submission { task_of, coordinator, submitted_at, .. } = &*record.submission;
        let of_submit = ObjectId(u128::from(coordinator.0) << 64 | u128::from(submitted_at.0));
        self.group_of_array(task_of.map_or(of_submit, |task| task.array))
    }

    pub(super) fn group_of_array(&self, array: ObjectId) -> Group {
        self.lists.get(&array).copied().unwrap_or_else(|| Group(crc32fast::hash(&array.0.to_le_bytes())))
    }

    /// Follows the tasks of lists in all records of this node. Their arrays have different owners, and each would learn anew.
    pub(super) fn handle_change(&mut self, now: Moment, before: Option<&Job>, after: &Job, records: &Records) {
        if let Some(task) = after.submission.task_of {
            if let Some((&group, attempt)) = self.lists.get(&task.array).zip(after.last_attempt())
                && before.map_or(0, |before| before.attempts.len()) < after.attempts.len()
                && !self.running.contains_key(&after.id)
            {
                self.handle_claim(now, group, after.id, attempt.claim.executor.node);
            }
        } else if !self.lists.contains_key(&after.id)
            && let Some(list) = after.spec().group().filter(|_| !after.state().is_terminal())
        {
            let group = Group(crc32fast::hash(list.as_bytes()));
            self.lists.insert(after.id, group);
            // The first tasks often arrive just before their array.
            for task in records.open_tasks(after.id).filter_map(|task| Some(records.get(task)?.record())) {
                if let Some(attempt) = task.last_attempt().filter(|attempt| attempt.is_live()) {
                    self.handle_claim(now, group, task.id, attempt.claim.executor.node);
                }
            }
        }
    }

    /// Keeps a failing node from getting a second job while the first one is offered.
    pub(super) fn handle_offer(&mut self, group: Group, node: NodeId, until: Moment) {
        if let Some(history) = self.groups.get_mut(&group).and_then(|nodes| nodes.get_mut(&node)) {
            history.paused_until = Some(until);
        }
    }

    pub(super) fn handle_claim(&mut self, now: Moment, group: Group, job: ObjectId, node: NodeId) {
        self.forget(job);
        self.running.insert(job, (group, node, now));
        let history = self.groups.entry(group).or_default().entry(node).or_default();
        history.running += 1;
        history.latest_starts.rotate_right(1);
        history.latest_starts[0] = Some(now);
        history.trial_since.get_or_insert(now);
    }

    fn forget(&mut self, job: ObjectId) {
        if let Some((.., since)) = self.running.get(&job) {
            self.handle_end(*since, job, None);
        }
    }

    /// Handles an end that is a failure, a success or neither. Returns the group if it has got its first failing node.
    pub(super) fn handle_end(&mut self, now: Moment, job: ObjectId, has_failed: Option<bool>) -> Option<Group> {
        let (group, node, since) = self.running.remove(&job)?;
        let history = self.groups.get_mut(&group)?.get_mut(&node)?;
        (history.running, history.trial_since, history.ended_at) = (history.running - 1, None, Some(now));
        if !has_failed? {
            (history.has_succeeded, history.failures, history.longest_failure) = (true, 0, Duration::ZERO);
            (history.failing_since, history.unstartable_since, history.pause) = (None, None, Duration::ZERO);
            self.failing.remove(&(group, node));
            return None;
        }
        history.failures += 1;
        history.longest_failure = history.longest_failure.max(now.since(since));
        history.failing_since.get_or_insert(since);
        if history.failures < MAX_FAILURES {
            return (history.awaits_neighbours(now).is_some() && self.failing.insert((group, node))).then_some(group);
        }
        let is_new = self.failing.insert((group, node));
        let is_proven = self.is_cause(group, node);
        let history = self.groups.get_mut(&group)?.get_mut(&node)?;
        history.pause = if is_proven {
            let first = if history.has_succeeded { FIRST_PAUSE } else { FIRST_PAUSE_WITHOUT_SUCCESS };
            // The jobs that started together fail together, and count once.
            let has_had_pause = history.paused_at.is_some_and(|at| at <= since);
            (history.pause * if has_had_pause { 2 } else { 1 }).clamp(first, MAX_PAUSE)
        } else {
            history.pause.mul_f64(UNPROVEN_GROWTH).clamp(FIRST_UNPROVEN_PAUSE, MAX_UNPROVEN_PAUSE)
        };
        history.paused_at = Some(now);
        history.paused_until = Some(now + history.pause);
        is_new.then_some(group)
    }

    /// Notes that the program of a job could not start. Its end follows.
    pub(super) fn handle_failed_start(&mut self, now: Moment, job: ObjectId) {
        if let Some((group, node, _)) = self.running.get(&job)
            && let Some(history) = self.groups.get_mut(group).and_then(|nodes| nodes.get_mut(node))
        {
            history.unstartable_since.get_or_insert(now);
        }
    }

    /// Whether the failures come from the node: the program cannot start there, or jobs work elsewhere that began after the
    /// first failure. If none has ever worked on the node, earlier ones count too.
    fn is_cause(&self, group: Group, node: NodeId) -> bool {
        let Some(own) = self.history(group, node) else { return false };
        let since = own.failing_since.filter(|_| own.has_succeeded || own.running > 0);
        let witnesses =
            self.sound_beside(group, node).flat_map(|other| other.latest_starts).filter(|start| *start > since);
        own.unstartable_since.is_some() || witnesses.count() >= WITNESSES
    }

    /// For each node on which the program cannot start, since when that is known.
    pub(super) fn failed_starts(&self, group: Group) -> impl Iterator<Item = Moment> + Clone {
        self.groups.get(&group).into_iter().flatten().filter_map(|(_, history)| history.unstartable_since)
    }

    pub(super) fn has_tried(&self, group: Group, node: NodeId) -> bool {
        self.history(group, node).is_some()
    }

    fn history(&self, group: Group, node: NodeId) -> Option<&History> {
        self.groups.get(&group)?.get(&node)
    }

    pub(super) fn has_failing_node(&self, group: Group) -> bool {
        self.failing.range((group, NodeId(0))..=(group, NodeId(u32::MAX))).next().is_some()
    }

    /// Whether the group runs or has succeeded on another node, without a failure since.
    pub(super) fn works_beside(&self, group: Group, node: NodeId) -> bool {
        self.sound_beside(group, node).next().is_some()
    }

    fn sound_beside(&self, group: Group, node: NodeId) -> impl Iterator<Item = &History> {
        let others = self.groups.get(&group).into_iter().flatten().filter(move |(other, _)| **other != node);
        others.map(|(_, it)| it).filter(|it| it.failures == 0 && (it.has_succeeded || it.running > 0))
    }

    pub(super) fn is_doubtful(&self, group: Group, node: NodeId) -> bool {
        self.history(group, node).is_some_and(|history| history.failures > 0) && self.works_beside(group, node)
    }

    pub(super) fn works_only_beside(&self, group: Group, node: NodeId) -> bool {
        self.is_doubtful(group, node) && self.history(group, node).is_some_and(|history| !history.has_succeeded)
    }

    /// Whether the group keeps failing on this node, and not on others.
    pub(super) fn is_bad(&self, now: Moment, group: Group, node: NodeId) -> bool {
        let has_recovered = |it: &History| it.end_of_trial().is_some_and(|end| now > end);
        let Some(bad) = self.history(group, node).filter(|it| it.failures >= MAX_FAILURES && !has_recovered(it)) else {
            return false;
        };
        // An attempt that is younger than the failed ones may still fail like them.
        let is_old = |since| now.since(since) + START_SPREAD >= bad.longest_failure;
        self.sound_beside(group, node).any(|it| it.has_succeeded || it.trial_since.is_none_or(is_old))
    }

    /// Returns until when the node gets no job of the group, if it gets none now.
    pub(super) fn end_of_rest(&self, now: Moment, group: Group, node: NodeId) -> Option<Moment> {
        let history = self.history(group, node)?;
        let pause = history.end_of_trial().or(history.paused_until).filter(|end| *end > now);
        let for_neighbours = history.awaits_neighbours(now).filter(|_| self.works_beside(group, node));
        pause.filter(|_| self.is_bad(now, group, node)).max(for_neighbours)
    }

    /// The nodes that are clearly the cause of the group's failures, because a job has succeeded elsewhere.
    pub(super) fn proven_nodes(&self, now: Moment, group: Group) -> impl Iterator<Item = NodeId> + '_ {
        let failing = self.failing.range((group, NodeId(0))..=(group, NodeId(u32::MAX))).map(|(_, node)| *node);
        let has_success_beside = move |node| self.sound_beside(group, node).any(|other| other.has_succeeded);
        failing.filter(move |node| {
            self.is_bad(now, group, *node) && self.is_cause(group, *node) && has_success_beside(*node)
        })
    }

    /// `state_of` returns the state of a job whose record this node holds.
    pub(super) fn forget_old(&mut self, now: Moment, state_of: impl Fn(ObjectId) -> Option<JobState>) {
        if self.forgotten_at.is_some_and(|at| now.since(at) < FORGET_INTERVAL) {
            return;
        }
        self.forgotten_at = Some(now);
        self.lists.retain(|array, _| state_of(*array).is_some_and(|state| !state.is_terminal()));
        let gone = self.running.keys().copied().filter(|job| state_of(*job) != Some(JobState::Running));
        for job in gone.collect::<Vec<_>>() {
            self.forget(job);
        }
        let matters = |it: &History| {
            let kept_for =
                if it.failures < MAX_FAILURES && it.unstartable_since.is_none() { FORGET_INTERVAL } else { MAX_PAUSE };
            it.running > 0 || it.ended_at.is_some_and(|at| now.since(at) < kept_for)
        };
        self.groups.retain(|_, nodes| nodes.values().any(matters));
        self.failing.retain(|(group, _)| self.groups.contains_key(group));
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    const NOW: Moment = Moment::START;
    const GROUP: Group = Group(1);
    const BAD: NodeId = NodeId(1);

    impl FailingNodes {
        fn is_paused(&self, now: Moment, group: Group, node: NodeId) -> bool {
            self.end_of_rest(now, group, node).is_some()
        }
    }

    fn fail(nodes: &mut FailingNodes, node: NodeId, times: usize) {
        for _ in 0..times {
            nodes.handle_claim(NOW, GROUP, ObjectId(1), node);
            nodes.handle_end(NOW, ObjectId(1), Some(true));
        }
    }

    #[test]
    fn node_gets_one_job_after_each_pause_until_one_keeps_running() {
        let mut nodes = FailingNodes::default();
        nodes.handle_claim(NOW, GROUP, ObjectId(9), NodeId(2));
        nodes.handle_claim(NOW, GROUP, ObjectId(8), NodeId(2));
        nodes.handle_claim(NOW, GROUP, ObjectId(1), BAD);
        nodes.handle_end(NOW, ObjectId(1), Some(false));
        let later = NOW + Duration::from_millis(1);
        fail(&mut nodes, BAD, 2);
        for job in [6, 7] {
            nodes.handle_claim(later, GROUP, ObjectId(job), NodeId(2));
        }
        fail(&mut nodes, BAD, 3);
        let paused_after = |nodes: &FailingNodes, seconds| nodes.is_paused(NOW + FIRST_PAUSE * seconds, GROUP, BAD);
        assert!(paused_after(&nodes, 3) && !paused_after(&nodes, 4) && !nodes.is_paused(NOW, Group(2), BAD));
        nodes.handle_claim(NOW + FIRST_PAUSE * 4, GROUP, ObjectId(1), BAD);
        assert!(paused_after(&nodes, 5) && !paused_after(&nodes, 15));
    }

    #[test]
    fn node_without_a_success_fails_one_job_for_each_slot() {
        let mut nodes = FailingNodes::default();
        for (job, node) in [(1, BAD), (2, BAD), (3, BAD), (4, BAD), (8, NodeId(2)), (9, NodeId(2))] {
            nodes.handle_claim(NOW, GROUP, ObjectId(job), node);
        }
        let failed_at = NOW + FIRST_PAUSE;
        for job in (1..=4).map(ObjectId) {
            nodes.handle_end(failed_at, job, Some(true));
            assert!(nodes.is_paused(failed_at, GROUP, BAD) && nodes.has_failing_node(GROUP));
        }
        let paused_after = |seconds| nodes.is_paused(failed_at + FIRST_PAUSE * seconds, GROUP, BAD);
        assert!(paused_after(9) && !paused_after(10));
    }

    #[test]
    fn slot_of_a_bad_row_is_used_again_when_its_neighbour_has_outlived_it() {
        let mut nodes = FailingNodes::default();
        for (job, node) in [(1, BAD), (2, BAD), (9, NodeId(2))] {
            nodes.handle_claim(NOW, GROUP, ObjectId(job), node);
        }
        nodes.handle_end(NOW + FIRST_PAUSE * 2, ObjectId(1), Some(true));
        assert_eq!([4, 5].map(|seconds| nodes.is_paused(NOW + FIRST_PAUSE * seconds, GROUP, BAD)), [true, false]);
    }

    #[test]
    fn young_attempt_on_a_new_node_pauses_no_other() {
        let (mut nodes, later) = (FailingNodes::default(), NOW + MAX_PAUSE);
        for job in (1..=3).map(ObjectId) {
            nodes.handle_claim(NOW, GROUP, job, BAD);
            nodes.handle_end(later, job, Some(true));
        }
        nodes.handle_claim(later, GROUP, ObjectId(9), NodeId(2));
        assert!(!nodes.is_bad(later + MAX_PAUSE / 2, GROUP, BAD) && nodes.is_bad(later + MAX_PAUSE, GROUP, BAD));
    }

    #[test]
    fn pauses_stay_short_until_later_rows_work_elsewhere() {
        let mut nodes = FailingNodes::default();
        for (job, node) in [(7, BAD), (8, NodeId(2)), (9, NodeId(2))] {
            nodes.handle_claim(NOW, GROUP, ObjectId(job), node);
        }
        fail(&mut nodes, BAD, 20);
        assert!(nodes.is_paused(NOW, GROUP, BAD) && !nodes.is_paused(NOW + FIRST_PAUSE * 2, GROUP, BAD));
        for job in [10, 11] {
            nodes.handle_claim(NOW + FIRST_PAUSE, GROUP, ObjectId(job), NodeId(2));
        }
        fail(&mut nodes, BAD, 12);
        assert!(nodes.is_paused(NOW + MAX_PAUSE / 2, GROUP, BAD));
    }

    #[test]
    fn group_has_a_failing_node_until_it_succeeds_there_or_is_forgotten() {
        let mut nodes = FailingNodes::default();
        fail(&mut nodes, BAD, 2);
        assert!(!nodes.has_failing_node(GROUP));
        fail(&mut nodes, BAD, 1);
        assert!(nodes.has_failing_node(GROUP) && !nodes.has_failing_node(Group(0)));
        nodes.handle_claim(NOW, GROUP, ObjectId(1), BAD);
        nodes.handle_end(NOW, ObjectId(1), Some(false));
        assert!(!nodes.has_failing_node(GROUP));
        fail(&mut nodes, BAD, 3);
        nodes.forget_old(NOW, |_| None);
        assert!(nodes.has_failing_node(GROUP));
        nodes.forget_old(NOW + MAX_PAUSE, |_| None);
        assert!(!nodes.has_failing_node(GROUP));
    }

    #[test]
    fn wrong_command_pauses_no_node() {
        let mut nodes = FailingNodes::default();
        fail(&mut nodes, BAD, 9);
        fail(&mut nodes, NodeId(2), 1);
        assert!(!nodes.is_paused(NOW, GROUP, BAD));
    }
}
