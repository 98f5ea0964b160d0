use flockwork_model::id::{Actor, NodeId, ObjectId};
use flockwork_model::job::Version;
use flockwork_model::wire::Message;

use super::Repair;
use crate::parts::testing::{JOB, ME, NOW, OTHER, base_with, commit, config, info, job, messages, record};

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

#[test]
fn a_large_cluster_refreshes_a_misplaced_copy_that_names_another_executor() {
    let (mut repair, mut base) = (Repair::new(NOW, ME, &config()), base_with(&Vec::from_iter((2..20).map(NodeId))));
    let mut copy = job(base.replica.next_dot());
    let is_misplaced = |id: &ObjectId| !base.cluster.ring().is_replica(base.replica.records().partition_of(*id));
    let id = (1..16).map(|number| ObjectId(number << 124)).find(is_misplaced).unwrap();
    copy.id = id;
    copy.claim(base.replica.next_dot(), Actor { node: OTHER, ..ME }, NOW.wall);
    base.replica.absorb(&base.cluster, NOW, OTHER, copy.into()).unwrap();
    for _ in 0..100 {
        repair.compare_with_random_member(&mut base, NOW);
    }
    commit(&mut base.replica, &base.cluster);
    base.replica.send_pushes(&base.cluster, NOW.moment);
    let has_copy = |message: &Message| matches!(message, Message::Push { records, .. } if records[0].id == id);
    assert!(messages(&mut base).iter().any(has_copy));
}
