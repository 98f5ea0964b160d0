//! Reads the event stream of the cluster.

use bytes::BytesMut;
use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_model::notes::Note;
use serde::Deserialize;

use super::{Client, Request, Stream};
use crate::output::error::Failure;

#[derive(Debug)]
pub enum Event {
    /// Some events are missing here.
    Gap,
    /// The JSON of an [`EventView`](flockwork_views::EventView), or of an event that this version does not know.
    Data(BytesMut),
}

/// A waiting command sees all events of the cluster, so it reads only these fields. No other event has the state of a job.
#[derive(Debug, Deserialize)]
pub struct ChangedJob {
    pub id: ObjectId,
    pub state: JobState,
    #[serde(default)]
    pub(crate) title: String,
    /// After a success, this is the remark of the node.
    #[serde(default)]
    pub(crate) reason: String,
    #[serde(default)]
    pub(crate) notes: Vec<Note>,
}

impl Event {
    /// Returns the job whose end this event reports.
    pub fn ended_job(&self) -> Option<ChangedJob> {
        let Self::Data(data) = self else { return None };
        let job: ChangedJob = serde_json::from_slice(data).ok()?;
        job.state.is_terminal().then_some(job)
    }
}

impl Client {
    /// Read the answer with [`Stream::next_event`].
    pub async fn events(&self) -> Result<Stream<'_>, Failure> {
        self.download(events_request()).open().await
    }

    /// Opens a stream that sends a few bytes after any number of changes.
    pub(crate) async fn changes(&self) -> Result<Stream<'_>, Failure> {
        self.download(events_request().flag("summary", true)).open().await
    }
}

fn events_request() -> Request {
    Request::get("/v1/events").accept("text/event-stream")
}

impl Stream<'_> {
    /// Fails with the reason when the stream ends. The data of every event is one line.
    pub async fn next_event(&mut self) -> Result<Event, String> {
        loop {
            let mut line = self.next_line().await?.ok_or("the node stopped")?;
            if line.starts_with(b"event: lagged") {
                return Ok(Event::Gap);
            }
            if line.starts_with(b"data: ") {
                return Ok(Event::Data(line.split_off("data: ".len())));
            }
        }
    }
}
