//! Lets each simulated node check its own state: the cheap part after every step, and all of it regularly.

use crate::world::World;

pub const CHECKER: &str = "a node keeps its invariants";

/// The steps of a node between two full checks. A check reads all records, so each of them lengthens the pause.
const MIN_STEPS: usize = 50;
const STEPS_PER_RECORD: usize = 10;

impl World {
    /// Call this when the `Peer` of `node` has no further effect.
    pub(crate) fn check_invariants(&mut self, node: usize) {
        // A broken invariant stays broken, and would be reported at every step.
        if self.options.is_benchmark || self.findings.violations.iter().any(|found| found.checker == CHECKER) {
            return;
        }
        let Some(process) = self.nodes[node].process.as_mut() else { return };
        process.unchecked_steps += 1;
        let is_due = process.unchecked_steps >= MIN_STEPS + STEPS_PER_RECORD * process.peer.records().len();
        let result = if is_due { process.peer.check_invariants() } else { process.peer.check_end_of_step() };
        if is_due {
            process.unchecked_steps = 0;
            self.count_judged(CHECKER, 1);
        }
        if let Err(broken) = result {
            self.report_violation(CHECKER, format!("n{node}: {broken}"));
        }
    }
}
