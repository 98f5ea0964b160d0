//! Measures how many processes that do nothing a cluster runs per second, from their submit to their ends.

use std::time::Instant;

use serde_json::json;

use crate::charts::{Chart, Line};
use crate::limits;
use crate::nodes::{Nodes, Times, expect, times_of};
use crate::peers;
use crate::table::{Spread, Table};

/// Jobs in a round. They take a few seconds.
const JOBS: usize = 4_000;
/// Processes that a node runs at the same time: enough to keep the CPUs busy while some wait for the disk.
const SLOTS: usize = 16;
/// Jobs in one request.
const REQUEST: usize = 1_000;

/// Measures one node, and three nodes with three replicas, in turn with the machine's limit and xargs.
pub fn processes(rounds: usize, table: &mut Table) -> anyhow::Result<()> {
    let single = Nodes::start(1, &format!("--replicas 1 --slots {SLOTS}"))?;
    let three = Nodes::start(3, "--replicas 3 --slots 2")?;
    run(&single, JOBS / 4)?;
    run(&three, JOBS / 4)?;
    let (mut limit, mut of_one, mut of_three, mut of_xargs) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    let (mut times_of_limit, mut times_of_one, mut times_of_three) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..rounds {
        let myself = i32::try_from(std::process::id())?;
        let before = times_of(myself)?;
        limit.push(limits::spawns(JOBS));
        times_of_limit.push(times_of(myself)? - before);
        of_one.push(run_timed(&single, &mut times_of_one)?);
        of_three.push(run_timed(&three, &mut times_of_three)?);
        of_xargs.extend(table.unless_skipped("xargs", peers::xargs(2, JOBS, &["/bin/true"])));
    }
    table.rates("no-op processes, 1 durable node", &of_one, "the spawn limit", &limit);
    table.rates("no-op processes, 3 nodes, R=3", &of_three, "the spawn limit", &limit);
    table.rates_of_peer("no-op processes, xargs -P2", &of_xargs, "the spawn limit", &limit);
    // On a busy machine the CPU time is more reliable than the rate.
    let measured =
        [("the spawn limit", times_of_limit), ("1 durable node", times_of_one), ("3 nodes, R=3", times_of_three)];
    for (whose, times) in measured {
        let a_job = |part: fn(Times) -> f64| {
            let of_rounds: Vec<f64> = times.iter().map(|times| part(*times) * 1e3 / JOBS as f64).collect();
            Spread::of(&of_rounds, 2).median
        };
        let (all, children) = (a_job(Times::all), a_job(|times| times.children));
        let (own, guard) = (a_job(|times| times.own), a_job(|times| times.guard));
        let beside = format!("the process {children:.2}, its parent {own:.2}, the guard {guard:.2}");
        table.add_row(&format!("processor time of a no-op process, {whose}"), format!("{all:.2} ms"), beside);
    }
    Ok(())
}

/// Calls [`run`], and adds the CPU time of all nodes to `times`.
fn run_timed(nodes: &Nodes, times: &mut Vec<Times>) -> anyhow::Result<f64> {
    let so_far =
        || (0..nodes.len()).try_fold(Times::default(), |sum, node| anyhow::Ok(sum + nodes.processor_times(node)?));
    let before = so_far()?;
    let rate = run(nodes, JOBS)?;
    times.push(so_far()? - before);
    Ok(rate)
}

/// Submits `count` jobs that do nothing, in equal parts to all nodes, and waits until they have ended. Returns the jobs
/// per second.
pub fn run(nodes: &Nodes, count: usize) -> anyhow::Result<f64> {
    let request = json!(vec![json!({"command": ["/bin/true"]}); REQUEST.min(count)]);
    let begun = Instant::now();
    for at in 0..count.div_ceil(REQUEST) {
        let (status, answer) = nodes.connect(at % nodes.len())?.submit(&request)?;
        expect(status, &answer)?;
    }
    for place in 0..nodes.len() {
        nodes.all_ended(place)?;
    }
    Ok(count as f64 / begun.elapsed().as_secs_f64())
}

/// Draws the rate by the number of nodes. They share one machine.
pub fn by_nodes() -> anyhow::Result<Chart> {
    let mut chart = Chart::new("No-op processes, by nodes on one machine", "nodes (R = 3, or all)", "jobs/s");
    let (mut rates, mut limit) = (Line::new("flockwork"), Line::new("spawn limit"));
    for count in [1, 3, 5, 10] {
        let slots = (SLOTS / count).max(2);
        let nodes = Nodes::start(count, &format!("--replicas {} --slots {slots}", count.min(3)))?;
        run(&nodes, JOBS / 4)?;
        let mut of_rounds: Vec<(f64, f64)> = Vec::new();
        for _ in 0..3 {
            of_rounds.push((run(&nodes, JOBS)?, limits::spawns(JOBS)));
        }
        of_rounds.sort_by(|a, b| (a.0 / a.1).total_cmp(&(b.0 / b.1)));
        let (rate, spawns) = of_rounds[1];
        rates.add(count as f64, rate);
        limit.add(count as f64, spawns);
    }
    chart.lines = vec![rates, limit];
    Ok(chart)
}
