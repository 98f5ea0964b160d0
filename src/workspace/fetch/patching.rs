//! Downloads only the changes of a file of which an earlier version is here, as [patches](flockwork_model::patch).

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::Path;
use std::sync::Arc;

use bytes::{Buf, Bytes, BytesMut};
use flockwork_client::http::Client;
use flockwork_client::http::compression::FileStream;
use flockwork_client::output::bars::with_spinner;
use flockwork_model::file::{FileContent, FileRef, PIECE_BYTES};
use flockwork_model::patch::{MAX_PATCH_BYTES, MIN_PATCHED_BYTES, Rebuild, Signatures, signature};
use indicatif::ProgressBar;
use tokio::task::spawn_blocking;

use crate::input_files::file_of;

/// The signatures of so many pieces, or 16 GiB, fit into one request.
const MAX_BASE_PIECES: u32 = 4_096;

/// Fills the new file `target` with the help of the file at `local`. Returns false if the caller must download all of
/// it, for example from an older node, or with the role `read`. `target` is then empty again.
pub(super) async fn download_changes(
    client: &Client,
    file: FileRef,
    local: &Path,
    target: &mut File,
    bar: &ProgressBar,
) -> io::Result<bool> {
    let has_base = || local.symlink_metadata().is_ok_and(|found| found.is_file() && found.len() >= MIN_PATCHED_BYTES);
    if file.size < MIN_PATCHED_BYTES || !client.is_remote() || !has_base() {
        return Ok(false);
    }
    let mut counted = 0;
    let count = |bytes: u64| {
        counted += bytes;
        bar.inc(bytes);
    };
    if rebuild_file(client, file, local, target, count).await.is_some_and(|rebuilt| rebuilt.id == file.id) {
        return Ok(true);
    }
    bar.dec(counted);
    target.set_len(0)?;
    target.rewind().map(|()| false)
}

/// Returns the reference of what it has written.
async fn rebuild_file(
    client: &Client,
    file: FileRef,
    local: &Path,
    target: &File,
    mut count: impl FnMut(u64),
) -> Option<FileRef> {
    let files = Arc::new((File::open(local).ok()?, target.try_clone().ok()?));
    let shared = Arc::clone(&files);
    let signing = spawn_blocking(move || {
        let pieces = (0..MAX_BASE_PIECES).map_while(|number| read_piece(&shared.0, number));
        Signatures { pieces: pieces.map(|piece| signature(&piece)).collect() }
    });
    let signatures = with_spinner("comparing a file that is here already", signing).await.ok()?;
    let mut stream = client.patches(file.id, &signatures).open_without_length().await.ok()?;
    let mut unread = BytesMut::new();
    let mut pieces = Vec::new();
    for _ in 0..file.size.div_ceil(PIECE_BYTES as u64) {
        let length = read_exactly(&mut stream, &mut unread, 4).await?.get_u32() as usize;
        let patch = read_exactly(&mut stream, &mut unread, length.min(MAX_PATCH_BYTES)).await?;
        let shared = Arc::clone(&files);
        let piece = spawn_blocking(move || append_piece(&patch, &shared.0, &shared.1)).await.ok()??;
        count(piece.size);
        pieces.push(piece);
    }
    // The connection serves the next request only after the end of this answer.
    let _ = stream.next().await;
    Some(file_of(pieces))
}

async fn read_exactly(stream: &mut FileStream<'_>, unread: &mut BytesMut, length: usize) -> Option<Bytes> {
    while unread.len() < length {
        unread.extend_from_slice(&stream.next().await.ok()??);
    }
    Some(unread.split_to(length).freeze())
}

fn append_piece(patch: &[u8], base: &File, mut target: &File) -> Option<FileRef> {
    let mut rebuild = Rebuild::of(patch).ok()?;
    for number in rebuild.base_pieces() {
        rebuild.copy_from(number, &read_piece(base, number)?).ok()?;
    }
    let piece = rebuild.finish().ok()?;
    target.write_all(piece.bytes()).ok()?;
    Some(FileContent::Piece(piece.reference()).reference())
}

/// Returns `None` after the end of the file.
fn read_piece(mut file: &File, number: u32) -> Option<Vec<u8>> {
    let mut bytes = Vec::with_capacity(PIECE_BYTES);
    file.seek(SeekFrom::Start(u64::from(number) * PIECE_BYTES as u64)).ok()?;
    (file.take(PIECE_BYTES as u64).read_to_end(&mut bytes).ok()? > 0).then_some(bytes)
}
