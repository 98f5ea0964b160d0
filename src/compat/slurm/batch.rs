//! `flockwork slurm batch` runs a script that `sbatch` has submitted, on the node of the job.
//!
//! - It opens the output files, sets the variables that scripts of Slurm expect, and returns the exit code of the script.
//! - The commands of Slurm are the first ones in the script's `PATH`, so scripts can call them.
//! - The node sends the signals for the end of a job to all of its processes. So this program only waits for the script.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::Read;
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::time::Duration;

use flockwork_client::output::error;
use flockwork_client::output::error::{Failure, Outcome};
use flockwork_client::settings::process::variable;
use flockwork_client::signals::caught::CaughtSignals;
use flockwork_run::pod::inheritance::DEVICE_VARIABLES;
use rustix::io::Errno;
use rustix::process::{Signal, WaitOptions, getpgrp, getpid, set_child_subreaper, wait};
use tokio::signal::unix::{self, SignalKind};

use super::batch_job::BatchJob;
use super::file_names::FileNameValues;
use super::job_limits::{JobLimits, until_before_time_limit};
use super::links::links_of_job;
use super::numbers::JobNumber;
use super::signals::{Receivers, relay};
use super::step_nodes::JobNodes;
use super::values::EarlySignal;
use flockwork_io::job_processes::{self, MARKER_VARIABLE, Process, number, split_with_descendants};
use flockwork_io::procfs;
use flockwork_model::round::{HOST_FILE_VARIABLES, for_hydra};

/// How long `srun` gives this program to record a signal that both have got.
const SIGNAL_RECORD_DELAY: Duration = Duration::from_millis(500);

/// How long the processes of `>(...)` may work after the end of the script.
const PIPE_READERS_TIMEOUT: Duration = Duration::from_secs(10);

/// How often this program looks whether they have ended.
const PIPE_READERS_POLL_INTERVAL: Duration = Duration::from_millis(50);

fn signal_record(signal: Signal, own_dir: &Path) -> PathBuf {
    own_dir.join(format!("signal-{}", signal.as_raw()))
}

/// Records the signals that the whole job gets, for [`was_sent_to_job`].
async fn record_signals(mut signals: CaughtSignals, own_dir: &Path) -> ! {
    loop {
        // Without the record, tasks only get the signal twice.
        let _ = std::fs::write(signal_record(signals.next().await, own_dir), "sent");
    }
}

/// Whether a signal that has just arrived went to all processes of the job.
pub(super) async fn was_sent_to_job(signal: Signal, own_dir: &Path) -> bool {
    let earliest = std::time::SystemTime::now() - SIGNAL_RECORD_DELAY;
    tokio::time::sleep(SIGNAL_RECORD_DELAY).await;
    signal_record(signal, own_dir).metadata().and_then(|record| record.modified()).is_ok_and(|at| at >= earliest)
}

/// The variables that a node sets for its jobs: which job and attempt this is, and where it runs.
pub(super) struct JobIdentity {
    /// The number of the job, or of its array.
    pub(super) number: JobNumber,
    /// The number of the task in its array.
    task: Option<String>,
    pub(super) node: String,
    attempt: u32,
    /// A directory that is emptied after the attempt.
    dir: PathBuf,
}

impl JobIdentity {
    /// Reads the identity from the environment. `None` outside of a job.
    pub(super) fn of_this_job() -> Option<Self> {
        let array = variable("FLOCKWORK_ARRAY");
        Some(Self {
            number: JobNumber::of_id(&array.clone().or_else(|| variable("FLOCKWORK_JOB_ID"))?)?,
            task: array.and_then(|_| variable("FLOCKWORK_TASK")),
            node: variable("FLOCKWORK_NODE")?,
            attempt: variable("FLOCKWORK_ATTEMPT")?.parse().ok()?,
            dir: variable("FLOCKWORK_TMPDIR")?.into(),
        })
    }

    /// Returns `N`, or `N_TASK`, so that two tasks never have the same name.
    pub(super) fn name(&self) -> String {
        self.task.as_ref().map_or_else(|| self.number.to_string(), |task| format!("{}_{task}", self.number))
    }

    /// Returns the value of `SLURM_JOB_ID`. Each task of an array has a number of its own.
    pub(super) fn job_id(&self) -> String {
        let task = self.task.as_ref().and_then(|task| task.parse().ok());
        task.map_or_else(|| self.number.to_string(), |task| self.number.of_task(task).to_string())
    }

    /// Returns the directory for the script and the state of the steps.
    pub(super) fn own_dir(&self) -> PathBuf {
        self.dir.join(".slurm")
    }

    /// Returns the values for the names of output files.
    pub(super) fn file_name_values(&self) -> FileNameValues {
        let variable = |name: &str| std::env::var(name).unwrap_or_default();
        FileNameValues {
            job: self.job_id(),
            step: None,
            array: self.number.to_string(),
            // Slurm uses this number for jobs without tasks.
            task: self.task.clone().unwrap_or_else(|| (u32::MAX - 1).to_string()),
            job_name: variable("FLOCKWORK_JOB_NAME"),
            node: self.node.clone(),
            node_number: 0,
            process: 0,
            user: variable("SLURM_JOB_USER"),
        }
    }

    /// Returns the variables that describe the job and its place.
    fn variables(&self) -> BTreeMap<&'static str, String> {
        let zero = || "0".to_owned();
        // Programs connect to the names in the list of nodes.
        let own_host = || vec![rustix::system::uname().nodename().to_string_lossy().into_owned()];
        let hosts = JobNodes::of_this_job().map_or_else(own_host, |nodes| nodes.addresses);
        let mut variables = BTreeMap::from([
            ("SLURM_JOB_ID", self.job_id()),
            ("SLURM_JOBID", self.job_id()),
            ("SLURM_JOB_UID", rustix::process::getuid().as_raw().to_string()),
            ("SLURM_JOB_GID", rustix::process::getgid().as_raw().to_string()),
            ("SLURM_JOB_NODELIST", hosts.join(",")),
            ("SLURM_NODELIST", hosts.join(",")),
            ("SLURM_GTIDS", zero()),
            ("SLURMD_NODENAME", if hosts.len() > 1 { &hosts[0] } else { &self.node }.clone()),
            ("SLURM_JOB_NUM_NODES", hosts.len().to_string()),
            ("SLURM_NNODES", hosts.len().to_string()),
            ("SLURM_NODEID", zero()),
            ("SLURM_PROCID", zero()),
            ("SLURM_LOCALID", zero()),
            ("SLURM_RESTART_COUNT", self.attempt.saturating_sub(1).to_string()),
        ]);
        if let Some(task) = &self.task {
            variables.insert("SLURM_ARRAY_JOB_ID", self.number.to_string());
            variables.insert("SLURM_ARRAY_TASK_ID", task.clone());
        }
        if std::env::var_os("FLOCKWORK_GPUS").is_some() {
            // The node's assignment replaces the values of the submitter.
            variables.extend(DEVICE_VARIABLES.iter().filter_map(|name| Some((*name, std::env::var(name).ok()?))));
            variables.extend(std::env::var("CUDA_VISIBLE_DEVICES").map(|gpus| ("SLURM_JOB_GPUS", gpus)));
        }
        variables
    }
}

/// Runs the batch job on standard input.
pub(super) async fn run() -> Outcome {
    let missing = || Failure::usage("this command only works in a job that `sbatch` or `srun` has submitted");
    let identity = JobIdentity::of_this_job().ok_or_else(missing)?;
    let mut description = Vec::new();
    std::io::stdin().read_to_end(&mut description)?;
    let mut job: BatchJob = serde_json::from_slice(&description).map_err(|_| missing())?;
    if let Some(limits) = JobLimits::of_this_job() {
        limits.correct(&mut job.environment, job.tasks_on_nodes.len().max(1));
        job.time_limit_seconds = limits.timeout_seconds;
    }

    let own_dir = identity.own_dir();
    // An earlier attempt may have left the directory.
    let _ = std::fs::remove_dir_all(&own_dir);
    std::fs::create_dir_all(&own_dir)
        .map_err(|error| Failure::internal(format!("cannot create {}: {error}", own_dir.display())))?;
    let links = links_of_job(&own_dir, &program()?)?;
    let command = match &job.script {
        Some(script) => {
            let file = own_dir.join("slurm_script");
            write_script(&file, &script.0)
                .map_err(|error| Failure::internal(format!("cannot write the script {}: {error}", file.display())))?;
            // Only the process of the script knows its id before the script starts.
            let start = ["/bin/sh", "-c", "export SLURM_TASK_PID=$$; exec \"$0\" \"$@\""].map(str::to_owned);
            [start.to_vec(), vec![file.display().to_string()], job.arguments.clone()].concat()
        }
        None => job.arguments.clone(),
    };
    let Some((program, arguments)) = command.split_first() else { return Err(missing()) };
    let inherited = || std::env::var_os("PATH").unwrap_or_default();
    let path = [links.into_os_string(), job.environment.get("PATH").map_or_else(inherited, Into::into)];
    let path = std::env::join_paths(path.iter().flat_map(std::env::split_paths));
    let path = path.map_err(|error| Failure::internal(format!("PATH cannot be extended: {error}")))?;

    let mut command = Command::new(program);
    if let Some(nodes) = JobNodes::of_this_job() {
        let (text, hosts, hydra_hosts) =
            (nodes.host_file(&job.tasks_on_nodes), own_dir.join("hosts"), own_dir.join("hydra-hosts"));
        std::fs::write(&hosts, &text)?;
        std::fs::write(&hydra_hosts, for_hydra(&text))?;
        command.envs(HOST_FILE_VARIABLES.map(|name| (name, &hosts))).env("HYDRA_HOST_FILE", hydra_hosts);
    }
    command.args(arguments).envs(&job.environment).envs(identity.variables()).env("PATH", &path);
    if job.has_terminal {
        // The command replaces this program, because only the leader of a session learns that its terminal has hung up.
        let error = command.stdin(std::io::stdout().as_fd().try_clone_to_owned()?).exec();
        return Err(Failure::internal(format!("cannot start {program}: {error}")));
    }
    let files = identity.file_name_values();
    match &job.input {
        Some(input) => {
            let file = own_dir.join("input");
            std::fs::write(&file, &input.0)?;
            command.stdin(File::open(file)?);
        }
        None => {
            let name = files.fill(job.input_file.as_deref().unwrap_or("none"));
            command.stdin(open_input(&name, &identity.node)?);
        }
    }
    if let Some(output) = &job.output {
        let stdout = open_output(&files.fill(output), &identity.node, job.appends)?;
        let stderr = match job.error.as_ref().map(|error| files.fill(error)) {
            Some(error) if error != files.fill(output) => open_output(&error, &identity.node, job.appends)?,
            Some(_) | None => stdout.try_clone()?,
        };
        command.stdout(stdout).stderr(stderr);
        println!("output: {}", std::path::absolute(files.fill(output))?.display());
    } else if let Some(error) = &job.error {
        command.stderr(open_output(&files.fill(error), &identity.node, job.appends)?);
    }
    let signals = CaughtSignals::new()?;
    // The orphans of the script become children of this process. Usually there are none, which saves the search in `/proc`.
    set_child_subreaper(Some(getpid())).map_err(std::io::Error::from)?;
    // `Command` searches a program without a slash in the `PATH` of its child.
    let child = command.spawn().map_err(|error| Failure::internal(format!("cannot start {program}: {error}")))?;
    let script = Some(child.id());
    let status = tokio::select! {
        status = reap_until(child.id()) => status?,
        never = send_early_signal(&job, script) => never,
        never = relay(|signal, receivers| _ = deliver(signal, receivers, script)) => never,
        never = record_signals(signals, &own_dir) => never,
    };
    await_pipe_readers().await;
    // The directory is emptied after the attempt in any case. What the job itself left there is reported.
    let _ = std::fs::remove_dir_all(&own_dir);
    Ok(exit_code(status))
}

/// Waits for the end of the script, and meanwhile reaps its orphans.
async fn reap_until(script: u32) -> std::io::Result<ExitStatus> {
    let mut ends = unix::signal(SignalKind::child())?;
    loop {
        while let Some((child, status)) = wait(WaitOptions::NOHANG)? {
            if number(child) == script {
                return Ok(ExitStatus::from_raw(status.as_raw()));
            }
        }
        ends.recv().await;
    }
}

/// Whether the script has left a process whose standard input is a pipe. Daemons have left the group, and do not count.
fn has_pipe_readers() -> bool {
    loop {
        match wait(WaitOptions::NOHANG) {
            Ok(Some(_)) => {}
            Err(Errno::CHILD) => return false,
            Ok(None) | Err(_) => break,
        }
    }
    let group = getpgrp();
    let is_left = |process: &Process| process.stat.parent() == Some(std::process::id()) && process.is_in_group(group);
    let (left, _) = split_with_descendants(job_processes::find(group, |_| false), is_left);
    left.iter().filter_map(|process| process.input.as_ref()).any(|input| input.to_string_lossy().starts_with("pipe:"))
}

/// Lets processes such as the `tee` of `exec > >(tee log)` write the rest of their input, before the node kills them.
async fn await_pipe_readers() {
    let ended = async {
        while has_pipe_readers() {
            tokio::time::sleep(PIPE_READERS_POLL_INTERVAL).await;
        }
    };
    if tokio::time::timeout(PIPE_READERS_TIMEOUT, ended).await.is_err() {
        let seconds = PIPE_READERS_TIMEOUT.as_secs();
        eprintln!("processes that read a pipe still run {seconds} s after the end of the script, and are killed");
    }
}

/// Returns the path of this program, as the node knew it at its start. A later upgrade may have replaced the file.
pub(super) fn program() -> Result<PathBuf, Failure> {
    match std::env::var_os("FLOCKWORK_PROGRAM") {
        Some(program) => Ok(program.into()),
        None => {
            std::env::current_exe().map_err(|error| Failure::internal(format!("this program has no path: {error}")))
        }
    }
}

fn write_script(file: &Path, content: &[u8]) -> std::io::Result<()> {
    let mut script = OpenOptions::new().create_new(true).write(true).mode(0o700).open(file)?;
    std::io::Write::write_all(&mut script, content)
}

/// Opens the file for standard input.
pub(super) fn open_input(path: &str, node: &str) -> Result<File, Failure> {
    File::open(path).map_err(|error| Failure::usage(format!("cannot read the input {path} on node {node}: {error}")))
}

/// Opens an output file, and creates its directory. The message about an error names the node, because the file may exist on others.
pub(super) fn open_output(path: &str, node: &str, appends: bool) -> Result<File, Failure> {
    let mut options = OpenOptions::new();
    options.create(true).append(appends).write(true).truncate(!appends);
    let created = Path::new(path).parent().map_or(Ok(()), std::fs::create_dir_all);
    created.and_then(|()| options.open(path)).map_err(|error| {
        let path = std::path::absolute(path).map_or_else(|_| path.to_owned(), |path| path.display().to_string());
        Failure::new(error::Kind::Failed, format!("cannot write the output file {path} on node {node}: {error}"))
    })
}

/// Returns the exit code as a shell does: 128 plus the number of the signal that ended the process.
pub(super) fn exit_code(status: ExitStatus) -> u8 {
    let code = status.code().or_else(|| status.signal().map(|signal| 128 + signal));
    code.and_then(|code| u8::try_from(code).ok()).unwrap_or(1)
}

/// Sends the signal of `--signal` before the time limit. Never returns.
async fn send_early_signal(job: &BatchJob, script: Option<u32>) -> ! {
    let Some(EarlySignal { signal, seconds_before, to_script }) = job.signal else {
        std::future::pending::<!>().await;
    };
    until_before_time_limit(job.time_limit_seconds, seconds_before).await;
    let count = deliver(signal, if to_script { Receivers::Script } else { Receivers::Steps }, script);
    println!("sent signal {signal} to {count} processes, {seconds_before} s before the time limit");
    std::future::pending().await
}

/// Sends a signal, and returns the number of its receivers. `srun` itself gets none, because it would pass the signal on.
fn deliver(signal: i32, receivers: Receivers, script: Option<u32>) -> usize {
    let Some(signal) = Signal::from_named_raw(signal) else { return 0 };
    let is_srun = |process: &Process| process.stat.name() == "srun";
    let is_script = |process: &Process| Some(number(process.id)) == script;
    let all = processes_of_job();
    let mut chosen = match receivers {
        Receivers::Steps => split_with_descendants(all, is_srun).0,
        Receivers::Script => all.into_iter().filter(is_script).collect(),
        Receivers::All => split_with_descendants(all, |process| is_script(process) || is_srun(process)).0,
    };
    chosen.retain(|process| receivers == Receivers::Script || !is_srun(process));
    for process in &chosen {
        process.signal(&[signal]);
    }
    chosen.len()
}

/// Sends a signal to the processes that this one has started, and to those that these have started.
pub(super) fn signal_descendants(signal: Signal) {
    let is_child = |process: &Process| process.stat.parent() == Some(std::process::id());
    for process in split_with_descendants(job_processes::find(getpgrp(), |_| false), is_child).0 {
        process.signal(&[signal]);
    }
}

fn processes_of_job() -> Vec<Process> {
    let marker = format!("{MARKER_VARIABLE}={}", std::env::var(MARKER_VARIABLE).unwrap_or_default());
    // Only `srun` is worth the read, which can block: the other receivers descend from it or from the script.
    job_processes::find(getpgrp(), |process| {
        process.stat.name() == "srun"
            && procfs::read(process.id, "environ").is_some_and(|all| all.split('\0').any(|entry| entry == marker))
    })
}
