//! Provides the directory of a local cluster: one that the user names, or a temporary one.

use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use flockwork_client::output::error::Failure;
use flockwork_client::output::render::note;
use flockwork_io::private::{self, Access};

/// The directory with the data and logs of a local cluster. A temporary one is removed when this value is dropped.
#[derive(Debug)]
pub(crate) struct ClusterDir {
    path: PathBuf,
    is_temporary: bool,
}

impl ClusterDir {
    /// Uses the directory that the user named. Creates it if it does not exist, and keeps it.
    pub(crate) fn kept(path: &Path) -> Result<Self, Failure> {
        // An existing directory keeps its permissions, because the user may share it. The directories of the nodes in
        // it are private.
        let made = if path.is_dir() { Ok(()) } else { private::create_dir(path, Access::Passage) };
        let made = made.and_then(|()| path.canonicalize());
        let path = made.map_err(|error| Failure::usage(format!("cannot use --dir {}: {error}", path.display())))?;
        Ok(Self { path, is_temporary: false })
    }

    /// Creates a temporary directory that other users cannot list.
    pub(crate) fn temporary(purpose: &str) -> Result<Self, Failure> {
        let path = std::env::temp_dir().join(format!("flockwork-{purpose}-{:016x}", rand::random::<u64>()));
        DirBuilder::new().mode(Access::Passage.mode()).create(&path).map_err(|error| {
            Failure::internal(format!("cannot create the temporary directory {}: {error}", path.display()))
        })?;
        Ok(Self { path, is_temporary: true })
    }

    /// Keeps a temporary directory after all.
    pub(super) fn keep(&mut self) {
        self.is_temporary = false;
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for ClusterDir {
    fn drop(&mut self) {
        if !self.is_temporary {
            return;
        }
        // A process that was just killed may still write its last file, so the removal is tried again.
        for _ in 0..20 {
            match std::fs::remove_dir_all(&self.path) {
                Ok(()) => return,
                Err(error) if error.kind() == io::ErrorKind::NotFound => return,
                Err(_) => std::thread::sleep(Duration::from_millis(50)),
            }
        }
        note(&format!("cannot remove {}", self.path.display()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_temporary_directories_are_removed() {
        let temporary = ClusterDir::temporary("test").unwrap();
        let path = temporary.path().to_owned();
        std::fs::write(path.join("file"), "x").unwrap();
        drop(temporary);
        assert!(!path.exists());
        let parent = tempfile::tempdir().unwrap();
        let kept = parent.path().join("kept");
        drop(ClusterDir::kept(&kept).unwrap());
        assert!(kept.exists());
    }
}
