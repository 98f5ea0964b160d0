//! Says which nodes a waiting job avoids, because it or its [group](crate::placement::failing_nodes) has fared badly there.
//!
//! A job that would avoid every node that fits avoids none.

use std::collections::BTreeSet;
use std::time::Duration;

use flockwork_model::attempt::{Attempt, Phase};
use flockwork_model::crowding::{Program, has_more_room};
use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::job::{Job, JobState};
use flockwork_model::member::{ClusterView, NodeInfo};
use flockwork_model::notes::{Note, NoteKind};
use flockwork_model::shape::Shape;
use flockwork_model::time::Moment;

use crate::placement::failing_nodes::{Group, has_failed};
use crate::placement::scheduler::{JobClass, Scheduler, WaitingJob};

/// How long a due job waits before it runs on a node where it has failed before.
pub const PATIENCE: Duration = Duration::from_secs(60);
/// The same for a program that could not start, and that is not known to run anywhere. The command is probably wrong.
const PATIENCE_AFTER_FAILED_START: Duration = Duration::from_secs(2);
/// How long such an array waits for a busy node that has tried none of its tasks. All of them would fail otherwise.
pub(crate) const UNTRIED_NODE_TIMEOUT: Duration = Duration::from_mins(10);
/// How long a job waits before it runs on a node that keeps crashing, or that its [`Preference`] excludes.
const PATIENCE_AFTER_LOSSES: Duration = Duration::from_secs(3_600);
/// On how many nodes a program may fail to start without using a retry.
const MAX_FREE_STARTS: usize = 2;

/// Why a job has [unsuitable nodes](Job::unsuitable_nodes).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Avoidance {
    Failures,
    FailedStart {
        is_task: bool,
    },
    Losses,
    /// One node has rejected the container, and its Docker may be broken. Only another node can tell.
    RejectedContainer,
}

impl Avoidance {
    pub(super) fn of(record: &Job) -> Self {
        let lost = record.recent_attempts().filter(|attempt| attempt.outcome.phase == Phase::Lost);
        let mut nodes = BTreeSet::new();
        if !lost.map(|attempt| attempt.node_of_outcome()).all(|node| nodes.insert(node)) {
            Self::Losses
        } else if record.last_attempt().is_some_and(is_rejected_container) && record.unsuitable_nodes().len() == 1 {
            Self::RejectedContainer
        } else if record.last_attempt().is_some_and(Attempt::has_failed_to_start) {
            Self::FailedStart { is_task: record.submission.task_of.is_some() }
        } else {
            Self::Failures
        }
    }
}

/// The nodes on which a job would probably fail, as its record says.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Preference {
    /// The run that the job retries has only failed on these nodes.
    avoided_nodes: Vec<NodeId>,
    /// The job has run out of this much memory, although it was alone.
    too_few_bytes: Option<u64>,
    /// The job waits for any other node that fits, however long that takes.
    without_directory: BTreeSet<NodeId>,
}

impl Preference {
    pub(super) fn of(record: &Job) -> Self {
        let too_few_bytes = record.memory_kills().filter(|kill| kill.was_alone()).map(|kill| kill.room_bytes).max();
        Self {
            avoided_nodes: record.spec().avoided_nodes.clone(),
            too_few_bytes,
            without_directory: nodes_without_directory(record),
        }
    }

    fn is_empty(&self) -> bool {
        self.avoided_nodes.is_empty() && self.too_few_bytes.is_none()
    }

    fn excludes(&self, node: &NodeInfo) -> bool {
        self.avoided_nodes.contains(&node.node) || self.too_few_bytes.is_some_and(|bytes| !has_more_room(node, bytes))
    }
}

fn is_rejected_container(attempt: &Attempt) -> bool {
    attempt.has_failed_to_start() && attempt.notes().iter().any(|note| note.kind == NoteKind::RejectedContainer)
}

/// Whether a node could not start the job because it lacks the directory of the submit.
pub(crate) fn lacks_submit_directory(record: &Job, notes: &[Note]) -> bool {
    record.spec().cwd_origin.is_some() && notes.iter().any(|note| note.kind == NoteKind::UnusableDirectory)
}

fn nodes_without_directory(record: &Job) -> BTreeSet<NodeId> {
    let lacks = |attempt: &&Attempt| attempt.started_at.is_none() && lacks_submit_directory(record, &attempt.notes());
    record.recent_attempts().filter(lacks).map(Attempt::node_of_outcome).collect()
}

/// Whether a job whose program could not start on `node` tries another one, instead of failing. `notes` say why it could not.
pub(crate) fn tries_another_node(record: &Job, notes: &[Note], node: NodeId, view: &ClusterView) -> bool {
    // A wrong command would fail on all nodes, but a single node may have the directory.
    let (tried, most) = if lacks_submit_directory(record, notes) {
        (nodes_without_directory(record), usize::MAX)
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
        !self.unsuitable.is_empty()
            || !self.preference.is_empty()
            || self.own_group.is_some()
            || self.ticket.program.is_some()
            || !self.ticket.losses.is_empty()
    }
}

impl Scheduler {
    /// Whether the waiting job may run on `node`: the node fits, and the job does not avoid it.
    pub fn may_run_on(&self, now: Moment, job: ObjectId, node: NodeId, view: &ClusterView) -> bool {
        let Some(waiting) = self.waiting.get(&job) else { return false };
        let (class, group) = (&waiting.class, waiting.group);
        let has_shape =
            |node: &NodeId| view.get(node).is_some_and(|member| class.shape.fits_rank(class.width(), member));
        let lacking = &class.preference.without_directory;
        let is_only_choice =
            || view.keys().filter(|other| has_shape(other) && !lacking.contains(other)).count() < class.width();
        let fits = |node: &NodeId| has_shape(node) && (!lacking.contains(node) || is_only_choice());
        let waited = now.since(waiting.due_since.moment());
        let has_preference = !class.preference.is_empty() && waited < PATIENCE_AFTER_LOSSES;
        let avoids = |node: NodeId| {
            if has_preference && view.get(&node).is_some_and(|member| class.preference.excludes(&member.info)) {
                return true;
            }
            if !class.unsuitable.contains(&node) {
                return self.failing.is_paused(now, group, node);
            }
            let patience = match class.avoidance {
                _ if self.failing.is_bad(now, group, node) => Duration::MAX,
                Avoidance::FailedStart { .. } if self.failing.works_beside(group, node) => Duration::MAX,
                Avoidance::FailedStart { .. } if self.awaited_node(now, job, view).is_some() => Duration::MAX,
                Avoidance::FailedStart { .. } => PATIENCE_AFTER_FAILED_START,
                Avoidance::RejectedContainer => Duration::MAX,
                Avoidance::Failures => PATIENCE,
                Avoidance::Losses => PATIENCE_AFTER_LOSSES,
            };
            waited < patience
        };
        fits(&node)
            && (!avoids(node)
                || view.keys().filter(|other| fits(other) && !avoids(**other)).nth(class.width() - 1).is_none())
    }

    /// For a task whose program could not start, returns a node for whose first try its array waits.
    pub(crate) fn awaited_node(&self, now: Moment, job: ObjectId, view: &ClusterView) -> Option<NodeId> {
        let WaitingJob { class, group, .. } = self.waiting.get(&job)?;
        let failed_starts = self.failing.failed_starts(*group);
        if class.avoidance != (Avoidance::FailedStart { is_task: true })
            || failed_starts.clone().count() > MAX_FREE_STARTS
            || now.since(failed_starts.min()?) >= UNTRIED_NODE_TIMEOUT
        {
            return None;
        }
        let mut fitting = view.values().filter(|member| class.shape.fits(member)).map(|member| member.info.node);
        fitting.find(|node| !self.failing.has_tried(*group, *node))
    }

    /// The nodes that fit a waiting job, but on which it may not run now.
    pub(crate) fn avoided_nodes(&self, now: Moment, job: ObjectId, view: &ClusterView) -> Vec<NodeId> {
        let Some(class) = self.class_of(job).filter(|class| class.may_avoid_nodes()) else { return Vec::new() };
        let fitting = view.values().filter(|member| class.shape.fits_rank(class.width(), member));
        fitting.map(|member| member.info.node).filter(|node| !self.may_run_on(now, job, *node, view)).collect()
    }

    /// Whether the last job of this job's group has failed on `node`, while the group works elsewhere.
    pub(crate) fn doubts(&self, job: ObjectId, node: NodeId) -> bool {
        self.waiting.get(&job).is_some_and(|waiting| self.failing.is_doubtful(waiting.group, node))
    }

    /// The nodes that are clearly the cause of the failures of an array's tasks.
    pub(crate) fn failing_nodes(&self, now: Moment, array: ObjectId) -> Vec<NodeId> {
        self.failing.proven_nodes(now, Group::of_array(array)).collect()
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
        let groups: BTreeSet<Group> = arrays.iter().copied().map(Group::of_array).collect();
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
        self.failing.handle_claim(now, Group::of(record), record.id, node);
    }

    /// Like [`remove`](Self::remove), for a job whose end this node will not learn.
    pub(crate) fn forget(&mut self, job: ObjectId) -> Vec<NodeId> {
        self.failing.forget(job);
        self.remove(job)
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
