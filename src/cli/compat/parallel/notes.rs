//! Adapts the nodes' notes to the tasks of `parallel`, which has other options than `submit`.

use flockwork_model::file_layers::DELETED_FILES_HINT;
use flockwork_model::notes::{CountedNote, MEM_ADVICE, NoteKind, OUT_OPTION};
use flockwork_model::placement_notes::MEM_ADVICE_START;
use flockwork_model::spec::Spec;

use super::specs::{ENTER_DIR, NUMBER_VARIABLE};

/// The notes of other jobs stay as they are.
pub(crate) fn adapt(spec: &Spec, mut notes: Vec<CountedNote>) -> Vec<CountedNote> {
    if !spec.env.contains_key(NUMBER_VARIABLE) {
        return notes;
    }
    if spec.command.iter().any(|word| word == ENTER_DIR) {
        // The task has created and entered the directory of `--wd`, so its own one had only temporary files.
        notes.retain(|note| !matches!(note.kind(), NoteKind::MissingDirectory | NoteKind::DeletedFiles));
    }
    for note in &mut notes {
        if let Some(rest) = note.text.strip_prefix(OUT_OPTION) {
            note.text = format!("--return {rest}");
        } else if let Some(loss) = note.text.strip_suffix(DELETED_FILES_HINT) {
            note.text = format!("{loss}`--return FILE` keeps a file");
        } else if let Some(fact) = note.text.strip_suffix(MEM_ADVICE) {
            note.text = fact.to_owned();
        }
    }
    notes
}

/// Removes the advice to use `--mem` from a placement note about tasks of `parallel`.
pub(crate) fn without_missing_options<'a>(spec: &Spec, text: &'a str) -> &'a str {
    match text.split_once(MEM_ADVICE_START) {
        Some((fact, _)) if spec.env.contains_key(NUMBER_VARIABLE) => fact,
        Some(_) | None => text,
    }
}
