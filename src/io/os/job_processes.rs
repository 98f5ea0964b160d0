//! Finds and signals the processes of a job, for the executor and for the commands of Slurm.
//!
//! A process belongs to a job if it is in the job's process group, has the job's marker, or descends from such a process.
//! All functions block.

use std::collections::BTreeSet;
use std::path::PathBuf;

use rustix::process::{Pid, Signal};

use super::process_handle::ProcessHandle;
use super::procfs::{self, Stat};

/// The environment variable with the marker of a pod.
pub const MARKER_VARIABLE: &str = "FLOCKWORK_POD";

/// A process that has not ended.
#[derive(Debug)]
pub struct Process {
    pub id: Pid,
    pub stat: Stat,
    /// The file on its standard input, as `/proc` names it.
    pub input: Option<PathBuf>,
}

impl Process {
    /// Does nothing if the process has ended, also if another one has its id by now.
    pub fn signal(&self, signals: &[Signal]) {
        let Some(process) = ProcessHandle::open(self.id) else { return };
        if Stat::of(self.id).is_none_or(|now| now.start_ticks() != self.stat.start_ticks()) {
            return;
        }
        for signal in signals {
            process.signal(*signal);
        }
    }

    pub fn is_in_group(&self, group: Pid) -> bool {
        self.stat.group() == Some(number(group))
    }
}

/// Returns the processes of the job whose first process is `group`.
pub fn find(group: Pid, mut has_marker: impl FnMut(&Process) -> bool) -> Vec<Process> {
    let all = procfs::processes().filter_map(|(id, _)| Some(Process { id, stat: Stat::of(id)?, input: None }));
    let running = all.filter(|process| !process.stat.has_ended()).collect();
    let (mut own, _) = split_with_descendants(running, |process| {
        process.id == group || process.is_in_group(group) || has_marker(process)
    });
    for process in &mut own {
        process.input = std::fs::read_link(format!("/proc/{}/fd/0", process.id)).ok();
    }
    own
}

/// Returns the id as the fields of [`Stat`] have it.
pub fn number(process: Pid) -> u32 {
    process.as_raw_nonzero().get().cast_unsigned()
}

/// Returns the chosen processes with their descendants, and the others.
pub fn split_with_descendants(
    all: Vec<Process>,
    is_chosen: impl FnMut(&Process) -> bool,
) -> (Vec<Process>, Vec<Process>) {
    let (mut chosen, mut others): (Vec<_>, Vec<_>) = all.into_iter().partition(is_chosen);
    let mut done = 0;
    while done < chosen.len() {
        let parents: BTreeSet<_> = chosen[done..].iter().map(|process| Some(number(process.id))).collect();
        done = chosen.len();
        chosen.extend(others.extract_if(.., |process| parents.contains(&process.stat.parent())));
    }
    (chosen, others)
}
