//! Restarts simulated nodes under their running pods, as `flockwork restart` does.
//!
//! Between two binaries a node has no `Peer`. Its port refuses nothing, and the events of its pods wait.

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::time::Duration;

use crate::world::{SimEvent, World};
use flockwork_protocol::peer::{CarriedPeer, Settling};

/// The restarts of all nodes.
#[derive(Debug, Default)]
pub struct Restarts {
    /// The state of the nodes that are between two binaries, and the number of the process that has left it.
    gaps: BTreeMap<usize, (CarriedPeer, u64)>,
    /// The process that has taken over the pods of another one.
    heirs: BTreeMap<u64, u64>,
    pub carried_pods: usize,
    /// The nodes that follow an order with `--now`.
    returning: BTreeSet<usize>,
    /// True when the faults of a run are over.
    pub(crate) are_over: bool,
}

/// An order to restart, which is repeated until `until`.
#[derive(Debug, Clone, Copy)]
pub struct Order {
    node: usize,
    process: u64,
    returns_jobs: bool,
    gap: Duration,
    until: Duration,
}

impl Restarts {
    pub fn returns_jobs(&self, node: usize) -> bool {
        self.returning.contains(&node)
    }

    pub fn is_in_gap(&self, node: usize) -> bool {
        self.gaps.contains_key(&node)
    }

    /// Returns what the new `process` of a node inherits.
    pub(crate) fn inherit(&mut self, node: usize, process: u64) -> Option<CarriedPeer> {
        let (carried, earlier) = self.gaps.remove(&node)?;
        self.heirs.insert(earlier, process);
        self.carried_pods += carried.pods();
        Some(carried)
    }
}

impl World {
    /// Restarts a node that stays silent for `gap`. The order lapses after half a minute.
    pub fn restart_under_jobs(&mut self, node: usize, returns_jobs: bool, gap: Duration) {
        if let Some(process) = self.process(node).map(|process| process.number) {
            self.log_fault(|| format!("n{node} is asked to restart"));
            self.continue_restart(Order {
                node,
                process,
                returns_jobs,
                gap,
                until: self.now + Duration::from_secs(30),
            });
        }
    }

    pub(crate) fn continue_restart(&mut self, order: Order) {
        let (Order { node, process, .. }, now) = (order, self.local_now(order.node));
        self.restarts.returning.remove(&node);
        if self.restarts.gaps.get(&node).is_some_and(|(_, earlier)| *earlier == process) {
            return self.start(node);
        }
        let Some(up) = self.nodes[node].process.as_mut().filter(|up| up.number == process) else { return };
        if !up.paused && (self.now >= order.until || self.restarts.are_over) {
            up.peer.cancel_restart();
            return self.pump(node);
        }
        let settling = (!up.paused).then(|| up.peer.settle(now, order.returns_jobs));
        if settling.is_some() {
            self.restarts.returning.extend(order.returns_jobs.then_some(node));
            self.pump(node);
        }
        let settled = self.now.saturating_sub(Duration::from_millis(20));
        let supervised = self.ledger.running().filter(|run| run.node == node && run.started < Some(settled)).count();
        let ready = self.peer(node).filter(|_| settling == Some(Settling::Ready));
        let Some(carried) = ready.and_then(|peer| peer.hand_over(now)).filter(|it| it.pods() == supervised) else {
            return self.schedule(Duration::from_millis(100), SimEvent::Restart(order));
        };
        self.log_fault(|| format!("n{node} hands over {supervised} pods"));
        (self.disturbances.any, self.disturbances.suspicion) = (true, true);
        self.faults.restarts += 1;
        self.restarts.gaps.insert(node, (carried, process));
        self.end_process(node);
        self.schedule(order.gap, SimEvent::Restart(order));
    }

    /// Addresses the event of a carried pod to its present process. Returns `None` if the event must wait for that.
    pub(crate) fn follow_restarts(&mut self, mut event: SimEvent) -> Option<SimEvent> {
        let is_report = matches!(event, SimEvent::PodReports { .. });
        let (SimEvent::Pod { node, process, .. } | SimEvent::PodReports { node, process, .. }) = &mut event else {
            return Some(event);
        };
        let first = *process;
        while let Some(heir) = self.restarts.heirs.get(process) {
            *process = *heir;
        }
        let must_wait =
            self.restarts.is_in_gap(*node) || is_report && first != *process && self.status(*node).is_starting();
        if !must_wait {
            return Some(event);
        }
        *process = first;
        self.schedule(Duration::from_millis(50), event);
        None
    }
}
