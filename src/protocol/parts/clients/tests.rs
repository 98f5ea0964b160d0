use std::time::Duration;

use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_model::request::{ErrorCode, Request, Response, SubmitOutcome};

use super::{Caller, Clients};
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
