//! Describes the copies of stored files for `status`, also those that no replica reports as missing.

use super::file_repair;
use super::headline::span;
use flockwork_protocol::ring::majority;
use flockwork_protocol::snapshot::Snapshot;
use flockwork_views::FileRepairView;

/// Returns `None` if there is nothing to say.
pub(super) fn describe(snapshot: &Snapshot, repair: Option<&FileRepairView>) -> Option<String> {
    let mut sentences = Vec::from_iter(lack_of_replicas(snapshot));
    if let Some(repair) = repair {
        sentences.push(file_repair::describe(repair));
        // Until then, a temporary replica knows only the pieces whose records were written lately.
        if let Some(from) = snapshot.convergence.missing_copies.copied_from.filter(|from| *from > snapshot.now.wall) {
            sentences.push(format!("Older files are counted in {}.", span(from.since(snapshot.now.wall))));
        }
    }
    (!sentences.is_empty()).then(|| sentences.join(" "))
}

/// Returns a sentence if so few nodes are left that a store ends with the warning about its copies.
fn lack_of_replicas(snapshot: &Snapshot) -> Option<String> {
    let placement = &snapshot.placement;
    placement.all().find_map(|partition| {
        let copies = placement.active_replicas(partition).len();
        let wanted = placement.preference_list(partition).len();
        (1..majority(wanted) as usize)
            .contains(&copies)
            .then(|| format!("Files stored meanwhile have only {copies} of {wanted} copies, until nodes return."))
    })
}
