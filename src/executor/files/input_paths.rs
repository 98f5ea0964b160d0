//! `InputPaths` counts the inputs that a job has removed or changed, so that the files in their place count as its own.
//!
//! `gzip a` and `sed -i` leave as many files as they got. The number of files alone would hide that their result is deleted.

use std::fs::File;
use std::path::{Path, PathBuf};

use rustix::fs::OFlags;
use rustix::io::Errno;

use super::access::open_dir;
use super::outputs::Stamp;
use super::resolve;
use super::search::Links;

/// Limits the memory of a running job to a few megabytes. Further inputs count as unchanged.
const MAX_PATHS: usize = 20_000;

#[derive(Debug, Default)]
pub(crate) struct InputPaths(Vec<(PathBuf, Option<Stamp>)>);

impl InputPaths {
    pub(super) fn add<'a>(&mut self, paths: impl Iterator<Item = &'a PathBuf>) {
        self.0.extend(paths.take(MAX_PATHS - self.0.len()).map(|path| (path.clone(), None)));
    }

    /// Notes the versions of the inputs, when all are written. Blocks.
    pub(super) fn with_stamps(mut self) -> Self {
        for (path, stamp) in &mut self.0 {
            *stamp = path.symlink_metadata().ok().map(|found| Stamp::of(&found));
        }
        self
    }

    /// Follows no link that the job has made in its `work_dir`. Blocks.
    pub(crate) fn count_replaced(&self, work_dir: &Path) -> u64 {
        let Ok(top) = open_dir(work_dir) else { return 0 };
        let is_replaced = |(path, stamp): &&(PathBuf, Option<Stamp>)| {
            let Ok(path) = path.strip_prefix(work_dir) else { return false };
            match resolve::open(&top, path, OFlags::PATH | OFlags::CLOEXEC, Links::Refuse.resolve()) {
                Ok(file) => {
                    stamp.zip(File::from(file).metadata().ok()).is_some_and(|(old, now)| old != Stamp::of(&now))
                }
                Err(error) => error == Errno::NOENT,
            }
        };
        self.0.iter().filter(is_replaced).count() as u64
    }
}
