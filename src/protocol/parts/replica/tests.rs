use std::sync::Arc;
use std::time::Duration;

use flockwork_model::job::{JobState, StopKind};
use flockwork_model::member::Status;
use flockwork_model::wire::Message;

use super::ReplicaEvent;
use crate::parts::testing::{JOB, NOW, OTHER, after, cluster_with, commit, job, outgoing, replica, submit};
use crate::storage_queue::Outgoing;

#[test]
fn only_a_write_with_an_effect_is_reported() {
    let (cluster, mut replica) = (cluster_with(&[]), replica());
    submit(&mut replica, &cluster);
    assert!(matches!(replica.poll_event(), Some(ReplicaEvent::Changed { before: None, .. })));
    replica.write(&cluster, NOW, JOB, |_, _| {});
    assert!(replica.poll_event().is_none());
    replica.stop_job(&cluster, NOW, JOB, StopKind::Cancelled, String::new(), false);
    let Some(ReplicaEvent::Changed { before: Some(before), after }) = replica.poll_event() else { panic!("no change") };
    assert_eq!((before.state(), after.state()), (JobState::Pending, JobState::Cancelled));
}

#[test]
fn a_push_is_acknowledged_only_after_its_commit() {
    let (cluster, mut replica) = (cluster_with(&[OTHER]), replica());
    let records = vec![Arc::new(job(replica.next_dot()))];
    let push = Message::Push {
        seq: 5,
        records,
        blobs: Vec::new(),
        lacking: Vec::new(),
        known_for: Vec::new(),
        awaited: Vec::new(),
    };
    replica.handle_push(&cluster, NOW, OTHER, push);
    assert!(outgoing(&mut replica).is_empty());
    commit(&mut replica, &cluster);
    let [Outgoing::Stored { to: OTHER, seq: 5, copies }] = &outgoing(&mut replica)[..] else { panic!("no answer") };
    assert_eq!(copies[0].unwrap().job, Some(JOB));
}

#[test]
fn a_full_disk_makes_the_node_read_only_and_loses_no_change() {
    let (mut cluster, mut replica) = (cluster_with(&[]), replica());
    submit(&mut replica, &cluster);
    let failed = replica.poll_commit(&cluster, NOW).unwrap();
    replica.handle_commit_failed(&mut cluster, NOW, failed.number);
    assert_eq!(cluster.status(), Status::ReadOnly);
    assert!(replica.poll_commit(&cluster, NOW).is_none());
    replica.retry_full_disk(&mut cluster, after(Duration::from_secs(1)));
    commit(&mut replica, &cluster);
    assert!(replica.storage_queue().is_stored(JOB));
    replica.retry_full_disk(&mut cluster, after(Duration::from_secs(2)));
    assert_eq!(cluster.status(), Status::Serving);
}

#[test]
fn a_late_write_tells_slow_disks_from_a_full_one() {
    let mut cluster = cluster_with(&[]);
    let mut replica = replica();
    submit(&mut replica, &cluster);
    let open = replica.poll_commit(&cluster, NOW).unwrap();
    let error = replica.late_write("job");
    assert!(error.is_late_write() && error.message.starts_with("the disks are slow: "), "{error:?}");
    replica.handle_commit_failed(&mut cluster, NOW, open.number);
    assert!(replica.late_write("job").message.starts_with("a disk is full: "));
}
