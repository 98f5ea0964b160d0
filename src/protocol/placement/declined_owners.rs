//! `DeclinedOwners` remembers the owners whose offers this node had no room for, so that it can ask them when it has.
//!
//! In a large cluster, the gossip about their waiting jobs takes longer than many jobs run.

use std::collections::VecDeque;

use flockwork_model::id::NodeId;

/// With more owners, gossip names enough of them.
const MAX_OWNERS: usize = 16;

#[derive(Debug, Default)]
pub(crate) struct DeclinedOwners {
    waiting: VecDeque<NodeId>,
    /// The owner that was asked last. It is asked again only if it offers a job.
    asked: Option<NodeId>,
}

impl DeclinedOwners {
    pub(crate) fn handle_offer(&mut self, owner: NodeId, accepted: bool) {
        let may_have_more = !accepted || self.asked == Some(owner);
        if may_have_more && self.waiting.len() < MAX_OWNERS && !self.waiting.contains(&owner) {
            self.waiting.push_back(owner);
        }
    }

    /// Returns the next owner to ask for work.
    pub(crate) fn poll_owner(&mut self) -> Option<NodeId> {
        self.asked = self.waiting.pop_front();
        self.asked
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn owner_is_asked_for_as_long_as_it_offers_jobs() {
        let mut owners = DeclinedOwners::default();
        [(1, false), (2, true), (3, false)]
            .into_iter()
            .for_each(|(id, accepted)| owners.handle_offer(NodeId(id), accepted));
        assert_eq!(owners.poll_owner(), Some(NodeId(1)));
        owners.handle_offer(NodeId(1), true);
        assert_eq!([(); 3].map(|()| owners.poll_owner()), [Some(NodeId(3)), Some(NodeId(1)), None]);
    }
}
