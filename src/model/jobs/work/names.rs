//! `pick` decides which job, flow or long list a name means, and says what leaves a doubt.
//!
//! - If the asking OS user has a job of this name, the jobs of other OS users are passed over.
//! - Among the rest, the name means the newest. A schedule stands for its runs, and for their retries.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::task_prefix;
use crate::id::ObjectId;
use crate::time::Timestamp;

/// The HTTP header in which a client without a token names its OS user.
pub const OS_USER_HEADER: &str = "Flockwork-Os-User";

/// With this header, a client names the job in which it runs.
pub const JOB_HEADER: &str = "Flockwork-Job";

/// A job that has the name, or a step of a flow that has it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Candidate {
    pub job: ObjectId,
    pub target: Target,
    pub submitted_at: Timestamp,
    pub is_unfinished: bool,
    pub retry_of: Option<ObjectId>,
    pub os_user: Option<String>,
}

impl Candidate {
    /// Links a step with its last run in a flow. `lone_retries` has the old job for each step that was retried alone.
    pub fn skip_lone_retries(&mut self, lone_retries: &BTreeMap<ObjectId, ObjectId>) {
        let runs = std::iter::successors(self.retry_of, |run| lone_retries.get(run).copied());
        self.retry_of = runs.take(lone_retries.len() + 1).last();
    }
}

/// The meaning of a name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Target {
    Job(ObjectId),
    Array(ObjectId),
    Schedule(ObjectId),
    Flow(ObjectId),
    Group(String),
}

/// The meaning of a name, with its doubts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pick {
    pub target: Target,
    /// All unfinished jobs that the name could mean.
    pub unfinished: BTreeSet<Target>,
    /// The OS user of the target, if that is another one.
    pub other_user: Option<String>,
    /// The newest job of any OS user, or else the newest flow, if that is not the target.
    pub rival: Option<Target>,
    /// A newer job of another OS user.
    pub passed_over: Option<Target>,
    /// The oldest flow of this name that the target continues. One retry can continue several flows.
    pub first_flow: Option<ObjectId>,
}

/// Returns `None` without candidates. With `wants_all_rows`, an array also stands for the retries of its single tasks.
pub fn pick(mut candidates: Vec<Candidate>, os_user: &str, wants_all_rows: bool) -> Option<Pick> {
    candidates.sort_by_key(|candidate| Reverse((candidate.submitted_at, candidate.job)));
    let rival = candidates.iter().min_by_key(|candidate| matches!(candidate.target, Target::Flow(_)))?.target.clone();
    let is_own = |candidate: &Candidate| candidate.os_user.as_ref().is_none_or(|user| user == os_user);
    let mut passed_over = None;
    if candidates.iter().any(|candidate| candidate.os_user.as_deref() == Some(os_user)) {
        passed_over = candidates.first().filter(|newest| !is_own(newest)).map(|newest| newest.target.clone());
        candidates.retain(is_own);
    }
    let is_parent = |candidate: &&Candidate| match candidate.target {
        Target::Schedule(_) => true,
        Target::Array(_) | Target::Group(_) => wants_all_rows,
        Target::Job(_) | Target::Flow(_) => false,
    };
    let parents: BTreeSet<u128> = candidates.iter().filter(is_parent).map(|parent| task_prefix(parent.job)).collect();
    let by_id: BTreeMap<ObjectId, &Candidate> = candidates.iter().map(|candidate| (candidate.job, candidate)).collect();
    let is_part = |candidate: &Candidate| {
        let chain = std::iter::successors(Some(candidate), |run| by_id.get(&run.retry_of?).copied());
        chain.take(by_id.len()).any(|run| {
            let task = if let Target::Flow(flow) = run.target { Some(flow) } else { run.retry_of };
            task.is_some_and(|task| parents.contains(&task.without_task_number()))
        })
    };
    let chosen = candidates.iter().find(|candidate| !is_part(candidate))?;
    // The end of a schedule ends its flows, but not the retry of a run. So such a retry still leaves a doubt.
    let is_covered = |candidate: &Candidate| matches!(candidate.target, Target::Flow(_)) && is_part(candidate);
    let unfinished = candidates.iter().filter(|candidate| candidate.is_unfinished && !is_covered(candidate));
    let runs = std::iter::successors(Some(chosen), |run| by_id.get(&run.retry_of?).copied()).take(by_id.len());
    let flows = runs.filter_map(|run| if let Target::Flow(flow) = run.target { Some(flow) } else { None });
    Some(Pick {
        passed_over,
        first_flow: flows.last(),
        target: chosen.target.clone(),
        unfinished: unfinished.map(|candidate| candidate.target.clone()).collect(),
        other_user: chosen.os_user.clone().filter(|_| !is_own(chosen)),
        rival: (rival != chosen.target).then_some(rival),
    })
}
