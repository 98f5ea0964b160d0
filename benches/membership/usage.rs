//! Reads what processes have used from `/proc`, which adds no work to them.

use std::fs;
use std::time::Instant;

/// Totals of some processes, or their rates. Packets and bytes are all of the loopback interface, with headers.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Usage {
    pub cpu_ms: f64,
    /// Voluntary context switches of the threads that still run.
    pub wake_ups: f64,
    pub packets: f64,
    pub bytes: f64,
}

impl Usage {
    fn of(pids: &[u32]) -> Self {
        let interfaces = fs::read_to_string("/proc/net/dev").expect("Linux has this file");
        let loopback = interfaces.lines().find_map(|line| line.trim_start().strip_prefix("lo:")).unwrap();
        let figure = |place| loopback.split_whitespace().nth(place).unwrap().parse().unwrap();
        let threads = pids.iter().flat_map(|pid| fs::read_dir(format!("/proc/{pid}/task")).unwrap().flatten());
        let statuses = threads.flat_map(|thread| fs::read_to_string(thread.path().join("status")));
        Self {
            cpu_ms: pids.iter().copied().map(cpu_ms).sum(),
            wake_ups: statuses.map(|status| field(&status, "voluntary_ctxt_switches:")).sum::<u64>() as f64,
            packets: figure(1),
            bytes: figure(0),
        }
    }

    /// Returns the use of one process in one second of `work`, and the seconds that it took.
    pub(crate) fn during(pids: &[u32], work: impl FnOnce()) -> (Self, f64) {
        let (begun, before) = (Instant::now(), Self::of(pids));
        work();
        let seconds = begun.elapsed().as_secs_f64();
        (Self::of(pids).above(before, seconds * pids.len() as f64), seconds)
    }

    /// Returns the difference, divided by `units`.
    pub(crate) fn above(self, base: Self, units: f64) -> Self {
        Self {
            cpu_ms: (self.cpu_ms - base.cpu_ms) / units,
            wake_ups: (self.wake_ups - base.wake_ups) / units,
            packets: (self.packets - base.packets) / units,
            bytes: (self.bytes - base.bytes) / units,
        }
    }
}

impl std::fmt::Display for Usage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { cpu_ms, wake_ups, packets, bytes } = self;
        write!(f, "{wake_ups:.0} wake-ups, {packets:.1} packets, {bytes:.0} B, {cpu_ms:.1} ms of CPU")
    }
}

/// Returns the CPU time of a process since its start.
pub(crate) fn cpu_ms(pid: u32) -> f64 {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).expect("the process runs");
    let after_name = stat.rsplit_once(')').expect("the name is in parentheses").1;
    // Numbers 14 and 15 of proc(5).
    let ticks: f64 = after_name.split_whitespace().skip(11).take(2).flat_map(str::parse::<f64>).sum();
    ticks * 1_000.0 / rustix::param::clock_ticks_per_second() as f64
}

/// Returns a value in kB from `/proc/PID/status`, such as `VmRSS:`.
pub(crate) fn memory_kb(pid: u32, name: &str) -> u64 {
    field(&fs::read_to_string(format!("/proc/{pid}/status")).expect("the process runs"), name)
}

fn field(status: &str, name: &str) -> u64 {
    let figure = status.lines().find_map(|line| line.strip_prefix(name));
    figure.and_then(|figure| figure.split_whitespace().next()?.parse().ok()).unwrap_or(0)
}
