use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::job::Version;
use flockwork_model::wire::Message;

use super::Repair;
use crate::parts::testing::{JOB, ME, NOW, OTHER, base_with, config, info, messages, record};

#[test]
fn a_takeover_by_a_live_member_ends_the_decisions_of_this_node() {
    let (mut repair, mut base) = (Repair::new(NOW, ME, &config()), base_with(&[OTHER]));
    let (partition, horizon) = (base.replica.records().partition_of(JOB), base.cluster.horizon(NOW));
    let question = Message::Compare { round: 1, takeover: true, horizon, digests: vec![(partition, Version(0))] };
    repair.handle_compare(&mut base, NOW, NodeId(9), question.clone());
    assert!(base.cluster.decides_for(partition) && messages(&mut base).is_empty(), "the sender is no member");
    repair.handle_compare(&mut base, NOW, OTHER, question);
    assert!(!base.cluster.decides_for(partition));
    let partitions = vec![(partition, vec![(JOB, record(&base).version())])];
    assert_eq!(messages(&mut base), [Message::Differences { round: 1, horizon, partitions, unsaved: Vec::new() }]);
}

#[test]
fn a_new_replica_is_asked_to_compare() {
    let (mut repair, mut base) = (Repair::new(NOW, ME, &config()), base_with(&[]));
    assert!(!repair.refresh_ring(&mut base, NOW));
    base.cluster.handle_node_infos(NOW, vec![info(OTHER)]);
    assert!(repair.refresh_ring(&mut base, NOW));
    repair.send_questions(&mut base, NOW);
    assert!(matches!(messages(&mut base)[..], [Message::Compare { .. }]));
}

#[test]
fn only_the_latest_fetch_of_a_node_is_answered() {
    let (mut repair, mut base) = (Repair::new(NOW, ME, &config()), base_with(&[OTHER]));
    repair.handle_fetch(OTHER, 1, vec![JOB]);
    repair.handle_fetch(OTHER, 2, vec![ObjectId(99), JOB]);
    while repair.continue_fetch(&mut base, NOW.moment) {}
    let [Message::Fetched { round: 2, records, last: true, .. }] = &messages(&mut base)[..] else {
        panic!("no answer")
    };
    assert_eq!(*records, [record(&base)]);
}
