//! Compares seeded sequences of users' commands with a reference model: on the pure core, and through the real command.
//!
//! `WORK_SEEDS` is a number of sequences, or a range such as `7..8`. `WORK_BINARY` is another `flockwork` to test.
//! A failure prints the shortest sequence that still fails.

mod examples;
mod model;
mod on_core;
mod on_node;

use std::ops::Range;

use futures_util::{StreamExt, stream};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use self::model::Model;
use crate::cluster::Cluster;

/// Each array has the tasks 1 to this number. A single job has the row 0.
const TASKS: u32 = 3;

/// A sequence with a real node mostly waits.
const PARALLEL_SEQUENCES: usize = 8;

/// Jobs are numbered in the order of their submits.
#[derive(Debug, Clone, Copy)]
enum Command {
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

/// The lines of a response, or `None` for a refusal.
type Response = Option<Vec<String>>;

trait System {
    async fn run(&mut self, command: Command, job: usize) -> Response;
}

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

/// Returns the commands up to the first response that differs from that of the model.
async fn difference(mut system: impl System, steps: &[Step]) -> Option<String> {
    let (mut model, mut story, mut differs) = (Model::default(), String::new(), false);
    'steps: for (at, &(command, age)) in steps.iter().enumerate() {
        let job = (0..model.jobs()).rev().cycle().nth(age).unwrap_or(0);
        if !model.applies(command, job) {
            continue;
        }
        story += &format!("job {job}: {command:?}\n");
        // All ids of a work give the same rows, so the checks take turns among them.
        let other = model.relatives(job).into_iter().cycle().nth(at).unwrap_or(job);
        for (command, job) in [(command, job), (Command::Results, other), (Command::Fetch, job)] {
            if model.applies(command, job) {
                let (expected, got) = (model.run(command, job).await, system.run(command, job).await);
                differs = expected != got;
                if differs {
                    story += &format!("{command:?} of job {job}\n  expected {expected:?}\n  got      {got:?}");
                    break 'steps;
                }
            }
        }
    }
    for job in (0..model.jobs()).filter(|job| model.applies(Command::Cancel, *job)) {
        system.run(Command::Cancel, job).await;
    }
    differs.then_some(story)
}

async fn compare<S: System>(seeds: Range<u64>, new: impl Fn(u64) -> S) {
    assert!(!seeds.is_empty(), "WORK_SEEDS names no seed");
    let check = async |seed| {
        let mut steps = random_steps(seed);
        let Some(mut story) = difference(new(seed), &steps).await else { return };
        let mut length = usize::MAX;
        while steps.len() < length {
            length = steps.len();
            for at in (0..length).rev() {
                let shorter = [&steps[..at], &steps[at + 1..]].concat();
                if let Some(shorter_story) = difference(new(seed), &shorter).await {
                    (steps, story) = (shorter, shorter_story);
                }
            }
        }
        panic!("WORK_SEEDS={seed}..{} fails. Its shortest sequence:\n{story}", seed + 1);
    };
    stream::iter(seeds).for_each_concurrent(PARALLEL_SEQUENCES, &check).await;
}

fn seeds(default: u64) -> Range<u64> {
    let Ok(text) = std::env::var("WORK_SEEDS") else { return 0..default };
    let (from, to) = text.split_once("..").unwrap_or(("0", &text));
    from.parse().unwrap()..to.parse().unwrap()
}

#[tokio::test]
#[ignore = "CI runs it"]
async fn core_agrees_with_the_model() {
    compare(seeds(2_000), on_core::Core::new).await;
}

#[tokio::test]
#[ignore = "CI runs it"]
async fn commands_agree_with_the_model() {
    let binary = std::env::var_os("WORK_BINARY").unwrap_or_else(|| env!("CARGO_BIN_EXE_flockwork").into());
    let cluster = Cluster::of_program(1, &binary, "--slots 128").await;
    compare(seeds(3), |_| on_node::User::new(&cluster, &binary)).await;
}
