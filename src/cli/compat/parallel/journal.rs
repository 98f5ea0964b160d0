//! `Journal` notes the submitted tasks of a joblog, so that `--resume` collects those that have run or still run.
//!
//! - The joblog has the format of GNU parallel, so the journal is a file in the state directory.
//! - A task is collected only if its [`fingerprint`] is the same. Otherwise it runs again, as it does without a journal.
//! - The journal is deleted when all tasks are reported completely.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_views::{JobStage, JobView};
use futures_util::stream::{self, StreamExt, TryStreamExt};
use serde::{Deserialize, Serialize};

use super::files::cleanup::Event;
use super::input::TaskInput;
use super::options::ParallelArgs;
use super::task::TaskBuilder;
use crate::client::Client;
use crate::jobs::with_spinner;
use crate::output::error::{Failure, Kind};
use crate::output::render::note;
use crate::session::Session;
use crate::submit::warnings::warn;

/// How many arrays are read at once.
const MAX_READS: usize = 8;

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Line {
    Submitted { array: ObjectId, cleans_up: bool, tasks: Vec<NotedTask> },
    Reported { task: u32, delivery: Delivery },
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct NotedTask {
    pub(super) number: u32,
    pub(super) slot: u32,
    pub(super) fingerprint: u64,
}

/// Whether the files and the output of a task have reached this machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Delivery {
    Whole,
    /// The network or the local disk has failed, so another try may succeed.
    Broken,
    Partial,
}

/// A task that an earlier command has submitted.
#[derive(Debug, Clone, Copy)]
pub(super) struct EarlierTask {
    pub(super) array: ObjectId,
    pub(super) noted: NotedTask,
    /// How often its delivery has broken. The joblog then has it as a failure.
    pub(super) breaks: u32,
}

#[derive(Debug, Default)]
pub(super) struct Journal {
    file: Option<(PathBuf, File)>,
    /// The earlier tasks that were not reported, or whose delivery broke.
    open: BTreeMap<u32, EarlierTask>,
    /// For each earlier array with `--cleanup`, the number of its tasks without a whole delivery.
    undelivered: BTreeMap<ObjectId, usize>,
}

impl Journal {
    /// Call this before the joblog is opened. A new joblog gets a new journal.
    pub(super) fn open(session: &Session, args: &ParallelArgs) -> Self {
        let mut journal = Self::default();
        let Some(joblog) = args.joblog_file().filter(|_| !args.output.dry_run) else { return journal };
        let is_resumed = (args.resume || args.resume_failed) && joblog.metadata().is_ok_and(|found| found.len() > 0);
        if let Err(error) = journal.load(session, joblog, is_resumed) {
            warn_of(&error);
        }
        journal
    }

    fn load(&mut self, session: &Session, joblog: &Path, is_resumed: bool) -> io::Result<()> {
        let name = blake3::hash(std::path::absolute(joblog)?.as_os_str().as_bytes()).to_hex();
        let path = session.state.journal(&name)?;
        let file = File::options().read(true).append(true).create(true).open(&path)?;
        if !is_resumed {
            file.set_len(0)?;
        }
        // A killed command can leave half a line.
        for line in io::read_to_string(&file)?.lines().flat_map(serde_json::from_str) {
            self.replay(line);
        }
        self.file = Some((path, file));
        Ok(())
    }

    fn replay(&mut self, line: Line) {
        match line {
            Line::Submitted { array, cleans_up, tasks } => {
                if cleans_up {
                    self.undelivered.insert(array, tasks.len());
                }
                self.open
                    .extend(tasks.into_iter().map(|noted| (noted.number, EarlierTask { array, noted, breaks: 0 })));
            }
            Line::Reported { task, delivery } => {
                let Some(earlier) = self.open.remove(&task) else { return };
                match delivery {
                    Delivery::Whole => _ = self.undelivered.entry(earlier.array).and_modify(|count| *count -= 1),
                    Delivery::Broken => {
                        _ = self.open.insert(task, EarlierTask { breaks: earlier.breaks + 1, ..earlier });
                    }
                    Delivery::Partial => {}
                }
            }
        }
    }

    pub(super) fn is_kept(&self) -> bool {
        self.file.is_some()
    }

    pub(super) fn write(&mut self, line: &Line) {
        let Some((_, file)) = &mut self.file else { return };
        let text = serde_json::to_string(line).map_err(io::Error::from);
        if let Err(error) = text.and_then(|text| file.write_all(format!("\n{text}").as_bytes())) {
            warn_of(&error);
            // After a gap, a report could count for an earlier run of its task.
            self.file = None;
        }
    }

    pub(super) fn delete(self) {
        if let Some((path, _)) = self.file {
            // Otherwise it goes when it is old.
            let _ = std::fs::remove_file(path);
        }
    }

    /// The tasks that are in the joblog, although their results have not arrived.
    pub(super) fn broken(&self) -> BTreeSet<u32> {
        self.open.iter().filter(|(_, task)| task.breaks > 0).map(|(number, _)| *number).collect()
    }

    /// Tells the cleanup about the arrays of earlier commands.
    pub(super) fn cleanup_events(&self) -> impl Iterator<Item = Event> {
        self.undelivered.iter().map(|(array, awaited)| Event::Inherited { array: *array, awaited: *awaited })
    }

    /// Returns the earlier tasks whose results the cluster has, or will have.
    pub(super) async fn collectable(
        &self,
        session: &Session,
        repeats_failed: bool,
    ) -> Result<BTreeMap<u32, EarlierTask>, Failure> {
        let mut by_array: BTreeMap<ObjectId, Vec<EarlierTask>> = BTreeMap::new();
        // A result can be out of reach for good. After a second break, `--resume-failed` runs its task again.
        for task in self.open.values().filter(|task| !repeats_failed || task.breaks < 2) {
            by_array.entry(task.array).or_default().push(*task);
        }
        if by_array.is_empty() {
            return Ok(BTreeMap::new());
        }
        for array in by_array.keys() {
            session.seen.lock().raise(*array, JobStage::Stored);
        }
        let client = &session.client()?.persistent();
        let reads = stream::iter(by_array).map(|(array, tasks)| collectable_of(client, array, tasks, repeats_failed));
        let tasks = with_spinner("looking for earlier tasks", reads.buffer_unordered(MAX_READS).try_concat()).await?;
        if !tasks.is_empty() {
            note("tasks that --resume collects have the directories and variables of the earlier command");
        }
        Ok(tasks.into_iter().map(|task| (task.noted.number, task)).collect())
    }
}

async fn collectable_of(
    client: &Client,
    array: ObjectId,
    mut tasks: Vec<EarlierTask>,
    repeats_failed: bool,
) -> Result<Vec<EarlierTask>, Failure> {
    let array = match client.job(array).await {
        Err(failure) if failure.kind == Kind::NotFound => return Ok(Vec::new()),
        found => found?,
    };
    let goes_on = |job: &JobView| !job.state.is_terminal() && job.stopping != Some(true);
    let mut listed = BTreeMap::new();
    let note = |task: JobView| {
        let is_usable = match task.state {
            JobState::Succeeded => true,
            JobState::Failed => !repeats_failed,
            JobState::Pending | JobState::Running => goes_on(&task) && goes_on(&array),
            JobState::Cancelled => false,
        };
        listed.insert(task.id.task_number(), is_usable && !task.removed);
    };
    client.tasks(array.id).for_each(note).await?;
    // An array creates its tasks bit by bit.
    tasks.retain(|task| listed.get(&task.noted.number).copied().unwrap_or(goes_on(&array)));
    Ok(tasks)
}

fn warn_of(error: &io::Error) {
    warn(format!("cannot note the submitted tasks, so --resume would run the unreported ones again: {error}"));
}

/// Hashes the command of a task, its directory, its block, its paths, and the size and time of the files that it names.
pub(super) fn fingerprint(builder: &TaskBuilder, input: &TaskInput) -> Result<u64, Failure> {
    let task = builder.build(input, 1)?;
    let mut hasher = blake3::Hasher::new();
    let mut add = |bytes: &[u8]| _ = hasher.update(&bytes.len().to_le_bytes()).update(bytes);
    add(task.command.as_bytes());
    add(std::env::current_dir().unwrap_or_default().join(task.dir.unwrap_or_default()).as_os_str().as_bytes());
    add(input.block.as_deref().unwrap_or_default());
    for path in &task.returns {
        add(path.name.as_bytes());
    }
    for path in builder.transfers(input)?.iter().chain(builder.paths.shared()) {
        add(path.local().as_os_str().as_bytes());
        // The time of a directory changes when results return into it.
        if let Some(file) = path.local().metadata().ok().filter(std::fs::Metadata::is_file) {
            add(format!("{} {} {}", file.len(), file.mtime(), file.mtime_nsec()).as_bytes());
        }
    }
    let mut first = [0; 8];
    hasher.finalize_xof().fill(&mut first);
    Ok(u64::from_le_bytes(first))
}
