//! `Owner` carries out the next action for each job of the partitions that this node owns.
//!
//! - [`lifecycle`](crate::lifecycle) decides the next action from the record and the cluster view.
//! - Only the owner of a partition decides about its jobs. All state of this part can be rebuilt from the records.

mod arrays;
pub(crate) mod cached_jobs;
pub(crate) mod claims;
mod dependencies;
mod early_claims;
mod flows;
mod hooks;
pub(crate) mod losses;
pub(crate) mod schedules;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flockwork_model::attempt::LostMark;
use flockwork_model::id::ObjectId;
use flockwork_model::job::{Job, JobState, StopKind};
use flockwork_model::member::WaitingDemand;
use flockwork_model::time::{Moment, Now, Timestamp};
use flockwork_model::timeouts::POD_STOP_TIMEOUT;

use self::claims::{PendingClaim, unqueue};
use self::losses::{inquire_about_executors, mark_lost};
use self::schedules::run_schedule;
use crate::arrays::Arrays;
use crate::autoscale::summarize_waiting_jobs;
use crate::cache_lookups::CacheLookups;
use crate::dependencies::Dependencies;
use crate::early_claims::TaskRates;
use crate::flows::Flows;
use crate::hooks::FailureSearches;
use crate::jobs::reuse_checks::ReuseChecks;
use crate::lifecycle::{OwnerAction, OwnerContext, TOKEN_REVOKED, due_at, owner_decides};
use crate::parts::base::Base;
use crate::pods::Pods;
use crate::records::Held;
use crate::sabotage::Bug;
#[cfg(feature = "sabotage")]
use crate::sabotage::Sabotage;
use crate::task_plan::TaskPlan;

/// The state of the jobs that this node owns, beside their records.
#[derive(Debug, Default)]
pub(crate) struct Owner {
    /// Claims of this node as owner whose executors have not started their pods yet.
    pending_claims: BTreeMap<ObjectId, PendingClaim>,
    task_rates: TaskRates,
    arrays: Arrays,
    flows: Flows,
    dependencies: Dependencies,
    cache_lookups: CacheLookups,
    reuse_checks: ReuseChecks,
    /// The records with an open request. Both `cache_lookups` and `reuse_checks` may wait for one.
    cache_reads: BTreeSet<ObjectId>,
    failure_searches: FailureSearches,
}

impl Owner {
    /// Carries out the next action for a job, or forgets the job if this node does not own it.
    pub(crate) fn reconcile(&mut self, base: &mut Base, pods: &Pods, now: Now, job: ObjectId) {
        if !base.cluster.decides_for(base.replica.records().partition_of(job)) {
            return self.stop_deciding(base, job);
        }
        self.decide_as_owner(base, pods, now, job);
        let has_open_attempts = |held: &Held<'_>| held.summary.has_unreported_attempts() && !held.state().is_terminal();
        let held = base.replica.records().get(job);
        let owes_hooks = held.as_ref().is_some_and(|held| held.summary.owes_hooks());
        if let Some(record) = held.filter(has_open_attempts).map(|held| held.record()) {
            inquire_about_executors(base, now, &record);
        }
        if owes_hooks {
            self.create_hooks(base, now, job);
        } else {
            self.failure_searches.remove(job);
        }
    }

    fn decide_as_owner(&mut self, base: &mut Base, pods: &Pods, now: Now, job: ObjectId) {
        let Some(held) = base.replica.records().get(job) else {
            return;
        };
        let record = held.record();
        // The ended job waits for the copies of its hook.
        base.agenda.reconsider_all(record.submission.hook_of.as_ref().map(|hook| hook.job));
        if let Some(changes) = self.changes_to_inherit(&record) {
            base.replica.write(&base.cluster, now, job, |record, dot| record.add_changes(dot, &changes));
            return;
        }
        let does =
            sabotaged(base, now, &record, owner_decides(now.moment, &record, &owner_context(base, now.moment, &held)));
        if does != OwnerAction::Place {
            unqueue(base, pods, now, job);
            self.cache_lookups.remove(job);
            self.reuse_checks.remove(job);
        }
        if !matches!(does, OwnerAction::AwaitJobs(_)) {
            self.dependencies.remove(job);
        }
        base.replica.schedule_review(job, None);
        match does {
            OwnerAction::Nothing => {
                base.dispatcher.forget_producer(job);
                self.pending_claims.remove(&job);
                self.arrays.remove(job);
                self.flows.remove(job);
                self.task_rates.remove_array(job);
            }
            OwnerAction::Wait(at) => {
                self.pending_claims.remove(&job);
                base.replica.schedule_review(job, at);
            }
            OwnerAction::MarkLost(lost) => mark_lost(base, pods, now, job, lost, LostMark::Firm),
            OwnerAction::MarkLostProvisionally(lost) => mark_lost(base, pods, now, job, lost, LostMark::Provisional),
            OwnerAction::TimeOut(reason) => {
                base.replica.stop_job(&base.cluster, now, job, StopKind::TimedOut, reason, false);
            }
            OwnerAction::CancelForToken => {
                base.replica.stop_job(&base.cluster, now, job, StopKind::Cancelled, TOKEN_REVOKED.to_owned(), false);
            }
            OwnerAction::AwaitJobs(review_at) => {
                base.replica.schedule_review(job, review_at);
                self.ask_about_dependency(base, now, &record);
            }
            OwnerAction::RunTasks(review_at) => {
                if record.spec().schedule.is_some() {
                    return run_schedule(base, now, &record);
                }
                if record.is_flow() {
                    return self.run_flow(base, now, &record);
                }
                base.replica.schedule_review(job, review_at);
                self.update_array(base, now, &record);
                // No task may start after `halt` has ended the array.
                if record.spec().halt.is_none() {
                    self.task_rates.add_array(job);
                }
                self.run_array(base, pods, now, job);
            }
            OwnerAction::Confirm(claim) => self.confirm(base, now, job, claim),
            OwnerAction::Place => {
                self.pending_claims.remove(&job);
                if self.awaits_equal_job(base, now, &record) {
                    return;
                }
                if let Some(until) = base.replica.expects_checkpoint_until(now.moment, job) {
                    unqueue(base, pods, now, job);
                    return base.replica.schedule_review(job, Some(until));
                }
                if record.submission.task_of.is_some_and(|task| self.arrays.is_surplus(task.array, job)) {
                    unqueue(base, pods, now, job);
                } else if let Some(due_since) =
                    base.replica.records().get(job).map(|held| due_at(&record, &owner_context(base, now.moment, &held)))
                {
                    let waiting_since = waiting_since(base, now, &record);
                    base.dispatcher.enqueue(&record, waiting_since, due_since);
                }
                let spec = record.spec();
                let limits = [record.total_timeout(), spec.queue_timeout].into_iter().flatten();
                let known_since = base.replica.records().get(job).map(|held| held.known_since);
                let at =
                    limits.filter_map(|limit| known_since.map(|since| since + limit)).filter(|at| *at > now.moment);
                base.replica.schedule_review(job, at.min());
            }
        }
    }

    pub(crate) fn stop_deciding(&mut self, base: &mut Base, job: ObjectId) {
        self.failure_searches.remove(job);
        base.dispatcher.forget(base.cluster.id(), job);
        self.arrays.remove(job);
        self.flows.remove(job);
        self.task_rates.remove_array(job);
        self.dependencies.remove(job);
        self.cache_lookups.remove(job);
        self.reuse_checks.remove(job);
        base.replica.schedule_review(job, None);
        self.pending_claims.remove(&job);
    }

    /// Returns the resources for which jobs wait that this node owns. The tasks that an array has not created yet are
    /// included, because an array creates only as many as the present nodes can run.
    pub(crate) fn waiting_demands(&self, base: &Base, pods: &Pods, now: Now) -> Vec<WaitingDemand> {
        let tasks = |array| base.replica.records().task_counts(array);
        let waiting = base.dispatcher.queue().waiting_jobs(now).chain(self.arrays.uncreated_tasks(tasks));
        summarize_waiting_jobs(waiting, base.cluster.view(), |queue| {
            base.dispatcher.free_places(&base.placement_context(pods, now), queue)
        })
    }

    pub(crate) fn flows(&self) -> &Flows {
        &self.flows
    }

    #[cfg(feature = "sabotage")]
    pub(crate) fn plant(&mut self, sabotage: Sabotage) {
        self.arrays.plant(sabotage);
    }

    pub(crate) fn plan_of(&mut self, array: &Job) -> Arc<TaskPlan> {
        self.arrays.plan_of(array)
    }
}

/// Replaces the owner's action if a planted bug is active.
fn sabotaged(base: &Base, now: Now, record: &Job, does: OwnerAction) -> OwnerAction {
    let tries_again = |is_over: bool| if is_over { OwnerAction::Place } else { does.clone() };
    let ended = record.state().is_terminal() && record.state() != JobState::Succeeded && !record.is_final();
    // A few wrong attempts are enough for the checkers. Without this limit the simulated run would not end.
    let ended = ended && record.attempts.len() < 12;
    if base.cluster.has_bug(Bug::IgnoreStop) {
        return tries_again(ended && record.stop.is_some());
    }
    if base.cluster.has_bug(Bug::MiscountFailures) {
        return tries_again(ended && record.stop.is_none() && record.failures() == record.spec().retries + 1);
    }
    if base.cluster.has_bug(Bug::MiscountLosses) {
        return tries_again(ended && record.stop.is_none() && record.losses() > record.spec().lost_limit);
    }
    if base.cluster.has_bug(Bug::StopWatchingAtEnd) && record.has_tasks() && record.state().is_terminal() {
        return OwnerAction::Nothing;
    }
    if base.cluster.has_bug(Bug::IgnoreDownExecutors) && matches!(does, OwnerAction::MarkLost(_)) {
        return OwnerAction::Wait(Some(now.moment + POD_STOP_TIMEOUT));
    }
    does
}

pub(crate) fn owner_context<'a>(base: &'a Base, now: Moment, held: &Held<'_>) -> OwnerContext<'a> {
    let owned_since = base.cluster.ownership().owned_since(base.replica.records().partition_of(held.job()));
    OwnerContext {
        view: base.cluster.view(),
        revoked_tokens: base.cluster.revoked_tokens(),
        known_since: held.known_since,
        idle_since: held.idle_since,
        unknown_nodes_until: base.cluster.started() + base.cluster.membership().timing().suspicion_max * 2,
        undisputed_since: owned_since.unwrap_or(now).max(base.cluster.ring().majority_since().unwrap_or(now)),
        exclusive_start_delay: base.cluster.exclusive_start_delay(),
        absences: base.cluster.absences(),
        is_from_before_cut: base.replica.is_from_before_cut(&base.cluster, held.job()),
        hold_back: base.cluster.hold_back(),
        refutation_timeout: base.cluster.membership().timing().suspicion_max * 2,
    }
}

/// Returns from when on the job counts as waiting, compared with others. This is the end of its delay. For a task
/// this is its creation, so that an old array does not delay newer jobs until its end.
fn waiting_since(base: &Base, now: Now, record: &Job) -> Timestamp {
    match base.replica.records().get(record.id).filter(|held| held.summary.is_task()) {
        Some(held) => now.wall - now.moment.since(held.known_since),
        None => record.submission.submitted_at + record.spec().delay.unwrap_or_default(),
    }
}
