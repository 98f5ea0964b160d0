//! Keeps jobs that were [lost together twice](flockwork_model::shared_losses) from running on one node.
//!
//! The node refuses such an offer, and names the losses of its jobs in the answer and in its gossip. So owners stop offering.

use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::shared_losses::SharedLosses;

use super::{Context, Dispatcher};

impl Dispatcher {
    /// The losses of the jobs that have capacity of this node, apart from `except`.
    fn losses_here(&self, except: Option<ObjectId>) -> SharedLosses {
        if self.occupant_losses.is_empty() {
            return SharedLosses::default();
        }
        let others = self.reservations.jobs().filter(|job| Some(*job) != except);
        SharedLosses::union(others.filter_map(|job| self.occupant_losses.get(&job)))
    }

    pub(super) fn losses_to_report(&self) -> SharedLosses {
        self.losses_here(None).for_gossip()
    }

    /// Whether a job of any owner must run apart from a job on this node.
    pub(super) fn is_kept_apart_here(&self, job: Option<ObjectId>, losses: &SharedLosses) -> bool {
        !losses.is_empty() && losses.excludes(&self.losses_here(job))
    }

    /// Whether a waiting job of this owner must run apart from a job on `node`.
    pub(super) fn is_kept_apart(&self, cx: &Context<'_>, job: ObjectId, node: NodeId) -> bool {
        let Some(class) = self.scheduler.class_of(job).filter(|class| !class.ticket.losses.is_empty()) else {
            return false;
        };
        if node == cx.me.node {
            return self.is_kept_apart_here(Some(job), &class.ticket.losses);
        }
        cx.view.get(&node).is_some_and(|member| class.ticket.losses.excludes_node(&member.info))
    }
}
