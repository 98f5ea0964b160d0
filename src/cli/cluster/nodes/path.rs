//! Describes the path to a node for `flockwork nodes -o wide`.

use serde::Deserialize;

use crate::output::render::printable;

/// How the answering node reaches a node. Version 0.2.0 sends none.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Path {
    kind: String,
    through: Option<String>,
    reason: Option<String>,
    pub(super) is_indirect: bool,
}

impl Path {
    /// Returns the text for the table.
    pub(super) fn summary(&self) -> String {
        match (self.kind.as_str(), &self.through) {
            (_, Some(hub)) => format!("through {}", printable(hub)),
            ("tcp", None) => "TCP only".to_owned(),
            ("self" | "", None) => "-".to_owned(),
            (kind, None) => printable(kind).into_owned(),
        }
    }

    /// Returns a line with the cause, if the last call to the node has failed.
    pub(super) fn failure(&self, name: &str) -> Option<String> {
        self.reason.as_ref().map(|reason| format!("{} cannot be reached: {}", printable(name), printable(reason)))
    }
}
