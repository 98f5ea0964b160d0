//! Decides whether the version that an ended job has left at the path of `--checkpoint` is whole, and saves it if so.
//!
//! The node cannot see how a grandchild has ended, so this is a heuristic. In doubt, the earlier save stays the checkpoint.
//! The doubtful version is still among the files of the attempt.

use rustix::process::Signal;

use super::listing::Version;
use super::watch::is_much_smaller;
use super::{Obstacle, Phase, Saver};
use flockwork_model::attempt::Exit;
use flockwork_model::notes::{Note, NoteKind};
use flockwork_model::pod::PodEnd;

impl Saver<'_> {
    /// Whether something other than the node's SIGTERM may have killed a process in the middle of a write.
    fn was_killed(&self, end: &PodEnd) -> bool {
        let pod = self.pod;
        let has_sigterm = pod.checkpoint_path.at_sigterm.get().is_some();
        let is_other_signal = |signal: i32| !has_sigterm || signal != Signal::TERM.as_raw();
        let has_died = match end {
            // A shell adds 128 to the signal that has killed its child.
            PodEnd::Exited(Exit::Code(code)) | PodEnd::Stopped(Exit::Code(code)) => {
                (129..=192).contains(code) && is_other_signal(code - 128)
            }
            PodEnd::Exited(Exit::Signal(signal)) | PodEnd::Stopped(Exit::Signal(signal)) => is_other_signal(*signal),
            PodEnd::Exited(_) | PodEnd::Stopped(_) | PodEnd::Silent(_) => !has_sigterm,
            PodEnd::ResultLost
            | PodEnd::KilledByGuard
            | PodEnd::CouldNotStart { .. }
            | PodEnd::NodeCannotStart { .. } => true,
        };
        has_died || pod.session.grace_use.lock().was_killed || pod.facts.out_of_memory.get().is_some()
    }

    /// Whether the version that the job has left is whole. It is if its writer was not killed.
    fn counts(&self, version: &Version, end: &PodEnd) -> bool {
        let saved = self.saved();
        if Some(version) == self.watch.finished.as_ref() || version.is_atomic(saved) {
            return true;
        }
        if self.was_killed(end) {
            return false;
        }
        let mut has_chosen_end = self.pod.session.has_requeued.get().is_some();
        if let Some((writers, at)) = self.pod.checkpoint_path.at_sigterm.get() {
            // A handler that exits at once also leaves half a file.
            let is_smaller = saved.is_some_and(|saved| version.size() < saved.size());
            let mut open = version.index.files.iter().filter_map(|(name, entry)| writers.of(name, entry));
            let may_lack_files = version.is_directory() && writers.has_victim_of_sigterm && version.modified() <= *at;
            if open.any(|writer| !writer.survives_sigterm || is_smaller) || may_lack_files && !has_chosen_end {
                return false;
            }
        }
        has_chosen_end |= *end == PodEnd::Exited(Exit::Code(0));
        // An exception closes the file too, and a script can hide the death of its child.
        let has_shrunk = saved.is_some_and(|saved| is_much_smaller(version.size(), saved.size()));
        let (changed, rewritten) = (version.changes_since(saved), &self.last.rewritten);
        let is_old = |name: &String| version.index.files.contains_key(name) && !changed.contains(name);
        let is_mixed = !changed.is_disjoint(rewritten) && rewritten.iter().any(is_old);
        has_chosen_end || !(has_shrunk || is_mixed)
    }

    /// Saves the newest version that counts, after the processes have ended.
    pub(super) async fn save_last(&mut self, end: &PodEnd) {
        let pod = self.pod;
        self.has_ended = true;
        if matches!(self.phase, Phase::Spoiled { .. }) {
            // Its space is needed for the last copy.
            self.phase = Phase::Watching;
        }
        let outcome = loop {
            let captured = self.capture_last(end).await;
            match self.send().await.and(captured) {
                Err(Obstacle::NoSpace(_)) if self.omit_scratch() => {}
                outcome => break outcome,
            }
        };
        let is_success = *end == PodEnd::Exited(Exit::Code(0));
        let text = match outcome {
            Ok(()) | Err(Obstacle::Missing) => {
                self.schedule.warning.take().filter(|_| is_success && !pod.session.has_sent_checkpoint())
            }
            Err(Obstacle::Known) => {
                let kept = if self.saved().is_some() { ", so the one before stays the checkpoint" } else { "" };
                Some(format!("the last version of `{}` may be torn{kept}", self.path))
            }
            Err(obstacle) => Some(format!("its last checkpoint is not saved: {}", obstacle.describe(self.path))),
        };
        if let Some(text) = text {
            pod.add_note(Note::new(NoteKind::UnsavedCheckpoint, text));
        }
    }

    /// Whether a job that has ended at SIGTERM has deleted a file of the last save, as `make` does with a partial target.
    async fn has_cleaned_up(&self, end: &PodEnd) -> bool {
        let has_stopped_itself = self.pod.checkpoint_path.at_sigterm.get().is_some() && !self.was_killed(end);
        let (Some(saved), Ok(place), true) = (&self.last.moment, self.place(), has_stopped_itself) else {
            return false;
        };
        let now = place.moment(self.pod).await;
        now.is_ok_and(|now| saved.kept.files.keys().any(|name| !now.kept.files.contains_key(name)))
    }

    /// The error is [`Obstacle::Known`] if the last version does not count.
    async fn capture_last(&mut self, end: &PodEnd) -> Result<(), Obstacle> {
        let (pod, place) = (self.pod, self.place()?);
        let version = place.version().await?;
        let has_exited_well = *end == PodEnd::Exited(Exit::Code(0));
        let has_requeued = pod.session.has_requeued.get().is_some();
        let goes_on = has_requeued || has_exited_well && pod.spec().restart;
        let is_saved = Some(&version) == self.saved();
        let is_behind = !has_exited_well && self.last.lacks_companions;
        if is_saved && !goes_on && !is_behind && !self.has_cleaned_up(end).await {
            return Ok(());
        }
        // A short job returns the path with its other files, and has no older checkpoint that `fetch` could give.
        if has_exited_well && !goes_on && !pod.session.has_sent_checkpoint() && !matches!(self.phase, Phase::Unsent(..))
        {
            let kept = place.moment(pod).await?.kept;
            if self.saved().is_none() && version.index.files.keys().all(|name| kept.files.contains_key(name)) {
                return Ok(());
            }
        }
        if !is_saved && !self.counts(&version, end) {
            return Err(Obstacle::Known);
        }
        // If the end has hit a companion of this version, the earlier save is the better one.
        let last_seen = std::mem::take(&mut self.watch.writers);
        if self.saved().is_some() && !has_requeued {
            match pod.checkpoint_path.at_sigterm.get() {
                Some((writers, at)) if version.modified() <= *at => {
                    self.watch.writers = writers.clone();
                    self.watch.writers.files.retain(|_, writer| !writer.survives_sigterm);
                }
                None if self.was_killed(end) && Some(&version) == self.watch.seen.as_ref() => {
                    self.watch.writers = last_seen;
                }
                Some(_) | None => {}
            }
        }
        // No process is left, so a first try is enough. If it fails, an earlier copy is still sent.
        let earlier = std::mem::take(&mut self.phase);
        let captured = self.capture().await;
        self.phase = earlier;
        let (moment, copy) = captured?;
        self.phase = Phase::Unsent(Box::new(moment), copy);
        Ok(())
    }
}
