//! Numbers the checkpoints of one attempt, and says when the files of the earlier ones may go.
//!
//! - A checkpoint replaces the one before it when it has all its copies. With fewer, it replaces only those before that one.
//! - An abandoned serial is never used again, because it has ended for good on the pieces that were freed.

use std::sync::OnceLock;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::PodEvents;
use flockwork_model::id::{AttemptKey, Dot};
use flockwork_model::pod::PodEvent;
use flockwork_model::stored::{Purpose, Save, SaveKind};

#[derive(Debug, Default)]
pub(crate) struct Saves {
    pub(crate) events: OnceLock<PodEvents>,
    pub(super) state: Mutex<State>,
}

#[derive(Debug, Default, Clone, Serialize, Deserialize)]
pub(super) struct State {
    /// The serial of the next checkpoint.
    serial: u64,
    /// Whether any checkpoint was a stored file.
    has_stored: bool,
    /// The files of `files_out` that the record names.
    files: Option<Save>,
    /// The saves of the last checkpoint that was accepted.
    previous: Vec<Save>,
    /// The serial of the last try to store the files of `files_out`.
    #[serde(default)]
    files_serial: u64,
    /// The last checkpoint that was abandoned.
    #[serde(skip)]
    abandoned: Option<Save>,
}

/// One request that stores files for the next checkpoint.
pub(super) struct OpenSave<'a> {
    saves: &'a Saves,
    key: AttemptKey,
    save: Save,
}

impl OpenSave<'_> {
    pub(super) fn purpose(&self) -> Purpose {
        Purpose::Save(self.save)
    }

    /// Gives up the checkpoint, unless it was reported, or `is_in_use` says that another request is about to report it.
    pub(super) fn abandon_unless(&self, is_in_use: impl FnOnce() -> bool) {
        let mut state = self.saves.state.lock();
        if state.serial == self.save.serial && !is_in_use() {
            state.serial += 1;
            state.abandoned = Some(self.save);
        }
    }
}

impl Drop for OpenSave<'_> {
    /// Each request announces the failure at its own end, because it may have stored pieces after the others.
    fn drop(&mut self) {
        let is_abandoned = self.saves.state.lock().abandoned == Some(self.save);
        if let Some(events) = self.saves.events.get().filter(|_| is_abandoned) {
            events.send(PodEvent::SaveAbandoned { key: self.key, save: self.save });
        }
    }
}

impl Saves {
    pub(super) fn open(&self, key: AttemptKey) -> OpenSave<'_> {
        let mut state = self.state.lock();
        state.has_stored = true;
        OpenSave { saves: self, key, save: Save { series: (key.claim, SaveKind::Checkpoint), serial: state.serial } }
    }

    /// Returns a new save for the files of `files_out`.
    pub(crate) fn next_files(&self, claim: Dot) -> Save {
        let mut state = self.state.lock();
        state.files_serial += 1;
        Save { series: (claim, SaveKind::Files), serial: state.files_serial }
    }

    pub(crate) fn note_recorded_files(&self, save: Save) {
        self.state.lock().files = Some(save);
    }

    /// Returns the saves of the checkpoint that is about to be reported.
    pub(super) fn begin_report(&self, claim: Dot) -> Vec<Save> {
        let mut state = self.state.lock();
        let checkpoint =
            state.has_stored.then_some(Save { series: (claim, SaveKind::Checkpoint), serial: state.serial });
        state.serial += 1;
        checkpoint.into_iter().chain(state.files).collect()
    }

    pub(super) fn handle_accepted(&self, key: AttemptKey, saves: Vec<Save>, has_all_copies: bool) {
        let previous = std::mem::replace(&mut self.state.lock().previous, saves.clone());
        for save in if has_all_copies { saves } else { previous } {
            if let Some(events) = self.events.get() {
                events.send(PodEvent::Saved { key, save });
            }
        }
    }
}
