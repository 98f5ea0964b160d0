//! Adds to a pod what it needs as one rank of a round.
//!
//! - Rank 0 collects the output of all ranks in its own log (`output`). So readers of logs know nothing of ranks.
//! - The pod of rank 0 outlives its command until the other ranks have ended. Their files then join its own.
//! - Rank 0 may start commands in the other ranks, as `mpirun` and `srun` do.

mod output;
pub(super) mod variables;

use std::fmt::Debug;
use std::net::{Ipv4Addr, TcpListener};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use futures_util::future::BoxFuture;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use super::Executor;
use super::context::Core;
use super::launch::failure::node_cannot_start;
use super::output::log::AttemptLog;
use super::pod::Pod;
use flockwork_io::http_connection::Stream;
use flockwork_model::attempt::Exit;
use flockwork_model::file::{FileRef, Tree};
use flockwork_model::id::{AttemptKey, NodeId};
use flockwork_model::pod::{PodEnd, PodEvent, PodReport, PodStart, RankStart};
use flockwork_model::request::RequestError;
use flockwork_model::spec::Spec;
use flockwork_model::tunnel::TunnelRequest;
use flockwork_model::wire::{LogChunk, LogRequest};

/// The number of commands that rank 0 can run in one other rank at once.
const MAX_TASKS: usize = 512;

/// Reaches the other ranks of a round. The node provides it, because this needs other nodes.
pub trait OtherRanks: Debug + Send + Sync {
    /// Reads a part of the log that `node` has.
    fn read_log(&self, node: NodeId, request: LogRequest) -> BoxFuture<'_, Result<LogChunk, RequestError>>;

    /// Opens a tunnel into the pod on `node`.
    fn open_tunnel(&self, node: NodeId, request: TunnelRequest)
    -> BoxFuture<'_, Result<Box<dyn Stream>, RequestError>>;

    /// Reads the list of a stored directory.
    fn read_tree(&self, directory: FileRef) -> BoxFuture<'_, Result<Arc<Tree>, RequestError>>;
}

/// The state of a pod as a rank.
#[derive(Debug)]
pub(super) struct PodRank {
    pub(super) start: Arc<RankStart>,
    /// Whether the pod only holds resources for the processes of a launcher.
    pub(super) is_idle: bool,
    /// The output of the command of rank 0, if the log of the pod gets that of all ranks.
    pub(super) own_output: Option<Arc<AttemptLog>>,
    /// Cancelled when the pod need not wait for other ranks any more.
    pub(super) released: CancellationToken,
    /// Limits the commands that rank 0 runs here. Each takes two places.
    pub(super) task_places: Arc<Semaphore>,
    /// The files that the other ranks have left. Set when the node releases the pod.
    files: OnceLock<Vec<(usize, FileRef)>>,
    has_round_failed: AtomicBool,
}

impl PodRank {
    /// `new_log` creates the log for the command of rank 0.
    pub(super) fn new(start: Arc<RankStart>, spec: &Spec, new_log: impl FnOnce() -> AttemptLog) -> Self {
        let collects_output = start.number == 0 && start.hosts.len() > 1 && !spec.launcher;
        Self {
            is_idle: start.number > 0 && spec.launcher,
            own_output: collects_output.then(|| Arc::new(new_log())),
            released: CancellationToken::new(),
            task_places: Arc::new(Semaphore::new(2 * MAX_TASKS)),
            files: OnceLock::new(),
            has_round_failed: AtomicBool::new(false),
            start,
        }
    }

    /// Whether the pod is idle, and was ended because its launcher has succeeded.
    fn has_done_its_part(&self) -> bool {
        self.is_idle && self.files.get().is_some()
    }

    /// Whether the pod stores its files although it was stopped.
    pub(super) fn keeps_files_at_stop(&self) -> bool {
        self.has_done_its_part() || self.has_round_failed.load(Ordering::Relaxed)
    }

    /// Whether another rank may have the files that the job asks for.
    pub(super) fn may_lack_files(&self) -> bool {
        self.start.number > 0 || self.files.get().is_some_and(|files| !files.is_empty())
    }

    /// Adds the files that the other ranks have left to `tree`, each below `rank-N`. Returns the paths at which they
    /// replace other files of rank 0, such as those of an earlier `fetch`.
    pub(super) async fn add_files_to(
        &self,
        tree: &mut Tree,
        others: Option<&dyn OtherRanks>,
    ) -> Result<Vec<String>, String> {
        let mut replaced = Vec::new();
        for (number, directory) in self.files.get().into_iter().flatten() {
            let failed = |why: &dyn std::fmt::Display| format!("the files of rank {number} cannot be added: {why}");
            let others = others.ok_or_else(|| failed(&"this node reaches no others"))?;
            let left = others.read_tree(*directory).await.map_err(|error| failed(&error))?;
            let moved = left.moved_below(&format!("rank-{number}"));
            for (path, file) in &moved.files {
                replaced.extend(tree.files.remove(path).filter(|own| own.id != file.id).map(|_| path.clone()));
            }
            tree.merge(&moved, &mut Default::default()).map_err(|path| failed(&format!("rank 0 has `{path}` too")))?;
        }
        Ok(replaced)
    }
}

impl Executor {
    /// Sets the way to other nodes. Call this once, before the first pod starts.
    #[doc(hidden)]
    pub fn set_other_ranks(&self, others: Arc<dyn OtherRanks>) {
        self.core.pod_api.set_other_ranks(Arc::clone(&others));
        // A second call has no effect.
        let _ = self.core.other_ranks.set(others);
    }

    /// See `Effect::KeepRankFiles`.
    pub fn keep_rank_files(&self, key: AttemptKey) {
        if let Some(rank) = self.core.registry.get(key).as_ref().and_then(|pod| pod.rank.as_ref()) {
            rank.has_round_failed.store(true, Ordering::Relaxed);
        }
    }

    /// Lets the pod of a rank end. See `Effect::ReleaseRank`.
    pub fn release_rank(&self, key: AttemptKey, files: Vec<(usize, FileRef)>) {
        let Some(pod) = self.core.registry.get(key) else { return };
        let Some(rank) = pod.rank.as_ref().filter(|rank| rank.files.set(files).is_ok()) else { return };
        rank.released.cancel();
        if rank.is_idle {
            pod.stop.cancel();
        }
    }
}

/// Runs the `command` of a pod as a rank, and returns its end.
pub(super) async fn run(
    core: &Core,
    pod: &Pod,
    rank: &PodRank,
    start: &PodStart,
    command: BoxFuture<'_, PodEnd>,
) -> PodEnd {
    if rank.start.number > 0 {
        let end = command.await;
        let is_done = rank.has_done_its_part() && matches!(end, PodEnd::Stopped(_));
        return if is_done { PodEnd::Exited(Exit::Code(0)) } else { end };
    }
    let leading = async {
        // The next round has another port.
        let end = match TcpListener::bind((Ipv4Addr::UNSPECIFIED, rank.start.port)).map(drop) {
            Ok(()) => command.await,
            Err(error) => node_cannot_start(&format!("port {} is not free: {error}", rank.start.port)),
        };
        rank.own_output.iter().for_each(|log| log.close());
        pod.session.report_start();
        core.registry.report(PodEvent::Reported { key: start.key, report: PodReport::Exited(end.clone()) });
        rank.released.cancelled().await;
        end
    };
    let others = core.other_ranks.get().map(|others| &**others);
    let (end, ()) = tokio::join!(leading, output::collect(start.key, rank, others, &pod.log));
    end
}
