//! Moves the fetched checkpoint of an earlier attempt to the path of `--checkpoint`, before the program starts.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Component, Path};

use super::copy::Place;
use crate::files::access::with_rights_of;
use crate::files::work_dirs::WorkDir;
use crate::launch::failure::could_not_start;
use crate::pod::Pod;
use flockwork_io::removal;
use flockwork_model::pod::PodEnd;

/// Replaces an input at that path, because the checkpoint is newer. Does nothing for a job without `--checkpoint`.
pub(in crate::files) async fn restore(pod: &Pod, work_dir: &WorkDir) -> Result<(), PodEnd> {
    let Some(path) = &pod.spec().checkpoint else { return Ok(()) };
    let (fetched, own, name) = (work_dir.checkpoint_file(), work_dir.own(), path.clone());
    let moved = with_rights_of(None, move || move_below(&fetched, &own, Path::new(&name))).await;
    moved.map_err(|error| could_not_start(126, format!("the checkpoint cannot be put at `{path}`: {error}")))
}

/// The version with which a pod starts needs no save: the next attempt gets the same checkpoint or input.
pub(in crate::files) async fn note_first_version(pod: &Pod, work_dir: &WorkDir) {
    if let Some(path) = &pod.spec().checkpoint
        && let Ok(version) = Place::within(pod, work_dir.path().to_owned(), path).look().await
    {
        pod.checkpoint_path.restored.get_or_init(|| version);
    }
}

/// No process of the job runs yet, so the entries stay as they were seen. Blocks.
fn move_below(fetched: &Path, own: &Path, path: &Path) -> io::Result<()> {
    let mut target = own.to_owned();
    for part in path.components() {
        let Component::Normal(name) = part else { return Err(io::Error::other("it leaves the job's directory")) };
        match fs::create_dir(&target) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
            _ if !target.symlink_metadata()?.is_dir() => return Err(io::Error::other("a file or link is in its way")),
            _ => target.push(name),
        }
    }
    match target.symlink_metadata() {
        Ok(found) if found.is_dir() => removal::remove(&target)?,
        Ok(_) => fs::remove_file(&target)?,
        Err(_) => {}
    }
    fs::rename(fetched, target)
}
