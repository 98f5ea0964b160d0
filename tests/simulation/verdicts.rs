//! Compares the verdict of each node with the real state of the world, about once a second.
//!
//! A verdict lags behind the world. So a fault, or the absence of all faults, counts when it has lasted for [`MAX_LAG`].

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flockwork_model::member::{MemberState, Status};
use flockwork_model::part_time::full_time_members;
use flockwork_model::verdict::{ClusterState, ClusterVerdict};

use crate::network::short;
use crate::world::World;

const MAX_LAG: Duration = Duration::from_secs(15);

/// The machines and links, without the work in them.
#[derive(Debug, Default, PartialEq)]
struct RealState {
    blocked: BTreeSet<(usize, usize)>,
    /// The number of each process, and its status.
    processes: Vec<Option<(u64, Status)>>,
    /// The machines that are off or paused.
    silent: Vec<bool>,
    is_disturbed: bool,
    loses_packets: bool,
}

#[derive(Debug, Default)]
pub struct Verdicts {
    real: RealState,
    real_since: Duration,
    /// Since when a node has sent comparisons into a blocked link, in the present state.
    blocked_work: BTreeMap<(usize, usize), Duration>,
    records_checked_at: Duration,
}

impl World {
    pub fn verdict(&self, node: usize) -> ClusterVerdict {
        self.peer(node).expect("the node is up").assess(self.local_now(node)).verdict
    }

    pub(crate) fn note_real_state(&mut self) {
        let nodes = 0..self.nodes.len();
        let is_silent =
            |node: usize| self.nodes[node].powered_off || self.process(node).is_some_and(|process| process.paused);
        let real = RealState {
            blocked: self.network.blocked.clone(),
            processes: nodes.clone().map(|node| Some((self.process(node)?.number, self.status(node)))).collect(),
            silent: nodes.map(is_silent).collect(),
            is_disturbed: self.is_disturbed(),
            loses_packets: self.network.loss > 0.0,
        };
        if real != self.verdicts.real {
            self.verdicts = Verdicts { real, real_since: self.now, ..Verdicts::default() };
        }
    }

    /// Notes a comparison that cannot arrive. Its sender repeats it for as long as the receiver counts as live.
    pub(crate) fn note_blocked_comparison(&mut self, from: usize, to: usize) {
        self.verdicts.blocked_work.entry((from, to)).or_insert(self.now);
    }

    pub(crate) fn check_verdict(&mut self, node: usize) {
        // The lag grows with the timings and with the members.
        if self.options.is_leisurely || self.peer(node).is_none_or(|peer| !peer.membership().scale().is_small()) {
            return;
        }
        self.note_real_state();
        if self.now < self.verdicts.real_since + MAX_LAG {
            return;
        }
        let verdict = self.verdict(node);
        let text = || format!("n{node} says {verdict:?}");
        if self.has_member_out_of_reach(node) {
            self.check("a member out of reach splits the cluster", verdict.state == ClusterState::Split, text);
        } else if self.has_broken_link_or_disk(node) {
            self.check("a broken link or disk is not converged", verdict.state != ClusterState::Converged, text);
        } else if !self.is_disturbed() && self.has_serving_replica() {
            let is_calm = matches!(verdict.state, ClusterState::Converged | ClusterState::Converging);
            self.check("a healthy cluster is neither split nor stuck", is_calm, text);
            if verdict.state == ClusterState::Converged && self.now >= self.verdicts.records_checked_at + MAX_LAG {
                self.verdicts.records_checked_at = self.now;
                self.check_old_records(node);
            }
        }
    }

    /// The awake nodes with which `node` can exchange packets, directly or through others. One direction is enough.
    fn side_of(&self, node: usize) -> Vec<usize> {
        let mut side = vec![node];
        let mut others: Vec<usize> =
            self.others(&side).into_iter().filter(|other| !self.verdicts.real.silent[*other]).collect();
        let are_linked = |a, b| self.network.delivers(a, b, false) || self.network.delivers(b, a, false);
        while let Some(at) = others.iter().position(|other| side.iter().any(|reached| are_linked(*reached, *other))) {
            side.push(others.swap_remove(at));
        }
        side
    }

    /// Whether a full-time member of this node's view runs on another side, is paused, or is off.
    fn has_member_out_of_reach(&self, node: usize) -> bool {
        let (side, view) = (self.side_of(node), self.peer(node).expect("the node is up").membership().view());
        let mut members = full_time_members(view).filter_map(|member| self.place_of(member.info.node));
        members.any(|other| !side.contains(&other) && (self.process(other).is_some() || self.nodes[other].powered_off))
    }

    fn has_broken_link_or_disk(&self, node: usize) -> bool {
        let is_seen =
            |other: usize| self.side_of(node).contains(&other) && self.sees(node, other) == Some(MemberState::Alive);
        let has_waited = |((from, to), since): (&(usize, usize), &Duration)| {
            let member = self.peer(*from).and_then(|peer| peer.membership().view().get(&self.nodes[*to].id));
            let has_stayed_alive = member.is_some_and(|member| {
                member.is_live() && self.local_now(*from).moment.since(member.since) > self.now - *since
            });
            let is_broken = !self.network.delivers(*from, *to, true);
            is_broken && is_seen(*from) && has_stayed_alive && self.now >= *since + MAX_LAG / 2
        };
        self.verdicts.blocked_work.iter().any(has_waited)
            || self.up().into_iter().any(|other| self.status(other) == Status::ReadOnly && is_seen(other))
    }

    fn has_serving_replica(&self) -> bool {
        self.up().into_iter().any(|node| self.status(node) == Status::Serving && !self.nodes[node].is_part_time)
    }

    /// Checks that the open jobs which `node` has known for a while are on all their replicas.
    fn check_old_records(&mut self, node: usize) {
        let (peer, now) = (self.peer(node).expect("the node is up"), self.local_now(node).moment);
        let mut missing = Vec::new();
        for job in peer.records().open() {
            let is_old = peer.records().get(*job).is_some_and(|held| now.since(held.known_since) > MAX_LAG);
            let replicas = peer.placement().preference_list(peer.records().partition_of(*job));
            for replica in replicas.iter().filter_map(|id| self.place_of(*id)) {
                if is_old && self.status(replica) == Status::Serving && !self.has(replica, *job) {
                    missing.push(format!("n{replica} lacks {}", short(job.0)));
                }
            }
        }
        let text = || format!("n{node} says converged, but {}", missing.join(", "));
        self.check("a converged cluster has its old records everywhere", missing.is_empty(), text);
    }

    /// Breaks a link of a cluster at rest, and then cuts a node off. Few random faults last for [`MAX_LAG`].
    pub(crate) fn check_verdicts_in_lasting_faults(&mut self) {
        let Some(node) = self.rng.pick(&self.up()) else { return };
        let Some(other) = self.rng.pick(&self.others(&[node])) else { return };
        self.block_packets(node, other);
        self.run_for(MAX_LAG + MAX_LAG / 3);
        self.partition_network(&[node]);
        self.run_for(MAX_LAG + MAX_LAG / 3);
        self.heal();
        self.run_until(MAX_LAG * 2, |world| {
            world.up().into_iter().all(|node| world.verdict(node).state == ClusterState::Converged)
        });
        self.judge_verdicts();
    }

    pub(crate) fn judge_verdicts(&mut self) {
        for node in self.up() {
            let verdict = self.verdict(node);
            let is_converged = verdict.state == ClusterState::Converged;
            self.check("a cluster at rest is converged", is_converged, || format!("n{node} says {verdict:?}"));
        }
    }
}
