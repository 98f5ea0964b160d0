//! Measures how soon all ranks of a job on several nodes run.

use std::io::Read;
use std::process::Command;
use std::time::Instant;

use anyhow::ensure;
use serde_json::json;

use crate::nodes::{Nodes, expect};
use crate::table::{Spread, Table};

const RANKS: usize = 8;
const JOBS_PER_ROUND: usize = 10;

/// Measures the time from the submit until every rank has written a byte, in an idle cluster. A job with one node does the
/// same in turn.
pub fn start(rounds: usize, table: &mut Table) -> anyhow::Result<()> {
    let nodes = Nodes::start(RANKS, "--slots 4")?;
    let pipe = nodes.folder().join("started");
    ensure!(Command::new("mkfifo").arg(&pipe).status()?.success(), "mkfifo failed");
    // The pipe is also open for writing, so that reading does not end when a rank closes it.
    let mut started = std::fs::File::options().read(true).write(true).open(&pipe)?;
    let command = ["sh", "-c", &format!("printf x >{}", pipe.display())].map(str::to_owned);
    let (mut of_ranks, mut of_one) = (Vec::new(), Vec::new());
    for at in 0..rounds * JOBS_PER_ROUND {
        for (ranks, times) in [(Some(RANKS), &mut of_ranks), (None, &mut of_one)] {
            let (mut connection, begun) = (nodes.connect(at % RANKS)?, Instant::now());
            let (status, answer) = connection.submit(&json!({"command": command, "nodes": ranks}))?;
            expect(status, &answer)?;
            started.read_exact(&mut vec![0; ranks.unwrap_or(1)])?;
            times.push(begun.elapsed().as_secs_f64() * 1_000.0);
            (0..RANKS).try_for_each(|place| nodes.all_ended(place))?;
        }
    }
    let beside = format!("a job on one node: {} ms", Spread::of(&of_one, 0));
    table.add_row(&format!("submit until {RANKS} ranks run"), format!("{} ms", Spread::of(&of_ranks, 0)), &beside);
    Ok(())
}
