//! Tests that jobs spread over the nodes by their loads, with fewer jobs than slots.

use std::collections::BTreeSet;

use flockwork_model::array::Array;
use flockwork_model::file::FileRef;
use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_model::queue::Queue;
use flockwork_model::request::JobDraft;
use flockwork_model::resources::Memory;
use flockwork_model::spec::Spec;
use flockwork_protocol::sabotage::Bug;
use flockwork_simulation::pods::work;
use flockwork_simulation::spreading::SPREAD_CHECKER;
use flockwork_simulation::world::{Options, Trace, World};

use super::{SECOND, cluster_of, started};

const GIB: u64 = 1 << 30;
const HOUR_MS: u64 = 3_600_000;

fn options(seed: u64, nodes: usize) -> Options {
    Options { slots: 8, memory_bytes: 32 * GIB, ..Options::new(seed, nodes) }
}

fn array(tasks: u32, parallel: Option<u32>, spec: Spec) -> Spec {
    Spec { array: Some(Box::new(Array::of_range(format!("1-{tasks}")))), parallel, ..spec }
}

fn with_memory(gibibytes: u64, spec: Spec) -> Spec {
    Spec { memory: Memory { bytes: gibibytes * GIB }, ..spec }
}

/// The number of pods that run on each node after a few seconds.
fn running(world: &mut World) -> Vec<usize> {
    world.run_for(SECOND * 3);
    (0..world.nodes.len()).map(|node| world.ledger.running().filter(|run| run.node == node).count()).collect()
}

fn used_nodes(world: &World) -> BTreeSet<usize> {
    world.ledger.runs.iter().map(|run| run.node).collect()
}

fn submit_at_once(world: &mut World, jobs: usize, spec: &Spec) {
    world.submit_drafts(0, vec![JobDraft::from(spec.clone()); jobs]);
}

#[test]
fn array_gives_each_node_the_same_share() {
    for (seed, nodes) in [(1, 3), (2, 4), (3, 5), (4, 24)] {
        let mut world = cluster_of(options(seed, nodes));
        world.submit(0, array(2 * nodes as u32, None, work(HOUR_MS, 0)));
        assert_eq!(running(&mut world), vec![2; nodes]);
    }
    let mut world = World::new(options(1, 3));
    (world.nodes[0].slots, world.nodes[2].slots) = (4, 32);
    let mut world = started(world);
    world.submit(0, array(22, None, work(HOUR_MS, 0)));
    assert_eq!(running(&mut world), [2, 4, 16]);
}

#[test]
fn next_task_takes_the_node_whose_task_has_ended() {
    for seed in 1..=10 {
        let mut world = cluster_of(options(seed, 4));
        let job = world.submit(0, array(24, Some(4), work(2_000, 0)));
        world.wait_until("the array ends", |world| {
            let nodes: BTreeSet<usize> = world.ledger.running().map(|run| run.node).collect();
            assert_eq!(nodes.len(), world.ledger.running().count(), "seed {seed}");
            world.state(job) == Some(JobState::Succeeded)
        });
    }
}

#[test]
fn long_array_in_a_short_queue_spreads() {
    let mut world = cluster_of(options(1, 4));
    let queue = Some(Queue { name: "db".into(), limit: 4, for_all: false, rate: None });
    world.submit(0, array(500, None, Spec { queue, ..work(HOUR_MS, 0) }));
    assert_eq!(running(&mut world), [1; 4]);
}

#[test]
fn owners_that_choose_at_the_same_time_correct_each_other() {
    for (seed, nodes) in (1..=30).zip([4, 5].into_iter().cycle()) {
        let (mut world, each) = (cluster_of(options(seed, nodes)), seed as usize % 3 + 1);
        world.network.mutes_gossip = true;
        submit_at_once(&mut world, each * nodes, &work(HOUR_MS, 0));
        let counts = running(&mut world);
        assert!(
            counts.iter().sum::<usize>() == each * nodes && counts.iter().all(|count| *count <= each + 1),
            "seed {seed}: {counts:?}"
        );
    }
}

#[test]
fn job_in_an_idle_cluster_starts_on_its_owner_without_an_offer() {
    let mut world = cluster_of(options(1, 4));
    (0..4).for_each(|node| world.set_other_use(node, 50 * node as u16, GIB));
    world.counts = Some([].into());
    for _ in 0..12 {
        let job = world.submit(0, with_memory(1, work(100, 0)));
        assert_eq!(world.wait_for_pod(job), world.owner(job));
        world.wait_for(job, JobState::Succeeded);
    }
    assert_eq!(world.counts.unwrap().get("Offer"), None);
}

#[test]
fn machine_that_other_programs_keep_busy_is_filled_last_although_its_gossip_is_late() {
    for seed in 1..=8 {
        let mut world = cluster_of(options(seed, 4));
        world.network.mutes_gossip = seed > 4;
        world.set_other_use(1, 1_000, 0);
        world.run_for(SECOND * 3);
        world.submit(0, array(6, None, work(HOUR_MS, 0)));
        assert_eq!(running(&mut world), [2, 0, 2, 2], "seed {seed}");
        world.submit(0, array(26, None, work(HOUR_MS, 0)));
        assert_eq!(running(&mut world), [8; 4], "seed {seed}: a measured load keeps no slot empty");
    }
}

#[test]
fn slow_answers_keep_only_a_flood_of_jobs_on_their_owners_and_none_beside_other_programs() {
    let mut world = cluster_of(Options { slots: 256, ..options(1, 4) });
    world.set_other_use(3, 1_000, 0);
    world.network.delay_ms = (30.0, 31.0);
    world.run_for(SECOND * 30);
    for _ in 0..12 {
        world.submit(0, work(HOUR_MS, 0));
        world.run_for(SECOND * 2);
    }
    assert_eq!(running(&mut world), [4, 4, 4, 0]);

    submit_at_once(&mut world, 100, &work(HOUR_MS, 0));
    for _ in 0..20 {
        let job = world.submit(0, work(HOUR_MS, 0));
        let owner = world.owner(job);
        assert_eq!(world.wait_for_pod(job) == owner, owner != 3);
    }
}

#[test]
fn array_spreads_while_a_job_of_another_user_waits() {
    for seed in 1..=4 {
        let mut world = cluster_of(options(seed, 4));
        let on_first = Spec { require: [("place".into(), "n0".into())].into(), slots: 8, ..work(HOUR_MS, 0) };
        submit_at_once(&mut world, 2, &Spec { submitted_by: Some("bo".into()), ..on_first });
        world.run_for(SECOND * 3);
        world.submit(0, array(6, None, work(HOUR_MS, 0)));
        assert_eq!(running(&mut world), [1, 2, 2, 2], "seed {seed}");
    }
}

#[test]
fn job_takes_a_node_that_has_its_memory_and_starts_anyway_if_none_has() {
    let mut world = cluster_of(options(1, 2));
    world.set_other_use(0, 1_000, 0);
    world.set_other_use(1, 0, 28 * GIB);
    world.run_for(SECOND * 3);
    submit_at_once(&mut world, 4, &with_memory(8, work(HOUR_MS, 0)));
    assert_eq!(running(&mut world), [4, 0]);
    let job = world.submit(0, with_memory(8, work(HOUR_MS, 0)));
    assert_eq!(running(&mut world), [4, 1]);
    assert!(world.explanation(job).ends_with("had 8GiB free, because other programs were using the memory"));
}

/// Other programs leave n0 the memory for one task of 8 GiB, and n1 for none.
fn short_of_memory(options: Options) -> World {
    let mut world = cluster_of(options);
    world.set_other_use(0, 0, 20 * GIB);
    world.set_other_use(1, 0, 28 * GIB);
    world.run_for(SECOND * 10);
    world
}

#[test]
fn task_waits_for_the_memory_of_its_own_array_and_blocks_no_other_job() {
    for seed in 1..=6 {
        let mut world = short_of_memory(options(seed, 2));
        let job = world.submit(0, array(5, None, with_memory(8, work(8_000, 0))));
        assert_eq!(running(&mut world), [1, 0]);
        assert!(world.explanation(job).contains("other programs use the memory there"));
        let other = world.submit(0, work(100, 0));
        world.run_for(SECOND * 2);
        assert_eq!(world.state(other), Some(JobState::Succeeded));
        world.wait_for(job, JobState::Succeeded);
        assert!(world.ledger.runs.iter().all(|run| run.node == 0 || run.job == other), "seed {seed}");
        world.assert_recovers();
    }
}

#[test]
fn wait_for_memory_ends_before_the_queue_timeout_and_after_an_hour() {
    for (queue_timeout, seconds) in [(Some(SECOND * 100), 50), (None, 3_600)] {
        let mut world = short_of_memory(Options { is_leisurely: true, ..options(1, 2) });
        world.submit(0, array(3, None, Spec { queue_timeout, ..with_memory(8, work(9 * HOUR_MS, 0)) }));
        world.run_for(SECOND * (seconds - 10));
        assert_eq!(running(&mut world), [1, 0]);
        world.run_for(SECOND * 15);
        assert_eq!(running(&mut world).iter().sum::<usize>(), 3);
    }
}

#[test]
fn freed_slot_gets_its_next_task_at_once_beside_idle_nodes_that_do_not_fit() {
    let mut world = World::new(Options { is_leisurely: true, ..options(1, 3) });
    (world.nodes[0].slots, world.nodes[2].starts_part_time) = (64, true);
    let mut world = started(world);
    let spec = Spec { require: [("place".into(), "n2".into())].into(), ..work(1_000, 0) };
    let job = world.submit(0, array(80, None, spec));
    world.wait_for(job, JobState::Succeeded);
    let mut starts: Vec<_> = world.ledger.runs.iter().filter_map(|run| run.started).collect();
    let mut ends: Vec<_> = world.ledger.runs.iter().filter_map(|run| run.ended).collect();
    starts.sort_unstable();
    ends.sort_unstable();
    let longest = starts[8..].iter().zip(ends).map(|(start, end)| *start - end).max().unwrap();
    assert!(longest < SECOND / 5, "{longest:?}");
}

#[test]
fn trickle_of_jobs_leaves_rented_nodes_idle() {
    for has_autoscaler in [false, true] {
        let mut world = World::new(options(1, 5));
        for node in &mut world.nodes[2..] {
            (node.starts_part_time, node.leaves_when_idle) = (true, !has_autoscaler);
        }
        (0..2).for_each(|node| world.nodes[node].is_kept = true);
        let mut world = started(world);
        for second in 0..40 {
            if has_autoscaler {
                let now = world.local_now(0);
                world.call(0, |peer| peer.handle_scaling_request(now, 0));
            }
            if second == 10 {
                world.submit(0, array(100, Some(4), work(1_500, 0)));
            } else if second > 10 {
                world.submit(0, work(2_500, 0));
            }
            world.run_for(SECOND);
        }
        assert_eq!(used_nodes(&world), [0, 1].into());
        world.submit(0, array(40, None, work(HOUR_MS, 0)));
        assert_eq!(running(&mut world), [8; 5], "they still take what the others cannot");
    }
}

#[test]
fn nodes_that_an_autoscaler_keeps_share_the_work() {
    let mut world = cluster_of(options(1, 3));
    for _ in 0..10 {
        let now = world.local_now(0);
        world.call(0, |peer| peer.handle_scaling_request(now, 3));
        world.run_for(SECOND);
    }
    world.submit(0, array(6, None, work(HOUR_MS, 0)));
    assert_eq!(running(&mut world), [2; 3]);
}

#[test]
fn jobs_stay_on_the_nodes_that_have_their_large_input() {
    let mut world = cluster_of(options(1, 8));
    let input = FileRef { id: ObjectId(7), size: GIB, executable: false };
    for _ in 0..8 {
        let job = world.submit(0, Spec { files_in: [("model".into(), input)].into(), ..work(100, 0) });
        world.wait_for(job, JobState::Succeeded);
    }
    assert_eq!(used_nodes(&world).len(), 1);

    let mut world = cluster_of(options(1, 8));
    for edit in 0..8 {
        let project = FileRef { id: ObjectId(edit), ..input };
        let job = world.submit(0, Spec { files_in: [("./".into(), project)].into(), ..work(100, 0) });
        world.wait_for(job, JobState::Succeeded);
    }
    assert_eq!(used_nodes(&world).len(), 1, "the versions of a project share a node");

    let mut world = cluster_of(options(1, 8));
    let job = world.submit(0, array(30, Some(3), work(1_000, 0)));
    world.wait_for(job, JobState::Succeeded);
    assert_eq!(used_nodes(&world).len(), 3, "the tasks of an array share one walk");
}

#[test]
fn explanation_says_why_a_job_has_its_node() {
    let mut world = cluster_of(options(1, 2));
    let job = world.submit(0, array(2, None, work(HOUR_MS, 0)));
    let owner = world.owner(job);
    world.run_for(SECOND);
    let why = "whose load of 0% was about the lowest of the nodes that could take it";
    let first = format!("it went to its owner n{owner}, {why}");
    assert!(world.explanation(job.of_task(1)).ends_with(&first));
    let second = format!("went to n{}, {why}; its owner n{owner} had 13%", 1 - owner);
    assert!(world.explanation(job.of_task(2)).ends_with(&format!("it {second}")));
    assert!(world.explanation(job).ends_with(&format!("task 2 {second}")));
}

/// Runs arrays and single jobs on a third of the slots of unequal nodes, while other programs come and go.
fn mixed_work(seed: u64, nodes: usize, planted: Option<Bug>) -> World {
    let mut world = World::new(Options { planted, is_benchmark: true, partitions: 256, ..Options::new(seed, nodes) });
    for node in 0..nodes {
        world.nodes[node].slots = [4, 8, 16, 32][(node + seed as usize) % 4];
    }
    world.start_all_at_once();
    if std::env::var_os("TRACE").is_some() {
        world.trace = Trace::Print;
    }
    let slots: u32 = world.nodes.iter().map(|node| node.slots).sum();
    for _ in 0..12 {
        for _ in 0..nodes.div_ceil(12) {
            let node = world.rng.number(0..nodes as u64) as usize;
            let cpu_permille = world.rng.pick(&[0, 0, 500, 1_000]).unwrap();
            world.set_other_use(node, cpu_permille, 0);
        }
        let spec = work(world.rng.number(10_000..50_000), 0);
        let (jobs, node) = (world.rng.number(1..u64::from(slots / 4) + 2), world.rng.number(0..nodes as u64) as usize);
        let drafts = match world.rng.chance(50.0) {
            true => vec![array(jobs as u32, None, spec).into()],
            false => vec![JobDraft::from(spec); jobs as usize],
        };
        world.submit_drafts(node, drafts);
        world.run_unchecked_for(SECOND * 10);
    }
    world.check_spread();
    assert!(world.findings.cases.of(SPREAD_CHECKER).judged >= 12);
    world
}

#[test]
fn no_job_starts_on_a_clearly_busier_node() {
    for (seed, nodes) in (1..=12).map(|seed| (seed, 3)).chain([(1, 24), (2, 24), (3, 24)]) {
        println!("seed {seed} with {nodes} nodes");
        mixed_work(seed, nodes, None).assert_no_violation();
    }
}

#[test]
#[ignore = ".ci/long"]
fn no_job_starts_on_a_clearly_busier_node_among_200() {
    mixed_work(1, 200, None).assert_no_violation();
    assert_checker_finds_ignored_load(200);
}

#[test]
fn checker_finds_an_owner_that_ignores_the_load() {
    assert_checker_finds_ignored_load(3);
    assert_checker_finds_ignored_load(24);
}

fn assert_checker_finds_ignored_load(nodes: usize) {
    let world = mixed_work(1, nodes, Some(Bug::IgnoreLoad));
    assert!(world.findings.violations.iter().any(|violation| violation.to_string().contains(SPREAD_CHECKER)));
}
