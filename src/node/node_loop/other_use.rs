//! `OtherUseMeter` measures what other programs use of this machine: its whole load, less that of the node and its jobs.
//!
//! In doubt the jobs explain a load. Placement counts their reservations anyway, and a node whose jobs have just ended
//! must not look busy.

use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant};

use flockwork_executor::PodsUse;
use flockwork_io::machine::{Machine, MachineLoad, own_cpu_ms};
use flockwork_io::paging::major_faults;
use flockwork_model::load::OtherUse;
use flockwork_model::member::NodeInfo;
use flockwork_model::pod::PodsSample;
use flockwork_model::resources::{Memory, Resources};

/// The samples of the pods are up to five seconds old, and leave out the kernel's work for them.
const CPU_MARGIN: f64 = 1.25;
/// The kernel counts CPU time in steps of 10 ms, so a shorter period says nothing.
const MIN_PERIOD: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(super) struct OtherUseMeter {
    measured_at: Instant,
    own_cpu_ms: u64,
    major_faults: u64,
}

impl OtherUseMeter {
    pub(super) fn new() -> Self {
        Self { measured_at: Instant::now(), own_cpu_ms: own_cpu_ms(), major_faults: major_faults() }
    }

    /// `load` and `pods` are for the time since the last call.
    pub(super) fn measure(
        &mut self,
        machine: &Machine,
        load: MachineLoad,
        mut pods: PodsUse,
        me: &NodeInfo,
    ) -> (OtherUse, PodsSample) {
        let before = std::mem::replace(self, Self::new());
        let (period, usable) = (self.measured_at - before.measured_at, machine.capacity());
        let faults = self.major_faults.saturating_sub(before.major_faults);
        let mut sample = PodsSample {
            pods: std::mem::take(&mut pods.samples),
            usable_cpu_millis: usable.cpus.millis.into(),
            total_bytes: usable.memory.bytes,
            available_bytes: load.memory_available_bytes,
            major_faults_per_second: (faults as f64 / period.max(MIN_PERIOD).as_secs_f64()) as u64,
        };
        pods.cpu_ms += self.own_cpu_ms.saturating_sub(before.own_cpu_ms);
        let mut measured = other_use(period, &usable, load, pods, me.capacity.memory);
        if shares_cpus_with_all_members(me) {
            measured.cpu_permille = 0;
            sample.usable_cpu_millis = 0;
        }
        (measured, sample)
    }
}

/// On loopback, all members run on this machine. Its load says nothing about which is best, and each would take the jobs of
/// the others for other programs. A container can have a load of its own, in a file that covers `/proc/stat`.
fn shares_cpus_with_all_members(me: &NodeInfo) -> bool {
    let device = |path| std::fs::metadata(path).map(|metadata| metadata.dev()).ok();
    me.cluster_addr.ip().is_loopback() && device("/proc/stat") == device("/proc")
}

/// `usable` is what the kernel lets the node use. Jobs that use all of its CPUs explain any load.
fn other_use(period: Duration, usable: &Resources, load: MachineLoad, own: PodsUse, offered: Memory) -> OtherUse {
    let mut cpu_permille = 0;
    if period >= MIN_PERIOD {
        let measured = own.cpu_ms as f64 / (period.as_secs_f64() * f64::from(usable.cpus.millis));
        let explained = measured * CPU_MARGIN + own.unmeasured.div_duration_f64(period);
        cpu_permille = load.cpu_permille.saturating_sub((explained * 1_000.0) as u16);
    }
    // A node may offer less memory than the machine has. Other programs then use the rest first.
    let for_jobs = load.memory_available_bytes.saturating_add(own.reserved_memory_bytes);
    let memory_bytes = usable.memory.min(offered).bytes.saturating_sub(for_jobs);
    OtherUse { cpu_permille, memory_bytes, ..OtherUse::default() }
}

#[cfg(test)]
mod tests {
    use flockwork_model::resources::Cpus;

    use super::*;

    /// Measures two seconds on a machine with 4 CPUs and 100 bytes, whose CPUs are all busy and which has 30 bytes left.
    fn measured(own: PodsUse, offered: u64) -> OtherUse {
        let usable = Resources { cpus: Cpus::whole(4), memory: Memory { bytes: 100 }, ..Resources::default() };
        let load = MachineLoad { cpu_permille: 1_000, memory_available_bytes: 30 };
        other_use(Duration::from_secs(2), &usable, load, own, Memory { bytes: offered })
    }

    #[test]
    fn jobs_explain_their_own_load_and_no_more() {
        let cpu = |cpu_ms, unmeasured| measured(PodsUse { cpu_ms, unmeasured, ..PodsUse::default() }, 100).cpu_permille;
        assert_eq!([0, 3_200, 7_000].map(|cpu_ms| cpu(cpu_ms, Duration::ZERO)), [1_000, 500, 0]);
        assert_eq!(cpu(0, Duration::from_secs(1)), 500, "a pod without a sample may have used all CPUs");
    }

    #[test]
    fn memory_counts_only_without_a_reservation_and_within_the_offer() {
        let own = PodsUse { reserved_memory_bytes: 20, ..PodsUse::default() };
        assert_eq!([40, 60, 100, 400].map(|offered| measured(own.clone(), offered).memory_bytes), [0, 10, 50, 50]);
    }
}
