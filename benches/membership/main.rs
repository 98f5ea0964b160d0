//! Measures how fast the nodes of a real cluster detect changes of their members, and what an idle node and a task cost.
//!
//! The benchmark starts nodes of the release build on loopback. It freezes a node (SIGSTOP), kills one (SIGKILL), lets
//! one leave, and changes the status of one. It measures the time until the last of the other nodes has logged the
//! change. It reads the nodes' logs while they are written, and sends the nodes no requests meanwhile.
//!
//! If HashiCorp's Serf is installed, the benchmark measures the same number of its agents in the same way.
//!
//! With `--slow-clocks`, it measures only the start, with nodes whose clocks run slower: see [`slow_clocks`].
//!
//! ```text
//! cargo bench --bench membership -- [--nodes 50,100,200] [--rounds 3] [--only WORD] [--idle 30] \
//!     [--array MINUTES] [--overload MINUTES] [--without-serf] [--slow-clocks FACTOR] [--program BINARY]
//! ```
#![allow(
    clippy::disallowed_methods,
    clippy::print_stdout,
    clippy::unwrap_used,
    reason = "a benchmark may read the clock, print and panic"
)]
#![allow(unreachable_pub, reason = "this program consists of several files")]

mod cluster;
mod flockwork;
mod serf;
mod slow_clocks;
mod table;
mod usage;

use std::path::PathBuf;
use std::time::Duration;

use clap::Parser;

use cluster::{Cluster, System};
use slow_clocks::SlowClocks;
use table::{Column, machine};
use usage::{Usage, cpu_ms, memory_kb};

/// For so long after all nodes see each other, their CPU time counts as joining. They take their partitions over meanwhile.
const END_OF_JOIN: Duration = Duration::from_secs(5);

#[derive(Debug, Parser)]
struct Arguments {
    /// Numbers of nodes; each gets a table
    #[arg(long, value_delimiter = ',', default_value = "50,100,200")]
    nodes: Vec<usize>,
    /// Number of times that each fault is measured
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Number of times that each fault is measured with Serf, which takes longer to detect faults
    #[arg(long, default_value_t = 1)]
    serf_rounds: usize,
    /// Time for which the idle cluster is measured, in seconds
    #[arg(long, default_value_t = 30)]
    idle: u64,
    /// Time in minutes for which an array of `sleep 5` uses all slots
    #[arg(long, default_value_t = 0.5)]
    array: f64,
    /// Time at the end, in minutes, during which other processes need twice the CPU time that the machine has
    #[arg(long, default_value_t = 0.0)]
    overload: f64,
    /// Measure only this fault: frozen, killed, change or leave
    #[arg(long, value_name = "WORD")]
    only: Option<String>,
    /// Measure only the idle cluster and the overload
    #[arg(long)]
    no_faults: bool,
    /// Do not measure Serf even if it is installed
    #[arg(long)]
    without_serf: bool,
    /// Measure only the start, without Serf, and let the clocks of the nodes run this many times slower; needs cc
    #[arg(long, value_name = "FACTOR", value_parser = clap::value_parser!(u32).range(1..=100))]
    slow_clocks: Option<u32>,
    /// The flockwork that the nodes run
    #[arg(long, value_name = "BINARY", default_value = env!("CARGO_BIN_EXE_flockwork"))]
    program: PathBuf,
    /// Ignored; `cargo bench` passes it
    #[arg(long, hide = true)]
    bench: bool,
}

fn main() {
    let arguments = Arguments::parse();
    println!("{}", machine());
    for &nodes in &arguments.nodes {
        let columns = match arguments.slow_clocks {
            Some(factor) => vec![measure_slow_start(nodes, factor, &arguments)],
            None => compare(nodes, &arguments),
        };
        println!("\n{}", table::markdown_table(nodes, &columns));
        println!("{}", machine());
    }
}

fn measure_slow_start(nodes: usize, factor: u32, arguments: &Arguments) -> Column {
    println!("the clocks of the nodes run {factor} times slower; times are by these clocks, and CPU times are real");
    let clocks = SlowClocks::new(factor, &arguments.program);
    let system = flockwork::Flockwork::new(&arguments.program, nodes, Some(clocks));
    let mut column = Column::new(system.name());
    let mut cluster = Cluster::new(&system, nodes);
    measure_start(&mut cluster, factor, &mut column);
    column.add_row("false downs until then", cluster.false_downs().to_string());
    column
}

/// Starts the processes, whose clocks run `slowdown` times slower than real time.
fn measure_start(cluster: &mut Cluster<'_>, slowdown: u32, column: &mut Column) {
    column.add_times("all see all, from the last start", vec![cluster.join(slowdown)]);
    cluster.settle(END_OF_JOIN * slowdown);
    let times: Vec<f64> = cluster.pids().into_iter().map(cpu_ms).collect();
    let mean = times.iter().sum::<f64>() / times.len() as f64;
    column.add_row("joining: CPU time of a node, and of the seed", format!("{mean:.0} ms, {:.0} ms", times[0]));
}

fn compare(nodes: usize, arguments: &Arguments) -> Vec<Column> {
    // Serf comes first, because the guards of hundreds of killed nodes keep the machine busy for minutes.
    let mut columns = Vec::new();
    if !arguments.without_serf {
        match serf::Serf::find(nodes) {
            Some(serf) => columns.push(measure(&serf, nodes, arguments, arguments.serf_rounds)),
            None => println!("serf: not installed"),
        }
    }
    let system = flockwork::Flockwork::new(&arguments.program, nodes, None);
    columns.insert(0, measure(&system, nodes, arguments, arguments.rounds));
    columns
}

/// Injects a fault into the node with this index. Returns the time until the last of the other nodes has detected it.
type Fault = fn(&mut Cluster<'_>, usize) -> Option<Duration>;

/// Runs all measurements of one system.
fn measure(system: &dyn System, nodes: usize, arguments: &Arguments, rounds: usize) -> Column {
    let mut column = Column::new(system.name());
    let mut cluster = Cluster::new(system, nodes);
    measure_start(&mut cluster, 1, &mut column);
    // The first handshakes and comparisons belong to the start.
    cluster.settle(Duration::from_secs(25) + Duration::from_millis(100) * nodes as u32);
    let pids = cluster.pids();
    let (idle, _) = Usage::during(&pids, || cluster.settle(Duration::from_secs(arguments.idle)));
    column.add_row("idle: one second of a node", idle.to_string());
    let mean_mb = |field| pids.iter().map(|pid| memory_kb(*pid, field)).sum::<u64>() as f64 / 1_024.0 / nodes as f64;
    let memory = format!("{:.1} MB, {:.1} MB", mean_mb("VmRSS:"), mean_mb("RssAnon:"));
    column.add_row("idle: memory of a node (RSS, of which its own)", memory);
    column.add_row("false downs until then", cluster.false_downs().to_string());
    if arguments.array > 0.0 {
        let (downs, mut array) = (cluster.false_downs(), None);
        let (busy, seconds) =
            Usage::during(&pids, || array = system.run_array(Duration::from_secs_f64(arguments.array * 60.0)));
        if let Some((tasks, ideal)) = array {
            let of_task = busy.above(idle, tasks as f64 / seconds / nodes as f64);
            column.add_row("array: one task, on all nodes together, above idle", of_task.to_string());
            cluster.settle(Duration::from_secs(5));
            column.add_row("array: ideal time over real time", format!("{:.0}%", 100.0 * ideal / seconds));
            column.add_row("array: false downs", (cluster.false_downs() - downs).to_string());
        }
    }
    if !arguments.no_faults {
        let victims: Vec<usize> = (0..rounds).map(|round| 1 + round * 7 % (nodes - 1)).collect();
        let faults: [(&str, Fault); 4] = [
            ("frozen (SIGSTOP)", |cluster, victim| cluster.freeze(victim)),
            ("killed (kill -9)", |cluster, victim| cluster.kill(victim)),
            ("an urgent change", |cluster, victim| cluster.change(victim)),
            ("a graceful leave", |cluster, victim| cluster.leave(victim)),
        ];
        let wanted = |name: &str| arguments.only.as_ref().is_none_or(|word| name.contains(word.as_str()));
        for (name, inject) in faults.into_iter().filter(|(name, _)| wanted(name)) {
            column.add_times(name, victims.iter().map(|victim| inject(&mut cluster, *victim)).collect());
        }
        column.add_row("false downs meanwhile", cluster.false_downs().to_string());
    }
    if arguments.overload > 0.0 {
        let overload = cluster.overload(Duration::from_secs_f64(arguments.overload * 60.0));
        column.add_row("overload: false downs", overload.false_downs.to_string());
        column.add_row("overload: suspicions", overload.suspicions.to_string());
    }
    column
}
