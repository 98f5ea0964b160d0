//! `Owner` starts jobs that wait for others, or cancels them if they can never start.

use std::time::Duration;

use flockwork_model::id::ObjectId;
use flockwork_model::job::{Job, StopKind};
use flockwork_model::request::Response;
use flockwork_model::time::Now;

use super::Owner;
use crate::client_requests::Requester;
use crate::dependencies::{DependencyStep, QuestionOutcome};
use crate::parts::agenda::Action;
use crate::parts::base::Base;

/// How long the owner waits before it reads a dependency again that it could not read.
const RETRY_DELAY: Duration = Duration::from_secs(1);

impl Owner {
    /// Asks whether the next dependency of the job has ended. Starts or skips the job when its dependencies are decided.
    pub(super) fn ask_about_dependency(&mut self, base: &mut Base, now: Now, record: &Job) {
        base.agenda.defer(Action::KeepDependenciesOf(record.id));
        match self.dependencies.next_step(record) {
            DependencyStep::Start => {
                if let Some((node, bytes)) = self.dependencies.producer_for(record) {
                    base.dispatcher.prefer_producer(now.moment, record, node, bytes);
                }
                let at = base.cluster.clock().corrected(now).wall;
                base.replica.write(&base.cluster, now, record.id, |record, dot| record.release(dot, at));
            }
            DependencyStep::Ask(job, request) => base.request(now.moment, Requester::Dependency(job), request, None),
            DependencyStep::Skip(reason) => {
                base.replica.stop_job(&base.cluster, now, record.id, StopKind::Cancelled, reason, true);
            }
            DependencyStep::CancelWithFlow(flow) => {
                base.replica.stop_job(
                    &base.cluster,
                    now,
                    record.id,
                    StopKind::Cancelled,
                    format!("its flow {flow} was stopped"),
                    false,
                );
            }
            DependencyStep::Wait => {}
        }
    }

    /// Handles the answer about a job for which others wait.
    pub(crate) fn handle_dependency(&mut self, base: &mut Base, now: Now, awaited: ObjectId, response: &Response) {
        let (jobs, review_at) = match self.dependencies.handle_response(awaited, response) {
            QuestionOutcome::AskAgain(request) => {
                return base.request(now.moment, Requester::Dependency(awaited), request, None);
            }
            // The jobs continue in the next step. Hundreds of decisions about a job in one step count as a fault.
            QuestionOutcome::Ended(jobs) => (jobs, now.moment),
            QuestionOutcome::Unknown(jobs) => (jobs, now.moment + RETRY_DELAY),
        };
        jobs.into_iter().for_each(|job| base.replica.schedule_review(job, Some(review_at)));
    }
}
