//! Stores the files of a pod whose processes have ended, and tries again while the cluster refuses them.
//!
//! The attempt runs on meanwhile, and keeps its capacity. So a full disk gets no further work whose files it cannot take.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::Executor;
use crate::caches::files::outputs::OutputCacher;
use crate::context::Core;
use crate::drivers::foreign_files;
use crate::files::checkpoint_path::scratch;
use crate::files::progress;
use crate::files::saving::{NotStored, Occasion, SavedFiles, Saving};
use crate::files::unstored::{self, Stage};
use crate::pod::Pod;
use crate::ranks;
use flockwork_io::log::warn;
use flockwork_model::attempt::Exit;
use flockwork_model::file_layers::is_interruption;
use flockwork_model::id::AttemptKey;
use flockwork_model::pod::{PodEnd, PodEvent};
use flockwork_model::stored::{Purpose, Save, SaveKind, Transfer};

/// How long a stopped or lost pod tries at most. A person, a job or the next attempt waits for it.
const STOPPED_TIMEOUT: Duration = Duration::from_secs(60);

/// The pause before the second try, and the longest one.
const MIN_PAUSE: Duration = Duration::from_millis(500);
const MAX_PAUSE: Duration = Duration::from_secs(4);

/// The state that all pods share while they store their files.
#[derive(Debug, Default)]
pub(crate) struct Storing {
    pub(crate) first_tries: TaskTracker,
    /// Cancelled when the node begins to leave. No pod gives up then, because the next start tries again.
    pub(super) leaving: CancellationToken,
    /// Cancelled when the node can store nothing any more.
    pub(crate) closed: CancellationToken,
}

impl Executor {
    /// Leaves the files that cannot be stored to the next start of the node.
    #[doc(hidden)]
    pub fn begin_leaving(&self) {
        self.core.storing.leaving.cancel();
    }

    /// Whether an ended pod stores its files, and has had no failure.
    #[doc(hidden)]
    pub fn is_storing(&self) -> bool {
        !self.core.storing.first_tries.is_empty()
    }
}

/// Stores what the pod has left. After an error, the caller must keep the work directory of a job with `files_out`.
///
/// `stage` is what the next start of the node may report, if this one does not get that far.
pub(super) async fn store_files(
    core: &Core,
    pod: &Arc<Pod>,
    key: AttemptKey,
    end: &PodEnd,
    stage: Stage,
) -> Result<SavedFiles, String> {
    if has_checkpoint_files(pod) && was_interrupted(pod, end) {
        core.registry.report(PodEvent::Interrupted { key });
    }
    if matches!(end, PodEnd::Exited(_)) && pod.keep().is_stored() {
        pod.outputs.cacher.get_or_init(|| OutputCacher::new(core, key.job));
    }
    let storing = &core.storing;
    let try_once = async || {
        let bytes = Arc::default();
        let trying = progress::report(
            core,
            key,
            &bytes,
            |bytes| Transfer::Storing { bytes },
            Box::pin(try_to_store(core, pod, key, end, &bytes)),
        );
        let tried = storing.closed.run_until_cancelled(trying).await;
        tried.unwrap_or_else(|| Err(NotStored::lasting("the node has stopped")))
    };
    let mut error = match storing.first_tries.track_future(try_once()).await {
        Ok(stored) => return Ok(stored),
        Err(error) => error,
    };

    pod.session.report_start();
    keep_directory(pod, key, stage).await;
    warn!(job = %key.job, error.reason, "cannot store the files of a job yet");
    if !error.is_lasting {
        let why = format!("its program has ended, and the node keeps trying: {}", error.reason);
        core.registry.report(PodEvent::StoringDelayed { key, reason: why });
    }
    let (failed_at, mut pause) = (Instant::now(), MIN_PAUSE);
    let timeout = core.config.store_timeout;
    let is_awaited = || pod.stop.is_cancelled() || matches!(end, PodEnd::Stopped(_) | PodEnd::KilledByGuard);
    let has_time = || failed_at.elapsed() < if is_awaited() { timeout.min(STOPPED_TIMEOUT) } else { timeout };
    while !error.is_lasting && (has_time() || storing.leaving.is_cancelled()) {
        storing.closed.run_until_cancelled(sleep(pause)).await;
        pause = MAX_PAUSE.min(pause * 2);
        match try_once().await {
            Ok(stored) => return Ok(stored),
            Err(next) => error = next,
        }
    }
    let Some(dir) = pod.facts.cwd.get().filter(|_| pod.keep().is_stored()) else {
        abandon(core, pod, key);
        return Err(error.reason);
    };
    if !storing.closed.is_cancelled() {
        keep_directory(pod, key, Stage::GivenUp).await;
        core.reaping.unstored_jobs.lock().insert(key.job);
        core.registry.report(PodEvent::StoringGivenUp { key });
        abandon(core, pod, key);
    }
    warn!(job = %key.job, dir = %dir.display(), error.reason, "files of --out are not stored, and stay on this node");
    Err(format!(
        "its files stay on node {} in {} while the job is kept: {}",
        core.node_name(),
        dir.display(),
        error.reason
    ))
}

/// All ranks share the last save, which has the only copy of the files of the other ranks.
fn abandon(core: &Core, pod: &Pod, key: AttemptKey) {
    if pod.rank.is_none() {
        core.registry.report(PodEvent::SaveAbandoned { key, save: Save::last(key.claim, SaveKind::Files) });
    }
}

fn has_checkpoint_files(pod: &Pod) -> bool {
    pod.session.has_sent_checkpoint() && pod.keep().is_stored()
}

fn was_interrupted(pod: &Pod, end: &PodEnd) -> bool {
    is_interruption(end, *pod.session.grace_use.lock())
}

/// Whether the files of this end can be those of a success: its own, or that of an attempt which continues it.
fn may_lead_to_success(pod: &Pod, end: &PodEnd) -> bool {
    let hands_on = if pod.is_recovered {
        matches!(end, PodEnd::Stopped(_))
    } else {
        has_checkpoint_files(pod) && (matches!(end, PodEnd::Stopped(_)) || !was_interrupted(pod, end))
    };
    hands_on || *end == PodEnd::Exited(Exit::Code(0))
}

async fn keep_directory(pod: &Arc<Pod>, key: AttemptKey, stage: Stage) {
    let pod = Arc::clone(pod);
    let keep = move || {
        pod.work_dir_path().iter().for_each(|dir| unstored::make_space(dir));
        pod.log.write_to_files();
        pod.log.complete_files();
        unstored::record(&pod, key, stage);
    };
    // This fails only while the runtime ends.
    let _ = tokio::task::spawn_blocking(keep).await;
}

async fn try_to_store(
    core: &Core,
    pod: &Pod,
    key: AttemptKey,
    end: &PodEnd,
    bytes: &Arc<AtomicU64>,
) -> Result<SavedFiles, NotStored> {
    let Some(store) = core.files.get() else { return Ok(SavedFiles::default()) };
    if let Some(cluster) = core.cluster.get().filter(|_| pod.is_recovered)
        && cluster.read_job(key.job).await?.is_final()
    {
        return Err(NotStored::lasting("the job became final while this node was away"));
    }
    let purpose = Purpose::Save(Save::last(key.claim, SaveKind::Files));
    let store = store.for_outputs().for_purpose(purpose, Arc::clone(bytes));
    let others_may_have_files = pod.continues || pod.rank.as_ref().is_some_and(|rank| rank.may_lack_files());
    let expects_all = *end == PodEnd::Exited(Exit::Code(0)) && !others_may_have_files;
    let occasion = Occasion::AtEnd { expects_all, keeps_inputs: may_lead_to_success(pod, end) };
    let mut saving = Saving::new(pod, store, purpose, occasion);
    foreign_files::open_outputs(core, pod).await?;
    saving.add_outputs().await?;
    saving.add_result_and_log().await?;
    if pod.rank.is_some() {
        ranks::add_files(core, key, &mut saving).await?;
        scratch::mark_files_of_rank(pod, &mut saving.contents.tree).await;
    }
    if saving.contents.tree.entries() == 0 && !has_checkpoint_files(pod) {
        return Ok(SavedFiles { directory: None, notes: saving.notes.clone() });
    }
    saving.finish().await
}
