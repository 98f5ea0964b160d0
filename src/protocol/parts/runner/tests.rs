use flockwork_model::attempt::{Exit, Phase};
use flockwork_model::end_cause::EndCause;
use flockwork_model::id::{Actor, AttemptKey};
use flockwork_model::job::JobState;
use flockwork_model::previous_run::PreviousRunOutcomes;

use super::Runner;
use crate::effect::{Effect, PodEnd, PodEvent};
use crate::lifecycle::PodState;
use crate::parts::base::Base;
use crate::parts::testing::{JOB, ME, NOW, OTHER, base_with, commit, outgoing, record};
use crate::storage_queue::Outgoing;

fn with_claim() -> (Runner, Base, AttemptKey) {
    let mut base = base_with(&[]);
    let claim = base.replica.write(&base.cluster, NOW, JOB, |record, dot| record.claim(dot, ME, NOW.wall));
    (Runner::new(PreviousRunOutcomes::default()), base, AttemptKey { job: JOB, claim })
}

#[test]
fn a_pod_starts_once_and_only_when_its_claim_is_on_disk() {
    let (mut runner, mut base, key) = with_claim();
    runner.start_pod(&mut base, NOW, JOB, key.claim);
    runner.start_pod(&mut base, NOW, JOB, key.claim);
    assert!(outgoing(&mut base.replica).is_empty());
    commit(&mut base.replica, &base.cluster);
    assert!(matches!(outgoing(&mut base.replica)[..], [Outgoing::Effect(Effect::StartPod(_))]));
}

#[test]
fn a_draining_node_returns_a_claim() {
    let (mut runner, mut base, key) = with_claim();
    base.cluster.set_draining(NOW, true);
    runner.start_pod(&mut base, NOW, JOB, key.claim);
    assert_eq!(record(&base).attempts.get(&key.claim).unwrap().phase(), Phase::Returned);
    assert!(!runner.pods().runs(JOB));
}

#[test]
fn a_pod_that_the_node_stops_uses_no_retry() {
    let (mut runner, mut base, key) = with_claim();
    runner.start_pod(&mut base, NOW, JOB, key.claim);
    runner.handle_pod(&mut base, NOW, PodEvent::Started { key, at: NOW.wall });
    runner.return_pods(&mut base, NOW, EndCause::Drain);
    let end = PodEnd::Stopped(Exit::KILLED);
    runner.handle_pod(&mut base, NOW, PodEvent::Ended { key, at: NOW.wall, end, left: Box::default() });
    let record = record(&base);
    assert_eq!((record.state(), record.failures()), (JobState::Pending, 0));
    assert_eq!(record.attempts.get(&key.claim).unwrap().end_cause(), Some(EndCause::Drain));
}

#[test]
fn a_pod_ends_if_its_attempt_was_dropped() {
    let (mut runner, mut base, key) = with_claim();
    runner.start_pod(&mut base, NOW, JOB, key.claim);
    runner.handle_pod(&mut base, NOW, PodEvent::Started { key, at: NOW.wall });
    base.replica.write(&base.cluster, NOW, JOB, |record, dot| {
        let mut newer = record.clone();
        newer.claim(dot, Actor { node: OTHER, ..ME }, NOW.wall);
        newer.dropped_attempts = 1;
        record.merge(&newer);
    });
    assert!(!record(&base).attempts.contains_key(&key.claim));
    runner.reconcile_own_attempts(&mut base, NOW, JOB);
    assert_eq!(runner.pods().state(key.claim), PodState::Ending);
}

#[test]
fn the_reason_for_stopping_does_not_depend_on_the_text_of_the_outcome() {
    let (mut runner, mut base, key) = with_claim();
    runner.start_pod(&mut base, NOW, JOB, key.claim);
    runner.handle_pod(&mut base, NOW, PodEvent::Started { key, at: NOW.wall });
    runner.handle_pod(&mut base, NOW, PodEvent::StoringDelayed { key, reason: "no space".to_owned() });
    assert_eq!(
        record(&base).attempts.get(&key.claim).unwrap().stopping,
        Some(flockwork_model::merging::Revised { revision: 1, value: "no space".to_owned() })
    );
}
