//! `Journal` notes the submitted tasks of a joblog, so that `--resume` collects those that have run or still run.
//!
//! - The joblog has the format of GNU parallel, so the journal is a file in the state directory.
//! - A task is collected only if its fingerprint is the same. Otherwise it runs again, as it does without a journal.
//! - `--cleanup` removes the task of an earlier command only if that command has synced its output.
//! - The journal is deleted when all tasks are reported completely.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Once};

use flockwork_client::http::Client;
use flockwork_client::output::bars::with_spinner;
use flockwork_client::output::error::{Failure, Kind};
use flockwork_client::output::render::{note, warn};
use flockwork_client::session::Session;
use flockwork_model::file::listed;
use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_model::time::Timestamp;
use flockwork_views::{JobStage, JobView};
use flockwork_workspace::input_files::redirected_to;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use serde::{Deserialize, Serialize};

use super::files::cleanup::Event;
use super::fingerprint::{FileState, Fingerprints, OwnFiles};
use super::input::TaskInput;
use super::named_files::NamedFile;
use super::options::ParallelArgs;
use super::sources::Items;
use super::task::TaskBuilder;

/// How many arrays are read at once.
const MAX_READS: usize = 8;

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Line {
    Submitted {
        array: ObjectId,
        cleans_up: bool,
        tasks: Vec<NotedTask>,
    },
    Reported {
        task: u32,
        delivery: Delivery,
    },
    /// The output of these reported tasks is on the disk.
    Synced {
        tasks: Vec<u32>,
    },
    BeforeWrite {
        files: Vec<FileState>,
    },
    AfterWrite {
        files: Vec<FileState>,
    },
    Named {
        files: Vec<NamedFile>,
    },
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
    /// The end of its array, if [`Journal::collectable`] has found one.
    ended_at: Option<Timestamp>,
}

#[derive(Debug, Default)]
pub(super) struct Journal {
    file: RefCell<Option<(PathBuf, File)>>,
    /// The earlier tasks that were not reported, or whose delivery broke.
    open: BTreeMap<u32, EarlierTask>,
    /// For each earlier array with `--cleanup`, the number of its tasks without a whole and synced delivery.
    undelivered: BTreeMap<ObjectId, usize>,
    /// Those of these tasks that lack only the sync, with their arrays.
    unsynced: BTreeMap<u32, ObjectId>,
    own_files: OwnFiles,
    /// The files of the previous command line.
    named_files: Vec<NamedFile>,
}

/// Notes the new state of files when it is dropped, so also after a failed write.
pub(super) struct NotedWrite<'a> {
    journal: &'a Journal,
    paths: Vec<PathBuf>,
}

impl NotedWrite<'_> {
    fn note(&self, line_of: impl FnOnce(Vec<FileState>) -> Line) {
        if self.journal.is_kept() && !self.paths.is_empty() {
            self.journal.write(&line_of(self.paths.iter().map(|path| FileState::read(path)).collect()));
        }
    }
}

impl Drop for NotedWrite<'_> {
    fn drop(&mut self) {
        self.note(|files| Line::AfterWrite { files });
    }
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
        // These files grow until the command ends, and are never inputs.
        let table = args.output.results.as_ref().map(PathBuf::from);
        let outputs = [Some(joblog.to_owned()), table, redirected_to(1), redirected_to(2)];
        let line = Line::BeforeWrite { files: outputs.iter().flatten().map(|path| FileState::absent(path)).collect() };
        journal.write(&line);
        journal.replay(line);
        let unsynced = journal.unsynced.iter().map(|(task, array)| format!("{array}.{task}"));
        if let Some(tasks) = listed(unsynced, journal.unsynced.len()) {
            warn(format!(
                "--cleanup spares the tasks whose output may not have reached the disk: {tasks}; `flockwork logs ID` shows it"
            ));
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
        self.file.replace(Some((path, file)));
        Ok(())
    }

    fn replay(&mut self, line: Line) {
        match line {
            Line::Submitted { array, cleans_up, tasks } => {
                if cleans_up {
                    self.undelivered.insert(array, tasks.len());
                }
                self.open.extend(
                    tasks
                        .into_iter()
                        .map(|noted| (noted.number, EarlierTask { array, noted, breaks: 0, ended_at: None })),
                );
            }
            Line::Reported { task, delivery } => {
                let Some(earlier) = self.open.remove(&task) else { return };
                match delivery {
                    Delivery::Whole if self.undelivered.contains_key(&earlier.array) => {
                        self.unsynced.insert(task, earlier.array);
                    }
                    Delivery::Broken => {
                        _ = self.open.insert(task, EarlierTask { breaks: earlier.breaks + 1, ..earlier });
                    }
                    Delivery::Whole | Delivery::Partial => {}
                }
            }
            Line::Synced { tasks } => {
                for array in tasks.iter().filter_map(|task| self.unsynced.remove(task)) {
                    self.undelivered.entry(array).and_modify(|count| *count -= 1);
                }
            }
            Line::BeforeWrite { files } => files.into_iter().for_each(|file| self.own_files.begin_write(file)),
            Line::AfterWrite { files } => files.into_iter().for_each(|file| self.own_files.end_write(file)),
            Line::Named { files } => self.named_files = files,
        }
    }

    pub(super) fn is_kept(&self) -> bool {
        self.file.borrow().is_some()
    }

    pub(super) fn fingerprints(&self) -> Option<Fingerprints> {
        self.is_kept().then(|| Fingerprints::new(self.own_files.clone()))
    }

    /// Adds the files of the command line to the fingerprints, without what the earlier tasks have appended to them.
    pub(super) fn add_named_files(
        &self,
        fingerprints: &mut Fingerprints,
        paths: &[PathBuf],
        earlier_tasks: &BTreeMap<u32, EarlierTask>,
    ) {
        let ended_at = earlier_tasks.values().try_fold(Timestamp(0), |last, task| Some(last.max(task.ended_at?)));
        let read = |path: &PathBuf| {
            let found = FileState::read(path);
            let counted = match self.named_files.iter().find(|earlier| earlier.found.path == found.path) {
                Some(earlier) if earlier.found == found || earlier.is_appended_by_tasks(path, ended_at) => {
                    earlier.counted
                }
                Some(_) | None => self.own_files.original(found),
            };
            NamedFile::read(path, found, counted)
        };
        let files: Vec<NamedFile> = paths.iter().map(read).collect();
        fingerprints.add_common_states(files.iter().map(|file| file.counted));
        self.write(&Line::Named { files });
    }

    /// Call this before results are written, so that they do not pass for changed inputs.
    pub(super) fn note_write(&self, paths: Vec<PathBuf>) -> NotedWrite<'_> {
        let write = NotedWrite { journal: self, paths };
        write.note(|files| Line::BeforeWrite { files });
        write
    }

    pub(super) fn write(&self, line: &Line) {
        let mut kept = self.file.borrow_mut();
        let Some((_, file)) = &mut *kept else { return };
        let text = serde_json::to_string(line).map_err(io::Error::from);
        if let Err(error) = text.and_then(|text| file.write_all(format!("\n{text}").as_bytes())) {
            warn_of(&error);
            // After a gap, a report could count for an earlier run of its task.
            *kept = None;
        }
    }

    pub(super) fn delete(&self) {
        if let Some((path, _)) = self.file.take() {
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
            JobState::Succeeded => !(task.incomplete && repeats_failed),
            JobState::Failed => !repeats_failed,
            JobState::Pending | JobState::Running => goes_on(&task) && goes_on(&array),
            JobState::Cancelled => false,
        };
        listed.insert(task.id.task_number(), is_usable && !task.removed);
    };
    client.tasks(array.id).for_each(note).await?;
    // An array creates its tasks bit by bit.
    tasks.retain(|task| listed.get(&task.noted.number).copied().unwrap_or(goes_on(&array)));
    Ok(tasks.into_iter().map(|task| EarlierTask { ended_at: array.ended_at, ..task }).collect())
}

fn warn_of(error: &io::Error) {
    warn(format!(
        "cannot record the submitted tasks, so --resume would repeat all that are not in the joblog: {error}"
    ));
}

/// Gives each input its fingerprint, and the collectable task that has the same one.
pub(super) fn match_earlier(
    inputs: Items<TaskInput>,
    builder: Arc<TaskBuilder>,
    fingerprints: Fingerprints,
    collectable: BTreeMap<u32, EarlierTask>,
) -> Items<TaskInput> {
    static NOTICE: Once = Once::new();
    Box::new(inputs.map(move |input| {
        let mut input = input?;
        input.fingerprint = fingerprints.of_task(&builder, &input)?;
        match collectable.get(&input.number) {
            Some(task) if task.noted.fingerprint == input.fingerprint => input.earlier = Some(*task),
            Some(_) => {
                let text = "some tasks of the earlier command run again, because their command, files or variables \
                            have changed";
                NOTICE.call_once(|| note(text));
            }
            None => {}
        }
        Ok(input)
    }))
}
