//! Handles the request for the numbers by which nodes order the jobs of different people.

use axum::extract::State;
use serde::Serialize;

use crate::app::App;
use crate::http::errors::ApiError;
use crate::http::input::NoQuery;
use crate::http::json::Json;
use flockwork_model::sharing::PersonUse;
use flockwork_protocol::shares::{score, sum_of_members};

/// The recent use of the cluster.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(crate) struct SharesView {
    /// The people whose jobs have run, in the order in which their waiting jobs would start.
    people: Vec<ShareView>,
}

/// The recent use of the cluster by one person. A job counts as the largest part that it reserves of any resource of its
/// node, expressed in slots.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(crate) struct ShareView {
    /// Name of the token. Null for the jobs that were submitted without a token.
    person: Option<String>,
    /// Slots multiplied by seconds. Past use halves in a day.
    recent_slot_seconds: f64,
    /// The slots of the jobs that run.
    running_slots: f64,
}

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
    let view = |used: PersonUse| ShareView {
        recent_slot_seconds: used.slot_ms as f64 / 1_000.0,
        running_slots: used.running_millis as f64 / 1_000.0,
        person: Some(used.person).filter(|person| !person.is_empty()),
    };
    Ok(Json(SharesView { people: people.into_iter().map(view).collect() }))
}
