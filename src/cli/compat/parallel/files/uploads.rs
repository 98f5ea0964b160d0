//! Stores the input files of the tasks, and passes each task on as soon as its own files are stored.
//!
//! - Tasks leave in the order in which they came.
//! - Listing and hashing block, so they have threads of their own. Uploads continue while the command submits or prints.
//! - All uploads stop when the queue of stored tasks is dropped.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use flockwork_model::file::FileRef;
use futures_util::future::{BoxFuture, FutureExt, ready};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc, oneshot};

use super::batch::{BATCH_BYTES, Batch, BatchedTask};
use super::paths::FilePath;
use crate::client::Client;
use crate::compat::parallel::input::TaskInput;
use crate::compat::parallel::queue::{InputQueue, InputSender};
use crate::compat::parallel::task::TaskBuilder;
use crate::output::error::Failure;
use crate::submit::input_files::{SharedInputs, TaskInputs, Turn, Turns};

/// How many pieces are on their way. With more, the first tasks start later. With fewer, the link idles while nodes sync.
const SENT_PIECES: usize = 6;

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
    /// The wall clock also counts the time in which this machine sleeps.
    stored: Mutex<(FileRef, SystemTime)>,
}

impl StoredBatch {
    /// Returns the directory for a job that is submitted now.
    pub(super) async fn renewed(&self, client: &Client) -> Result<FileRef, Failure> {
        let (directory, stored_at) = *self.stored.lock();
        if stored_at.elapsed().unwrap_or_default() < RENEWAL_AGE {
            return Ok(directory);
        }
        let directory = self.files.store(client, None).await?;
        *self.stored.lock() = (directory, SystemTime::now());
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
    started: mpsc::Sender<Upload>,
}

/// Returns a queue in which the inputs arrive when their files are stored.
pub(in crate::compat::parallel) fn start(
    inputs: InputQueue,
    client: Client,
    builder: Arc<TaskBuilder>,
    shared: SharedInputs,
    has_blocks: bool,
) -> InputQueue {
    let (stored, queue) = InputQueue::channel(has_blocks);
    let (started, uploads) = mpsc::channel(WINDOW_BATCHES);
    let window = Arc::new(Semaphore::new(WINDOW_BYTES as usize));
    let mut uploader =
        Uploader { client: Arc::new(client), builder, shared, window, turns: Turns::new(SENT_PIECES), started };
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
                let paths = self.own_paths(&input)?;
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
        if batch.tasks.is_empty() {
            return;
        }
        let batch = std::mem::replace(batch, Batch::new(&self.shared));
        let Ok(place) = self.started.reserve().await else { return };
        let bytes = batch.bytes.clamp(BATCH_BYTES, WINDOW_BYTES / 3);
        let room = Arc::clone(&self.window).acquire_many_owned(bytes as u32).await;
        let client = Arc::clone(&self.client);
        let turn = self.turns.take();
        place.send(on_thread(async move || {
            let stored = store(&client, batch, turn).await;
            drop(room);
            stored
        }));
    }
}

async fn store(client: &Client, Batch { tasks, files, .. }: Batch, turn: Turn) -> Result<Vec<TaskInput>, Failure> {
    if tasks.iter().all(|task| task.names.is_empty()) {
        return Ok(tasks.into_iter().map(|task| task.input).collect());
    }
    let stored = Mutex::new((files.store(client, Some(turn)).await?, SystemTime::now()));
    let directory = Arc::new(StoredBatch { files, stored });
    let with_files = |BatchedTask { input, names }| {
        let sent = (!names.is_empty()).then(|| Sent { directory: Arc::clone(&directory), names });
        TaskInput { sent, ..input }
    };
    Ok(tasks.into_iter().map(with_files).collect())
}

/// Starts work that may block. It stops when the result is dropped, and the program does not wait for it at its end.
fn on_thread<T: Send + 'static>(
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
