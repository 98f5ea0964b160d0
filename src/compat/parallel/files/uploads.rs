//! Stores the input files of the tasks, and passes each task on as soon as its own files are stored.
//!
//! - Tasks leave in the order in which they came.
//! - Listing and hashing block, so they have threads of their own. Uploads continue while the command submits or prints.
//! - All uploads stop when the queue of stored tasks is dropped.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use flockwork_client::http::Client;
use flockwork_client::output::error::{Failure, Kind};
use flockwork_model::file::FileRef;
use flockwork_workspace::input_files::leases::is_whole;
use flockwork_workspace::input_files::{SharedInputs, TaskInputs, Turn, Turns};
use futures_util::future::{BoxFuture, FutureExt, ready};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc, oneshot};

use super::batch::{BATCH_BYTES, Batch, BatchedTask};
use super::paths::FilePath;
use super::space::{ROOM_LAG, Share, Space};
use crate::parallel::input::TaskInput;
use crate::parallel::queue::{InputQueue, InputSender};
use crate::parallel::task::TaskBuilder;

/// How many pieces are on their way. With more, the first tasks start later. With fewer, the link idles while nodes sync.
pub(super) const SENT_PIECES: usize = 6;

/// How many batches are open. While some send their pieces, others are hashed or store their lists.
const WINDOW_BATCHES: usize = 2 * SENT_PIECES;

/// The same in bytes. A large batch counts as a third of them, so that the next one is read meanwhile.
const WINDOW_BYTES: u64 = WINDOW_BATCHES as u64 * BATCH_BYTES;

/// Half of the time for which nodes keep an upload that no job names. A task can wait longer for `--jobs`.
const RENEWAL_AGE: Duration = Duration::from_secs(6 * 3_600);

/// The stored input files of one task.
#[derive(Debug, Clone)]
pub(crate) struct Sent {
    pub(crate) directory: Arc<StoredBatch>,
    /// Its entries in that directory, at least one.
    pub(super) names: Vec<String>,
}

impl Sent {
    pub(crate) fn bytes(&self) -> u64 {
        self.names.iter().map(|name| self.directory.files.bytes_of(name)).sum()
    }
}

/// The directory with the input files of a batch.
#[derive(Debug)]
pub(crate) struct StoredBatch {
    files: TaskInputs,
    client: Arc<Client>,
    /// The wall clock also counts the time in which this machine sleeps.
    stored: Mutex<(FileRef, SystemTime)>,
    /// Whether an array has named the directory. `cleanup` then keeps that array until `last_task` is submitted.
    is_named: AtomicBool,
    pub(crate) last_task: u32,
    _share: Option<Share>,
}

impl StoredBatch {
    /// Returns the directory for a job that is submitted now. The uploads of `client` must have the lease of a day.
    pub(super) async fn renewed(&self, client: &Client) -> Result<FileRef, Failure> {
        let (directory, since) = *self.stored.lock();
        let is_named = self.is_named.swap(true, Ordering::Relaxed);
        if since.elapsed().unwrap_or_default() < RENEWAL_AGE
            && (is_named || is_whole(&self.client, directory, since).await?)
        {
            return Ok(directory);
        }
        let since = SystemTime::now();
        let (mut directory, _) = self.files.store(&self.client, None).await?;
        if !is_whole(&self.client, directory, since).await? {
            (directory, _) = self.files.store(client, None).await?;
        }
        *self.stored.lock() = (directory, since);
        Ok(directory)
    }
}

/// A batch that is being stored.
type Upload = BoxFuture<'static, Result<Vec<TaskInput>, Failure>>;

struct Uploader {
    client: Arc<Client>,
    builder: Arc<TaskBuilder>,
    shared: SharedInputs,
    window: Arc<Semaphore>,
    turns: Turns,
    /// `None` if the command frees no space.
    space: Option<Arc<Space>>,
    started: mpsc::Sender<Upload>,
}

/// Returns a queue in which the inputs arrive when their files are stored.
pub(in crate::parallel) fn start(
    inputs: InputQueue,
    client: Arc<Client>,
    builder: Arc<TaskBuilder>,
    shared: SharedInputs,
    has_blocks: bool,
    cleans_up: bool,
) -> InputQueue {
    let (stored, queue) = InputQueue::channel(has_blocks);
    let (started, uploads) = mpsc::channel(WINDOW_BATCHES);
    let window = Arc::new(Semaphore::new(WINDOW_BYTES as usize));
    let space = cleans_up.then(Arc::default);
    let mut uploader = Uploader { client, space, builder, shared, window, turns: Turns::new(SENT_PIECES), started };
    let listing = on_thread(async move || {
        let mut batch = Batch::new(&uploader.shared);
        if let Err(failure) = uploader.start_all(inputs, &mut batch).await {
            // The tasks before the failure still run.
            uploader.start(&mut batch).await;
            let _ = uploader.started.send(ready(Err(failure)).boxed()).await;
        }
        Ok(())
    });
    tokio::spawn(async move {
        let passing = async {
            pass_on(uploads, &stored).await?;
            listing.await
        };
        tokio::select! {
            () = stored.closed() => {}
            passed = passing => if let Err(failure) = passed {
                let _ = stored.send(Err(failure)).await;
            }
        }
    });
    queue
}

/// The tasks of a batch arrive together, so that they become one array.
async fn pass_on(mut uploads: mpsc::Receiver<Upload>, stored: &InputSender) -> Result<(), Failure> {
    while let Some(upload) = uploads.recv().await {
        let inputs = upload.await?;
        let places = stored.reserve_many(inputs.len()).await.map_err(|error| Failure::internal(error.to_string()))?;
        for (place, input) in places.zip(inputs) {
            place.send(Ok(input));
        }
    }
    Ok(())
}

impl Uploader {
    async fn start_all(&mut self, mut inputs: InputQueue, batch: &mut Batch) -> Result<(), Failure> {
        loop {
            for input in inputs.take(usize::MAX) {
                let paths = if input.earlier.is_some() { Vec::new() } else { self.own_paths(&input)? };
                if !batch.has_room_for(&paths) {
                    self.start(batch).await;
                }
                batch.add(input, &paths)?;
            }
            self.start(batch).await;
            if inputs.is_complete() {
                return inputs.finish();
            }
            inputs.receive().await;
        }
    }

    /// Returns the readable inputs of a task, without those that all tasks get.
    fn own_paths(&self, input: &TaskInput) -> Result<Vec<FilePath>, Failure> {
        let mut own = Vec::new();
        for path in self.builder.transfers(input)?.iter().flat_map(|path| path.readable_entries("--transfer")) {
            if !self.shared.has(&path.name, &path.local())? {
                own.push(path);
            }
        }
        Ok(own)
    }

    /// Waits for room in the window, and begins to store the batch. Leaves an empty one in its place.
    async fn start(&mut self, batch: &mut Batch) {
        let Some(last_task) = batch.tasks.last().map(|task| task.input.number) else { return };
        let batch = std::mem::replace(batch, Batch::new(&self.shared));
        let Ok(place) = self.started.reserve().await else { return };
        let bytes = batch.bytes.clamp(BATCH_BYTES, WINDOW_BYTES / 3);
        let room = Arc::clone(&self.window).acquire_many_owned(bytes as u32).await;
        let share = self.space.as_ref().map(|space| space.share(last_task, batch.bytes));
        if let Some(share) = &share {
            share.wait_for_room(&self.client).await;
        }
        let client = Arc::clone(&self.client);
        let turn = self.turns.take();
        place.send(on_thread(async move || {
            let stored = store(client, batch, turn, share).await;
            drop(room);
            stored
        }));
    }
}

async fn store(
    client: Arc<Client>,
    Batch { tasks, files, .. }: Batch,
    turn: Turn,
    share: Option<Share>,
) -> Result<Vec<TaskInput>, Failure> {
    let Some(last_task) = tasks.iter().rfind(|task| !task.names.is_empty()).map(|task| task.input.number) else {
        return Ok(tasks.into_iter().map(|task| task.input).collect());
    };
    let stored = Mutex::new(store_when_possible(&client, &files, turn, share.as_ref()).await?);
    let is_named = AtomicBool::new(false);
    let directory = Arc::new(StoredBatch { files, client, stored, is_named, last_task, _share: share });
    let with_files = |BatchedTask { input, names }| {
        let sent = (!names.is_empty()).then(|| Sent { directory: Arc::clone(&directory), names });
        TaskInput { sent, ..input }
    };
    Ok(tasks.into_iter().map(with_files).collect())
}

/// Returns the directory, and the time at which its upload began.
async fn store_when_possible(
    client: &Client,
    files: &TaskInputs,
    turn: Turn,
    share: Option<&Share>,
) -> Result<(FileRef, SystemTime), Failure> {
    let mut turn = Some(turn);
    loop {
        let since = SystemTime::now();
        let is_first_try = turn.is_some();
        match (files.store(client, turn.take()).await, share) {
            (Ok((directory, new_bytes)), Some(share)) if is_first_try => {
                share.set_new_bytes(new_bytes);
                return Ok((directory, since));
            }
            // A pack was freed after its short lease.
            (Err(failure), Some(_)) if failure.kind == Kind::NotFound && is_first_try => {}
            // Large results or other users can fill the disks at any time.
            (Err(failure), Some(share)) if failure.kind == Kind::Refused && share.expects_room() => {
                tokio::time::sleep(ROOM_LAG).await;
                share.wait_for_room(client).await;
            }
            (stored, _) => return stored.map(|(directory, _)| (directory, since)),
        }
    }
}

/// Starts work that may block. It stops when the result is dropped, and the program does not wait for it at its end.
pub(super) fn on_thread<T: Send + 'static>(
    work: impl AsyncFnOnce() -> Result<T, Failure> + Send + 'static,
) -> BoxFuture<'static, Result<T, Failure>> {
    let (mut sender, receiver) = oneshot::channel();
    let runtime = Handle::current();
    std::thread::spawn(move || {
        runtime.block_on(async {
            tokio::select! {
                biased;
                () = sender.closed() => {}
                done = work() => drop(sender.send(done)),
            }
        });
    });
    receiver.map(|done| done.unwrap_or_else(|_| Err(Failure::internal("an upload has ended early")))).boxed()
}
