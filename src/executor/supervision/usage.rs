//! Measures the processor time and the peak memory of a pod that has no control group.
//!
//! - The kernel reports both when the first process is reaped. They include all processes that a parent has waited for.
//! - That peak is the one of the largest single process, and it includes the size of the node at the start of the pod. So
//!   it counts only if it is larger than the node has ever been.
//! - Samples of the whole process tree give the peak of smaller pods, and the sum of several processes. They can miss a
//!   short peak, and a pod that ends before the first sample.
//! - The same samples give the present use of every pod that is a process (`activity`).

use std::convert::Infallible;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use rustix::process::Pid;
use tokio::time::Instant;

use super::activity::MIN_PERIOD;
use super::oom_scores;
use crate::pod::Pod;
use crate::sandbox::isolation::Isolation;
use flockwork_io::procfs::{self, Stat, Status};
use flockwork_model::attempt::Usage;

/// The time until the first sample. The time between two samples then doubles until it is a second. From there it grows by an
/// eighth, up to [`MAX_SAMPLE_INTERVAL`].
const FIRST_SAMPLE: Duration = Duration::from_millis(50);
const MAX_SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// The number of processes and threads after which a sample ends.
pub(super) const MAX_SAMPLED: usize = 1_024;

/// The peak memory of a pod, as far as samples have seen it.
#[derive(Debug, Default)]
pub(crate) struct MemorySamples {
    pub(crate) peak_bytes: AtomicU64,
}

impl MemorySamples {
    /// Samples the process `leader` and its descendants until the future is dropped.
    pub(crate) async fn keep_sampling(&self, pod: &Pod, leader: Pid) -> Infallible {
        let (mut interval, mut recorded_at) = (FIRST_SAMPLE, Instant::now());
        loop {
            tokio::time::sleep(interval).await;
            let with_cpu = recorded_at.elapsed() >= MIN_PERIOD;
            let may_lack_scores = interval == FIRST_SAMPLE && pod.sandbox.user().is_none();
            let score = oom_scores::of_job(pod.spec(), Isolation::Trusted);
            let sampling = tokio::task::spawn_blocking(move || {
                if may_lack_scores {
                    oom_scores::raise_for_early_children(leader, score);
                }
                use_of_tree(leader, with_cpu)
            });
            let tree = sampling.await.unwrap_or_default();
            self.peak_bytes.fetch_max(tree.memory_bytes.max(tree.single_peak_bytes), Ordering::Relaxed);
            if let Some(cpu_ms) = pod.worker.own_part_of(Usage { cpu_ms: tree.cpu_ms, ..Usage::default() }).cpu_ms {
                pod.activity.record(cpu_ms, tree.memory_bytes);
                recorded_at = Instant::now();
            }
            interval = (interval * 2).min(Duration::from_secs(1)).max(interval + interval / 8).min(MAX_SAMPLE_INTERVAL);
        }
    }

    /// Returns the usage of the pod. `reaped` is the report of the kernel about its first process.
    pub(crate) fn usage(&self, reaped: Usage) -> Usage {
        let sampled = Some(self.peak_bytes.load(Ordering::Relaxed)).filter(|bytes| *bytes > 0);
        Usage {
            peak_memory_bytes: reaped.peak_memory_bytes.filter(|bytes| exceeds_node(*bytes)).max(sampled),
            ..reaped
        }
    }
}

/// Whether this is clearly more than the node's own process has ever used.
fn exceeds_node(bytes: u64) -> bool {
    // The peak of the node only grows, so most pods need no look at it.
    static NODE_PEAK: AtomicU64 = AtomicU64::new(0);
    let exceeds = |peak: u64| bytes > peak + peak / 8;
    exceeds(NODE_PEAK.load(Ordering::Relaxed))
        && Status::of(rustix::process::getpid()).and_then(|status| size_in(&status, "VmHWM:")).is_some_and(|peak| {
            NODE_PEAK.store(peak, Ordering::Relaxed);
            exceeds(peak)
        })
}

/// Returns a size in the status of a process, in bytes.
fn size_in(status: &Status, label: &str) -> Option<u64> {
    let kib = status.0.lines().find_map(|line| line.strip_prefix(label))?.trim().strip_suffix(" kB")?;
    kib.parse::<u64>().ok().map(|kib| kib << 10)
}

/// The use of a process and its descendants.
#[derive(Debug, Default)]
struct TreeUse {
    memory_bytes: u64,
    /// The highest peak of one of the processes.
    single_peak_bytes: u64,
    /// The processor time so far, if the sample includes it.
    cpu_ms: Option<u64>,
}

/// Lists a process and its descendants, each with its threads. Ends after `left` processes and threads. Blocks.
pub(super) fn process_tree(leader: Pid, mut left: usize) -> impl Iterator<Item = (Pid, Vec<Pid>)> {
    let mut waiting = vec![leader];
    std::iter::from_fn(move || {
        left = left.checked_sub(1)?;
        let process = waiting.pop()?;
        let threads: Vec<Pid> = procfs::threads_of(process).take(left).collect();
        left -= threads.len();
        for thread in &threads {
            let children = procfs::read(process, &format!("task/{thread}/children")).unwrap_or_default();
            waiting.extend(children.split_whitespace().filter_map(|child| Pid::from_raw(child.parse().ok()?)));
        }
        Some((process, threads))
    })
}

/// Samples a process and its descendants. Blocks.
fn use_of_tree(leader: Pid, with_cpu: bool) -> TreeUse {
    let (mut private, mut shared, mut single_peak, mut ticks) = (0, 0, 0, 0);
    for (process, _) in process_tree(leader, MAX_SAMPLED) {
        let Some(status) = Status::of(process) else { continue };
        let bytes = |label| size_in(&status, label).unwrap_or(0);
        private += bytes("RssAnon:");
        // The processes of one job mostly map the same files.
        shared = (bytes("RssFile:") + bytes("RssShmem:")).max(shared);
        single_peak = bytes("VmHWM:").max(single_peak);
        if with_cpu {
            ticks += Stat::of(process).and_then(|stat| stat.cpu_ticks_with_children()).unwrap_or(0);
        }
    }
    let cpu_ms = with_cpu.then(|| ticks * 1_000 / rustix::param::clock_ticks_per_second());
    TreeUse { memory_bytes: private + shared, single_peak_bytes: single_peak, cpu_ms }
}
