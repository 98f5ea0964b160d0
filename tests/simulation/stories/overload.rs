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
    refused: usize,
}

impl Lab {
    fn new(seed: u64, nodes: usize, slowdown: f64) -> Self {
        let options = Options {
            slots: 8,
            partitions: 1_024,
            skew_ms: 50,
            repair_after: SECOND * 60,
            is_benchmark: true,
            ..Options::new(seed, nodes)
        };
        let mut world = World::new(options);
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
        let mut lab = Self { world, open: BTreeMap::new(), acknowledged: 0, refused: 0 };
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
            self.refused += outcomes.len() - written;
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

// TEMPORARY
#[test]
#[ignore = "temporary"]
fn experiment() {
    let Ok(script) = std::env::var("SCRIPT") else { return };
    let mut lab = Lab::new(1, 1, 1.0);
    for step in script.split(';') {
        let mut words = step.split_whitespace();
        let verb = words.next().unwrap();
        let n: Vec<usize> = words.map(|word| word.parse().unwrap()).collect();
        match verb {
            "new" => lab = Lab::new(n[0] as u64, n[1], n[2] as f64),
            "slow" => lab.set_slowdown(n[0] as f64),
            "one" => lab.world.set_slowdown(n[0], n[1] as f64),
            "burst" => lab.submit(0, n[0]),
            "array" => {
                let array = Some(Box::new(flockwork_model::array::Array::of_range(format!("1-{}", n[0]))));
                lab.world.ask_to_submit(
                    0,
                    Spec { array, command: vec!["sleep".into(), n[1].to_string()], ..Spec::default() },
                );
            }
            "pause" => n.iter().for_each(|node| lab.world.pause(*node)),
            "resume" => n.iter().for_each(|node| lab.world.resume(*node)),
            "kill" => lab.world.kill(n[0]),
            "trace" => lab.world.trace = flockwork_simulation::world::Trace::Print,
            "count" => println!("@ {:?}", lab.world.counts.replace(BTreeMap::new())),
            _ => {
                for _ in 0..n.get(2).copied().unwrap_or(1) {
                    let started = lab.run(SECOND * n[0] as u32, n[1] as u32);
                    if verb == "quiet" {
                        continue;
                    }
                    let w = &lab.world;
                    let sum = |name| w.up().into_iter().map(|node| w.counter(node, name)).sum::<u64>();
                    println!(
                        "@ t{} +{started} all {} twice {} ack {} ref {} open {} downs {} refut {} late {} takeov {} claims {} conv {} cpu {}",
                        w.now.as_secs() - 27,
                        lab.started(),
                        w.ledger.runs.len() - lab.started(),
                        lab.acknowledged,
                        lab.refused,
                        lab.open.len(),
                        lab.downs(),
                        sum("refutations"),
                        sum("late_ticks"),
                        sum("takeovers_total"),
                        sum("attempts_claimed_total"),
                        w.up().into_iter().filter(|node| w.converged(*node)).count(),
                        w.processors.as_ref().unwrap().spent().sum::<Duration>().as_millis()
                    );
                }
            }
        }
    }
}
