//! `Peer` drains this node, lets it leave, and prepares its restart.
//!
//! - **Drain:** the node accepts no new jobs or copies and hands off its records and long logs. Its pods run on. `drain` can be undone.
//! - **Leave:** the node also stops its pods, which continue on other nodes. It keeps its copies, because the other
//!   nodes may be stopped next. It may stop when `has_handed_off` is true.

use std::time::Duration;

use flockwork_model::end_cause::EndCause;
use flockwork_model::member::{DrainOrder, DrainProgress};
use flockwork_model::time::Now;

use super::Peer;
use crate::parts::runner::restarting::{CarriedPeer, Settling};

impl Peer {
    /// Starts a drain (`true`) or ends it (`false`). Has no effect once the node leaves.
    pub fn drain(&mut self, now: Now, on: bool) {
        self.base.cluster.set_draining(now, on);
    }

    /// Whether the node drains, and its last pod has ended.
    pub fn drains_without_pods(&self) -> bool {
        self.base.cluster.is_draining() && self.runner.pods().iter().next().is_none()
    }

    /// Sets whether the node may have long logs that no other node has. A drain is not done until it has none.
    pub fn set_has_logs(&mut self, has_logs: bool) {
        self.has_logs = has_logs;
    }

    /// Starts a drain, and returns the attempts of this node instead of waiting for their end.
    pub fn drain_now(&mut self, now: Now) {
        self.drain(now, true);
        self.runner.return_pods(&mut self.base, now, EndCause::Drain);
    }

    /// Carries out an order that another node has passed on, for a client that cannot dial this node.
    pub(super) fn serve_drain(&mut self, now: Now, order: Option<DrainOrder>) -> DrainProgress {
        match order {
            Some(DrainOrder::Begin) => self.drain(now, true),
            Some(DrainOrder::BeginNow) => self.drain_now(now),
            Some(DrainOrder::End) => self.drain(now, false),
            None => {}
        }
        self.snapshot(now).drain_progress()
    }

    /// Begins to leave the cluster: stops the pods, which continue on other nodes, and hands off the records.
    /// [`has_handed_off`](Self::has_handed_off) says when this is done.
    pub fn leave(&mut self, now: Now) {
        self.repair.begin_handoff(&self.base);
        self.base.cluster.begin_to_leave(now);
        self.base.replica.save_changed_members(&self.base.cluster);
        self.runner.return_pods(&mut self.base, now, EndCause::NodeStop);
    }

    /// Returns whether this leaving node may stop: it has no pod and no unsaved or unconfirmed record, and another
    /// node has each of its partitions.
    pub fn has_handed_off(&self) -> bool {
        self.runner.pods().iter().next().is_none() && self.repair.has_handed_off(&self.base)
    }

    /// Sets whether this node takes jobs. If not, it returns its attempts. It keeps its records, unlike in a drain.
    pub fn set_open(&mut self, now: Now, is_open: bool) {
        if self.base.cluster.set_open(is_open) {
            self.runner.return_pods(&mut self.base, now, EndCause::NodeClosed);
        }
        self.base.publish_intake();
    }

    /// Takes jobs again.
    pub fn cancel_restart(&mut self) {
        self.base.cluster.end_restart();
        self.base.publish_intake();
    }

    /// Announces that this node has left. This is the last gossip of a leaving node.
    pub fn say_goodbye(&mut self, now: Now) {
        self.base.cluster.say_goodbye(now);
    }

    /// Returns how many records of this leaving node have too few copies on other nodes.
    pub fn count_too_few_copies(&self) -> usize {
        self.repair.count_too_few_copies(&self.base)
    }

    /// The longest time that a pod of this node asks for between SIGTERM and SIGKILL.
    pub fn longest_stop_grace(&self) -> Duration {
        self.runner.longest_stop_grace(&self.base)
    }

    /// Begins or continues a restart. With `returns_jobs`, the pods that cannot be carried are stopped.
    pub fn settle(&mut self, now: Now, returns_jobs: bool) -> Settling {
        self.runner.settle(&mut self.base, now, returns_jobs)
    }

    /// Describes the pods of a node that is [ready](Settling::Ready). Returns `None` if something has come in between, or
    /// is not on the disk yet.
    pub fn hand_over(&self, now: Now) -> Option<CarriedPeer> {
        self.runner.hand_over(&self.base, now)
    }

    /// Takes over the pods of the previous start. Call this before the first effect is polled.
    pub fn adopt(&mut self, now: Now, carried: CarriedPeer) {
        self.runner.adopt(&mut self.base, now, carried);
    }
}
