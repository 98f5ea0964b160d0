//! Streams the events of the cluster or of one job to clients, as Server-Sent Events.
//!
//! - A stream begins with the present. The node keeps no old events.
//! - A client that reconnects or reads too slowly gets the event `lagged`. It should then read the state again.
//! - A quiet stream sends a comment every 10 seconds, so that the client sees that the connection still works.

use std::time::Duration;

use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::sse::{Event as SseEvent, KeepAlive};
use axum::response::{IntoResponse, Response, Sse};
use futures_util::stream::{self, Stream, StreamExt};
use serde::Serialize;
use tokio::sync::broadcast;
use tokio::sync::broadcast::error::RecvError;

use super::event_summary::SummaryStream;
use super::reason::Names;
use crate::app::{App, RequestSlot};
use crate::auth::requester::Requester;
use crate::http::errors::ApiError;
use crate::http::input::{JobPath, NoQuery, Query};
use crate::jobs::views::whole_job_view;
use flockwork_model::id::NodeId;
use flockwork_model::job::JobState;
use flockwork_model::request::{Event, EventKind, JobSnapshot};
use flockwork_views::{ErrorBody, EventView, JobView, OverlappingAttemptView};

/// Interval of the comments on a stream without events.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);

const LAST_EVENT_ID: &str = "last-event-id";

fn event_view(told_by: NodeId, event: Event, names: Names<'_>) -> EventView {
    let at = event.at;
    match event.kind {
        EventKind::Member { node, name, state, status, was, reason } => {
            EventView::Member { told_by, at, node, name, state, status, was, reason }
        }
        EventKind::Forgotten { node, name } => EventView::Forgotten { told_by, at, node, name },
        EventKind::Job { job, task_of, title, state, attempt, node, reason, notes } => {
            let (array, number) = task_of.map(|task| (task.array, task.number)).unzip();
            let node_name = node.map(|node| names.of(node));
            EventView::Job {
                told_by,
                at,
                id: job,
                array,
                number,
                title,
                state,
                attempt,
                node,
                node_name,
                reason,
                notes,
            }
        }
        EventKind::Overlap { job, task_of, title, attempts, certain } => {
            let (array, number) = task_of.map(|task| (task.array, task.number)).unzip();
            let attempts =
                attempts.map(|(number, node)| OverlappingAttemptView { number, node, node_name: names.of(node) });
            EventView::Overlap { told_by, at, id: job, array, number, title, attempts: attempts.into(), certain }
        }
        EventKind::Rejected { job, from, reason } => EventView::Rejected { told_by, at, id: job, from, reason },
    }
}

/// Data of the event `lagged`.
#[derive(Debug, Serialize)]
struct Missed {
    /// Number of missed events. Null if it is unknown.
    missed: Option<u64>,
}

/// Follow all events
///
/// The answer is a stream of Server-Sent Events about the whole cluster, from now on. The event `lagged` means that the
/// client missed events, because it read too slowly or lost the connection. It should then read the state again.
///
/// With `summary`, the stream has only the event `changes`, at most once a second. Its data is `{"jobs_changed": 812,
/// "members_changed": 1, "lagged": false}`. Clients that read the state again after each event need no more.
#[utoipa::path(get, path = "/v1/events", tag = "events", operation_id = "follow_events", security(("token" = ["read"])),
    params(("summary" = Option<bool>, Query, description = "Only count the changes, at most once a second"),
        ("Last-Event-ID" = Option<String>, Header, description = "ID of the last event that the client received")),
    responses((status = 200, description = "A stream that does not end", body = EventView, content_type = "text/event-stream")))]
pub(crate) async fn all(State(app): State<App>, mut query: Query, headers: HeaderMap) -> Result<Response, ApiError> {
    let summary = query.take_flag("summary")?;
    query.finish()?;
    let slot = app.long_slot()?;
    if summary {
        return Ok(event_stream(stream::unfold(SummaryStream::new(app, slot), |mut source| async move {
            let event = source.next().await?;
            Some((event, source))
        })));
    }
    let reconnected = headers.contains_key(LAST_EVENT_ID);
    let events = app.handle().events();
    let source = ClusterEventStream { app, events, greeting: Some(reconnected), _slot: slot };
    Ok(event_stream(stream::unfold(source, |mut source| async move {
        let event = source.next().await?;
        Some((event, source))
    })))
}

struct ClusterEventStream {
    app: App,
    events: broadcast::Receiver<(NodeId, Event)>,
    /// Whether the client reconnected. `None` after the first event was sent.
    greeting: Option<bool>,
    _slot: RequestSlot,
}

impl ClusterEventStream {
    async fn next(&mut self) -> Option<SseEvent> {
        match self.greeting.take() {
            Some(true) => return Some(lagged(None)),
            Some(false) => return Some(SseEvent::default().comment("listening")),
            None => {}
        }
        let received = tokio::select! {
            () = self.app.stop().cancelled() => return None,
            received = self.events.recv() => received,
        };
        match received {
            Ok((told_by, event)) => {
                let id = format!("{told_by}-{}", event.seq);
                let view = event_view(told_by, event, Names(&self.app.handle().snapshot().view));
                Some(with_json(SseEvent::default().id(id).event(view.name()), &view))
            }
            Err(RecvError::Lagged(missed)) => Some(lagged(Some(missed))),
            Err(RecvError::Closed) => None,
        }
    }
}

/// Follow a job
///
/// The answer is a stream of Server-Sent Events. The event `job` has the complete job. It comes at the beginning and
/// after each change. The event `end` comes when the job has ended. A client that reconnects after `end` gets 204.
#[utoipa::path(get, path = "/v1/jobs/{id}/events", tag = "events", operation_id = "follow_job", security(("token" = ["read"])),
    params(("id" = String, Path, description = "ID of the job, or its first digits"),
        ("Last-Event-ID" = Option<String>, Header, description = "ID of the last event that the client received")),
    responses((status = 200, description = "A stream that ends when the job has ended", body = JobView, content_type = "text/event-stream"),
        (status = 204, description = "The job has ended, and the client has seen the end")))]
pub(crate) async fn of_job(
    State(app): State<App>,
    JobPath(prefix): JobPath,
    _: NoQuery,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let slot = app.long_slot()?;
    let answer = app.job(prefix).await?;
    let seen = headers.get(LAST_EVENT_ID).is_some_and(|id| id.as_bytes() == id_of(&answer).as_bytes());
    if seen && answer.record.state().is_terminal() {
        return Ok(StatusCode::NO_CONTENT.into_response());
    }
    let requester = Requester::current();
    let source = JobEventStream { app, known: answer, stage: Stage::Show, _slot: slot };
    Ok(event_stream(stream::unfold(source, move |mut source| {
        // The stream is read after the request was handled.
        let requester = requester.clone();
        async move { Some((requester.handles(source.next()).await?, source)) }
    })))
}

struct JobEventStream {
    app: App,
    known: JobSnapshot,
    stage: Stage,
    _slot: RequestSlot,
}

/// The next event in the stream of a job.
enum Stage {
    Show,
    AwaitChange,
    End,
    Over,
}

impl JobEventStream {
    async fn next(&mut self) -> Option<SseEvent> {
        loop {
            match self.stage {
                Stage::Show => {
                    let ended = self.known.record.state().is_terminal();
                    self.stage = if ended { Stage::End } else { Stage::AwaitChange };
                    let view = whole_job_view(&self.known, &self.app.handle().snapshot());
                    return Some(with_json(SseEvent::default().id(id_of(&self.known)).event("job"), &view));
                }
                Stage::AwaitChange => {
                    let known = Some(self.known.version);
                    match self.app.wait_for_change(self.known.record.id, known, crate::app::LONG_POLL_TIMEOUT).await {
                        Ok(None) => {}
                        Ok(Some(changed)) => {
                            self.known = changed;
                            self.stage = Stage::Show;
                        }
                        Err(error) => {
                            self.stage = Stage::Over;
                            return Some(with_json(
                                SseEvent::default().event("error"),
                                &ErrorBody { error: error.view },
                            ));
                        }
                    }
                }
                Stage::End => {
                    self.stage = Stage::Over;
                    let state = self.known.record.state();
                    return Some(with_json(SseEvent::default().event("end"), &Ended { state }));
                }
                Stage::Over => return None,
            }
        }
    }
}

/// Data of the event `end`.
#[derive(Debug, Serialize)]
struct Ended {
    state: JobState,
}

fn id_of(answer: &JobSnapshot) -> String {
    format!("{:?}", answer.version)
}

fn lagged(missed: Option<u64>) -> SseEvent {
    with_json(SseEvent::default().event("lagged"), &Missed { missed })
}

/// Adds `data` to an event. If this fails, the result is a comment with the error, so that the stream can continue.
pub(super) fn with_json(event: SseEvent, data: &impl Serialize) -> SseEvent {
    match serde_json::to_string(data) {
        Ok(json) => event.data(json),
        Err(error) => SseEvent::default().comment(format!("cannot write an event as JSON: {error}")),
    }
}

fn event_stream(events: impl Stream<Item = SseEvent> + Send + 'static) -> Response {
    Sse::new(events.map(Ok::<_, !>)).keep_alive(KeepAlive::new().interval(HEARTBEAT_INTERVAL)).into_response()
}
