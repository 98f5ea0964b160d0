//! Sequences that submit a chain of steps with `--cache` again and again, change steps, and redo them.
//!
//! A run of a task leaves a line such as `21@5`: task 1 of step 2 ran for the fifth command. A submit responds with the files
//! of all steps, and a redo with those of its step.

mod on_core;
mod on_node;

use std::collections::BTreeMap;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::{Exchange, Response, Subject, System, Terminal};

const STEPS: usize = 3;

/// Each step waits for the one before it.
#[derive(Debug, Clone, Copy)]
pub struct Chain {
    /// Otherwise the steps are separate submits, and each task of an array has its own input file.
    is_flow: bool,
    arrays: [bool; STEPS],
    /// The step also gets the files of the one before it.
    reads: [bool; STEPS],
}

impl Chain {
    fn tasks(self, step: usize) -> Vec<u32> {
        if self.arrays[step] { vec![1, 2] } else { vec![1] }
    }

    fn has_task_files(self, step: usize) -> bool {
        !self.is_flow && self.arrays[step]
    }
}

#[derive(Debug, Clone, Copy)]
pub enum Action {
    Submit {
        versions: [u8; STEPS],
    },
    /// Retries a step of the last submit.
    Redo {
        step: usize,
        task: Option<u32>,
    },
}

#[derive(Debug, Clone, Copy)]
pub struct Command {
    action: Action,
    tick: usize,
    chain: Chain,
}

/// A step, its version, and the results of the step before it.
type Key = (usize, u8, Vec<String>);

#[derive(Default)]
struct Model {
    /// The line of each task.
    cached: BTreeMap<Key, Vec<String>>,
    /// The steps of the last submit whose input is still the newest.
    submitted: Vec<Key>,
}

impl Model {
    /// Returns `None` if the command does not apply.
    fn run(&mut self, command: Command) -> Option<Exchange<Command>> {
        let Command { action, tick, chain } = command;
        let run = |step: usize| Vec::from_iter(chain.tasks(step).iter().map(|task| format!("{step}{task}@{tick}")));
        let mut lines: Vec<String> = Vec::new();
        match action {
            Action::Submit { versions } => {
                self.submitted.clear();
                let mut input: Vec<String> = Vec::new();
                for (step, version) in versions.into_iter().enumerate() {
                    let key = (step, version, input);
                    input = self.cached.entry(key.clone()).or_insert_with(|| run(step)).clone();
                    lines.extend(input.clone());
                    self.submitted.push(key);
                }
            }
            Action::Redo { step, task } => {
                let key = self.submitted.get(step)?.clone();
                self.submitted.truncate(step + 1);
                for ((number, old), new) in (1_u32..).zip(self.cached.get_mut(&key)?).zip(run(step)) {
                    if task.is_none_or(|task| task == number) {
                        *old = new;
                    }
                }
                lines.clone_from(&self.cached[&key]);
            }
        }
        Some(Exchange { command, expected: Some(lines), correction: None })
    }
}

pub struct Cache;

impl Subject for Cache {
    type Step = Command;
    type Command = Command;

    fn random_steps(seed: u64) -> Vec<Command> {
        let mut rng = StdRng::seed_from_u64(seed);
        let arrays: [bool; STEPS] = std::array::from_fn(|_| rng.random_bool(0.5));
        let reads = [false, rng.random_bool(0.5), rng.random_bool(0.5)];
        let chain = Chain { is_flow: rng.random_bool(0.6), arrays, reads };
        let mut versions = [0_u8; STEPS];
        let command = |tick: usize| {
            let step = rng.random_range(0..STEPS);
            let action = if (1..6).contains(&tick) && rng.random_bool(0.4) {
                let task = if arrays[step] { [None, Some(1), Some(2)][rng.random_range(0..3_usize)] } else { None };
                Action::Redo { step, task }
            } else {
                versions[step] ^= u8::from(rng.random_bool(0.6));
                Action::Submit { versions }
            };
            Command { action, tick, chain }
        };
        (0..7).map(command).collect()
    }

    fn script(steps: &[Command]) -> Vec<Exchange<Command>> {
        let mut model = Model::default();
        steps.iter().filter_map(|command| model.run(*command)).collect()
    }

    fn only_reads(_: Command) -> bool {
        false
    }

    fn on_core(seed: u64) -> impl System<Command> {
        on_core::Core::new(seed)
    }

    fn on_node(terminal: Terminal) -> impl System<Command> {
        on_node::User::new(terminal)
    }
}
