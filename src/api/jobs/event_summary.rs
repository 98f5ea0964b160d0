//! Streams how many jobs and members have changed, at most once a second.
//!
//! The console reads the state again after such an event. So a busy cluster causes few events and few requests.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::response::sse::Event as SseEvent;
use serde::Serialize;
use tokio::sync::broadcast;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::{Instant, timeout_at};

use super::events::with_json;
use crate::app::{App, RequestSlot};
use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::request::{Event, EventKind};

/// Shortest time between two events.
const INTERVAL: Duration = Duration::from_secs(1);

/// Data of the event `changes`.
#[derive(Debug, Default, PartialEq, Eq, Serialize, utoipa::ToSchema)]
pub(crate) struct ChangesView {
    /// Number of jobs that changed since the last event.
    jobs_changed: usize,
    /// Number of members that changed since the last event.
    members_changed: usize,
    /// True if the node missed events, so that more jobs and members may have changed.
    lagged: bool,
}

/// The events of a cluster, counted for one client.
pub(crate) struct SummaryStream {
    app: App,
    events: broadcast::Receiver<(NodeId, Event)>,
    last_sent: Option<Instant>,
    _slot: RequestSlot,
}

impl SummaryStream {
    pub(crate) fn new(app: App, slot: RequestSlot) -> Self {
        let events = app.handle().events();
        Self { app, events, last_sent: None, _slot: slot }
    }

    /// Returns the next event of the stream, or `None` when the node stops.
    pub(crate) async fn next(&mut self) -> Option<SseEvent> {
        let Some(last_sent) = self.last_sent else {
            self.last_sent = Some(Instant::now());
            return Some(SseEvent::default().comment("listening"));
        };
        let mut changes = Changes::default();
        let stop = self.app.stop().clone();
        tokio::select! {
            () = stop.cancelled() => return None,
            first = self.events.recv() => changes.note(first)?,
        }
        let deadline = last_sent + INTERVAL;
        while let Ok(event) = timeout_at(deadline, self.events.recv()).await {
            changes.note(event)?;
        }
        self.last_sent = Some(Instant::now());
        Some(with_json(SseEvent::default().event("changes"), &changes.view()))
    }
}

#[derive(Debug, Default)]
struct Changes {
    jobs: BTreeSet<ObjectId>,
    members: BTreeSet<NodeId>,
    lagged: bool,
}

impl Changes {
    /// Counts an event. Returns `None` if there will be no further events.
    fn note(&mut self, received: Result<(NodeId, Event), RecvError>) -> Option<()> {
        match received {
            Ok((_, event)) => match event.kind {
                EventKind::Job { job, .. } | EventKind::Overlap { job, .. } | EventKind::Rejected { job, .. } => {
                    self.jobs.insert(job);
                }
                EventKind::Member { node, .. } | EventKind::Forgotten { node, .. } => {
                    self.members.insert(node);
                }
            },
            Err(RecvError::Lagged(_)) => self.lagged = true,
            Err(RecvError::Closed) => return None,
        }
        Some(())
    }

    fn view(&self) -> ChangesView {
        ChangesView { jobs_changed: self.jobs.len(), members_changed: self.members.len(), lagged: self.lagged }
    }
}
