//! `MemoryGates` limits how many jobs of a [`Program`] this node runs at a time, after such jobs have exhausted its memory.
//!
//! Four tasks of 130 MB start on a machine with 400 MB, and the kernel kills two. The gate then admits two at a time, and stays
//! there, because no third one fits into the memory that they leave.
//!
//! - Only evidence closes a gate: a kill, or a machine that keeps swapping. An estimate would stop work that succeeds.
//! - A gate opens as far as the measured jobs and the victim fit, and disappears when none of them runs any more.
//! - Every wait has an end, because the running jobs may wait for one that the gate keeps out.

use std::collections::BTreeMap;
use std::time::Duration;

use flockwork_model::crowding::{MAX_MEMORY_GATES, Program};
use flockwork_model::load::SPARE_MEMORY_DIVISOR;
use flockwork_model::pod::PodsSample;
use flockwork_model::time::Moment;

/// For how long the memory must be free before a gate opens, or the machine must swap before one closes.
const PERIOD: Duration = Duration::from_secs(10);
/// If no job ends at a full gate for this long, one more may pass. The time then doubles.
const FIRST_PATIENCE: Duration = Duration::from_secs(60);
/// Busy jobs get so many times that patience. They rarely wait for a partner, and a further kill could cost hours of work.
const PATIENCE_FACTOR_OF_BUSY_JOBS: u32 = 60;
/// A machine that is short of memory swaps if it has this many major page faults in a second.
const SWAPPING_FAULTS_PER_SECOND: u64 = 100;

/// The jobs of one program on this node.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ProgramUse {
    pub(super) jobs: u32,
    pub(super) memory_bytes: u64,
    /// The peak of the largest job.
    pub(super) peak_bytes: u64,
}

#[derive(Debug, Default)]
pub(super) struct MemoryGates {
    gates: BTreeMap<Program, Gate>,
    swapping_since: Option<Moment>,
}

#[derive(Debug)]
struct Gate {
    /// It is 0 if the victim was the only such job, and jobs of other programs have the memory.
    limit: u32,
    /// The memory that the victim had reached. It is 0 once a job of that size has ended.
    victim_bytes: u64,
    /// The peak of a job that has ended, and until when its successors may still grow to that size.
    recent_peak: (u64, Moment),
    period: Period,
    /// When a job last ended or was let through.
    quiet_since: Moment,
    patience: Duration,
}

/// The measurements since a moment.
#[derive(Debug)]
struct Period {
    since: Moment,
    /// The least memory that the jobs of the program could have used together.
    room_bytes: u64,
    peak_bytes: u64,
    had_jobs: bool,
}

impl Period {
    fn new(since: Moment) -> Self {
        Self { since, room_bytes: u64::MAX, peak_bytes: 0, had_jobs: false }
    }
}

impl Gate {
    /// Returns `false` if the gate is no longer needed.
    fn handle_sample(&mut self, now: Moment, available_bytes: u64, used: ProgramUse, are_jobs_idle: bool) -> bool {
        self.period.room_bytes = self.period.room_bytes.min(available_bytes.saturating_add(used.memory_bytes));
        self.period.peak_bytes = self.period.peak_bytes.max(used.peak_bytes);
        self.period.had_jobs |= used.jobs > 0;
        let factor = if are_jobs_idle || used.jobs == 0 { 1 } else { PATIENCE_FACTOR_OF_BUSY_JOBS };
        if used.jobs >= self.limit && now.since(self.quiet_since) >= self.patience.saturating_mul(factor) {
            self.limit = used.jobs + 1;
            self.patience = self.patience.saturating_mul(2);
            self.quiet_since = now;
            self.period = Period::new(now);
        }
        if now.since(self.period.since) < PERIOD {
            return true;
        }
        let period = std::mem::replace(&mut self.period, Period::new(now));
        let (recent_bytes, counts_until) = self.recent_peak;
        let mut job_bytes = period.peak_bytes.max(if now < counts_until { recent_bytes } else { 0 });
        // The victim had not reached its full size, and the next job may be the victim again.
        let victim_bytes = self.victim_bytes + self.victim_bytes / 4;
        if self.limit == 0 {
            job_bytes = job_bytes.max(victim_bytes);
        }
        let victims = period.room_bytes.saturating_sub(used.memory_bytes).checked_div(victim_bytes);
        let most = victims.map_or(u64::MAX, |victims| victims.saturating_add(used.jobs.into()));
        match period.room_bytes.checked_div(job_bytes + job_bytes / 10) {
            Some(fitting) => self.limit = self.limit.max(u32::try_from(fitting.min(most)).unwrap_or(u32::MAX)),
            // These jobs are too short for a measurement, unless some have yet to start.
            None if used.jobs == 0 => return false,
            None => {}
        }
        period.had_jobs || self.limit == 0
    }
}

impl MemoryGates {
    /// Lets `limit` jobs of the victim's program run at a time. `victim_bytes` is the most memory that the victim has used.
    pub(super) fn close(&mut self, now: Moment, program: Program, limit: u32, victim_bytes: u64) {
        let patience = self.gates.remove(&program).map_or(FIRST_PATIENCE, |gate| gate.patience);
        if self.gates.len() >= MAX_MEMORY_GATES
            && let Some((&oldest, _)) = self.gates.iter().min_by_key(|(_, gate)| gate.quiet_since)
        {
            self.gates.remove(&oldest);
        }
        let period = Period::new(now);
        let gate = Gate { limit, victim_bytes, recent_peak: (0, now), period, quiet_since: now, patience };
        self.gates.insert(program, gate);
    }

    pub(super) fn limit(&self, program: Program) -> Option<u32> {
        self.gates.get(&program).map(|gate| gate.limit)
    }

    pub(super) fn programs(&self) -> impl Iterator<Item = Program> + '_ {
        self.gates.keys().copied()
    }

    /// Handles the end of a job that was not killed for memory.
    pub(super) fn handle_end(&mut self, now: Moment, program: Program, peak_bytes: u64, run_time: Duration) {
        let Some(gate) = self.gates.get_mut(&program) else { return };
        gate.limit = gate.limit.max(1);
        gate.quiet_since = now;
        gate.period.had_jobs = true;
        if peak_bytes >= gate.victim_bytes {
            gate.victim_bytes = 0;
        }
        let (recent_bytes, counts_until) = gate.recent_peak;
        if peak_bytes >= recent_bytes - recent_bytes / 10 || counts_until <= now {
            gate.recent_peak = (peak_bytes, now + run_time + PERIOD);
        }
    }

    /// Opens the gates as far as the memory allows. A gate that admits `slots` jobs limits nothing, and is removed.
    pub(super) fn handle_sample(
        &mut self,
        now: Moment,
        available_bytes: u64,
        slots: u32,
        are_jobs_idle: bool,
        use_of: impl Fn(Program) -> ProgramUse,
    ) {
        self.gates.retain(|program, gate| {
            gate.handle_sample(now, available_bytes, use_of(*program), are_jobs_idle) && gate.limit < slots
        });
    }

    /// Returns `true` once for each period in which the machine has swapped all the time.
    pub(super) fn has_swapped(&mut self, now: Moment, sample: &PodsSample) -> bool {
        let is_short = sample.available_bytes < sample.total_bytes / SPARE_MEMORY_DIVISOR;
        if !is_short || sample.major_faults_per_second < SWAPPING_FAULTS_PER_SECOND {
            self.swapping_since = None;
            return false;
        }
        self.swapping_since.get_or_insert(now);
        self.swapping_since.take_if(|since| now.since(*since) >= PERIOD).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PROGRAM: Program = Program(1);
    const START: Moment = Moment::START;

    fn closed(limit: u32) -> MemoryGates {
        let mut gates = MemoryGates::default();
        gates.close(START, PROGRAM, limit, 100);
        gates
    }

    /// Measures `jobs` jobs of `bytes` each in every second of a range, on a machine with 400 bytes. Returns the limit then.
    fn measure(
        gates: &mut MemoryGates,
        seconds: std::ops::Range<u64>,
        jobs: u32,
        bytes: u64,
        are_idle: bool,
    ) -> Option<u32> {
        let used = ProgramUse { jobs, memory_bytes: u64::from(jobs) * bytes, peak_bytes: bytes };
        for second in seconds {
            gates.handle_sample(START + Duration::from_secs(second), 400 - used.memory_bytes, 8, are_idle, |_| used);
        }
        gates.limit(PROGRAM)
    }

    #[test]
    fn gate_opens_as_far_as_the_jobs_fit() {
        let mut gates = closed(2);
        assert_eq!(measure(&mut gates, 0..31, 2, 130, false), Some(2));
        gates.handle_end(START, PROGRAM, 130, Duration::ZERO);
        assert_eq!(measure(&mut gates, 31..51, 2, 80, false), Some(4));
        assert_eq!(measure(&mut gates, 51..71, 4, 10, false), None);
        assert_eq!(measure(&mut closed(2), 0..11, 0, 0, false), None);
    }

    #[test]
    fn gate_stays_closed_until_more_is_free_than_the_victim_had() {
        let mut gates = MemoryGates::default();
        gates.close(START, PROGRAM, 3, 190);
        assert_eq!(measure(&mut gates, 0..41, 3, 70, false), Some(3));
        assert_eq!(measure(&mut gates, 41..61, 3, 40, false), Some(4));
    }

    #[test]
    fn young_jobs_count_with_the_peak_of_those_before() {
        let mut gates = closed(2);
        gates.handle_end(START, PROGRAM, 130, Duration::from_secs(600));
        assert_eq!(measure(&mut gates, 0..600, 2, 10, false), Some(2));
        assert_eq!(measure(&mut gates, 600..630, 2, 10, false), None);
    }

    #[test]
    fn full_gate_lets_one_more_job_pass_after_a_wait_that_doubles() {
        for (are_idle, wait) in [(true, 60), (false, 3_600)] {
            let mut gates = closed(1);
            assert_eq!(measure(&mut gates, 0..wait, 1, 190, are_idle), Some(1));
            assert_eq!(measure(&mut gates, wait..wait + 1, 1, 190, are_idle), Some(2));
            assert_eq!(measure(&mut gates, wait + 1..3 * wait, 2, 190, are_idle), Some(2));
            assert_eq!(measure(&mut gates, 3 * wait..3 * wait + 1, 2, 190, are_idle), Some(3));
        }
    }

    #[test]
    fn only_lasting_faults_without_memory_count_as_swapping() {
        let swaps_at = |available_bytes, major_faults_per_second| {
            let sample =
                PodsSample { total_bytes: 400, available_bytes, major_faults_per_second, ..PodsSample::default() };
            let mut gates = MemoryGates::default();
            (0..20).find(|second| gates.has_swapped(START + Duration::from_secs(*second), &sample))
        };
        assert_eq!([swaps_at(10, 500), swaps_at(10, 5), swaps_at(100, 500)], [Some(10), None, None]);
    }
}
