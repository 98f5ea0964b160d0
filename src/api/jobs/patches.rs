//! Lets a client send or read only the changes of a file, as [patches](flockwork_model::patch).
//!
//! Each request names the stored content by its whole id, and needs the role `submit`. So it reveals only bytes that
//! `GET /v1/files/{id}` would give to the same client.

use std::io;
use std::sync::Arc;

use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse, Response};
use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::task::spawn_blocking;

use super::files::{OCTETS, content_of};
use super::pieces::{PiecesBody, read_ids};
use crate::app::App;
use crate::http::compression;
use crate::http::errors::ApiError;
use crate::http::input::{self, JobPath, NoQuery};
use crate::http::json::Json;
use crate::limits::turns::Work;
use flockwork_io::compression::ZSTD;
use flockwork_model::blob::Blob;
use flockwork_model::file::{FileContent, FileRef};
use flockwork_model::id::ObjectId;
use flockwork_model::patch::{Base, InvalidPatch, MAX_PATCH_BYTES, MAX_SIGNED_PIECES, Rebuild, Signatures, signature};
use flockwork_node::files::MAX_PARALLEL_PIECES;
use flockwork_views::ErrorBody;

/// Get the signatures of stored pieces
///
/// With them, a client can upload a changed piece as a patch: see `base` of `POST /v1/files`.
#[utoipa::path(post, path = "/v1/pieces/signatures", tag = "files", operation_id = "get_signatures", security(("token" = ["submit"])),
    request_body(content = PiecesBody, description = "At most 16 pieces"),
    responses(
        (status = 200, description = "The signatures, in the order of the request", body = Signatures),
        (status = 413, description = "More than 16 pieces", body = ErrorBody),
    ))]
pub(crate) async fn signatures(State(app): State<App>, _: NoQuery, body: Bytes) -> Result<Json<Signatures>, ApiError> {
    let ids = read_ids(&body, MAX_SIGNED_PIECES)?;
    let _turn = app.turn(Work::BulkRequest).await;
    let app = &app;
    let signing = stream::iter(ids).map(|id| async move {
        let Ok(bytes) = read_piece(app, id).await else { return String::new() };
        spawn_blocking(move || signature(&bytes)).await.unwrap_or_default()
    });
    Ok(Json(Signatures { pieces: signing.buffered(MAX_PARALLEL_PIECES).collect().await }))
}

/// Read a stored file as patches
///
/// The body describes a file that the client has. The answer leaves out what that file contains.
#[utoipa::path(post, path = "/v1/files/{id}/patches", tag = "files", operation_id = "read_patches", security(("token" = ["submit"])),
    params(("id" = String, Path, description = "The whole ID of the file")),
    request_body(content = Signatures, description = "The signatures of the client's file"),
    responses(
        (status = 200, description = "A patch for each piece, after its length in 4 bytes, big-endian", body = Vec<u8>, content_type = "application/octet-stream"),
        (status = 409, description = "It is a directory", body = ErrorBody),
    ))]
pub(crate) async fn read(
    State(app): State<App>,
    JobPath(prefix): JobPath,
    _: NoQuery,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Response, ApiError> {
    let file = content(&app, prefix.low).await?.reference();
    let slot = app.long_slot()?;
    // The base stays in memory as long as the pieces do.
    let turn = slot.download_turn(file.size + 2 * body.len() as u64).await;
    let parse = move || {
        let Signatures { pieces } =
            serde_json::from_slice(&body).map_err(|error| ApiError::invalid("pieces", error.to_string()))?;
        Base::of((0..).zip(pieces)).map_err(|error| ApiError::invalid("pieces", error.to_string()))
    };
    let base = Arc::new(input::parse(&app, true, parse).await?);
    let pieces = content_of(&app, file, None, 0).await?.map_err(|error| io::Error::other(error.to_string()));
    let patches = pieces.and_then(move |piece| {
        // The slot and the turn are free again when the answer has been sent.
        let _ = (&slot, &turn);
        let base = Arc::clone(&base);
        let encoding = spawn_blocking(move || {
            let patch = base.patch_for(&Blob::new(piece));
            Bytes::from([&(patch.len() as u32).to_be_bytes()[..], &patch[..]].concat())
        });
        async move { encoding.await.map_err(io::Error::other) }
    });
    let common = [(header::CONTENT_TYPE, OCTETS), (header::X_CONTENT_TYPE_OPTIONS, "nosniff")];
    if compression::wants_zstd(&headers, file.size) {
        let body = Body::from_stream(compression::packed(patches.boxed()));
        return Ok((common, [(header::CONTENT_ENCODING, ZSTD)], body).into_response());
    }
    Ok((common, Body::from_stream(patches)).into_response())
}

/// Returns the piece that an uploaded patch makes from the stored file `base`.
pub(super) async fn rebuild(app: &App, base: ObjectId, body: impl AsyncRead + Unpin) -> Result<Blob, ApiError> {
    let invalid = |error: InvalidPatch| ApiError::invalid("body", error.to_string());
    // Even if the base is only out of reach, the client should send the whole piece instead of waiting.
    let no_base =
        |_: ApiError| ApiError::not_found("the base cannot be read: upload the whole piece").with_field("base");
    let mut patch = Vec::new();
    let read = body.take(MAX_PATCH_BYTES as u64).read_to_end(&mut patch).await;
    read.map_err(|error| ApiError::malformed(format!("the patch cannot be read: {error}")))?;
    let mut rebuild = Rebuild::of(&patch).map_err(invalid)?;
    drop(patch);
    let pieces: Vec<ObjectId> = match content(app, base).await.map_err(no_base)? {
        FileContent::Piece(_) => vec![base],
        FileContent::Pieces(pieces) => pieces.iter().map(|piece| piece.id).collect(),
        FileContent::Directory(_) => return Err(ApiError::invalid("base", "must be a file, and no directory")),
    };
    for number in rebuild.base_pieces() {
        let bytes = match pieces.get(number as usize) {
            Some(piece) => read_piece(app, *piece).await.map_err(no_base)?,
            None => Bytes::new(),
        };
        rebuild.copy_from(number, &bytes).map_err(invalid)?;
    }
    let finished = spawn_blocking(move || rebuild.finish()).await;
    finished.map_err(|error| ApiError::internal(error.to_string()))?.map_err(invalid)
}

async fn content(app: &App, id: ObjectId) -> Result<FileContent, ApiError> {
    Ok(app.answer(app.files().content(FileRef { id, size: 0, executable: false })).await?.0)
}

async fn read_piece(app: &App, id: ObjectId) -> Result<Bytes, ApiError> {
    app.answer(app.files().read_piece(FileRef { id, size: 0, executable: false })).await
}
