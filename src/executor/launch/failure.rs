//! Describes the end of a pod that did not start.

use flockwork_model::pod::PodEnd;

/// The node caused the failure, so another node may succeed.
pub(crate) fn node_cannot_start(reason: &str) -> PodEnd {
    PodEnd::NodeCannotStart { reason: reason.to_owned() }
}

/// The job caused the failure. `code` is the exit code that a shell would report.
pub(crate) fn could_not_start(code: i32, reason: String) -> PodEnd {
    PodEnd::CouldNotStart { code, reason }
}
