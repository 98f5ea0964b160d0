//! Remembers which paths a host had before its first `flockwork add`, so that `flockwork uninstall` removes only the others.
//!
//! - Machines that share a home directory share the list.
//! - Installers up to 0.7.0 wrote none. Their program then counts as theirs, unless it is a link or belongs to a package.

use std::fs;
use std::path::{Path, PathBuf};

use flockwork_client::output::error::Failure;
use flockwork_io::{binary, private};

use super::service_files::{ServiceFiles, cannot_write};

/// The outermost directory that the script in [`ssh`](super::ssh) has created for its copy of the program.
const NEW_DIR_VARIABLE: &str = "FLOCKWORK_NEW_DIR";

/// The directories that an install may create. Each comes before its parent.
const USER_DIRS: [&str; 7] = [
    ".config/systemd/user/default.target.wants",
    ".config/systemd/user",
    ".config/systemd",
    ".config",
    ".local/bin",
    ".local/share",
    ".local",
];
const ROOT_DIRS: [&str; 2] = ["/etc/needrestart/conf.d", "/etc/needrestart"];

/// The entries of a data directory. One that the user has chosen may have other files too.
const NODE_FILES: [&str; 13] = [
    "addresses.json",
    "blobs",
    "certificate.pem",
    "node-key",
    "node.db",
    "node.db-wal",
    "node.lock",
    "options.json",
    "pending-invite",
    "pods",
    "roster",
    "shares.json",
    "usage",
];

/// The paths that were there before.
#[derive(Debug)]
pub(super) struct Footprint(Vec<PathBuf>);

impl Footprint {
    /// Call this before an install changes anything. Returns `None` if an earlier install is still there.
    pub(super) fn before_install(files: &ServiceFiles) -> Option<Self> {
        if files.is_installed() || files.is_installed_elsewhere() {
            return None;
        }
        let new_dir = std::env::var_os(NEW_DIR_VARIABLE).filter(|dir| !dir.is_empty());
        let was_there = |dir: &PathBuf| dir.exists() && !new_dir.as_ref().is_some_and(|new| dir.starts_with(new));
        // The directories of data that an uninstall has kept are still ours.
        let mut paths = read(files).unwrap_or_else(|| dirs(files).into_iter().filter(was_there).collect());
        paths.retain(|path| *path != files.program());
        if files.program().exists() {
            paths.push(files.program());
        }
        Some(Self(paths))
    }

    pub(super) fn read(files: &ServiceFiles) -> Self {
        Self(read(files).unwrap_or_default())
    }

    pub(super) fn store(&self, files: &ServiceFiles) -> Result<(), Failure> {
        let path = files.footprint();
        private::replace(&path, &serde_json::to_vec_pretty(&self.0)?).map_err(cannot_write(&path))
    }

    /// Adds the user's files in a directory that is about to get a new node.
    pub(super) fn note_data_dir(files: &ServiceFiles, dir: &Path) -> Result<(), Failure> {
        let Some(entries) = fs::read_dir(dir).ok().filter(|_| !dir.join("node.db").exists()) else { return Ok(()) };
        let mut footprint = Self::read(files);
        let is_ambiguous = |entry: &fs::DirEntry| NODE_FILES.iter().any(|name| entry.file_name() == *name);
        footprint.0.extend(entries.flatten().filter(is_ambiguous).map(|entry| entry.path()).chain([dir.to_owned()]));
        footprint.store(files)
    }

    /// Whether a node has made this entry of its data directory.
    pub(super) fn is_of_node(&self, files: &ServiceFiles, path: &Path) -> bool {
        let has_known_name = NODE_FILES.iter().any(|name| path.ends_with(name));
        path.parent().is_some_and(|dir| files.is_default_data_dir(dir)) || has_known_name && !self.had(path)
    }

    pub(super) fn had(&self, path: &Path) -> bool {
        self.0.iter().any(|earlier| earlier == path)
    }

    pub(super) fn has_installed_program(&self, files: &ServiceFiles) -> bool {
        let program = files.program();
        !self.0.contains(&program) && !program.is_symlink() && binary::package_manager(&program).is_none()
    }

    pub(super) fn remove_empty_dirs(&self, files: &ServiceFiles) {
        for dir in dirs(files).iter().filter(|dir| !self.0.contains(dir)) {
            // Other programs may have files there by now.
            let _ = fs::remove_dir(dir);
        }
    }
}

fn read(files: &ServiceFiles) -> Option<Vec<PathBuf>> {
    serde_json::from_slice(&fs::read(files.footprint()).ok()?).ok()
}

fn dirs(files: &ServiceFiles) -> Vec<PathBuf> {
    if files.is_root { ROOT_DIRS.map(PathBuf::from).into() } else { USER_DIRS.map(|dir| files.home.join(dir)).into() }
}
