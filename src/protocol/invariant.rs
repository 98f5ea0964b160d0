//! `BrokenInvariant` reports that state which a node updates step by step differs from a fresh computation.

use std::fmt::Debug;

/// A bug that [`Peer::check_invariants`](crate::peer::Peer::check_invariants) has found.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{subject}: found {found}, expected {expected}")]
pub struct BrokenInvariant {
    subject: &'static str,
    found: String,
    expected: String,
}

pub(crate) fn ensure_equal<T: PartialEq + Debug>(
    subject: &'static str,
    found: T,
    expected: T,
) -> Result<(), BrokenInvariant> {
    if found == expected {
        return Ok(());
    }
    Err(BrokenInvariant { subject, found: format!("{found:?}"), expected: format!("{expected:?}") })
}
