//! Keeps the module `record` of version 0.1.0 for programs that contain a node.
//!
//! Old names of single types are aliases at the end of their modules.

/// The old name of [`job`](crate::job).
#[deprecated(since = "0.2.0", note = "use `model::job`")]
pub mod record {
    use crate::job;

    pub type JobState = job::JobState;
    pub type Record = job::Job;
    pub type Seal = job::Seal;
    pub type Stop = job::StopRequest;
    pub type StopKind = job::StopKind;
    pub type Submission = job::Submission;
    pub type Version = job::Version;
    pub const MAX_REASON_BYTES: usize = job::MAX_REASON_BYTES;
}

#[cfg(test)]
#[expect(deprecated, reason = "the test uses the old names")]
mod tests {
    use crate::id::JobId;
    use crate::record::{JobState, Record, Submission};
    use crate::request::{Code, Draft, Filter, Refusal};
    use crate::{attempt, id, member, spec, time};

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
