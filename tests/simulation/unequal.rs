//! Simulates machines that differ: one has little memory, one is slow, and one lacks a module.
//!
//! Variables of a job say what its pods need, and the nodes never read them:
//!
//! - `MB`: the memory that a pod takes at its start. If the machine then has too little, the kernel kills its largest pod.
//! - `HIDES_KILL`: the pod turns that kill into exit code 1, as a script does that goes on.
//! - `IMPORTS`: the pod fails at once on a machine that lacks the module.
//! - `PARTNERS`: the pod is idle, and ends only when so many tasks of its array have run at the same time.

use std::collections::BTreeSet;
use std::time::Duration;

use flockwork_model::attempt::{Exit, Phase, Usage};
use flockwork_model::id::AttemptKey;
use flockwork_model::job::Job;
use flockwork_model::load::OtherUse;
use flockwork_model::pod::{PodEnd, PodEvent, PodSample, PodsSample, Shortage};
use flockwork_model::spec::Spec;

use crate::network::short;
use crate::pods::Run;
use crate::world::{SimEvent, World};

pub const EXIT_CHECKER: &str = "no exit is repeated without a retry";
pub const KILL_CHECKER: &str = "kills stay within their limit";
pub const MB: u64 = 1 << 20;

/// How a machine differs from the others.
#[derive(Debug, Clone, Copy, Default)]
pub struct Quirks {
    /// The memory of the machine, if it is small enough to run out.
    pub memory_bytes: Option<u64>,
    /// Its pods take so many times as long again.
    pub extra_time: u32,
    /// How long a pod with input files waits for them.
    pub fetch_time: Duration,
    pub lacks_module: bool,
    pub swaps: bool,
}

/// The memory of the pods.
#[derive(Debug, Default)]
pub struct Hunger {
    /// Whether random jobs get the variables.
    pub is_random: bool,
    /// The runs that the kernel has chosen to kill.
    pub killed: BTreeSet<usize>,
    /// The arrays whose tasks have met their partners, by the common part of their ids.
    met: BTreeSet<u128>,
}

/// Adds a variable to a spec.
pub fn with(name: &str, value: u64, mut spec: Spec) -> Spec {
    spec.env.insert(name.to_owned(), value.to_string());
    spec
}

impl World {
    /// Gives each of the first three machines one quirk, and lets random jobs meet them.
    pub fn make_machines_unequal(&mut self) {
        self.options.memory_bytes = 4_000 * MB;
        self.hunger.is_random = true;
        self.nodes[0].quirks.memory_bytes = Some(400 * MB);
        self.nodes[1].quirks.extra_time = 2;
        self.nodes[2].quirks.lacks_module = true;
    }

    pub fn add_needs_at_random(&mut self, mut spec: Spec) -> Spec {
        if self.hunger.is_random && spec.nodes.is_none() {
            spec = with("MB", self.rng.pick(&[0, 130, 130, 250, 500]).unwrap_or(0), spec);
            for name in ["HIDES_KILL", "IMPORTS"] {
                spec = with(name, self.rng.chance(20.0).into(), spec);
            }
        }
        spec
    }

    fn variable(&self, run: &Run, name: &str) -> u64 {
        let spec = self.ledger.spec_of(run.job).filter(|_| run.slots > 0);
        spec.and_then(|spec| spec.env.get(name)?.parse().ok()).unwrap_or(0)
    }

    /// The pods of a machine that run and are not about to be killed, with their memory.
    fn memory_of_pods(&self, node: usize) -> Vec<(usize, u64)> {
        let runs = self.ledger.live_runs().map(|at| (at, &self.ledger.runs[at]));
        let running =
            runs.filter(|(at, run)| run.node == node && run.started.is_some() && !self.hunger.killed.contains(at));
        running.map(|(at, run)| (at, self.variable(run, "MB") * MB)).collect()
    }

    /// The memory that other programs leave to the pods of a machine.
    fn room_bytes(&self, node: usize) -> u64 {
        let all = self.nodes[node].quirks.memory_bytes.unwrap_or(self.options.memory_bytes);
        all.saturating_sub(self.nodes[node].other_programs.present().memory_bytes)
    }

    /// Lets a pod that has just started meet the quirks of its machine.
    pub fn meet_quirks(&mut self, node: usize, process: u64, run: usize) {
        if self.nodes[node].quirks.lacks_module && self.variable(&self.ledger.runs[run], "IMPORTS") > 0 {
            let end = Some(PodEnd::Exited(Exit::Code(1)));
            return self.schedule(Duration::from_millis(30), SimEvent::PodEnds { node, process, run, end });
        }
        self.kill_for_memory(node);
    }

    /// Kills the largest pods of a machine until the others fit.
    pub fn kill_for_memory(&mut self, node: usize) {
        let Some(process) = self.process(node).map(|process| process.number) else { return };
        while self.nodes[node].quirks.memory_bytes.is_some() {
            let pods = self.memory_of_pods(node);
            let Some(&(run, _)) = pods.iter().max_by_key(|(_, bytes)| *bytes) else { break };
            if pods.iter().map(|(_, bytes)| bytes).sum::<u64>() <= self.room_bytes(node) {
                break;
            }
            self.hunger.killed.insert(run);
            let hides_kill = self.variable(&self.ledger.runs[run], "HIDES_KILL") > 0;
            let end = Some(PodEnd::Exited(if hides_kill { Exit::Code(1) } else { Exit::KILLED }));
            let delay = self.rng.ms(20.0, 200.0);
            self.schedule(delay, SimEvent::PodEnds { node, process, run, end });
        }
    }

    /// The events that come before the end of a pod, if the kernel has killed it.
    pub fn events_of_kill(&self, run: usize, end: &PodEnd) -> Vec<PodEvent> {
        if !self.hunger.killed.contains(&run) || !matches!(end, PodEnd::Exited(Exit::KILLED | Exit::Code(1))) {
            return Vec::new();
        }
        let Run { job, claim, node, .. } = self.ledger.runs[run];
        let neighbours_bytes = self.memory_of_pods(node).iter().map(|(_, bytes)| bytes).sum();
        let available_bytes = self.room_bytes(node).saturating_sub(neighbours_bytes);
        let has_other_victim = self
            .ledger
            .live_runs()
            .any(|other| other != run && self.hunger.killed.contains(&other) && self.ledger.runs[other].node == node);
        let shortage = Shortage {
            peak_bytes: available_bytes,
            neighbours_bytes: if has_other_victim { None } else { Some(neighbours_bytes) },
            available_bytes,
        };
        let key = AttemptKey { job, claim };
        vec![PodEvent::MachineOutOfMemory { key, shortage }, PodEvent::OutOfMemory { key }]
    }

    /// Whether a pod cannot end yet, because its partners have not all run beside it.
    pub fn waits_for_partners(&mut self, run: usize) -> bool {
        let run = &self.ledger.runs[run];
        let (partners, array) = (self.variable(run, "PARTNERS"), run.job.without_task_number());
        if partners == 0 {
            return false;
        }
        if self.ledger.running().filter(|other| other.job.without_task_number() == array).count() as u64 >= partners {
            self.hunger.met.insert(array);
        }
        !self.hunger.met.contains(&array)
    }

    /// Measures the machine and its pods, as a node does. Pods without variables stay unmeasured, so they count as reserved.
    pub fn measure(&self, node: usize) -> (OtherUse, PodsSample) {
        let mut others = self.nodes[node].other_programs.present();
        let mut pods = Vec::new();
        for (run, memory_bytes) in self.memory_of_pods(node) {
            let run = &self.ledger.runs[run];
            let is_idle = self.variable(run, "PARTNERS") > 0;
            if is_idle || memory_bytes > 0 {
                let (key, cpu_millis) =
                    (AttemptKey { job: run.job, claim: run.claim }, if is_idle { 0 } else { 1_000 });
                pods.push(PodSample { key, cpu_millis, memory_bytes, peak_bytes: memory_bytes });
            }
        }
        let used_bytes: u64 = pods.iter().map(|pod| pod.memory_bytes).sum();
        others.memory_bytes += used_bytes;
        let Quirks { memory_bytes, swaps, .. } = self.nodes[node].quirks;
        let sample = PodsSample {
            pods,
            usable_cpu_millis: 0,
            total_bytes: memory_bytes.unwrap_or(self.options.memory_bytes),
            available_bytes: self.room_bytes(node).saturating_sub(used_bytes),
            major_faults_per_second: if swaps { 5_000 } else { 0 },
        };
        (others, sample)
    }

    /// Ends a pod if it still waits for its inputs.
    pub fn stop_fetch(&mut self, node: usize, key: AttemptKey) {
        let run = self.ledger.run_on(node, key).filter(|run| self.ledger.runs[*run].started.is_none());
        if let Some((run, process)) = run.zip(self.process(node).map(|process| process.number)) {
            self.pod_ends(node, process, run, Some(PodEnd::NodeCannotStart { reason: "slow inputs".to_owned() }));
        }
    }

    /// The memory that a killed pod has reached.
    pub fn usage_at_kill(&self, run: usize) -> Option<Usage> {
        let node = self.hunger.killed.contains(&run).then(|| self.ledger.runs[run].node)?;
        let others: u64 = self.memory_of_pods(node).iter().map(|(_, bytes)| bytes).sum();
        Some(Usage { cpu_ms: None, peak_memory_bytes: Some(self.room_bytes(node).saturating_sub(others)) })
    }

    /// Checks that each command which has exited with an error counts as a failure, unless the kernel has killed a part of it.
    /// "attempts stay within their limits" then shows that each further attempt has used a retry.
    pub fn judge_exits(&mut self, record: &Job) {
        let mut findings = Vec::new();
        let mut forgiven = BTreeSet::new();
        for (at, run) in
            self.ledger.runs.iter().enumerate().filter(|(_, run)| run.job == record.id && run.rank.is_none())
        {
            let Some(attempt) = record.attempts.get(&run.claim) else { continue };
            let is_returned = attempt.outcome.phase == Phase::Returned;
            match run.exit {
                Some(Exit::KILLED | Exit::Code(1)) if is_returned && self.hunger.killed.contains(&at) => {
                    forgiven.insert(attempt.claim.number);
                }
                Some(Exit::Code(1..)) => findings.push((run.claim, is_returned)),
                Some(_) | None => {}
            }
        }
        for (claim, is_returned) in findings {
            self.check(EXIT_CHECKER, !is_returned, || {
                format!("{} has exited in {claim}, and was returned", short(record.id.0))
            });
        }
        // Attempts that overlap cannot know of each other's kills.
        if !forgiven.is_empty() && record.overlaps().is_empty() {
            let is_within_limit = forgiven.len() <= record.spec().lost_limit as usize;
            self.check(KILL_CHECKER, is_within_limit, || {
                format!("{} was killed {} times", short(record.id.0), forgiven.len())
            });
        }
    }
}
