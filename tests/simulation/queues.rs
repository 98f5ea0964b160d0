//! Checks that no queue runs more jobs at once than its limit allows.

use flockwork_model::spec::{OnPartition, Spec};

use crate::network::short;
use crate::world::World;

impl World {
    /// Checks the limit of the queue when a pod of one of its jobs starts. Each side of a network partition may run as
    /// many jobs as the limit allows, unless all of them are exclusive.
    pub fn check_queue_limit(&mut self, started: usize) {
        let job = self.ledger.runs[started].job;
        let Some(queue) = self.ledger.spec_of(job).and_then(|spec| spec.queue.clone()) else {
            return;
        };
        let mut beside: Vec<_> = self
            .ledger
            .running()
            .filter(|run| run.job != job && run.rank.as_ref().is_none_or(|rank| rank.number == 0))
            .filter_map(|run| Some((run.node, self.ledger.spec_of(run.job)?)))
            .filter(|(_, spec)| spec.queue.as_ref().is_some_and(|other| other.name == queue.name))
            .collect();
        let is_exclusive = |spec: &Spec| spec.on_partition == OnPartition::Pause;
        let are_exclusive =
            self.ledger.spec_of(job).is_some_and(is_exclusive) && beside.iter().all(|(_, spec)| is_exclusive(spec));
        // Jobs can name different limits, and one with a higher limit may start beside one with a lower limit.
        let limits = beside.iter().filter_map(|(_, spec)| spec.queue.as_ref()).map(|queue| queue.limit);
        let limit = limits.fold(queue.limit, u32::max);
        if !are_exclusive {
            let side = self.network.side_of(self.ledger.runs[started].node, self.nodes.len());
            beside.retain(|(node, _)| side.contains(node));
        }
        let is_kept = beside.len() < limit as usize;
        let text = format!("{} starts beside {} others of queue {}={limit}", short(job.0), beside.len(), queue.name);
        if are_exclusive {
            self.check("exclusive jobs of a queue keep its limit", is_kept, || text);
        } else if !self.has_recent_fault() {
            self.check("a queue keeps its limit without faults", is_kept, || text);
        } else if !is_kept {
            self.record_exception("a queue keeps its limit without faults", text);
        }
    }
}
