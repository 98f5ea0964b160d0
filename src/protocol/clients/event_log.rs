//! Numbers the events of this node, and keeps the latest ones for clients that ask a little late.

use std::collections::VecDeque;

use flockwork_model::id::Generation;
use flockwork_model::request::{Event, EventKind, Response};
use flockwork_model::time::Timestamp;
use flockwork_model::wire::MAX_EVENTS;

use flockwork_model::sequence_numbers::SequenceNumbers;

const MAX_EVENTS_KEPT: usize = 4_096;

/// The latest events of this node.
#[derive(Debug)]
pub struct EventLog {
    events: VecDeque<Event>,
    numbers: SequenceNumbers,
}

impl EventLog {
    /// Creates the log of a node's present run.
    pub fn new(start: Generation) -> Self {
        Self { events: VecDeque::new(), numbers: SequenceNumbers::of(start) }
    }

    /// Adds an event, and returns it with its number.
    pub fn add(&mut self, at: Timestamp, kind: EventKind) -> Event {
        let event = Event { seq: self.numbers.take(), at, kind };
        if self.events.len() == MAX_EVENTS_KEPT {
            self.events.pop_front();
        }
        self.events.push_back(event.clone());
        event
    }

    pub fn has_news(&self, known: u64) -> bool {
        known < self.numbers.last()
    }

    /// Returns the next events with a higher number than `known`. Without `known`, returns only the latest number.
    pub fn read(&self, known: Option<u64>) -> Response {
        let known = known.unwrap_or(self.numbers.last());
        let later = self.events.iter().filter(|event| event.seq > known);
        let events: Vec<Event> = later.take(MAX_EVENTS).cloned().collect();
        Response::Events { newest: events.last().map_or(self.numbers.last(), |event| event.seq), events }
    }
}
