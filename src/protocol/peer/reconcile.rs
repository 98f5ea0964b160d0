//! `Peer` carries out the owner's next action for each job, and stores and merges job records.
//!
//! - [`lifecycle`](crate::lifecycle) decides the next action from the record and the cluster view. This file
//!   carries it out.
//! - A record changes in two ways only: this node writes to it (`change`), or this node merges the copy of another node
//!   (`absorb`).
//! - After each change the record is saved, its watchers are answered, and the job is reconciled again.
//! - Only the owner of the partition decides about a job. Other nodes only care for their own attempts and their copy.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flockwork_model::attempt::{LostMark, Phase};
use flockwork_model::id::{AttemptKey, Dot, KeyId, NodeId, ObjectId};
use flockwork_model::job::{Job, JobState, StopKind, StopRequest, Version};
use flockwork_model::time::{Moment, Now, Timestamp};
use flockwork_model::wire::Message;

use super::serve::CreatedJob;
use super::{Action, CopyWaiter, Peer, PendingClaim, ReplicaEvent};
use crate::blobs::Blobs;
use crate::copies::young_tasks;
use crate::effect::Effect;
use crate::lifecycle::{OwnerAction, OwnerContext, TOKEN_REVOKED, due_at, owner_decides};
use crate::records::Held;
use crate::reported_outcomes::JobOutcomes;
use crate::sabotage::Bug;

/// Longest time in which a pod ends after it was told to, including the time to kill it.
const POD_STOP_TIMEOUT: Duration = Duration::from_secs(6);

/// How long a commit waits if no other node has the change, or if a pod waits for it.
const SHORT_COMMIT_DELAY: Duration = Duration::from_millis(20);

impl Peer {
    /// Handles the present set of revoked tokens whose jobs are cancelled.
    pub fn handle_revoked_tokens(&mut self, now: Now, tokens: BTreeSet<KeyId>) {
        if self.set_revoked_tokens(tokens) {
            for job in self.records.open_with_token().collect::<Vec<_>>() {
                // Running jobs come first. There are few of them.
                if self.records.get(job).is_some_and(|held| held.state() == JobState::Running) {
                    self.jobs_to_reconcile.insert(job);
                } else {
                    self.records.schedule_review(job, Some(now.moment));
                }
            }
        }
    }

    /// Changes a record. If the change has an effect, saves the record and pushes it to the other replicas.
    fn change(&mut self, now: Now, job: ObjectId, more_follow: bool, write: impl FnOnce(&mut Job)) {
        let Some(held) = self.records.unpack_cached(job) else {
            return;
        };
        if held.is_final() {
            // A sealed record does not change any more. Late reports are only counted.
            self.record_counters.late_reports += 1;
            return;
        }
        let before = held.record();
        let mut record = Job::clone(&before);
        write(&mut record);
        if record != *before {
            self.statistics.observe_write(&before, &record);
            let delay = self.push_delay(&record, more_follow);
            self.save_and_push_after(now, record, delay);
        }
    }

    /// Changes a record like [`change`](Self::change), with a new write ID. Returns this ID.
    pub(super) fn write(&mut self, now: Now, job: ObjectId, write: impl FnOnce(&mut Job, Dot)) -> Dot {
        let dot = self.next_dot();
        self.change(now, job, false, |record| write(record, dot));
        dot
    }

    /// Requests that a job stops. `skipped` means that it never ran, because a job that it needs has failed.
    pub(super) fn stop_job(&mut self, now: Now, job: ObjectId, kind: StopKind, reason: String, skipped: bool) {
        let at = now.wall;
        self.write(now, job, |record, dot| record.request_stop(StopRequest { kind, dot, at, reason, skipped }));
    }

    /// Saves a record and pushes it to the other replicas. Returns its new revision on this node.
    pub(super) fn save_and_push(&mut self, now: Now, record: Job) -> u64 {
        let delay = self.push_delay(&record, false);
        self.save_and_push_after(now, record, delay)
    }

    /// Returns how long a change may wait for other pushes, on its way to all replicas but one.
    fn push_delay(&self, record: &Job, more_follow: bool) -> Option<Duration> {
        let (partition, short) = (self.records.partition_of(record.id), self.config.timing.resend_after);
        let before = self.records.get(record.id)?.record();
        if record.state() == JobState::Succeeded && before.state() != JobState::Succeeded {
            let owner = self.ring.owner(partition).and_then(|owner| self.membership.view().get(&owner));
            let has_backlog = young_tasks::has_succeeded(record) && owner.is_some_and(|it| it.info.load.backlog > 0);
            return (more_follow || has_backlog).then_some(short);
        }
        let is_start = young_tasks::is_start(&before, record);
        // Replicas compare with each other, and would find the difference.
        is_start.then(|| if self.ring.is_replica(partition) { short } else { young_tasks::YOUTH })
    }

    pub(super) fn save_record(&mut self, now: Now, record: Arc<Job>) -> (u64, Version) {
        let job = record.id;
        let before = self.records.get(job).map(|held| held.record());
        let is_start = before.as_ref().is_some_and(|before| young_tasks::is_start(before, &record));
        self.update_blob_references(job, &record);
        let is_running = record.attempts.values().any(|attempt| attempt.is_live());
        // Pods wait until their claims and checkpoints are on disk.
        let is_urgent = record.submission.task_of.is_none()
            || record.checkpoint.is_some()
            || record.attempts.values().any(|attempt| attempt.outcome.phase == Phase::Claimed);
        self.replica_events.push_back(ReplicaEvent::Changed { before, after: Arc::clone(&record) });
        let put = self.records.put(now.moment, record);
        self.update_missing_blobs(job);
        if is_urgent {
            self.storage_queue.save(job);
        } else {
            self.storage_queue.save_by(now.moment + self.commit_delay(job, is_running && !is_start), job);
        }
        put
    }

    /// Returns how long the commit of a task may wait for other changes. If all replicas die at once, the tasks that ended
    /// within this time run again.
    fn commit_delay(&self, task: ObjectId, may_be_awaited: bool) -> Duration {
        let is_alone = self.ring.other_replicas(self.records.partition_of(task)).next().is_none();
        // A pod may wait for the copies of its report. Other pushes must only be acknowledged before they are repeated.
        if may_be_awaited || is_alone { SHORT_COMMIT_DELAY } else { self.config.timing.resend_after / 2 }
    }

    /// Merges a record that node `from` sent. Returns the version of the merged record, or `None` if the received
    /// record is invalid and was rejected.
    pub(super) fn absorb(&mut self, now: Now, from: NodeId, record: Arc<Job>) -> Option<Version> {
        let job = record.id;
        let hint = |blobs: &mut Blobs| {
            if blobs.missing_count() > 0 {
                record.blobs().iter().for_each(|name| blobs.note_likely_holder(name.id, from));
            }
        };
        hint(&mut self.blobs);
        // Most received records are known already. Comparing two records costs a tenth of computing a version.
        if let Some(held) = self.records.unpack_cached(job).filter(|held| *held.record() == *record) {
            return Some(held.version);
        }
        if let Err(invalid) = record.validate() {
            self.record_counters.rejected_records += 1;
            self.replica_events.push_back(ReplicaEvent::Rejected { job, from, reason: invalid.to_string() });
            return None;
        }
        if record.expires_hour().is_some_and(|hour| hour < self.horizon(now))
            && (!record.is_file() || self.may_drop_files(now.moment))
        {
            // The record has expired by this node's clock. The returned version lets the sender count this node as a
            // replica that stored it. A copy whose expiry was postponed stays.
            let is_postponed = |held: &Held<'_>| held.is_final() && held.counts_at(self.horizon(now));
            if self.records.get(job).is_some_and(|held| !is_postponed(&held)) {
                self.expire_record(job);
            }
            return Some(record.version());
        }
        if self.full_disk.is_nearly_full(now.moment)
            && record.is_file()
            && self.records.get(job).is_none()
            && !record.is_freed()
        {
            return None;
        }
        let merged = match self.records.get(job) {
            None => Arc::clone(&record),
            Some(held) => {
                let before = held.record();
                let mut merged = Job::clone(&before);
                if self.sabotage.has(Bug::LastWriterWins) {
                    merged = Job::clone(&record);
                } else {
                    merged.merge(&record);
                }
                if self.sabotage.has(Bug::AcceptOlderCheckpoint) {
                    merged.checkpoint.clone_from(&record.checkpoint);
                }
                if merged == *before {
                    let version = held.version;
                    self.replication.push_once(job, from);
                    return Some(version);
                }
                let after = Arc::new(merged);
                self.replica_events.push_back(ReplicaEvent::Merged { from, before, after: Arc::clone(&after) });
                after
            }
        };
        self.record_counters.merged += 1;
        let lacking_there = *merged != *record;
        let (revision, _) = self.save_record(now, merged);
        hint(&mut self.blobs);
        if lacking_there {
            // The sender is missing something that this node had.
            self.replication.push_once(job, from);
        }
        if !self.ring.is_replica(self.records.partition_of(job)) {
            let targets = self.permanent_targets(job);
            if self.is_leaving {
                // The handoff may be past this partition, and waits until the replicas have the new revision.
                self.replication.spread(now.moment, job, revision, targets);
            } else {
                self.replication.track(now.moment, job, revision, targets);
            }
        }
        self.repeat_reported_outcomes(now, job);
        self.records.get(job).map(|held| held.version)
    }

    /// Writes the outcomes into a record that this node has reported before it dropped its earlier copy.
    pub(super) fn repeat_reported_outcomes(&mut self, now: Now, job: ObjectId) {
        let is_meant = |known: &&JobOutcomes| self.records.get(job).is_some_and(|held| known.concern(&held.record()));
        if let Some(outcomes) = self.reported_outcomes.of(job).filter(is_meant).cloned() {
            self.change(now, job, false, |record| outcomes.repeat_in(record));
        }
    }

    /// Merges a record like [`absorb`](Self::absorb), and takes over how long its sender has known the job. Otherwise
    /// the delays and time limits of a job would begin again each time its record moves to another node.
    pub(super) fn absorb_known(
        &mut self,
        now: Now,
        from: NodeId,
        record: Arc<Job>,
        known_for: Option<&Duration>,
    ) -> Option<Version> {
        let job = record.id;
        let is_new = self.records.get(job).is_none();
        let version = self.absorb(now, from, record);
        if let Some(known_for) = known_for.filter(|_| is_new) {
            self.records.set_known_since(job, now.moment - *known_for);
        }
        version
    }

    /// Counts a decision about the job. Returns `false` if the record is quarantined: this node must not act on it
    /// then.
    pub(super) fn may_decide(&mut self, job: ObjectId) -> bool {
        if self.quarantine.count_decision(job) {
            self.counters.quarantined_records += 1;
            self.actions.push_back(Action::StopDeciding(job));
        }
        !self.quarantine.holds(job)
    }

    /// Computes and starts the next action for a job.
    pub(super) fn reconcile(&mut self, now: Now, job: ObjectId) {
        self.count_work(job);
        if self.may_decide(job) {
            self.reconcile_own_attempts(now, job);
            self.hand_out(now);
            self.reconcile_as_owner(now, job);
            self.hand_out(now);
            self.drop_if_confirmed(now, job);
        }
        self.hand_out(now);
    }

    fn decide_as_owner(&mut self, now: Now, job: ObjectId) {
        let Some(held) = self.records.get(job) else {
            return;
        };
        let record = held.record();
        // The ended job waits for the copies of its hook.
        self.jobs_to_reconcile.extend(record.submission.hook_of.as_ref().map(|hook| hook.job));
        if let Some(changes) = self.changes_to_inherit(&record) {
            self.write(now, job, |record, dot| record.add_changes(dot, &changes));
            return;
        }
        let does =
            self.sabotaged(now, &record, owner_decides(now.moment, &record, &self.owner_context(now.moment, &held)));
        if does != OwnerAction::Place {
            self.unqueue(now, job);
            self.cache_lookups.remove(job);
        }
        if !matches!(does, OwnerAction::AwaitJobs(_)) {
            self.dependencies.remove(job);
        }
        self.records.schedule_review(job, None);
        match does {
            OwnerAction::Nothing => {
                self.pending_claims.remove(&job);
                self.arrays.remove(job);
                self.flows.remove(job);
                self.task_rates.remove_array(job);
            }
            OwnerAction::Wait(at) => {
                self.pending_claims.remove(&job);
                self.records.schedule_review(job, at);
            }
            OwnerAction::MarkLost(lost) => self.mark_lost(now, job, lost, LostMark::Firm),
            OwnerAction::MarkLostProvisionally(lost) => self.mark_lost(now, job, lost, LostMark::Provisional),
            OwnerAction::TimeOut(reason) => self.stop_job(now, job, StopKind::TimedOut, reason, false),
            OwnerAction::CancelForToken => {
                self.stop_job(now, job, StopKind::Cancelled, TOKEN_REVOKED.to_owned(), false);
            }
            OwnerAction::AwaitJobs(review_at) => {
                self.records.schedule_review(job, review_at);
                self.ask_about_dependency(now, &record);
            }
            OwnerAction::RunTasks(review_at) => {
                if record.spec().schedule.is_some() {
                    return self.run_schedule(now, &record);
                }
                if record.is_flow() {
                    return self.run_flow(now, &record);
                }
                self.records.schedule_review(job, review_at);
                self.update_array(now, &record);
                // No task may start after `halt` has ended the array.
                if record.spec().halt.is_none() {
                    self.task_rates.add_array(job);
                }
                self.run_array(now, job);
            }
            OwnerAction::Confirm(claim) => self.confirm(now, job, claim),
            OwnerAction::Place => {
                self.pending_claims.remove(&job);
                if self.awaits_equal_job(now, &record) {
                    return;
                }
                if let Some(until) = self.expects_checkpoint_until(now.moment, job) {
                    self.unqueue(now, job);
                    return self.records.schedule_review(job, Some(until));
                }
                if record.submission.task_of.is_some_and(|task| self.arrays.is_surplus(task.array, job)) {
                    self.unqueue(now, job);
                } else if let Some(due_since) =
                    self.records.get(job).map(|held| due_at(&record, &self.owner_context(now.moment, &held)))
                {
                    let waiting_since = self.waiting_since(now, &record);
                    self.dispatcher.enqueue(&record, waiting_since, due_since);
                }
                let spec = record.spec();
                let limits = [record.total_timeout(), spec.queue_timeout].into_iter().flatten();
                let known_since = self.records.get(job).map(|held| held.known_since);
                let at =
                    limits.filter_map(|limit| known_since.map(|since| since + limit)).filter(|at| *at > now.moment);
                self.records.schedule_review(job, at.min());
            }
        }
    }

    /// Replaces the owner's action if a planted bug is active.
    pub(super) fn sabotaged(&self, now: Now, record: &Job, does: OwnerAction) -> OwnerAction {
        let tries_again = |is_over: bool| if is_over { OwnerAction::Place } else { does.clone() };
        let ended = record.state().is_terminal() && record.state() != JobState::Succeeded && !record.is_final();
        // A few wrong attempts are enough for the checkers. Without this limit the simulated run would not end.
        let ended = ended && record.attempts.len() < 12;
        if self.sabotage.has(Bug::IgnoreStop) {
            return tries_again(ended && record.stop.is_some());
        }
        if self.sabotage.has(Bug::MiscountFailures) {
            return tries_again(ended && record.stop.is_none() && record.failures() == record.spec().retries + 1);
        }
        if self.sabotage.has(Bug::MiscountLosses) {
            return tries_again(ended && record.stop.is_none() && record.losses() > record.spec().lost_limit);
        }
        if self.sabotage.has(Bug::StopWatchingAtEnd) && record.has_tasks() && record.state().is_terminal() {
            return OwnerAction::Nothing;
        }
        if self.sabotage.has(Bug::IgnoreDownExecutors) && matches!(does, OwnerAction::MarkLost(_)) {
            return OwnerAction::Wait(Some(now.moment + POD_STOP_TIMEOUT));
        }
        does
    }

    pub(super) fn owner_context(&self, now: Moment, held: &Held<'_>) -> OwnerContext<'_> {
        let owned_since = self.ownership.owned_since(self.records.partition_of(held.job()));
        OwnerContext {
            view: self.membership.view(),
            revoked_tokens: &self.revoked_tokens,
            known_since: held.known_since,
            idle_since: held.idle_since,
            unknown_nodes_until: self.started + self.membership.timing().suspicion_max * 2,
            undisputed_since: owned_since.unwrap_or(now).max(self.ring.majority_since().unwrap_or(now)),
            exclusive_start_delay: self.exclusive_start_delay(),
            absences: &self.absences,
            is_from_before_cut: self.is_from_before_cut(held.job()),
            hold_back: self.hold_back.as_ref(),
            refutation_timeout: self.membership.timing().suspicion_max * 2,
        }
    }

    /// How long an owner waits until an executor on the other side of a network partition has certainly ended its
    /// exclusive jobs.
    ///
    /// In the worst case that executor probes each member once before it suspects the others, waits for the longest
    /// grace period, and then gives its pods [`POD_STOP_TIMEOUT`]. A cluster of one node has no other executor to wait
    /// for.
    pub(super) fn exclusive_start_delay(&self) -> Duration {
        let timing = self.membership.timing();
        let members = u32::try_from(self.membership.view().len()).unwrap_or(u32::MAX);
        if members == 1 || self.sabotage.has(Bug::StartExclusiveTooEarly) {
            return Duration::ZERO;
        }
        timing.suspicion_max + timing.probe_interval.saturating_mul(members) + POD_STOP_TIMEOUT
    }

    /// Returns from when on the job counts as waiting, compared with others. This is the end of its delay. For a task
    /// this is its creation, so that an old array does not delay newer jobs until its end.
    fn waiting_since(&self, now: Now, record: &Job) -> Timestamp {
        match self.records.get(record.id).filter(|held| held.summary.is_task()) {
            Some(held) => now.wall - now.moment.since(held.known_since),
            None => record.submission.submitted_at + record.spec().delay.unwrap_or_default(),
        }
    }

    pub(super) fn stop_deciding(&mut self, job: ObjectId) {
        self.failure_searches.remove(job);
        self.dispatcher.forget(self.me.node, job);
        self.arrays.remove(job);
        self.flows.remove(job);
        self.task_rates.remove_array(job);
        self.dependencies.remove(job);
        self.cache_lookups.remove(job);
        self.records.schedule_review(job, None);
        self.pending_claims.remove(&job);
    }

    /// Ends the replication of a record when all its targets have confirmed it. Also drops this node's copy if the ring
    /// gives the record to other nodes, they have enough copies, no attempt runs here, and this node is not stopping.
    fn drop_if_confirmed(&mut self, now: Now, job: ObjectId) {
        if !self.replication.is_spreading(job) || !self.replication.is_complete(job) {
            return;
        }
        let Some(held) = self.records.get(job) else {
            return;
        };
        let partition = self.records.partition_of(job);
        let active = self.ring.active_replicas(partition);
        let keep = active.is_empty()
            || self.sabotage.has(Bug::KeepMisplacedCopies)
            || self.is_replica_after_restart(partition)
            || self.has_too_few_copies(partition)
            || self.pods.runs(job)
            || held.runs_on(self.membership.me());
        if keep && !active.contains(&self.me.node) {
            return;
        }
        if !keep && self.awaits_verification(job) {
            return;
        }
        self.replication.forget(job);
        if !keep && (!self.is_leaving || self.sabotage.has(Bug::DropCopiesAtStop)) {
            self.rebalance.handle_handoff();
            self.drop_handed_off_copy(now, job);
        }
    }

    /// Drops a record that has expired, and the files that its attempts left on this machine.
    pub(super) fn drop_record(&mut self, job: ObjectId) {
        self.replication.forget(job);
        self.records.schedule_review(job, None);
        self.remove_blob_references(job);
        self.replica_events.push_back(ReplicaEvent::Dropped(job));
        self.records.remove(job);
        self.storage_queue.save(job);
        self.storage_queue.send_when_stored(Effect::DeleteJobFiles(job));
    }

    /// Answers the requests that wait for copies of the record, if there are enough copies or their time is over.
    pub(super) fn check_copies(&mut self, now: Now, job: ObjectId) {
        let is_full_time = |node| !self.ring.is_part_time(node);
        for waited in self.replication.satisfied_among(now.moment, job, self.me.node, is_full_time) {
            match waited.token {
                CopyWaiter::Submit { submit, at, existed } => {
                    let outcome = self.submit_outcome(job, waited.replicas, waited.wanted, existed);
                    self.replica_events.push_back(ReplicaEvent::SubmitCopied { submit, at, outcome });
                }
                CopyWaiter::Pod(answer) => self.answer_pod(job, answer, waited.replicas, waited.wanted),
                CopyWaiter::Claim(claim) => {
                    let has_enough = waited.replicas.len() >= waited.wanted as usize;
                    self.replica_events
                        .push_back(ReplicaEvent::ClaimCopied { key: AttemptKey { job, claim }, has_enough });
                }
            }
        }
        if self.replication.is_complete(job) {
            self.replica_events.push_back(ReplicaEvent::Reconsider(job));
        }
    }

    /// Makes sure that enough nodes have stored the claim, then tells its executor to start.
    fn confirm(&mut self, now: Now, job: ObjectId, claim: Dot) {
        match self.pending_claims.get(&job) {
            Some(PendingClaim { claim: under_way, tell_again_at }) if *under_way == claim => match *tell_again_at {
                // The claim does not have enough copies yet.
                None => return,
                Some(at) if at > now.moment => return self.records.schedule_review(job, Some(at)),
                Some(_) => return self.tell_executor(now, job, claim),
            },
            Some(_) | None => {}
        }
        let wanted = self.ring.copies_for_safety(self.records.partition_of(job));
        let written = self.existing_job(now, job, wanted, true);
        self.pending_claims.insert(job, PendingClaim { claim, tell_again_at: None });
        if self.sabotage.has(Bug::StartBeforeReplicated) {
            return self.tell_executor(now, job, claim);
        }
        let deadline = now.moment + self.config.timing.resend_after * 2;
        self.wait_for_copies(&written, deadline, CopyWaiter::Claim(claim));
        self.check_copies(now, job);
    }

    fn tell_executor(&mut self, now: Now, job: ObjectId, claim: Dot) {
        let Some(held) = self.records.get(job) else {
            return;
        };
        let record = held.record();
        let Some(executor) = record.attempts.get(&claim).map(|attempt| attempt.claim.executor) else {
            return;
        };
        let tell_again_at = now.moment + self.config.timing.resend_after * 2;
        self.pending_claims.insert(job, PendingClaim { claim, tell_again_at: Some(tell_again_at) });
        self.records.schedule_review(job, Some(tell_again_at));
        if executor.node == self.me.node {
            self.actions.push_back(Action::StartPod(AttemptKey { job, claim }));
        } else {
            self.send(executor.node, Message::Start { record, claim });
        }
    }

    /// Returns whether one of the tokens is new.
    fn set_revoked_tokens(&mut self, tokens: BTreeSet<KeyId>) -> bool {
        let has_new = !tokens.is_subset(&self.revoked_tokens);
        self.revoked_tokens = tokens;
        has_new
    }

    /// Writes the outcome of an attempt. If `more_follow`, its push may wait for the outcomes of the next tasks.
    pub(super) fn write_outcome(
        &mut self,
        now: Now,
        job: ObjectId,
        more_follow: bool,
        write: impl FnOnce(&mut Job, Dot),
    ) {
        let dot = self.next_dot();
        self.change(now, job, more_follow, |record| write(record, dot));
    }

    fn save_and_push_after(&mut self, now: Now, record: Job, delay: Option<Duration>) -> u64 {
        let job = record.id;
        let (revision, _) = self.save_record(now, Arc::new(record));
        let targets = self.targets(job);
        let first = self.ring.other_replicas(self.records.partition_of(job)).find(|node| targets.contains(node));
        self.replication.spread_delayed(first.zip(delay), now.moment, job, revision, targets);
        revision
    }

    /// Carries out the next action for a job, or forgets the job if this node does not own it.
    fn reconcile_as_owner(&mut self, now: Now, job: ObjectId) {
        if !self.decides_for(self.records.partition_of(job)) {
            return self.stop_deciding(job);
        }
        self.decide_as_owner(now, job);
        let has_open_attempts = |held: &Held<'_>| held.summary.has_unreported_attempts() && !held.state().is_terminal();
        let held = self.records.get(job);
        let owes_hooks = held.as_ref().is_some_and(|held| held.summary.owes_hooks());
        if let Some(record) = held.filter(has_open_attempts).map(|held| held.record()) {
            self.inquire_about_executors(now, &record);
        }
        if owes_hooks {
            self.create_hooks(now, job);
        } else {
            self.failure_searches.remove(job);
        }
    }

    /// Drops a misplaced copy that the replicas have confirmed. The outcomes that this node has reported are remembered.
    fn drop_handed_off_copy(&mut self, now: Now, job: ObjectId) {
        let Some(held) = self.records.get(job) else { return };
        if held.summary.has_attempts() && !held.is_final() {
            self.reported_outcomes.remember(&held.record(), self.me.node);
        }
        if held.summary.is_task() {
            self.storage_queue.save_by(now.moment + self.commit_delay(job, false), job);
        } else {
            self.storage_queue.save(job);
        }
        self.record_counters.misplaced_copies_handed_off += 1;
        self.remove_blob_references(job);
        self.records.remove(job);
    }

    pub(super) fn expire_record(&mut self, job: ObjectId) {
        self.record_counters.expired += 1;
        self.drop_record(job);
    }

    /// Lets `waiter` wait until `wanted` nodes have stored this revision. The caller then calls [`check_copies`](Self::check_copies).
    pub(super) fn wait_for_copies(&mut self, written: &CreatedJob, deadline: Moment, waiter: CopyWaiter) {
        let is_submit = matches!(waiter, CopyWaiter::Submit { .. });
        self.replication.wait(written.id, written.revision, written.wanted, deadline, waiter);
        if self.storage_queue.is_stored(written.id) || is_submit && self.sabotage.has(Bug::AcknowledgeBeforeSync) {
            self.replication.handle_stored_here(written.id, written.revision);
        }
    }

    /// Tells the executor to start, or begins to wait again if the claim has too few copies.
    pub(super) fn handle_copied_claim(&mut self, now: Now, AttemptKey { job, claim }: AttemptKey, has_enough: bool) {
        if self.pending_claims.get(&job).is_none_or(|waiting| waiting.claim != claim) {
            return;
        }
        if has_enough {
            self.tell_executor(now, job, claim);
        } else {
            self.pending_claims.remove(&job);
            self.jobs_to_reconcile.insert(job);
        }
    }
}
