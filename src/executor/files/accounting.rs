//! Accounts for each file that a job has written in or around its own directory, so that none is lost without a word.
//!
//! With `sync`, each new or changed file returns, except for these:
//!
//! | the file is | the user learns it from |
//! |---|---|
//! | in a new cache, or in `TMPDIR` | the manual |
//! | in a new environment | a note that names the environment |
//! | new among `data` | a note that names it |
//! | a pipe, or a link that leaves the directory | a note that names it |
//!
//! With `files_out`, the user has chosen the files, and a note names each pattern and each match that brings nothing. With
//! neither, a note counts the new files and the changed inputs.
//!
//! For all jobs, a note names the files up to two levels above the directory. Other paths belong to the machine, and their
//! files stay there. The notes are only a help, so an error ends a search silently.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, SystemTime};

use tokio_util::sync::CancellationToken;

use super::access::View;
use super::outputs::{Occasion, STAMP_TICK};
use super::search::{Outputs, find_all};
use super::work_dirs::is_name_of_work_dir;
use crate::pod::Pod;
use flockwork_io::clock::BootTime;
use flockwork_model::notes::{Note, NoteKind};
use flockwork_model::stored::local_names::is_cache;

/// The entries that the node makes in a work directory without private mounts.
const NODE_ENTRIES: [&str; 6] = [
    "own",
    "exchange",
    "cache",
    super::work_dirs::TMP_NAME,
    super::changes::SNAPSHOT_FILE,
    super::unstored::MANIFEST_FILE,
];

/// The notes on the entries that a search has seen, and that are not stored.
pub(super) fn notes_of_search(found: &Outputs, occasion: Occasion) -> Vec<Note> {
    let mut notes = Vec::new();
    if matches!(occasion, Occasion::AtEnd { expects_all: true, .. }) {
        notes.extend(found.note_of_unmatched());
    }
    notes.extend(found.note_of_left_out());
    // While the job runs, a note means that its checkpoint lacks files.
    if occasion == Occasion::WhileRunning {
        return notes;
    }
    notes.extend(Note::about(NoteKind::UnkeptEnvironment, &found.environments, |names| {
        format!("--sync did not keep {names}")
    }));
    notes.extend(Note::about(NoteKind::FilesAmongData, &found.among_data, |names| {
        format!(
            "--sync did not keep {names}, because a directory of --data is only for reading: let the job write \
             elsewhere, or send that directory with --in"
        )
    }));
    notes
}

/// The number of input files that are still in the work directory, unchanged. They are no loss when it is emptied. Blocks.
pub(crate) fn remaining_inputs(pod: &Pod) -> u64 {
    let Some(all) = pod.facts.input_files.get() else { return 0 };
    match (pod.facts.input_paths.get(), pod.work_dir_path()) {
        (Some(paths), Some(work_dir)) => all.saturating_sub(paths.count_replaced(&work_dir)),
        _ => *all,
    }
}

/// Names the files that a job has written to `..` and `../..`. Blocks.
pub(crate) fn note_of_files_above(pod: &Pod) -> Option<Note> {
    let work_dir = pod.work_dir_path().filter(|_| matches!(View::of(pod), View::OfNode))?;
    let mut paths = files_in(&work_dir, "..", |name| !NODE_ENTRIES.iter().any(|own| name == *own), None);
    // All jobs of the node share this directory, so only the time tells whose file it may be.
    let start = SystemTime::now() - BootTime::now().since(pod.requested_at) - STAMP_TICK;
    paths.extend(files_in(work_dir.parent()?, "../..", |name| !is_name_of_work_dir(name), Some(start)));
    let subject = if pod.spec().sync { "--sync" } else { "the node" };
    Note::about(NoteKind::FilesAbove, &paths, |names| {
        format!(
            "{subject} did not keep {names}, because only the current directory returns: \
             go to the directory above, and run `flockwork run --sync -- env -C SUBDIRECTORY COMMAND`"
        )
    })
}

/// Lists the files in those entries of `dir` that are strays. The job knows `dir` by the path `shown`.
fn files_in(dir: &Path, shown: &str, is_stray: impl Fn(&OsStr) -> bool, since: Option<SystemTime>) -> Vec<String> {
    if !fs::read_dir(dir).into_iter().flatten().flatten().any(|entry| is_stray(&entry.file_name())) {
        return Vec::new();
    }
    let is_in_stray = |path: &Path| path.iter().next().is_some_and(&is_stray);
    let mut enters = |path: &Path| is_in_stray(path) && !is_cache(path);
    let found = find_all(dir, &View::OfNode, &mut enters, &CancellationToken::new()).unwrap_or_default();
    let changed_at = |path: &String| dir.join(path).symlink_metadata().ok().map(|found| time_of_change(&found));
    let is_new = |path: &String| changed_at(path) > since;
    let paths = found.files.into_iter().map(|(path, _)| path).filter(|path| is_in_stray(path.as_ref()) && is_new(path));
    paths.map(|path| format!("{shown}/{path}")).collect()
}

/// Lists the files that were created in the directories of `data` after the job's `start`. Blocks.
pub(super) fn among_data(
    own: &Path,
    data: &BTreeSet<String>,
    start: SystemTime,
    view: &View,
    stop: &CancellationToken,
) -> Vec<String> {
    if data.is_empty() {
        return Vec::new();
    }
    let is_new = |path: &Path| is_later(&own.join(path), start);
    let enters = |path: &Path| data.iter().any(|name| Path::new(name).starts_with(path) || path.starts_with(name));
    let found = find_all(own, view, &mut |path| enters(path) && !is_cache(path), stop).unwrap_or_default();
    let directories = found.directories.iter().map(|(path, _)| Path::new(path));
    let changed: BTreeSet<&Path> =
        directories.filter(|dir| data.iter().any(|name| dir.starts_with(name)) && is_new(dir)).collect();
    let is_stray = |path: &Path| path.parent().is_some_and(|dir| changed.contains(dir)) && is_new(path);
    found.files.iter().map(|(path, _)| path.clone()).filter(|path| is_stray(path.as_ref())).collect()
}

/// `tar` and `cp -p` give a new file an old time of modification, so its birth counts too.
fn is_later(path: &Path, start: SystemTime) -> bool {
    let times = |found: Metadata| [found.modified(), found.created()];
    path.symlink_metadata().is_ok_and(|found| times(found).into_iter().flatten().any(|time| time > start))
}

fn time_of_change(file: &Metadata) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::new(file.ctime().max(0).cast_unsigned(), file.ctime_nsec() as u32)
}
