//! Runs clusters with random faults.

use flockwork_simulation::explore::{Run, explore};
use flockwork_simulation::fleet;
use flockwork_simulation::world::Trace;

/// Runs many random seeds: `SIM_SEEDS` of them (default 10) from `SIM_FIRST` (default 0) on, each for `SIM_MINUTES`
/// simulated minutes (default 2).
#[test]
fn random_faults_break_no_promise() {
    let asked = |name: &str| std::env::var(name).ok().and_then(|value| value.parse::<f64>().ok());
    let (first, seeds) = (asked("SIM_FIRST").unwrap_or(0.0) as u64, asked("SIM_SEEDS").unwrap_or(10.0) as u64);
    let minutes = asked("SIM_MINUTES").unwrap_or(2.0);
    let mut failures = Vec::new();
    let tally = fleet::explore_all(
        first..first + seeds,
        |seed| Run::of(seed, minutes),
        |_, outcome| failures.extend(outcome.err()),
    );
    println!("{tally}\n{}", tally.cases);
    assert!(failures.is_empty(), "{} of {seeds} seeds failed:\n{}", failures.len(), failures.join("\n"));
    let faults = tally.cases.faults(seeds);
    assert!(faults.is_empty(), "the checkers did too little:\n{}", faults.join("\n"));
}

#[test]
fn equal_seeds_give_equal_runs() {
    let run = Run { seed: 19, nodes: 4, minutes: 1.0, pace_ms: None, planted: None };
    let text = || match explore(run, Trace::Collect(String::new())).trace {
        Trace::Collect(text) => text,
        Trace::Off | Trace::Print => unreachable!("`Trace::Collect` stays as it is"),
    };
    let (first, second) = (text(), text());
    assert!(first.lines().count() > 1_000, "the trace is long enough to compare");
    assert!(
        first == second,
        "the runs differ from line {:?} on",
        first.lines().zip(second.lines()).position(|(a, b)| a != b)
    );
}
