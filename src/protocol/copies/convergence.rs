//! Measures since when the cluster has been converged, and how many records have moved since the ring changed.

use std::time::Duration;

use flockwork_model::time::{Moment, Now};

use crate::snapshot::Moving;

/// How long all conditions must have held before the cluster counts as converged.
const CONVERGENCE_DELAY: Duration = Duration::from_millis(500);

/// Since when the cluster has been converged, as one node sees it.
#[derive(Debug)]
pub struct ConvergenceTimer {
    /// `None` while the cluster is not converged.
    converged_since: Option<Now>,
    not_converged_since: Now,
    last_not_converged: Moment,
}

impl ConvergenceTimer {
    pub fn new(now: Now) -> Self {
        Self { converged_since: None, not_converged_since: now, last_not_converged: now.moment }
    }

    /// Handles whether all conditions hold now. The cluster counts as converged when they have held for a moment.
    pub fn update(&mut self, now: Now, holds: bool) {
        if !holds {
            self.last_not_converged = now.moment;
            if self.converged_since.take().is_some() {
                self.not_converged_since = now;
            }
        } else if self.converged_since.is_none() && now.moment.since(self.last_not_converged) >= CONVERGENCE_DELAY {
            self.converged_since = Some(now);
        }
    }

    /// Returns whether the cluster is converged, and since when this has been so. The conditions may have changed since
    /// the last update, so the caller says whether they hold now.
    pub fn state(&self, now: Now, holds: bool) -> (bool, Now) {
        match self.converged_since {
            Some(since) if holds => (true, since),
            Some(_) => (false, now),
            None => (false, self.not_converged_since),
        }
    }
}

/// This node's part in moving records after a change of the ring.
///
/// The ring changes when a node joins, leaves, drains, goes down or gets another weight. The work that is left can be
/// counted at any time: misplaced copies on the nodes that hand off, and partitions that are behind on the nodes that
/// receive. `Rebalance` remembers the total amount and the start time, until nothing is left. A further change of the
/// ring in that time belongs to the same move.
#[derive(Debug, Default)]
pub struct Rebalance(Option<Move>);

#[derive(Debug)]
struct Move {
    since: Now,
    handed_off: u64,
    /// The largest number of records to hand off, including the records that were handed off already.
    records: u64,
    partitions: u32,
}

impl Rebalance {
    /// Begins to measure a move, unless one is under way.
    pub fn begin(&mut self, now: Now) {
        self.0.get_or_insert(Move { since: now, handed_off: 0, records: 0, partitions: 0 });
    }

    pub fn handle_handoff(&mut self) {
        self.0.iter_mut().for_each(|moving| moving.handed_off += 1);
    }

    /// Updates the amounts: the misplaced copies that are left, and the partitions that are behind. The move ends when
    /// nothing is left.
    pub fn update(&mut self, misplaced_copies: u64, behind: u32) {
        if let Some(moving) = &mut self.0 {
            moving.records = moving.records.max(misplaced_copies + moving.handed_off);
            moving.partitions = moving.partitions.max(behind);
        }
        self.0.take_if(|_| misplaced_copies == 0 && behind == 0);
    }

    /// Returns the progress of the move, or `None` if nothing is left to move.
    pub fn progress(&self, waiting_to_be_sent: u64) -> Option<Moving> {
        self.0.as_ref().map(|moving| Moving {
            since: moving.since.wall,
            since_moment: moving.since.moment,
            records: moving.records,
            handed_off: moving.handed_off,
            partitions: moving.partitions,
            waiting_to_be_sent,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flockwork_model::time::Timestamp;

    fn after(ms: u64) -> Now {
        Now { moment: Moment::START + Duration::from_millis(ms), wall: Timestamp(ms) }
    }

    #[test]
    fn cluster_is_converged_when_the_conditions_have_held_for_a_moment() {
        let mut timer = ConvergenceTimer::new(after(0));
        timer.update(after(400), true);
        assert_eq!(timer.state(after(400), true), (false, after(0)));
        timer.update(after(600), true);
        assert_eq!(timer.state(after(700), true), (true, after(600)));
        assert_eq!(timer.state(after(700), false), (false, after(700)));
        timer.update(after(800), false);
        timer.update(after(900), true);
        assert_eq!(timer.state(after(900), true), (false, after(800)));
    }

    #[test]
    fn move_ends_when_nothing_is_left() {
        let mut rebalance = Rebalance::default();
        rebalance.handle_handoff();
        rebalance.begin(after(1));
        rebalance.update(5, 2);
        rebalance.handle_handoff();
        rebalance.begin(after(2));
        rebalance.update(7, 0);
        let progress = rebalance.progress(3).unwrap();
        assert_eq!((progress.since, progress.handed_off, progress.records), (Timestamp(1), 1, 8));
        assert_eq!((progress.partitions, progress.waiting_to_be_sent), (2, 3));
        rebalance.update(0, 0);
        assert!(rebalance.progress(0).is_none());
    }
}
