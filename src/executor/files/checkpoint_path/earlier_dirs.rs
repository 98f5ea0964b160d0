//! Makes the directories of earlier attempts links to the present one, because programs save absolute paths in their state.
//!
//! - Each save lists the directories, separated by NUL. The list stays in the work directory, so it outlasts a restart.
//! - A directory can still exist, as when two nodes share a disk. The attempt then fails if its checkpoint names that
//!   directory, and files appear there.
//! - A job of another user gets no links, and may not write to those places itself. A container has a fixed path.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Read};
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::{Path, PathBuf};

use crate::files::access::with_rights_of;
use crate::files::work_dirs::{WorkDir, paths_below};
use crate::pod::Pod;

/// The name of the list in the work directory, and in `exchange` while it is fetched.
pub(super) const LIST_NAME: &str = "earlier-dirs";

/// Blocks.
fn listed_in(dir: &Path) -> Vec<PathBuf> {
    let list = fs::read_to_string(dir.join(LIST_NAME)).unwrap_or_default();
    list.split('\0').map(PathBuf::from).filter(|dir| dir.is_absolute()).collect()
}

/// Returns the list for a save. Blocks.
pub(super) fn list_with(work_dir: PathBuf) -> String {
    let all = listed_in(&work_dir).into_iter().chain([WorkDir::kept(work_dir).own()]);
    all.map(|dir| format!("{}\0", dir.display())).collect()
}

/// Makes the links. Fails if the checkpoint at `path` names a directory that already leads to another attempt. Blocks.
pub(super) fn link(work_dir: &Path, own: &Path, path: &str) -> Result<(), String> {
    for dir in listed_in(work_dir) {
        let made = DirBuilder::new().recursive(true).mode(0o700).create(dir.parent().unwrap_or(&dir));
        let is_taken = made.and_then(|()| symlink(own, &dir)).is_err() && dir.is_symlink() && dir.exists();
        if is_taken && names(&own.join(path), &dir) {
            return Err(format!("`{path}` names {}, which another attempt uses on this machine", dir.display()));
        }
    }
    Ok(())
}

/// Whether a file of the checkpoint contains the path of `dir`.
fn names(checkpoint: &Path, dir: &Path) -> bool {
    let mut files = paths_below(checkpoint).into_iter().chain([checkpoint.to_owned()]);
    files.any(|file| file.is_file() && mentions(&file, dir).unwrap_or(true))
}

fn mentions(file: &Path, dir: &Path) -> io::Result<bool> {
    let (file, name, mut bytes) = (File::open(file)?, dir.as_os_str().as_encoded_bytes(), Vec::new());
    while (&file).take(1 << 20).read_to_end(&mut bytes)? > 0 {
        if bytes.windows(name.len()).any(|part| part == name) {
            return Ok(true);
        }
        bytes.drain(..bytes.len().saturating_sub(name.len()));
    }
    Ok(false)
}

/// Removes the links, and the empty rest of their work directories. Blocks.
pub(crate) fn unlink(work_dir: &WorkDir) {
    for dir in listed_in(work_dir.path()) {
        if dir.read_link().is_ok_and(|target| target == work_dir.own()) && fs::remove_file(&dir).is_ok() {
            let _ = dir.ancestors().skip(1).take(work_dir.levels().len() + 1).try_for_each(fs::remove_dir);
        }
    }
}

/// Describes the loss, if a file has been written to an earlier directory that is no link since the attempt began.
pub(crate) async fn find_loss(pod: &Pod) -> Option<String> {
    let (path, work_dir) = (pod.spec().checkpoint.clone()?, pod.work_dir_path()?);
    let find = move || {
        let since = work_dir.join(LIST_NAME).metadata()?.modified()?;
        let is_new = |found: fs::Metadata| {
            !found.is_dir() && [found.created(), found.modified()].into_iter().flatten().any(|at| at >= since)
        };
        let checkpoint = WorkDir::kept(work_dir.clone()).own().join(path);
        Ok(listed_in(&work_dir).into_iter().filter(|dir| !dir.is_symlink()).find_map(|dir| {
            let new = paths_below(&dir).into_iter().find(|file| file.symlink_metadata().is_ok_and(is_new));
            // Behind a network partition, the earlier attempt itself may still write there.
            new.filter(|_| names(&checkpoint, &dir))
        }))
    };
    // The node that owns that directory may remove it at any time, so a finding is remembered.
    let stray = &pod.checkpoint_path.stray_file;
    if let Ok(Some(file)) = with_rights_of(pod.sandbox.rights(), find).await {
        stray.get_or_init(|| file);
    }
    let advice = "let the program save relative paths";
    Some(format!("{} was written to the directory of an earlier attempt: {advice}", stray.get()?.display()))
}
