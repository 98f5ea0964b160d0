//! Decides which runs of a schedule begin now.

use std::time::Duration;

use flockwork_model::schedule::{Missed, Overlap, Schedule, Times};
use flockwork_model::time::Timestamp;

/// The age from which a planned time counts as missed. A younger one is only late, for instance because the owner
/// failed.
const MISSED_AFTER: Duration = Duration::from_secs(60);
/// The maximum number of missed runs that begin at once.
const MAX_MISSED_RUNS: usize = 1_000;

/// The planned times that an owner handles now.
#[derive(Debug, PartialEq, Eq, Default)]
pub struct DueRuns {
    /// The planned times whose runs begin now, in ascending order.
    pub begin: Vec<Timestamp>,
    /// The last planned time that has passed.
    pub last: Option<Timestamp>,
}

/// Returns what to do about the planned times after `handled_until`, up to `now`. `has_unfinished` tells whether an
/// earlier run has not ended.
pub fn due_runs(
    schedule: &Schedule,
    times: &Times,
    handled_until: Timestamp,
    now: Timestamp,
    has_unfinished: bool,
) -> DueRuns {
    let earlier = |time: Timestamp| times.last_until(time).filter(|time| *time > handled_until);
    let newest_first = std::iter::successors(earlier(now), |time| earlier(*time - Duration::from_millis(1)));
    let mut due: Vec<Timestamp> = newest_first.take(MAX_MISSED_RUNS).collect();
    due.reverse();
    let last = due.last().copied();
    let have_missed = due.first().is_some_and(|oldest| now.since(*oldest) > MISSED_AFTER);
    let only_last = match schedule.missed {
        Missed::None if have_missed => return DueRuns { begin: Vec::new(), last },
        Missed::Last => have_missed,
        Missed::All | Missed::None => false,
    };
    let begin = match schedule.overlap {
        Overlap::Skip if has_unfinished => Vec::new(),
        Overlap::Allow if !only_last => due,
        Overlap::Skip | Overlap::Replace if schedule.missed == Missed::All => due.into_iter().take(1).collect(),
        Overlap::Skip | Overlap::Replace | Overlap::Allow => last.into_iter().collect(),
    };
    DueRuns { begin, last }
}

/// An owner's next step for the planned times that have passed.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ScheduleStep {
    /// Begin these runs, and leave out the other times.
    Handle(DueRuns),
    /// Keep the times until the earlier runs have ended.
    AwaitRuns,
    /// Cancel the earlier runs, and keep the times until these runs have ended.
    StopRuns,
}

/// Returns what to do about the planned times after `handled_until`, up to `now`. If an earlier run has not ended,
/// `unfinished_since` is the time at which the runs were last counted. A planned time before it was already waiting then.
pub(crate) fn next_step(
    schedule: &Schedule,
    times: &Times,
    handled_until: Timestamp,
    now: Timestamp,
    unfinished_since: Option<Timestamp>,
) -> ScheduleStep {
    let due = due_runs(schedule, times, handled_until, now, unfinished_since.is_some());
    let (Some(since), Some(last)) = (unfinished_since, due.last) else { return ScheduleStep::Handle(due) };
    let catches_up = schedule.missed == Missed::All;
    let is_only_new_time =
        last > since && now.since(last) <= MISSED_AFTER && times.next_after(handled_until) == Some(last);
    match schedule.overlap {
        Overlap::Skip if catches_up && !is_only_new_time => ScheduleStep::AwaitRuns,
        Overlap::Replace if catches_up && last <= since => ScheduleStep::AwaitRuns,
        Overlap::Replace if !due.begin.is_empty() => ScheduleStep::StopRuns,
        Overlap::Skip | Overlap::Replace | Overlap::Allow => ScheduleStep::Handle(due),
    }
}

/// Returns how far the clock of this node is ahead of the median of all clocks, in milliseconds. `others` contains how
/// far each other clock is ahead of this one. If there are two medians, the one closer to this clock counts.
pub fn clock_lead(others: impl IntoIterator<Item = i64>) -> i64 {
    let mut clocks: Vec<i64> = others.into_iter().chain([0]).collect();
    clocks.sort_unstable();
    let middle = [clocks[(clocks.len() - 1) / 2], clocks[clocks.len() / 2]];
    -middle.into_iter().min_by_key(|ahead| ahead.unsigned_abs()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The runs of a schedule every 10 s that begin at `now`, if all times up to `handled` were handled, in seconds.
    fn begin(overlap: Overlap, missed: Missed, handled: u64, now: u64, has_unfinished: bool) -> Vec<u64> {
        let schedule = Schedule { every: Some(Duration::from_secs(10)), overlap, missed, ..Schedule::default() };
        let times = schedule.times(Timestamp(0)).unwrap();
        let second = |seconds: u64| Timestamp(seconds * 1_000);
        let due = due_runs(&schedule, &times, second(handled), second(now), has_unfinished);
        due.begin.iter().map(|time| time.0 / 1_000).collect()
    }

    #[test]
    fn late_times_begin_as_the_overlap_rule_says() {
        assert_eq!(begin(Overlap::Skip, Missed::Last, 100, 109, false), [0; 0]);
        assert_eq!(begin(Overlap::Skip, Missed::Last, 100, 110, false), [110]);
        assert_eq!(begin(Overlap::Skip, Missed::Last, 100, 131, false), [130]);
        assert_eq!(begin(Overlap::Skip, Missed::Last, 100, 131, true), [0; 0]);
        assert_eq!(begin(Overlap::Replace, Missed::Last, 100, 131, true), [130]);
        assert_eq!(begin(Overlap::Allow, Missed::Last, 100, 131, true), [110, 120, 130]);
    }

    #[test]
    fn only_missed_times_wait_for_an_unfinished_run() {
        let step = |overlap, missed, now: u64, since: u64| {
            let schedule = Schedule { every: Some(Duration::from_secs(10)), overlap, missed, ..Schedule::default() };
            let [handled, now, since] = [100, now, since].map(Timestamp::from_secs);
            next_step(&schedule, &schedule.times(Timestamp(0)).unwrap(), handled, now, Some(since))
        };
        let skipped = ScheduleStep::Handle(DueRuns { begin: Vec::new(), last: Some(Timestamp::from_secs(110)) });
        assert_eq!(step(Overlap::Skip, Missed::All, 110, 100), skipped);
        assert_eq!(step(Overlap::Skip, Missed::Last, 112, 111), skipped);
        assert_eq!(step(Overlap::Skip, Missed::All, 112, 111), ScheduleStep::AwaitRuns);
        assert_eq!(step(Overlap::Skip, Missed::All, 400, 100), ScheduleStep::AwaitRuns);
        assert_eq!(step(Overlap::Replace, Missed::All, 112, 111), ScheduleStep::AwaitRuns);
        assert_eq!(step(Overlap::Replace, Missed::All, 120, 111), ScheduleStep::StopRuns);
        assert_eq!(step(Overlap::Replace, Missed::Last, 112, 111), ScheduleStep::StopRuns);
        assert_eq!(begin(Overlap::Skip, Missed::All, 100, 400, false), [110]);
    }

    #[test]
    fn one_wrong_clock_changes_nothing() {
        assert_eq!((clock_lead([]), clock_lead([3_600_000]), clock_lead([5, 3_600_000])), (0, 0, -5));
        assert_eq!(clock_lead([-3_600_000, -3_600_003]), 3_600_000);
    }

    #[test]
    fn missed_times_begin_as_the_missed_rule_says() {
        assert_eq!(begin(Overlap::Allow, Missed::Last, 100, 400, false), [400]);
        assert_eq!(begin(Overlap::Allow, Missed::All, 100, 400, false).len(), 30);
        assert_eq!(begin(Overlap::Allow, Missed::All, 0, 1_000_000, false).len(), MAX_MISSED_RUNS);
        assert_eq!(begin(Overlap::Allow, Missed::None, 100, 400, false), [0; 0]);
    }
}
