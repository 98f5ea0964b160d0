//! Decides which records of a work stay for longer, so that its results expire together.
//!
//! - The runs that count stay until the latest date of a member, with the arrays, flows and retries that lead to them.
//! - Replaced tasks expire at their own dates.
//! - Dates are whole hours, so a repeated decision moves no date.

use std::collections::BTreeSet;
use std::time::Duration;

use super::{Fact, Row, Work};
use crate::id::ObjectId;
use crate::job::JobState;
use crate::time::Timestamp;

/// An unfinished job keeps its work for at least this long, which spans several hourly checks.
const MIN_KEEP: Duration = Duration::from_secs(6 * 3_600);

/// Records that would expire too early.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Keep {
    /// The last hour in which they must exist, counted from 1970.
    pub last_hour: u32,
    pub jobs: Vec<ObjectId>,
}

impl Work {
    /// Whether results come from several jobs. The retry of a single job has all its files itself.
    pub fn is_spread(&self) -> bool {
        let has_parts = |fact: &Fact| fact.tasks().is_some() || !fact.steps().is_empty();
        self.members.len() > 1 && self.members.iter().any(|member| has_parts(&member.fact))
    }

    /// Returns the runs of a single job that have not succeeded, if its newest run has. Nobody needs their outputs.
    pub fn replaced_failures(&self) -> Vec<ObjectId> {
        let has_succeeded = self.members.last().is_some_and(|newest| newest.fact.state == JobState::Succeeded);
        if !has_succeeded || self.is_spread() {
            return Vec::new();
        }
        let facts = self.members.iter().map(|member| &member.fact);
        facts.filter(|fact| matches!(fact.state, JobState::Failed | JobState::Cancelled)).map(|fact| fact.id).collect()
    }

    /// Returns the latest date of a member. An unfinished one counts as if it ended now.
    pub fn last_hour(&self, now: Timestamp) -> u32 {
        self.last_hour_with(|retention| now + retention)
    }

    /// Returns the ended records that must stay for longer than they would.
    pub fn to_keep(&self, now: Timestamp) -> Keep {
        // The date of an unfinished job moves all the time. The margin saves writing all tasks in each hour.
        let due = self.last_hour_with(|retention| now + (retention - retention / 8));
        let rows = self.rows();
        let runs = rows.iter().filter_map(Row::ended);
        let mut needed: BTreeSet<ObjectId> = runs.flat_map(|run| [run.job, run.member]).collect();
        needed.extend(self.counted_steps().into_values());
        for member in self.members.iter().rev() {
            let fact = &member.fact;
            if needed.contains(&fact.id) || !fact.state.is_terminal() || fact.last_hour >= Some(due) {
                needed.extend([member.source, fact.retry_of, fact.flow].into_iter().flatten());
            }
        }
        let facts = self.members.iter().map(|member| &*member.fact).chain(self.tasks.values());
        let is_early = |fact: &&Fact| fact.state.is_terminal() && fact.last_hour.is_some_and(|hour| hour < due);
        let jobs = facts.filter(is_early).map(|fact| fact.id).filter(|job| needed.contains(job)).collect();
        Keep { last_hour: self.last_hour(now), jobs }
    }

    fn last_hour_with(&self, date_of_unfinished: impl Fn(Duration) -> Timestamp) -> u32 {
        let hour_of = |fact: &Fact| {
            let moving = (!fact.state.is_terminal()).then(|| date_of_unfinished(fact.retention.max(MIN_KEEP)).hour());
            fact.last_hour.max(moving)
        };
        self.members.iter().filter_map(|member| hour_of(&member.fact)).max().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn only_a_later_success_replaces_failures() {
        use JobState::{Cancelled, Failed, Running, Succeeded};
        let id = |run: u64| ObjectId(u128::from(run) << 96);
        for (states, replaced) in [
            (&[Failed, Cancelled, Succeeded][..], &[1, 2][..]),
            (&[Succeeded, Succeeded], &[]),
            (&[Succeeded, Failed], &[]),
            (&[Failed, Running], &[]),
        ] {
            let runs = (1..).zip(states).map(|(run, state)| {
                let retry_of = (run > 1).then(|| id(run - 1));
                Arc::new(Fact { retry_of, ..Fact::new(id(run), *state, Timestamp(run)) })
            });
            let replaced: Vec<ObjectId> = replaced.iter().copied().map(id).collect();
            assert_eq!(Work::of(runs).replaced_failures(), replaced, "{states:?}");
        }
    }
}
