//! Measures in virtual time how busy one submit keeps clusters of several sizes. `docs/internals/performance.md` has the method.

#[path = "../../../benches/cluster/charts.rs"]
#[expect(dead_code, unreachable_pub, reason = "the benchmark of real nodes uses the rest")]
mod charts;

use std::collections::BTreeSet;
use std::io::IsTerminal;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::{Parser, ValueEnum};
use flockwork_model::array::Array;
use flockwork_model::request::JobDraft;
use flockwork_model::spec::Spec;
use flockwork_simulation::processors::Processors;
use flockwork_simulation::world::{Options, World};

use self::charts::{Chart, Line};

/// The allocator of the program.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const STEP: Duration = Duration::from_millis(20);
const TIMEOUT: Duration = Duration::from_secs(600);
/// As many as `flockwork submit -f` sends in one request.
const JOBS_PER_REQUEST: usize = 1_000;
const ARRAYS: usize = 8;

/// Fills simulated clusters with tasks, and charges each node for the time that it computes.
#[derive(Debug, Parser)]
struct Arguments {
    /// Sizes of the clusters
    #[arg(long, value_delimiter = ',', default_value = "4,16,50,200", value_parser = clap::value_parser!(u16).range(1..=4_096))]
    nodes: Vec<u16>,
    /// Slots of each node
    #[arg(long, default_value_t = 32, value_parser = clap::value_parser!(u32).range(1..))]
    slots: u32,
    /// Mean time of a task; each takes 0.5 to 1.5 times as long
    #[arg(long, default_value_t = 5_000, value_parser = clap::value_parser!(u64).range(2..))]
    task_ms: u64,
    /// Tasks for each slot
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u32).range(2..))]
    rounds: u32,
    /// Forms of the submit
    #[arg(long, value_delimiter = ',', default_value = "array,arrays,single")]
    forms: Vec<Form>,
    /// Virtual time for the time of the protocol, in percent; the part above 100 stands for IO
    #[arg(long, default_value_t = 300)]
    charge: u32,
    /// Draw the throughput as SVG
    #[arg(long, value_name = "FILE")]
    chart: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Form {
    /// One array
    Array,
    /// Eight arrays with different owners
    Arrays,
    /// Single jobs
    Single,
}

impl Form {
    fn name(self) -> &'static str {
        match self {
            Self::Array => "one array",
            Self::Arrays => "eight arrays",
            Self::Single => "single jobs",
        }
    }
}

fn main() -> anyhow::Result<()> {
    let arguments = Arguments::parse();
    let mut chart = Chart::new("Throughput by nodes (simulated)", "nodes", "tasks per second");
    let (mut lines, mut ideal) =
        (Vec::from_iter(arguments.forms.iter().map(|form| Line::new(form.name()))), Line::new("ideal"));
    for &nodes in &arguments.nodes {
        let ideal_rate = f64::from(nodes) * f64::from(arguments.slots) * 1e3 / arguments.task_ms as f64;
        for (form, line) in arguments.forms.iter().zip(&mut lines) {
            // Each form gets a new cluster, because the owners of ended jobs are busy sealing them.
            let mut world = cluster(nodes.into(), arguments.slots);
            line.add(nodes.into(), ideal_rate * busy_share(&mut world, &arguments, *form)?);
        }
        ideal.add(nodes.into(), ideal_rate);
    }
    (chart.lines, chart.is_logarithmic) = (lines.into_iter().chain([ideal]).collect(), true);
    arguments.chart.map_or(Ok(()), |file| chart.draw(&file))
}

fn cluster(nodes: usize, slots: u32) -> World {
    let options = Options { slots, partitions: 1_024, skew_ms: 50, is_benchmark: true, ..Options::new(1, nodes) };
    let mut world = World::new(options);
    world.network.delay_ms = (0.1, 0.5);
    if std::io::stderr().is_terminal() {
        eprint!("\x1b[Kstarting {nodes} nodes\r");
    }
    world.start_all_at_once();
    world
}

/// Splits the tasks into arrays, and gives each a key by which it gets an owner of its own, as far as there are nodes.
fn arrays_with_own_owners(world: &World, lines: &[String]) -> anyhow::Result<Vec<Spec>> {
    let ring = world.peer(0).context("no node")?.placement();
    let (mut arrays, mut owners) = (Vec::new(), BTreeSet::new());
    let mut keys = (0..).map(|number: u32| format!("part-{number}"));
    for part in lines.chunks(lines.len().div_ceil(ARRAYS)) {
        if owners.len() == world.nodes.len() {
            owners.clear();
        }
        let mut with_keys = keys.by_ref().map(|key| (Spec { key: Some(key.clone()), ..array_of(part) }, key));
        let owner_of = |spec: &Spec, key: &str| ring.preference_list(ring.partition_of(spec.id_with_key(key)))[0];
        arrays.extend(with_keys.find(|(spec, key)| owners.insert(owner_of(spec, key))).map(|(spec, _)| spec));
    }
    Ok(arrays)
}

fn sleep(time: &str) -> Spec {
    Spec { command: vec!["sleep".into(), time.into()], ..Spec::default() }
}

fn array_of(lines: &[String]) -> Spec {
    Spec { array: Some(Box::new(Array { lines: lines.to_vec(), ..Array::default() })), ..sleep("{}") }
}

/// Returns the share of busy slots from the submit to the last start. Until then, a task waits for each free slot.
fn busy_share(world: &mut World, arguments: &Arguments, form: Form) -> anyhow::Result<f64> {
    let nodes = world.nodes.len();
    world.run_unchecked_for(Duration::from_secs(2));
    let (slots, mean) = (nodes * arguments.slots as usize, arguments.task_ms);
    let tasks = slots * arguments.rounds as usize;
    let lines: Vec<String> = (0..tasks).map(|_| world.rng.number(mean / 2..mean * 3 / 2).to_string()).collect();
    let specs = match form {
        Form::Array => vec![array_of(&lines)],
        Form::Arrays => arrays_with_own_owners(world, &lines)?,
        Form::Single => lines.iter().map(|time| sleep(time)).collect(),
    };
    let charge = || Processors::with_real_time(nodes, f64::from(arguments.charge) / 100.0);
    let (begun, before) = (world.now, Vec::from_iter(world.processors.get_or_insert_with(charge).spent()));
    for some in specs.chunks(JOBS_PER_REQUEST) {
        some[0].validate()?;
        world.submit_drafts(0, some.iter().cloned().map(JobDraft::from).collect());
        world.run_unchecked_for(STEP);
    }
    wait_for(world, "started", tasks, |world| world.ledger.runs.len())?;

    let runs = world.ledger.runs.iter();
    let used: Duration = runs.filter_map(|run| Some(run.ended.unwrap_or(world.now) - run.started?)).sum();
    let share = used.div_duration_f64(world.now - begun) / slots as f64;
    let spent = world.processors.iter().flat_map(Processors::spent).zip(before);
    let for_task: Vec<Duration> = spent.map(|(now, before)| (now - before) / tasks as u32).collect();
    let (most, all) = (for_task.iter().max().context("no node")?, for_task.iter().sum::<Duration>());
    println!(
        "{nodes} nodes, {}: {:.0}% busy; a task takes {most:.0?} on the busiest node, {all:.0?} on all",
        form.name(),
        share * 100.0
    );
    Ok(share)
}

fn wait_for(world: &mut World, what: &str, wanted: usize, count: impl Fn(&World) -> usize) -> anyhow::Result<()> {
    let deadline = world.now + TIMEOUT;
    while count(world) < wanted {
        show_progress(world, deadline, what, count(world), wanted)?;
        world.run_unchecked_for(STEP);
    }
    Ok(())
}

fn show_progress(world: &World, deadline: Duration, what: &str, count: usize, wanted: usize) -> anyhow::Result<()> {
    ensure!(world.now < deadline, "{what}: only {count} of {wanted} after {TIMEOUT:?}");
    if std::io::stderr().is_terminal() {
        eprint!("\x1b[K{what}: {count}/{wanted} at {:.1?}\r", world.now);
    }
    Ok(())
}
