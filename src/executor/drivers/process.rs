//! Runs a pod as a process group: starts it, reads its output, and ends it on request or at its time limit.
//!
//! The job's program leads the group, and the processes that it starts belong to the group.
//!
//! 1. The node starts the program (`launch`), writes its input, and stores its output in the log.
//! 2. If the pod must end, all its processes get SIGTERM, and SIGKILL after the grace period. It ends with the last one.
//! 3. If the program exits by itself, the node waits for the readers of its pipes, and kills the other processes.
//! 4. The node reads the remaining output, and reports the exit.
//!
//! Reasons for the order of the steps:
//! - After an ordinary exit, the leader is reaped first. One system call then shows that its group is empty. The kernel
//!   gives the number of a group to no other one while it has a process.
//! - A daemon that left the group can hold the pod's output open. The node waits for a moment, then kills all processes
//!   with the pod's marker (`pod_marker`), and soon after stops reading.
//! - Blocking work (look-ups, spawning, writing logs, removing directories) runs on threads for it. Waiting for the end
//!   of a process does not block: it is an event of its pidfd.

use std::io::{self, ErrorKind};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, Signal, WaitId, WaitIdOptions};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::net::unix::pipe::{Receiver, Sender};
use tokio::sync::oneshot;

use crate::cgroups::open_cgroup::OpenCgroup;
use crate::cgroups::pod_cgroups::PodCgroup;
use crate::context::Core;
use crate::files;
use crate::handover::{Gate, Supervised};
use crate::launch::account::Identity;
use crate::launch::failure::node_cannot_start;
use crate::launch::permits::with_permit;
use crate::launch::spawn;
use crate::pod::Pod;
use crate::reaping::pod_marker::{self, PodMarker};
use crate::reaping::pod_processes::PodProcesses;
use crate::reaping::{by_user, children};
use crate::software;
use crate::supervision::pod_deadlines::{Cause, PodDeadlines, StopStep};
use crate::supervision::{oom_kills, shutdown};
use crate::tunnels::entrance::Inside;
use flockwork_io::isolated_users::is_isolated_user;
use flockwork_io::log::{debug, error, warn};
use flockwork_model::attempt::{Exit, Usage};
use flockwork_model::blob::Blob;
use flockwork_model::file::listed;
use flockwork_model::notes::{Note, NoteKind};
use flockwork_model::pod::{PodEnd, PodStart};
use flockwork_model::spec::OnPartition;
use flockwork_model::wire::Stream;

/// How long a pod's output may stay open after the end of its group. Then the processes that hold it open are killed,
/// and the output is read for at most `KILLED_OUTPUT_TIMEOUT` more.
const OUTPUT_CLOSE_TIMEOUT: Duration = Duration::from_millis(100);
const KILLED_OUTPUT_TIMEOUT: Duration = Duration::from_secs(2);

/// A pod that ends within this time without a report of its own causes one event for its start and its end. This saves
/// one write of the job and one message to its replicas. A higher value shows running jobs as pending for longer.
const QUICK_EXIT: Duration = Duration::from_millis(20);

/// The same for the tasks of an array. Users watch the counts of the array, which change only once a second.
const QUICK_EXIT_OF_TASK: Duration = Duration::from_millis(500);

/// How long the thread that started a process waits for its end. This saves several changes of threads for the shortest
/// commands. The first output of other commands is read so much later.
const INSTANT_EXIT: Duration = Duration::from_millis(4);

/// How long a process of another user may take to execute its program. While it hangs, a node in a container cannot reap
/// processes (`children`).
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// How long such a process may take after its pod was stopped.
const STOPPED_START_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a killed process may take to end before the node kills what keeps it from ending.
const RELEASE_DELAY: Duration = Duration::from_secs(1);

/// How long the node then waits for the end. Until then, the process may use memory, files and devices, for example while
/// it waits for a disk.
pub(super) const UNKILLABLE_TIMEOUT: Duration = Duration::from_secs(60);

/// How long the node then waits for the exit status of a process that has ended, and uses nothing any more.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

/// How often the node looks whether it can read the exit status of a process that is traced.
const REAP_INTERVAL: Duration = Duration::from_millis(10);

/// How often a killed group is checked until it is empty. The waits between the checks double, from one millisecond.
/// Usually the leader was alone, and the first check succeeds.
const MAX_GROUP_CHECKS: u32 = 8;

/// Size of the read buffer. It grows while reads fill it.
const MIN_READ_BYTES: usize = 4 << 10;
const MAX_READ_BYTES: usize = 64 << 10;

/// A pod whose process has just started.
pub(crate) struct Spawned {
    /// Process id of the leader, which is also the id of the group.
    group: Pid,
    stdin: Option<OwnedFd>,
    stdout: Output,
    stderr: Output,
    control: Option<PodCgroup>,
    /// The files of the control group, if the monitor must watch the pod.
    pub(crate) watched: Option<OpenCgroup>,
    /// Whether the leader has ended.
    pub(super) has_exited: bool,
    /// The attempt of the pod has ended earlier, so a shutdown never stops this pod.
    pub(super) is_idle_worker: bool,
}

impl Spawned {
    /// `outputs` are the node's ends of standard output and standard error.
    pub(crate) fn new(group: Pid, stdin: Option<OwnedFd>, outputs: [OwnedFd; 2], control: Option<PodCgroup>) -> Self {
        let [stdout, stderr] = outputs.map(Output::Open);
        Self { group, stdin, stdout, stderr, control, watched: None, has_exited: false, is_idle_worker: false }
    }

    /// A worker that has closed its outputs, or a process with a terminal.
    pub(crate) fn without_outputs(group: Pid, control: Option<PodCgroup>) -> Self {
        let [stdout, stderr] = [Vec::new(), Vec::new()].map(Output::Complete);
        Self { group, stdin: None, stdout, stderr, control, watched: None, has_exited: false, is_idle_worker: false }
    }

    /// A process that has outlasted a restart of the node, with the pipes that are still open.
    pub(crate) fn adopted(
        group: Pid,
        stdin: Option<OwnedFd>,
        outputs: [Option<OwnedFd>; 2],
        control: Option<PodCgroup>,
    ) -> Self {
        let [stdout, stderr] = outputs.map(|pipe| pipe.map_or(Output::Complete(Vec::new()), Output::Open));
        Self { group, stdin, stdout, stderr, control, watched: None, has_exited: false, is_idle_worker: false }
    }

    /// Waits up to `timeout` for the end of the process. Blocks.
    pub(super) fn wait_briefly(&mut self, timeout: Duration) {
        self.has_exited = exits_within(self.group, timeout);
        if self.has_exited {
            self.stdout.read_if_complete();
            self.stderr.read_if_complete();
        }
    }
}

/// The node's end of an output of a pod.
enum Output {
    Open(OwnedFd),
    /// The pod has closed its end after these bytes.
    Complete(Vec<u8>),
}

impl Output {
    /// Reads and closes the pipe, if no process can write to it any more.
    fn read_if_complete(&mut self) {
        let Self::Open(pipe) = self else { return };
        match poll_input(pipe, Duration::ZERO) {
            Some(PollFlags::HUP) => *self = Self::Complete(Vec::new()),
            Some(events) if events.contains(PollFlags::HUP) => {
                let Ok(length) = rustix::io::ioctl_fionread(&*pipe) else { return };
                let mut bytes = vec![0; length as usize];
                // One read returns all bytes of a pipe.
                if rustix::io::read(&*pipe, &mut bytes[..]).is_ok() {
                    *self = Self::Complete(bytes);
                }
            }
            Some(_) | None => {}
        }
    }
}

/// Waits up to `timeout` until a file can be read. Returns its events.
fn poll_input(file: &OwnedFd, timeout: Duration) -> Option<PollFlags> {
    let mut polled = [PollFd::new(file, PollFlags::IN)];
    rustix::event::poll(&mut polled, Some(&Timespec::try_from(timeout).ok()?)).ok()?;
    Some(polled[0].revents())
}

/// Runs the pod until its end.
pub(crate) async fn run(core: &Arc<Core>, pod: &Arc<Pod>, start: &PodStart) -> PodEnd {
    let work_dir = match files::fetch_inputs(core, pod, start).await {
        Ok(work_dir) => work_dir,
        Err(end) => return end,
    };
    let spawned = {
        let Ok(permit) = core.launching.permits.acquire().await else {
            return node_cannot_start("this node is shutting down");
        };
        if pod.stop.is_cancelled() {
            return Cause::Stopped.before_start();
        }
        let saved = match read_checkpoint(core, start).await {
            Ok(saved) => saved,
            Err(end) => return end,
        };
        let (core, own_pod, start) = (Arc::clone(core), Arc::clone(pod), start.clone());
        let spawning = tokio::task::spawn_blocking(move || {
            let mut spawned = spawn(&core, &own_pod, &start, saved.as_ref(), work_dir)?;
            own_pod.session.mark_started();
            if spawned.stdin.is_none() {
                spawned.wait_briefly(INSTANT_EXIT);
            }
            Ok(spawned)
        });
        match finish_start(pod, with_permit(permit, spawning)).await {
            Ok(Ok(spawned)) => spawned,
            Ok(Err(end)) => return end,
            Err(_) => return node_cannot_start("this node is shutting down"),
        }
    };
    supervise(core, pod, start, spawned).await
}

/// Waits for the end of a start. Kills the process if it does not execute its program within `START_TIMEOUT`, or within
/// `STOPPED_START_TIMEOUT` after the pod was stopped.
async fn finish_start<T>(pod: &Pod, start: impl Future<Output = T>) -> T {
    let mut start = std::pin::pin!(start);
    loop {
        let overdue = async {
            if tokio::time::timeout(START_TIMEOUT, pod.stop.cancelled()).await.is_ok() {
                tokio::time::sleep(STOPPED_START_TIMEOUT).await;
            }
        };
        tokio::select! {
            biased;
            ended = &mut start => return ended,
            () = overdue => {
                if !pod.stop.is_cancelled() {
                    pod.add_note(Note::new(NoteKind::EndReason, "its program did not start within a minute"));
                }
                pod.sandbox.starting.kill();
            }
        }
    }
}

/// Supervises a process that has started, until its end.
pub(crate) async fn supervise(core: &Arc<Core>, pod: &Arc<Pod>, start: &PodStart, mut spawned: Spawned) -> PodEnd {
    let group = spawned.group;
    let spec = &start.submission.spec;
    let _watched = spawned.watched.take().map(|group| core.sandboxing.monitor.watch(start.key.job, pod, group));
    let input = spec.stdin.as_ref().map_or(&[][..], |stdin| &stdin.0);
    let (stdin, stdout, stderr) = (spawned.stdin, spawned.stdout, spawned.stderr);
    let mut outputs = std::pin::pin!(async {
        let store = |output, stream| store_output(output, pod, &core.gate, stream);
        tokio::join!(store(stdout, Stream::Stdout), store(stderr, Stream::Stderr));
    });
    let own_input =
        stdin.as_ref().and_then(|pipe| std::fs::read_link(format!("/proc/self/fd/{}", pipe.as_raw_fd())).ok());
    let mut processes = PodProcesses::new(group, PodMarker { origin: core.origin.clone(), key: start.key });
    let mut writing_input = std::pin::pin!(write_input(stdin, input, &pod.supervised, &core.gate));
    let mut exited = std::pin::pin!(async {
        if !spawned.has_exited {
            wait_for_exit(group).await;
        }
    });
    let (mut drained, mut fed) = (false, false);
    // The owner must know of the start before `queue_timeout` has passed.
    let may_report_late = start.submission.task_of.is_some() && spec.queue_timeout.is_none();
    let mut short = std::pin::pin!(tokio::time::sleep(if may_report_late { QUICK_EXIT_OF_TASK } else { QUICK_EXIT }));
    let mut is_short = true;
    let mut deadlines =
        PodDeadlines::new(core.config.stop_grace, &pod.stop, &pod.session, spec).since(pod.activity.begin());
    let mut given_up = std::pin::pin!(wait_for_killed(pod, group, UNKILLABLE_TIMEOUT));
    let mut is_killed = false;
    pod.entrance.open(Inside::Process(group));
    let samples = &pod.supervised.samples;
    let mut sampling = Box::pin(samples.keep_sampling(core, pod, group));
    let mut has_hung = false;
    let mut lift_cpu_limit = spawned.control.as_ref().filter(|_| spec.cpus.millis > 0).map(PodCgroup::lift_cpu_limit);
    loop {
        tokio::select! {
            biased;
            () = &mut exited => break,
            step = deadlines.next_step() => match step {
                StopStep::AskToEnd => {
                    pod.supervised.end(&core.gate).await;
                    let terminate = processes.terminate(pod.rank.is_some());
                    Box::pin(files::checkpoint_path::note_sigterm(core, pod, start.key, terminate)).await;
                }
                StopStep::Kill => {
                    kill(group);
                    lift_cpu_limit.take().map(tokio::task::spawn_blocking);
                    is_killed = true;
                }
            },
            () = &mut given_up, if is_killed => break,
            () = &mut outputs, if !drained => drained = true,
            exit = pod.worker.reported_exit(), if drained && deadlines.cause().is_none() => {
                if shutdown::has_interrupted(core, pod, exit).await {
                    continue;
                }
                pod.entrance.close().await;
                pod.worker.keep(group, spawned.control.take());
                return PodEnd::Exited(exit);
            }
            () = &mut writing_input, if !fed => fed = true,
            () = &mut sampling, if !has_hung => {
                pod.add_note(Note::new(NoteKind::EndReason, oom_kills::HUNG_VICTIM));
                kill(group);
                (has_hung, is_killed) = (true, true);
            }
            () = &mut short, if is_short => {
                is_short = false;
                pod.session.report_start();
                if deadlines.cause().is_none() {
                    pod.supervised.begin(group);
                }
            }
        }
    }
    // Another pod must take over the watch for kills.
    drop(sampling);
    pod.checkpoint_path.handle_exit();
    pod.supervised.end(&core.gate).await;
    // In a sequence, a success can be much older than the node's signal.
    let is_old = |exit: Exit| spawned.is_idle_worker || spawned.has_exited && exit == Exit::Code(0);
    if deadlines.cause().is_none()
        && let Some(exit) = peek_exit(group)
        && !is_old(exit)
        && shutdown::has_interrupted(core, pod, exit).await
        && deadlines.next_step().await == StopStep::AskToEnd
    {
        Box::pin(processes.terminate(pod.rank.is_some())).await;
    }
    let cause = deadlines.cause();
    let rest = async {
        if cause.is_some() {
            if !is_killed {
                Box::pin(wait_for_last_process(pod, &mut processes, &mut deadlines)).await;
            }
            kill(group);
            Box::pin(processes.kill()).await;
        }
        lift_cpu_limit.map(tokio::task::spawn_blocking);
        pod.entrance.close().await;
        let reaped = reap(core, pod, group).await;
        if cause.is_none() && !is_empty(group) {
            let waiting =
                Box::pin(processes.wait_for_pipe_readers(own_input, spec.stop_grace.unwrap_or(core.config.stop_grace)));
            let killed = waiting.await;
            if let Some(names) = listed(killed.iter().map(|name| format!("`{name}`")), killed.len()) {
                let _ = pod.facts.killed_processes.set(names);
            }
            let _ = rustix::process::kill_process_group(group, Signal::KILL);
        }
        reaped
    };
    let mut rest = std::pin::pin!(rest);
    let reaped = loop {
        tokio::select! {
            biased;
            reaped = &mut rest => break reaped,
            () = &mut outputs, if !drained => drained = true,
        }
    };
    core.reaping.guard.remove(group);
    let (exit, measured) = match reaped {
        Ok((status, reaped)) => (exit_of(status), samples.usage(reaped)),
        Err(error) => {
            // Other code in this program waits for any child process and read the status first.
            error!(job = %start.key.job, %error, "lost the exit status of a pod; reporting exit code 125");
            (Exit::Code(125), Usage::default())
        }
    };
    wait_until_empty(group).await;
    if let Some(user) = pod.sandbox.user() {
        // A job can leave its process group and remove its marker, but it cannot change its user.
        core.sandboxing.leftovers.remove(user).await;
        reap_further_children(core, pod, user).await;
    }
    if let Some(control) = spawned.control.take() {
        end_cgroup(core, pod, control, measured).await;
    } else if measured != Usage::default() {
        let _ = pod.facts.usage.set(measured);
    }
    if !drained && tokio::time::timeout(OUTPUT_CLOSE_TIMEOUT, &mut outputs).await.is_err() {
        let (origin, key) = (core.origin.clone(), start.key);
        let killing = tokio::task::spawn_blocking(move || {
            let mine = PodMarker { origin, key };
            pod_marker::kill_marked(|mark| *mark == mine).len()
        });
        let killed = killing.await.unwrap_or_default();
        let given_up = tokio::time::timeout(KILLED_OUTPUT_TIMEOUT, &mut outputs).await.is_err();
        debug!(job = %start.key.job, killed, given_up, "a pod's output was held open after its end");
    }
    let is_killed = exit == Exit::Signal(Signal::KILL.as_raw());
    if spec.on_partition == OnPartition::Pause
        && is_killed
        && core.was_frozen(pod)
        && let Some(end) = core.outcome_if_killed_by_guard(pod, start.key, cause).await
    {
        return end;
    }
    // The node's signal may have come while the pod's other processes ended.
    if cause.is_none() && !is_old(exit) && shutdown::has_begun(core, pod).await {
        return PodEnd::Stopped(exit);
    }
    software::judge_end(pod, Cause::end(cause, exit))
}

/// Gives the other processes of a stopped pod the rest of its grace period, after its first process has ended.
async fn wait_for_last_process(pod: &Pod, processes: &mut PodProcesses, deadlines: &mut PodDeadlines<'_>) {
    // A shell of `flockwork exec` ignores SIGTERM. In a rank, such commands are the work of the job.
    if pod.rank.is_none() {
        pod.entrance.close().await;
    }
    tokio::select! {
        () = processes.wait_for_all() => {}
        _ = deadlines.next_step() => {}
    }
}

/// Returns how a process has ended, without reaping it.
fn peek_exit(process: Pid) -> Option<Exit> {
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOWAIT | WaitIdOptions::NOHANG;
    let status = rustix::process::waitid(WaitId::Pid(process), options).ok()??;
    status.exit_status().map(Exit::Code).or(status.terminating_signal().map(Exit::Signal))
}

fn is_empty(group: Pid) -> bool {
    rustix::process::test_kill_process_group(group) == Err(Errno::SRCH)
}

/// Reaps the processes whose parent the pod has made this node, and those of earlier isolated pods that ended late.
async fn reap_further_children(core: &Arc<Core>, pod: &Arc<Pod>, user: Identity) {
    let (core, pod) = (Arc::clone(core), Arc::clone(pod));
    let is_abandoned = move |uid: u32| {
        let runs_as_user =
            |other: &Arc<Pod>| !Arc::ptr_eq(other, &pod) && other.sandbox.user().is_some_and(|u| u.uid == uid);
        (uid == user.uid || is_isolated_user(uid))
            && uid != rustix::process::geteuid().as_raw()
            && !core.registry.any(runs_as_user)
            && !core.workers.has_user(uid)
    };
    let _ = tokio::task::spawn_blocking(move || children::reap_children_of(is_abandoned)).await;
}

/// Kills what keeps a killed process from ending, if it has not ended after a moment. Returns after `timeout`, when its end
/// can no longer be expected.
async fn wait_for_killed(pod: &Pod, killed: Pid, timeout: Duration) {
    tokio::time::sleep(RELEASE_DELAY).await;
    if let Some(user) = pod.sandbox.user() {
        let release = move || {
            by_user::kill_blockers_of(user, killed);
            children::reap_threads_of(killed.as_raw_nonzero().get().cast_unsigned());
        };
        let _ = tokio::task::spawn_blocking(release).await;
    }
    tokio::time::sleep(timeout).await;
    warn!(process = %killed, "a killed process of a job does not end; the job counts as ended");
}

/// Reads the exit status of a process that has ended or was killed. If it does not end, reports its kill.
async fn reap(core: &Arc<Core>, pod: &Pod, process: Pid) -> io::Result<(ExitStatus, Usage)> {
    let mut given_up = std::pin::pin!(wait_for_killed(pod, process, STATUS_TIMEOUT));
    loop {
        if let Some(status) = core.reaping.children.reap(process)? {
            return Ok(status);
        }
        // Another process of the group may trace this one.
        kill(process);
        tokio::select! {
            () = &mut given_up => break,
            () = tokio::time::sleep(REAP_INTERVAL) => {}
        }
    }
    let reaping = Arc::clone(core);
    let until_reaped = async move {
        while let Ok(None) = reaping.reaping.children.reap(process) {
            if tokio::time::timeout(STATUS_TIMEOUT, reaping.tasks.closing.cancelled()).await.is_ok() {
                return;
            }
        }
    };
    core.tasks.spawn(until_reaped);
    Ok((ExitStatus::from_raw(Signal::KILL.as_raw()), Usage::default()))
}

/// Reads the checkpoint from which the pod continues, unless it is a stored file.
pub(crate) async fn read_checkpoint(core: &Core, start: &PodStart) -> Result<Option<Blob>, PodEnd> {
    let Some(checkpoint) = start.checkpoint.filter(|_| start.stored_checkpoint.is_none()) else { return Ok(None) };
    let Some(blobs) = &core.config.blobs else {
        return Err(node_cannot_start("this node has no storage for checkpoints"));
    };
    let read = blobs.read(checkpoint).await;
    read.map(Some).map_err(|error| node_cannot_start(&format!("the checkpoint cannot be read: {error}")))
}

/// Removes the pod's control group after a last look at its kills, and stores its usage.
async fn end_cgroup(core: &Arc<Core>, pod: &Arc<Pod>, control: PodCgroup, measured: Usage) {
    let (core, ended) = (Arc::clone(core), Arc::clone(pod));
    let ending = tokio::task::spawn_blocking(move || {
        oom_kills::is_victim(&core, &ended);
        control.end()
    });
    let cpu_ms = ending.await.ok().flatten().or(measured.cpu_ms);
    let limit = pod.facts.has_reached_limit.load(Ordering::Relaxed).then_some(pod.spec().memory.bytes);
    let _ = pod.facts.usage.set(Usage { cpu_ms, peak_memory_bytes: limit.or(measured.peak_memory_bytes) });
}

/// Kills the group of a leader that was not reaped yet. The leader may have moved to another group, so it is killed
/// separately too.
pub(crate) fn kill(leader: Pid) {
    let _ = rustix::process::kill_process_group(leader, Signal::KILL);
    let _ = rustix::process::kill_process(leader, Signal::KILL);
}

/// Waits until killed processes have ended, because a pod is reported as ended only after all of them. The kernel has
/// no event for the end of a group, so this function polls.
async fn wait_until_empty(group: Pid) {
    for look in 0..MAX_GROUP_CHECKS {
        if is_empty(group) {
            return;
        }
        tokio::time::sleep(Duration::from_millis(1 << look)).await;
    }
}

/// Waits for the end of a process for a few milliseconds, without reaping it. Blocks.
fn exits_within(pid: Pid, timeout: Duration) -> bool {
    if let Ok(pidfd) = rustix::process::pidfd_open(pid, PidfdFlags::empty()) {
        return poll_input(&pidfd, timeout) == Some(PollFlags::IN);
    }
    // Before Linux 5.3, no wait for a process has a time limit.
    let started = std::time::Instant::now();
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOWAIT | WaitIdOptions::NOHANG;
    while started.elapsed() < timeout {
        std::thread::sleep(timeout / 50);
        if matches!(rustix::process::waitid(WaitId::Pid(pid), options), Ok(Some(_))) {
            return true;
        }
    }
    false
}

/// Returns when the process has ended, without reaping it.
pub(crate) async fn wait_for_exit(pid: Pid) {
    if let Ok(pidfd) = rustix::process::pidfd_open(pid, PidfdFlags::empty())
        && let Ok(pidfd) = watch(pidfd)
        && pidfd.readable().await.is_ok()
    {
        return;
    }
    wait_with_thread(pid).await;
}

/// Waits for a process on a thread, if there is no pidfd: on an old kernel, or if the node has reached its limit of
/// open files.
async fn wait_with_thread(pid: Pid) {
    let (done, waited) = oneshot::channel::<()>();
    let waiting = std::thread::Builder::new().name("pod-wait".to_owned()).spawn(move || {
        let wait = || rustix::process::waitid(WaitId::Pid(pid), WaitIdOptions::EXITED | WaitIdOptions::NOWAIT);
        let _ = rustix::io::retry_on_intr(wait);
        drop(done);
    });
    match waiting {
        Ok(_) => drop(waited.await),
        Err(error) => {
            // The node can create neither files nor threads. It kills a pod whose end it could not notice.
            error!(%error, "cannot wait for the end of a pod, so it is killed");
            kill(pid);
        }
    }
}

#[expect(
    deprecated,
    reason = "deprecated for types whose descriptor may change while it is watched; this one's cannot"
)]
fn watch(pidfd: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    AsyncFd::with_interest(pidfd, Interest::READABLE)
}

fn exit_of(status: ExitStatus) -> Exit {
    match (status.code(), status.signal()) {
        (Some(code), _) => Exit::Code(code),
        (None, Some(signal)) => Exit::Signal(signal),
        (None, None) => Exit::Code(125),
    }
}

/// Stores the pod's output in the log until the last writer closes the pipe.
async fn store_output(output: Output, pod: &Pod, gate: &Gate, stream: Stream) {
    let log = pod.own_output();
    let warn = |error: io::Error| warn!(%error, "cannot write the output of a pod to disk");
    let pipe = match output {
        Output::Open(pipe) => pipe,
        Output::Complete(bytes) if bytes.is_empty() => return,
        Output::Complete(bytes) => return log.write(stream, bytes).await.0.unwrap_or_else(warn),
    };
    let Some(pipe) = non_blocking(pipe, Receiver::from_owned_fd_unchecked) else { return };
    let pipe = pod.supervised.share_output(stream, pipe);
    let mut buffer = Vec::new();
    let mut has_warned = false;
    loop {
        if pipe.readable().await.is_err() {
            return;
        }
        let _unfrozen = gate.read().await;
        buffer.reserve(MIN_READ_BYTES);
        match pipe.try_read_buf(&mut buffer) {
            Ok(0) => return,
            Ok(_) => {}
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => continue,
            Err(error) => {
                warn!(%error, "cannot read the output of a pod");
                return;
            }
        }
        let (outcome, mut filled) = log.write(stream, std::mem::take(&mut buffer)).await;
        if let (Err(error), false) = (outcome, has_warned) {
            warn(error);
            has_warned = true;
        }
        let was_full = filled.len() == filled.capacity();
        filled.clear();
        if was_full && filled.capacity() < MAX_READ_BYTES {
            filled.reserve_exact(filled.capacity() * 4);
        }
        buffer = filled;
    }
}

/// Writes the pod's input and closes the pipe. If the pod closes its end early, the rest is dropped.
async fn write_input(pipe: Option<OwnedFd>, input: &[u8], supervised: &Supervised, gate: &Gate) {
    let Some(pipe) = pipe.and_then(|pipe| non_blocking(pipe, Sender::from_owned_fd_unchecked)) else { return };
    let (pipe, offset) = (supervised.share_input(pipe), &supervised.input_offset);
    while let Some(input @ [_, ..]) = input.get(offset.load(Ordering::Relaxed)..) {
        if pipe.writable().await.is_err() {
            return;
        }
        let _unfrozen = gate.read().await;
        match pipe.try_write(input) {
            Ok(written) => _ = offset.fetch_add(written, Ordering::Relaxed),
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
            Err(_) => return,
        }
    }
}

/// Registers the node's end of a pipe with the runtime. The pod's end stays in blocking mode.
fn non_blocking<T>(pipe: OwnedFd, watched: impl FnOnce(OwnedFd) -> io::Result<T>) -> Option<T> {
    let registered = rustix::io::ioctl_fionbio(&pipe, true).map_err(io::Error::from).and_then(|()| watched(pipe));
    registered.inspect_err(|error| warn!(%error, "cannot use a pipe to a pod")).ok()
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[tokio::test]
    async fn end_of_a_process_is_noticed_without_a_pidfd() {
        let mut child = Command::new("sh").args(["-c", "exit 3"]).spawn().unwrap();
        wait_with_thread(Pid::from_child(&child)).await;
        // The process is not reaped yet.
        assert_eq!(child.try_wait().unwrap().and_then(|status| status.code()), Some(3));
    }
}
