//! `Speeds` remembers how quickly pieces move to or from each node, and decides when a transfer leaves a slow one.
//!
//! A transfer leaves its node only if all of these hold:
//!
//! - The node is slow beside the other one.
//! - Our own link is nearly idle. If it is busy, or slow itself, another node would be no quicker.
//! - The transfer is not about to end.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::blocks::BLOCK_BYTES;
use flockwork_model::file::PIECE_BYTES;
use flockwork_model::id::NodeId;

/// How often a running transfer is measured and judged.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// A node that takes so many times as long as another one has a slower link, and not only more load.
const SLOW_FACTOR: u32 = 6;
/// The time for a piece on a link of which nothing is known. This is about 100 Mbit/s.
const ASSUMED_TIME: Duration = CHECK_INTERVAL.checked_div(SLOW_FACTOR).unwrap();
/// A slow node gets no transfers, so only the end of this time shows that its link has recovered.
const MAX_AGE: Duration = Duration::from_mins(10);

/// The latest time for a piece with each node, and when it was measured.
#[derive(Debug, Default)]
pub(super) struct Speeds(BTreeMap<NodeId, (Duration, Instant)>);

/// A running transfer at the end of a [`CHECK_INTERVAL`].
#[derive(Debug, Clone, Copy)]
pub(super) struct Check {
    pub(super) node: NodeId,
    pub(super) remaining_bytes: usize,
    /// The bytes that all transfers in this direction have moved within the interval.
    pub(super) link_bytes: usize,
}

impl Speeds {
    pub(super) fn record(&mut self, now: Instant, node: NodeId, bytes: usize, taken: Duration) {
        let time = time_for_piece(bytes.max(BLOCK_BYTES), taken);
        let is_much_quicker = |other: Duration| other * SLOW_FACTOR < time;
        if time > CHECK_INTERVAL && self.time_of(node).is_some_and(is_much_quicker) {
            // The cause may be our own link. The other quick times would then lure each transfer away in vain.
            self.0.retain(|_, (other, _)| !is_much_quicker(*other));
        }
        self.0.insert(node, (time, now));
    }

    pub(super) fn forget_old(&mut self, now: Instant) {
        self.0.retain(|_, (_, measured_at)| now - *measured_at < MAX_AGE);
    }

    /// An unmeasured node is never slow, so that it gets measured.
    pub(super) fn is_slow_beside(&self, node: NodeId, other: NodeId) -> bool {
        // Mere load must not send all transfers to an unmeasured node, which may be the busy origin of the pieces.
        let other_time = self.time_of(other).unwrap_or_else(|| self.guess_beside(node).max(CHECK_INTERVAL));
        self.time_of(node) > Some(other_time * SLOW_FACTOR)
    }

    pub(super) fn should_leave_for(&self, check: Check, other: NodeId) -> bool {
        let expected = self.time_of(other).unwrap_or_else(|| self.guess_beside(check.node));
        let slow_time = expected * SLOW_FACTOR;
        // Progress counts in whole blocks, so a further one may be nearly done.
        let is_link_idle = time_for_piece(check.link_bytes + BLOCK_BYTES, CHECK_INTERVAL) > slow_time;
        let ends_soon = check.remaining_bytes <= check.link_bytes;
        self.time_of(check.node) > Some(slow_time) && is_link_idle && !ends_soon
    }

    /// The time of an unmeasured node. If all nodes apart from `judged` are slow, our own link is the likely cause.
    fn guess_beside(&self, judged: NodeId) -> Duration {
        let times = self.0.iter().filter(|(node, _)| **node != judged).map(|(_, (time, _))| *time);
        times.min().unwrap_or(ASSUMED_TIME)
    }

    fn time_of(&self, node: NodeId) -> Option<Duration> {
        self.0.get(&node).map(|(time, _)| *time)
    }
}

fn time_for_piece(bytes: usize, taken: Duration) -> Duration {
    taken.mul_f64(PIECE_BYTES as f64 / bytes as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: NodeId = NodeId(1);
    const SECOND: NodeId = NodeId(2);
    const THIRD: NodeId = NodeId(3);

    fn bytes_in_interval(mbit: usize) -> usize {
        mbit * 125_000 * CHECK_INTERVAL.as_secs() as usize
    }

    /// The speeds after these measurements, in Mbit/s.
    fn measured(measurements: &[(NodeId, usize)]) -> Speeds {
        let mut speeds = Speeds::default();
        for &(node, mbit) in measurements {
            speeds.record(Instant::now(), node, bytes_in_interval(mbit), CHECK_INTERVAL);
        }
        speeds
    }

    /// Whether a new transfer leaves `FIRST` for `SECOND`, while our link carries `link_mbit`.
    fn leaves(measurements: &[(NodeId, usize)], link_mbit: usize) -> bool {
        let check = Check { node: FIRST, remaining_bytes: PIECE_BYTES, link_bytes: bytes_in_interval(link_mbit) };
        measured(measurements).should_leave_for(check, SECOND)
    }

    #[test]
    fn transfer_leaves_a_slow_node_for_a_quick_or_unknown_one() {
        assert!(leaves(&[(FIRST, 2), (SECOND, 100)], 2));
        assert!(leaves(&[(FIRST, 2), (THIRD, 100)], 2));
        assert!(leaves(&[(FIRST, 2)], 2));
        assert!(!leaves(&[(FIRST, 2), (SECOND, 2), (THIRD, 100)], 2), "the other node is slow too");
    }

    #[test]
    fn transfer_stays_on_equal_links() {
        for mbit in [1, 2, 10, 100, 1_000] {
            assert!(!leaves(&[(FIRST, mbit), (SECOND, mbit)], mbit), "{mbit}");
            assert!(!leaves(&[(FIRST, mbit), (THIRD, mbit)], mbit), "{mbit}, to an unmeasured node");
        }
    }

    #[test]
    fn transfer_stays_while_others_fill_our_link() {
        assert!(leaves(&[(FIRST, 2), (SECOND, 20)], 2));
        assert!(!leaves(&[(FIRST, 2), (SECOND, 20)], 10));
    }

    #[test]
    fn transfer_that_only_waits_for_its_turn_stays() {
        assert!(!leaves(&[(SECOND, 100)], 0));
        assert!(!leaves(&[(FIRST, 100), (SECOND, 100)], 0));
    }

    #[test]
    fn transfer_that_ends_soon_stays() {
        let check = Check { node: FIRST, remaining_bytes: 400_000, link_bytes: bytes_in_interval(2) };
        assert!(!measured(&[(FIRST, 2), (SECOND, 100)]).should_leave_for(check, SECOND));
    }

    #[test]
    fn old_speeds_lure_no_transfer_after_our_link_has_become_slow() {
        assert!(!leaves(&[(FIRST, 100), (SECOND, 100), (THIRD, 100), (THIRD, 2), (FIRST, 2)], 2));
        assert!(leaves(&[(FIRST, 100), (SECOND, 100), (FIRST, 2)], 2), "one slow node proves nothing about our link");
    }

    #[test]
    fn loaded_node_is_not_slow_beside_an_unmeasured_one() {
        assert!(!measured(&[(FIRST, 10), (THIRD, 100)]).is_slow_beside(FIRST, SECOND));
        assert!(!measured(&[(FIRST, 1), (THIRD, 2)]).is_slow_beside(FIRST, SECOND));
    }

    #[test]
    fn slow_node_is_remembered_for_ten_minutes() {
        let mut speeds = measured(&[(FIRST, 2), (SECOND, 1_000)]);
        speeds.forget_old(Instant::now() + MAX_AGE / 2);
        assert!(speeds.is_slow_beside(FIRST, SECOND) && speeds.is_slow_beside(FIRST, THIRD));
        assert!(!speeds.is_slow_beside(THIRD, SECOND) && !speeds.is_slow_beside(FIRST, FIRST));
        speeds.forget_old(Instant::now() + MAX_AGE);
        assert!(!speeds.is_slow_beside(FIRST, SECOND));
    }
}
