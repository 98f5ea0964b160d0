//! Chooses the host name under which browsers without a token open the console.

/// A host name that is new at each start of a node, such as `5f3a91c2e07d9c41.localhost`.
///
/// Browsers resolve such names to loopback addresses (RFC 6761, section 6.3), and treat each name as an origin of its own.
/// The node has had its port since it chose the name. So all pages of this origin are from the node.
#[derive(Debug)]
pub(crate) struct ConsoleName(pub(super) String);

impl ConsoleName {
    pub(crate) fn random() -> Self {
        Self(format!("{:016x}.localhost", rand::random::<u64>()))
    }
}
