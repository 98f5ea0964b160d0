//! Decides for an owner when the attempts on a down node count as lost, and whether this node is cut off.
//!
//! A down node may only have lost its network, and its attempts may still run. So the owner waits:
//!
//! | the owner knows | it waits for | the mark is |
//! |---|---|---|
//! | the machine refuses connections | nothing | firm |
//! | a majority misses the node, too | a tenth of the work at stake | firm |
//! | neither | the same, and at least `repair_after` | provisional |
//!
//! The wait begins when the node falls silent. The *work at stake* is the time since the attempt's start or its last
//! checkpoint. So short jobs move at once, and a long job outlasts a short outage.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flockwork_model::attempt::{Attempt, LostMark};
use flockwork_model::config::Timing;
use flockwork_model::id::{Dot, NodeId};
use flockwork_model::job::Job;
use flockwork_model::member::{Member, MemberState};
use flockwork_model::part_time::full_time_members;
use flockwork_model::spec::OnPartition;
use flockwork_model::time::{Moment, Now, Timestamp};

use super::membership::{Membership, Witnesses, wall_time};
use super::ring::Ring;

/// The wait is the work at stake, divided by this number.
const STAKE_DIVISOR: u32 = 10;
/// The longest wait for the work at stake.
const MAX_WAIT: Duration = Duration::from_secs(600);

/// The reason to believe that a down member runs no attempts any more.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Evidence {
    /// Its machine refuses connections.
    Refused,
    /// A majority of the members misses it.
    Majority,
    /// Only this node's side of a possible network partition misses it.
    OwnSide,
}

/// A member that is down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Absence {
    pub evidence: Evidence,
    /// When the member fell silent, by both clocks of this node.
    pub since: Now,
    /// The end of the wait of a side without a majority.
    pub own_side_waits_until: Moment,
}

impl Absence {
    /// Returns when the attempt `claim` on this member gets which mark. `None` if it gets none without a majority.
    pub fn loss_of(&self, record: &Job, claim: Dot, attempt: &Attempt) -> Option<(Moment, LostMark)> {
        let (spec, since) = (record.spec(), self.since.moment);
        let is_exclusive = spec.on_partition == OnPartition::Pause;
        // An exclusive attempt has ended on a node that is cut off, and a service is of no use there.
        let is_worth_waiting = !is_exclusive && !spec.is_service();
        let by_stake = || (work_at_stake(record, claim, attempt, self.since.wall) / STAKE_DIVISOR).min(MAX_WAIT);
        let wait = spec.lost_after.or_else(|| is_worth_waiting.then(by_stake));
        // The other ranks of a broken round have stopped, so its work is lost already.
        let until =
            since + wait.filter(|_| attempt.round.as_ref().is_none_or(|it| !it.is_broken())).unwrap_or_default();
        match self.evidence {
            _ if record.stop.is_some() => Some((since, LostMark::Firm)),
            Evidence::Refused => Some((since, LostMark::Firm)),
            Evidence::Majority => Some((until, LostMark::Firm)),
            Evidence::OwnSide if is_exclusive => None,
            Evidence::OwnSide => {
                let until = if spec.lost_after.is_some() { until } else { until.max(self.own_side_waits_until) };
                Some((until, if attempt.is_protected() { LostMark::Provisional } else { LostMark::Firm }))
            }
        }
    }
}

/// Returns for how long the attempt had run without a checkpoint at the time `at`.
fn work_at_stake(record: &Job, claim: Dot, attempt: &Attempt, at: Timestamp) -> Duration {
    let saved_at = record.checkpoint().filter(|saved| saved.claim == claim).map(|saved| saved.saved_at);
    saved_at.max(attempt.started_at).map_or(Duration::ZERO, |safe_until| at.since(safe_until))
}

/// The down members, and this node's side of a possible network partition.
#[derive(Debug, Default)]
pub struct Absences {
    down: BTreeMap<NodeId, Absence>,
    has_majority: bool,
    /// Since when no majority has been in reach.
    minority_since: Option<Moment>,
    is_cut_off: bool,
    /// While there may be another side: when this node last heard a member of it.
    other_side_heard_at: Option<Moment>,
    /// The silent members that may be on the other side.
    other_side: BTreeSet<NodeId>,
    /// The epoch of the cluster view that was handled last.
    epoch: Option<u64>,
    review_at: Option<Moment>,
}

/// The jobs whose next action may have changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Concerned {
    JobsWithAttempts,
    AllJobs,
}

impl Absences {
    /// Handles the present members and the time.
    pub fn update(&mut self, now: Now, membership: &Membership, ring: &Ring, timing: &Timing) -> Option<Concerned> {
        let epoch = Some(membership.view_epoch());
        if std::mem::replace(&mut self.epoch, epoch) == epoch && self.review_at.is_none_or(|at| at > now.moment) {
            return None;
        }
        let before = (std::mem::take(&mut self.down), self.is_cut_off, self.other_side_heard_at.is_some());
        let (view, majority_since) = (membership.view(), ring.majority_since());
        // In this time, each side of a network partition has probed all members and decided about them.
        let members = u32::try_from(view.len()).unwrap_or(u32::MAX);
        let settle_time = membership.timing().suspicion_max + timing.probe_interval.saturating_mul(members);
        (self.has_majority, self.review_at) = (majority_since.is_some(), None);
        for member in view.values().filter(|member| member.state == MemberState::Down) {
            let node = member.info.node;
            let Some(contact) = membership.contact(node) else { continue };
            let since = contact.silent_since.min(member.since);
            let is_missed_by_majority = |majority_since: Moment| {
                now.moment >= majority_since.max(member.since) + settle_time
                    || match membership.witnesses(node) {
                        Witnesses::MajorityVotes => true,
                        // The votes may come from a small side that has just met the majority again.
                        Witnesses::MajorityHeard => majority_since <= since,
                        Witnesses::TooFew => false,
                    }
            };
            let evidence = match majority_since {
                _ if contact.has_refused => Evidence::Refused,
                Some(majority_since) if is_missed_by_majority(majority_since) => Evidence::Majority,
                Some(majority_since) => {
                    // Votes and answers change no state of a member, so this node looks for them again.
                    self.review_at = Some(now.moment + timing.probe_timeout / 2);
                    self.has_majority &= majority_since <= since;
                    Evidence::OwnSide
                }
                None => Evidence::OwnSide,
            };
            let known = before.0.get(&node).map(|absence| absence.since).filter(|known| known.moment == since);
            let since = known.unwrap_or(Now { moment: since, wall: wall_time(now, since) });
            let own_side_waits_until = since.moment + timing.repair_after;
            self.down.insert(node, Absence { evidence, since, own_side_waits_until });
        }
        self.update_own_side(now.moment, membership, majority_since.is_some(), timing.suspicion_min);
        if self.other_side_heard_at.is_some() != before.2 {
            return Some(Concerned::AllJobs);
        }
        (self.down != before.0 || self.is_cut_off != before.1).then_some(Concerned::JobsWithAttempts)
    }

    fn update_own_side(&mut self, now: Moment, membership: &Membership, is_majority_in_reach: bool, grace: Duration) {
        self.minority_since = (!is_majority_in_reach).then(|| self.minority_since.unwrap_or(now));
        let cut_off_at = self.minority_since.map(|since| since + grace);
        self.is_cut_off = cut_off_at.is_some_and(|at| at <= now);
        self.review_at = self.review_at.or(cut_off_at.filter(|at| *at > now));
        let is_silent = |member: &&Member| matches!(member.state, MemberState::Suspect | MemberState::Down);
        let silent = membership.view().values().filter(is_silent);
        let contact = |node: &NodeId| membership.contact(*node).filter(|contact| !contact.has_refused);
        let silent = silent.filter(|_| !self.has_majority).map(|member| member.info.node);
        self.other_side = silent.filter(|node| contact(node).is_some()).collect();
        if !full_time_members(membership.view()).any(|member| self.other_side.contains(&member.info.node)) {
            // Part-time members alone start no jobs.
            self.other_side.clear();
        }
        self.other_side_heard_at = self.other_side.iter().filter_map(contact).map(|contact| contact.heard_at).max();
    }

    pub fn poll_timeout(&self) -> Option<Moment> {
        self.review_at
    }

    /// The members that are down.
    pub fn down(&self) -> &BTreeMap<NodeId, Absence> {
        &self.down
    }

    /// Whether this node reaches a majority, and has had the time to find the members that it missed without one.
    pub fn has_majority(&self) -> bool {
        self.has_majority
    }

    /// Whether this node has reached no majority for longer than a false suspicion lasts. A member that returns brings
    /// its votes against all others, so a healthy node can lose the majority for a moment.
    pub fn is_cut_off(&self) -> bool {
        self.is_cut_off
    }

    /// Whether a side with a majority may know the job, because it is from before the cut. This node has known the job
    /// since `known_since`.
    pub fn other_side_may_know(&self, record: &Job, known_since: Moment) -> bool {
        let writers = record.clock.dots.keys().map(|actor| actor.node).chain([record.submission.coordinator]);
        self.other_side_heard_at.is_some_and(|heard_at| {
            known_since <= heard_at || writers.into_iter().any(|node| self.other_side.contains(&node))
        })
    }

    /// Whether a side with a majority may exist beside this node's side.
    pub fn may_have_other_side(&self) -> bool {
        self.other_side_heard_at.is_some()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use flockwork_model::id::{Actor, Generation, ObjectId};
    use flockwork_model::job::Submission;
    use flockwork_model::spec::Spec;

    const SECOND: Duration = Duration::from_secs(1);

    /// Returns the wait in seconds and the mark, for an attempt that had run for `seconds` when its node fell silent.
    fn loss(spec: Spec, seconds: u64, evidence: Evidence) -> Option<(u64, LostMark)> {
        let actor = Actor { node: NodeId(1), generation: Generation(1) };
        let dot = |counter| Dot { actor, counter };
        let submission = Submission::new(spec, Timestamp(0), actor.node, vec![actor.node]);
        let mut record = Job::new(ObjectId(1), Arc::new(submission), dot(1));
        record.claim_with_majority(dot(2), actor, Timestamp(0), None, Some(true));
        record.start(dot(3), dot(2), Timestamp(0));
        let since = Now { moment: Moment::START, wall: Timestamp::from_secs(seconds) };
        let absence = Absence { evidence, since, own_side_waits_until: Moment::START + SECOND * 60 };
        let (at, mark) = absence.loss_of(&record, dot(2), &record.attempts[&dot(2)])?;
        Some((at.since(Moment::START).as_secs(), mark))
    }

    #[test]
    fn wait_follows_the_work_at_stake_and_the_evidence() {
        let plain = |seconds, evidence| loss(Spec::default(), seconds, evidence);
        assert_eq!(plain(70, Evidence::Majority), Some((7, LostMark::Firm)));
        assert_eq!(plain(86_400, Evidence::Majority), Some((600, LostMark::Firm)));
        assert_eq!(plain(86_400, Evidence::Refused), Some((0, LostMark::Firm)));
        assert_eq!(plain(70, Evidence::OwnSide), Some((60, LostMark::Provisional)));
        assert_eq!(plain(900, Evidence::OwnSide), Some((90, LostMark::Provisional)));
    }

    #[test]
    fn lost_after_replaces_both_waits() {
        let spec = Spec { lost_after: Some(SECOND * 3), ..Spec::default() };
        assert_eq!(loss(spec.clone(), 900, Evidence::Majority), Some((3, LostMark::Firm)));
        assert_eq!(loss(spec, 900, Evidence::OwnSide), Some((3, LostMark::Provisional)));
    }

    #[test]
    fn only_a_majority_marks_a_silent_exclusive_attempt() {
        let spec = Spec { on_partition: OnPartition::Pause, ..Spec::default() };
        assert_eq!(loss(spec.clone(), 900, Evidence::Majority), Some((0, LostMark::Firm)));
        assert_eq!(loss(spec, 900, Evidence::OwnSide), None);
    }
}
