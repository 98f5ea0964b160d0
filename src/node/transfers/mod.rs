//! Moves large blobs between nodes, on connections of their own.
//!
//! - TCP adapts to the link, and no record or probe waits behind these bytes.
//! - A transfer fails only without progress. After a broken connection, a read continues where it was.
//! - A node fetches a blob once, also if a job and its own replica need it at the same time.
//! - Small blobs, and those of older nodes, take the link: see [`blob_parts`].

mod lines;

use std::collections::BTreeMap;
use std::io;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use self::lines::{Line, receive, send};
use crate::handle::Handle;
use flockwork_io::blob_parts;
use flockwork_io::calls::{CallConnection, CallError, Caller, PeerAddress, output_of};
use flockwork_io::faults::Faults;
use flockwork_io::log::debug;
use flockwork_io::store::{BlobError, BlobReader};
use flockwork_io::transport::Transport;
use flockwork_model::blob::{Blob, BlobFetchResult, BlobRef, MAX_CHECKPOINT_BYTES};
use flockwork_model::call::{Answer, ReadBlob, Route, StorePiece};
use flockwork_model::features::STORAGE_LEVEL;
use flockwork_model::file::{FileContent, PIECE_BYTES};
use flockwork_model::id::NodeId;
use flockwork_model::request::{ErrorCode, Receipt, RequestError};
use flockwork_model::stored::{FileRequest, absent_holders};

/// The largest blob that takes the link.
pub(crate) const MAX_SMALL_BYTES: u64 = 64 << 10;
/// A piece waits for its copies while this node has sent bytes within `COPY_PAUSE`, but at most for `COPY_TIMEOUT`.
const COPY_PAUSE: Duration = Duration::from_secs(5);
const COPY_TIMEOUT: Duration = Duration::from_secs(900);

/// How long this node's disk is asked for a blob alone. A read may wait behind a commit that hangs.
const OWN_DISK_HEAD_START: Duration = Duration::from_millis(500);

/// The value is the number of connections. A store also waits for the disks of the replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Direction {
    Read = 2,
    Store = 4,
}

/// A blob that is being fetched.
#[derive(Debug, Default)]
struct Fetch {
    bytes: Vec<u8>,
    whole: Option<Blob>,
}

#[derive(Debug)]
pub(crate) struct Transfers {
    handle: Handle,
    transport: Transport,
    faults: Faults,
    pub(crate) reader: BlobReader,
    caller: Caller,
    lines: Mutex<BTreeMap<(NodeId, Direction), Arc<Line>>>,
    fetches: Mutex<BTreeMap<BlobRef, Weak<tokio::sync::Mutex<Fetch>>>>,
    sent_at: Mutex<Option<Instant>>,
}

impl Transfers {
    pub(crate) fn new(
        handle: Handle,
        transport: Transport,
        faults: Faults,
        reader: BlobReader,
        caller: Caller,
    ) -> Self {
        let (lines, fetches, sent_at) = Default::default();
        Self { handle, transport, faults, reader, caller, lines, fetches, sent_at }
    }

    /// Closes unused connections. Call this every few seconds.
    pub(crate) fn clean_up(&self) {
        self.lines.lock().retain(|_, line| line.close_idle() || Arc::strong_count(line) > 1);
        self.fetches.lock().retain(|_, fetch| fetch.strong_count() > 0);
    }

    fn line(&self, node: NodeId, direction: Direction) -> Arc<Line> {
        Arc::clone(
            self.lines.lock().entry((node, direction)).or_insert_with(|| Arc::new(Line::new(direction as usize))),
        )
    }

    async fn connect(&self, to: PeerAddress, idle: Option<CallConnection>) -> Result<CallConnection, CallError> {
        match idle.filter(|_| !self.faults.separates_from(to.1)) {
            Some(connection) => Ok(connection),
            None => self.caller.connect(to).await,
        }
    }

    /// Reads a blob from this node's disk, or from the fastest of `others` that has it.
    pub(crate) async fn find(&self, blob: BlobRef, others: Vec<PeerAddress>) -> Option<Blob> {
        let mut reading = pin!(self.reader.read(blob));
        match tokio::time::timeout(OWN_DISK_HEAD_START, &mut reading).await {
            Ok(Ok(found)) => Some(found),
            Ok(Err(_)) => self.find_elsewhere(blob, others).await,
            Err(_) => tokio::select! {
                Ok(found) = reading => Some(found),
                Some(found) = self.find_elsewhere(blob, others) => Some(found),
                else => None,
            },
        }
    }

    async fn find_elsewhere(&self, blob: BlobRef, mut others: Vec<PeerAddress>) -> Option<Blob> {
        others.sort_by_cached_key(|(node, _)| *self.line(*node, Direction::Read).pace.lock());
        for from in others {
            if let BlobFetchResult::Found(found) = self.fetch(from, blob).await {
                return Some(found);
            }
        }
        None
    }

    /// Whether each member that may hold a copy has answered that it lacks the blob.
    pub(crate) async fn is_lost(&self, blob: BlobRef) -> bool {
        let snapshot = self.handle.snapshot();
        if absent_holders(&snapshot.view).next().is_some() || self.reader.read(blob).await != Err(BlobError::Absent) {
            return false;
        }
        for member in snapshot.view.values() {
            let from = (member.info.node, member.info.cluster_addr);
            let is_asked = member.is_live() && from.0 != snapshot.node;
            if is_asked && !matches!(self.fetch(from, blob).await, BlobFetchResult::Absent) {
                return false;
            }
        }
        true
    }

    pub(crate) async fn fetch(&self, from: PeerAddress, blob: BlobRef) -> BlobFetchResult {
        let has_lines =
            self.handle.snapshot().view.get(&from.0).is_none_or(|it| it.info.feature_level >= STORAGE_LEVEL);
        if !has_lines || !(MAX_SMALL_BYTES + 1..=MAX_CHECKPOINT_BYTES).contains(&blob.size) {
            return blob_parts::fetch(&self.caller, from, blob).await;
        }
        let fetch = {
            let mut fetches = self.fetches.lock();
            let fetch: Arc<_> = fetches.get(&blob).and_then(Weak::upgrade).unwrap_or_default();
            fetches.insert(blob, Arc::downgrade(&fetch));
            fetch
        };
        let mut fetch = fetch.lock().await;
        if fetch.whole.is_none() {
            match self.read(from, blob, &mut fetch.bytes).await {
                Ok(true) => fetch.whole = hashed(std::mem::take(&mut fetch.bytes), blob).await.ok(),
                Ok(false) => return BlobFetchResult::Absent,
                Err(error) => debug!(node = %from.0, blob = %blob.id, %error, "a blob has not arrived"),
            }
        }
        fetch.whole.clone().map_or(BlobFetchResult::Failed, BlobFetchResult::Found)
    }

    /// Completes `bytes`. Returns `false` if the other node lacks the blob.
    async fn read(&self, from: PeerAddress, blob: BlobRef, bytes: &mut Vec<u8>) -> Result<bool, CallError> {
        let (line, begun) = (self.line(from.0, Direction::Read), Instant::now());
        let _turn = line.turns.acquire().await;
        let mut idle = line.take();
        let read = loop {
            let (before, was_idle) = (bytes.len(), idle.is_some());
            let reading = async {
                let mut connection = self.connect(from, idle.take()).await?;
                let is_there = connection.call(ReadBlob { blob, offset: before as u64 }).await?;
                if is_there {
                    receive(connection.stream(), bytes, blob.size).await?;
                }
                line.give_back(connection);
                Ok(is_there)
            };
            let read = reading.await;
            self.transport.count_blob(bytes.len() - before, false);
            if read.is_ok() || bytes.len() == before && !was_idle {
                break read;
            }
        };
        *line.pace.lock() =
            if read.is_ok() { begun.elapsed().mul_f64(PIECE_BYTES as f64 / blob.size as f64) } else { Duration::MAX };
        read
    }

    /// Stores a piece on one of its replicas, from which the others fetch it. Returns `None` if no replica has answered.
    pub(crate) async fn store(&self, piece: &Blob, request: &FileRequest) -> Option<Result<Receipt, RequestError>> {
        let snapshot = self.handle.snapshot();
        let partition = snapshot.placement.partition_of(FileContent::Piece(piece.reference()).id());
        let mut replicas = snapshot.placement.active_replicas(partition).to_vec();
        replicas.sort_by_cached_key(|node| (*node != snapshot.node, *self.line(*node, Direction::Store).pace.lock()));
        let mut refusal = None;
        for info in replicas.iter().filter_map(|node| snapshot.view.get(node)).map(|member| &member.info) {
            let stored = if info.node == snapshot.node {
                self.store_here(piece.clone(), request).await.map_err(CallError::Refused)
            } else {
                self.store_there((info.node, info.cluster_addr), piece, request).await
            };
            match stored {
                Ok(receipt) => return Some(Ok(receipt)),
                Err(CallError::Refused(error)) if error.code == ErrorCode::Full => refusal = Some(Err(error)),
                failed => debug!(node = %info.node, ?failed, "a replica has not taken a piece"),
            }
        }
        refusal
    }

    async fn store_there(&self, to: PeerAddress, piece: &Blob, request: &FileRequest) -> Result<Receipt, CallError> {
        let (line, begun) = (self.line(to.0, Direction::Store), Instant::now());
        let _turn = line.turns.acquire().await;
        let mut connection = self.connect(to, line.take()).await?;
        connection.send_call(StorePiece { piece: piece.reference(), usage: request.clone() }.into()).await?;
        send(connection.stream(), piece.bytes(), || ()).await?;
        self.transport.count_blob(piece.bytes().len(), true);
        let stored = connection.receive_answer().await.and_then(output_of::<StorePiece>);
        if matches!(stored, Ok(_) | Err(CallError::Refused(_))) {
            line.give_back(connection);
            *line.pace.lock() = begun.elapsed();
        }
        stored
    }

    async fn store_here(&self, piece: Blob, request: &FileRequest) -> Result<Receipt, RequestError> {
        let (content, me, begun) = (FileContent::Piece(piece.reference()), self.handle.snapshot().node, Instant::now());
        let piece = self.reader.stage(piece).await;
        loop {
            let receipt =
                self.handle.store_file_at(Some(me), content.clone(), Some(piece.clone()), request.clone()).await?;
            let is_copying = self.sent_at.lock().is_some_and(|at| at.elapsed() < COPY_PAUSE);
            if receipt.stored >= receipt.wanted || !is_copying || begun.elapsed() > COPY_TIMEOUT {
                return Ok(receipt);
            }
        }
    }

    pub(crate) async fn send_blob(
        &self,
        connection: &mut CallConnection,
        ReadBlob { blob, offset }: ReadBlob,
    ) -> io::Result<()> {
        let found = match self.handle.read_blob(blob, Vec::new()).await {
            Err(error) if error != not_in_reach() => return Err(io::Error::other(error.message)),
            found => found.ok().filter(|found| found.reference() == blob),
        };
        let rest = found.as_ref().and_then(|found| found.bytes().get(offset as usize..));
        connection.send_answer(Ok(Answer::ReadBlob(rest.is_some()))).await?;
        send(connection.stream(), rest.unwrap_or_default(), || *self.sent_at.lock() = Some(Instant::now())).await?;
        self.transport.count_blob(rest.map_or(0, <[u8]>::len), true);
        Ok(())
    }

    pub(crate) async fn receive_piece(
        &self,
        connection: &mut CallConnection,
        StorePiece { piece, usage }: StorePiece,
    ) -> io::Result<()> {
        let mut bytes = Vec::new();
        receive(connection.stream(), &mut bytes, piece.size.min(PIECE_BYTES as u64)).await?;
        self.transport.count_blob(bytes.len(), false);
        let piece = hashed(bytes, piece).await?;
        let storing = async { self.store_here(piece, &usage).await.map(Answer::StorePiece) };
        connection.answer_with(Route::PatientConnection, Box::pin(storing)).await
    }
}

pub(crate) fn not_in_reach() -> RequestError {
    RequestError::new(ErrorCode::Unavailable, "no node in reach has this blob now")
}

async fn hashed(bytes: Vec<u8>, expected: BlobRef) -> io::Result<Blob> {
    let blob = tokio::task::spawn_blocking(|| Blob::new(bytes)).await?;
    if blob.reference() == expected { Ok(blob) } else { Err(io::Error::other("the hash of a blob is wrong")) }
}
