//! Measures the peak memory of a pod, and its processor time if it has no control group.
//!
//! - The kernel reports both when the first process is reaped. They include all processes that a parent has waited for.
//! - That peak is the one of the largest single process, and it includes the size of the node at the start of the pod. So
//!   it counts only if it is larger than the node has ever been.
//! - Samples of the whole process tree give the peak of smaller pods, and the sum of several processes. They can miss a
//!   short peak, and a pod that ends before the first sample.
//! - The peak of a control group is of no use, because it includes the cache of all files that the pod has read or written.
//! - The same samples give the present use of every pod that is a process (`activity`), and its large processes (`oom_kills`).

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use rustix::process::Pid;
use tokio::time::Instant;

use super::activity::MIN_PERIOD;
use super::oom_kills;
use crate::context::Core;
use crate::pod::Pod;
use crate::reaping::pod_marker::PodMarker;
use flockwork_io::procfs::{self, Stat, Status};
use flockwork_model::attempt::Usage;

/// The time until the first sample. The time between two samples then doubles until it is a second. From there it grows by an
/// eighth, up to [`MAX_SAMPLE_INTERVAL`].
pub(super) const FIRST_SAMPLE: Duration = Duration::from_millis(50);
const MAX_SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// The number of processes and threads after which a sample ends.
const MAX_SAMPLED: usize = 1_024;

/// Smaller processes start and end all the time, so their end is no sign of a kill.
pub(super) const MIN_LARGE_BYTES: u64 = 16 << 20;

/// The memory of a pod, as far as samples have seen it.
#[derive(Debug, Default)]
pub(crate) struct MemorySamples {
    pub(crate) peak_bytes: AtomicU64,
    /// Whether a sample has seen more than one process.
    pub(super) had_children: AtomicBool,
    /// Stays empty if the pod has its own counter of kills.
    pub(super) large: Mutex<Vec<LargeProcess>>,
    /// Present if it has one.
    pub(super) limit_hits: Mutex<Option<LimitHits>>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct LargeProcess {
    pub(super) id: Pid,
    pub(super) bytes: u64,
    pub(super) is_leader: bool,
}

/// How often a pod has hit its limit of memory. Cgroup v1 also counts the hits of the file cache, which end without a kill.
#[derive(Debug, Default)]
pub(super) struct LimitHits {
    latest: u64,
    /// The last count that two looks in a row have seen. A kill would have followed those hits by then.
    harmless: u64,
}

impl LimitHits {
    pub(super) fn are_new(&mut self, hits: u64) -> bool {
        let are_new = hits > self.harmless;
        if std::mem::replace(&mut self.latest, hits) == hits {
            self.harmless = hits;
        }
        are_new
    }
}

impl MemorySamples {
    /// Samples the process `leader`, its descendants, and the pod's detached processes. Returns only if it hangs after an OOM kill.
    pub(crate) async fn keep_sampling(&self, core: &Arc<Core>, pod: &Arc<Pod>, leader: Pid) {
        pod.session.kills.get_or_init(|| oom_kills::KillProbe(Arc::downgrade(core), Arc::downgrade(pod)));
        let mut watching = std::pin::pin!(oom_kills::keep_watching(core));
        let (mut interval, mut recorded_at) = (FIRST_SAMPLE, Instant::now());
        while !(pod.facts.out_of_memory.get().is_some() && pod.activity.seems_hung()) {
            tokio::select! {
                biased;
                never = &mut watching => never,
                () = tokio::time::sleep(interval) => {
                    interval = (interval * 2).min(Duration::from_secs(1)).max(interval + interval / 8).min(MAX_SAMPLE_INTERVAL);
                }
                () = core.cgroups.oom_kills.memory_has_fallen.notified() => {}
            }
            let with_cpu = recorded_at.elapsed() >= MIN_PERIOD;
            let (core, sampled) = (Arc::clone(core), Arc::clone(pod));
            let sampling = tokio::task::spawn_blocking(move || {
                let marker = PodMarker { origin: core.origin.clone(), key: sampled.session.key };
                let fallen_at = *core.cgroups.oom_kills.fallen_at.lock();
                let members = core.cgroups.oom_kills.origins.lock().find(leader, &marker, fallen_at);
                let tree = use_of_tree(leader, members, with_cpu);
                sampled.supervised.samples.add(&core, &sampled, &tree);
                tree
            });
            let tree = sampling.await.unwrap_or_default();
            if let Some(cpu_ms) = pod.worker.own_part_of(Usage { cpu_ms: tree.cpu_ms, ..Usage::default() }).cpu_ms {
                pod.activity.record(cpu_ms, tree.memory_bytes);
                recorded_at = Instant::now();
            }
        }
    }

    /// Blocks briefly.
    fn add(&self, core: &Arc<Core>, pod: &Pod, tree: &TreeUse) {
        self.peak_bytes.fetch_max(tree.memory_bytes.max(tree.single_peak_bytes), Ordering::Relaxed);
        self.had_children.fetch_or(tree.has_children, Ordering::Relaxed);
        // A process that is missing from this sample may have been killed, so the earlier list must be judged first.
        oom_kills::is_victim(core, pod);
        if !self.has_own_counter() {
            self.large.lock().clone_from(&tree.large);
        }
    }

    pub(super) fn has_own_counter(&self) -> bool {
        self.limit_hits.lock().is_some()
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
    large: Vec<LargeProcess>,
    has_children: bool,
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

/// Samples a process, its descendants, and the `members` of its pod, which may have lost their parents. Blocks.
fn use_of_tree(leader: Pid, members: Vec<Pid>, with_cpu: bool) -> TreeUse {
    let (mut private, mut shared, mut single_peak, mut ticks) = (0, 0, 0, 0);
    let mut large = Vec::new();
    let tree = process_tree(leader, MAX_SAMPLED).map(|(process, _)| process);
    let mut seen = HashSet::new();
    for process in tree.chain(members.into_iter().take(MAX_SAMPLED)).filter(|process| seen.insert(*process)) {
        let Some(status) = Status::of(process) else { continue };
        let bytes = |label| size_in(&status, label).unwrap_or(0);
        private += bytes("RssAnon:");
        let own_bytes = bytes("RssAnon:") + bytes("RssShmem:") + bytes("VmSwap:");
        if own_bytes >= MIN_LARGE_BYTES {
            large.push(LargeProcess { id: process, bytes: own_bytes, is_leader: process == leader });
        }
        // The processes of one job mostly map the same files.
        shared = (bytes("RssFile:") + bytes("RssShmem:")).max(shared);
        single_peak = bytes("VmHWM:").max(single_peak);
        if with_cpu {
            ticks += Stat::of(process).and_then(|stat| stat.cpu_ticks_with_children()).unwrap_or(0);
        }
    }
    let cpu_ms = with_cpu.then(|| ticks * 1_000 / rustix::param::clock_ticks_per_second());
    TreeUse {
        memory_bytes: private + shared,
        single_peak_bytes: single_peak,
        cpu_ms,
        large,
        has_children: seen.len() > 1,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hits_of_the_limit_count_until_two_looks_have_seen_them() {
        let mut hits = LimitHits::default();
        assert_eq!([0, 7, 7, 7, 9].map(|count| hits.are_new(count)), [false, true, true, false, true]);
    }
}
