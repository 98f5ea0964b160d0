//! Runs a pod as a process group: starts it, reads its output, and ends it on request or at its time limit.
//!
//! The job's program leads the group, and the processes that it starts belong to the group.
//!
//! 1. The node starts the program, writes its input, and stores its output in the log.
//! 2. If the pod must end, the group gets SIGTERM, and SIGKILL after the grace period.
//! 3. When the program has ended, the node kills the rest of the group, reads the remaining output, and reports the
//!    exit.
//!
//! Reasons for the order of the steps:
//! - The group is killed after its leader has ended but before the leader is reaped. Until then, the kernel cannot give
//!   the number of the group to another one.
//! - A daemon that left the group can hold the pod's output open. The node waits for a moment, then kills all processes
//!   with the pod's marker (`pod_marker`), and soon after stops reading.
//! - The node looks up programs itself, not through the C library. So it can say exactly what is missing, and the
//!   standard library can use `posix_spawn`, whose cost does not depend on the memory of the node.
//! - Blocking work (look-ups, spawning, writing logs, removing directories) runs on threads for it. Waiting for the end
//!   of a process does not block: it is an event of its pidfd.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, Signal, WaitId, WaitIdOptions};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::net::unix::pipe::{Receiver, Sender};
use tokio::sync::oneshot;

use super::gpu_access::GpuVariables;
use super::identity::{self, Account, Identity};
use super::log::AttemptLog;
use super::planted_paths::OtherUsers;
use super::pod_access;
use super::pod_cgroups::{self, CgroupLimits, PodCgroup, PodCgroups};
use super::pod_deadlines::{Cause, PodDeadlines, StopStep};
use super::pod_marker::{self, PodMarker};
use super::start_dir::{self, MAX_PATH_DIRS, StartDir};
use super::work_dirs::{WorkDir, paths_below};
use super::{Core, GuardProgram, Pod, children, files, job_tasks, streams, with_permit};
use crate::io::crash_points::{self, CrashPoint};
use crate::io::private;
use crate::model::attempt::Exit;
use crate::model::blob::Blob;
use crate::model::spec::{Driver, ISOLATED_USER, Limit, OnPartition, Spec};
use crate::model::trace::Span;
use crate::model::wire::Stream;
use crate::protocol::effect::{PodEnd, PodStart};

/// Variables of the node's environment that every pod inherits beside `PATH`: the user, the shell, the language and the
/// time zone. All others are left out, so that a job does not depend on how its node was started.
const INHERITED_VARIABLES: [&str; 8] = ["HOME", "USER", "LOGNAME", "SHELL", "LANG", "LC_ALL", "LC_CTYPE", "TZ"];

/// The `PATH` of pods if neither the job nor the node's environment has one.
const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Makes Python write output at once. Otherwise it collects output until the end, unless it writes to a terminal, and
/// users could not follow a running job.
pub(super) const UNBUFFERED: (&str, &str) = ("PYTHONUNBUFFERED", "1");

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

/// Why the node cannot enforce a job's limit of processes.
const PROCESS_LIMIT_UNAVAILABLE: &str = "the limit of processes has no effect for root on this node, because it \
     cannot make a pids control group: run the job as another user (--user) or remove the limit";

/// Size of the read buffer. It grows while reads fill it.
const MIN_READ_BYTES: usize = 4 << 10;
const MAX_READ_BYTES: usize = 64 << 10;

/// The environment variables that every pod inherits from the node. If the node is the `flockwork` program, its
/// directory is added to `PATH`, so that scripts find `flockwork pod`, and `FLOCKWORK_PROGRAM` is its path. An upgrade
/// may replace the file while the node runs, so the path is read only once.
pub(super) fn inherited_environment() -> Vec<(&'static str, OsString)> {
    let mut path = std::env::var_os("PATH").unwrap_or_else(|| DEFAULT_PATH.into());
    let program = std::env::current_exe().ok().filter(|file| file.file_name() == Some(OsStr::new("flockwork")));
    if let Some(dir) = program.as_deref().and_then(Path::parent)
        && !std::env::split_paths(&path).any(|known| known == dir)
        && let Ok(longer) = std::env::join_paths(std::env::split_paths(&path).chain([dir.to_owned()]))
    {
        path = longer;
    }
    let others = INHERITED_VARIABLES.into_iter().filter_map(|name| Some((name, std::env::var_os(name)?)));
    let program = program.map(|program| ("FLOCKWORK_PROGRAM", program.into_os_string()));
    [("PATH", path)].into_iter().chain(others).chain(program).collect()
}

/// A pod whose process has just started.
pub(super) struct Spawned {
    child: Child,
    /// Process id of the leader, which is also the id of the group.
    group: Pid,
    stdin: Option<OwnedFd>,
    stdout: Output,
    stderr: Output,
    control: Option<PodCgroup>,
    /// Whether the leader has ended, and the rest of its group was killed.
    pub(super) has_exited: bool,
}

impl Spawned {
    /// Waits up to `timeout` for the end of the process, and then kills the rest of its group. Blocks.
    pub(super) fn wait_briefly(&mut self, timeout: Duration) {
        let pidfd = rustix::process::pidfd_open(self.group, PidfdFlags::empty());
        self.has_exited = pidfd.is_ok_and(|pidfd| poll_input(&pidfd, timeout) == Some(PollFlags::IN));
        if self.has_exited {
            let _ = rustix::process::kill_process_group(self.group, Signal::KILL);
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

/// Why an exclusive job does not start: another node may run it already.
pub(super) const NODE_WAS_FROZEN: &str = "this node was frozen before the pod started";

/// Runs the pod until its end.
pub(super) async fn run(core: &Arc<Core>, pod: &Arc<Pod>, start: &PodStart) -> PodEnd {
    let work_dir = match files::fetch_inputs(core, pod, &start.submission.spec).await {
        Ok(work_dir) => work_dir,
        Err(end) => return end,
    };
    let spawned = {
        let Ok(permit) = core.spawning.acquire().await else { return node_cannot_start("this node is shutting down") };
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
                    pod.note("its program did not start within a minute".to_owned());
                }
                pod.starting.kill();
            }
        }
    }
}

/// Supervises a process that has started, until its end.
pub(super) async fn supervise(core: &Arc<Core>, pod: &Arc<Pod>, start: &PodStart, mut spawned: Spawned) -> PodEnd {
    let group = spawned.group;
    let spec = &start.submission.spec;
    let input = spec.stdin.as_ref().map_or(&[][..], |stdin| &stdin.0);
    let (stdin, stdout, stderr) = (spawned.stdin, spawned.stdout, spawned.stderr);
    let mut outputs = std::pin::pin!(async {
        let log = &pod.log;
        tokio::join!(store_output(stdout, log, Stream::Stdout), store_output(stderr, log, Stream::Stderr));
    });
    let mut writing_input = std::pin::pin!(write_input(stdin, input));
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
    let mut deadlines = PodDeadlines::new(core, pod, spec);
    let mut given_up = std::pin::pin!(wait_for_killed(pod, group, UNKILLABLE_TIMEOUT));
    let mut is_killed = false;
    loop {
        tokio::select! {
            biased;
            () = &mut exited => break,
            step = deadlines.next_step() => match step {
                StopStep::AskToEnd => terminate(group),
                StopStep::Kill => {
                    kill(group);
                    is_killed = true;
                }
            },
            () = &mut given_up, if is_killed => break,
            () = &mut outputs, if !drained => drained = true,
            () = &mut writing_input, if !fed => fed = true,
            () = &mut short, if is_short => {
                is_short = false;
                pod.session.report_start();
            }
        }
    }
    let cause = deadlines.cause();
    if !spawned.has_exited {
        kill(group);
    }
    core.guard_removes(group);
    let exit = match reap(core, pod, group, spawned.child).await {
        Ok(status) => exit_of(status),
        Err(error) => {
            // Other code in this program waits for any child process and read the status first.
            tracing::error!(job = %start.key.job, %error, "lost the exit status of a pod; reporting exit code 125");
            Exit::Code(125)
        }
    };
    wait_until_empty(group).await;
    if let Some(user) = pod.user.get() {
        // A job can leave its process group and remove its marker, but it cannot change its user.
        core.leftovers.remove(*user).await;
        reap_further_children(core, pod, *user).await;
    }
    if let Some(control) = spawned.control.take() {
        end_cgroup(pod, spec, control).await;
    }
    if !drained && tokio::time::timeout(OUTPUT_CLOSE_TIMEOUT, &mut outputs).await.is_err() {
        let (origin, key) = (core.origin.clone(), start.key);
        let killing = tokio::task::spawn_blocking(move || {
            let mine = PodMarker { origin, key };
            pod_marker::kill_marked(|mark| *mark == mine).len()
        });
        let killed = killing.await.unwrap_or_default();
        let given_up = tokio::time::timeout(KILLED_OUTPUT_TIMEOUT, &mut outputs).await.is_err();
        tracing::debug!(job = %start.key.job, killed, given_up, "a pod's output was held open after its end");
    }
    let is_killed = exit == Exit::Signal(Signal::KILL.as_raw());
    if spec.on_partition == OnPartition::Pause
        && is_killed
        && core.was_frozen(pod)
        && let Some(end) = core.outcome_if_killed_by_guard(pod, start.key, cause).await
    {
        return end;
    }
    Cause::end(cause, exit)
}

/// Reaps the processes whose parent the pod has made this node, and those of earlier isolated pods that ended late.
async fn reap_further_children(core: &Arc<Core>, pod: &Arc<Pod>, user: Identity) {
    let (core, pod) = (Arc::clone(core), Arc::clone(pod));
    let is_abandoned = move |uid: u32| {
        let runs_as_user =
            |other: &Arc<Pod>| !Arc::ptr_eq(other, &pod) && other.user.get().is_some_and(|u| u.uid == uid);
        (uid == user.uid || identity::is_isolated_user(uid))
            && uid != rustix::process::geteuid().as_raw()
            && !core.registry().pods.values().any(runs_as_user)
    };
    let _ = tokio::task::spawn_blocking(move || children::reap_children_of(is_abandoned)).await;
}

/// Kills what keeps a killed process from ending, if it has not ended after a moment. Returns after `timeout`, when its end
/// can no longer be expected.
async fn wait_for_killed(pod: &Pod, killed: Pid, timeout: Duration) {
    tokio::time::sleep(RELEASE_DELAY).await;
    if let Some(user) = pod.user.get().copied() {
        let release = move || {
            user.kill_blockers_of(killed);
            children::reap_threads_of(killed.as_raw_nonzero().get().cast_unsigned());
        };
        let _ = tokio::task::spawn_blocking(release).await;
    }
    tokio::time::sleep(timeout).await;
    tracing::warn!(process = %killed, "a killed process of a job does not end; the job counts as ended");
}

/// Reads the exit status of a process that has ended or was killed. If it does not end, reports its kill.
async fn reap(core: &Arc<Core>, pod: &Pod, process: Pid, mut child: Child) -> io::Result<ExitStatus> {
    let mut given_up = std::pin::pin!(wait_for_killed(pod, process, STATUS_TIMEOUT));
    loop {
        if let Some(status) = core.children.reap(&mut child)? {
            return Ok(status);
        }
        tokio::select! {
            () = &mut given_up => break,
            () = tokio::time::sleep(REAP_INTERVAL) => {}
        }
    }
    let reaping = Arc::clone(core);
    let until_reaped = async move {
        while let Ok(None) = reaping.children.reap(&mut child) {
            if tokio::time::timeout(STATUS_TIMEOUT, reaping.closing.cancelled()).await.is_ok() {
                return;
            }
        }
    };
    core.tracker.spawn_on(until_reaped, &core.runtime);
    Ok(ExitStatus::from_raw(Signal::KILL.as_raw()))
}

/// Reads the checkpoint from which the pod continues.
pub(super) async fn read_checkpoint(core: &Core, start: &PodStart) -> Result<Option<Blob>, PodEnd> {
    let Some(checkpoint) = start.checkpoint else { return Ok(None) };
    let Some(blobs) = &core.config.blobs else {
        return Err(node_cannot_start("this node has no storage for checkpoints"));
    };
    let read = blobs.read(checkpoint).await;
    read.map(Some).map_err(|error| node_cannot_start(&format!("the checkpoint cannot be read: {error}")))
}

/// Creates the pod's work directory, unless it exists already, and starts the pod's process. Blocks.
pub(super) fn spawn(
    core: &Core,
    pod: &Pod,
    start: &PodStart,
    saved: Option<&Blob>,
    work_dir: Option<WorkDir>,
) -> Result<Spawned, PodEnd> {
    let spec = &start.submission.spec;
    let work_dir = work_dir.map_or_else(|| core.take_work_dir(spec), Ok)?;
    let places =
        AttemptPaths { checkpoint: work_dir.checkpoint_file(), result: work_dir.result_file(), tmp: work_dir.own() };
    let (own, variables) = (work_dir.own(), job_variables(core, pod, start, places));
    let account = account_of(core, pod, spec, &work_dir);
    let (mut owned, checkpoint_file) = (vec![work_dir.own(), work_dir.exchange()], work_dir.checkpoint_file());
    let above = [core.work_dirs_for(spec).dir().to_owned(), work_dir.path().to_owned()];
    // From here on, the work directory is returned to the pool when the attempt ends, even after an error.
    *pod.work_dir.lock().unwrap_or_else(PoisonError::into_inner) = Some(work_dir);
    if let Some(saved) = saved {
        private::write(&checkpoint_file, saved.bytes())
            .map_err(|error| node_cannot_start(&format!("the checkpoint cannot be written: {error}")))?;
        owned.push(checkpoint_file);
    }
    let account = account?;
    let access = pod_access::variables(core, pod, start.key.job, spec, account.is_some())?;
    if let Some(account) = &account {
        // `user` is set only here.
        let _ = pod.user.set(account.identity);
        if spec.has_input_files() {
            owned.extend(paths_below(&own));
        }
        let reachable = || allow_traversal(&above);
        if let Err(error) = account.identity.owns(&owned).and_then(|()| reachable()) {
            return Err(could_not_start(126, format!("this node cannot run the job as another user: {error}")));
        }
    }
    let node = &core.config.node_name;
    let uid = account.as_ref().map_or_else(|| rustix::process::geteuid().as_raw(), |account| account.identity.uid);
    let others =
        core.config.credentials.as_ref().and_then(|credentials| OtherUsers::new(uid, credentials.tokens_ever_made()));
    let choose = || {
        let others = others.as_ref();
        let start_dir = StartDir::choose(spec, &own, node, others);
        (start_dir, others.map(|others| others.safe_search_paths(spec)).unwrap_or_default())
    };
    let (chosen, safe_paths) = match &account {
        Some(account) => account
            .identity
            .look_up(choose)
            .map_err(|error| node_cannot_start(&format!("this node cannot look up the working directory: {error}")))?,
        None => choose(),
    };
    let mut start_dir = chosen.map_err(|why| could_not_start(126, why))?;
    let path = search_path(core, spec, &safe_paths);
    let launch = Launch { core, pod, start, account, variables, access, path, safe_paths, others, own: &own };
    let mut launched = launch.start_in(&start_dir.path);
    if let (Err(NotStarted::NoEntry(user)), Some(cwd)) = (&launched, &spec.cwd)
        && spec.cwd_optional
        && start_dir.instead_because.is_none()
    {
        start_dir = StartDir::instead_of(cwd, &own, &format!("cannot be entered by `{user}`"), node);
        launched = launch.start_in(&start_dir.path);
    }
    // `cwd` is set only here.
    let _ = pod.cwd.set(start_dir.path.clone());
    if let Some(why) = start_dir.instead_because {
        // `displaced` is set only here.
        let _ = pod.displaced.set(why);
    }
    launched.map_err(|why| match why {
        NotStarted::NoEntry(user) if start_dir.path == own => could_not_start(
            126,
            format!(
                "`{user}` may not enter {}: start the node with a --data-dir that other users can reach",
                own.display()
            ),
        ),
        NotStarted::NoEntry(user) => {
            could_not_start(126, format!("`{user}` may not enter {}", start_dir.path.display()))
        }
        NotStarted::Ended(end) => end,
    })
}

/// Returns the user who runs the pod. `None` for the user of the node.
///
/// Only root can isolate processes, so they run as the user of the node if that is not root. Containers are isolated in
/// any case.
pub(super) fn account_of(core: &Core, pod: &Pod, spec: &Spec, work_dir: &WorkDir) -> Result<Option<Account>, PodEnd> {
    match spec.user.as_deref() {
        None => Ok(None),
        Some(ISOLATED_USER) if spec.driver == Driver::Process && !rustix::process::geteuid().is_root() => Ok(None),
        Some(ISOLATED_USER) => {
            let is_taken = |uid| core.registry().pods.values().any(|pod| pod.os_user().is_some_and(|u| u.uid == uid));
            let take =
                |uid| !is_taken(uid) && identity::lock_user(uid).is_ok_and(|lock| pod.user_lock.set(lock).is_ok());
            let account = Account::isolated(core.origin.start, work_dir.number(), &work_dir.own(), take);
            account.map(Some).ok_or_else(|| node_cannot_start("other attempts have all OS users of this machine"))
        }
        Some(user) => Account::of(user).map(Some).map_err(|why| could_not_start(126, why)),
    }
}

/// Everything that is needed to start a pod's process, except the directory.
struct Launch<'a> {
    core: &'a Core,
    pod: &'a Pod,
    start: &'a PodStart,
    account: Option<Account>,
    variables: Vec<(&'static str, OsString)>,
    /// Secrets, and the token for the HTTP interface.
    access: Vec<(String, String)>,
    /// The value of `PATH`.
    path: OsString,
    /// The values that replace search paths of the job, because the jobs of `others` may control some entries.
    safe_paths: BTreeMap<&'static str, String>,
    others: Option<OtherUsers>,
    /// The job's directory within the attempt's work directory.
    own: &'a Path,
}

/// Why a process did not start.
enum NotStarted {
    /// This user has no permission to enter the working directory.
    NoEntry(String),
    Ended(PodEnd),
}

impl From<PodEnd> for NotStarted {
    fn from(end: PodEnd) -> Self {
        Self::Ended(end)
    }
}

impl Launch<'_> {
    /// Starts the process in the directory `cwd`.
    fn start_in(&self, cwd: &Path) -> Result<Spawned, NotStarted> {
        let Self { core, pod, start, .. } = *self;
        let spec = &start.submission.spec;
        let identity = self.account.as_ref().map(|account| account.identity);
        let runs_tasks =
            spec.array.as_ref().map(|_| job_tasks::command(core.config.guard == GuardProgram::ThisProgram));
        let Some((name, arguments)) = runs_tasks.as_ref().unwrap_or(&spec.command).split_first() else {
            return Err(could_not_start(126, "there is no command to run".to_owned()).into());
        };
        self.refuse_planted_program(cwd)?;
        let path = &self.path;
        // A path is checked only if it cannot be executed, which is rare.
        let program = if name.contains('/') { cwd.join(name) } else { self.find_program(name, path, cwd)? };

        // The node may be allowed to execute a program that the user may not. So the user's process searches `PATH`
        // itself.
        let is_looked_up = identity.is_some() && !name.contains('/');
        let mut command = Command::new(if is_looked_up { Path::new(name) } else { &program });
        command.arg0(name).args(arguments);
        if identity.is_none() {
            // A process of another user leads a session, and with it a group.
            command.process_group(0);
        }
        self.set_environment(&mut command, path);
        let cannot = |error| node_cannot_start(&format!("this node cannot start another process: {error}"));
        if identity.is_some() {
            pod.starting.watch(&mut command).map_err(cannot)?;
        }
        let [stdout, stderr] = self.set_streams(&mut command).map_err(cannot)?;
        if let Some(count) = core.memory.count_at_start() {
            // `memory_kills` is set only here.
            let _ = pod.memory_kills.set(count);
        }
        let control = control_group(core, start, identity, &mut command)?;
        identity::apply(&mut command, spec, identity, cwd, core.share_of_processes);
        let leased = spec.on_partition == OnPartition::Pause;
        crash_points::pass(CrashPoint::Launch);
        if leased && core.was_frozen(pod) {
            control.map(PodCgroup::end);
            return Err(node_cannot_start(NODE_WAS_FROZEN).into());
        }
        let started = core.children.start(|| command.spawn(), |child| Some(child.id()));
        // From here on, the process id can belong to another process.
        pod.starting.end();
        let mut child = match started {
            Ok(child) => child,
            Err(error) => {
                control.map(PodCgroup::end);
                let failure = match &spec.user {
                    Some(user) if identity::is_refused_entry(&error) => return Err(NotStarted::NoEntry(user.clone())),
                    Some(user) if error.kind() == ErrorKind::PermissionDenied => {
                        could_not_start(126, format!("`{user}` may not execute {}: {error}", program.display()))
                    }
                    _ => spawn_failure(&error, name, &program),
                };
                let is_the_jobs = matches!(failure, PodEnd::CouldNotStart { .. });
                return Err(self.find_program(name, path, cwd).err().filter(|_| is_the_jobs).unwrap_or(failure).into());
            }
        };
        crash_points::pass(CrashPoint::Spawn);
        let group = Pid::from_child(&child);
        let mark = PodMarker { origin: core.origin.clone(), key: start.key };
        core.guard_adds(group, leased.then_some(&mark));
        if leased && core.was_frozen(pod) {
            // The node was frozen before the guard knew the pod.
            kill(group);
        }
        Ok(Spawned {
            group,
            stdin: child.stdin.take().map(OwnedFd::from),
            stdout: Output::Open(stdout),
            stderr: Output::Open(stderr),
            has_exited: false,
            child,
            control,
        })
    }

    /// Refuses a job whose command names a file that the job of another person may have created.
    fn refuse_planted_program(&self, cwd: &Path) -> Result<(), PodEnd> {
        let spec = &self.start.submission.spec;
        // The tasks of one job can have different programs, whose names are not known here.
        let is_path = |name: &&String| name.contains('/') && !(spec.array.is_some() && name.contains('{'));
        let (Some(others), Some(name)) = (&self.others, spec.command.first().filter(is_path)) else { return Ok(()) };
        let check = || others.may_control(&cwd.join(name));
        match self.account.as_ref().map_or_else(|| Ok(check()), |account| account.identity.look_up(check)) {
            Ok(false) => Ok(()),
            Ok(true) => Err(could_not_start(
                127,
                format!("`{name}` does not exist on this node, or belongs to the jobs of another person"),
            )),
            Err(error) => Err(node_cannot_start(&format!("this node cannot look up `{name}`: {error}"))),
        }
    }

    /// Sets the standard streams. Returns the node's ends of standard output and standard error.
    fn set_streams(&self, command: &mut Command) -> io::Result<[OwnedFd; 2]> {
        let (spec, is_of_other_user) = (&self.start.submission.spec, self.account.is_some());
        command.stdin(match spec.stdin.as_ref().filter(|stdin| !stdin.0.is_empty()) {
            _ if spec.array.is_some() => job_tasks::input(spec)?.into(),
            Some(stdin) if is_of_other_user => streams::input(&stdin.0)?.into(),
            Some(_) => Stdio::piped(),
            None => self.core.dev_null.try_clone()?.into(),
        });
        let (stdout, stderr) = (streams::output(is_of_other_user)?, streams::output(is_of_other_user)?);
        command.stdout(stdout.1).stderr(stderr.1);
        Ok([stdout.0, stderr.0])
    }

    /// Finds the program file with the rights of the job. See [`find_program`].
    fn find_program(&self, name: &str, path: &OsStr, cwd: &Path) -> Result<PathBuf, PodEnd> {
        // Everyone sees why a job failed, but only its owner sees its variables.
        let spec = &self.start.submission.spec;
        let is_hidden = spec.env.contains_key("PATH") || spec.submitter_env.contains_key("PATH");
        let find = || find_program(name, path, cwd, is_hidden);
        let Some(account) = &self.account else { return find() };
        let cannot = |error: io::Error| Err(could_not_start(126, format!("cannot look up `{name}`: {error}")));
        account.identity.look_up(find).unwrap_or_else(cannot)
    }

    /// Sets the environment. If a variable is set twice, the later value counts.
    fn set_environment(&self, command: &mut Command, path: &OsStr) {
        let spec = &self.start.submission.spec;
        command.env_clear();
        command.envs(self.core.inherited_environment.iter().map(|(name, value)| (name, value)));
        if let Some(account) = &self.account {
            account.set_user_variables(command);
        }
        // A job of another user has no access by the address alone. It may have addresses and a token of its own.
        if let Some(addr) = self.core.config.client_addr.filter(|_| self.account.is_none()) {
            command.env("FLOCKWORK_ADDR", addr.to_string());
        }
        command.env("TMPDIR", self.own).envs([UNBUFFERED]).envs(&spec.submitter_env);
        let gpus = GpuVariables::of_process(self.start);
        command.envs(gpus.defaults).envs(&spec.env).envs(gpus.fixed);
        for (name, list) in &self.safe_paths {
            // For some programs, an empty list means the working directory.
            if list.is_empty() {
                command.env_remove(name)
            } else {
                command.env(name, list)
            };
        }
        command.env("PATH", path);
        command.envs(self.access.iter().map(|(name, value)| (name, value)));
        command.envs(self.variables.iter().map(|(name, value)| (name, value)));
    }
}

/// The job's own `PATH`. Without one, the submitter's directories followed by those of this node.
fn search_path(core: &Core, spec: &Spec, safe_paths: &BTreeMap<&str, String>) -> OsString {
    let of_job = safe_paths.get("PATH").or_else(|| spec.env.get("PATH")).or_else(|| spec.submitter_env.get("PATH"));
    if let Some(path) = of_job.filter(|_| spec.env.contains_key("PATH")) {
        return path.into();
    }
    let of_node = core.inherited_environment.iter().find(|(name, _)| *name == "PATH").map(|(_, path)| path.as_os_str());
    start_dir::search_path(of_job.map(String::as_str), of_node.unwrap_or_default())
}

/// Creates the pod's control group if the job has limits that need one. `command` will start in it.
fn control_group(
    core: &Core,
    start: &PodStart,
    identity: Option<Identity>,
    command: &mut Command,
) -> Result<Option<PodCgroup>, PodEnd> {
    let spec = &start.submission.spec;
    let processes = spec.limits.get(&Limit::Processes).copied().filter(|_| identity::is_beyond_limits(identity));
    if processes.is_some() && !core.pod_cgroups.as_ref().is_some_and(PodCgroups::can_count_processes) {
        return Err(could_not_start(126, PROCESS_LIMIT_UNAVAILABLE.to_owned()));
    }
    let among_others = (identity.is_some() && identity::must_stay_apart(spec)).then_some(core.memory_of_others);
    let bounds = CgroupLimits { cpus: spec.cpus, memory: spec.memory, processes, among_others };
    let is_needed = spec.cpus.millis > 0 || spec.memory.bytes > 0 || processes.is_some() || among_others.is_some();
    let Some(groups) = core.pod_cgroups.as_ref().filter(|_| is_needed) else { return Ok(None) };
    let wrong =
        |error: io::Error| node_cannot_start(&format!("this node cannot make a control group for the job: {error}"));
    let group = groups.make(&pod_cgroups::name_of(&start.key), bounds).map_err(wrong)?;
    match group.apply(command) {
        Ok(()) => Ok(Some(group)),
        Err(error) => {
            group.end();
            Err(wrong(error))
        }
    }
}

/// Removes the pod's control group, and stores its usage and its out-of-memory kills.
async fn end_cgroup(pod: &Pod, spec: &Spec, control: PodCgroup) {
    let Ok(seen) = tokio::task::spawn_blocking(move || control.end()).await else { return };
    let _ = pod.usage.set(seen.usage);
    if seen.memory_kills > 0 {
        let processes = if seen.memory_kills == 1 { "process" } else { "processes" };
        let killed = format!("the kernel killed {} {processes} of the job", seen.memory_kills);
        // The memory of the machine, or that of other people's jobs, can run out before the job reaches its limit.
        let is_near_limit = seen.usage.peak_memory_bytes.is_none_or(|peak| peak >= spec.memory.bytes / 10 * 9);
        pod.note(if spec.memory.bytes > 0 && is_near_limit {
            format!("out of memory: the job reached its limit of {}, and {killed}", spec.memory)
        } else {
            format!("out of memory: {killed}")
        });
    }
}

/// Lets other users pass through these directories without listing them.
fn allow_traversal(dirs: &[PathBuf]) -> io::Result<()> {
    for dir in dirs {
        let mode = fs::metadata(dir)?.permissions().mode();
        fs::set_permissions(dir, fs::Permissions::from_mode(mode & !0o066 | 0o011))?;
    }
    Ok(())
}

/// Paths of the attempt's own files, as the job sees them.
pub(super) struct AttemptPaths {
    pub(super) checkpoint: PathBuf,
    pub(super) result: PathBuf,
    pub(super) tmp: PathBuf,
}

/// The variables that describe the attempt to the job. They replace variables of the same name in the
/// job's own environment.
pub(super) fn job_variables(
    core: &Core,
    pod: &Pod,
    start: &PodStart,
    places: AttemptPaths,
) -> Vec<(&'static str, OsString)> {
    let (mark_name, mark) = PodMarker { origin: core.origin.clone(), key: start.key }.variable();
    let task = start.submission.task_of;
    let array = task.map(|task| ("FLOCKWORK_ARRAY", task.array.to_string().into()));
    // A job that was submitted as a part of another trace stays there.
    let traceparent = (!start.submission.spec.env.contains_key("TRACEPARENT")).then(|| {
        let trace = task.map_or(start.key.job, |task| task.array);
        let span = Span::of_attempt(trace, task.map(|task| task.number), start.number, &core.config.node_name);
        ("TRACEPARENT", span.to_string().into())
    });
    let variables = [
        (mark_name, mark.into()),
        ("FLOCKWORK_JOB_ID", start.key.job.to_string().into()),
        ("FLOCKWORK_JOB_NAME", start.submission.spec.name.clone().unwrap_or_default().into()),
        ("FLOCKWORK_ATTEMPT", start.number.to_string().into()),
        ("FLOCKWORK_FENCE", start.fence.to_string().into()),
        ("FLOCKWORK_NODE", core.config.node_name.clone().into()),
        ("FLOCKWORK_POD_URL", core.pod_api.url().into()),
        ("FLOCKWORK_POD_TOKEN", pod.token.clone().into()),
        ("FLOCKWORK_CHECKPOINT_FILE", places.checkpoint.into()),
        ("FLOCKWORK_RESULT_FILE", places.result.into()),
        ("FLOCKWORK_TMPDIR", places.tmp.into()),
    ];
    variables.into_iter().chain(array).chain(traceparent).collect()
}

/// Finds the program file for `name` by the rules of `execvp`. A name with a slash is a path relative to the working
/// directory. Any other name is searched in the directories of `path`. The error names them, unless `is_hidden`.
fn find_program(name: &str, path: &OsStr, cwd: &Path, is_hidden: bool) -> Result<PathBuf, PodEnd> {
    if name.contains('/') {
        let program = cwd.join(name);
        return match check_program(&program) {
            Usable::Yes => Ok(program),
            Usable::Missing => Err(could_not_start(127, format!("`{name}` does not exist on this node"))),
            Usable::No(why) => Err(could_not_start(126, format!("`{name}` cannot be executed: {why}"))),
        };
    }
    let mut refused = None;
    for dir in std::env::split_paths(path).take(MAX_PATH_DIRS) {
        let program = cwd.join(dir).join(name);
        match check_program(&program) {
            Usable::Yes => return Ok(program),
            Usable::Missing => {}
            Usable::No(why) => refused = refused.or(Some((program, why))),
        }
    }
    match refused {
        Some((program, why)) => Err(could_not_start(126, format!("`{}` cannot be executed: {why}", program.display()))),
        None => {
            let path = if is_hidden { "the PATH of the job".into() } else { path.to_string_lossy() };
            Err(could_not_start(127, format!("no program `{name}` on this node; searched in {path}")))
        }
    }
}

enum Usable {
    Yes,
    Missing,
    No(String),
}

fn check_program(program: &Path) -> Usable {
    match fs::metadata(program) {
        Ok(metadata) if metadata.is_dir() => Usable::No("it is a directory".to_owned()),
        Ok(_) if identity::may_execute(program) => Usable::Yes,
        Ok(_) => Usable::No("it is not marked as executable".to_owned()),
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Usable::Missing,
        Err(error) => Usable::No(error.to_string()),
    }
}

/// Decides whether the node or the job caused a failed start. Unknown errors count as the job's: otherwise a job that
/// no node can start would be retried on one node after the other without end.
fn spawn_failure(error: &io::Error, name: &str, program: &Path) -> PodEnd {
    match Errno::from_io_error(error) {
        Some(Errno::AGAIN | Errno::NOMEM | Errno::MFILE | Errno::NFILE) => {
            node_cannot_start(&format!("this node cannot start another process: {error}"))
        }
        // The program file exists, since it was found a moment ago. So its interpreter or loader is missing.
        Some(Errno::NOENT) => could_not_start(
            127,
            format!("{} exists, but not the interpreter or loader that it names", program.display()),
        ),
        Some(Errno::NOEXEC) => could_not_start(
            126,
            format!("`{name}` is neither a program for this machine nor a script that begins with #!"),
        ),
        Some(Errno::TOOBIG) => {
            could_not_start(126, format!("arguments and environment are too long for `{name}`: {error}"))
        }
        _ => could_not_start(126, format!("`{name}` cannot be executed: {error}")),
    }
}

pub(super) fn node_cannot_start(reason: &str) -> PodEnd {
    PodEnd::NodeCannotStart { reason: reason.to_owned() }
}

pub(super) fn could_not_start(code: i32, reason: String) -> PodEnd {
    PodEnd::CouldNotStart { code, reason }
}

/// Sends SIGTERM to the group. SIGCONT follows, because stopped processes would not handle SIGTERM.
fn terminate(group: Pid) {
    for signal in [Signal::TERM, Signal::CONT] {
        // An error means that the group has ended, which the caller notices.
        let _ = rustix::process::kill_process_group(group, signal);
    }
}

/// Kills the group of a leader that was not reaped yet. The leader may have moved to another group, so it is killed
/// separately too.
fn kill(leader: Pid) {
    let _ = rustix::process::kill_process_group(leader, Signal::KILL);
    let _ = rustix::process::kill_process(leader, Signal::KILL);
}

/// Waits until killed processes have ended, because a pod is reported as ended only after all of them. The kernel has
/// no event for the end of a group, so this function polls.
async fn wait_until_empty(group: Pid) {
    for look in 0..MAX_GROUP_CHECKS {
        if rustix::process::test_kill_process_group(group) == Err(Errno::SRCH) {
            return;
        }
        tokio::time::sleep(Duration::from_millis(1 << look)).await;
    }
}

/// Returns when the process has ended, without reaping it.
async fn wait_for_exit(pid: Pid) {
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
            tracing::error!(%error, "cannot wait for the end of a pod, so it is killed");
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
async fn store_output(output: Output, log: &Arc<AttemptLog>, stream: Stream) {
    let warn = |error: io::Error| tracing::warn!(%error, "cannot write the output of a pod to disk");
    let pipe = match output {
        Output::Open(pipe) => pipe,
        Output::Complete(bytes) if bytes.is_empty() => return,
        Output::Complete(bytes) => return log.write(stream, bytes).await.0.unwrap_or_else(warn),
    };
    let Some(pipe) = non_blocking(pipe, Receiver::from_owned_fd_unchecked) else { return };
    let mut buffer = Vec::new();
    let mut has_warned = false;
    loop {
        if pipe.readable().await.is_err() {
            return;
        }
        buffer.reserve(MIN_READ_BYTES);
        match pipe.try_read_buf(&mut buffer) {
            Ok(0) => return,
            Ok(_) => {}
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => continue,
            Err(error) => {
                tracing::warn!(%error, "cannot read the output of a pod");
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
async fn write_input(pipe: Option<OwnedFd>, mut input: &[u8]) {
    let Some(pipe) = pipe.and_then(|pipe| non_blocking(pipe, Sender::from_owned_fd_unchecked)) else { return };
    while !input.is_empty() {
        if pipe.writable().await.is_err() {
            return;
        }
        match pipe.try_write(input) {
            Ok(written) => input = &input[written..],
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
            Err(_) => return,
        }
    }
}

/// Registers the node's end of a pipe with the runtime. The pod's end stays in blocking mode.
fn non_blocking<T>(pipe: OwnedFd, watched: impl FnOnce(OwnedFd) -> io::Result<T>) -> Option<T> {
    let registered = rustix::io::ioctl_fionbio(&pipe, true).map_err(io::Error::from).and_then(|()| watched(pipe));
    registered.inspect_err(|error| tracing::warn!(%error, "cannot use a pipe to a pod")).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn end_of_a_process_is_noticed_without_a_pidfd() {
        let mut child = Command::new("sh").args(["-c", "exit 3"]).spawn().unwrap();
        wait_with_thread(Pid::from_child(&child)).await;
        // The process is not reaped yet.
        assert_eq!(child.try_wait().unwrap().and_then(|status| status.code()), Some(3));
    }

    #[test]
    fn lack_of_resources_counts_as_a_failure_of_the_node() {
        let end = |errno: Errno| spawn_failure(&errno.into(), "x", Path::new("/bin/x"));
        for errno in [Errno::AGAIN, Errno::NOMEM, Errno::MFILE, Errno::NFILE] {
            assert!(matches!(end(errno), PodEnd::NodeCannotStart { .. }), "{errno}");
        }
        for (errno, expected) in [(Errno::NOENT, 127), (Errno::NOEXEC, 126), (Errno::ACCESS, 126)] {
            assert!(matches!(end(errno), PodEnd::CouldNotStart { code, .. } if code == expected), "{errno}");
        }
    }
}
