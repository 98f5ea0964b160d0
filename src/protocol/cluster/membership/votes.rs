//! Stores the votes of all members, sorted by suspect, for the membership.
//!
//! If a network partition cuts off half of a large cluster, each member votes against each member of the other half.
//! Counting all votes again for each packet would use up a whole CPU core. So this module notes which suspects a change
//! concerns, and only their states are computed again.

use std::collections::{BTreeMap, BTreeSet};

use flockwork_model::id::{Generation, Incarnation, NodeId};

/// The votes that one node gossips: the suspects, each with the generation and incarnation that is suspected.
pub(super) type SuspicionVotes = BTreeMap<NodeId, (Generation, Incarnation)>;

/// The votes of all members. A vote in here may be void: that depends on the state of the voter, and on what the
/// suspect has said since.
#[derive(Debug, Default)]
pub(super) struct Votes {
    against: BTreeMap<NodeId, SuspicionVotes>,
    changed: BTreeSet<NodeId>,
}

impl Votes {
    pub(super) fn update(&mut self, voter: NodeId, before: &SuspicionVotes, after: &SuspicionVotes) {
        if before == after {
            return;
        }
        for suspect in before.keys().filter(|suspect| !after.contains_key(*suspect)) {
            if let Some(votes) = self.against.get_mut(suspect) {
                votes.remove(&voter);
                if votes.is_empty() {
                    self.against.remove(suspect);
                }
            }
            self.changed.insert(*suspect);
        }
        for (suspect, accused) in after.iter().filter(|(suspect, accused)| before.get(suspect) != Some(accused)) {
            self.against.entry(*suspect).or_default().insert(voter, *accused);
            self.changed.insert(*suspect);
        }
    }

    /// Marks `node`, because something else has changed on which its state depends.
    pub(super) fn mark_changed(&mut self, node: NodeId) {
        self.changed.insert(node);
    }

    /// Marks all suspects in `votes`, because the voter became live or stopped being live.
    pub(super) fn mark_all_changed(&mut self, votes: &SuspicionVotes) {
        self.changed.extend(votes.keys());
    }

    /// Returns the marked nodes, whose state may have to change, and clears the marks.
    pub(super) fn take_changed(&mut self) -> BTreeSet<NodeId> {
        std::mem::take(&mut self.changed)
    }

    /// The nodes that vote against `suspect` with the generation and incarnation `accused`.
    pub(super) fn against(
        &self,
        suspect: NodeId,
        accused: (Generation, Incarnation),
    ) -> impl Iterator<Item = NodeId> + '_ {
        let votes = self.against.get(&suspect).into_iter().flatten();
        votes.filter(move |(voter, version)| **version == accused && **voter != suspect).map(|(voter, _)| *voter)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: (Generation, Incarnation) = (Generation(1), Incarnation(0));
    const SECOND: (Generation, Incarnation) = (Generation(1), Incarnation(1));

    fn against(votes: &Votes, suspect: u32, accused: (Generation, Incarnation)) -> Vec<u32> {
        votes.against(NodeId(suspect), accused).map(|voter| voter.0).collect()
    }

    #[test]
    fn changed_votes_mark_their_suspects() {
        let mut votes = Votes::default();
        let (none, one) = (SuspicionVotes::new(), SuspicionVotes::from([(NodeId(9), FIRST)]));
        votes.update(NodeId(1), &none, &one);
        votes.update(NodeId(2), &none, &one);
        assert_eq!(against(&votes, 9, FIRST), [1, 2]);
        assert_eq!(votes.take_changed(), BTreeSet::from([NodeId(9)]));
        votes.update(NodeId(1), &one, &one);
        assert!(votes.take_changed().is_empty(), "nothing has changed");

        let newer = SuspicionVotes::from([(NodeId(8), FIRST), (NodeId(9), SECOND)]);
        votes.update(NodeId(1), &one, &newer);
        assert_eq!((against(&votes, 9, FIRST), against(&votes, 9, SECOND)), (vec![2], vec![1]));
        assert_eq!(votes.take_changed(), BTreeSet::from([NodeId(8), NodeId(9)]));
        votes.update(NodeId(1), &newer, &none);
        votes.update(NodeId(2), &one, &none);
        assert!(votes.against.is_empty(), "withdrawn votes leave no entries");
        votes.update(NodeId(9), &none, &one);
        assert!(against(&votes, 9, FIRST).is_empty(), "a vote against oneself does not count");
    }
}
