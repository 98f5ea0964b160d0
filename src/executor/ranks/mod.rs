//! Adds to a pod what it needs as one rank of a round.
//!
//! - Rank 0 collects the output of all ranks in its own log (`output`). So readers of logs know nothing of ranks.
//! - The pod of rank 0 outlives its command until the other ranks have ended. Their files then join its own.
//! - Rank 0 may start commands in the other ranks, as `mpirun` and `srun` do.

pub(super) mod mpi;
mod output;
pub(super) mod variables;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::net::{Ipv4Addr, TcpListener};
use std::sync::{Arc, OnceLock};

use futures_util::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use super::Executor;
use super::context::Core;
use super::files::saving::{NotStored, Saving};
use super::launch::failure::node_cannot_start;
use super::output::log::AttemptLog;
use super::pod::Pod;
use flockwork_model::attempt::Exit;
use flockwork_model::file::FileRef;
use flockwork_model::id::AttemptKey;
use flockwork_model::notes::{Note, NoteKind};
use flockwork_model::pod::{PodEnd, PodEvent, PodReport, PodStart, RankStart};
use flockwork_model::request::RequestError;
use flockwork_model::spec::Spec;
use flockwork_model::stored::Purpose;
use flockwork_model::tunnel::FilesFor;

/// The number of commands that rank 0 can run in one other rank at once.
const MAX_TASKS: usize = 512;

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
    /// The files of the other ranks at the last checkpoint. They count for a rank that leaves none, because it is lost.
    checkpoint_files: Mutex<BTreeMap<usize, FileRef>>,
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
            checkpoint_files: Mutex::default(),
            start,
        }
    }

    /// Whether the pod is idle, and was ended because its launcher has succeeded.
    fn has_done_its_part(&self) -> bool {
        self.is_idle && self.files.get().is_some()
    }

    /// Whether another rank may have the files that the job asks for.
    pub(super) fn may_lack_files(&self) -> bool {
        self.start.number > 0 || self.files.get().is_some_and(|files| !files.is_empty())
    }

    /// Whether no rank has only the files of the last checkpoint, because it is lost.
    pub(super) fn has_all_left_files(&self) -> bool {
        let left = self.files.get().map_or(&[][..], Vec::as_slice);
        self.checkpoint_files.lock().keys().all(|number| left.iter().any(|(rank, _)| rank == number))
    }
}

/// In rank 0, adds the files of each other rank below `rank-N`: as they are now, or as it has left them.
///
/// They may replace files of rank 0, such as those of an earlier `fetch`.
pub(super) async fn add_files(core: &Core, key: AttemptKey, own: &mut Saving<'_>) -> Result<(), NotStored> {
    let (Some(rank), Some(cluster)) = (&own.pod.rank, core.cluster.get()) else { return Ok(()) };
    let mut files = rank.checkpoint_files.lock().clone();
    if !own.is_running() {
        files.extend(rank.files.get().into_iter().flatten().copied());
    } else if rank.start.number == 0 {
        let purpose = if own.purpose == Purpose::Upload { FilesFor::Client } else { FilesFor::Checkpoint };
        let storing = rank.start.hosts[1..].iter().map(|host| cluster.store_live_files(host.node, key, purpose));
        for (number, stored) in (1..).zip(join_all(storing).await) {
            files.extend(stored.as_ref().ok().and_then(|stored| Some((number, stored.directory?))));
            let notes = stored.map_or_else(|error| vec![error.message], |stored| stored.notes);
            let of_rank = |text| Note { rank: Some(number as u32), ..Note::new(NoteKind::StaleFiles, text) };
            own.notes.extend(notes.into_iter().map(of_rank));
        }
        if purpose == FilesFor::Checkpoint {
            rank.checkpoint_files.lock().clone_from(&files);
        }
    }
    let mut replaced = Vec::new();
    for (number, directory) in files {
        let with_rank = |error: RequestError| RequestError {
            message: format!("the files of rank {number} cannot be added: {}", error.message),
            ..error
        };
        let left = cluster.read_tree(directory).await.map_err(with_rank)?;
        replaced.extend(own.contents.overlay(&left.moved_below(&format!("rank-{number}"))));
    }
    let text = |paths| format!("files of other ranks replace those of rank 0: {paths}");
    own.notes.extend(Note::about(NoteKind::ReplacedFiles, &replaced, text));
    Ok(())
}

impl Executor {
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
        let has_other_hosts = rank.start.hosts.iter().any(|host| host.address != rank.start.hosts[0].address);
        let has_stayed_here = pod.spec().launcher && has_other_hosts && pod.session.entered_other_rank.get().is_none();
        if has_stayed_here && end == PodEnd::Exited(Exit::Code(0)) {
            pod.add_note(Note::new(
                NoteKind::IdleRanks,
                "the launcher has started nothing on the other nodes, so only rank 0 has worked",
            ));
        }
        rank.own_output.iter().for_each(|log| log.close());
        pod.session.report_start();
        core.registry.report(PodEvent::Reported { key: start.key, report: PodReport::Exited(end.clone()) });
        rank.released.cancelled().await;
        end
    };
    let others = core.cluster.get().map(|others| &**others);
    let (end, ()) = tokio::join!(leading, output::collect(start.key, rank, others, &pod.log));
    end
}
