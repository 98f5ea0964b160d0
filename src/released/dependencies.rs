//! The `Dependencies` of version 0.2.0, with the released enums.

use flockwork_model::id::ObjectId;
use flockwork_model::job::Job;
use flockwork_model::released::Request;
use flockwork_model::request::Response;
use flockwork_protocol::dependencies as inner;

const ONLY_READS: &str = "the requests that read a job are released";

/// The next step for a job that waits.
#[derive(Debug, PartialEq)]
pub enum DependencyStep {
    /// All dependencies hold.
    Start,
    /// The job can never start, for this reason.
    Skip(String),
    /// The job must not start, because its flow was stopped.
    CancelWithFlow(ObjectId),
    /// Send this request about this job.
    Ask(ObjectId, Request),
    /// The question about the next dependency is open already.
    Wait,
}

/// The consequence of an answer for its question.
#[derive(Debug, PartialEq)]
pub enum QuestionOutcome {
    /// The job has changed, but has not ended. Send this request.
    AskAgain(Request),
    /// The job has ended, or has stored its steps. These jobs waited, and have a next step now.
    Ended(Vec<ObjectId>),
    /// The job could not be read. These jobs waited, and must ask again later.
    Unknown(Vec<ObjectId>),
}

#[derive(Debug, Default)]
pub struct Dependencies {
    inner: inner::Dependencies,
}

impl Dependencies {
    pub fn next_step(&mut self, record: &Job) -> DependencyStep {
        match self.inner.next_step(record) {
            inner::DependencyStep::Start => DependencyStep::Start,
            inner::DependencyStep::Skip(value) => DependencyStep::Skip(value),
            inner::DependencyStep::CancelWithFlow(value) => DependencyStep::CancelWithFlow(value),
            inner::DependencyStep::Wait => DependencyStep::Wait,
            inner::DependencyStep::Ask(job, request) => {
                DependencyStep::Ask(job, request.into_released().expect(ONLY_READS))
            }
        }
    }

    pub fn handle_response(&mut self, awaited: ObjectId, response: &Response) -> QuestionOutcome {
        match self.inner.handle_response(awaited, response) {
            inner::QuestionOutcome::Ended(value) => QuestionOutcome::Ended(value),
            inner::QuestionOutcome::Unknown(value) => QuestionOutcome::Unknown(value),
            inner::QuestionOutcome::AskAgain(request) => {
                QuestionOutcome::AskAgain(request.into_released().expect(ONLY_READS))
            }
        }
    }

    delegate! {
        fn remove(self: &mut Self, job: ObjectId);
    }
}
