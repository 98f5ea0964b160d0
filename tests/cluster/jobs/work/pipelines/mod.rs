//! Sequences with flows, schedules, names and two OS users. Each command waits for its jobs.
//!
//! A run of a task leaves a line such as `21@5 00@3`: task 1 of step 2 ran for the fifth command, and read that file of step 0.
//! A command that runs jobs responds with their lines.

mod model;
mod on_core;
mod on_node;

use std::ops::Range;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::{Exchange, Response, Subject, System, Terminal};

const STEPS: usize = 3;

/// A job, a flow, or a schedule of either.
#[derive(Debug, Clone, Copy)]
pub struct Plan {
    name: u8,
    /// `None` submits a single job over HTTP.
    user: Option<u8>,
    is_flow: bool,
    is_schedule: bool,
    /// The flow gets the files of a job that other flows read too.
    reads_data: bool,
    arrays: [bool; STEPS],
    /// The conditions between the steps 0 and 1, 0 and 2, and 1 and 2. With `ok`, the later step gets the files.
    conditions: [&'static str; 3],
}

impl Plan {
    fn random(rng: &mut StdRng) -> Self {
        let user = [Some(0), Some(0), Some(1), Some(1), None][rng.random_range(0..5_usize)];
        let is_flow = user.is_some() && rng.random_bool(0.75);
        let is_schedule = user.is_some() && rng.random_bool(0.35);
        Self {
            name: rng.random_range(0..2),
            user,
            is_flow,
            is_schedule,
            reads_data: is_flow && !is_schedule && rng.random_bool(0.8),
            arrays: std::array::from_fn(|_| is_flow && rng.random_bool(0.3)),
            conditions: std::array::from_fn(|_| {
                ["ok", "ok", "ok", "any", "failed", "", ""][rng.random_range(0..7_usize)]
            }),
        }
    }

    fn steps(self) -> Range<usize> {
        0..if self.is_flow { STEPS } else { 1 }
    }

    fn tasks(self, step: usize) -> Vec<u32> {
        if self.arrays[step] { vec![0, 1] } else { vec![0] }
    }

    fn after(self, step: usize) -> impl Iterator<Item = (usize, &'static str)> {
        let all = (0..step).map(move |earlier| (earlier, self.conditions[earlier + step - 1]));
        all.filter(|(_, condition)| !condition.is_empty())
    }

    fn sources(self, step: usize) -> impl Iterator<Item = usize> {
        self.after(step).filter(|(_, condition)| *condition == "ok").map(|(earlier, _)| earlier)
    }
}

/// Submits are numbered in their order, and so are works: the jobs, the flows, and the runs of schedules.
#[derive(Debug, Clone, Copy)]
pub enum Action {
    Submit(Plan),
    Trigger {
        submit: usize,
    },
    RetryFlow {
        work: usize,
    },
    /// Names the newest run that the step had in a flow. A job has the step 0.
    RetryStep {
        work: usize,
        step: usize,
        task: Option<u32>,
    },
    FetchFlow {
        work: usize,
    },
    FetchName {
        name: u8,
        user: u8,
        newest: bool,
    },
}

#[derive(Debug, Clone, Copy)]
pub struct Command {
    action: Action,
    tick: usize,
    /// A bit for each task of each step.
    fails: u8,
}

impl Command {
    fn fails(self, step: usize, task: u32) -> bool {
        (self.fails >> (2 * step + task as usize)) & 1 == 1
    }

    fn line(self, step: usize, task: u32, read: &[String]) -> String {
        let marks = read.iter().filter_map(|line| line.split(' ').next());
        marks.fold(format!("{step}{task}@{}", self.tick), |line, mark| format!("{line} {mark}"))
    }
}

fn sorted(mut lines: Vec<String>) -> Vec<String> {
    lines.sort();
    lines
}

pub struct Pipelines;

impl Subject for Pipelines {
    /// Its numbers wrap around.
    type Step = Command;
    type Command = Command;

    fn random_steps(seed: u64) -> Vec<Command> {
        let mut rng = StdRng::seed_from_u64(seed);
        let command = |tick: usize| {
            let work = rng.random_range(0..12);
            let action = match if tick < 2 { 0 } else { rng.random_range(0..10) } {
                0 => Action::Submit(Plan::random(&mut rng)),
                1 => Action::Trigger { submit: work },
                2..=4 => Action::RetryFlow { work },
                _ => {
                    let task = [None, Some(0), Some(1)][rng.random_range(0..3_usize)];
                    Action::RetryStep { work, step: rng.random_range(0..STEPS), task }
                }
            };
            let is_first = matches!(action, Action::Submit(_) | Action::Trigger { .. });
            let may_fail: u8 = if is_first { u8::MAX } else { rng.random() };
            Command { action, tick, fails: rng.random::<u8>() & may_fail }
        };
        (0..14).map(command).collect()
    }

    fn script(steps: &[Command]) -> Vec<Exchange<Command>> {
        model::script(steps)
    }

    fn only_reads(command: Command) -> bool {
        matches!(command.action, Action::FetchFlow { .. } | Action::FetchName { .. })
    }

    fn on_core(seed: u64) -> impl System<Command> {
        on_core::Core::new(seed)
    }

    fn on_node(terminal: Terminal) -> impl System<Command> {
        on_node::Users::new(terminal)
    }
}
