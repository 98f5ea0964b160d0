//! Defines the start of a pod for the executor, and the events that the executor reports to the protocol.

use std::sync::Arc;
use std::time::Duration;

use crate::attempt::{Exit, Usage};
use crate::blob::{Blob, BlobRef};
use crate::file::FileRef;
use crate::id::{AttemptKey, Fence, NodeId, ObjectId};
use crate::job::Submission;
use crate::notes::Note;
use crate::report::{LogTail, LogTails, Progress, StoredCheckpoint, TailOrder};
use crate::service::ServiceInstance;
use crate::stored::{Save, Transfer};
use crate::time::Timestamp;
use crate::time_spent::FileTimes;

/// Argument of `flockwork pod` with which the program runs the tasks of a job.
pub const TASKS_ARGUMENT: &str = "run-tasks";

/// A pod to start, with everything that the executor needs to know about the job.
#[derive(Debug, Clone, PartialEq)]
pub struct PodStart {
    pub key: AttemptKey,
    /// The number of the attempt within its job, from 1.
    pub number: u32,
    pub fence: Fence,
    /// The spec of the job, and where and when it was submitted.
    pub submission: Arc<Submission>,
    /// The checkpoint from which the attempt continues. It is on this node's disk.
    pub checkpoint: Option<BlobRef>,
    /// The stored file or directory for which `checkpoint` stands. The executor fetches it.
    pub stored_checkpoint: Option<StoredCheckpoint>,
    /// If the spec has a `checkpoint`: the stored directories that belong to it, the lowest first. The attempt starts with them.
    pub saved_files: Vec<FileRef>,
    /// The GPUs of the attempt, as `CUDA_VISIBLE_DEVICES` names them. `None` if the node does not assign GPUs.
    pub gpus: Option<Vec<String>>,
    /// The place of the pod in its round, if the job has the field `nodes`.
    pub rank: Option<Arc<RankStart>>,
    /// The pod's part of the node's CPUs, if it shares them with other tasks.
    pub threads: Option<u32>,
    /// The flow of which the job, or its array, is a step.
    pub flow: Option<ObjectId>,
}

/// The place of a pod among the ranks of its round.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RankStart {
    /// The position of this node in `hosts`.
    pub number: usize,
    /// The port at which rank 0 may listen.
    pub port: u16,
    /// The nodes of all ranks.
    pub hosts: Vec<Host>,
}

/// The node of a rank.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Host {
    pub node: NodeId,
    pub name: String,
    /// The IP address at which the other ranks reach the node.
    pub address: String,
}

/// An event that an executor reports about a pod. It reports the end of each started pod exactly once.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PodEvent {
    /// The pod's process runs.
    Started {
        key: AttemptKey,
        /// When the process started.
        at: Timestamp,
    },
    /// The pod is part of a sequence and does not start, because the pods before it took too long. No end is reported.
    Postponed { key: AttemptKey },
    /// The pod used the pod API.
    Reported { key: AttemptKey, report: PodReport },
    /// The pod has ended, and no process of it is left.
    Ended {
        key: AttemptKey,
        /// When the pod ended. After a restart of the node this may be long ago.
        at: Timestamp,
        end: PodEnd,
        /// The pod's result, log tails and usage.
        left: Box<PodArtifacts>,
    },
    /// The pod is about to report a checkpoint, or has stored the files for one. Without `directory`, the earlier one stays.
    CheckpointFiles { key: AttemptKey, directory: Option<FileRef>, is_behind: bool },
    /// A checkpoint is durable, and this save belongs to it.
    Saved { key: AttemptKey, save: Save },
    /// This save has failed, and the executor will not use its serial again.
    SaveAbandoned { key: AttemptKey, save: Save },
    /// A long transfer goes on, or has ended.
    Transfer { key: AttemptKey, transfer: Option<Transfer> },
    /// The program has ended after a checkpoint, and may have left half-written files.
    Interrupted { key: AttemptKey },
    /// The pod has fetched or stored files, and its end follows.
    Timed { key: AttemptKey, times: FileTimes },
    /// A piece was stored with fewer copies than wanted.
    FewCopies { key: AttemptKey },
    /// The pod has failed for lack of memory.
    OutOfMemory { key: AttemptKey },
    /// The kernel has killed a process of the pod, and the pod's own limit of memory was not the cause. The pod may still run.
    MachineOutOfMemory { key: AttemptKey, shortage: Shortage },
    /// The processes have ended, and their files cannot be stored yet. The reason is for people.
    StoringDelayed { key: AttemptKey, reason: String },
    /// The path of the spec's `checkpoint` has not been saved for a while. `None` means that it is saved again.
    CheckpointUnsaved { key: AttemptKey, reason: Option<String> },
    /// The executor no longer tries to store the files, and keeps their directory.
    StoringGivenUp { key: AttemptKey },
    /// The executor stores the files of a pod from before its restart, and will report the end of that pod. If the pod
    /// died with its node, that end is [`PodEnd::KilledByGuard`].
    Recovering { key: AttemptKey },
}

/// The memory of a machine right after the kernel has killed a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Shortage {
    /// The most memory that the pod was seen to use.
    pub peak_bytes: u64,
    /// The memory of the other pods and of idle workers. `None` if a pod is too young for a measurement.
    pub neighbours_bytes: Option<u64>,
    pub available_bytes: u64,
}

/// One measurement of the running pods of a node, and of their machine.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PodsSample {
    pub pods: Vec<PodSample>,
    /// The CPUs that the node may use, in thousandths. Zero if all members share them, so that their load decides nothing.
    pub usable_cpu_millis: u64,
    pub total_bytes: u64,
    pub available_bytes: u64,
    /// How often programs had to wait for a page from the disk.
    pub major_faults_per_second: u64,
}

/// The latest measurement of one pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PodSample {
    pub key: AttemptKey,
    /// In thousandths of a CPU.
    pub cpu_millis: u64,
    pub memory_bytes: u64,
    pub peak_bytes: u64,
}

/// A report of a running pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PodReport {
    Progress(Progress),
    /// A checkpoint. The `Peer` always answers it with an `Effect::AnswerPod`.
    Checkpoint {
        /// The number to repeat in the answer.
        answer: u64,
        /// The sequence number of the report within its attempt.
        serial: u64,
        /// When the pod uploaded the checkpoint.
        at: Timestamp,
        blob: Blob,
        /// The log tails of the same moment. No later attempt prints this output again.
        tails: Box<OutputTails>,
    },
    /// A checkpoint whose content is stored in the cluster. The fields and the answer are those of
    /// [`Checkpoint`](Self::Checkpoint).
    StoredCheckpoint {
        answer: u64,
        serial: u64,
        at: Timestamp,
        stored: StoredCheckpoint,
        /// If the spec has a `checkpoint`: the other files of the same moment.
        directory: Option<FileRef>,
        tails: Box<OutputTails>,
    },
    /// The result of the attempt so far. The `Peer` always answers it with an `Effect::AnswerPod`.
    Result {
        /// The number to repeat in the answer.
        answer: u64,
        /// The sequence number of the report within its attempt.
        serial: u64,
        blob: Blob,
    },
    /// The job asks to begin again, perhaps on another node. The attempt counts against no limit.
    Requeue,
    /// The command of rank 0 has ended. The pod collects the output of the other ranks until `Effect::ReleaseRank`.
    Exited(PodEnd),
    /// The network services of the pod, with their present health.
    Services(Vec<ServiceInstance>),
    /// The present log tails of the outputs that have grown.
    Output {
        /// When the tails were read.
        at: Timestamp,
        tails: Box<OutputTails>,
    },
}

/// Why a pod's report was not stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Rejected {
    /// The attempt was stopped or superseded.
    #[error("this attempt was stopped, or another has superseded it")]
    Stale,
    /// A later attempt has saved a checkpoint with more work.
    #[error("a later attempt has saved more work than this one")]
    Overtaken,
    /// No node could write the report to its disk in time, for example because the disks are full.
    #[error("no node could write it to its disk in time")]
    NotStored,
    /// The person who has submitted the job has used up the quota of this node's disk.
    #[error("the submitter of the job stores as much on the node as its disk has free")]
    NoSpace,
    /// The pod is a rank above 0.
    #[error("only rank 0 saves checkpoints and results, and all ranks continue from its checkpoint")]
    OtherRank,
}

/// The log tails of a pod: the last bytes of its two outputs.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct OutputTails {
    /// The tail of standard output, with the offset of its first byte.
    pub stdout: Option<(u64, Blob)>,
    /// The tail of standard error, with the offset of its first byte.
    pub stderr: Option<(u64, Blob)>,
    /// An encoded [`OutputOrder`](crate::output_order::OutputOrder), with the total length of both outputs in
    /// bytes. `None` if standard error was written entirely after standard output, and all of it shortly before the
    /// tails were read.
    pub order: Option<(u64, Blob)>,
}

impl OutputTails {
    /// Returns the references to these tails for the job's record. `as_of` is the time at which the tails were read, if
    /// the pod still runs.
    pub fn references(&self, as_of: Option<Timestamp>) -> LogTails {
        let tail = |(offset, blob): &(u64, Blob)| LogTail { offset: *offset, blob: blob.reference(), as_of };
        let order = |(written, blob): &(u64, Blob)| TailOrder { written: *written, blob: blob.reference() };
        LogTails {
            stdout: self.stdout.as_ref().map(tail),
            stderr: self.stderr.as_ref().map(tail),
            order: self.order.as_ref().map(order),
        }
    }

    pub fn into_blobs(self) -> impl Iterator<Item = Blob> {
        [self.stdout, self.stderr, self.order].into_iter().flatten().map(|(_, blob)| blob)
    }
}

/// The result, log tails and usage of an ended pod.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PodArtifacts {
    /// The last progress that the pod reported, if the `Peer` has not received it yet.
    pub progress: Option<Progress>,
    pub result: Option<Blob>,
    /// The last bytes of the outputs.
    pub tails: OutputTails,
    /// The CPU time and memory that the pod used, if they were measured.
    pub usage: Option<Usage>,
    /// The directory with the files that the pod left in the cluster.
    pub files: Option<FileRef>,
    /// The facts that the user should know about the end of the pod.
    pub notes: Vec<Note>,
}

/// How a pod ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PodEnd {
    /// The pod ended by itself or reached its own time limit.
    Exited(Exit),
    /// The pod ended by itself with exit code 0, but its result cannot be stored. [`PodArtifacts::notes`] has the
    /// reason.
    ResultLost,
    /// The pod was killed because it sent no heartbeat for this long, its heartbeat timeout.
    Silent(Duration),
    /// The pod was stopped by `Effect::StopPod` or because the node shuts down.
    Stopped(Exit),
    /// The node was frozen, and its guard killed the pod, because the next attempt may already run on another node.
    KilledByGuard,
    /// The pod never ran, for a reason in the job. For example, its program is missing or cannot be executed.
    CouldNotStart {
        /// The exit code that a shell would return: 127 for a missing program, 126 for one that cannot be executed.
        code: i32,
        /// The missing part, as text for people.
        reason: String,
    },
    /// The pod never ran, for a reason in this node, such as too many processes or open files. Another node may
    /// succeed.
    NodeCannotStart {
        /// The missing part, as text for people.
        reason: String,
    },
}
