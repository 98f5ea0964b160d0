//! Removes what pods leave behind: processes that left their group, and leftovers of an earlier start.
//!
//! The caller decides what the outcomes of earlier pods mean for their jobs.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::Instant;

use super::by_user;
use super::pod_marker::{self, PodMarker};
use crate::Executor;
use crate::cgroups::node_cgroup::Tick;
use crate::context::Core;
use crate::drivers::{docker, foreign_files};
use crate::files::left_files::LEFT_NAME;
use crate::files::{unstored, work_dirs};
use crate::layout::{Layout, directory_id};
use flockwork_io::log::{info, warn};
use flockwork_io::private::{self, Access};
use flockwork_io::removal;
use flockwork_io::{clock, machine, procfs};
use flockwork_model::id::AttemptKey;
use flockwork_model::previous_run::PreviousRunOutcomes;

/// Delay between a pod's end and the search for processes that left its process group. Also the minimum interval
/// between two searches.
const ESCAPE_SEARCH_DELAY: Duration = Duration::from_secs(1);

/// Minimum pause between two searches, as a multiple of the last search's duration. So the searches use at most a
/// fiftieth of one CPU, even with many processes.
const ESCAPE_SEARCH_IDLE_FACTOR: u32 = 50;

/// How long leftover processes of an earlier start are searched until none is found, and the interval between two
/// searches. The job of another node can start processes with their marker without end.
const LEFTOVER_SEARCH_TIMEOUT: Duration = Duration::from_secs(2);
const SEARCH_INTERVAL: Duration = Duration::from_millis(20);

/// How long the start of a node waits for the removal of earlier work directories.
const EARLIER_DIRS_TIMEOUT: Duration = Duration::from_secs(1);

impl Executor {
    /// Ends the pods that an earlier start of this node left running, and removes their work directories. Returns the
    /// attempts whose processes or containers were found. Call it once, before the first pod starts.
    pub async fn reap_leftovers(&self) -> Vec<AttemptKey> {
        let (core, origin) = (Arc::clone(&self.core), self.core.origin.clone());
        let reaping = tokio::task::spawn_blocking(move || {
            let (mut keys, begun) = (Vec::new(), std::time::Instant::now());
            // The search reads the environment of every process of the machine.
            while !core.is_first_start && begun.elapsed() < LEFTOVER_SEARCH_TIMEOUT {
                // A killed process can be found again until it has ended. A process that was forking when it was killed
                // leaves a child.
                let found = pod_marker::kill_marked(|mark| {
                    mark.origin.directory == origin.directory && mark.origin.start != origin.start
                });
                if found.is_empty() {
                    break;
                }
                keys.extend(found.into_iter().map(|mark| mark.key));
                std::thread::sleep(SEARCH_INTERVAL);
            }
            if let Some(groups) = &core.cgroups.of_pods {
                groups.clear_earlier(&origin);
            }
            if let Some(node_cgroup) = &core.cgroups.of_node {
                node_cgroup.clear_earlier(&origin);
            }
            let public = work_dirs::earlier_public_dirs(origin.directory);
            for dir in public.iter().map(PathBuf::as_path).chain([core.work_dirs.private.dir()]) {
                work_dirs::owners_in(dir).into_iter().for_each(|user| core.sandboxing.leftovers.remove_earlier(user));
            }
            remove_earlier_work_dirs(&core, public);
            keys
        });
        let mut keys = reaping.await.unwrap_or_default();
        keys.extend(remove_leftover_containers(&self.core).await.into_iter().map(|mark| mark.key));
        keys.sort();
        keys.dedup();
        keys
    }

    /// Returns the known ends of pods from earlier starts. `found` are the attempts whose pods were just found
    /// and ended.
    pub async fn previous_outcomes(&self, found: &[AttemptKey]) -> PreviousRunOutcomes {
        let (core, at) = (Arc::clone(&self.core), clock::wall());
        let reading = tokio::task::spawn_blocking(move || core.reaping.guard_reports.of_earlier_starts());
        let noted = reading.await.unwrap_or_default();
        let mut ends = PreviousRunOutcomes { booted_at: machine::booted_at(), ..PreviousRunOutcomes::default() };
        for (generation, noted) in noted {
            ends.starts.extend(noted.all.map(|at| (generation, at)));
            ends.pods.extend(noted.single);
        }
        for key in found {
            ends.pods.entry(*key).or_insert(at);
        }
        ends
    }

    /// Releases the log of an attempt whose end was stored. `has_tails` means that the last 16 KiB of its outputs are
    /// stored with the job. Then a log that contains no more is deleted. Otherwise the whole log is kept in files.
    pub fn release_log(&self, key: AttemptKey, has_tails: bool) {
        let Some(log) = self.core.registry.take_ended_log(key) else { return };
        // Most attempts are short and have no files, so they need no thread here.
        if has_tails && !log.has_files() {
            return;
        }
        let finishing = move || {
            if !has_tails {
                log.write_to_files();
                log.complete_files();
            } else if let Err(error) = log.remove_if_short() {
                warn!(job = %key.job, %error, "cannot remove the files of a log that is stored with its job");
            }
        };
        self.core.tasks.spawn_blocking(finishing);
    }
}

impl Core {
    /// Kills processes of this start that outlived their pods.
    pub(crate) async fn kill_escaped_processes(self: &Arc<Self>) {
        let core = Arc::clone(self);
        let killing = tokio::task::spawn_blocking(move || {
            let younger = procfs::processes().filter(|process| !core.reaping.older_processes.contains(process));
            let found = pod_marker::kill_marked_among(younger, |mark| {
                mark.origin == core.origin && !core.registry.contains(mark.key) && !core.workers.has_marker(mark.key)
            });
            // The clock must be read before the registry: all processes of a pod that starts later are younger.
            let now = Tick::now();
            let since = core.registry.earliest_start();
            let unmarked =
                core.cgroups.of_node.as_ref().map(|all| all.kill_older_than(since.map_or(now, |at| at.min(now))));
            (found, unmarked.unwrap_or(0))
        });
        let (found, unmarked) = killing.await.unwrap_or_default();
        for PodMarker { key, .. } in found {
            info!(job = %key.job, "killed a process that outlived its pod");
        }
        if unmarked > 0 {
            info!(count = unmarked, "killed processes that outlived their pods; it is unknown which pods");
        }
    }
}

/// Ends the isolated jobs of the executor that has used `dir`, and removes all its work directories and caches. No executor
/// may run there. Blocks until the space is free.
pub fn remove_work_dirs_of(dir: &Path) {
    let layout = Layout { dir: dir.to_owned() };
    let public = directory_id(&layout).map(work_dirs::earlier_public_dirs).unwrap_or_default();
    for dir in public.into_iter().chain([layout.work_dirs(), layout.earlier_work_dirs()]) {
        work_dirs::owners_in(&dir).into_iter().for_each(by_user::kill_all_processes);
        remove_or_warn(&dir.join(LEFT_NAME));
        removable_in(&dir).iter().for_each(|dir| remove_or_warn(dir));
        work_dirs::entries_of(&dir).for_each(|kept| unstored::make_space(&kept));
    }
    remove_or_warn(&layout.cached_files());
    remove_or_warn(&layout.cache_dirs());
}

/// Returns a pool of work directories, or only those in it without files to store.
fn removable_in(pool: &Path) -> Vec<PathBuf> {
    let (kept, others): (Vec<_>, _) = work_dirs::entries_of(pool).partition(|dir| unstored::is_kept(dir));
    if kept.is_empty() { vec![pool.to_owned()] } else { others }
}

fn remove_or_warn(dir: &Path) {
    if let Err(error) = remove_all(dir) {
        warn!(dir = %dir.display(), %error, "cannot remove the work directories of an earlier start");
    }
}

/// Removes the work directories of earlier starts: those in the data directory, and those in `public`. Blocks for at most
/// [`EARLIER_DIRS_TIMEOUT`]. A job can leave millions of files, so the removal then continues alone.
fn remove_earlier_work_dirs(core: &Arc<Core>, public: Vec<PathBuf>) {
    let (used, set_aside) = (core.work_dirs.private.dir(), core.layout.earlier_work_dirs());
    for (number, used) in removable_in(used).iter().enumerate() {
        let new_name = set_aside.join(format!("{:016x}-{number}", core.origin.start));
        // A full disk may have no space for the new names.
        if used.exists()
            && private::create_dir(&set_aside, Access::Owner).and_then(|()| fs::rename(used, new_name)).is_err()
        {
            remove_or_warn(used);
        }
    }
    let public: Vec<PathBuf> = public.iter().flat_map(|pool| removable_in(pool)).collect();
    public.iter().for_each(|dir| make_private(dir));
    let (done, removed) = std::sync::mpsc::channel::<()>();
    let core = Arc::downgrade(core);
    let remove_dirs = move || {
        public.iter().chain([&set_aside]).for_each(|dir| remove_or_warn(dir));
        if set_aside.exists()
            && let Some(core) = core.upgrade()
        {
            foreign_files::remove_later(&core, set_aside);
        }
        drop(done);
    };
    if let Err(error) = std::thread::Builder::new().name("earlier-dirs".to_owned()).spawn(remove_dirs) {
        warn!(%error, "the work directories of an earlier start stay until the next one");
    }
    let _ = removed.recv_timeout(EARLIER_DIRS_TIMEOUT);
}

/// Searches for processes that outlived their pods. One search covers all pods that ended within a period.
pub(crate) async fn watch_for_escaped_processes(core: Arc<Core>) {
    let mut pause = ESCAPE_SEARCH_DELAY;
    loop {
        tokio::select! {
            () = core.tasks.closing.cancelled() => return,
            () = core.reaping.escape_search.notified() => {}
        }
        if tokio::time::timeout(pause, core.tasks.closing.cancelled()).await.is_ok() {
            return;
        }
        let begun = Instant::now();
        core.kill_escaped_processes().await;
        pause = ESCAPE_SEARCH_DELAY.max(begun.elapsed() * ESCAPE_SEARCH_IDLE_FACTOR);
    }
}

/// Checks the daemon, and removes containers of pods that no longer run, from this or an earlier start of the node.
/// Returns the markers of the removed containers.
#[inline(never)]
fn remove_leftover_containers(core: &Core) -> BoxFuture<'_, Vec<PodMarker>> {
    Box::pin(async move {
        core.docker.check().await;
        let removed = core.docker.remove_marked(core.origin.directory, |mark| {
            mark.origin.start != core.origin.start || !core.registry.contains(mark.key)
        });
        let removed = removed.await;
        for mark in &removed {
            core.reaping.guard.remove_container(&docker::container_name(mark));
        }
        removed
    })
}

/// Checks the daemon regularly until the node shuts down.
pub(crate) async fn watch_for_leftover_containers(core: Arc<Core>) {
    if !core.docker.has_socket() {
        return;
    }
    while core.tasks.closing.run_until_cancelled(core.docker.wait_for_next_check()).await.is_some() {
        for PodMarker { key, .. } in remove_leftover_containers(&core).await {
            info!(job = %key.job, "removed a leftover container");
        }
        core.tasks.closing.run_until_cancelled(foreign_files::remove_left(&core)).await;
    }
}

/// Removes a directory and its content. Succeeds if the directory does not exist. Tries the cheap call for an empty
/// directory first, which is the common case.
pub(crate) fn remove_all(dir: &Path) -> io::Result<()> {
    match removal::remove(dir) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Restricts a directory to the node's user. Version 0.1.0 let other users read the logs of a job.
pub(super) fn make_private(dir: &Path) {
    let is_open = fs::metadata(dir).is_ok_and(|found| found.mode() & 0o077 != 0);
    if is_open && let Err(error) = fs::set_permissions(dir, fs::Permissions::from_mode(Access::Owner.mode())) {
        warn!(dir = %dir.display(), %error, "other users can read the files in this directory");
    }
}
