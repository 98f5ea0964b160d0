//! Defines what nodes store and gossip when too many jobs have exhausted the memory of a machine.
//!
//! After such a kill, the node runs fewer jobs of the victim's [`Program`] at a time. This limit is a *memory gate*.

use serde::{Deserialize, Serialize};

use crate::job::Job;
use crate::load::NodeLoad;
use crate::member::NodeInfo;
use crate::work::PYTHON_WORKERS;

/// The maximum number of memory gates of one node.
pub const MAX_MEMORY_GATES: usize = 8;

/// So many failed tasks count as evidence against a node. Fewer may have had bad inputs.
pub const FAILURES_AS_PROOF: usize = 3;

/// Programs that run the script which a later word names.
const LAUNCHERS: [&str; 16] = [
    "sh", "bash", "dash", "zsh", "env", "exec", "time", "nice", "uv", "run", "python", "perl", "node", "java", "julia",
    "Rscript",
];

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
        let mut hash = crc32fast::Hasher::new();
        // These clients wrap the user's command, and put its program or function into the name. They also split their work at will.
        let is_wrapped =
            spec.env.contains_key("PARALLEL_SEQ") || spec.command.iter().any(|word| PYTHON_WORKERS.contains(&&**word));
        let script = match record.submission.task_of {
            Some(task) if !is_wrapped => {
                hash.update(&task.array.0.to_le_bytes());
                None
            }
            _ if is_wrapped || spec.env.contains_key("SLURM_JOB_USER") => spec.name.as_deref().map(without_number),
            Some(_) | None => script_of(&spec.command),
        };
        for name in [spec.submitted_by.as_deref(), script, spec.handler.as_deref(), spec.image.as_deref()] {
            hash.update(name.unwrap_or_default().as_bytes());
            hash.update(&[0]);
        }
        hash.update(&spec.memory.bytes.to_le_bytes());
        // A job must not wait at a gate for its own submitter, or for a job that should give way to it.
        hash.update(&[spec.submitter_jobs.len() as u8, spec.preemptible.into()]);
        Some(Self(hash.finalize()))
    }
}

/// Guesses the word that names the work of a command, such as `fit.py` in `sh -c 'cd src && python3 -u fit.py 7'`.
fn script_of(command: &[String]) -> Option<&str> {
    let is_setup =
        |part: &&str| matches!(part.split_whitespace().next(), Some("cd" | "set" | "export" | "source" | "."));
    let is_launcher =
        |word: &str| word.rsplit('/').next().is_some_and(|name| LAUNCHERS.contains(&without_number(name)));
    let parts = command.iter().flat_map(|text| text.split(['&', ';', '\n'])).filter(|part| !is_setup(part));
    parts
        .flat_map(str::split_whitespace)
        .find(|word| !(word.starts_with('-') || word.contains('=') || is_launcher(word)))
}

fn without_number(name: &str) -> &str {
    name.trim_end_matches(|last: char| last.is_ascii_digit() || last == '.')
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
