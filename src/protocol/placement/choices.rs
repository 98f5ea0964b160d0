//! `Choices` remembers why this owner has chosen the nodes of its jobs, for `explain` and for second thoughts.
//!
//! The choices are only in memory, so they cost a job no commit and no message. Another owner does not know them.

use std::collections::BTreeMap;
use std::time::Duration;

use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::load::Share;
use flockwork_model::time::Moment;

use super::spread::Candidate;

/// The choices of at least so many of the latest jobs stay after their end.
const KEPT_CHOICES: u64 = 4_096;
/// How often the offer of one job may be withdrawn. Each time costs a round trip.
const MAX_WITHDRAWALS: u8 = 4;
/// An owner withdraws one offer in this time on average, and those of [`WITHDRAWAL_WINDOW`] at once. If jobs come faster,
/// loads change faster than offers can follow them.
const WITHDRAWAL_INTERVAL: Duration = Duration::from_millis(100);
const WITHDRAWAL_WINDOW: Duration = Duration::from_secs(5);
/// An owner is busy if it makes more than one offer in this time, and is so many offers ahead of that rate.
const QUIET_OFFER_INTERVAL: Duration = Duration::from_secs(1);
const MAX_QUIET_BURST: u32 = 8;

/// Why a job got its nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reason {
    /// The [rule](super::spread) chose the node. `owner_load` is `None` if the owner had no room.
    Load {
        owner_load: Option<Share>,
    },
    /// The node has produced the job's large inputs.
    Producer,
    /// The ring names the node for the job's large input.
    Input,
    /// More jobs waited than slots were free.
    FreeSlot,
    Hold,
    Gpus,
    Ranks,
    /// The owner keeps a [stream of short jobs](super::short_jobs).
    ShortJobs,
    /// The owner keeps its single jobs while many come, and answers are slow.
    Overload,
    EarlyClaim,
}

/// The first node of a job, as its owner saw it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Choice {
    pub(crate) candidate: Candidate,
    pub(crate) reason: Reason,
}

#[derive(Debug)]
struct Entry {
    choice: Choice,
    serial: u64,
    withdrawals: u8,
    is_claimed: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Choices {
    by_job: BTreeMap<ObjectId, Entry>,
    next_serial: u64,
    /// The value of `next_serial` when old choices were last dropped.
    pruned_at: u64,
    /// A leaky bucket for withdrawals.
    withdrawals_until: Moment,
    /// A leaky bucket for offers.
    offers_until: Moment,
}

impl Choices {
    pub(crate) fn handle_offer(&mut self, now: Moment, job: ObjectId, choice: Choice) {
        let full = now + QUIET_OFFER_INTERVAL * MAX_QUIET_BURST * 2;
        self.offers_until = (self.offers_until.max(now) + QUIET_OFFER_INTERVAL).min(full);
        let entry =
            Entry { choice, serial: self.next_serial, withdrawals: self.withdrawals_of(job), is_claimed: false };
        self.by_job.insert(job, entry);
        self.next_serial += 1;
    }

    pub(crate) fn handle_claim(&mut self, job: ObjectId) {
        if let Some(entry) = self.by_job.get_mut(&job) {
            (entry.is_claimed, entry.withdrawals) = (true, 0);
        }
    }

    pub(crate) fn handle_withdrawal(&mut self, now: Moment, job: ObjectId) {
        self.withdrawals_until = self.withdrawals_until.max(now) + WITHDRAWAL_INTERVAL;
        if let Some(entry) = self.by_job.get_mut(&job) {
            entry.withdrawals += 1;
        }
    }

    pub(crate) fn is_busy(&self, now: Moment) -> bool {
        self.offers_until > now + QUIET_OFFER_INTERVAL * MAX_QUIET_BURST
    }

    pub(crate) fn withdrawals_of(&self, job: ObjectId) -> u8 {
        self.by_job.get(&job).map_or(0, |entry| entry.withdrawals)
    }

    pub(crate) fn may_withdraw(&self, now: Moment, job: ObjectId) -> bool {
        self.withdrawals_until < now + WITHDRAWAL_WINDOW && self.withdrawals_of(job) < MAX_WITHDRAWALS
    }

    /// The choice for the latest offer of the job.
    pub(crate) fn offered(&self, job: ObjectId) -> Option<Choice> {
        self.by_job.get(&job).map(|entry| entry.choice)
    }

    /// The choice for the job's claim on `node`.
    pub(crate) fn claimed(&self, job: ObjectId, node: NodeId) -> Option<Choice> {
        let entry = self.by_job.get(&job)?;
        (entry.is_claimed && entry.choice.candidate.node == node).then_some(entry.choice)
    }

    /// The task of the array that was claimed last.
    pub(crate) fn latest_task(&self, array: ObjectId) -> Option<(ObjectId, Choice)> {
        let tasks = self.by_job.range(array.of_task(0)..=array.of_task(u32::MAX));
        let (task, entry) = tasks.filter(|(_, entry)| entry.is_claimed).max_by_key(|(_, entry)| entry.serial)?;
        Some((*task, entry.choice))
    }

    /// Drops the old choices of jobs that do not run.
    pub(crate) fn prune(&mut self, is_running: impl Fn(ObjectId) -> bool) {
        if self.next_serial >= self.pruned_at + KEPT_CHOICES {
            self.pruned_at = self.next_serial;
            self.by_job.retain(|job, entry| entry.serial + KEPT_CHOICES >= self.next_serial || is_running(*job));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId(1);
    const CHOICE: Choice = Choice {
        candidate: Candidate { node: NODE, lacks_memory: false, load: Share::ZERO, step: Share::FULL },
        reason: Reason::FreeSlot,
    };

    #[test]
    fn choice_of_a_running_job_outlasts_many_later_ones() {
        let mut choices = Choices::default();
        for job in (0..u128::from(KEPT_CHOICES) * 3).map(ObjectId) {
            choices.handle_offer(Moment::START, job, CHOICE);
            choices.handle_claim(job);
            choices.prune(|job| job == ObjectId(0));
        }
        assert!(choices.claimed(ObjectId(0), NODE).is_some() && choices.claimed(ObjectId(1), NODE).is_none());
        assert_eq!(choices.by_job.len() as u64, KEPT_CHOICES + 1);
    }

    #[test]
    fn withdrawals_have_a_limit_for_each_job_and_for_all() {
        let (mut choices, now) = (Choices::default(), Moment::START);
        let mut withdraw = |job| {
            choices.handle_offer(now, ObjectId(job), CHOICE);
            let is_allowed = choices.may_withdraw(now, ObjectId(job));
            if is_allowed {
                choices.handle_withdrawal(now, ObjectId(job));
            }
            is_allowed
        };
        assert_eq!((0..10).filter(|_| withdraw(0)).count(), 4);
        assert_eq!((1..100).filter(|job| withdraw(*job)).count(), 46);
        assert!(choices.may_withdraw(now + WITHDRAWAL_INTERVAL, ObjectId(99)));
    }
}
