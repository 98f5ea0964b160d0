//! Names the files that a job with `sync` has written where nothing returns from: above its directory, and among its `data`.
//!
//! The notes are only a help, so an error ends a search silently.

use std::collections::BTreeSet;
use std::fs::{self, Metadata};
use std::path::Path;
use std::time::SystemTime;

use tokio_util::sync::CancellationToken;

use super::access::View;
use super::search::find_all;
use flockwork_model::file::listed;
use flockwork_model::notes::SYNC_OPTION;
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

/// Looks for files beside the job's directory `own`. Blocks.
pub(super) fn above(own: &Path, view: &View, stop: &CancellationToken) -> Option<String> {
    let work_dir = own.parent().filter(|_| matches!(view, View::OfNode))?;
    let is_stray = |path: &Path| !NODE_ENTRIES.iter().any(|name| path == Path::new(name));
    fs::read_dir(work_dir).ok()?.flatten().find(|entry| is_stray(entry.file_name().as_ref()))?;
    let found = find_all(work_dir, view, &mut |path| is_stray(path) && !is_cache(path), stop).ok()?;
    let files = found.files.iter().map(|(path, _)| path).filter(|path| is_stray(path.as_ref()));
    let names = listed(files.clone().map(|path| format!("`../{path}`")), files.count())?;
    Some(format!(
        "{SYNC_OPTION}did not keep {names}, because only the current directory returns: \
         go to the directory above, and run `flockwork run --sync -- env -C SUBDIRECTORY COMMAND`"
    ))
}

/// Looks for files that were created in the directories of `data` after the job's `start`. Blocks.
pub(super) fn among_data(
    own: &Path,
    data: &BTreeSet<String>,
    start: SystemTime,
    view: &View,
    stop: &CancellationToken,
) -> Option<String> {
    // `tar` and `cp -p` give a new file an old time of modification.
    let is_later = |found: Metadata| [found.modified(), found.created()].into_iter().flatten().any(|time| time > start);
    let is_new = |path: &Path| own.join(path).symlink_metadata().is_ok_and(is_later);
    let enters = |path: &Path| data.iter().any(|name| Path::new(name).starts_with(path) || path.starts_with(name));
    data.first()?;
    let found = find_all(own, view, &mut |path| enters(path) && !is_cache(path), stop).ok()?;
    let directories = found.directories.iter().map(|(path, _)| Path::new(path));
    let changed: BTreeSet<&Path> =
        directories.filter(|dir| data.iter().any(|name| dir.starts_with(name)) && is_new(dir)).collect();
    let files = found.files.iter().map(|(path, _)| Path::new(path));
    let new: Vec<&Path> =
        files.filter(|path| path.parent().is_some_and(|dir| changed.contains(dir)) && is_new(path)).collect();
    let names = listed(new.iter().map(|path| format!("`{}`", path.display())), new.len())?;
    Some(format!(
        "{SYNC_OPTION}did not keep {names}, because --data is only for reading: send that directory with --in"
    ))
}
