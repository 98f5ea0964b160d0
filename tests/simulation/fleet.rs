//! Runs many random seeds on all processors, and adds up their results.

use std::fmt;
use std::ops::{AddAssign, Range};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc;
use std::time::Duration;

use crate::case_counts::CaseCounts;
use crate::explore::{Run, explore};
use crate::world::{FaultCounts, Trace, World};

/// How many violations are shown for one seed. Later ones mostly follow from the first.
const MAX_VIOLATIONS_SHOWN: usize = 5;

/// The sums over some runs.
#[derive(Debug, Clone, Default)]
pub struct Tally {
    pub seeds: u64,
    pub simulated: Duration,
    pub events: u64,
    pub jobs: u64,
    pub pods: u64,
    pub faults: FaultCounts,
    pub overlaps: u64,
    /// The time that all pods ran, and the part of it that [`running_work`](crate::running_work) counts as wasted.
    pub work: Duration,
    pub wasted_work: Duration,
    pub cases: CaseCounts,
    pub violations: u64,
    pub panics: u64,
}

impl Tally {
    fn of(world: &World) -> Self {
        Self {
            seeds: 1,
            simulated: world.now,
            events: world.steps,
            jobs: world.clients.jobs.len() as u64,
            pods: world.ledger.runs.len() as u64,
            faults: world.faults,
            overlaps: world.ledger.overlaps.len() as u64,
            work: world.ledger.runs.iter().filter_map(|run| run.ended?.checked_sub(run.started?)).sum(),
            wasted_work: world.running_work.wasted,
            cases: world.findings.cases.clone(),
            violations: world.findings.violations.len() as u64,
            panics: 0,
        }
    }
}

impl AddAssign for Tally {
    fn add_assign(&mut self, other: Self) {
        self.seeds += other.seeds;
        self.simulated += other.simulated;
        self.events += other.events;
        self.jobs += other.jobs;
        self.pods += other.pods;
        self.faults += other.faults;
        self.overlaps += other.overlaps;
        self.work += other.work;
        self.wasted_work += other.wasted_work;
        self.cases += &other.cases;
        self.violations += other.violations;
        self.panics += other.panics;
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let FaultCounts {
            crashes,
            network_partitions,
            one_way_blocks,
            pauses,
            bad_networks,
            wrong_clocks,
            restarts,
            disk_faults,
            joins,
            leaves,
            drains,
        } = self.faults;
        let hours = self.simulated.as_secs_f64() / 3_600.0;
        writeln!(f, "{} seeds, {hours:.1} simulated hours, {} events", self.seeds, self.events)?;
        writeln!(f, "{} acknowledged jobs, {} pods, {} overlaps", self.jobs, self.pods, self.overlaps)?;
        let (work, wasted) = (self.work.as_secs_f64(), self.wasted_work.as_secs_f64());
        writeln!(f, "{wasted:.0} s of wasted work, {:.2} % of all work", 100.0 * wasted / work.max(1.0))?;
        writeln!(
            f,
            "{crashes} crashes, {network_partitions} network partitions, {one_way_blocks} one-way blocks, \
             {pauses} pauses, {bad_networks} bad networks, {disk_faults} disk faults, \
             {wrong_clocks} wrong clocks, {joins} joins, {leaves} leaves, {drains} drains, {restarts} restarts"
        )?;
        write!(f, "{} exceptions, {} violations, {} panics", self.cases.excused(), self.violations, self.panics)
    }
}

/// Runs all `seeds`. After each one, calls `after` with the sums so far. If the seed failed, `after` also gets the text
/// to print: the command that replays the seed, and the violations.
pub fn explore_all(
    seeds: Range<u64>,
    run_of: impl Fn(u64) -> Run + Sync,
    mut after: impl FnMut(&Tally, Result<(), String>),
) -> Tally {
    let next = AtomicU64::new(seeds.start);
    let workers = std::thread::available_parallelism().map_or(1, usize::from);
    let mut tally = Tally::default();
    std::thread::scope(|scope| {
        let (tell, told) = mpsc::channel();
        for _ in 0..workers {
            let (tell, next, run_of) = (tell.clone(), &next, &run_of);
            scope.spawn(move || {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= seeds.end {
                        return;
                    }
                    if tell.send(explore_one(run_of(seed))).is_err() {
                        return;
                    }
                }
            });
        }
        drop(tell);
        for (one, outcome) in told {
            tally += one;
            after(&tally, outcome);
        }
    });
    tally
}

fn explore_one(run: Run) -> (Tally, Result<(), String>) {
    let Ok(world) = catch_unwind(AssertUnwindSafe(|| explore(run, Trace::Off))) else {
        let tally = Tally { seeds: 1, panics: 1, ..Tally::default() };
        return (tally, Err(format!("{}\n    the run panicked", run.replay())));
    };
    let violations = &world.findings.violations;
    let outcome = if violations.is_empty() {
        Ok(())
    } else {
        let broken: Vec<String> = violations.iter().take(MAX_VIOLATIONS_SHOWN).map(ToString::to_string).collect();
        Err(format!("{}\n    {}", run.replay(), broken.join("\n    ")))
    };
    (Tally::of(&world), outcome)
}
