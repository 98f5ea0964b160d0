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
use std::process::ExitStatus;
use std::time::Duration;

use rustix::process::Signal;
use tokio::process::Command;
use tokio::signal::unix::{self, SignalKind};

use super::batch_job::{BatchJob, DEVICE_VARIABLES};
use super::file_names::FileNameValues;
use super::links::install_links;
use super::numbers::JobNumber;
use super::signals::{Receivers, relay};
use super::step_nodes::JobNodes;
use super::values::EarlySignal;
use crate::output::error::{Failure, Outcome};
use flockwork_model::round::{HOST_FILE_VARIABLES, for_hydra};

/// Signals that end this program by default, although the script may handle them.
const HANDLED_SIGNALS: [Signal; 5] = [Signal::HUP, Signal::INT, Signal::TERM, Signal::USR1, Signal::USR2];

/// How long `srun` gives this program to record a signal that both have got.
const SIGNAL_RECORD_DELAY: Duration = Duration::from_millis(500);

/// How long the processes of `>(...)` may work after the end of the script.
const PIPE_READERS_TIMEOUT: Duration = Duration::from_secs(10);

/// How often this program looks whether they have ended.
const PIPE_READERS_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Catches signals, so that they do not end this process. Child processes do not inherit this.
pub(crate) struct CaughtSignals(Vec<(Signal, unix::Signal)>);

impl CaughtSignals {
    pub(crate) fn new() -> Result<Self, Failure> {
        let catch = |signal: Signal| Ok((signal, unix::signal(SignalKind::from_raw(signal.as_raw()))?));
        let caught: std::io::Result<_> = HANDLED_SIGNALS.into_iter().map(catch).collect();
        caught.map(Self).map_err(|error| Failure::internal(format!("cannot handle signals: {error}")))
    }

    /// Waits for a signal.
    pub(crate) async fn next(&mut self) -> Signal {
        std::future::poll_fn(|context| {
            let arrived =
                self.0.iter_mut().find_map(|(signal, stream)| stream.poll_recv(context).is_ready().then_some(*signal));
            arrived.map_or(std::task::Poll::Pending, std::task::Poll::Ready)
        })
        .await
    }
}

fn signal_record(signal: Signal, own_dir: &Path) -> PathBuf {
    own_dir.join(format!("signal-{}", signal.as_raw()))
}

/// Records the signals that the whole job gets, for [`was_sent_to_job`].
async fn record_signals(mut signals: CaughtSignals, own_dir: &Path) -> std::convert::Infallible {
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
        let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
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

    /// Returns the directory for the script, the links and the state of the steps.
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
    let job: BatchJob = serde_json::from_slice(&description).map_err(|_| missing())?;

    let own_dir = identity.own_dir();
    let links = own_dir.join("bin");
    // An earlier attempt may have left the directory.
    let _ = std::fs::remove_dir_all(&own_dir);
    install_links(&links, &program()?)?;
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
        let error = command.stdin(std::io::stdout().as_fd().try_clone_to_owned()?).as_std_mut().exec();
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
    let earlier = pipe_readers();
    // `Command` searches a program without a slash in the `PATH` of its child.
    let mut child = command.spawn().map_err(|error| Failure::internal(format!("cannot start {program}: {error}")))?;
    let script = child.id();
    let status = tokio::select! {
        status = child.wait() => status?,
        never = send_early_signal(&job, script) => match never {},
        never = relay(|signal, receivers| deliver(signal, receivers, script)) => match never {},
        never = record_signals(signals, &own_dir) => match never {},
    };
    await_pipe_readers(&earlier).await;
    // The directory is emptied after the attempt in any case. What the job itself left there is reported.
    let _ = std::fs::remove_dir_all(&own_dir);
    Ok(exit_code(status))
}

/// Returns the processes of this job whose standard input is a pipe.
fn pipe_readers() -> Vec<u32> {
    let reads_pipe = |id: &u32| {
        std::fs::read_link(format!("/proc/{id}/fd/0")).is_ok_and(|input| input.to_string_lossy().starts_with("pipe:"))
    };
    running_processes().iter().map(|process| process.id).filter(reads_pipe).collect()
}

/// Lets processes such as the `tee` of `exec > >(tee log)` write the rest of their input, before the node kills them.
/// `earlier` are processes that the script has not started.
async fn await_pipe_readers(earlier: &[u32]) {
    let ended = async {
        while pipe_readers().iter().any(|id| !earlier.contains(id)) {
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
        Failure::new(
            crate::output::error::Kind::Failed,
            format!("cannot write the output file {path} on node {node}: {error}"),
        )
    })
}

/// Returns the exit code as a shell does: 128 plus the number of the signal that ended the process.
pub(super) fn exit_code(status: ExitStatus) -> u8 {
    let code = status.code().or_else(|| status.signal().map(|signal| 128 + signal));
    code.and_then(|code| u8::try_from(code).ok()).unwrap_or(1)
}

/// Sends the signal of `--signal` before the time limit. Never returns.
async fn send_early_signal(job: &BatchJob, script: Option<u32>) -> std::convert::Infallible {
    let (Some(early), Some(limit), Some(script)) = (job.signal, job.time_limit_seconds, script) else {
        return std::future::pending().await;
    };
    let EarlySignal { signal, seconds_before, to_script } = early;
    tokio::time::sleep(Duration::from_secs(limit.saturating_sub(seconds_before))).await;
    let receivers = if to_script { vec![script] } else { processes_of_steps(&running_processes()) };
    println!("sent signal {signal} to {} processes, {seconds_before} s before the time limit", receivers.len());
    if let Some(signal) = Signal::from_named_raw(signal) {
        send(signal, receivers);
    }
    std::future::pending().await
}

/// Sends a signal of `scancel`. `srun` itself gets none, because it would pass the signal on once more.
fn deliver(signal: i32, receivers: Receivers, script: Option<u32>) {
    let processes = running_processes();
    let mut ids = match receivers {
        Receivers::Steps => processes_of_steps(&processes),
        Receivers::Script => Vec::from_iter(script),
        Receivers::All => descendants(&processes, vec![std::process::id()], |_| true),
    };
    if receivers == Receivers::All {
        ids.retain(|id| !processes.iter().any(|process| process.id == *id && process.name == "srun"));
    }
    if let Some(signal) = Signal::from_named_raw(signal) {
        send(signal, ids);
    }
}

fn send(signal: Signal, receivers: Vec<u32>) {
    for process in receivers.into_iter().filter_map(|id| rustix::process::Pid::from_raw(i32::try_from(id).ok()?)) {
        // The process may have ended.
        let _ = rustix::process::kill_process(process, signal);
    }
}

/// Sends a signal to the processes that this one has started, and to those that these have started.
pub(super) fn signal_descendants(signal: Signal) {
    send(signal, descendants(&running_processes(), vec![std::process::id()], |_| true));
}

/// A process of this machine.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Process {
    id: u32,
    parent: u32,
    group: u32,
    name: String,
}

/// Returns the processes in the group of this job.
fn running_processes() -> Vec<Process> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let processes = entries.filter_map(|entry| {
        let id: u32 = entry.file_name().to_str()?.parse().ok()?;
        process_of(id, &std::fs::read_to_string(entry.path().join("stat")).ok()?)
    });
    let processes: Vec<Process> = processes.collect();
    let own_group = processes.iter().find(|process| process.id == std::process::id()).map(|process| process.group);
    processes.into_iter().filter(|process| Some(process.group) == own_group).collect()
}

/// Reads `/proc/ID/stat`: the id, the name in parentheses, the state, the parent and the group.
fn process_of(id: u32, stat: &str) -> Option<Process> {
    // The name can contain parentheses and spaces.
    let (name, fields) = stat.split_once('(')?.1.rsplit_once(')')?;
    let mut fields = fields.split_whitespace().skip(1);
    Some(Process {
        id,
        parent: fields.next()?.parse().ok()?,
        group: fields.next()?.parse().ok()?,
        name: name.to_owned(),
    })
}

/// Returns the processes that `srun` has started, and those that these have started.
fn processes_of_steps(processes: &[Process]) -> Vec<u32> {
    let steps = processes.iter().filter(|process| process.name == "srun").map(|step| step.id).collect();
    descendants(processes, steps, |process| process.name != "srun")
}

/// Returns the wanted children of `parents`, the wanted children of these, and so on.
fn descendants(processes: &[Process], mut parents: Vec<u32>, is_wanted: fn(&Process) -> bool) -> Vec<u32> {
    let mut found = Vec::new();
    while let Some(parent) = parents.pop() {
        for child in processes.iter().filter(|process| process.parent == parent && is_wanted(process)) {
            found.push(child.id);
            parents.push(child.id);
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn early_signal_reaches_what_srun_has_started() {
        let process = |stat: &str| process_of(stat.split(' ').next().unwrap().parse().unwrap(), stat).unwrap();
        let processes = [
            process("10 (flockwork) S 1 10 10 0"),
            process("11 (slurm_script) S 10 10 10 0"),
            process("12 (srun) S 11 10 10 0"),
            process("13 (a (b) c) S 12 10 10 0"),
            process("14 (python) R 13 10 10 0"),
            process("15 (sleep) S 11 10 10 0"),
        ];
        assert_eq!(processes[3], Process { id: 13, parent: 12, group: 10, name: "a (b) c".into() });
        assert_eq!(processes_of_steps(&processes), [13, 14]);
    }
}
