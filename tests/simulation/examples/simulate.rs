//! Replays one random seed of the simulation with a trace, or runs many seeds.
//!
//! ```text
//! cargo simulate --seed 42 [--nodes 5] [--minutes 5] [--quiet]
//! cargo simulate --seeds 200 [--first 0] [--nodes 10] [--minutes 10]
//! cargo simulate --sabotage [--minutes 5]
//! ```
//!
//! The last command plants one bug at a time, and shows that the checkers find each of them.
//! `docs/internals/testing.md` lists the promises that the checkers watch.
#![allow(clippy::disallowed_methods, reason = "the speed of the simulation is measured in real time")]

use std::io::IsTerminal;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Parser;
use flockwork_protocol::sabotage::Bug;
use flockwork_simulation::explore::{Run, explore};
use flockwork_simulation::fleet::{self, Tally};
#[cfg(feature = "sabotage")]
use flockwork_simulation::sabotage;
use flockwork_simulation::world::Trace;

/// Replays one random seed of the simulation with a trace, or runs many seeds.
#[derive(Debug, Parser)]
struct Arguments {
    /// Random seed of the run to replay
    #[arg(long, required_unless_present_any = ["seeds", "sabotage"], conflicts_with = "seeds")]
    seed: Option<u64>,
    /// Number of random seeds to run, on all processors
    #[arg(long)]
    seeds: Option<u64>,
    /// First random seed, with --seeds
    #[arg(long, default_value_t = 0, requires = "seeds")]
    first: u64,
    /// Number of nodes at the start (default: 3 to 7, chosen by the random seed)
    #[arg(long)]
    nodes: Option<usize>,
    /// Simulated minutes with faults
    #[arg(long, default_value_t = 5.0)]
    minutes: f64,
    /// Mean time between two client requests, in milliseconds; about half of the requests submit jobs (default: 250,
    /// 500 or 1000, chosen by the random seed)
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..), conflicts_with = "sabotage")]
    pace: Option<u32>,
    /// Plant every known bug in turn, and count the random seeds until the checkers find it
    #[arg(long, conflicts_with_all = ["seed", "seeds"])]
    sabotage: bool,
    /// With --sabotage: search for each bug this many times, each time with other random seeds
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..))]
    trials: u64,
    /// Plant this bug, named as in `src/protocol/sabotage.rs`
    #[arg(long, value_parser = bug_of, conflicts_with = "sabotage")]
    plant: Option<Bug>,
    /// Print only the summary and the violations, without the trace
    #[arg(long)]
    quiet: bool,
}

impl Arguments {
    fn run_of(&self, seed: u64) -> Run {
        let usual = Run::of(seed, self.minutes);
        Run { nodes: self.nodes.unwrap_or(usual.nodes), pace_ms: self.pace, planted: self.plant, ..usual }
    }
}

const NO_BUGS: &str = "planted bugs need the option `--features sabotage` of cargo";

fn bug_of(name: &str) -> Result<Bug, String> {
    if !cfg!(feature = "sabotage") {
        return Err(NO_BUGS.to_owned());
    }
    let known = || Bug::SEARCHED.iter().map(|bug| format!("{bug:?}")).collect::<Vec<_>>().join(", ");
    let bug = Bug::SEARCHED.iter().find(|bug| format!("{bug:?}") == name);
    bug.copied().ok_or_else(|| format!("unknown bug `{name}`; the known ones are: {}", known()))
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    if arguments.sabotage {
        return search_for_bugs(&arguments);
    }
    match (arguments.seed, arguments.seeds) {
        (Some(seed), _) => replay(&arguments, seed),
        (None, seeds) => explore_many(&arguments, seeds.unwrap_or(1)),
    }
}

fn replay(arguments: &Arguments, seed: u64) -> ExitCode {
    let trace = if arguments.quiet { Trace::Off } else { Trace::Print };
    let world = explore(arguments.run_of(seed), trace);
    let findings = &world.findings;
    println!(
        "{:.0} simulated seconds, {} events, {} jobs, {} pods, {} exceptions, {} violations",
        world.now.as_secs_f64(),
        world.steps,
        world.clients.jobs.len(),
        world.ledger.runs.len(),
        findings.cases.excused(),
        findings.violations.len(),
    );
    for violation in &findings.violations {
        println!("{violation}");
    }
    exit_code(findings.violations.is_empty())
}

#[cfg(feature = "sabotage")]
fn search_for_bugs(arguments: &Arguments) -> ExitCode {
    let options = sabotage::SearchOptions { minutes: arguments.minutes, trials: arguments.trials, max_seeds: 100 };
    // A panic of the broken protocol counts as a find, so its message is not printed.
    std::panic::set_hook(Box::new(|_| {}));
    let caught = sabotage::search_all(options, |one| eprintln!("{:?}: {:?} seeds", one.bug, one.seeds));
    print!("{}", sabotage::table(&caught, options));
    let missed = caught.iter().filter(|one| !one.found_in_all_trials()).count();
    println!("{} bugs, of which {missed} were not found in every trial", caught.len());
    exit_code(missed == 0)
}

#[cfg(not(feature = "sabotage"))]
fn search_for_bugs(_arguments: &Arguments) -> ExitCode {
    eprintln!("error: {NO_BUGS}");
    ExitCode::FAILURE
}

/// How often progress is printed if the output is not a terminal.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(30);

fn explore_many(arguments: &Arguments, seeds: u64) -> ExitCode {
    let begun = Instant::now();
    let watched = std::io::stderr().is_terminal();
    let mut told = begun;
    let mut failed = 0_u64;
    let tally = fleet::explore_all(
        arguments.first..arguments.first + seeds,
        |seed| arguments.run_of(seed),
        |so_far, outcome| {
            if let Err(text) = outcome {
                failed += 1;
                println!("{text}");
            }
            let now = Instant::now();
            if watched {
                eprint!("\r{}", progress(so_far, seeds, now - begun));
            } else if now - told > PROGRESS_INTERVAL {
                told = now;
                eprintln!("{}", progress(so_far, seeds, now - begun));
            }
        },
    );
    if watched {
        eprintln!();
    }
    println!("{tally}\n\n{}\n", tally.cases);
    let took = begun.elapsed().as_secs_f64();
    println!("{:.0} simulated seconds per second, in {took:.0} s", tally.simulated.as_secs_f64() / took);
    println!("{failed} of {seeds} seeds failed");
    // A planted bug ends most runs early, or changes what the checkers see.
    let faults = if arguments.plant.is_none() { tally.cases.faults(seeds) } else { Vec::new() };
    for fault in &faults {
        println!("{fault}");
    }
    exit_code(failed == 0 && faults.is_empty())
}

fn progress(tally: &Tally, of: u64, took: Duration) -> String {
    let rate = tally.simulated.as_secs_f64() / took.as_secs_f64().max(0.001);
    let hours = tally.simulated.as_secs_f64() / 3_600.0;
    format!("{} of {of} seeds, {hours:.1} simulated hours, {rate:.0} simulated seconds per second", tally.seeds)
}

fn exit_code(is_good: bool) -> ExitCode {
    if is_good { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
