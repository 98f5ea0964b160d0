//! Marks the processes of a pod with an environment variable, and finds and kills marked processes.
//!
//! A process leaves its process group by calling `setsid`, as every daemon does. But it normally keeps its environment.
//! So each pod gets the variable `FLOCKWORK_POD`, which names the node's directory, the start of the node and the
//! attempt. The node and its guard find leftover processes by reading the environments in `/proc`.
//!
//! This is best effort, in addition to process groups. A process is not found if there is no `/proc`, if it cleared its
//! environment, or if its environment is not readable (another user's process, or one that is not dumpable, or that
//! delays this).

use std::fmt;

use rustix::process::{Pid, Signal};
use serde::{Deserialize, Serialize};

use super::proc_environ::EnvironmentReader;
use flockwork_io::job_processes::MARKER_VARIABLE;
use flockwork_io::process_handle::ProcessHandle;
use flockwork_io::procfs::{self, ListedProcess, Stat};
use flockwork_model::id::{Actor, AttemptKey, Dot, Generation, NodeId};

/// How many environments are read before the marked processes among them are killed.
const PROCESSES_AT_ONCE: usize = 64;

/// Identifies one start of one node's executor.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeRunMarker {
    /// Id of the node's directory, the same in every start.
    pub(crate) directory: u64,
    /// Random number of this start.
    pub(crate) start: u64,
}

/// Identifies one pod.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PodMarker {
    pub(crate) origin: NodeRunMarker,
    pub(crate) key: AttemptKey,
}

impl PodMarker {
    /// Name and value of the environment variable for the pod.
    pub(crate) fn variable(&self) -> (&'static str, String) {
        (MARKER_VARIABLE, self.to_string())
    }

    /// Parses the text that [`Display`](fmt::Display) produces.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split('/');
        let directory = u64::from_str_radix(parts.next()?, 16).ok()?;
        let start = u64::from_str_radix(parts.next()?, 16).ok()?;
        let job = parts.next()?.parse().ok()?;
        let claim = parse_claim(parts.next()?)?;
        Some(Self { origin: NodeRunMarker { directory, start }, key: AttemptKey { job, claim } })
    }
}

impl fmt::Display for PodMarker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", self.origin, self.key.job, claim_name(self.key.claim))
    }
}

impl fmt::Display for NodeRunMarker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}/{:016x}", self.directory, self.start)
    }
}

impl NodeRunMarker {
    /// Parses the text that [`Display`](fmt::Display) produces.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (directory, start) = text.split_once('/')?;
        let number = |digits| u64::from_str_radix(digits, 16).ok();
        Some(Self { directory: number(directory)?, start: number(start)? })
    }
}

/// A claim as a file name: node, generation and counter.
pub(crate) fn claim_name(claim: Dot) -> String {
    format!("{}-{}-{}", claim.actor.node, claim.actor.generation.0, claim.counter)
}

pub(crate) fn parse_claim(text: &str) -> Option<Dot> {
    let mut parts = text.split('-');
    let node: NodeId = parts.next()?.parse().ok()?;
    let generation = Generation(parts.next()?.parse().ok()?);
    let counter = parts.next()?.parse().ok()?;
    Some(Dot { actor: Actor { node, generation }, counter })
}

/// Kills every process on this machine whose marker fulfils `doomed`. If such a process leads a group, the whole group
/// is killed. Returns one marker for each process found. Blocks, because it reads the environment of every process.
pub(crate) fn kill_marked(doomed: impl Fn(&PodMarker) -> bool) -> Vec<PodMarker> {
    kill_marked_among(procfs::processes(), doomed)
}

/// Like [`kill_marked`], but reads only the environments of these processes.
pub(super) fn kill_marked_among(
    processes: impl Iterator<Item = ListedProcess>,
    doomed: impl Fn(&PodMarker) -> bool,
) -> Vec<PodMarker> {
    // The node itself can have a marker, if a job of its previous run restarted it.
    let myself = rustix::process::getpid();
    let (mut found, mut environments) = (Vec::new(), EnvironmentReader::default());
    let mut others = processes.map(|(pid, _)| pid).filter(|pid| *pid != myself).peekable();
    let mut some = Vec::new();
    while others.peek().is_some() || !some.is_empty() {
        some.extend(others.by_ref().take(PROCESSES_AT_ONCE - some.len()));
        for (pid, environment) in environments.read_some(&mut some) {
            if mark_in(&environment).is_some_and(|mark| doomed(&mark)) {
                found.extend(kill_if(pid, &mut environments, &doomed));
            }
        }
    }
    found
}

/// Kills the process if its marker still fulfils `doomed`. The pid may belong to another process by now, but a handle
/// always refers to the same process. So the marker is checked again after opening the handle.
fn kill_if(pid: Pid, environments: &mut EnvironmentReader, doomed: impl Fn(&PodMarker) -> bool) -> Option<PodMarker> {
    let process = ProcessHandle::open(pid)?;
    let mark = mark_of(pid, environments).filter(|mark| doomed(mark))?;
    if leads_its_group(pid) {
        // An error means that the group has already ended.
        let _ = rustix::process::kill_process_group(pid, Signal::KILL);
    }
    process.signal(Signal::KILL);
    Some(mark)
}

/// Whether the process leads its process group. Reads `/proc`, because `getpgid` fails for a group outside of this
/// process's pid namespace. The kernel shows the number of such a group as 0.
fn leads_its_group(pid: Pid) -> bool {
    Stat::of(pid).and_then(|stat| stat.group()) == Some(pid.as_raw_nonzero().get().cast_unsigned())
}

/// Whether the process has this marker. Blocks.
pub(crate) fn has_marker(pid: Pid, marker: &PodMarker) -> bool {
    mark_of(pid, &mut EnvironmentReader::default()).as_ref() == Some(marker)
}

pub(super) fn mark_of(pid: Pid, environments: &mut EnvironmentReader) -> Option<PodMarker> {
    mark_in(&environments.read(pid)?)
}

fn mark_in(environment: &[u8]) -> Option<PodMarker> {
    environment
        .split(|byte| *byte == 0)
        .filter_map(|variable| variable.strip_prefix(MARKER_VARIABLE.as_bytes())?.strip_prefix(b"="))
        .find_map(|value| PodMarker::parse(std::str::from_utf8(value).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use flockwork_model::id::ObjectId;

    #[test]
    fn markers_survive_formatting_and_parsing() {
        let claim = Dot { actor: Actor { node: NodeId(0xab), generation: Generation(7) }, counter: 9 };
        let origin = NodeRunMarker { directory: u64::MAX, start: 1 };
        let mark = PodMarker { origin: origin.clone(), key: AttemptKey { job: ObjectId(3), claim } };
        assert_eq!(PodMarker::parse(&mark.variable().1), Some(mark));
        assert_eq!(NodeRunMarker::parse(&origin.to_string()), Some(origin));
        assert_eq!(PodMarker::parse("1/2/3/4"), None);
    }
}
