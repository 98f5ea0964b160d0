//! Names the entries of a project that each machine makes for itself. They neither go to a job nor come back from it.

use std::path::Path;

use crate::file::ENVIRONMENT_MARKERS;

/// The files and directories of version control.
pub const VERSION_CONTROL: [&str; 4] = [".git", ".hg", ".jj", ".svn"];

/// Directories of installed packages.
const ENVIRONMENTS: [&str; 5] = ["node_modules", ".nox", ".pixi", ".tox", ".venv"];

/// Directories that tools fill on the side, and that nobody misses.
const CACHES: [&str; 6] =
    [".cache", "__pycache__", ".ipynb_checkpoints", ".mypy_cache", ".pytest_cache", ".ruff_cache"];

pub fn is_cache(dir: &Path) -> bool {
    CACHES.iter().any(|name| dir.ends_with(name))
}

/// `exists` looks at the file system.
pub fn is_local_directory(dir: &Path, exists: impl Fn(&Path) -> bool) -> bool {
    is_cache(dir)
        || VERSION_CONTROL.iter().chain(&ENVIRONMENTS).any(|name| dir.ends_with(name))
        || ENVIRONMENT_MARKERS.iter().any(|marker| exists(&dir.join(marker)))
}
