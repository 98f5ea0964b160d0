//! Describes what the running attempts of a node use now, for `flockwork top` and the console.
//!
//! Executors send these values only on request. They are neither gossiped nor stored.

use serde::{Deserialize, Serialize};

use crate::array::TaskOf;
use crate::encoding::at_most;
use crate::id::ObjectId;

/// The most attempts in one answer of a node.
pub const MAX_ACTIVE_ATTEMPTS: usize = 1_024;

/// The most samples that an executor keeps of one attempt.
pub const MAX_SAMPLES: usize = 128;

/// The most GPUs of one attempt in an answer.
pub const MAX_GPU_SAMPLES: usize = 64;

/// The running attempts of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeActivity {
    /// The attempts that use most processors come first.
    #[serde(deserialize_with = "at_most::<_, _, MAX_ACTIVE_ATTEMPTS>")]
    pub attempts: Vec<AttemptActivity>,
    /// The number of further attempts.
    pub omitted: usize,
    /// The jobs whose files could not be stored, and stay on the node.
    #[serde(default, deserialize_with = "at_most::<_, _, MAX_ACTIVE_ATTEMPTS>")]
    pub unstored: Vec<ObjectId>,
}

/// A running attempt, and what it uses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttemptActivity {
    /// The job.
    pub job: ObjectId,
    /// The array or schedule to which the job belongs.
    pub task_of: Option<TaskOf>,
    /// The number of the attempt within its job.
    pub number: u32,
    /// The beginning of the job's title.
    pub title: String,
    /// The name of the token with which the job was submitted.
    pub submitted_by: Option<String>,
    /// The time since the start of the attempt.
    pub running_ms: u64,
    /// The newest sample. A handler has none, and neither has an attempt in its first moments.
    pub latest: Option<Sample>,
    /// Samples that cover the time since the start, oldest first. Empty unless the request names this job.
    #[serde(deserialize_with = "at_most::<_, _, MAX_SAMPLES>")]
    pub history: Vec<Sample>,
    /// The GPUs of the attempt.
    #[serde(deserialize_with = "at_most::<_, _, MAX_GPU_SAMPLES>")]
    pub gpus: Vec<GpuSample>,
}

/// The use of an attempt between the previous sample and this one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sample {
    /// The end of the period, counted from the start of the attempt.
    pub at_ms: u64,
    /// The mean number of busy processors, in thousandths.
    pub cpu_millis: u64,
    /// The most memory that was seen in the period.
    pub memory_bytes: u64,
}

/// The use of a whole GPU, including that of other jobs which share it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GpuSample {
    /// The GPU, as `CUDA_VISIBLE_DEVICES` names it.
    pub index: String,
    /// The part of the time in which the GPU worked. `None` if the driver does not tell.
    pub busy_percent: Option<u8>,
    /// The memory in use. `None` if the driver does not tell.
    pub memory_bytes: Option<u64>,
}
