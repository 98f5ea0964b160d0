//! The `LongPolls` of version 0.2.0, with the released enums.

use std::time::Duration;

use flockwork_model::released::Request;
use flockwork_model::time::Moment;
use flockwork_protocol::long_polls as inner;
pub use flockwork_protocol::long_polls::Topic;

#[derive(Debug)]
pub struct LongPolls<C> {
    inner: inner::LongPolls<C>,
}

impl<C> Default for LongPolls<C> {
    fn default() -> Self {
        Self { inner: inner::LongPolls::default() }
    }
}

impl<C> LongPolls<C> {
    pub fn insert(&mut self, now: Moment, topic: Topic, caller: C, request: Request) {
        self.inner.insert(now, topic, caller, request.into());
    }

    pub fn take(&mut self, now: Moment, topic: Topic) -> Vec<(C, Request)> {
        self.inner.take(now, topic).into_iter().filter_map(super::released_request).collect()
    }

    pub fn take_overdue(&mut self, now: Moment) -> Option<(C, Request)> {
        self.inner.take_overdue(now).and_then(super::released_request)
    }

    delegate! {
        fn poll_timeout(self: &Self) -> Option<Moment>;
        fn refuses(self: &Self, patience: Duration) -> bool;
    }
}
