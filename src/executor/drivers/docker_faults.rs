//! Decides whether an error of Docker is a fault of the node or of the job.
//!
//! - After a fault of the node, the job runs elsewhere or later, and uses no retry.
//! - Unknown errors count as the job's. Otherwise a job that no node can start would never end.
//! - Docker reports most causes only as text, with the status 500 or inside of a stream.

use bollard::errors::Error;

use super::docker::{error_text, status_of};

/// The request that has failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Request {
    Pull,
    /// Any other request on the way to a running container.
    Start {
        has_gpus: bool,
    },
}

const FULL_DISK: [&str; 2] = ["no space left on device", "disk quota exceeded"];
const RATE_LIMIT: [&str; 2] = ["toomanyrequests: ", "too many requests"];
/// A daemon that shuts down cancels its pulls.
const INTERRUPTED_PULL: [&str; 2] = ["context canceled", "transport is closing"];
const MISSING_IMAGE: [&str; 2] = ["no such image", "image not known"];
const GPU_SETUP: [&str; 7] = [
    "could not select device driver",
    "failed to discover gpu vendor",
    "unresolvable cdi devices",
    "nvidia-container-runtime-hook",
    "nvidia-container-cli: initialization error",
    "nvidia-container-cli: detection error",
    "nvidia-container-cli: device error",
];

/// Whether the error comes from the daemon, and not from the connection to it.
pub(super) fn is_answer(error: &Error) -> bool {
    status_of(error).is_some() || matches!(error, Error::DockerStreamError { .. })
}

/// Describes the fault of this node that has caused `error`. `None` if other nodes would most likely fail too.
pub(super) fn fault_of_node(request: Request, error: &Error) -> Option<&'static str> {
    let text = error_text(error).to_lowercase();
    let says = |phrases: &[&str]| phrases.iter().any(|phrase| text.contains(phrase));
    if !is_answer(error) {
        return Some("Docker does not answer on this node");
    }
    if says(&FULL_DISK) {
        return Some("the disk of Docker is full on this node");
    }
    match (request, status_of(error)) {
        (Request::Pull, Some(404)) => None,
        (Request::Pull, status) if status == Some(429) || says(&RATE_LIMIT) => {
            Some("this node has reached the rate limit of the registry")
        }
        (Request::Pull, _) => says(&INTERRUPTED_PULL).then_some("Docker has interrupted the pull on this node"),
        // The image was there or was pulled a moment ago. So the pull has ended early, or the image was removed.
        (Request::Start { .. }, Some(404)) if says(&MISSING_IMAGE) => Some("Docker has lost the image on this node"),
        (Request::Start { has_gpus }, _) => (has_gpus && says(&GPU_SETUP))
            .then_some("Docker cannot use the GPUs of this node; check the NVIDIA Container Toolkit"),
    }
}
