//! Handles requests that export the unfinished work of the cluster, and import it.

use std::collections::BTreeMap;

use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::submit::{JobOutcome, MAX_CONCURRENT_JOBS, bulk_response, check_secrets};
use crate::app::App;
use crate::auth::requester::Requester;
use crate::cluster::tokens::time_of_cluster;
use crate::http::errors::ApiError;
use crate::http::input::{self, NoQuery};
use flockwork_io::clock;
use flockwork_io::log::info;
use flockwork_model::blob::Blob;
use flockwork_model::daily_usage::DailyUsage;
use flockwork_model::export::records::ExportedJob;
use flockwork_model::export::{Entry, MAX_ENTRY_BYTES, Reader};
use flockwork_model::features::require_spec;
use flockwork_model::file::FileContent;
use flockwork_model::id::{KeyId, ObjectId};
use flockwork_model::request::{Receipt, Submitted};
use flockwork_model::roster::{Permission, Role};
use flockwork_model::spec::{ISOLATED_USER, Spec};
use flockwork_model::wire::MAX_SUBMIT_JOBS;
use flockwork_views::{BulkView, ErrorBody};

/// The path to which clients send parts of an export.
pub(crate) const IMPORT_PATH: &str = "/v1/import";

/// The number of entries that wait for a slow client. Each can have some MiB.
const MAX_UNSENT_ENTRIES: usize = 4;

/// The number of parts of files that one request stores at the same time.
const MAX_PARALLEL_PARTS: usize = 64;

/// Export the unfinished work
///
/// The answer is the file of `flockwork export`: the schedules, queue settings and unfinished jobs, with their files. The
/// file itself names the data that no node could read, and a file without its last entry is broken. The command checks both.
#[utoipa::path(get, path = "/v1/export", tag = "jobs", operation_id = "export_jobs", security(("token" = ["admin"])),
    responses((status = 200, description = "The export", body = Vec<u8>, content_type = "application/octet-stream")))]
pub(crate) async fn export(State(app): State<App>, _: NoQuery) -> Result<Response, ApiError> {
    let slot = app.long_slot()?;
    if let Some(why) = &app.handle().snapshot().not_ready {
        return Err(ApiError::unavailable(format!("this node is not ready: {why}")));
    }
    let requester = Requester::current();
    let by = if let Requester::Token(permission) = &requester { &permission.name } else { "the OS user of the node" };
    info!(target: "audit", by, "exported the jobs");
    let (sender, mut receiver) = mpsc::channel(MAX_UNSENT_ENTRIES);
    tokio::spawn(async move {
        let _slot = slot;
        let exporting = flockwork_node::export::export(app.handle().clone(), app.files(), sender);
        app.stop().run_until_cancelled(exporting).await;
    });
    let parts = stream::poll_fn(move |context| receiver.poll_recv(context)).map(Ok::<Bytes, !>);
    let headers = [(header::CONTENT_TYPE, "application/octet-stream"), (header::X_CONTENT_TYPE_OPTIONS, "nosniff")];
    Ok((headers, Body::from_stream(parts)).into_response())
}

/// Import a part of an export
///
/// The body has the format of an export, and at most 32 MiB and 2,000 jobs. All its jobs may start at once, so
/// `flockwork import` divides a file into parts, and sends each job after those for which it waits. The answer has a job or
/// an error for each job of the body. A job that exists stays as it is.
#[utoipa::path(post, path = "/v1/import", tag = "jobs", operation_id = "import_jobs", security(("token" = ["admin"])),
    request_body(content = Vec<u8>, content_type = "application/octet-stream", description = "Entries of an export"),
    responses(
        (status = 200, description = "All jobs existed before, or the body has only files", body = BulkView),
        (status = 201, description = "All jobs are new", body = BulkView),
        (status = 202, description = "The jobs are stored on fewer nodes than their `durability` requires", body = BulkView),
        (status = 207, description = "The jobs have different results", body = BulkView),
        (status = 507, description = "The disks of the nodes are full", body = ErrorBody),
    ))]
pub(crate) async fn import(State(app): State<App>, _: NoQuery, body: Body) -> Result<Response, ApiError> {
    let _slot = app.long_slot()?;
    let body = timeout(app.config().body_timeout, axum::body::to_bytes(body, MAX_ENTRY_BYTES)).await;
    let body = body.map_err(|_| ApiError::timeout("the request body did not arrive in time"))?.map_err(|error| {
        ApiError::too_large(format!(
            "the request body must be whole and have at most {} MiB: {error}",
            MAX_ENTRY_BYTES >> 20
        ))
    })?;
    let Part { files, jobs, usage } = input::parse(&app, true, move || Part::read(&body)).await?;
    if !usage.is_empty() {
        app.in_time(flockwork_node::usage::import(app.handle(), usage)).await?;
    }
    let storing = stream::iter(files).map(|(content, blob)| {
        let store = app.files();
        async move { store.store_part(content, blob).await.map(drop) }
    });
    storing.buffer_unordered(MAX_PARALLEL_PARTS).try_collect::<()>().await?;
    let ids: Vec<ObjectId> = jobs.iter().map(|job| job.record.id).collect();
    let tasks: Vec<bool> = jobs.iter().map(|job| job.record.submission.task_of.is_some()).collect();
    let found = stream::iter(ids.clone().into_iter().zip(tasks.clone()))
        .map(|(id, is_task)| existing(app.clone(), id, is_task))
        .buffered(MAX_CONCURRENT_JOBS);
    let (mut new, mut decided) = (Vec::new(), Vec::new());
    for (job, found) in jobs.into_iter().zip(found.collect::<Vec<_>>().await) {
        decided.push(match found.transpose() {
            None => adopt(&app, job).await.map(|job| new.push(job)).err().map(Err),
            found => found,
        });
    }
    let mut stored = app.in_time(app.handle().import(new)).await?.into_iter();
    let outcomes = ids.into_iter().zip(tasks).zip(decided).map(|((id, is_task), decided)| {
        let outcome = decided.unwrap_or_else(|| {
            let stored =
                stored.next().ok_or_else(|| ApiError::internal("the node gave no answer about this job"))??;
            // An owner takes a repeated call for a second import. For a task that has expired, it names the array.
            Ok(Submitted { id, existed: stored.existed && is_task, ..stored })
        });
        JobOutcome::new(outcome, None, None)
    });
    Ok(bulk_response(outcomes.collect()))
}

/// Returns the answer about a job that the cluster has already. An array or a flow counts only after its import.
///
/// Only the owner can tell whether a task is stored: it also answers for tasks that their array has not created yet.
async fn existing(app: App, id: ObjectId, is_task: bool) -> Result<Option<Submitted>, ApiError> {
    if is_task {
        return Ok(None);
    }
    match app.job(id.into()).await {
        Ok(found) if found.record.awaits_imported_tasks() => Ok(None),
        Ok(found) => {
            let replicas: Vec<_> =
                found.replicas.into_iter().filter(|(_, agrees)| *agrees).map(|(node, _)| node).collect();
            // The import writes nothing, so it asks for no further copy.
            let receipt = Receipt { stored: replicas.len() as u32, wanted: 0, replicas };
            Ok(Some(Submitted { id, state: found.record.state(), existed: true, receipt }))
        }
        Err(error) if error.status == StatusCode::NOT_FOUND => Ok(None),
        Err(error) => Err(error),
    }
}

/// The content of a request that imports.
#[derive(Debug, Default)]
struct Part {
    files: Vec<(FileContent, Option<Blob>)>,
    jobs: Vec<ExportedJob>,
    usage: Vec<DailyUsage>,
}

impl Part {
    fn read(body: &[u8]) -> Result<Self, ApiError> {
        let malformed = |error| ApiError::malformed(format!("the body {error}"));
        let whole_export = || ApiError::malformed("the body is a whole export").with_hint("use `flockwork import`");
        let (mut reader, mut part) = (Reader::default(), Self::default());
        reader.handle_bytes(body);
        while let Some((_, entry)) = reader.poll_entry().map_err(malformed)? {
            if !part.usage.is_empty() {
                return Err(whole_export());
            }
            match entry {
                Entry::Start(_) if !part.files.is_empty() => {
                    let pages = part.files.drain(..).map(|(_, blob)| DailyUsage::unpack(blob?.bytes()));
                    let days: Option<Vec<_>> = pages.collect();
                    part.usage = days.ok_or_else(|| ApiError::malformed("a page of usage counters is damaged"))?;
                }
                Entry::Job(job) => part.jobs.push(*job),
                Entry::Piece(blob) => part.files.push((FileContent::Piece(blob.reference()), Some(blob))),
                Entry::Parts(FileContent::Piece(_)) => return Err(ApiError::malformed("a piece lacks its bytes")),
                Entry::Parts(content) => part.files.push((content, None)),
                // Only a whole export has these entries. Its jobs would start before those for which they wait.
                Entry::Start(_) | Entry::Gap(_) | Entry::Warning(_) | Entry::End(_) => {
                    return Err(whole_export());
                }
            }
        }
        reader.finish().map_err(malformed)?;
        if part.jobs.len() > MAX_SUBMIT_JOBS {
            return Err(ApiError::too_large(format!("a request must have at most {MAX_SUBMIT_JOBS} jobs")));
        }
        Ok(part)
    }
}

/// Checks that this cluster can run the job, and ties the job to its nodes and tokens.
async fn adopt(app: &App, mut job: ExportedJob) -> Result<ExportedJob, ApiError> {
    job.validate()?;
    let (snapshot, mut tokens) = (app.handle().snapshot(), BTreeMap::new());
    require_spec(job.record.spec(), &snapshot.view)?;
    let specs: Vec<&Spec> = job.specs().collect();
    if !job.record.state().is_terminal() {
        specs.iter().try_for_each(|spec| check_secrets(app, spec))?;
    }
    for spec in specs {
        if let Some(old) = spec.token_id.filter(|old| !tokens.contains_key(old)) {
            tokens.insert(old, token_of(app, spec, old).await?);
        }
    }
    let replicas = snapshot.placement.preference_list(snapshot.placement.partition_of(job.record.id));
    job.move_to(snapshot.node, replicas.to_vec(), &tokens);
    Ok(job)
}

/// Returns the token of this cluster to which a job of a person belongs. If the person has none, creates one that has ended.
///
/// Nodes learn from the tokens which OS users run the jobs of others, and protect against these users. And `token revoke`
/// finds the jobs of a person by their tokens.
async fn token_of(app: &App, spec: &Spec, old: KeyId) -> Result<KeyId, ApiError> {
    let (Some(name), Some(credentials)) = (&spec.submitted_by, &app.config().credentials) else { return Ok(old) };
    let os_user = spec.user.clone().filter(|user| user != ISOLATED_USER);
    if let Some(known) = credentials.token_in_place_of(old, name, os_user.as_deref()) {
        return Ok(known);
    }
    let ends_at = time_of_cluster(clock::wall(), &app.handle().snapshot());
    let permission = Permission { name: name.clone(), role: Role::Submit, ends_at, os_user, token_id: None };
    Ok(app.in_time(app.handle().create_token(permission, Vec::new())).await?.id())
}
