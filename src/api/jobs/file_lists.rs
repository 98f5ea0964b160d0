//! Answers `GET /v1/file-lists`, which saves a distant client two round trips for each task of an array.
//!
//! An entry is a whole list or null. Only the route for one job explains errors.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::extract::State;
use bytes::Bytes;
use flockwork_model::file::FileRef;
use flockwork_model::id::JobIdPrefix;
use flockwork_views::{FileListView, FileListsView, MAX_JOBS_PER_READ};
use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::time::{Instant, timeout_at};

use super::file_selection::Selection;
use super::files::{content_of, find, view_of};
use crate::app::App;
use crate::http::errors::ApiError;
use crate::http::input::Query;
use crate::http::json::Json;

const MAX_CONCURRENT_READS: usize = 16;

/// The most paths in the list of one job.
const MAX_ENTRIES: usize = 100;

/// The most bytes of files for one job. With more, eight requests at a time keep a home line busy anyway.
const MAX_CONTENT_BYTES: u64 = 16 << 10;

/// How long a silent holder can hold back the lists of the other jobs.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// List the files of many jobs
///
/// An entry is null unless the job has ended, and has left at most 100 paths, all of them stored. It is also null if it could
/// not be read within five seconds. Use `GET /v1/jobs/{id}/files` for such a job.
#[utoipa::path(get, path = "/v1/file-lists", tag = "files", operation_id = "get_file_lists", security(("token" = ["read"])),
    params(
        ("jobs" = String, Query, description = "Up to 200 IDs, separated by commas"),
        ("contents" = Option<bool>, Query, description = "Add the contents of small files"),
    ),
    responses((status = 200, body = FileListsView)))]
pub(crate) async fn read_many(State(app): State<App>, mut query: Query) -> Result<Json<FileListsView>, ApiError> {
    let with_contents = query.take_flag("contents")?;
    let jobs = query.finish_with_jobs()?;
    let slot = app.long_slot()?;
    let _turn = slot.download_turn(MAX_CONTENT_BYTES * MAX_JOBS_PER_READ as u64).await;
    let deadline = Instant::now() + READ_TIMEOUT;
    let reads = stream::iter(jobs).map(|job| {
        let reading = short_list(app.clone(), job, with_contents);
        async move { timeout_at(deadline, reading).await.ok().flatten() }
    });
    let lists = reads.buffered(MAX_CONCURRENT_READS).boxed().collect().await;
    Ok(Json(FileListsView { lists }))
}

async fn short_list(app: App, job: JobIdPrefix, with_contents: bool) -> Option<FileListView> {
    let job = app.job_to_read(job).await.ok()?.record;
    if !job.state().is_terminal() || job.is_flow() || Selection::Left.left_on_nodes(&job).is_some() {
        return None;
    }
    let (selected, originals) = find(&app, &job, Selection::Left).await.ok()?;
    let changed = originals.as_ref().map_or(0, |sent| sent.files.len() + sent.links.len() + sent.directories.len());
    if selected.contents.tree.entries().max(changed) > MAX_ENTRIES {
        return None;
    }
    let list = view_of(selected, originals, true);
    let mut room = MAX_CONTENT_BYTES;
    let mut added = BTreeSet::new();
    let mut contents = Vec::new();
    for listed in &list.files {
        let stored = listed.place.map_or(listed.file, |place| place.pack);
        if with_contents && stored.size <= room && added.insert(stored.id) {
            room -= stored.size;
            contents.push(base64_of(&app, stored).await?);
        }
    }
    Some(FileListView { list, contents })
}

async fn base64_of(app: &App, file: FileRef) -> Option<String> {
    let content = content_of(app, file, None, 0).await.ok()?;
    let parts: Vec<Bytes> = content.try_collect().await.ok()?;
    Some(data_encoding::BASE64.encode(&parts.concat()))
}
