//! Lets a client upload only those pieces of its files that the cluster lacks.
//!
//! A piece counts as stored only if a holder has checked its hash within the last hour, so an upload still repairs a piece that was lost.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::body::Bytes;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use futures_util::{StreamExt, TryStreamExt, stream};
use serde::Deserialize;
use tokio::sync::Semaphore;

use super::leases::Lease;
use crate::app::App;
use crate::http::errors::ApiError;
use crate::http::input::{NoQuery, read_json};
use crate::http::json::Json;
use crate::http::patience::Patient;
use crate::limits::turns::Work;
use flockwork_model::blob::BlobRef;
use flockwork_model::file::{FileContent, FileRef, MAX_ASKED_PIECES, MAX_PIECES, PIECE_BYTES};
use flockwork_model::id::ObjectId;
use flockwork_model::request::JobSnapshot;
use flockwork_views::{ErrorBody, MissingView};

/// How long the node searches. A piece about which it has no answer by then counts as missing.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(40);

/// The number of pieces that one request looks up at the same time. Each answer waits for the disk of its node.
const MAX_LOOKUPS: usize = 256;

/// The bytes that one request reads at the same time.
const MAX_READ_BYTES: usize = 4 * PIECE_BYTES;

/// A valid body, which errors show.
const EXAMPLE: &str = "{\"pieces\": [\"ID\", \"ID\"]}";

/// Pieces of files. A piece is a stored file of at most 4 MiB.
#[derive(Debug, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct PiecesBody {
    /// IDs of the pieces. An id is the first 32 hexadecimal digits of the BLAKE3 hash of the content.
    #[schema(value_type = Vec<String>)]
    pieces: Vec<ObjectId>,
}

/// Find the pieces that are not stored
///
/// Upload each missing piece with `POST /v1/files`. The others are kept for at least 12 more hours, and longer while a job
/// needs them.
#[utoipa::path(post, path = "/v1/pieces/missing", tag = "files", operation_id = "find_missing_pieces", security(("token" = ["submit"])),
    request_body(content = PiecesBody, description = "At most 10,000 pieces"),
    responses(
        (status = 200, description = "The missing pieces", body = MissingView),
        (status = 413, description = "More than 10,000 pieces", body = ErrorBody),
    ))]
pub(crate) async fn missing(
    State(app): State<App>,
    lease: Lease,
    _: NoQuery,
    body: Bytes,
) -> Result<Json<MissingView>, ApiError> {
    let mut pieces = read_ids(&body, MAX_ASKED_PIECES)?;
    let _turn = app.turn(Work::BulkRequest).await;
    let (app, free_bytes) = (&app, &Semaphore::new(MAX_READ_BYTES));
    let checks =
        stream::iter(pieces.clone()).map(|id| async move { is_stored(app, id, lease, free_bytes).await.then_some(id) });
    let answers = checks.buffer_unordered(MAX_LOOKUPS).take_until(tokio::time::sleep(SEARCH_TIMEOUT));
    let stored: BTreeSet<ObjectId> = answers.filter_map(std::future::ready).collect().await;
    pieces.retain(|id| !stored.contains(id));
    Ok(Json(MissingView { missing: pieces, room_bytes: crate::cluster::disks::room(app) }))
}

async fn is_stored(app: &App, id: ObjectId, lease: Lease, free_bytes: &Semaphore) -> bool {
    let Ok((blob, found)) = look_up(app, id).await else { return false };
    app.files().note_promise(&found.record);
    let time = lease.min_time_left();
    if found.record.promised_until() < Some(found.as_of + time)
        && app.files().promise(FileContent::Piece(blob).reference(), time, lease.purpose_of_renewal()).await.is_err()
    {
        return false;
    }
    let _counted = free_bytes.acquire_many(blob.size.min(PIECE_BYTES as u64) as u32).await;
    app.answer(async { Ok(app.handle().is_intact(blob, found.holders()).await) }).await.unwrap_or(false)
}

/// Join pieces to a file
///
/// Each piece except for the last one has exactly 4 MiB. The answer is that of `POST /v1/files` for the whole content.
#[utoipa::path(post, path = "/v1/pieces/join", tag = "files", operation_id = "join_pieces", security(("token" = ["submit"])),
    request_body(content = PiecesBody, description = "2 to 16,384 stored pieces, in their order"),
    responses(
        (status = 201, description = "The stored file", body = FileRef),
        (status = 404, description = "A piece is not stored", body = ErrorBody),
        (status = 422, description = "A piece has the wrong size", body = ErrorBody),
    ))]
pub(crate) async fn join(Patient(app): Patient, lease: Lease, _: NoQuery, body: Bytes) -> Result<Response, ApiError> {
    let ids = read_ids(&body, MAX_PIECES)?;
    if ids.len() < 2 {
        return Err(ApiError::invalid("pieces", "must have at least 2 entries: a single piece is a file already"));
    }
    let _turn = app.turn(Work::BulkRequest).await;
    let app = &app;
    let found = stream::iter(ids).map(|id| async move {
        let found = look_up(app, id).await.map(|(blob, _)| FileContent::Piece(blob).reference());
        // An owner with a full disk lacks the piece.
        if found.is_err()
            && let Ok((piece @ FileContent::Piece(_), _)) =
                app.files().content(FileRef { id, size: 0, executable: false }).await
        {
            return Ok(piece.reference());
        }
        found
    });
    let pieces: Vec<FileRef> = found.buffered(MAX_LOOKUPS).try_collect().await?;
    let is_wrong =
        |(at, piece): (usize, &FileRef)| piece.size == 0 || at + 1 < pieces.len() && piece.size != PIECE_BYTES as u64;
    if let Some(at) = pieces.iter().enumerate().position(is_wrong) {
        let message = format!(
            "has {} bytes: the last piece has 1 to {PIECE_BYTES}, and all others {PIECE_BYTES}",
            pieces[at].size
        );
        return Err(ApiError::invalid(format!("pieces[{at}]"), message));
    }
    let files = lease.files(app);
    let stored = app.in_time(files.store_part(FileContent::Pieces(pieces), None)).await?;
    Ok(super::files::created(&files, stored))
}

pub(super) fn read_ids(body: &[u8], most: usize) -> Result<Vec<ObjectId>, ApiError> {
    let PiecesBody { pieces } = read_json(body, EXAMPLE)?;
    if pieces.len() > most {
        return Err(ApiError::too_large(format!("the request has more than {most} pieces")).with_field("pieces"));
    }
    Ok(pieces)
}

/// Reads the record of a piece.
async fn look_up(app: &App, id: ObjectId) -> Result<(BlobRef, JobSnapshot), ApiError> {
    let no_piece = || ApiError::not_found(format!("there is no stored piece {id}")).with_field("pieces");
    let found = app.answer(app.handle().job(id.into())).await;
    let found = found.map_err(|error| if error.status == StatusCode::NOT_FOUND { no_piece() } else { error })?;
    match found.record.submission.file.as_deref().filter(|_| !found.record.is_freed()) {
        Some(FileContent::Piece(blob)) => Ok((*blob, found)),
        Some(FileContent::Pieces(_) | FileContent::Directory(_)) | None => Err(no_piece()),
    }
}
