//! `Retention` seals ended job records that cannot change any more, and deletes them after their retention.
//!
//! An ended record can still change. Another replica may know of a further attempt, an executor that was marked lost
//! may report after all, or a node behind a network partition may have started its own attempt. A seal ends all
//! changes, and what a sealed record lacks is lost. Therefore:
//!
//! - **The owner asks every node that may know more:** the preference list of the submit and today's, the active
//!   replicas, all executors, the coordinator, and every node that gossips that it holds records of the partition.
//! - Each of them must have the same version on disk, or have none and need none.
//! - Each attempt's outcome must have been reported by its own executor.
//! - A node that has left or was forgotten is not asked. A node that is down is waited for: it may only be cut off and
//!   still run jobs.
//! - A part-time node that is down is not waited for, because it starts no job by itself. It may have passed its copy to a
//!   full-time node on its side of a network partition. So the owner waits for all full-time nodes instead.
//! - The owner asks twice: see [`Agreement`](crate::agreement::Agreement).
//! - A coordinator does not agree while it has not answered the submit. If it loses contact with the owner, it has the
//!   job created a second time on its own side of the network partition, and only the coordinator knows about this.
//! - A node that received its first record of the partition a moment ago has not gossiped this yet. The nodes that
//!   exchanged records with it do not agree until it has: see `unlisted_holders`.
//!
//! **Expiry.** A seal names the hour after which the record expires. Each node deletes it by its `ClusterClock`. A
//! comparison ignores records that have expired by the clock of either node, so a clock difference does not bring them
//! back. The expiry is postponed while other jobs need the record: see `needed_jobs`.
//!
//! **Absent nodes.** A node that was not asked, because it had left or was forgotten, may return with an older copy in
//! which the job has yet to run. This node cannot tell such a copy from a job that the absent node acknowledged alone
//! during a network partition. The first must not run again, and the second must not be lost. So a returning copy is
//! never ignored because of its age. Instead, records that were sealed without a possible holder are kept for 30 times
//! `forget_after` beyond their retention, about a month by default. An older copy then meets the seal. This concerns
//! only jobs that were submitted before the node went down and had not ended when it was forgotten, so about a day's
//! jobs. If all nodes were off, none sealed anything, and all copies are as they were. A node that returns even later
//! pauses the unfinished jobs that only it knows: see `old_disk`.
//!
//! An absent part-time node prolongs only the records that name it, and of which it may have an unfinished copy.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flockwork_model::attempt::Phase;
use flockwork_model::id::{NodeId, ObjectId, Partition};
use flockwork_model::job::{Job, Seal, Version};
use flockwork_model::member::{Member, MemberState};
use flockwork_model::part_time::full_time_members;
use flockwork_model::time::{Now, Timestamp};
use flockwork_model::wire::Message;

use super::Retention;
use super::freeing::release_files_of_expired;
use crate::arrays::have_expired;
use crate::membership::wall_time;
use crate::parts::base::Base;
use crate::parts::successes::report_replaced_result;
use crate::records::Held;
use crate::sabotage::Bug;

/// Extra retention of a record that was sealed without a possible holder, as a multiple of `forget_after`.
const EXTRA_RETENTION_FACTOR: u32 = 30;

const MAX_EXPIRED_PER_ROUND: usize = 4_096;

/// An executor that falls silent this long after it has reported an outcome has that outcome on its disk.
const OUTCOME_COMMIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Answers that are looked up once for many records.
#[derive(Debug, Default)]
struct Lookups {
    /// The nodes that gossip that they hold records of a partition.
    holders: BTreeMap<Partition, Vec<NodeId>>,
    /// Whether an array has ended, by the part of the ID that its tasks share. Unpacking each task would slow the array
    /// down, and unpacking an array with 65,536 lines for each task would stall the node.
    ended_arrays: BTreeMap<u128, bool>,
}

impl Retention {
    /// Asks the nodes that may hold copies of ended records to agree to their seals. Seals the records on which all
    /// have agreed twice.
    pub(super) fn ask_for_agreement(&mut self, base: &mut Base, now: Now) {
        let mut ready = Vec::new();
        let mut lookups = Lookups::default();
        let submitting = base.client_requests.submitting();
        let weight_of = |job| base.replica.records().get(job).map_or(0, |held| held.weight());
        for job in self.agreement.begin_round(now.moment, base.replica.records().to_seal(), weight_of) {
            let is_due =
                !submitting.contains(&job) && base.cluster.decides_for(base.replica.records().partition_of(job));
            let Some(held) = base.replica.records().get(job).filter(|_| is_due) else {
                continue;
            };
            let others = match base.cluster.has_bug(Bug::SealWithoutAsking) {
                true => Some(BTreeSet::new()),
                false if lookups.ended_arrays.get(&job.without_task_number()) == Some(&false) => None,
                false => nodes_that_must_agree(base, &held.record(), &mut lookups),
            };
            let unreported = held.summary.has_unreported_attempts().then(|| held.record());
            if others.is_some_and(|others| self.agreement.ask(job, held.version, &others)) {
                ready.push(job);
            }
            unreported.iter().for_each(|record| remind_ranks(base, record));
        }
        for (node, question) in
            self.agreement.take_questions(now.moment + base.cluster.config().timing.resend_after * 4)
        {
            base.replica.send(&base.cluster, node, question);
        }
        for job in ready {
            self.seal(base, now, job);
        }
    }

    pub(crate) fn handle_checked(&mut self, base: &mut Base, now: Now, from: NodeId, round: u64, same: &[bool]) {
        let (mut lookups, submitting) = (Lookups::default(), base.client_requests.submitting());
        for ((job, version), same) in self.agreement.handle_answer(from, round).into_iter().zip(same) {
            let partition = base.replica.records().partition_of(job);
            let Some(held) = base.replica.records().get(job).filter(|held| held.version == version && !held.is_final())
            else {
                self.agreement.forget(job);
                continue;
            };
            if !same {
                // The two copies differ, and a push makes them equal. If they were found equal, the other node waits
                // for its disk or for a third node, and a push would not help.
                if base.replica.targets(&base.cluster, job).contains(&from)
                    && !base.replica.in_sync_replicas().agrees(partition, from)
                {
                    base.replica.push_once(job, from);
                }
                continue;
            }
            self.agreement.confirm(job, version, from);
            let is_due = !submitting.contains(&job) && base.cluster.decides_for(partition);
            let others = nodes_that_must_agree(base, &held.record(), &mut lookups).filter(|_| is_due);
            if others.is_some_and(|others| self.agreement.is_complete(job, version, &others)) {
                self.seal(base, now, job);
            }
        }
    }

    fn seal(&mut self, base: &mut Base, now: Now, job: ObjectId) {
        self.agreement.forget(job);
        let Some(record) = base.replica.records().get(job).map(|held| held.record()) else { return };
        if !report_replaced_result(base, now, &record) {
            return;
        }
        let keep = record.retention(base.cluster.config().retention);
        let keep_also = if absent_node_may_hold(base, now, job) {
            base.cluster.config().cluster.forget_after.saturating_mul(EXTRA_RETENTION_FACTOR)
        } else {
            Duration::ZERO
        };
        let expires_hour = (base.cluster.clock().latest(now) + keep.saturating_add(keep_also))
            .max(record.kept_until.unwrap_or(Timestamp(0)))
            .hour();
        base.counters.sealed += 1;
        base.replica
            .write(&base.cluster, now, job, |record, dot| record.seal(Seal { expires_hour, dot, at: now.wall }));
    }

    /// Deletes the sealed records that have expired by this node's clock.
    pub(super) fn expire_objects(&mut self, base: &mut Base, now: Now) {
        if base.cluster.has_bug(Bug::DropBeforeSealed) {
            for job in base.replica.records().to_seal().clone() {
                base.replica.drop_record(job);
            }
        }
        let hour = if base.cluster.has_bug(Bug::ExpireTooEarly) { u32::MAX } else { base.cluster.horizon(now) };
        let with_files = base.cluster.may_drop_files(now.moment);
        if !with_files {
            self.sweep_expired_files(base, now);
        }
        let expired = base.replica.records().expired(hour, MAX_EXPIRED_PER_ROUND, with_files);
        release_files_of_expired(base, &expired);
        for job in expired {
            base.replica.expire_record(job);
        }
    }
}

/// Returns the other nodes that must agree before the record is sealed. Returns `None` while it cannot be sealed:
/// one of these nodes is down, an outcome was not reported, the submission has a field that this version does not
/// know, a hook is missing, or the array of the task, or a task of the array, can still change.
fn nodes_that_must_agree(base: &Base, record: &Job, lookups: &mut Lookups) -> Option<BTreeSet<NodeId>> {
    let view = base.cluster.view();
    let waived = |node: NodeId| view.get(&node).is_none_or(|member| member.state == MemberState::Left);
    let may_report = |node: NodeId| !waived(node) && !base.cluster.is_away(node);
    let is_unknown = record.submission.first_unknown().is_some();
    if is_unknown || record.owes_hooks() || record.unreported_nodes().any(may_report) {
        return None;
    }
    // The tasks of an array expire after it has ended, because its owner would create them again.
    let mut array_has_ended = |array: ObjectId| {
        *lookups.ended_arrays.entry(record.id.without_task_number()).or_insert_with(|| {
            let held = base.replica.records().get(array);
            held.is_none_or(|held| held.state().is_terminal() || held.record().spec().schedule.is_some())
        })
    };
    if record.has_tasks() && !is_array_complete(base, record)
        || record.submission.task_of.is_some_and(|task| !array_has_ended(task.array))
    {
        return None;
    }
    let partition = base.replica.records().partition_of(record.id);
    let holders =
        lookups.holders.entry(partition).or_insert_with(|| base.cluster.membership().holders(partition).collect());
    let executors = record.attempts.values().flat_map(|attempt| attempt.nodes());
    let listed = record.submission.preference_list.iter().chain(holders.iter()).copied();
    let mut others: BTreeSet<NodeId> = base
        .cluster
        .ring()
        .all_replicas(partition)
        .chain(listed)
        .chain([record.submission.coordinator])
        .chain(base.replica.unlisted_holders().holders(partition))
        .chain(executors)
        .filter(|node| *node != base.cluster.id() && !waived(*node))
        .collect();
    if others.iter().any(|node| base.cluster.is_away(*node)) {
        // A large cluster relies on the gossip of the members that are alive. Asking all would cost too much.
        let is_small = base.cluster.scale().is_small();
        let asked = full_time_members(view).filter(|member| is_small || member.state != MemberState::Alive);
        others.extend(asked.map(|member| member.info.node));
        others.retain(|node| *node != base.cluster.id() && !base.cluster.is_away(*node));
    }
    others.iter().all(|node| base.cluster.is_live(*node)).then_some(others)
}

/// Whether an array or a schedule can be sealed: all its tasks are sealed, and its record has their present states.
fn is_array_complete(base: &Base, array: &Job) -> bool {
    if array.spec().schedule.is_some() {
        return !base.replica.records().has_unsealed_tasks(array.id);
    }
    let tasks = base.replica.records().task_counts(array.id);
    let has_counted = array.tasks.as_ref().is_some_and(|stored| {
        if have_expired(&stored.tasks, &tasks) {
            return true;
        }
        let uncreated = stored.tasks.total().saturating_sub(tasks.total());
        (stored.tasks.succeeded, stored.tasks.failed, stored.tasks.cancelled)
            == (tasks.succeeded, tasks.failed, tasks.cancelled.saturating_add(uncreated))
    });
    has_counted && !base.replica.records().has_unsealed_tasks(array.id)
}

/// Sends the record of an ended job to the ranks that have not reported. They may never have heard of their round.
fn remind_ranks(base: &mut Base, record: &Job) {
    for executor in record.live_executors() {
        if executor.node != base.cluster.id() && base.cluster.is_live(executor.node) {
            base.replica.push_once(record.id, executor.node);
        }
    }
}

/// Answers whether this node agrees to seals. It agrees to a version if all of these hold:
/// - It has the same version on disk with all blobs, or it has no copy and need not have one.
/// - It knows of no other node that may hold a copy and has not gossiped this yet.
/// - It is not the coordinator of an unanswered submit of the job.
pub(crate) fn handle_check(base: &mut Base, from: NodeId, round: u64, versions: &[(ObjectId, Version)]) {
    let submitting = base.client_requests.submitting();
    let mut has_unlisted_holder: BTreeMap<Partition, bool> = BTreeMap::new();
    let same = versions
        .iter()
        .map(|(job, version)| {
            let partition = base.replica.records().partition_of(*job);
            let agrees = match base.replica.records().get(*job) {
                Some(held) => held.version == *version && !base.replica.expects_blobs(*job),
                None => !base.cluster.ring().should_keep(base.cluster.id(), partition),
            };
            let has_unlisted_holder =
                has_unlisted_holder.entry(partition).or_insert_with(|| knows_unlisted_holder(base, partition, from));
            // An older copy must not return from the disk either.
            agrees && base.replica.storage_queue().is_stored(*job) && !submitting.contains(job) && !*has_unlisted_holder
        })
        .collect();
    base.replica.send(&base.cluster, from, Message::Checked { round, same });
}

/// Returns whether a node may hold records of the partition without the asker knowing it:
///
/// - A node exchanged records of the partition and has not gossiped this since.
/// - The last node info of a suspect or down node lists the partition. After a restart of this node, that info also
///   contains the exchanges from before the restart.
fn knows_unlisted_holder(base: &Base, partition: Partition, asker: NodeId) -> bool {
    let is_silent = |member: &Member| match member.state {
        MemberState::Suspect | MemberState::Down => !base.cluster.is_away(member.info.node),
        MemberState::Alive | MemberState::Left => false,
    };
    let view = base.cluster.view();
    base.replica.unlisted_holders().holders(partition).any(|node| node != asker && !base.cluster.is_away(node))
        || view.values().any(|member| is_silent(member) && member.info.held_partitions.contains(partition))
}

/// Returns whether a node that is no member now may hold a copy of the record. Such a node was on the preference
/// list of the submit, was the coordinator or an executor, or held records of the partition when it was stopped or forgotten.
fn absent_node_may_hold(base: &Base, now: Now, job: ObjectId) -> bool {
    let Some(held) = base.replica.records().get(job) else {
        return false;
    };
    let (record, view) = (held.record(), base.cluster.view());
    let partition = base.replica.records().partition_of(job);
    let is_absent = |node: NodeId| match view.get(&node) {
        Some(member) if base.cluster.is_away(node) => may_have_unfinished_copy(base, member, &held),
        member => member.is_none_or(|member| member.state == MemberState::Left),
    };
    let executors = record.attempts.values().flat_map(|attempt| attempt.nodes());
    let submission = &record.submission;
    let was_stopped_with_it = |member: &Member| {
        member.state == MemberState::Left
            && !base.cluster.is_away(member.info.node)
            && member.info.held_partitions.contains(partition)
            && (held.known_since <= member.since || submission.submitted_at <= wall_time(now, member.since))
    };
    // A part-time node creates no record, not even as the coordinator.
    let coordinator = Some(submission.coordinator).filter(|node| !base.cluster.is_away(*node));
    submission.preference_list.iter().copied().chain(coordinator).chain(executors).any(is_absent)
        || view.values().any(was_stopped_with_it)
        || base.cluster.membership().has_forgotten_a_holder(partition, held.known_since)
}

/// Returns whether an absent part-time member may have a copy in which the job has yet to end.
fn may_have_unfinished_copy(base: &Base, member: &Member, held: &Held<'_>) -> bool {
    let (node, record) = (member.info.node, held.record());
    if record.unreported_nodes().any(|other| other == node) {
        return true;
    }
    // All tasks of an array share a partition, so a busy node holds it long after it has finished most of them.
    let silent_since = base.cluster.absences().down().get(&node).map_or(member.since, |absence| absence.since.moment);
    let has_stored_success = held.idle_since + OUTCOME_COMMIT_TIMEOUT < silent_since
        && record.attempts.values().any(|it| it.claim.executor.node == node && it.phase() == Phase::Succeeded);
    let partition = base.replica.records().partition_of(record.id);
    !has_stored_success
        && (member.info.held_partitions.contains(partition)
            || base.replica.unlisted_holders().holders(partition).any(|holder| holder == node))
}
