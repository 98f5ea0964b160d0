//! Lists the queues with their limits, and with the numbers of jobs that run and wait in them.

use axum::extract::State;
use serde::Serialize;

use crate::app::App;
use crate::http::errors::ApiError;
use crate::http::input::NoQuery;
use crate::http::json::Json;
use flockwork_model::id::ObjectId;
use flockwork_model::queue::{Excess, QueueStatus, Rate};
use flockwork_model::time::Timestamp;

/// The queues.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(crate) struct QueuesView {
    /// All queues with jobs that have not ended, in the order of their names.
    queues: Vec<QueueView>,
}

/// A queue.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(crate) struct QueueView {
    /// Name of the queue.
    #[schema(example = "db")]
    name: String,
    /// How many of its jobs may run at once. If its jobs name different limits, the highest one.
    #[schema(example = 5)]
    limit: u32,
    /// ID of the job that replaces the limits in the specs of all jobs of the queue. Null if there is none. A limit of
    /// 0 pauses the queue.
    #[schema(value_type = Option<String>)]
    set_by: Option<ObjectId>,
    /// How many of its jobs may start within a time. Null if there is no such limit.
    #[schema(value_type = Option<String>, example = "10/1m")]
    rate: Option<Rate>,
    /// Number of jobs that run.
    running: u32,
    /// Number of jobs that wait.
    waiting: u32,
    /// Submit time of the oldest job that waits. Null if none waits.
    #[schema(value_type = Option<String>, format = DateTime)]
    oldest_waiting_since: Option<Timestamp>,
}

/// A time in which more jobs of a queue ran than its limit allows.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(crate) struct QueueExcessView {
    /// Name of the queue.
    queue: String,
    /// The highest number of jobs that ran at once.
    running: u32,
    /// How many may run at once.
    limit: u32,
    /// Time from which too many ran.
    #[schema(value_type = String, format = DateTime)]
    from: Timestamp,
    /// Time until which too many ran. Null if they still run.
    #[schema(value_type = Option<String>, format = DateTime)]
    until: Option<Timestamp>,
}

impl QueueExcessView {
    /// Returns the last excess of a queue, if its owner remembers any.
    pub(crate) fn of(queue: QueueStatus) -> Option<Self> {
        let Excess { running, limit, from, until } = queue.excess?;
        Some(Self { queue: queue.name, running, limit, from, until })
    }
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
