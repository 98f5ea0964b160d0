//! Finds the *scratch files* of a job for its saves: the files that it has written, and does not keep at its end.
//!
//! - A save has all scratch files or none. Only rank 0 saves its own.
//! - A save that lacks some has the empty directory [`GAP_MARKER`], and an attempt that starts from it is incomplete.
//! - The saves of that attempt have the marker too, because the files do not come back.

use std::path::Path;

use super::is_follower;
use crate::files::keep::{Keep, What, When};
use crate::files::left_files::find_written;
use crate::files::search::Outputs;
use crate::pod::Pod;
use flockwork_model::file::{DIRECTORY_MODE, Tree};
use flockwork_model::notes::{Note, NoteKind};

/// The size of all scratch files in one save. The user has not asked to store them, so they must not fill the cluster.
pub(super) const MAX_SCRATCH_BYTES: u64 = 1 << 30;

/// Nodes refuse a directory with a reserved name that they do not know, so this is an ordinary one.
pub(super) const GAP_MARKER: &str = ".flockwork-partial-checkpoint";

/// Returns all changes in the job's directory, or `None` if they cannot be listed.
pub(super) async fn find_changes(pod: &Pod) -> Option<Outputs> {
    find_written(pod, pod.work_dir_path()?).await.ok()?
}

pub(super) fn note_gap(pod: &Pod) {
    let text = "it continued from a checkpoint without the files that --out does not name, because these could not be \
                saved: name those that it needs with --out, and write the others outside of its directory";
    pod.add_note(Note::new(NoteKind::PartialCheckpoint, text));
}

/// Marks a save if it `lacks_scratch`, or if the one with which the pod has started did.
pub(super) fn mark_gap(pod: &Pod, save: &mut Tree, lacks_scratch: bool) {
    if lacks_scratch || pod.facts.notes.lock().iter().any(|note| note.kind == NoteKind::PartialCheckpoint) {
        save.add_directories([(GAP_MARKER.to_owned(), DIRECTORY_MODE)]);
    }
}

/// Marks the `kept` files of a rank above 0 if it has scratch files, because rank 0 puts them into its saves.
pub(crate) async fn mark_files_of_rank(pod: &Pod, kept: &mut Tree) {
    // The files that rank 0 leaves are no save, so they lose the markers of the other ranks.
    kept.attributes.directories.retain(|path, _| !path.ends_with(GAP_MARKER));
    let (Keep { what: What::Matches, when: When::PathRests(path) }, true) = (pod.keep(), is_follower(pod)) else {
        return;
    };
    let is_saved = |name: &String| kept.files.contains_key(name) || Path::new(name).starts_with(path);
    let has_all = find_changes(pod).await.is_some_and(|changes| changes.index.files.keys().all(is_saved));
    mark_gap(pod, kept, !has_all);
}
