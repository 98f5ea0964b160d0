//! Gives a node without root access to the files that containers write as other OS users.
//!
//! - While a container runs, only its outputs change, and its user keeps all access to them.
//! - After its end, the node takes over all that it could not read or delete. The modes stay.
//! - If the node has access already, Docker is not asked.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use futures_util::future::BoxFuture;
use rustix::process::geteuid;

use super::docker::error_text;
use super::{docker_faults, root_shell};
use crate::context::Core;
use crate::files::saving::NotStored;
use crate::files::{outputs, unstored, work_dirs};
use crate::pod::Pod;
use flockwork_io::log::warn;
use flockwork_io::removal;
use flockwork_model::id::AttemptKey;
use flockwork_model::spec::Driver;

/// Both scripts take the node's ids from the directory, because rootless Docker maps them to other numbers.
/// `find` spares readable files, which would be stored again after a change. `chown -R` reaches paths of any length.
const TAKE_OVER: &str = r#"
node=$(stat -c %u:%g .)
find . ! -user "${node%:*}" \( -type d -o ! -perm -044 \) -exec chown -h "$node" {} + || chown -hR "$node" .
"#;

/// Root loses nothing with the ownership of a file. Other users keep their files, and share them with the node's group.
const SHARE: &str = r#"
node=$(stat -c %u:%g .)
find "$@" ! -user "${node%:*}" \( -type d ! -perm -055 -o -type f ! -perm -044 \) \
    \( -user 0 -exec chown -h "$node" {} + -o -exec chgrp -h "${node#*:}" {} + -exec chmod g+rX {} + \)
"#;

/// So many paths of the greatest length fit into a command line.
const MAX_ARGUMENTS: usize = 256;

/// The work directory of a pod in which the node may lack access.
fn dir_of(pod: &Pod) -> Option<PathBuf> {
    // The driver of a recovered pod is unknown.
    let may_be_container = pod.spec().driver == Driver::Container || pod.is_recovered;
    if may_be_container && !geteuid().is_root() { pod.work_dir_path() } else { None }
}

/// Makes the matches of `files_out` readable, also while the container runs.
pub(crate) fn open_outputs<'a>(core: &'a Core, pod: &'a Pod) -> BoxFuture<'a, Result<(), NotStored>> {
    Box::pin(async move {
        let Some(dir) = dir_of(pod) else { return Ok(()) };
        let unreadable = outputs::unreadable(pod).await?;
        let mut paths: Vec<&Path> = unreadable.iter().filter_map(|path| path.strip_prefix(&dir).ok()).collect();
        if paths.is_empty() {
            return Ok(());
        }
        if pod.entrance.ended().is_cancelled() {
            return take_over(core, &dir).await;
        }
        while paths.len() > MAX_ARGUMENTS {
            paths = paths.into_iter().map(|path| path.parent().unwrap_or(path)).collect();
            paths.sort_unstable();
            paths.dedup();
        }
        let arguments = paths.iter().map(|path| format!("./{}", path.display())).collect();
        run(core, &dir, SHARE, arguments).await
    })
}

/// Takes over the work directory of an ended pod. If that fails, [`remove_left`] tries again.
pub(crate) async fn take_over_work_dir(core: &Core, pod: &Pod, key: AttemptKey) {
    if let Some(dir) = dir_of(pod)
        && take_over(core, &dir).await.is_err()
    {
        core.docker.left_dirs.lock().push((Some(key), dir));
    }
}

/// Leaves a directory of an earlier start to [`remove_left`], if the node may have lacked the access to delete it.
pub(crate) fn remove_later(core: &Core, dir: PathBuf) {
    if !geteuid().is_root() {
        core.docker.left_dirs.lock().push((None, dir));
    }
}

/// Removes the directories that had to wait for Docker, unless they have files to store.
pub(crate) async fn remove_left(core: &Core) {
    if core.docker.client().is_none() {
        return;
    }
    let left = std::mem::take(&mut *core.docker.left_dirs.lock());
    for (key, dir) in left {
        if key.is_some_and(|key| core.registry.contains(key)) {
            core.docker.left_dirs.lock().push((key, dir));
            continue;
        }
        match take_over(core, &dir).await {
            Ok(()) => core.tasks.spawn_blocking(move || {
                if !unstored::is_kept(&dir) {
                    // The directory may be gone already. Otherwise the next start tries again.
                    let _ = removal::remove(&dir);
                }
            }),
            Err(error) if error.is_lasting => warn!(dir = %dir.display(), error.reason, "a work directory stays"),
            Err(_) => core.docker.left_dirs.lock().push((key, dir)),
        }
    }
}

fn take_over<'a>(core: &'a Core, dir: &'a Path) -> BoxFuture<'a, Result<(), NotStored>> {
    Box::pin(async move {
        if lacks_access(dir.to_owned()).await {
            run(core, dir, TAKE_OVER, Vec::new()).await?;
            if lacks_access(dir.to_owned()).await {
                return Err(failure("`chown` has failed as root", true));
            }
        }
        Ok(())
    })
}

async fn run(core: &Core, dir: &Path, script: &str, arguments: Vec<String>) -> Result<(), NotStored> {
    let client = core.docker.client().ok_or_else(|| failure("it does not answer", !core.docker.has_socket()))?;
    let ran = root_shell::run(core, &client, dir, script, arguments).await;
    ran.map_err(|error| failure(&error_text(&error), docker_faults::is_answer(&error)))
}

fn failure(cause: &str, is_lasting: bool) -> NotStored {
    let reason = format!("files belong to the container's user, and Docker cannot give them to the node's: {cause}");
    NotStored { reason, is_lasting, lacks_space: false }
}

/// Whether another user has a directory or a private file below `dir`.
async fn lacks_access(dir: PathBuf) -> bool {
    let search = move || {
        let node = geteuid().as_raw();
        let mut unread = vec![dir];
        while let Some(path) = unread.pop() {
            let Ok(found) = fs::symlink_metadata(&path) else { continue };
            if found.uid() != node && (found.is_dir() || found.mode() & 0o044 != 0o044) {
                return true;
            }
            if found.is_dir() {
                unread.extend(work_dirs::entries_of(&path));
            }
        }
        false
    };
    tokio::task::spawn_blocking(search).await.unwrap_or(false)
}
