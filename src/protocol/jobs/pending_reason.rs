//! Explains to users why a pending job does not run yet.
//!
//! Every node can compute the reason from the job's record and its own view of the members. Therefore `job`, `explain`,
//! the web page and the API all show the same reason. Only the owner knows the state of a queue, and the nodes that a job avoids.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flockwork_model::attempt::Attempt;
use flockwork_model::id::NodeId;
use flockwork_model::job::{Job, JobState};
use flockwork_model::member::{ClusterView, Member, majority_in_reach};
use flockwork_model::resources::Resources;
use flockwork_model::shape::Shape;
use flockwork_model::time::{Now, Timestamp, duration};

use super::lifecycle::{must_wait_for_majority, waits_for_jobs};
use crate::absences::Absence;
use crate::old_copies::HoldBack;
use crate::queues::Queues;

pub use flockwork_model::job::WaitingFor;

/// Returns the reason of a job with [`WaitingFor::PausedQueue`].
pub fn paused_queue_reason(name: &str) -> String {
    format!("waits in queue {name}, which is paused until `flockwork queue resume {name}`")
}

/// Why a job is pending.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PendingReason {
    /// The reason as a value, for programs.
    pub waiting_for: WaitingFor,
    /// The reason as a sentence, for people.
    pub sentence: String,
}

impl PendingReason {
    /// Adds the pause, rate or limit that counts for the job's queue. `queues` are the owner's.
    pub(crate) fn with_queue_setting(self, record: &Job, queues: &Queues, now: Timestamp) -> Self {
        let Some(queue) = &record.spec().queue else { return self };
        let Self { waiting_for, sentence } = self;
        let name = &queue.name;
        let sentence = match (waiting_for, queues.limit(queue)) {
            (WaitingFor::Queue | WaitingFor::Resources, 0) => {
                return Self { waiting_for: WaitingFor::PausedQueue, sentence: paused_queue_reason(name) };
            }
            (WaitingFor::Queue, _) if queues.starts_left(name, now) == Some(0) => {
                format!("{sentence}, which has started as many jobs as its rate allows")
            }
            (WaitingFor::Queue, 1) => format!("{sentence}, which runs one job at a time"),
            (WaitingFor::Queue, limit) => format!("{sentence}, which runs {limit} jobs at once"),
            _ => sentence,
        };
        Self { waiting_for, sentence }
    }
}

/// Returns the reason why the job is pending, or `None` if the job is not pending.
///
/// `due` is the time at which the job's next attempt may start. Only the owner knows `due`; other nodes pass `None`,
/// and the time is estimated from the record.
pub fn pending_reason(
    record: &Job,
    view: &ClusterView,
    now: Timestamp,
    due: Option<Timestamp>,
) -> Option<PendingReason> {
    if record.state() != JobState::Pending {
        return None;
    }
    let because = |waiting_for, sentence| Some(PendingReason { waiting_for, sentence });
    if let Some(queue) = record.spec().queue.as_ref().filter(|queue| queue.for_all) {
        let sentence = format!("sets the limit of queue {} until it is cancelled", queue.name);
        return because(WaitingFor::Time, sentence);
    }
    if record.is_paused() {
        return because(WaitingFor::Time, "paused until it is resumed".to_owned());
    }
    if record.is_held() {
        return because(WaitingFor::Resume, "paused until it is resumed".to_owned());
    }
    if let Some(next) = record.next_runs(now, 1).first().filter(|_| !waits_for_jobs(record)) {
        return because(WaitingFor::Time, format!("the next run begins at {next}"));
    }
    if let Some(field) = record.submission.first_unknown() {
        let sentence = format!("waits for a newer node: this version does not know `{field}`");
        return because(WaitingFor::FittingNode, sentence);
    }
    if let Some(task) = record.submission.task_of.filter(|_| record.is_uncreated()) {
        return match Shape::of_job(record).too_few_nodes(record.spec().nodes, view) {
            Some(sentence) => because(WaitingFor::FittingNode, sentence),
            None => because(WaitingFor::Resources, format!("waits for its turn in array {}", task.array)),
        };
    }
    let waits_for_steps = if waits_for_jobs(record) { record.spec().after.is_empty() } else { record.is_flow() };
    if waits_for_steps {
        return because(WaitingFor::Jobs, "waits until all steps of the flow are stored".to_owned());
    }
    if waits_for_jobs(record) {
        let jobs: Vec<String> =
            record.spec().after.iter().map(|after| format!("{} {}", after.job, after.verb())).collect();
        return because(WaitingFor::Jobs, format!("waits until {}", jobs.join(" and ")));
    }
    if record.is_out_of_attempts() {
        let sentence = "waits for a majority of the members: no attempt is left, but one may still run out of reach";
        return because(WaitingFor::Majority, sentence.to_owned());
    }
    if !majority_in_reach(view) && record.is_out_of_retries_while_cut_off() {
        let sentence = "waits for a majority of the members: it may have failed because its node is cut off";
        return because(WaitingFor::Majority, sentence.to_owned());
    }
    let shape = Shape::of_job(record);
    if let Some(sentence) = shape.too_few_nodes(record.spec().nodes, view) {
        return because(WaitingFor::FittingNode, sentence);
    }
    if must_wait_for_majority(record, view) {
        let sentence = "waits until a majority of the members is in reach, as --on-partition pause demands";
        return because(WaitingFor::Majority, sentence.to_owned());
    }
    let due = due.unwrap_or_else(|| estimated_due(record));
    if due > now {
        let what = if record.attempts.is_empty() { "start" } else { "start its next attempt" };
        return because(WaitingFor::Time, format!("waits until {due} to {what}"));
    }
    if record.is_hook() {
        return because(WaitingFor::Resources, "waits for its turn: each node runs one hook at a time".to_owned());
    }
    let need = record.need();
    let is_free = |member: &Member| shape.fits(member) && member.info.free().fits(&need);
    let (free_nodes, nodes) =
        (view.values().filter(|it| is_free(it)).count(), record.spec().nodes.unwrap_or(1) as usize);
    if let Some(queue) = &record.spec().queue
        && free_nodes >= nodes
    {
        return because(WaitingFor::Queue, format!("waits for its turn in queue {}", queue.name));
    }
    if nodes > 1 {
        let sentence = format!("waits for free resources on {nodes} nodes at once; {free_nodes} have them now");
        return because(WaitingFor::Resources, sentence);
    }
    let sentence = if let Some(member) = view.values().find(|member| is_free(member)) {
        format!("waits for free resources: {} has last reported enough, but has not taken the job", member.info.name)
    } else {
        let fitting = || view.values().filter(|member| shape.fits(member)).map(|member| member.info.free());
        let why = scarce_devices(&need, fitting).unwrap_or_else(|| "every node that can run it is busy".to_owned());
        format!("waits for free resources: {why}")
    };
    because(WaitingFor::Resources, sentence)
}

/// Returns for how long the owner still waits for the down node of the job's current attempt. `None` if that node is not
/// down, and `Some(None)` if the owner waits until it reaches a majority.
pub fn time_until_lost(record: &Job, now: Now, down: &BTreeMap<NodeId, Absence>) -> Option<Option<Duration>> {
    let (claim, attempt) = record.current_attempt().filter(|_| record.state() == JobState::Running)?;
    let loss = down.get(&silent_node(attempt, down)?)?.loss_of(record, claim, attempt);
    Some(loss.map(|(at, _)| Duration::from_secs(at.since(now.moment).as_millis().div_ceil(1_000).max(1) as u64)))
}

/// Returns a node that is down, and whose part of a live attempt has not ended.
fn silent_node(attempt: &Attempt, down: &BTreeMap<NodeId, Absence>) -> Option<NodeId> {
    let followers = attempt.followers().iter().filter(|rank| rank.end.is_none()).map(|rank| rank.executor.node);
    [attempt.claim.executor.node].into_iter().chain(followers).find(|node| down.contains_key(node))
}

/// Returns why the job waits for an absent node: the node runs its attempt, or may have a newer copy of its record.
pub fn wait_for_nodes(
    record: &Job,
    view: &ClusterView,
    now: Now,
    down: &BTreeMap<NodeId, Absence>,
    hold_back: Option<&HoldBack>,
) -> Option<String> {
    if record.awaits_imported_tasks() {
        return Some(
            "waits for the rest of its import: if `flockwork import` was interrupted, run it again".to_owned(),
        );
    }
    if let Some(hold) = hold_back.filter(|hold| hold.holds(now.moment, record, view)) {
        return Some(format!("held back after a stop of the cluster: {}", hold.describe(view)));
    }
    let end = match time_until_lost(record, now, down)? {
        Some(left) => format!("in {}", duration::format(left)),
        None => "when a majority of the members is in reach".to_owned(),
    };
    let (_, attempt) = record.current_attempt()?;
    let (number, name) = (attempt.claim.number, &view.get(&silent_node(attempt, down)?)?.info.name);
    Some(format!("attempt {number} may still run on {name}, which does not answer; it counts as lost {end}"))
}

/// Names the port, the GPUs or the named resource that no node has free, or returns `None` if some node has enough of each. `free`
/// returns the free resources of the nodes that can run the job.
fn scarce_devices<I: Iterator<Item = Resources>>(need: &Resources, free: impl Fn() -> I) -> Option<String> {
    if !free().any(|free| free.ports.fits(&need.ports)) {
        let taken: BTreeSet<u16> = free().filter_map(|free| free.ports.taken(&need.ports).next()).collect();
        let taken: Vec<String> = taken.iter().map(u16::to_string).collect();
        return Some(format!("another job serves port {} on every node that can run it", taken.join(" or ")));
    }
    if !free().any(|free| free.gpus.fits(&need.gpus)) {
        let total = need.gpus.total();
        return Some(match total.millis {
            ..1_000 => format!("no node has a GPU of which {total} is free"),
            1_000 => "no node has a GPU that no other job uses".to_owned(),
            _ => format!("no node has {total} GPUs that no other job uses"),
        });
    }
    let scarce = need.named.iter().find(|(name, number)| !free().any(|free| free.number_of(name) >= **number));
    scarce.map(|(name, number)| format!("no node has {number} {name} free"))
}

/// Returns why the tasks of an array cannot run, or `None` if some run or only wait for resources.
pub fn obstacle_of_tasks(record: &Job, view: &ClusterView) -> Option<String> {
    if record.is_held() {
        return Some("paused: no further task starts until it is resumed".to_owned());
    }
    let is_idle = record.tasks.as_ref().is_none_or(|progress| progress.tasks.running == 0);
    is_idle.then(|| Shape::of_job(record).too_few_nodes(record.spec().nodes, view)).flatten()
}

/// Returns when the next attempt may start, by the clocks of the nodes that wrote the record.
fn estimated_due(record: &Job) -> Timestamp {
    let spec = record.spec();
    let after_delay = record.submission.submitted_at + spec.delay.unwrap_or_default();
    match record.representative_attempt().filter(|last| record.backs_off_after(last)) {
        Some(last) => after_delay.max(last.outcome.at + spec.backoff.wait_after(record.failures_in_a_row())),
        None => after_delay,
    }
}
