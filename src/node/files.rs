//! Stores whole files in the cluster, and reads them from any node.
//!
//! A file is split into pieces. Each piece is stored on the replicas of its own partition, as `model/file.rs` explains.
//! Only a few pieces are in memory at a time.

mod directories;
mod inputs;
mod packs;
mod promises;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::sync::Semaphore;

use super::handle::Handle;
use flockwork_executor::{FileReader, FileStore, JobInputs};
use flockwork_io::log::warn;
use flockwork_io::per_client::Semaphores;
use flockwork_model::blob::Blob;
use flockwork_model::file::{FileContent, FileRef, MAX_PIECES, PIECE_BYTES};
use flockwork_model::id::{JobIdPrefix, NodeId, ObjectId};
use flockwork_model::job::Job;
use flockwork_model::member::{MemberState, majority_in_reach};
use flockwork_model::part_time::full_time_members;
use flockwork_model::request::{ErrorCause, ErrorCode, JobSnapshot, Receipt, Request, RequestError, Response};
use flockwork_model::stored::{Contents, DirectoryBody, FileRequest, MAX_JOB_PATHS, Purpose, TimeOrder};
use flockwork_model::time::Timestamp;
use flockwork_protocol::ring::majority;

/// The number of pieces of one file that are stored or read at the same time.
pub const MAX_PARALLEL_PIECES: usize = 4;

/// The initial size of the buffer for a piece. Each doubling copies the bytes, so a large buffer grows to a piece at once.
const FIRST_READ_BYTES: usize = 8 << 10;
const MAX_DOUBLED_BYTES: usize = 512 << 10;

/// The number of records that are requested at the same time. Each can be a heavy one.
const MAX_PARALLEL_LOOKUPS: usize = 32;

/// The same for the inputs of all jobs of one person with a token. So the lookups of others wait behind few heavy ones.
const MAX_PARALLEL_LOOKUPS_OF_PERSON: usize = 4;

/// How often a later piece of a file is stored again after a refusal, and the pause before that.
const PIECE_RETRIES: usize = 5;
const PIECE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// For so long after its submit, a job waits for an input that an absent member may have. A client that changes its node
/// during an upload can have stored the input on the other side of a network partition.
const ABSENT_INPUT_TIMEOUT: Duration = Duration::from_secs(120);

/// A file whose promise lasts so long counts as existing, without a look at its record.
const MIN_PROMISE: Duration = Duration::from_secs(5);

/// A directory, its list of parts, a file, and a piece.
const MAX_DEPTH: usize = 4;

/// Stores and reads files. Cheap to clone. Clones share their limit of parallel requests.
#[derive(Debug, Clone)]
pub struct ClusterFiles {
    handle: Handle,
    lookups: Arc<Semaphore>,
    lookups_of_people: Arc<Semaphores<String>>,
    /// Allows one page of tasks in memory at a time.
    task_list: Arc<Semaphore>,
    task_lists_of_people: Arc<Semaphores<String>>,
    recent: Arc<Mutex<directories::Recent>>,
    purpose: Purpose,
    stored_bytes: Arc<AtomicU64>,
    /// Whether a record got fewer copies than wanted.
    lacks_copies: Arc<AtomicBool>,
    /// Whether a part-time node that is cut off stores a file when it is back, instead of failing.
    outlasts_absence: bool,
    /// Until then, a read waits for a file that is not found, but may exist.
    awaits_files_until: Option<Timestamp>,
    /// Pieces that the caller knows to be stored. They are not sent again.
    known_pieces: Arc<BTreeSet<ObjectId>>,
}

impl ClusterFiles {
    /// Uses the node behind `handle`.
    pub fn new(handle: Handle) -> Self {
        Self {
            handle,
            lookups: Arc::new(Semaphore::new(MAX_PARALLEL_LOOKUPS)),
            lookups_of_people: Arc::default(),
            task_lists_of_people: Arc::default(),
            task_list: Arc::new(Semaphore::new(1)),
            recent: Arc::default(),
            purpose: Purpose::Upload,
            stored_bytes: Arc::default(),
            lacks_copies: Arc::default(),
            outlasts_absence: false,
            awaits_files_until: None,
            known_pieces: Arc::default(),
        }
    }

    /// Returns a clone that shares only the recently read directories. `handle` must belong to the same node.
    #[must_use]
    pub fn with_own_limits(&self, handle: Handle) -> Self {
        Self { recent: Arc::clone(&self.recent), ..Self::new(handle) }
    }

    /// Stores all further files for this purpose.
    #[must_use]
    pub fn with_purpose(self, purpose: Purpose) -> Self {
        Self { purpose, ..self }
    }

    /// Returns a clone that uses the limits of the job's owner.
    fn for_job(&self, inputs: &JobInputs) -> Self {
        let Some(person) = &inputs.submitted_by else { return self.clone() };
        let lookups = self.lookups_of_people.get(person.clone(), MAX_PARALLEL_LOOKUPS_OF_PERSON);
        Self { lookups, task_list: self.task_lists_of_people.get(person.clone(), 1), ..self.clone() }
    }

    /// Reads a job whose files another job gets.
    async fn look_up_source(&self, id: ObjectId) -> Result<JobSnapshot, RequestError> {
        let _turn = self.lookups.acquire().await;
        self.handle.job_to_read(JobIdPrefix::from(id)).await
    }

    async fn look_up(&self, id: ObjectId) -> Result<JobSnapshot, RequestError> {
        let _turn = self.lookups.acquire().await;
        self.handle.job(JobIdPrefix::from(id)).await
    }

    /// Stores a file. It is kept for a day, and longer while a job refers to it.
    ///
    /// # Errors
    /// The content cannot be read, is too large, or no node could store a piece of it.
    pub async fn store(&self, content: impl AsyncRead + Send + Unpin) -> Result<FileRef, RequestError> {
        let pieces = stream::try_unfold(content, |mut content| async move {
            let piece = read_piece(&mut content).await.map_err(unreadable)?;
            Ok((piece.size() > 0).then_some((piece, content)))
        });
        // The check of the whole file refuses this number of pieces.
        let storing = pieces
            .take(MAX_PIECES + 1)
            .enumerate()
            .map(|(at, piece)| piece.map(|piece| self.store_piece(piece, at > 0)));
        // A client keeps the link busy with several requests. In a save, half of the pieces wait for their copies.
        let window =
            if matches!(self.purpose, Purpose::Save(_)) { 2 * MAX_PARALLEL_PIECES } else { MAX_PARALLEL_PIECES };
        let mut pieces: Vec<FileRef> = storing.try_buffered(window).try_collect().await?;
        match pieces.len() {
            0 => {
                let empty = Blob::new(Vec::new());
                self.store_part(FileContent::Piece(empty.reference()), Some(empty)).await
            }
            1 => Ok(pieces.remove(0)),
            _ => self.store_part(FileContent::Pieces(pieces), None).await,
        }
    }

    /// After the first piece, a disk that is behind for a moment must not make the whole file begin again.
    async fn store_piece(&self, piece: Blob, is_patient: bool) -> Result<FileRef, RequestError> {
        let reference = FileContent::Piece(piece.reference()).reference();
        if self.known_pieces.contains(&reference.id) {
            return Ok(reference);
        }
        let store = || self.store_part(FileContent::Piece(piece.reference()), Some(piece.clone()));
        for _ in 0..if is_patient { PIECE_RETRIES } else { 0 } {
            match store().await {
                Err(error) if matches!(error.code, ErrorCode::Full | ErrorCode::SlowDown) => {
                    tokio::time::sleep(PIECE_RETRY_DELAY).await;
                }
                stored => return stored,
            }
        }
        store().await
    }

    pub async fn store_part(&self, content: FileContent, blob: Option<Blob>) -> Result<FileRef, RequestError> {
        self.store_record(content, blob, None, Vec::new()).await
    }

    async fn store_record(
        &self,
        content: FileContent,
        blob: Option<Blob>,
        time_order: Option<TimeOrder>,
        packs: Vec<FileRef>,
    ) -> Result<FileRef, RequestError> {
        let (stored, bytes, request) = (
            content.reference(),
            blob.as_ref().map_or(0, Blob::size),
            FileRequest { purpose: self.purpose, time_order, packs, is_repeated: false },
        );
        let begun = flockwork_io::clock::wall();
        let receipt = if self.outlasts_absence {
            self.store_when_in_reach(content, blob, request).await?
        } else {
            self.handle.store_file(content, blob, request).await?
        };
        if let Purpose::Read(seconds) = self.purpose {
            let until = begun + Duration::from_secs(seconds.into()).min(self.retention());
            self.recent.lock().promises.note(stored.id, until);
        }
        // The receipt wants no copies on replicas that are down.
        let placement = &self.handle.snapshot().placement;
        let wanted = majority(placement.preference_list(placement.partition_of(stored.id)).len());
        if receipt.stored < wanted && !self.lacks_copies.swap(true, Ordering::Relaxed) {
            warn!(copies = receipt.stored, wanted, "a file is stored with too few copies");
        }
        self.stored_bytes.fetch_add(bytes, Ordering::Relaxed);
        Ok(stored)
    }

    /// Stores a part of a file, and tries again when a majority is in reach if that failed without one.
    async fn store_when_in_reach(
        &self,
        content: FileContent,
        blob: Option<Blob>,
        request: FileRequest,
    ) -> Result<Receipt, RequestError> {
        let mut snapshots = self.handle.snapshots();
        loop {
            let had_majority = majority_in_reach(&snapshots.borrow_and_update().view);
            let error = match self.handle.store_file(content.clone(), blob.clone(), request.clone()).await {
                Err(error) if error.code == ErrorCode::Unavailable => error,
                stored => return stored,
            };
            let is_cut_off = !had_majority || !majority_in_reach(&self.handle.fresh_snapshot().await?.view);
            if !is_cut_off || snapshots.wait_for(|snapshot| majority_in_reach(&snapshot.view)).await.is_err() {
                return Err(error);
            }
        }
    }

    /// Reads the list of a stored file's parts, and the nodes that have this record.
    ///
    /// # Errors
    /// There is no such file, or no node that has it can be reached.
    pub async fn content(&self, file: FileRef) -> Result<(FileContent, Vec<NodeId>), RequestError> {
        let (record, holders) = self.record(file).await?;
        Ok((record.submission.file.as_deref().cloned().ok_or_else(no_such_file)?, holders))
    }

    /// Reads the record of a file that is not freed. The first of the nodes has answered.
    async fn record(&self, file: FileRef) -> Result<(Arc<Job>, Vec<NodeId>), RequestError> {
        match self.look_up(file.id).await {
            Ok(found) if found.record.is_freed() => self.find_copy(file).await.map_err(|_| {
                let message = "the stored file was deleted, by `flockwork rm` or by a newer checkpoint";
                RequestError::new(ErrorCode::NotFound, message).with_cause(ErrorCause::FreedFile)
            }),
            Ok(found) if found.record.is_file() => {
                let others = found.replicas.iter().map(|(node, _)| *node).filter(|node| *node != found.by);
                let holders = [found.by].into_iter().chain(others).collect();
                self.note_promise(&found.record);
                Ok((found.record, holders))
            }
            Ok(_) => Err(no_such_file()),
            Err(error) if error.code == ErrorCode::NotFound => self.await_copy(file).await,
            Err(error) => Err(error),
        }
    }

    /// Saves later lookups of a file that is not freed.
    #[doc(hidden)]
    pub fn note_promise(&self, record: &Job) {
        if let Some(until) = record.promised_until() {
            self.recent.lock().promises.note(record.id, until);
        }
    }

    /// Returns the error of a lookup of the file.
    async fn check_existence(&self, file: FileRef) -> Result<(), RequestError> {
        let is_promised = self.recent.lock().promises.covers(file.id, MIN_PROMISE);
        if is_promised { Ok(()) } else { self.record(file).await.map(drop) }
    }

    /// Makes sure that a client may rely on a file for `time`, if necessary by a use with this purpose. Its parts then stay too,
    /// unless they belong to a checkpoint.
    ///
    /// # Errors
    /// There is no such file, or no node that has it can be reached.
    pub async fn promise(&self, file: FileRef, time: Duration, purpose: Purpose) -> Result<(), RequestError> {
        if self.recent.lock().promises.covers(file.id, time) {
            return Ok(());
        }
        let (record, holders) = self.record(file).await?;
        if record.promised_until() < Some(flockwork_io::clock::wall() + time) {
            self.add_use(&record, holders, purpose).await?;
        }
        Ok(())
    }

    /// Returns whether the use has as many copies as it should.
    async fn add_use(&self, record: &Job, holders: Vec<NodeId>, purpose: Purpose) -> Result<bool, RequestError> {
        let request = FileRequest { purpose, ..FileRequest::default() };
        // The owner has the record, unless its disk is full.
        let receipt = match self.handle.use_file(None, record.id, request.clone()).await {
            Err(error) if error.code == ErrorCode::NotFound => {
                self.handle.use_file(holders.first().copied(), record.id, request).await
            }
            added => added,
        };
        receipt
            .map(|receipt| receipt.stored >= receipt.wanted)
            .map_err(|error| if error.code == ErrorCode::NotFound { no_such_file() } else { error })
    }

    async fn hold_all(&self, file: FileRef, purpose: Purpose) -> Result<bool, RequestError> {
        let (mut level, mut has_copies) = (BTreeSet::from([file]), true);
        let patience = self.handle.patience();
        for depth in 0..MAX_DEPTH {
            let hold = |file| async move {
                // Each part may wait as long as in its upload. One limit for all would fail large files on slow disks.
                let files = Self { handle: self.handle.with_patience(patience), ..self.clone() };
                let (record, holders) = files.record(file).await?;
                let is_copied = files.add_use(&record, holders, purpose).await?;
                Ok::<_, RequestError>((is_copied, self.places_in(&record).await, record))
            };
            let mut held = stream::iter(std::mem::take(&mut level)).map(hold).buffer_unordered(MAX_PARALLEL_LOOKUPS);
            while let Some((is_copied, places, record)) = held.try_next().await? {
                has_copies &= is_copied;
                let is_nested =
                    depth > 0 && matches!(record.submission.file.as_deref(), Some(FileContent::Directory(_)));
                let parts = record.submission.file.iter().filter(|_| !is_nested).flat_map(|content| content.parts());
                level.extend(parts.map(|part| places.get(&part.id).map_or(part, |place| place.pack)));
                if level.len() > MAX_JOB_PATHS {
                    return Err(RequestError::new(ErrorCode::TooLarge, "the directory has too many pieces"));
                }
            }
        }
        Ok(has_copies)
    }

    /// Searches a file that its owner does not have. An owner with a full disk refuses files, and others store them.
    async fn find_copy(&self, file: FileRef) -> Result<(Arc<Job>, Vec<NodeId>), RequestError> {
        for node in self.handle.snapshot().possible_holders(file.id) {
            let answer = self.handle.request_from(node, Request::Copy(file.id.into())).await;
            if let Ok(Response::Copy(Some(record))) = answer
                && record.is_file()
                && !record.is_freed()
            {
                return Ok((record, vec![node]));
            }
        }
        Err(no_such_file())
    }

    async fn await_copy(&self, file: FileRef) -> Result<(Arc<Job>, Vec<NodeId>), RequestError> {
        loop {
            let found = self.find_copy(file).await;
            let has_time = self.awaits_files_until > Some(flockwork_io::clock::wall());
            if found.is_ok() || !has_time || self.is_surely_missing(file).await {
                return found;
            }
            tokio::time::sleep(PIECE_RETRY_DELAY).await;
        }
    }

    /// Whether all nodes are alive that can have the file, as far as this node knows.
    pub fn are_holders_alive(&self, file: FileRef) -> bool {
        let snapshot = self.handle.snapshot();
        let is_alive = |node| snapshot.view.get(&node).is_some_and(|member| member.state == MemberState::Alive);
        snapshot.possible_holders(file.id).into_iter().all(is_alive)
    }

    /// Whether each full-time member has answered that it lacks the file. A member that is down may have stored it meanwhile.
    pub async fn is_surely_missing(&self, file: FileRef) -> bool {
        let snapshot = self.handle.snapshot();
        let members = full_time_members(&snapshot.view);
        let members: Vec<(NodeId, bool)> = members.map(|member| (member.info.node, member.is_live())).collect();
        if members.iter().any(|(_, is_live)| !is_live) {
            return false;
        }
        let answers =
            stream::iter(members).map(|(node, _)| self.handle.request_from(node, Request::Copy(file.id.into())));
        let lacks_it = |answer| {
            std::future::ready(
                matches!(answer, Ok(Response::Copy(copy)) if copy.as_ref().is_none_or(|it| it.is_freed())),
            )
        };
        answers.buffer_unordered(MAX_PARALLEL_LOOKUPS).all(lacks_it).await
    }

    /// Reads a file from `offset` on, in parts of up to 4 MiB.
    ///
    /// # Errors
    /// There is no such file, it is a directory, or no node that has it can be reached.
    pub async fn read(
        &self,
        file: FileRef,
        offset: u64,
    ) -> Result<impl Stream<Item = Result<Bytes, RequestError>> + Send + 'static + use<>, RequestError> {
        let (content, nodes) = self.content(file).await?;
        let (first, pieces) = match content {
            FileContent::Piece(blob) => (Some(self.handle.read_piece(blob, nodes).await?.bytes().clone()), Vec::new()),
            FileContent::Pieces(pieces) => (None, pieces),
            FileContent::Directory(_) => {
                return Err(RequestError::new(ErrorCode::Conflict, "this is a directory, not a file"));
            }
        };
        let this = self.clone();
        let skipped = usize::try_from(offset / PIECE_BYTES as u64).unwrap_or(usize::MAX);
        let skipped = if first.is_some() { 0 } else { skipped };
        let rest = offset - skipped as u64 * PIECE_BYTES as u64;
        let reading = stream::iter(pieces.into_iter().skip(skipped)).map(move |piece| {
            let this = this.clone();
            async move { this.read_piece(piece).await }
        });
        let all = stream::iter(first.map(Ok)).chain(reading.buffered(MAX_PARALLEL_PIECES));
        Ok(all.enumerate().map(move |(at, part)| {
            let begin = if at == 0 { usize::try_from(rest).unwrap_or(usize::MAX) } else { 0 };
            part.map(|bytes| bytes.slice(begin.min(bytes.len())..))
        }))
    }

    /// Reads one piece of a file.
    ///
    /// # Errors
    /// There is no such piece, or no node that has it can be reached.
    pub async fn read_piece(&self, piece: FileRef) -> Result<Bytes, RequestError> {
        let (content, nodes) = self.content(piece).await?;
        let FileContent::Piece(blob) = content else { return Err(no_such_file()) };
        Ok(self.handle.read_piece(blob, nodes).await?.bytes().clone())
    }
}

impl FileStore for ClusterFiles {
    fn fetch<'a>(
        &'a self,
        file: FileRef,
        dir: PathBuf,
        name: String,
        inputs: &'a JobInputs,
    ) -> BoxFuture<'a, Result<(), RequestError>> {
        let awaits_files_until = inputs.submitted_at.map(|time| time + ABSENT_INPUT_TIMEOUT);
        let files = Self { awaits_files_until, ..self.for_job(inputs) };
        Box::pin(async move { files.write_input(file, &dir, &name, inputs).await })
    }

    fn fetch_left<'a>(
        &'a self,
        job: ObjectId,
        dir: PathBuf,
        inputs: &'a JobInputs,
    ) -> BoxFuture<'a, Result<(), RequestError>> {
        Box::pin(async move { self.for_job(inputs).write_left(job, &dir, inputs).await })
    }

    fn for_outputs(&self) -> Arc<dyn FileStore> {
        let snapshot = self.handle.snapshot();
        Arc::new(Self { outlasts_absence: snapshot.placement.is_part_time(snapshot.node), ..self.clone() })
    }

    fn for_purpose(&self, purpose: Purpose, stored_bytes: Arc<AtomicU64>) -> Arc<dyn FileStore> {
        Arc::new(Self { purpose, stored_bytes, lacks_copies: Arc::default(), ..self.clone() })
    }

    fn lacks_copies(&self) -> bool {
        self.lacks_copies.load(Ordering::Relaxed)
    }

    fn hold(&self, file: FileRef, purpose: Purpose) -> BoxFuture<'_, Result<bool, RequestError>> {
        Box::pin(self.hold_all(file, purpose))
    }

    fn retention(&self) -> Duration {
        self.handle.config().map_or(Duration::MAX, |config| config.file_retention)
    }

    fn store_contents<'a>(&'a self, contents: &'a Contents) -> BoxFuture<'a, Result<FileRef, RequestError>> {
        Box::pin(self.store_whole(contents))
    }

    fn store_body(&self, body: DirectoryBody) -> BoxFuture<'_, Result<FileRef, RequestError>> {
        Box::pin(async move {
            body.validate()?;
            if !body.shards.is_empty() {
                return self.assemble(body.shards, BTreeMap::new(), TimeOrder::of(&body.times)).await;
            }
            self.store_contents(&body.into_contents()?).await
        })
    }

    fn store(&self, content: FileReader) -> BoxFuture<'_, Result<FileRef, RequestError>> {
        Box::pin(Self::store(self, content))
    }

    fn store_changes(&self, content: FileReader, earlier: FileRef) -> BoxFuture<'_, Result<FileRef, RequestError>> {
        Box::pin(async move {
            let parts = self.content(earlier).await.map(|(content, _)| content.parts().map(|part| part.id).collect());
            Self { known_pieces: Arc::new(parts.unwrap_or_default()), ..self.clone() }.store(content).await
        })
    }
}

/// Reads the next piece. It is empty at the end of the content.
async fn read_piece(content: &mut (impl AsyncRead + Unpin)) -> io::Result<Blob> {
    let (mut bytes, mut content) = (Vec::with_capacity(FIRST_READ_BYTES), content.take(PIECE_BYTES as u64));
    // `read_to_end` would double the buffer of a whole piece before it finds the end.
    while bytes.len() < PIECE_BYTES && content.read_buf(&mut bytes).await? > 0 {
        if bytes.len() >= MAX_DOUBLED_BYTES {
            bytes.reserve_exact(PIECE_BYTES - bytes.len());
        }
    }
    if bytes.len() <= FIRST_READ_BYTES {
        return Ok(Blob::new(bytes));
    }
    bytes.shrink_to_fit();
    // Hashing takes about two milliseconds.
    tokio::task::spawn_blocking(move || Blob::new(bytes)).await.map_err(io::Error::other)
}

fn unreadable(error: io::Error) -> RequestError {
    RequestError::new(ErrorCode::Malformed, format!("the content cannot be read: {error}"))
}

/// The error does not name the id of the file. Others can read it in the reason of a job, and could then read the file.
fn no_such_file() -> RequestError {
    RequestError::new(ErrorCode::NotFound, "there is no stored file with this id")
        .with_cause(ErrorCause::NoStoredFile)
        .with_hint("an upload expires after a day if no job uses it; `flockwork status` says whether copies are lost")
}
