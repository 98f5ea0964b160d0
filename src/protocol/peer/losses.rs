//! `Peer` marks attempts on absent nodes as lost, and holds back jobs whose copies may be old.
//!
//! [`Absences`](super::super::absences::Absences) and [`OldCopies`](super::super::old_copies::OldCopies) decide. This
//! file passes the members to them, and carries out what follows.

use std::collections::BTreeSet;
use std::sync::Arc;

use flockwork_model::attempt::LostMark;
use flockwork_model::features::{PROTECTED_ATTEMPTS_LEVEL, lowest_level_of_all};
use flockwork_model::id::{AttemptKey, Dot, NodeId, ObjectId};
use flockwork_model::job::Job;
use flockwork_model::member::{NodeInfo, PartitionSet};
use flockwork_model::sharing::Sharing;
use flockwork_model::spec::OnPartition;
use flockwork_model::time::Now;

use super::Peer;
use crate::absences::{Concerned, Evidence};
use crate::lifecycle::returned_executors;
use crate::sabotage::Bug;

impl Peer {
    pub(super) fn reconcile_open_jobs(&mut self, concerned: Concerned) {
        let has_run = |job: &ObjectId| self.records.get(*job).is_some_and(|held| held.summary.has_attempts());
        let is_concerned = |job: &ObjectId| concerned == Concerned::AllJobs || has_run(job);
        self.jobs_to_reconcile.extend(self.records.open().iter().copied().filter(is_concerned));
    }

    /// Returns the members to save for the next start. Its own info has its clock, and the members to await.
    pub(super) fn members_to_save(&self) -> Vec<NodeInfo> {
        let mut members = self.membership.remembered();
        let live = members.iter().map(|member| member.node).filter(|node| self.membership.is_live(*node));
        let outlasting = live.filter(|node| self.is_leaving && !self.ring.is_part_time(*node));
        let awaited: BTreeSet<NodeId> = self.old_copies.own().chain(outlasting).collect();
        let mut own = NodeInfo {
            awaited: Some(awaited),
            held_partitions: PartitionSet::default(),
            ..self.membership.me().clone()
        };
        own.load.sharing = Some(Arc::new(Sharing { saved_clock: Some(self.clock.to_save()), ..Sharing::default() }));
        members.push(own);
        members
    }

    /// Returns [`Claim::majority`](flockwork_model::attempt::Claim::majority) for the next attempt of the job.
    pub(super) fn majority_for_claim(&self, record: &Job) -> Option<bool> {
        let spec = record.spec();
        let is_protected = spec.on_partition == OnPartition::Run
            && spec.lost_after.is_none_or(|wait| !wait.is_zero())
            && lowest_level_of_all(self.membership.view()) >= PROTECTED_ATTEMPTS_LEVEL;
        let has_majority = self.absences.has_majority() && !record.has_provisional_loss();
        is_protected.then_some(has_majority || self.sabotage.has(Bug::TrustMinority))
    }

    /// Whether this side has no majority, and a side that has one may know the job, its array or its schedule.
    pub(super) fn is_from_before_cut(&self, job: ObjectId) -> bool {
        let is_known = |job| {
            let held = self.records.get(job);
            held.is_some_and(|held| self.absences.other_side_may_know(&held.record(), held.known_since))
        };
        let array = || Some(self.records.get(job)?.record().submission.task_of?.array);
        self.absences.may_have_other_side() && (is_known(job) || array().is_some_and(is_known))
    }

    /// Whether a failure of this attempt would be [one while cut off](flockwork_model::attempt::Attempt::failed_cut_off).
    /// A job without any lost attempt to spare must not run again.
    pub(super) fn would_fail_cut_off(&self, key: AttemptKey) -> bool {
        let held = self.records.get(key.job).filter(|_| self.absences.may_have_other_side());
        let Some(record) = held.map(|held| held.record()).filter(|record| record.spec().lost_limit > 0) else {
            return false;
        };
        let attempt = record.attempts.get(&key.claim);
        // After a restart, all members are suspected until they have answered.
        if attempt.is_some_and(|it| it.claim.executor != self.me) && self.absences.down().is_empty() {
            return false;
        }
        attempt.is_some_and(|attempt| attempt.cut_off || attempt.claim.majority == Some(true))
            || self.is_from_before_cut(key.job)
    }

    pub(super) fn mark_lost(&mut self, now: Now, job: ObjectId, lost: Vec<(Dot, String)>, mark: LostMark) {
        for (claim, reason) in lost {
            // This node is about to report the attempt, which may have succeeded.
            if self.pods.is_recovering(claim) {
                continue;
            }
            if !self.may_decide(job) {
                return;
            }
            let record = self.records.get(job).map(|held| held.record());
            let is_live = record.is_some_and(|record| record.attempts.get(&claim).is_some_and(|it| it.is_live()));
            self.counters.lost += u64::from(is_live);
            let mark = if self.sabotage.has(Bug::TrustMinority) { LostMark::Firm } else { mark };
            self.write(now, job, |record, dot| record.mark_lost(dot, claim, mark, now.wall, reason));
        }
    }

    /// Collects what the owner needs to decide about the attempts without a report:
    ///
    /// - An executor that is back gets the record, so that it can refute its mark.
    /// - An executor that is down is probed more often than other down members, so that its return is noticed in time.
    /// - Members are asked whether they are in reach, if too few are known to miss an executor.
    pub(super) fn inquire_about_executors(&mut self, now: Now, record: &Job) {
        let returned: Vec<NodeId> = returned_executors(record, self.membership.view()).collect();
        for node in returned.iter().filter(|node| **node != self.me.node) {
            self.replication.push_once(record.id, *node);
        }
        let mut is_waiting = !returned.is_empty();
        for attempt in record.unreported_attempts() {
            let node = attempt.claim.executor.node;
            let Some(evidence) = self.absences.down().get(&node).map(|absence| absence.evidence) else { continue };
            if attempt.is_live() {
                self.membership.probe_soon(now, node);
                is_waiting = true;
            }
            if evidence == Evidence::OwnSide && self.ring.majority_since().is_some() {
                self.membership.call_witnesses(now, node);
            }
        }
        if is_waiting {
            let again_at = now.moment + self.config.timing.probe_interval;
            let review_at = self.records.review_at(record.id).map_or(again_at, |at| at.min(again_at));
            self.records.schedule_review(record.id, Some(review_at));
        }
    }

    /// Updates what this node knows about absent members. Returns which jobs must be reconciled.
    pub(super) fn update_absences(&mut self, now: Now) -> Option<Concerned> {
        self.absences.update(now, &self.membership, &self.ring, &self.config.timing)
    }

    /// Updates whether this node holds back jobs from before its start. Returns whether that has changed.
    pub(super) fn update_hold_back(&mut self) -> bool {
        let is_released = self.old_copies.update(self.me.node, self.membership.view());
        let hold_back = self.old_copies.hold_back();
        if hold_back == self.hold_back {
            return false;
        }
        self.hold_back = hold_back;
        if is_released && !self.status().is_starting() {
            // The newer copies may be on nodes that are no replicas. A takeover compares with those, too.
            self.take_over_again();
        }
        true
    }
}
