//! `InputPaths` counts the inputs that a job has removed, so that the files in their place count as its own.
//!
//! `gzip a` leaves as many files as it got. The number of files alone would hide that its result is deleted.

use std::path::{Path, PathBuf};

use rustix::fs::OFlags;
use rustix::io::Errno;

use super::access::open_dir;
use super::resolve;
use super::search::Links;

/// Limits the memory of a running job to a few megabytes. Further inputs count as present.
const MAX_PATHS: usize = 20_000;

#[derive(Debug, Default)]
pub(crate) struct InputPaths(Vec<PathBuf>);

impl InputPaths {
    pub(super) fn add<'a>(&mut self, paths: impl Iterator<Item = &'a PathBuf>) {
        self.0.extend(paths.take(MAX_PATHS - self.0.len()).cloned());
    }

    /// Follows no link that the job has made in its `work_dir`. Blocks.
    pub(crate) fn count_removed(&self, work_dir: &Path) -> u64 {
        let Ok(top) = open_dir(work_dir) else { return 0 };
        let flags = OFlags::PATH | OFlags::CLOEXEC;
        let find = |path: &Path| resolve::open(&top, path, flags, Links::Refuse.resolve());
        let paths = self.0.iter().filter_map(|path| path.strip_prefix(work_dir).ok());
        paths.filter(|path| matches!(find(path), Err(Errno::NOENT))).count() as u64
    }
}
