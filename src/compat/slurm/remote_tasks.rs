//! Runs the tasks of a step on the other nodes of its job.
//!
//! `srun` starts a *stand-in* for each such task, which has the task's streams, signals and exit code. So the rules of a step
//! are the same for all tasks.

use std::os::unix::process::CommandExt;

use flockwork_client::output::error::{Failure, Outcome, exit};
use flockwork_run::pod::remote;
use tokio::process::Command;

use super::batch::{JobIdentity, program};
use super::links::links_of_job;
use super::say;
use super::step::find_program;

/// The positions of a task's GPUs among those of the job on its node. Each node has other names for them.
pub(super) const GPU_POSITIONS: &str = "FLOCKWORK_SLURM_GPUS";

/// Returns the command for the stand-in of a task.
pub(super) fn stand_in_command(rank: usize, words: &[String]) -> Result<Command, Failure> {
    let mut command = Command::new(program()?);
    command.args(["slurm", "stand-in", &rank.to_string(), "--"]).args(words);
    Ok(command)
}

pub(super) async fn stand_in(rank: usize, words: Vec<String>) -> Outcome {
    remote::run_flockwork(
        &rank.to_string(),
        ["slurm", "task", "--"].map(str::to_owned).into_iter().chain(words).collect(),
    )
    .await
}

/// Replaces this process by a task, with the variables that describe this node.
pub(super) fn run(words: &[String]) -> Outcome {
    let missing = || Failure::usage("this command only works in a job that `sbatch` or `srun` has submitted");
    let (identity, (name, arguments)) = JobIdentity::of_this_job().zip(words.split_first()).ok_or_else(missing)?;
    let links = links_of_job(&identity.own_dir(), &program()?)?;
    let inherited = std::env::var_os("PATH").unwrap_or_default();
    let path = std::env::join_paths([links].into_iter().chain(std::env::split_paths(&inherited)));
    let path = path.map_err(|error| Failure::internal(format!("PATH cannot be extended: {error}")))?;
    let mut command = std::process::Command::new(find_program(name, None));
    command.arg0(name).args(arguments).env("PATH", path);
    let of_job = std::env::var("CUDA_VISIBLE_DEVICES").unwrap_or_default();
    if std::env::var_os("SLURM_JOB_GPUS").is_some() {
        command.env("SLURM_JOB_GPUS", &of_job);
    }
    if let Ok(positions) = std::env::var(GPU_POSITIONS) {
        let gpus = positions.split(',').filter_map(|position| of_job.split(',').nth(position.parse().ok()?));
        let gpus = gpus.collect::<Vec<_>>().join(",");
        command.env("CUDA_VISIBLE_DEVICES", &gpus).env("SLURM_STEP_GPUS", &gpus).env_remove(GPU_POSITIONS);
    }
    let error = command.exec();
    say("srun", &format!("error: cannot start {name} on node {}: {error}", identity.node));
    Ok(error.raw_os_error().and_then(|code| u8::try_from(code).ok()).unwrap_or(exit::FAILED))
}
