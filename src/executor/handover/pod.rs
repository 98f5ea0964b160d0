//! Converts a supervised pod to a part of the handover's record, and back.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};

use rustix::process::Pid;
use serde::{Deserialize, Serialize};

use super::FreezeError;
use crate::caches::files::handover::{FilesByPath, hold};
use crate::cgroups::node_cgroup::Tick;
use crate::cgroups::open_cgroup::OpenCgroup;
use crate::context::Core;
use crate::drivers::process::Spawned;
use crate::files::outputs::MatchingInputs;
use crate::files::work_dirs::WorkDir;
use crate::launch::account::{Rights, RightsIds};
use crate::launch::pod_access::ApiToken;
use crate::output::log::CarriedLog;
use crate::output::streams::{self, PausedCopier};
use crate::pod::{Pod, PodFacts};
use crate::pod_api::CarriedSession;
use crate::sandbox::isolation::Isolation;
use crate::supervision::activity::CarriedActivity;
use crate::supervision::run::run_pod;
use crate::tunnels::entrance::Surroundings;
use flockwork_io::handover::{Descriptor, Descriptors};
use flockwork_io::isolated_users::is_isolated_user;
use flockwork_io::log::warn;
use flockwork_model::id::AttemptKey;
use flockwork_model::id::Fence;
use flockwork_model::job::Submission;
use flockwork_model::notes::Note;
use flockwork_model::pod::PodStart;
use flockwork_model::wire::Stream;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct CarriedPod {
    key: AttemptKey,
    #[serde(with = "flockwork_model::encoding::nested_submission")]
    submission: Arc<Submission>,
    pub(super) process: u32,
    /// Standard input, both outputs, the job's pipes behind copied outputs, and the lock of the user.
    files: [Option<Descriptor>; 6],
    input_offset: usize,
    peak_memory_bytes: u64,
    since: Tick,
    session: CarriedSession,
    log: CarriedLog,
    activity: CarriedActivity,
    surroundings: Arc<Surroundings>,
    user: Option<RightsIds>,
    api_token: Option<String>,
    work_dir: Option<PathBuf>,
    cache_dir: Option<PathBuf>,
    linked_files: Vec<PathBuf>,
    mounted_trees: BTreeMap<PathBuf, PathBuf>,
    inputs: Option<MatchingInputs>,
    continues: bool,
    is_swept: bool,
    memory_kills: Option<u64>,
    #[serde(default)]
    out_of_memory: Option<String>,
    #[serde(default)]
    notes: Vec<Note>,
    displaced: Option<String>,
    lost_checkpoint: Option<String>,
    #[serde(default)]
    fetching_ms: Option<u64>,
}

/// The files that [`CarriedPod::files`] names.
pub(super) type PodFiles = [Option<OwnedFd>; 6];

impl CarriedPod {
    /// The patterns name each field, so that a new one does not compile without a decision. Blocks.
    pub(super) fn of(
        key: AttemptKey,
        pod: &Pod,
        copiers: &[Option<PausedCopier>; 2],
        files: &mut Descriptors,
        cached: &mut FilesByPath,
    ) -> Result<Self, FreezeError> {
        let Pod {
            since,
            session,
            facts,
            log,
            swept,
            sandbox,
            api_token,
            cache_dir,
            linked_files,
            has_intact_data: _,
            mounted_trees,
            activity,
            entrance,
            matching_inputs,
            fetching_ms,
            supervised,
            continues,
            work_dir,
            // The new binary makes these again, or carried pods have none.
            requested_at: _,
            stop: _,
            stop_fetch: _,
            token: _,
            worker: _,
            rank: _,
            outputs: _,
            checkpoints: _,
            is_recovered: _,
            // The next start of the node saves the path anew.
            checkpoint_path: _,
        } = pod;
        let PodFacts {
            memory_kills,
            notes,
            displaced,
            lost_checkpoint,
            out_of_memory,
            cwd: _,
            // Only the end of the pod needs these.
            has_reached_limit: _,
            killed_processes: _,
            usage: _,
            ended_at: _,
        } = facts;
        let running = supervised.process.lock().zip(entrance.surroundings.get().cloned());
        let (process, surroundings) = running.ok_or(FreezeError::Busy(Vec::new()))?;
        let stdin = supervised.input.lock().upgrade().map(|pipe| files.add(pipe)).transpose()?;
        let [stdout, stderr] = supervised.open_outputs().map(|pipe| pipe.map(|pipe| files.add(pipe)).transpose());
        let [out_source, err_source] =
            copiers.each_ref().map(|it| it.as_ref().map(|it| files.add(&it.source)).transpose());
        let user_lock = sandbox.user_lock().map(|lock| files.add(lock)).transpose()?;
        Ok(Self {
            key,
            submission: Arc::clone(&entrance.submission),
            process: process.as_raw_nonzero().get().cast_unsigned(),
            files: [stdin, stdout?, stderr?, out_source?, err_source?, user_lock],
            input_offset: supervised.input_offset.load(Relaxed),
            peak_memory_bytes: supervised.samples.peak_bytes.load(Relaxed),
            since: *since,
            session: session.hand_over(pod.spec().timeout),
            log: log.hand_over(),
            activity: activity.hand_over(),
            surroundings,
            user: sandbox.rights().map(Rights::to_ids),
            api_token: api_token.get().map(ApiToken::hand_over),
            work_dir: work_dir.lock().as_ref().map(|dir| dir.path().to_owned()),
            cache_dir: cache_dir.get().map(|dir| dir.files()),
            linked_files: linked_files.lock().iter().map(|file| hold(cached, file)).collect(),
            mounted_trees: mounted_trees.lock().iter().map(|(at, tree)| (at.clone(), hold(cached, tree))).collect(),
            inputs: matching_inputs.get().cloned(),
            continues: *continues,
            fetching_ms: *fetching_ms.lock(),
            is_swept: swept.load(Relaxed),
            memory_kills: memory_kills.get().copied(),
            out_of_memory: out_of_memory.get().cloned(),
            notes: notes.lock().clone(),
            displaced: displaced.get().cloned(),
            lost_checkpoint: lost_checkpoint.get().cloned(),
        })
    }

    pub(super) fn open(&self, files: &Descriptors) -> io::Result<PodFiles> {
        let mut opened = PodFiles::default();
        for (file, name) in opened.iter_mut().zip(self.files) {
            *file = name.map(|name| files.get(name)).transpose()?;
        }
        Ok(opened)
    }

    /// Registers the pod, and supervises it again. Blocks.
    pub(super) fn adopt(self, core: &Arc<Core>, files: PodFiles, cached: &FilesByPath) {
        let ([stdin, stdout, stderr, out_source, err_source, user_lock], key) = (files, self.key);
        // Only the launch needs the fence, the checkpoint, the threads and the flow.
        let start = PodStart {
            key,
            number: self.activity.number,
            fence: Fence::new(self.activity.number, key.claim.actor.node),
            submission: self.submission,
            checkpoint: None,
            stored_checkpoint: None,
            saved_files: Vec::new(),
            gpus: Some(self.activity.gpus.clone()),
            rank: None,
            threads: None,
            flow: None,
        };
        let (mut pod, spec) = (core.new_pod(&start), &start.submission.spec);
        (pod.since, pod.continues, pod.swept) = (self.since, self.continues, self.is_swept.into());
        pod.facts = PodFacts {
            memory_kills: once(self.memory_kills),
            out_of_memory: once(self.out_of_memory),
            notes: self.notes.into(),
            cwd: self.surroundings.cwd.clone().into(),
            displaced: once(self.displaced),
            lost_checkpoint: once(self.lost_checkpoint),
            ..PodFacts::default()
        };
        *pod.fetching_ms.get_mut() = self.fetching_ms;
        pod.matching_inputs = once(self.inputs);
        pod.supervised.input_offset = self.input_offset.into();
        pod.supervised.samples.peak_bytes = self.peak_memory_bytes.into();
        pod.api_token = once(self.api_token.and_then(|text| ApiToken::adopt(&text, &core.config, key.job, spec)));
        pod.cache_dir = once(self.cache_dir.and_then(|files| core.caches.people.find(&files)));
        *pod.work_dir.get_mut() = self.work_dir.map(WorkDir::kept);
        pod.linked_files.get_mut().extend(self.linked_files.iter().filter_map(|path| cached.get(path).cloned()));
        let trees = self.mounted_trees.into_iter().filter_map(|(at, tree)| Some((at, cached.get(&tree).cloned()?)));
        pod.mounted_trees.get_mut().extend(trees);
        pod.session.adopt(self.session);
        pod.log.adopt(self.log);
        pod.activity.adopt(self.activity);
        if let Some(rights) = self.user.map(Rights::of_ids) {
            if is_isolated_user(rights.identity.uid) {
                pod.sandbox.keep_user_lock(user_lock.map(File::from));
                pod.sandbox.announce_user(rights.identity.uid, spec.submitted_by.clone());
            }
            pod.sandbox.set_user(rights);
        }
        let control = self.surroundings.cgroup.clone();
        pod.entrance.surroundings = self.surroundings.into();
        let is_watched = pod.sandbox.isolation() >= Isolation::Apart;
        let watched = control.as_ref().filter(|_| is_watched).and_then(|it| OpenCgroup::open(it.unified_dir()?).ok());
        let outputs = [(Stream::Stdout, stdout, out_source), (Stream::Stderr, stderr, err_source)];
        let outputs =
            outputs.map(|(stream, pipe, source)| pipe.map(|pipe| continue_output(core, &pod, stream, pipe, source)));
        let Some((group, pod)) = Pid::from_raw(self.process.cast_signed()).zip(core.registry.add(key, pod)) else {
            return;
        };
        core.reaping.children.adopt(self.process);
        core.reaping.guard.add(group, None);
        let mut spawned = Spawned::adopted(group, stdin, outputs, control);
        // The earlier monitor may have paused the job.
        spawned.watched = watched.inspect(|group| group.set_paused(false));
        core.tasks.spawn(run_pod(Arc::clone(core), pod, start, Some(Ok(spawned))));
    }
}

/// Returns the pipe that the node reads from now on. If a thread has copied from `source`, a new one takes its place.
fn continue_output(core: &Core, pod: &Pod, stream: Stream, pipe: OwnedFd, source: Option<OwnedFd>) -> OwnedFd {
    let Some(source) = source else { return pipe };
    let mut copied = Vec::new();
    let read = File::from(pipe).read_to_end(&mut copied);
    if let Err(error) = read.and(pod.log.append(stream, &copied)) {
        warn!(%error, "cannot store the output of a pod from before the restart");
    }
    let count = core.sandboxing.output_threads.count_of(pod.spec().submitted_by.as_deref(), u16::MAX.into());
    // Without a thread, the node rather reads the job's pipe itself than end the job.
    count.and_then(|count| streams::adopt(count, &source).ok()).unwrap_or(source)
}

fn once<T>(value: Option<T>) -> OnceLock<T> {
    value.map_or_else(OnceLock::new, OnceLock::from)
}
