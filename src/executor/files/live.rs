//! Stores the files of `files_out` while a pod runs: before each checkpoint, and when a client asks for them.
//!
//! - The files are recorded before their checkpoint. So the next attempt skips no work whose files are lost.
//! - Trouble with the files never fails the checkpoint. The record then says that they are behind.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use super::checkpoint_path::scratch;
use super::saving::{NotStored, Occasion, SavedFiles, Saving};
use crate::Executor;
use crate::PodEvents;
use crate::context::Core;
use crate::drivers::foreign_files;
use crate::pod::Pod;
use crate::ranks;
use flockwork_io::clock;
use flockwork_io::log::warn;
use flockwork_model::file::FileRef;
use flockwork_model::id::AttemptKey;
use flockwork_model::notes::{Note, NoteKind};
use flockwork_model::pod::PodEvent;
use flockwork_model::request::{ErrorCode, RequestError};
use flockwork_model::stored::{Purpose, Save, SaveKind};
use flockwork_model::tunnel::{FilesFor, StoredFiles};

/// How long a checkpoint waits for the files, whose storing then goes on. Released clients give up after 90 s.
const CHECKPOINT_DELAY: Duration = Duration::from_secs(45);

/// The way from the pod API to [`keep_storing`].
#[derive(Debug)]
pub(crate) struct CheckpointHook {
    requests: mpsc::UnboundedSender<oneshot::Sender<()>>,
    events: PodEvents,
}

/// The checkpoints that wait for the files of a pod.
pub(crate) type Checkpoints = mpsc::UnboundedReceiver<oneshot::Sender<()>>;

impl CheckpointHook {
    pub(crate) fn new(events: PodEvents) -> (Self, Checkpoints) {
        let (requests, checkpoints) = mpsc::unbounded_channel();
        (Self { requests, events }, checkpoints)
    }

    /// Waits until the files are recorded. A pod that is `stopping` has no time for that, and its files follow at its end.
    pub(crate) async fn await_files(&self, key: AttemptKey, stopping: &CancellationToken) {
        let storing = async {
            let (done, stored) = oneshot::channel();
            self.requests.send(done).ok()?;
            tokio::time::timeout(CHECKPOINT_DELAY, stored).await.ok()?.ok()
        };
        if stopping.run_until_cancelled(storing).await.flatten().is_none() {
            self.events.send(PodEvent::CheckpointFiles { key, directory: None, is_behind: true });
        }
    }
}

/// Stores the files of the pod for each of its checkpoints.
pub(crate) async fn keep_storing(core: &Core, pod: &Pod, key: AttemptKey) -> ! {
    let (mut checkpoints, mut waiting) = (pod.checkpoints.lock().take(), Vec::new());
    while let Some(checkpoints) = &mut checkpoints
        && checkpoints.recv_many(&mut waiting, usize::MAX).await > 0
    {
        let save = pod.session.saves.next_files(key.claim);
        match Box::pin(store(core, pod, key, Purpose::Save(save))).await {
            Ok(SavedFiles { directory, notes }) => {
                let is_behind = !checkpoints.is_empty() || !notes.is_empty();
                core.registry.report(PodEvent::CheckpointFiles { key, directory, is_behind });
                pod.session.saves.note_recorded_files(save);
                waiting.drain(..).for_each(|done| _ = done.send(()));
            }
            Err(error) => {
                warn!(job = %key.job, error.reason, "a checkpoint lacks the newest files of --out");
                // After other failures, the next save takes over the pieces.
                if error.lacks_space {
                    core.registry.report(PodEvent::SaveAbandoned { key, save });
                }
            }
        }
        waiting.clear();
    }
    std::future::pending().await
}

async fn store(core: &Core, pod: &Pod, key: AttemptKey, purpose: Purpose) -> Result<SavedFiles, NotStored> {
    let store = core.files.get().ok_or(NotStored::lasting("this node has no store"))?;
    let mut saving = Saving::new(pod, store.for_purpose(purpose, Arc::default()), purpose, Occasion::WhileRunning);
    let opened = foreign_files::open_outputs(core, pod).await;
    saving.add_outputs().await?;
    // Rank 0 gives up its save for any note, but no attempt could store a pipe or a socket.
    if pod.spec().checkpoint.is_some() && purpose != Purpose::Upload {
        saving.notes.retain(|note| note.kind == NoteKind::StaleFiles);
        scratch::mark_files_of_rank(pod, &mut saving.contents.tree).await;
    }
    if let Err(error) = opened {
        saving.notes.push(Note::new(NoteKind::StaleFiles, error.reason));
    }
    ranks::add_files(core, key, &mut saving).await?;
    saving.finish().await
}

/// Stores the files of a kept directory for a client. They may still not fit, so they get their lease only after a whole save.
async fn store_unstored(core: &Core, pod: &Pod, key: AttemptKey) -> Result<SavedFiles, NotStored> {
    // The series of the files has ended with its last serial. The time is above each serial of a checkpoint.
    let save = Save { series: (key.claim, SaveKind::Checkpoint), serial: clock::wall().unix_ms() };
    let stored = store(core, pod, key, Purpose::Save(save)).await;
    let stored = stored.inspect_err(|_| core.registry.report(PodEvent::SaveAbandoned { key, save }))?;
    if let Some((files, directory)) = core.files.get().zip(stored.directory) {
        files.hold(directory, Purpose::Upload).await?;
    }
    Ok(stored)
}

impl Executor {
    /// Adds a use to a saved directory and its files in the background, so that a later save does not free them.
    pub fn hold_files(&self, directory: FileRef) {
        let Some(store) = self.core.files.get().cloned() else { return };
        self.core.tasks.spawn(async move {
            if let Err(error) = store.hold(directory, Purpose::SUBMIT).await {
                warn!(%error, "cannot keep the files of the checkpoint from which a job continues");
            }
        });
    }

    /// Stores the files of a running pod as they are now, or those that an ended pod could not store.
    ///
    /// # Errors
    /// The pod does not run here, or its files cannot be stored.
    #[doc(hidden)]
    #[inline(never)]
    pub fn store_live_files(
        &self,
        key: AttemptKey,
        purpose: FilesFor,
    ) -> BoxFuture<'_, Result<StoredFiles, RequestError>> {
        Box::pin(async move {
            let refusal =
                |why: &str| RequestError::new(ErrorCode::Conflict, format!("on node {}, {why}", self.core.node_name()));
            // Only rank 0 learns when a checkpoint is durable, so the saves of other ranks are not replaced.
            let purpose = if purpose == FilesFor::Client {
                Purpose::Upload
            } else {
                Purpose::Save(Save::last(key.claim, SaveKind::Files))
            };
            let not_running = || refusal("the program of the job has not started yet, or has just ended");
            let stored = match self.core.registry.get(key) {
                None => store_unstored(&self.core, &self.reopen(key).await.map_err(|_| not_running())?, key).await,
                Some(pod) if pod.session.has_started() => {
                    let storing = store(&self.core, &pod, key, purpose);
                    pod.entrance.ended().run_until_cancelled(storing).await.ok_or_else(not_running)?
                }
                Some(_) => return Err(not_running()),
            };
            let SavedFiles { directory, notes } = stored.map_err(|error| refusal(&error.reason))?;
            // The receiver only shows the notes.
            Ok(StoredFiles { directory, notes: notes.iter().map(Note::to_string).collect() })
        })
    }
}
