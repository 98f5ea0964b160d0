//! Lists the queues with their limits, and with the numbers of jobs that run and wait in them.

use axum::extract::State;

use crate::app::App;
use crate::http::errors::ApiError;
use crate::http::input::NoQuery;
use crate::http::json::Json;
use flockwork_model::queue::{Excess, QueueStatus};
use flockwork_views::{QueueExcessView, QueueView, QueuesView};

/// Returns the last excess of a queue, if its owner remembers any.
pub(crate) fn excess_of(queue: QueueStatus) -> Option<QueueExcessView> {
    let Excess { running, limit, from, until } = queue.excess?;
    Some(QueueExcessView { queue: queue.name, running, limit, from, until })
}

/// List queues
///
/// A queue limits how many of its jobs run at once in the whole cluster. It exists as long as jobs name it in the field
/// `queue` of their spec.
#[utoipa::path(get, path = "/v1/queues", tag = "jobs", operation_id = "list_queues", security(("token" = ["read"])), responses((status = 200, body = QueuesView)))]
pub(crate) async fn list(State(app): State<App>, _: NoQuery) -> Result<Json<QueuesView>, ApiError> {
    let queues = app.answer_about_many(app.handle().queues()).await?;
    let is_active = |queue: &QueueStatus| queue.running + queue.waiting > 0 || queue.set_by.is_some();
    let view = |QueueStatus { name, limit, set_by, rate, running, waiting, oldest_waiting, excess: _ }| QueueView {
        name,
        limit,
        set_by,
        rate,
        running,
        waiting,
        oldest_waiting_since: oldest_waiting,
    };
    Ok(Json(QueuesView { queues: queues.into_iter().filter(is_active).map(view).collect() }))
}
