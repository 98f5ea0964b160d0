//! Adds to the event about a member how many partitions it has taken over or given up.

use std::collections::BTreeMap;

use flockwork_model::id::NodeId;
use flockwork_model::request::EventKind;
use flockwork_model::ring::Placement;

/// `events` have changed the ring from `before` to `after`. Of several events about one member, the last gets the number.
pub(crate) fn add_to_reasons(events: &mut [EventKind], before: &Placement, after: &Placement) {
    let all = after.partitions();
    let mut owned_before = owned_partitions(before);
    let mut owned_after = owned_partitions(after);
    for event in events.iter_mut().rev() {
        let EventKind::Member { node, reason, .. } = event else { continue };
        match (owned_before.remove(node), owned_after.remove(node)) {
            (None, Some(count)) => *reason = format!("{reason}; takes over {count} of {all} partitions"),
            (Some(count), None) => *reason = format!("{reason}; others take over {count} of {all} partitions"),
            (None, None) | (Some(_), Some(_)) => {}
        }
    }
}

fn owned_partitions(placement: &Placement) -> BTreeMap<NodeId, u32> {
    let mut counts = BTreeMap::new();
    for owner in placement.all().filter_map(|partition| placement.owner(partition)) {
        *counts.entry(owner).or_default() += 1;
    }
    counts
}
