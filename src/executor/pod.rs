//! Holds the state of one pod, which its task shares with the threads that start it and collect its files.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::caches::files::CachedFile;
use super::caches::people::CacheDir;
use super::cgroups::node_cgroup::Tick;
use super::drivers::workers::WorkerLink;
use super::files::keep::Keep;
use super::files::live::Checkpoints;
use super::files::outputs::MatchingInputs;
use super::files::saving::PodOutputs;
use super::files::work_dirs::WorkDir;
use super::handover::Supervised;
use super::launch::pod_access::ApiToken;
use super::output::log::AttemptLog;
use super::ranks::PodRank;
use super::sandbox::Sandbox;
use super::supervision::activity::Activity;
use super::tunnels::entrance::Entrance;
use crate::files::checkpoint_path::CheckpointPath;
use crate::pod_api::PodSession;
use flockwork_io::clock::BootTime;
use flockwork_model::attempt::Usage;
use flockwork_model::notes::Note;
use flockwork_model::pod::PodStart;
use flockwork_model::spec::{Driver, Spec};
use flockwork_model::time::Timestamp;

/// A pod that was started and is not reported as ended yet.
#[derive(Debug)]
pub(super) struct Pod {
    /// No process of the pod started before this time.
    pub(super) since: Tick,
    /// When the node told the executor to start the pod. Used to detect that the node was frozen since then.
    pub(super) requested_at: BootTime,
    pub(super) stop: CancellationToken,
    /// Ends only the fetch of the inputs. It is a child of `stop`.
    pub(super) stop_fetch: CancellationToken,
    pub(super) session: Arc<PodSession>,
    /// Token with which the pod authenticates at the pod API.
    pub(super) token: String,
    pub(super) facts: PodFacts,
    pub(super) log: Arc<AttemptLog>,
    /// The job was removed while the pod ran: its logs must be removed after the pod's end.
    pub(super) swept: AtomicBool,
    pub(super) sandbox: Sandbox,
    /// The pod's access to the HTTP interface.
    pub(super) api_token: OnceLock<ApiToken>,
    /// The cache directory of the pod's person. It stays as long as the pod.
    pub(super) cache_dir: OnceLock<Arc<CacheDir>>,
    /// The cached files to which the pod has hard links. They stay until the pod has ended.
    pub(super) linked_files: Mutex<Vec<Arc<CachedFile>>>,
    /// Whether these were found unchanged after the end of the processes.
    pub(super) has_intact_data: AtomicBool,
    /// The cached directories that the pod gets as mounts, by their paths in its directory.
    pub(super) mounted_trees: Mutex<BTreeMap<PathBuf, Arc<CachedFile>>>,
    pub(super) worker: WorkerLink,
    pub(super) activity: Activity,
    pub(super) entrance: Entrance,
    pub(super) rank: Option<Box<PodRank>>,
    pub(super) matching_inputs: OnceLock<MatchingInputs>,
    pub(super) outputs: PodOutputs,
    pub(super) checkpoint_path: CheckpointPath,
    /// How long the pod has fetched inputs. A pod that no idle worker accepts fetches twice.
    pub(super) fetching_ms: Mutex<Option<u64>>,
    pub(super) supervised: Supervised,
    /// Present if the checkpoints of the pod wait for its files, until its task serves them.
    pub(super) checkpoints: Mutex<Option<Checkpoints>>,
    /// Whether the pod starts from a checkpoint, without the files that earlier attempts have left.
    pub(super) continues: bool,
    /// Whether the processes of the pod ran before the restart of the node.
    pub(super) is_recovered: bool,
    /// The pod's work directory, while it runs.
    pub(super) work_dir: Mutex<Option<WorkDir>>,
}

/// Facts for the report of a pod's end. They are set while the pod starts or runs.
#[derive(Debug, Default)]
pub(super) struct PodFacts {
    /// The kernel's count of out-of-memory kills when the pod started.
    pub(super) memory_kills: OnceLock<u64>,
    /// The notes that are known before the pod's directories are cleaned up.
    pub(super) notes: Mutex<Vec<Note>>,
    /// The note for people, if the kernel has killed processes of the pod for lack of memory.
    pub(super) out_of_memory: OnceLock<String>,
    /// Whether the pod's own limit was the cause of that.
    pub(super) has_reached_limit: AtomicBool,
    /// The names of the processes that still ran after an ordinary exit.
    pub(super) killed_processes: OnceLock<String>,
    /// The working directory of the pod's process.
    pub(super) cwd: OnceLock<PathBuf>,
    /// Why the pod does not run in the directory from which its job was submitted.
    pub(super) displaced: OnceLock<String>,
    /// Why the pod did not get the checkpoint of an earlier attempt.
    pub(super) lost_checkpoint: OnceLock<String>,
    /// CPU time and peak memory, if a control group counted them.
    pub(super) usage: OnceLock<Usage>,
    /// When the pod ended, if the node noticed that only later.
    pub(super) ended_at: OnceLock<Timestamp>,
}

impl Pod {
    pub(super) fn new(
        start: &PodStart,
        session: Arc<PodSession>,
        token: String,
        log: AttemptLog,
        rank: Option<Box<PodRank>>,
    ) -> Self {
        let stop = CancellationToken::new();
        Self {
            since: Tick::now(),
            requested_at: BootTime::now(),
            stop_fetch: stop.child_token(),
            stop,
            session,
            token,
            facts: PodFacts::default(),
            log: Arc::new(log),
            swept: AtomicBool::new(false),
            sandbox: Sandbox::new(&start.submission.spec),
            api_token: OnceLock::new(),
            cache_dir: OnceLock::new(),
            linked_files: Mutex::default(),
            has_intact_data: AtomicBool::new(false),
            mounted_trees: Mutex::default(),
            worker: WorkerLink::default(),
            activity: Activity::new(start),
            entrance: Entrance::new(Arc::clone(&start.submission)),
            rank,
            matching_inputs: OnceLock::new(),
            outputs: PodOutputs::default(),
            checkpoint_path: CheckpointPath::default(),
            fetching_ms: Mutex::default(),
            supervised: Supervised::default(),
            checkpoints: Mutex::default(),
            continues: (start.checkpoint.is_some() || start.stored_checkpoint.is_some())
                && start.submission.spec.checkpoint.is_none(),
            is_recovered: false,
            work_dir: Mutex::default(),
        }
    }

    pub(super) fn spec(&self) -> &Spec {
        self.entrance.spec()
    }

    pub(super) fn keep(&self) -> Keep<'_> {
        Keep::of(self.spec())
    }

    /// The log to which the pod's own processes write.
    pub(super) fn own_output(&self) -> &Arc<AttemptLog> {
        self.rank.as_ref().and_then(|rank| rank.own_output.as_ref()).unwrap_or(&self.log)
    }

    /// Adds a note to the report of the pod's end.
    pub(super) fn add_note(&self, note: Note) {
        self.facts.notes.lock().push(note);
    }

    /// Keeps the work directory until the attempt ends. Then it returns to its pool, even after an error.
    pub(super) fn keep_work_dir(&self, work_dir: WorkDir) {
        *self.work_dir.lock() = Some(work_dir);
    }

    pub(super) fn take_work_dir(&self) -> Option<WorkDir> {
        self.work_dir.lock().take()
    }

    pub(super) fn work_dir_path(&self) -> Option<PathBuf> {
        self.work_dir.lock().as_ref().map(|work_dir| work_dir.path().to_owned())
    }

    /// Whether the pod has started in its own directory. Otherwise that holds only temporary files.
    pub(super) fn works_in_own_dir(&self) -> bool {
        // Without inputs, a container starts where its image says.
        let may_be_elsewhere = self.spec().driver == Driver::Container && !self.spec().has_input_files();
        let own = self.work_dir.lock().as_ref().map(WorkDir::own);
        !may_be_elsewhere && own.is_some_and(|own| self.facts.cwd.get() == Some(&own))
    }

    /// Whether the pod may have left files. Checks the time stamps of its work directory without reading the directory.
    pub(super) fn has_files(&self) -> bool {
        let work_dir = self.work_dir.lock();
        let is_touched = work_dir.as_ref().is_some_and(|work_dir| !work_dir.is_untouched());
        is_touched || self.log.has_files()
    }

    pub(super) fn result_file(&self) -> Option<PathBuf> {
        self.work_dir.lock().as_ref().map(WorkDir::result_file)
    }

    pub(super) fn has_checkpoint_file(&self) -> bool {
        let work_dir = self.work_dir.lock();
        let found = work_dir.as_ref().map(|work_dir| fs::symlink_metadata(work_dir.checkpoint_file()));
        matches!(found, Some(Ok(found)) if found.is_file())
    }
}
