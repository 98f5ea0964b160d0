//! The guard is a small process that ends all pods of a node when the node dies.
//!
//! A node that is killed with SIGKILL cannot clean up. Its guard reads a pipe from the node. When the node ends, the
//! kernel closes the pipe. Then the guard:
//! 1. kills every process group in the table that it shares with the node (`process_group_table`),
//! 2. kills all processes in the node's control groups,
//! 3. kills processes with the marker of this start of the node (`pod_marker`),
//! 4. asks Docker to remove the node's containers.
//!
//! The guard ignores SIGTERM, SIGINT and SIGHUP and leads its own process group, so signals for the node do not end it.
//! While the node lives, the guard sleeps. A pod costs two writes to the shared table and does not wake the guard.
//! Without the table, the node sends a line through the pipe for each pod. With short jobs that takes a tenth of all
//! CPU time.
//!
//! # Known gap
//!
//! The node spawns a pod first, and then adds it to the table. If the node is killed between these two steps, the pod
//! is missing in the table, but it has the marker. The guard searches repeatedly, because the new process may not have
//! started its program yet. Without `/proc` there are no markers, and such a pod survives. The gap lasts a few
//! microseconds.
//!
//! # Leases
//!
//! A frozen node (SIGSTOP, or a paused virtual machine) keeps its pipe open. But other nodes may start its exclusive
//! jobs again. Therefore pods of exclusive jobs have a *lease*:
//! - The node renews all leases every second with the line `t`.
//! - If no renewal arrives for [`LEASE_TIMEOUT`], the guard kills the leased pods, including processes that left their
//!   group. Other nodes wait longer than that before they start such a job again.
//! - A node that was only slow finds out by its own clock that the leases expired ([`Guard::leases_expired_since`]).
//! - Both clocks count a suspend of the machine. If the node wakes before the guard, it sends `x` instead of a renewal.
//!
//! # Lines in the pipe
//!
//! | line | meaning |
//! |---|---|
//! | `of <directory>/<start>` | identifies this start of the node in markers |
//! | `r` | standard output is the shared table |
//! | `+123`, `-123` | process group 123 has started, has ended |
//! | `*123 <marker>` | process group 123 has a lease |
//! | `c+name`, `c-name` | a container will be created, was removed |
//! | `c*name <marker>` | a container with a lease will be created |
//! | `t` | renews all leases |
//! | `x` | all leases have expired |
//! | `d /run/docker.sock` | socket of the Docker daemon |
//! | `g /sys/fs/cgroup/…` | a control group that contains only processes of this node |
//! | `n /var/lib/…` | file in which the guard records when it ended pods (`guard_report`) |
//! | `bye` | the node shuts down normally |
//!
//! # Reasons
//!
//! - Control groups find processes that left their process group and cleared their environment. One of the groups
//!   contains the node itself (`node_cgroup`), and every pod inherits it. The guard is kept outside.
//! - Containers are children of the Docker daemon, so only the daemon can remove them. The guard sends it plain HTTP
//!   requests. If the daemon does not answer, the guard kills the containers' processes by their marker, which works if
//!   the node runs as root. The next start of the node removes the rest.
//! - If the guard dies, the node starts a new one and sends it everything again. The pods continue meanwhile.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::{self, BufRead, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use rustix::io::Errno;
use rustix::pipe::PipeFlags;
use rustix::process::{Pid, Signal};
use tokio::process::{Child, Command};
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::children::Children;
use super::guard_report;
use super::pod_marker::{self, NodeRunMarker, PodMarker};
use super::process_group_table::{self, ProcessGroupSlot, ProcessGroupTable};
use crate::cgroups::node_cgroup;
use crate::cgroups::pod_cgroups;
use flockwork_io::clock::BootTime;
use flockwork_io::handover::Descriptors;
use flockwork_io::log::{debug, warn};
use flockwork_model::timeouts::{LEASE_RENEWAL_INTERVAL, LEASE_TIMEOUT};

/// Argument with which the `flockwork` program runs as the guard: its `main` then calls [`guard_main`].
pub const GUARD_ARGUMENT: &str = "pod-guard";

/// How long the guard may take to exit when the node shuts down. After that, the node kills it.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Minimum time between two starts of a guard.
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// Size of the pipe, enough for the lines of a hundred thousand pods.
const PIPE_BYTES: usize = 1 << 20;

/// How many times the guard searches for marked processes after it has killed their groups, and the interval between
/// two searches.
const MAX_SEARCHES: u32 = 10;
const SEARCH_INTERVAL: Duration = Duration::from_millis(50);

/// The node considers its leases expired this much earlier than the guard does.
const LEASE_SLACK: Duration = Duration::from_millis(200);
/// How often the guard reads the clock while there are leases. Its timer stops during a suspend, so a leased pod can run
/// for this time after the machine wakes.
const LEASE_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Maximum time that the guard waits for one answer of Docker, and for all of them together.
const DOCKER_ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
const DOCKER_TOTAL_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum number of lines that the guard has read but not handled.
const MAX_QUEUED_LINES: usize = 1_024;

/// Selects the program that runs as the guard.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum GuardProgram {
    /// The running program with [`GUARD_ARGUMENT`]. Use it only for programs whose `main` calls [`guard_main`] when it
    /// gets this argument.
    ThisProgram,
    /// A program with arguments that calls [`guard_main`].
    Program(PathBuf, Vec<OsString>),
    /// An `awk` script for programs that embed a node. It ends process groups, but does not know markers, leases and
    /// containers.
    #[default]
    Awk,
}

/// Reads the lines for process groups that started or ended. At the end of the input, kills the remaining groups.
const AWK_SCRIPT: &str = r#"/^\+[0-9]+$/ { groups[substr($0, 2)] = 1 }
/^-[0-9]+$/ { delete groups[substr($0, 2)] }
END { for (group in groups) if (group + 0 > 1) system("kill -s KILL -- -" group) }"#;

impl GuardProgram {
    /// Whether the program calls [`guard_main`], which can read the shared table.
    fn reads_table(&self) -> bool {
        match self {
            Self::ThisProgram | Self::Program(..) => true,
            Self::Awk => false,
        }
    }

    fn command(&self) -> io::Result<Command> {
        let mut command = match self {
            Self::ThisProgram => {
                // An upgrade may have replaced the program's file. `/proc/self/exe` still refers to the running
                // program.
                let program = std::env::current_exe().ok().filter(|file| file.exists());
                let mut command = Command::new(program.unwrap_or_else(|| "/proc/self/exe".into()));
                command.arg(GUARD_ARGUMENT);
                command
            }
            Self::Program(program, arguments) => {
                let mut command = Command::new(program);
                command.args(arguments);
                command
            }
            Self::Awk => {
                let mut command = Command::new("awk");
                command.arg(AWK_SCRIPT);
                command
            }
        };
        let path = std::env::var_os("PATH").unwrap_or_else(|| "/usr/local/bin:/usr/bin:/bin".into());
        // The guard gets an empty environment. If the node runs in a pod of another node, the guard would otherwise
        // carry that pod's marker, and be killed with it before it could end its own pods.
        command.env_clear().env("PATH", path).current_dir("/").process_group(0);
        command.stdout(Stdio::null()).stderr(Stdio::null());
        Ok(command)
    }
}

/// The settings that the node sends to each new guard process.
#[derive(Debug)]
pub(crate) struct GuardConfig {
    /// Identifies this start of the node in markers.
    pub(crate) origin: NodeRunMarker,
    /// The file in which the guard records when it ended pods.
    pub(crate) report_file: Option<PathBuf>,
    /// The socket of the Docker daemon.
    pub(crate) docker: Option<PathBuf>,
    /// Control groups that contain only pods of this node, or the node itself.
    pub(crate) groups: Vec<PathBuf>,
    /// The control group to which the guard is moved, so that it is in none of `groups`.
    pub(crate) original_group: Option<PathBuf>,
}

/// The node's side of the guard.
#[derive(Debug)]
pub(crate) struct Guard {
    program: GuardProgram,
    config: GuardConfig,
    children: Arc<Children>,
    list: Mutex<ProcessGroupList>,
    broken: Notify,
}

#[derive(Debug)]
struct ProcessGroupList {
    /// Each process group, and how the guard learned of it.
    groups: BTreeMap<i32, GroupEntry>,
    /// The shared table. `None` if the guard program cannot read it.
    table: Option<ProcessGroupTable>,
    /// Each container, with its pod's marker if it has a lease.
    containers: BTreeMap<String, Option<String>>,
    pipe: Option<OwnedFd>,
    process: Option<u32>,
    /// When the leases were last renewed. Updated even if there are no leases.
    renewed_at: BootTime,
    /// When the node last noticed that the leases had expired.
    expired_at: Option<BootTime>,
}

/// How the guard learned of a process group.
#[derive(Debug)]
enum GroupEntry {
    /// By the shared table.
    InTable(ProcessGroupSlot),
    /// By a line in the pipe. Contains the pod's marker if it has a lease.
    SentByPipe(Option<String>),
}

impl GroupEntry {
    fn is_leased(&self) -> bool {
        matches!(self, Self::SentByPipe(Some(_)))
    }
}

impl ProcessGroupList {
    fn new(table: Option<ProcessGroupTable>) -> Self {
        Self {
            table,
            groups: BTreeMap::new(),
            containers: BTreeMap::new(),
            pipe: None,
            process: None,
            renewed_at: BootTime::now(),
            expired_at: None,
        }
    }

    fn has_leases(&self) -> bool {
        self.groups.values().any(GroupEntry::is_leased) || self.containers.values().any(Option::is_some)
    }

    /// Checks whether the leases have expired since the last renewal.
    fn check_leases(&mut self, now: BootTime) {
        if now.since(self.renewed_at) + LEASE_SLACK >= LEASE_TIMEOUT {
            self.expired_at = Some(now);
        }
    }

    /// Stores the time of a renewal, and returns the line for the guard.
    fn renew(&mut self, now: BootTime) -> &'static str {
        self.check_leases(now);
        let previous = std::mem::replace(&mut self.renewed_at, now);
        if now.since(previous) < LEASE_TIMEOUT { "t\n" } else { "x\n" }
    }
}

/// The line which says that the guard's standard output is the shared table.
const READ_TABLE_LINE: &str = "r\n";

/// Writes a line to the pipe. Never blocks. Never writes only a part of a line, because writes of up to `PIPE_BUF`
/// bytes are atomic.
fn send_line(pipe: &OwnedFd, line: &str) -> Result<(), Errno> {
    rustix::io::retry_on_intr(|| rustix::io::write(pipe, line.as_bytes())).map(drop)
}

fn send_state(pipe: &OwnedFd, config: &GuardConfig, list: &ProcessGroupList) -> Result<(), Errno> {
    send_line(pipe, &format!("of {}\n", config.origin))?;
    config.groups.iter().try_for_each(|base| send_line(pipe, &format!("g {}\n", base.display())))?;
    if let Some(file) = &config.report_file {
        send_line(pipe, &format!("n {}\n", file.display()))?;
    }
    if let Some(socket) = &config.docker {
        send_line(pipe, &format!("d {}\n", socket.display()))?;
    }
    if list.table.is_some() {
        send_line(pipe, READ_TABLE_LINE)?;
    }
    for (group, known) in &list.groups {
        match known {
            GroupEntry::SentByPipe(leased) => send_line(pipe, &group_line(*group, leased.as_deref()))?,
            GroupEntry::InTable(_) => {}
        }
    }
    list.containers.iter().try_for_each(|(name, leased)| send_line(pipe, &container_line(name, leased.as_deref())))
}

fn container_line(name: &str, leased: Option<&str>) -> String {
    match leased {
        None => format!("c+{name}\n"),
        Some(mark) => format!("c*{name} {mark}\n"),
    }
}

fn group_line(group: i32, leased: Option<&str>) -> String {
    match leased {
        None => format!("+{group}\n"),
        Some(mark) => format!("+{group}\n*{group} {mark}\n"),
    }
}

impl Guard {
    pub(crate) fn new(program: GuardProgram, config: GuardConfig, children: Arc<Children>) -> Arc<Self> {
        let table = program
            .reads_table()
            .then(ProcessGroupTable::new)
            .and_then(|made| made.inspect_err(|error| debug!(%error, "no shared table for the pod guard")).ok());
        let list = Mutex::new(ProcessGroupList::new(table));
        Arc::new(Self { program, config, children, list, broken: Notify::new() })
    }

    /// Starts the guard. The caller must also run [`keep`](Self::keep).
    pub(crate) fn start(&self) -> io::Result<Child> {
        self.spawn().map_err(|error| {
            io::Error::new(error.kind(), format!("cannot start the guard {:?}: {error}", self.program))
        })
    }

    /// Keeps the pipe open over a restart, and returns the id of the guard.
    pub(crate) fn hand_over(&self, files: &mut Descriptors) -> io::Result<Option<u32>> {
        let list = self.list();
        list.pipe.as_ref().map(|pipe| files.add(pipe)).transpose().map(|_| list.process)
    }

    /// Starts a guard process and sends it all running pods.
    fn spawn(&self) -> io::Result<Child> {
        let (theirs, ours) = rustix::pipe::pipe_with(PipeFlags::CLOEXEC)?;
        rustix::io::ioctl_fionbio(&ours, true)?;
        // If this fails, the default size is enough for a few thousand pods.
        let _ = rustix::pipe::fcntl_setpipe_size(&ours, PIPE_BYTES);
        let mut command = self.program.command()?;
        command.stdin(Stdio::from(theirs));
        if let Some(table) = &self.list().table {
            command.stdout(Stdio::from(table.share()?));
        }
        let mut child = self.children.start(|| command.spawn(), Child::id)?;
        if let (Some(original_group), Some(pid)) = (&self.config.original_group, child.id())
            && let Err(error) = node_cgroup::move_to(original_group, pid)
        {
            // This does no harm: the guard kills all other processes in the control group, but not itself.
            debug!(%error, "cannot move the pod guard out of the control group of its node");
        }
        let mut list = self.list();
        if let Err(error) = send_state(&ours, &self.config, &list) {
            // The guard must end before its pipe is closed. See `keep`.
            child.start_kill()?;
            return Err(error.into());
        }
        (list.pipe, list.process) = (Some(ours), child.id());
        Ok(child)
    }

    /// Adds a pod's process group. With a marker in `leased`, the pod gets a lease.
    pub(crate) fn add(&self, group: Pid, leased: Option<&PodMarker>) {
        let group = group.as_raw_nonzero().get();
        let leased = leased.map(ToString::to_string);
        let mut list = self.list();
        if leased.is_none()
            && let Some(place) = list.table.as_mut().and_then(|table| table.add(group))
        {
            list.groups.insert(group, GroupEntry::InTable(place));
            return;
        }
        let line = group_line(group, leased.as_deref());
        list.groups.insert(group, GroupEntry::SentByPipe(leased));
        self.send_line(&list, &line);
    }

    /// Adds a container, before it is created.
    pub(crate) fn add_container(&self, name: &str, leased: Option<&PodMarker>) {
        let leased = leased.map(ToString::to_string);
        let mut list = self.list();
        let line = container_line(name, leased.as_deref());
        list.containers.insert(name.to_owned(), leased);
        self.send_line(&list, &line);
    }

    /// Removes a container that no longer exists.
    pub(crate) fn remove_container(&self, name: &str) {
        let mut list = self.list();
        if list.containers.remove(name).is_some() {
            self.send_line(&list, &format!("c-{name}\n"));
        }
    }

    /// Renews the leases, if there are any. Always stores the time, because a lease may follow soon.
    fn renew(&self) {
        let mut list = self.list();
        let line = list.renew(BootTime::now());
        if list.has_leases() {
            self.send_line(&list, line);
        }
    }

    /// Whether the guard may have ended leased pods since `then`, because this process was frozen or very slow.
    pub(crate) fn leases_expired_since(&self, then: BootTime) -> bool {
        let mut list = self.list();
        list.check_leases(BootTime::now());
        list.expired_at.is_some_and(|at| at >= then)
    }

    /// Renews the leases regularly until the node shuts down.
    pub(crate) async fn keep_leases(self: Arc<Self>, closing: CancellationToken) {
        while tokio::time::timeout(LEASE_RENEWAL_INTERVAL, closing.cancelled()).await.is_err() {
            self.renew();
        }
    }

    /// Removes a process group that has ended.
    pub(crate) fn remove(&self, group: Pid) {
        let mut list = self.list();
        match list.groups.remove(&group.as_raw_nonzero().get()) {
            Some(GroupEntry::InTable(place)) => {
                if let Some(table) = &mut list.table {
                    table.remove(place);
                }
            }
            Some(GroupEntry::SentByPipe(_)) => {
                self.send_line(&list, &format!("-{}\n", group.as_raw_nonzero()));
            }
            None => {}
        }
    }

    fn send_line(&self, list: &ProcessGroupList, line: &str) {
        if list.pipe.as_ref().is_some_and(|pipe| send_line(pipe, line).is_err()) {
            self.broken.notify_one();
        }
    }

    /// Replaces the guard if it has ended or does not read its pipe. Ends the guard when `closing` is cancelled.
    pub(crate) async fn keep(self: Arc<Self>, mut child: Child, closing: CancellationToken) {
        loop {
            let since = Instant::now();
            tokio::select! {
                () = closing.cancelled() => {
                    self.end_normally();
                    if tokio::time::timeout(EXIT_TIMEOUT, child.wait()).await.is_err() {
                        warn!("the pod guard did not exit in time, so it is killed");
                        end(&mut child).await;
                    }
                    return;
                }
                _ = child.wait() => {}
                // The guard must end before its pipe is closed. A running guard treats the closed pipe as the end of
                // the node, and kills all pods.
                () = self.broken.notified() => end(&mut child).await,
            }
            warn!("the pod guard has ended; starting a new one");
            let mut pause = RESTART_DELAY.saturating_sub(since.elapsed());
            child = loop {
                if tokio::time::timeout(pause, closing.cancelled()).await.is_ok() {
                    return;
                }
                match self.spawn() {
                    Ok(child) => break child,
                    Err(error) => warn!(%error, "cannot start the pod guard; trying again"),
                }
                pause = RESTART_DELAY;
            };
        }
    }

    /// Tells the guard that the node shuts down normally and has already searched for marked processes.
    fn end_normally(&self) {
        let mut list = self.list();
        self.send_line(&list, "bye\n");
        list.pipe = None;
    }

    fn list(&self) -> MutexGuard<'_, ProcessGroupList> {
        self.list.lock()
    }
}

async fn end(child: &mut Child) {
    if let Err(error) = child.kill().await {
        warn!(%error, "cannot kill the pod guard");
    }
}

/// The state of the guard process.
#[derive(Debug, Default)]
struct GuardState {
    origin: Option<NodeRunMarker>,
    /// The file in which to record when pods were ended.
    report_file: Option<PathBuf>,
    docker: Option<PathBuf>,
    control_groups: Vec<PathBuf>,
    groups: BTreeMap<i32, Option<PodMarker>>,
    /// Whether standard output is the shared table.
    has_table: bool,
    containers: BTreeMap<String, Option<PodMarker>>,
    /// When the leases expire. `None` if there are none.
    leases_expire_at: Option<BootTime>,
}

impl GuardState {
    fn handle_line(&mut self, line: &str, now: BootTime) {
        let number = |digits: &str| digits.parse::<i32>().ok().filter(|group| *group > 1);
        if let Some(text) = line.strip_prefix("of ") {
            self.origin = NodeRunMarker::parse(text);
        } else if let Some(file) = line.strip_prefix("n ") {
            self.report_file = Some(file.into());
        } else if let Some(socket) = line.strip_prefix("d ") {
            self.docker = Some(socket.into());
        } else if let Some(base) = line.strip_prefix("g ") {
            self.control_groups.push(base.into());
        } else if line == READ_TABLE_LINE.trim_end() {
            self.has_table = true;
        } else if line == "bye" {
            self.origin = None;
            self.report_file = None;
            self.control_groups.clear();
        } else if line == "t" {
            self.leases_expire_at = self.leases_expire_at.and(Some(now.plus(LEASE_TIMEOUT)));
        } else if line == "x" {
            self.kill_leased();
        } else if let Some(group) = line.strip_prefix('+').and_then(number) {
            self.groups.insert(group, None);
        } else if let Some(group) = line.strip_prefix('-').and_then(number) {
            self.groups.remove(&group);
            self.update_lease_expiry(now);
        } else if let Some((group, mark)) = line.strip_prefix('*').and_then(|rest| rest.split_once(' '))
            && let Some(leased) = number(group).and_then(|group| self.groups.get_mut(&group))
        {
            *leased = PodMarker::parse(mark);
            self.update_lease_expiry(now);
        } else if let Some(name) = line.strip_prefix("c+").filter(|name| is_container_name(name)) {
            self.containers.insert(name.to_owned(), None);
        } else if let Some(name) = line.strip_prefix("c-") {
            self.containers.remove(name);
            self.update_lease_expiry(now);
        } else if let Some((name, mark)) = line.strip_prefix("c*").and_then(|rest| rest.split_once(' '))
            && is_container_name(name)
        {
            self.containers.insert(name.to_owned(), PodMarker::parse(mark));
            self.update_lease_expiry(now);
        }
    }

    /// Starts the lease time with the first lease, and stops it after the last.
    fn update_lease_expiry(&mut self, now: BootTime) {
        let has_leases = self.groups.values().chain(self.containers.values()).any(Option::is_some);
        self.leases_expire_at = if has_leases { self.leases_expire_at.or(Some(now.plus(LEASE_TIMEOUT))) } else { None };
    }

    /// Kills all leased pods, because the node did not renew their leases.
    fn kill_leased(&mut self) {
        let leased: Vec<(i32, PodMarker)> =
            self.groups.iter().filter_map(|(group, mark)| Some((*group, mark.clone()?))).collect();
        for (group, _) in &leased {
            kill_group(*group);
            self.groups.remove(group);
        }
        let containers: Vec<(String, PodMarker)> =
            self.containers.iter().filter_map(|(name, mark)| Some((name.clone(), mark.clone()?))).collect();
        let marks: Vec<&PodMarker> =
            leased.iter().map(|(_, mark)| mark).chain(containers.iter().map(|(_, m)| m)).collect();
        for base in &self.control_groups {
            marks.iter().for_each(|mark| pod_cgroups::kill_pod_in(base, &mark.key));
        }
        // A process that was forking when its group was killed leaves a child.
        for _ in 0..MAX_SEARCHES {
            if pod_marker::kill_marked(|mark| marks.contains(&mark)).is_empty() {
                break;
            }
            std::thread::sleep(SEARCH_INTERVAL);
        }
        self.record_end(Some(&Vec::from_iter(leased.iter().map(|(_, mark)| mark))));
        // Kills the containers but does not remove them: the node may still run, and asks Docker why they ended.
        self.send_to_docker(containers.iter().map(|(name, _)| format!("POST /containers/{name}/kill?signal=KILL")));
        self.record_end(Some(&Vec::from_iter(containers.iter().map(|(_, mark)| mark))));
        for (name, _) in &containers {
            self.containers.remove(name);
        }
        self.leases_expire_at = None;
    }

    /// Records that these pods were ended, or all pods if `ended` is `None`.
    fn record_end(&self, ended: Option<&[&PodMarker]>) {
        if let Some(file) = self.report_file.as_deref().filter(|_| ended.is_none_or(|marks| !marks.is_empty())) {
            guard_report::write(file, ended);
        }
    }

    /// Ends all pods, because the node has ended.
    fn end_all(self) {
        self.groups.keys().copied().for_each(kill_group);
        if self.has_table {
            process_group_table::read(io::stdout().as_fd()).into_iter().for_each(kill_group);
        }
        self.control_groups.iter().for_each(|base| pod_cgroups::kill_all_in(base));
        if let Some(origin) = &self.origin {
            for search in 0..MAX_SEARCHES {
                let found = pod_marker::kill_marked(|mark| mark.origin == *origin);
                // Written after the first search, because the node may start again at any moment. Later searches rarely
                // find a process; then the time is updated.
                if search == 0 || !found.is_empty() {
                    self.record_end(None);
                }
                std::thread::sleep(SEARCH_INTERVAL);
            }
        }
        self.control_groups.iter().for_each(|base| pod_cgroups::kill_and_remove(base));
        // Podman would wait for the grace period before it removes a running container.
        self.send_to_docker(self.containers.keys().map(|name| format!("POST /containers/{name}/kill?signal=KILL")));
        self.send_to_docker(self.containers.keys().map(|name| format!("DELETE /containers/{name}?force=true&v=true")));
        if !self.containers.is_empty() {
            self.record_end(None);
        }
    }

    /// Sends requests to Docker, one after the other. The guard waits for the answers but does not check them, because
    /// it could not react to an error.
    #[expect(clippy::disallowed_methods, reason = "the guard is a program of its own, with a clock")]
    fn send_to_docker(&self, requests: impl Iterator<Item = String>) {
        let Some(socket) = &self.docker else { return };
        let begun = std::time::Instant::now();
        for request in requests.take_while(|_| begun.elapsed() < DOCKER_TOTAL_TIMEOUT) {
            let asked = UnixStream::connect(socket).and_then(|mut docker| {
                docker.set_read_timeout(Some(DOCKER_ANSWER_TIMEOUT))?;
                docker.set_write_timeout(Some(DOCKER_ANSWER_TIMEOUT))?;
                let head =
                    format!("{request} HTTP/1.1\r\nHost: docker\r\nConnection: close\r\nContent-Length: 0\r\n\r\n");
                docker.write_all(head.as_bytes())?;
                docker.read(&mut [0; 64])
            });
            if asked.is_err() {
                return;
            }
        }
    }
}

/// Whether the name can be part of a request path without escaping.
fn is_container_name(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte))
}

fn kill_group(group: i32) {
    if let Some(group) = Pid::from_raw(group) {
        // An error means that the group has already ended.
        let _ = rustix::process::kill_process_group(group, Signal::KILL);
    }
}

/// Runs the guard process. Reads lines from standard input, and exits when the node has ended and all its pods are
/// killed.
#[expect(clippy::disallowed_methods, reason = "the guard is a program of its own, with a clock and a thread")]
pub fn guard_main() -> ! {
    ignore_termination_signals();
    let (read, lines) = sync_channel(MAX_QUEUED_LINES);
    std::thread::spawn(move || {
        // A read error is treated like the end of the node, because there is no one to report it to.
        for line in io::stdin().lock().lines().map_while(Result::ok) {
            if read.send(line).is_err() {
                return;
            }
        }
    });
    let mut state = GuardState::default();
    loop {
        let heard = match state.leases_expire_at {
            None => lines.recv().map_err(|_| RecvTimeoutError::Disconnected),
            Some(at) => lines.recv_timeout(at.since(BootTime::now()).min(LEASE_CHECK_INTERVAL)),
        };
        let now = BootTime::now();
        match heard {
            Ok(line) => state.handle_line(&line, now),
            Err(RecvTimeoutError::Timeout) if state.leases_expire_at.is_some_and(|at| at <= now) => state.kill_leased(),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => break,
        }
    }
    state.end_all();
    std::process::exit(0)
}

/// Ignores SIGTERM, SIGINT and SIGHUP. Service managers send SIGTERM to all processes of a service at once, and the
/// guard must end last. Installing a signal handler without using it needs no unsafe code.
fn ignore_termination_signals() {
    use tokio::signal::unix::{SignalKind, signal};
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build();
    let ignored = runtime.map(|runtime| {
        let _inside = runtime.enter();
        for kind in [SignalKind::terminate(), SignalKind::interrupt(), SignalKind::hangup()] {
            // A signal that cannot be ignored may end the guard. Then the node starts another.
            let _ = signal(kind);
        }
    });
    if let Err(error) = ignored {
        let _ = writeln!(io::stderr(), "the pod guard cannot ignore signals: {error}");
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::{CommandExt, ExitStatusExt};

    use super::*;
    use flockwork_model::id::{Actor, AttemptKey, Dot, Generation, NodeId, ObjectId};

    #[test]
    fn first_renewal_after_a_suspend_kills_leased_pods() {
        let mut pod = std::process::Command::new("sleep").arg("60").process_group(0).spawn().unwrap();
        let claim = Dot { actor: Actor { node: NodeId(1), generation: Generation(1) }, counter: 1 };
        let origin = NodeRunMarker { directory: rand::random(), start: rand::random() };
        let mark = PodMarker { origin, key: AttemptKey { job: ObjectId(1), claim } };
        let (mut node, mut guard) = (ProcessGroupList::new(None), GuardState::default());
        let begun = node.renewed_at;
        let lines = group_line(pod.id().cast_signed(), Some(&mark.to_string()));
        lines.lines().for_each(|line| guard.handle_line(line, begun));

        let in_time = begun.plus(LEASE_RENEWAL_INTERVAL);
        guard.handle_line(node.renew(in_time).trim_end(), in_time);
        assert_eq!((node.expired_at, guard.leases_expire_at), (None, Some(in_time.plus(LEASE_TIMEOUT))));

        let woken = in_time.plus(Duration::from_secs(3_600));
        guard.handle_line(node.renew(woken).trim_end(), woken);
        assert_eq!((node.expired_at, pod.wait().unwrap().signal()), (Some(woken), Some(Signal::KILL.as_raw())));
    }
}
