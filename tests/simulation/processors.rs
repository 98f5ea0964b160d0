//! `Processors` charges each node virtual time for the real time that its `Peer` computes, for the benchmark of scale.
//!
//! A busy node gets its inputs later and together, as from a node loop. Such a run depends on the machine, so no test uses it.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

use crate::world::{SimEvent, World};

/// So many inputs share one step of the `Peer`.
const MAX_INPUTS_PER_TURN: usize = 256;

#[derive(Debug)]
pub struct Processors {
    /// The virtual time for each second of the `Peer`. The part above 1 stands for the node's IO.
    factor: f64,
    all: Vec<Processor>,
}

#[derive(Debug, Clone, Default)]
struct Processor {
    inputs: Vec<SimEvent>,
    is_busy: bool,
    spent: Duration,
    charged: Duration,
}

impl Processors {
    pub fn new(nodes: usize, factor: f64) -> Self {
        Self { factor, all: vec![Processor::default(); nodes] }
    }

    /// The real time of each `Peer`.
    pub fn spent(&self) -> impl Iterator<Item = Duration> {
        self.all.iter().map(|processor| processor.spent)
    }

    pub(crate) fn measure<T>(&mut self, node: usize, work: impl FnOnce() -> T) -> T {
        let now = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap();
        let begun = now();
        let result = work();
        self.all[node].spent += now() - begun;
        result
    }
}

impl World {
    fn processor(&mut self, node: usize) -> &mut Processor {
        &mut self.processors.as_mut().expect("time is charged").all[node]
    }

    pub(crate) fn queue_input(&mut self, node: usize, input: SimEvent) {
        self.processor(node).inputs.push(input);
        if !self.processor(node).is_busy {
            self.take_turn(node);
        }
    }

    pub(crate) fn take_turn(&mut self, node: usize) {
        let Processor { inputs, is_busy, .. } = self.processor(node);
        *is_busy = !inputs.is_empty();
        if inputs.is_empty() {
            return;
        }
        for input in inputs.drain(..inputs.len().min(MAX_INPUTS_PER_TURN)).collect::<Vec<_>>() {
            self.deliver(node, input);
        }
        self.pump(node);
        let factor = self.processors.as_ref().map_or(0.0, |processors| processors.factor);
        let Processor { spent, charged, .. } = self.processor(node);
        let time = (*spent - std::mem::replace(charged, *spent)).mul_f64(factor);
        self.schedule(time, SimEvent::TurnEnds { node });
    }
}
