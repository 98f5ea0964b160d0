//! Stores the node's identity, its known members, its job records and blobs on its disk.
//!
//! One thread has the database. Callers give it a [`Commit`] and do not wait. When the commit is on the disk, the
//! thread reports a [`CommitDone`].
//!
//! - A commit is written as a whole or not at all.
//! - If a [`CommitDone`] has no error, the commit survives a crash of the process and of the machine.
//! - A record that the disk has changed is noticed by its checksum, because SQLite does not notice such changes. The
//!   record is quarantined and named. Another replica has a copy. A damaged record never prevents a start, and never
//!   harms other records.
//! - If the disk is full, the commit fails and changes nothing. The next commit may succeed.
//! - After any other failed write, the store writes nothing more. If the kernel has failed to sync a page, it may
//!   report success for the same page the next time (Rebello et al., "Can Applications Recover from fsync Failures?",
//!   2020).
//!
//! All stored records are also in the memory of the `Peer`. So the store reads them once, at the start, and then only
//! writes. Blobs are not in memory. A [`BlobReader`] reads them. The store does not know
//! what a record means, or which other nodes have it.

mod blob_files;
mod database;
mod disk_reserve;
mod envelope;
#[cfg(test)]
mod tests;
mod unpacking;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, TrySendError, sync_channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

use flockwork_model::blob::{Blob, BlobId, BlobRef};
use flockwork_model::commit::Commit;
use flockwork_model::id::{Generation, NodeId, ObjectId};
use flockwork_model::member::NodeInfo;
use flockwork_model::packed::PackedRecord;
use flockwork_model::time::Timestamp;
use flockwork_model::wire::BLOB_PART_BYTES;

use crate::log::{error, warn};
use blob_files::{BlobFiles, MIN_FILE_BYTES};
use database::Database;
pub use database::lock_dir;
pub use disk_reserve::is_reserve_low;

/// Why a data directory cannot be used. Nothing in it was changed.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// Another process uses the directory.
    #[error("the data directory {} is in use by another node{holder}: give each node its own", dir.display())]
    InUse {
        /// The data directory.
        dir: PathBuf,
        /// " (process 17)" if the process is known, otherwise empty.
        holder: String,
    },
    /// A newer version of flockwork has written the database.
    #[error(
        "{} was written by a newer flockwork (it has schema {found}, this version reads up to {known}): \
         start the newer version, or move the directory away to start as a new node", path.display()
    )]
    Newer {
        /// The database file.
        path: PathBuf,
        /// The schema number of the database.
        found: i64,
        /// The newest schema number that this program can read.
        known: i64,
    },
    /// The database is damaged, or belongs to another program.
    #[error(
        "{} cannot be used: {reason}. Move the directory {} away and start again: the node will come back \
         with a new id and get its records from other replicas", path.display(), dir.display()
    )]
    Damaged {
        /// The data directory.
        dir: PathBuf,
        /// The database file.
        path: PathBuf,
        /// The error in the database.
        reason: String,
    },
    /// The disk is too full to record even the start of the node.
    #[error("the disk or the quota for {} is full: free some space and start again", dir.display())]
    Full {
        /// The data directory.
        dir: PathBuf,
    },
    /// The operating system returned an error.
    #[error("cannot {doing} {}: {reason}", path.display())]
    Refused {
        /// The action that failed, for example "open the database".
        doing: &'static str,
        /// The file or directory that the action was for.
        path: PathBuf,
        /// The error of the operating system.
        reason: String,
    },
}

/// Why a commit is not on the disk. No part of it is.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CommitError {
    /// The disk or the quota is full. The store accepts further commits, and they may succeed.
    #[error("the disk is full: {0}")]
    Full(String),
    /// A write has failed, so earlier writes may be lost although the disk reported success. The store accepts no
    /// further commits, and the node must stop.
    #[error("writing to the data directory has failed: {0}")]
    Fatal(String),
}

/// The result of a commit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommitDone {
    /// The number of the commit.
    pub number: u64,
    /// `Ok` if the commit is on the disk.
    pub result: Result<(), CommitError>,
}

/// The identity of this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// A random id from the first start. It stays the same as long as the data directory exists.
    pub node: NodeId,
    /// The latest name that the node was given.
    pub name: Option<String>,
    /// The generation of this run. It is already on the disk, so no later run will get it again.
    pub generation: Generation,
    /// The cluster address of the last run that called [`Store::set_cluster_addr`].
    pub last_cluster_addr: Option<SocketAddr>,
}

/// A record that was quarantined because it is damaged or invalid.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DamagedRecord {
    /// The id of its job. `None` if the id is damaged too.
    pub id: Option<ObjectId>,
    /// The error in the record.
    pub reason: String,
}

/// The content of the store at the start of the node.
#[derive(Debug, Clone, PartialEq)]
pub struct Loaded {
    /// The identity of this node.
    pub identity: Identity,
    /// Every valid record.
    pub records: Vec<PackedRecord>,
    /// For records that wait for a time to pass: since when this node has known them, by its own clock.
    pub known_at: BTreeMap<ObjectId, Timestamp>,
    /// Every stored blob. The blobs are read and checked only when they are needed.
    pub blobs: Vec<BlobRef>,
    /// The members in the latest commit that contained members.
    pub members: Vec<NodeInfo>,
    /// Records that were quarantined in this start.
    pub damaged: Vec<DamagedRecord>,
    /// Whether the last process did not close the store: it was killed, or its machine crashed.
    pub was_running: bool,
}

/// Where a node and the other members were when it last ran.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct LastAddresses {
    /// The cluster address of the node.
    pub own: Option<SocketAddr>,
    /// The cluster addresses of the other members.
    pub members: Vec<SocketAddr>,
}

impl LastAddresses {
    /// Reads them from the data directory of a node that does not run. `None` if no node has run there, or if the store
    /// cannot be read; [`Store::open`] then gives the reason.
    pub fn read(dir: &Path) -> Option<Self> {
        database::last_addresses(dir)
    }
}

/// The version of the database that this release writes.
pub const SCHEMA: usize = database::MIGRATIONS.len();

/// The number of commits that may wait. The `Peer` waits for one commit before it sends the next, so this is a reserve.
const MAX_WAITING_COMMITS: usize = 4;

/// The largest blob. At most this much memory is reserved before a blob is read.
const MAX_BLOB_BYTES: usize = flockwork_model::blob::MAX_CHECKPOINT_BYTES as usize;

/// How long the store waits without a commit before it shortens the log and frees disk space.
const IDLE_DELAY: Duration = Duration::from_secs(1);

/// The shortest time between two such clean-ups. Each needs two syncs, and a node with few slots is idle after every task.
const CLEAN_UP_INTERVAL: Duration = Duration::from_secs(15);
/// A commit that deletes so many records and blobs ends that time, as does a full disk.
const MANY_DELETIONS: usize = 32;
/// After an erasure, the next one waits this many times as long as it took, and at most [`CLEAN_UP_INTERVAL`].
const ERASURE_PAUSE_FACTOR: u32 = 50;
/// A slower commit is logged, because every submit waits for it.
const SLOW_COMMIT: Duration = Duration::from_secs(1);

/// The number of blob parts that may be read at a time. Other readers wait.
const MAX_READS: usize = 16;

/// A task for the store's thread.
#[derive(Debug)]
enum StoreTask {
    Commit(Commit),
    SetClusterAddr(SocketAddr),
    SetName(String),
    KeepReserve(u64),
    EraseDeleted(OwnedSemaphorePermit),
    ReadBlob {
        id: BlobId,
        part: u32,
        answer: oneshot::Sender<BlobRead>,
        /// Limits the number of reads. It is held until the read is done, even if the caller has stopped waiting.
        permit: OwnedSemaphorePermit,
    },
    /// Closes the store after all earlier tasks. Later reads fail with [`BlobError::Closed`].
    Close,
}

/// The result of reading a part of a blob.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BlobRead {
    /// The bytes of the part.
    Part(Bytes),
    /// The blob is not stored, or has no such part.
    Absent,
    /// The part is damaged. The store has removed the blob from its index.
    Damaged,
}

/// Why a stored blob cannot be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum BlobError {
    /// The blob is not stored on this node.
    #[error("this node does not have the blob")]
    Absent,
    /// The blob is damaged on the disk.
    #[error("the blob is damaged on this node's disk")]
    Damaged,
    /// The store is closed.
    #[error("this node is shutting down")]
    Closed,
}

/// Reads blobs from the store. Cheap to clone. After the store is closed, all reads fail with [`BlobError::Closed`].
#[derive(Debug, Clone)]
pub struct BlobReader {
    queue: SyncSender<StoreTask>,
    files: BlobFiles,
    reading: Arc<Semaphore>,
    damaged: mpsc::UnboundedSender<BlobId>,
}

/// The open store. Dropping it has the same effect as [`close`](Self::close).
#[derive(Debug)]
pub struct Store {
    work: SyncSender<StoreTask>,
    files: BlobFiles,
    reading: Arc<Semaphore>,
    /// The one place in the queue for [`StoreTask::EraseDeleted`].
    erasing: Arc<Semaphore>,
    thread: Option<JoinHandle<()>>,
    reserved_bytes: u64,
}

impl Store {
    /// Opens the store in `dir`, creates missing files, and reads all records. If `name` is given, it is stored as the
    /// node's name. `done` is called once for every commit. It runs on the store's own thread and must not block.
    ///
    /// # Errors
    /// The directory is in use, full, not accessible, damaged, or written by a newer version.
    pub fn open(
        dir: &Path,
        name: Option<&str>,
        now: Timestamp,
        done: impl Fn(CommitDone) + Send + 'static,
    ) -> Result<(Self, Loaded), StoreError> {
        let (database, loaded) = Database::open(dir, name, now)?;
        let files = database.files.clone();
        let (work, tasks) = sync_channel(MAX_WAITING_COMMITS + MAX_READS + 3);
        // The last run may have ended between a removal and its erasure.
        let erase_at = loaded.identity.last_cluster_addr.map(|_| Instant::now() + CLEAN_UP_INTERVAL);
        let thread = std::thread::Builder::new()
            .name("store".to_owned())
            .spawn(move || {
                crate::priority::raise_io_of_this_thread();
                run_tasks(database, &tasks, erase_at, done);
            })
            .map_err(|error| StoreError::Refused {
                doing: "start the thread that writes to",
                path: dir.to_owned(),
                reason: error.to_string(),
            })?;
        let [reading, erasing] = [MAX_READS, 1].map(|permits| Arc::new(Semaphore::new(permits)));
        Ok((Self { work, files, reading, erasing, thread: Some(thread), reserved_bytes: 0 }, loaded))
    }

    /// Queues a commit and returns at once. The result is passed to the function `done` that [`open`](Self::open) was
    /// given.
    ///
    /// # Errors
    /// [`CommitError::Fatal`] if the store's thread has ended, or if too many commits are waiting. Then `done` is not
    /// called.
    pub fn commit(&self, commit: Commit) -> Result<(), CommitError> {
        self.work.try_send(StoreTask::Commit(commit)).map_err(|refused| {
            CommitError::Fatal(match refused {
                TrySendError::Full(_) => "too many commits are waiting".to_owned(),
                TrySendError::Disconnected(_) => "the store's thread has ended".to_owned(),
            })
        })
    }

    /// Stores the cluster address of this run. The next start finds it in its [`Identity`].
    pub fn set_cluster_addr(&self, addr: SocketAddr) {
        // Called at the start, when the queue is empty. If the store is closed, the address is not needed.
        let _ = self.work.try_send(StoreTask::SetClusterAddr(addr));
    }

    /// Stores the name of the node. The next start finds it in its [`Identity`].
    pub fn set_name(&self, name: String) {
        // A name changes seldom, and the queue has room for that. If the store is closed, the name is not needed.
        let _ = self.work.try_send(StoreTask::SetName(name));
    }

    /// Erases the bytes of deleted records and blobs within seconds. The commit of a removal does that by itself.
    pub fn erase_deleted(&self) {
        if let Ok(permit) = Arc::clone(&self.erasing).try_acquire_owned() {
            let _ = self.work.try_send(StoreTask::EraseDeleted(permit));
        }
    }

    /// Keeps some disk space for the database from now on, so that commits succeed while a job fills the disk.
    pub fn keep_reserve(&mut self) {
        self.reserve(disk_reserve::LARGE_RESERVE_BYTES);
    }

    /// Keeps enough disk space to read and to remove jobs on a full disk.
    pub fn keep_small_reserve(&mut self) {
        self.reserve(disk_reserve::SMALL_RESERVE_BYTES);
    }

    fn reserve(&mut self, bytes: u64) {
        // The queue has a place for each of the two sizes.
        if self.reserved_bytes < bytes && self.work.try_send(StoreTask::KeepReserve(bytes)).is_ok() {
            self.reserved_bytes = bytes;
        }
    }

    /// Whether the commit of this blob needs no space for its bytes.
    pub fn is_staged(&self, id: BlobId) -> bool {
        self.files.has(id)
    }

    /// Creates a reader for blobs. It sends the ids of damaged blobs to `damaged`.
    pub fn blob_reader(&self, damaged: mpsc::UnboundedSender<BlobId>) -> BlobReader {
        BlobReader { queue: self.work.clone(), files: self.files.clone(), reading: Arc::clone(&self.reading), damaged }
    }

    /// Finishes all queued tasks, records that the node stopped properly, and unlocks the directory. Blocks until this
    /// is done.
    pub fn close(self) {
        drop(self);
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        self.reading.close();
        // Without a thread, there is nothing to close.
        let _ = self.work.send(StoreTask::Close);
        if self.thread.take().is_some_and(|thread| thread.join().is_err()) {
            error!("the store's thread panicked; the next start will check the database");
        }
    }
}

impl BlobReader {
    /// Writes a large blob to the disk, so that its commit is quick. Without a commit, it goes with the returned value.
    ///
    /// After an error the blob is returned as it is, and its commit meets that error.
    pub async fn stage(&self, blob: Blob) -> Blob {
        if blob.size() < MIN_FILE_BYTES {
            return blob;
        }
        let (files, written) = (self.files.clone(), blob.clone());
        match tokio::task::spawn_blocking(move || files.stage(&written)).await {
            Ok(Ok(pin)) => blob.with_guard(pin),
            Ok(Err(_)) | Err(_) => blob,
        }
    }

    /// Whether a large blob is on the disk. Its bytes are not checked.
    pub fn has_file(&self, id: BlobId) -> bool {
        self.files.has(id)
    }

    /// Whether a large blob is known to be undamaged without another read.
    pub async fn was_checked(&self, blob: BlobRef) -> bool {
        self.files.has(blob.id) && self.read_file(blob.id, move |files| Ok(files.was_checked(blob))).await == Ok(true)
    }

    async fn read_file<T: Send + 'static>(
        &self,
        id: BlobId,
        read: impl FnOnce(BlobFiles) -> std::io::Result<T> + Send + 'static,
    ) -> Result<T, BlobError> {
        let (files, _permit) = (self.files.clone(), self.reading.acquire().await.map_err(|_| BlobError::Closed)?);
        tokio::task::spawn_blocking(move || read(files)).await.map_err(|_| BlobError::Closed)?.map_err(|error| {
            if matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE | libc::ENOMEM)) {
                return BlobError::Closed;
            }
            if !self.files.mark_damaged(id, &error) {
                return BlobError::Absent;
            }
            let _ = self.damaged.send(id);
            BlobError::Damaged
        })
    }

    /// Reads part `part` of a blob, counted from 0. Each part except the last has [`BLOB_PART_BYTES`] bytes.
    ///
    /// # Errors
    /// There is no such part, the part is damaged, or the store is closed.
    pub async fn read_part(&self, id: BlobId, part: u32) -> Result<Bytes, BlobError> {
        if self.files.has(id) {
            let length = BLOB_PART_BYTES as u64;
            let bytes = self.read_file(id, move |files| files.read(id, u64::from(part) * length, length)).await?;
            return if bytes.is_empty() { Err(BlobError::Absent) } else { Ok(bytes.into()) };
        }
        let permit = Arc::clone(&self.reading).acquire_owned().await.map_err(|_| BlobError::Closed)?;
        let (answer, answered) = oneshot::channel();
        // The queue always has space for a read that has a permit.
        self.queue.try_send(StoreTask::ReadBlob { id, part, answer, permit }).map_err(|_| BlobError::Closed)?;
        match answered.await.map_err(|_| BlobError::Closed)? {
            BlobRead::Part(bytes) => Ok(bytes),
            BlobRead::Absent => Err(BlobError::Absent),
            BlobRead::Damaged => {
                // The node loop, which would fetch a new copy, may have ended.
                let _ = self.damaged.send(id);
                Err(BlobError::Damaged)
            }
        }
    }

    /// Reads a whole blob.
    ///
    /// # Errors
    /// The same as those of [`read_part`](Self::read_part).
    pub async fn read(&self, blob: BlobRef) -> Result<Blob, BlobError> {
        if self.files.has(blob.id) {
            let read = move |files: BlobFiles| files.read_checked(blob.id, MAX_BLOB_BYTES as u64);
            return self.read_file(blob.id, read).await;
        }
        let mut bytes = Vec::with_capacity(usize::try_from(blob.size).unwrap_or(0).min(MAX_BLOB_BYTES));
        for part in 0..parts_of(blob) {
            bytes.extend_from_slice(&self.read_part(blob.id, part).await?);
        }
        let read = Blob::new(bytes);
        if read.reference() == blob { Ok(read) } else { Err(BlobError::Damaged) }
    }
}

/// The number of parts of a blob. An empty blob has one part.
pub fn parts_of(blob: BlobRef) -> u32 {
    u32::try_from(blob.size.div_ceil(BLOB_PART_BYTES as u64).max(1)).unwrap_or(u32::MAX)
}

/// Runs on the store's thread until the store is closed.
fn run_tasks(
    mut database: Database,
    tasks: &Receiver<StoreTask>,
    mut erase_at: Option<Instant>,
    done: impl Fn(CommitDone),
) {
    let mut clean_up_from = Instant::now();
    let mut erase_from = Instant::now();
    loop {
        let now = Instant::now();
        if erase_at.is_some_and(|at| at <= now) {
            erase_at = (!database.erase_deleted()).then(|| now + CLEAN_UP_INTERVAL);
            erase_from = Instant::now() + (now.elapsed() * ERASURE_PAUSE_FACTOR).min(CLEAN_UP_INTERVAL);
        }
        let clean_up_at = (!database.is_clean()).then(|| clean_up_from.max(now + IDLE_DELAY));
        let next = match clean_up_at.into_iter().chain(erase_at).min() {
            Some(at) => tasks.recv_timeout(at.saturating_duration_since(now)),
            None => tasks.recv().map_err(RecvTimeoutError::from),
        };
        // One `rm` leads to several commits, which should share an erasure.
        let soon = || erase_at.into_iter().chain([erase_from.max(Instant::now() + IDLE_DELAY)]).min();
        match next {
            Ok(StoreTask::ReadBlob { id, part, answer, permit }) => {
                // The caller may have stopped waiting.
                let _ = answer.send(database.read_blob(id, part));
                drop(permit);
            }
            Ok(StoreTask::SetClusterAddr(addr)) => database.set_cluster_addr(addr),
            Ok(StoreTask::SetName(name)) => database.set_name(name),
            Ok(StoreTask::KeepReserve(bytes)) => database.keep_reserve(bytes),
            Ok(StoreTask::EraseDeleted(_permit)) => erase_at = soon(),
            Ok(StoreTask::Close) => break,
            Ok(StoreTask::Commit(commit)) => {
                let begun = Instant::now();
                let result = database.commit(&commit);
                let took = begun.elapsed();
                if took > SLOW_COMMIT {
                    warn!(number = commit.number, records = commit.put.len(), ?took, "a commit was slow");
                }
                if result.is_err() || commit.delete.len() + commit.drop_blobs.len() >= MANY_DELETIONS {
                    clean_up_from = begun;
                }
                if commit.put.iter().any(|job| job.is_removed() || (job.tombstone.is_some() && job.is_freed())) {
                    erase_at = soon();
                }
                done(CommitDone { number: commit.number, result });
                database.after_commit();
            }
            Err(RecvTimeoutError::Timeout) if erase_at.is_some_and(|at| at <= Instant::now()) => {}
            Err(RecvTimeoutError::Timeout) => {
                database.clean_up();
                if database.is_clean() {
                    clean_up_from = Instant::now() + CLEAN_UP_INTERVAL;
                }
            }
            Err(RecvTimeoutError::Disconnected) => break,
        }
    }
    database.close();
}
