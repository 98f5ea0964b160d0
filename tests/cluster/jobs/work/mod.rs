//! Compares seeded sequences of users' commands with reference models: on the pure core, through the real command, and
//! beside the previous release.
//!
//! - The seeds take turns among [`sweeps`], [`pipelines`] and [`cache`]. The models share no code with the product.
//! - `WORK_SEEDS` is a number of sequences, or a range such as `7..8`.
//! - `WORK_BINARY` is another `flockwork` to test, or to take as the previous release.
//! - A difference from a model prints the shortest sequence that still fails.

mod cache;
mod examples;
mod history;
mod pipeline_examples;
mod pipelines;
mod search;
mod sweeps;
mod terminal;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::ops::Range;

use futures_util::{StreamExt, stream};

use self::terminal::{Terminal, has_second_user};
use crate::compat::upgrades::{PREVIOUS, program_of};

/// A sequence with a real node mostly waits.
const PARALLEL_SEQUENCES: usize = 8;

/// A rule that the previous release breaks. Nothing else excuses a different response.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Correction {}

/// The lines of a response, or `None` for a refusal.
type Response = Option<Vec<String>>;

pub struct Exchange<C> {
    command: C,
    expected: Response,
    /// The corrected rule on which this response depends.
    correction: Option<Correction>,
}

trait System<C> {
    async fn run(&mut self, command: C) -> Response;
}

/// A kind of sequences, with its model.
trait Subject {
    /// A step stays valid without the earlier ones.
    type Step: Copy;
    type Command: Copy + Debug;

    fn random_steps(seed: u64) -> Vec<Self::Step>;
    /// Returns the commands for the steps that apply, with the responses of the model.
    fn script(steps: &[Self::Step]) -> Vec<Exchange<Self::Command>>;
    fn only_reads(command: Self::Command) -> bool;
    fn on_core(seed: u64) -> impl System<Self::Command>;
    fn on_node(terminal: Terminal) -> impl System<Self::Command>;
}

enum Target {
    Core,
    Node(Terminal),
    Releases { present: Terminal, previous: Terminal },
}

/// Returns the commands up to the first response that differs from that of the model.
async fn difference<S: Subject>(mut system: impl System<S::Command>, steps: &[S::Step]) -> Option<String> {
    let script = S::script(steps);
    for (at, Exchange { command, expected, .. }) in script.iter().enumerate() {
        let got = system.run(*command).await;
        if got != *expected {
            return Some(format!("{}\n  expected {expected:?}\n  got      {got:?}", story(&script[..=at])));
        }
    }
    None
}

fn story<C: Debug>(script: &[Exchange<C>]) -> String {
    Vec::from_iter(script.iter().map(|exchange| format!("{:?}", exchange.command))).join("\n")
}

async fn compare_with_model<S: Subject, T: System<S::Command>>(seed: u64, new: impl Fn() -> T) {
    let mut steps = S::random_steps(seed);
    let Some(mut story) = difference::<S>(new(), &steps).await else { return };
    println!("seed {seed} fails:\n{story}");
    let mut length = usize::MAX;
    while steps.len() < length {
        length = steps.len();
        for at in (0..length).rev() {
            let shorter = [&steps[..at], &steps[at + 1..]].concat();
            if let Some(shorter_story) = difference::<S>(new(), &shorter).await {
                (steps, story) = (shorter, shorter_story);
            }
        }
    }
    panic!("WORK_SEEDS={seed}..{} fails. Its shortest sequence:\n{story}", seed + 1);
}

/// Returns an entry for each compared command: the reason for its difference, or `None` if there is no difference.
async fn compare_releases<S: Subject>(seed: u64, present: Terminal, previous: Terminal) -> Vec<Option<Correction>> {
    let script = S::script(&S::random_steps(seed));
    let mut on_present = S::on_node(present.clone());
    let mut on_previous = S::on_node(previous.clone());
    let mut outcomes = Vec::new();
    for (at, Exchange { command, expected, correction }) in script.iter().enumerate() {
        let (new, old) = tokio::join!(on_present.run(*command), on_previous.run(*command));
        let context = format!("WORK_SEEDS={seed}..{}:\n{}", seed + 1, story(&script[..=at]));
        assert_eq!(new, *expected, "the model differs with {context}");
        let new = (present.exit_codes.take(), new);
        let old = (previous.exit_codes.take(), old);
        if new == old {
            outcomes.push(None);
            continue;
        }
        assert!(correction.is_some(), "the releases differ with {context}\n  previous {old:?}\n  present  {new:?}");
        outcomes.push(*correction);
        // The nodes have different jobs from here on.
        if !S::only_reads(*command) {
            break;
        }
    }
    outcomes
}

async fn check<S: Subject>(target: &Target, seed: u64) -> Vec<Option<Correction>> {
    match target {
        Target::Core => compare_with_model::<S, _>(seed, || S::on_core(seed)).await,
        Target::Node(terminal) => compare_with_model::<S, _>(seed, || S::on_node(terminal.another())).await,
        Target::Releases { present, previous } => {
            return compare_releases::<S>(seed, present.another(), previous.another()).await;
        }
    }
    Vec::new()
}

async fn check_all(target: &Target, seeds: Range<u64>) -> Vec<Option<Correction>> {
    assert!(!seeds.is_empty(), "WORK_SEEDS names no seed");
    let has_users = matches!(target, Target::Core) || has_second_user();
    if !has_users {
        crate::skip::skip("the sequences with two OS users need user namespaces");
    }
    let checks = stream::iter(seeds).map(|seed| async move {
        match seed % 3 {
            0 => Box::pin(check::<sweeps::Sweeps>(target, seed)).await,
            1 if has_users => Box::pin(check::<pipelines::Pipelines>(target, seed)).await,
            _ => Box::pin(check::<cache::Cache>(target, seed)).await,
        }
    });
    checks.buffer_unordered(PARALLEL_SEQUENCES).concat().await
}

fn seeds(default: u64) -> Range<u64> {
    let Ok(text) = std::env::var("WORK_SEEDS") else { return 0..default };
    let (from, to) = text.split_once("..").unwrap_or(("0", &text));
    from.parse().unwrap()..to.parse().unwrap()
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn core_agrees_with_the_model() {
    check_all(&Target::Core, seeds(2_000)).await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn commands_agree_with_the_model() {
    let binary = std::env::var_os("WORK_BINARY").unwrap_or_else(|| env!("CARGO_BIN_EXE_flockwork").into());
    check_all(&Target::Node(Terminal::start(binary).await), seeds(3)).await;
}

#[tokio::test]
#[ignore = ".ci/long versions"]
async fn previous_release_differs_only_where_it_was_wrong() {
    let binary = std::env::var_os("WORK_BINARY").unwrap_or_else(|| program_of(PREVIOUS));
    crate::harness::admission::admit(2);
    let previous = Terminal::start(binary).await;
    let present = Terminal::start(env!("CARGO_BIN_EXE_flockwork").into()).await;
    let outcomes = check_all(&Target::Releases { present, previous }, seeds(50)).await;
    let mut differences: BTreeMap<Correction, usize> = BTreeMap::new();
    for correction in outcomes.iter().flatten() {
        *differences.entry(*correction).or_default() += 1;
    }
    println!("compared {} commands; differences: {differences:?}", outcomes.len());
    assert!(differences.values().sum::<usize>() <= outcomes.len().div_ceil(5), "too many differences were excused");
}
