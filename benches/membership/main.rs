//! Measures how fast the nodes of a real cluster detect changes of their members, and what an idle node costs.
//!
//! The benchmark starts nodes of the release build on loopback. It freezes a node (SIGSTOP), kills one (SIGKILL), lets
//! one leave, and changes the status of one. It measures the time until the last of the other nodes has logged the
//! change. It reads the nodes' logs while they are written, and sends the nodes no requests meanwhile.
//!
//! If HashiCorp's Serf is installed, the benchmark measures the same number of its agents in the same way.
//!
//! ```text
//! cargo bench --bench membership -- [--nodes 24] [--rounds 20] [--only WORD] [--idle 60] \
//!     [--array MINUTES] [--overload MINUTES] [--without-serf]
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
mod table;

use std::time::Duration;

use clap::Parser;

use cluster::{Cluster, System};
use table::{Column, machine};

#[derive(Debug, Parser)]
struct Arguments {
    /// Number of nodes
    #[arg(long, default_value_t = 24)]
    nodes: usize,
    /// Number of times that each fault is measured
    #[arg(long, default_value_t = 20)]
    rounds: usize,
    /// Number of times that each fault is measured with Serf, which takes longer to detect faults
    #[arg(long, default_value_t = 5)]
    serf_rounds: usize,
    /// Time for which the idle cluster is measured, in seconds
    #[arg(long, default_value_t = 60)]
    idle: u64,
    /// Time in minutes for which an array of `sleep 5` uses all slots
    #[arg(long, default_value_t = 0.0)]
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
    /// Ignored; `cargo bench` passes it
    #[arg(long, hide = true)]
    bench: bool,
}

fn main() {
    let arguments = Arguments::parse();
    println!("{}", machine());
    // Serf comes first, because the guards of hundreds of killed nodes keep the machine busy for minutes.
    let mut columns = Vec::new();
    if !arguments.without_serf {
        match serf::Serf::find(arguments.nodes) {
            Some(serf) => columns.push(measure(&serf, &arguments, arguments.serf_rounds)),
            None => println!("serf: not installed"),
        }
    }
    columns.insert(0, measure(&flockwork::Flockwork::new(arguments.nodes), &arguments, arguments.rounds));
    println!("\n{}", table::markdown_table(arguments.nodes, &columns));
    println!("{}", machine());
}

/// Injects a fault into the node with this index. Returns the time until the last of the other nodes has detected it.
type Fault = fn(&mut Cluster<'_>, usize) -> Option<Duration>;

/// Runs all measurements of one system.
fn measure(system: &dyn System, arguments: &Arguments, rounds: usize) -> Column {
    let mut column = Column::new(system.name());
    let mut cluster = Cluster::new(system, arguments.nodes);
    column.add_times("all see all, from the last start", vec![cluster.join()]);
    // A node opens a connection when it first probes a member. These handshakes belong to the start.
    cluster.settle(Duration::from_secs(8) + Duration::from_millis(400) * arguments.nodes as u32);
    let idle = cluster.idle(Duration::from_secs(arguments.idle));
    column.add_row("idle: CPU a node, ms/s", format!("{:.2}", idle.cpu_ms_per_s));
    let (rss, own) = (idle.rss_mb, idle.own_mb);
    column.add_row("idle: memory a node (median RSS, of which its own)", format!("{rss:.1} MB, {own:.1} MB"));
    column.add_row("idle: traffic a node", idle.traffic);
    column.add_row("idle: loopback traffic a node, with headers", format!("{:.0} B/s", idle.loopback_bytes_per_s));
    column.add_row("false downs until then", cluster.false_downs().to_string());
    if arguments.array > 0.0 {
        let downs = cluster.false_downs();
        if let Some(busy) = system.run_array(Duration::from_secs_f64(arguments.array * 60.0)) {
            cluster.settle(Duration::from_secs(5));
            column.add_row("array: ideal time over real time", format!("{:.0}%", busy * 100.0));
            column.add_row("array: false downs", (cluster.false_downs() - downs).to_string());
        }
    }
    if !arguments.no_faults {
        let victims: Vec<usize> = (0..rounds).map(|round| 1 + round * 7 % (arguments.nodes - 1)).collect();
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
