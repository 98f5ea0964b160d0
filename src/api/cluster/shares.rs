//! Handles the request for the numbers by which nodes order the jobs of different people.

use axum::extract::State;

use crate::app::App;
use crate::http::errors::ApiError;
use crate::http::input::NoQuery;
use crate::http::json::Json;
use flockwork_model::sharing::PersonUse;
use flockwork_protocol::shares::{score, sum_of_members};
use flockwork_views::{PersonShareView, SharesView};

/// Show the fair shares
///
/// Among people with waiting jobs, the one who has used least goes first. The numbers can be a minute old.
#[utoipa::path(get, path = "/v1/shares", tag = "nodes", operation_id = "get_shares",
    security(("token" = ["read"])),
    responses((status = 200, body = SharesView)))]
pub(crate) async fn list(State(app): State<App>, _: NoQuery) -> Result<Json<SharesView>, ApiError> {
    let snapshot = app.answer(app.handle().fresh_snapshot()).await?;
    let mut people: Vec<PersonUse> = sum_of_members(&snapshot.view, snapshot.now.wall, None).into_values().collect();
    people.sort_by_key(score);
    let view = |used: PersonUse| PersonShareView {
        recent_slot_seconds: used.slot_ms as f64 / 1_000.0,
        running_slots: used.running_millis as f64 / 1_000.0,
        person: Some(used.person).filter(|person| !person.is_empty()),
    };
    Ok(Json(SharesView { people: people.into_iter().map(view).collect() }))
}
