//! Measures the output of `flockwork exec` through another node than the executor, beside a plain pipe.

use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context, ensure};

use crate::nodes::Nodes;
use crate::table::Table;
use crate::workloads::{flockwork, output_of};

const BYTES: u64 = 500_000_000;

pub fn speed(rounds: usize, table: &mut Table) -> anyhow::Result<()> {
    let nodes = Nodes::start(2, "--slots 2")?;
    let id = output_of(flockwork(&nodes).args(["submit", "--", "sleep", "600"]))?;
    let other = nodes.http(1 - nodes.executor_of(id.trim(), 0)?).to_string();
    // With a token, the client encrypts its part of the way too.
    let token = output_of(
        flockwork(&nodes).args(["--addr", &other, "token", "create", "bench", "--role", "admin", "-o", "id"]),
    )?;
    let zeros = ["dd", "if=/dev/zero", "bs=64K", "iflag=count_bytes", "status=none", &format!("count={BYTES}")];
    let (mut of_tunnel, mut of_pipe) = (Vec::new(), Vec::new());
    for _ in 0..rounds {
        let mut exec = flockwork(&nodes);
        exec.env("FLOCKWORK_TOKEN", token.trim()).args(["--addr", &other, "exec", id.trim(), "--"]);
        of_tunnel.push(megabytes_a_second(exec.args(zeros))?);
        of_pipe.push(megabytes_a_second(Command::new(zeros[0]).args(&zeros[1..]))?);
    }
    table.rates("MB of output of exec, through two nodes", &of_tunnel, "a pipe", &of_pipe);
    Ok(())
}

fn megabytes_a_second(command: &mut Command) -> anyhow::Result<f64> {
    let (begun, mut child) = (Instant::now(), command.stdout(Stdio::piped()).spawn()?);
    let read = std::io::copy(&mut child.stdout.take().context("no output")?, &mut std::io::sink())?;
    ensure!(child.wait()?.success() && read == BYTES, "only {read} bytes arrived");
    Ok(read as f64 / 1e6 / begun.elapsed().as_secs_f64())
}
