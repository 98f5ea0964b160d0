//! Measures how busy a cluster keeps its slots while jobs wait.

use std::time::Instant;

use serde_json::json;

use crate::nodes::{Nodes, expect};
use crate::table::{Spread, Table};
use crate::workloads::{flockwork, output_of};
use crate::{peers, throughput};

/// Measures `sleep 1` on 16 nodes with 32 slots each, and single jobs that do nothing on one node with two slots.
pub fn busy(rounds: usize, table: &mut Table) -> anyhow::Result<()> {
    let (count, slots, waves) = (16, 32, 8);
    let [mut of_array, mut of_jobs, mut of_no_ops, mut of_xargs] = [const { Vec::new() }; 4];
    for _ in 0..rounds {
        // New nodes for each figure, because nodes seal the records of ended jobs for a while.
        let start = || Nodes::start(count, &format!("--slots {slots}"));
        of_array.push(100.0 * waves as f64 / seconds_of_array(&start()?, count * slots * waves, "1")?);
        of_jobs.push(100.0 * waves as f64 / seconds_of_jobs(&start()?, count * slots * waves)?);
        of_no_ops.push(throughput::run(&Nodes::start(1, "--slots 2")?, 4_000)?);
        of_xargs.push(peers::xargs(2, 4_000, &["/bin/true"])?);
    }
    for (what, shares) in [("an array", of_array), ("single jobs", of_jobs)] {
        let what = format!("{count} nodes with {slots} slots, sleep 1, {what}");
        table.add_row(&what, format!("{}%", Spread::of(&shares, 0)), "ideal time over real time");
    }
    table.rates("single no-op jobs, 1 node with 2 slots", &of_no_ops, "xargs -P2", &of_xargs);
    Ok(())
}

fn seconds_of_array(nodes: &Nodes, tasks: usize, sleep: &str) -> anyhow::Result<f64> {
    let (begun, mut submit) = (Instant::now(), flockwork(nodes));
    submit.args(["submit", "--wait", "--array", &format!("1-{tasks}"), "--env", "TASK={}"]);
    output_of(submit.args(["--", "sleep", sleep]))?;
    Ok(begun.elapsed().as_secs_f64())
}

fn seconds_of_jobs(nodes: &Nodes, jobs: usize) -> anyhow::Result<f64> {
    let begun = Instant::now();
    let (status, answer) = nodes.connect(0)?.submit(&json!(vec![json!({"command": ["sleep", "1"]}); jobs]))?;
    expect(status, &answer)?;
    (0..nodes.len()).try_for_each(|place| nodes.all_ended(place))?;
    Ok(begun.elapsed().as_secs_f64())
}
