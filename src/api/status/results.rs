//! Reads the results of many tasks with one request, for the page of a sweep. The rules are those of `flockwork results`.

use axum::extract::State;
use axum::http::StatusCode;
use bytes::Bytes;
use flockwork_model::attempt::Phase;
use flockwork_model::id::JobIdPrefix;
use flockwork_model::job::JobState;
use flockwork_model::request::JobSnapshot;
use flockwork_views::{Gap, ResultView, ResultsView};
use futures_util::{StreamExt, TryStreamExt, stream};

use crate::app::App;
use crate::auth::requester::Requester;
use crate::http::errors::ApiError;
use crate::http::input::Query;
use crate::http::json::Json;
use crate::jobs::file_selection::Selection;
use crate::jobs::files::{content_of, large_result};
use crate::jobs::reason;

const MAX_CONCURRENT_READS: usize = 16;

/// A larger result is no row of a table.
const MAX_RESULT_BYTES: u64 = 1 << 20;

/// A response ends with the result that exceeds this size.
const MAX_RESPONSE_BYTES: usize = 2 << 20;

/// Read the results of many jobs
///
/// A job without a result gives its JSON file, if it has left exactly one. Only texts of up to 1 MiB count.
#[utoipa::path(get, path = "/v1/results", tag = "jobs", operation_id = "get_results",
    security(("token" = ["read"])),
    params(("jobs" = String, Query, description = "Up to 200 IDs, separated by commas")),
    responses((status = 200, body = ResultsView)))]
pub(crate) async fn results(State(app): State<App>, query: Query) -> Result<Json<ResultsView>, ApiError> {
    let jobs = query.finish_with_jobs()?;
    let slot = app.long_slot()?;
    let _turn = slot.download_turn(MAX_RESULT_BYTES * MAX_CONCURRENT_READS as u64).await;
    let mut reading = stream::iter(jobs).map(|job| read(&app, job)).buffered(MAX_CONCURRENT_READS);
    let (mut results, mut bytes) = (Vec::new(), 0);
    while bytes < MAX_RESPONSE_BYTES
        && let Some(result) = reading.next().await
    {
        let result = result.unwrap_or_else(|error| match error.status {
            StatusCode::NOT_FOUND => no_text(Gap::Expired),
            _ => ResultView { error: Some(error.view.message), ..ResultView::default() },
        });
        bytes += result.text.as_ref().map_or(0, String::len);
        results.push(result);
    }
    Ok(Json(ResultsView { results }))
}

fn no_text(gap: Gap) -> ResultView {
    ResultView { gap: Some(gap.into()), ..ResultView::default() }
}

fn result_view(bytes: Vec<u8>, from_file: bool) -> ResultView {
    String::from_utf8(bytes).map_or(no_text(Gap::NoText), |text| ResultView {
        text: Some(text),
        from_file,
        ..ResultView::default()
    })
}

async fn read(app: &App, job: JobIdPrefix) -> Result<ResultView, ApiError> {
    let (answer, snapshot) = (app.job(job).await?, app.handle().snapshot());
    let attempt = answer.record.representative_attempt().filter(|attempt| !attempt.is_live());
    let seconds = attempt.and_then(|it| Some(it.outcome.at.since(it.started_at?).as_secs_f64()));
    let reason = reason::of(&answer.record, None, &snapshot, answer.as_of);
    Ok(ResultView { seconds, reason, ..find(app, &answer).await? })
}

async fn find(app: &App, answer: &JobSnapshot) -> Result<ResultView, ApiError> {
    let job = &answer.record;
    Requester::current().check_output(job)?;
    if let Some((attempt, result)) = job.result()
        && (job.state(), attempt.phase()) != (JobState::Succeeded, Phase::Failed)
    {
        let blob = app.answer(app.handle().read_blob(result.blob(), answer.holders())).await?;
        return Ok(result_view(blob.bytes().to_vec(), false));
    }
    let large = large_result(app, job).await?;
    let (file, place) = match large {
        Some(file) => (file, None),
        None if !job.spec().keeps_files() => return Ok(no_text(Gap::NoResult)),
        None if job.is_removed() => return Ok(no_text(Gap::Removed)),
        None => {
            let contents = Selection::Left.files_of(app, job).await?.contents;
            let mut files = contents.named_files().filter(|(path, _)| path.to_lowercase().ends_with(".json"));
            match (files.next(), files.next()) {
                (Some((_, file)), None) => (*file, contents.places.get(&file.id).copied()),
                (first, _) => return Ok(no_text(first.map_or(Gap::NoResult, |_| Gap::SeveralFiles))),
            }
        }
    };
    if file.size > MAX_RESULT_BYTES {
        return Ok(no_text(Gap::TooLarge));
    }
    let parts: Vec<Bytes> = app.answer(content_of(app, file, place, 0).await?.try_collect()).await?;
    Ok(result_view(parts.concat(), large.is_none()))
}
