//! Answers to the commands of Slurm, so that programs that submit work through them can use flockwork.
//!
//! - `flockwork slurm install DIR` creates links to this program with the names of Slurm's commands. If the program is
//!   started by such a link, it behaves like that command.
//! - The commands are HTTP clients, like all others. `sbatch` submits a job whose command is `flockwork slurm batch`, and
//!   this program then runs the script on the node of the job.
//! - `options`, `header`, `values`, `numbers`, `file_names` and `table` only convert text. The other files act.

mod allocation;
mod batch;
mod batch_job;
mod cancel;
mod dependencies;
mod file_names;
mod header;
mod job_limits;
mod links;
mod multi_prog;
mod names;
mod numbers;
mod options;
mod other_options;
mod placement;
mod queries;
mod remote_tasks;
mod signals;
mod step;
mod step_nodes;
mod step_shares;
mod step_streams;
mod submit;
mod values;

use std::io::IsTerminal;
use std::path::{Path, PathBuf};

use clap::{Subcommand, ValueEnum};
use flockwork_client::output::error::{Failure, Kind, Outcome, exit};
use flockwork_client::output::render;
use flockwork_client::output::render::{printable, write_stderr};
use flockwork_client::session::Session;

use self::links::{SlurmProgram, install_links};
use self::queries::{accounting, control, listing, partitions};

pub const SLURM_HELP: &str = "\
Examples:
  flockwork slurm install ~/slurm    # sbatch, srun, squeue, scancel, sacct, ...
  export PATH=~/slurm:$PATH && sbatch --time=10 --wrap 'echo hello'

Job scripts for Slurm then run on this cluster, and so do submitit, dask-jobqueue and the Slurm executor of Snakemake. Jobs write their output into files, so the machines need a shared directory.";

/// `flockwork slurm`.
#[derive(Debug, Clone, Subcommand)]
pub enum SlurmCommand {
    /// Create the commands of Slurm in a directory, as links to this program
    #[command(after_help = SLURM_HELP)]
    Install {
        /// Directory for the links; it is created if it does not exist
        dir: PathBuf,
    },
    /// Run a script on the node of its job; only `sbatch` submits this command
    #[command(hide = true)]
    Batch,
    /// Stand in for a task on another node; only `srun` starts this command
    #[command(hide = true)]
    StandIn {
        rank: usize,
        #[arg(last = true)]
        command: Vec<String>,
    },
    /// Run a task for `srun` on another node; only its stand-in starts this command
    #[command(hide = true)]
    Task {
        #[arg(last = true)]
        command: Vec<String>,
    },
    /// Behave like a command of Slurm; only the links start this command
    #[command(hide = true)]
    Call {
        program: SlurmProgram,
        #[arg(last = true)]
        arguments: Vec<String>,
    },
}

/// Changes the arguments of this process if it was started by the name of a command of Slurm.
pub fn with_program_name(arguments: Vec<String>) -> Vec<String> {
    let file = arguments.first().and_then(|path| Path::new(path).file_name()).and_then(|name| name.to_str());
    let program = SlurmProgram::value_variants().iter().find(|program| file == Some(program.name()));
    let Some(program) = program else { return arguments };
    let call = ["flockwork", "slurm", "call", program.name(), "--"].into_iter().map(str::to_owned);
    call.chain(arguments.into_iter().skip(1)).collect()
}

/// Runs a command of `flockwork slurm`. `session` reads the settings, which a job does not need.
pub async fn slurm(command: SlurmCommand, session: impl FnOnce() -> Result<Session, Failure>) -> Outcome {
    match command {
        SlurmCommand::Install { dir } => {
            let program = std::env::current_exe();
            let program = program.map_err(|error| Failure::internal(format!("this program has no path: {error}")))?;
            install_links(&dir, &program)?;
            let dir = std::path::absolute(dir)?;
            render::note(&format!("to use the commands: export PATH={}:$PATH", dir.display()));
            Ok(exit::SUCCESS)
        }
        SlurmCommand::Batch => batch::run().await,
        SlurmCommand::StandIn { rank, command } => remote_tasks::stand_in(rank, command).await,
        SlurmCommand::Task { command } => remote_tasks::run(&command),
        SlurmCommand::Call { program, arguments } => {
            let failure = match call(program, arguments, session).await {
                Ok(code) => return Ok(code),
                Err(options::ParseError::Help(text)) => {
                    print!("{text}");
                    return Ok(exit::SUCCESS);
                }
                Err(options::ParseError::Wrong(failure)) if failure.kind == Kind::OutputClosed => return Err(failure),
                Err(options::ParseError::Wrong(failure)) => failure,
            };
            // Programs look for this form.
            let mut text = format!("{}: error: {}\n", program.name(), printable(&failure.message));
            if let Some(hint) = &failure.hint {
                text.push_str(&format!("{}: {}\n", program.name(), printable(hint)));
            }
            write_stderr(&text);
            Ok(exit::FAILED)
        }
    }
}

/// Writes a line to standard error, after the name of the command.
fn say(program: &str, text: &str) {
    write_stderr(&format!("{program}: {}\n", printable(text)));
}

/// Writes a note about a submit. A program that reads the job's number from both outputs together gets none.
fn advise(program: &str, flags: &options::JobFlags, text: &str) {
    let file = |stat: rustix::io::Result<rustix::fs::Stat>| stat.ok().map(|stat| (stat.st_dev, stat.st_ino));
    let is_merged = file(rustix::fs::fstat(std::io::stdout())) == file(rustix::fs::fstat(std::io::stderr()));
    if !flags.quiet && (!is_merged || std::io::stderr().is_terminal()) {
        say(program, &format!("note: {text}"));
    }
}

fn note_ignored(program: &str, flags: &options::JobFlags) {
    let names: Vec<String> = flags.ignored.iter().map(|(name, _)| format!("--{name}")).collect();
    if !names.is_empty() {
        advise(program, flags, &format!("without effect in flockwork: {}", names.join(", ")));
    }
}

async fn call(
    program: SlurmProgram,
    arguments: Vec<String>,
    session: impl FnOnce() -> Result<Session, Failure>,
) -> Result<u8, options::ParseError> {
    match program {
        SlurmProgram::Srun => {
            let args = options::srun(arguments)?;
            // Within a job of Slurm, `srun` needs no access to the cluster.
            match batch::JobIdentity::of_this_job().filter(|_| std::env::var_os("SLURM_JOB_ID").is_some()) {
                Some(identity) => Ok(step::run(&identity, args).await?),
                None => Ok(submit::run_srun(&session()?, args).await?),
            }
        }
        SlurmProgram::Sbatch => submit::run_sbatch(&session()?, arguments).await,
        SlurmProgram::Squeue => listing::squeue(&session()?, arguments).await,
        SlurmProgram::Sacct => accounting::sacct(&session()?, arguments).await,
        SlurmProgram::Scancel => cancel::scancel(&session()?, arguments).await,
        SlurmProgram::Scontrol => control::scontrol(&session()?, arguments).await,
        SlurmProgram::Sinfo => partitions::sinfo(&session()?, arguments).await,
        // There are no accounts. Programs then skip their check of the account.
        SlurmProgram::Sacctmgr | SlurmProgram::Sshare => Ok(exit::SUCCESS),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn name_of_the_link_selects_the_command() {
        let changed =
            |words: &[&str]| with_program_name(words.iter().map(|word| (*word).to_owned()).collect()).join(" ");
        assert_eq!(changed(&["/opt/slurm/sbatch", "-o", "x"]), "flockwork slurm call sbatch -- -o x");
        assert_eq!(changed(&["/bin/flockwork", "sbatch"]), "/bin/flockwork sbatch");
    }

    #[test]
    fn links_are_replaced_and_real_programs_kept() {
        let dir = tempfile::tempdir().unwrap();
        for program in ["/old", "/new"] {
            install_links(dir.path(), Path::new(program)).unwrap();
        }
        assert_eq!(fs::read_link(dir.path().join("squeue")).unwrap(), Path::new("/new"));
        fs::remove_file(dir.path().join("sinfo")).unwrap();
        fs::write(dir.path().join("sinfo"), "real").unwrap();
        assert!(install_links(dir.path(), Path::new("/new")).unwrap_err().message.contains("sinfo exists"));
    }
}
