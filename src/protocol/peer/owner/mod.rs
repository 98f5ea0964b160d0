//! `Peer` carries out the next action for each job of the partitions that this node owns.
//!
//! - [`lifecycle`](crate::lifecycle) decides the next action from the record and the cluster view.
//! - Only the owner of a partition decides about its jobs. All state of this part can be rebuilt from the records.

mod arrays;
mod cached_jobs;
pub(crate) mod claims;
mod dependencies;
mod early_claims;
mod flows;
mod hooks;
mod losses;
mod schedules;

use flockwork_model::attempt::LostMark;
use flockwork_model::id::ObjectId;
use flockwork_model::job::{Job, JobState, StopKind};
use flockwork_model::member::WaitingDemand;
use flockwork_model::time::{Moment, Now, Timestamp};

use super::Peer;
use crate::autoscale::summarize_waiting_jobs;
use crate::lifecycle::{OwnerAction, OwnerContext, TOKEN_REVOKED, due_at, owner_decides};
use crate::parts::cluster::roles::POD_STOP_TIMEOUT;
use crate::records::Held;
use crate::sabotage::Bug;

impl Peer {
    /// Carries out the next action for a job, or forgets the job if this node does not own it.
    pub(crate) fn reconcile_as_owner(&mut self, now: Now, job: ObjectId) {
        if !self.base.cluster.decides_for(self.base.replica.records().partition_of(job)) {
            return self.stop_deciding(job);
        }
        self.decide_as_owner(now, job);
        let has_open_attempts = |held: &Held<'_>| held.summary.has_unreported_attempts() && !held.state().is_terminal();
        let held = self.base.replica.records().get(job);
        let owes_hooks = held.as_ref().is_some_and(|held| held.summary.owes_hooks());
        if let Some(record) = held.filter(has_open_attempts).map(|held| held.record()) {
            self.inquire_about_executors(now, &record);
        }
        if owes_hooks {
            self.create_hooks(now, job);
        } else {
            self.failure_searches.remove(job);
        }
    }

    fn decide_as_owner(&mut self, now: Now, job: ObjectId) {
        let Some(held) = self.base.replica.records().get(job) else {
            return;
        };
        let record = held.record();
        // The ended job waits for the copies of its hook.
        self.base.agenda.reconsider_all(record.submission.hook_of.as_ref().map(|hook| hook.job));
        if let Some(changes) = self.changes_to_inherit(&record) {
            self.base.replica.write(&self.base.cluster, now, job, |record, dot| record.add_changes(dot, &changes));
            return;
        }
        let does =
            self.sabotaged(now, &record, owner_decides(now.moment, &record, &self.owner_context(now.moment, &held)));
        if does != OwnerAction::Place {
            self.unqueue(now, job);
            self.cache_lookups.remove(job);
        }
        if !matches!(does, OwnerAction::AwaitJobs(_)) {
            self.dependencies.remove(job);
        }
        self.base.replica.schedule_review(job, None);
        match does {
            OwnerAction::Nothing => {
                self.pending_claims.remove(&job);
                self.arrays.remove(job);
                self.flows.remove(job);
                self.task_rates.remove_array(job);
            }
            OwnerAction::Wait(at) => {
                self.pending_claims.remove(&job);
                self.base.replica.schedule_review(job, at);
            }
            OwnerAction::MarkLost(lost) => self.mark_lost(now, job, lost, LostMark::Firm),
            OwnerAction::MarkLostProvisionally(lost) => self.mark_lost(now, job, lost, LostMark::Provisional),
            OwnerAction::TimeOut(reason) => {
                self.base.replica.stop_job(&self.base.cluster, now, job, StopKind::TimedOut, reason, false)
            }
            OwnerAction::CancelForToken => {
                self.base.replica.stop_job(
                    &self.base.cluster,
                    now,
                    job,
                    StopKind::Cancelled,
                    TOKEN_REVOKED.to_owned(),
                    false,
                );
            }
            OwnerAction::AwaitJobs(review_at) => {
                self.base.replica.schedule_review(job, review_at);
                self.ask_about_dependency(now, &record);
            }
            OwnerAction::RunTasks(review_at) => {
                if record.spec().schedule.is_some() {
                    return self.run_schedule(now, &record);
                }
                if record.is_flow() {
                    return self.run_flow(now, &record);
                }
                self.base.replica.schedule_review(job, review_at);
                self.update_array(now, &record);
                // No task may start after `halt` has ended the array.
                if record.spec().halt.is_none() {
                    self.task_rates.add_array(job);
                }
                self.run_array(now, job);
            }
            OwnerAction::Confirm(claim) => self.confirm(now, job, claim),
            OwnerAction::Place => {
                self.pending_claims.remove(&job);
                if self.awaits_equal_job(now, &record) {
                    return;
                }
                if let Some(until) = self.base.replica.expects_checkpoint_until(now.moment, job) {
                    self.unqueue(now, job);
                    return self.base.replica.schedule_review(job, Some(until));
                }
                if record.submission.task_of.is_some_and(|task| self.arrays.is_surplus(task.array, job)) {
                    self.unqueue(now, job);
                } else if let Some(due_since) = self
                    .base
                    .replica
                    .records()
                    .get(job)
                    .map(|held| due_at(&record, &self.owner_context(now.moment, &held)))
                {
                    let waiting_since = self.waiting_since(now, &record);
                    self.base.dispatcher.enqueue(&record, waiting_since, due_since);
                }
                let spec = record.spec();
                let limits = [record.total_timeout(), spec.queue_timeout].into_iter().flatten();
                let known_since = self.base.replica.records().get(job).map(|held| held.known_since);
                let at =
                    limits.filter_map(|limit| known_since.map(|since| since + limit)).filter(|at| *at > now.moment);
                self.base.replica.schedule_review(job, at.min());
            }
        }
    }

    /// Replaces the owner's action if a planted bug is active.
    fn sabotaged(&self, now: Now, record: &Job, does: OwnerAction) -> OwnerAction {
        let tries_again = |is_over: bool| if is_over { OwnerAction::Place } else { does.clone() };
        let ended = record.state().is_terminal() && record.state() != JobState::Succeeded && !record.is_final();
        // A few wrong attempts are enough for the checkers. Without this limit the simulated run would not end.
        let ended = ended && record.attempts.len() < 12;
        if self.base.cluster.has_bug(Bug::IgnoreStop) {
            return tries_again(ended && record.stop.is_some());
        }
        if self.base.cluster.has_bug(Bug::MiscountFailures) {
            return tries_again(ended && record.stop.is_none() && record.failures() == record.spec().retries + 1);
        }
        if self.base.cluster.has_bug(Bug::MiscountLosses) {
            return tries_again(ended && record.stop.is_none() && record.losses() > record.spec().lost_limit);
        }
        if self.base.cluster.has_bug(Bug::StopWatchingAtEnd) && record.has_tasks() && record.state().is_terminal() {
            return OwnerAction::Nothing;
        }
        if self.base.cluster.has_bug(Bug::IgnoreDownExecutors) && matches!(does, OwnerAction::MarkLost(_)) {
            return OwnerAction::Wait(Some(now.moment + POD_STOP_TIMEOUT));
        }
        does
    }

    pub(crate) fn owner_context(&self, now: Moment, held: &Held<'_>) -> OwnerContext<'_> {
        let owned_since =
            self.base.cluster.ownership().owned_since(self.base.replica.records().partition_of(held.job()));
        OwnerContext {
            view: self.base.cluster.view(),
            revoked_tokens: self.base.cluster.revoked_tokens(),
            known_since: held.known_since,
            idle_since: held.idle_since,
            unknown_nodes_until: self.base.cluster.started()
                + self.base.cluster.membership().timing().suspicion_max * 2,
            undisputed_since: owned_since.unwrap_or(now).max(self.base.cluster.ring().majority_since().unwrap_or(now)),
            exclusive_start_delay: self.base.cluster.exclusive_start_delay(),
            absences: self.base.cluster.absences(),
            is_from_before_cut: self.base.replica.is_from_before_cut(&self.base.cluster, held.job()),
            hold_back: self.base.cluster.hold_back(),
            refutation_timeout: self.base.cluster.membership().timing().suspicion_max * 2,
        }
    }

    /// Returns from when on the job counts as waiting, compared with others. This is the end of its delay. For a task
    /// this is its creation, so that an old array does not delay newer jobs until its end.
    fn waiting_since(&self, now: Now, record: &Job) -> Timestamp {
        match self.base.replica.records().get(record.id).filter(|held| held.summary.is_task()) {
            Some(held) => now.wall - now.moment.since(held.known_since),
            None => record.submission.submitted_at + record.spec().delay.unwrap_or_default(),
        }
    }

    pub(crate) fn stop_deciding(&mut self, job: ObjectId) {
        self.failure_searches.remove(job);
        self.base.dispatcher.forget(self.base.cluster.id(), job);
        self.arrays.remove(job);
        self.flows.remove(job);
        self.task_rates.remove_array(job);
        self.dependencies.remove(job);
        self.cache_lookups.remove(job);
        self.base.replica.schedule_review(job, None);
        self.pending_claims.remove(&job);
    }

    /// Returns the resources for which jobs wait that this node owns. The tasks that an array has not created yet are
    /// included, because an array creates only as many as the present nodes can run.
    pub(crate) fn waiting_demands(&self, now: Now) -> Vec<WaitingDemand> {
        let tasks = |array| self.base.replica.records().task_counts(array);
        let waiting = self.base.dispatcher.queue().waiting_jobs(now).chain(self.arrays.uncreated_tasks(tasks));
        summarize_waiting_jobs(waiting, self.base.cluster.view(), |queue| {
            self.base.dispatcher.free_places(&self.base.placement_context(self.runner.pods(), now), queue)
        })
    }
}
