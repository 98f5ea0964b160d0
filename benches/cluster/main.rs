//! Measures the speed of clusters of real node processes, and compares it with the machine's limits and other systems.
//!
//! - The nodes run the release build on loopback.
//! - Each figure that depends on the machine is measured in turn with its limit and with other systems: one round of
//!   each, then the next round. Their ratio is more reliable on a busy machine than the figures themselves.
//! - A system that is not installed is skipped, and named below the table.
//! - "Durable" means that a job is synced to the disks of as many nodes as there are replicas before it is
//!   acknowledged.
//!
//! ```text
//! cargo bench --bench cluster -- [--only WORD] [--rounds 5] [--scale] [--charts target/charts]
//! ```
#![allow(
    clippy::disallowed_methods,
    clippy::print_stdout,
    clippy::unwrap_used,
    reason = "a benchmark may read the clock, print and panic"
)]
#![allow(unreachable_pub, reason = "this program consists of several files")]

mod charts;
mod failover;
mod handlers;
mod http;
mod known;
mod latency;
mod limits;
mod nodes;
mod overload;
mod peers;
mod rounds;
mod slots;
mod submits;
mod table;
mod throughput;
mod tunnels;
mod workloads;

use std::path::PathBuf;

use clap::Parser;

use charts::Chart;
use table::{Table, machine};

#[derive(Debug, Parser)]
struct Arguments {
    /// Run only the measurements whose name contains one of these words
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// Number of rounds for each measurement
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Number of times that a node is killed, and number of times that a node is frozen
    #[arg(long, default_value_t = 20)]
    deaths: usize,
    /// Number of stored jobs for the measurements of memory and start time, and of tasks in the very large array
    #[arg(long, default_value_t = 1_000_000)]
    jobs: usize,
    /// Also measure how the cost grows with the number of nodes, of stored jobs, and of jobs in a request
    #[arg(long)]
    scale: bool,
    /// Folder for the charts that --scale draws
    #[arg(long, default_value = "target/charts")]
    charts: PathBuf,
    /// Ignored; `cargo bench` passes it
    #[arg(long, hide = true)]
    bench: bool,
}

impl Arguments {
    fn wants(&self, name: &str) -> bool {
        self.only.is_empty() || self.only.iter().any(|word| name.contains(word.as_str()))
    }
}

type Measurement = fn(&Arguments, &mut Table) -> anyhow::Result<()>;
type Growth = fn(&Arguments) -> anyhow::Result<Chart>;

/// All measurements, by name.
const MEASUREMENTS: [(&str, Measurement); 16] = [
    ("throughput", |arguments, table| throughput::processes(arguments.rounds, table)),
    ("arrays", |arguments, table| workloads::arrays(arguments.rounds, table)),
    ("slots", |arguments, table| slots::busy(arguments.rounds, table)),
    ("million", |arguments, table| workloads::large_array(arguments.jobs, table)),
    ("lists", |arguments, table| workloads::lists(arguments.rounds, table)),
    ("handlers", |arguments, table| handlers::throughput(arguments.rounds, table)),
    ("submits", |arguments, table| submits::rates(arguments.rounds, table)),
    ("latency", |arguments, table| latency::idle(arguments.rounds, table)),
    ("ranks", |arguments, table| rounds::start(arguments.rounds, table)),
    ("logs", |arguments, table| latency::logs(arguments.rounds, table)),
    ("tunnels", |arguments, table| tunnels::speed(arguments.rounds, table)),
    ("failover", |arguments, table| failover::measure(arguments.deaths, table)),
    ("known", |arguments, table| known::jobs(arguments.rounds, arguments.jobs, table)),
    ("idle", |arguments, table| known::idle(arguments.rounds, table)),
    ("sleepers", |arguments, table| known::sleepers(arguments.rounds, table)),
    ("overload", |arguments, table| overload::three_times(arguments.rounds, table)),
];

/// The measurements for `--scale`, by name. Each draws a chart.
const GROWTHS: [(&str, Growth); 3] = [
    ("nodes", |_| throughput::by_nodes()),
    ("requests", |_| submits::by_request_size()),
    ("jobs", |arguments| known::by_jobs(arguments.jobs)),
];

fn main() -> anyhow::Result<()> {
    let arguments = Arguments::parse();
    println!("{}", machine());
    let mut table = Table::default();
    for (name, measure) in MEASUREMENTS.iter().filter(|(name, _)| arguments.wants(name)) {
        println!("\n{name}");
        if let Err(error) = measure(&arguments, &mut table) {
            println!("{name} failed: {error:#}");
        }
    }
    if arguments.scale {
        std::fs::create_dir_all(&arguments.charts)?;
        for (name, measure) in GROWTHS.iter().filter(|(name, _)| arguments.wants(name)) {
            println!("\nby {name}");
            let chart = measure(&arguments)?;
            chart.draw(&arguments.charts.join(format!("{name}.svg")))?;
            println!("{}", chart.summary());
        }
    }
    println!("\n{table}\n{}", machine());
    Ok(())
}
