//! This program measures flockwork's failure detection in simulated time, with up to 1,000 members.
//!
//! ```text
//! cargo run --release --features simulation --example membership_lab -- lifeguard
//! cargo run --release --features simulation --example membership_lab -- thousand
//! cargo run --release --features simulation --example membership_lab -- grow --charts docs/charts
//! cargo run --release --features simulation --example membership_lab -- soak --seeds 20000
//! cargo run --release --features simulation --example membership_lab -- planted
//! ```
//!
//! - `lifeguard` repeats the experiment of the Lifeguard paper (arXiv 1707.00788, section V): some of 128 members stall
//!   or freeze repeatedly. It counts how often healthy members are declared down, and measures how fast the faulty ones
//!   are detected, with and without Lifeguard's rules.
//! - `thousand` measures detection time and traffic among 1,000 members. Then it splits them into two halves by a
//!   network partition, and heals the partition.
//! - `grow` draws a chart of detection time and traffic by the number of members.
//! - `soak` injects random faults into small clusters, one cluster for each random seed. Afterwards it checks that all
//!   cluster views are correct.
//! - `planted` disables one rule at a time and counts how many random seeds `soak` needs to find the bug.
#![allow(clippy::disallowed_methods, reason = "the program prints how long it took")]
#![allow(unreachable_pub, reason = "one program in several files")]

#[path = "../../benches/cluster/charts.rs"]
mod charts;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::{Parser, Subcommand};
use flockwork_model::member::MemberState;
use flockwork_protocol::membership::Rules;
use flockwork_protocol::membership::simulation::{HostId, Network, Process, World};
use flockwork_protocol::membership::soak::soak;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use charts::{Chart, Line};

#[derive(Debug, Parser)]
struct Arguments {
    #[command(subcommand)]
    experiment: Experiment,
}

#[derive(Debug, Subcommand)]
enum Experiment {
    /// Compare detection with and without Lifeguard's rules while members stall or freeze repeatedly
    Lifeguard {
        /// Number of members
        #[arg(long, default_value_t = 128)]
        members: usize,
        /// Length of each run, in simulated seconds
        #[arg(long, default_value_t = 120)]
        seconds: u64,
        /// Number of runs with each setting, each with its own random seed
        #[arg(long, default_value_t = 3)]
        seeds: u64,
    },
    /// Measure detection and traffic with many members, and a network partition into two halves
    Thousand {
        /// Number of members
        #[arg(long, default_value_t = 1_000)]
        members: usize,
    },
    /// Draw a chart of detection time and traffic by the number of members
    Grow {
        /// Folder for the chart `members.svg`
        #[arg(long, default_value = "docs/charts")]
        charts: PathBuf,
    },
    /// Inject random faults, and check that all cluster views are correct afterwards
    Soak {
        /// Number of random seeds
        #[arg(long, default_value_t = 1_000)]
        seeds: u64,
        /// First random seed
        #[arg(long, default_value_t = 0)]
        from: u64,
    },
    /// Disable rules, and count how many random seeds `soak` needs to find each bug
    Planted {
        /// Number of searches for each bug, each with other random seeds
        #[arg(long, default_value_t = 21)]
        times: u64,
    },
}

fn main() -> ExitCode {
    let began = Instant::now();
    let good = match Arguments::parse().experiment {
        Experiment::Lifeguard { members, seconds, seeds } => lifeguard(members, Duration::from_secs(seconds), seeds),
        Experiment::Thousand { members } => thousand(members),
        Experiment::Grow { charts } => grow(&charts),
        Experiment::Soak { seeds, from } => soak_all(from..from + seeds),
        Experiment::Planted { times } => planted(times),
    };
    println!("({:.0} s)", began.elapsed().as_secs_f64());
    if good { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// A temporary fault of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Anomaly {
    /// The member sends and receives nothing, but its timers run, as in the experiment of the Lifeguard paper. There,
    /// members stop before they send and after they receive.
    Stall,
    /// The whole member is frozen, timers included, as after SIGSTOP.
    Freeze,
}

/// The result of one or more runs.
#[derive(Debug, Default)]
struct LabResult {
    /// How often any member declared a healthy member down.
    false_downs: usize,
    /// How often a healthy member declared a healthy member down; part of `false_downs`.
    false_downs_by_healthy: usize,
    /// For each anomaly, the time from its start until the first healthy member declared the faulty member down.
    first: Vec<Duration>,
    /// For each anomaly, the time until the last healthy member declared the faulty member down.
    last: Vec<Duration>,
}

impl LabResult {
    fn add(&mut self, other: Self) {
        self.false_downs += other.false_downs;
        self.false_downs_by_healthy += other.false_downs_by_healthy;
        self.first.extend(other.first);
        self.last.extend(other.last);
    }
}

/// Returns true if Lifeguard's rules reach both goals: at most a fiftieth of the false positives, and a detection time
/// of at most 1.1 times that without the rules.
fn lifeguard(members: usize, span: Duration, seeds: u64) -> bool {
    let off = Rules { lifeguard: false, ..Rules::default() };
    let kinds = [("off", off), ("on", Rules::default())];
    println!(
        "{members} members, {} s, {seeds} runs each; a faulty member fails for 0.25 to 20 s, works for 0.01 to 2 s, and \
         fails again\n",
        span.as_secs()
    );
    println!(
        "| anomaly | faulty members | Lifeguard | healthy members declared down | of these, by healthy members | first detection, median | last detection, median (count) |"
    );
    println!("|---|---|---|---|---|---|---|");
    let mut good = true;
    for anomaly in [Anomaly::Stall, Anomaly::Freeze] {
        let mut totals = [LabResult::default(), LabResult::default()];
        for faulty in [1, 4, 8, 16, 24, 32] {
            for (kind, (name, rules)) in kinds.iter().enumerate() {
                let mut sum = LabResult::default();
                let runs =
                    run_in_parallel(0..seeds, |seed| run_with_anomalies(seed, members, faulty, span, *rules, anomaly));
                runs.into_iter().for_each(|run| sum.add(run));
                println!("| {anomaly:?} | {faulty} | {name} | {}", table_cells(&sum));
                totals[kind].add(sum);
            }
        }
        let [off, on] = totals;
        println!("| {anomaly:?} | all | off | {}", table_cells(&off));
        println!("| {anomaly:?} | all | on | {}", table_cells(&on));
        let detection_time = |result: &LabResult| median(result.last.clone()).unwrap_or_default().as_secs_f64();
        good &= on.false_downs * 50 <= off.false_downs && detection_time(&on) <= detection_time(&off) * 1.1;
    }
    good
}

fn table_cells(result: &LabResult) -> String {
    format!(
        "{} | {} | {} | {} ({}) |",
        result.false_downs,
        result.false_downs_by_healthy,
        seconds(median(result.first.clone())),
        seconds(median(result.last.clone())),
        result.last.len(),
    )
}

/// Simulates one cluster in which the hosts 1 to `faulty` fail again and again.
///
/// Host 0 never fails, because all other hosts join through it.
fn run_with_anomalies(
    seed: u64,
    members: usize,
    faulty: usize,
    span: Duration,
    rules: Rules,
    anomaly: Anomaly,
) -> LabResult {
    let mut world = World::running_by(seed, members, rules);
    let mut rng = StdRng::seed_from_u64(seed ^ 0x0006_11fe);
    let begins_at = world.now;
    let is_healthy = |host: HostId| host == 0 || host > faulty;
    // For each faulty host, when it next fails or recovers.
    let mut next: Vec<Duration> =
        (0..faulty).map(|_| begins_at + Duration::from_secs_f64(rng.random_range(0.0..2.0))).collect();
    // All anomalies so far: host, start and end.
    let mut anomalies: Vec<(HostId, Duration, Duration)> = Vec::new();
    while world.now < begins_at + span {
        let (at, which) = next.iter().copied().zip(1..).min().expect("at least one host is faulty");
        world.run(at.saturating_sub(world.now));
        let is_over = world.is_stalled(which) || matches!(world.hosts[which].process, Process::Frozen(..));
        match (anomaly, is_over) {
            (Anomaly::Stall, false) => world.stall(which),
            (Anomaly::Stall, true) => world.resume(which),
            (Anomaly::Freeze, false) => world.freeze(which),
            (Anomaly::Freeze, true) => world.thaw(which),
        }
        let lasts = Duration::from_secs_f64(rng.random_range(if is_over { 0.01..2.0 } else { 0.25..20.0 }));
        if !is_over {
            anomalies.push((which, world.now, world.now + lasts));
        }
        next[which - 1] = world.now + lasts;
    }
    let host_of = |node| world.hosts.iter().position(|host| host.id == node).expect("every member has a host");
    let mut result = LabResult::default();
    for down in &world.downs {
        if is_healthy(host_of(down.about)) {
            result.false_downs += 1;
            result.false_downs_by_healthy += usize::from(is_healthy(down.by));
        }
    }
    for (which, from, until) in anomalies {
        let id = world.hosts[which].id;
        let by_healthy = world.downs.iter().filter(|down| down.about == id && is_healthy(down.by));
        let times: Vec<Duration> =
            by_healthy.filter(|down| (from..until).contains(&down.at)).map(|down| down.at - from).collect();
        // Count an anomaly only if all healthy members detected it before it ended. Otherwise the time until the last
        // detection is unknown.
        if times.len() == members - faulty {
            result.first.extend(times.iter().min());
            result.last.extend(times.iter().max());
        }
    }
    result
}

/// Runs `experiment` with every random seed, on all processors.
fn run_in_parallel<T: Send>(seeds: std::ops::Range<u64>, experiment: impl Fn(u64) -> T + Sync) -> Vec<T> {
    let threads = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let experiment = &experiment;
    std::thread::scope(|scope| {
        let running: Vec<_> = (0..threads)
            .map(|first| {
                let seeds = seeds.clone().skip(first).step_by(threads);
                scope.spawn(move || seeds.map(experiment).collect::<Vec<T>>())
            })
            .collect();
        running.into_iter().flat_map(|thread| thread.join().expect("no run panics")).collect()
    })
}

fn thousand(members: usize) -> bool {
    let mut world = World::running(1, members);
    println!("all {members} members see each other after {}", seconds(Some(world.now)));

    let (packets, handshakes) = idle_traffic(&mut world);
    println!("idle: {packets:.1} probe packets and {handshakes:.1} gossip handshakes per node and second");
    let (first, last) = match freeze_detection_times(&mut world) {
        Ok(times) => times,
        Err(error) => {
            println!("{error}");
            return false;
        }
    };
    println!(
        "frozen member: the first member detects it after {}, the last one after {} (medians of {FREEZES})",
        seconds(median(first)),
        seconds(median(last))
    );

    let all_hosts: Vec<HostId> = (0..members).collect();
    let (left, right) = all_hosts.split_at(members / 2);
    world.cut(left, right, true);
    let at = world.now;
    for side in [left, right] {
        if let Err(error) = world.run_until_side_agreed(side, Duration::from_secs(240)) {
            println!("network partition: the views of one half are still wrong after 240 s: {error}");
            return false;
        }
    }
    println!("network partition: all views in both halves are correct after {}", seconds(Some(world.now - at)));
    world.run(Duration::from_secs(30));
    world.cut(left, right, false);
    match world.run_until_agreed(Duration::from_secs(60)) {
        Ok(took) => {
            let alive = world.state(0, members - 1) == Some(MemberState::Alive);
            let count = members * members;
            println!("healed: all {count} member states are correct after {} ({alive})", seconds(Some(took)));
            alive
        }
        Err(error) => {
            println!("healed: some views are still wrong after 60 s: {error}");
            false
        }
    }
}

/// Returns the numbers of probe packets and of gossip handshakes per node and second in an idle cluster.
fn idle_traffic(world: &mut World) -> (f64, f64) {
    let (packets, handshakes, at) = (world.packets, world.handshakes, world.now);
    world.run(Duration::from_secs(30));
    let per_node_second = (world.now - at).as_secs_f64() * world.hosts.len() as f64;
    ((world.packets - packets) as f64 / per_node_second, (world.handshakes - handshakes) as f64 / per_node_second)
}

/// Number of members that [`freeze_detection_times`] freezes.
const FREEZES: usize = 5;

/// Freezes and resumes some members, one after the other. Returns for each freeze the time until the first and until
/// the last of the other members declared the frozen one down.
fn freeze_detection_times(world: &mut World) -> Result<(Vec<Duration>, Vec<Duration>), String> {
    let (mut first, mut last) = (Vec::new(), Vec::new());
    for round in 0..FREEZES {
        let victim = (10 + round * 7) % world.hosts.len();
        let at = world.now;
        world.downs.clear();
        world.freeze(victim);
        world.run_until_agreed(Duration::from_secs(60))?;
        first.extend(world.downs.iter().map(|down| down.at - at).min());
        last.extend(world.downs.iter().map(|down| down.at - at).max());
        world.thaw(victim);
        world.run_until_agreed(Duration::from_secs(60))?;
    }
    Ok((first, last))
}

fn grow(folder: &Path) -> bool {
    let mut chart = Chart::new("Membership, by simulated members", "members", "seconds; number per node per second");
    let mut detection = Line::new("frozen member detected by all, s");
    let mut packets = Line::new("idle: probe packets per node per s");
    let mut handshakes = Line::new("idle: gossip handshakes per node per s");
    for members in [10, 30, 100, 300, 1_000] {
        let mut world = World::running(1, members);
        let (of_probes, of_gossip) = idle_traffic(&mut world);
        match freeze_detection_times(&mut world) {
            Ok((_, last)) => detection.add(members as f64, median(last).unwrap_or_default().as_secs_f64()),
            Err(error) => {
                println!("{error}");
                return false;
            }
        }
        packets.add(members as f64, of_probes);
        handshakes.add(members as f64, of_gossip);
    }
    chart.lines = vec![detection, packets, handshakes];
    chart.is_logarithmic = true;
    let created = std::fs::create_dir_all(folder).map_err(anyhow::Error::from);
    if let Err(error) = created.and_then(|()| chart.draw(&folder.join("members.svg"))) {
        println!("cannot draw {}: {error:#}", folder.join("members.svg").display());
        return false;
    }
    println!("{}", chart.summary());
    true
}

fn soak_all(seeds: std::ops::Range<u64>) -> bool {
    let outcomes = run_in_parallel(seeds, |seed| (seed, soak(seed, Rules::default(), |_| {})));
    let count = outcomes.len();
    let failures: Vec<(u64, String)> =
        outcomes.into_iter().filter_map(|(seed, outcome)| Some((seed, outcome.err()?))).collect();
    for (seed, error) in &failures {
        println!("seed {seed}: {error}\n  replay: membership_lab soak --seeds 1 --from {seed}");
    }
    println!("{count} seeds, {} failures", failures.len());
    failures.is_empty()
}

/// Limit for the random seeds in one search for a planted bug. If none of them fails, the bug was missed.
const MAX_SEEDS: u64 = 500;

/// Plants a bug in the simulated network.
type Plant = fn(&mut Network);

fn planted(times: u64) -> bool {
    let correct = Rules::default();
    let bugs: [(&str, Rules, Plant); 3] = [
        ("suspects do not refute", Rules { refutation: false, ..correct }, |_| {}),
        ("gossip is not compared", correct, |network| network.without_comparison = true),
        ("no local health", Rules { lifeguard: false, ..correct }, |_| {}),
    ];
    println!("| planted bug | seeds until it is found: median, maximum |\n|---|---|");
    let mut good = true;
    for (name, rules, plant) in bugs {
        let needed = run_in_parallel(0..times, |time| {
            let first = 1_000_000 + time * MAX_SEEDS;
            (first..first + MAX_SEEDS).position(|seed| soak(seed, rules, plant).is_err()).map(|at| at + 1)
        });
        let mut found: Vec<usize> = needed.iter().flatten().copied().collect();
        found.sort_unstable();
        let missed = needed.len() - found.len();
        good &= missed == 0;
        match (missed, found.get(found.len() / 2), found.last()) {
            (0, Some(median), Some(max)) => println!("| {name} | {median}, {max} |"),
            _ => println!("| {name} | missed in {missed} of {times} searches |"),
        }
    }
    good
}

fn median(mut times: Vec<Duration>) -> Option<Duration> {
    times.sort();
    times.get(times.len() / 2).copied()
}

fn seconds(time: Option<Duration>) -> String {
    time.map_or_else(|| "-".to_owned(), |time| format!("{:.2} s", time.as_secs_f64()))
}
