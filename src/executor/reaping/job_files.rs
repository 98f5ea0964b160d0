//! Removes the logs, cached outputs, left files and unstored directories that removed and expired jobs have on this node.
//!
//! - All go if the record of their job says that it was removed. So a node that has missed the removal catches up.
//! - An old log goes in any case. An old directory goes only if the cluster says that its job is unknown.
//! - A job with `restart` never ends, so only the logs of its latest attempts stay.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::task::spawn_blocking;

use super::cleanup::{make_private, remove_all};
use crate::Executor;
use crate::context::Core;
use crate::files::unstored;
use crate::files::work_dirs::entries_of;
use flockwork_io::log::warn;
use flockwork_model::id::ObjectId;
use flockwork_model::job::KEPT_ATTEMPTS;
use flockwork_model::request::ErrorCode;

impl Executor {
    /// Removes the logs of a job. If pods of the job still run, the logs are removed after their end. If the job was
    /// removed, the files that could not be stored go too.
    pub fn sweep(&self, job: ObjectId) {
        self.core.remove_cached_outputs(job);
        if !self.core.registry.sweep(job) {
            let core = Arc::clone(&self.core);
            self.core.tasks.spawn(async move { core.remove_logs(job).await });
        }
        if self.core.reaping.unstored_jobs.lock().contains(&job) {
            let core = Arc::clone(&self.core);
            self.core.tasks.spawn(async move { core.review_unstored(Some(job), Duration::MAX).await });
        }
        if self.core.caches.left.has(job) {
            let core = Arc::clone(&self.core);
            self.core.tasks.spawn(async move { core.review_left(Some(job), Duration::ZERO).await });
        }
    }

    /// Removes the files of removed jobs, and the logs of jobs that wrote nothing for `age` and have no pod here. The job
    /// itself may have moved to other nodes long before, so the logs have their own limit.
    pub fn sweep_older(&self, age: Duration) {
        let executor = self.clone();
        self.core.tasks.spawn(async move {
            let (core, dir) = (&executor.core, executor.core.layout.dir.clone());
            let logs = spawn_blocking(move || jobs_with_logs(&dir, age)).await.unwrap_or_default();
            core.review_unstored(None, age).await;
            core.review_left(None, age).await;
            for job in core.caches.files.jobs_with_outputs() {
                if core.has_let_go(job, true).await {
                    core.remove_cached_outputs(job);
                }
            }
            for (job, is_old) in logs {
                let has_pod = core.registry.keys().iter().any(|key| key.job == job);
                if !has_pod && (is_old || core.has_let_go(job, false).await) {
                    executor.sweep(job);
                }
            }
        });
    }
}

impl Core {
    pub(crate) fn remove_cached_outputs(&self, job: ObjectId) {
        if let Some(outputs) = self.caches.files.take_outputs(job) {
            self.tasks.spawn(async move { _ = spawn_blocking(move || drop(outputs)).await });
        }
    }

    pub(crate) async fn remove_logs(&self, job: ObjectId) {
        let Ok(_one_at_a_time) = self.reaping.sweeping.acquire().await else { return };
        let dir = self.layout.job(job);
        let removing = tokio::task::spawn_blocking(move || remove_all(&dir));
        if let Ok(Err(error)) = removing.await {
            warn!(%job, %error, "cannot remove the logs of a job");
        }
    }

    /// Removes the logs of all but the latest [`KEPT_ATTEMPTS`] attempts that a job has on this node.
    pub(crate) async fn remove_old_logs(&self, job: ObjectId) {
        let dir = self.layout.job(job);
        if let Ok(Err(error)) = spawn_blocking(move || keep_newest(&dir, KEPT_ATTEMPTS as usize)).await {
            warn!(%job, %error, "cannot remove the old logs of a job");
        }
    }

    async fn review_unstored(self: &Arc<Self>, only: Option<ObjectId>, age: Duration) {
        let core = Arc::clone(self);
        let mut kept = spawn_blocking(move || unstored::directories(&core)).await.unwrap_or_default();
        kept.retain(|dir| only.is_none_or(|job| job == dir.job));
        self.reaping.unstored_jobs.lock().extend(kept.iter().map(|dir| dir.job));
        for dir in kept {
            if self.has_let_go(dir.job, dir.age > age).await {
                self.reaping.unstored_jobs.lock().remove(&dir.job);
                if let Ok(Err(error)) = spawn_blocking(move || remove_all(&dir.path)).await {
                    warn!(job = %dir.job, %error, "cannot remove the unstored files of a job");
                }
            }
        }
    }

    /// Removes the left files of removed jobs, and those of unknown jobs that have at least this `age`.
    pub(crate) async fn review_left(&self, only: Option<ObjectId>, age: Duration) {
        for dir in self.caches.left.directories(only) {
            if self.has_let_go(dir.job, dir.age >= age).await {
                let left = Arc::clone(&self.caches.left);
                // This fails only while the runtime ends.
                let _ = spawn_blocking(move || left.remove(dir.job, &dir.path)).await;
            }
        }
    }

    /// Whether the job was removed, or has expired. Without an answer, it keeps its files.
    async fn has_let_go(&self, job: ObjectId, may_have_expired: bool) -> bool {
        let Some(cluster) = self.cluster.get() else { return false };
        match self.tasks.closing.run_until_cancelled(cluster.read_job(job)).await {
            Some(Ok(record)) => record.is_removed(),
            Some(Err(error)) => may_have_expired && error.code == ErrorCode::NotFound,
            None => false,
        }
    }
}

/// Removes the entries of `dir`, apart from the `kept` that were changed last. Blocks.
fn keep_newest(dir: &Path, kept: usize) -> io::Result<()> {
    let mut entries: Vec<PathBuf> = entries_of(dir).collect();
    entries.sort_by_cached_key(|path| fs::metadata(path).and_then(|metadata| metadata.modified()).ok());
    entries.iter().rev().skip(kept).try_for_each(|path| remove_all(path))
}

/// The jobs that have logs in `dir`, each with whether its logs were not written for `age`. Blocks.
fn jobs_with_logs(dir: &Path, age: Duration) -> Vec<(ObjectId, bool)> {
    let is_old = |path: &Path| {
        let modified = fs::metadata(path).and_then(|metadata| metadata.modified());
        modified.is_ok_and(|at| at.elapsed().is_ok_and(|passed| passed > age))
    };
    let untouched = |attempt: PathBuf| is_old(&attempt) && entries_of(&attempt).all(|log| is_old(&log));
    entries_of(dir)
        .filter_map(|path| Some((path.file_name()?.to_str()?.parse::<ObjectId>().ok()?, path)))
        .inspect(|(_, path)| make_private(path))
        .map(|(job, path)| (job, is_old(&path) && entries_of(&path).all(untouched)))
        .collect()
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;

    #[test]
    fn only_the_newest_logs_stay() {
        let dir = tempfile::tempdir().unwrap();
        for (name, seconds) in [("a", 3), ("b", 1), ("c", 2)] {
            let attempt = dir.path().join(name);
            fs::create_dir(&attempt).unwrap();
            fs::write(attempt.join("stdout.0"), name).unwrap();
            let at = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
            fs::File::open(attempt).unwrap().set_modified(at).unwrap();
        }
        keep_newest(dir.path(), 2).unwrap();
        assert_eq!(["a", "b", "c"].map(|name| dir.path().join(name).exists()), [true, false, true]);
    }
}
