//! `Saver` stores the path of `--checkpoint` as the job's checkpoint, whenever the program has finished writing it.
//!
//! A good checkpoint is never replaced by a torn one. A version of the path counts only if all of these hold:
//!
//! - No process had a part of it open for writing, and nothing changed while it was copied.
//! - A directory has stayed the same for [`QUIET_TIME`], because programs write its files one after the other.
//! - The program has outlived the version by [`SURVIVAL_TIME`]. A killed writer also closes its file, and takes the job along.
//! - A version that is much smaller than the last one needs [`DOUBT_TIME`] or a successor, because a job can outlive its writer.
//!
//! After the node's SIGTERM, a new version counts only if every process has handled the signal and exited by itself.

mod copy;
mod restore;

use std::convert::Infallible;
use std::sync::OnceLock;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use self::copy::{LocalCopy, Obstacle, Place, StoredFiles, Version};
use crate::context::Core;
use crate::pod::Pod;
use flockwork_model::attempt::Exit;
use flockwork_model::id::AttemptKey;
use flockwork_model::notes::{Note, NoteKind};
use flockwork_model::pod::{PodEnd, PodEvent};

pub(super) use restore::{note_first_version, restore};

const LOOK_INTERVAL: Duration = Duration::from_millis(500);
const QUIET_TIME: Duration = Duration::from_secs(3);
const SURVIVAL_TIME: Duration = Duration::from_secs(1);
const DOUBT_TIME: Duration = Duration::from_secs(30);

/// After a look or a save, the node pauses so many times as long as that has taken.
const PAUSE_FACTOR: u32 = 15;
/// Each save writes several records, however small it is.
const MIN_SAVE_PAUSE: Duration = Duration::from_secs(1);

/// The user hears of an obstacle that has lasted this long.
const WARNING_DELAY: Duration = Duration::from_secs(60);

/// The news from the driver of a pod for the [`Saver`].
#[derive(Debug, Default)]
pub(crate) struct CheckpointPath {
    /// The version with which the pod has started.
    restored: OnceLock<Version>,
    exited: CancellationToken,
    has_ended_in_order: OnceLock<()>,
    is_withheld: OnceLock<()>,
}

impl CheckpointPath {
    /// Whether the pod has left a version that does not count. As an output, it would replace the user's good one.
    pub(crate) fn is_withheld(&self) -> bool {
        self.is_withheld.get().is_some()
    }

    /// Handles the end of the pod's first process.
    pub(crate) fn handle_exit(&self) {
        self.exited.cancel();
    }

    /// Handles the end of a pod whose `processes` all had a handler for the node's SIGTERM.
    pub(crate) fn handle_end_after_sigterm(&self, processes: usize, exit: Exit) {
        // A shell reports a killed child by a code above 128.
        if matches!(exit, Exit::Code(code) if code <= 128 || processes == 1) {
            self.has_ended_in_order.get_or_init(|| ());
        }
    }
}

/// Saves `path` while the pod is `running`, and once more unless the job has succeeded.
pub(crate) async fn save_beside(
    core: &Core,
    pod: &Pod,
    key: AttemptKey,
    path: &str,
    running: impl Future<Output = PodEnd>,
) -> PodEnd {
    if pod.session.rank.get().is_some_and(|rank| rank.number > 0) {
        return running.await;
    }
    let mut saver = Saver { core, pod, key, path, state: State::default() };
    let end = tokio::select! {
        biased;
        end = running => end,
        never = saver.watch() => match never {},
    };
    let has_exited_well = end == PodEnd::Exited(Exit::Code(0));
    if has_exited_well {
        pod.checkpoint_path.has_ended_in_order.get_or_init(|| ());
    }
    if has_exited_well && !pod.spec().restart {
        if let Some(warning) = saver.state.warning.filter(|_| !pod.session.has_sent_checkpoint()) {
            pod.add_note(Note::new(NoteKind::UnsavedCheckpoint, warning));
        }
    } else if pod.session.has_started() {
        core.storing.closed.run_until_cancelled(core.storing.first_tries.track_future(saver.save_last())).await;
    }
    end
}

struct Saver<'a> {
    core: &'a Core,
    pod: &'a Pod,
    key: AttemptKey,
    path: &'a str,
    state: State,
}

#[derive(Default)]
struct State {
    /// The version that the cluster has, and its files.
    saved: Option<Version>,
    files: StoredFiles,
    /// The newest version that counts. Its copy may wait for the end of a pause.
    finished: Option<Version>,
    /// A copy that counts, until the cluster has it.
    unsent: Option<LocalCopy>,
    /// The last version of a directory, and since when it has stayed so.
    seen: Option<(Version, Instant)>,
    /// The last version that was too small, and since when it has been there.
    doubted: Option<(Version, Instant)>,
    paused_until: Option<Instant>,
    /// A write has spoiled the last copy, so the next one lets writers wait.
    blocks_writers: bool,
    has_failed_save: bool,
    was_writing_at_signal: bool,
    obstructed_since: Option<Instant>,
    warning: Option<String>,
}

impl Saver<'_> {
    async fn watch(&mut self) -> Infallible {
        let pod = self.pod;
        let stopping = pod.session.stopping.run_until_cancelled(self.keep_saving());
        if pod.checkpoint_path.exited.run_until_cancelled(stopping).await.is_some() {
            // A handler that exits at once leaves half a file, although no process was killed.
            self.state.was_writing_at_signal = true;
            self.state.was_writing_at_signal = self.new_version().await.is_err();
        }
        std::future::pending().await
    }

    async fn keep_saving(&mut self) -> Infallible {
        let mut pause = LOOK_INTERVAL;
        loop {
            sleep(pause).await;
            if !self.pod.session.has_started() {
                continue;
            }
            let begun = Instant::now();
            let version = self.new_version().await;
            pause = LOOK_INTERVAL.max(begun.elapsed() * PAUSE_FACTOR);
            let outcome = match version {
                Ok(Some(version)) => self.save(version).await,
                unchanged => unchanged.map(drop),
            };
            self.warn(outcome.err());
        }
    }

    fn saved(&self) -> Option<&Version> {
        self.state.saved.as_ref().or(self.pod.checkpoint_path.restored.get())
    }

    fn place(&self) -> Result<Place, Obstacle> {
        Place::of(self.pod, self.path).ok_or(Obstacle::Missing)
    }

    /// Returns the present version if it is not saved yet, and the program seems to have finished it.
    async fn new_version(&mut self) -> Result<Option<Version>, Obstacle> {
        let version = match self.place()?.look().await {
            Err(Obstacle::Missing) if self.saved().is_some() => return Ok(None),
            version => version?,
        };
        if Some(&version) == self.saved() {
            return Ok(None);
        }
        if Some(&version) == self.state.finished.as_ref() {
            return Ok(Some(version));
        }
        if version.is_directory() {
            self.state.seen.take_if(|(seen, _)| *seen != version);
            let (_, since) = self.state.seen.get_or_insert_with(|| (version.clone(), Instant::now()));
            if since.elapsed() < QUIET_TIME {
                return Err(Obstacle::Changing);
            }
        }
        let version = self.place()?.check_closed(version).await?;
        if self.is_in_doubt(&version) { Err(Obstacle::Known) } else { Ok(Some(version)) }
    }

    /// A program whose state has really shrunk soon writes another version that is no smaller.
    fn is_in_doubt(&mut self, version: &Version) -> bool {
        let doubted = self.state.doubted.take();
        let last = self.state.finished.as_ref().or(self.saved());
        if !last.is_some_and(|last| version.is_much_smaller_than(last)) {
            return false;
        }
        let since = match doubted {
            Some((same, since)) if same == *version => since,
            Some((earlier, _)) if !version.is_much_smaller_than(&earlier) => return false,
            Some(_) | None => Instant::now(),
        };
        self.state.doubted = Some((version.clone(), since));
        since.elapsed() < DOUBT_TIME
    }

    async fn save(&mut self, version: Version) -> Result<(), Obstacle> {
        let begun = Instant::now();
        if self.state.paused_until > Some(begun) {
            if Some(&version) != self.state.finished.as_ref() {
                sleep(SURVIVAL_TIME).await;
                self.state.finished = Some(version);
            }
            return if self.state.has_failed_save { Err(Obstacle::Known) } else { Ok(()) };
        }
        self.state.has_failed_save = true;
        let copied = self.place()?.copy(version, self.state.files.clone(), self.state.blocks_writers).await;
        let mut work = begun.elapsed();
        self.state.paused_until = Some(Instant::now() + work * PAUSE_FACTOR);
        self.state.blocks_writers |= matches!(copied, Err(Obstacle::Changing));
        let copy = copied?;
        sleep(SURVIVAL_TIME).await;
        self.state.finished = Some(copy.version().clone());
        self.state.unsent = Some(copy);
        let begun = Instant::now();
        let sent = self.send().await;
        self.state.has_failed_save = sent.is_err();
        work += begun.elapsed();
        self.state.paused_until = Some(Instant::now() + MIN_SAVE_PAUSE.max(work * PAUSE_FACTOR));
        sent
    }

    async fn send(&mut self) -> Result<(), Obstacle> {
        let Some(copy) = &self.state.unsent else { return Ok(()) };
        let mut files = StoredFiles::default();
        let earlier = &self.state.files;
        let sent = self.pod.session.save_for_pod(|store| copy.store(store, earlier, &mut files)).await;
        // After a failure, the cluster may lack pieces that seemed to be stored.
        self.state.files = if sent.is_ok() { files } else { StoredFiles::default() };
        let copy = self.state.unsent.take();
        sent.map_err(Obstacle::Other)?;
        self.state.saved = copy.map(|copy| copy.version().clone());
        Ok(())
    }

    /// Saves the newest version that counts, after the processes have ended.
    async fn save_last(&mut self) {
        let pod = self.pod;
        let was_killed = pod.session.grace_use.lock().was_killed || pod.facts.out_of_memory.get().is_some();
        let risks_good_one = self.state.was_writing_at_signal && self.saved().is_some();
        let is_orderly = pod.checkpoint_path.has_ended_in_order.get().is_some() && !was_killed && !risks_good_one;
        let Ok(place) = self.place() else { return };
        let new = place.clone().look().await.ok().filter(|version| Some(version) != self.saved());
        let new = new.filter(|version| self.state.unsent.as_ref().is_none_or(|copy| copy.version() != version));
        let counts = is_orderly || new == self.state.finished;
        if let Some(version) = new.clone().filter(|_| counts)
            && let Ok(copy) = place.copy(version, self.state.files.clone(), false).await
        {
            self.state.unsent = Some(copy);
        }
        if let Err(obstacle) = self.send().await {
            pod.add_note(Note::new(
                NoteKind::UnsavedCheckpoint,
                format!("its last checkpoint is not saved: {}", obstacle.describe(self.path)),
            ));
        } else if new.is_some() && !counts {
            let kept = if self.saved().is_some() { ", so the one before stays the checkpoint" } else { "" };
            let cause = match pod.session.stopping.is_cancelled() {
                true => {
                    "the signal has hit a write, or has killed a process such as a shell: start the program with `exec`"
                }
                false => "the job has ended right after it",
            };
            pod.add_note(Note::new(
                NoteKind::UnsavedCheckpoint,
                format!("the last version of `{}` may be torn{kept} ({cause})", self.path),
            ));
            if self.saved().is_some() {
                pod.checkpoint_path.is_withheld.get_or_init(|| ());
            }
        }
        // The other files of the pod are finished only if it has ended in order.
        pod.session.grace_use.lock().saved_checkpoint &= is_orderly;
    }

    fn warn(&mut self, obstacle: Option<Obstacle>) {
        let warning = match obstacle {
            Some(Obstacle::Known) => return,
            Some(obstacle) => {
                let since = self.state.obstructed_since.get_or_insert_with(Instant::now);
                // A program that opens and closes the file all the time must not cause a write of the record each time.
                if since.elapsed() < WARNING_DELAY || self.state.warning.is_some() && obstacle.is_write() {
                    return;
                }
                let effect = if self.saved().is_some() { "its newest work" } else { "it" };
                Some(format!("no checkpoint protects {effect}, because {}", obstacle.describe(self.path)))
            }
            None => {
                self.state.obstructed_since = None;
                None
            }
        };
        if warning != self.state.warning {
            self.state.warning.clone_from(&warning);
            self.core.registry.report(PodEvent::CheckpointUnsaved { key: self.key, reason: warning });
        }
    }
}
