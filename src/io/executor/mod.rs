//! The executor starts, supervises and ends the pods of one node, and reports each end once.
//!
//! The node loop calls the executor, which never blocks. One task supervises each pod and sends
//! [`PodEvent`]s back. A pod is a process group (`process`), a container (`container`) or an async function of the
//! embedding program (`handler`). Its output goes to a size-limited log (`log`), which is kept until the job is
//! removed.
//!
//! Invariants:
//! - For every [`start_pod`](Executor::start_pod) there is one [`PodEvent::Ended`], even if the pod never ran or the
//!   node shuts down. If [`PodEvent::Started`] is sent, it comes first. A pod of a sequence (`sequence`) can be
//!   postponed instead.
//! - When the end is reported, no process of the pod's process group runs, its log is complete, and its work directory
//!   is empty or removed. If the removal takes more than a few seconds, it continues afterwards.
//! - No process group outlives its node. While the node runs, its tasks end the groups. If the node is killed, its
//!   guard ends them (`guard`). If both are killed, the next start of the node ends them
//!   ([`reap_leftovers`](Executor::reap_leftovers)).
//! - Processes that left their process group are found by a marker in their environment (`pod_marker`). If such a
//!   process holds the pod's output open, it is killed before the end is reported, and otherwise about a second later.
//!   This is best effort: it needs `/proc`. Processes without the marker are found by the control group that all pods
//!   of a node share, if there is one (`node_cgroup`).
//! - If a job requests CPU or memory and this node can make control groups, a control group enforces the limits
//!   (`pod_cgroups`). No process can leave it.
//! - A job of another person is paused or killed if it blocks the machine (`job_monitor`).
//! - The same rules apply to containers, as long as Docker answers (`docker`).
//!
//! Files below the configured directory:
//! - `id`: a number that identifies this directory in markers, control groups and container labels.
//! - `<job>/<claim>/`: the logs of an attempt.
//! - `tmp/<n>/`: the work directory of a running attempt. It holds the job's own files and the files for its checkpoint
//!   and result.
//! - `ended/`: when the guard ended pods, one file for each start of the node.
//!
//! The executor does not know why a pod is started or stopped, what its exit means for the job, or that other nodes
//! exist.

mod cgroups;
mod drivers;
mod files;
mod launch;
mod output;
mod reaping;
mod sandbox;
mod supervision;

use std::collections::{BTreeMap, HashSet};
use std::ffi::OsString;
use std::fs;
use std::io::{self, ErrorKind, Read};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::process::Pid;
use tokio::runtime::Handle;
use tokio::sync::{Notify, Semaphore, SemaphorePermit, mpsc};
use tokio::task::{JoinError, JoinHandle};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub use super::pod_api::ReportError;
pub(crate) use drivers::docker::remove_containers_of;
pub use drivers::handler::{HandlerContext, HandlerError, Handlers, LogWriter, Reporter};
pub use drivers::job_tasks::TASKS_ARGUMENT;
pub(crate) use files::cannot_write;
pub use files::{FileReader, FileStore, JobInputs};
pub use launch::identity::MAX_PROCESSES_APART;
pub(crate) use reaping::cleanup::remove_work_dirs_of;
pub use reaping::guard::{GUARD_ARGUMENT, GuardProgram, guard_main};

use self::cgroups::node_cgroup;
use self::drivers::container;
use self::drivers::docker;
use self::drivers::handler;
use self::drivers::process;
use self::files::work_dirs;
use self::launch::identity;
use self::output::log_tail_upload;
use self::reaping::cleanup;
use self::reaping::pod_marker;
use self::supervision::service_checks;
use crate::io::clock::wall as now;
use crate::io::crash_points::{self, CrashPoint};
use crate::io::credentials::Credentials;
use crate::io::inherited;
use crate::io::isolated_users::RunningUser;
use crate::io::machine::{Machine, OwnGroups};
use crate::io::pod_api::{PodApi, PodSession};
use crate::io::private::{self, Access};
use crate::io::store::BlobReader;
use crate::model::attempt::{Exit, Usage};
use crate::model::blob::{Blob, MAX_RESULT_BYTES};
use crate::model::id::{AttemptKey, Generation, ObjectId};
use crate::model::request::Receipt;
use crate::model::resources::Memory;
use crate::model::spec::{Driver, Spec};
use crate::model::time::Timestamp;
use crate::model::wire::{LogChunk, LogRequest};
use crate::protocol::effect::{PodArtifacts, PodEnd, PodEvent, PodReport, PodStart, Rejected};
use cgroups::node_cgroup::{NodeCgroup, Tick};
use cgroups::pod_cgroups::PodCgroups;
use drivers::docker::Docker;
use drivers::process::Spawned;
use files::work_dirs::{WorkDir, WorkDirPool};
use launch::identity::Identity;
use launch::pod_access::ApiToken;
use output::log::AttemptLog;
use output::streams::OutputThreads;
use reaping::children::Children;
use reaping::guard::{Guard, GuardConfig, RENEWAL_INTERVAL};
use reaping::guard_report::GuardReports;
use reaping::pod_marker::{ListedProcess, NodeRunMarker, PodMarker};
use sandbox::job_monitor::JobMonitor;
use sandbox::leftovers::Leftovers;
use sandbox::starting::StartingProcess;
use supervision::conclusion::Circumstances;
use supervision::oom_kills::MemoryWatch;
use supervision::pod_deadlines::Cause;

/// Maximum number of processes that are spawned at the same time. A value above the number of CPUs helps only if
/// spawning waits for a slow file system.
const MAX_PARALLEL_SPAWNS: usize = 16;

/// How long a start counts towards [`MAX_PARALLEL_SPAWNS`]. A program can be on a file system that does not answer, and
/// such jobs must not stop all others.
const MAX_SPAWN_TURN: Duration = Duration::from_millis(250);

/// Maximum time that one [`read_log`](Executor::read_log) waits for new output.
const MAX_LOG_WAIT: Duration = Duration::from_secs(60);

/// How long a shutdown waits for pods after their grace period has ended.
const SHUTDOWN_EXTRA_TIMEOUT: Duration = Duration::from_secs(10);

/// Settings of an executor.
#[derive(Debug, Clone)]
pub struct ExecutorConfig {
    /// Directory for logs and work directories. No other executor may use it.
    pub dir: PathBuf,
    /// Name of this node. Jobs see it as `FLOCKWORK_NODE`.
    pub node_name: String,
    /// Address on the loopback interface at which the node answers clients. Jobs see it as `FLOCKWORK_ADDR`.
    pub client_addr: Option<SocketAddr>,
    /// Generation of this start of the node. Later starts use it to look up how the pods of this start ended.
    pub generation: Generation,
    /// Limit in bytes for the log of each output (stdout, stderr) of an attempt. The newest bytes are kept: at least
    /// half of the limit, at most all of it. A higher value costs disk space for every attempt until its job is
    /// removed.
    pub log_limit_bytes: u64,
    /// Time between SIGTERM and SIGKILL for pods that are stopped or have reached their time limit. A higher value
    /// gives jobs more time to save their work. It also delays a drain, a shutdown and the next attempt.
    pub stop_grace: Duration,
    /// How many pods can run at the same time.
    pub slots: u32,
    /// Functions that jobs with the driver `handler` can run.
    pub handlers: Handlers,
    /// Program that ends the pods if this process is killed.
    pub guard: GuardProgram,
    /// Source of checkpoints. Without it, pods that continue from a checkpoint cannot start.
    pub blobs: Option<BlobReader>,
    /// Address at which other nodes and clients reach the services of the pods.
    pub address: IpAddr,
    /// The credentials of the node, with the secrets of the cluster. `None` if it runs without security.
    pub credentials: Option<Arc<Credentials>>,
    /// Socket of the local Docker daemon. The daemon may start later. Without a socket, this node runs no containers.
    pub docker: Option<PathBuf>,
}

impl ExecutorConfig {
    /// Settings with defaults: 64 MiB of log per output, 5 seconds grace period, one slot, no handlers, and a guard that
    /// works in any program.
    pub fn new(dir: impl Into<PathBuf>, node_name: impl Into<String>) -> Self {
        Self {
            dir: dir.into(),
            node_name: node_name.into(),
            client_addr: None,
            generation: Generation(0),
            log_limit_bytes: 64 << 20,
            stop_grace: Duration::from_secs(5),
            slots: 1,
            handlers: Handlers::new(),
            guard: GuardProgram::default(),
            blobs: None,
            address: Ipv4Addr::LOCALHOST.into(),
            credentials: None,
            docker: None,
        }
    }
}

/// Runs pods. Clones are cheap and share one executor.
#[derive(Debug, Clone)]
pub struct Executor {
    core: Arc<Core>,
}

/// State that the tasks of all pods share.
#[derive(Debug)]
struct Core {
    config: ExecutorConfig,
    layout: Layout,
    work_dirs: WorkDirPool,
    /// The work directories of jobs that run as other users, if these cannot enter `work_dirs`.
    public_work_dirs: Option<WorkDirPool>,
    guard_reports: GuardReports,
    origin: NodeRunMarker,
    /// `/dev/null`, the input of pods without stdin. Duplicating it is cheaper than opening it for each pod.
    dev_null: fs::File,
    /// Environment variables of the node that every pod inherits.
    inherited_environment: Vec<(&'static str, OsString)>,
    registry: Mutex<Registry>,
    events: mpsc::UnboundedSender<PodEvent>,
    tracker: TaskTracker,
    runtime: Handle,
    pod_api: PodApi,
    memory: MemoryWatch,
    docker: Docker,
    /// Creates control groups for single pods. `None` if this machine does not allow it.
    pod_cgroups: Option<PodCgroups>,
    /// Control group of the node and of all pods without a control group of their own. `None` if this machine does not
    /// allow it.
    node_cgroup: Option<NodeCgroup>,
    guard: Option<Arc<Guard>>,
    /// Set when the node can reach others.
    files: OnceLock<Arc<dyn FileStore>>,
    children: Arc<Children>,
    leftovers: Leftovers,
    monitor: JobMonitor,
    output_threads: OutputThreads,
    /// The processes that existed before this executor, so that they belong to none of its pods.
    older_processes: HashSet<ListedProcess>,
    /// How many processes and threads a job of another user can have.
    share_of_processes: u64,
    /// See [`identity::memory_of_others`].
    memory_of_others: Memory,
    spawning: Semaphore,
    sweeping: Semaphore,
    /// Wakes the search for processes that left their pod's process group. Notified when a pod ends.
    escape_search: Notify,
    /// Notified when the last pod has ended.
    idle: Notify,
    /// Cancelled after the last pod has ended, to end the background tasks.
    closing: CancellationToken,
}

#[derive(Debug, Default)]
struct Registry {
    pods: BTreeMap<AttemptKey, Arc<Pod>>,
    /// Logs of ended attempts, until their last bytes are stored with the job.
    ended: BTreeMap<AttemptKey, Arc<AttemptLog>>,
    shutting_down: bool,
}

/// A pod that was started and is not reported as ended yet.
#[derive(Debug)]
struct Pod {
    /// No process of the pod started before this time.
    since: Tick,
    /// When the node told the executor to start the pod. Used to detect that the node was frozen since then.
    requested_at: Instant,
    stop: CancellationToken,
    session: Arc<PodSession>,
    /// Token with which the pod authenticates at the pod API.
    token: String,
    /// The kernel's count of out-of-memory kills when the pod started.
    memory_kills: OnceLock<u64>,
    /// Note for people about the pod's end, known before its directories are cleaned up.
    remark: OnceLock<String>,
    /// Why the pod does not run in the directory from which its job was submitted.
    displaced: OnceLock<String>,
    /// The number of files and links that the pod got as inputs.
    input_files: OnceLock<u64>,
    /// CPU time and peak memory, if a control group counted them.
    usage: OnceLock<Usage>,
    /// When the pod ended, if the node noticed that only later.
    ended_at: OnceLock<Timestamp>,
    log: Arc<AttemptLog>,
    /// The job was removed while the pod ran: its logs must be removed after the pod's end.
    swept: AtomicBool,
    /// The working directory of the pod's process.
    cwd: OnceLock<PathBuf>,
    /// The user who runs the pod, if it is not that of the node. Only files of this user are taken as output: the node
    /// could also read others.
    user: OnceLock<Identity>,
    /// The user whose rights the node uses towards the pod's container. This is not `user`: with user namespaces, the files
    /// of the container belong to another one.
    container_user: OnceLock<Identity>,
    /// Keeps other nodes of this machine from using the pod's isolated user. See [`user_locks`].
    user_lock: OnceLock<Option<fs::File>>,
    /// Tells the servers of the node whose job has the pod's isolated user.
    running_user: OnceLock<RunningUser>,
    /// The pod's process, if it runs as another user.
    starting: StartingProcess,
    /// The pod's access to the HTTP interface.
    api_token: OnceLock<ApiToken>,
    /// The pod's work directory, while it runs.
    work_dir: Mutex<Option<WorkDir>>,
}

/// Paths below the executor's directory.
#[derive(Debug)]
struct Layout {
    dir: PathBuf,
}

impl Layout {
    fn work_dirs(&self) -> PathBuf {
        self.dir.join("tmp")
    }

    /// Holds the work directories of earlier starts while they are removed.
    fn earlier_work_dirs(&self) -> PathBuf {
        self.dir.join("earlier-tmp")
    }

    fn job(&self, job: ObjectId) -> PathBuf {
        self.dir.join(job.to_string())
    }

    /// Directory of an attempt's logs.
    fn attempt(&self, key: AttemptKey) -> PathBuf {
        self.job(key.job).join(pod_marker::claim_name(key.claim))
    }
}

impl Executor {
    /// Starts an executor, its guard and its pod API. Must be called within a Tokio runtime. The executor spawns its
    /// tasks there, and `tracker` counts them.
    ///
    /// The executor sends its reports to `events`. The queue needs no limit, because the number of reports is limited:
    /// two for each pod, one progress report per second, one log tail every few seconds, and as many checkpoints and
    /// results as fit into the memory reserved for them.
    ///
    /// # Errors
    /// If the directory cannot be created or read, if the guard program cannot be started, or if there is no Tokio
    /// runtime. If only `awk` for the default guard is missing, the executor logs a warning and runs without a guard.
    pub fn start(
        config: ExecutorConfig,
        events: mpsc::UnboundedSender<PodEvent>,
        tracker: TaskTracker,
    ) -> io::Result<Self> {
        let runtime = Handle::try_current().map_err(io::Error::other)?;
        inherited::close_on_exec();
        private::create_dir(&config.dir, Access::Passage)?;
        let layout = Layout { dir: fs::canonicalize(&config.dir)? };
        let origin = NodeRunMarker { directory: directory_id(&layout)?, start: rand::random() };
        // Before the guard starts: a node can only move to a leaf group if it is alone in its control group.
        let own = OwnGroups::of_this_process();
        let pod_cgroups = find_pod_cgroups(own.clone(), &origin);
        let node_cgroup = node_cgroup::make(&config.guard, &own, &origin);
        let guard_reports = GuardReports::new(layout.dir.join("ended"), config.generation);
        let has_reports = config.guard != GuardProgram::Awk
            && guard_reports
                .begin()
                .inspect_err(|error| tracing::warn!(%error, "the pod guard cannot record when it ends pods"))
                .is_ok();
        let guard_config = GuardConfig {
            origin: origin.clone(),
            report_file: has_reports.then(|| guard_reports.file()),
            docker: config.docker.clone(),
            groups: node_cgroup::bases_of(pod_cgroups.as_ref(), node_cgroup.as_ref()),
            original_group: node_cgroup.as_ref().map(|node_cgroup| node_cgroup.original_group().to_owned()),
        };
        let children = Children::new(config.guard == GuardProgram::ThisProgram);
        let guard = match Guard::start(config.guard.clone(), guard_config, Arc::clone(&children)) {
            Ok(started) => Some(started),
            Err(error) if config.guard == GuardProgram::Awk => {
                tracing::warn!(%error, "no pod guard: pods outlive this program if it is killed (is awk installed?)");
                None
            }
            Err(error) => return Err(error),
        };
        let (guard, guard_process) = guard.unzip();
        // After the guard was started: it must stay outside of this control group.
        let node_cgroup = node_cgroup.and_then(node_cgroup::enter);
        let share_of_processes = identity::share_of_processes(config.slots);
        let memory_of_others = identity::memory_of_others(Machine::new(&layout.dir).capacity().memory);
        let closing = CancellationToken::new();
        let pod_api = PodApi::start(events.clone(), tracker.clone(), closing.clone())?;
        let core = Arc::new(Core {
            dev_null: fs::File::open("/dev/null")?,
            inherited_environment: launch::inherited_environment(),
            work_dirs: WorkDirPool::new(layout.work_dirs()),
            public_work_dirs: work_dirs::public_dir(&layout.dir, origin.directory, origin.start).map(WorkDirPool::new),
            guard_reports,
            layout,
            origin,
            registry: Mutex::default(),
            events,
            tracker,
            runtime,
            pod_api,
            memory: MemoryWatch::new(),
            docker: Docker::at(config.docker.clone()),
            pod_cgroups,
            node_cgroup,
            config,
            guard,
            files: OnceLock::new(),
            children,
            leftovers: Leftovers::default(),
            monitor: JobMonitor::start()?,
            output_threads: OutputThreads::default(),
            older_processes: pod_marker::processes().collect(),
            share_of_processes,
            memory_of_others,
            spawning: Semaphore::new(MAX_PARALLEL_SPAWNS),
            sweeping: Semaphore::new(1),
            escape_search: Notify::new(),
            idle: Notify::new(),
            closing,
        });
        if let (Some(guard), Some(process)) = (&core.guard, guard_process) {
            core.tracker.spawn_on(Arc::clone(guard).keep(process, core.closing.clone()), &core.runtime);
            core.tracker.spawn_on(Arc::clone(guard).keep_leases(core.closing.clone()), &core.runtime);
        }
        core.tracker.spawn_on(Arc::clone(&core.children).keep_reaping(core.closing.clone()), &core.runtime);
        core.tracker.spawn_on(cleanup::watch_for_escaped_processes(Arc::clone(&core)), &core.runtime);
        core.tracker.spawn_on(docker::keep_checking(Arc::clone(&core)), &core.runtime);
        Ok(Self { core })
    }

    /// Whether control groups enforce the CPU and memory limits of processes.
    pub fn enforces_limits(&self) -> bool {
        self.core.pod_cgroups.is_some()
    }

    /// Whether the Docker daemon answers, so that containers can run now.
    pub fn has_containers(&self) -> bool {
        self.core.docker.client().is_some()
    }

    /// Starts a pod without blocking. The executor reports its start and its end as events.
    pub fn start_pod(&self, start: PodStart) {
        let core = &self.core;
        if let Some(pod) = core.register(&start) {
            core.tracker.spawn_on(run_pod(Arc::clone(core), pod, start, None), &core.runtime);
        }
    }

    /// Ends a pod: sends SIGTERM to its group, and SIGKILL after the grace period. Does nothing if the pod has ended.
    pub fn stop_pod(&self, key: AttemptKey) {
        if let Some(pod) = self.core.registry().pods.get(&key) {
            pod.stop.cancel();
        }
    }

    /// Revokes the pod's token for the pod API. The pod can continue to run, but its reports are rejected.
    pub fn silence(&self, key: AttemptKey) {
        if let Some(pod) = self.core.registry().pods.get(&key) {
            pod.session.revoke();
        }
    }

    /// Passes on the answer to a pod's report. See [`PodReport`].
    pub fn answer_pod(&self, answer: u64, result: Result<Receipt, Rejected>) {
        self.core.pod_api.answer(answer, result);
    }

    /// Reads a part of an attempt's log. The attempt may be running, or have ended in this or an earlier start of the
    /// node. If the request asks for it, waits up to a minute for new output. `end` is set when the attempt has ended
    /// and the whole log was read.
    ///
    /// # Errors
    /// A text for people, if this node has no log of the attempt or cannot read it.
    pub async fn read_log(&self, request: LogRequest) -> Result<LogChunk, String> {
        let key = AttemptKey { job: request.job, claim: request.claim };
        let wait = Duration::from_millis(request.wait_ms.into()).min(MAX_LOG_WAIT);
        let known = {
            let registry = self.core.registry();
            registry.pods.get(&key).map(|pod| &pod.log).or_else(|| registry.ended.get(&key)).cloned()
        };
        let log = match known {
            Some(log) => log,
            None => {
                let (dir, limit) = (self.core.layout.attempt(key), self.core.config.log_limit_bytes);
                let opening = tokio::task::spawn_blocking(move || AttemptLog::open_ended(dir, limit));
                match opening.await.map_err(|_| "this node is shutting down".to_owned())? {
                    Ok(log) => Arc::new(log),
                    Err(error) if error.kind() == ErrorKind::NotFound => {
                        return Err("this node has no log of this attempt".to_owned());
                    }
                    Err(error) => return Err(format!("the log cannot be read: {error}")),
                }
            }
        };
        log.read(&request, Instant::now() + wait).await
    }

    /// Stops all pods and returns after all of them are reported as ended. Then the guard exits, and `tracker` counts
    /// it until then. Pods that are started later are reported as [`PodEnd::NodeCannotStart`].
    ///
    /// Some pods cannot be ended: a process that the kernel does not release, or a handler that never awaits. The
    /// shutdown waits for them no longer than the grace period and ten seconds, and does not report them.
    pub async fn shut_down(&self) {
        let core = &self.core;
        {
            let mut registry = core.registry();
            registry.shutting_down = true;
            for pod in registry.pods.values() {
                pod.stop.cancel();
            }
        }
        let patience = core.config.stop_grace.saturating_add(SHUTDOWN_EXTRA_TIMEOUT);
        if tokio::time::timeout(patience, core.wait_until_idle()).await.is_err() {
            let pods: Vec<_> = core.registry().pods.keys().copied().collect();
            tracing::error!(?pods, "these pods did not end in time; they end when this program exits");
        }
        core.kill_escaped_processes().await;
        let clearing = Arc::clone(core);
        // A failure here is harmless: the next start removes what is left.
        let _ = tokio::task::spawn_blocking(move || {
            clearing.work_dirs.remove_spare();
            clearing.public_work_dirs.iter().for_each(WorkDirPool::remove_spare);
            clearing.guard_reports.end();
            if let Some(node_cgroup) = &clearing.node_cgroup {
                node_cgroup.leave_and_remove();
            }
            if let Some(pod_cgroups) = &clearing.pod_cgroups {
                pod_cgroups.remove();
            }
        })
        .await;
        core.closing.cancel();
    }

    /// Sets the store for the input and output files of jobs. Call this once, before the first pod starts.
    pub fn set_files(&self, files: Arc<dyn FileStore>) {
        // A second call has no effect.
        let _ = self.core.files.set(files);
    }

    /// Number of pods that were started and are not reported as ended yet.
    pub fn pods(&self) -> usize {
        self.core.registry().pods.len()
    }
}

impl Pod {
    fn new(core: &Core, start: &PodStart) -> Self {
        let key = start.key;
        let submitted_by = start.submission.spec.submitted_by.as_deref();
        let (session, token) = core.pod_api.open_session(key, submitted_by);
        Self {
            since: Tick::now(),
            requested_at: Instant::now(),
            session,
            token,
            memory_kills: OnceLock::new(),
            remark: OnceLock::new(),
            displaced: OnceLock::new(),
            input_files: OnceLock::new(),
            usage: OnceLock::new(),
            ended_at: OnceLock::new(),
            stop: CancellationToken::new(),
            log: Arc::new(AttemptLog::of_job(
                core.layout.attempt(key),
                core.config.log_limit_bytes,
                &start.submission.spec,
            )),
            swept: AtomicBool::new(false),
            cwd: OnceLock::new(),
            user: OnceLock::new(),
            container_user: OnceLock::new(),
            user_lock: OnceLock::new(),
            running_user: OnceLock::new(),
            starting: StartingProcess::default(),
            api_token: OnceLock::new(),
            work_dir: Mutex::default(),
        }
    }

    /// The OS user of the pod's process or container. `None` for the user of the node.
    fn os_user(&self) -> Option<Identity> {
        self.user.get().or_else(|| self.container_user.get()).copied()
    }

    /// Stores a note for people about the pod's end. Only the first note is kept.
    fn note(&self, remark: String) {
        let _ = self.remark.set(remark);
    }

    /// Whether the pod may have left files. Checks the time stamps of its work directory without reading the directory.
    fn has_files(&self) -> bool {
        let work_dir = self.work_dir.lock();
        let is_touched = work_dir.as_ref().is_some_and(|work_dir| !work_dir.is_untouched());
        is_touched || self.log.has_files()
    }

    fn result_file(&self) -> Option<PathBuf> {
        let work_dir = self.work_dir.lock();
        work_dir.as_ref().map(WorkDir::result_file)
    }

    /// Checks that the pod's user owns a file that the pod has left.
    ///
    /// # Errors
    /// Another user owns the file, or the node cannot read its metadata.
    fn check_owner(&self, file: &fs::File) -> io::Result<()> {
        let owner = file.metadata()?.uid();
        match self.user.get() {
            Some(user) if user.uid != owner => Err(io::Error::other("it belongs to another user")),
            Some(_) | None => Ok(()),
        }
    }

    fn has_checkpoint_file(&self) -> bool {
        let work_dir = self.work_dir.lock();
        let found = work_dir.as_ref().map(|work_dir| fs::symlink_metadata(work_dir.checkpoint_file()));
        matches!(found, Some(Ok(found)) if found.is_file())
    }
}

impl Core {
    /// Returns the pool with the work directories for this job.
    fn work_dirs_for(&self, spec: &Spec) -> &WorkDirPool {
        let public = self.public_work_dirs.as_ref().filter(|_| spec.user.is_some());
        public.unwrap_or(&self.work_dirs)
    }

    /// Returns an empty work directory for this job. Blocks.
    fn take_work_dir(&self, spec: &Spec) -> Result<WorkDir, PodEnd> {
        let pool = self.work_dirs_for(spec);
        let taken = if spec.user.is_some() { pool.take_unique() } else { pool.take() };
        taken.map_err(|error| {
            let dir = pool.dir().display();
            launch::node_cannot_start(&format!("cannot create a work directory for the job in {dir}: {error}"))
        })
    }

    fn registry(&self) -> MutexGuard<'_, Registry> {
        self.registry.lock()
    }

    /// Adds a pod to the registry. Returns `None` if the pod must not start.
    fn register(&self, start: &PodStart) -> Option<Arc<Pod>> {
        let key = start.key;
        let pod = Arc::new(Pod::new(self, start));
        let mut registry = self.registry();
        if registry.shutting_down {
            pod.session.revoke();
            let end = PodEnd::NodeCannotStart { reason: "this node is shutting down".to_owned() };
            self.report(PodEvent::Ended { key, at: now(), end, left: Box::default() });
            return None;
        }
        if registry.pods.contains_key(&key) {
            pod.session.revoke();
            tracing::error!(?key, "ignored a second start of a running pod; the first one continues");
            return None;
        }
        registry.pods.insert(key, Arc::clone(&pod));
        Some(pod)
    }

    fn guard_adds(&self, group: Pid, leased: Option<&PodMarker>) {
        if let Some(guard) = &self.guard {
            guard.add(group, leased);
        }
    }

    /// Determines the outcome of a leased pod that was killed while the node was frozen. Records the time of the end if
    /// the guard did it. Returns `None` if the pod was stopped for `cause` and the guard did not end it.
    async fn outcome_if_killed_by_guard(
        self: &Arc<Self>,
        pod: &Pod,
        key: AttemptKey,
        cause: Option<Cause>,
    ) -> Option<PodEnd> {
        let core = Arc::clone(self);
        let looking = tokio::task::spawn_blocking(move || core.guard_reports.end_of(key));
        let noted = looking.await.ok().flatten();
        if let Some(at) = noted {
            // Only sequences set `ended_at` too, and they have no leased pods.
            let _ = pod.ended_at.set(at);
        }
        (noted.is_some() || cause.is_none()).then_some(PodEnd::KilledByGuard)
    }

    /// Whether the node was frozen since it was told to start the pod, for so long that the guard ends leased pods.
    /// Includes one renewal interval before that time.
    fn was_frozen(&self, pod: &Pod) -> bool {
        let since = pod.requested_at.checked_sub(RENEWAL_INTERVAL).unwrap_or(pod.requested_at);
        self.guard.as_ref().is_some_and(|guard| guard.leases_expired_since(since))
    }

    fn guard_removes(&self, group: Pid) {
        if let Some(guard) = &self.guard {
            guard.remove(group);
        }
    }

    fn guard_adds_container(&self, name: &str, leased: Option<&PodMarker>) {
        if let Some(guard) = &self.guard {
            guard.add_container(name, leased);
        }
    }

    fn guard_removes_container(&self, name: &str) {
        if let Some(guard) = &self.guard {
            guard.remove_container(name);
        }
    }

    fn report(&self, event: PodEvent) {
        // Sending fails if the node loop has ended before its executor.
        let _ = self.events.send(event);
    }

    /// Removes a pod from the registry and reports its end in one step: when the registry is empty, all reports were
    /// sent.
    fn retire(&self, pod: &Pod, key: AttemptKey, end: PodEnd, left: PodArtifacts) {
        let mut registry = self.registry();
        registry.pods.remove(&key);
        if pod.log.lengths() != [0, 0] {
            registry.ended.insert(key, Arc::clone(&pod.log));
        }
        pod.session.report_start();
        let at = pod.ended_at.get().copied().unwrap_or_else(now);
        self.report(PodEvent::Ended { key, at, end, left: Box::new(left) });
        if registry.pods.is_empty() {
            self.idle.notify_waiters();
        }
    }

    async fn wait_until_idle(&self) {
        loop {
            let mut idle = std::pin::pin!(self.idle.notified());
            idle.as_mut().enable();
            if self.registry().pods.is_empty() {
                return;
            }
            idle.await;
        }
    }
}

fn find_pod_cgroups(own: OwnGroups, origin: &NodeRunMarker) -> Option<PodCgroups> {
    match PodCgroups::find(own, origin) {
        Ok(groups) => {
            tracing::info!(groups = ?groups.bases(), "CPU and memory limits of jobs are enforced by control groups");
            Some(groups)
        }
        Err(why) => {
            tracing::info!(
                why,
                "CPU and memory of jobs are reserved but not enforced: this node cannot make control groups"
            );
            None
        }
    }
}

/// Supervises one pod from its start to its end. `begun` is the result of the start, if a sequence has made it already.
async fn run_pod(core: Arc<Core>, pod: Arc<Pod>, start: PodStart, begun: Option<Result<Spawned, PodEnd>>) {
    let key = start.key;
    let spec = &start.submission.spec;
    let driver = spec.driver;
    let mut end = if begun.is_none() && pod.stop.is_cancelled() {
        Cause::Stopped.before_start()
    } else {
        let running = async {
            match driver {
                Driver::Process => match begun {
                    None => process::run(&core, &pod, &start).await,
                    Some(Ok(spawned)) => process::supervise(&core, &pod, &start, spawned).await,
                    Some(Err(end)) => end,
                },
                // This future is large, and would be copied for each pod of the other drivers.
                Driver::Container => Box::pin(container::run(&core, &pod, &start)).await,
                Driver::Handler => handler::run(&core, &pod, &start).await,
            }
        };
        tokio::select! {
            biased;
            end = running => end,
            never = log_tail_upload::keep_uploading(&core, &pod, key) => match never {},
            never = service_checks::keep_checking(&core, &pod, key, &spec.serve) => match never {},
        }
    };
    crash_points::pass(CrashPoint::Exit);
    pod.log.close();
    if !spec.serve.is_empty() {
        core.report(PodEvent::Reported { key, report: PodReport::Services(Vec::new()) });
    }
    let was_stopped = async {
        pod.stop.cancelled().await;
        tokio::time::sleep(core.config.stop_grace).await;
    };
    let has_files = pod.has_files();
    let saved = tokio::select! {
        biased;
        saved = files::save(&core, &pod, spec, &end, has_files) => saved,
        // A job can leave files of any size, so a stop also ends their storing.
        () = was_stopped => {
            if let PodEnd::Exited(exit) = end {
                end = PodEnd::Stopped(exit);
            }
            Ok(files::Saved::default())
        }
    };
    let (clearing, ended) = (Arc::clone(&core), Arc::clone(&pod));
    let by_itself = match end {
        PodEnd::Exited(exit) => Some(exit),
        PodEnd::ResultLost
        | PodEnd::Silent(_)
        | PodEnd::Stopped(_)
        | PodEnd::KilledByGuard
        | PodEnd::CouldNotStart { .. }
        | PodEnd::NodeCannotStart { .. } => None,
    };
    // If the job works in another directory, its own one holds only temporary files. Their deletion needs no note.
    let works_in_own = driver == Driver::Process && (spec.cwd.is_none() || pod.displaced.get().is_some());
    let keeps_files = !spec.files_out.is_empty();
    let may_miss_checkpoint =
        end != PodEnd::Exited(Exit::Code(0)) && start.checkpoint.is_none() && !pod.session.has_sent_checkpoint();
    let clear = move || {
        let wrote_checkpoint = has_files && may_miss_checkpoint && ended.has_checkpoint_file();
        let (left, mut known) = collect_artifacts(&clearing, &ended, key, has_files);
        known.wrote_checkpoint = wrote_checkpoint;
        let kills = ended.memory_kills.get().copied();
        let seen = || by_itself.and_then(|exit| clearing.memory.remark(exit, kills));
        known.remark = ended.remark.get().cloned().or_else(seen);
        known.displaced = ended.displaced.get().cloned();
        if by_itself.is_some_and(|exit| exit != Exit::Code(0))
            && let (Some(user), Some(dir)) = (ended.user.get(), ended.cwd.get())
            && !identity::may_write(*user, dir)
        {
            known.read_only = Some(dir.display().to_string());
        }
        known.deleted_files = known.deleted_files.saturating_sub(ended.input_files.get().copied().unwrap_or(0));
        if !works_in_own || keeps_files {
            known.deleted_files = 0;
        }
        (left, known)
    };
    // Cleaning up files blocks, so it needs a thread. A thread costs more than all other work for a job without files.
    let cleared = if has_files { tokio::task::spawn_blocking(clear).await.unwrap_or_default() } else { clear() };
    let (mut left, mut known) = cleared;
    match saved {
        Ok(saved) => (left.files, known.unkept_files) = (saved.files, saved.notes),
        Err(reason) => known.lost_files = Some(reason),
    }
    let (end, remark) = known.conclude(end);
    left.remark = remark;
    if driver != Driver::Handler {
        core.escape_search.notify_one();
    }
    core.retire(&pod, key, end, left);
    if pod.swept.load(Ordering::Relaxed) {
        core.remove_logs(key.job).await;
    }
}

/// Waits for a step of a start, which may block. Frees the permit after the step, or after [`MAX_SPAWN_TURN`].
async fn with_permit<T>(permit: SemaphorePermit<'_>, mut step: JoinHandle<T>) -> Result<T, JoinError> {
    if let Ok(done) = tokio::time::timeout(MAX_SPAWN_TURN, &mut step).await {
        return done;
    }
    drop(permit);
    step.await
}

/// Collects the pod's result, log tails and usage, and deletes its other files. Blocks if there may be files.
fn collect_artifacts(core: &Core, pod: &Pod, key: AttemptKey, has_files: bool) -> (PodArtifacts, Circumstances) {
    let (progress, sent_result) = pod.session.revoke();
    let usage = pod.usage.get().copied();
    let (result, tails) = (sent_result.map(Blob::new), pod.log.tails());
    let mut left = PodArtifacts { progress, result, tails, usage, files: None, remark: String::new() };
    let mut known = Circumstances::default();
    if !has_files {
        let work_dir = pod.work_dir.lock().take();
        work_dir.into_iter().for_each(|work_dir| core.work_dirs.give_back_untouched(work_dir));
        known.lost_output = pod.log.loss();
        return (left, known);
    }
    if !pod.log.fits_into_tails() {
        pod.log.complete_files();
    }
    let work_dir = pod.work_dir.lock().take();
    if let Some(work_dir) = work_dir {
        match read_result(pod, &work_dir.result_file()) {
            Ok(Some(result)) => left.result = Some(Blob::new(result)),
            Ok(None) => {}
            Err(error) => known.lost_result = Some(error.to_string()),
        }
        match core.work_dirs.give_back(work_dir) {
            Ok(deleted) => known.deleted_files = deleted,
            Err(error) => tracing::warn!(job = %key.job, %error, "cannot remove the work directory of a pod"),
        }
    }
    known.lost_output = pod.log.loss();
    (left, known)
}

/// Reads the job's result file, if there is one. The job can have created anything at this path. Therefore the function
/// does not follow links or wait for a writer, and accepts only a regular file.
fn read_result(pod: &Pod, path: &Path) -> io::Result<Option<Vec<u8>>> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = match rustix::fs::open(path, flags, Mode::empty()) {
        Ok(file) => fs::File::from(file),
        Err(Errno::NOENT) => return Ok(None),
        Err(error) => return Err(error.into()),
    };
    if !file.metadata()?.is_file() {
        return Err(io::Error::other("FLOCKWORK_RESULT_FILE is not a regular file"));
    }
    pod.check_owner(&file)?;
    let mut result = Vec::new();
    file.take(MAX_RESULT_BYTES + 1).read_to_end(&mut result)?;
    // A larger result was stored as a file.
    Ok((result.len() as u64 <= MAX_RESULT_BYTES).then_some(result))
}

/// The number that identifies this directory in markers, control groups and containers. It is random, created at the
/// first start, and stored in the file `id` together with the directory's device and inode.
///
/// A copy of the directory has another inode, so it gets a new number. Otherwise a node that is started on the copy
/// would treat the running processes of the original as its own leftovers, and kill them.
fn directory_id(layout: &Layout) -> io::Result<u64> {
    let file = layout.dir.join("id");
    let metadata = fs::metadata(&layout.dir)?;
    let place = format!("{:x}:{:x}", metadata.dev(), metadata.ino());
    match fs::read_to_string(&file) {
        Ok(text) => {
            let known = text.trim().split_once(' ').filter(|(_, known)| *known == place);
            if let Some(id) = known.and_then(|(id, _)| u64::from_str_radix(id, 16).ok()) {
                return Ok(id);
            }
            let file = file.display();
            tracing::info!(%file, "this directory was copied or moved: processes of the original are left alone");
        }
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    let id: u64 = rand::random();
    private::write(&file, format!("{id:016x} {place}\n"))?;
    Ok(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn start_that_blocks_frees_its_permit() {
        let permits = Semaphore::new(1);
        let (unblock, blocked) = tokio::sync::oneshot::channel();
        let first = with_permit(permits.acquire().await.unwrap(), tokio::spawn(blocked));
        let second = async {
            drop(permits.acquire().await.unwrap());
            unblock.send(()).unwrap();
        };
        let (first, ()) = tokio::join!(first, second);
        first.unwrap().unwrap();
    }
}
