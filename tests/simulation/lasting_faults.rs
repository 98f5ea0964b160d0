//! Checks that a majority accepts and finishes jobs while the faults of all other machines and of many links stay.
//!
//! The *core* is a majority of the full-time members. Its machines work, and a tree of links connects them. All other
//! checkers stay on.

use std::collections::BTreeSet;
use std::time::Duration;

use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_model::member::Status;
use flockwork_model::part_time::full_time_members;
use flockwork_model::spec::{OnPartition, Spec};

use crate::checkers::RECOVERY_TIMEOUT;
use crate::network::short;
use crate::pods::work;
use crate::story_steps::SECOND;
use crate::world::World;

const PROGRESS_CHECKER: &str = "a majority finishes jobs while faults last";
const DUTIES_CHECKER: &str = "a lasting fault moves duties once";
/// The time in which the nodes must have noticed all faults.
const SETTLE_TIME: Duration = Duration::from_secs(45);
/// The shortest time for which duties are watched afterwards.
const WATCH_TIME: Duration = Duration::from_secs(20);

/// With a wrong clock an attempt can look old, and its owner then waits for this long.
const LONGEST_LOSS_WAIT: Duration = Duration::from_secs(600);

/// A fault of one machine that stays until the world heals.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LastingFault {
    Off,
    Frozen,
    CutOff,
    HearsNothing,
    OnlyDatagrams,
    HungDisk,
    FullDisk,
}

impl LastingFault {
    const ALL: [Self; 7] = [
        Self::Off,
        Self::Frozen,
        Self::CutOff,
        Self::HearsNothing,
        Self::OnlyDatagrams,
        Self::HungDisk,
        Self::FullDisk,
    ];
}

impl World {
    pub fn break_machine(&mut self, node: usize, fault: LastingFault) {
        (self.disturbances.any, self.disturbances.suspicion) = (true, true);
        self.log_fault(|| format!("n{node} gets a lasting fault: {fault:?}"));
        match fault {
            LastingFault::Off => self.power_off(node),
            LastingFault::Frozen => self.pause(node),
            LastingFault::CutOff => self.partition_network(&[node]),
            LastingFault::HearsNothing => {
                for other in self.others(&[node]) {
                    self.block_packets(other, node);
                }
            }
            LastingFault::OnlyDatagrams => _ = self.network.without_connections.insert(node),
            LastingFault::HungDisk => self.nodes[node].disk.hangs = true,
            LastingFault::FullDisk => self.nodes[node].disk.full = true,
        }
    }

    pub fn break_link(&mut self, one: usize, other: usize) {
        self.block_packets(one, other);
        self.block_packets(other, one);
    }

    /// Breaks what a random core does not need, in a cluster that was at rest. The faults stay.
    pub(crate) fn check_progress_in_lasting_faults(&mut self) {
        let Some(core) = self.choose_core() else { return };
        self.write_line(|| format!("the core is {core:?}"));
        let mut jobs = self.submit_to_core(&core, 15_000);
        // The clients would cancel or hold these jobs.
        let hidden: Vec<_> = jobs.iter().filter_map(|job| self.clients.jobs.remove_entry(job)).collect();
        self.set_client_pace(Some(3_000.0));
        let head_start = self.rng.ms(0.0, 3_000.0);
        self.run_for(head_start);
        self.break_all_but(&core);
        self.run_for(SETTLE_TIME);
        self.set_client_pace(None);
        self.clients.jobs.extend(hidden);
        // All copies of an old job may be outside the core.
        jobs.retain(|job| core.iter().any(|node| self.has(*node, *job)));
        jobs.extend(self.submit_to_core(&core, 500));

        let has_wrong_clock = self.nodes.iter().any(|node| node.skew_ms.abs() > self.options.skew_ms);
        let limit = if has_wrong_clock { RECOVERY_TIMEOUT + LONGEST_LOSS_WAIT } else { RECOVERY_TIMEOUT };
        let (begun, mut duties) = (self.now, self.duties_seen_by(&core));
        while self.now < begun + if jobs.is_empty() { WATCH_TIME } else { limit } {
            self.run_for(SECOND);
            jobs.retain(|job| !self.has_succeeded_in(&core, *job));
            let before = std::mem::replace(&mut duties, self.duties_seen_by(&core));
            // A disk shows its fault only with work, so a member outside the core may still lose its duties.
            let in_core = duties.iter().filter(|(_, member)| core.contains(member)).count();
            let is_stable = duties.is_subset(&before) && in_core == core.len() * core.len();
            let text = || format!("core {core:?}; (observer, member) was {before:?}, and is {duties:?}");
            self.check(DUTIES_CHECKER, is_stable, text);
        }
        let open: Vec<String> = jobs.iter().map(|job| format!("{} is {:?}", short(job.0), self.state(*job))).collect();
        self.check(PROGRESS_CHECKER, open.is_empty(), || format!("core {core:?}: {}", open.join(", ")));
    }

    /// Returns `None` if too many members have gone for good, or if jobs are held back after a stop of the cluster.
    fn choose_core(&mut self) -> Option<Vec<usize>> {
        if self.up().into_iter().any(|node| !self.awaited_by(node).is_empty()) {
            return None;
        }
        let members = full_time_members(self.peer(*self.up().first()?)?.membership().view()).count();
        let mut core = Vec::new();
        while core.len() * 2 <= members {
            let mut candidates = self.others(&core);
            candidates.retain(|node| !self.nodes[*node].is_part_time);
            core.push(self.rng.pick(&candidates)?);
        }
        Some(core)
    }

    fn break_all_but(&mut self, core: &[usize]) {
        let nodes = [core, &self.others(core)].concat();
        let broken_share = self.rng.pick(&[0.0, 0.0, 20.0, 100.0]).expect("there are shares");
        for (position, &node) in nodes.iter().enumerate() {
            let parent = self.rng.pick(&core[..position.min(core.len())]);
            for &other in nodes[..position].iter().filter(|other| Some(**other) != parent) {
                for (from, to) in [(node, other), (other, node)] {
                    if self.rng.chance(broken_share) {
                        self.block_packets(from, to);
                    }
                }
            }
        }
        for node in self.others(core) {
            let fault = self.rng.pick(&LastingFault::ALL).expect("there are faults");
            self.break_machine(node, fault);
        }
    }

    /// Submits jobs of `ms` milliseconds, some of them exclusive. Returns those that were accepted.
    fn submit_to_core(&mut self, core: &[usize], ms: u64) -> Vec<ObjectId> {
        let mut jobs = Vec::new();
        for number in 0..8 {
            let on_partition = if number % 3 == 0 { OnPartition::Pause } else { OnPartition::Run };
            let node = core[number % core.len()];
            let request = self.ask_to_submit(node, Spec { on_partition, ..work(ms, 0) });
            let outcome = self.outcome(request);
            self.check(PROGRESS_CHECKER, outcome.is_ok(), || format!("n{node} answers a submit with {outcome:?}"));
            jobs.extend(outcome.map(|submitted| submitted.id));
        }
        jobs
    }

    /// Whether a node that the core sees as live knows of the success.
    fn has_succeeded_in(&self, core: &[usize], job: ObjectId) -> bool {
        let membership = self.peer(core[0]).expect("the core is up").membership();
        let live = self.up().into_iter().filter(|node| membership.is_live(self.nodes[*node].id));
        live.filter_map(|node| self.peer(node)?.records().get(job)).any(|held| held.state() == JobState::Succeeded)
    }

    /// Returns each observer with each member that serves in its view.
    pub fn duties_seen_by(&self, observers: &[usize]) -> BTreeSet<(usize, usize)> {
        let mut duties = BTreeSet::new();
        for &observer in observers {
            let members = self.peer(observer).expect("the node is up").membership().view().values();
            for member in members.filter(|member| member.is_live() && member.info.status == Status::Serving) {
                duties.insert((observer, self.place_of(member.info.node).expect("each member has a machine")));
            }
        }
        duties
    }
}
