//! Tells a job which GPUs of its node it may use.
//!
//! - A process sees them by `CUDA_VISIBLE_DEVICES`. This keeps jobs from using each other's GPUs by accident, not on
//!   purpose.
//! - Docker gives a container only the devices of the job, and numbers them from 0.
//! - A job that asked for no GPU sees none, unless its own `env` says otherwise. A node that assigns no GPUs leaves all
//!   of this to the jobs.

use bollard::models::DeviceRequest;

use flockwork_model::pod::PodStart;

/// Names the GPUs that a program sees, for NVIDIA's CUDA libraries.
const VISIBLE_TO_CUDA: &str = "CUDA_VISIBLE_DEVICES";
/// Names the GPUs that a container gets, for NVIDIA's container runtime. Many images set it to `all`.
const VISIBLE_TO_CONTAINER: &str = "NVIDIA_VISIBLE_DEVICES";

type Variables = Vec<(&'static str, String)>;

/// The environment variables that tell a job which GPUs it may use.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct GpuVariables {
    /// The job's own `env` replaces these.
    pub(crate) defaults: Variables,
    /// These replace variables of the job's own `env`.
    pub(crate) fixed: Variables,
}

impl GpuVariables {
    /// Returns the variables for a job that runs as a process.
    pub(crate) fn of_process(start: &PodStart) -> Self {
        let hidden = vec![(VISIBLE_TO_CUDA, String::new())];
        Self::new(start, hidden, |gpus| gpus.join(","))
    }

    /// Returns the variables for a job that runs in a container.
    pub(crate) fn of_container(start: &PodStart) -> Self {
        let hidden = vec![(VISIBLE_TO_CUDA, String::new()), (VISIBLE_TO_CONTAINER, "void".to_owned())];
        Self::new(start, hidden, |gpus| (0..gpus.len()).map(|at| at.to_string()).collect::<Vec<_>>().join(","))
    }

    fn new(start: &PodStart, hidden: Variables, visible: impl FnOnce(&[String]) -> String) -> Self {
        match start.gpus.as_deref() {
            None => Self::default(),
            // Before GPUs could be reserved, jobs found them by such a label.
            Some([]) if start.submission.spec.require.keys().any(|label| label == "gpu" || label == "gpu.model") => {
                Self::default()
            }
            Some([]) => Self { defaults: hidden, fixed: Vec::new() },
            Some(gpus) => {
                let fixed = vec![
                    (VISIBLE_TO_CUDA, visible(gpus)),
                    // Without this, CUDA numbers the GPUs by their speed.
                    ("CUDA_DEVICE_ORDER", "PCI_BUS_ID".to_owned()),
                    ("FLOCKWORK_GPUS", start.submission.spec.gpus.to_string()),
                ];
                Self { defaults: Vec::new(), fixed }
            }
        }
    }
}

/// Returns the request for Docker to give the job's GPUs to its container, or `None` if the job has no GPU.
pub(crate) fn device_request(start: &PodStart) -> Option<DeviceRequest> {
    let gpus = start.gpus.clone().filter(|gpus| !gpus.is_empty())?;
    Some(DeviceRequest {
        driver: Some("nvidia".to_owned()),
        device_ids: Some(gpus),
        capabilities: Some(vec![vec!["gpu".to_owned()]]),
        ..DeviceRequest::default()
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use flockwork_model::id::{Actor, AttemptKey, Dot, Fence, Generation, NodeId, ObjectId};
    use flockwork_model::job::Submission;
    use flockwork_model::resources::Gpus;
    use flockwork_model::spec::Spec;
    use flockwork_model::time::Timestamp;

    fn start(gpus: Option<&[&str]>) -> PodStart {
        let claim = Dot { actor: Actor { node: NodeId(1), generation: Generation(1) }, counter: 1 };
        let spec = Spec { gpus: Gpus { millis: 2_000 }, ..Spec::default() };
        PodStart {
            key: AttemptKey { job: ObjectId(1), claim },
            number: 1,
            fence: Fence::of_queue(1),
            submission: Arc::new(Submission::new(spec, Timestamp(1), NodeId(1), Vec::new())),
            checkpoint: None,
            stored_checkpoint: None,
            saved_files: Vec::new(),
            rank: None,
            threads: None,
            flow: None,
            gpus: gpus.map(|gpus| gpus.iter().map(|gpu| (*gpu).to_owned()).collect()),
        }
    }

    #[test]
    fn container_gets_only_its_gpus_and_numbers_them_from_zero() {
        let start = start(Some(&["1", "3"]));
        assert_eq!(GpuVariables::of_process(&start).fixed[0], ("CUDA_VISIBLE_DEVICES", "1,3".to_owned()));
        assert_eq!(GpuVariables::of_container(&start).fixed[0], ("CUDA_VISIBLE_DEVICES", "0,1".to_owned()));
        assert_eq!(device_request(&start).unwrap().device_ids.unwrap(), ["1", "3"]);
    }

    #[test]
    fn gpus_are_hidden_only_on_nodes_that_assign_them() {
        let without = start(Some(&[]));
        assert_eq!(GpuVariables::of_process(&without).defaults, [("CUDA_VISIBLE_DEVICES", String::new())]);
        assert_eq!(GpuVariables::of_container(&without).defaults[1], ("NVIDIA_VISIBLE_DEVICES", "void".to_owned()));
        assert_eq!(device_request(&without), None);
        assert_eq!(GpuVariables::of_process(&start(None)), GpuVariables::default());
    }
}
