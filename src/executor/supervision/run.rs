//! Leads one pod from its start to the report of its end, for all drivers.

use std::fs;
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use super::conclusion::Circumstances;
use super::pod_deadlines::Cause;
use super::service_checks;
use crate::context::Core;
use crate::drivers::process::{self, Spawned};
use crate::drivers::{container, handler, workers};
use crate::files;
use crate::files::work_dirs::WorkDirPool;
use crate::launch::{account, hook_output};
use crate::output::log_tail_upload;
use crate::pod::Pod;
use crate::ranks;
use flockwork_io::crash_points::{self, CrashPoint};
use flockwork_io::log::warn;
use flockwork_model::attempt::Exit;
use flockwork_model::blob::{Blob, MAX_RESULT_BYTES};
use flockwork_model::id::AttemptKey;
use flockwork_model::pod::{PodArtifacts, PodEnd, PodEvent, PodReport, PodStart};
use flockwork_model::spec::Driver;

/// Supervises one pod from its start to its end. `begun` is the result of the start, if a sequence has made it already.
pub(crate) async fn run_pod(
    core: Arc<Core>,
    pod: Arc<Pod>,
    mut start: PodStart,
    begun: Option<Result<Spawned, PodEnd>>,
) {
    if start.submission.hook_of.is_some() {
        Box::pin(hook_output::add_to(&core, &mut start)).await;
    }
    let key = start.key;
    let spec = &start.submission.spec;
    let driver = spec.driver;
    let mut end = if begun.is_none() && pod.stop.is_cancelled() && pod.rank.is_none() {
        Cause::Stopped.before_start()
    } else {
        let running = async {
            if pod.rank.is_some() && pod.stop.is_cancelled() {
                return Cause::Stopped.before_start();
            }
            if spec.terminal
                && let Err(end) = pod.entrance.await_client(&pod.stop).await
            {
                return end;
            }
            let _reserved = workers::make_room(&core, &start).await;
            match driver {
                Driver::Process => match begun {
                    None => workers::run(&core, &pod, &start).await,
                    Some(Ok(spawned)) => process::supervise(&core, &pod, &start, spawned).await,
                    Some(Err(end)) => end,
                },
                // This future is large, and would be copied for each pod of the other drivers.
                Driver::Container => Box::pin(container::run(&core, &pod, &start)).await,
                Driver::Handler => run_handler(&core, &pod, &start).await,
            }
        };
        let running = async {
            match &pod.rank {
                Some(rank) => Box::pin(ranks::run(&core, &pod, rank, &start, Box::pin(running))).await,
                None => running.await,
            }
        };
        let report = |report: PodReport| {
            pod.session.report_start();
            core.registry.report(PodEvent::Reported { key, report });
        };
        tokio::select! {
            biased;
            end = running => end,
            never = log_tail_upload::keep_uploading(&pod.log, report) => match never {},
            never = service_checks::keep_checking(&pod, key, core.config.address, &spec.serve, report) => match never {},
        }
    };
    crash_points::pass(CrashPoint::Exit);
    pod.entrance.close().await;
    pod.log.close();
    if !spec.serve.is_empty() {
        core.registry.report(PodEvent::Reported { key, report: PodReport::Services(Vec::new()) });
    }
    let was_stopped = async {
        pod.stop.cancelled().await;
        if pod.rank.as_ref().is_some_and(|rank| rank.keeps_files_at_stop()) {
            std::future::pending::<()>().await;
        }
        tokio::time::sleep(spec.stop_grace.unwrap_or(core.config.stop_grace)).await;
    };
    let has_files = pod.has_files();
    let saved = tokio::select! {
        biased;
        saved = files::save(core.files.get(), core.other_ranks.get().map(|it| &**it), &pod, spec, &end, has_files) => saved,
        // A job can leave files of any size, so a stop also ends their storing.
        () = was_stopped => {
            if let PodEnd::Exited(exit) = end {
                end = PodEnd::Stopped(exit);
            }
            Ok(files::Saved::default())
        }
    };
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
    // If the job works in another directory, its own one holds only temporary files. Their deletion needs no note.
    let works_in_own = driver == Driver::Process && (spec.cwd.is_none() || pod.facts.displaced.get().is_some());
    let keeps_files = !spec.files_out.is_empty();
    let may_miss_checkpoint =
        end != PodEnd::Exited(Exit::Code(0)) && start.checkpoint.is_none() && !pod.session.has_sent_checkpoint();
    let clear = move || {
        let wrote_checkpoint = has_files && may_miss_checkpoint && ended.has_checkpoint_file();
        let changed_data = files::release_data(&ended);
        let (left, mut known) = collect_artifacts(&clearing.work_dirs.private, &ended, key, has_files);
        known.wrote_checkpoint = wrote_checkpoint;
        known.changed_data = changed_data;
        known.lost_checkpoint = ended.facts.lost_checkpoint.get().cloned();
        let kills = ended.facts.memory_kills.get().copied();
        let seen = || by_itself.and_then(|exit| clearing.cgroups.oom_kills.remark(exit, kills));
        known.remark = ended.facts.remark.get().cloned().or_else(seen);
        known.displaced = ended.facts.displaced.get().cloned();
        if by_itself.is_some_and(|exit| exit != Exit::Code(0))
            && let (Some(user), Some(dir)) = (ended.sandbox.rights(), ended.facts.cwd.get())
            && !account::may_write(user, dir)
        {
            known.read_only = Some(dir.display().to_string());
        }
        known.deleted_files = known.deleted_files.saturating_sub(ended.facts.input_files.get().copied().unwrap_or(0));
        if !works_in_own || keeps_files {
            known.deleted_files = 0;
        }
        (left, known)
    };
    // Cleaning up files blocks, so it needs a thread. A thread costs more than all other work for a job without files.
    let cleared = if has_files { tokio::task::spawn_blocking(clear).await.unwrap_or_default() } else { clear() };
    let (mut left, mut known) = cleared;
    match saved {
        Ok(saved) => (left.files, known.unkept_files) = (saved.files, saved.notes),
        Err(reason) => known.lost_files = Some(reason),
    }
    let (end, remark) = known.conclude(end);
    left.remark = remark;
    if driver != Driver::Handler {
        core.reaping.escape_search.notify_one();
    }
    core.registry.retire(&pod, key, end, left);
    if pod.swept.load(Ordering::Relaxed) {
        core.remove_logs(key.job).await;
    }
}

async fn run_handler(core: &Core, pod: &Pod, start: &PodStart) -> PodEnd {
    let (config, tracker) = (&core.config, core.tasks.tracker());
    let host = handler::Host { handlers: &config.handlers, node: core.node_name(), grace: config.stop_grace, tracker };
    match process::read_checkpoint(core, start).await {
        Ok(saved) => handler::run(host, pod, start, saved.map(|blob| blob.bytes().clone())).await,
        Err(end) => end,
    }
}

/// Collects the pod's result, log tails and usage, and deletes its other files. Blocks if there may be files.
fn collect_artifacts(pool: &WorkDirPool, pod: &Pod, key: AttemptKey, has_files: bool) -> (PodArtifacts, Circumstances) {
    let (progress, sent_result) = pod.session.revoke();
    let usage = pod.facts.usage.get().map(|usage| pod.worker.own_part_of(*usage));
    let (result, tails) = (sent_result.map(Blob::new), pod.log.tails());
    let mut left = PodArtifacts { progress, result, tails, usage, files: None, remark: String::new() };
    let mut known = Circumstances::default();
    if !has_files {
        let work_dir = pod.take_work_dir();
        work_dir.into_iter().for_each(|work_dir| pool.give_back_untouched(work_dir));
        known.lost_output = pod.log.loss();
        return (left, known);
    }
    if !pod.log.fits_into_tails() {
        pod.log.complete_files();
    }
    let work_dir = pod.take_work_dir();
    if let Some(work_dir) = work_dir {
        match read_result(pod, &work_dir.result_file()) {
            Ok(Some(result)) => left.result = Some(Blob::new(result)),
            Ok(None) => {}
            Err(error) => known.lost_result = Some(error.to_string()),
        }
        match pool.give_back(work_dir) {
            Ok(deleted) => known.deleted_files = deleted,
            Err(error) => warn!(job = %key.job, %error, "cannot remove the work directory of a pod"),
        }
    }
    known.lost_output = pod.log.loss();
    (left, known)
}

/// Reads the job's result file, if there is one. The job can have created anything at this path. Therefore the function
/// does not follow links or wait for a writer, and accepts only a regular file.
fn read_result(pod: &Pod, path: &Path) -> io::Result<Option<Vec<u8>>> {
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
