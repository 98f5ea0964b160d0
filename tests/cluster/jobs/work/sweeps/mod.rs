//! Sequences with jobs and arrays: retries, checkpoints, cancels, removals and dates.

mod model;
mod on_core;
mod on_node;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use self::model::Model;
use super::{Exchange, Response, Subject, System, Terminal};

/// Each array has the tasks 1 to this number. A single job has the row 0.
const TASKS: u32 = 3;

/// Jobs are numbered in the order of their submits.
#[derive(Debug, Clone, Copy)]
pub enum Command {
    /// The new job runs until `End` or `Cancel`.
    Submit {
        is_array: bool,
        name: u8,
    },
    /// Responds with the rows of the new job.
    Retry {
        task: Option<u32>,
        resume: bool,
    },
    /// The rows with these bits fail, and save a checkpoint. Each leaves a file: "ROW by JOB from CHECKPOINT".
    End {
        fails: u8,
        saves: u8,
    },
    Cancel,
    Remove,
    /// `update --ttl`. Responds with the rows of an array that then last so long.
    Keep {
        days: u32,
    },
    Results,
    Fetch,
    /// Responds with the files that a job gets with `--files-from`.
    Read,
    /// Responds with the job that the name means.
    Find {
        name: u8,
    },
}

/// A command, and how many jobs are newer than the one that it names. So a step stays valid without the earlier ones.
type Step = (Command, usize);

pub struct Sweeps;

impl Subject for Sweeps {
    type Step = Step;
    /// With the number of the job that it names.
    type Command = (Command, usize);

    fn random_steps(seed: u64) -> Vec<Step> {
        let (mut rng, mut steps) = (StdRng::seed_from_u64(seed), Vec::new());
        while steps.len() < 20 {
            let end = Command::End { fails: rng.random_range(0..16), saves: rng.random_range(0..16) };
            let command = match if steps.is_empty() { 0 } else { rng.random_range(0..20) } {
                0 => Command::Submit { is_array: rng.random_bool(0.8), name: rng.random_range(0..2) },
                1..=7 => Command::Retry { task: None, resume: rng.random() },
                8..=10 => Command::Retry { task: Some(rng.random_range(1..=TASKS)), resume: rng.random() },
                11 => end,
                12 => Command::Cancel,
                13 => Command::Remove,
                14..=15 => Command::Keep { days: rng.random_range(20..90) },
                16..=18 => Command::Read,
                _ => Command::Find { name: rng.random_range(0..2) },
            };
            steps.push((command, rng.random_range(0..8)));
            if matches!(command, Command::Submit { .. } | Command::Retry { .. }) && rng.random_bool(0.9) {
                steps.push((if rng.random_bool(0.9) { end } else { Command::Cancel }, 0));
            }
        }
        steps
    }

    fn script(steps: &[Step]) -> Vec<Exchange<Self::Command>> {
        let mut model = Model::default();
        let mut script = Vec::new();
        for (at, &(command, age)) in steps.iter().enumerate() {
            let job = (0..model.jobs()).rev().cycle().nth(age).unwrap_or(0);
            if !model.applies(command, job) {
                continue;
            }
            // All ids of a work give the same rows, so the checks take turns among them.
            let other = model.relatives(job).into_iter().cycle().nth(at).unwrap_or(job);
            for (command, job) in [(command, job), (Command::Results, other), (Command::Fetch, job)] {
                if model.applies(command, job) {
                    script.push(Exchange {
                        command: (command, job),
                        expected: model.run(command, job),
                        correction: None,
                    });
                }
            }
        }
        for job in (0..model.jobs()).filter(|job| model.applies(Command::Cancel, *job)) {
            script.push(Exchange { command: (Command::Cancel, job), expected: Some(Vec::new()), correction: None });
        }
        script
    }

    fn only_reads((command, _): Self::Command) -> bool {
        matches!(command, Command::Fetch | Command::Read)
    }

    fn on_core(seed: u64) -> impl System<Self::Command> {
        on_core::Core::new(seed)
    }

    fn on_node(terminal: Terminal) -> impl System<Self::Command> {
        on_node::User::new(terminal)
    }
}
