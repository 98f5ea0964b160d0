//! Leads one worker between its attempts: collects a result, pauses the process, gives it the next attempt, and ends it.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use rustix::process::{Pid, Signal};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout};

use super::channel::Channel;
use super::key::{WorkerKey, with_spec};
use crate::caches::files::CachedFile;
use crate::cgroups::open_cgroup::OpenCgroup;
use crate::cgroups::pod_cgroups::PodCgroup;
use crate::context::Core;
use crate::drivers::process::{self, Spawned};
use crate::files::work_dirs::WorkDir;
use crate::files::{left_files, unstored};
use crate::launch::{AttemptPaths, job_variables};
use crate::output::streams;
use crate::pod::Pod;
use crate::sandbox::isolation::Isolation;
use crate::supervision::{oom_kills, oom_scores};
use flockwork_io::log::{debug, warn};
use flockwork_io::priority::set_oom_score_adj;
use flockwork_io::procfs::{Stat, Status};
use flockwork_model::attempt::Usage;
use flockwork_model::id::AttemptKey;
use flockwork_model::notes::{Note, NoteKind};
use flockwork_model::pod::PodStart;
use flockwork_model::spec::Spec;

/// How long a worker may take to accept an attempt. Then the attempt gets another process.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(10);

/// How long an idle worker may take to exit, for example to write its buffers. Then it is killed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// A worker creates a file with this name beside its result if it has written files in its own directory.
const WRITTEN_MARKER: &str = "has-written";

/// The parts of a worker that stay the same for all its attempts.
#[derive(Debug)]
pub(super) struct Worker {
    pub(super) key: WorkerKey,
    idle_limit: Duration,
    /// The pod of the first attempt. It holds the OS user and the cache directory.
    first_pod: Arc<Pod>,
    /// The start of that attempt, with an empty spec.
    first_start: PodStart,
    work_dir: Option<WorkDir>,
    /// The attempt that gets the files of the work directory when the worker ends.
    heir: Option<AttemptKey>,
    linked_files: Vec<Arc<CachedFile>>,
    /// The processor time of the attempts that have ended, in milliseconds.
    used_cpu_ms: u64,
}

/// The process of a worker between two attempts.
#[derive(Debug)]
pub(super) struct WaitingProcess {
    pub(super) group: Pid,
    pub(super) control: Option<PodCgroup>,
    pub(super) channel: Arc<Channel>,
}

/// A paused worker.
#[derive(Debug)]
pub(super) struct IdleWorker {
    pub(super) worker: Worker,
    process: WaitingProcess,
    pub(super) resident_bytes: u64,
    pub(super) ends_at: Instant,
}

impl Worker {
    /// Takes over the work directory of the first attempt.
    pub(super) fn new(core: &Core, pod: &Arc<Pod>, start: &PodStart, key: WorkerKey, idle_limit: Duration) -> Self {
        core.workers.add_living(start.key, pod.sandbox.user());
        Self {
            key,
            idle_limit,
            first_pod: Arc::clone(pod),
            first_start: with_spec(start, Spec::default()),
            work_dir: pod.take_work_dir(),
            heir: None,
            linked_files: std::mem::take(&mut *pod.linked_files.lock()),
            used_cpu_ms: 0,
        }
    }

    /// Moves the result into a work directory of the attempt, where the node looks for it. Blocks.
    fn move_result(&self, core: &Core, pod: &Pod, spec: &Spec) -> io::Result<()> {
        if pod.result_file().is_none() {
            let taken = core.work_dirs.take(spec);
            pod.keep_work_dir(taken.map_err(|_| io::Error::other("the node cannot create a directory"))?);
        }
        let Some((from, to)) = self.work_dir.as_ref().map(WorkDir::result_file).zip(pod.result_file()) else {
            return Ok(());
        };
        // A link is moved as it is. The reader of the result refuses links, and the files of other users.
        fs::rename(from, to).or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) })
    }

    /// Makes the first attempt that reports written files the heir, so that its note lets clients ask for them. Blocks.
    fn choose_heir(&mut self, pod: &Pod, key: AttemptKey) {
        let marker = self.work_dir.as_ref().map(|dir| dir.result_file().with_file_name(WRITTEN_MARKER));
        if self.heir.is_none() && marker.is_some_and(|marker| marker.symlink_metadata().is_ok()) {
            self.heir = Some(key);
            self.dir_with_files().into_iter().for_each(|dir| unstored::record_warm(&self.first_pod, key, dir.path()));
            let name = short_id(key);
            let text =
                format!("its files stay on its node: `flockwork fetch {name}` copies them after its worker has ended");
            pod.add_note(Note::new(NoteKind::KeptFiles, text));
        }
    }

    /// A worker that has started elsewhere has only temporary files in its work directory.
    fn dir_with_files(&self) -> Option<&WorkDir> {
        self.work_dir.as_ref().filter(|dir| self.first_pod.facts.cwd.get() == Some(&dir.own()))
    }

    /// Keeps the new and changed files of the ended worker for its heir. Returns a note if there are any.
    async fn keep_files(&self, core: &Arc<Core>) -> Option<Note> {
        let (heir, work_dir) = self.heir.zip(self.dir_with_files())?;
        let name = short_id(heir);
        Box::pin(left_files::keep_in(core, &self.first_pod, work_dir.path().to_owned(), heir, &name)).await
    }

    /// Whether the next job would get the same shared data and the same cache directory. Blocks.
    fn is_up_to_date(&self, core: &Core) -> bool {
        self.has_current_cache(core) && !self.linked_files.iter().any(|file| file.was_written())
    }

    pub(super) fn has_current_cache(&self, core: &Core) -> bool {
        self.first_pod.cache_dir.get().is_none_or(|dir| core.caches.people.is_current(dir))
    }

    /// Pauses the process, and stores what the attempt has used. Blocks.
    fn pause(mut self, pod: &Pod, process: WaitingProcess) -> IdleWorker {
        let leader = process.group;
        // An error means that the worker has ended, which the next attempt notices.
        let _ = rustix::process::kill_process_group(leader, Signal::STOP);
        set_oom_score_adj(leader, oom_scores::OF_IDLE_WORKER);
        let stat = Stat::of(leader);
        let ticks = stat.as_ref().and_then(Stat::cpu_ticks_with_children);
        let cpu_ms = ticks.map(|ticks| ticks * 1_000 / rustix::param::clock_ticks_per_second());
        self.used_cpu_ms = cpu_ms.unwrap_or(self.used_cpu_ms);
        let peak_memory_bytes = Status::of(leader).and_then(|status| status.peak_resident_bytes());
        // Otherwise `usage` is set only when the process has ended.
        let _ = pod.facts.usage.set(Usage { cpu_ms, peak_memory_bytes });
        // This resets the peak for the next attempt.
        write_setting(leader, "clear_refs", "5");
        let pages = stat.and_then(|stat| stat.resident_pages()).unwrap_or(0);
        let (resident_bytes, ends_at) = (pages * rustix::param::page_size() as u64, Instant::now() + self.idle_limit);
        IdleWorker { worker: self, process, resident_bytes, ends_at }
    }

    /// Frees the work directory and the OS user, after the process has ended.
    async fn remove(self, core: &Arc<Core>) {
        if let Some(work_dir) = self.work_dir {
            remove_work_dir(core, work_dir).await;
        }
        core.workers.remove_living(self.first_start.key);
        core.reaping.escape_search.notify_one();
    }
}

fn short_id(key: AttemptKey) -> String {
    format!("{:.12}", key.job.to_string())
}

/// Gives the result of an attempt to its pod. If `process` waits, the worker becomes idle. Otherwise it has ended.
pub(super) async fn conclude(
    core: &Arc<Core>,
    pod: &Arc<Pod>,
    start: &PodStart,
    mut worker: Worker,
    process: Option<WaitingProcess>,
) {
    let ended_pod = Arc::clone(pod);
    let key = start.key;
    let (shared, pod, submission) = (Arc::clone(core), Arc::clone(pod), Arc::clone(&start.submission));
    let concluding = spawn_blocking(move || {
        let moved = worker.move_result(&shared, &pod, &submission.spec);
        if let Err(error) = &moved {
            pod.add_note(Note::new(NoteKind::LostResult, format!("its result is lost: {error}")));
        }
        pod.linked_files.lock().extend(worker.linked_files.iter().cloned());
        let may_stay = moved.is_ok() && worker.is_up_to_date(&shared) && !oom_kills::is_victim(&shared, &pod);
        match process {
            Some(process) => {
                worker.choose_heir(&pod, key);
                (Some((worker.pause(&pod, process), may_stay)), None)
            }
            None => (None, Some(worker)),
        }
    });
    // This fails only if the runtime shuts down. The guard then ends the process.
    let Ok((idle, ended)) = concluding.await else { return };
    match idle {
        Some((idle, true)) => super::pool::add(core, idle),
        Some((idle, false)) => drop(super::pool::end(core, idle)),
        None => {}
    }
    if let Some(mut worker) = ended {
        // After a crash or a time limit, the worker could not report its files.
        worker.heir.get_or_insert(key);
        if let Some(note) = worker.keep_files(core).await {
            ended_pod.add_note(note);
        }
        worker.remove(core).await;
    }
}

impl IdleWorker {
    /// Offers an attempt to the worker. `inputs` are the attempt's own files. If the worker does not accept, it ends.
    pub(super) async fn hand_over(
        self,
        core: &Arc<Core>,
        pod: &Arc<Pod>,
        start: &PodStart,
        inputs: Vec<PathBuf>,
    ) -> Option<(Worker, Spawned)> {
        let (shared, own_pod, own_start) = (Arc::clone(core), Arc::clone(pod), start.clone());
        let sending = spawn_blocking(move || {
            let sent = self.send_attempt(&shared, &own_pod, &own_start, &inputs);
            (self, sent)
        });
        let (idle, sent) = sending.await.ok()?;
        let accepted = async {
            let sent = sent.inspect_err(|error| debug!(%error, "a worker cannot get an attempt")).ok()?;
            timeout(ACCEPT_TIMEOUT, idle.process.channel.read_byte()).await.ok()?.ok().map(|_| sent)
        };
        let Some((outputs, watched)) = pod.stop.run_until_cancelled(accepted).await.flatten() else {
            // The worker may have accepted at the last moment, and must not run beside the next process of the attempt.
            let _ = super::pool::end(core, idle).await;
            return None;
        };
        let Self { worker, process: WaitingProcess { group, control, channel }, .. } = idle;
        if let Some(rights) = worker.first_pod.sandbox.rights() {
            pod.sandbox.set_user(rights.clone());
        }
        if let Some(count) = core.cgroups.oom_kills.recent_count() {
            // No process was started for this pod, so `memory_kills` is not set yet.
            let _ = pod.facts.memory_kills.set(count);
        }
        if let Some(surroundings) = worker.first_pod.entrance.surroundings.get() {
            pod.entrance.surroundings.get_or_init(|| Arc::clone(surroundings));
        }
        pod.worker.attach(channel, worker.used_cpu_ms);
        pod.session.mark_started();
        let mut spawned = Spawned::new(group, None, outputs, control);
        spawned.watched = watched;
        Some((worker, spawned))
    }

    /// Returns the node's ends of the outputs, and the control group if the monitor must watch it. Blocks.
    fn send_attempt(
        &self,
        core: &Core,
        pod: &Pod,
        start: &PodStart,
        inputs: &[PathBuf],
    ) -> io::Result<([OwnedFd; 2], Option<OpenCgroup>)> {
        let (Self { worker, process, .. }, spec) = (self, &start.submission.spec);
        let work_dir = worker.work_dir.as_ref().filter(|_| worker.is_up_to_date(core));
        let work_dir = work_dir.ok_or_else(|| io::Error::other("the files of the worker are out of date"))?;
        let count = || core.sandboxing.output_threads.count_of(spec.submitted_by.as_deref(), core.config.slots);
        let threads = worker.first_pod.sandbox.user().map(|_| count().ok_or(ErrorKind::QuotaExceeded)).transpose()?;
        let [stdout, stderr] = streams::outputs(threads, worker.first_pod.sandbox.user())?;
        let stdin = streams::input(spec.stdin.as_ref().map_or(&[][..], |stdin| &stdin.0))?;
        let mut files = vec![stdin.into(), stdout.1, stderr.1];
        for path in inputs {
            let file = fs::File::open(path)?;
            // Through an open directory, a job could leave its private mounts.
            if !fs::symlink_metadata(path)?.is_file() {
                return Err(io::Error::other("an input of the attempt is no regular file"));
            }
            files.push(file.into());
        }
        let places = AttemptPaths {
            checkpoint: work_dir.checkpoint_file(),
            result: work_dir.result_file(),
            tmp: work_dir.own(),
        };
        process.channel.send_attempt(&job_variables(core, pod, start, places), &files)?;
        set_oom_score_adj(process.group, oom_scores::of_job(spec, pod.sandbox.isolation()));
        rustix::process::kill_process_group(process.group, Signal::CONT)?;
        let control = process.control.as_ref().filter(|_| pod.sandbox.isolation() >= Isolation::Apart);
        let watched = control.and_then(PodCgroup::unified_dir).and_then(|dir| OpenCgroup::open(dir).ok());
        Ok(([stdout.0, stderr.0], watched))
    }

    /// Asks the worker to exit, kills it after [`EXIT_TIMEOUT`], and removes all that it leaves.
    pub(super) async fn end(self, core: Arc<Core>) {
        let Self { worker, process: WaitingProcess { group, control, channel }, .. } = self;
        channel.close();
        // An error means that the worker has ended.
        let _ = rustix::process::kill_process_group(group, Signal::CONT);
        let _ = timeout(EXIT_TIMEOUT, process::wait_for_exit(group)).await;
        process::kill(group);
        let mut spawned = Spawned::without_outputs(group, control);
        spawned.is_idle_worker = true;
        process::supervise(&core, &worker.first_pod, &worker.first_start, spawned).await;
        // The heir has ended, so only the log can say this.
        if let Some(note) = worker.keep_files(&core).await.filter(|note| note.kind == NoteKind::DeletedFiles) {
            warn!(%note, "cannot keep the files of a worker");
        }
        worker.remove(&core).await;
    }
}

pub(super) async fn remove_work_dir(core: &Core, work_dir: WorkDir) {
    let pools = Arc::clone(&core.work_dirs);
    if let Ok(Err(error)) = spawn_blocking(move || pools.private.give_back(work_dir)).await {
        warn!(%error, "cannot remove the work directory of a worker");
    }
}

/// Writes a file in `/proc/PID`. A worker also runs without these settings, so errors are ignored. Blocks.
fn write_setting(process: Pid, file: &str, value: &str) {
    let _ = fs::write(format!("/proc/{}/{file}", process.as_raw_nonzero()), value);
}
