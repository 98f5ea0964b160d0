//! Decides for one job what its owner and its executors do next.
//!
//! The rules are pure functions of the merged record, the node's view of the members, the node's own id and the time. A
//! node evaluates them again whenever one of these changes. Nodes never send each other orders, so a lost message
//! delays a decision but cannot corrupt it. Other systems call this level-triggered reconciliation.
//!
//! - [`owner_decides`] runs on the owner of the job's partition. It marks attempts as lost when their executor has
//!   been down for [long enough](crate::absences), enforces the job's time limits, and requests the next attempt.
//! - [`executor_decides`] runs on the node that an attempt names. It ends pods of jobs that were stopped, and pods of
//!   attempts that were superseded. It refutes the lost mark of an attempt that may continue.
//! - All other nodes only store the record.
//!
//! An *exclusive job* (`--on-partition pause`) has stricter rules. It runs only where a majority of the members is in
//! reach. Before its next attempt starts, the other side of a network partition gets the time to end the previous one.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::absences::Evidence;
use flockwork_model::attempt::{Attempt, LostMark, Phase};
use flockwork_model::id::{Actor, Dot, KeyId, NodeId};
use flockwork_model::job::{Job, JobState};
use flockwork_model::kind::Kind;
use flockwork_model::member::{ClusterView, MemberState, majority_in_reach};
use flockwork_model::restart::RestartStage;
use flockwork_model::spec::{MAX_DURATION, OnPartition};
use flockwork_model::time::{Moment, duration};

use crate::absences::Absences;
use crate::old_copies::HoldBack;
use crate::placement::scheduler::lacks_prerequisite;

/// The reason for which an executor ends an exclusive job on the small side of a network partition.
pub(crate) const NO_MAJORITY: &str = "a majority of the members was out of reach";

/// The reason of a job that is cancelled with its token.
pub(crate) const TOKEN_REVOKED: &str = "its token was revoked";

/// How long a node that has announced its restart may be silent, before its attempts count as lost.
pub const RESTART_TIMEOUT: Duration = Duration::from_secs(60);

/// The input of the owner besides the record.
#[derive(Debug, Clone, Copy)]
pub struct OwnerContext<'a> {
    /// All members as this node sees them.
    pub view: &'a ClusterView,
    /// The revoked tokens whose jobs are cancelled.
    pub revoked_tokens: &'a BTreeSet<KeyId>,
    /// When this node first knew of the job.
    pub known_since: Moment,
    /// When this node saw the last attempt end.
    pub idle_since: Moment,
    /// Until when an executor that is not a member may still appear. After a start, a node does not know all members
    /// yet.
    pub unknown_nodes_until: Moment,
    /// Since when this node has owned the partition and reached a majority of the members without interruption.
    pub undisputed_since: Moment,
    /// How long the smaller side of a network partition may need to notice the partition and to end its exclusive jobs.
    pub exclusive_start_delay: Duration,
    /// The members that are down, and whether this node's side has a majority.
    pub absences: &'a Absences,
    /// Whether this side has no majority, and a side that has one may know the job.
    pub is_from_before_cut: bool,
    /// The jobs that must wait, because this node's copies may be old.
    pub hold_back: Option<&'a HoldBack>,
    /// How long an executor that is back may need to refute a lost mark, and the others to see that it is alive.
    pub refutation_timeout: Duration,
}

/// The next action of the owner for a job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OwnerAction {
    /// Nothing, and the decision is final.
    Nothing,
    /// Nothing until the record or the members change, or until this moment.
    Wait(Option<Moment>),
    /// Mark these attempts as lost, for these reasons: each executor is down, has left, was restarted or is not a
    /// member.
    MarkLost(Vec<(Dot, String)>),
    /// Mark these attempts as lost [provisionally](LostMark::Provisional), for these reasons.
    MarkLostProvisionally(Vec<(Dot, String)>),
    /// Request the end of the job, because one of its time limits has passed. The text names the limit.
    TimeOut(String),
    /// Cancel the job, because the token with which it was submitted is revoked.
    CancelForToken,
    /// Wait until enough nodes store this claim, then tell its executor to start the pod.
    Confirm(Dot),
    /// Find out whether the jobs have ended for which this one waits. Decide again at this moment.
    AwaitJobs(Option<Moment>),
    /// Find an executor for the next attempt, which is due.
    Place,
    /// Create, stop and count the tasks of this array or schedule, or the steps of this flow. Decide again at this moment.
    RunTasks(Option<Moment>),
}

/// Returns what the owner of the job's partition does next.
pub fn owner_decides(now: Moment, record: &Job, context: &OwnerContext<'_>) -> OwnerAction {
    let state = record.state();
    // The count of an ended array can still change, because a task that counted as failed may have succeeded.
    let is_decided = state.is_terminal() && (record.is_final() || !record.has_tasks());
    if is_decided || record.submission.first_unknown().is_some() {
        return OwnerAction::Nothing;
    }
    if let Some(hold) = context.hold_back.filter(|hold| hold.holds(now, record, context.view)) {
        return OwnerAction::Wait(Some(hold.deadline).filter(|at| *at > now));
    }
    let Losses { firm, provisional, next_at } = find_losses(now, record, context);
    if !firm.is_empty() {
        return OwnerAction::MarkLost(firm);
    }
    if !provisional.is_empty() {
        return OwnerAction::MarkLostProvisionally(provisional);
    }
    let spec = record.spec();
    let is_revoked = spec.token_id.is_some_and(|token| context.revoked_tokens.contains(&token));
    if is_revoked && record.stop.is_none() && !state.is_terminal() {
        return OwnerAction::CancelForToken;
    }
    // A job with a stop request has no more time limits: they may have passed already.
    // The limits of a schedule apply to each of its runs.
    let is_limited = record.stop.is_none() && !state.is_terminal() && spec.schedule.is_none();
    let limits = TimeLimits {
        total: record.total_timeout().filter(|_| is_limited).map(|limit| context.known_since + limit),
        queue: spec
            .queue_timeout
            .filter(|_| {
                is_limited
                    && !record.has_tasks()
                    && record.dropped_attempts == 0
                    && record.attempts.values().all(|attempt| attempt.started_at.is_none())
                    && !context.is_from_before_cut
            })
            .map(|limit| context.known_since + limit),
        loss: next_at,
    };
    let is_over = |at: Option<Moment>| at.is_some_and(|at| at <= now);
    if let Some(limit) = record.total_timeout().filter(|_| is_over(limits.total)) {
        let limit = duration::format(limit);
        return OwnerAction::TimeOut(format!("it did not end within its total_timeout of {limit}"));
    }
    if let Some(limit) = spec.queue_timeout.filter(|_| is_over(limits.queue)) {
        let limit = duration::format(limit);
        return OwnerAction::TimeOut(format!("its first attempt did not start within its queue_timeout of {limit}"));
    }
    if spec.queue.as_ref().is_some_and(|queue| queue.for_all) {
        // The job only sets the limit of its queue, even if it has dependencies or an array.
        return OwnerAction::Wait(limits.total);
    }
    if record.awaits_imported_tasks() {
        return OwnerAction::Wait(limits.total);
    }
    if state == JobState::Pending && waits_for_jobs(record) {
        return OwnerAction::AwaitJobs(limits.earliest_with(None));
    }
    if state == JobState::Pending && record.is_held() {
        return OwnerAction::Wait(limits.earliest_with(None));
    }
    match record.kind() {
        Kind::Job => decide_by_attempts(now, record, state, context, &limits),
        Kind::Array | Kind::Schedule => {
            let due = due_at(record, context);
            if due > now && record.stop.is_none() {
                OwnerAction::Wait(limits.earliest_with(Some(due)))
            } else {
                OwnerAction::RunTasks(limits.total)
            }
        }
        Kind::Flow => OwnerAction::RunTasks(None),
        Kind::QueueSetting => OwnerAction::Wait(limits.total),
        Kind::File => OwnerAction::Nothing,
    }
}

/// Returns what the owner does next for a job that runs as attempts.
fn decide_by_attempts(
    now: Moment,
    record: &Job,
    state: JobState,
    context: &OwnerContext<'_>,
    limits: &TimeLimits,
) -> OwnerAction {
    match (state, record.current_attempt()) {
        (JobState::Running, Some((claim, attempt))) if attempt.outcome.phase == Phase::Claimed => {
            OwnerAction::Confirm(claim)
        }
        (JobState::Running, Some(_)) => OwnerAction::Wait(limits.earliest_with(None)),
        // A job with a provisional loss is pending even if it has no attempt left.
        (JobState::Pending, _)
            if must_wait_for_majority(record, context.view)
                || record.is_out_of_attempts()
                || context.is_from_before_cut && record.is_out_of_retries_while_cut_off() =>
        {
            OwnerAction::Wait(limits.earliest_with(None))
        }
        (JobState::Pending, _) => {
            let due = due_at(record, context);
            if due > now { OwnerAction::Wait(limits.earliest_with(Some(due))) } else { OwnerAction::Place }
        }
        (JobState::Running | JobState::Succeeded | JobState::Failed | JobState::Cancelled, _) => OwnerAction::Nothing,
    }
}

/// Returns when a pending job may start its next attempt, by the owner's clock. This is the latest of:
///
/// - the end of the job's delay
/// - the end of the time in which an executor that is back may refute its lost mark
/// - the end of the backoff after failures, or of a short pause after returned attempts
/// - for an exclusive job, the time at which no other side of a network partition can run it any more
pub fn due_at(record: &Job, context: &OwnerContext<'_>) -> Moment {
    let spec = record.spec();
    let start = context.known_since + spec.delay.unwrap_or_default();
    let pause = match last_attempt(record, |_| true) {
        Some(last) if record.backs_off_after(last) => {
            jittered(spec.backoff.wait_after(record.failures_in_a_row()), record)
        }
        Some(last) if last.outcome.phase == Phase::Returned => pause_after_returns(record),
        Some(_) | None => Duration::ZERO,
    };
    let pause = if exclusive_attempt_may_still_run(record) { pause.max(context.exclusive_start_delay) } else { pause };
    let waited = if record.attempts.is_empty() { start } else { context.idle_since + pause };
    let back_since = returned_executors(record, context.view).filter_map(|node| Some(context.view.get(&node)?.since));
    let refuted_by = back_since.max().map(|since| since.max(context.idle_since) + context.refutation_timeout);
    [exclusive_start_allowed_at(record, context), refuted_by].into_iter().flatten().fold(start.max(waited), Moment::max)
}

/// Returns the live nodes whose attempts are marked as lost, and that may still refute this.
pub fn returned_executors<'a>(record: &'a Job, view: &'a ClusterView) -> impl Iterator<Item = NodeId> + 'a {
    let marked = record.attempts.values().filter(|attempt| attempt.is_protected() && attempt.lost_mark().is_some());
    let is_back = |executor: &Actor| {
        view.get(&executor.node).is_some_and(|member| member.is_live() && member.info.continues(executor.generation))
    };
    marked.map(|attempt| attempt.claim.executor).filter(is_back).map(|executor| executor.node)
}

/// Returns the latest attempt whose phase fulfils the condition.
fn last_attempt(record: &Job, accepts: impl Fn(Phase) -> bool) -> Option<&Attempt> {
    let attempts = record.attempts.iter().filter(|(_, attempt)| accepts(attempt.outcome.phase));
    attempts.max_by_key(|(dot, attempt)| (attempt.claim.number, **dot)).map(|(_, attempt)| &**attempt)
}

/// Whether an exclusive job may still run on an executor that is cut off by a network partition. This is so if an
/// observer marked its last attempt as lost. Returned attempts do not count, because they never ran.
pub fn exclusive_attempt_may_still_run(record: &Job) -> bool {
    record.spec().on_partition == OnPartition::Pause
        && last_attempt(record, |phase| phase != Phase::Returned).is_some_and(was_marked_lost_by_observer)
}

/// Returns from when on no other side of a network partition can run this exclusive job, or `None` if the job is not
/// exclusive. At that time, a former owner has noticed that it has lost the majority, and its pods have ended.
pub fn exclusive_start_allowed_at(record: &Job, context: &OwnerContext<'_>) -> Option<Moment> {
    (record.spec().on_partition == OnPartition::Pause).then(|| context.undisputed_since + context.exclusive_start_delay)
}

/// Whether the job may not start yet, because it waits for other jobs to end, or for its flow to store all steps.
pub fn waits_for_jobs(record: &Job) -> bool {
    (!record.spec().after.is_empty() || record.submission.flow.is_some())
        && record.released_at.is_none()
        && record.stop.is_none()
}

/// Whether the job is exclusive and no majority of the members is in reach.
pub fn must_wait_for_majority(record: &Job, view: &ClusterView) -> bool {
    record.spec().on_partition == OnPartition::Pause && !majority_in_reach(view)
}

/// When the job's own time limits pass, and when its next attempt counts as lost.
struct TimeLimits {
    total: Option<Moment>,
    queue: Option<Moment>,
    loss: Option<Moment>,
}

impl TimeLimits {
    fn earliest_with(&self, other: Option<Moment>) -> Option<Moment> {
        [self.total, self.queue, self.loss, other].into_iter().flatten().min()
    }
}

/// Shortens the wait by up to a quarter. The part depends on the job and its number of failures, so all nodes compute
/// the same wait.
fn jittered(wait: Duration, record: &Job) -> Duration {
    let mixed = (record.id.0 as u64 ^ u64::from(record.failures())).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let share = (mixed >> 32) as f64 / f64::from(u32::MAX);
    wait.min(MAX_DURATION).mul_f64(1.0 - share / 4.0)
}

/// Returns the pause after returned attempts, because the node that returned one will hardly accept the next at once.
/// The pause is 0.2 s after the first return, doubles with each further one, and is at most 5 s.
fn pause_after_returns(record: &Job) -> Duration {
    let returned = record.recent_attempts().filter(|attempt| attempt.outcome.phase == Phase::Returned);
    // A node without the job's directory or environment does not get the next attempt.
    let returned = returned.filter(|attempt| !lacks_prerequisite(record, &attempt.notes())).count();
    Duration::from_millis(100).saturating_mul(1 << returned.min(6) as u32).min(Duration::from_secs(5))
}

/// The attempts of a job that count as lost now, each with the reason, and the time at which the next one does.
#[derive(Debug, Default)]
struct Losses {
    firm: Vec<(Dot, String)>,
    provisional: Vec<(Dot, String)>,
    next_at: Option<Moment>,
}

fn find_losses(now: Moment, record: &Job, context: &OwnerContext<'_>) -> Losses {
    let mut losses = Losses::default();
    for (claim, attempt) in &record.attempts {
        let known = attempt.lost_mark();
        if !attempt.is_live() && known != Some(LostMark::Provisional) {
            continue;
        }
        let loss = loss_of(record, *claim, attempt, context).filter(|(_, mark, _)| Some(*mark) != known);
        match loss {
            Some((at, ..)) if at > now => losses.next_at = Some(losses.next_at.map_or(at, |next| next.min(at))),
            Some((_, LostMark::Firm, reason)) => losses.firm.push((*claim, reason)),
            Some((_, LostMark::Provisional, reason)) => losses.provisional.push((*claim, reason)),
            None => {}
        }
    }
    losses
}

/// Returns when the attempt gets which lost mark, and why. `None` if it gets none until the members change.
fn loss_of(
    record: &Job,
    claim: Dot,
    attempt: &Attempt,
    context: &OwnerContext<'_>,
) -> Option<(Moment, LostMark, String)> {
    let executor = attempt.claim.executor;
    let Some(member) = context.view.get(&executor.node) else {
        return Some((context.unknown_nodes_until, LostMark::Firm, format!("node {} is not a member", executor.node)));
    };
    let name = &member.info.name;
    match member.state {
        MemberState::Left => Some((member.since, LostMark::Firm, format!("node {name} left"))),
        MemberState::Alive | MemberState::Suspect | MemberState::Down
            if member.info.pods_since() > executor.generation =>
        {
            Some((member.since, LostMark::Firm, format!("node {name} was restarted")))
        }
        MemberState::Down => {
            let absence = context.absences.down().get(&executor.node)?;
            let (at, mark) = absence.loss_of(record, claim, attempt)?;
            // A node keeps its port through a restart, so a refusal shows that it has died.
            let is_restarting =
                member.info.restart_stage() == Some(RestartStage::Announced) && absence.evidence != Evidence::Refused;
            let at = if is_restarting { at.max(absence.since.moment + RESTART_TIMEOUT) } else { at };
            // A refutation can arrive through other nodes before this node sees that the executor is back.
            let is_refuted = attempt.was_revived() && attempt.is_live() && record.stop.is_none();
            let at = if is_refuted { at.max(context.idle_since + context.refutation_timeout) } else { at };
            Some((at, mark, format!("node {name} is down")))
        }
        MemberState::Alive | MemberState::Suspect => None,
    }
}

/// The state of an attempt on its executor: whether the attempt has a pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PodState {
    None,
    Running,
    /// Its pod is being stopped.
    Ending,
}

/// The next action of the executor for one attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ExecutorAction {
    /// Nothing until the record changes, or until the owner confirms that enough nodes store the claim.
    Wait,
    /// Stop the pod, for this reason.
    EndPod(&'static str),
    /// Return the attempt to the owner without running it, for this reason.
    ReturnAttempt(&'static str),
    /// Report that the attempt was lost in a restart of this node. The pods of the previous run have all ended.
    ReportLostInRestart,
    /// Refute the lost mark: the pod still runs, and may continue.
    Revive,
    /// Report that the attempt, which is marked as lost, has no pod.
    ReportNotStarted,
}

/// Returns what the node `me` does next about an attempt of `record` that names this node.
pub fn executor_decides(
    record: &Job,
    claim: Dot,
    attempt: &Attempt,
    me: Actor,
    pod: PodState,
    view: &ClusterView,
) -> ExecutorAction {
    debug_assert_eq!(attempt.claim.executor.node, me.node);
    if attempt.claim.executor.generation < me.generation && pod == PodState::None {
        let was_handed_over =
            view.get(&me.node).is_some_and(|own| own.info.continues(attempt.claim.executor.generation));
        if was_handed_over && attempt.outcome.phase == Phase::Claimed {
            return ExecutorAction::ReturnAttempt("its node was restarting");
        }
        // The pods of the previous run ended before this run began, so the last report of that run may be outdated.
        return if attempt.is_live() || was_marked_lost_by_observer(attempt) {
            ExecutorAction::ReportLostInRestart
        } else {
            ExecutorAction::Wait
        };
    }
    let may_refute = attempt.is_protected() && attempt.lost_mark().is_some();
    if may_refute && pod == PodState::None {
        return ExecutorAction::ReportNotStarted;
    }
    // The failure of a replacement does not end the attempt that still runs. The limit for lost attempts does.
    let outlasts_failure =
        may_refute && record.state() == JobState::Failed && !record.is_final() && !record.exceeds_lost_limit();
    let reason_to_end = if record.stop.is_some() {
        Some("the job was stopped")
    } else if record.is_superseded(claim) {
        Some("another attempt superseded it")
    } else if record.state().is_terminal() && !outlasts_failure {
        Some("the job had ended")
    } else if record.spec().on_partition == OnPartition::Pause && was_marked_lost_by_observer(attempt) {
        Some("it was marked as lost, and two attempts of an exclusive job must not overlap")
    } else if must_wait_for_majority(record, view) {
        Some(NO_MAJORITY)
    } else if pod == PodState::None && record.submission.first_unknown().is_some() {
        Some("its node runs a version that does not know all fields of the job")
    } else if attempt.outcome.phase == Phase::Claimed && pod == PodState::None && another_attempt_may_run(record, claim)
    {
        Some("another attempt of this exclusive job may still run")
    } else {
        None
    };
    match (pod, reason_to_end) {
        (PodState::Running, Some(reason)) => ExecutorAction::EndPod(reason),
        (PodState::Running, None) if may_refute => ExecutorAction::Revive,
        (PodState::None, Some(reason)) if attempt.is_live() => ExecutorAction::ReturnAttempt(reason),
        (PodState::None | PodState::Running | PodState::Ending, _) => ExecutorAction::Wait,
    }
}

/// Whether another attempt of this exclusive job may run. This happens if an owner on the other side of a network
/// partition has claimed one.
fn another_attempt_may_run(record: &Job, claim: Dot) -> bool {
    record.spec().on_partition == OnPartition::Pause
        && record.attempts.iter().any(|(dot, another)| *dot != claim && another.is_live())
}

/// Whether an observer marked the attempt as lost and its executor has not reported since.
fn was_marked_lost_by_observer(attempt: &Attempt) -> bool {
    attempt.lost_mark().is_some()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use flockwork_model::attempt::AttemptOutcome;
    use flockwork_model::id::{Generation, NodeId, ObjectId};
    use flockwork_model::job::Submission;
    use flockwork_model::spec::Spec;
    use flockwork_model::time::Timestamp;

    const HERE: Actor = Actor { node: NodeId(1), generation: Generation(1) };
    const CUT_OFF: Actor = Actor { node: NodeId(2), generation: Generation(1) };

    fn dot(counter: u64) -> Dot {
        Dot { actor: HERE, counter }
    }

    /// Returns a job with two attempts. The executor of the first one is cut off, so an observer marked it as lost. The
    /// second one was returned because the first one ran.
    fn lost_then_returned(on_partition: OnPartition) -> Job {
        let (spec, replicas) = (Spec { on_partition, ..Spec::default() }, vec![HERE.node, CUT_OFF.node]);
        let submission = Submission::new(spec, Timestamp(0), HERE.node, replicas);
        let mut record = Job::new(ObjectId(1), Arc::new(submission), dot(1));
        record.claim(dot(2), CUT_OFF, Timestamp(1));
        record.claim(dot(3), HERE, Timestamp(2));
        for (claim, phase, by_executor, counter) in [(2, Phase::Lost, false, 4), (3, Phase::Returned, true, 5)] {
            let (dot, at, reason) = (dot(counter), Timestamp(counter), String::new());
            record.advance(
                self::dot(claim),
                AttemptOutcome { phase, reported_by_executor: by_executor, dot, at, exit: None, reason },
            );
        }
        record
    }

    #[test]
    fn returned_attempt_does_not_shorten_the_wait_for_a_lost_executor() {
        let (view, exclusive_start_delay) = (ClusterView::new(), Duration::from_secs(10));
        let (known_since, idle_since) = (Moment::START, Moment::START + Duration::from_secs(60));
        let (unknown_nodes_until, undisputed_since) = (known_since, known_since);
        let context = OwnerContext {
            revoked_tokens: &BTreeSet::new(),
            view: &view,
            known_since,
            idle_since,
            unknown_nodes_until,
            undisputed_since,
            exclusive_start_delay,
            absences: &Absences::default(),
            is_from_before_cut: false,
            hold_back: None,
            refutation_timeout: Duration::ZERO,
        };
        assert_eq!(due_at(&lost_then_returned(OnPartition::Pause), &context), idle_since + exclusive_start_delay);
        assert!(due_at(&lost_then_returned(OnPartition::Run), &context) < idle_since + exclusive_start_delay);
    }
}
