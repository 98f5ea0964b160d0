//! Answers `GET /v1/logs`, which saves a distant client a round trip for each task of an array.
//!
//! An entry is a whole output or null. Only the route for one job explains errors and missing bytes.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::http::HeaderMap;
use flockwork_model::wire::Stream;
use flockwork_views::{LogLine, LogsView};
use futures_util::{StreamExt, stream};

use super::{LogPart, LogReadState, Selection, line_of, parts, wants_job};
use crate::app::App;
use crate::http::errors::ApiError;
use crate::http::input::Query;
use crate::http::json::Json;

const MAX_CONCURRENT_READS: usize = 16;

/// A longer output keeps a home line busy for about a round trip, so its own request costs little.
const MAX_OUTPUT_BYTES: usize = 128 << 10;

/// What a line counts besides its text, in bytes.
const LINE_OVERHEAD_BYTES: usize = 100;

/// A response ends with the output that exceeds this size.
const MAX_RESPONSE_BYTES: usize = 2 << 20;

/// How long a silent executor can hold back the outputs of earlier jobs.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// Read the short outputs of many jobs
///
/// An entry is null unless the job has ended, and its output is complete and has at most 128 KiB. Use
/// `GET /v1/jobs/{id}/logs` for such a job.
#[utoipa::path(get, path = "/v1/logs", tag = "jobs", operation_id = "get_logs", security(("token" = ["read"])),
    params(
        ("jobs" = String, Query, description = "Up to 200 IDs, separated by commas"),
        ("stream" = Option<Stream>, Query, description = "Only this output. The default is both"),
        ("attempt" = Option<String>, Query, description = "A number, or `all`. The default is the attempt that succeeded, else the last one; if the job has `continued`, also all earlier ones"),
        ("Flockwork-With-Job" = Option<String>, Header, description = "With any value, the last line of each job has the `job` if it has succeeded"),
    ),
    responses((status = 200, body = LogsView)))]
pub(crate) async fn read_many(
    State(app): State<App>,
    mut query: Query,
    headers: HeaderMap,
) -> Result<Json<LogsView>, ApiError> {
    let selection = Selection::take(&mut query)?;
    let jobs = query.finish_with_jobs()?;
    let slot = Arc::new(app.long_slot()?);
    let _turn = slot.download_turn((MAX_OUTPUT_BYTES * MAX_CONCURRENT_READS + MAX_RESPONSE_BYTES) as u64).await;
    let job_for = wants_job(headers);
    let reads = stream::iter(jobs).map(|job| {
        let opening = LogReadState::open(app.clone(), job, selection.clone(), false, Arc::clone(&slot));
        let job_for = job_for.clone();
        async move { whole_output(LogReadState { job_for, ..opening.await.ok()? }).await }
    });
    let mut outputs = reads.buffered(MAX_CONCURRENT_READS).take_until(tokio::time::sleep(READ_TIMEOUT)).boxed();
    let mut logs = Vec::new();
    let mut bytes = 0;
    while bytes < MAX_RESPONSE_BYTES
        && let Some(output) = outputs.next().await
    {
        let (lines, size) = output.unzip();
        bytes += size.unwrap_or(0);
        logs.push(lines);
    }
    Ok(Json(LogsView { logs }))
}

/// Returns the lines and their size in bytes.
async fn whole_output(reading: LogReadState) -> Option<(Vec<LogLine>, usize)> {
    let record = &reading.answer.record;
    let tails = reading.streams.iter().filter_map(|stream| record.representative_attempt()?.tails.of(*stream));
    let written: u64 = tails.map(|tail| tail.end()).sum();
    if !record.state().is_terminal() || written > MAX_OUTPUT_BYTES as u64 {
        return None;
    }
    let mut parts = parts(LogReadState { whole_characters: true, ..reading });
    let mut lines = Vec::new();
    let mut size = 0;
    let mut size_of_job = 0;
    while let Some(part) = parts.next().await {
        match &part {
            LogPart::Bytes { bytes, .. } => size += bytes.len() + LINE_OVERHEAD_BYTES,
            LogPart::End(_, Some(success)) => size_of_job = success.job.to_string().len(),
            LogPart::End(_, None) => {}
            LogPart::Missing(_) | LogPart::Broken(_) => return None,
        }
        if size > MAX_OUTPUT_BYTES {
            return None;
        }
        lines.push(line_of(part));
    }
    Some((lines, size + size_of_job))
}
