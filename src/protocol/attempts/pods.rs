//! Tracks the pods of this node, and the attempts that wait for their checkpoint before they start.

use std::collections::BTreeMap;
use std::time::Duration;

use flockwork_model::blob::BlobRef;
use flockwork_model::crowding::MemoryKill;
use flockwork_model::end_cause::EndCause;
use flockwork_model::id::{AttemptKey, Dot, ObjectId};
use flockwork_model::notes::{Note, NoteKind};
use flockwork_model::report::Checkpoint;
use flockwork_model::service::{MAX_SERVICES, ServiceInstance};
use flockwork_model::time::Moment;
use flockwork_model::time_spent::FileTimes;
use flockwork_model::timeouts::EXCLUSIVE_START_TIMEOUT;

use crate::lifecycle::PodState;

/// Longest wait of an attempt for its checkpoint. After that it starts without the checkpoint.
pub const CHECKPOINT_FETCH_TIMEOUT: Duration = Duration::from_secs(20);

/// The pods that this node runs or is about to start, by the claims of their attempts.
#[derive(Debug, Default)]
pub struct Pods {
    pods: BTreeMap<Dot, Pod>,
    /// Claims that start as soon as their checkpoint has arrived, or at this time without it.
    waiting: BTreeMap<Dot, (ObjectId, Moment)>,
}

/// A pod that this node runs or is about to start.
#[derive(Debug)]
pub struct Pod {
    job: ObjectId,
    state: PodState,
    /// When this node decided to start the pod.
    pub decided: Moment,
    /// Why the pod was told to end; empty if it was not.
    pub ended_because: &'static str,
    /// The chain length of the checkpoint with which the pod started.
    pub resumed: Option<u32>,
    /// The number of the attempt whose checkpoint was missing when the pod started.
    began_without: Option<u32>,
    /// The checkpoint that the pod has yet to read.
    unread_checkpoint: Option<BlobRef>,
    /// The network services that the pod offers. Empty until the executor has checked them.
    pub services: Vec<ServiceInstance>,
    /// Whether the pod gives way to jobs that are not preemptible.
    pub is_preemptible: bool,
    /// When the pod started or last saved a checkpoint.
    pub saved_at: Moment,
    /// Why the pod ends, if its exit does not say that. Of several causes, the first one counts.
    pub(crate) cause: Option<EndCause>,
    /// The claim of the attempt whose checkpoint the pod gets.
    pub(crate) continues: Option<Dot>,
    pub(crate) file_times: Option<FileTimes>,
    /// Present if the pod has lost a process, because its machine ran out of memory.
    pub(crate) memory_kill: Option<MemoryKill>,
    /// The time limit, once it has differed from that of the spec.
    pub changed_timeout: Option<Option<Duration>>,
    /// The number of the pod's rank, or 0 if its attempt is no round.
    pub rank: usize,
}

impl Pods {
    /// Adds a pod that is about to start. It continues from the `saved` checkpoint if this node has its content.
    pub fn start(&mut self, now: Moment, key: AttemptKey, saved: Option<&Checkpoint>, has_content: bool) {
        let checkpoint = saved.filter(|_| has_content);
        let pod = Pod {
            job: key.job,
            state: PodState::Running,
            decided: now,
            ended_because: "",
            resumed: checkpoint.map(|checkpoint| checkpoint.chain),
            began_without: saved.filter(|_| !has_content).map(|saved| saved.number),
            unread_checkpoint: checkpoint.map(|checkpoint| checkpoint.blob),
            services: Vec::new(),
            is_preemptible: false,
            saved_at: now,
            cause: None,
            continues: checkpoint.map(|checkpoint| checkpoint.claim),
            file_times: None,
            memory_kill: None,
            changed_timeout: None,
            rank: 0,
        };
        self.pods.insert(key.claim, pod);
    }

    /// Marks a pod as ending. Returns the attempt, if it has a pod.
    pub fn end(&mut self, claim: Dot, reason: &'static str) -> Option<AttemptKey> {
        let pod = self.pods.get_mut(&claim)?;
        (pod.state, pod.ended_because) = (PodState::Ending, reason);
        Some(AttemptKey { job: pod.job, claim })
    }

    /// Like [`end`](Self::end), with a cause. `reason` is for people.
    pub(crate) fn stop(&mut self, claim: Dot, cause: EndCause, reason: &'static str) -> Option<AttemptKey> {
        self.pods.get_mut(&claim)?.cause.get_or_insert(cause);
        self.end(claim, reason)
    }

    /// Whether the pod is from before the restart of this node, and its files are being stored.
    pub(crate) fn is_recovering(&self, claim: Dot) -> bool {
        self.pods.get(&claim).is_some_and(|pod| pod.cause == Some(EndCause::NodeLost))
    }

    pub fn remove(&mut self, claim: Dot) -> Option<Pod> {
        self.pods.remove(&claim)
    }

    pub fn get(&self, claim: Dot) -> Option<&Pod> {
        self.pods.get(&claim)
    }

    pub fn get_mut(&mut self, claim: Dot) -> Option<&mut Pod> {
        self.pods.get_mut(&claim)
    }

    pub fn state(&self, claim: Dot) -> PodState {
        self.pods.get(&claim).map_or(PodState::None, |pod| pod.state)
    }

    /// Returns the claims that have a pod, with their jobs.
    pub fn iter(&self) -> impl Iterator<Item = AttemptKey> + '_ {
        self.pods.iter().map(|(claim, pod)| AttemptKey { job: pod.job, claim: *claim })
    }

    /// Whether any attempt of the job has a pod. The search is linear, but a machine runs few pods at once.
    pub fn runs(&self, job: ObjectId) -> bool {
        self.pods.values().any(|pod| pod.job == job)
    }

    /// Returns the services of all pods: the first one of each pod, then the second ones, and so on. So a pod with many
    /// services displaces no other pod from a list that has a limit.
    pub fn services(&self) -> impl Iterator<Item = &ServiceInstance> {
        (0..MAX_SERVICES).flat_map(|number| self.pods.values().filter_map(move |pod| pod.services.get(number)))
    }

    /// Returns the checkpoints that pods of the job have yet to read. The record may refer to newer ones by now.
    pub fn unread_checkpoints(&self, job: ObjectId) -> impl Iterator<Item = BlobRef> + '_ {
        self.pods.values().filter(move |pod| pod.job == job).filter_map(|pod| pod.unread_checkpoint)
    }

    /// Notes that the pod has read its checkpoint, or does not start any more.
    pub fn release_checkpoint(&mut self, claim: Dot) {
        self.pods.get_mut(&claim).and_then(|pod| pod.unread_checkpoint.take());
    }

    /// Returns why a pod must not start after all, although its claim is on disk now. Either the pod was told to end in
    /// the meantime, which the IO layer ignored because no pod existed yet. Or the job is exclusive and the start comes
    /// too late.
    pub fn reason_not_to_start(&self, now: Moment, claim: Dot, is_exclusive: bool) -> Option<&'static str> {
        let pod = self.pods.get(&claim)?;
        let is_overdue = is_exclusive && now.since(pod.decided) > EXCLUSIVE_START_TIMEOUT;
        match pod.state {
            PodState::Ending => Some(pod.ended_because),
            PodState::None | PodState::Running => {
                is_overdue.then_some("the node or its disk was frozen before the start")
            }
        }
    }

    /// Returns a note if the pod starts without the checkpoint of its job.
    pub fn start_note(&self, claim: Dot) -> Option<Note> {
        let number = self.pods.get(&claim)?.began_without?;
        let text = format!("started from the beginning: no live node has the checkpoint of attempt {number}");
        Some(Note::new(NoteKind::LostCheckpoint, text))
    }

    /// Whether an attempt must wait for its checkpoint: the checkpoint may still arrive, and the attempt has not waited
    /// for [`CHECKPOINT_FETCH_TIMEOUT`].
    pub fn waits_for_checkpoint(&mut self, now: Moment, key: AttemptKey, may_arrive: bool) -> bool {
        let until = self.waiting.get(&key.claim).map_or(now + CHECKPOINT_FETCH_TIMEOUT, |(_, until)| *until);
        if may_arrive && until > now {
            self.waiting.insert(key.claim, (key.job, until));
            return true;
        }
        self.waiting.remove(&key.claim);
        false
    }

    pub fn waiting_of(&self, job: ObjectId) -> Vec<Dot> {
        self.waiting.iter().filter(|(_, (of, _))| *of == job).map(|(claim, _)| *claim).collect()
    }

    /// Returns when the next attempt starts without its checkpoint.
    pub fn poll_timeout(&self) -> Option<Moment> {
        self.waiting.values().map(|(_, until)| *until).min()
    }

    /// Returns the attempts that have waited too long for their checkpoint.
    pub fn overdue(&self, now: Moment) -> Vec<AttemptKey> {
        let overdue = self.waiting.iter().filter(|(_, (_, until))| *until <= now);
        overdue.map(|(claim, (job, _))| AttemptKey { job: *job, claim: *claim }).collect()
    }

    pub fn stop_waiting(&mut self, claim: Dot) {
        self.waiting.remove(&claim);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flockwork_model::id::{Actor, Generation, NodeId};

    const NOW: Moment = Moment::START;

    fn key(counter: u64) -> AttemptKey {
        let actor = Actor { node: NodeId(1), generation: Generation(1) };
        AttemptKey { job: ObjectId(7), claim: Dot { actor, counter } }
    }

    #[test]
    fn pod_that_was_stopped_early_or_is_late_does_not_start() {
        let mut pods = Pods::default();
        pods.start(NOW, key(1), None, false);
        let late = NOW + EXCLUSIVE_START_TIMEOUT * 2;
        assert_eq!(pods.reason_not_to_start(late, key(1).claim, false), None);
        assert!(pods.reason_not_to_start(late, key(1).claim, true).is_some());
        assert_eq!(pods.end(key(1).claim, "stopped"), Some(key(1)));
        assert_eq!(pods.reason_not_to_start(NOW, key(1).claim, false), Some("stopped"));
        assert_eq!((pods.end(key(2).claim, "stopped"), pods.state(key(2).claim)), (None, PodState::None));
    }

    #[test]
    fn pod_with_many_services_displaces_no_other_pod() {
        let service = |port| ServiceInstance { name: "web".to_owned(), port, job: ObjectId(7), is_healthy: true };
        let mut pods = Pods::default();
        for (counter, count) in [(1, MAX_SERVICES as u16), (2, 2)] {
            pods.start(NOW, key(counter), None, false);
            let pod = pods.get_mut(key(counter).claim).unwrap();
            pod.services = (0..count).map(|number| service(100 * counter as u16 + number)).collect();
        }
        let first: Vec<u16> = pods.services().take(4).map(|service| service.port).collect();
        assert_eq!((first, pods.services().count()), (vec![100, 200, 101, 201], MAX_SERVICES + 2));
    }

    #[test]
    fn attempt_waits_a_limited_time_for_its_checkpoint() {
        let (mut pods, later) = (Pods::default(), NOW + CHECKPOINT_FETCH_TIMEOUT);
        assert!(!pods.waits_for_checkpoint(NOW, key(1), false));
        assert!(pods.waits_for_checkpoint(NOW, key(1), true));
        assert!(pods.waits_for_checkpoint(NOW + Duration::from_secs(1), key(1), true));
        assert_eq!((pods.poll_timeout(), pods.waiting_of(ObjectId(7))), (Some(later), vec![key(1).claim]));
        assert_eq!(pods.overdue(later), [key(1)]);
        assert!(!pods.waits_for_checkpoint(later, key(1), true));
        assert_eq!(pods.poll_timeout(), None);
    }
}
