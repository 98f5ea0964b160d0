//! Defines what nodes store and gossip when too many jobs have exhausted the memory of a machine.
//!
//! After such a kill, the node runs fewer jobs of the victim's [`Program`] at a time. This limit is a *memory gate*.

use serde::{Deserialize, Serialize};

use crate::job::Job;
use crate::load::NodeLoad;
use crate::member::NodeInfo;
use crate::shell::possible_commands;
use crate::work::PYTHON_WORKERS;

/// The maximum number of memory gates of one node.
pub const MAX_MEMORY_GATES: usize = 8;

/// So many failed tasks count as evidence against a node. Fewer may have had bad inputs.
pub const FAILURES_AS_PROOF: usize = 3;

/// The entry of `env` with which `parallel` and the Slurm commands say which jobs share a gate, because they wrap the user's
/// command. The process does not get it.
pub const GATE_VARIABLE: &str = "FLOCKWORK_GATE";

/// Programs that run the script which a later word names.
const LAUNCHERS: &str = "sh bash dash zsh env exec time nice srun mpirun uv run python perl node java julia Rscript";

/// A hash that jobs share if they probably need the same memory: the tasks of one array, or single jobs with one script.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Program(pub u32);

impl Program {
    /// Returns `None` for hooks and for jobs on several nodes, which no gate stops.
    pub fn of(record: &Job) -> Option<Self> {
        let spec = record.spec();
        if record.is_hook() || spec.nodes.is_some() {
            return None;
        }
        let work = if let Some(gate) = spec.env.get(GATE_VARIABLE) {
            crc32fast::hash(gate.as_bytes())
        } else if spec.command.iter().any(|word| PYTHON_WORKERS.contains(&word.as_str())) {
            // Python splits its calls into arrays at will, and names them after the function.
            hash_of_scripts(spec.name.as_deref().unwrap_or_default())
        } else if let Some(task) = record.submission.task_of {
            crc32fast::hash(&task.array.0.to_le_bytes())
        } else {
            hash_of_scripts(&spec.command.join(" "))
        };
        let mut hash = crc32fast::Hasher::new_with_initial(work);
        for name in [spec.submitted_by.as_ref(), spec.handler.as_ref(), spec.image.as_ref()] {
            hash.update(name.map_or(&[], String::as_bytes));
            hash.update(&[0]);
        }
        hash.update(&spec.memory.bytes.to_le_bytes());
        // A job must not wait at a gate for its own submitter, or for a job that should give way to it.
        hash.update(&[spec.submitter_jobs.len() as u8, spec.preemptible.into()]);
        Some(Self(hash.finalize()))
    }
}

/// Hashes what a shell text runs, without the arguments: `cd` and `fit.py` in `cd a && python3 -u fit.py 7`. This is a heuristic.
///
/// Nodes store and gossip the hash, so the next release must split the text in the same way.
pub fn hash_of_scripts(text: &str) -> u32 {
    let mut hash = crc32fast::Hasher::new();
    for command in possible_commands(text) {
        let words = command.split_whitespace().filter(|word| !word.starts_with('-') && !word.contains('='));
        // Numbers at the end belong to a version or a sample, as in `python3.12` and `job.7`.
        let mut names = words
            .filter_map(|word| word.trim_end_matches(|last: char| last.is_numeric() || last == '.').rsplit('/').next());
        let script = names.find(|name| !name.is_empty() && !LAUNCHERS.split(' ').any(|launcher| launcher == *name));
        hash.update(script.unwrap_or_default().as_bytes());
    }
    hash.finalize()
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scripts_count_and_their_arguments_do_not() {
        for (one, other, is_same) in [
            ("python fit.py 1", "LR=2 /usr/bin/python3.12 -u fit.py b.csv", true),
            ("sh -c cd a && mpirun -n 4 fit", "bash -c cd b && mpirun -n 2 fit", true),
            ("python fit.py", "python plot.py", false),
            ("sh -c echo start; fit", "sh -c echo hello", false),
        ] {
            assert_eq!(hash_of_scripts(one) == hash_of_scripts(other), is_same, "{one}, {other}");
        }
    }
}
