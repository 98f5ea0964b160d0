//! `OtherUseFilter` turns the measured use of this machine without a reservation into the value that placement uses.
//!
//! - Small use counts as none. So noise moves no job away from an idle owner, and the OS takes no slot from an array.
//! - Small changes are left out, because each change is gossiped to all members.
//! - A large cluster gossips moderate changes less often. The answer to an offer always has the present value.

use std::time::Duration;

use flockwork_model::load::OtherUse;
use flockwork_model::time::Moment;

/// The lowest CPU load that counts, and its smallest change, in thousandths.
const MIN_CPU_PERMILLE: u16 = 200;
/// The lowest use of memory that counts, as a divisor of the offered memory.
const MIN_MEMORY_DIVISOR: u64 = 10;
/// The smallest change of that use, as such a divisor.
const MEMORY_CHANGE_DIVISOR: u64 = 32;
/// Changes of this size are gossiped without a pause.
const LARGE_CPU_CHANGE_PERMILLE: u16 = 500;
const LARGE_MEMORY_CHANGE_DIVISOR: u64 = 4;

#[derive(Debug, Default)]
pub(crate) struct OtherUseFilter {
    present: OtherUse,
    gossiped: OtherUse,
    gossiped_at: Option<Moment>,
}

impl OtherUseFilter {
    pub(crate) fn handle_measurement(&mut self, measured: OtherUse, offered_bytes: u64) {
        self.handle_excess(measured.excess_cpu_permille);
        let OtherUse { cpu_permille, memory_bytes, undeclared_bytes, are_jobs_idle, .. } = &mut self.present;
        follow_cpu(cpu_permille, measured.cpu_permille);
        *are_jobs_idle = measured.are_jobs_idle;
        let change = offered_bytes / MEMORY_CHANGE_DIVISOR;
        let threshold = offered_bytes / MIN_MEMORY_DIVISOR - if *memory_bytes > 0 { change } else { 0 };
        if measured.memory_bytes < threshold {
            *memory_bytes = 0;
        } else if memory_bytes.abs_diff(measured.memory_bytes) >= change {
            *memory_bytes = measured.memory_bytes;
        }
        let undeclared = measured.undeclared_bytes.min(*memory_bytes);
        if undeclared_bytes.abs_diff(undeclared) >= change || *undeclared_bytes > *memory_bytes {
            *undeclared_bytes = undeclared;
        }
    }

    /// Handles a new CPU load of the jobs beyond their reservations.
    pub(crate) fn handle_excess(&mut self, permille: u16) {
        follow_cpu(&mut self.present.excess_cpu_permille, permille);
    }

    pub(crate) fn present(&self) -> OtherUse {
        self.present
    }

    /// Returns the value to gossip. `pause` is the shortest time between two moderate changes.
    pub(crate) fn poll_gossip(&mut self, now: Moment, pause: Duration, offered_bytes: u64) -> OtherUse {
        let (present, gossiped) = (self.present, self.gossiped);
        let is_large = present.cpu_permille.abs_diff(gossiped.cpu_permille) >= LARGE_CPU_CHANGE_PERMILLE
            || present.excess_cpu_permille.abs_diff(gossiped.excess_cpu_permille) >= LARGE_CPU_CHANGE_PERMILLE
            || present.memory_bytes.abs_diff(gossiped.memory_bytes) > offered_bytes / LARGE_MEMORY_CHANGE_DIVISOR;
        if present != gossiped && (is_large || self.gossiped_at.is_none_or(|at| now.since(at) >= pause)) {
            (self.gossiped, self.gossiped_at) = (present, Some(now));
        }
        self.gossiped
    }
}

/// The value falls to zero at half of its threshold, so that a load near the threshold causes no steady gossip.
fn follow_cpu(permille: &mut u16, measured: u16) {
    if measured < MIN_CPU_PERMILLE / 2 {
        *permille = 0;
    } else if permille.abs_diff(measured) >= MIN_CPU_PERMILLE {
        *permille = measured;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OFFERED: u64 = 3_200;

    fn filtered(filter: &mut OtherUseFilter, cpu_permille: u16, memory_bytes: u64) -> (u16, u64) {
        filter.handle_measurement(OtherUse { cpu_permille, memory_bytes, ..OtherUse::default() }, OFFERED);
        (filter.present().cpu_permille, filter.present().memory_bytes)
    }

    #[test]
    fn small_use_and_small_changes_are_left_out() {
        let mut filter = OtherUseFilter::default();
        let measured = [(190, 310), (210, 330), (150, 250), (400, 420), (900, 3_000), (90, 200)];
        let expected = [(0, 0), (210, 330), (210, 330), (210, 330), (900, 3_000), (0, 0)];
        assert_eq!(measured.map(|(cpu, memory)| filtered(&mut filter, cpu, memory)), expected);
    }

    #[test]
    fn only_a_large_change_is_gossiped_within_the_pause() {
        let (mut filter, pause) = (OtherUseFilter::default(), Duration::from_secs(25));
        let gossiped = [(0, 300), (2, 600), (4, 900), (6, 600), (30, 600)].map(|(second, cpu)| {
            filtered(&mut filter, cpu, 0);
            filter.poll_gossip(Moment::START + Duration::from_secs(second), pause, OFFERED).cpu_permille
        });
        assert_eq!(gossiped, [300, 300, 900, 900, 600]);
    }
}
