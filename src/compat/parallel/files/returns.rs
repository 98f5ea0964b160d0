//! Copies the files of `--return` and `--sync` to this machine when their task has ended.

use std::cell::{Cell, LazyCell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use flockwork_client::http::Client;
use flockwork_client::jobs::collecting::mark_collected;
use flockwork_client::jobs::watcher::wait_once;
use flockwork_client::output::error::{Failure, Kind};
use flockwork_client::output::render::note;
use flockwork_io::written::sync_paths;
use flockwork_model::file::listed;
use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_model::notes::NoteKind;
use flockwork_views::JobView;
use flockwork_workspace::fetch::named::{Copied, copy_named};
use flockwork_workspace::fetch::sync::SyncedDir;
use flockwork_workspace::input_files::Written;
use futures_util::future::{FutureExt, LocalBoxFuture};
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::Semaphore;

use crate::parallel::journal::Journal;
use crate::parallel::task::Task;

/// The number of tasks whose files are copied at once. A small file takes three round trips, and hardly uses the link.
const MAX_AT_ONCE: usize = 48;

/// A download of many files or bytes counts as so many tasks. It needs several connections, or fills the link.
const LARGE_WEIGHT: usize = 3;

/// Up to this size, a download takes about as long as its round trips.
pub(in crate::parallel) const SMALL_BYTES: u64 = 256 << 10;

/// The state that all downloads share.
struct Shared {
    free_weight: Semaphore,
    journal: Rc<Journal>,
    written: RefCell<Written>,
    synced_dir: LazyCell<SyncedDir>,
    cleans_up: bool,
    has_failure: Cell<bool>,
}

/// The number of a task, its job, and the size of its copied files.
pub(crate) type Returned = (u32, Result<(JobView, u64), Failure>);

/// The downloads of one command. They are stored futures, so the caller may stop waiting at any time.
pub(in crate::parallel) struct Returns<'a> {
    client: &'a Client,
    most: usize,
    shared: Rc<Shared>,
    /// The tasks by their numbers, with their arrays.
    waiting: BTreeMap<u32, (ObjectId, Rc<Task>)>,
    copying: FuturesUnordered<LocalBoxFuture<'a, Returned>>,
    /// The downloads that have ended [`during`](Self::during) other work.
    ended: VecDeque<Returned>,
    /// The arrays of all tasks so far.
    arrays: BTreeSet<ObjectId>,
}

impl<'a> Returns<'a> {
    /// With `is_serial`, the file of a later task replaces that of an earlier one.
    pub(crate) fn new(client: &'a Client, is_serial: bool, cleans_up: bool, journal: Rc<Journal>) -> Self {
        let most = if is_serial { 1 } else { MAX_AT_ONCE };
        Self {
            client,
            most,
            shared: Rc::new(Shared {
                free_weight: Semaphore::new(MAX_AT_ONCE),
                journal,
                written: RefCell::default(),
                synced_dir: LazyCell::new(SyncedDir::current),
                cleans_up,
                has_failure: Cell::new(false),
            }),
            waiting: BTreeMap::new(),
            copying: FuturesUnordered::new(),
            ended: VecDeque::new(),
            arrays: BTreeSet::new(),
        }
    }

    pub(crate) fn add(&mut self, array: ObjectId, task: Rc<Task>) {
        self.waiting.insert(task.number, (array, task));
        self.arrays.insert(array);
    }

    /// Call this after the last task.
    pub(crate) async fn mark_collected(&self) {
        // The cleanup removes the files anyway.
        if !self.shared.has_failure.get() && !self.shared.cleans_up {
            mark_collected(self.client, self.arrays.iter().copied()).await;
        }
    }

    /// Returns `None` if no task is left.
    pub(crate) async fn next(&mut self) -> Option<Returned> {
        match self.ended.pop_front() {
            None => self.copy_next().await,
            ended => ended,
        }
    }

    /// Runs `work`, and continues the downloads meanwhile.
    pub(crate) async fn during<T>(&mut self, work: impl Future<Output = T>) -> T {
        tokio::pin!(work);
        loop {
            tokio::select! {
                done = &mut work => return done,
                Some(returned) = self.copy_next() => self.ended.push_back(returned),
            }
        }
    }

    async fn copy_next(&mut self) -> Option<Returned> {
        while self.copying.len() < self.most
            && let Some((number, (array, task))) = self.waiting.pop_first()
        {
            let client = self.client;
            let shared = Rc::clone(&self.shared);
            let copying = async move {
                let copied = copy(client, array.of_task(number), &task, &shared).await;
                shared.has_failure.update(|has_failure| has_failure || copied.is_err());
                let option = if task.syncs { "--sync" } else { "--return" };
                let message = |why| format!("{option} of task {number}: {why}");
                (number, copied.map_err(|failure| Failure { message: message(failure.message), ..failure }))
            };
            self.copying.push(copying.boxed_local());
        }
        self.copying.next().await
    }
}

/// Copies the files that the task has left.
async fn copy_left(client: &Client, job: &JobView, task: &Task, shared: &Shared) -> Result<Copied, Failure> {
    let paths: Vec<(&Path, &str)> = task.returns.iter().map(|path| (path.root.as_path(), path.name.as_str())).collect();
    let before_write = async |local: Vec<PathBuf>, bytes: u64| {
        let weight = if bytes > SMALL_BYTES { LARGE_WEIGHT } else { local.len().min(LARGE_WEIGHT) };
        let turn = shared.free_weight.acquire_many(weight as u32).await;
        if !task.syncs {
            shared.written.borrow_mut().add(local.iter().cloned());
        }
        (turn, shared.journal.note_write(local))
    };
    if task.syncs {
        return shared.synced_dir.copy_task(client, job, &before_write).await;
    }
    let mut copied = copy_named(client, job, &paths, &before_write).await?;
    if shared.cleans_up {
        let paths = std::mem::take(&mut copied.paths);
        let synced = tokio::task::spawn_blocking(move || sync_paths(&paths)).await;
        let synced = synced.unwrap_or_else(|error| Err(error.into()));
        synced.map_err(|error| Failure::internal(format!("cannot write its files: {error}")))?;
    }
    Ok(copied)
}

/// A file that the task has not written is no failure, as in GNU parallel.
async fn copy(client: &Client, id: ObjectId, task: &Task, shared: &Shared) -> Result<(JobView, u64), Failure> {
    let advise = |failure: Failure, name: String| {
        // `Failed` would tell `--resume` that the cluster lacks the files.
        let failure = if failure.kind == Kind::Failed { Failure { kind: Kind::Internal, ..failure } } else { failure };
        let hint = format!("`flockwork fetch {name} --to DIR` copies its files");
        if failure.hint.is_none() || failure.kind == Kind::Unreachable { failure.with_hint(hint) } else { failure }
    };
    let (job, _) = wait_once(client, id, None).await.map_err(|failure| advise(failure, id.to_string()))?;
    let copied = copy_left(client, &job, task, shared).await.map_err(|failure| advise(failure, job.short_id()))?;
    let attempt = job.representative_attempt();
    if job.state == JobState::Succeeded {
        // The wait has shown the notes of the node.
        if !confirms_absence(&job, &copied.missing)
            && let Some(names) = listed(copied.missing.iter().cloned(), copied.missing.len())
        {
            note(&format!("warning: --return: task {} has not left {names}", task.number));
        }
    } else if copied.is_rescued || job.exit_code == Some(0) && !job.timed_out {
        // The node could not store the files.
        let reason = attempt.map(|attempt| attempt.reason.clone()).unwrap_or_default();
        let rescue = format!("`flockwork fetch {} --running` copies the readable files from its node", job.short_id());
        let hint = if copied.is_rescued { format!("{rescue}; these have returned already") } else { rescue };
        return Err(Failure::new(Kind::Failed, reason).with_hint(hint));
    }
    Ok((job, copied.bytes))
}

/// Whether the node of the task has noted for each of these names that there was no such file.
fn confirms_absence(job: &JobView, names: &[String]) -> bool {
    let Some(attempt) = job.representative_attempt() else { return false };
    let notes = attempt.all_notes();
    names.iter().all(|name| notes.iter().any(|note| note.kind == NoteKind::NoMatch && note.paths.contains(name)))
}
