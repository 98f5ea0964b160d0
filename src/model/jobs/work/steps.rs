//! Finds the job that stands for each step of a flow after its retries.

use std::collections::BTreeMap;

use super::{Fact, Work};
use crate::id::ObjectId;

impl Work {
    /// Returns the newest run of each step, by the ids of all its runs.
    ///
    /// A step that was retried outside of its flow is left out, because the later steps did not follow it.
    pub fn newest_steps(&self) -> BTreeMap<ObjectId, ObjectId> {
        // For each run, the first run of its step, and whether a flow has run that step.
        let mut origins: BTreeMap<ObjectId, (ObjectId, bool)> = BTreeMap::new();
        let (mut runs, mut newest) = (Vec::new(), BTreeMap::new());
        for fact in self.members.iter().map(|member| &member.fact).filter(|fact| fact.steps().is_empty()) {
            let old = fact.retry_of.unwrap_or(fact.id);
            let (first, was_in_flow) = origins.get(&old).copied().unwrap_or((old, false));
            origins.insert(fact.id, (first, was_in_flow || fact.flow.is_some()));
            if fact.flow.is_some() || !was_in_flow {
                runs.extend([(first, first), (fact.id, first)]);
                newest.insert(first, fact.id);
            }
        }
        runs.into_iter().map(|(run, first)| (run, newest[&first])).collect()
    }

    /// Returns the oldest stored flow that `flow` continues. Only that one has all steps, and their names.
    pub fn first_flow(&self, flow: ObjectId) -> ObjectId {
        let facts: BTreeMap<ObjectId, &Fact> =
            self.members.iter().map(|member| (member.fact.id, &*member.fact)).collect();
        let earlier_flow = |step: &ObjectId| facts.get(&facts.get(&facts.get(step)?.retry_of?)?.flow?);
        let flows = std::iter::successors(facts.get(&flow), |flow| flow.steps().iter().find_map(earlier_flow));
        flows.take(facts.len()).last().map_or(flow, |first| first.id)
    }
}
