//! `Peer` starts jobs that wait for others, or cancels them if they can never start.

use std::time::Duration;

use crate::model::id::ObjectId;
use crate::model::job::{Job, StopKind};
use crate::model::request::Response;
use crate::model::time::Now;

use super::super::client_requests::Requester;
use super::super::dependencies::{DependencyState, DependencyStep, QuestionOutcome};
use super::super::lifecycle::waits_for_jobs;
use super::Peer;

/// How long the owner waits before it reads a dependency again that it could not read.
const RETRY_DELAY: Duration = Duration::from_secs(1);

impl Peer {
    /// Asks whether the next dependency of the job has ended, or lets the job start if all of them hold.
    pub(super) fn ask_about_dependency(&mut self, now: Now, record: &Job) {
        match self.dependencies.next_step(record) {
            DependencyStep::Start => {
                self.write(now, record.id, |record, dot| record.release(dot, now.wall));
            }
            DependencyStep::Ask(job, request) => self.request(now.moment, Requester::Dependency(job), request, None),
            DependencyStep::Wait => {}
        }
    }

    /// Handles the answer about a job for which others wait.
    pub(super) fn handle_dependency(&mut self, now: Now, awaited: ObjectId, response: &Response) {
        match self.dependencies.handle_response(awaited, response) {
            QuestionOutcome::AskAgain(request) => {
                self.request(now.moment, Requester::Dependency(awaited), request, None);
            }
            QuestionOutcome::Ended(states) => {
                states.into_iter().for_each(|(job, state)| self.continue_dependent(now, job, state));
            }
        }
    }

    fn continue_dependent(&mut self, now: Now, job: ObjectId, state: DependencyState) {
        match state {
            // The job continues in the next step. Hundreds of decisions about a job in one step count as a fault.
            DependencyState::Holds => self.records.schedule_review(job, Some(now.moment)),
            DependencyState::Impossible(reason) => {
                let is_owner = self.ownership.is_caught_up(self.records.partition_of(job));
                if is_owner && self.records.get(job).is_some_and(|held| waits_for_jobs(&held.record())) {
                    self.stop_job(now, job, StopKind::Cancelled, reason, true);
                }
            }
            DependencyState::Unknown => self.records.schedule_review(job, Some(now.moment + RETRY_DELAY)),
        }
    }
}
