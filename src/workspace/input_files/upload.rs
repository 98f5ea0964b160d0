//! Uploads local files, except for the pieces that the cluster has already.
//!
//! 1. Each file is read for the ids of its pieces, unless the [`HashIndex`] knows them.
//! 2. A node says which of these pieces are missing.
//! 3. Each missing piece is sent once, as a patch if there is an earlier version, and the pieces of a large file are joined.
//!
//! A file is sent as a whole if it is a pipe, or changes meanwhile. The client's
//! memory holds the bytes of at most [`MAX_PARALLEL_UPLOADS`] whole pieces.
//!
//! A warning names each file that has changed during the read whose bytes are stored.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use flockwork_client::http::Client;
use flockwork_client::output::bars::progress_bar;
use flockwork_client::output::error::{Failure, Kind};
use flockwork_client::output::render::warn;
use flockwork_model::file::{FileContent, FileRef, MAX_ASKED_PIECES, PIECE_BYTES, listed};
use flockwork_model::id::ObjectId;
use flockwork_model::patch::MIN_PATCHED_BYTES;
use flockwork_model::resources::Memory;
use futures_util::{StreamExt, TryStreamExt, stream};
use indicatif::{ProgressBar, ProgressFinish};

use super::hash_index::HashIndex;
use super::patching::{Change, Earlier, find_earlier, store_piece};
use super::shared_upload::{MIN_SHARED_BYTES, wait_for_turn};
use super::sources::{Packed, Source, pieces_of};
use super::turn::{Turn, Turns};

/// The number of pieces or files that are sent at the same time. With four, the nodes are idle while they sync.
const MAX_PARALLEL_UPLOADS: usize = 8;

/// The number of small pieces that are sent at the same time. Each waits for the disks of the nodes.
const MAX_SMALL_UPLOADS: usize = 32;

/// The size of the pieces about which one request asks, in bytes. The node reads them all.
const MAX_ASKED_BYTES: u64 = 64 << 20;

/// How long a node may take for a question about pieces.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);

/// How long the upload of one piece may take. All uploads share one line, which may be slow.
pub(super) const PIECE_TIMEOUT: Duration = Duration::from_secs(3_600);

/// The number of threads that read files for their ids.
const MAX_READERS: usize = 4;

/// For so few files, of which the index mostly knows all, threads cost more than they save.
const MAX_FILES_OF_ONE_READER: usize = 2_000;

/// A content after its upload.
#[derive(Debug)]
pub(super) struct Uploaded {
    pub(super) file: FileRef,
    pub(super) packed: Packed,
    /// The bytes that the cluster did not have, or `None` if it had the whole file.
    pub(super) new_bytes: Option<u64>,
}

/// The place of a piece: the index of its source, and its offset in bytes.
type Position = (usize, u64);

/// The pieces of a source, the files in it, and those that have changed meanwhile. `None` for a pipe that is sent.
type Hashed = Option<(Vec<FileRef>, Packed, Vec<PathBuf>)>;

/// Stores the contents, and returns them in the same order. Without a client, only computes their ids.
/// Without a turn, the upload has the link for itself. `indexes` has the index of each source, or is empty.
pub(super) async fn upload(
    client: Option<&Client>,
    sources: &[Source<'_>],
    indexes: &[Option<&HashIndex>],
    turn: Option<Turn>,
) -> Result<Vec<Uploaded>, Failure> {
    let mut hashed = hash_all(sources, indexes, client.is_none()).map_err(unreadable)?;
    let Some(client) = client else {
        return Ok(hashed
            .into_iter()
            .flatten()
            .map(|(pieces, packed, _)| Uploaded { file: file_of(pieces), packed, new_bytes: None })
            .collect());
    };
    let mut positions: BTreeMap<FileRef, Position> = BTreeMap::new();
    for (at, hashed) in hashed.iter().enumerate() {
        for (piece, offset) in hashed.iter().flat_map(|(pieces, ..)| pieces).zip((0..).step_by(PIECE_BYTES)) {
            positions.entry(*piece).or_insert((at, offset));
        }
    }
    let mut new_bytes: Vec<Option<u64>> = vec![None; sources.len()];
    let missing = missing_pieces(client, positions.keys().copied()).await?;
    positions.retain(|piece, _| missing.contains(&piece.id));
    let is_large = positions.keys().map(|piece| piece.size).sum::<u64>() >= MIN_SHARED_BYTES;
    let (lock, has_waited) = match indexes.iter().flatten().next() {
        // An upload with a turn must not wait for one whose turn comes later.
        Some(index) if is_large && turn.is_none() => wait_for_turn(&index.upload_lock()).await,
        Some(_) | None => (None, false),
    };
    if has_waited {
        let missing = missing_pieces(client, positions.keys().copied()).await?;
        positions.retain(|piece, _| missing.contains(&piece.id));
    }
    positions.iter().for_each(|(piece, (at, _))| *new_bytes[*at].get_or_insert(0) += piece.size);
    let is_worth_patches = |source: &usize| new_bytes[*source] >= Some(MIN_PATCHED_BYTES) && client.is_remote();
    let changes = (0..indexes.len()).filter(is_worth_patches).filter_map(|source| {
        Some(Change { source, old: indexes[source]?.sent(&sources[source])?, new: &hashed[source].as_ref()?.0 })
    });
    let earlier = find_earlier(client, &changes.collect::<Vec<_>>()).await?;
    let turn = turn.unwrap_or_else(|| Turns::new(MAX_PARALLEL_UPLOADS).take());
    let unstored = send_pieces(client, sources, positions, &earlier, turn).await?;
    drop(lock);
    hashed.iter_mut().for_each(|it| _ = it.take_if(|(pieces, ..)| pieces.iter().any(|piece| unstored.contains(piece))));
    let bar = &bar_of(
        "sending",
        sources.iter().zip(&hashed).filter(|(_, it)| it.is_none()).map(|(source, _)| source.size()).sum(),
    );
    let complete = sources.iter().zip(hashed).zip(new_bytes).map(async |((source, hashed), new_bytes)| {
        if let Some((pieces, packed, changed)) = hashed
            && let Some(file) = join(client, pieces).await?
        {
            return Ok((Uploaded { file, packed, new_bytes }, changed));
        }
        let watch = source.watch();
        let (storing, packed) = if let Source::File((_, file)) = source {
            (client.store_file(&file.path, bar.clone()).patient(), Vec::new())
        } else {
            source
                .read_whole()
                .map(|(bytes, packed)| (client.store_bytes(bytes).within(PIECE_TIMEOUT), packed))
                .map_err(unreadable)?
        };
        let file = storing.await?;
        Ok::<_, Failure>((Uploaded { file, packed, new_bytes: Some(file.size) }, watch.changed()))
    });
    let (uploaded, changed): (Vec<Uploaded>, Vec<Vec<PathBuf>>) =
        stream::iter(complete).buffered(MAX_PARALLEL_UPLOADS).try_collect().await?;
    let changed = changed.concat();
    if let Some(paths) = listed(changed.iter().map(|path| path.display().to_string()), changed.len()) {
        warn(format!("{paths} changed during the upload, so the job may get a mix of versions"));
    }
    Ok(uploaded)
}

fn hash_all(sources: &[Source<'_>], indexes: &[Option<&HashIndex>], with_pipes: bool) -> io::Result<Vec<Hashed>> {
    let bar = bar_of("reading", sources.iter().map(Source::size).sum());
    let hash = |(at, source): &(usize, &Source<'_>)| {
        if !with_pipes && source.files().iter().any(|(_, file)| file.is_pipe) {
            return Ok(None);
        }
        let mut changed = None;
        let mut read = || {
            let watch = source.watch();
            let hashed = source.hash(&bar);
            changed = Some(watch.changed());
            hashed
        };
        let (pieces, packed) = match indexes.get(*at).copied().flatten() {
            Some(index) => index.get_or_read(source, read)?,
            None => read()?,
        };
        if changed.is_none() {
            bar.inc(source.size());
        }
        io::Result::Ok(Some((pieces, packed, changed.unwrap_or_default())))
    };
    let numbered: Vec<(usize, &Source<'_>)> = sources.iter().enumerate().collect();
    let (files, bytes) =
        sources.iter().fold((0, 0), |(files, bytes), it| (files + it.files().len(), bytes + it.size()));
    if files <= MAX_FILES_OF_ONE_READER && bytes <= PIECE_BYTES as u64 {
        return numbered.iter().map(hash).collect();
    }
    std::thread::scope(|scope| {
        let shares = numbered.chunks(sources.len().div_ceil(MAX_READERS).max(1));
        let readers: Vec<_> = shares.map(|share| scope.spawn(|| share.iter().map(hash).collect::<Vec<_>>())).collect();
        readers
            .into_iter()
            .flat_map(|reader| reader.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
            .collect()
    })
}

fn unreadable(error: impl std::fmt::Display) -> Failure {
    Failure::usage(format!("--in: {error}"))
}

/// Returns the pieces that the cluster lacks.
async fn missing_pieces(
    client: &Client,
    pieces: impl Iterator<Item = FileRef> + Clone,
) -> Result<BTreeSet<ObjectId>, Failure> {
    let bar = bar_of("comparing", pieces.clone().map(|piece| piece.size).sum());
    let (all, mut pieces, mut missing, mut room) = (pieces.clone(), pieces.peekable(), BTreeSet::new(), None);
    while pieces.peek().is_some() {
        let (mut ids, mut bytes) = (Vec::new(), 0);
        while let Some(piece) = pieces.next_if(|_| ids.len() < MAX_ASKED_PIECES && bytes < MAX_ASKED_BYTES) {
            ids.push(piece.id);
            bytes += piece.size;
        }
        let answer = client.missing_pieces(&ids).within(ANSWER_TIMEOUT).await?;
        missing.extend(answer.missing);
        room = answer.room_bytes;
        bar.inc(bytes);
    }
    let new_bytes = all.filter(|piece| missing.contains(&piece.id)).map(|piece| piece.size).sum();
    // The figure is some seconds old. For a small upload, the nodes decide.
    if let Some(room) = room.filter(|room| new_bytes > (*room).max(PIECE_BYTES as u64)) {
        let [new, room] = [new_bytes, room].map(|bytes| Memory { bytes }.rounded());
        return Err(Failure::new(
            Kind::Refused,
            format!("the new files have {new}, and the disks of the cluster have space for {room}"),
        )
        .with_hint("`flockwork df` shows what fills them, and `flockwork rm ID` frees space"));
    }
    Ok(missing)
}

/// Sends the pieces. Returns those that are not stored, because their files have changed meanwhile.
async fn send_pieces(
    client: &Client,
    sources: &[Source<'_>],
    positions: BTreeMap<FileRef, Position>,
    earlier: &BTreeMap<usize, Earlier>,
    turn: Turn,
) -> Result<BTreeSet<FileRef>, Failure> {
    let bar = &bar_of("sending", positions.keys().map(|piece| piece.size).sum());
    // In this order, a disk reads each file from its beginning to its end.
    let in_order: BTreeMap<Position, FileRef> = positions.into_iter().map(|(piece, at)| (at, piece)).collect();
    // The turn ends when the last piece is on its way.
    let admitted = stream::unfold((in_order.into_iter(), turn), |(mut pieces, turn)| async move {
        let (position, piece) = pieces.next()?;
        let counted = turn.admit(piece.size).await;
        Some(((position, piece, counted), (pieces, turn)))
    });
    let sending = admitted.map(|((at, offset), piece, counted)| async move {
        let bytes = sources[at].read(offset, piece.size).map_err(unreadable)?;
        let stored = store_piece(client, bytes, earlier.get(&at)).await?;
        drop(counted);
        bar.inc(piece.size);
        Ok::<_, Failure>((stored != piece).then_some(piece))
    });
    let changed: Vec<_> = sending.buffer_unordered(MAX_SMALL_UPLOADS).try_collect().await?;
    Ok(changed.into_iter().flatten().collect())
}

/// Returns the stored file that consists of these stored pieces. Returns `None` if the node lacks a piece.
async fn join(client: &Client, pieces: Vec<FileRef>) -> Result<Option<FileRef>, Failure> {
    if let [only] = pieces.as_slice() {
        return Ok(Some(*only));
    }
    let ids: Vec<ObjectId> = pieces.iter().map(|piece| piece.id).collect();
    match client.join_pieces(&ids).within(ANSWER_TIMEOUT).await {
        Err(failure) if failure.kind == Kind::NotFound => Ok(None),
        joined => joined.map(Some),
    }
}

pub(crate) fn file_of(pieces: Vec<FileRef>) -> FileRef {
    if let [only] = pieces.as_slice() { *only } else { FileContent::Pieces(pieces).reference() }
}

/// The reference that the file will have when it is stored.
pub(crate) fn reference_of(path: &Path) -> io::Result<FileRef> {
    pieces_of(path, &ProgressBar::hidden()).map(file_of)
}

/// Returns a bar for one phase of an upload. It disappears when it is dropped.
fn bar_of(phase: &str, bytes: u64) -> ProgressBar {
    progress_bar(bytes).with_prefix(format!("{phase} ")).with_finish(ProgressFinish::AndClear)
}
