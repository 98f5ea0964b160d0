//! `Repair` makes the copies of this node equal to those of other nodes, and moves them when the ring changes.

pub(crate) mod comparing;
mod convergence;
mod dropping;
mod leaving;
mod ring_changes;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::time::Duration;

use flockwork_model::config::Config;
use flockwork_model::id::{Actor, NodeId};
use flockwork_model::time::{Moment, Now};

use self::comparing::OpenFetch;
use crate::comparison::{Comparison, ComparisonAction};
use crate::convergence::{ConvergenceTimer, Rebalance};
use crate::copies::verification::Verification;
use crate::handoff::Handoff;
use crate::parts::base::Base;

/// The comparisons and handoffs that are under way.
#[derive(Debug)]
pub(crate) struct Repair {
    comparison: Comparison,
    /// The fetches of other nodes that are not answered completely, in the order of their arrival.
    fetches: VecDeque<OpenFetch>,
    rebalance: Rebalance,
    convergence: ConvergenceTimer,
    verification: Verification,
    /// The progress of the handoff, while this node shuts down.
    leaving: Option<Handoff>,
}

impl Repair {
    pub(crate) fn new(now: Now, me: Actor, config: &Config) -> Self {
        Self {
            comparison: Comparison::new(me.generation, config.timing.resend_after * 4),
            fetches: VecDeque::new(),
            rebalance: Rebalance::default(),
            convergence: ConvergenceTimer::new(now),
            verification: Verification::default(),
            leaving: None,
        }
    }

    /// Continues the comparisons that have got an answer. Returns whether there were any.
    pub(crate) fn carry_out_comparisons(&mut self, base: &mut Base, now: Now) -> bool {
        let mut progress = false;
        while let Some(action) = self.comparison.poll_action() {
            progress = true;
            match action {
                ComparisonAction::Ask(peer, message) => base.replica.send(&base.cluster, peer, message),
                ComparisonAction::Done(compared) => self.finish_comparison(base, now, compared),
            }
        }
        progress
    }

    /// Begins the verifications and comparisons that are due. Returns whether there were any.
    pub(crate) fn send_questions(&mut self, base: &mut Base, now: Now) -> bool {
        let mut progress = self.ask_for_verification(base, now.moment);
        while let Some((to, message)) =
            self.comparison.poll_message(now.moment, base.cluster.horizon(now), base.replica.records())
        {
            progress = true;
            base.replica.send(&base.cluster, to, message);
        }
        progress
    }

    pub(crate) fn has_work(&self) -> bool {
        !self.fetches.is_empty()
    }

    pub(crate) fn handle_node_down(&mut self, peer: NodeId) {
        self.comparison.handle_node_down(peer);
    }

    pub(crate) fn start_over(&mut self) {
        self.comparison.start_over();
    }

    pub(crate) fn set_lag(&mut self, lag: Duration) {
        self.comparison.set_lag(lag);
    }

    pub(crate) fn handle_timeout(&mut self, now: Moment) {
        self.comparison.handle_timeout(now);
    }

    pub(crate) fn poll_timeout(&self) -> Option<Moment> {
        self.comparison.poll_timeout()
    }
}
