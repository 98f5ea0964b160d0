//! `Work` decides which run counts for each task, step or job, for all commands that meet retries.
//!
//! - A *work* is a job, array, flow or long list with all its retries. It is computed, and never stored.
//! - A *row* is one task, step or single job of it. A *run* is a job for a row.
//! - The answers do not depend on the order of the facts, so all nodes and clients choose the same run.
//!
//! [`names`] finds the job that a name means, and [`Search`] the other jobs of its work. [`Graph`] connects works
//! that wait for each other. Callers do the reading.

mod expiry;
mod fact;
mod graph;
pub mod names;
mod origins;
mod rows;
mod search;
mod steps;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub(crate) use self::fact::PYTHON_WORKERS;
use crate::crowding::FAILURES_AS_PROOF;
use crate::id::{NodeId, ObjectId};
use crate::job::JobState;
use crate::sharing::MAX_AVOIDED_NODES;

pub use self::expiry::Keep;
pub use self::fact::{Fact, Parts, Tasks};
pub use self::graph::{Graph, Input};
pub use self::origins::Origins;
pub use self::rows::{Row, Run, Saved};
pub use self::search::{Need, Reach, Search};

/// A job of a work. The tasks of its arrays are no members.
#[derive(Debug, Clone)]
pub struct Member {
    pub fact: Arc<Fact>,
    /// The job at which the chain of retries begins. It may have expired.
    pub first: ObjectId,
    /// The number of the task, if the job retries one task alone.
    pub number: Option<u32>,
    /// The member that this one retries, as a whole or in one task.
    source: Option<ObjectId>,
    /// A job before this one has run again, so the earlier runs of its rows had other input.
    has_new_input: bool,
    /// The first job is a run of a schedule.
    is_scheduled: bool,
    /// The submit time in milliseconds, but later than that of the source, whatever the clocks said.
    order: u64,
}

/// Jobs with their retries, and the tasks that the caller has added.
#[derive(Debug, Clone, Default)]
pub struct Work {
    /// The oldest is first.
    members: Vec<Member>,
    tasks: BTreeMap<ObjectId, Fact>,
}

impl Work {
    /// Connects jobs with those that they retry.
    pub fn of(facts: impl IntoIterator<Item = Arc<Fact>>) -> Self {
        let mut unplaced: BTreeMap<ObjectId, Arc<Fact>> = facts.into_iter().map(|fact| (fact.id, fact)).collect();
        let arrays = unplaced.values().filter(|fact| fact.tasks().is_some());
        let arrays: BTreeMap<u128, ObjectId> = arrays.map(|array| (task_prefix(array.id), array.id)).collect();
        let source_of = |fact: &Fact| fact.retry_of.map(|old| *arrays.get(&old.without_task_number()).unwrap_or(&old));
        let mut placed = BTreeMap::new();
        while let Some((_, fact)) = unplaced.pop_first() {
            let chain: Vec<_> = std::iter::successors(Some(fact), |fact| unplaced.remove(&source_of(fact)?)).collect();
            for fact in chain.into_iter().rev() {
                let source = source_of(&fact).and_then(|source| placed.get(&source));
                placed.insert(fact.id, Member::new(fact, source));
            }
        }
        let mut members: Vec<Member> = placed.into_values().collect();
        members.sort_by_key(|member| (member.order, member.fact.id));
        Self { members, tasks: BTreeMap::new() }
    }

    /// Adds a task of one of the [`arrays`](Self::arrays). Other tasks count as not created, or as expired.
    pub fn add_task(&mut self, task: Fact) {
        self.tasks.insert(task.id, task);
    }

    /// Returns the [`avoided_nodes`](crate::spec::Spec::avoided_nodes) of a retry: tasks have failed there, and none has succeeded.
    ///
    /// If they outnumber the nodes with a success, the tasks themselves are probably wrong, and the list is empty.
    pub fn failing_nodes(&self) -> Vec<NodeId> {
        let with_state = |state| self.tasks.values().filter(move |task| task.state == state);
        let sound: BTreeSet<NodeId> = with_state(JobState::Succeeded).filter_map(|task| task.node).collect();
        let mut failures: BTreeMap<NodeId, usize> = BTreeMap::new();
        for task in with_state(JobState::Failed) {
            if let Some(node) = task.node.filter(|node| !sound.contains(node)) {
                *failures.entry(node).or_default() += usize::from(!task.has_timed_out);
            }
        }
        if failures.len() > sound.len() {
            return Vec::new();
        }
        let mut nodes: Vec<NodeId> = failures.keys().copied().collect();
        nodes.sort_by_key(|node| std::cmp::Reverse(failures[node]));
        nodes.truncate(MAX_AVOIDED_NODES);
        nodes.iter().flat_map(|node| std::iter::repeat_n(*node, failures[node].clamp(1, FAILURES_AS_PROOF))).collect()
    }

    /// The oldest is first.
    pub fn members(&self) -> &[Member] {
        &self.members
    }

    pub fn member(&self, id: ObjectId) -> Option<&Member> {
        self.members.iter().find(|member| member.fact.id == id)
    }

    /// Returns the members that have tasks, the oldest first.
    pub fn arrays(&self) -> Vec<ObjectId> {
        self.members.iter().filter(|member| member.fact.tasks().is_some()).map(|member| member.fact.id).collect()
    }

    /// Returns an expired job that an array retries. The rows that only this job had are lost.
    pub fn expired_source(&self) -> Option<ObjectId> {
        let oldest = self.members.iter().filter(|member| member.source.is_none() && member.fact.tasks().is_some());
        oldest.filter_map(|member| member.fact.retry_of).next()
    }

    /// Returns the number of the row of a task, or of the retry of one task.
    pub fn number_of(&self, job: ObjectId) -> Option<u32> {
        self.place_of(job)?.1
    }

    /// Returns the newest retry that is newer than `job`, and has one of its rows.
    pub fn newer_retry(&self, job: ObjectId) -> Option<&Fact> {
        let (own, number) = self.place_of(job)?;
        let mut newer = self.members.iter().rev().take_while(|member| member.fact.id != own.fact.id);
        let found = newer.find(|member| member.first == own.first && number.is_none_or(|number| member.has(number)));
        found.map(|member| &*member.fact)
    }

    /// Returns one array for each part of a long list, in the order of the list: the named one, or else the newest.
    pub fn parts_of_list(&self, named: &[ObjectId]) -> Vec<ObjectId> {
        let mut parts = BTreeMap::new();
        for member in self.members.iter().filter(|member| member.number.is_none()) {
            let Some(tasks) = member.fact.tasks() else { continue };
            let (_, array) = parts.entry(member.first).or_insert((tasks.numbers.first(), member.fact.id));
            if !named.contains(array) {
                *array = member.fact.id;
            }
        }
        let mut parts: Vec<_> = parts.into_values().collect();
        parts.sort();
        parts.into_iter().map(|(_, array)| array).collect()
    }

    /// Returns the member that is `job` or has it as a task, and the number of that task.
    fn place_of(&self, job: ObjectId) -> Option<(&Member, Option<u32>)> {
        if let Some(member) = self.member(job) {
            return Some((member, member.number));
        }
        let array = self.arrays().into_iter().find(|array| task_prefix(*array) == job.without_task_number())?;
        Some((self.member(array)?, Some(job.task_number())))
    }
}

impl Member {
    fn new(fact: Arc<Fact>, source: Option<&Self>) -> Self {
        let (old, order) = (fact.retry_of.unwrap_or(fact.id), fact.submitted_at.0);
        let Some(source) = source else {
            let is_scheduled = fact.task_of.is_some();
            return Self { fact, first: old, number: None, source: None, has_new_input: false, is_scheduled, order };
        };
        // The arrays of a long list and the runs of a schedule wait for each other only to take turns.
        let takes_turns = fact.group.is_some() || source.is_scheduled;
        Self {
            first: source.first,
            number: if old == source.fact.id { source.number } else { Some(old.task_number()) },
            source: Some(source.fact.id),
            has_new_input: !takes_turns && fact.after.keys().any(|job| !source.fact.after.contains_key(job)),
            is_scheduled: source.is_scheduled,
            order: order.max(source.order.saturating_add(1)),
            fact,
        }
    }

    fn has(&self, number: u32) -> bool {
        self.fact.tasks().map_or(self.number == Some(number), |tasks| tasks.numbers.contains(&number))
    }
}

/// Returns the part that the ids of all tasks of an array, or of all runs of a schedule, have in common.
fn task_prefix(parent: ObjectId) -> u128 {
    parent.of_task(0).without_task_number()
}
