//! Gives a process the cache directory of its person, in `FLOCKWORK_CACHE_DIR`.
//!
//! | the job runs as | it reaches the directory |
//! |---|---|
//! | the user of the node | by its path |
//! | another user, with private mounts | through a [`MappedMount`] |
//! | a named user, without them | by its path, if that user can pass through the data directory |
//!
//! Any other job gets an empty directory that ends with its attempt. So does a job whose token was revoked.

use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Once;

use super::account::Identity;
use crate::caches::people::Owner;
use crate::context::Core;
use crate::pod::Pod;
use crate::sandbox::isolation::Isolation;
use crate::sandbox::mapped_mount::MappedMount;
use crate::sandbox::private_mounts::PrivateMounts;
use flockwork_io::log::warn;
use flockwork_model::spec::Spec;

/// The variables by which tools find their caches, with the names of their directories.
const TOOL_CACHES: [(&str, &str); 2] = [("UV_CACHE_DIR", "uv"), ("PIP_CACHE_DIR", "pip")];

/// The cache directory of one job.
#[derive(Debug)]
pub(super) struct CacheAccess {
    /// The path as the job sees it.
    pub(super) dir: PathBuf,
    is_lasting: bool,
    /// Whether the directory is a mount of its own, from which no hard link leads to the working directory.
    is_mounted: bool,
}

impl CacheAccess {
    /// Finds or creates the directory. The pod's sandbox must have its user already. Blocks.
    ///
    /// # Errors
    /// Not even a temporary directory can be created in `work_dir`.
    pub(super) fn prepare(
        core: &Core,
        pod: &Pod,
        spec: &Spec,
        work_dir: &Path,
        mounts: Option<&mut PrivateMounts>,
    ) -> io::Result<Self> {
        static WARNING: Once = Once::new();
        let is_mounted = mounts.is_some();
        let lasting = lasting_dir(core, pod, spec, mounts).unwrap_or_else(|error| {
            WARNING.call_once(|| warn!(%error, "FLOCKWORK_CACHE_DIR of some jobs ends with their attempt"));
            None
        });
        if let Some(dir) = lasting {
            return Ok(Self { dir, is_lasting: true, is_mounted });
        }
        let dir = work_dir.join("cache");
        DirBuilder::new().mode(0o700).create(&dir)?;
        pod.sandbox.user().map(|user| user.owns(std::slice::from_ref(&dir))).transpose()?;
        Ok(Self { dir, is_lasting: false, is_mounted: false })
    }

    /// Moves the caches of tools into the directory. A temporary directory would be worse than their usual places.
    pub(super) fn set_tool_variables(&self, command: &mut Command, has_home: bool) {
        if self.is_lasting && !has_home {
            command.env("UV_PYTHON_INSTALL_DIR", self.dir.join("uv-python"));
        }
        if self.is_lasting {
            command.envs(TOOL_CACHES.map(|(variable, name)| (variable, self.dir.join(name))));
        }
        if self.is_mounted {
            // Otherwise uv warns in each job before it copies.
            command.env("UV_LINK_MODE", "copy");
        }
    }
}

/// Returns the path at which the job finds the directory of its person, or `None` if it cannot have that directory.
fn lasting_dir(core: &Core, pod: &Pod, spec: &Spec, mounts: Option<&mut PrivateMounts>) -> io::Result<Option<PathBuf>> {
    let is_of_node = |user: &Identity| user.uid == rustix::process::geteuid().as_raw();
    let is_named = pod.sandbox.isolation() < Isolation::OwnUser;
    let owner = match pod.sandbox.user() {
        Some(_) if mounts.is_some() => Owner::Mapped,
        user if user.as_ref().is_none_or(is_of_node) => Owner::Node,
        Some(user) if is_named && core.work_dirs.is_data_dir_reachable() => Owner::User(user),
        Some(_) | None => return Ok(None),
    };
    let Some(dir) = core.caches.people.take(spec, owner)? else { return Ok(None) };
    let path = match (mounts, pod.sandbox.user()) {
        (Some(mounts), Some(user)) => mounts.add_cache(MappedMount::prepare(&dir.files(), user)?, user)?,
        _ => dir.files(),
    };
    // `cache_dir` is set only here.
    let _ = pod.cache_dir.set(dir);
    Ok(Some(path))
}
