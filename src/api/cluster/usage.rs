//! Handles the request for the usage by user and day.

use axum::extract::State;

use crate::app::App;
use crate::cluster::tokens::time_of_cluster;
use crate::http::errors::ApiError;
use crate::http::input::{Query, since_as_period};
use crate::http::json::Json;
use flockwork_model::daily_usage::{USAGE_RETENTION, day_of};
use flockwork_protocol::usage::UsageTotals;
use flockwork_views::{DailyUsageView, UsageHistoryView};

/// Show the usage by user and day
///
/// The figures stay for 400 days, also when jobs or nodes are gone. The node asks all members for their latest ones.
#[utoipa::path(get, path = "/v1/usage", tag = "nodes", operation_id = "get_usage",
    security(("token" = ["read"])),
    params(("since" = Option<String>, Query, description = "Only the days that this much of the past touches, such as `30days`")),
    responses((status = 200, body = UsageHistoryView)))]
pub(crate) async fn history(State(app): State<App>, mut query: Query) -> Result<Json<UsageHistoryView>, ApiError> {
    let period = query.take("since", since_as_period)?.unwrap_or(USAGE_RETENTION);
    query.finish()?;
    let (pages, missing) = app.in_time(flockwork_node::usage::collect(app.handle())).await?;
    let totals = tokio::task::spawn_blocking(move || UsageTotals::of(&pages)).await;
    let totals = totals.map_err(|_| ApiError::internal("the node could not sum the usage"))?;
    let snapshot = app.handle().snapshot();
    let now = time_of_cluster(snapshot.now.wall, &snapshot);
    let first_day = day_of(now - period);
    let mut days = Vec::new();
    for (day, people) in totals.days.range(first_day..) {
        days.extend(people.iter().map(|(person, counts)| DailyUsageView {
            day: *day,
            person: Some(person.clone()).filter(|person| !person.is_empty()),
            jobs: counts.jobs,
            slot_seconds: counts.slot_ms as f64 / 1_000.0,
            cpu_seconds: counts.cpu_ms as f64 / 1_000.0,
            gpu_seconds: counts.gpu_ms as f64 / 1_000.0,
        }));
    }
    let started = now - snapshot.now.moment.since_start();
    let complete_since = totals.complete_since(started).max(day_of(now - USAGE_RETENTION));
    Ok(Json(UsageHistoryView {
        complete_since,
        days,
        first_use: totals.first_uses.range(first_day..).next().map(|(_, first)| *first),
        counted_since: totals.counted_since,
        missing,
    }))
}
