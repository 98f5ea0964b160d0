//! Handles requests for stored files: uploads, and the files that jobs have left.

use std::io;
use std::sync::Arc;

use axum::body::{Body, HttpBody};
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::time::timeout;
use tokio_util::io::StreamReader;

use super::file_selection::{CheckpointContent, Selected, Selection, check_access};
use super::leases::Lease;
use super::monotonic_reads::read_files;
use super::unstored::{LeftOnNodes, Unstored};
use crate::app::App;
use crate::auth::requester::Requester;
use crate::http::compression;
use crate::http::errors::ApiError;
use crate::http::input::{self, JobPath, NoQuery, Query};
use crate::http::json::Json;
use crate::http::patience::Patient;
use crate::limits::turns::Work;
use flockwork_executor::FileStore;
use flockwork_io::compression::ZSTD;
use flockwork_model::blob::BlobRef;
use flockwork_model::file::{FileContent, FileRef, MAX_FILE_BYTES, PIECE_BYTES};
use flockwork_model::id::ObjectId;
use flockwork_model::job::Job;
use flockwork_model::request::{ErrorCode, JobSnapshot, RequestError};
use flockwork_model::stored::{DirectoryBody, FEW_COPIES_HEADER, PACKS_HEADER, PackPlace, TimeOrder};
use flockwork_node::work::collect_result;
use flockwork_views::{ErrorBody, FileView, FilesView, OriginalsView};

/// A smaller upload counts with this size against the share of its token, in bytes.
const MIN_UPLOAD_BYTES: u64 = 256 << 10;

/// Store a file
///
/// The body is the content, of up to 64 GiB. The answer has the `id` and `size` to use in the field `files_in` of a job.
/// The nodes keep the file for a day, and longer while a job needs it. Equal files are stored once.
#[utoipa::path(post, path = "/v1/files", tag = "files", operation_id = "store_file", security(("token" = ["submit"])),
    params(("Content-Encoding" = Option<String>, Header, description = "`zstd`, with a window of at most 8 MiB. The node stores the unpacked content"),
        ("max_size" = Option<u64>, Query, description = "The most bytes to which a compressed body may unpack"),
        ("base" = Option<String>, Query, description = "The whole ID of a stored file. The body is then a patch that makes one piece from ranges of that file")),
    request_body(content = Vec<u8>, content_type = "application/octet-stream", description = "The content"),
    responses(
        (status = 201, description = "The stored file", body = FileRef,
            headers(("Flockwork-Few-Copies" = bool, description = "Present if fewer nodes than wanted have confirmed a copy"))),
        (status = 413, description = "The file has more than 64 GiB", body = ErrorBody),
        (status = 507, description = "The disks of the nodes are full", body = ErrorBody),
    ))]
pub(crate) async fn store(
    Patient(app): Patient,
    lease: Lease,
    mut query: Query,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    let max_size: Option<u64> = query
        .take("max_size", |text| text.parse().map_err(|_| format!("`{text}` is invalid: use a number of bytes")))?;
    let base: Option<ObjectId> = query
        .take("base", |text| text.parse().map_err(|_| format!("`{text}` is invalid: use the whole id of a file")))?;
    query.finish()?;
    let is_packed = headers.get(header::CONTENT_ENCODING).is_some_and(compression::is_zstd);
    if max_size.is_some() && !is_packed {
        return Err(ApiError::invalid("max_size", "must be absent without the header `Content-Encoding: zstd`"));
    }
    let size = if is_packed { max_size } else { body.size_hint().exact() };
    if size.is_some_and(|size| size > MAX_FILE_BYTES) {
        return Err(ApiError::too_large(format!("a file must have at most {} GiB", MAX_FILE_BYTES >> 30)));
    }
    let _slot = app.long_slot()?;
    // The node holds a piece of the file in memory, and client and disk can be slow.
    let share = app.token_share();
    let size = if base.is_some() { None } else { size };
    let bytes = size.unwrap_or(u64::MAX).clamp(MIN_UPLOAD_BYTES, PIECE_BYTES as u64) as u32;
    let of_token = share.as_ref().map(|share| Arc::clone(&share.body_bytes).try_acquire_many_owned(bytes));
    let _counted = of_token.transpose().map_err(|_| input::too_many_bodies())?;
    let part_timeout = app.config().body_timeout;
    let parts = stream::unfold(body.into_data_stream(), move |mut parts| async move {
        let part = match timeout(part_timeout, parts.next()).await {
            Ok(part) => part?.map_err(io::Error::other),
            Err(_) => Err(io::ErrorKind::TimedOut.into()),
        };
        Some((part, parts))
    });
    let mut parts = parts.boxed();
    if is_packed {
        parts = compression::unpacked(parts, max_size.unwrap_or(MAX_FILE_BYTES))
            .map_err(|error| ApiError::internal(error.to_string()))?;
    }
    let content = StreamReader::new(parts);
    let files = lease.files(&app);
    let storing = async {
        let Some(base) = base else { return Ok(files.store(content).await?) };
        let piece = super::patches::rebuild(&app, base, content).await?;
        Ok::<_, ApiError>(files.store_part(FileContent::Piece(piece.reference()), Some(piece)).await?)
    };
    let stored = tokio::select! {
        () = app.stop().cancelled() => return Err(crate::app::shutting_down()),
        stored = storing => stored?,
    };
    Ok(created(&files, stored))
}

/// Returns the response to an upload. Clients copy its body into specs, so a warning needs a header.
pub(super) fn created(files: &dyn FileStore, stored: FileRef) -> Response {
    let warning = files.lacks_copies().then_some([(FEW_COPIES_HEADER, "true")]);
    (StatusCode::CREATED, warning, Json(stored)).into_response()
}

/// Store a directory
///
/// The body names stored files by their paths. A job finds them below the path that it gives to the directory in
/// `files_in`, if that path ends with `/`.
#[utoipa::path(post, path = "/v1/directories", tag = "files", operation_id = "store_directory", security(("token" = ["submit"])),
    request_body(content = DirectoryBody),
    responses(
        (status = 201, description = "The stored directory", body = FileRef),
    ))]
pub(crate) async fn store_directory(
    Patient(app): Patient,
    lease: Lease,
    _: NoQuery,
    body: axum::body::Bytes,
) -> Result<Response, ApiError> {
    let read =
        move || serde_json::from_slice(&body).map_err(|error| ApiError::malformed(format!("not a directory: {error}")));
    let body: DirectoryBody = input::parse(&app, true, read).await?;
    let _turn = app.turn(Work::ManyJobs).await;
    let files = lease.files(&app);
    let stored = files.store_body(body).await?;
    Ok(created(&files, stored))
}

/// List the files of a job
///
/// The job has left them according to `files_out`. Any node can read them, also after the node that ran the job has gone.
/// Without `files_out`, only that node has the new and changed files, and only the submitter and administrators see them.
/// The files of the last attempt lie over the finished files of the attempts that it continued.
///
/// Only the submitter and administrators may use `running`, `checkpoint` and `inputs`. `GET /v1/files/{id}` reads those files, and
/// `GET /v1/jobs/{id}/checkpoint` a checkpoint that is no directory.
#[utoipa::path(get, path = "/v1/jobs/{id}/files", tag = "files", operation_id = "list_job_files", security(("token" = ["read"])),
    params(("id" = String, Path, description = "ID of the job, or its first digits"),
        ("attempt" = Option<u32>, Query, description = "Only the files of the attempt with this number"),
        ("running" = Option<bool>, Query, description = "The files as they are now. The answer waits until they are stored"),
        ("Flockwork-Packs" = Option<String>, Header, description = "With any value, files may have a `place` in a directory of any size. Without it, the node first stores up to 10,000 packed files singly"),
        ("inputs" = Option<bool>, Query, description = "The files that the job got by `files_in`. For an array, those of all tasks"),
        ("checkpoint" = Option<bool>, Query, description = "The newest checkpoint, at the path `checkpoint`")),
    responses((status = 200, body = FilesView),
        (status = 409, description = "The job does not run", body = ErrorBody)))]
pub(crate) async fn list(
    State(app): State<App>,
    JobPath(prefix): JobPath,
    mut query: Query,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let selection = Selection::of_any(&mut query)?;
    query.finish()?;
    let record = app.job_to_read(prefix).await?.record;
    super::flows::refuse_flow(&record, "files")?;
    let (selected, originals) = find(&app, &record, selection).await?;
    let is_large = selected.contents.needs_shards();
    // On a full disk the list still serves to read the files by their paths.
    let shows_places =
        is_large || headers.contains_key(PACKS_HEADER) || app.files().unpack(&selected.contents).await.is_err();
    input::parse(&app, is_large, move || Ok(Json(view_of(selected, originals, shows_places)).into_response())).await
}

pub(super) async fn find(
    app: &App,
    job: &Job,
    selection: Selection,
) -> Result<(Selected, Option<OriginalsView>), ApiError> {
    let read = || async {
        let selected = selection.explained_files_of(app, job).await?;
        if matches!(selection, Selection::Inputs) {
            return Ok((selected, None));
        }
        let originals = super::originals::of(app, job.spec(), &selected.contents.tree).await?;
        Ok((selected, originals))
    };
    read_files(app, job, read).await
}

pub(super) fn view_of(selected: Selected, originals: Option<OriginalsView>, shows_places: bool) -> FilesView {
    let Selected { contents, replaced, notes, unstored } = selected;
    let view = |(path, file): (&String, &FileRef)| FileView {
        path: path.clone(),
        file: *file,
        place: contents.places.get(&file.id).copied().filter(|_| shows_places),
        unstored: unstored.contains(path),
    };
    let files = contents.named_files().map(view).collect();
    let times = contents.time_order().iter().flat_map(TimeOrder::ranks).collect();
    FilesView {
        files,
        times,
        attributes: Some(contents.tree.attributes.clone()).filter(|attributes| !attributes.is_empty()),
        replaced: replaced.iter().cloned().collect(),
        notes,
        originals,
    }
}

/// Read a file of a job
///
/// With the header `Range: bytes=N-`, the answer begins at byte N. With exactly `Accept-Encoding: zstd` it may be
/// compressed, and N still counts raw bytes.
#[utoipa::path(get, path = "/v1/jobs/{id}/files/{path}", tag = "files", operation_id = "read_job_file", security(("token" = ["read"])),
    params(("id" = String, Path, description = "ID of the job, or its first digits"),
        ("path" = String, Path, description = "Path of the file below the working directory of the job, with `/` or `%2F` for each slash"),
        ("pack" = Option<bool>, Query, description = "The whole pack, if the file has a `place` in one"),
        ("unstored" = Option<bool>, Query, description = "A file that the list marks so. Only for the submitter and administrators"),
        ("attempt" = Option<u32>, Query, description = "Only the files of the attempt with this number"),
        ("Range" = Option<String>, Header, description = "`bytes=N-`")),
    responses(
        (status = 200, description = "The content", body = Vec<u8>, content_type = "application/octet-stream"),
        (status = 206, description = "The content from byte N on", body = Vec<u8>, content_type = "application/octet-stream"),
        (status = 404, description = "The job does not exist, or left no such file", body = ErrorBody),
    ))]
pub(crate) async fn read(
    State(app): State<App>,
    Path((id, path)): Path<(String, String)>,
    mut query: Query,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let prefix = id.parse().map_err(|_| ApiError::not_found(format!("no job has the id `{id}`")).with_field("id"))?;
    let (selection, wants_pack) = (Selection::of_stored(&mut query)?, query.take_flag("pack")?);
    let is_unstored = query.take_flag("unstored")?;
    query.finish()?;
    let job = app.job_to_read(prefix).await?.record;
    if is_unstored || selection.left_on_nodes(&job).is_some() && !path.starts_with('/') {
        return send_unstored(&app, &job, path, &headers).await;
    }
    let read = || async {
        let contents = selection.files_of(&app, &job).await?.contents;
        let file = contents.tree.files.get(&path).copied().filter(|_| !path.starts_with('/'));
        let missing = || ApiError::not_found(format!("the job left no file `{path}`")).with_field("path");
        let file = file.ok_or_else(missing)?;
        match contents.places.get(&file.id) {
            Some(place) if wants_pack => send(&app, place.pack, &headers).await,
            place => send_from(&app, file, place.copied(), &headers).await,
        }
    };
    read_files(&app, &job, read).await
}

/// Read the result of a job
///
/// The answer has the bytes of the result, of any size. If the submitter or an administrator reads it, work that has no other
/// outputs counts as collected.
#[utoipa::path(get, path = "/v1/jobs/{id}/result", tag = "files", operation_id = "read_job_result", security(("token" = ["read"])),
    params(("id" = String, Path, description = "ID of the job, or its first digits"),
        ("Range" = Option<String>, Header, description = "`bytes=N-`")),
    responses(
        (status = 200, description = "The result", body = Vec<u8>, content_type = "application/octet-stream"),
        (status = 206, description = "The result from byte N on", body = Vec<u8>, content_type = "application/octet-stream"),
        (status = 404, description = "The job does not exist, or returned no result", body = ErrorBody),
    ))]
pub(crate) async fn result(
    State(app): State<App>,
    JobPath(prefix): JobPath,
    _: NoQuery,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let answer = app.job(prefix).await?;
    Requester::current().check_output(&answer.record)?;
    let response = if let Some((_, result)) = answer.record.result() {
        send_blob(&app, &answer, result.blob()).await?
    } else {
        super::removal::refuse_removed(&answer.record)?;
        let unread = |error| super::monotonic_reads::unread_result(&app, &answer.record, error);
        let stored = large_result(&app, &answer.record).await.map_err(unread)?;
        let stored = stored.ok_or_else(|| ApiError::not_found("the job has returned no result"))?;
        send(&app, stored, &headers).await.map_err(unread)?
    };
    if Requester::current().owns(answer.record.spec()) {
        collect_result(app.handle(), &answer.record);
    }
    Ok(response)
}

/// Read the newest checkpoint of a job
///
/// Only the submitter and administrators may read it. `Range` is ignored for a checkpoint of up to 16 MiB.
#[utoipa::path(get, path = "/v1/jobs/{id}/checkpoint", tag = "files", operation_id = "read_job_checkpoint", security(("token" = ["submit"])),
    params(("id" = String, Path, description = "ID of the job, or its first digits"),
        ("Range" = Option<String>, Header, description = "`bytes=N-`")),
    responses(
        (status = 200, description = "The content", body = Vec<u8>, content_type = "application/octet-stream"),
        (status = 206, description = "The content from byte N on", body = Vec<u8>, content_type = "application/octet-stream"),
        (status = 409, description = "It is a directory", body = ErrorBody),
    ))]
pub(crate) async fn checkpoint(
    State(app): State<App>,
    JobPath(prefix): JobPath,
    _: NoQuery,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let answer = app.job(prefix).await?;
    match CheckpointContent::checked(&app, &answer.record).await? {
        CheckpointContent::InRecord(blob) => send_blob(&app, &answer, blob).await,
        CheckpointContent::Stored(stored) => send(&app, stored.content, &headers).await,
    }
}

/// Read a stored file
///
/// The id of a file is its secret: a client that knows it could also give the file to a job.
#[utoipa::path(get, path = "/v1/files/{id}", tag = "files", operation_id = "read_stored_file", security(("token" = ["submit"])),
    params(("id" = String, Path, description = "The whole ID of the file"),
        ("Range" = Option<String>, Header, description = "`bytes=N-`")),
    responses(
        (status = 200, description = "The content", body = Vec<u8>, content_type = "application/octet-stream"),
        (status = 206, description = "The content from byte N on", body = Vec<u8>, content_type = "application/octet-stream"),
        (status = 409, description = "It is a directory", body = ErrorBody),
    ))]
pub(crate) async fn read_stored(
    State(app): State<App>,
    JobPath(prefix): JobPath,
    _: NoQuery,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let (content, _) = app.answer(app.files().content(FileRef { id: prefix.low, size: 0, executable: false })).await?;
    send(&app, content.reference(), &headers).await
}

async fn send_blob(app: &App, answer: &JobSnapshot, blob: BlobRef) -> Result<Response, ApiError> {
    let blob = app.answer(app.handle().read_blob(blob, answer.holders())).await?;
    let headers = [(header::CONTENT_TYPE, OCTETS), (header::X_CONTENT_TYPE_OPTIONS, "nosniff")];
    Ok((headers, blob.bytes().clone()).into_response())
}

pub(super) const OCTETS: &str = "application/octet-stream";

/// The path to which clients upload files.
pub(crate) const UPLOAD_PATH: &str = "/v1/files";

/// Checks the type of an upload.
pub(crate) fn check_type(headers: &HeaderMap) -> Result<(), ApiError> {
    if headers.get(header::CONTENT_TYPE).is_some_and(|value| value == OCTETS) {
        return Ok(());
    }
    Err(ApiError::unsupported_media_type(format!("a file must have the type {OCTETS}"))
        .with_hint(format!("curl -H 'Content-Type: {OCTETS}' --data-binary @FILE"))
        .with_field("Content-Type"))
}

/// The result of the attempt that counts, if it is too large for the record of its job.
pub(crate) async fn large_result(app: &App, job: &Job) -> Result<Option<FileRef>, ApiError> {
    let directory = job.representative_attempt().and_then(|attempt| attempt.files);
    let Some(directory) = directory.filter(|_| !job.is_removed()) else { return Ok(None) };
    app.answer(app.files().result_in(directory)).await
}

/// Reads a stored file from the offset `first` on.
pub(crate) async fn content_of(
    app: &App,
    file: FileRef,
    place: Option<PackPlace>,
    first: u64,
) -> Result<BoxStream<'static, Result<Bytes, RequestError>>, ApiError> {
    Ok(match place {
        Some(place) => app
            .answer(app.files().read(place.pack, 0))
            .await?
            .take(1)
            .map(move |pack| Ok(place.cut(&pack?, file)?.slice(first as usize..)))
            .boxed(),
        None => app.answer(app.files().read(file, first)).await?.boxed(),
    })
}

async fn send(app: &App, file: FileRef, headers: &HeaderMap) -> Result<Response, ApiError> {
    send_from(app, file, None, headers).await
}

async fn send_from(
    app: &App,
    file: FileRef,
    place: Option<PackPlace>,
    headers: &HeaderMap,
) -> Result<Response, ApiError> {
    send_content(app, file.size, headers, |first| content_of(app, file, place, first)).await
}

async fn send_unstored(app: &App, job: &Job, path: String, headers: &HeaderMap) -> Result<Response, ApiError> {
    check_access(job)?;
    super::removal::refuse_removed(job)?;
    let left = LeftOnNodes::of(job).and_then(|left| left.source_of(&path));
    let (unstored, path) = left
        .or_else(|| Some((Unstored::of(job)?, path)))
        .ok_or_else(|| ApiError::not_found("the job has no unstored files").with_field("unstored"))?;
    let size = unstored.read_part(app, &path, MAX_FILE_BYTES).await?.file_size;
    send_content(app, size, headers, |first| std::future::ready(Ok(unstored.read(app.clone(), path, first, size))))
        .await
}

/// `read_from` gets the offset of the first requested byte.
async fn send_content<F>(
    app: &App,
    size: u64,
    headers: &HeaderMap,
    read_from: impl FnOnce(u64) -> F,
) -> Result<Response, ApiError>
where
    F: Future<Output = Result<BoxStream<'static, Result<Bytes, RequestError>>, ApiError>>,
{
    let slot = app.long_slot()?;
    let offset = offset_of(headers, size)?;
    let turn = slot.download_turn(size).await;
    let content = read_from(offset.unwrap_or(0)).await?;
    let content = content.map_err(|error: RequestError| io::Error::other(error.to_string())).inspect(move |_| {
        // The slot and the turn are free again when the answer has been sent.
        let _ = (&slot, &turn);
    });
    let length = size - offset.unwrap_or(0);
    let (framing, content) = if compression::wants_zstd(headers, length) {
        ((header::CONTENT_ENCODING, ZSTD.to_owned()), compression::packed(content.boxed()))
    } else {
        ((header::CONTENT_LENGTH, length.to_string()), content.boxed())
    };
    let common = [
        (header::CONTENT_TYPE, OCTETS.to_owned()),
        framing,
        (header::VARY, header::ACCEPT_ENCODING.to_string()),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff".to_owned()),
    ];
    let body = Body::from_stream(content);
    Ok(match offset {
        None => (common, body).into_response(),
        Some(offset) => {
            let range = format!("bytes {offset}-{}/{size}", size - 1);
            (StatusCode::PARTIAL_CONTENT, [(header::CONTENT_RANGE, range)], common, body).into_response()
        }
    })
}

/// The first requested byte, if the client asks for the end of the file. Other ranges are ignored, as HTTP allows.
fn offset_of(headers: &HeaderMap, size: u64) -> Result<Option<u64>, ApiError> {
    let range = headers.get(header::RANGE).and_then(|range| range.to_str().ok());
    let offset = range.and_then(|range| range.strip_prefix("bytes=")?.strip_suffix('-')?.parse().ok());
    match offset {
        Some(offset) if offset >= size => {
            let error = RequestError::new(ErrorCode::Invalid, format!("must begin before the end, at byte {size}"));
            Err(ApiError::from(error).with_field("Range"))
        }
        offset => Ok(offset),
    }
}
