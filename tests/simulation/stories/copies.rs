//! Tests which nodes hold copies of records: after reads, after changes of the ring, and while nodes are down.

use std::collections::BTreeSet;
use std::sync::Arc;

use flockwork_model::id::{Actor, Dot, Generation, ObjectId};
use flockwork_model::job::{JobState, StopKind, StopRequest, Version};
use flockwork_model::member::Status;
use flockwork_model::spec::{Durability, Spec};
use flockwork_model::wire::Message;

use super::{SECOND, WAIT_TIMEOUT, cluster, cluster_of};
use flockwork_simulation::pods::work;
use flockwork_simulation::world::{Options, World};

#[test]
fn replicas_that_differ_become_equal() {
    let mut world = cluster(5);
    let job = world.submit(0, Spec { delay: Some(WAIT_TIMEOUT), ..work(50, 0) });
    world.run_for(SECOND * 2);
    let owner = world.owner(job);
    let holders = world.disks_with(job);
    let replica = holders.iter().copied().find(|node| *node != owner).expect("the job has three copies");
    let reader = world.others(&holders)[0];
    let versions = |world: &World| {
        let held = holders.iter().filter_map(|node| Some(world.peer(*node)?.records().get(job)?.version));
        held.collect::<BTreeSet<Version>>().len()
    };
    // Only one replica learns of a stop request, and no node spreads it.
    let mut record = world.merged(job).expect("a node holds the record");
    let actor = Actor { node: world.nodes[reader].id, generation: Generation(u64::MAX) };
    let (at, dot) = (world.local_now(owner).wall, Dot { actor, counter: 1 });
    record.request_stop(StopRequest {
        kind: StopKind::Cancelled,
        dot,
        at,
        reason: "heard by one alone".into(),
        skipped: false,
    });
    let (now, from) = (world.local_now(replica), world.nodes[reader].id);
    let push = Message::Push {
        seq: 1,
        records: vec![Arc::new(record)],
        blobs: Vec::new(),
        lacking: Vec::new(),
        known_for: Vec::new(),
        awaited: Vec::new(),
    };
    world.call(replica, |peer| peer.handle_message(now, from, push));
    world.pump(replica);
    assert_eq!(versions(&world), 2);
    world.wait_until("all replicas are equal", |world| versions(world) == 1);
    world.assert_recovers();
}

#[test]
fn rebalance_progress_is_reported_until_it_ends() {
    let mut world = cluster(4);
    for _ in 0..60 {
        world.submit(0, Spec { delay: Some(WAIT_TIMEOUT), ..work(50, 0) });
    }
    let convergence = |world: &World, node| world.peer(node).unwrap().snapshot(world.local_now(node)).convergence;
    world.wait_until("no records move", |world| (0..4).all(|node| convergence(world, node).moving.is_none()));
    world.drain(3, true);
    world.wait_until("records begin to move", |world| {
        convergence(world, 3).moving.is_some_and(|moving| moving.records > 0)
    });
    let all = convergence(&world, 3).moving.unwrap().records;
    assert!(all >= 20, "about three quarters of the records have a copy on n3: {all}");
    world.wait_until("all records have moved", |world| (0..4).all(|node| convergence(world, node).moving.is_none()));
    assert!(world.nodes[3].disk.records.is_empty());
    world.assert_recovers();
}

/// Submits jobs with a long delay, and waits until all their replicas have them on disk.
fn waiting_jobs(world: &mut World, count: usize) -> BTreeSet<ObjectId> {
    let spec = || Spec { delay: Some(WAIT_TIMEOUT * 60), durability: Durability::All, ..work(50, 0) };
    let jobs = (0..count).map(|at| world.submit(at % world.nodes.len(), spec())).collect();
    world.wait_until("the nodes have converged", |world| world.up().iter().all(|node| world.converged(*node)));
    jobs
}

/// The number of copies on the disks of all nodes except `absent`.
fn copies_outside(world: &World, absent: &[usize]) -> usize {
    (0..world.nodes.len()).filter(|node| !absent.contains(node)).map(|node| world.nodes[node].disk.records.len()).sum()
}

fn cancel_all(world: &mut World, jobs: &BTreeSet<ObjectId>) {
    for job in jobs {
        world.cancel(0, *job).expect("the job is cancelled");
    }
}

#[test]
fn restart_moves_no_copies() {
    let mut world = cluster(5);
    let jobs = waiting_jobs(&mut world, 60);
    let copies = copies_outside(&world, &[3]);
    for is_noticed in [false, true] {
        world.kill(3);
        if is_noticed {
            world.wait_until_down(3);
            world.run_for(SECOND * 5);
            assert_eq!(copies_outside(&world, &[3]), copies, "no copies are made while the node may return");
        }
        world.start(3);
        world.wait_until("the node serves", |world| world.status(3) == Status::Serving);
        world
            .wait_until("the nodes have converged again", |world| world.up().iter().all(|node| world.converged(*node)));
        assert_eq!(copies_outside(&world, &[3]), copies);
    }
    let handed_off: u64 = world.up().iter().map(|node| world.counter(*node, "strays_handed_over_total")).sum();
    assert_eq!(handed_off, 0);
    cancel_all(&mut world, &jobs);
    world.assert_recovers();
}

#[test]
fn jobs_submitted_while_a_node_is_down_get_all_copies() {
    let mut world = cluster(5);
    world.power_off(3);
    world.wait_until_down(3);
    for at in 0..20 {
        let ask = world.ask_to_submit(at % 3, Spec { durability: Durability::All, ..work(50, 0) });
        assert_eq!(world.outcome(ask).unwrap().receipt.stored, 3);
    }
    world.assert_recovers();
}

#[test]
fn copies_of_a_down_node_are_replaced_after_a_delay() {
    let mut world = cluster(5);
    let jobs = waiting_jobs(&mut world, 60);
    world.power_off(3);
    world.wait_until_down(3);
    assert!(copies_outside(&world, &[3]) < 3 * jobs.len());
    let up = world.others(&[3]);
    assert!(up.iter().all(|node| !world.converged(*node)), "the nodes report missing copies");
    world.wait_until("the nodes have converged again", |world| up.iter().all(|node| world.converged(*node)));
    assert_eq!(copies_outside(&world, &[3]), 3 * jobs.len());
    cancel_all(&mut world, &jobs);
    world.assert_recovers();
}

#[test]
fn jobs_with_one_of_three_copies_left_are_copied_at_once() {
    let mut world = cluster_of(Options { repair_after: WAIT_TIMEOUT * 60, ..Options::new(1, 5) });
    let jobs = waiting_jobs(&mut world, 60);
    let have = |world: &World, job: &ObjectId, absent: &[usize]| {
        world.disks_with(*job).into_iter().filter(|node| !absent.contains(node)).count()
    };
    let thin: Vec<ObjectId> = jobs.iter().copied().filter(|job| have(&world, job, &[3, 4]) == 1).collect();
    assert!(thin.len() > 5, "some jobs have two of their copies on n3 and n4: {}", thin.len());
    world.power_off(3);
    world.power_off(4);
    world.wait_until("jobs with one copy left have three again", |world| {
        thin.iter().all(|job| have(world, job, &[3, 4]) == 3)
    });
    let others = jobs.iter().filter(|job| !thin.contains(job) && have(&world, job, &[3, 4]) == 2).count();
    assert!(others > 5, "jobs with two copies left are not copied yet: {others}");
    cancel_all(&mut world, &jobs);
    world.assert_recovers();
}

#[test]
fn former_owner_removes_jobs_from_its_queue() {
    let mut world = cluster(3);
    let nowhere = || Spec { require: [("place".to_owned(), "nowhere".to_owned())].into(), ..work(50, 0) };
    let jobs: BTreeSet<ObjectId> = (0..40).map(|at| world.submit(at % 3, nowhere())).collect();
    let queued = |world: &World| -> Vec<u64> {
        let waiting = |node: usize| world.peer(node).map(|peer| peer.snapshot(world.local_now(node)).jobs.waiting);
        (0..world.nodes.len()).filter_map(waiting).collect()
    };
    world.wait_until("each job is in one queue", |world| queued(world).iter().sum::<u64>() == 40);
    let new_node = world.add_machine();
    world.start(new_node);
    world.wait_until("the new node decides for some jobs", |world| {
        queued(world).last().is_some_and(|waiting| *waiting > 0)
    });
    world.wait_until("each job is in one queue again", |world| queued(world).iter().sum::<u64>() == 40);
    world.pause(0);
    world.run_for(SECOND * 8);
    assert_eq!(queued(&world)[1..].iter().sum::<u64>(), 40, "the others have taken over");
    world.resume(0);
    for _ in 0..300 {
        world.run_for(SECOND / 100);
        for node in 0..4 {
            let peer = world.peer(node).unwrap();
            let decided = jobs.iter().filter(|job| peer.decides_for(peer.records().partition_of(**job))).count();
            assert!(queued(&world)[node] <= decided as u64, "n{node} decides for {decided} of {:?}", queued(&world));
        }
    }
    cancel_all(&mut world, &jobs);
    world.assert_recovers();
}

/// Fills the node's disk, and submits jobs through `via` until the node has noticed that.
fn fill_disk(world: &mut World, node: usize, via: usize) {
    world.nodes[node].disk.full = true;
    world.disturbances.any = true;
    for _ in 0..5 {
        world.submit(via, work(50, 0));
    }
    world.wait_until("the node is read-only", |world| world.status(node) == Status::ReadOnly);
}

#[test]
fn node_with_a_full_disk_keeps_records_that_too_few_others_have() {
    // With two nodes, no other node can have a copy. With four, a temporary replica does not get older records.
    for nodes in [2, 4] {
        let mut world = cluster(nodes);
        let job = world.submit(0, Spec { delay: Some(SECOND * 30), ..work(50, 0) });
        let mut others = world.disks_with(job);
        let full = others.pop().expect("the submit is acknowledged");
        fill_disk(&mut world, full, others[0]);
        world.run_for(SECOND * 5);
        others.iter().for_each(|node| world.power_off(*node));
        world.nodes[full].disk.repair();
        world.wait_for(job, JobState::Succeeded);
        world.assert_recovers();
    }
}

#[test]
fn drained_executor_does_not_count_as_a_holder() {
    let mut world = cluster_of(Options { repair_after: SECOND, ..Options::new(1, 4) });
    let job = world.submit(0, work(20_000, 0));
    let runner = world.wait_for_pod(job);
    let full = *world.disks_with(job).iter().find(|node| **node != runner).expect("the job has three copies");
    fill_disk(&mut world, full, runner);
    world.drain(runner, true);
    world.wait_until("the job has ended, and its record is handed off", |world| !world.has(runner, job));
    assert!(world.has(full, job));
    world.drain(runner, false);
    world.run_for(SECOND);
    world.nodes[full].disk.repair();
    world.assert_recovers();
}
