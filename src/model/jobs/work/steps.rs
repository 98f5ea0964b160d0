//! Finds the job that stands for each step of a flow after its retries.

use std::collections::BTreeMap;

use super::{Fact, Work};
use crate::id::ObjectId;

impl Work {
    /// Returns the job whose files count for each step, by the ids of all its runs. The rows of an array lead on from there.
    pub fn counted_steps(&self) -> BTreeMap<ObjectId, ObjectId> {
        let mut chains: BTreeMap<ObjectId, Self> = BTreeMap::new();
        for member in self.members.iter().filter(|member| member.fact.steps().is_empty() && member.number.is_none()) {
            chains.entry(member.first).or_default().members.push(member.clone());
        }
        let mut counted = BTreeMap::new();
        for (first, chain) in chains {
            let runs = chain.members.iter().map(|member| &member.fact);
            let Some(newest_in_flow) = runs.clone().max_by_key(|run| run.flow.is_some()) else { continue };
            let job = match chain.row(None) {
                Some(row) if newest_in_flow.tasks().is_none() => row.for_fetch(newest_in_flow.id).job,
                Some(_) | None => newest_in_flow.id,
            };
            counted.extend(runs.map(|run| run.id).chain([first]).map(|run| (run, job)));
        }
        counted
    }

    /// Returns the oldest stored flow that `flow` continues. Only that one has all steps, and their names.
    pub fn first_flow(&self, flow: ObjectId) -> ObjectId {
        let facts: BTreeMap<ObjectId, &Fact> =
            self.members.iter().map(|member| (member.fact.id, &*member.fact)).collect();
        // A step may have been retried alone between two flows.
        let earlier_flow = |step: &ObjectId| {
            let runs = std::iter::successors(facts.get(step), |run| facts.get(&run.retry_of?));
            runs.take(facts.len()).skip(1).find_map(|run| facts.get(&run.flow?))
        };
        let flows = std::iter::successors(facts.get(&flow), |flow| flow.steps().iter().find_map(earlier_flow));
        flows.take(facts.len()).last().map_or(flow, |first| first.id)
    }
}
