//! `ClusterClock` tells a node by which time it may delete, although clocks can be wrong by years.
//!
//! - The *trusted time* advances while the node runs, and follows the clocks only in small steps.
//! - After a larger step, such as weeks without power, the node is *in doubt*. The doubt ends when a member has run through
//!   that time, or when users have had a whole retention to fetch their results.
//! - A node deletes by the earliest plausible time, and promises from the latest one. Plausible are the trusted time and the
//!   median of the members' clocks. An even number of members has two medians.

use std::collections::BTreeSet;
use std::time::Duration;

use flockwork_model::id::NodeId;
use flockwork_model::restart::SavedClock;
use flockwork_model::time::{Moment, Now, Timestamp};

/// The largest step that is believed at once. Members tell each other their trusted time in whole hours.
pub(crate) const TOLERANCE: Duration = Duration::from_mins(65);

/// How often the trusted time is stored.
const SAVE_INTERVAL: Duration = Duration::from_mins(10);

/// How long a new member takes over the doubt of its cluster.
const JOIN_TIME: Duration = Duration::from_mins(1);

#[derive(Debug)]
pub(crate) struct ClusterClock {
    trusted: Now,
    /// The lower and the upper median, if the clock of another member is known.
    medians: Option<[Now; 2]>,
    /// Since when the node is in doubt, and the members that it knew then. A later member has only its own clock.
    doubt: Option<(Moment, BTreeSet<NodeId>)>,
    patience: Duration,
    is_new_until: Moment,
    /// Whether this is a new node, to which no member has told its time yet.
    is_stranger: bool,
    save_at: Moment,
    last_update: Now,
}

impl ClusterClock {
    /// A doubt ends by itself after `patience`. A node that `joins` a cluster has no time of its own yet.
    pub(crate) fn new(
        now: Now,
        saved: Option<SavedClock>,
        members: BTreeSet<NodeId>,
        patience: Duration,
        joins: bool,
    ) -> Self {
        let SavedClock { trusted, doubted_for } =
            saved.unwrap_or(SavedClock { trusted: now.wall, doubted_for: Duration::ZERO });
        Self {
            trusted: Now { wall: trusted, ..now },
            medians: None,
            doubt: (distance(trusted, now.wall) > TOLERANCE).then(|| (now.moment - doubted_for, members)),
            patience,
            is_new_until: if joins && saved.is_none() { now.moment + JOIN_TIME } else { now.moment },
            is_stranger: joins && saved.is_none(),
            save_at: now.moment,
            last_update: now,
        }
    }

    /// Handles by how many milliseconds the clocks of other members are ahead. Returns whether none was known before.
    pub(crate) fn handle_skews(&mut self, now: Now, skews: impl IntoIterator<Item = i64>) -> bool {
        let mut all: Vec<i64> = skews.into_iter().chain([0]).collect();
        all.sort_unstable();
        let reading = |at: usize| Now { wall: Timestamp(now.wall.0.saturating_add_signed(all[at])), ..now };
        let medians = (all.len() > 1).then(|| [(all.len() - 1) / 2, all.len() / 2].map(reading));
        std::mem::replace(&mut self.medians, medians).is_none()
    }

    pub(crate) fn set_lead(&mut self, ms: i64) {
        self.handle_skews(self.last_update, [ms.saturating_neg(); 2]);
    }

    /// Handles the hour up to which a member deletes.
    pub(crate) fn handle_horizon(&mut self, now: Now, from: NodeId, hour: u32) {
        self.is_stranger = false;
        let (theirs, own) = (Timestamp::from_secs(u64::from(hour) * 3_600), advanced(self.trusted, now));
        if theirs > own && self.doubt.as_ref().is_some_and(|(_, members)| members.contains(&from)) {
            self.trusted = Now { wall: theirs.min(self.medians(now)[1]).max(own), ..now };
        } else if now.moment < self.is_new_until && own.since(theirs) > TOLERANCE * 2 {
            self.trusted = Now { wall: theirs, ..now };
        }
    }

    /// Lets the trusted time follow the clocks. Returns whether it must be stored now.
    pub(crate) fn update(&mut self, now: Now, members: impl Iterator<Item = NodeId>) -> bool {
        let (trusted, nearest) = (advanced(self.trusted, now), self.agreed(now));
        let is_believed = distance(trusted, nearest) <= TOLERANCE
            || self.medians.is_some() && trusted > self.medians(now)[1]
            || now.moment.since(self.doubt.get_or_insert_with(|| (now.moment, members.collect())).0) >= self.patience;
        if is_believed {
            (self.trusted, self.doubt) = (Now { wall: nearest, ..now }, None);
        }
        self.last_update = now;
        let is_due = self.save_at <= now.moment;
        if is_due {
            self.save_at = now.moment + SAVE_INTERVAL;
        }
        is_due
    }

    pub(crate) fn is_stranger(&self) -> bool {
        self.is_stranger
    }

    pub(crate) fn to_save(&self) -> SavedClock {
        let doubted_for = self.doubt.as_ref().map(|(since, _)| self.last_update.moment.since(*since));
        SavedClock { trusted: advanced(self.trusted, self.last_update), doubted_for: doubted_for.unwrap_or_default() }
    }

    fn medians(&self, now: Now) -> [Timestamp; 2] {
        self.medians.map_or([now.wall; 2], |medians| medians.map(|median| advanced(median, now)))
    }

    /// The median that is nearer to the trusted time.
    pub(crate) fn agreed(&self, now: Now) -> Timestamp {
        let ([lower, upper], trusted) = (self.medians(now), own_if_near(advanced(self.trusted, now), now));
        if distance(lower, trusted) <= distance(upper, trusted) { lower } else { upper }
    }

    /// The clocks of this node, with the agreed time if its wall clock is far from that.
    pub(crate) fn corrected(&self, now: Now) -> Now {
        Now { wall: own_if_near(self.agreed(now), now), ..now }
    }

    /// The time by which this node deletes.
    pub(crate) fn earliest(&self, now: Now) -> Timestamp {
        own_if_near(advanced(self.trusted, now).min(self.medians(now)[0]), now)
    }

    /// The time from which this node counts a retention.
    pub(crate) fn latest(&self, now: Now) -> Timestamp {
        own_if_near(advanced(self.trusted, now).max(self.medians(now)[1]), now)
    }
}

fn advanced(reading: Now, now: Now) -> Timestamp {
    reading.wall + now.moment.since(reading.moment)
}

fn own_if_near(time: Timestamp, now: Now) -> Timestamp {
    if distance(time, now.wall) <= TOLERANCE { now.wall } else { time }
}

pub(crate) fn distance(one: Timestamp, other: Timestamp) -> Duration {
    one.since(other).max(other.since(one))
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Duration = Duration::from_hours(24);

    fn day(number: u32) -> Timestamp {
        Timestamp(0) + DAY * number
    }

    fn at(days_running: u32, wall: u32) -> Now {
        Now { moment: Moment::START + DAY * days_running, wall: day(wall) }
    }

    /// A node that last ran on day 100, beside node 2.
    fn started(now: Now) -> ClusterClock {
        let saved = SavedClock { trusted: day(100), doubted_for: Duration::ZERO };
        ClusterClock::new(now, Some(saved), [NodeId(2)].into(), DAY * 7, false)
    }

    #[test]
    fn time_without_power_counts_after_a_retention_of_running() {
        let mut clock = started(at(0, 121));
        clock.update(at(6, 127), std::iter::empty());
        assert_eq!((clock.earliest(at(6, 127)), clock.latest(at(6, 127))), (day(106), day(127)));
        let mut clock = ClusterClock::new(at(0, 127), Some(clock.to_save()), [].into(), DAY * 7, false);
        clock.update(at(1, 128), std::iter::empty());
        assert_eq!(clock.earliest(at(1, 128)), day(128));
    }

    #[test]
    fn only_an_earlier_member_ends_the_doubt() {
        let (now, mut clock) = (at(0, 121), started(at(0, 121)));
        clock.handle_horizon(now, NodeId(3), day(121).hour());
        assert_eq!(clock.earliest(now), day(100));
        clock.handle_horizon(now, NodeId(2), day(500).hour());
        assert_eq!(clock.earliest(now), day(121));
    }

    #[test]
    fn wrong_clock_of_two_neither_deletes_nor_promises_too_little() {
        for wrong in [0, 70, 465] {
            let (now, mut clock) = (at(0, wrong), started(at(0, 100)));
            clock.handle_skews(now, [day(100).0.cast_signed() - day(wrong).0.cast_signed()]);
            clock.update(now, std::iter::empty());
            assert!(clock.earliest(now) <= day(100) && clock.latest(now) >= day(100) && clock.agreed(now) == day(100));
        }
    }

    #[test]
    fn new_member_takes_over_the_doubt() {
        let (now, mut clock) = (at(0, 121), ClusterClock::new(at(0, 121), None, [].into(), DAY, true));
        clock.handle_horizon(now, NodeId(2), day(100).hour());
        assert_eq!(clock.earliest(now), day(100));
    }
}
