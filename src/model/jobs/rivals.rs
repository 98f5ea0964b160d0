//! Decides from a job record which of several attempts continues, and which failures use a retry.
//!
//! Attempts are *rivals* if they may run at the same time, because one replaced another that still ran.
//!
//! - An attempt whose node was never cut off from the majority continues. Of several, the newest continues, because
//!   both may have written the same files.
//! - If the nodes of all were cut off, the oldest continues. It has done the most work.
//! - An attempt that has ended supersedes nothing.
//! - An attempt that is not [protected](Attempt::is_protected) follows the fencing tokens: it yields to every attempt
//!   with a higher one, and every attempt with a lower one yields to it.
//! - A started attempt of an exclusive job yields only to one that may run. A claim of the small side of a network
//!   partition never starts beside it.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::attempt::{Attempt, Exit, LostMark, Phase};
use super::job::Job;
use super::spec::OnPartition;
use crate::id::{Dot, Fence};

/// The maximum number of attempts. A job that reaches it has failed, because so many attempts indicate a fault.
pub(super) const MAX_ATTEMPTS: usize = 100_000;

/// The order in which attempts were claimed. The write id decides between equal fencing tokens.
type Position = (Fence, Dot);

/// The order of protected rivals. The greatest continues.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Precedence {
    CutOff(Reverse<Position>),
    WithMajority(Position),
}

fn precedence(claim: Dot, attempt: &Attempt) -> Precedence {
    let position = (attempt.fence(), claim);
    if attempt.was_cut_off() { Precedence::CutOff(Reverse(position)) } else { Precedence::WithMajority(position) }
}

/// Whether `later` started, and was claimed without knowledge of the end of `earlier`.
fn ran_beside(earlier: &Attempt, later: &Attempt) -> bool {
    later.fence() > earlier.fence()
        && later.started_at.is_some()
        && !earlier.outcome_was_known_to(&later.claim.known_writes)
}

impl Job {
    /// The live attempt that continues.
    pub fn current_attempt(&self) -> Option<(Dot, &Attempt)> {
        let live = || self.positioned().filter(|(_, attempt)| attempt.is_live());
        let newest = || live().max_by_key(|(position, _)| *position);
        let current = if self.attempts.len() > 1 { self.leading_rival().or_else(newest) } else { newest() };
        current.map(|((_, claim), attempt)| (claim, attempt))
    }

    /// Whether another attempt replaces the attempt with this `claim`.
    pub fn is_superseded(&self, claim: Dot) -> bool {
        let Some(mine) = self.attempts.get(&claim).filter(|_| self.attempts.len() > 1) else { return false };
        let position = (mine.fence(), claim);
        if !mine.is_protected() {
            let is_exclusive_pod = self.spec().on_partition == OnPartition::Pause && mine.started_at.is_some();
            let may_run = |rival: &Attempt| rival.phase() == Phase::Running || rival.lost_mark().is_some();
            return self.positioned().any(|(other, rival)| other > position && (!is_exclusive_pod || may_run(rival)));
        }
        let precedes = |((_, other), rival): (Position, &Attempt)| precedence(other, rival) > precedence(claim, mine);
        self.newest_unprotected() > Some(position) || self.leading_rival().is_some_and(precedes)
    }

    /// The attempt that ran last: the newest one, unless an earlier attempt continued beside it and outlasted it.
    #[doc(hidden)]
    pub fn last_attempt(&self) -> Option<&Attempt> {
        let survivors: Vec<&Attempt> = self.marked().filter(|attempt| attempt.was_revived()).collect();
        let is_outlasted = |attempt: &Attempt| {
            survivors.iter().any(|survivor| ran_beside(survivor, attempt) && survivor.outcome.at >= attempt.outcome.at)
        };
        let candidates = self.positioned().filter(|(_, attempt)| !is_outlasted(attempt));
        candidates.max_by_key(|(position, _)| *position).map(|(_, attempt)| attempt)
    }

    /// The number of failed attempts that use a retry. Two attempts with the same number count once, as can happen
    /// during a network partition.
    pub fn failures(&self) -> u32 {
        count_numbers(self.counted_failures())
    }

    /// The number of attempts that were lost because their node went down. Equal attempt numbers count once.
    pub fn losses(&self) -> u32 {
        count_numbers(self.positioned().map(|(_, attempt)| attempt).filter(|attempt| attempt.phase() == Phase::Lost))
    }

    /// Whether the limits of the job allow no further attempt.
    pub fn is_out_of_attempts(&self) -> bool {
        self.exceeds_retries(|| self.counted_failures())
            || self.exceeds_lost_limit()
            || self.attempts.len() >= MAX_ATTEMPTS
            || self.spec().terminal && self.attempts.values().any(|attempt| attempt.may_have_run())
    }

    /// Whether more attempts were lost than the job allows.
    pub fn exceeds_lost_limit(&self) -> bool {
        !self.spec().restart && self.losses() > self.spec().lost_limit
    }

    /// Whether no retry would be left if the failures counted that happened while their nodes were cut off. A side without
    /// a majority starts no further attempt then.
    pub fn is_out_of_retries_while_cut_off(&self) -> bool {
        let cut_off = || self.positioned().map(|(_, attempt)| attempt).filter(|attempt| attempt.failed_cut_off);
        self.exceeds_retries(|| self.counted_failures().chain(cut_off()))
    }

    fn exceeds_retries<'a, I: Iterator<Item = &'a Attempt>>(&self, failures: impl Fn() -> I) -> bool {
        let spec = self.spec();
        let is_not_worth_retrying = |attempt: &Attempt| matches!(attempt.outcome.exit, Some(Exit::Code(code)) if spec.no_retry_on.contains(&code));
        !spec.restart && (count_numbers(failures()) > spec.retries || failures().any(is_not_worth_retrying))
    }

    /// Whether a side without a majority has marked an attempt as lost. The job does not fail while this is so.
    pub fn has_provisional_loss(&self) -> bool {
        self.marked().any(|attempt| attempt.lost_mark() == Some(LostMark::Provisional))
    }

    /// The failed attempts, without those that [failed while cut off](Attempt::failed_cut_off) or ran beside a rival:
    ///
    /// - A replaced attempt may have failed because it was cut off, or because its fencing token was refused.
    /// - The failure of a replacement does not concern the attempt that continued beside it.
    pub fn counted_failures(&self) -> impl Iterator<Item = &Attempt> {
        let attempts = || self.positioned().map(|(_, attempt)| attempt);
        let survivors: Vec<&Attempt> = self.marked().filter(|attempt| attempt.was_revived()).collect();
        attempts().filter(move |failed| {
            let was_replaced = || failed.mark > 0 && attempts().any(|later| ran_beside(failed, later));
            failed.outcome.phase == Phase::Failed
                && !failed.failed_cut_off
                && !was_replaced()
                && !survivors.iter().any(|survivor| ran_beside(survivor, failed))
        })
    }

    /// The protected attempts that were marked as lost at some time.
    fn marked(&self) -> impl Iterator<Item = &Attempt> {
        self.positioned().map(|(_, attempt)| attempt).filter(|attempt| attempt.mark > 0)
    }

    /// The live protected attempt that precedes all others.
    fn leading_rival(&self) -> Option<(Position, &Attempt)> {
        let floor = self.newest_unprotected();
        let rivals = self.positioned().filter(|(position, attempt)| attempt.is_live() && Some(*position) > floor);
        rivals.max_by_key(|((_, claim), attempt)| precedence(*claim, attempt))
    }

    fn newest_unprotected(&self) -> Option<Position> {
        self.positioned().filter(|(_, attempt)| !attempt.is_protected()).map(|(position, _)| position).max()
    }

    fn positioned(&self) -> impl Iterator<Item = (Position, &Attempt)> {
        self.attempts.iter().map(|(claim, attempt)| ((attempt.fence(), *claim), &**attempt))
    }
}

fn count_numbers<'a>(attempts: impl Iterator<Item = &'a Attempt>) -> u32 {
    let numbers: BTreeSet<u32> = attempts.map(|attempt| attempt.claim.number).collect();
    u32::try_from(numbers.len()).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::attempt::AttemptOutcome;
    use crate::id::{Actor, Generation, NodeId, ObjectId};
    use crate::job::{JobState, Submission};
    use crate::spec::Spec;
    use crate::time::Timestamp;

    const NOW: Timestamp = Timestamp(1);

    fn actor(node: u32) -> Actor {
        Actor { node: NodeId(node), generation: Generation(1) }
    }

    fn next_dot(job: &Job, node: u32) -> Dot {
        Dot { actor: actor(node), counter: job.clock.get(&actor(node)) + 1 }
    }

    fn start(job: &mut Job, node: u32, majority: Option<bool>) -> Dot {
        let claim = next_dot(job, node);
        job.claim_with_majority(claim, actor(node), NOW, None, majority);
        job.start(next_dot(job, node), claim, NOW);
        claim
    }

    fn fail(job: &mut Job, claim: Dot) {
        let (dot, exit) = (next_dot(job, claim.actor.node.0), Some(Exit::Code(1)));
        let (phase, reason) = (Phase::Failed, String::new());
        job.advance(claim, AttemptOutcome { phase, reported_by_executor: true, dot, at: NOW, exit, reason });
    }

    /// Returns a job whose attempt on node 1 was marked as lost and replaced on node 2, with both claims.
    fn replaced(mark: LostMark, majority: Option<bool>) -> (Job, Dot, Dot) {
        let submission = Submission::new(Spec::default(), NOW, NodeId(1), vec![NodeId(1)]);
        let mut job = Job::new(ObjectId(1), Arc::new(submission), Dot { actor: actor(1), counter: 1 });
        let first = start(&mut job, 1, Some(true));
        job.mark_lost(next_dot(&job, 2), first, mark, NOW, String::new());
        let second = start(&mut job, 2, majority);
        (job, first, second)
    }

    #[test]
    fn replacement_continues_only_if_a_majority_started_it() {
        let (job, first, second) = replaced(LostMark::Firm, Some(true));
        assert!(job.is_superseded(first) && !job.is_superseded(second));

        let (mut job, first, second) = replaced(LostMark::Provisional, Some(false));
        assert!(!job.is_superseded(first) && !job.is_superseded(second));
        job.revive(next_dot(&job, 1), first);
        assert!(!job.is_superseded(first) && job.is_superseded(second));
        assert_eq!((job.current_attempt().map(|(claim, _)| claim), job.losses()), (Some(first), 0));
    }

    #[test]
    fn oldest_attempt_continues_if_both_were_cut_off() {
        let (mut job, first, second) = replaced(LostMark::Firm, Some(true));
        job.note_cut_off(next_dot(&job, 2), second);
        job.revive(next_dot(&job, 1), first);
        assert!(!job.is_superseded(first) && job.is_superseded(second));
    }

    #[test]
    fn unprotected_replacement_supersedes_even_after_its_end() {
        let (mut job, first, second) = replaced(LostMark::Firm, None);
        fail(&mut job, second);
        assert!(job.is_superseded(first));
    }

    #[test]
    fn failures_beside_a_rival_use_no_retry() {
        let (mut job, first, second) = replaced(LostMark::Provisional, Some(false));
        fail(&mut job, second);
        assert_eq!((job.state(), job.is_out_of_attempts()), (JobState::Pending, true), "only a majority ends it");
        job.revive(next_dot(&job, 1), first);
        assert_eq!((job.state(), job.failures()), (JobState::Running, 0));
        fail(&mut job, first);
        assert_eq!((job.state(), job.failures()), (JobState::Pending, 0));
        let third = start(&mut job, 1, Some(true));
        fail(&mut job, third);
        assert_eq!((job.state(), job.failures()), (JobState::Failed, 1));
    }

    #[test]
    fn revived_attempt_can_be_marked_again_by_any_node() {
        let (mut job, first, _) = replaced(LostMark::Provisional, Some(false));
        let marked = job.clone();
        job.revive(next_dot(&job, 1), first);
        job.merge(&marked);
        assert_eq!(job.attempts[&first].phase(), Phase::Running);
        let revived = job.clone();
        job.mark_lost(next_dot(&job, 0), first, LostMark::Firm, NOW, String::new());
        job.merge(&revived);
        assert_eq!(job.attempts[&first].lost_mark(), Some(LostMark::Firm));
    }
}
