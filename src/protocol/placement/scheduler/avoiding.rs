//! Says on which nodes a waiting job would probably fail, by its own attempts and those of its [group](crate::placement::failing_nodes).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flockwork_model::attempt::{Attempt, Exit, Phase};
use flockwork_model::crowding::{FAILURES_AS_PROOF, Program, has_more_room};
use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::job::{Job, JobState};
use flockwork_model::load::NodeLoad;
use flockwork_model::member::ClusterView;
use flockwork_model::notes::{Note, NoteKind};
use flockwork_model::shape::Shape;
use flockwork_model::time::Moment;

use crate::placement::avoidance::{Avoidance, Cause, Deadline};
use crate::placement::failing_nodes::{Group, has_failed};
use crate::placement::scheduler::{JobClass, Scheduler, WaitingJob};
use crate::records::Records;
use crate::sabotage::Bug;

/// How long a due job leaves out a node that is only its last choice. Gossip takes that long to show room elsewhere.
const SHORT_WAIT: Duration = Duration::from_secs(2);
/// The same if the node may be the cause of the job's failures, and if it probably is.
const MEDIUM_WAIT: Duration = Duration::from_secs(60);
const LONG_WAIT: Duration = Duration::from_hours(1);
/// How long an array whose program cannot start waits for a busy node that has tried none of its tasks. All would fail otherwise.
const UNTRIED_NODE_TIMEOUT: Duration = Duration::from_mins(10);
/// On how many nodes a program may fail to start without using a retry.
const MAX_FREE_STARTS: usize = 2;

/// The evidence in the record of a job.
#[derive(Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::placement) struct Evidence {
    /// These nodes remain the last choice after their deadline.
    pub(in crate::placement) against: BTreeMap<NodeId, Cause>,
    /// The job has run out of this much memory, although it was alone.
    too_few_bytes: Option<u64>,
    /// The most memory that the job has reached, if it was killed twice. One kill may be due to its neighbours.
    killed_at_bytes: Option<u64>,
}

impl Evidence {
    pub(super) fn of(record: &Job) -> Self {
        let unsuitable = record.unsuitable_nodes();
        let mut against: BTreeMap<NodeId, Cause> =
            unsuitable.iter().map(|node| (*node, cause_on(record, *node, unsuitable.len()))).collect();
        against.extend(nodes_without_prerequisite(record).into_iter().map(|node| (node, Cause::NoPrerequisite)));
        for same in record.spec().avoided_nodes.chunk_by(NodeId::eq) {
            against.entry(same[0]).or_insert(Cause::FailedBeforeRetry { is_proven: same.len() >= FAILURES_AS_PROOF });
        }
        let too_few_bytes = record.memory_kills().filter(|kill| kill.was_alone()).map(|kill| kill.room_bytes).max();
        let killed = record.recent_attempts().filter(|attempt| attempt.memory_kill.is_some());
        let peak_bytes = killed.filter_map(|attempt| attempt.usage.as_ref()?.peak_memory_bytes).max();
        Self { against, too_few_bytes, killed_at_bytes: record.memory_kills().nth(1).and(peak_bytes) }
    }
}

/// Returns why `node` is one of so many [`unsuitable`](Job::unsuitable_nodes) nodes of a job.
fn cause_on(record: &Job, node: NodeId, unsuitable: usize) -> Cause {
    let count = |is_counted: fn(&Attempt) -> bool| {
        record.recent_attempts().filter(|attempt| attempt.node_of_outcome() == node && is_counted(attempt)).count()
    };
    if count(|it| it.outcome.phase == Phase::Lost) > 1 {
        Cause::LostTwice
    } else if count(is_rejected_container) > 0 && unsuitable == 1 {
        Cause::RejectedContainer
    } else if count(|it| it.outcome.phase == Phase::Failed && it.outcome.exit != Some(Exit::TimedOut)) > 1 {
        Cause::FailedTwice
    } else if count(|it| it.outcome.phase == Phase::Failed) > 0 {
        Cause::FailedOnce
    } else if count(Attempt::has_failed_to_start) > 0 {
        Cause::CannotStart { is_task: record.submission.task_of.is_some() }
    } else if count(|it| it.is_straggler) > 0 {
        Cause::Slow
    } else {
        Cause::Returned
    }
}

fn is_rejected_container(attempt: &Attempt) -> bool {
    attempt.has_failed_to_start() && attempt.notes().iter().any(|note| note.kind == NoteKind::RejectedContainer)
}

/// Whether a node could not start the job because it lacks the directory of the submit, or cannot build the environment.
pub(crate) fn lacks_prerequisite(record: &Job, notes: &[Note]) -> bool {
    let has_note = |kind: NoteKind| notes.iter().any(|note| note.kind == kind);
    record.spec().cwd_origin.is_some() && has_note(NoteKind::UnusableDirectory)
        || has_note(NoteKind::UnbuiltEnvironment)
}

fn nodes_without_prerequisite(record: &Job) -> BTreeSet<NodeId> {
    let lacks = |attempt: &&Attempt| attempt.ended_before_its_program() && lacks_prerequisite(record, &attempt.notes());
    record.recent_attempts().filter(lacks).map(Attempt::node_of_outcome).collect()
}

/// Whether a job whose program could not start on `node` tries another one, instead of failing. `notes` say why it could not.
pub(crate) fn tries_another_node(record: &Job, notes: &[Note], node: NodeId, view: &ClusterView) -> bool {
    // A wrong command would fail on all nodes, but a single node may have the directory, or reach the index.
    let (tried, most) = if lacks_prerequisite(record, notes) {
        (nodes_without_prerequisite(record), usize::MAX)
    } else {
        (record.unsuitable_nodes(), MAX_FREE_STARTS)
    };
    let shape = Shape::of_job(record);
    record.spec().nodes.is_none()
        && !record.is_hook()
        && record.state() == JobState::Running
        && record.stop.is_none()
        && tried.len() < most
        && !tried.contains(&node)
        && view.iter().any(|(other, member)| *other != node && !tried.contains(other) && shape.fits(member))
}

impl JobClass {
    pub(crate) fn may_avoid_nodes(&self) -> bool {
        self.evidence != Evidence::default()
            || self.own_group.is_some()
            || self.ticket.program.is_some()
            || !self.ticket.losses.is_empty()
    }
}

impl Scheduler {
    /// Whether `node` could run a waiting job if it were idle.
    pub(crate) fn fits(&self, job: ObjectId, node: NodeId, view: &ClusterView) -> bool {
        self.class_of(job).zip(view.get(&node)).is_some_and(|(class, it)| class.shape.fits_rank(class.width(), it))
    }

    /// Returns why a waiting job would probably fail on `node`. If that holds for all nodes, it keeps those with the first deadline.
    pub(in crate::placement) fn expected_failure(
        &self,
        now: Moment,
        job: ObjectId,
        node: NodeId,
        view: &ClusterView,
    ) -> Option<Avoidance> {
        let waiting = self.waiting.get(&job)?;
        let strongest = |node: NodeId| {
            let has_no_more = |bytes: &u64| view.get(&node).is_some_and(|member| !has_more_room(&member.info, *bytes));
            let too_small = waiting.class.evidence.too_few_bytes.filter(has_no_more);
            let too_small = too_small.map(|_| Cause::TooSmall.until(waiting.due_since.moment() + LONG_WAIT));
            let rest = self.failing.end_of_rest(now, waiting.group, node).map(|end| Cause::OthersFail.until(end));
            let all = [self.after_own_attempts(now, waiting, node, view), too_small, rest].into_iter().flatten();
            all.filter(|it| it.until > Deadline::At(now)).max_by_key(|it| it.until)
        };
        let avoidance = strongest(node)?;
        let is_better = |other: NodeId| strongest(other).is_none_or(|it| it.until < avoidance.until);
        let mut better = view.keys().filter(|other| self.fits(job, **other, view) && is_better(**other));
        better.nth(waiting.class.width() - 1).map(|_| avoidance)
    }

    fn after_own_attempts(
        &self,
        now: Moment,
        waiting: &WaitingJob,
        node: NodeId,
        view: &ClusterView,
    ) -> Option<Avoidance> {
        let (cause, group) = (*waiting.class.evidence.against.get(&node)?, waiting.group);
        let cannot_start = matches!(cause, Cause::CannotStart { .. });
        let wait = if let Cause::FailedBeforeRetry { is_proven } = cause {
            if is_proven { LONG_WAIT } else { SHORT_WAIT }
        } else if cause == Cause::NoPrerequisite {
            return Some(Avoidance { cause, until: Deadline::Never });
        } else if cause == Cause::RejectedContainer
            || self.failing.is_bad(now, group, node)
            || cannot_start && self.failing.works_beside(group, node)
        {
            return Some(Avoidance { cause, until: Deadline::RoomElsewhere });
        } else if cause == (Cause::CannotStart { is_task: true })
            && let Some(trial) = self.awaited_trial(waiting, view).filter(|trial| trial.until > Deadline::At(now))
        {
            return Some(trial);
        } else if cause == Cause::LostTwice || self.sabotage.has(Bug::AvoidAfterOneFailure) {
            LONG_WAIT
        } else if cannot_start || cause == Cause::FailedOnce && !self.failing.works_only_beside(group, node) {
            // Nothing shows that another node would do better.
            SHORT_WAIT
        } else {
            MEDIUM_WAIT
        };
        Some(cause.until(waiting.due_since.moment() + wait))
    }

    fn awaited_trial(&self, WaitingJob { class, group, .. }: &WaitingJob, view: &ClusterView) -> Option<Avoidance> {
        let failed_starts = self.failing.failed_starts(*group);
        if failed_starts.clone().count() > MAX_FREE_STARTS {
            return None;
        }
        let mut fitting = view.values().filter(|member| class.shape.fits(member)).map(|member| member.info.node);
        let untried = fitting.find(|node| !self.failing.has_tried(*group, *node))?;
        Some(Cause::AwaitsTrialOn(untried).until(failed_starts.min()? + UNTRIED_NODE_TIMEOUT))
    }

    /// Lets a job that was killed twice wait for more memory than it had then, if the jobs of a node with this `load` will free it.
    pub(in crate::placement) fn wait_after_kills(
        &self,
        job: ObjectId,
        load: impl FnOnce() -> Option<NodeLoad>,
    ) -> Option<Avoidance> {
        let waiting = self.waiting.get(&job)?;
        let bytes = waiting.class.evidence.killed_at_bytes.map(|bytes| bytes.saturating_add(bytes / 10))?;
        let load = load()?;
        let will_fit = (load.free_memory_bytes()..load.without_jobs().free_memory_bytes()).contains(&bytes);
        will_fit.then(|| Cause::KilledTwice.until(waiting.due_since.moment() + LONG_WAIT))
    }

    /// Whether the last job of this job's group has failed on `node`, while the group works elsewhere.
    pub(crate) fn doubts(&self, job: ObjectId, node: NodeId) -> bool {
        self.waiting.get(&job).is_some_and(|waiting| self.failing.is_doubtful(waiting.group, node))
    }

    /// The nodes that are clearly the cause of the failures of an array's tasks.
    pub(crate) fn failing_nodes(&self, now: Moment, array: ObjectId) -> Vec<NodeId> {
        self.failing.proven_nodes(now, self.failing.group_of_array(array)).collect()
    }

    /// The waiting task of an array with the lowest number.
    pub(crate) fn first_task_of(&self, array: ObjectId) -> Option<ObjectId> {
        self.waiting.range(array.of_task(0)..=array.of_task(u32::MAX)).next().map(|(task, _)| *task)
    }

    pub(crate) fn program_of(&self, job: ObjectId) -> Option<Program> {
        self.waiting.get(&job)?.program
    }

    /// Sets the arrays that have a slow node, and the programs that have a memory gate. Returns the jobs to enqueue again,
    /// because they now need a class of their own.
    pub(crate) fn set_apart(&mut self, arrays: &[ObjectId], programs: BTreeSet<Program>) -> Vec<ObjectId> {
        let groups: BTreeSet<Group> = arrays.iter().map(|array| self.failing.group_of_array(*array)).collect();
        let has_news = !groups.is_subset(&self.slow_groups) || !programs.is_subset(&self.gated_programs);
        self.slow_groups = groups;
        self.gated_programs = programs;
        if !has_news {
            return Vec::new();
        }
        let needs_class = |WaitingJob { group, program, class, .. }: &WaitingJob| {
            let is_gated = program.is_some_and(|program| self.gated_programs.contains(&program));
            is_gated && class.ticket.program.is_none() || self.slow_groups.contains(group) && class.own_group.is_none()
        };
        self.waiting.iter().filter(|(_, waiting)| needs_class(waiting)).map(|(job, _)| *job).collect()
    }

    /// Removes a job that is claimed for `node`.
    pub(crate) fn handle_claim(&mut self, now: Moment, record: &Job, node: NodeId) {
        self.remove(record.id);
        self.failing.handle_claim(now, self.failing.group_of(record), record.id, node);
    }

    /// See [`FailingNodes::handle_change`](crate::placement::failing_nodes::FailingNodes::handle_change).
    pub(crate) fn handle_change(&mut self, now: Moment, before: Option<&Job>, after: &Job, records: &Records) {
        self.failing.handle_change(now, before, after, records);
    }

    /// Handles the end of a job's attempt. Returns the jobs to enqueue again, because their class has changed.
    pub(crate) fn handle_end(&mut self, now: Moment, job: ObjectId, attempt: Option<&Attempt>) -> Vec<ObjectId> {
        if attempt.is_some_and(Attempt::has_failed_to_start) {
            self.failing.handle_failed_start(now, job);
        }
        let Some(group) = self.failing.handle_end(now, job, attempt.and_then(has_failed)) else { return Vec::new() };
        self.waiting.iter().filter(|(_, waiting)| waiting.group == group).map(|(job, _)| *job).collect()
    }
}
