//! `Search` finds the jobs of a work, and tells a node or a client which records and lists to read for that.
//!
//! A record names the job that it retries, but a sealed record cannot name its retries. So these come from a list.
//! One search serves many works, and asks for each record once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use super::{Fact, Work};
use crate::id::ObjectId;
use crate::time::Timestamp;

/// A retry is found although the clock of its coordinator was behind by this much.
const MAX_CLOCK_ERROR: Duration = Duration::from_secs(24 * 3_600);

/// The links that a search follows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reach {
    /// Only to the jobs that the named ones retry.
    Sources,
    /// To all jobs that share a first job with the named ones.
    Retries,
    /// Also to the other steps of their flows, and the other arrays of their long lists.
    Whole,
}

/// The next thing that the caller must read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Need {
    /// Answer with [`Search::handle_job`] for each.
    Jobs(Vec<ObjectId>),
    /// The arrays of a long list. Answer with [`Search::handle_group`].
    Group(String),
    /// The retries that were submitted from this time on. Answer with [`Search::handle_retries`].
    Retries(Timestamp),
}

/// The answers so far.
#[derive(Debug, Default)]
pub struct Search {
    /// `None` for a job that has expired.
    jobs: BTreeMap<ObjectId, Option<Arc<Fact>>>,
    groups: BTreeMap<String, Vec<ObjectId>>,
    /// Each old job with a retry of it.
    retries: BTreeSet<(ObjectId, ObjectId)>,
    retries_since: Option<Timestamp>,
}

impl Search {
    /// `fact` is `None` if there is no such job.
    pub fn handle_job(&mut self, id: ObjectId, fact: Option<Fact>) {
        self.jobs.insert(id, fact.map(Arc::new));
    }

    pub fn handle_group(&mut self, group: String, arrays: Vec<ObjectId>) {
        self.groups.insert(group, arrays);
    }

    /// Each pair is an old job and its retry.
    pub fn handle_retries(&mut self, since: Timestamp, retries: impl IntoIterator<Item = (ObjectId, ObjectId)>) {
        self.retries.extend(retries);
        self.retries_since = Some(since);
    }

    /// Returns the work of the named jobs, without tasks.
    ///
    /// # Errors
    /// The caller must read something, and then ask again.
    pub fn work_of(&self, named: &[ObjectId], reach: Reach) -> Result<Work, Need> {
        let (mut next, mut seen) = (named.to_vec(), BTreeSet::new());
        let (mut members, mut unread) = (Vec::new(), Vec::new());
        while let Some(id) = next.pop() {
            if !seen.insert(id) {
                continue;
            }
            next.extend(self.retries_of(id, id, reach));
            let Some(known) = self.jobs.get(&id) else {
                unread.push(id);
                continue;
            };
            let Some(fact) = known else { continue };
            if let Some(parent) = fact.task_of {
                match self.jobs.get(&parent) {
                    None => unread.push(parent),
                    Some(Some(array)) if array.tasks().is_some() => {
                        next.push(parent);
                        continue;
                    }
                    Some(_) => {}
                }
            }
            members.push(Arc::clone(fact));
            next.extend(fact.retry_of.iter().chain(fact.steps()));
            if fact.tasks().is_some() {
                next.extend(self.retries_of(id.of_task(0), id.of_task(u32::MAX), reach));
            }
            if reach == Reach::Whole {
                next.extend(fact.flow);
                if let Some(group) = &fact.group {
                    next.extend(self.groups.get(group).ok_or_else(|| Need::Group(group.clone()))?);
                }
            }
        }
        if !unread.is_empty() {
            unread.sort();
            unread.dedup();
            return Err(Need::Jobs(unread));
        }
        let since = members.iter().map(|fact| fact.submitted_at - MAX_CLOCK_ERROR).min();
        match since.filter(|since| reach != Reach::Sources && self.retries_since.is_none_or(|read| *since < read)) {
            // With the margin, one list serves all works of about the same age.
            Some(since) => Err(Need::Retries(since - MAX_CLOCK_ERROR / 4)),
            None => Ok(Work::of(members)),
        }
    }

    fn retries_of(&self, low: ObjectId, high: ObjectId, reach: Reach) -> impl Iterator<Item = ObjectId> {
        let pairs = self.retries.range((low, ObjectId(0))..=(high, ObjectId(u128::MAX)));
        pairs.filter(move |_| reach != Reach::Sources).map(|(_, retry)| *retry)
    }
}
