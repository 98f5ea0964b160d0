//! `SlowDisk` decides when a node gives up its duties because its commits take too long, and when it serves again.
//!
//! - The disk is *stalled* after [`STALLED_AFTER`] in one commit, or in a row of slow ones.
//! - That holds only while at least half of the members have quick disks. If all are slow, no node would do better.
//! - A stalled disk stays so while its commit hangs, whatever the other disks do.
//! - A read-only node gets no work to fail at. So it makes trial commits, and returns when they have been quick for a while.
//! - A commit that hangs may still succeed, so it never counts as failed.

use std::time::Duration;

use flockwork_model::sync_report::DiskPace;
use flockwork_model::time::Moment;

use crate::cluster::probation::Probation;

/// A commit of this length is reported for [`REPORTED_FOR`]. It is shorter than a slow one, so that disks near that
/// limit count as equal.
const REPORTED_COMMIT: Duration = Duration::from_secs(2);
const REPORTED_FOR: Duration = Duration::from_secs(60);
const SLOW_COMMIT: Duration = Duration::from_secs(5);
const STALLED_AFTER: Duration = Duration::from_secs(15);
const TRIAL_INTERVAL: Duration = Duration::from_secs(2);
/// How long no commit may be slow before a node returns for the first time.
const PROOF_TIME: Duration = Duration::from_secs(10);
/// A longer time between two updates is a pause of this process.
const MAX_STEP: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(crate) struct SlowDisk {
    pace: DiskPace,
    updated_at: Moment,
    /// The number of the commit in progress, and how long it has taken so far.
    commit: Option<(u64, Duration)>,
    /// The number of the last slow commit that has ended, and the time in the row of slow commits up to it.
    slow_row: (u64, Duration),
    slow_at: Moment,
    reported_until: Moment,
    /// The number of the last commit that was reported.
    reported_commit: Option<u64>,
    warns_until: Moment,
    next_trial_at: Moment,
    probation: Probation,
}

impl SlowDisk {
    pub(crate) fn pace(&self) -> DiskPace {
        self.pace
    }

    /// Whether two commits in a row were reported lately. A single one is no reason to warn an operator.
    pub(crate) fn has_slow_writes(&self) -> bool {
        self.updated_at < self.warns_until
    }

    /// Call this regularly, with the number of the commit in progress. `others` are the disks of the other replicas.
    pub(crate) fn update(&mut self, now: Moment, commit: Option<u64>, others: impl Iterator<Item = DiskPace>) {
        let slow_for = self.time_commit(now, commit);
        let was_stalled = self.pace == DiskPace::Stalled;
        let lacks_proof =
            was_stalled && (commit.is_some() || now.since(self.slow_at) < PROOF_TIME * self.probation.factor());
        let still_hangs = was_stalled && !slow_for.is_zero();
        let is_stalled = still_hangs || (slow_for >= STALLED_AFTER || lacks_proof) && are_half_quick(others);
        match (was_stalled, is_stalled) {
            (false, true) => self.probation.handle_failure(now),
            (true, false) => self.probation.handle_recovery(now),
            (false, false) | (true, true) => {}
        }
        self.pace = match is_stalled {
            true => DiskPace::Stalled,
            false if now < self.reported_until => DiskPace::Slow,
            false => DiskPace::Quick,
        };
    }

    /// Returns for how long commits have been slow, if the present one is.
    fn time_commit(&mut self, now: Moment, commit: Option<u64>) -> Duration {
        let step = now.since(std::mem::replace(&mut self.updated_at, now)).min(MAX_STEP);
        if let Some((number, took)) = self.commit.take_if(|(number, _)| Some(*number) != commit)
            && took >= SLOW_COMMIT
        {
            self.slow_row = (number, self.slow_row_before(number) + took);
        }
        let Some(number) = commit else { return Duration::ZERO };
        let took = self.commit.map_or(Duration::ZERO, |(_, took)| took + step);
        self.commit = Some((number, took));
        if took >= REPORTED_COMMIT {
            self.reported_until = now + REPORTED_FOR;
            if self.reported_commit.replace(number).is_some_and(|last| last + 1 == number) {
                self.warns_until = self.reported_until;
            }
        }
        if took < SLOW_COMMIT {
            return Duration::ZERO;
        }
        self.slow_at = now;
        self.slow_row_before(number) + took
    }

    fn slow_row_before(&self, commit: u64) -> Duration {
        let (last, took) = self.slow_row;
        if last + 1 == commit { took } else { Duration::ZERO }
    }

    /// Returns whether the node must commit something now, to time its disk.
    pub(crate) fn take_due_trial(&mut self, now: Moment) -> bool {
        let is_due = self.pace == DiskPace::Stalled && self.commit.is_none() && self.next_trial_at <= now;
        if is_due {
            self.next_trial_at = now + TRIAL_INTERVAL;
        }
        is_due
    }
}

/// Whether at least half of these disks and one further slow disk are quick.
fn are_half_quick(others: impl Iterator<Item = DiskPace>) -> bool {
    let (quick, slow): (Vec<DiskPace>, Vec<DiskPace>) = others.partition(|pace| *pace == DiskPace::Quick);
    quick.len() > slow.len()
}

#[cfg(test)]
mod tests {
    use super::DiskPace::{Quick, Slow, Stalled};
    use super::*;

    fn run(disk: &mut SlowDisk, seconds: u32, commit: Option<u64>, others: &[DiskPace]) -> DiskPace {
        for _ in 0..seconds {
            disk.update(disk.updated_at + Duration::from_secs(1), commit, others.iter().copied());
        }
        disk.pace()
    }

    #[test]
    fn hung_commit_stalls_the_disk_and_a_relapse_doubles_the_proof() {
        let disk = &mut SlowDisk::default();
        for (commit, proof) in [(1, 10), (9, 20)] {
            assert_eq!(run(disk, 15, Some(commit), &[Quick]), Slow);
            assert_eq!(run(disk, 600, Some(commit), &[Quick]), Stalled);
            assert!(!disk.take_due_trial(disk.updated_at));
            assert_eq!(run(disk, proof - 1, None, &[Quick]), Stalled);
            assert!(disk.take_due_trial(disk.updated_at));
            assert_eq!(run(disk, 1, None, &[Quick]), Slow);
        }
        assert_eq!(run(disk, 60, None, &[Quick]), Quick);
    }

    #[test]
    fn only_slow_commits_in_a_row_add_up() {
        let disk = &mut SlowDisk::default();
        assert_eq!(
            [1, 3, 5, 6, 7].map(|commit| run(disk, 7, Some(commit), &[Quick])),
            [Slow, Slow, Slow, Slow, Stalled]
        );
    }

    #[test]
    fn node_keeps_its_duties_unless_half_of_the_disks_are_quick() {
        let disk = &mut SlowDisk::default();
        assert_eq!(run(disk, 60, Some(1), &[]), Slow);
        assert_eq!(run(disk, 1, Some(1), &[Quick, Quick, Stalled]), Stalled);
        assert_eq!(run(disk, 1, None, &[Quick, Slow, Stalled]), Slow);
    }

    #[test]
    fn slow_write_elsewhere_does_not_revive_a_hung_disk() {
        let disk = &mut SlowDisk::default();
        assert_eq!(run(disk, 20, Some(1), &[Quick, Quick]), Stalled);
        assert_eq!(run(disk, 60, Some(1), &[Quick, Slow]), Stalled);
    }

    #[test]
    fn warning_needs_two_long_commits_in_a_row_and_expires() {
        let disk = &mut SlowDisk::default();
        for (seconds, commit, warns) in
            [(4, Some(1), false), (4, Some(3), false), (4, Some(4), true), (60, None, false)]
        {
            run(disk, seconds, commit, &[Quick]);
            assert_eq!(disk.has_slow_writes(), warns);
        }
    }

    #[test]
    fn pause_of_the_process_is_no_slow_commit() {
        let disk = &mut SlowDisk::default();
        run(disk, 1, Some(1), &[Quick]);
        disk.update(disk.updated_at + Duration::from_secs(600), Some(1), [Quick].into_iter());
        assert_ne!(disk.pace(), Stalled);
    }
}
