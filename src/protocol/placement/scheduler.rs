//! Queues the due jobs of the partitions that this node owns, and tracks their offers.
//!
//! - Jobs with equal requirements form one [`JobClass`]. If the first job of a class fits nowhere, its whole class is
//!   skipped. So jobs that do not fit never block other jobs, and the cost of a pass depends on the number of classes,
//!   not of jobs.
//! - One pass tries a limited number of classes. Further passes follow in the next steps, until all classes were tried.
//! - A class whose queue already runs as many jobs as it may is skipped until a place in the queue becomes free.

mod avoiding;
mod hooks;
mod lanes;
mod late_answers;
mod offers;
mod open_offers;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;
use std::time::Duration;

use flockwork_model::crowding::Program;
use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::job::{Job, JobState, Version};
use flockwork_model::member::ClusterView;
use flockwork_model::queue::Queue;
use flockwork_model::resources::Resources;
use flockwork_model::shape::Shape;
use flockwork_model::sharing::{Lane, Ticket};
use flockwork_model::time::{CoarseMoment, Moment, Now, Timestamp};

use self::avoiding::Evidence;
pub(crate) use self::avoiding::{lacks_prerequisite, tries_another_node};
use self::lanes::{Heads, hash_of};
use self::late_answers::LateAnswers;
pub use self::offers::Answer;
use self::open_offers::OpenOffers;
use super::failing_nodes::{FailingNodes, Group};
use crate::autoscale::{WaitingJobs, would_fit_new_node};
use crate::sabotage::{Bug, Sabotage};

/// How many classes one pass tries. The next pass continues behind them.
const MAX_CLASSES_PER_PASS: usize = 256;
/// How many jobs a node gets offered at once when it asks for work.
const MAX_JOBS_PER_REQUEST: usize = 256;

/// By how much each step of priority moves a job ahead, as if it had waited for so much longer. So a low priority
/// delays a job, but never starves it.
pub(super) const PRIORITY_STEP: Duration = Duration::from_secs(60);

/// The position of a job among all waiting jobs. A job that has waited longer comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    /// Since when the job has waited, minus one [`PRIORITY_STEP`] for each step of its priority, in milliseconds since
    /// 1970.
    rank: i64,
    job: ObjectId,
    /// The hash of the job's lane.
    lane: u32,
}

impl Position {
    fn new(record: &Job, lane: &Lane, waiting_since: Timestamp) -> Self {
        let lead = i64::from(record.priority()) * PRIORITY_STEP.as_millis() as i64;
        Self { rank: (waiting_since.0 as i64).saturating_sub(lead), job: record.id, lane: hash_of(lane) }
    }
}

/// The properties of jobs that can start on the same nodes and under the same conditions.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct JobClass {
    /// A hash of the names in `shape`, or 0 without any. It is compared first, because shapes can have many equal labels.
    names_hash: u128,
    /// The requirements of the jobs on a node.
    pub shape: Shape,
    /// The queue that limits how many of the jobs run at once.
    pub queue: Option<Queue>,
    /// The ticket of the jobs, with a rank of 0. It has their program only while a node has a memory gate for that.
    pub(super) ticket: Ticket,
    pub(super) evidence: Evidence,
    /// The group of the jobs, if they keep failing on a node or are slow there. So other jobs still get that node.
    own_group: Option<Group>,
}

impl JobClass {
    /// The number of nodes on which each job runs at once.
    pub(super) fn width(&self) -> usize {
        self.ticket.other_nodes as usize + 1
    }

    fn fits_cluster(&self, view: &ClusterView) -> bool {
        view.values().filter(|member| self.shape.fits_rank(self.width(), member)).nth(self.width() - 1).is_some()
    }

    /// Whether the jobs are hooks. Each other job takes at least one slot.
    pub(super) fn is_of_hooks(&self) -> bool {
        self.shape.need.slots == 0
    }
}

/// A job that waits, or that is offered to a node.
#[derive(Debug)]
struct WaitingJob {
    position: Position,
    due_since: CoarseMoment,
    group: Group,
    program: Option<Program>,
    class: Arc<JobClass>,
}

/// Classes that are not tried until a condition changes.
#[derive(Debug, Default)]
struct ParkedClasses {
    /// The first job of each class.
    heads: Heads,
    /// The number of all jobs of these classes.
    jobs: usize,
}

/// The classes that wait for a place in one queue.
#[derive(Debug)]
struct FullQueue {
    /// The queue as the class with the highest limit names it. That class is the first that gets a place.
    widest: Queue,
    classes: ParkedClasses,
}

/// The waiting jobs and the open offers.
#[derive(Debug, Default)]
pub struct Scheduler {
    /// Whether a waiting job may fit on a node now, so that a new pass is useful.
    pub is_due: bool,
    lag: Duration,
    late_answers: LateAnswers,
    classes: BTreeMap<Arc<JobClass>, BTreeSet<Position>>,
    waiting: BTreeMap<ObjectId, WaitingJob>,
    /// The first job of each class that may start.
    heads: Heads,
    /// The first job of each class of hooks. These classes are never in `heads`.
    hook_heads: Heads,
    /// The hash of the lane whose hook was placed last.
    last_hook_lane: u32,
    /// The classes whose jobs fit on no live node. They return to `heads` when the members change.
    unplaceable: ParkedClasses,
    /// The classes whose queue is full, by the name of the queue. They return to `heads` when a place becomes free.
    in_full_queues: BTreeMap<String, FullQueue>,
    /// The last job that was tried in the present or the last pass.
    tried_until: Option<Position>,
    /// How many more classes this pass may skip.
    tries_left: usize,
    /// How many more classes must be skipped until each was tried since `is_due` was last set.
    untried: usize,
    /// Whether the present step continues the pass of the last one.
    resumes: bool,
    /// Whether the pass began after the first class. It then continues with the first class when it reaches the end.
    wraps: bool,
    offers: OpenOffers,
    declined: BTreeMap<NodeId, Moment>,
    failing: FailingNodes,
    /// The groups with a slow node, and the programs with a memory gate. Their jobs form classes of their own.
    slow_groups: BTreeSet<Group>,
    gated_programs: BTreeSet<Program>,
    sabotage: Sabotage,
}

impl Scheduler {
    /// Plants a bug, see [`crate::sabotage`].
    #[cfg(feature = "sabotage")]
    pub fn plant(&mut self, sabotage: Sabotage) {
        self.sabotage = sabotage;
    }

    /// Adds a job that has been due since `due_since`, unless an open offer exists for it. Of two jobs with the same
    /// priority, the one with the earlier `waiting_since` starts first. The position of a known job may have changed:
    /// if a key was submitted twice, the earlier submission counts.
    pub fn enqueue(&mut self, record: &Job, waiting_since: Timestamp, due_since: Moment) {
        let job = record.id;
        self.is_due = true;
        if self.offers.get(job).is_some() {
            return;
        }
        let shape = Shape::of_job(record);
        let has_names = !shape.require.is_empty() || !shape.need.named.is_empty();
        let names = has_names.then(|| rmp_serde::to_vec(&(&shape.require, &shape.need.named)).unwrap_or_default());
        let group = self.failing.group_of(record);
        let mut ticket = Ticket::of(record, 0);
        let program = ticket.program;
        ticket.program.take_if(|program| !self.gated_programs.contains(program));
        let is_apart = self.failing.has_failing_node(group) || self.slow_groups.contains(&group);
        let class = JobClass {
            names_hash: names.map_or(0, |names| Version::of(&names).0),
            shape,
            queue: record.spec().queue.clone(),
            ticket,
            evidence: Evidence::of(record),
            own_group: is_apart.then_some(group),
        };
        let position = Position::new(record, &class.ticket.lane, waiting_since);
        if let Some(known) = self.waiting.get(&job) {
            if known.position == position && *known.class == class {
                return;
            }
            self.dequeue(job);
        }
        let class = match self.classes.get_key_value(&class) {
            Some((class, _)) => Arc::clone(class),
            None => Arc::new(class),
        };
        let positions = self.classes.entry(Arc::clone(&class)).or_default();
        let head = positions.first().copied();
        positions.insert(position);
        let new_head = positions.first().copied();
        self.handle_class_change(&class, head, new_head, 1);
        self.waiting.insert(job, WaitingJob { position, due_since: due_since.to_coarse(), group, program, class });
    }

    fn dequeue(&mut self, job: ObjectId) {
        let Some(WaitingJob { position, class, .. }) = self.waiting.remove(&job) else {
            return;
        };
        let Some(positions) = self.classes.get_mut(&class) else {
            return;
        };
        let head = positions.first().copied();
        positions.remove(&position);
        let next = positions.first().copied();
        if next.is_none() {
            self.classes.remove(&class);
        }
        self.handle_class_change(&class, head, next, -1);
    }

    /// Notes that a class has `added` more jobs, and that its first job is `new` instead of `old`. The new one is tried under
    /// the same condition as the old one.
    fn handle_class_change(&mut self, class: &JobClass, old: Option<Position>, new: Option<Position>, added: isize) {
        let full_queue = class.queue.as_ref().and_then(|queue| self.in_full_queues.get_mut(&queue.name));
        let mut parked = [&mut self.unplaceable].into_iter().chain(full_queue.map(|full| &mut full.classes));
        let heads = match parked.find(|parked| old.is_some_and(|old| parked.heads.contains(&old))) {
            Some(parked) => {
                parked.jobs = parked.jobs.saturating_add_signed(added);
                &mut parked.heads
            }
            None if class.is_of_hooks() => &mut self.hook_heads,
            None => &mut self.heads,
        };
        if old != new {
            if let Some(old) = old {
                heads.remove(&old);
            }
            heads.extend(new);
        }
    }

    /// Removes a job that no longer waits. Returns the nodes to which the job was offered.
    pub fn remove(&mut self, job: ObjectId) -> Vec<NodeId> {
        self.dequeue(job);
        self.offers.remove(job).map(|offer| offer.to).unwrap_or_default()
    }

    /// Returns the job that starts next if a node has capacity for it.
    pub fn first(&self) -> Option<ObjectId> {
        self.heads.first().map(|position| position.job)
    }

    /// Returns the first job of each class that may start, the best first.
    pub fn firsts(&self) -> impl Iterator<Item = ObjectId> {
        self.heads.iter().take(MAX_CLASSES_PER_PASS).map(|head| head.job)
    }

    /// Whether a pass should begin now.
    pub fn wants_pass(&self) -> bool {
        self.is_due || self.resumes
    }

    /// Ends the step. Returns whether the next step must continue with classes that were not tried yet.
    pub fn end_step(&mut self) -> bool {
        self.resumes = self.has_untried_classes() && self.untried > 0;
        self.resumes
    }

    /// Begins a pass over the classes. It starts with the best job. If the last pass left classes untried, it starts
    /// with those instead.
    pub fn begin_pass(&mut self) {
        if std::mem::take(&mut self.is_due) {
            self.untried = self.heads.len();
        }
        self.resumes = false;
        self.wraps = self.has_untried_classes();
        if !self.wraps {
            self.tried_until = None;
        }
        self.tries_left = MAX_CLASSES_PER_PASS;
    }

    /// Returns the next job to place in this pass, the best first: the first job of each class, and the next one of the
    /// class when that has been placed. The caller places the job, or skips its class by [`skip`](Self::skip) or
    /// [`wait_for_queue`](Self::wait_for_queue).
    pub fn poll_candidate(&mut self) -> Option<ObjectId> {
        if self.tries_left == 0 {
            return None;
        }
        let after = self.tried_until.map_or(Unbounded, Excluded);
        let mut next = self.heads.range((after, Unbounded)).next();
        if next.is_none() && std::mem::take(&mut self.wraps) {
            next = self.heads.first();
        }
        self.tried_until = next.copied();
        self.tried_until.map(|position| position.job)
    }

    /// Skips the job's class until the next pass, because no node can take the job now. If no live node could ever run
    /// the job, its class waits until the members change.
    pub fn skip(&mut self, job: ObjectId, view: &ClusterView) {
        if self.sabotage.has(Bug::StopAtFirstMisfit) {
            (self.tries_left, self.tried_until) = (0, None);
            return;
        }
        self.tries_left -= 1;
        self.untried = self.untried.saturating_sub(1);
        self.park_if_impossible(job, view);
    }

    /// Handles the passing of time. No request for work brings jobs for several nodes, and a job avoids a node only for a while.
    pub(super) fn review(&mut self, now: Moment, view: &ClusterView, state_of: impl Fn(ObjectId) -> Option<JobState>) {
        self.failing.forget_old(now, state_of);
        let is_special = |class: &JobClass| class.width() > 1 || class.may_avoid_nodes();

        let special: Vec<ObjectId> =
            self.firsts().filter(|job| self.class_of(*job).is_some_and(|class| is_special(class))).collect();
        self.is_due |= !special.is_empty() || !self.hook_heads.is_empty();
        special.into_iter().for_each(|job| self.park_if_impossible(job, view));
    }

    fn park_if_impossible(&mut self, job: ObjectId, view: &ClusterView) {
        let Some(waiting) = self.waiting.get(&job) else {
            return;
        };
        if !waiting.class.fits_cluster(view) {
            let position = waiting.position;
            if self.heads.remove(&position) {
                self.unplaceable.heads.insert(position);
                self.unplaceable.jobs += self.classes.get(&waiting.class).map_or(0, BTreeSet::len);
            }
        }
    }

    /// Skips the job's class until a place in its queue becomes free, see
    /// [`handle_free_place`](Self::handle_free_place).
    pub fn wait_for_queue(&mut self, job: ObjectId) {
        let Some(WaitingJob { position, class, .. }) = self.waiting.get(&job) else {
            return;
        };
        if let Some(queue) = &class.queue
            && self.heads.remove(position)
        {
            let new = || FullQueue { widest: queue.clone(), classes: ParkedClasses::default() };
            let full = self.in_full_queues.entry(queue.name.clone()).or_insert_with(new);
            if queue.limit > full.widest.limit {
                full.widest = queue.clone();
            }
            full.classes.heads.insert(*position);
            full.classes.jobs += self.classes.get(class).map_or(0, BTreeSet::len);
        }
    }

    /// Handles the end of a job in a queue: the next one may start.
    pub fn handle_free_place(&mut self, queue: &str) {
        self.is_due = true;
        if let Some(full) = self.in_full_queues.remove(queue) {
            self.heads.extend(full.classes.heads.iter().copied());
        }
    }

    /// Returns the queues for whose places jobs wait.
    pub fn full_queues(&self) -> impl Iterator<Item = &Queue> {
        self.in_full_queues.values().map(|full| &full.widest)
    }

    pub fn queue_of(&self, job: ObjectId) -> Option<&Queue> {
        self.waiting.get(&job)?.class.queue.as_ref()
    }

    /// Whether the last pass ended before it had tried every class.
    fn has_untried_classes(&self) -> bool {
        self.tries_left == 0 && self.tried_until.is_some()
    }

    /// Handles a change of the members or of what they can run: classes that fitted on no node are tried again.
    pub fn handle_view_change(&mut self) {
        self.is_due = true;
        self.heads.extend(std::mem::take(&mut self.unplaceable).heads.iter().copied());
    }

    /// The waiting jobs that `node` could run alone and together in its `free` resources, best first. With `until`, only jobs of
    /// its lane count whose rank and time limit are no worse, and that have its submitters.
    pub(super) fn jobs_for(
        &self,
        node: NodeId,
        mut free: Resources,
        view: &ClusterView,
        until: Option<&Ticket>,
        may_run: impl Fn(ObjectId) -> bool,
    ) -> Vec<(ObjectId, Resources)> {
        let mut next: BTreeSet<Position> = match until {
            Some(until) => self.heads.of_lane(hash_of(&until.lane)).take(MAX_CLASSES_PER_PASS).collect(),
            None => self.heads.iter().take(MAX_CLASSES_PER_PASS).copied().collect(),
        };
        let Some(member) = view.get(&node) else { return Vec::new() };
        let mut jobs = Vec::new();
        while let Some(position) = next.pop_first().filter(|_| free.slots > 0 && jobs.len() < MAX_JOBS_PER_REQUEST) {
            let job = position.job;
            let Some(WaitingJob { class, .. }) = self.waiting.get(&job) else {
                continue;
            };
            let need = &class.shape.need;
            let is_wanted = until.is_none_or(|until| {
                position.rank <= until.rank_ms().saturating_add(if until.millis.is_some() { 0 } else { 999 })
                    && class.ticket.seconds.unwrap_or(u32::MAX) <= until.seconds.unwrap_or(u32::MAX)
                    && until.submitters.iter().all(|job| class.ticket.submitters.contains(job))
            });
            let usable = class.ticket.usable(free.clone(), &member.info);
            if is_wanted && class.width() == 1 && usable.fits(need) && may_run(job) {
                free = free.minus(&usable.choose(need));
                jobs.push((job, need.clone()));
                let behind =
                    self.classes.get(class).and_then(|jobs| jobs.range((Excluded(position), Unbounded)).next());
                next.extend(behind);
            } else if self.sabotage.has(Bug::StopAtFirstMisfit) {
                break;
            }
        }
        jobs
    }

    /// The number of jobs that wait for a node: without those that are offered to one, or that wait for a place in
    /// their queue.
    pub fn backlog(&self) -> usize {
        self.waiting.len() - self.in_full_queues.values().map(|full| full.classes.jobs).sum::<usize>()
    }

    /// The number of jobs that no live node can run.
    pub fn unplaceable(&self) -> usize {
        self.unplaceable.jobs
    }

    /// The jobs that wait for resources, by class. Jobs that fit on no live node are left out, and so are those that wait
    /// for a place in their queue.
    pub fn waiting_jobs(&self, now: Now) -> impl Iterator<Item = WaitingJobs<'_>> {
        self.heads.iter().take(MAX_CLASSES_PER_PASS).filter_map(move |head| {
            let WaitingJob { due_since, class, .. } = self.waiting.get(&head.job)?;
            let since = now.wall - now.moment.since(due_since.moment());
            let jobs = self.classes.get(class).map_or(0, BTreeSet::len) * class.width();
            // A time in whole seconds stays the same while the job waits, so it is not gossiped again.
            let since = Timestamp::from_secs(since.to_secs().into());
            Some(WaitingJobs { shape: &class.shape, queue: class.queue.as_ref(), jobs, since })
        })
    }

    /// The number of jobs that wait with a better rank than this one, or `None` if the job does not wait.
    pub fn ahead_of(&self, job: ObjectId) -> Option<u32> {
        let WaitingJob { position, class, .. } = self.waiting.get(&job)?;
        let rivals = self.classes.iter().filter(|(other, _)| other.is_of_hooks() == class.is_of_hooks());
        let ahead: usize = rivals.map(|(_, positions)| positions.range(..position).count()).sum();
        Some(u32::try_from(ahead).unwrap_or(u32::MAX))
    }

    /// The most nodes that one job needs at once, of the jobs for several nodes that new nodes could probably run.
    pub(super) fn widest(&self, view: &ClusterView) -> u32 {
        let heads = [&self.heads, &self.unplaceable.heads]
            .into_iter()
            .flat_map(|heads| heads.iter().take(MAX_CLASSES_PER_PASS));
        let wide = heads.filter_map(|head| self.class_of(head.job)).filter(|class| class.width() > 1);
        wide.filter(|class| would_fit_new_node(&class.shape, view)).map(|class| class.width() as u32).max().unwrap_or(0)
    }

    pub(super) fn class_of(&self, job: ObjectId) -> Option<&Arc<JobClass>> {
        self.waiting.get(&job).map(|waiting| &waiting.class)
    }

    pub(super) fn first_of_its_class(&self, job: ObjectId) -> Option<ObjectId> {
        Some(self.classes.get(self.class_of(job)?)?.first()?.job)
    }

    /// Whether the job waits, and has been due for `time`.
    pub fn has_waited(&self, now: Moment, job: ObjectId, time: Duration) -> bool {
        self.waiting.get(&job).is_some_and(|waiting| now.since(waiting.due_since.moment()) >= time)
    }

    pub(super) fn due_since(&self, job: ObjectId) -> Option<Moment> {
        self.waiting.get(&job).map(|waiting| waiting.due_since.moment())
    }

    /// The requirements of the job on a node, if the job waits.
    pub fn need_of(&self, job: ObjectId) -> Option<Resources> {
        self.waiting.get(&job).map(|waiting| waiting.class.shape.need.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flockwork_model::attempt::{AttemptOutcome, Exit, Phase};
    use flockwork_model::gpu::GpuShares;
    use flockwork_model::id::{Actor, Dot, Generation};
    use flockwork_model::job::Submission;
    use flockwork_model::member::{Load, Member, MemberState, NodeInfo};
    use flockwork_model::resources::Gpus;
    use flockwork_model::spec::{Driver, Spec};

    const NOW: Moment = Moment::START;

    fn slots(slots: u32) -> Resources {
        Resources { slots, ..Resources::default() }
    }

    /// A live node that uses `used` of its four slots.
    fn member(node: u32, used: u32, labels: &[(&str, &str)]) -> Member {
        let info = NodeInfo {
            capacity: slots(4),
            load: Load { used: slots(used), ..Load::default() },
            labels: labels.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect(),
            drivers: [Driver::Process].into(),
            ..NodeInfo::sample(node)
        };
        Member { info, state: MemberState::Alive, since: NOW }
    }

    fn view(members: impl IntoIterator<Item = Member>) -> ClusterView {
        members.into_iter().map(|member| (member.info.node, member)).collect()
    }

    /// A job that is older than all jobs with a higher id.
    fn enqueue(scheduler: &mut Scheduler, record: &Job) {
        scheduler.enqueue(record, record.submission.submitted_at, NOW);
    }

    fn job(id: u128, spec: Spec) -> Job {
        let (submitted_at, coordinator) = (Timestamp(id as u64), NodeId(1));
        let submission = Submission::new(spec, submitted_at, coordinator, Vec::new());
        Job::new(ObjectId(id), Arc::new(submission), dot(1))
    }

    fn dot(counter: u64) -> Dot {
        Dot { actor: Actor { node: NodeId(1), generation: Generation(1) }, counter }
    }

    fn needs_label(label: &str) -> Spec {
        Spec { require: [(label.to_owned(), "yes".to_owned())].into(), ..Spec::default() }
    }

    /// Returns the jobs that are tried in one pass if only `placeable` can be placed.
    fn pass(scheduler: &mut Scheduler, view: &ClusterView, placeable: ObjectId) -> Vec<ObjectId> {
        let mut tried = Vec::new();
        scheduler.begin_pass();
        while let Some(job) = scheduler.poll_candidate() {
            tried.push(job);
            if job == placeable {
                scheduler.remove(job);
            } else {
                scheduler.skip(job, view);
            }
        }
        tried
    }

    #[test]
    fn job_keeps_one_position_when_its_submission_changes() {
        let mut scheduler = Scheduler::default();
        let submitted_at = |ms| {
            let record = job(1, Spec::default());
            let submission = Submission { submitted_at: Timestamp(ms), ..Submission::clone(&record.submission) };
            Job { submission: Arc::new(submission), ..record }
        };
        enqueue(&mut scheduler, &submitted_at(5));
        enqueue(&mut scheduler, &submitted_at(3));
        scheduler.begin_pass();
        assert_eq!(scheduler.poll_candidate(), Some(ObjectId(1)));
        scheduler.remove(ObjectId(1));
        assert_eq!((scheduler.backlog(), scheduler.poll_candidate()), (0, None));
    }

    #[test]
    fn jobs_of_one_shape_cost_one_try() {
        let (mut scheduler, view) = (Scheduler::default(), view([member(1, 3, &[])]));
        (0..500).for_each(|id| enqueue(&mut scheduler, &job(id, Spec { slots: 2, ..Spec::default() })));
        enqueue(&mut scheduler, &job(900, Spec::default()));
        assert_eq!(pass(&mut scheduler, &view, ObjectId(900)), [ObjectId(0), ObjectId(900)]);
    }

    #[test]
    fn impossible_jobs_are_tried_once_until_the_members_change() {
        let (mut scheduler, nodes) = (Scheduler::default(), view([member(1, 0, &[])]));
        (0..600).for_each(|id| enqueue(&mut scheduler, &job(id, needs_label(&format!("label-{id}")))));
        enqueue(&mut scheduler, &job(900, Spec::default()));
        let tried: Vec<usize> = (0..4).map(|_| pass(&mut scheduler, &nodes, ObjectId(900)).len()).collect();
        assert_eq!(tried, [256, 256, 89, 0], "each pass continues behind the last one");
        let nodes = view([member(1, 0, &[]), member(2, 0, &[("label-7", "yes")])]);
        scheduler.handle_view_change();
        assert!(pass(&mut scheduler, &nodes, ObjectId(7)).contains(&ObjectId(7)));
    }

    #[test]
    fn priority_is_worth_one_minute_of_waiting_for_each_step() {
        let (mut scheduler, view) = (Scheduler::default(), view([member(1, 0, &[])]));
        let minutes = |minutes: u64| Timestamp(minutes * 60_000);
        for (id, submitted_at, priority) in [(1, 10, 0), (2, 13, 0), (3, 16, 5), (4, 10, -7)] {
            let submission =
                Submission::new(Spec { priority, ..Spec::default() }, minutes(submitted_at), NodeId(1), Vec::new());
            let record = Job::new(ObjectId(id), Arc::new(submission), dot(1));
            scheduler.enqueue(&record, record.submission.submitted_at, NOW);
        }
        let order = scheduler.jobs_for(NodeId(1), slots(4), &view, None, |_| true);
        assert_eq!(order.iter().map(|(job, _)| job.0).collect::<Vec<_>>(), [1, 3, 2, 4]);
    }

    #[test]
    fn full_queue_blocks_no_other_job() {
        let (mut scheduler, view) = (Scheduler::default(), view([member(1, 0, &[])]));
        let queue = Some(Queue { name: "db".into(), limit: 1, for_all: false, rate: None });
        (0..500).for_each(|id| enqueue(&mut scheduler, &job(id, Spec { queue: queue.clone(), ..Spec::default() })));
        enqueue(&mut scheduler, &job(900, Spec::default()));
        scheduler.begin_pass();
        assert_eq!(scheduler.poll_candidate(), Some(ObjectId(0)));
        scheduler.wait_for_queue(ObjectId(0));
        assert_eq!((scheduler.poll_candidate(), scheduler.backlog()), (Some(ObjectId(900)), 1));
        // The first job of a full queue can change.
        scheduler.remove(ObjectId(0));
        assert_eq!(pass(&mut scheduler, &view, ObjectId(900)), [ObjectId(900)]);
        scheduler.handle_free_place("db");
        assert_eq!(pass(&mut scheduler, &view, ObjectId(1)), [ObjectId(1), ObjectId(2)]);
    }

    #[test]
    fn one_failure_makes_a_node_the_last_choice() {
        let mut record = job(1, Spec { retries: 3, ..Spec::default() });
        record.claim(dot(2), Actor { node: NodeId(1), generation: Generation(1) }, Timestamp(1));
        let exit = Some(Exit::Code(127));
        let outcome = AttemptOutcome {
            phase: Phase::Failed,
            reported_by_executor: true,
            dot: dot(3),
            at: Timestamp(2),
            exit,
            reason: String::new(),
        };
        record.advance(dot(2), outcome);
        let mut scheduler = Scheduler::default();
        enqueue(&mut scheduler, &record);
        let may_run_on =
            |now, node, view: &ClusterView| scheduler.expected_failure(now, ObjectId(1), NodeId(node), view).is_none();
        let both = view([member(1, 0, &[]), member(2, 4, &[])]);
        assert!(!may_run_on(NOW, 1, &both) && may_run_on(NOW, 2, &both));
        assert!(may_run_on(NOW + Duration::from_secs(2), 1, &both), "the other node has stayed busy");
        assert!(may_run_on(NOW, 1, &view([member(1, 0, &[])])), "no other node can run it");
    }

    #[test]
    fn node_that_cannot_start_a_job_gets_it_only_twice() {
        let mut record = job(1, Spec::default());
        for attempt in [2, 4] {
            assert!(record.unsuitable_nodes().is_empty());
            record.claim(dot(attempt), Actor { node: NodeId(1), generation: Generation(1) }, Timestamp(attempt));
            let outcome = AttemptOutcome {
                phase: Phase::Returned,
                reported_by_executor: true,
                dot: dot(attempt + 1),
                at: Timestamp(attempt + 1),
                exit: None,
                reason: "the disk is full".into(),
            };
            record.advance(dot(attempt), outcome);
        }
        assert_eq!(record.unsuitable_nodes(), [NodeId(1)].into());
    }

    #[test]
    fn peer_that_asks_for_work_gets_the_best_jobs_that_fit_together() {
        let (mut scheduler, view) = (Scheduler::default(), view([member(2, 0, &[])]));
        enqueue(&mut scheduler, &job(1, needs_label("gpu")));
        enqueue(&mut scheduler, &job(2, Spec { slots: 3, ..Spec::default() }));
        enqueue(&mut scheduler, &job(3, Spec { slots: 3, ..Spec::default() }));
        (4..9).for_each(|id| enqueue(&mut scheduler, &job(id, Spec::default())));
        let jobs = scheduler.jobs_for(NodeId(2), slots(4), &view, None, |job| scheduler.fits(job, NodeId(2), &view));
        assert_eq!(jobs, [(ObjectId(2), slots(3)), (ObjectId(4), slots(1))]);
    }

    #[test]
    fn open_offers_count_against_the_gpus_of_a_node() {
        let mut member = member(2, 0, &[]);
        member.info.capacity.gpus = GpuShares::whole(2);
        let (mut scheduler, view) = (Scheduler::default(), view([member]));
        let needs_gpu = |id| job(id, Spec { gpus: Gpus { millis: 1_000 }, ..Spec::default() });
        (1..=3).for_each(|id| enqueue(&mut scheduler, &needs_gpu(id)));
        let has_room = |scheduler: &Scheduler| scheduler.free_on(&view[&NodeId(2)]).fits(&needs_gpu(3).need());
        for id in 1..=2 {
            assert!(has_room(&scheduler));
            scheduler.offer(NOW, ObjectId(id), vec![NodeId(2)]);
        }
        assert!(!has_room(&scheduler));
    }

    #[test]
    fn passes_continue_in_the_next_steps_until_each_class_was_tried() {
        let (mut scheduler, view) = (Scheduler::default(), view([member(1, 0, &[("a", "yes")])]));
        let in_queue = |id: u128| Some(Queue { name: id.to_string(), limit: 1, for_all: false, rate: None });
        (0..600).for_each(|id| enqueue(&mut scheduler, &job(id, Spec { queue: in_queue(id), ..Spec::default() })));
        let mut tried = BTreeSet::new();
        let continues = [(); 3].map(|()| {
            assert!(scheduler.wants_pass());
            tried.extend(pass(&mut scheduler, &view, ObjectId(900)));
            assert!(!scheduler.wants_pass(), "a step has one pass");
            scheduler.end_step()
        });
        assert_eq!((continues, tried.len()), ([true, true, false], 600));
    }

    #[test]
    fn jobs_that_fit_nowhere_are_counted() {
        let (mut scheduler, view) = (Scheduler::default(), view([member(1, 0, &[])]));
        (5..8).for_each(|id| enqueue(&mut scheduler, &job(id, needs_label("gpu"))));
        pass(&mut scheduler, &view, ObjectId(900));
        [1, 9].into_iter().for_each(|id| enqueue(&mut scheduler, &job(id, needs_label("gpu"))));
        scheduler.remove(ObjectId(6));
        assert_eq!((scheduler.unplaceable(), scheduler.first()), (4, None));
        scheduler.handle_view_change();
        assert_eq!((scheduler.unplaceable(), scheduler.first()), (0, Some(ObjectId(1))));
    }
}
