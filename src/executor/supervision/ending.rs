//! Ends a pod whose processes are gone, for every cause and every driver: stores its files, cleans up, and reports.
//!
//! The work directory of a job with `files_out` is removed only after these files are stored. If it can have many
//! files, it is also removed only after the report, so that the user does not wait for that.

use std::fs;
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use super::conclusion::Circumstances;
use super::{background, storing};
use crate::context::Core;
use crate::drivers::foreign_files;
use crate::files::checkpoint_path::earlier_dirs;
use crate::files::keep::What;
use crate::files::saving::SavedFiles;
use crate::files::unstored::{self, Stage};
use crate::files::work_dirs::WorkDir;
use crate::files::{self, above, left_files};
use crate::launch::account;
use crate::pod::Pod;
use crate::processor;
use flockwork_io::clock;
use flockwork_io::log::warn;
use flockwork_io::machine::DiskSpace;
use flockwork_model::attempt::Exit;
use flockwork_model::blob::{Blob, MAX_RESULT_BYTES};
use flockwork_model::id::AttemptKey;
use flockwork_model::notes::Note;
use flockwork_model::pod::{PodArtifacts, PodEnd, PodEvent, PodReport, PodStart};
use flockwork_model::spec::Driver;
use flockwork_model::time_spent::FileTimes;

/// A job without `files_out` records the time for storing its log or result only from this duration on.
const MIN_RECORDED_SAVE: Duration = Duration::from_millis(100);

pub(crate) async fn end_pod(core: Arc<Core>, pod: Arc<Pod>, start: PodStart, end: PodEnd) {
    let (key, spec) = (start.key, &start.submission.spec);
    let driver = spec.driver;
    pod.entrance.close().await;
    pod.log.close();
    if pod.is_recovered {
        Box::pin(pod.log.load_tails()).await;
    }
    if !spec.serve.is_empty() {
        core.registry.report(PodEvent::Reported { key, report: PodReport::Services(Vec::new()) });
    }
    let (has_files, keeps_files) = (pod.has_files(), pod.keep().is_stored());
    let changed_data = has_changed_data(&pod).await;
    // The script may be among the files that are removed below.
    let has_killed_work = end == PodEnd::Exited(Exit::Code(0))
        && pod.facts.killed_processes.get().is_some()
        && Box::pin(background::was_last_command_killed(&pod)).await;
    let stray_files = earlier_dirs::find_loss(&pod).await;
    foreign_files::take_over_work_dir(&core, &pod, key).await;
    // With `files_out`, the user has chosen the files, and the others are scratch.
    let keeps_all_files = has_files && pod.keep().what != What::Matches && pod.works_in_own_dir();
    let file_notes = if keeps_all_files { Box::pin(keep_all_files(&core, &pod, &start)).await } else { Vec::new() };
    let mut saving = Duration::ZERO;
    let saved = if has_something_to_store(&pod, &end, has_files) {
        // The next start of the node knows neither the other ranks nor the shared data.
        let stage = if pod.rank.is_some() || changed_data { Stage::Running } else { stage_of(&end) };
        let begun = Instant::now();
        let saved = Box::pin(storing::store_files(&core, &pod, key, &end, stage)).await;
        saving = begun.elapsed();
        saved
    } else {
        Ok(SavedFiles::default())
    };
    report_times(&core, &pod, key, saving);
    let keeps_directory = keeps_files && saved.is_err();
    let (clearing, ended) = (Arc::clone(&core), Arc::clone(&pod));
    let by_itself = match end {
        PodEnd::Exited(exit) => Some(exit),
        PodEnd::ResultLost
        | PodEnd::Silent(_)
        | PodEnd::Stopped(_)
        | PodEnd::KilledByGuard
        | PodEnd::CouldNotStart { .. }
        | PodEnd::NodeCannotStart { .. } => None,
    };
    let may_miss_checkpoint = end != PodEnd::Exited(Exit::Code(0))
        && !pod.continues
        && !pod.is_recovered
        && !pod.session.has_sent_checkpoint();
    let clear = move || {
        let wrote_checkpoint = has_files && may_miss_checkpoint && ended.has_checkpoint_file();
        let (left, mut known) = collect_artifacts(&clearing, &ended, key, has_files, keeps_directory);
        known.wrote_checkpoint = wrote_checkpoint;
        known.unkept_files = file_notes;
        known.changed_data = changed_data;
        known.lost_checkpoint = ended.facts.lost_checkpoint.get().cloned();
        if ended.facts.out_of_memory.get().is_some() && by_itself.is_some_and(|exit| exit != Exit::Code(0)) {
            clearing.registry.report(PodEvent::OutOfMemory { key });
        }
        known.earlier.append(&mut ended.facts.notes.lock());
        known.has_format_error = by_itself.is_some_and(|exit| processor::has_format_error(exit, &left.tails));
        known.killed_processes = ended.facts.killed_processes.get().cloned();
        known.has_killed_work = has_killed_work;
        known.displaced = ended.facts.displaced.get().cloned().zip(ended.spec().cwd.clone());
        if by_itself.is_some_and(|exit| exit != Exit::Code(0))
            && let (Some(user), Some(dir)) = (ended.sandbox.rights(), ended.facts.cwd.get())
            && !account::may_write(user, dir)
        {
            known.read_only = Some(dir.display().to_string());
        }
        (left, known)
    };
    // Cleaning up files blocks, so it needs a thread. A thread costs more than all other work for a job without files.
    let cleared = if has_files { tokio::task::spawn_blocking(clear).await.unwrap_or_default() } else { clear() };
    let (mut left, mut known) = cleared;
    match saved {
        Ok(saved) => {
            left.files = saved.directory;
            known.unkept_files.extend(saved.notes);
        }
        Err(reason) => known.lost_files = Some(reason),
    }
    known.lost_result = known.lost_result.take().or(stray_files);
    let (end, notes) = known.conclude(end);
    left.notes = notes;
    if driver != Driver::Handler {
        core.reaping.escape_search.notify_one();
    }
    let uncleared = pod.take_work_dir();
    core.registry.retire(&pod, key, end, left);
    if let Some(work_dir) = uncleared {
        let clearing = Arc::clone(&core);
        core.tasks.spawn_blocking(move || give_back(&clearing, work_dir, key));
    }
    if pod.swept.load(Ordering::Relaxed) {
        core.remove_cached_outputs(key.job);
        core.remove_logs(key.job).await;
        Box::pin(core.review_left(Some(key.job), Duration::MAX)).await;
    } else if spec.restart {
        core.remove_old_logs(key.job).await;
    }
}

/// Rescues the files that storing alone would miss. Returns the notes that say how to get them.
async fn keep_all_files(core: &Arc<Core>, pod: &Arc<Pod>, start: &PodStart) -> Vec<Note> {
    // One command fetches the files of all tasks.
    let id = start.submission.task_of.map_or(start.key.job, |task| task.array);
    let name = format!("{:.12}", id.to_string());
    let mut notes = Vec::from_iter(above::gather(pod, &name).await);
    if !pod.keep().is_stored() {
        notes.extend(left_files::keep(core, pod, start.key, &name).await);
    }
    notes
}

/// Reports how long the files of a pod have taken, right after its save.
fn report_times(core: &Core, pod: &Pod, key: AttemptKey, saving: Duration) {
    let fetching_ms = *pod.fetching_ms.lock();
    let has_saved = pod.keep().is_stored() || saving >= MIN_RECORDED_SAVE;
    if pod.is_recovered || fetching_ms.is_none() && !has_saved {
        return;
    }
    let exited_at = pod.facts.ended_at.get().copied().unwrap_or_else(|| clock::wall() - saving);
    let saving_ms = has_saved.then_some(saving.as_millis() as u64);
    core.registry.report(PodEvent::Timed { key, times: FileTimes { exited_at, fetching_ms, saving_ms } });
}

fn has_something_to_store(pod: &Pod, end: &PodEnd, has_files: bool) -> bool {
    let spec = pod.spec();
    // A stop does not wait for a copy of the output that nobody has asked for.
    let is_wanted = matches!(end, PodEnd::Exited(_)) || pod.keep().is_stored() || spec.keep_output.is_some();
    let has_run = pod.session.has_started() || pod.is_recovered;
    pod.rank.is_some() || has_run && is_wanted && (has_files || !pod.log.fits_into_tails())
}

fn stage_of(end: &PodEnd) -> Stage {
    match end {
        PodEnd::Exited(exit) => Stage::Exited(*exit),
        PodEnd::Stopped(exit) => Stage::Stopped(*exit),
        PodEnd::ResultLost
        | PodEnd::Silent(_)
        | PodEnd::KilledByGuard
        | PodEnd::CouldNotStart { .. }
        | PodEnd::NodeCannotStart { .. } => Stage::Running,
    }
}

/// Releases the shared data of the pod. Returns whether a process has written to it.
async fn has_changed_data(pod: &Arc<Pod>) -> bool {
    let (pod, has_data) = (Arc::clone(pod), !pod.linked_files.lock().is_empty());
    has_data && tokio::task::spawn_blocking(move || files::release_data(&pod)).await.unwrap_or_default()
}

/// Collects the pod's result, log tails and usage, and deletes its other files, unless that can wait for the report.
/// Blocks if there may be files.
fn collect_artifacts(
    core: &Core,
    pod: &Pod,
    key: AttemptKey,
    has_files: bool,
    keeps_directory: bool,
) -> (PodArtifacts, Circumstances) {
    let (progress, sent_result) = pod.session.revoke();
    let usage = pod.facts.usage.get().map(|usage| pod.worker.own_part_of(*usage));
    let (result, tails) = (sent_result.map(Blob::new), pod.log.tails());
    let mut left = PodArtifacts { progress, result, tails, usage, files: None, notes: Vec::new() };
    let mut known = Circumstances::default();
    if !has_files {
        let work_dir = pod.take_work_dir();
        work_dir.into_iter().for_each(|work_dir| core.work_dirs.private.give_back_untouched(work_dir));
        known.lost_output = pod.log.loss();
        return (left, known);
    }
    if !pod.log.fits_into_tails() {
        pod.log.complete_files();
    }
    let work_dir = pod.take_work_dir();
    if let Some(mut work_dir) = work_dir {
        if pod.spec().checkpoint.is_some() {
            earlier_dirs::unlink(&work_dir);
        }
        match read_result(pod, &work_dir.result_file()) {
            Ok(Some(result)) => left.result = Some(Blob::new(result)),
            Ok(None) => {}
            Err(error) => known.lost_result = Some(error.to_string()),
        }
        if !keeps_directory && pod.keep().is_stored() {
            unstored::release(work_dir.path());
        }
        if !keeps_directory {
            if let Some(listing) = work_dir.listing.take() {
                core.caches.files.keep_tree(&work_dir.own(), *listing, key.job, pod.spec());
            }
            if can_clear_later(pod, &work_dir) {
                pod.keep_work_dir(work_dir);
            } else {
                give_back(core, work_dir, key);
            }
        }
    }
    known.lost_output = pod.log.loss();
    (left, known)
}

/// Blocks.
fn can_clear_later(pod: &Pod, work_dir: &WorkDir) -> bool {
    let spec = pod.spec();
    let may_have_many_files = spec.has_input_files() || pod.keep().is_stored();
    // After the report, the next job can get the OS user of this one, and may need the space of its files.
    let has_user_of_node = spec.driver == Driver::Process && pod.sandbox.os_user().is_none();
    // The next attempt of a job with `checkpoint` puts a link at this path.
    let is_path_needed = spec.checkpoint.is_some();
    may_have_many_files
        && has_user_of_node
        && !is_path_needed
        && DiskSpace::at(work_dir.path()).bytes_missing_for_cache(0) == 0
}

/// Blocks.
fn give_back(core: &Core, work_dir: WorkDir, key: AttemptKey) {
    if let Err(error) = core.work_dirs.private.give_back(work_dir) {
        warn!(job = %key.job, %error, "cannot remove the work directory of a pod");
    }
    core.caches.files.trim_trees();
}

/// Reads the job's result file, if there is one. The job can have created anything at this path. Therefore the function
/// does not follow links or wait for a writer, and accepts only a regular file.
pub(crate) fn read_result(pod: &Pod, path: &Path) -> io::Result<Option<Vec<u8>>> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = match rustix::fs::open(path, flags, Mode::empty()) {
        Ok(file) => fs::File::from(file),
        Err(Errno::NOENT) => return Ok(None),
        Err(error) => return Err(error.into()),
    };
    if !file.metadata()?.is_file() {
        return Err(io::Error::other("FLOCKWORK_RESULT_FILE is not a regular file"));
    }
    pod.sandbox.check_owner(&file)?;
    let mut result = Vec::new();
    file.take(MAX_RESULT_BYTES + 1).read_to_end(&mut result)?;
    // A larger result was stored as a file.
    Ok((result.len() as u64 <= MAX_RESULT_BYTES).then_some(result))
}
