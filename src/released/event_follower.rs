//! The `EventFollower` of version 0.2.0, with the released enums.

use flockwork_model::id::NodeId;
use flockwork_model::member::ClusterView;
use flockwork_model::released::Request;
use flockwork_model::request::{Event, Response};
use flockwork_protocol::event_follower as inner;

#[derive(Debug, Default)]
pub struct EventFollower {
    inner: inner::EventFollower,
}

impl EventFollower {
    pub fn poll_requests(&mut self, view: &ClusterView) -> Vec<(NodeId, Request)> {
        self.inner.poll_requests(view).into_iter().filter_map(super::released_request).collect()
    }

    delegate! {
        fn handle_response(self: &mut Self, node: NodeId, response: Response) -> Option<Vec<Event>>;
        fn set_active(self: &mut Self, on: bool) -> bool;
    }
}
