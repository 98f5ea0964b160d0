//! `srun` within a job starts processes that belong to the job.

use std::collections::BTreeMap;
use std::fs::File;
use std::process::Stdio;

use futures_util::future::try_join_all;
use tokio::process::Command;

use super::batch::{IgnoredSignals, JobIdentity, exit_code, open_output};
use super::options::SrunArgs;
use crate::cli::output::error::{Failure, Outcome, exit};

/// Starts the command as many times as the options ask for, and returns the highest exit code.
pub(super) async fn run(identity: &JobIdentity, args: &SrunArgs) -> Outcome {
    let inherited = || std::env::var("SLURM_NTASKS").ok().and_then(|tasks| tasks.parse().ok());
    let tasks = args.flags.ntasks.or(args.flags.ntasks_per_node).or_else(inherited).unwrap_or(1);
    let Some((program, arguments)) = args.command.split_first() else { return Ok(exit::SUCCESS) };
    let _ignored = IgnoredSignals::new()?;
    let appends = args.flags.appends() || std::env::var("SLURM_OPEN_MODE").is_ok_and(|mode| mode.starts_with('a'));
    // Processes with one file share its position, so that they do not overwrite the output of each other.
    let mut files: BTreeMap<String, File> = BTreeMap::new();
    let mut processes = Vec::new();
    for number in 0..tasks {
        let mut command = Command::new(program);
        command.args(arguments).kill_on_drop(true);
        let exports = args.flags.export.iter().flat_map(|list| list.split(','));
        command.envs(exports.filter_map(|entry| entry.split_once('=')));
        if let Some(dir) = &args.flags.chdir {
            command.current_dir(dir);
        }
        for (name, value) in [
            ("SLURM_PROCID", number),
            ("SLURM_LOCALID", number),
            ("SLURM_NTASKS", tasks),
            ("SLURM_STEP_NUM_TASKS", tasks),
            ("SLURM_STEP_ID", 0),
            ("SLURM_NODEID", 0),
        ] {
            command.env(name, value.to_string());
        }
        let mut names = identity.file_name_values();
        names.process = number;
        names.job_and_step.push_str(".0");
        let mut open = |pattern: &String| {
            let name = names.fill(pattern);
            if !files.contains_key(&name) {
                files.insert(name.clone(), open_output(&name, &names.node, appends)?);
            }
            Ok::<_, Failure>(files[&name].try_clone()?)
        };
        match args.input.as_deref() {
            None | Some("all") => {}
            Some("none") => drop(command.stdin(Stdio::null())),
            Some(file) => {
                let opened = File::open(file);
                command
                    .stdin(opened.map_err(|error| Failure::usage(format!("cannot read the input {file}: {error}")))?);
            }
        }
        if let Some(output) = &args.flags.output {
            command.stdout(open(output)?).stderr(open(args.flags.error.as_ref().unwrap_or(output))?);
        } else if let Some(error) = &args.flags.error {
            command.stderr(open(error)?);
        }
        let started = command.spawn();
        processes.push(started.map_err(|error| Failure::internal(format!("cannot start {program}: {error}")))?);
    }
    let ended = try_join_all(processes.iter_mut().map(|process| process.wait())).await?;
    Ok(ended.into_iter().map(exit_code).max().unwrap_or(exit::SUCCESS))
}
