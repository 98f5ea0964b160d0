//! `Peer` makes the copies of this node equal to those of other nodes, and moves them when the ring changes.

pub(crate) mod comparing;
mod convergence;
mod dropping;
mod leaving;
mod ring_changes;

use flockwork_model::time::Now;

use super::Peer;
use crate::comparison::ComparisonAction;

impl Peer {
    /// Continues the comparisons that have got an answer. Returns whether there were any.
    pub(crate) fn carry_out_comparisons(&mut self, now: Now) -> bool {
        let mut progress = false;
        while let Some(action) = self.comparison.poll_action() {
            progress = true;
            match action {
                ComparisonAction::Ask(peer, message) => self.base.replica.send(&self.base.cluster, peer, message),
                ComparisonAction::Done(compared) => self.finish_comparison(now, compared),
            }
        }
        progress
    }

    /// Begins the verifications and comparisons that are due. Returns whether there were any.
    pub(crate) fn send_questions(&mut self, now: Now) -> bool {
        let mut progress = self.ask_for_verification(now.moment);
        while let Some((to, message)) =
            self.comparison.poll_message(now.moment, self.base.cluster.horizon(now), self.base.replica.records())
        {
            progress = true;
            self.base.replica.send(&self.base.cluster, to, message);
        }
        progress
    }

    pub(crate) fn repair_has_work(&self) -> bool {
        !self.fetches.is_empty()
    }
}
