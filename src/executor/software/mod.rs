//! Gives a job the tools and the environment that its field `software` names.
//!
//! The node only fetches the stored directory. The job's first process is then the program `flockwork`, which prepares
//! the rest and executes the command (`start`). So a build has the user, the limits and the sandbox of its job.
//!
//! This file is the node's side. The two sides share these paths in the work directory:
//!
//! | path | written by | content |
//! |---|---|---|
//! | `software` | the node | the stored directory, read-only |
//! | `exchange/failure` | the job | why the command was not executed |
//! | `exchange/setup-begin`, `exchange/setup-end` | the job | their times enclose the files that are no results |

mod build;
pub(crate) mod shared;
pub(crate) mod start;
mod tool_runs;

use std::fs;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::context::Core;
use crate::drivers::job_tasks;
use crate::files::work_dirs::WorkDir;
use crate::launch::failure::could_not_start;
use crate::pod::Pod;
use crate::reaping::guard::GuardProgram;
use crate::supervision::ending::read_result;
use flockwork_io::file_version::FileVersion;
use flockwork_model::attempt::Exit;
use flockwork_model::notes::{Note, NoteKind};
use flockwork_model::pod::PodEnd;
use flockwork_model::time::Timestamp;

/// The name of the stored directory in the work directory.
pub(crate) const STORED_DIR: &str = "software";

const FAILURE_FILE: &str = "failure";
const SETUP_BEGIN_FILE: &str = "setup-begin";
const SETUP_END_FILE: &str = "setup-end";

/// The second argument of the program, after `pod`.
const ARGUMENT: &str = "with-software";

/// The third argument of the program, as JSON. The command follows.
#[derive(Debug, Serialize, Deserialize)]
struct Order {
    work_dir: String,
    /// `None` for a further command in the pod, as of `flockwork exec`. Its failure says nothing about the attempt.
    submitted_at: Option<Timestamp>,
}

/// Why the command of a job was not executed.
#[derive(Debug, Serialize, Deserialize)]
enum Failure {
    Environment(String),
    Program(String),
}

/// Returns the words that run `command` with the software in `work_dir`. `submitted_at` is given for a pod's first process.
pub(crate) fn wrap(core: &Core, work_dir: &Path, submitted_at: Option<Timestamp>, command: &[String]) -> Vec<String> {
    let order = Order { work_dir: work_dir.to_string_lossy().into_owned(), submitted_at };
    let order = serde_json::to_string(&order).expect("JSON can write a text and a time");
    let program = job_tasks::program(core.config.guard == GuardProgram::ThisProgram);
    [program, "pod", ARGUMENT, &order].into_iter().map(str::to_owned).chain(command.iter().cloned()).collect()
}

/// Turns the exit of a process that never executed its command into a failed start, so that the job tries other nodes.
pub(crate) fn judge_end(pod: &Pod, end: PodEnd) -> PodEnd {
    let PodEnd::Exited(Exit::Code(code @ (126 | 127))) = end else { return end };
    let Some(result) = pod.spec().software.as_ref().and_then(|_| pod.result_file()) else { return end };
    let written = read_result(pod, &result.with_file_name(FAILURE_FILE)).ok().flatten().unwrap_or_default();
    let (kind, reason) = match serde_json::from_slice(&written) {
        Ok(Failure::Environment(reason)) => (NoteKind::UnbuiltEnvironment, reason),
        Ok(Failure::Program(reason)) => (NoteKind::UnusableProgram, reason),
        Err(_) => return end,
    };
    pod.add_note(Note::new(kind, &reason));
    could_not_start(code, reason)
}

/// The time in which an attempt has installed editable projects in its directory, by the clock of the file system.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SetupTime {
    begin: i64,
    end: i64,
}

impl SetupTime {
    /// Blocks.
    pub(crate) fn of(work_dir: &Path) -> Option<Self> {
        let exchange = WorkDir::kept(work_dir.to_owned()).exchange();
        Some(Self { begin: ctime(&exchange.join(SETUP_BEGIN_FILE))?, end: ctime(&exchange.join(SETUP_END_FILE))? })
    }

    /// Whether the last change of a file was in this time. With equal time stamps, the file counts as the job's. Blocks.
    pub(crate) fn has_written(self, path: &Path) -> bool {
        ctime(path).is_some_and(|changed| self.begin < changed && changed < self.end)
    }
}

fn ctime(path: &Path) -> Option<i64> {
    fs::symlink_metadata(path).ok().map(|found| FileVersion::of(&found).changed())
}
