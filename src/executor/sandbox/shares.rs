//! Limits the processes and the memory that the jobs of other people can take from a machine.

use rustix::process::Resource;

use super::isolation::Isolation;
use flockwork_io::machine;
use flockwork_model::resources::Memory;
use flockwork_model::spec::{Limit, Spec};

/// The highest limit of processes and threads for the user of a job that must stay apart. Only administrators can submit
/// jobs with a higher one.
pub const MAX_PROCESSES_APART: u64 = 4_096;

/// The lowest limit of processes and threads that the node sets itself. Common programs have fewer threads.
const MIN_PROCESSES_APART: u64 = 64;

/// The memory that jobs which must stay apart leave to the node and the system. Small machines keep a quarter.
const RESERVED_MEMORY_BYTES: u64 = 2 << 30;

/// The limits for jobs that must stay apart.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Shares {
    /// The processes and threads of each job. Half of the machine's remain free, so that the node can always start others.
    processes: u64,
    /// The memory of all these jobs together. Zero if the memory of the machine is not known.
    ///
    /// Shared memory belongs to no process. So without this limit, the kernel would kill the node after the job that has taken it.
    pub(crate) memory: Memory,
}

impl Shares {
    pub(crate) fn new(slots: u32, of_machine: Memory) -> Self {
        let share = machine::max_processes() / 2 / u64::from(slots.max(1));
        // Only root could raise the limit of the node.
        let highest = rustix::process::getrlimit(Resource::Nproc).maximum.unwrap_or(u64::MAX);
        Self {
            processes: share.clamp(MIN_PROCESSES_APART, MAX_PROCESSES_APART).min(highest),
            memory: Memory { bytes: of_machine.bytes - RESERVED_MEMORY_BYTES.min(of_machine.bytes / 4) },
        }
    }

    /// Returns the limit of processes and threads for a job.
    pub(crate) fn process_limit(self, spec: &Spec, isolation: Isolation) -> Option<u64> {
        let own = spec.limits.get(&Limit::Processes).copied();
        if isolation == Isolation::Trusted || own.is_some_and(|most| most > MAX_PROCESSES_APART) {
            return own;
        }
        Some(own.unwrap_or(MAX_PROCESSES_APART).min(self.processes))
    }
}
