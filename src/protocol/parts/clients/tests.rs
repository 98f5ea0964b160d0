use std::sync::Arc;
use std::time::Duration;

use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::job::JobState;
use flockwork_model::request::{
    ErrorCode, JobToCreate, Receipt, Request, RequestError, Response, SubmitOutcome, Submitted,
};

use super::{Caller, Clients};
use crate::client_requests::{RequestId, Requester};
use crate::parts::base::Base;
use crate::parts::owner::Owner;
use crate::parts::testing::{JOB, ME, NOW, base_with, commit, outgoing, record};
use crate::pods::Pods;
use crate::storage_queue::Outgoing;

/// Serves a request, and returns the answers that may leave now.
fn ask(clients: &mut Clients, base: &mut Base, request: Request) -> Vec<Response> {
    clients.serve(base, &mut Owner::default(), &Pods::default(), NOW, Caller::LocalClient { call: 1 }, request);
    answers(base)
}

fn answers(base: &mut Base) -> Vec<Response> {
    let response = |next| if let Outgoing::Answer { response, .. } = next { Some(response) } else { None };
    outgoing(&mut base.replica).into_iter().filter_map(response).collect()
}

#[test]
fn only_the_owner_says_that_a_job_does_not_exist() {
    let (mut clients, mut base, unknown) = (Clients::new(ME), base_with(&[]), ObjectId(99));
    let answers = ask(&mut clients, &mut base, Request::Job(unknown.into()));
    assert!(matches!(&answers[..], [Response::Refused(error)] if error.code == ErrorCode::NotFound));
    base.cluster.release_partition(base.replica.records().partition_of(unknown));
    assert_eq!(ask(&mut clients, &mut base, Request::Job(unknown.into())), [Response::NotOwner]);
}

#[test]
fn a_cancel_and_its_watcher_are_answered_when_the_change_is_on_disk() {
    let (mut clients, mut base) = (Clients::new(ME), base_with(&[]));
    let before = record(&base);
    let watch = Request::Watch { job: JOB, known: Some(before.version()), patience: Duration::from_secs(5) };
    assert!(ask(&mut clients, &mut base, watch).is_empty());
    assert!(ask(&mut clients, &mut base, Request::Cancel { job: JOB.into(), reason: String::new() }).is_empty());
    let after = record(&base);
    clients.handle_change(&mut base, NOW, Some(&before), &after);
    assert!(clients.serve_woken(&mut base, &mut Owner::default(), &Pods::default(), NOW));
    assert!(answers(&mut base).is_empty());
    commit(&mut base.replica, &base.cluster);
    let [Response::Job(first), Response::Job(second)] = &answers(&mut base)[..] else { panic!("two answers are due") };
    assert_eq!([first.record.state(), second.record.state()], [JobState::Cancelled; 2]);
}

#[test]
fn a_removal_refuses_each_job_that_is_open_or_unknown() {
    let (mut clients, mut base) = (Clients::new(ME), base_with(&[]));
    let answers = ask(&mut clients, &mut base, Request::Remove { jobs: vec![JOB, ObjectId(99)] });
    let [Response::Submitted(outcomes)] = &answers[..] else { panic!("no outcomes") };
    let [SubmitOutcome::Refused(open), SubmitOutcome::Refused(unknown)] = &outcomes[..] else { panic!("{outcomes:?}") };
    assert_eq!((open.code, unknown.code), (ErrorCode::Conflict, ErrorCode::NotFound));
    assert!(!record(&base).is_removed());
}

#[test]
fn a_repeated_submit_does_not_wait_for_later_changes_of_its_job() {
    let (mut clients, mut base) = (Clients::new(ME), base_with(&[]));
    let job =
        JobToCreate { id: ObjectId(99), submission: Arc::clone(&record(&base).submission), blob: None, imported: None };
    let submit = Request::Submit { jobs: vec![job], accept_without_ownership: false };
    ask(&mut clients, &mut base, submit.clone());
    commit(&mut base.replica, &base.cluster);
    ask(&mut clients, &mut base, Request::Cancel { job: ObjectId(99).into(), reason: String::new() });
    ask(&mut clients, &mut base, submit);
    assert!(base.replica.replication().is_complete(ObjectId(99)));
}

/// Opens a submit that may wait for a minute, and answers each call after 2 s with the next number of copies, of `wanted`.
/// Returns the seconds until the reply, and its outcome.
fn patient_submit(others: &[NodeId], wanted: u32, copies: impl IntoIterator<Item = u32>) -> (u64, SubmitOutcome) {
    let mut base = base_with(others);
    let client = Requester::Client(RequestId(1));
    let spec = record(&base).spec().clone();
    base.submit(NOW, client, vec![spec.into()]);
    let requests = &mut base.client_requests;
    requests.extend(client, NOW.moment + Duration::from_secs(60));
    for (seconds, stored) in (2..100).step_by(2).zip(copies) {
        let now = NOW.moment + Duration::from_secs(seconds);
        let (node, call, _) = requests.poll_call().unwrap();
        assert_eq!(requests.submitting().len(), 1, "the job must not be sealed meanwhile");
        requests.handle_timeout(now, base.cluster.routing());
        requests.handle_response(
            now,
            node,
            call,
            Response::Submitted(vec![outcome(stored, wanted)]),
            base.cluster.routing(),
        );
        if let Some((_, Response::Submitted(mut outcomes))) = requests.poll_reply() {
            return (seconds, outcomes.remove(0));
        }
    }
    panic!("no reply");
}

fn outcome(stored: u32, wanted: u32) -> SubmitOutcome {
    if stored == 0 {
        return SubmitOutcome::Refused(RequestError::late_write("job"));
    }
    let receipt = Receipt { stored, wanted, replicas: Vec::new() };
    SubmitOutcome::Written(Submitted { id: JOB, state: JobState::Pending, existed: false, receipt })
}

#[test]
fn a_patient_submit_waits_only_for_copies_that_can_come() {
    assert_eq!(patient_submit(&[NodeId(2)], 2, [0, 0, 0, 1, 1, 1, 2]), (14, outcome(2, 2)));
    assert_eq!(patient_submit(&[], 1, [0, 0, 1]), (6, outcome(1, 1)));
    assert_eq!(patient_submit(&[], 2, [1]), (2, outcome(1, 2)));
}

#[test]
fn a_patient_submit_ends_with_its_best_outcome() {
    assert_eq!(patient_submit(&[NodeId(2)], 2, [1].into_iter().chain([0; 40])), (60, outcome(1, 2)));
    assert_eq!(patient_submit(&[], 1, [0; 40]), (60, outcome(0, 1)));
}
