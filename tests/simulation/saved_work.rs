//! Checks that jobs never lose or replace saved checkpoints.
//!
//! The checkpoints of one job are ordered, as in the merge of records. Four checks cover one promise:
//!
//! - No record on a disk is replaced by one with an older checkpoint.
//! - An attempt begins with the checkpoint that its owner knew, or with a newer one.
//! - A checkpoint that was acknowledged to its pod is the start of every later attempt, and all nodes know it in the
//!   end.
//! - An owner that answers clients never shows an older checkpoint than before.
//!
//! Exceptions:
//!
//! - During a fault, and for [`FAULT_EFFECT_TIMEOUT`] after it, an attempt may begin without a checkpoint whose holders
//!   are all down or unreachable. An owner may then show an older checkpoint, because there may be two owners.
//! - A node that need not keep a record may drop it when other nodes have it. A node that was cut off may then send it
//!   an older copy.

use std::collections::BTreeMap;
use std::time::Duration;

use flockwork_model::attempt::Attempt;
use flockwork_model::blob::{BlobId, BlobRef};
use flockwork_model::id::{Dot, ObjectId};
use flockwork_model::job::Job;
use flockwork_model::report::Checkpoint;
use flockwork_protocol::peer::Peer;

use crate::network::short;
use crate::world::World;

/// How long after a fault an attempt may begin without a checkpoint that the fault made unreachable. It covers the time
/// until the claim, and the time for which an executor waits for its checkpoint.
const FAULT_EFFECT_TIMEOUT: Duration = Duration::from_secs(40);

/// The checkpoints that the checks compare with.
#[derive(Debug, Default)]
pub struct SavedWork {
    /// Every checkpoint that was ever written to a disk, by its content.
    known: BTreeMap<BlobId, Checkpoint>,
    /// The newest checkpoint of each job that was acknowledged to a pod as stored.
    safe: BTreeMap<ObjectId, Checkpoint>,
    /// The newest checkpoint of each job that an owner showed to a client.
    told: BTreeMap<ObjectId, Checkpoint>,
}

impl SavedWork {
    /// Forgets the checkpoints of a job whose id now stands for another job. This happens if its key was submitted
    /// again after the record expired. It also happens if both sides of a network partition used the key, and one of
    /// the two jobs was sealed.
    pub fn forget(&mut self, job: ObjectId) {
        self.safe.remove(&job);
        self.told.remove(&job);
    }

    /// Notes that enough disks have this checkpoint, and that its pod has received the confirmation.
    pub fn mark_stored(&mut self, job: ObjectId, content: BlobId) {
        let newest = self.safe.get(&job);
        if let Some(checkpoint) =
            self.known.get(&content).filter(|checkpoint| newest.is_none_or(|safe| safe < checkpoint))
        {
            self.safe.insert(job, checkpoint.clone());
        }
    }
}

impl World {
    /// Compares a record with the copy that it replaces on a disk, just before the write.
    pub fn check_checkpoint_not_replaced(&mut self, node: usize, record: &Job) {
        if let Some(checkpoint) = record.checkpoint() {
            self.saved_work.known.entry(checkpoint.blob.id).or_insert_with(|| checkpoint.clone());
        }
        let hour = self.local_now(node).wall.hour();
        // An expired record no longer counts, because the job may have been submitted again.
        let counts = |before: &&std::sync::Arc<Job>| before.seal.as_ref().is_none_or(|seal| seal.expires_hour >= hour);
        let Some(before) = self.nodes[node].disk.records.get(&record.id).filter(counts) else {
            return;
        };
        const CHECKER: &str = "a checkpoint is never replaced by an older one";
        if record.checkpoint >= before.checkpoint {
            return self.count_judged(CHECKER, usize::from(before.checkpoint.is_some()));
        }
        let place = |saved: Option<&Checkpoint>| saved.map(|saved| (saved.chain, saved.number, saved.serial));
        let (was, is) = (place(before.checkpoint()), place(record.checkpoint()));
        let text = format!("{} on n{node}: {is:?} after {was:?}", short(record.id.0));
        let keeps = |peer: &Peer| {
            let placement = peer.placement();
            placement.active_replicas(placement.partition_of(record.id)).contains(&self.nodes[node].id)
        };
        let is_kept = !self.nodes[node].disk.pending_deletes.contains(&record.id) && self.peer(node).is_some_and(keeps);
        // If a key was used on both sides of a network partition, there are two records, and a seal may end one of
        // them.
        if record.is_final() && before.submission != record.submission {
            self.record_exception(CHECKER, format!("checkpoint of another submission: {text}"));
            self.saved_work.forget(record.id);
        } else if before.checkpoint.as_ref().is_some_and(|saved| self.was_dropped_by_seal(record, saved.claim)) {
            self.record_exception(CHECKER, format!("checkpoint that a seal does not contain: {text}"));
        } else if !is_kept {
            self.record_exception(CHECKER, format!("in a copy that came after the node had dropped its own: {text}"));
        } else {
            self.report_violation(CHECKER, text);
        }
    }

    /// Checks the checkpoint from which a pod is about to continue.
    pub fn check_starts_from_checkpoint(
        &mut self,
        node: usize,
        job: ObjectId,
        claim: Dot,
        begins_with: Option<BlobRef>,
    ) {
        let begins_with = begins_with.and_then(|blob| self.saved_work.known.get(&blob.id)).cloned();
        let text = |saved: &Checkpoint| {
            let place = |saved: &Checkpoint| (saved.chain, saved.number, saved.serial);
            format!(
                "{} by {claim} on n{node} with {:?} of {:?}",
                short(job.0),
                begins_with.as_ref().map(place),
                place(saved)
            )
        };
        let here = self.nodes[node].disk.records.get(&job);
        let owner_knew = here.and_then(|record| record.attempts.get(&claim)).and_then(|it| it.claim.resumed_from);
        let newest_here = here.and_then(|record| record.checkpoint().cloned());
        let is_newest = begins_with.as_ref().map(|saved| saved.chain) >= owner_knew;
        if newest_here.is_some() && is_newest {
            self.count_judged("an attempt continues from the newest checkpoint", 1);
        } else if let Some(saved) = newest_here {
            let has = |at: &usize| self.nodes[*at].disk.blobs.contains_key(&saved.blob.id);
            let any_node_has = self.up().iter().any(has);
            let text = text(&saved);
            // If no running node has the checkpoint any more, the attempt says so itself.
            if has(&node) || (any_node_has && !self.is_or_was_disturbed()) {
                self.report_violation("an attempt continues from the newest checkpoint", text);
            } else {
                self.record_exception("an attempt continues from the newest checkpoint", text);
            }
        }
        if let Some(safe) = self.saved_work.safe.get(&job) {
            let (is_kept, text) = (begins_with.as_ref().is_some_and(|with| with >= safe), text(safe));
            if !self.is_or_was_disturbed() {
                self.check("acknowledged checkpoints are not lost", is_kept, || text);
            } else if !is_kept {
                self.record_exception("acknowledged checkpoints are not lost", format!("at a start: {text}"));
            }
        }
    }

    /// Checks the checkpoint in a job that an owner shows to a client.
    pub fn check_shown_checkpoint(&mut self, node: usize, record: &Job) {
        let before = self.saved_work.told.get(&record.id);
        if before.is_some_and(|before| record.checkpoint().is_none_or(|now| now < before)) {
            let text =
                format!("n{node} shows an older checkpoint of {} than an owner showed before", short(record.id.0));
            if self.is_or_was_disturbed() {
                self.record_exception("a checkpoint is never replaced by an older one", text);
            } else {
                self.report_violation("a checkpoint is never replaced by an older one", text);
            }
        } else if let Some(now) = record.checkpoint() {
            self.saved_work.told.insert(record.id, now.clone());
        }
    }

    /// Checks at the end of a run that every acknowledged checkpoint is known, whatever faults there were.
    pub fn judge_saved_work(&mut self, record: &Job) {
        const CHECKER: &str = "acknowledged checkpoints are not lost";
        let Some(safe) = self.saved_work.safe.get(&record.id) else {
            return;
        };
        let is_kept = record.checkpoint().is_some_and(|now| now >= safe);
        let text = || format!("{} has an older checkpoint at the end", short(record.id.0));
        // The key may have been used again where no node knew of its job. Then the seal of one job ended the other.
        let is_of_another =
            record.is_final() && record.spec().key.is_some() && !record.attempts.contains_key(&safe.claim);
        if !is_kept && (is_of_another || self.was_dropped_by_seal(record, safe.claim)) {
            self.record_exception(CHECKER, text());
        } else {
            self.check(CHECKER, is_kept, text);
        }
    }

    /// Checks at the end of a run that every acknowledged result is known.
    pub fn judge_results(&mut self, record: &Job) {
        let Some(safe) = self.ledger.safe_results.get(&record.id) else {
            return;
        };
        let lost = safe
            .iter()
            .find(|(claim, safe)| record.attempts.get(claim).is_none_or(|attempt| attempt.result < Some(**safe)));
        const CHECKER: &str = "acknowledged results are not lost";
        let Some((claim, _)) = lost else {
            return self.count_judged(CHECKER, 1);
        };
        let text = format!("attempt {claim} of {} has an older result at the end", short(record.id.0));
        if self.was_dropped_by_seal(record, *claim) || (record.is_final() && !record.attempts.contains_key(claim)) {
            self.record_exception(CHECKER, text);
        } else {
            self.report_violation(CHECKER, text);
        }
    }

    /// Whether the record was sealed without what the attempt's executor knew. A seal may drop what only nodes knew
    /// that left, or were forgotten, while they were cut off. Often the executor has not reported the attempt's outcome
    /// either.
    fn was_dropped_by_seal(&self, record: &Job, claim: Dot) -> bool {
        let told_its_end = |attempt: &Attempt| !attempt.is_live() && attempt.outcome.reported_by_executor;
        let is_open = |claim| record.attempts.get(&claim).is_some_and(|attempt| !told_its_end(attempt));
        record.is_final() && (self.overruled_by_seals.contains(&record.id) || is_open(claim))
    }

    fn is_or_was_disturbed(&self) -> bool {
        self.is_disturbed() || self.fault_log.last().is_some_and(|(at, _)| self.now - *at <= FAULT_EFFECT_TIMEOUT)
    }
}
