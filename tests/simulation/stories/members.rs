//! Tests nodes that join, drain, leave or are forgotten.

use std::time::Duration;

use flockwork_model::id::ObjectId;
use flockwork_model::member::MemberState;
use flockwork_model::request::{ErrorCode, Request, Response};
use flockwork_model::spec::{Durability, Spec};

use super::{SECOND, WAIT_TIMEOUT, cluster, cluster_of};
use flockwork_simulation::pods::work;
use flockwork_simulation::world::{Options, World};

#[test]
fn join_under_load_causes_no_overlaps() {
    let mut world = cluster(3);
    world.set_client_pace(Some(40.0));
    world.run_for(SECOND * 5);
    let new_node = world.add_machine();
    world.start(new_node);
    world.run_for(SECOND * 10);
    let snapshot = world.peer(new_node).unwrap().snapshot(world.local_now(new_node));
    assert!(snapshot.convergence.replicated_partitions > 0, "the new node is an active replica");
    let world = world.assert_recovers();
    assert!(world.ledger.runs.iter().any(|run| run.node == new_node), "the new node runs some jobs");
    assert!(world.ledger.overlaps.is_empty());
}

#[test]
fn leaving_node_hands_off_all_records() {
    let mut world = cluster(4);
    world.set_client_pace(Some(60.0));
    world.run_for(SECOND * 5);
    world.leave(1);
    world.wait_until("the node has left", |world| world.nodes[1].has_left);
    let kept = &world.nodes[1].disk.records;
    assert!(!kept.is_empty() && kept.keys().all(|job| world.disks_with(*job).len() == 4), "the others have copies");
    let world = world.assert_recovers();
    assert!(world.ledger.overlaps.is_empty());
}

#[test]
fn isolated_node_that_drains_or_leaves_rejects_submits() {
    let mut world = cluster(4);
    world.drain(3, true);
    world.run_for(SECOND * 2);
    let spec = Spec { key: Some("held".into()), delay: Some(SECOND * 40), durability: Durability::One, ..work(50, 0) };
    let forwarded = world.submit(3, spec);
    assert!(!world.nodes[3].disk.records.contains_key(&forwarded), "other nodes store the jobs submitted to n3");
    world.partition_network(&[3]);
    let is_alone = |world: &World| (0..3).all(|node| world.sees(3, node) == Some(MemberState::Down));
    world.wait_until("the node sees all others as down", is_alone);
    let is_refused = |world: &mut World| {
        let ask = world.ask_to_submit(3, Spec { durability: Durability::One, ..work(50, 0) });
        let refused = world.outcome(ask).unwrap_err();
        assert!(refused.code == ErrorCode::Unavailable && refused.message.contains("draining"), "{refused:?}");
    };
    is_refused(&mut world);
    world.drain(3, false);
    world.heal();
    world.wait_until("the nodes have converged", |world| (0..4).all(|node| world.converged(node)));
    for _ in 0..12 {
        world.submit(3, Spec { delay: Some(SECOND * 60), ..work(50, 0) });
    }
    world.partition_network(&[3]);
    world.wait_until("the node sees all others as down", is_alone);
    world.leave(3);
    is_refused(&mut world);
    world.assert_recovers();
}

#[test]
fn node_forgotten_by_an_operator_is_forgotten_everywhere_and_can_rejoin() {
    let mut world = cluster(5);
    let jobs: Vec<ObjectId> = (0..10).map(|_| world.submit(0, work(50, 0))).collect();
    let refused = world.forget(0, 4).unwrap_err();
    assert!(refused.code == ErrorCode::Conflict && refused.hint.is_some_and(|hint| hint.contains("drain")));
    world.power_off(4);
    world.wait_until("n4 is seen as down", |world| world.sees(0, 4) == Some(MemberState::Down));
    world.kill(3);
    world.forget(0, 4).unwrap();
    assert_eq!(world.forget(0, 4).unwrap_err().code, ErrorCode::NotFound);
    world.wait_until("all running nodes have forgotten n4", |world| (0..3).all(|node| world.sees(node, 4).is_none()));
    // Gossip no longer mentions n4 by then. Only n3, which was down, still remembers it.
    world.run_for(SECOND * 200);
    world.start(3);
    world.wait_until("n3 has forgotten n4, too", |world| world.sees(3, 4).is_none() && world.converged(3));
    world.wait_until("all jobs are sealed", |world| jobs.iter().all(|job| world.is_sealed(*job)));
    world.start(4);
    world.wait_until("the node is a member again", |world| {
        (0..4).all(|node| world.sees(node, 4) == Some(MemberState::Alive))
    });
    world.assert_recovers();
}

#[test]
fn forgotten_node_stays_forgotten_while_the_others_restart_in_turn() {
    let mut world = cluster(3);
    let is_known = |world: &World| (0..2).any(|node| world.sees(node, 2).is_some());
    world.power_off(2);
    world.wait_until_down(2);
    world.forget(0, 2).unwrap();
    world.run_for(SECOND * 2);
    for node in 0..2 {
        world.kill(node);
        world.start(node);
        assert!(!world.run_until(SECOND * 2, is_known));
    }
    assert!(!world.run_until(SECOND * 30, is_known));
    world.start(2);
    world.wait_until("a new start joins again", is_known);
    world.assert_recovers();
}

#[test]
fn operator_can_forget_left_and_drained_members() {
    let mut world = cluster(5);
    world.leave(4);
    world.drain(3, true);
    world.wait_until("the node has left", |world| world.nodes[4].has_left);
    world.run_for(SECOND * 5);
    world.power_off(3);
    world.wait_until("n3 is seen as down", |world| world.sees(0, 3) == Some(MemberState::Down));
    world.forget(0, 4).unwrap();
    world.forget(0, 3).unwrap();
    let knows = |world: &World, node| world.sees(node, 3).is_some() || world.sees(node, 4).is_some();
    world.wait_until("all nodes have forgotten n3 and n4", |world| !(0..3).any(|node| knows(world, node)));
    world.assert_recovers();
}

#[test]
fn overlaps_of_an_isolated_node_that_left_are_reported_after_its_return() {
    let mut world = cluster(3);
    let jobs: Vec<ObjectId> = (0..24).map(|at| world.submit(at % 3, work(12_000, 0))).collect();
    world.partition_network(&[2]);
    let cut_at = world.now;
    world.wait_until("both sides run a job that had not started before", |world| {
        let begun = |job: &ObjectId, is_isolated: bool| {
            let mut runs = world.ledger.runs_of(*job).filter(|run| (run.node == 2) == is_isolated);
            runs.any(|run| run.started.is_some_and(|at| at > cut_at))
        };
        jobs.iter().any(|job| begun(job, true) && begun(job, false))
    });
    world.leave(2);
    world.wait_until("the node has left", |world| world.nodes[2].has_left);
    world.heal();
    // The other nodes did not receive its announcement, so an operator has to forget it.
    world.wait_until("the node is seen as down", |world| world.sees(0, 2) == Some(MemberState::Down));
    world.forget(0, 2).unwrap();
    for job in &jobs {
        world.wait_until("the job is sealed", |world| world.is_sealed(*job));
    }
    let told =
        |world: &World| -> u64 { world.up().iter().map(|node| world.counter(*node, "overlaps_told_total")).sum() };
    let before = told(&world);
    world.start(2);
    world.wait_until("the overlaps are reported", |world| told(world) > before);
    world.assert_recovers();
}

#[test]
fn node_impact_counts_stuck_jobs_and_missing_copies() {
    let mut world = cluster(3);
    let there = [("place".to_owned(), "n2".to_owned())];
    let stuck = world.submit(0, Spec { require: there.into(), ..work(30_000, 0) });
    let free = world.submit(0, work(30_000, 0));
    world.wait_for_pod(stuck);
    world.wait_for_pod(free);
    let dependents = |world: &mut World, node: usize| {
        let ask = world.ask(0, Request::NodeImpact(world.nodes[node].id)).expect("the node is up");
        match world.answer(ask) {
            Ok(Response::NodeImpact(told)) => told,
            other => panic!("{other:?}"),
        }
    };
    world.run_for(SECOND * 2);
    let told = dependents(&mut world, 2);
    assert_eq!((told.stuck, told.stuck_jobs.as_slice()), (1, [stuck].as_slice()));
    let running: u64 = (0..3).map(|node| dependents(&mut world, node).running).sum();
    assert_eq!((running, told.partitions.iter().count()), (2, 32));
    assert_eq!((told.held, told.thin, told.only_here), (2, 0, 0), "two other nodes have all its records");
    world.power_off(0);
    world.power_off(1);
    world.wait_until("the node sees all others as down", |world| {
        world.sees(2, 0) == Some(MemberState::Down) && world.converged(2)
    });
    let ask = world.ask(2, Request::NodeImpact(world.nodes[2].id)).expect("the node is up");
    let Ok(Response::NodeImpact(told)) = world.answer(ask) else { panic!("the request failed") };
    assert_eq!((told.held, told.thin, told.only_here), (2, 2, 2));
    world.assert_recovers();
}

#[test]
fn new_node_learns_of_down_members() {
    let mut world = cluster(4);
    world.power_off(3);
    // By then, gossip no longer mentions the node that is down.
    world.run_for(SECOND * 200);
    let new_node = world.add_machine();
    world.start(new_node);
    world.wait_until("the nodes have converged", |world| world.up().iter().all(|node| world.converged(*node)));
    let down_node = world.nodes[3].id;
    assert!(world.peer(new_node).expect("the node is up").membership().view().contains_key(&down_node));
    world.assert_recovers();
}

#[test]
fn returning_node_learns_the_last_status_of_a_down_member() {
    let mut world = cluster(4);
    world.partition_network(&[0]);
    world.run_for(SECOND * 10);
    world.drain(3, true);
    world.run_for(SECOND * 5);
    world.power_off(3);
    world.run_for(SECOND * 200);
    world.heal();
    world.wait_until("the nodes have converged", |world| world.up().iter().all(|node| world.converged(*node)));
    world.assert_recovers();
}

#[test]
fn restart_does_not_delay_forgetting_a_down_member() {
    let mut world = cluster_of(Options { forget_after: SECOND * 60, ..Options::new(1, 4) });
    world.power_off(3);
    world.run_for(SECOND * 50);
    world.kill(0);
    world.start(0);
    world.run_for(SECOND * 20);
    let knows = |node: usize| world.peer(node).is_some_and(|p| p.membership().view().contains_key(&world.nodes[3].id));
    assert!(!(0..3).any(knows), "the node was down for longer than `forget_after`");
    assert!((0..3).all(|node| world.converged(node)));
    world.assert_recovers();
}

#[test]
fn isolated_node_with_the_only_copies_waits_before_it_leaves() {
    let mut world = cluster(3);
    world.drain(0, true);
    world.drain(2, true);
    world.run_for(SECOND * 5);
    let job = world.submit(1, Spec { delay: Some(WAIT_TIMEOUT), ..work(50, 0) });
    assert_eq!(world.disks_with(job), [1], "draining nodes keep no records");
    world.partition_network(&[1]);
    world.wait_until("the node sees all others as down", |world| {
        [0, 2].iter().all(|node| world.sees(1, *node) == Some(MemberState::Down))
    });
    world.leave(1);
    world.run_for(SECOND * 5);
    world.drain(0, false);
    world.heal();
    world.wait_until("the node has left", |world| world.process(1).is_none());
    assert!(world.disks_with(job).contains(&0));
    world.assert_recovers();
}

#[test]
fn last_serving_node_hands_off_to_a_draining_node() {
    let mut world = cluster(2);
    world.drain(1, true);
    world.run_for(SECOND * 5);
    let job = world.submit(0, Spec { delay: Some(WAIT_TIMEOUT), ..work(50, 0) });
    assert_eq!(world.disks_with(job), [0], "draining nodes keep no records");
    world.leave(0);
    world.wait_until("the node has left", |world| world.process(0).is_none());
    assert!(world.disks_with(job).contains(&1));
    world.drain(1, false);
    world.assert_recovers();
}

#[test]
fn two_nodes_that_leave_at_once_lose_no_records() {
    for after_ms in (400..1_400).step_by(100) {
        let mut world = cluster(2);
        let jobs: Vec<ObjectId> = (0..8).map(|_| world.submit(0, work(50, 0))).collect();
        world.leave(0);
        world.wait_until("the node has left", |world| world.process(0).is_none());
        world.drain(1, true);
        world.start(0);
        world.run_for(Duration::from_millis(after_ms));
        world.leave(0);
        world.leave(1);
        world.wait_until("both have left", |world| (0..2).all(|node| world.process(node).is_none()));
        assert!(jobs.iter().all(|job| !world.disks_with(*job).is_empty()));
        world.start(0);
        world.start(1);
        world.assert_recovers();
    }
}
