//! Runs a further command in a pod of the driver `process`: with its user, directory, environment, limits and sandbox.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{FutureExt, StreamExt, stream};
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::process_io::{ProcessIo, failure, input_to, output_of};
use super::pty::give_terminal;
use crate::context::Core;
use crate::drivers::process::{kill, wait_for_exit};
use crate::output::streams::{self, ThreadCount};
use crate::pod::Pod;
use crate::reaping::pod_processes::signal_command;
use crate::sandbox::isolation::Isolation;
use crate::sandbox::starting::StartingProcess;
use crate::sandbox::steps::{self, Namespaces, Process, StartSteps};
use crate::software;
use flockwork_io::tunnel::Message;
use flockwork_model::spec::OnPartition;
use flockwork_model::tunnel::Terminal;

/// How long a process of another user may take to execute its program.
const START_TIMEOUT: Duration = Duration::from_secs(10);

const MAX_QUEUED_SIGNALS: usize = 8;

/// The exit code of a shell for SIGKILL.
const KILLED: u8 = 137;

/// A command that a client asks for.
pub(super) struct Task {
    pub(super) words: Vec<String>,
    /// Variables beside those of the pod.
    pub(super) env: BTreeMap<String, String>,
    pub(super) terminal: Option<Terminal>,
    /// The signal for the command if its tunnel breaks.
    pub(super) on_hang_up: Signal,
}

/// A command beside the first process of a pod.
struct Visitor {
    core: Arc<Core>,
    pod: Arc<Pod>,
    leader: Pid,
    task: Task,
    starting: StartingProcess,
    /// Cancelled when the command or the pod has ended.
    exited: CancellationToken,
    _visit: TaskTrackerToken,
}

/// Starts the command, and a task that supervises it.
pub(super) async fn start(
    core: &Arc<Core>,
    pod: &Arc<Pod>,
    leader: Pid,
    visit: TaskTrackerToken,
    task: Task,
) -> Result<ProcessIo, String> {
    let (starting, exited) = (StartingProcess::default(), pod.entrance.ended().child_token());
    let visitor =
        Visitor { core: Arc::clone(core), pod: Arc::clone(pod), leader, task, starting, exited, _visit: visit };
    let (report, started) = oneshot::channel();
    core.tasks.spawn(Arc::new(visitor).run(report));
    started.await.map_err(|_| "the node is shutting down".to_owned())
}

impl Visitor {
    async fn run(self: Arc<Self>, report: oneshot::Sender<ProcessIo>) {
        let visitor = Arc::clone(&self);
        let mut spawning = tokio::task::spawn_blocking(move || visitor.spawn());
        let spawned = loop {
            match tokio::time::timeout(START_TIMEOUT, &mut spawning).await {
                Ok(spawned) => break spawned.unwrap_or_else(|error| Err(error.into())),
                Err(_) => self.starting.kill(),
            }
        };
        let (group, process) = match spawned {
            Ok(spawned) => spawned,
            Err(error) => return drop(report.send(self.start_failure(&error))),
        };
        let (hang_up, (report_end, end)) = (CancellationToken::new(), oneshot::channel());
        let end = end.map(Result::unwrap_or_default).boxed();
        let (to_group, signals) = mpsc::channel(MAX_QUEUED_SIGNALS);
        let (hang_up_on_drop, to_group) = (Some(hang_up.clone().drop_guard()), Some(to_group));
        drop(report.send(ProcessIo { end, hang_up: hang_up_on_drop, signals: to_group, ..process }));
        drop(report_end.send(self.supervise(group, &hang_up, signals).await));
        self.exited.cancel();
    }

    /// Starts the process, which leads a session. Blocks.
    fn spawn(&self) -> io::Result<(Pid, ProcessIo)> {
        let (Self { core, pod, .. }, spec) = (self, self.pod.entrance.spec());
        let around = pod.entrance.surroundings.get().ok_or_else(|| io::Error::other("the job has no process"))?;
        // A worker has the work directory of its first attempt.
        let result = around.environment.iter().find(|(name, _)| name == "FLOCKWORK_RESULT_FILE");
        let work_dir = spec.software.as_ref().and(result).and_then(|(_, file)| Path::new(file).ancestors().nth(2));
        let wrapped = work_dir.map(|dir| software::wrap(core, dir, None, &self.task.words));
        let (program, arguments) =
            wrapped.as_ref().unwrap_or(&self.task.words).split_first().ok_or(ErrorKind::InvalidInput)?;
        let mut command = Command::new(program);
        command.args(arguments).env_clear().envs(around.environment.iter().map(|(name, value)| (name, value)));
        command.envs(&self.task.env);
        let (streams, process) = match &self.task.terminal {
            Some(terminal) => give_terminal(&mut command, terminal, pod.sandbox.user(), &self.exited)?,
            None => self.give_pipes()?,
        };
        let is_apart = pod.sandbox.user().is_some() && pod.sandbox.isolation() >= Isolation::Apart;
        let join = around.cgroup.as_ref().map(|group| group.prepare_join(is_apart)).transpose()?;
        let namespaces = around.has_own_mounts.then(|| Namespaces::of(self.leader)).transpose()?;
        let kind =
            Process::Further { starting: &self.starting, namespaces, has_terminal: self.task.terminal.is_some() };
        let steps = StartSteps::new(spec, pod, core.sandboxing.shares, join, kind, &around.cwd)?;
        let spawn = || steps.start(&command, program, streams);
        let started = core.reaping.children.start(spawn, |group| Some(group.as_raw_nonzero().get().cast_unsigned()));
        self.starting.end();
        let group = started?;
        core.reaping.guard.add(group, (spec.on_partition == OnPartition::Pause).then_some(&around.marker));
        Ok((group, process))
    }

    /// The outputs are read until all processes have closed them, as with ssh.
    fn give_pipes(&self) -> io::Result<([OwnedFd; 3], ProcessIo)> {
        let threads = self.pod.sandbox.user().map(|_| ThreadCount::default());
        let (stdin, to_stdin): (OwnedFd, OwnedFd) = match threads {
            // Another user could lock a pipe, see `streams`.
            Some(_) => UnixStream::pair().map(|(one, other)| (one.into(), other.into()))?,
            None => io::pipe().map(|(reader, writer)| (reader.into(), writer.into()))?,
        };
        let [stdout, stderr] = streams::outputs(threads, self.pod.sandbox.user())?;
        let ended = self.pod.entrance.ended();
        let output =
            stream::select(output_of(stdout.0, Message::Data, ended)?, output_of(stderr.0, Message::Stderr, ended)?);
        Ok(([stdin, stdout.1, stderr.1], ProcessIo::until(ended, input_to(to_stdin)?, output.boxed(), None)))
    }

    fn start_failure(&self, error: &io::Error) -> ProcessIo {
        let (program, node) = (self.task.words.first().map_or("", String::as_str), self.core.node_name());
        if steps::is_refused_entry(error) {
            return ProcessIo::failed(126, &format!("cannot enter the working directory of the job on node {node}"));
        }
        // The search also ends with a refusal if the user may not read one directory of `PATH`.
        if error.raw_os_error() == Some(rustix::io::Errno::ACCESS.raw_os_error()) && !program.contains('/') {
            return ProcessIo::failed(127, &format!("no executable `{program}` is in the job's PATH on node {node}"));
        }
        let code = if error.kind() == ErrorKind::NotFound { 127 } else { 126 };
        ProcessIo::failed(code, &format!("cannot start `{program}` on node {node}: {error}"))
    }

    /// Waits for the end of the process, and returns the last messages for its client.
    async fn supervise(
        &self,
        group: Pid,
        hang_up: &CancellationToken,
        mut signals: mpsc::Receiver<Signal>,
    ) -> Vec<Message> {
        let mut exited = std::pin::pin!(wait_for_exit(group));
        let (mut is_hung_up, mut is_killed) = (false, false);
        loop {
            tokio::select! {
                biased;
                () = &mut exited => break,
                () = self.pod.entrance.ended().cancelled(), if !is_killed => {
                    is_killed = true;
                    kill(group);
                }
                Some(signal) = signals.recv() => signal_command(group, signal).await,
                () = hang_up.cancelled(), if !is_hung_up => {
                    is_hung_up = true;
                    // An error means that the group has ended.
                    let _ = [self.task.on_hang_up, Signal::CONT].map(|signal| kill_process_group(group, signal));
                }
            }
        }
        self.core.reaping.guard.remove(group);
        let status = self.core.reaping.children.reap(group).ok().flatten();
        let code = status.and_then(|(status, _)| status.code().or_else(|| Some(128 + status.signal()?)));
        match code.and_then(|code| u8::try_from(code).ok()) {
            Some(KILLED) if is_killed => failure(KILLED, "the job has ended, so the command was killed"),
            Some(code) => vec![Message::Exited(code)],
            None => failure(125, "the exit code of the command is unknown"),
        }
    }
}
