//! Tells in a few system calls that a job has left the hard links to a large directory of `data` as they were.
//!
//! Each new, removed or renamed entry changes the version of its directory. A write into a file does not, but the cache
//! notices that, because the file is its own.

use std::collections::BTreeMap;
use std::os::fd::AsFd;
use std::path::PathBuf;

use rustix::fs::{AtFlags, statat};
use serde::{Deserialize, Serialize};

use flockwork_io::file_version::FileVersion;
use flockwork_io::index::Index;

/// The linked trees in the directory of a job, by their paths in it.
pub(crate) type LinkedTrees = BTreeMap<String, LinkedTree>;

/// A directory in which each file is a hard link to the same path in a cached directory.
#[derive(Debug)]
pub(crate) struct LinkedTree {
    /// The cached directory. The cache never uses a path twice.
    pub(super) source: PathBuf,
    pub(crate) index: Index,
    pub(super) versions: DirectoryVersions,
}

/// The versions of all directories of a linked tree. `None` if they would not show each change.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct DirectoryVersions(Option<Vec<(String, FileVersion)>>);

impl DirectoryVersions {
    /// Call this when all inputs are in `own`, and let the clock tick before the job starts. Blocks.
    pub(super) fn of(index: &Index, own: impl AsFd) -> Self {
        Self(index.directories.keys().map(|path| Some((path.clone(), version_of(&own, path)?))).collect())
    }

    /// Whether the directories in `own` still have these versions. Blocks.
    pub(super) fn hold_in(&self, own: impl AsFd) -> bool {
        let holds = |(path, version): &(String, FileVersion)| version_of(&own, path) == Some(*version);
        self.0.as_ref().is_some_and(|versions| versions.iter().all(holds))
    }
}

fn version_of(own: impl AsFd, path: &str) -> Option<FileVersion> {
    let found = statat(own, path, AtFlags::SYMLINK_NOFOLLOW).ok()?;
    Some(FileVersion::of_stat(&found)).filter(|version| version.has_own_ctime() && version.has_fine_times())
}
