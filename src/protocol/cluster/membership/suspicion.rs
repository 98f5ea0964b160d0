//! Computes for the membership how long a suspect has time to refute.

use std::collections::BTreeSet;
use std::time::Duration;

use flockwork_model::config::Timing;
use flockwork_model::id::NodeId;
use flockwork_model::time::Moment;

/// The number of votes after the first that makes the grace period shortest (K in Lifeguard).
pub(super) const MAX_CONFIRMATIONS: usize = 3;

/// The reason for which a member is suspected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Cause {
    /// This node or other live members vote against it.
    Votes,
    /// The member is known only from an earlier start of this node, and has not answered since. It gets the full grace
    /// period: a node that has just started hears no member yet, which says nothing about the members.
    Remembered,
}

/// A suspicion that this node has.
#[derive(Debug, Clone)]
pub(super) struct Suspicion {
    pub(super) cause: Cause,
    pub(super) since: Moment,
    /// The live members that vote against the suspect in its current generation and incarnation. This node may be one
    /// of them.
    pub(super) voters: BTreeSet<NodeId>,
    /// A complete probe of this node has failed during the suspicion, and no later one was answered.
    pub(super) silent: bool,
    /// The member has just returned after it was declared down, so it is probably only slow.
    pub(super) is_repeated: bool,
    /// Since when the suspect's machine refuses connections.
    pub(super) refused_since: Option<Moment>,
}

impl Suspicion {
    pub(super) fn new(cause: Cause, since: Moment) -> Self {
        Self { cause, since, voters: BTreeSet::new(), silent: false, is_repeated: false, refused_since: None }
    }

    /// Restarts the grace period, because this node could not receive answers for a while.
    pub(super) fn restart(&mut self, now: Moment) {
        self.since = now;
        self.silent = false;
        self.refused_since = None;
    }

    /// Whether so many members vote against the suspect that its grace period is the shortest.
    pub(super) fn is_confirmed(&self) -> bool {
        self.voters.len() > MAX_CONFIRMATIONS
    }

    /// The reason why the member is down, as text for people. Valid after the grace period.
    pub(super) fn explain(&self) -> String {
        match (self.cause, self.refused_since) {
            (Cause::Votes, Some(_)) => "refuses connections and did not answer in time".to_owned(),
            (Cause::Votes, None) => match self.voters.len() {
                1 => "did not answer in time; suspected by 1 node".to_owned(),
                voters => format!("did not answer in time; suspected by {voters} nodes"),
            },
            (Cause::Remembered, _) => "has not answered since this node started".to_owned(),
        }
    }

    /// When the grace period ends, if `possible` further voters could confirm the first vote.
    pub(super) fn until(&self, timing: &Timing, possible: usize) -> Moment {
        let grace = match (self.cause, self.voters.len()) {
            // All nodes call a member that returns, which makes it slow. Their votes then prove nothing.
            _ if self.is_repeated && self.refused_since.is_none() => timing.suspicion_max,
            (Cause::Remembered, 0) => timing.suspicion_max,
            (Cause::Remembered | Cause::Votes, voters) => grace(
                timing.suspicion_min,
                timing.suspicion_max,
                voters.saturating_sub(1),
                possible.min(MAX_CONFIRMATIONS),
            ),
        };
        let patient = self.since + grace;
        match (self.cause, self.refused_since) {
            (Cause::Votes, Some(refused)) => patient.min(refused.max(self.since) + timing.suspicion_refused),
            (Cause::Votes, None) | (Cause::Remembered, _) => patient,
        }
    }
}

/// The grace period after `confirmations` of `expected` votes beyond the first. It is long while only one node suspects
/// the member, because that node may be isolated. The first confirmations shorten it most (Lifeguard, arXiv 1707.00788,
/// section IV-B). If no node is left that could confirm, it is `min`.
fn grace(min: Duration, max: Duration, confirmations: usize, expected: usize) -> Duration {
    if confirmations >= expected {
        return min;
    }
    let part = ((confirmations + 1) as f64).ln() / ((expected + 1) as f64).ln();
    max.saturating_sub(max.saturating_sub(min).mul_f64(part)).max(min)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_vote_shortens_the_grace_period_less_than_the_one_before() {
        let (min, max) = (Duration::from_secs(1), Duration::from_secs(5));
        let graces: Vec<Duration> = (0..=4).map(|votes| grace(min, max, votes, 3)).collect();
        assert_eq!(graces[0], max);
        assert_eq!(graces[1], Duration::from_secs(3));
        assert_eq!(graces[3], min);
        assert_eq!(graces[4], min);
        assert!(graces[0] - graces[1] > graces[1] - graces[2]);
        assert_eq!(grace(min, max, 0, 0), min);
    }

    #[test]
    fn refused_connection_shortens_the_grace_period_unless_the_member_is_only_remembered() {
        let timing = Timing::default();
        let start = Moment::START + Duration::from_secs(10);
        let mut suspicion = Suspicion::new(Cause::Votes, start);
        suspicion.voters.insert(NodeId(1));
        assert_eq!(suspicion.until(&timing, 3), start + timing.suspicion_max);
        suspicion.refused_since = Some(start);
        assert_eq!(suspicion.until(&timing, 3), start + timing.suspicion_refused);
        let mut remembered = Suspicion::new(Cause::Remembered, start);
        remembered.refused_since = Some(start);
        assert_eq!(remembered.until(&timing, 0), start + timing.suspicion_max);
    }
}
