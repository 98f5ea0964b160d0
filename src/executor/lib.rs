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
//!   is empty or removed. If the removal takes more than a few seconds, it continues afterwards. A directory with
//!   files that could not be stored stays (`unstored`).
//! - A worker is the exception: its process and its work directory stay for later attempts (`workers`).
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
//! - `<job>/<claim>/`: the logs of an attempt. With `.copy`, those that a draining node has handed off.
//! - `tmp/<n>/`: the work directory of a running attempt. It holds the job's own files and the files for its checkpoint
//!   and result.
//! - `cached-files/`, `caches/`: input files, and the directories of people, which stay between jobs.
//! - `ended/`: when the guard ended pods, one file for each start of the node.
//!
//! The executor does not know why a pod is started or stopped, or what its exit means for the job. Only the ranks of a round
//! know that other nodes exist (`ranks`).
//!
//! Large futures that other crates await are boxed, in functions with `#[inline(never)]`. Otherwise each of those crates
//! would compile them again.
#![allow(clippy::disallowed_methods, reason = "the executor owns the processes, their deadlines and their tasks")]

mod caches;
mod cgroups;
mod cluster_access;
mod config;
mod context;
mod drivers;
mod events;
mod files;
mod handover;
mod launch;
mod layout;
mod output;
mod pod;
pub mod pod_api;
mod processor;
mod ranks;
mod reaping;
mod registry;
mod sandbox;
mod software;
mod start;
mod supervision;
mod tunnels;

use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::Instant;

pub use self::launch::start_dir::lacks_directory;
pub use cluster_access::ClusterAccess;
pub use config::ExecutorConfig;
pub use drivers::docker::remove_containers_of;
pub use drivers::handler::{HandlerContext, HandlerError, Handlers, LogWriter, Reporter};
pub use drivers::job_tasks::TASKS_ARGUMENT;
pub use events::PodEvents;
pub use files::download::Parts;
pub use files::placing::InputFile;
pub use files::{FileReader, FileStore, JobInputs};
pub use handover::{Adoption, FreezeError, Frozen};
pub use output::handoff::LogOnDisk;
pub use pod_api::ReportError;
pub use processor::architecture;
pub use reaping::cleanup::remove_work_dirs_of;
pub use reaping::guard::{GUARD_ARGUMENT, GuardProgram, guard_main};
pub use sandbox::shares::MAX_PROCESSES_APART;
pub use software::start::software_main;
pub use start::{ExecutorStart, PreparedExecutor};
pub use supervision::activity::PodsUse;

use self::context::Core;
use self::drivers::sequence;
use self::output::log::AttemptLog;
use self::reaping::cleanup;
use self::supervision::run::run_pod;
use flockwork_io::gpu_load::GpuLoad;
use flockwork_io::log::error;
use flockwork_model::activity::{MAX_ACTIVE_ATTEMPTS, NodeActivity};
use flockwork_model::id::{AttemptKey, ObjectId};
#[cfg(doc)]
use flockwork_model::pod::PodEvent;
use flockwork_model::pod::{PodStart, Rejected};
use flockwork_model::request::Receipt;
use flockwork_model::wire::{LogChunk, LogRequest};

/// Maximum time that one [`read_log`](Executor::read_log) waits for new output.
const MAX_LOG_WAIT: Duration = Duration::from_secs(60);

/// How long a shutdown waits for pods after their grace period has ended.
const SHUTDOWN_EXTRA_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs pods. Clones are cheap and share one executor.
#[derive(Debug, Clone)]
pub struct Executor {
    core: Arc<Core>,
    gpu_load: Arc<GpuLoad>,
    tunnel_places: Arc<Semaphore>,
}

impl Executor {
    /// Starts an executor, its guard and its pod API, within a Tokio runtime. A node uses [`PreparedExecutor`], which
    /// also connects the executor with the cluster.
    ///
    /// # Errors
    /// The directory cannot be used, or the guard program cannot be started. If only `awk` for the default guard is
    /// missing, the executor logs a warning and runs without a guard.
    pub fn start(start: ExecutorStart) -> io::Result<Self> {
        let executor = Self::of(Core::start(start, None)?);
        executor.start_background_tasks();
        Ok(executor)
    }

    fn of(core: Core) -> Self {
        Self {
            core: Arc::new(core),
            gpu_load: Arc::default(),
            tunnel_places: Arc::new(Semaphore::new(tunnels::MAX_TUNNELS)),
        }
    }

    fn start_background_tasks(&self) {
        let core = &self.core;
        core.tasks.spawn(cleanup::watch_for_escaped_processes(Arc::clone(core)));
        core.tasks.spawn(cleanup::watch_for_leftover_containers(Arc::clone(core)));
        core.tasks.spawn(supervision::cpu_priority::keep_node_first(Arc::clone(core)));
        core.tasks.spawn(core.caches.clone().keep_trimming(core.tasks.closing.clone()));
        core.tasks.spawn(Arc::clone(&core.reaping.children).keep_reaping(core.tasks.closing.clone()));
    }

    /// Whether control groups enforce the CPU and memory limits of processes.
    pub fn enforces_limits(&self) -> bool {
        self.core.cgroups.of_pods.as_ref().is_some_and(|groups| groups.missing().is_none())
    }

    /// Whether the Docker daemon answers, so that containers can run now.
    pub fn has_containers(&self) -> bool {
        self.core.docker.client().is_some()
    }

    /// Starts a pod without blocking. The executor reports its start and its end as events.
    pub fn start_pod(&self, mut start: PodStart) {
        let core = &self.core;
        if start.rank.as_ref().is_some_and(|rank| rank.number > 0) {
            let submission = Arc::make_mut(&mut start.submission);
            submission.spec = submission.spec.of_followers();
        }
        if let Some(pod) = core.register(&start) {
            core.tasks.spawn(run_pod(Arc::clone(core), pod, start, None));
        }
    }

    /// Starts pods one after the other, without blocking. See
    /// `Effect::StartSequence`.
    ///
    /// The pods must have no checkpoint, and fit into a sequence.
    pub fn start_sequence(&self, starts: Vec<PodStart>) {
        sequence::start(&self.core, starts);
    }

    /// Ends a pod: sends SIGTERM to its processes, and SIGKILL after the grace period. Does nothing if the pod has ended.
    pub fn stop_pod(&self, key: AttemptKey) {
        if let Some(pod) = self.core.registry.get(key) {
            pod.stop.cancel();
        }
    }

    /// Ends a pod only if it still fetches its inputs.
    pub fn stop_fetch(&self, key: AttemptKey) {
        if let Some(pod) = self.core.registry.get(key) {
            pod.stop_fetch.cancel();
        }
    }

    /// Replaces the time limit of a pod. It counts from the start of the pod. Does nothing if the pod has ended.
    pub fn set_timeout(&self, key: AttemptKey, timeout: Option<Duration>) {
        if let Some(pod) = self.core.registry.get(key) {
            pod.session.time_limit.set(timeout);
        }
    }

    /// Revokes the pod's token for the pod API. The pod can continue to run, but its reports are rejected.
    pub fn silence(&self, key: AttemptKey) {
        if let Some(pod) = self.core.registry.get(key) {
            pod.session.revoke();
        }
    }

    /// Passes on the answer to a pod's report. See [`PodReport`](flockwork_model::pod::PodReport).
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
        let log = match self.core.registry.log_of(key) {
            Some(log) => log,
            None => self.open_ended_log(self.core.layout.attempt(key)).await?,
        };
        log.read(&request, Instant::now() + wait).await
    }

    async fn open_ended_log(&self, dir: PathBuf) -> Result<Arc<AttemptLog>, String> {
        let limit = self.core.config.log_limit_bytes;
        let opening = tokio::task::spawn_blocking(move || AttemptLog::open_ended(dir, limit));
        match opening.await.map_err(|_| "this node is shutting down".to_owned())? {
            Ok(log) => Ok(Arc::new(log)),
            Err(error) if error.kind() == ErrorKind::NotFound => Err("this node has no log of this attempt".to_owned()),
            Err(error) => Err(format!("the log cannot be read: {error}")),
        }
    }

    /// Returns what the running pods use: all of them, or those of `job` and its tasks.
    pub async fn activity(&self, job: Option<ObjectId>) -> NodeActivity {
        let mut attempts: Vec<_> =
            self.core.registry.pods().iter().filter_map(|pod| pod.activity.describe(job)).collect();
        attempts.sort_by_key(|attempt| std::cmp::Reverse(attempt.latest.map(|sample| sample.cpu_millis)));
        let omitted = attempts.len().saturating_sub(MAX_ACTIVE_ATTEMPTS);
        attempts.truncate(MAX_ACTIVE_ATTEMPTS);
        self.gpu_load.measure(attempts.iter_mut().flat_map(|attempt| &mut attempt.gpus).collect()).await;
        let mut unstored = files::unstored::jobs(Arc::clone(&self.core)).await;
        unstored.truncate(MAX_ACTIVE_ATTEMPTS);
        NodeActivity { attempts, omitted, unstored }
    }

    /// Returns what the pods have used since the last call.
    pub fn take_use(&self) -> PodsUse {
        self.core.registry.take_use()
    }

    /// The GPUs that running pods have, as `CUDA_VISIBLE_DEVICES` names them.
    pub fn gpus_in_use(&self) -> std::collections::BTreeSet<String> {
        let pods = self.core.registry.pods();
        pods.iter().filter_map(|pod| pod.activity.describe(None)).flat_map(|it| it.gpus).map(|gpu| gpu.index).collect()
    }

    /// Stops all pods and returns after all of them are reported as ended. Then the guard exits, and `tracker` counts
    /// it until then. Pods that are started later are reported as
    /// [`NodeCannotStart`](flockwork_model::pod::PodEnd::NodeCannotStart).
    ///
    /// Some pods cannot be ended: a process that the kernel does not release, or a handler that never awaits. The
    /// shutdown waits for them no longer than the grace period and ten seconds, and does not report them.
    pub async fn shut_down(&self) {
        let core = &self.core;
        core.storing.closed.cancel();
        core.registry.stop_all();
        let patience = core.config.stop_grace.saturating_add(SHUTDOWN_EXTRA_TIMEOUT);
        if tokio::time::timeout(patience, core.registry.wait_until_idle()).await.is_err() {
            let pods = core.registry.keys();
            error!(?pods, "these pods did not end in time; they end when this program exits");
        }
        drivers::workers::end_all(core).await;
        core.kill_escaped_processes().await;
        let clearing = Arc::clone(core);
        // A failure here is harmless: the next start removes what is left.
        let _ = tokio::task::spawn_blocking(move || clearing.remove_own_files()).await;
        core.tasks.closing.cancel();
    }

    /// Sets the store for the input and output files of jobs. Call this once, before the first pod starts.
    pub fn set_files(&self, files: Arc<dyn FileStore>) {
        // A second call has no effect.
        self.core.pod_api.set_files(Arc::clone(&files));
        let _ = self.core.files.set(files);
    }

    /// Sets the name of the node for the pods that start from now on. A run has at most two names.
    pub fn rename_node(&self, name: String) {
        let is_renamed = name != self.core.config.node_name;
        if is_renamed {
            self.core.new_node_name.get_or_init(|| name);
        }
        self.core.is_renamed.store(is_renamed, std::sync::atomic::Ordering::Release);
    }

    /// Number of pods that were started and are not reported as ended yet.
    pub fn pods(&self) -> usize {
        self.core.registry.count()
    }
}
