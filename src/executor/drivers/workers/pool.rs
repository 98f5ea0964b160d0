//! `Workers` holds the idle workers of a node, and decides when they end.
//!
//! | an idle worker ends if | the node checks this |
//! |---|---|
//! | its idle limit has passed | regularly |
//! | its client needs it no more | on request |
//! | its token was revoked, or its cache directory was retired | regularly |
//! | the node has more than [`MAX_IDLE_PER_SLOT`] for each slot | when a worker becomes idle |
//! | its memory and the reservations of jobs exceed what the node offers | before a job starts, and regularly |
//! | less than a tenth of the machine's memory would stay available | the same |
//! | the kernel has killed a job for lack of memory | at the end of that job |
//! | its job had GPUs or named resources, and another kind of job needs some | before that job starts |
//!
//! The worker that has been idle longest ends first.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};
use tokio_util::task::TaskTracker;

use super::key::{WorkerKey, needs_devices};
use super::worker::{IdleWorker, Worker};
use crate::context::Core;
use crate::launch::account::Identity;
use flockwork_io::machine::Machine;
use flockwork_model::id::AttemptKey;
use flockwork_model::job::CacheKey;
use flockwork_model::pod::PodStart;
use flockwork_model::resources::Memory;

/// With two, two programs can take turns at all slots.
const MAX_IDLE_PER_SLOT: usize = 2;

/// The time between two regular checks. They run only while a worker is idle.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// How long a job or a shutdown waits for the end of workers. A killed process can hang in the kernel.
const END_TIMEOUT: Duration = Duration::from_secs(10);

/// The workers of one executor.
#[derive(Debug)]
pub(crate) struct Workers {
    state: Mutex<State>,
    machine: Mutex<Machine>,
    /// Idle workers leave this much of the machine's memory available.
    spare_bytes: u64,
    /// The memory that the node offers to jobs.
    offered_bytes: u64,
    /// The memory that running pods have reserved.
    reserved_bytes: AtomicU64,
    ending: TaskTracker,
}

#[derive(Debug, Default)]
struct State {
    /// The newest one is last.
    idle: Vec<IdleWorker>,
    /// The user ids of all workers, also of busy and ending ones, by the attempt in their marker.
    living: BTreeMap<AttemptKey, Option<u32>>,
    is_checked: bool,
}

/// Counts the memory of a pod as reserved until it is dropped.
#[derive(Debug)]
pub(crate) struct ReservedMemory<'a>(&'a Workers, u64);

impl Drop for ReservedMemory<'_> {
    fn drop(&mut self) {
        self.0.reserved_bytes.fetch_sub(self.1, Ordering::Relaxed);
    }
}

impl Workers {
    pub(crate) fn new(machine: Machine, offered: Memory) -> Self {
        let total_bytes = machine.capacity().memory.bytes;
        Self {
            state: Mutex::default(),
            machine: Mutex::new(machine),
            spare_bytes: total_bytes / 10,
            offered_bytes: if offered.bytes > 0 { offered.bytes } else { total_bytes },
            reserved_bytes: AtomicU64::new(0),
            ending: TaskTracker::new(),
        }
    }

    /// Whether a worker has the marker of this attempt.
    pub(crate) fn has_marker(&self, key: AttemptKey) -> bool {
        self.state.lock().living.contains_key(&key)
    }

    /// Whether a worker runs as this user, which is not that of the node.
    pub(crate) fn has_user(&self, uid: u32) -> bool {
        self.state.lock().living.values().any(|user| *user == Some(uid))
    }

    pub(super) fn add_living(&self, marker: AttemptKey, user: Option<Identity>) {
        self.state.lock().living.insert(marker, user.map(|user| user.uid));
    }

    pub(super) fn remove_living(&self, marker: AttemptKey) {
        self.state.lock().living.remove(&marker);
    }

    pub(super) fn has_idle(&self, key: &WorkerKey) -> bool {
        self.state.lock().idle.iter().any(|idle| idle.worker.key == *key)
    }

    /// Takes the newest worker that fits. So surplus workers reach their idle limit.
    pub(super) fn take(&self, key: &WorkerKey) -> Option<IdleWorker> {
        let idle = &mut self.state.lock().idle;
        Some(idle.remove(idle.iter().rposition(|idle| idle.worker.key == *key)?))
    }

    /// Takes the workers whose memory is needed. `new_bytes` are reserved, and not in use yet. The newest worker with the key
    /// `spared` stays, because it is a part of this reservation.
    fn take_for_memory(&self, new_bytes: u64, spared: Option<&WorkerKey>) -> Vec<IdleWorker> {
        let available = self.machine.lock().sample().memory_available_bytes;
        let [offered, reserved] = [self.offered_bytes, self.reserved_bytes.load(Ordering::Relaxed)];
        let idle = &mut self.state.lock().idle;
        let kept = idle.iter().rposition(|idle| Some(&idle.worker.key) == spared).map(|at| idle.remove(at));
        let resident: u64 = idle.iter().map(|idle| idle.resident_bytes).sum();
        let beyond_offer = reserved.saturating_add(resident).saturating_sub(offered);
        let mut missing = beyond_offer.max(new_bytes.saturating_add(self.spare_bytes).saturating_sub(available));
        let is_needed = |idle: &mut IdleWorker| {
            let is_needed = missing > 0;
            missing = missing.saturating_sub(idle.resident_bytes);
            is_needed
        };
        let taken = idle.extract_if(.., is_needed).collect();
        idle.extend(kept);
        taken
    }

    fn take_where(&self, condition: impl Fn(&IdleWorker) -> bool) -> Vec<IdleWorker> {
        self.state.lock().idle.extract_if(.., |idle| condition(idle)).collect()
    }
}

/// Keeps a worker for later attempts.
pub(super) fn add(core: &Arc<Core>, worker: IdleWorker) {
    let mut state = core.workers.state.lock();
    state.idle.push(worker);
    if state.idle.len() > MAX_IDLE_PER_SLOT * core.config.slots as usize {
        drop(end(core, state.idle.remove(0)));
    }
    if !std::mem::replace(&mut state.is_checked, true) {
        core.tasks.spawn(keep_checking(Arc::clone(core)));
    }
}

/// Ends a worker in a task of its own.
pub(super) fn end(core: &Arc<Core>, worker: IdleWorker) -> JoinHandle<()> {
    core.tasks.spawn(core.workers.ending.track_future(worker.end(Arc::clone(core))))
}

/// Ends all idle workers. Returns the memory that the machine has available, and the memory of these workers.
pub(crate) fn end_idle(core: &Arc<Core>) -> (u64, u64) {
    let available_bytes = core.workers.machine.lock().sample().memory_available_bytes;
    let mut idle_bytes = 0;
    for worker in core.workers.take_where(|_| true) {
        idle_bytes += worker.resident_bytes;
        drop(end(core, worker));
    }
    (available_bytes, idle_bytes)
}

/// Ends workers, and waits until their memory is free.
async fn end_and_wait(core: &Arc<Core>, workers: Vec<IdleWorker>) {
    let _ = timeout(END_TIMEOUT, join_all(workers.into_iter().map(|worker| end(core, worker)))).await;
}

async fn keep_checking(core: Arc<Core>) {
    while timeout(CHECK_INTERVAL, core.tasks.closing.cancelled()).await.is_err() {
        let (workers, now) = (&core.workers, Instant::now());
        let is_obsolete = |worker: &Worker| worker.key.is_revoked(&core) || !worker.has_current_cache(&core);
        let mut due = workers.take_where(|idle| idle.ends_at <= now || is_obsolete(&idle.worker));
        due.extend(workers.take_for_memory(0, None));
        end_and_wait(&core, due).await;
        let mut state = workers.state.lock();
        if state.idle.is_empty() {
            state.is_checked = false;
            return;
        }
    }
}

/// Ends the idle workers whose memory or devices an attempt needs. The attempt must hold the result until its end.
pub(crate) async fn make_room<'a>(core: &'a Arc<Core>, start: &PodStart) -> ReservedMemory<'a> {
    let (workers, spec) = (&core.workers, &start.submission.spec);
    workers.reserved_bytes.fetch_add(spec.memory.bytes, Ordering::Relaxed);
    let reserved = ReservedMemory(workers, spec.memory.bytes);
    if (spec.memory.bytes > 0 || needs_devices(spec)) && !workers.state.lock().idle.is_empty() {
        let due = {
            let key = WorkerKey::of(core, start);
            let has_devices =
                |idle: &IdleWorker| idle.worker.key.has_devices() && Some(&idle.worker.key) != key.as_ref();
            let mut due = workers.take_where(|idle| needs_devices(spec) && has_devices(idle));
            due.extend(workers.take_for_memory(spec.memory.bytes, key.as_ref()));
            due
        };
        Box::pin(end_and_wait(core, due)).await;
    }
    reserved
}

impl crate::Executor {
    /// Ends the idle workers whose [spec](flockwork_model::spec::Spec::of_worker) has this hash.
    pub async fn end_workers(&self, spec: CacheKey) {
        end_and_wait(&self.core, self.core.workers.take_where(|idle| idle.worker.key.hash_of_spec() == spec)).await;
    }
}

/// Ends all workers, after the last pod has ended.
#[inline(never)]
pub(crate) fn end_all(core: &Arc<Core>) -> BoxFuture<'_, ()> {
    Box::pin(async move {
        core.workers.take_where(|_| true).into_iter().for_each(|worker| drop(end(core, worker)));
        core.workers.ending.close();
        let _ = timeout(END_TIMEOUT, core.workers.ending.wait()).await;
    })
}
