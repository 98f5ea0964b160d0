//! Chooses `TMPDIR` for a process: the job's own directory, or a separate one if the files there may be results.
//!
//! Programs create sockets there, whose paths have at most 107 bytes. So a long path is spelled through a link in `/tmp`.
//! The link leads to the pool of work directories, because `find` and `tar` do not follow a link at the end of a path.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, symlink};
use std::path::{Path, PathBuf};

use super::account::Identity;
use crate::files::keep::Keep;
use crate::files::work_dirs::WorkDir;
use flockwork_model::spec::Spec;

/// Leaves room for the sockets of Python's `multiprocessing`, `ssh-agent` and others.
const MAX_BYTES: usize = 64;

const SHARED_DIR: &str = "/tmp";

/// Returns the value of `TMPDIR`. With `has_private_mounts`, the job sees [`WorkDir::tmp`] as `/tmp`. Blocks.
pub(super) fn prepare(
    spec: &Spec,
    work_dir: &Path,
    user: Option<Identity>,
    has_private_mounts: bool,
    is_displaced: bool,
) -> io::Result<PathBuf> {
    let (pool, work_dir) = (work_dir.parent().unwrap_or(work_dir), WorkDir::at(work_dir.to_owned()));
    // The node keeps each new file of such a job, and temporary files must not pass for results.
    let keeps_all_files = !Keep::of(spec).is_stored() && (is_displaced || spec.has_input_files());
    let is_separate = is_separate(spec) || keeps_all_files;
    let dir = if is_separate { work_dir.tmp() } else { work_dir.own() };
    if is_separate && !has_private_mounts {
        DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
        user.map(|user| user.owns(std::slice::from_ref(&dir))).transpose()?;
    }
    if dir.as_os_str().len() <= MAX_BYTES {
        return Ok(dir);
    }
    let name = link_name(pool);
    let link = if has_private_mounts { work_dir.tmp() } else { SHARED_DIR.into() }.join(&name);
    // If another user has taken the name, the job gets the long path.
    let has_link = is_own_link(&link, pool) || symlink(pool, &link).is_ok() || is_own_link(&link, pool);
    let short =
        dir.strip_prefix(pool).ok().filter(|_| has_link).map(|rest| Path::new(SHARED_DIR).join(name).join(rest));
    Ok(short.unwrap_or(dir))
}

/// Whether the temporary files of a job with `files_out` or `sync` are outside of its working directory.
pub(crate) fn is_separate(spec: &Spec) -> bool {
    spec.files_in.contains_key("./")
}

/// Removes the link to a pool that no job uses any more. Blocks.
pub(crate) fn remove_link(pool: &Path) {
    let link = Path::new(SHARED_DIR).join(link_name(pool));
    if is_own_link(&link, pool) {
        // The next start uses a link that has stayed.
        let _ = fs::remove_file(link);
    }
}

fn link_name(pool: &Path) -> String {
    format!(".flockwork-{}", &blake3::hash(pool.as_os_str().as_encoded_bytes()).to_hex()[..12])
}

fn is_own_link(link: &Path, pool: &Path) -> bool {
    link.symlink_metadata().is_ok_and(|found| found.uid() == rustix::process::geteuid().as_raw())
        && link.read_link().is_ok_and(|target| target == pool)
}
