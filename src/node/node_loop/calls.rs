//! The node loop starts a task for each call on a link, in either direction.

use std::sync::Arc;

use super::{NodeLoop, send_reply};
use crate::calls::log_out_of_reach;
use crate::handle::ReplySender;
use flockwork_io::blob_parts::part_of;
use flockwork_model::activity::NodeActivity;
use flockwork_model::call::{Answer, Call, ReadMerges};
use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::merge_trace::MergeTrace;
use flockwork_model::request::{ErrorCode, RequestError};
use flockwork_model::wire::{Frame, LogChunk, LogRequest};

impl NodeLoop {
    pub(super) fn answer_call(&mut self, from: NodeId, id: u64, call: Call) {
        if matches!(call, Call::ExchangeUsage(_)) {
            self.count_usage(self.services.clock.now());
        }
        if let Call::ReadBlobPart(wanted) = &call
            && let Some(blob) = self.peer.unstored_blob(wanted.blob)
        {
            return self
                .send(from, &Frame::Answer { id, answer: Ok(Answer::ReadBlobPart(part_of(blob, wanted.part))) });
        }
        if let Call::ReadMerges(wanted) = &call {
            let answer = Ok(Answer::ReadMerges(self.peer.merges_of(wanted.job)));
            return self.send(from, &Frame::Answer { id, answer });
        }
        let Some(addr) = self.addr_of(from) else { return };
        let (calls, transport) = (Arc::clone(&self.services.calls), self.services.transport.clone());
        self.spawn(async move {
            transport.send_frame(from, addr, &Frame::Answer { id, answer: calls.server.answer(call).await });
            None
        });
    }

    pub(super) fn read_log(&self, node: NodeId, request: LogRequest, answer: ReplySender<LogChunk>) {
        let calls = Arc::clone(&self.services.calls);
        match self.addr_of(node).filter(|_| self.peer.membership().is_live(node)) {
            Some(addr) => self.reply_with(answer, async move { calls.read_log((node, addr), request).await }),
            None => send_reply(answer, Err(log_out_of_reach(node))),
        }
    }

    pub(super) fn read_activity(&self, node: NodeId, job: Option<ObjectId>, answer: ReplySender<NodeActivity>) {
        let calls = Arc::clone(&self.services.calls);
        match self.addr_of(node) {
            Some(addr) => self.reply_with(answer, async move { calls.read_activity((node, addr), job).await }),
            None => send_reply(answer, Err(RequestError::new(ErrorCode::Unavailable, "its address is unknown"))),
        }
    }

    pub(super) fn read_merges(&self, node: NodeId, job: ObjectId, answer: ReplySender<Vec<MergeTrace>>) {
        let membership = self.peer.membership();
        if node == membership.me().node {
            return send_reply(answer, Ok(self.peer.merges_of(job)));
        }
        match membership.view().get(&node).filter(|member| member.is_live()).map(|member| member.info.clone()) {
            Some(info) => {
                let calls = Arc::clone(&self.services.calls);
                self.reply_with(answer, async move { calls.call_member(&info, ReadMerges { job }).await });
            }
            None => send_reply(answer, Err(RequestError::new(ErrorCode::Unavailable, "it is no live member"))),
        }
    }

    /// Runs `work` until it ends or its client is gone.
    fn reply_with<T: Send + 'static>(
        &self,
        mut answer: ReplySender<T>,
        work: impl Future<Output = Result<T, RequestError>> + Send + 'static,
    ) {
        self.spawn(async move {
            tokio::select! {
                result = work => send_reply(answer, result),
                () = answer.closed() => {}
            }
            None
        });
    }
}
