//! Defines the ways in which a node runs a job.

use serde::{Deserialize, Serialize};

/// How the attempts of a job run: as a process of the machine, as a Docker container, or as a handler, which is a Rust
/// function of the program that embeds the node.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize, utoipa::ToSchema,
)]
#[serde(rename_all = "lowercase")]
pub enum Driver {
    /// A program of the machine, as a process group.
    #[default]
    Process,
    /// A container of the machine's Docker daemon.
    Container,
    /// An async Rust function that the embedding program registered.
    Handler,
}

impl Driver {
    /// The name, as users write it.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Process => "process",
            Self::Container => "container",
            Self::Handler => "handler",
        }
    }
}

/// When a node fetches a container's image from its registry: `missing`, if the node does not have the image yet;
/// `always`, before every attempt; `never`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Pull {
    /// If the node does not have the image yet.
    #[default]
    Missing,
    /// Before every attempt, so that a tag means its newest image.
    Always,
    /// Never: the attempt fails if the node does not have the image.
    Never,
}
