//! Describes the path to a node for `flockwork nodes -o wide`.

use flockwork_client::output::render::printable;
use flockwork_views::PathView;

/// Returns the text for the table.
pub(super) fn summary(path: &PathView) -> String {
    match (path.kind.as_str(), &path.through) {
        (_, Some(hub)) => format!("through {}", printable(hub)),
        ("tcp", None) => "TCP only".to_owned(),
        ("self" | "", None) => "-".to_owned(),
        (kind, None) => printable(kind).into_owned(),
    }
}

/// Returns a line with the cause, if the last call to the node has failed.
pub(super) fn failure(path: &PathView, name: &str) -> Option<String> {
    path.reason.as_ref().map(|reason| format!("{} cannot be reached: {}", printable(name), printable(reason)))
}
