//! Forgets a member at the request of an operator, who knows that it will not return.
//!
//! Without such a request, a member that is down is forgotten after `forget_after`. Until then it keeps its positions
//! on the ring, and the jobs of which it holds copies are not sealed.
//!
//! - The node that gets the request gossips that the member is forgotten, until `forget_after` has passed. Each node
//!   that accepts this gossips it too. So a node that was away learns of the request when it returns.
//! - A node saves these requests with its members. After its restart, old gossip would otherwise bring the member back.
//! - A node accepts the report of a single live member, but only if it considers the forgotten member down or left
//!   itself. The report is valid for one generation and incarnation. If the forgotten member reports newer ones, it is
//!   alive and joins like a new node.
//! - A live member cannot be forgotten. The operator drains and stops it instead.
//! - A minority of the members can forget the majority in this way. This is intended: the operator states that those
//!   members will not return.

use std::collections::BTreeMap;

use flockwork_model::id::{Generation, Incarnation, NodeId};
use flockwork_model::member::{Member, MemberState, PartitionSet};
use flockwork_model::time::Now;

use super::{ForgottenMember, Membership};

/// The maximum number of forgotten members that are gossiped, latest first. Operators remove fewer machines in a day.
const MAX_GOSSIPED_REMOVALS: usize = 64;

/// The reason for which a member was forgotten.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RemovalReason {
    /// The member was down or left for longer than `forget_after`.
    Timeout,
    /// An operator requested it.
    Operator,
}

/// The reason for which a member cannot be forgotten.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CannotForget {
    /// No member has this id. It may be forgotten already.
    #[error("no member has the id {0}")]
    Unknown(NodeId),
    /// The member is alive or suspected. It would return at once.
    #[error("{name} is {}", if *.state == MemberState::Suspect { "suspected, but not yet down" } else { "alive" })]
    IsLive { name: String, state: MemberState },
}

impl Membership {
    /// Forgets a member that is down or has left, on all nodes.
    ///
    /// # Errors
    /// The member is live or unknown. Then nothing has changed.
    pub fn dismiss(&mut self, now: Now, node: NodeId) -> Result<(), CannotForget> {
        let member = self.view.get(&node).ok_or(CannotForget::Unknown(node))?;
        if member.is_live() {
            return Err(CannotForget::IsLive { name: member.info.name.clone(), state: member.state });
        }
        self.forget_member(now, node, RemovalReason::Operator, "forgotten by an operator");
        self.process_findings(now);
        Ok(())
    }

    /// The members that operators had forgotten, at most the latest `MAX_GOSSIPED_REMOVALS`.
    pub fn dismissed(&self) -> BTreeMap<NodeId, (Generation, Incarnation)> {
        let by_operator = self.forgotten.iter().filter(|(_, forgotten)| forgotten.why == RemovalReason::Operator);
        let mut by_operator: Vec<_> =
            by_operator.map(|(node, forgotten)| (forgotten.until, *node, forgotten.known)).collect();
        by_operator.sort_unstable();
        by_operator.into_iter().rev().take(MAX_GOSSIPED_REMOVALS).map(|(_, node, known)| (node, known)).collect()
    }

    /// Takes over the requests that an earlier start has saved. Their `forget_after` begins again.
    pub(super) fn restore_dismissed(&mut self, now: Now, dismissed: BTreeMap<NodeId, (Generation, Incarnation)>) {
        // Versions before 0.7.0 can have saved a member that had just returned in both lists.
        for (node, known) in dismissed.into_iter().filter(|(node, _)| !self.view.contains_key(node)) {
            let forgotten = ForgottenMember {
                known,
                held: PartitionSet::default(),
                since: now.moment,
                until: now.moment + self.settings.forget_after,
                why: RemovalReason::Operator,
                asked_at: None,
            };
            self.forgotten.insert(node, forgotten);
        }
    }

    /// Forgets members that are down or left here, and that live members report as forgotten.
    pub(super) fn merge_forgotten_members(&mut self, now: Now) {
        let reporters = self.view.values().filter(|member| member.state == MemberState::Alive);
        let reported = reporters.flat_map(|reporter| &reporter.info.dismissed);
        // A list of absent members can overtake the gossip, and names no reason.
        for (node, known) in reported.clone() {
            if let Some(forgotten) = self.forgotten.get_mut(node).filter(|forgotten| forgotten.known <= *known) {
                forgotten.why = RemovalReason::Operator;
            }
        }
        let is_absent_here = |(node, known): &(&NodeId, &(Generation, Incarnation))| {
            let is_absent =
                |member: &Member| !member.is_live() && (member.info.generation, member.info.incarnation) <= **known;
            self.view.get(node).is_some_and(is_absent)
        };
        let dismissed: Vec<NodeId> = reported.filter(is_absent_here).map(|(node, _)| *node).collect();
        for node in dismissed {
            self.forget_member(now, node, RemovalReason::Operator, "forgotten by an operator, as other nodes report");
        }
    }
}
