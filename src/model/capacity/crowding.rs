//! Defines what nodes store and gossip when too many jobs have exhausted the memory of a machine.
//!
//! After such a kill, the node runs fewer jobs of the victim's [`Program`] at a time. This limit is a *memory gate*.

use serde::{Deserialize, Serialize};

use crate::job::Job;
use crate::load::NodeLoad;
use crate::member::NodeInfo;

/// The maximum number of memory gates of one node.
pub const MAX_MEMORY_GATES: usize = 8;

/// A hash that jobs share if they probably need the same memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Program(pub u32);

impl Program {
    /// Returns `None` for hooks and for jobs on several nodes, which no gate stops.
    pub fn of(record: &Job) -> Option<Self> {
        let spec = record.spec();
        if record.is_hook() || spec.nodes.is_some() {
            return None;
        }
        let mut hash = crc32fast::Hasher::new();
        for name in [spec.submitted_by.as_ref(), spec.command.first(), spec.handler.as_ref(), spec.image.as_ref()] {
            hash.update(name.map_or(&[], String::as_bytes));
            hash.update(&[0]);
        }
        hash.update(&spec.memory.bytes.to_le_bytes());
        // A job must not wait at a gate for its own submitter, or for a job that should give way to it.
        hash.update(&[spec.submitter_jobs.len() as u8, spec.preemptible.into()]);
        Some(Self(hash.finalize()))
    }
}

/// A memory gate, as its node gossips it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct GateRoom {
    pub program: Program,
    /// How many further jobs of the program the node takes now.
    pub jobs: u32,
}

impl GateRoom {
    /// Returns how many further jobs of a program a node takes, or `None` if it has no gate for them.
    pub fn on(node: &NodeInfo, program: Program) -> Option<u32> {
        let gates = &node.load.sharing.as_ref()?.memory_gates;
        gates.iter().find(|gate| gate.program == program).map(|gate| gate.jobs)
    }
}

/// The circumstances in which the kernel has killed a process of an attempt, because its machine had no memory left.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryKill {
    /// The number of jobs that competed for the memory, including the victim.
    pub jobs: u32,
    /// How many jobs of the victim's program the node ran at a time afterwards.
    pub limit: u32,
    /// The memory that other programs had left for all jobs of the node.
    pub room_bytes: u64,
}

impl MemoryKill {
    pub fn was_alone(self) -> bool {
        self.jobs <= 1
    }
}

/// Whether other programs leave the jobs of a node clearly more memory than `bytes`.
pub fn has_more_room(node: &NodeInfo, bytes: u64) -> bool {
    NodeLoad::of(node).without_jobs().free_memory_bytes() > bytes.saturating_add(bytes / 4)
}

impl Job {
    /// The kills after which this job has started again.
    #[doc(hidden)]
    pub fn memory_kills(&self) -> impl Iterator<Item = MemoryKill> + '_ {
        self.recent_attempts().filter_map(|attempt| attempt.memory_kill)
    }
}
