//! Creates and holds the parts of an executor that the tasks of all pods share.
//!
//! Only the modules that lead a pod through its life take the whole [`Core`]: `run`, `launch`, `cleanup`, and the drivers
//! of processes and containers. All other modules take the parts that they use.

use std::collections::HashSet;
use std::ffi::OsString;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::{fs, io};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use tokio::sync::{Notify, Semaphore};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::caches::Caches;
use super::cgroups::node_cgroup::{self, NodeCgroup};
use super::cgroups::pod_cgroups::PodCgroups;
use super::cluster_access::ClusterAccess;
use super::config::ExecutorConfig;
use super::drivers::docker::Docker;
use super::drivers::workers::Workers;
use super::files::FileStore;
use super::files::keep::When;
use super::files::live::CheckpointHook;
use super::files::pools::WorkDirPools;
use super::handover::Gate;
use super::launch::environment::{chosen_environment, inherited_environment};
use super::launch::name_service::NameService;
use super::launch::permits::MAX_PARALLEL_SPAWNS;
use super::layout::{Layout, directory_id};
use super::output::handoff::LogHandoff;
use super::output::log::AttemptLog;
use super::output::streams::OutputThreads;
use super::pod::Pod;
use super::pod_api::Endpoint;
use super::ranks::PodRank;
use super::reaping::children::Children;
use super::reaping::guard::{Guard, GuardConfig, GuardProgram};
use super::reaping::guard_link::GuardLink;
use super::reaping::guard_report::GuardReports;
use super::reaping::pod_marker::NodeRunMarker;
use super::registry::Registry;
use super::sandbox::gaps;
use super::sandbox::job_monitor::JobMonitor;
use super::sandbox::leftovers::Leftovers;
use super::sandbox::shares::Shares;
use super::supervision::oom_kills::MemoryWatch;
use super::supervision::pod_deadlines::Cause;
use super::supervision::storing::Storing;
use crate::ExecutorStart;
use crate::pod_api::PodApi;
use flockwork_io::inherited;
use flockwork_io::log::{debug, info, warn};
use flockwork_io::machine::{Machine, OwnGroups};
use flockwork_io::private::{self, Access};
use flockwork_io::procfs::{self, ListedProcess};
use flockwork_model::id::{AttemptKey, ObjectId};
use flockwork_model::pod::{PodEnd, PodStart};

/// State that the tasks of all pods share.
#[derive(Debug)]
pub(super) struct Core {
    pub(super) config: ExecutorConfig,
    pub(super) layout: Layout,
    pub(super) origin: NodeRunMarker,
    /// Whether no executor has run in this directory before.
    pub(super) is_first_start: bool,
    pub(super) registry: Registry,
    pub(super) tasks: Tasks,
    pub(super) pod_api: PodApi,
    pub(super) docker: Docker,
    pub(super) work_dirs: Arc<WorkDirPools>,
    pub(super) caches: Caches,
    pub(super) workers: Workers,
    pub(super) storing: Storing,
    /// Only an executor that a program uses without a node lacks these two.
    pub(super) files: OnceLock<Arc<dyn FileStore>>,
    pub(super) cluster: OnceLock<Arc<dyn ClusterAccess>>,
    /// The name of the node, if it has changed since the start.
    pub(super) new_node_name: OnceLock<String>,
    /// False again when the node has returned to the name of its start.
    pub(super) is_renamed: AtomicBool,
    pub(super) launching: Launching,
    pub(super) cgroups: Cgroups,
    pub(super) sandboxing: Sandboxing,
    pub(super) reaping: Reaping,
    pub(super) gate: Gate,
    pub(super) log_handoff: LogHandoff,
}

/// Runs the tasks of the executor.
#[derive(Debug)]
pub(super) struct Tasks {
    tracker: TaskTracker,
    runtime: Handle,
    /// Cancelled after the last pod has ended, to end the background tasks.
    pub(super) closing: CancellationToken,
}

/// The parts that start processes.
#[derive(Debug)]
pub(super) struct Launching {
    /// `/dev/null`, the input of pods without stdin. Duplicating it is cheaper than opening it for each pod.
    pub(super) dev_null: fs::File,
    /// Environment variables of the node that every pod inherits.
    pub(super) inherited_environment: Vec<(&'static str, OsString)>,
    /// The variables of a login that the node lacks. The first launch looks them up, because that blocks.
    pub(super) login_variables: OnceLock<Vec<(&'static str, String)>>,
    /// The further variables that the operator has named. Containers get them too.
    pub(super) chosen_environment: Vec<(&'static str, OsString)>,
    pub(super) names: NameService,
    pub(super) permits: Semaphore,
}

/// The control groups of the executor. A group is `None` if this machine does not allow it.
#[derive(Debug)]
pub(super) struct Cgroups {
    /// Creates control groups for single pods.
    pub(super) of_pods: Option<PodCgroups>,
    /// Control group of the node and of all pods without a control group of their own.
    pub(super) of_node: Option<NodeCgroup>,
    pub(super) oom_kills: MemoryWatch,
}

/// The parts that only the jobs of other users need.
#[derive(Debug)]
pub(super) struct Sandboxing {
    pub(super) leftovers: Leftovers,
    pub(super) monitor: JobMonitor,
    pub(super) output_threads: OutputThreads,
    pub(super) shares: Shares,
}

/// The parts that end the processes of pods, and remove their logs.
#[derive(Debug)]
pub(super) struct Reaping {
    pub(super) guard: GuardLink,
    pub(super) guard_reports: GuardReports,
    pub(super) children: Arc<Children>,
    /// The processes that existed before this executor, so that they belong to none of its pods.
    pub(super) older_processes: HashSet<ListedProcess>,
    /// Wakes the search for processes that left their pod's process group. Notified when a pod ends.
    pub(super) escape_search: Notify,
    /// Lets one task at a time remove logs.
    pub(super) sweeping: Semaphore,
    /// The jobs with files that could not be stored. It saves a search of the disk for each other job that goes.
    pub(super) unstored_jobs: Mutex<HashSet<ObjectId>>,
}

/// The marker and the cgroups by which a node finds its processes. A restart under running pods keeps them.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Places {
    pub(super) origin: NodeRunMarker,
    pub(super) pod_cgroups: Option<PodCgroups>,
    pub(super) node_cgroup: Option<NodeCgroup>,
}

impl Places {
    fn new(config: &ExecutorConfig, layout: &Layout) -> io::Result<Self> {
        let origin = NodeRunMarker { directory: directory_id(layout)?, start: rand::random() };
        let own = OwnGroups::of_this_process();
        let pod_cgroups = find_pod_cgroups(own.clone(), &origin);
        gaps::report(pod_cgroups.as_ref());
        Ok(Self { node_cgroup: node_cgroup::make(&config.guard, &own, &origin), pod_cgroups, origin })
    }
}

impl Tasks {
    pub(super) fn spawn<T: Send + 'static>(&self, task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
        // With a box, all tasks with equal results share one copy of Tokio's task code.
        let task: BoxFuture<'static, T> = Box::pin(task);
        self.tracker.spawn_on(task, &self.runtime)
    }

    pub(super) fn spawn_blocking(&self, task: impl FnOnce() + Send + 'static) {
        self.tracker.spawn_blocking_on(task, &self.runtime);
    }

    pub(super) fn tracker(&self) -> &TaskTracker {
        &self.tracker
    }
}

impl Core {
    pub(super) fn node_name(&self) -> &str {
        match self.new_node_name.get() {
            Some(name) if self.is_renamed.load(Ordering::Acquire) => name,
            Some(_) | None => &self.config.node_name,
        }
    }

    /// Prepares the directory and the control groups, and starts the guard and the pod API. After a restart, it continues
    /// with the `earlier` parts, and starts no guard yet.
    pub(super) fn start(start: ExecutorStart, earlier: Option<(&Places, Endpoint)>) -> io::Result<Self> {
        let ExecutorStart { config, events, tracker } = start;
        let runtime = Handle::try_current().map_err(io::Error::other)?;
        inherited::close_on_exec();
        private::create_dir(&config.dir, Access::Passage)?;
        let layout = Layout { dir: fs::canonicalize(&config.dir)? };
        let is_first_start = !layout.id_file().exists();
        if let Err(error) = flockwork_io::directory_id::record_boot(&layout.boots_file()) {
            warn!(%error, "cannot record this boot: after the next one, waiting jobs will not recognize their directory");
        }
        let is_restart = earlier.is_some();
        let (Places { origin, pod_cgroups, node_cgroup }, endpoint) = match earlier {
            Some((places, endpoint)) => {
                gaps::report(None);
                (places.clone(), endpoint)
            }
            // Before the guard starts: a node can only move to a leaf group if it is alone in its control group.
            None => (Places::new(&config, &layout)?, Endpoint::new()?),
        };
        let guard_reports = GuardReports::new(layout.dir.join("ended"), config.generation);
        let has_reports = config.guard != GuardProgram::Awk
            && guard_reports
                .begin()
                .inspect_err(|error| warn!(%error, "the pod guard cannot record when it ends pods"))
                .is_ok();
        let guard_config = GuardConfig {
            origin: origin.clone(),
            report_file: has_reports.then(|| guard_reports.file()),
            docker: config.docker.clone(),
            groups: node_cgroup::bases_of(pod_cgroups.as_ref(), node_cgroup.as_ref()),
            original_group: node_cgroup.as_ref().map(|node_cgroup| node_cgroup.original_group().to_owned()),
        };
        let children = Children::new(config.guard == GuardProgram::ThisProgram);
        let guard = Guard::new(config.guard.clone(), guard_config, Arc::clone(&children));
        let (guard, guard_process) = match (!is_restart).then(|| guard.start()).transpose() {
            Ok(process) => (Some(guard), process),
            Err(error) if config.guard == GuardProgram::Awk => {
                warn!(%error, "no pod guard: pods outlive this program if it is killed (is awk installed?)");
                (None, None)
            }
            Err(error) => return Err(error),
        };
        // After the guard was started: it must stay outside of this control group.
        let node_cgroup = node_cgroup.and_then(node_cgroup::enter);
        let shares = Shares::new(config.slots, Machine::new(&layout.dir).capacity().memory);
        let closing = CancellationToken::new();
        let pod_api = PodApi::start(endpoint, events.clone(), tracker.clone(), closing.clone())?;
        let core = Self {
            launching: Launching {
                dev_null: fs::File::open("/dev/null")?,
                inherited_environment: inherited_environment(),
                login_variables: OnceLock::new(),
                chosen_environment: chosen_environment(&config.inherited_env),
                names: NameService::new(runtime.clone(), Arc::clone(&children)),
                permits: Semaphore::new(MAX_PARALLEL_SPAWNS),
            },
            work_dirs: Arc::new(WorkDirPools::new(&layout, &origin)),
            caches: Caches::open(&config, &layout, &origin),
            workers: Workers::new(Machine::new(&layout.dir), config.offered_memory),
            storing: Storing::default(),
            files: OnceLock::new(),
            cluster: OnceLock::new(),
            new_node_name: OnceLock::new(),
            is_renamed: AtomicBool::new(false),
            registry: Registry::new(events),
            tasks: Tasks { tracker, runtime, closing: closing.clone() },
            cgroups: Cgroups { of_pods: pod_cgroups, of_node: node_cgroup, oom_kills: MemoryWatch::new() },
            docker: Docker::at(config.docker.clone()),
            sandboxing: Sandboxing {
                leftovers: Leftovers::default(),
                monitor: JobMonitor::start()?,
                output_threads: OutputThreads::default(),
                shares,
            },
            log_handoff: LogHandoff::default(),
            reaping: Reaping {
                guard: GuardLink::new(guard.clone()),
                guard_reports,
                children: Arc::clone(&children),
                older_processes: procfs::processes().filter(|_| !is_restart).collect(),
                escape_search: Notify::new(),
                sweeping: Semaphore::new(1),
                unstored_jobs: Mutex::default(),
            },
            config,
            layout,
            origin,
            is_first_start,
            pod_api,
            gate: Gate::default(),
        };
        if let (Some(guard), Some(process)) = (guard, guard_process) {
            core.keep_guard(guard, process);
        }
        if !is_restart {
            core.pod_api.begin_to_accept();
        }
        Ok(core)
    }

    pub(super) fn keep_guard(&self, guard: Arc<Guard>, process: tokio::process::Child) {
        self.tasks.spawn(Arc::clone(&guard).keep(process, self.tasks.closing.clone()));
        self.tasks.spawn(guard.keep_leases(self.tasks.closing.clone()));
    }

    /// Removes the spare work directories and the control groups, and closes the cache, after the last pod has ended. Blocks.
    pub(super) fn remove_own_files(&self) {
        self.work_dirs.remove_spare();
        self.caches.files.close();
        self.reaping.guard_reports.end();
        if let Some(node_cgroup) = &self.cgroups.of_node {
            node_cgroup.leave_and_remove();
        }
        if let Some(pod_cgroups) = &self.cgroups.of_pods {
            pod_cgroups.remove();
        }
    }

    /// Creates a pod, and adds it to the registry. Returns `None` if the pod must not start.
    pub(super) fn register(&self, start: &PodStart) -> Option<Arc<Pod>> {
        self.registry.add(start.key, self.new_pod(start))
    }

    pub(super) fn new_pod(&self, start: &PodStart) -> Pod {
        let (key, spec) = (start.key, &start.submission.spec);
        let (session, token) = self.pod_api.open_session(key, spec.submitted_by.as_deref());
        let log_in = |dir| AttemptLog::of_job(dir, self.config.log_limit_bytes, spec);
        let rank = start.rank.as_ref().map(|rank| {
            session.rank.get_or_init(|| Arc::clone(rank));
            let own_log = || log_in(self.layout.attempt(key).with_added_extension("rank-0"));
            Box::new(PodRank::new(Arc::clone(rank), spec, own_log))
        });
        let pod = Pod::new(start, session, token, log_in(self.layout.attempt(key)), rank);
        pod.session.log.get_or_init(|| Arc::clone(&pod.log));
        pod.session.saves.events.get_or_init(|| self.registry.events());
        match pod.keep().when {
            When::PathRests(_) => _ = pod.session.has_checkpoint_path.set(()),
            When::Told if start.rank.as_ref().is_none_or(|rank| rank.number == 0) => {
                let (hook, checkpoints) = CheckpointHook::new(self.registry.events());
                pod.session.checkpoint_hook.get_or_init(|| hook);
                *pod.checkpoints.lock() = Some(checkpoints);
            }
            When::Told | When::Never => {}
        }
        pod
    }

    /// Whether the node was frozen since it was told to start the pod, for so long that the guard ends leased pods.
    pub(super) fn was_frozen(&self, pod: &Pod) -> bool {
        self.reaping.guard.was_frozen_since(pod.requested_at)
    }

    /// Determines the outcome of a leased pod that was killed while the node was frozen. Records the time of the end if
    /// the guard did it. Returns `None` if the pod was stopped for `cause` and the guard did not end it.
    pub(super) async fn outcome_if_killed_by_guard(
        self: &Arc<Self>,
        pod: &Pod,
        key: AttemptKey,
        cause: Option<Cause>,
    ) -> Option<PodEnd> {
        let core = Arc::clone(self);
        let looking = tokio::task::spawn_blocking(move || core.reaping.guard_reports.end_of(key));
        let noted = looking.await.ok().flatten();
        if let Some(at) = noted {
            // Only sequences set `ended_at` too, and they have no leased pods.
            let _ = pod.facts.ended_at.set(at);
        }
        (noted.is_some() || cause.is_none()).then_some(PodEnd::KilledByGuard)
    }
}

fn find_pod_cgroups(own: OwnGroups, origin: &NodeRunMarker) -> Option<PodCgroups> {
    match PodCgroups::find(own, origin) {
        Ok(groups) => {
            debug!(groups = ?groups.bases(), "limits of jobs are enforced by control groups");
            groups.missing().inspect(|missing| {
                info!("{missing} is reserved for jobs, but not enforced: this node lacks that controller");
            });
            Some(groups)
        }
        Err(why) => {
            // This is normal without root, and the kernel's "Permission denied" would read like a failed start.
            info!("CPU and memory of jobs are reserved but not enforced: this node cannot make control groups");
            debug!(why, "cannot create cgroups for jobs");
            None
        }
    }
}
