//! Uploads a changed piece as a [patch](flockwork_model::patch) for the version that was last sent from the same path.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flockwork_client::http::Client;
use flockwork_client::output::error::{Failure, Kind};
use flockwork_model::blob::Blob;
use flockwork_model::file::FileRef;
use flockwork_model::id::ObjectId;
use flockwork_model::patch::{Base, MAX_SIGNED_PIECES};

use super::upload::{ANSWER_TIMEOUT, PIECE_TIMEOUT, file_of};

/// The stored version of a source.
pub(super) struct Earlier {
    file: ObjectId,
    base: Arc<Base>,
}

/// A source of which the cluster lacks some pieces.
pub(super) struct Change<'a> {
    pub(super) source: usize,
    pub(super) old: &'a [FileRef],
    pub(super) new: &'a [FileRef],
}

/// Returns the earlier versions that the cluster still has, by their sources. An older node gives none.
pub(super) async fn find_earlier(client: &Client, changes: &[Change<'_>]) -> Result<BTreeMap<usize, Earlier>, Failure> {
    // The bytes around a change come from the pieces that it has replaced, so the node need not read the others.
    let mut replaced: Vec<(usize, u32, ObjectId)> = Vec::new();
    for Change { source, old, new } in changes {
        let kept: BTreeSet<&FileRef> = new.iter().collect();
        let gone = (0..).zip(*old).filter(|(_, piece)| !kept.contains(piece));
        replaced.extend(gone.map(|(number, piece)| (*source, number, piece.id)));
    }
    let mut signatures: BTreeMap<usize, Vec<(u32, String)>> = BTreeMap::new();
    for batch in replaced.chunks(MAX_SIGNED_PIECES) {
        let ids: Vec<ObjectId> = batch.iter().map(|(.., id)| *id).collect();
        let answer = match client.signatures(&ids).within(ANSWER_TIMEOUT).await {
            Ok(answer) => answer,
            Err(failure) if failure.kind == Kind::Unreachable => return Err(failure),
            Err(_) => break,
        };
        for ((source, number, _), signature) in batch.iter().zip(answer.pieces) {
            signatures.entry(*source).or_default().push((*number, signature));
        }
    }
    let found = changes.iter().filter_map(|change| {
        let base = Base::of(signatures.remove(&change.source)?).ok().filter(|base| !base.is_empty())?;
        Some((change.source, Earlier { file: file_of(change.old.to_vec()).id, base: Arc::new(base) }))
    });
    Ok(found.collect())
}

/// Stores one piece. It travels whole if its patch is refused, for example because the base has been freed meanwhile.
pub(super) async fn store_piece(
    client: &Client,
    bytes: Vec<u8>,
    earlier: Option<&Earlier>,
) -> Result<FileRef, Failure> {
    let Some(Earlier { file, base }) = earlier else { return client.store_bytes(bytes).within(PIECE_TIMEOUT).await };
    let base = Arc::clone(base);
    let encoding = tokio::task::spawn_blocking(move || {
        let piece = Blob::new(bytes);
        (base.patch_for(&piece), piece)
    });
    let (patch, piece) = encoding.await.map_err(|error| Failure::internal(error.to_string()))?;
    if (patch.len() as u64) < piece.size() {
        match client.store_patch(*file, patch).within(PIECE_TIMEOUT).await {
            Err(failure) if failure.kind != Kind::Unreachable => {}
            stored => return stored,
        }
    }
    client.store_bytes(piece.bytes().to_vec()).within(PIECE_TIMEOUT).await
}
