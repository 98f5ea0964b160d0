//! Tells a client whether a node is on its machine. The address cannot, because a tunnel also ends at loopback.

use std::fs;
use std::sync::LazyLock;

use flockwork_model::blob::Blob;
use flockwork_model::file::FileContent;

/// The response header with the node's [`machine_tag`].
pub const MACHINE_HEADER: &str = "flockwork-machine";

/// A text that is equal for the programs that share a loopback interface. `None` without `/proc`.
pub fn machine_tag() -> Option<&'static str> {
    static TAG: LazyLock<Option<String>> = LazyLock::new(|| {
        let mut identity = fs::read("/proc/sys/kernel/random/boot_id").ok()?;
        identity.extend(fs::read_link("/proc/self/ns/net").ok()?.as_os_str().as_encoded_bytes());
        Some(FileContent::Piece(Blob::new(identity).reference()).reference().id.to_string())
    });
    TAG.as_deref()
}
