//! Keeps the new and changed files of a job without `files_out` on its node, so that a client can still fetch them.
//!
//! - They become an [`unstored`] directory in the folder [`LEFT_NAME`] of their pool, and are read like any other.
//! - The node never stores them in the cluster. So they delay no drain, and end with the node's disk.
//! - They go with their job. The oldest go earlier if all together exceed `--cache-limit`, or if the disk gets full.
//! - A job that exceeds the limit alone fails. The jobs of a worker have ended by then, so its files stay outside of the limit.
//!
//! An array can leave many thousands of such directories. So the name of each says all that [`LeftDirs`] needs at a start.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use parking_lot::Mutex;
use tokio::task::spawn_blocking;

use super::access::JobDir;
use super::changes::Snapshot;
use super::search::Outputs;
use super::unstored::{self, KeptDirectory};
use super::work_dirs::{OWN_NAME, WorkDir, entries_of};
use crate::caches::people::{MIN_FREED_BYTES, size_of_dir};
use crate::caches::remove_dir;
use crate::context::Core;
use crate::pod::Pod;
use crate::sandbox::isolation::Isolation;
use flockwork_io::clock;
use flockwork_io::log::info;
use flockwork_io::machine::DiskSpace;
use flockwork_io::private::{self, Access};
use flockwork_model::file::is_within;
use flockwork_model::id::{AttemptKey, ObjectId};
use flockwork_model::notes::{Note, NoteKind};
use flockwork_model::time::Timestamp;

/// The folder in a pool of work directories that has the left files.
pub(crate) const LEFT_NAME: &str = "left";

/// A directory counts with at least this size, which also limits their number.
const MIN_BYTES: u64 = 64 << 10;

/// The directories with left files on one node.
#[derive(Debug)]
pub(crate) struct LeftDirs {
    limit_bytes: u64,
    /// A path on the disk whose free space counts.
    disk: PathBuf,
    by_job: Mutex<BTreeMap<ObjectId, Vec<LeftDir>>>,
}

/// The files of one attempt. The oldest directory is the least.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct LeftDir {
    since: Timestamp,
    bytes: u64,
    job: ObjectId,
    path: PathBuf,
}

impl LeftDir {
    fn new(folder: &Path, job: ObjectId, bytes: u64) -> Self {
        let since = clock::wall();
        Self { since, bytes, job, path: folder.join(format!("{job}-{}-{bytes}", since.unix_ms())) }
    }

    fn at(path: PathBuf) -> Option<Self> {
        let (job, rest) = path.file_name()?.to_str()?.split_once('-')?;
        let (since, bytes) = rest.split_once('-')?;
        Some(Self { since: Timestamp(since.parse().ok()?), bytes: bytes.parse().ok()?, job: job.parse().ok()?, path })
    }
}

impl LeftDirs {
    /// Finds the directories that earlier starts have left in these pools. Blocks.
    pub(crate) fn open(pools: Vec<PathBuf>, disk: PathBuf, limit_bytes: u64) -> Self {
        let dirs = Self { limit_bytes, disk, by_job: Mutex::default() };
        let paths = pools.into_iter().flat_map(|pool| entries_of(&pool.join(LEFT_NAME)));
        paths.filter_map(LeftDir::at).for_each(|dir| dirs.add(dir));
        dirs
    }

    fn add(&self, dir: LeftDir) {
        self.by_job.lock().entry(dir.job).or_default().push(dir);
    }

    /// The directories of one job, or of all.
    pub(crate) fn directories(&self, only: Option<ObjectId>) -> Vec<KeptDirectory> {
        let now = clock::wall();
        let describe =
            |dir: &LeftDir| KeptDirectory { job: dir.job, path: dir.path.clone(), age: now.since(dir.since) };
        let by_job = self.by_job.lock();
        match only {
            Some(job) => by_job.get(&job).into_iter().flatten().map(describe).collect(),
            None => by_job.values().flatten().map(describe).collect(),
        }
    }

    pub(crate) fn has(&self, job: ObjectId) -> bool {
        self.by_job.lock().contains_key(&job)
    }

    /// Removes one directory of a job. Blocks.
    pub(crate) fn remove(&self, job: ObjectId, path: &Path) {
        let mut by_job = self.by_job.lock();
        let mut dirs = by_job.remove(&job).unwrap_or_default();
        dirs.retain(|dir| dir.path != path);
        if !dirs.is_empty() {
            by_job.insert(job, dirs);
        }
        drop(by_job);
        // Without its manifest, no client takes a half-removed directory for the whole one.
        unstored::release(path);
        remove_dir(path);
    }

    /// Removes the oldest directories until the rest is within the limit, and the disk has space. Blocks.
    pub(crate) fn trim(&self) {
        let counted_bytes = |dir: &LeftDir| if dir.bytes > self.limit_bytes { 0 } else { dir.bytes };
        let used_bytes: u64 = self.by_job.lock().values().flatten().map(counted_bytes).sum();
        let mut excess = used_bytes.saturating_sub(self.limit_bytes);
        let mut missing = DiskSpace::at(&self.disk).bytes_missing_for_cache(0);
        if excess == 0 && missing == 0 {
            return;
        }
        let oldest_first: BTreeSet<LeftDir> = self.by_job.lock().values().flatten().cloned().collect();
        for dir in oldest_first {
            if excess > 0 && counted_bytes(&dir) > 0 || missing > 0 && dir.bytes >= MIN_FREED_BYTES {
                info!(job = %dir.job, "files that a job without --out has left are deleted to make space");
                self.remove(dir.job, &dir.path);
                excess = excess.saturating_sub(counted_bytes(&dir));
                missing = missing.saturating_sub(dir.bytes);
            }
        }
    }
}

/// Keeps the files that an ended pod has written in its own directory. Returns a note if there are any.
///
/// `name` is the id with which the user fetches them.
pub(crate) async fn keep(core: &Arc<Core>, pod: &Arc<Pod>, key: AttemptKey, name: &str) -> Option<Note> {
    keep_in(core, pod, pod.work_dir_path()?, key, name).await
}

/// Like [`keep`], for a pod that has given its work directory to a worker. The files then belong to the attempt `key`.
pub(crate) async fn keep_in(
    core: &Arc<Core>,
    pod: &Arc<Pod>,
    work_dir: PathBuf,
    key: AttemptKey,
    name: &str,
) -> Option<Note> {
    let kept = match prune(pod, work_dir.clone()).await {
        Ok(files) if files.is_empty() => return None,
        Ok(files) => {
            let (core, pod) = (Arc::clone(core), Arc::clone(pod));
            spawn_blocking(move || set_aside(&core, &pod, work_dir, key)).await.ok()?.map(|()| files)
        }
        Err(error) => Err(error),
    };
    Some(match kept {
        Ok(files) => note_of(pod, &files, name),
        Err(error) => {
            Note::new(NoteKind::DeletedFiles, format!("the files that it left were deleted, because {error}"))
        }
    })
}

/// Removes the unchanged inputs, the environments and the caches. Returns the paths of the remaining files.
async fn prune(pod: &Pod, work_dir: PathBuf) -> io::Result<Vec<String>> {
    let Some(found) = find_written(pod, work_dir).await? else { return Ok(Vec::new()) };
    let mut files: Vec<String> = found.index.leaves().cloned().collect();
    if let Some(reason) = found.bad_name {
        // The search does not return such a path, so everything must stay.
        files.push(reason);
    } else if !files.is_empty() {
        let needed = files.iter().map(|path| found.dir.path.join(path)).collect();
        let remove = move |own: &JobDir| {
            unstored::remove_all_but(&own.path, &needed);
            Ok(())
        };
        found.dir.run(remove).await?;
    }
    Ok(files)
}

/// Returns the changes in the job's own directory, unless the node has not listed the inputs before the start.
pub(super) async fn find_written(pod: &Pod, work_dir: PathBuf) -> io::Result<Option<Outputs>> {
    let Some(own) = pod.facts.cwd.get() else { return Ok(None) };
    let own = JobDir::new(pod, &work_dir, own.clone());
    let mut snapshot = match Snapshot::read(work_dir).await {
        Ok(snapshot) => snapshot,
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
        Err(_) if pod.spec().has_input_files() => return Ok(None),
        Err(_) => Snapshot::default(),
    };
    // A save must be quick, and a write to shared data fails its attempt anyway.
    let trusts_data = pod.has_intact_data.load(Ordering::Relaxed) || pod.spec().checkpoint.is_some();
    if !trusts_data {
        snapshot.linked.clear();
    }
    // flockwork itself writes these: the script of a hook, and the state of a job from `sbatch`.
    let our_files: BTreeSet<String> = pod.spec().hook_scripts.keys().cloned().chain([".slurm".to_owned()]).collect();
    let find = move |own: &JobDir| {
        let mut found = Outputs::new(own);
        snapshot.find_changes(&mut found)?;
        found.index.retain(|path| !is_within(path, &our_files));
        Ok(Some(found))
    };
    own.run(find).await
}

/// Moves the job's own directory out of its work directory, which can then be removed as usual. Blocks.
fn set_aside(core: &Core, pod: &Pod, work_dir: PathBuf, key: AttemptKey) -> io::Result<()> {
    let left = &core.caches.left;
    let folder = work_dir.with_file_name(LEFT_NAME);
    let is_of_worker = pod.work_dir_path().as_ref() != Some(&work_dir);
    let own = WorkDir::kept(work_dir).own();
    let dir = LeftDir::new(&folder, key.job, size_of_dir(own.clone()).max(MIN_BYTES));
    if dir.bytes > left.limit_bytes && !is_of_worker {
        return Err(io::Error::other("they exceed the node's --cache-limit"));
    }
    if pod.spec().restart {
        // A service has attempts without end, which would displace the files of all other jobs.
        left.directories(Some(key.job)).iter().for_each(|earlier| left.remove(key.job, &earlier.path));
    }
    let move_files = || {
        private::create_dir(&folder, Access::Passage)?;
        private::create_dir(&dir.path, if pod.sandbox.rights().is_some() { Access::Passage } else { Access::Owner })?;
        unstored::record_left(pod, key, &dir.path)?;
        fs::rename(&own, dir.path.join(OWN_NAME))
    };
    move_files().inspect_err(|_| remove_dir(&dir.path))?;
    left.add(dir);
    Ok(())
}

/// The text names no file, so that the equal notes of many tasks make one line.
fn note_of(pod: &Pod, files: &[String], name: &str) -> Note {
    // An isolated job has its own directory as `HOME`, where programs put hidden files on the side.
    let is_home = pod.sandbox.isolation() == Isolation::OwnUser;
    let is_stranded =
        pod.facts.displaced.get().is_some() && files.iter().any(|path| !(is_home && path.starts_with('.')));
    let (subject, them) = match files.len() {
        1 => ("1 file that it left stays".to_owned(), "it"),
        count => (format!("{count} files that it left stay"), "them"),
    };
    let advice = format!("`flockwork fetch {name}` copies {them}");
    let note = if is_stranded {
        let text = format!("{subject} on its node, which lacks your directory: {advice}. Next time, add --sync");
        Note::new(NoteKind::StrandedFiles, text)
    } else {
        Note::new(NoteKind::KeptFiles, format!("{subject} on its node: {advice}"))
    };
    note.with_paths(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_directories_go_until_the_rest_is_within_the_limit() {
        let pool = tempfile::tempdir().unwrap();
        let path_of = |job, since| pool.path().join(LEFT_NAME).join(format!("{}-{since}-100", ObjectId(job)));
        let paths = [path_of(1, 30), path_of(2, 10), path_of(3, 20)];
        paths.iter().for_each(|path| fs::create_dir_all(path).unwrap());
        let left = LeftDirs::open(vec![pool.path().to_owned()], pool.path().to_owned(), 250);
        left.trim();
        assert_eq!(paths.map(|path| path.exists()), [true, false, true]);
        assert_eq!([1, 2, 3].map(|job| left.has(ObjectId(job))), [true, false, true]);
    }
}
