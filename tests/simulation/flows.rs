//! Creates random flows, and checks that flows and their steps agree.

use flockwork_model::array::Array;
use flockwork_model::flow::Step;
use flockwork_model::job::{Job, JobState, Submission};
use flockwork_model::spec::Spec;

use crate::network::short;
use crate::pods::work;
use crate::world::World;

impl World {
    /// Returns a flow of two to five short steps, some of which fail.
    pub fn random_flow(&mut self) -> Spec {
        let mut steps = Vec::new();
        for position in 0..self.rng.number(2..6) {
            let mut spec = work(self.rng.number(10..1_000), u32::from(self.rng.chance(15.0)));
            spec.array = self.rng.chance(10.0).then(|| Box::new(Array::of_range("1-3")));
            let mut after = Vec::new();
            for earlier in 0..position {
                let condition = self.rng.pick(&["ok", "ok", "any", "failed"]).filter(|_| self.rng.chance(50.0));
                after.extend(condition.map(|condition| format!("{earlier}:{condition}")));
            }
            steps.push(Step { name: position.to_string(), spec, after, ..Step::default() });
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

    /// Checks that a flow has succeeded if each of its steps has succeeded or was skipped, and in no other case.
    pub fn judge_flow(&mut self, flow: &Job) {
        const CHECKER: &str = "a flow ends as its steps do";
        let steps: Option<Vec<Job>> = flow.steps().iter().map(|(step, _)| self.merged(*step)).collect();
        let Some(steps) = steps.filter(|_| flow.has_stored_steps()) else { return };
        let is_well =
            |step: &Job| step.state() == JobState::Succeeded || step.stop.as_ref().is_some_and(|it| it.skipped);
        let agrees = steps.iter().all(is_well) == (flow.state() == JobState::Succeeded);
        let states: Vec<JobState> = steps.iter().map(Job::state).collect();
        let text = || format!("{} is {}, and its steps are {states:?}", short(flow.id.0), flow.state().as_str());
        // The state of a step can change when the two sides of a network partition meet again.
        if !agrees && self.disturbances.any {
            self.record_exception(CHECKER, text());
        } else {
            self.check(CHECKER, agrees, text);
        }
    }
}
