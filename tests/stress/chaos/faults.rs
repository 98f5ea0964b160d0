//! The fault injector chooses random faults for a chaos run, injects them, and logs when each began and ended.
//!
//! The checks use the log: two attempts of a job may overlap only during or shortly after a fault.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use flockwork_io::faults::DiskFault;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::Options;
use crate::cluster::{self, Cluster, elapsed};
use crate::ledger::uptime;

/// Longest time until a node stops after its disk has failed to sync.
const DISK_FAILURE_TIMEOUT: Duration = Duration::from_secs(60);

/// The kinds of faults.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FaultKind {
    Kill,
    /// All nodes are killed at once.
    KillAll,
    Freeze,
    /// Some nodes cannot exchange messages with the others.
    NetworkPartition,
    /// A network partition that loses messages in one direction only.
    OneWayPartition,
    FullDisk,
    /// Disk syncs fail, which makes the node stop.
    FailedSync,
    /// The node shuts down in an orderly way (SIGTERM).
    Leave,
    Drain,
    WrongClock,
}

/// How often each kind is chosen, relative to the others.
const KINDS: [(FaultKind, u32); 10] = [
    (FaultKind::Kill, 40),
    (FaultKind::KillAll, 1),
    (FaultKind::Freeze, 14),
    (FaultKind::NetworkPartition, 12),
    (FaultKind::OneWayPartition, 5),
    (FaultKind::FullDisk, 6),
    (FaultKind::FailedSync, 5),
    (FaultKind::Leave, 6),
    (FaultKind::Drain, 5),
    (FaultKind::WrongClock, 6),
];

/// An injected fault. Its times are uptimes in seconds, as in the ledger.
#[derive(Debug, Clone)]
pub struct FaultRecord {
    pub kind: FaultKind,
    /// Names of the affected nodes.
    pub nodes: BTreeSet<String>,
    pub from: f64,
    /// `None` while the fault lasts.
    pub until: Option<f64>,
}

/// Injects random faults into a cluster.
pub struct FaultInjector {
    cluster: Arc<Cluster>,
    log: Mutex<Vec<FaultRecord>>,
    rng: Mutex<StdRng>,
    /// Mean time between two faults, in seconds.
    every: f64,
    /// True during a network partition, of which there is at most one at a time.
    is_partitioned: AtomicBool,
}

/// A randomly chosen fault. All random values are drawn in advance, so the plan depends on the random seed alone.
struct PlannedFault {
    kind: FaultKind,
    /// Index of the affected node, unless the fault is a network partition.
    index: usize,
    /// Indexes of the nodes on one side of a network partition.
    side: BTreeSet<usize>,
    lasts: Duration,
    clock_offset_ms: i64,
    /// The direction in which a one-way partition loses messages: from `side` to the other nodes, or to `side`.
    outward: bool,
}

impl FaultInjector {
    pub fn new(cluster: Arc<Cluster>, options: &Options) -> Self {
        Self {
            cluster,
            log: Mutex::default(),
            rng: Mutex::new(StdRng::seed_from_u64(options.seed)),
            every: options.fault_every,
            is_partitioned: AtomicBool::new(false),
        }
    }

    /// Injects faults until `stop` is cancelled. Then it ends all faults and starts stopped nodes again.
    pub async fn make(self: Arc<Self>, stop: CancellationToken) -> anyhow::Result<()> {
        let mut faults = JoinSet::new();
        loop {
            let (pause, planned) = self.draw();
            tokio::select! {
                () = stop.cancelled() => break,
                () = tokio::time::sleep(pause) => {}
                Some(ended) = faults.join_next(), if !faults.is_empty() => {
                    ended??;
                    continue;
                }
            }
            let this = Arc::clone(&self);
            faults.spawn(async move { this.inject(planned).await });
        }
        while let Some(ended) = faults.join_next().await {
            ended??;
        }
        self.cluster.mend().await
    }

    fn draw(&self) -> (Duration, PlannedFault) {
        let mut rng = self.rng.lock().unwrap_or_else(PoisonError::into_inner);
        let nodes = self.cluster.nodes.len();
        let pause = Duration::from_secs_f64(self.every * rng.random_range(0.2..1.8));
        let mut at = rng.random_range(0..KINDS.iter().map(|(_, weight)| weight).sum());
        let mut kind = FaultKind::Kill;
        for (candidate, weight) in KINDS {
            if at < weight {
                kind = candidate;
                break;
            }
            at -= weight;
        }
        let index = rng.random_range(0..nodes);
        let longest = match kind {
            FaultKind::Kill | FaultKind::KillAll | FaultKind::FailedSync => 3.0,
            FaultKind::Freeze | FaultKind::FullDisk | FaultKind::Drain | FaultKind::Leave => 8.0,
            FaultKind::NetworkPartition | FaultKind::OneWayPartition | FaultKind::WrongClock => 12.0,
        };
        let side_of = rng.random_range(1..=(nodes / 2).max(1));
        let side = (0..side_of).map(|step| (index + step) % nodes).collect();
        let planned = PlannedFault {
            kind,
            index,
            side,
            lasts: Duration::from_secs_f64(rng.random_range(0.2..longest)),
            clock_offset_ms: rng.random_range(-48 * 3_600_000..=48 * 3_600_000),
            outward: rng.random_bool(0.5),
        };
        (pause, planned)
    }

    async fn inject(&self, planned: PlannedFault) -> anyhow::Result<()> {
        let PlannedFault { kind, index, side, lasts, clock_offset_ms, outward } = planned;
        let node = &self.cluster.nodes[index];
        match kind {
            // Here and below: if another fault already affects the node's process, skip this one.
            FaultKind::Kill => {
                let Some(mut locked) = node.try_lock_process() else { return Ok(()) };
                let record = self.begin(kind, [index], lasts);
                locked.kill(lasts).await?;
                self.end(record);
            }
            FaultKind::Freeze => {
                let Some(mut locked) = node.try_lock_process() else { return Ok(()) };
                let record = self.begin(kind, [index], lasts);
                locked.freeze(lasts).await;
                self.end(record);
            }
            FaultKind::Leave => {
                let Some(mut locked) = node.try_lock_process() else { return Ok(()) };
                let record = self.begin(kind, [index], lasts);
                locked.leave(lasts).await?;
                self.end(record);
            }
            FaultKind::FailedSync => {
                let Some(mut locked) = node.try_lock_process() else { return Ok(()) };
                let record = self.begin(kind, [index], lasts);
                node.plan().disk = DiskFault::FailsToSync;
                locked.restart_when_stopped(DISK_FAILURE_TIMEOUT).await?;
                self.end(record);
            }
            FaultKind::KillAll => {
                let all = self.cluster.nodes.iter().enumerate();
                let mut locked: Vec<_> =
                    all.filter_map(|(index, node)| Some((index, node.try_lock_process()?))).collect();
                let record = self.begin(kind, locked.iter().map(|(index, _)| *index), lasts);
                let kills = locked.iter_mut().map(|(_, locked)| locked.kill(lasts));
                for killed in futures_util::future::join_all(kills).await {
                    killed?;
                }
                self.end(record);
            }
            FaultKind::NetworkPartition | FaultKind::OneWayPartition => {
                if self.cluster.nodes.len() < 2 || self.is_partitioned.swap(true, Ordering::SeqCst) {
                    return Ok(());
                }
                let record = self.begin(kind, side.iter().copied(), lasts);
                let both = kind == FaultKind::NetworkPartition;
                cluster::partition_network(&self.cluster.nodes, &side, both || outward, both || !outward);
                tokio::time::sleep(lasts).await;
                cluster::heal_network(&self.cluster.nodes);
                self.end(record);
                self.is_partitioned.store(false, Ordering::SeqCst);
            }
            FaultKind::FullDisk => {
                let Some(locked) = node.try_lock_process() else { return Ok(()) };
                let record = self.begin(kind, [index], lasts);
                node.plan().disk = DiskFault::Full;
                tokio::time::sleep(lasts).await;
                node.plan().disk = DiskFault::Real;
                self.end(record);
                drop(locked);
            }
            FaultKind::WrongClock => {
                let record = self.begin(kind, [index], lasts);
                node.plan().clock_offset_ms = clock_offset_ms;
                tokio::time::sleep(lasts).await;
                node.plan().clock_offset_ms = 0;
                self.end(record);
            }
            FaultKind::Drain => {
                let Some(locked) = node.try_lock_process() else { return Ok(()) };
                let record = self.begin(kind, [index], lasts);
                let url = format!("http://{}/v1/nodes/{}/drain", node.http_addr, node.id);
                let request_timeout = Duration::from_secs(5);
                // If the node is too busy to answer, it does not drain. That is fine for this test.
                let _ = self.cluster.http.post(&url).timeout(request_timeout).send().await;
                tokio::time::sleep(lasts).await;
                while !matches!(
                    self.cluster.http.delete(&url).timeout(request_timeout).send().await,
                    Ok(answer) if answer.status().is_success()
                ) {
                    tokio::time::sleep(Duration::from_millis(200)).await;
                }
                self.end(record);
                drop(locked);
            }
        }
        Ok(())
    }

    /// Logs and prints the start of a fault. Returns its index in the log.
    fn begin(&self, kind: FaultKind, indexes: impl IntoIterator<Item = usize>, lasts: Duration) -> usize {
        let nodes: BTreeSet<String> = indexes.into_iter().map(|index| self.cluster.nodes[index].name.clone()).collect();
        let names: Vec<&str> = nodes.iter().map(String::as_str).collect();
        println!("{} {kind:?} {} for {:.1} s", elapsed(), names.join(" "), lasts.as_secs_f64());
        let mut log = self.log();
        log.push(FaultRecord { kind, nodes, from: uptime(), until: None });
        log.len() - 1
    }

    /// Logs the end of a fault.
    fn end(&self, record: usize) {
        if let Some(record) = self.log().get_mut(record) {
            record.until = Some(uptime());
        }
    }

    pub fn log(&self) -> MutexGuard<'_, Vec<FaultRecord>> {
        self.log.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Number of faults of each kind. A fault that affects several nodes counts once for each, except a network
    /// partition. Killing all nodes counts as [`FaultKind::Kill`].
    pub fn counts(&self) -> BTreeMap<FaultKind, usize> {
        let mut counts = BTreeMap::new();
        for record in self.log().iter() {
            let kind = if record.kind == FaultKind::KillAll { FaultKind::Kill } else { record.kind };
            *counts.entry(kind).or_default() +=
                if kind == FaultKind::NetworkPartition { 1 } else { record.nodes.len() };
        }
        counts
    }

    /// Number of killed processes.
    pub fn kills(&self) -> usize {
        self.counts().get(&FaultKind::Kill).copied().unwrap_or(0)
    }

    pub fn progress(&self) -> String {
        let counts: Vec<String> = self.counts().iter().map(|(kind, count)| format!("{kind:?} {count}")).collect();
        counts.join(", ")
    }
}
