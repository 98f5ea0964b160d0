use flockwork_model::id::AttemptKey;
use flockwork_model::wire::Message;

use super::Owner;
use super::claims::claim_job;
use crate::parts::testing::{JOB, NOW, OTHER, base_with, messages, record};
use crate::pods::Pods;

#[test]
fn a_due_job_waits_for_a_place_only_while_this_node_owns_it() {
    let (mut owner, mut base, pods) = (Owner::default(), base_with(&[OTHER]), Pods::default());
    owner.reconcile(&mut base, &pods, NOW, JOB);
    assert!(base.dispatcher.queue().ahead_of(JOB).is_some());
    base.cluster.release_partition(base.replica.records().partition_of(JOB));
    owner.reconcile(&mut base, &pods, NOW, JOB);
    assert!(base.dispatcher.queue().ahead_of(JOB).is_none());
    claim_job(&mut base, &pods, NOW, JOB, &[OTHER]);
    assert!(record(&base).attempts.is_empty());
}

#[test]
fn the_executor_is_told_to_start_only_when_its_claim_has_enough_copies() {
    let (mut owner, mut base, pods) = (Owner::default(), base_with(&[OTHER]), Pods::default());
    claim_job(&mut base, &pods, NOW, JOB, &[OTHER]);
    let key = AttemptKey { job: JOB, claim: *record(&base).attempts.keys().next().unwrap() };
    for has_enough in [false, true] {
        owner.reconcile(&mut base, &pods, NOW, JOB);
        assert!(messages(&mut base).is_empty());
        owner.handle_copied_claim(&mut base, NOW, key, has_enough);
    }
    assert_eq!(messages(&mut base), [Message::Start { record: record(&base), claim: key.claim }]);
}
