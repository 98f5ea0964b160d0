//! Holds back effects that promise durability until the node loop has confirmed the commit they depend on.
//!
//! - An effect that promises nothing leaves at once.
//! - An effect that promises that something is stored waits for the commit that contains this change.
//! - At most one commit is in progress. All changes that happen meanwhile go into the next one. This is group commit
//!   without a timer.
//! - Only changes of tasks that hold up no other work wait for a timer, see [`StorageQueue::save_by`].
//! - A failed commit loses nothing: its changes join the next one.

use std::collections::{BTreeMap, VecDeque};

use flockwork_model::blob::BlobId;
use flockwork_model::id::{AttemptKey, NodeId, ObjectId};
use flockwork_model::job::Version;
use flockwork_model::member::NodeInfo;
use flockwork_model::request::Response;
use flockwork_model::time::{Moment, Now};

use super::blobs::{BlobWrite, Blobs};
use super::effect::{Commit, Effect};
use super::records::Records;
use super::replication::MAX_UNCONFIRMED_PUSHES;

/// A commit with this many records waits for no more.
const MAX_DELAYED_RECORDS: usize = 128;

/// With this many effects behind a commit, further acknowledgements are dropped. Their senders push again.
const MAX_WAITING: usize = 100_000;

/// Something that waits to leave the `Peer`. Answers and acknowledgements are completed only when they leave, because
/// the records that they describe may change while they wait.
#[derive(Debug)]
pub enum Outgoing {
    Effect(Effect),
    /// An answer to a client request of this node.
    Answer {
        call: u64,
        response: Response,
    },
    /// The acknowledgement of a push. It covers only records that this node still holds when it leaves.
    Stored {
        to: NodeId,
        seq: u64,
        /// One entry for each record of the push. `None` if this node does not keep the record.
        copies: Vec<Option<StoredHere>>,
    },
}

/// A pushed record that this node has merged.
#[derive(Debug, Clone, Copy)]
pub struct StoredHere {
    pub version: Version,
    /// The ID of the job, or `None` if this node does not hold the record because it has expired.
    pub job: Option<ObjectId>,
}

impl From<Effect> for Outgoing {
    fn from(effect: Effect) -> Self {
        Self::Effect(effect)
    }
}

/// The queue of outgoing effects, with the changes that are not on disk yet.
#[derive(Debug, Default)]
pub struct StorageQueue {
    ready: VecDeque<Outgoing>,
    next_batch: CommitBatch,
    in_progress: Option<(u64, CommitBatch)>,
    committed: u64,
    /// True while the disk is full. No commit leaves until [`resume`](Self::resume) is called.
    commits_paused: bool,
}

/// The changes of one commit, and the effects that wait for it.
#[derive(Debug, Default)]
struct CommitBatch {
    /// Changed or deleted records, with the revision that the commit stores. Contents and revisions are looked up when
    /// the commit leaves.
    changed: BTreeMap<ObjectId, u64>,
    /// Blobs to store or delete, and whether the commit in progress stores the blob.
    blobs: BTreeMap<BlobId, bool>,
    members: Option<Vec<NodeInfo>>,
    waiting: Vec<Outgoing>,
    /// Until when the commit waits for more changes.
    delayed_until: Option<Moment>,
}

impl CommitBatch {
    /// Whether nothing else waits for `outgoing`.
    fn may_delay(&self, outgoing: &Outgoing) -> bool {
        match outgoing {
            // The sender must be able to push a further record, which may be urgent.
            Outgoing::Stored { to: sender, .. } => {
                let is_to_sender = |other: &&Outgoing| matches!(other, Outgoing::Stored { to, .. } if to == sender);
                self.waiting.iter().filter(is_to_sender).count() + 1 < MAX_UNCONFIRMED_PUSHES
            }
            Outgoing::Effect(effect) => matches!(effect, Effect::LogEvent(_) | Effect::ReleaseLog { .. }),
            Outgoing::Answer { .. } => false,
        }
    }

    fn hold(&mut self, outgoing: Outgoing) {
        if self.waiting.len() < MAX_WAITING || !matches!(outgoing, Outgoing::Stored { .. }) {
            self.waiting.push(outgoing);
        }
    }

    fn is_empty(&self) -> bool {
        self.changed.is_empty() && self.blobs.is_empty() && self.members.is_none()
    }
}

/// The records and blobs that a commit has written to disk.
#[derive(Debug, Default)]
pub struct Durable {
    /// The records, with the revision that is on disk now.
    pub records: Vec<(ObjectId, u64)>,
    pub blobs: Vec<BlobId>,
}

impl StorageQueue {
    /// Queues an effect that may leave at once.
    pub fn send(&mut self, outgoing: impl Into<Outgoing>) {
        self.ready.push_back(outgoing.into());
    }

    /// Queues an effect that may leave only when all changes saved so far are on disk.
    pub fn send_when_stored(&mut self, outgoing: impl Into<Outgoing>) {
        let outgoing = outgoing.into();
        if !self.next_batch.is_empty() {
            if self.next_batch.delayed_until.is_some() && !self.next_batch.may_delay(&outgoing) {
                self.end_delay();
            }
            self.next_batch.hold(outgoing);
        } else if let Some((_, batch)) = &mut self.in_progress {
            batch.hold(outgoing);
        } else {
            self.ready.push_back(outgoing);
        }
    }

    /// Adds the record of `job` to the next commit, because it was changed or deleted.
    pub fn save(&mut self, job: ObjectId) {
        self.next_batch.changed.insert(job, 0);
        self.end_delay();
    }

    /// Like [`save`](Self::save), but the commit waits until `deadline` for a change or an answer that is urgent. So the
    /// outcomes of tasks share a commit with the claims of the next tasks.
    pub fn save_by(&mut self, deadline: Moment, job: ObjectId) {
        let batch = &mut self.next_batch;
        let is_first = batch.changed.is_empty() && batch.waiting.is_empty();
        batch.delayed_until = if is_first { Some(deadline) } else { batch.delayed_until.min(Some(deadline)) };
        batch.changed.insert(job, 0);
        if batch.changed.len() >= MAX_DELAYED_RECORDS {
            self.end_delay();
        }
    }

    /// Returns the number of changed records that wait for the next commit.
    pub fn uncommitted(&self) -> usize {
        self.next_batch.changed.len()
    }

    /// Lets the next commit leave without waiting for more changes.
    pub fn end_delay(&mut self) {
        self.next_batch.delayed_until = None;
    }

    /// Returns when a delayed commit is due.
    pub fn poll_timeout(&self) -> Option<Moment> {
        self.next_batch.delayed_until
    }

    pub fn handle_timeout(&mut self, now: Moment) {
        self.next_batch.delayed_until.take_if(|until| *until <= now);
    }

    /// Adds a blob to the next commit, because it arrived or because no record refers to it any more.
    pub fn save_blob(&mut self, id: BlobId) {
        self.next_batch.blobs.insert(id, false);
    }

    /// Adds the members to the next commit, for the next start of the node.
    pub fn save_members(&mut self, members: Vec<NodeInfo>) {
        self.next_batch.members = Some(members);
    }

    /// Returns the next effect that may leave now.
    pub fn poll(&mut self) -> Option<Outgoing> {
        self.ready.pop_front()
    }

    /// Returns the next commit, if there are changes and no commit is in progress. Call this only when no other work is
    /// left, so that the commit contains as many changes as possible.
    pub fn poll_commit(&mut self, now: Now, records: &Records, blobs: &Blobs) -> Option<Commit> {
        let must_wait = self.commits_paused || self.next_batch.delayed_until.is_some();
        if self.in_progress.is_some() || self.next_batch.is_empty() || must_wait {
            return None;
        }
        let mut batch = std::mem::take(&mut self.next_batch);
        let mut commit = Commit { number: self.committed + 1, members: batch.members.clone(), ..Commit::default() };
        for (job, revision) in &mut batch.changed {
            match records.get(*job) {
                Some(held) => {
                    *revision = held.revision;
                    let record = held.record();
                    if record.waits_for_a_time() {
                        commit.known_at.insert(*job, now.wall_at(held.known_since));
                    }
                    commit.put.push(record);
                }
                None => commit.delete.push(*job),
            }
        }
        for (id, stored) in &mut batch.blobs {
            match blobs.pending_write(*id) {
                BlobWrite::Put(blob) => {
                    *stored = true;
                    commit.put_blobs.push(blob);
                }
                BlobWrite::Drop => commit.drop_blobs.push(*id),
                BlobWrite::Nothing => {}
            }
        }
        self.in_progress = Some((commit.number, batch));
        Some(commit)
    }

    /// Handles the end of commit `number`: its changes are on disk, and the effects that waited for it may leave.
    pub fn handle_committed(&mut self, number: u64) -> Durable {
        match self.in_progress.take_if(|(current, _)| *current == number) {
            Some((_, batch)) => {
                self.committed = number;
                self.ready.extend(batch.waiting);
                Durable {
                    records: batch.changed.into_iter().collect(),
                    blobs: batch.blobs.into_iter().filter(|(_, stored)| *stored).map(|(id, _)| id).collect(),
                }
            }
            None => Durable::default(),
        }
    }

    /// Handles the failure of commit `number`, which left the disk unchanged. Its changes join the next commit, which
    /// waits for [`resume`](Self::resume).
    pub fn handle_commit_failed(&mut self, number: u64) {
        if let Some((_, mut batch)) = self.in_progress.take_if(|(current, _)| *current == number) {
            self.committed = number;
            let newer = std::mem::take(&mut self.next_batch);
            batch.changed.extend(newer.changed);
            batch.blobs.extend(newer.blobs);
            batch.blobs.values_mut().for_each(|stored| *stored = false);
            batch.members = newer.members.or(batch.members);
            batch.waiting.extend(newer.waiting);
            self.next_batch = batch;
            self.commits_paused = true;
        }
    }

    /// Allows commits again after a failure.
    pub fn resume(&mut self) {
        self.commits_paused = false;
    }

    /// Whether the present state of the record is on disk.
    pub fn is_stored(&self, job: ObjectId) -> bool {
        let carries = |batch: &CommitBatch| batch.changed.contains_key(&job);
        !carries(&self.next_batch) && !self.in_progress.as_ref().is_some_and(|(_, batch)| carries(batch))
    }

    /// Whether the start of this pod is queued, and no full disk holds it up.
    pub(crate) fn is_about_to_start(&self, key: AttemptKey) -> bool {
        let current = self.in_progress.iter().flat_map(|(_, batch)| &batch.waiting);
        let mut queued = self.ready.iter().chain(current).chain(&self.next_batch.waiting);
        !self.commits_paused
            && queued.any(|it| matches!(it, Outgoing::Effect(Effect::StartPod(start)) if start.key == key))
    }

    /// Removes the starts of pods that wait for a commit, and returns their attempts. Ranks wait only for their starts.
    pub(crate) fn take_waiting_starts(&mut self) -> Vec<AttemptKey> {
        let mut keys = Vec::new();
        for batch in self.in_progress.iter_mut().map(|(_, batch)| batch).chain([&mut self.next_batch]) {
            batch.waiting.retain(|outgoing| {
                let Outgoing::Effect(Effect::StartPod(start)) = outgoing else { return true };
                keys.push(start.key);
                false
            });
            let is_release = |outgoing: &mut Outgoing| matches!(outgoing, Outgoing::Effect(Effect::ReleaseRank { .. }));
            self.ready.extend(batch.waiting.extract_if(.., is_release));
        }
        keys
    }

    /// Returns the records whose present state is not on disk.
    pub fn unsaved(&self) -> impl Iterator<Item = ObjectId> + '_ {
        let current = self.in_progress.iter().flat_map(|(_, batch)| batch.changed.keys());
        self.next_batch.changed.keys().chain(current).copied()
    }

    /// Returns the number of commits that have ended.
    pub(crate) fn commits(&self) -> u64 {
        self.committed
    }

    pub(crate) fn is_committing(&self) -> bool {
        self.in_progress.is_some()
    }

    pub fn is_settled(&self) -> bool {
        self.next_batch.is_empty() && self.in_progress.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delayed_commit_leaves_with_an_urgent_change_an_answer_or_its_timer() {
        let now = Now::default();
        let causes: [fn(&mut StorageQueue); 4] = [
            |queue| {
                for seq in 0..MAX_UNCONFIRMED_PUSHES as u64 {
                    queue.send_when_stored(Outgoing::Stored { to: NodeId(2), seq, copies: Vec::new() });
                }
            },
            |queue| queue.save(ObjectId(2)),
            |queue| queue.send_when_stored(Outgoing::Answer { call: 1, response: Response::NotOwner }),
            |queue| queue.handle_timeout(queue.poll_timeout().unwrap()),
        ];
        for cause in causes {
            let (mut queue, records, blobs) = (StorageQueue::default(), Records::new(1), Blobs::new());
            queue.save_by(now.moment, ObjectId(1));
            assert_eq!(queue.poll_commit(now, &records, &blobs), None);
            cause(&mut queue);
            queue.save_by(now.moment, ObjectId(3));
            assert!(queue.poll_commit(now, &records, &blobs).is_some());
        }
    }
}
