//! Moves the files that a job has written above its own directory into it, so that they are kept like the others.
//!
//! `../results/model` becomes `above.flockwork-ID/results/model`, and `../../log` becomes `above-2.flockwork-ID/log`. So no
//! client ever writes above the user's directory. The tasks of an array share these names, and so their files merge.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::access::JobDir;
use super::work_dirs::{WorkDir, entries_of};
use crate::pod::Pod;
use flockwork_model::notes::{Note, NoteKind};
use flockwork_model::stored::MAX_TREE_FILES;
use flockwork_model::stored::local_names::is_local_directory;

/// Moves the files of an ended pod, and returns a note if there are any. `name` is the short id of its job or array.
pub(crate) async fn gather(pod: &Arc<Pod>, name: &str) -> Option<Note> {
    let (pod, name) = (Arc::clone(pod), name.to_owned());
    let gather = move || gather_in(&WorkDir::kept(pod.work_dir_path()?), &name);
    tokio::task::spawn_blocking(gather).await.ok()?
}

/// Blocks.
fn gather_in(work_dir: &WorkDir, name: &str) -> Option<Note> {
    let own = work_dir.own();
    let of_container = work_dir.above_container();
    let levels = if of_container.exists() { vec![of_container] } else { work_dir.levels() };
    let (mut paths, mut targets, mut failure) = (Vec::new(), Vec::new(), None);
    for (height, level) in (1..).zip(levels) {
        // The mounts of a container leave empty directories.
        let is_stray = |entry: &PathBuf| !own.starts_with(entry) && fs::remove_dir(entry).is_err();
        let strays: Vec<PathBuf> = entries_of(&level).filter(is_stray).collect();
        let files = files_in(&level, &strays);
        if files.is_empty() {
            continue;
        }
        let target = if height == 1 { "above".to_owned() } else { format!("above-{height}") } + ".flockwork-" + name;
        failure = failure.or(move_all(&strays, &work_dir.path().join(&target), &own.join(&target)).err());
        paths.extend(files.iter().map(|path| "../".repeat(height) + path));
        targets.push(format!("`{target}`"));
    }
    paths.sort();
    let fate = match failure {
        None => format!("`flockwork fetch {name}` copies them into {}", targets.join(" and ")),
        Some(error) => format!("they are lost ({error})"),
    };
    Note::about(NoteKind::FilesAbove, &paths, |names| {
        format!(
            "files are not in their place, because only the current directory returns: {names}. Instead, {fate}. \
             Next time, go to the directory above, and run `flockwork run --sync -- env -C SUBDIRECTORY COMMAND`"
        )
    })
}

/// Lists the files and links in these entries of `dir`, apart from environments and caches. Blocks.
fn files_in(dir: &Path, entries: &[PathBuf]) -> Vec<String> {
    if entries.is_empty() {
        return Vec::new();
    }
    let enters = |path: &Path| {
        let path = dir.join(path);
        entries.iter().any(|entry| path.starts_with(entry)) && !is_local_directory(&path, Path::exists)
    };
    match JobDir::of_node(dir.to_owned()).find_all(MAX_TREE_FILES, enters) {
        Ok(found) if found.bad_name.is_none() => found.index.leaves().cloned().collect(),
        // The search for the job's own files then meets the same trouble, and reports it.
        Ok(_) | Err(_) => entries.iter().filter_map(|entry| Some(entry.file_name()?.display().to_string())).collect(),
    }
}

/// The job may have put a link at `target`, through which the node must not write. So the entries meet in `staging` first.
fn move_all(entries: &[PathBuf], staging: &Path, target: &Path) -> io::Result<()> {
    super::inputs::create_directories(staging)?;
    for entry in entries {
        fs::rename(entry, staging.join(entry.file_name().unwrap_or_default()))?;
    }
    fs::rename(staging, target)
}
