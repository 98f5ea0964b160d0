//! `Replica` waits until enough nodes have stored a record, for a submit, a claim or a pod's report.

use flockwork_model::id::{AttemptKey, Dot, NodeId, ObjectId};
use flockwork_model::job::JobState;
use flockwork_model::member::MemberState;
use flockwork_model::request::{ErrorCode, Receipt, RequestError, SubmitOutcome, Submitted};
use flockwork_model::time::{Moment, Now};

use super::{Replica, ReplicaEvent};
use crate::effect::{Effect, Rejected};
use crate::parts::cluster::Cluster;
use crate::sabotage::Bug;

/// Factor by which the wait for copies of a report exceeds `acknowledge_within`, because a checkpoint can be large.
const ACKNOWLEDGE_TIMEOUT_FACTOR: u32 = 4;

/// A request or action that waits until enough nodes have stored a record.
#[derive(Debug)]
pub(crate) enum CopyWaiter {
    /// One job of a submit.
    Submit {
        submit: u64,
        /// The position of the job in it.
        at: usize,
        existed: bool,
    },
    /// A claim whose executor may start the pod when enough copies exist.
    Claim(Dot),
    /// A report of a pod. The number identifies the answer that the pod waits for.
    Pod(u64),
}

/// A record that is in memory, and perhaps not yet on enough disks.
pub(crate) struct WrittenRecord {
    pub(crate) id: ObjectId,
    pub(crate) revision: u64,
    pub(crate) wanted: u32,
    pub(crate) existed: bool,
}

impl Replica {
    /// Makes sure that the replicas confirm a stored record, so that a submit can wait for them.
    pub(crate) fn ensure_pushed(
        &mut self,
        cluster: &Cluster,
        now: Now,
        id: ObjectId,
        wanted: u32,
        existed: bool,
    ) -> WrittenRecord {
        let revision = self.records.get(id).map_or(0, |held| held.revision);
        if !self.replication.is_spreading(id) {
            let targets = self.targets(cluster, id);
            self.replication.spread(now.moment, id, revision, targets);
        }
        WrittenRecord { id, revision, wanted, existed }
    }

    /// Lets `waiter` wait until `wanted` nodes have stored this revision. The caller then calls [`check_copies`](Self::check_copies).
    pub(crate) fn wait_for_copies(
        &mut self,
        cluster: &Cluster,
        written: &WrittenRecord,
        deadline: Moment,
        waiter: CopyWaiter,
    ) {
        let is_submit = matches!(waiter, CopyWaiter::Submit { .. });
        self.replication.wait(written.id, written.revision, written.wanted, deadline, waiter);
        if self.storage_queue.is_stored(written.id) || is_submit && cluster.has_bug(Bug::AcknowledgeBeforeSync) {
            self.replication.handle_stored_here(written.id, written.revision);
        }
    }

    /// Answers the requests that wait for copies of the record, if there are enough copies or their time is over.
    pub(crate) fn check_copies(&mut self, cluster: &Cluster, now: Now, job: ObjectId) {
        let is_full_time = |node| !cluster.ring().is_part_time(node);
        for waited in self.replication.satisfied_among(now.moment, job, cluster.id(), is_full_time) {
            match waited.token {
                CopyWaiter::Submit { submit, at, existed } => {
                    let outcome = self.submit_outcome(cluster, now, job, waited.replicas, waited.wanted, existed);
                    self.events.push_back(ReplicaEvent::SubmitCopied { submit, at, outcome });
                }
                CopyWaiter::Pod(answer) => self.answer_pod(cluster, job, answer, waited.replicas, waited.wanted),
                CopyWaiter::Claim(claim) => {
                    let has_enough = waited.replicas.len() >= waited.wanted as usize;
                    self.events.push_back(ReplicaEvent::ClaimCopied { key: AttemptKey { job, claim }, has_enough });
                }
            }
        }
        if self.replication.is_complete(job) {
            self.events.push_back(ReplicaEvent::Reconsider(job));
        }
    }

    /// Returns the receipt of a submitted job that has enough copies, or whose time is over.
    fn submit_outcome(
        &self,
        cluster: &Cluster,
        now: Now,
        job: ObjectId,
        replicas: Vec<NodeId>,
        wanted: u32,
        existed: bool,
    ) -> SubmitOutcome {
        let replicas = if cluster.has_bug(Bug::AcknowledgeWithTooFew) {
            self.targets(cluster, job).into_iter().chain([cluster.id()]).collect()
        } else {
            replicas
        };
        let stored = replicas.len() as u32;
        if stored == 0 {
            if self.records.get(job).is_some_and(|held| held.summary.is_file()) {
                if !self.full_disk.is_full() && !self.full_disk.is_nearly_full(now.moment) {
                    return SubmitOutcome::Refused(self.late_write("file"));
                }
                let reason = "no disk has space for it, or no node could write it in time";
                return SubmitOutcome::Refused(RequestError::new(ErrorCode::Full, reason));
            }
            let error = self.late_write("job");
            let hint = "the job may still run: submit it again with the same key to find out";
            return SubmitOutcome::Refused(error.with_hint(hint));
        }
        let state = self.records.get(job).map_or(JobState::Pending, |held| held.state());
        let receipt = Receipt { stored, wanted, replicas };
        SubmitOutcome::Written(Submitted { id: job, state, existed, receipt })
    }

    /// The code of this error is `full` for both causes, so the message names the cause.
    pub(super) fn late_write(&self, kind: &str) -> RequestError {
        let cause = if self.full_disk.is_full() { "a disk is full" } else { "the disks are slow" };
        let error = RequestError::late_write(kind);
        RequestError { message: format!("{cause}: {}", error.message), ..error }
    }

    /// Answers a pod when enough nodes have stored its report, or when the time is over. The copy on a part-time node is
    /// an additional one, because that node may vanish at any time.
    pub(crate) fn answer_when_copied(&mut self, cluster: &Cluster, now: Now, job: ObjectId, answer: u64) {
        let Some(revision) = self.records.get(job).map(|held| held.revision) else {
            return;
        };
        let partition = self.records.partition_of(job);
        let has_replicas = !cluster.ring().active_replicas(partition).is_empty();
        let wanted = cluster.ring().copies_for_safety(partition) + u32::from(cluster.is_part_time() && has_replicas);
        let deadline = now.moment + cluster.config().timing.acknowledge_within * ACKNOWLEDGE_TIMEOUT_FACTOR;
        self.replication.wait(job, revision, wanted, deadline, CopyWaiter::Pod(answer));
        self.check_copies(cluster, now, job);
    }

    /// Answers a pod with the nodes that have stored its report. It is an error if there are none.
    ///
    /// Replicas that have fallen silent during the wait are no longer wanted. Otherwise a job that checks the answer would
    /// end at the beginning of each loss of network.
    fn answer_pod(&mut self, cluster: &Cluster, job: ObjectId, answer: u64, replicas: Vec<NodeId>, wanted: u32) {
        let is_alive = |node: &&NodeId| cluster.view().get(node).is_some_and(|it| it.state == MemberState::Alive);
        let in_reach = cluster.ring().active_replicas(self.records.partition_of(job)).iter().filter(is_alive).count();
        let in_reach = in_reach + usize::from(cluster.is_part_time());
        let (stored, wanted) = (replicas.len() as u32, wanted.min(in_reach.max(1) as u32));
        let result = if stored == 0 { Err(Rejected::NotStored) } else { Ok(Receipt { stored, wanted, replicas }) };
        self.storage_queue.send(Effect::AnswerPod { answer, result });
    }
}
