//! Checks that no queue runs more jobs at once than its limit allows.

use flockwork_model::spec::OnPartition;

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
        let beside: Vec<_> = self
            .ledger
            .running()
            .filter(|run| run.job != job && run.rank.as_ref().is_none_or(|rank| rank.number == 0))
            .filter_map(|run| self.ledger.spec_of(run.job))
            .filter(|spec| spec.queue.as_ref().is_some_and(|other| other.name == queue.name))
            .collect();
        // Jobs can name different limits, and one with a higher limit may start beside one with a lower limit.
        let limits = beside.iter().filter_map(|spec| spec.queue.as_ref()).map(|queue| queue.limit);
        let limit = limits.fold(queue.limit, u32::max);
        let is_kept = beside.len() < limit as usize;
        let text = format!("{} starts beside {} others of queue {}={limit}", short(job.0), beside.len(), queue.name);
        let is_exclusive = |on_partition| on_partition == OnPartition::Pause;
        if self.ledger.spec_of(job).is_some_and(|spec| is_exclusive(spec.on_partition))
            && beside.iter().all(|spec| is_exclusive(spec.on_partition))
        {
            self.check("exclusive jobs of a queue keep its limit", is_kept, || text);
        } else if !self.has_recent_fault() {
            self.check("a queue keeps its limit without faults", is_kept, || text);
        } else if !is_kept {
            self.record_exception("a queue keeps its limit without faults", text);
        }
    }
}
