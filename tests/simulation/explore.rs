//! Runs a simulated cluster with random faults for one random seed, and checks the result.
//!
//! The seed decides which kinds of faults occur, when, and for how long. Some runs have no faults, and the checkers are
//! strictest there. At the end, all faults are ended and all promises are checked. One run in six then gets
//! [lasting faults](crate::lasting_faults).

use std::collections::BTreeMap;
use std::time::Duration;

use flockwork_protocol::sabotage::Bug;

use crate::world::{Options, SHORT_RETENTION, Trace, World};

/// The settings of one run.
#[derive(Debug, Clone, Copy)]
pub struct Run {
    pub seed: u64,
    pub nodes: usize,
    pub minutes: f64,
    /// The mean time between two requests of clients, in milliseconds. If it is `None`, the seed decides.
    pub pace_ms: Option<u32>,
    /// The rule that all nodes break, if any.
    pub planted: Option<Bug>,
}

impl Run {
    /// The run with this seed in a batch. It has three to seven nodes.
    pub fn of(seed: u64, minutes: f64) -> Self {
        Self { seed, nodes: 3 + (seed % 5) as usize, minutes, pace_ms: None, planted: None }
    }

    /// How many nodes are part-time at first. About one run in four has some. A run with a planted bug has none: fewer
    /// replicas and owners would only hide the bug.
    fn part_time_nodes(&self) -> usize {
        let has_some = [2, 6, 8].contains(&(self.seed % 11)) && self.planted.is_none() && self.nodes > 1;
        if has_some { 1 + (self.seed / 11) as usize % (self.nodes - 1) } else { 0 }
    }

    /// About one run in four has machines that differ. As with part-time nodes, a run with a planted bug has none.
    fn has_unequal_machines(&self) -> bool {
        [1, 5, 9].contains(&(self.seed % 13)) && self.planted.is_none() && self.nodes >= 3
    }

    /// The command that replays the run.
    pub fn replay(&self) -> String {
        let Self { seed, nodes, minutes, pace_ms, planted } = self;
        let pace = pace_ms.map(|pace| format!(" --pace {pace}")).unwrap_or_default();
        let plant = planted.map(|bug| format!(" --plant {bug:?}")).unwrap_or_default();
        format!("cargo simulate --seed {seed} --nodes {nodes} --minutes {minutes}{pace}{plant}")
    }
}

/// A kind of fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    Kill,
    PowerOff,
    KillAll,
    Pause,
    NetworkPartition,
    OneWayBlock,
    BadNetwork,
    FullDisk,
    SlowDisk,
    FailedSync,
    WrongClock,
    Join,
    Leave,
    Drain,
    Restart,
}

const ALL_FAULTS: [Fault; 15] = [
    Fault::Kill,
    Fault::PowerOff,
    Fault::KillAll,
    Fault::Pause,
    Fault::NetworkPartition,
    Fault::OneWayBlock,
    Fault::BadNetwork,
    Fault::FullDisk,
    Fault::SlowDisk,
    Fault::FailedSync,
    Fault::WrongClock,
    Fault::Join,
    Fault::Leave,
    Fault::Drain,
    Fault::Restart,
];

/// The largest jumps of a clock: three hours, a month, and ten years.
const CLOCK_JUMPS_MS: [u64; 3] = [3 * 3_600_000, 30 * 86_400_000, 3_650 * 86_400_000];

/// The end of a fault, or work that is timed to meet that end.
#[derive(Debug, Clone, Copy)]
enum FaultEnd {
    Start(usize),
    Resume(usize),
    Heal,
    RepairDisk(usize),
    SetClock(usize, i64),
    EndDrain(usize),
    SubmitWaitingWork,
}

/// Runs a world with random faults, and checks all promises at the end.
pub fn explore(run: Run, trace: Trace) -> World {
    let mut options = Options::new(run.seed, run.nodes);
    options.replicas = if run.seed.is_multiple_of(7) { 2 } else { 3 };
    if run.seed.is_multiple_of(3) {
        options.forget_after = Duration::from_secs(60);
    }
    if run.seed % 4 == 1 {
        // Most ended jobs are kept only until the end of the hour, which comes in the middle of the run.
        options.retention = SHORT_RETENTION;
        options.start_offset = Duration::from_secs(3_600).saturating_sub(Duration::from_secs_f64(run.minutes * 30.0));
    }
    // The repair of copies begins at once, before most faults end, after most faults, or after all faults.
    options.repair_after = Duration::from_secs([0, 3, 10, 30][(run.seed / 4 % 4) as usize]);
    options.planted = run.planted;
    let mut world = World::new(options);
    world.trace = trace;
    if run.has_unequal_machines() {
        world.make_machines_unequal();
    }
    let has_part_time = run.part_time_nodes() > 0;
    world.nodes.iter_mut().rev().take(run.part_time_nodes()).for_each(|node| node.starts_part_time = true);
    let kinds = choose_kinds(&mut world);
    world.write_line(|| format!("{run:?} with {kinds:?}"));
    for node in 0..run.nodes {
        let after = world.rng.ms(0.0, 300.0);
        world.start(node);
        world.run_for(after);
    }
    let pace = [250, 500, 1_000][world.rng.number(0..3) as usize];
    world.set_client_pace(Some(run.pace_ms.unwrap_or(pace).into()));
    let end = world.now + Duration::from_secs_f64(run.minutes * 60.0);
    let mut fault_ends: BTreeMap<(Duration, u64), FaultEnd> = BTreeMap::new();
    let mut next_fault_end = 0;
    let mut next_fault_at = world.now + world.rng.ms(2_000.0, 8_000.0);
    while world.now < end {
        let fault_end = fault_ends.first_key_value().map(|(key, _)| *key);
        let at = fault_end.map_or(next_fault_at, |(at, _)| at.min(next_fault_at)).min(end);
        world.run_for(at.saturating_sub(world.now));
        if run.planted.is_some() && !world.findings.violations.is_empty() {
            // The bug is found, and a broken cluster may never come to rest.
            return world;
        }
        if let Some(key) = fault_end.filter(|(at, _)| *at <= world.now) {
            let fault_end = fault_ends.remove(&key).expect("it was found above");
            world.end_fault(fault_end);
        } else if next_fault_at <= world.now {
            next_fault_at = world.now + world.rng.ms(300.0, 12_000.0);
            let machine = world.rng.number(0..world.nodes.len() as u64) as usize;
            let cpu_permille = world.rng.pick(&[0, 0, 400, 1_000]).unwrap_or(0);
            world.set_other_use(machine, cpu_permille, 0);
            if let Some(kind) = world.rng.pick(&kinds) {
                let mut later = world.inject_fault(kind, has_part_time);
                if let Some((lasts, _)) = later.first().copied() {
                    // A node that has just returned knows least about the jobs for which others wait.
                    let during = lasts.saturating_sub(world.rng.ms(0.0, 2_000.0));
                    let just_after = lasts + world.rng.ms(0.0, 500.0);
                    later.extend([during, just_after].map(|at| (at, FaultEnd::SubmitWaitingWork)));
                }
                for (after, fault_end) in later {
                    next_fault_end += 1;
                    fault_ends.insert((world.now + after, next_fault_end), fault_end);
                }
            }
        }
    }
    world.heal_and_check();
    if run.seed.is_multiple_of(4) && run.planted.is_none() {
        world.check_verdicts_in_lasting_faults();
    }
    // In these runs, no job expires and no member is forgotten.
    if run.seed % 6 == 2 && run.planted.is_none() {
        world.check_progress_in_lasting_faults();
        world.heal_and_check();
    }
    world
}

fn choose_kinds(world: &mut World) -> Vec<Fault> {
    let share = [0.0, 15.0, 30.0, 60.0, 100.0][world.rng.number(0..5) as usize];
    let mut among = ALL_FAULTS.to_vec();
    if world.rng.chance(12.0) {
        // This run has no failures, only changes that operators make every day.
        among = vec![Fault::Join, Fault::Leave, Fault::Drain];
    }
    if world.options.jobs_expire() {
        // A copy that is on its way, or on a node that is down, while its record expires elsewhere brings the record
        // back. So retention must be longer than any fault. Its default is a week.
        among = vec![Fault::Join];
    }
    among.into_iter().filter(|_| world.rng.chance(share)).collect()
}

impl World {
    /// Injects one fault after which all nodes are back, and runs until it has ended.
    pub(crate) fn pass_through_fault(&mut self) {
        let kinds: Vec<Fault> = ALL_FAULTS
            .into_iter()
            .filter(|kind| !matches!(kind, Fault::Join | Fault::Leave | Fault::KillAll | Fault::Restart))
            .collect();
        let kind = self.rng.pick(&kinds).expect("there are kinds");
        for (after, fault_end) in self.inject_fault(kind, false) {
            self.run_for(after);
            self.end_fault(fault_end);
        }
    }

    /// In a run with part-time nodes, the first node stays a full-time member. Others may restart in the other role.
    fn inject_fault(&mut self, kind: Fault, has_part_time: bool) -> Vec<(Duration, FaultEnd)> {
        let up = self.up();
        let Some(node) = self.rng.pick(&up) else {
            return Vec::new();
        };
        let lasts = if self.rng.chance(50.0) { self.rng.ms(100.0, 2_500.0) } else { self.rng.ms(2_500.0, 25_000.0) };
        if has_part_time && node > 0 && matches!(kind, Fault::Kill | Fault::Leave) && self.rng.chance(25.0) {
            self.nodes[node].starts_part_time ^= true;
        }
        match kind {
            Fault::Kill => {
                self.kill(node);
                vec![(lasts, FaultEnd::Start(node))]
            }
            Fault::PowerOff => {
                self.power_off(node);
                let lasts = if self.rng.chance(10.0) { lasts * 4 } else { lasts };
                vec![(lasts, FaultEnd::Start(node))]
            }
            Fault::KillAll => {
                let mut fault_ends = Vec::new();
                for node in up {
                    self.kill(node);
                    fault_ends.push((self.rng.ms(50.0, 3_000.0), FaultEnd::Start(node)));
                }
                fault_ends
            }
            Fault::Pause => {
                self.pause(node);
                vec![(lasts / 2, FaultEnd::Resume(node))]
            }
            Fault::NetworkPartition => {
                let group: Vec<usize> = (0..self.nodes.len()).filter(|_| self.rng.chance(40.0)).collect();
                self.partition_network(&group);
                vec![(lasts, FaultEnd::Heal)]
            }
            Fault::OneWayBlock => {
                let others: Vec<usize> = up.into_iter().filter(|other| *other != node).collect();
                if let Some(other) = self.rng.pick(&others) {
                    self.block_packets(node, other);
                }
                vec![(lasts, FaultEnd::Heal)]
            }
            Fault::BadNetwork => {
                (self.disturbances.any, self.disturbances.suspicion) = (true, true);
                self.faults.bad_networks += 1;
                self.network.loss = self.rng.number(0..30) as f64;
                self.network.duplicates = self.rng.number(0..20) as f64;
                self.network.stragglers = self.rng.number(0..10) as f64;
                self.network.shuffles = self.rng.chance(50.0);
                self.network.delay_ms = (0.1, self.rng.number(1..60) as f64);
                self.log_fault(|| "the network loses, repeats and delays packets".into());
                vec![(lasts, FaultEnd::Heal)]
            }
            Fault::FullDisk => {
                self.disturbances.any = true;
                self.faults.disk_faults += 1;
                self.nodes[node].disk.full = true;
                self.log_fault(|| format!("n{node}'s disk is full"));
                vec![(lasts / 2, FaultEnd::RepairDisk(node))]
            }
            Fault::SlowDisk => {
                // Slow enough that a process waits for the disk, but not so slow that the node looks down.
                self.disturbances.any = true;
                self.faults.disk_faults += 1;
                self.nodes[node].disk.slow_ms = self.rng.number(20..800) as f64;
                self.log_fault(|| format!("n{node}'s disk is slow"));
                vec![(lasts, FaultEnd::RepairDisk(node))]
            }
            Fault::FailedSync => {
                self.disturbances.any = true;
                self.faults.disk_faults += 1;
                self.nodes[node].disk.fails_to_sync = true;
                vec![(lasts, FaultEnd::Start(node))]
            }
            Fault::WrongClock => {
                self.faults.wrong_clocks += 1;
                // Only one clock at a time is wrong by days.
                let is_first = self.nodes.iter().all(|node| node.skew_ms.abs() <= self.options.skew_ms);
                let most = CLOCK_JUMPS_MS[if is_first { self.rng.number(0..3) as usize } else { 0 }];
                let by_ms = self.rng.number(0..2 * most) as i64 - most as i64;
                self.set_clock(node, by_ms);
                vec![(lasts, FaultEnd::SetClock(node, -by_ms))]
            }
            Fault::Join => {
                if self.nodes.len() < self.options.nodes + 3 {
                    let node = self.add_machine();
                    self.nodes[node].starts_part_time = has_part_time && self.rng.chance(60.0);
                    self.faults.joins += 1;
                    self.start(node);
                }
                Vec::new()
            }
            Fault::Leave => {
                if self.up().len() > 2 && (node > 0 || !has_part_time) {
                    self.leave(node);
                    let back = self.rng.chance(50.0);
                    return if back {
                        vec![(Duration::from_secs(25) + lasts, FaultEnd::Start(node))]
                    } else {
                        Vec::new()
                    };
                }
                Vec::new()
            }
            Fault::Restart => {
                let returns_jobs = self.rng.chance(50.0);
                self.restart_under_jobs(node, returns_jobs, lasts / 2);
                Vec::new()
            }
            Fault::Drain => {
                self.drain(node, true);
                vec![(lasts, FaultEnd::EndDrain(node))]
            }
        }
    }

    fn set_clock(&mut self, node: usize, by_ms: i64) {
        self.nodes[node].skew_ms += by_ms;
        self.log_fault(|| format!("n{node}'s clock jumps by {by_ms} ms"));
    }

    fn end_fault(&mut self, fault_end: FaultEnd) {
        match fault_end {
            FaultEnd::Start(node) => self.start(node),
            FaultEnd::Resume(node) => self.resume(node),
            FaultEnd::Heal => self.heal(),
            FaultEnd::SubmitWaitingWork => self.submit_waiting_work(),
            FaultEnd::RepairDisk(node) => {
                self.nodes[node].disk.repair();
                self.log_fault(|| format!("n{node}'s disk is repaired"));
            }
            FaultEnd::SetClock(node, by_ms) => self.set_clock(node, by_ms),
            FaultEnd::EndDrain(node) => self.drain(node, false),
        }
    }
}
