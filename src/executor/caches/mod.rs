//! Keeps files on a node between jobs: the inputs of jobs, a directory for each person, and the files that jobs have left.
//!
//! Each cache has a limit. They give up what no running job uses before the disk gets too full for stored files.

pub(super) mod files;
pub(super) mod people;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use self::files::FileCache;
use self::people::CacheDirs;
use super::config::ExecutorConfig;
use super::files::left_files::LeftDirs;
use super::files::work_dirs::{all_pools, entries_of};
use super::layout::Layout;
use super::reaping::pod_marker::NodeRunMarker;
use flockwork_io::log::{debug, warn};
use flockwork_io::removal;
use flockwork_model::id::ObjectId;

/// The time between two checks of the limits, of the free space, and of revoked tokens.
const TRIM_INTERVAL: Duration = Duration::from_secs(3);

/// The caches of one executor.
#[derive(Debug, Clone)]
pub(super) struct Caches {
    pub(super) files: Arc<FileCache>,
    pub(super) people: Arc<CacheDirs>,
    pub(super) left: Arc<LeftDirs>,
}

impl Caches {
    /// Blocks.
    pub(super) fn open(config: &ExecutorConfig, layout: &Layout, origin: &NodeRunMarker) -> Self {
        let limit = config.cache_limit_bytes;
        let files = FileCache::new(layout.cached_files().join(format!("{:016x}", origin.start)), limit);
        files.restore();
        Self {
            files: Arc::new(files),
            people: Arc::new(CacheDirs::open(layout.cache_dirs(), limit, config.credentials.clone())),
            left: Arc::new(LeftDirs::open(all_pools(layout, origin.directory), layout.dir.clone(), limit)),
        }
    }

    /// Keeps the caches within their limits until `closing` is cancelled.
    pub(super) async fn keep_trimming(self, closing: CancellationToken) {
        while tokio::time::timeout(TRIM_INTERVAL, closing.cancelled()).await.is_err() {
            let (caches, (done, trimmed)) = (self.clone(), tokio::sync::oneshot::channel::<()>());
            let trim = move || {
                caches.files.remove_earlier();
                caches.files.tidy_trees();
                caches.files.make_space(0);
                caches.people.trim();
                // These files are the only copies, so the other caches make space first.
                caches.left.trim();
                drop(done);
            };
            // A job can leave millions of files. A program would wait for a thread of the runtime before it exits.
            if let Err(error) = std::thread::Builder::new().name("caches".to_owned()).spawn(trim) {
                debug!(%error, "the caches are trimmed later");
            }
            closing.run_until_cancelled(trimmed).await;
        }
    }
}

impl crate::Executor {
    /// Makes the shutdown save the cached inputs for the next start.
    pub fn keep_cached_inputs(&self) {
        self.core.caches.files.keep();
    }

    /// Deletes the cached copies of stored files. A job that uses one keeps it until its end.
    pub fn delete_cached_files(&self, files: &[ObjectId]) {
        if let Some(taken) = self.core.caches.files.take(files) {
            self.core.tasks.spawn(async move { _ = tokio::task::spawn_blocking(move || drop(taken)).await });
        }
    }

    /// The size of the cached inputs.
    pub fn cached_bytes(&self) -> u64 {
        self.core.caches.files.used_bytes()
    }
}

/// Removes a directory of a cache. After a failure, the next start of the node tries again.
pub(crate) fn remove_dir(dir: &Path) {
    if let Err(error) = removal::remove(dir)
        && error.kind() != std::io::ErrorKind::NotFound
    {
        warn!(dir = %dir.display(), %error, "cannot remove a directory of a cache");
    }
}
