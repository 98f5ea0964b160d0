//! Aliases keep the type names of version 0.1.0 for programs that contain a node.
//!
//! Each module here has the name of the module that exports its aliases.

pub(super) mod attempt {
    #[deprecated(since = "0.2.0", note = "use `AttemptOutcome`")]
    pub type Fate = crate::model::attempt::AttemptOutcome;
}

pub(super) mod id {
    #[deprecated(since = "0.2.0", note = "use `ObjectId`")]
    pub type JobId = crate::model::id::ObjectId;
}

pub(super) mod member {
    #[deprecated(since = "0.2.0", note = "use `NodeInfo`")]
    pub type Facts = crate::model::member::NodeInfo;
    #[deprecated(since = "0.2.0", note = "use `ClusterView`")]
    pub type View = crate::model::member::ClusterView;
}

/// The old name of [`job`](crate::model::job).
#[deprecated(since = "0.2.0", note = "use `model::job`")]
pub mod record {
    use crate::model::job;

    pub type JobState = job::JobState;
    pub type Record = job::Job;
    pub type Seal = job::Seal;
    pub type Stop = job::StopRequest;
    pub type StopKind = job::StopKind;
    pub type Submission = job::Submission;
    pub type Version = job::Version;
    pub const MAX_REASON_BYTES: usize = job::MAX_REASON_BYTES;
}

pub(super) mod request {
    use crate::model::request;

    #[deprecated(since = "0.2.0", note = "use `ErrorCode`")]
    pub type Code = request::ErrorCode;
    #[deprecated(since = "0.2.0", note = "use `ListCursor`")]
    pub type Cursor = request::ListCursor;
    #[deprecated(since = "0.2.0", note = "use `NodeImpact`")]
    pub type Dependents = request::NodeImpact;
    #[deprecated(since = "0.2.0", note = "use `JobDraft`")]
    pub type Draft = request::JobDraft;
    #[deprecated(since = "0.2.0", note = "use `JobFilter`")]
    pub type Filter = request::JobFilter;
    #[deprecated(since = "0.2.0", note = "use `JobSnapshot`")]
    pub type JobAnswer = request::JobSnapshot;
    #[deprecated(since = "0.2.0", note = "use `JobToCreate`")]
    pub type NewJob = request::JobToCreate;
    #[deprecated(since = "0.2.0", note = "use `RequestError`")]
    pub type Refusal = request::RequestError;
}

#[cfg(test)]
#[expect(deprecated, reason = "the test uses the old names")]
mod tests {
    use crate::model::id::JobId;
    use crate::model::record::{JobState, Record, Submission};
    use crate::model::request::{Code, Draft, Filter, Refusal};
    use crate::model::{attempt, id, member, spec, time};

    #[test]
    fn program_with_the_names_of_version_0_1_0_builds_a_job() {
        let draft = Draft { spec: spec::Spec::default(), retry_of: None };
        let job: JobId = "3f2a9c0417be5d6880aa10c2fe49b7d1".parse().unwrap();
        let facts = member::Facts::sample(1);
        let dot = id::Dot { actor: id::Actor { node: facts.node, generation: facts.generation }, counter: 1 };
        let record = Record::new(job, Submission::new(draft.spec, time::Timestamp(1), facts.node, vec![]).into(), dot);
        assert!(matches!(record.state(), JobState::Pending));
        let fate: Option<&attempt::Fate> = record.attempts.values().next().map(|attempt| &*attempt.outcome);
        assert_eq!((fate, member::View::new().len(), Filter::default().name), (None, 0, None));
        assert_eq!(Refusal::new(Code::Conflict, "taken").code, Code::Conflict);
    }
}
