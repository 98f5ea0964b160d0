//! Gives random jobs hooks, and checks that each outcome has exactly one hook for each command.

use std::collections::BTreeSet;

use flockwork_model::hook::Trigger;
use flockwork_model::id::ObjectId;
use flockwork_model::job::{Job, JobState};
use flockwork_model::spec::Spec;

use crate::network::short;
use crate::world::World;

const CHECKER: &str = "an outcome has one hook";

/// The state that a hook reports.
pub fn reported_state(hook: &Job) -> &str {
    &hook.spec().env["FLOCKWORK_HOOK_STATE"]
}

impl World {
    /// Adds each hook to a spec with this chance. The hook of `on_end` fails.
    pub fn with_random_hooks(&mut self, spec: Spec, percent: f64) -> Spec {
        let on_failure = self.rng.chance(percent * 3.0).then(|| "work 300 0".to_owned());
        Spec { on_failure, on_end: self.rng.chance(percent).then(|| "work 50 1".to_owned()), ..spec }
    }

    /// All hooks that running nodes hold, the oldest first.
    pub fn hooks(&self) -> Vec<Job> {
        let held = self.up().into_iter().filter_map(|node| self.peer(node)).flat_map(|peer| peer.records().iter());
        let ids: BTreeSet<ObjectId> = held.filter(|(_, held)| held.record().is_hook()).map(|(id, _)| id).collect();
        let mut hooks: Vec<Job> = ids.into_iter().filter_map(|id| self.merged(id)).collect();
        hooks.sort_by_key(|hook| hook.submission.submitted_at);
        hooks
    }

    /// Checks the number of hooks for the last state of a job. Stories check the `on_failure` of schedules.
    pub fn judge_hooks(&mut self, job: &Job, all: &[Job]) {
        let (spec, state) = (job.spec(), job.state());
        if !spec.has_hooks() || !state.is_terminal() || spec.schedule.is_some() {
            return;
        }
        let has_expired = job.hooks().iter().any(|hook| self.may_have_expired(*hook));
        for trigger in Trigger::ALL {
            let is_due = match trigger {
                Trigger::Failure if job.submission.task_of.is_some() => continue,
                Trigger::Failure => spec.on_failure.is_some() && state == JobState::Failed,
                Trigger::End => spec.on_end.is_some(),
            };
            let is_meant = |hook: &&Job| {
                hook.submission.hook_of.as_ref().is_some_and(|of| of.job == job.id)
                    && hook.spec().title().starts_with(trigger.field())
                    && reported_state(hook) == state.as_str()
            };
            let hooks: Vec<ObjectId> = all.iter().filter(is_meant).map(|hook| hook.id).collect();
            let text = || format!("{} is {}, and has {hooks:?} for {trigger:?}", short(job.id.0), state.as_str());
            // If a key is used again where no node knows the job, each submission has its own outcome.
            if is_due && hooks.len() > 1 && spec.key.is_some() && self.disturbances.any {
                self.record_exception(CHECKER, text());
            } else if !has_expired {
                let are_listed = hooks.iter().all(|hook| job.hooks().contains(hook));
                self.check(CHECKER, hooks.len() == usize::from(is_due) && are_listed, text);
            }
        }
    }
}
