//! `Owner` creates the hooks of the ended jobs that it owns, and finds an executor for each.
//!
//! 1. The owner creates each due hook that it does not hold. Hooks lie in the partition of their job.
//! 2. When the replicas have the hooks, the owner lists them in the ended job. Until then, each new owner begins with 1.
//!
//! A hook counts for the quota of its person, but never waits for it. Its job could otherwise never expire and free the quota.

use std::sync::Arc;
use std::time::Duration;

use flockwork_model::hook::Trigger;
use flockwork_model::id::ObjectId;
use flockwork_model::job::{Job, Submission};
use flockwork_model::request::Response;
use flockwork_model::time::Now;

use super::Owner;
use crate::client_requests::Requester;
use crate::hooks::{SearchStep, describe, is_due};
use crate::parts::base::Base;

/// How long the owner waits before it repeats a request, or looks at the copies of a hook again.
const RETRY_DELAY: Duration = Duration::from_secs(1);

impl Owner {
    /// Carries out the next action for a job that [owes hooks](Job::owes_hooks).
    pub(super) fn create_hooks(&mut self, base: &mut Base, now: Now, job: ObjectId) {
        let Some(record) = base.replica.records().get(job).map(|held| held.record()) else { return };
        if record.submission.first_unknown().is_some() {
            return;
        }
        let again_at = now.moment + RETRY_DELAY;
        base.replica
            .schedule_review(job, Some(base.replica.records().review_at(job).map_or(again_at, |at| at.min(again_at))));
        let schedule = record.submission.task_of.and_then(|run| Some(base.replica.records().get(run.array)?.record()));
        let mut hooks = Vec::new();
        for trigger in Trigger::ALL {
            let hook = record.hook_id(trigger, base.cluster.config().cluster.partitions);
            if is_due(trigger, &record, schedule.as_deref()) {
                if base.replica.records().get(hook).is_none() {
                    let Some(source) = self.source_of_output(base, now, &record) else { return };
                    create_hook(base, now, hook, trigger, &record, &source);
                }
                if let Some(schedule) = schedule.as_ref().filter(|_| trigger == Trigger::Failure) {
                    let (run, state) = (job.task_number(), record.state());
                    base.replica.write(&base.cluster, now, schedule.id, |schedule, dot| {
                        schedule.note_reported_run(dot, run, state, hook);
                    });
                }
            }
            hooks.extend(base.replica.records().get(hook).map(|_| hook));
        }
        let is_replicated = |hook: &ObjectId| {
            base.replica.storage_queue().is_stored(*hook)
                && (!base.replica.replication().is_spreading(*hook) || base.replica.replication().is_complete(*hook))
        };
        if hooks.iter().all(is_replicated) {
            base.replica.write(&base.cluster, now, job, |record, dot| record.note_hooks(dot, &hooks));
        }
    }

    /// Returns the job whose output the hooks of `record` get, or `None` while the search for it continues.
    fn source_of_output(&mut self, base: &mut Base, now: Now, record: &Arc<Job>) -> Option<Arc<Job>> {
        match self.failure_searches.next_step(now.moment, record) {
            SearchStep::Found(source) => return Some(source),
            SearchStep::Ask(request) => base.request(now.moment, Requester::Hook(record.id), *request, None),
            SearchStep::Wait => {}
        }
        None
    }

    /// Handles the answer about a task or a step of a failed job.
    pub(crate) fn handle_hook_answer(&mut self, base: &mut Base, now: Now, job: ObjectId, response: Response) {
        let has_news = self.failure_searches.handle_response(job, response);
        if base.replica.records().get(job).is_none() {
            self.failure_searches.remove(job);
        }
        // The search continues in the next step. Hundreds of decisions about a job in one step count as a fault.
        base.replica.schedule_review(job, Some(if has_news { now.moment } else { now.moment + RETRY_DELAY }));
    }
}

fn create_hook(base: &mut Base, now: Now, hook: ObjectId, trigger: Trigger, job: &Job, source: &Job) {
    let (spec, hook_of) = describe(trigger, job, source, base.cluster.view(), now.wall);
    let preference_list = base.cluster.ring().preference_list(base.replica.records().partition_of(hook)).to_vec();
    // This node may have run the hook, and handed it off to a replica that is down now.
    let (at, creator) =
        base.replica.reported_outcomes().of(hook).map_or((now.wall, base.cluster.id()), |it| it.submission);
    let submission =
        Submission { hook_of: Some(Box::new(hook_of)), ..Submission::new(spec, at, creator, preference_list) };
    let dot = base.replica.next_dot();
    base.replica.save_and_push(&base.cluster, now, Job::new(hook, Arc::new(submission), dot));
    base.replica.repeat_reported_outcomes(&base.cluster, now, hook);
    base.count_work(hook);
}
