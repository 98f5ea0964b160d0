//! `OwnUse` compares what the jobs of this node use with what they have reserved.

use std::collections::BTreeMap;

use flockwork_model::id::ObjectId;
use flockwork_model::pod::PodsSample;
use flockwork_model::resources::Resources;

use super::reservations::Reservations;

/// A job is nearly idle below this part of one CPU, in thousandths.
const IDLE_CPU_MILLIS: u64 = 50;
/// From this load on, the jobs would probably use more CPUs if the machine had them, in thousandths.
const SATURATED_PERMILLE: u64 = 900;

/// The latest measurement of each running job.
#[derive(Debug, Default)]
pub(super) struct OwnUse {
    jobs: BTreeMap<ObjectId, JobUse>,
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct JobUse {
    /// In thousandths of the node's CPUs.
    cpu_permille: u64,
    reserved_permille: u64,
    is_idle: bool,
    pub(super) memory_bytes: u64,
    pub(super) peak_bytes: u64,
    pub(super) undeclared_bytes: u64,
}

impl OwnUse {
    pub(super) fn of(sample: &PodsSample, reservations: &Reservations, capacity: &Resources) -> Self {
        let permille = |part: u64, all: u64| (part * 1_000).checked_div(all).unwrap_or(0);
        let measured = sample.pods.iter().filter_map(|pod| {
            let need = reservations.capacity_of(pod.key.claim)?;
            let of_slots = permille(need.slots.into(), capacity.slots.into());
            let used = JobUse {
                cpu_permille: permille(pod.cpu_millis, sample.usable_cpu_millis),
                reserved_permille: of_slots.max(permille(need.cpus.millis.into(), capacity.cpus.millis.into())),
                is_idle: pod.cpu_millis < IDLE_CPU_MILLIS,
                memory_bytes: pod.memory_bytes,
                peak_bytes: pod.peak_bytes,
                undeclared_bytes: pod.memory_bytes.saturating_sub(need.memory.bytes),
            };
            Some((pod.key.job, used))
        });
        Self { jobs: measured.collect() }
    }

    /// Returns whether the job had a measurement.
    pub(super) fn remove(&mut self, job: ObjectId) -> bool {
        self.jobs.remove(&job).is_some()
    }

    pub(super) fn jobs(&self) -> impl Iterator<Item = (ObjectId, JobUse)> + '_ {
        self.jobs.iter().map(|(job, used)| (*job, *used))
    }

    pub(super) fn undeclared_bytes(&self) -> u64 {
        self.jobs.values().map(|job| job.undeclared_bytes).sum()
    }

    /// Whether all `running` jobs are measured, and nearly idle.
    pub(super) fn are_all_idle(&self, running: usize) -> bool {
        running > 0 && self.jobs.values().filter(|job| job.is_idle).count() >= running
    }

    /// The CPU load that the jobs add to their reservations, in thousandths.
    ///
    /// One `make -j` keeps all CPUs busy, and so do seven. If the CPUs are saturated, one job therefore counts with all of
    /// them, and the others with their reservations. Otherwise both nodes would look equally good.
    pub(super) fn excess_cpu_permille(&self) -> u16 {
        // The kernel counts CPU time in steps, so a job can seem to exceed its share a little.
        let greedy = || self.jobs.values().filter(|job| job.cpu_permille * 10 > job.reserved_permille * 11);
        let is_saturated = self.jobs.values().map(|job| job.cpu_permille).sum::<u64>() >= SATURATED_PERMILLE;
        let excess = match greedy().map(|job| job.reserved_permille).max() {
            Some(largest) if is_saturated => 1_000u64.saturating_sub(largest),
            Some(_) | None => greedy().map(|job| job.cpu_permille - job.reserved_permille).sum(),
        };
        excess.min(1_000) as u16
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The load of a node with eight slots, whose jobs use these parts of its CPUs.
    fn load(used: &[u64]) -> usize {
        let job = |cpu_permille| JobUse { cpu_permille, reserved_permille: 125, ..JobUse::default() };
        let own = OwnUse { jobs: (0..).map(ObjectId).zip(used.iter().copied().map(job)).collect() };
        used.len() * 125 + usize::from(own.excess_cpu_permille())
    }

    #[test]
    fn job_counts_with_the_larger_of_its_reservation_and_its_use() {
        assert_eq!([load(&[0]), load(&[130]), load(&[500, 0]), load(&[1_000])], [125, 125, 625, 1_000]);
        assert_eq!(load(&[126; 8]), 1_000);
    }

    #[test]
    fn several_greedy_jobs_count_more_than_one() {
        assert_eq!([load(&[500; 2]), load(&[250; 4])], [1_125, 1_375]);
    }
}
