//! Numbers the checkpoints of one attempt, and says when the files of the earlier ones may go.
//!
//! A checkpoint replaces the one before it when it has all its copies. With fewer, it replaces only those before that one.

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
}

impl Saves {
    /// Returns the purpose for the files of the next checkpoint.
    pub(super) fn purpose(&self, claim: Dot) -> Purpose {
        let mut state = self.state.lock();
        state.has_stored = true;
        Purpose::Save(Save { series: (claim, SaveKind::Checkpoint), serial: state.serial })
    }

    pub(crate) fn recorded_files(&self) -> Option<Save> {
        self.state.lock().files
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
