//! Tests that a job becomes final only after all nodes that may know more were asked, and never runs again.

use std::time::Duration;

use flockwork_model::id::ObjectId;
use flockwork_model::job::{Job, JobState};
use flockwork_model::member::Status;
use flockwork_model::request::Request;
use flockwork_model::spec::Spec;
use flockwork_protocol::client_requests::RequestId;

use super::{SECOND, WAIT_TIMEOUT, cluster, cluster_of};
use flockwork_simulation::pods::work;
use flockwork_simulation::world::{Options, World};

#[test]
fn job_is_not_sealed_while_its_executor_is_down() {
    let mut world = cluster(5);
    let there = [("place".to_owned(), "n2".to_owned())];
    let elsewhere = loop {
        let job = world.submit(0, Spec { require: there.clone().into(), ..work(50, 0) });
        let record = world.wait_for(job, JobState::Succeeded);
        if !record.submission.preference_list.contains(&world.nodes[2].id) {
            break job;
        }
    };
    world.power_off(2);
    assert!(!world.is_sealed(elsewhere), "the job was sealed before all nodes could agree");
    world.run_for(SECOND * 40);
    assert!(
        !world.is_sealed(elsewhere),
        "the executor may have owned the job while it was cut off, and started another attempt"
    );
    world.start(2);
    world.wait_until("the job is sealed", |world| world.is_sealed(elsewhere));
    world.assert_recovers();
}

/// Starts `away` so that it reaches only n2, which ran the job and has dropped its record. Checks that it
/// learns the outcome from n2.
fn assert_learns_success_from_n2(mut world: World, away: usize, job: ObjectId) {
    world.partition_network(&[2, away]);
    world.start(away);
    let state = |world: &World| world.peer(away)?.records().get(job).map(|held| held.state());
    world.wait_until("the returning node knows that the job succeeded", |world| {
        state(world) == Some(JobState::Succeeded)
    });
    assert_eq!(world.pods(job), 1);
    world.heal();
    world.assert_recovers();
}

#[test]
fn executor_reports_the_outcome_again_to_a_replica_with_a_running_copy() {
    let mut world = cluster(5);
    let on_n2 = |ms| Spec { require: [("place".to_owned(), "n2".to_owned())].into(), ..work(ms, 0) };
    let (job, away) = loop {
        let job = world.submit(0, on_n2(4_000));
        assert_eq!(world.wait_for_pod(job), 2);
        world.run_for(SECOND / 10);
        let preferred = world.merged(job).expect("a node holds the running job").submission.preference_list.clone();
        if !preferred.contains(&world.nodes[2].id) {
            break (job, world.place_of(preferred[2]).expect("the id belongs to a machine"));
        }
        world.cancel(0, job).expect("the job is cancelled");
        world.wait_for(job, JobState::Cancelled);
    };
    world.kill(away);
    world.wait_until("the job has ended and n2 has handed it off", |world| !world.has(2, job));
    let others: Vec<ObjectId> = (0..4).map(|_| world.submit(2, on_n2(20_000))).collect();
    world.wait_until("n2 has no free slots", |world| others.iter().all(|other| world.pods(*other) == 1));
    assert_learns_success_from_n2(world, away, job);
}

#[test]
fn outcome_that_is_reported_again_names_the_last_output_and_result() {
    let mut world = cluster(5);
    let on_n2 = Spec { require: [("place".to_owned(), "n2".to_owned())].into(), ..work(4_000, 0) };
    let (job, away) = loop {
        let job = world.submit(0, on_n2.clone());
        let preferred = world.merged(job).expect("a node holds the job").submission.preference_list.clone();
        if !preferred.contains(&world.nodes[2].id) {
            break (job, world.place_of(preferred[2]).expect("the id belongs to a machine"));
        }
        world.cancel(0, job).expect("the job is cancelled");
    };
    // By now the pod has reported some output and a provisional result.
    world.run_for(SECOND * 3);
    world.kill(away);
    let ended = world.wait_for(job, JobState::Succeeded);
    world.wait_until("n2 has handed off the record", |world| !world.has(2, job));
    world.partition_network(&[2, away]);
    world.start(away);
    let copy = world.poll_until_some("the returning node knows that the job succeeded", |world| {
        Some(world.peer(away)?.records().get(job)?.record()).filter(|copy| copy.state() == JobState::Succeeded)
    });
    let output = |record: &Job| record.last_attempt().map(|attempt| (attempt.tails, attempt.result));
    assert_eq!(output(&copy), output(&ended));
    world.assert_recovers();
}

#[test]
fn executor_reports_its_attempt_again_to_a_replica_without_attempts() {
    let mut world = cluster(5);
    let on_n2 = |delay| Spec { require: [("place".to_owned(), "n2".to_owned())].into(), delay, ..work(1_000, 0) };
    let (job, away) = loop {
        let job = world.submit(0, on_n2(Some(SECOND * 3)));
        let preferred = world.merged(job).expect("a node holds the pending job").submission.preference_list.clone();
        if !preferred.contains(&world.nodes[2].id) {
            break (job, world.place_of(preferred[2]).expect("the id belongs to a machine"));
        }
        world.cancel(0, job).expect("the job is cancelled");
    };
    world.run_for(SECOND);
    world.kill(away);
    world.wait_for(job, JobState::Succeeded);
    world.wait_until("n2 has handed off the record", |world| !world.has(2, job));
    assert_learns_success_from_n2(world, away, job);
}

#[test]
fn seal_does_not_wait_for_nodes_that_handed_off_the_record() {
    let mut world = cluster(3);
    let spec = || Spec { delay: Some(SECOND * 15), ..work(50, 0) };
    let jobs: Vec<ObjectId> = (0..20).map(|_| world.submit(0, spec())).collect();
    for _ in 0..3 {
        let new_node = world.add_machine();
        world.start(new_node);
    }
    let has = |world: &World, job: &ObjectId, node: usize| world.nodes[node].disk.records.contains_key(job);
    world.wait_until("some records are handed off", |world| {
        jobs.iter().any(|job| (0..3).any(|node| !has(world, job, node)))
    });
    world.wait_until("all jobs are sealed", |world| jobs.iter().all(|job| world.is_sealed(*job)));
    world.assert_recovers();
}

#[test]
fn seal_does_not_wait_for_forgotten_nodes() {
    let mut world = cluster_of(Options { forget_after: SECOND * 20, ..Options::new(1, 4) });
    let jobs: Vec<ObjectId> = (0..10).map(|_| world.submit(0, work(50, 0))).collect();
    world.power_off(3);
    world.run_for(SECOND * 10);
    assert!(!jobs.iter().all(|job| world.is_sealed(*job)), "some jobs have a copy on the machine that is off");
    world.wait_until("all jobs are sealed", |world| jobs.iter().all(|job| world.is_sealed(*job)));
    world.assert_recovers();
}

#[test]
fn ended_jobs_do_not_run_again_when_a_forgotten_node_returns() {
    let minute = SECOND * 60;
    let (forget_after, retention, start_offset) = (minute * 10, Duration::ZERO, minute * 40);
    let mut world = cluster_of(Options { forget_after, retention, start_offset, ..Options::new(1, 4) });
    let jobs: Vec<ObjectId> =
        (0..20).map(|_| world.submit(0, Spec { delay: Some(SECOND * 20), ..work(50, 0) })).collect();
    world.power_off(3);
    let kept = world.nodes[3].disk.records.values().filter(|record| !record.state().is_terminal()).count();
    assert!(kept > 0, "n3 has copies of pending jobs");
    world.run_for(minute * 22);
    assert!((0..3).all(|node| world.sees(node, 3).is_none()), "the others have forgotten n3");
    let is_sealed = |world: &World, job: &ObjectId| world.seals.contains_key(job);
    assert!(jobs.iter().all(|job| is_sealed(&world, job)), "the others have sealed the jobs of which n3 has copies");
    let hour = world.local_now(0).wall.hour();
    let expired = jobs.iter().filter(|job| world.merged(**job).is_none()).count();
    assert!(expired > 0 && expired < jobs.len(), "only jobs of which n3 has no copy have expired: {expired}");
    world.start(3);
    world.wait_until("the node is a member again", |world| {
        (0..4).all(|node| world.converged(node) && world.sees(node, 3).is_some())
    });
    world.run_for(minute);
    assert!(world.local_now(0).wall.hour() == hour && jobs.iter().all(|job| world.pods(*job) == 1));
    // After six hours, all records have expired. An outage of more than an hour would not count.
    for _ in 0..8 {
        (0..4).for_each(|node| world.power_off(node));
        world.run_for(minute * 45);
        (0..4).for_each(|node| world.start(node));
        world.run_for(minute);
    }
    assert!(jobs.iter().all(|job| world.merged(*job).is_none()));
    world.assert_recovers();
}

/// Submits a job that waits, kills the first of its two replicas, and cuts off the temporary replica before it can
/// report its copy. Returns the job, its two replicas and the temporary replica.
fn cut_off_temporary_replica(world: &mut World) -> (ObjectId, Vec<usize>, usize) {
    let nowhere = [("place".to_owned(), "nowhere".to_owned())];
    let job = world.submit(0, Spec { require: nowhere.into(), ..work(50, 0) });
    let replicas = world.disks_with(job);
    let temporary_replica = |world: &World| {
        let has_it = |node: &usize| world.peer(*node).is_some_and(|peer| peer.records().get(job).is_some());
        world.others(&replicas).into_iter().find(has_it)
    };
    world.kill(replicas[0]);
    for _ in 0..WAIT_TIMEOUT.as_millis() {
        if temporary_replica(world).is_some() {
            break;
        }
        world.run_for(SECOND / 1_000);
    }
    let temporary_replica = temporary_replica(world).expect("a temporary replica has a copy");
    world.partition_network(&[temporary_replica]);
    (job, replicas, temporary_replica)
}

/// Cancels the job. Checks that its end is not final while a node with a copy is cut off.
fn assert_sealed_only_after_heal(mut world: World, job: ObjectId, replicas: &[usize]) {
    world.cancel(replicas[1], job).unwrap();
    world.run_for(SECOND * 30);
    assert!(replicas.iter().all(|node| !world.peer(*node).unwrap().records().get(job).unwrap().is_final()));
    world.heal();
    world.wait_until("the job is sealed", |world| world.is_sealed(job));
    world.assert_recovers();
}

#[test]
fn seal_waits_for_an_isolated_node_that_did_not_announce_its_copy() {
    let mut world = cluster_of(Options { replicas: 2, repair_after: Duration::ZERO, ..Options::new(1, 4) });
    let (job, replicas, _) = cut_off_temporary_replica(&mut world);
    world.start(replicas[0]);
    assert_sealed_only_after_heal(world, job, &replicas);
}

#[test]
fn restarted_nodes_still_know_of_an_unannounced_copy() {
    let mut world = cluster_of(Options { replicas: 2, repair_after: Duration::ZERO, ..Options::new(1, 4) });
    let (job, replicas, temporary_replica) = cut_off_temporary_replica(&mut world);
    world.start(replicas[0]);
    world.run_for(SECOND * 3);
    let others = world.others(&[temporary_replica]);
    others.iter().for_each(|node| world.kill(*node));
    others.iter().for_each(|node| world.start(*node));
    world.wait_until("the restarted nodes serve", |world| {
        others.iter().all(|node| world.status(*node) == Status::Serving)
    });
    assert_sealed_only_after_heal(world, job, &replicas);
}

#[test]
fn stale_node_info_does_not_hide_the_copy_of_a_down_node() {
    let mut world = cluster_of(Options { replicas: 2, repair_after: Duration::ZERO, ..Options::new(1, 4) });
    let job = world.submit(0, Spec { delay: Some(WAIT_TIMEOUT), ..work(50, 0) });
    let replicas = world.disks_with(job);
    let placement = world.peer(0).expect("the node is up").placement();
    let temporary_replica = placement
        .next_candidate(placement.partition_of(job))
        .and_then(|id| world.place_of(id))
        .expect("the cluster has four nodes");
    let away =
        *world.others(&[replicas[0], replicas[1], temporary_replica]).first().expect("the cluster has four nodes");
    world.partition_network(&[away]);
    world.kill(replicas[0]);
    world.wait_until("a temporary replica has a copy", |world| world.disks_with(job).contains(&temporary_replica));
    world.run_for(SECOND * 6);
    for node in [temporary_replica, replicas[1]] {
        world.kill(node);
    }
    for node in &replicas {
        world.start(*node);
    }
    world.wait_until("the restarted nodes serve", |world| {
        replicas.iter().all(|node| world.status(*node) == Status::Serving)
    });
    world.heal();
    world.wait_until("the nodes have converged", |world| world.converged(away));
    world.cancel(replicas[1], job).unwrap();
    world.run_for(SECOND * 30);
    assert!(!world.seals.contains_key(&job), "the node that is down has a copy");
    world.start(temporary_replica);
    world.wait_until("the job is sealed", |world| world.is_sealed(job));
    world.assert_recovers();
}

#[test]
fn seal_waits_for_a_dropped_copy_that_is_still_on_a_full_disk() {
    let mut world = cluster_of(Options { replicas: 2, repair_after: Duration::ZERO, ..Options::new(1, 4) });
    let job = world.submit(0, Spec { delay: Some(WAIT_TIMEOUT), ..work(50, 0) });
    let replicas = world.disks_with(job);
    world.kill(replicas[0]);
    world.wait_until("a temporary replica has a copy", |world| world.disks_with(job).len() == 3);
    let temporary_replica =
        *world.disks_with(job).iter().find(|node| !replicas.contains(node)).expect("it was found above");
    world.nodes[temporary_replica].disk.full = true;
    world.disturbances.any = true;
    world.start(replicas[0]);
    world.wait_until("the temporary replica drops the record from memory", |world| !world.has(temporary_replica, job));
    assert!(world.disks_with(job).contains(&temporary_replica));
    world.run_for(SECOND * 3);
    world.kill(temporary_replica);
    world.cancel(replicas[1], job).unwrap();
    world.run_for(SECOND * 30);
    assert!(!world.seals.contains_key(&job));
    world.nodes[temporary_replica].disk.repair();
    world.start(temporary_replica);
    world.wait_until("the job is sealed", |world| world.is_sealed(job));
    world.assert_recovers();
}

/// Submits a job through n0, and stops at the instant at which its replicas create it. n0 does not know that yet. It is
/// not on the preference list, nor the next candidate. Returns the request, the job and its preference list.
fn submit_until_created(world: &mut World, spec: &Spec) -> (RequestId, ObjectId, Vec<usize>) {
    for _ in 0..50 {
        let known = world.jobs_held();
        let ask = world.ask_to_submit(0, spec.clone());
        let job =
            world.poll_until_some("the job is created", |world| world.jobs_held().difference(&known).next().copied());
        let placement = world.peer(0).expect("the node is up").placement();
        let partition = placement.partition_of(job);
        let preferred: Vec<usize> =
            placement.preference_list(partition).iter().filter_map(|id| world.place_of(*id)).collect();
        if !preferred.contains(&0) && placement.next_candidate(partition) != Some(world.nodes[0].id) {
            return (ask, job, preferred);
        }
        world.run_for(SECOND);
    }
    panic!("n0 is a replica or the next candidate of all 50 jobs");
}

#[test]
fn job_created_on_both_sides_for_one_submit_is_not_sealed_on_one_side() {
    let mut world = cluster_of(Options { replicas: 2, ..Options::new(1, 6) });
    let (_, job, preferred) = submit_until_created(&mut world, &work(10, 0));
    world.partition_network(&preferred);
    world.run_for(SECOND * 30);
    assert_eq!(world.pods(job), 2, "the coordinator created the job on its side as well");
    assert!(!world.seals.contains_key(&job));
    world.heal();
    world.wait_until("the job is sealed", |world| world.is_sealed(job));
    world.assert_recovers();
}

#[test]
fn seal_waits_for_a_holder_that_only_the_coordinator_knows() {
    let mut world = cluster_of(Options { replicas: 2, ..Options::new(2, 6) });
    let (_, job, preferred) = submit_until_created(&mut world, &work(10, 0));
    world.partition_network(&preferred);
    let others = world.others(&preferred);
    let has_it = |world: &World| others.iter().copied().find(|node| world.has(*node, job));
    let third = world.poll_until_some("the job is created on a third node", has_it);
    world.heal();
    world.partition_network(&[third]);
    world.run_for(SECOND * 30);
    let peer = world.peer(0).expect("the node is up");
    let partition = peer.placement().partition_of(job);
    let said = &peer.membership().view()[&world.nodes[third].id].info.held_partitions;
    assert!(!said.contains(partition), "the third node was cut off before it could announce its copy");
    assert!(!world.seals.contains_key(&job));
    world.heal();
    world.wait_until("the job is sealed", |world| world.is_sealed(job));
    world.assert_recovers();
}

#[test]
fn job_is_not_sealed_before_its_submit_is_answered() {
    let mut world = cluster_of(Options { replicas: 2, ..Options::new(1, 6) });
    for _ in 0..10 {
        let (ask, job, _) = submit_until_created(&mut world, &work(10, 0));
        world.partition_network(&[0]);
        world.run_for(SECOND / 100);
        world.heal();
        world.poll_until_some("the job is sealed", |world| world.seals.get(&job).map(drop));
        assert!(
            world.clients.answers.contains_key(&ask),
            "the coordinator may still ask other nodes to create the job"
        );
    }
    world.assert_recovers();
}

#[test]
fn job_does_not_run_again_when_its_forgotten_coordinator_returns() {
    let minute = SECOND * 60;
    let (forget_after, retention, start_offset) = (minute * 10, Duration::ZERO, minute * 40);
    let options = Options { replicas: 2, forget_after, retention, start_offset, ..Options::new(1, 6) };
    let mut world = cluster_of(options);
    let (_, job, preferred) = submit_until_created(&mut world, &Spec { delay: Some(SECOND * 30), ..work(10, 0) });
    let another = world.others(&preferred).into_iter().find(|node| *node != 0).expect("the cluster has six nodes");
    world.partition_network(&[0, another]);
    world.run_for(SECOND * 15);
    assert!(world.has(0, job) && world.has(another, job), "both nodes created the job on their side");
    world.power_off(0);
    world.power_off(another);
    world.heal();
    world.run_for(minute * 22);
    assert!(
        world.sees(preferred[0], 0).is_none() && world.seals.contains_key(&job),
        "the others have forgotten them and sealed the job"
    );
    world.start(0);
    world.start(another);
    let is_back = |world: &World| (0..6).all(|node| world.converged(node) && world.sees(node, 0).is_some());
    world.wait_until("the nodes are members again", is_back);
    world.run_for(minute);
    assert_eq!(world.pods(job), 1);
    world.assert_recovers();
}

#[test]
fn job_that_a_client_keeps_outlasts_its_ttl_and_its_owner() {
    for is_sealed_first in [false, true] {
        let mut world = cluster(3);
        let job = world.submit(0, Spec { ttl: Some(SECOND * 600), ..work(1_000, 0) });
        world.wait_until("the job is sealed", |world| !is_sealed_first || world.is_sealed(job));
        let request = world.ask(1, Request::Keep { jobs: vec![job], ttl: SECOND * 3 * 3_600, token: None }).unwrap();
        world.outcome(request).unwrap();
        let owner = world.owner(job);
        world.kill(owner);
        world.start(owner);
        world.run_for(SECOND * 170 * 60);
        assert_eq!(world.state(job), Some(JobState::Succeeded));
        world.run_for(SECOND * 80 * 60);
        assert_eq!(world.state(job), None);
        world.assert_recovers();
    }
}
