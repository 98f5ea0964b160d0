//! Replays a workload in virtual time, and prints its waits beside those under an ideal central scheduler.

use std::error::Error;
use std::io::IsTerminal;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;
use flockwork_simulation::workloads::report::{Figures, HEADER, chart};
use flockwork_simulation::workloads::{self, central};
use flockwork_simulation::world::{Options, World};

/// Replays jobs on four nodes with eight GPUs, beside an ideal central scheduler with backfill.
#[derive(Debug, Parser)]
struct Arguments {
    /// CSV with a header and the columns submit,seconds,gpus,limit,user[,nodes]; times are seconds (default: a random day)
    file: Option<PathBuf>,
    /// Random seeds, with one replay for each
    #[arg(long, value_delimiter = ',', default_value = "0")]
    seed: Vec<u64>,
    /// Inject a fault about every half hour, and check all promises at the end
    #[arg(long)]
    faults: bool,
    /// Draw the last replay as SVG
    #[arg(long, value_name = "FILE")]
    chart: Option<PathBuf>,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let outcome = arguments.seed.iter().try_for_each(|seed| replay(&arguments, *seed));
    outcome.inspect_err(|error| eprintln!("error: {error}")).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

fn replay(arguments: &Arguments, seed: u64) -> Result<(), Box<dyn Error>> {
    let mut world = World::new(Options { is_leisurely: !arguments.faults, ..workloads::options(seed) });
    let rows = match &arguments.file {
        Some(file) => std::fs::read_to_string(file)
            .map_err(|error| error.to_string())
            .and_then(|text| workloads::parse(&text))
            .map_err(|error| format!("{}: {error}", file.display()))?,
        None => world.draw_day(),
    };
    let is_watched = std::io::stderr().is_terminal();
    let starts = world.replay(&rows, |started| {
        if is_watched {
            eprint!("started: {started}/{}\r", rows.len());
        }
    });
    if arguments.faults && starts.is_some() {
        world.heal_and_check();
    }
    if let Some(file) = &arguments.chart {
        std::fs::write(file, chart(&world)?)?;
    }
    world.findings.violations.iter().for_each(|violation| println!("{violation}"));
    let starts = starts.filter(|_| world.findings.violations.is_empty()).ok_or(format!("seed {seed} has failed"))?;
    println!(
        "{HEADER}\ncentral  {}\nflockwork{}",
        Figures::of(&rows, &central::starts(&rows)),
        Figures::of(&rows, &starts)
    );
    Ok(())
}
