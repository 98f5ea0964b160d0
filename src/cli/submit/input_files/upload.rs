//! Uploads local files, except for the pieces that the cluster has already.
//!
//! 1. All files are read once, for the ids of their pieces.
//! 2. A node says which of these pieces are missing.
//! 3. Each missing piece is sent once, and the pieces of a large file are joined.
//!
//! A file is sent as a whole if it is a pipe, changes meanwhile, or goes to a node of version 0.2.0. The client's
//! memory holds the bytes of at most [`MAX_PARALLEL_UPLOADS`] whole pieces.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;
use std::time::Duration;

use flockwork_model::blob::Blob;
use flockwork_model::file::{FileContent, FileRef, MAX_ASKED_PIECES, PIECE_BYTES};
use flockwork_model::id::ObjectId;
use futures_util::{StreamExt, TryStreamExt, stream};
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use serde::Deserialize;
use serde_json::json;
use tokio::sync::Semaphore;

use super::scan::unreadable;
use crate::client::{Client, Request, RetrySafety};
use crate::output::error::{Failure, Kind};
use crate::output::render::add_bar;

/// The number of pieces or files that are sent at the same time.
const MAX_PARALLEL_UPLOADS: usize = 8;

/// The number of small pieces that are sent at the same time. Each waits for the disks of the nodes.
const MAX_SMALL_UPLOADS: usize = 32;

/// The size of the pieces about which one request asks, in bytes. The node reads them all.
const MAX_ASKED_BYTES: u64 = 64 << 20;

/// The number of pieces in the first request. A node of version 0.2.0 refuses it unread, which can break a large request.
const FIRST_ASKED_PIECES: usize = 100;

/// How long a node may take for a question about pieces.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);

/// How long the upload of one piece may take. All uploads share one line, which may be slow.
const PIECE_TIMEOUT: Duration = Duration::from_secs(3_600);

/// A file after its upload.
#[derive(Debug, Clone, Copy)]
pub(super) struct Uploaded {
    pub(super) file: FileRef,
    /// The bytes that the cluster did not have, or `None` if it had the whole file.
    pub(super) new_bytes: Option<u64>,
}

/// The place of a piece: the index of its file, and its offset in bytes.
type Source = (usize, u64);

/// Stores the files, and returns them in the same order. Without a client, only computes their ids.
pub(super) async fn upload(client: Option<&Client>, files: &[(&Path, u64)]) -> Result<Vec<Uploaded>, Failure> {
    let bar = bar_of("reading", files.iter().map(|(_, size)| size).sum());
    let read = |path: &Path| pieces_of(path, &bar).map_err(|error| unreadable(path, &error));
    let Some(client) = client else {
        return files.iter().map(|(path, _)| Ok(Uploaded { file: file_of(read(path)?), new_bytes: None })).collect();
    };
    // A pipe can be read only once.
    let lists = files.iter().map(|(path, _)| path.is_file().then(|| read(path)).transpose());
    let lists: Vec<Option<Vec<FileRef>>> = lists.collect::<Result<_, _>>()?;
    drop(bar);
    let mut sources: BTreeMap<FileRef, Source> = BTreeMap::new();
    for (at, pieces) in lists.iter().enumerate() {
        for (piece, offset) in pieces.iter().flatten().zip((0..).step_by(PIECE_BYTES)) {
            sources.entry(*piece).or_insert((at, offset));
        }
    }
    let mut new_bytes: Vec<Option<u64>> = vec![None; files.len()];
    let unstored = match missing_pieces(client, sources.keys().copied()).await? {
        Some(missing) => {
            sources.retain(|piece, _| missing.contains(&piece.id));
            sources.iter().for_each(|(piece, (at, _))| *new_bytes[*at].get_or_insert(0) += piece.size);
            send_pieces(client, files, sources).await?
        }
        None => sources.into_keys().collect(),
    };
    let stored_lists = lists.into_iter().map(|list| list.filter(|all| !all.iter().any(|it| unstored.contains(it))));
    let stored_lists: Vec<_> = stored_lists.collect();
    let whole = files.iter().zip(&stored_lists).filter(|(_, list)| list.is_none());
    let bar = &bar_of("sending", whole.map(|((_, size), _)| size).sum());
    let complete = files.iter().zip(stored_lists).zip(new_bytes).map(async |(((path, _), list), new_bytes)| {
        if let Some(pieces) = list
            && let Some(file) = join(client, pieces).await?
        {
            return Ok(Uploaded { file, new_bytes });
        }
        let request = Request::post("/v1/files", RetrySafety::Freely).file(path, bar.clone());
        let file: FileRef = client.read(&request).await?;
        Ok::<_, Failure>(Uploaded { file, new_bytes: Some(file.size) })
    });
    stream::iter(complete).buffered(MAX_PARALLEL_UPLOADS).try_collect().await
}

/// Returns the pieces that the cluster lacks, or `None` if the node is too old for this question.
async fn missing_pieces(
    client: &Client,
    pieces: impl Iterator<Item = FileRef> + Clone,
) -> Result<Option<BTreeSet<ObjectId>>, Failure> {
    #[derive(Deserialize)]
    struct Answer {
        missing: Vec<ObjectId>,
    }
    let bar = bar_of("comparing", pieces.clone().map(|piece| piece.size).sum());
    let (mut pieces, mut missing) = (pieces.peekable(), BTreeSet::new());
    let mut most = FIRST_ASKED_PIECES;
    while pieces.peek().is_some() {
        let (mut ids, mut bytes) = (Vec::new(), 0);
        while let Some(piece) = pieces.next_if(|_| ids.len() < most && bytes < MAX_ASKED_BYTES) {
            ids.push(piece.id);
            bytes += piece.size;
        }
        let request = Request::post("/v1/pieces/missing", RetrySafety::Freely).json(&json!({"pieces": ids}));
        match client.read::<Answer>(&request.answer_within(ANSWER_TIMEOUT)).await {
            Ok(answer) => missing.extend(answer.missing),
            Err(failure) if failure.kind == Kind::NotFound => return Ok(None),
            Err(failure) => return Err(failure),
        }
        bar.inc(bytes);
        most = MAX_ASKED_PIECES;
    }
    Ok(Some(missing))
}

/// Sends the pieces. Returns those that are not stored, because their files have changed meanwhile.
async fn send_pieces(
    client: &Client,
    files: &[(&Path, u64)],
    sources: BTreeMap<FileRef, Source>,
) -> Result<BTreeSet<FileRef>, Failure> {
    let bar = &bar_of("sending", sources.keys().map(|piece| piece.size).sum());
    // In this order, a disk reads each file from its beginning to its end.
    let in_order: BTreeMap<Source, FileRef> = sources.into_iter().map(|(piece, source)| (source, piece)).collect();
    let free_bytes = Semaphore::new(MAX_PARALLEL_UPLOADS * PIECE_BYTES);
    let sending = in_order.into_iter().map(async |((at, offset), piece)| {
        let (path, _counted) = (files[at].0, free_bytes.acquire_many(piece.size as u32).await);
        let bytes = read_at(path, offset, piece.size).map_err(|error| unreadable(path, &error))?;
        let request = Request::post("/v1/files", RetrySafety::Freely).bytes(bytes).answer_within(PIECE_TIMEOUT);
        let stored: FileRef = client.read(&request).await?;
        bar.inc(piece.size);
        Ok::<_, Failure>((stored != piece).then_some(piece))
    });
    let changed: Vec<_> = stream::iter(sending).buffer_unordered(MAX_SMALL_UPLOADS).try_collect().await?;
    Ok(changed.into_iter().flatten().collect())
}

/// Returns the stored file that consists of these stored pieces. Returns `None` if the node lacks a piece or is too old.
async fn join(client: &Client, pieces: Vec<FileRef>) -> Result<Option<FileRef>, Failure> {
    if let [only] = pieces.as_slice() {
        return Ok(Some(*only));
    }
    let ids: Vec<ObjectId> = pieces.iter().map(|piece| piece.id).collect();
    let request = Request::post("/v1/pieces/join", RetrySafety::Freely).json(&json!({"pieces": ids}));
    match client.read(&request.answer_within(ANSWER_TIMEOUT)).await {
        Err(failure) if failure.kind == Kind::NotFound => Ok(None),
        joined => joined.map(Some),
    }
}

fn read_at(path: &Path, offset: u64, size: u64) -> io::Result<Vec<u8>> {
    let (mut file, mut bytes) = (File::open(path)?, Vec::with_capacity(size as usize));
    file.seek(SeekFrom::Start(offset))?;
    file.take(size).read_to_end(&mut bytes).map(|_| bytes)
}

/// Reads a file, and returns its pieces. An empty file has one empty piece.
fn pieces_of(path: &Path, bar: &ProgressBar) -> io::Result<Vec<FileRef>> {
    let mut file = File::open(path)?;
    let (mut pieces, mut left) = (Vec::new(), file.metadata()?.len());
    loop {
        let mut bytes = Vec::with_capacity(left.min(PIECE_BYTES as u64) as usize);
        let length = (&mut file).take(PIECE_BYTES as u64).read_to_end(&mut bytes)?;
        if length > 0 || pieces.is_empty() {
            pieces.push(FileContent::Piece(Blob::new(bytes).reference()).reference());
        }
        bar.inc(length as u64);
        left = left.saturating_sub(length as u64);
        if length < PIECE_BYTES {
            return Ok(pieces);
        }
    }
}

fn file_of(pieces: Vec<FileRef>) -> FileRef {
    if let [only] = pieces.as_slice() { *only } else { FileContent::Pieces(pieces).reference() }
}

/// The reference that the file will have when it is stored.
pub(crate) fn reference_of(path: &Path) -> io::Result<FileRef> {
    pieces_of(path, &ProgressBar::hidden()).map(file_of)
}

/// Shows how much of `bytes` was sent or received.
pub(crate) fn progress_bar(bytes: u64) -> ProgressBar {
    let style = ProgressStyle::with_template("{prefix}{wide_bar} {bytes} of {total_bytes}, {bytes_per_sec}")
        .expect("the template is a valid constant");
    add_bar(ProgressBar::new(bytes).with_style(style))
}

/// Returns a bar for one phase of an upload. It disappears when it is dropped.
fn bar_of(phase: &str, bytes: u64) -> ProgressBar {
    progress_bar(bytes).with_prefix(format!("{phase} ")).with_finish(ProgressFinish::AndClear)
}
