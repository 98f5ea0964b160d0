//! Knows the running pods of an executor, and reports their events to the node.
//!
//! A pod leaves the registry and is reported as ended in one step. So all ends were reported when the registry is empty.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::cgroups::node_cgroup::Tick;
use super::output::log::AttemptLog;
use super::pod::Pod;
use super::supervision::activity::PodsUse;
use crate::PodEvents;
use flockwork_io::clock;
use flockwork_io::log::error;
use flockwork_model::id::{AttemptKey, ObjectId};
use flockwork_model::pod::{PodArtifacts, PodEnd, PodEvent};

#[derive(Debug)]
pub(super) struct Registry {
    state: Mutex<State>,
    events: PodEvents,
    /// Notified when the last pod has ended.
    idle: Notify,
}

#[derive(Debug, Default)]
struct State {
    pods: BTreeMap<AttemptKey, Arc<Pod>>,
    /// Logs of ended attempts, until their last bytes are stored with the job.
    ended: BTreeMap<AttemptKey, Arc<AttemptLog>>,
    shutting_down: bool,
    /// The time of the last [`Registry::take_use`], and the use by the pods that have ended since.
    use_taken_at: Option<Instant>,
    use_of_ended: PodsUse,
}

impl Registry {
    pub(super) fn new(events: PodEvents) -> Self {
        Self { state: Mutex::default(), events, idle: Notify::new() }
    }

    /// Adds a pod. Returns `None` if the pod must not start.
    pub(super) fn add(&self, key: AttemptKey, pod: Pod) -> Option<Arc<Pod>> {
        let pod = Arc::new(pod);
        let mut state = self.state.lock();
        if state.shutting_down {
            pod.session.revoke();
            let end = PodEnd::NodeCannotStart { reason: "this node is shutting down".to_owned() };
            self.report(PodEvent::Ended { key, at: clock::wall(), end, left: Box::default() });
            return None;
        }
        if state.pods.contains_key(&key) {
            pod.session.revoke();
            error!(?key, "ignored a second start of a running pod; the first one continues");
            return None;
        }
        state.pods.insert(key, Arc::clone(&pod));
        Some(pod)
    }

    /// Removes a pod, and reports its end.
    pub(super) fn retire(&self, pod: &Pod, key: AttemptKey, end: PodEnd, left: PodArtifacts) {
        let mut state = self.state.lock();
        state.pods.remove(&key);
        if let Some(since) = state.use_taken_at {
            state.use_of_ended.cpu_ms +=
                pod.activity.cpu_ms_until_end(since, left.usage.and_then(|usage| usage.cpu_ms));
        }
        if pod.log.lengths() != [0, 0] {
            state.ended.insert(key, Arc::clone(&pod.log));
        }
        pod.session.report_start();
        let at = pod.facts.ended_at.get().copied().unwrap_or_else(clock::wall);
        self.report(PodEvent::Ended { key, at, end, left: Box::new(left) });
        if state.pods.is_empty() {
            self.idle.notify_waiters();
        }
    }

    /// Returns what the pods have used since the last call.
    pub(super) fn take_use(&self) -> PodsUse {
        let mut state = self.state.lock();
        let now = Instant::now();
        let since = state.use_taken_at.replace(now).unwrap_or(now);
        let mut sum = std::mem::take(&mut state.use_of_ended);
        for (key, pod) in &state.pods {
            pod.activity.add_use_since(*key, since, &mut sum);
        }
        sum
    }

    /// Removes a pod of a sequence that has not started. The first pod of the sequence must still be in the registry.
    pub(super) fn postpone(&self, pod: &Pod, key: AttemptKey) {
        pod.session.revoke();
        self.state.lock().pods.remove(&key);
        self.report(PodEvent::Postponed { key });
    }

    pub(super) fn report(&self, event: PodEvent) {
        self.events.send(event);
    }

    pub(super) fn events(&self) -> PodEvents {
        self.events.clone()
    }

    /// Stops all pods, and refuses further ones.
    pub(super) fn stop_all(&self) {
        let mut state = self.state.lock();
        state.shutting_down = true;
        for pod in state.pods.values() {
            pod.stop.cancel();
            pod.rank.iter().for_each(|rank| rank.released.cancel());
        }
    }

    pub(super) async fn wait_until_idle(&self) {
        loop {
            let mut idle = std::pin::pin!(self.idle.notified());
            idle.as_mut().enable();
            if self.count() == 0 {
                return;
            }
            idle.await;
        }
    }

    pub(super) fn get(&self, key: AttemptKey) -> Option<Arc<Pod>> {
        self.state.lock().pods.get(&key).cloned()
    }

    pub(super) fn contains(&self, key: AttemptKey) -> bool {
        self.state.lock().pods.contains_key(&key)
    }

    /// Whether a pod meets the condition. The registry is locked during the check.
    pub(super) fn any(&self, condition: impl Fn(&Arc<Pod>) -> bool) -> bool {
        self.state.lock().pods.values().any(condition)
    }

    pub(super) fn count(&self) -> usize {
        self.state.lock().pods.len()
    }

    pub(super) fn pods(&self) -> Vec<Arc<Pod>> {
        self.state.lock().pods.values().cloned().collect()
    }

    pub(super) fn keys(&self) -> Vec<AttemptKey> {
        self.state.lock().pods.keys().copied().collect()
    }

    /// No process of a running pod started before this time.
    pub(super) fn earliest_start(&self) -> Option<Tick> {
        self.state.lock().pods.values().map(|pod| pod.since).min()
    }

    /// The log of a running attempt, or of an ended one whose log was not released yet.
    pub(super) fn log_of(&self, key: AttemptKey) -> Option<Arc<AttemptLog>> {
        let state = self.state.lock();
        state.pods.get(&key).map(|pod| &pod.log).or_else(|| state.ended.get(&key)).cloned()
    }

    pub(super) fn take_ended_log(&self, key: AttemptKey) -> Option<Arc<AttemptLog>> {
        self.state.lock().ended.remove(&key)
    }

    /// Forgets the ended attempts of a job, and marks its running pods as swept. Returns whether it has running pods.
    pub(super) fn sweep(&self, job: ObjectId) -> bool {
        let mut state = self.state.lock();
        let mut is_running = false;
        for (_, pod) in state.pods.iter().filter(|(key, _)| key.job == job) {
            pod.swept.store(true, Ordering::Relaxed);
            is_running = true;
        }
        state.ended.retain(|key, _| key.job != job);
        is_running
    }
}
