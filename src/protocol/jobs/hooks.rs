//! Decides which hooks an ended job gets, and finds the failed task or step whose output they report.
//!
//! The answers of a search are only in memory. The next owner searches again, unless the hooks exist.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::state_reason;
use flockwork_model::hook::{self, HookOf, Trigger};
use flockwork_model::id::ObjectId;
use flockwork_model::job::{Job, JobState};
use flockwork_model::member::{ClusterView, PartitionSet};
use flockwork_model::request::{ErrorCode, JobFilter, Request, Response};
use flockwork_model::spec::Spec;
use flockwork_model::time::{Moment, Timestamp};

/// After this time the hooks start without the output of the failed task or step.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(20);

/// Whether the present state of an ended job needs this hook. `schedule` is that of a run.
pub(crate) fn is_due(trigger: Trigger, job: &Job, schedule: Option<&Job>) -> bool {
    trigger.command(job.spec()).is_some()
        && match (trigger, schedule) {
            (Trigger::End, _) => true,
            (Trigger::Failure, None) => job.state() == JobState::Failed,
            (Trigger::Failure, Some(schedule)) => schedule.reports_run(job.id.task_number(), job.state()),
        }
}

/// Describes the hook of `job`. `source` is the job itself, or its failed task or step.
pub(crate) fn describe(
    trigger: Trigger,
    job: &Job,
    source: &Job,
    view: &ClusterView,
    now: Timestamp,
) -> (Spec, HookOf) {
    let mut reason = state_reason::of(job, None, view, now);
    if source.id != job.id {
        let of_source = state_reason::of(source, None, view, now);
        reason = format!("{reason}; {} ({}): {of_source}", source.spec().title(), source.shown_id());
    }
    let tails = source
        .representative_attempt()
        .filter(|_| !source.is_removed())
        .map(|attempt| attempt.tails)
        .unwrap_or_default();
    let tails = [tails.stdout, tails.stderr].map(|tail| Some(tail?.blob));
    (hook::spec::of(job, trigger, source, &reason), HookOf { job: job.id, source: source.id, tails })
}

/// The next action of an owner that needs the source of a hook's output.
#[derive(Debug)]
pub(crate) enum SearchStep {
    Ask(Box<Request>),
    Wait,
    Found(Arc<Job>),
}

/// The searches for a failed task or step, by the id of the failed array or flow.
#[derive(Debug, Default)]
pub(crate) struct FailureSearches(BTreeMap<ObjectId, Search>);

#[derive(Debug)]
struct Search {
    /// The innermost job that is known to have failed.
    failed: Arc<Job>,
    /// The steps that were not read yet, the last one first.
    steps: Vec<ObjectId>,
    deadline: Moment,
    is_asking: bool,
}

impl Search {
    fn next_request(&self) -> Option<Request> {
        if let Some(step) = self.steps.last() {
            return Some(Request::Job((*step).into()));
        }
        let array = Some(&self.failed).filter(|job| job.has_tasks())?;
        array.tasks.as_ref().is_some_and(|progress| progress.tasks.failed > 0).then(|| Request::List {
            filter: JobFilter { array: Some(array.id), state: Some(JobState::Failed), ..JobFilter::default() },
            after: None,
            limit: 1,
            partitions: PartitionSet::default(),
            accepts_encoded: false,
        })
    }
}

impl FailureSearches {
    /// Returns what to do next for an ended job.
    pub(crate) fn next_step(&mut self, now: Moment, job: &Arc<Job>) -> SearchStep {
        if job.state() != JobState::Failed || job.tasks.is_none() {
            return SearchStep::Found(Arc::clone(job));
        }
        let search = self.0.entry(job.id).or_insert_with(|| Search {
            failed: Arc::clone(job),
            steps: job.steps().into_iter().rev().map(|(step, _)| step).collect(),
            deadline: now + SEARCH_TIMEOUT,
            is_asking: false,
        });
        match search.next_request().filter(|_| now < search.deadline) {
            None => SearchStep::Found(Arc::clone(&search.failed)),
            Some(_) if search.is_asking => SearchStep::Wait,
            Some(request) => {
                search.is_asking = true;
                SearchStep::Ask(Box::new(request))
            }
        }
    }

    /// Handles an answer. Returns `false` if it brings no news, so that the request must be repeated later.
    pub(crate) fn handle_response(&mut self, job: ObjectId, response: Response) -> bool {
        let Some(search) = self.0.get_mut(&job) else { return false };
        search.is_asking = false;
        if matches!(&response, Response::Refused(error) if error.code == ErrorCode::NotFound) {
            return search.steps.pop().is_some();
        }
        let Some(record) = first_record(response).filter(|record| record.state().is_terminal()) else { return false };
        search.steps.pop();
        if record.state() == JobState::Failed {
            (search.failed, search.steps) = (record, Vec::new());
        }
        true
    }

    /// Forgets a search. It stays while its request is open, because each request may be open only once.
    pub(crate) fn remove(&mut self, job: ObjectId) {
        if self.0.get(&job).is_some_and(|search| !search.is_asking) {
            self.0.remove(&job);
        }
    }
}

fn first_record(response: Response) -> Option<Arc<Job>> {
    if let Response::Job(answer) = response {
        return Some(answer.record);
    }
    let Response::Jobs(page) = response else { return None };
    page.records.into_iter().next()
}
