//! Defines the words of errors and warnings that other nodes or clients search for.
//!
//! The released types have no field for these facts. So the words are a part of the protocol, and must never change.

/// Tells a file without a copy from a wrong path.
pub const NO_STORED_FILE: &str = "there is no stored file";
/// Tells a record whose replicas are all away from a busy node.
pub const NO_REPLICA: &str = "no node that would store";
/// The end of an error after which a longer wait may still bring a receipt.
pub const LATE_WRITE: &str = "to its disk in time";
/// The beginning of a warning about one step of a flow. The name of the step and a colon follow.
pub const STEP_PREFIX: &str = "step ";

/// Tells a client that the node is too old for a query parameter. The Python client has these words too.
pub fn unknown_parameter(name: &str) -> String {
    format!("parameter `{name}` does not exist")
}

/// Returns the reason of a job in a paused queue. Nodes of other versions recognize the pause by these words.
pub fn paused_queue_reason(name: &str) -> String {
    format!("waits in queue {name}, which is paused until `flockwork queue resume {name}`")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::attempt::{NOTE_PREFIX, REJECTED_CONTAINER_PREFIX};
    use crate::file_layers::FEW_COPIES_NOTE;

    #[test]
    fn words_are_those_that_released_versions_search_for() {
        assert_eq!(NO_STORED_FILE, "there is no stored file");
        assert_eq!(NO_REPLICA, "no node that would store");
        assert_eq!(LATE_WRITE, "to its disk in time");
        assert_eq!(STEP_PREFIX, "step ");
        assert_eq!(NOTE_PREFIX, "note: ");
        assert_eq!(REJECTED_CONTAINER_PREFIX, "Docker rejects the container: ");
        assert_eq!(unknown_parameter("user"), "parameter `user` does not exist");
        assert_eq!(paused_queue_reason("db"), "waits in queue db, which is paused until `flockwork queue resume db`");
        assert_eq!(
            FEW_COPIES_NOTE,
            "some of its files or checkpoints were stored with fewer copies than wanted: \
             `flockwork status` shows whether they have been copied since"
        );
    }
}
