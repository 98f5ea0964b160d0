//! `Owner` submits, follows and cancels the steps of the flows that it owns.
//!
//! [`Flows`](crate::flows::Flows) decides, and this file carries it out.

use flockwork_model::array::ArrayProgress;
use flockwork_model::id::ObjectId;
use flockwork_model::job::{Job, StopKind};
use flockwork_model::request::Response;
use flockwork_model::time::Now;

use super::Owner;
use crate::client_requests::Requester;
use crate::flows::{FlowAction, FlowQuestion};
use crate::parts::base::Base;

impl Owner {
    /// Carries out the next action for a flow that has not ended.
    pub(super) fn run_flow(&mut self, base: &mut Base, now: Now, record: &Job) {
        let flow = record.id;
        match self.flows.next_action(now.moment, record) {
            FlowAction::Submit(steps) => {
                base.submit(now, Requester::Flow(flow, FlowQuestion::Submit), steps);
            }
            FlowAction::Ask(requests, review_at) => {
                for (question, request) in requests {
                    base.request(now.moment, Requester::Flow(flow, question), request, None);
                }
                base.replica.schedule_review(flow, review_at);
            }
            FlowAction::Count(tasks) => {
                let stored = record.tasks.as_ref().map(|stored| ***stored);
                let progress = ArrayProgress::following(stored, now.wall, tasks);
                let notes = self.flows.notes(flow);
                base.replica.write(&base.cluster, now, flow, |record, dot| {
                    record.count_tasks_with_notes(dot, progress, notes);
                });
            }
            // This kind of request makes the flow fail. The steps that were stored see the request, and end.
            FlowAction::Fail(reason) => {
                base.replica.stop_job(&base.cluster, now, flow, StopKind::TimedOut, reason, false);
            }
        }
    }

    /// Handles the answer to a request about the steps of a flow.
    pub(crate) fn handle_flow_answer(
        &mut self,
        base: &mut Base,
        now: Now,
        flow: ObjectId,
        question: FlowQuestion,
        response: &Response,
    ) {
        self.flows.handle_response(now.moment, flow, question, response);
        // The flow continues in the next step. Hundreds of decisions about a job in one step count as a fault.
        base.replica.schedule_review(flow, Some(now.moment));
    }
}
