//! Creates random flows, and checks that flows and their steps agree.

use std::collections::BTreeMap;

use flockwork_model::array::Array;
use flockwork_model::dependency::Dependency;
use flockwork_model::flow::Step;
use flockwork_model::job::{Job, JobState, Submission};
use flockwork_model::spec::Spec;

use crate::dependencies::{is_skipped, meets};
use crate::network::short;
use crate::pods::work;
use crate::world::World;

impl World {
    /// Returns a flow of two to five steps of at most `max_ms` milliseconds, some of which fail. A step reads the
    /// files of the steps whose successes it needs.
    pub fn random_flow(&mut self, max_ms: u64) -> Spec {
        let mut steps = Vec::new();
        for position in 0..self.rng.number(2..6) {
            let mut spec = work(self.rng.number(10..max_ms), u32::from(self.rng.chance(15.0)));
            spec.array = self.rng.chance(10.0).then(|| Box::new(Array::of_range("1-3")));
            spec.files_out = vec!["out".to_owned()];
            let (mut after, mut files_from) = (Vec::new(), BTreeMap::new());
            for earlier in 0..position {
                let condition = self.rng.pick(&["ok", "ok", "any", "failed"]).filter(|_| self.rng.chance(50.0));
                after.extend(condition.map(|condition| format!("{earlier}:{condition}")));
                if condition == Some("ok") {
                    files_from.insert(format!("in-{earlier}"), earlier.to_string());
                }
            }
            steps.push(Step { name: position.to_string(), spec, after, files_from, ..Step::default() });
        }
        Spec { steps, ..Spec::default() }
    }

    /// Checks before a pod starts that all steps of its flow are on a disk.
    pub fn check_steps_are_stored(&mut self, node: usize, submission: &Submission) {
        const CHECKER: &str = "a step starts only when all steps are stored";
        let Some(flow) = submission.flow else { return };
        let on_disk = |job| self.nodes.iter().find_map(|node| node.disk.records.get(&job));
        let is_stored = |job| on_disk(job).is_some() || self.may_have_expired(job);
        let are_stored = on_disk(flow).map(|flow| flow.steps().iter().all(|(step, _)| is_stored(*step)));
        let text = || format!("n{node} starts a step of {}", short(flow.0));
        self.check(CHECKER, are_stored.unwrap_or_else(|| self.may_have_expired(flow)), text);
    }

    /// Checks that a flow has succeeded if each step has succeeded or was skipped for the end of another step, and in no
    /// other case.
    pub fn judge_flow(&mut self, flow: &Job) {
        const CHECKER: &str = "a flow ends as its steps do";
        let steps: Option<Vec<Job>> = flow.steps().iter().map(|(step, _)| self.merged(*step)).collect();
        let Some(steps) = steps.filter(|_| flow.has_stored_steps()) else { return };
        let is_ruled_out = |after: &Dependency| {
            steps.iter().any(|other| other.id == after.job && !meets(other.state(), after.condition))
        };
        let is_well = |step: &Job| match step.state() {
            JobState::Succeeded => self.ends_of(step.id).contains(&JobState::Succeeded),
            JobState::Cancelled => is_skipped(step) && step.spec().after.iter().any(is_ruled_out),
            JobState::Pending | JobState::Running | JobState::Failed => false,
        };
        let has_succeeded = flow.state() == JobState::Succeeded;
        let agrees = steps.iter().all(is_well) == has_succeeded;
        let ends: Vec<Vec<JobState>> = steps.iter().map(|step| self.ends_of(step.id)).collect();
        let text = || format!("{} is {}, and its steps ended as {ends:?}", short(flow.id.0), flow.state().as_str());
        // The flow may have failed for an end that a step had on one side of a network partition. No fault excuses a
        // success.
        if !agrees && !has_succeeded && ends.iter().any(|of_step| of_step.len() > 1) {
            self.record_exception(CHECKER, text());
        } else {
            self.check(CHECKER, agrees, text);
        }
    }
}
