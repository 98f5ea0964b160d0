use flockwork_model::id::Partition;
use flockwork_model::member::Status;
use flockwork_model::request::EventKind;

use super::ClusterEvent;
use crate::parts::testing::{NOW, OTHER, after, cluster_with, config, info, joining_cluster};

#[test]
fn a_node_with_silent_seeds_serves_only_after_the_grace_period() {
    let (mut founder, mut joiner) = (joining_cluster(false), joining_cluster(true));
    founder.try_to_join(NOW);
    joiner.try_to_join(NOW);
    assert_eq!((founder.status(), joiner.status()), (Status::Serving, Status::Joining));
    joiner.try_to_join(after(config().timing.join_grace));
    assert_eq!(joiner.status(), Status::Serving);
}

#[test]
fn a_drain_can_end_unless_the_node_leaves() {
    let mut cluster = cluster_with(&[]);
    cluster.set_draining(NOW, true);
    assert!(!cluster.takes_jobs());
    cluster.set_draining(NOW, false);
    assert!(cluster.takes_jobs());
    cluster.begin_to_leave(NOW);
    cluster.set_draining(NOW, false);
    assert!(!cluster.takes_jobs());
}

#[test]
fn a_new_member_is_reported_and_changes_the_ring_once() {
    let mut cluster = cluster_with(&[]);
    cluster.handle_node_infos(NOW, vec![info(OTHER)]);
    cluster.read_membership(NOW.moment);
    assert!(std::iter::from_fn(|| cluster.poll_event()).any(|event| matches!(event, ClusterEvent::MemberBack(OTHER))));
    assert!(cluster.update_ring(NOW.moment).is_some_and(|change| change.former.is_some()));
    assert!(cluster.update_ring(NOW.moment).is_none());
}

#[test]
fn events_of_a_join_and_a_leave_count_the_moved_partitions() {
    let mut cluster = cluster_with(&[]);
    let moved = 16 - cluster_with(&[OTHER]).ring().owned().count();
    for (status, words) in [(Status::Serving, "; takes over"), (Status::Left, "; others take over")] {
        let mut other = info(OTHER);
        other.status = status;
        cluster.handle_node_infos(NOW, vec![other]);
        cluster.read_membership(NOW.moment);
        cluster.update_ring(NOW.moment);
        let last = std::iter::from_fn(|| cluster.poll_event()).last();
        let Some(ClusterEvent::Publish(EventKind::Member { reason, .. })) = last else { panic!("{last:?}") };
        assert!(reason.ends_with(&format!("{words} {moved} of 16 partitions")), "{reason}");
    }
}

#[test]
fn a_long_pause_ends_all_ownership() {
    let mut cluster = cluster_with(&[OTHER]);
    cluster.handle_timeout(NOW);
    assert!(cluster.decides_for(Partition(0)));
    cluster.notice_pause(after(config().timing.suspicion_max * 10));
    cluster.read_membership(NOW.moment);
    assert!(!cluster.decides_for(Partition(0)));
    assert!(std::iter::from_fn(|| cluster.poll_event()).any(|event| matches!(event, ClusterEvent::PartitionsLost)));
}

#[test]
fn frequent_short_pauses_keep_the_partitions_and_restart_the_majority() {
    let mut cluster = cluster_with(&[OTHER]);
    let timing = config().timing;
    for (number, is_excused) in [(1, false), (2, false), (3, true), (4, true)] {
        let now = after((timing.probe_interval + timing.suspicion_min) * number);
        cluster.notice_pause(now);
        cluster.read_membership(now.moment);
        cluster.update_ring(now.moment);
        let events = Vec::from_iter(std::iter::from_fn(|| cluster.poll_event()));
        assert_eq!(events.iter().any(|event| matches!(event, ClusterEvent::PartitionsLost)), !is_excused);
        assert_eq!(cluster.ring().majority_since(), Some(now.moment));
    }
}

#[test]
fn census_follows_loads_and_members() {
    let mut cluster = cluster_with(&[]);
    let mut other = info(OTHER);
    for (used, backlog) in [(0, 0), (other.capacity.slots, 3), (0, 0)] {
        (other.load.used.slots, other.load.backlog) = (used, backlog);
        cluster.handle_node_infos(NOW, vec![other.clone()]);
        assert_eq!(*cluster.census(), crate::census::Census::of(cluster.view()));
        assert_eq!(cluster.census().least_loaded(OTHER).any(|(_, node)| node == OTHER), used == 0);
    }
}
