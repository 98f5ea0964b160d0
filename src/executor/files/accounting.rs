//! Accounts for each file that a job has written in or around its own directory, so that none is lost without a word.
//!
//! | the job has | its new and changed files |
//! |---|---|
//! | `sync` | are stored, also those [above](super::above) its directory and among its `data` |
//! | `files_out` | are stored if a pattern names them, and are scratch otherwise |
//! | neither | [stay on the node](super::left_files) |
//!
//! New caches and `TMPDIR` are never kept. If files are stored, a note names each environment, each pattern without a match, and
//! each link that leaves the directory. Other paths belong to the machine, and their files stay there.

use super::outputs::Occasion;
use super::search::Outputs;
use flockwork_model::notes::{Note, NoteKind};

/// The notes on the entries that a search has seen, and that are not stored.
pub(super) fn notes_of_search(found: &Outputs, occasion: Occasion) -> Vec<Note> {
    let mut notes = Vec::new();
    if matches!(occasion, Occasion::AtEnd { expects_all: true, .. }) {
        notes.extend(found.note_of_unmatched());
        notes.extend(found.note_of_untouched());
    }
    notes.extend(found.note_of_left_out());
    // While the job runs, a note means that its checkpoint lacks files.
    if occasion == Occasion::WhileRunning {
        return notes;
    }
    notes.extend(Note::about(NoteKind::UnkeptEnvironment, &found.environments, |names| {
        format!("--sync did not keep {names}")
    }));
    notes
}
