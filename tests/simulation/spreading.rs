//! Simulates other programs on the machines, and checks that no job starts on a clearly busier node than it had to.
//!
//! The checker computes the loads from the ledger, and shares no code with placement. It judges runs without faults.

use std::time::Duration;

use flockwork_model::load::OtherUse;
use flockwork_model::scale::Scale;

use crate::network::short;
use crate::pods::Run;
use crate::world::World;

pub const SPREAD_CHECKER: &str = "no job starts on a clearly busier node";

/// The time in which a change of load reaches all nodes of a small cluster, with its measurement.
const NEWS_TIME: Duration = Duration::from_secs(4);
/// The time from the choice of a node to the start of the pod.
const START_TIME: Duration = Duration::from_millis(200);
const WALKED_NODES: usize = 8;

/// The use of one machine by other programs, from each of these times on.
#[derive(Debug, Default)]
pub struct OtherPrograms(Vec<(Duration, OtherUse)>);

impl OtherPrograms {
    pub fn present(&self) -> OtherUse {
        self.0.last().map(|(_, used)| *used).unwrap_or_default()
    }

    /// The CPU loads between two times, as parts of the machine.
    fn loads(&self, from: Duration, until: Duration) -> impl Iterator<Item = f64> {
        let at_first = self.0.iter().rfind(|(at, _)| *at <= from).map(|(_, used)| *used).unwrap_or_default();
        let later = self.0.iter().filter(move |(at, _)| (from..=until).contains(at)).map(|(_, used)| *used);
        [at_first].into_iter().chain(later).map(|used| f64::from(used.cpu_permille) / 1_000.0)
    }
}

impl World {
    /// Lets other programs use this much of a machine from now on. Its node measures that at its next round of gossip.
    pub fn set_other_use(&mut self, node: usize, cpu_permille: u16, memory_bytes: u64) {
        self.note(node, || format!("other programs use {cpu_permille} permille and {memory_bytes} bytes"));
        self.nodes[node]
            .other_programs
            .0
            .push((self.now, OtherUse { cpu_permille, memory_bytes, ..OtherUse::default() }));
    }

    /// Judges each start so far. All jobs must fit on all nodes, and take only slots.
    ///
    /// A node is clearly busier than another if it has two jobs more, and if that was so for as long as gossip takes. Up to
    /// 32 nodes, the jobs of other owners count against the chosen node from their start.
    pub fn check_spread(&mut self) {
        let scale = Scale(self.nodes.len());
        let news_time = scale.for_comparisons(NEWS_TIME);
        // Answers to offers make up for old gossip, but an owner withdraws too few offers to correct hundreds of nodes.
        let placing_time = if scale.is_quick() { START_TIME } else { news_time };
        let mut runs_on: Vec<Vec<&Run>> = vec![Vec::new(); self.nodes.len()];
        for run in &self.ledger.runs {
            runs_on[run.node].push(run);
        }
        let share = |node: usize, slots: u32| f64::from(slots) / f64::from(self.nodes[node].slots);
        let mut findings = Vec::new();
        for run in &self.ledger.runs {
            let Some(at) = run.started else { continue };
            let (from, until) = (at.saturating_sub(news_time), at + START_TIME);
            let is_sibling = |other: &Run| other.job.without_task_number() == run.job.without_task_number();
            let is_known = |other: &Run, start: Duration| {
                start + if is_sibling(other) { Duration::ZERO } else { placing_time } < at
            };
            let was_there =
                |other: &&&Run| other.started.is_some_and(|start| is_known(other, start)) && runs_at(other, at);
            let before: u32 = runs_on[run.node].iter().filter(was_there).map(|other| other.slots).sum();
            let others = self.nodes[run.node].other_programs.loads(from, until).fold(f64::MAX, f64::min);
            let at_least = share(run.node, before) + others;
            let is_clearly_less_busy = |node: &usize| {
                // In a large cluster, an owner adds its own tasks to gossip that still counts jobs which have ended.
                let (own, gossiped): (Vec<&Run>, Vec<&Run>) =
                    runs_on[*node].iter().partition(|other| !scale.is_quick() && is_sibling(other));
                let slots = most_slots(&gossiped, from, until) + most_slots(&own, from, until) + run.slots;
                let others = self.nodes[*node].other_programs.loads(from, until).fold(0.0, f64::max);
                let with_job = share(*node, slots) + others;
                slots <= self.nodes[*node].slots && with_job + share(run.node, run.slots) <= at_least + 1e-9
            };
            let better = self.nodes_to_compare(run).into_iter().find(is_clearly_less_busy);
            findings.push(better.map(|better| {
                format!(
                    "{} started at {at:.1?} on n{} with a load of {at_least:.2}, beside n{better}",
                    short(run.job.0),
                    run.node
                )
            }));
        }
        for finding in findings {
            self.check(SPREAD_CHECKER, finding.is_none(), || finding.unwrap_or_default());
        }
    }

    /// The owner of an array learns all loads from its own offers. Above 32 nodes, gossip is too old for a single job to
    /// find the few least loaded ones, so it need only beat the first nodes of its walk.
    fn nodes_to_compare(&self, run: &Run) -> Vec<usize> {
        let is_task = self.ledger.is_task(run.job);
        match self.peer(0) {
            Some(peer) if !is_task && !Scale(self.nodes.len()).is_quick() => {
                let walk = peer.placement().walk_lazily(run.job).take(WALKED_NODES);
                walk.filter_map(|node| self.place_of(node)).collect()
            }
            Some(_) | None => (0..self.nodes.len()).collect(),
        }
    }
}

fn runs_at(run: &Run, at: Duration) -> bool {
    run.started.is_some_and(|start| start <= at) && run.ended.is_none_or(|end| end > at)
}

/// The most slots that these runs have used at once between two times.
fn most_slots(runs: &[&Run], from: Duration, until: Duration) -> u32 {
    let starts = runs.iter().filter_map(|run| run.started).filter(|start| (from..=until).contains(start));
    let slots_at = |at| runs.iter().filter(|run| runs_at(run, at)).map(|run| run.slots).sum();
    starts.chain([from]).map(slots_at).max().unwrap_or(0)
}
