//! Hands the running pods over to the next binary of this process, which adopts them.
//!
//! - Only a process that is being supervised is carried, so there is one state to restore.
//! - A frozen executor moves no byte of a pod, and neither signals nor reaps one. Dropping [`Frozen`] undoes that.
//! - The new binary changes nothing before [`Executor::adopt`] has started a guard. So the old one can still come back.
//! - A guard watches the pods at all times.

mod pod;
mod supervised;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use rustix::process::{Pid, Signal, WaitOptions};
use serde::{Deserialize, Serialize};
use tokio::sync::OwnedRwLockWriteGuard;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use self::pod::{CarriedPod, PodFiles};
pub(crate) use self::supervised::{Gate, Supervised};
use crate::Executor;
use crate::ExecutorStart;
use crate::caches::files::handover::{CarriedCache, FilesByPath};
use crate::context::{Core, Places};
use crate::files::work_dirs::{CarriedPool, WorkDirPool};
use crate::output::streams::PausedCopier;
use crate::pod::Pod;
use crate::pod_api::{CarriedEndpoint, Pause};
use flockwork_io::handover::{Descriptors, Record};
use flockwork_io::procfs::{self, Stat};
use flockwork_model::id::AttemptKey;

/// How long new requests to the pod API wait for the open ones. Released clients give up after 90 s.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(20);

/// How long a pipe may take to come to rest.
const PIPE_TIMEOUT: Duration = Duration::from_secs(2);

/// Why the executor was not frozen. Its pods go on.
#[derive(Debug, thiserror::Error)]
pub enum FreezeError {
    /// These jobs are starting, saving or ending. A later call may succeed.
    #[error("jobs are starting, saving or ending")]
    Busy(Vec<String>),
    #[error(transparent)]
    Failed(#[from] io::Error),
}

/// The record of an executor, which stays true while this value exists. Dropping it can block on the pipe of a job.
#[derive(Debug)]
pub struct Frozen {
    _locks: (OwnedRwLockWriteGuard<()>, Pause, FilesByPath),
    pub record: Record,
    pub files: Descriptors,
    pods: Vec<PausedPod>,
}

impl Frozen {
    pub fn pods(&self) -> usize {
        self.pods.len()
    }
}

type PausedPod = (AttemptKey, Arc<Pod>, [Option<PausedCopier>; 2]);

#[derive(Debug, Serialize, Deserialize)]
struct Carried {
    places: Places,
    endpoint: CarriedEndpoint,
    guard: Option<u32>,
    work_dirs: Vec<CarriedPool>,
    cache: CarriedCache,
    pods: Vec<CarriedPod>,
}

/// The pods that a restarted executor has yet to adopt.
#[derive(Debug)]
pub struct Adoption {
    carried: Carried,
    files: Vec<PodFiles>,
    /// The child processes of the old binary that are no pods.
    helpers: Vec<Pid>,
}

impl Executor {
    /// Holds all pods still, and describes them. The caller starts no pod meanwhile, and has none that cannot be carried.
    #[inline(never)]
    pub fn freeze(&self) -> BoxFuture<'_, Result<Frozen, FreezeError>> {
        Box::pin(async move {
            let core = Arc::clone(&self.core);
            check_pods(&core, |pod| pod.supervised.process.lock().is_none())?;
            crate::drivers::workers::end_all(&core).await;
            let pause = timeout(PAUSE_TIMEOUT, core.pod_api.pause()).await;
            check_pods(&core, |pod| pod.session.is_uploading())?;
            let pause = pause.map_err(|_| FreezeError::Busy(Vec::new()))?;
            // A thread can deliver its buffer only while the node reads, so the gate closes later.
            let mut pods = Vec::new();
            for (key, pod) in core.registry.keys().into_iter().filter_map(|key| Some((key, core.registry.get(key)?))) {
                let copiers = pause_copiers(Arc::clone(&core), &pod).await;
                let copiers = copiers.ok_or_else(|| FreezeError::Busy(vec![shown_id(key, &pod)]))?;
                pods.push((key, pod, copiers));
            }
            let gate = timeout(PIPE_TIMEOUT, Arc::clone(&core.gate).write_owned()).await;
            let gate = gate.map_err(|_| FreezeError::Busy(Vec::new()))?;
            let describe = move || {
                let (mut files, mut cached) = (Descriptors::default(), FilesByPath::new());
                let record = Record::new(&describe(&core, &pods, &mut files, &mut cached)?)?;
                Ok(Frozen { _locks: (gate, pause, cached), record, files, pods })
            };
            spawn_blocking(describe).await.map_err(io::Error::other)?
        })
    }

    /// Like [`start`](Self::start), with the record of a frozen executor. This process must have started no other one yet.
    pub(crate) async fn start_after(
        start: ExecutorStart,
        (record, files): (&Record, &Descriptors),
    ) -> io::Result<(Self, Adoption)> {
        let carried: Carried = record.read()?;
        let core = Core::start(start, Some((&carried.places, carried.endpoint.open(files)?)))?;
        core.docker.check().await;
        let is_helper = |process: &Pid| {
            Stat::of(*process).and_then(|stat| stat.parent()) == Some(std::process::id())
                && carried.pods.iter().all(|pod| pod.process.cast_signed() != process.as_raw_nonzero().get())
        };
        let helpers = procfs::processes().map(|(process, _)| process).filter(is_helper).collect();
        let files = carried.pods.iter().map(|pod| pod.open(files)).collect::<io::Result<_>>()?;
        Ok((Self::of(core), Adoption { carried, files, helpers }))
    }

    /// Supervises the pods again, and replaces the guard. The caller may then close the files of the record.
    ///
    /// # Errors
    /// No guard can start. Nothing has changed.
    pub async fn adopt(&self, Adoption { carried, files, helpers }: Adoption) -> io::Result<()> {
        let core = Arc::clone(&self.core);
        if let Some(guard) = core.reaping.guard.get() {
            core.keep_guard(Arc::clone(guard), guard.start()?);
        }
        flockwork_io::handover::confirm();
        flockwork_io::crash_points::pass_step("restart-guard");
        let adopt = move || {
            core.work_dirs.all().zip(carried.work_dirs).for_each(|(pool, carried)| pool.adopt(carried));
            let cached = core.caches.files.adopt(carried.cache);
            carried.pods.into_iter().zip(files).for_each(|(pod, files)| pod.adopt(&core, files, &cached));
            for helper in helpers {
                let reap = move || {
                    _ = rustix::io::retry_on_intr(|| rustix::process::waitpid(Some(helper), WaitOptions::empty()));
                };
                if carried.guard == Some(helper.as_raw_nonzero().get().cast_unsigned()) {
                    // The old guard would take the end of its pipe for the death of the node.
                    let _ = rustix::process::kill_process(helper, Signal::KILL);
                    reap();
                } else {
                    // Without the thread, the process stays a zombie.
                    let _ = std::thread::Builder::new().name("reaper".to_owned()).spawn(reap);
                }
            }
        };
        spawn_blocking(adopt).await.map_err(io::Error::other)?;
        self.start_background_tasks();
        Ok(())
    }

    /// Lets adopted pods report again. Call this when the node reaches the replicas of their jobs.
    pub fn accept_reports(&self) {
        self.core.pod_api.begin_to_accept();
    }
}

fn shown_id(key: AttemptKey, pod: &Pod) -> String {
    pod.entrance.submission.task_of.map_or_else(|| key.job.to_string(), |task| task.to_string())
}

fn check_pods(core: &Core, is_busy: impl Fn(&Pod) -> bool) -> Result<(), FreezeError> {
    let pods = core.registry.keys().into_iter().filter_map(|key| Some((key, core.registry.get(key)?)));
    let busy: Vec<String> = pods.filter(|(_, pod)| is_busy(pod)).map(|(key, pod)| shown_id(key, &pod)).collect();
    if busy.is_empty() { Ok(()) } else { Err(FreezeError::Busy(busy)) }
}

async fn pause_copiers(core: Arc<Core>, pod: &Pod) -> Option<[Option<PausedCopier>; 2]> {
    let pipes = pod.supervised.open_outputs();
    let pause = move || {
        pipes.map(|pipe| pipe.map_or(Ok(None), |pipe| core.sandboxing.output_threads.pause(pipe, PIPE_TIMEOUT)))
    };
    let [stdout, stderr] = timeout(PIPE_TIMEOUT, spawn_blocking(pause)).await.ok()?.ok()?;
    Some([stdout.ok()?, stderr.ok()?])
}

fn describe(
    core: &Core,
    pods: &[PausedPod],
    files: &mut Descriptors,
    cached: &mut FilesByPath,
) -> Result<Carried, FreezeError> {
    let pods = pods.iter().map(|(key, pod, copiers)| CarriedPod::of(*key, pod, copiers, files, cached));
    Ok(Carried {
        pods: pods.collect::<Result<_, _>>()?,
        places: Places {
            origin: core.origin.clone(),
            pod_cgroups: core.cgroups.of_pods.clone(),
            node_cgroup: core.cgroups.of_node.clone(),
        },
        endpoint: core.pod_api.hand_over(files)?,
        guard: core.reaping.guard.get().map_or(Ok(None), |guard| guard.hand_over(files))?,
        work_dirs: core.work_dirs.all().map(WorkDirPool::hand_over).collect(),
        cache: core.caches.files.hand_over(cached),
    })
}
