//! Tests clusters whose nodes have more work than CPU time. They have the default timings and partitions.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flockwork_model::member::Status;
use flockwork_model::request::{JobDraft, Response, SubmitOutcome};
use flockwork_model::spec::Spec;
use flockwork_protocol::client_requests::RequestId;
use flockwork_simulation::processors::Processors;
use flockwork_simulation::world::{Options, World};

use crate::SECOND;

/// The lowest limit of `adaptive_submits`. The HTTP server refuses further submits, which costs nothing here.
const MAX_OPEN_SUBMITS: usize = 16;
const STEPS_PER_SECOND: u32 = 20;

/// A cluster with fixed prices, and its clients.
struct Lab {
    world: World,
    /// The submits without an answer, each with its coordinator.
    open: BTreeMap<RequestId, usize>,
    acknowledged: usize,
}

impl Lab {
    fn new(nodes: usize, slowdown: f64) -> Self {
        let options = Options {
            slots: 8,
            partitions: 1_024,
            skew_ms: 50,
            repair_after: SECOND * 60,
            is_benchmark: true,
            ..Options::new(1, nodes)
        };
        let mut world = World::new(options);
        world.clients.patience = SECOND * 60;
        world.network.mutes_gossip = true;
        (0..nodes).for_each(|node| world.start(node));
        for _ in 0..8 {
            world.share_gossip();
            world.run_unchecked_for(SECOND * 2);
        }
        world.network.mutes_gossip = false;
        world.processors = Some(Processors::with_fixed_prices(nodes));
        world.run_unchecked_for(SECOND * 10);
        assert!((0..nodes).all(|node| world.status(node) == Status::Serving));
        let mut lab = Self { world, open: BTreeMap::new(), acknowledged: 0 };
        lab.set_slowdown(slowdown);
        lab
    }

    fn set_slowdown(&mut self, slowdown: f64) {
        for node in self.world.up() {
            self.world.set_slowdown(node, slowdown);
        }
    }

    fn submit(&mut self, node: usize, jobs: usize) {
        let spec = Spec { command: vec!["sleep".into(), "20".into()], ..Spec::default() };
        if self.open.values().filter(|coordinator| **coordinator == node).count() < MAX_OPEN_SUBMITS
            && let Some(request) = self.world.submit_drafts(node, vec![JobDraft::from(spec); jobs])
        {
            self.open.insert(request, node);
        }
    }

    /// Submits `rate` single jobs in each second, through random nodes. Returns how many jobs have started meanwhile.
    fn run(&mut self, time: Duration, rate: u32) -> usize {
        let before = self.started();
        for step in 0..time.as_secs() as u32 * STEPS_PER_SECOND {
            for _ in step * rate / STEPS_PER_SECOND..(step + 1) * rate / STEPS_PER_SECOND {
                let node = self.world.rng.number(0..self.world.nodes.len() as u64);
                self.submit(node as usize, 1);
            }
            self.world.run_unchecked_for(SECOND / STEPS_PER_SECOND);
            self.read_answers();
        }
        self.world.assert_no_violation();
        self.started() - before
    }

    fn read_answers(&mut self) {
        for (request, response) in std::mem::take(&mut self.world.clients.answers) {
            self.open.remove(&request);
            let Response::Submitted(outcomes) = response else { panic!("unexpected answer {response:?}") };
            let written = outcomes.iter().filter(|outcome| matches!(outcome, SubmitOutcome::Written(_))).count();
            self.acknowledged += written;
        }
    }

    /// A job that has started twice counts once.
    fn started(&self) -> usize {
        self.world.ledger.runs.iter().map(|run| run.job).collect::<BTreeSet<_>>().len()
    }

    /// How often a node has declared a member down.
    fn downs(&self) -> u64 {
        self.world.up().into_iter().map(|node| self.world.counter(node, "downs")).sum()
    }
}

#[test]
fn three_nodes_keep_working_at_two_and_ten_times_their_capacity() {
    let mut lab = Lab::new(3, 30.0);
    let capacity = 40;
    let peak = lab.run(SECOND * 10, capacity);
    assert!(peak > 350, "{peak} jobs");
    for factor in [2, 10] {
        let started = lab.run(SECOND * 10, capacity * factor);
        assert!(started * 4 >= peak * 3, "{started} jobs at {factor} times the capacity, {peak} at the peak");
    }
    assert_eq!(lab.downs(), 0);
}

#[test]
fn three_nodes_recover_under_load_from_a_slow_minute() {
    let mut lab = Lab::new(3, 300.0);
    lab.run(SECOND * 60, 40);
    lab.set_slowdown(10.0);
    lab.run(SECOND * 10, 40);
    let started = lab.run(SECOND * 5, 40);
    assert!((190..=210).contains(&started), "{started} of 200 jobs");
    assert!(lab.acknowledged <= lab.started() + 10, "no backlog is left");
    assert_eq!(lab.downs(), 0);
}

#[test]
fn burst_on_24_slow_nodes_is_acknowledged_without_needless_repetitions() {
    let mut lab = Lab::new(24, 60.0);
    lab.run(SECOND * 3, 0);
    lab.world.counts = Some(BTreeMap::new());
    lab.submit(0, 1_100);
    lab.run(SECOND * 45, 0);
    assert_eq!((lab.acknowledged, lab.started(), lab.world.ledger.runs.len(), lab.downs()), (1_100, 1_100, 1_100, 0));
    // Each limit is exceeded if the timeout behind that message ignores the lag.
    let sent = lab.world.counts.unwrap();
    for (kind, limit) in [("Request", 1_500), ("CancelOffer", 2_000), ("Compare", 1_500), ("CheckPath", 700)] {
        assert!(sent[kind] < limit, "too many of {kind}: {sent:?}");
    }
}

#[test]
#[ignore = ".ci/long"]
fn many_nodes_keep_working_at_two_and_ten_times_their_capacity() {
    // A short run would reach more, because the seals come later.
    let capacity = 60;
    let started = [1, 2, 10].map(|factor| {
        let mut lab = Lab::new(24, 60.0);
        let started = lab.run(SECOND * 60, capacity * factor);
        assert_eq!(lab.downs(), 0);
        started
    });
    println!("jobs at 1, 2 and 10 times the capacity: {started:?}");
    assert!(started[0] > 3_500 && started.iter().all(|jobs| jobs * 3 >= started[0] * 2));
}

#[test]
#[ignore = ".ci/long"]
fn many_nodes_recover_under_load_from_a_slow_minute() {
    let mut lab = Lab::new(24, 300.0);
    lab.run(SECOND * 60, 100);
    lab.set_slowdown(10.0);
    lab.run(SECOND * 10, 100);
    let started = lab.run(SECOND * 5, 100);
    assert!((480..=520).contains(&started), "{started} of 500 jobs");
    assert!(lab.acknowledged <= lab.started() + 20, "no backlog is left");
}

#[test]
#[ignore = ".ci/long"]
fn three_of_200_slow_nodes_wake_without_further_verdicts() {
    let mut lab = Lab::new(200, 20.0);
    lab.run(SECOND * 3, 0);
    (5..8).for_each(|node| lab.world.pause(node));
    lab.run(SECOND * 15, 0);
    assert_eq!(lab.downs(), 3 * 197);
    (5..8).for_each(|node| lab.world.resume(node));
    lab.run(SECOND * 10, 40);
    lab.run(SECOND * 10, 0);
    assert_eq!((lab.acknowledged, lab.started(), lab.downs()), (400, 400, 3 * 197));
}
