//! The `ClientRequests` of version 0.2.0, with the released enums.

use std::collections::BTreeSet;
use std::time::Duration;

use flockwork_model::blob::Blob;
use flockwork_model::file::FileContent;
use flockwork_model::id::{Generation, NodeId, ObjectId};
use flockwork_model::released::Request;
use flockwork_model::request::{JobDraft, Response};
use flockwork_model::time::{Moment, Now};
use flockwork_protocol::client_requests as inner;
pub use flockwork_protocol::client_requests::{RequestId, Requester, Routing};
use rand::Rng;

#[derive(Debug)]
pub struct ClientRequests {
    inner: inner::ClientRequests,
}

impl ClientRequests {
    pub fn new(start: Generation, resend_after: Duration, acknowledge_timeout: Duration) -> Self {
        Self { inner: inner::ClientRequests::new(start, resend_after, acknowledge_timeout) }
    }

    pub fn handle_request(
        &mut self,
        now: Moment,
        requester: Requester,
        request: Request,
        to: Option<NodeId>,
        routing: Routing<'_>,
    ) {
        self.inner.handle_request(now, requester, request.into(), to, routing);
    }

    pub fn poll_call(&mut self) -> Option<(NodeId, u64, Request)> {
        let (to, call, request) = self.inner.poll_call()?;
        Some((to, call, request.into_released()?))
    }

    #[cfg(feature = "sabotage")]
    pub fn plant(&mut self, sabotage: super::sabotage::Sabotage) {
        self.inner.plant(sabotage.inner);
    }

    delegate! {
        fn handle_file(
            self: &mut Self, now: Now, requester: Requester, content: FileContent, blob: Option<Blob>,
            routing: Routing<'_>
        );
        fn handle_response(
            self: &mut Self, now: Moment, from: NodeId, call: u64, response: Response, routing: Routing<'_>
        );
        fn handle_submit(
            self: &mut Self, now: Now, requester: Requester, drafts: Vec<JobDraft>, routing: Routing<'_>,
            rng: &mut impl Rng
        );
        fn handle_timeout(self: &mut Self, now: Moment, routing: Routing<'_>);
        fn handle_view_change(self: &mut Self, now: Moment, routing: Routing<'_>);
        fn poll_reply(self: &mut Self) -> Option<(Requester, Response)>;
        fn poll_timeout(self: &Self) -> Option<Moment>;
        fn submitting(self: &Self) -> BTreeSet<ObjectId>;
    }
}
