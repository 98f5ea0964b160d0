//! `LateAnswers` gives offers more time after an answer has come too late.
//!
//! The lag comes from probes, which overtake other messages. So it misses an owner that is seconds behind with its inbox.
//! That owner would offer each job again before it reads the answer, and fall further behind.

use std::collections::BTreeMap;
use std::time::Duration;

use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::time::Moment;

/// A later answer is no sample, and a sample counts for this long.
const MEMORY: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct LateAnswers {
    /// One overdue offer of each node, and when it was sent.
    awaited: BTreeMap<NodeId, (ObjectId, Moment)>,
    round_trip: Duration,
    until: Moment,
}

impl LateAnswers {
    pub(super) fn handle_overdue(&mut self, now: Moment, node: NodeId, job: ObjectId, sent_at: Moment) {
        if self.awaited.get(&node).is_none_or(|(_, sent_at)| now.since(*sent_at) > MEMORY) {
            self.awaited.insert(node, (job, sent_at));
        }
    }

    pub(super) fn handle_answer(&mut self, now: Moment, node: NodeId, job: ObjectId) {
        let Some(&(_, sent_at)) = self.awaited.get(&node).filter(|(awaited, _)| *awaited == job) else { return };
        self.awaited.remove(&node);
        if now.since(sent_at) <= MEMORY {
            (self.round_trip, self.until) = (now.since(sent_at), now + MEMORY);
        }
    }

    pub(super) fn handle_node_down(&mut self, node: NodeId) {
        self.awaited.remove(&node);
    }

    /// How much longer than usual a new offer may go unanswered.
    pub(super) fn extra_time(&self, now: Moment) -> Duration {
        if now < self.until { self.round_trip } else { Duration::ZERO }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_answer_extends_offers_for_a_while_and_a_missing_one_does_not() {
        let at = |seconds| Moment::START + Duration::from_secs(seconds);
        let (mut answers, node) = (LateAnswers::default(), NodeId(1));
        answers.handle_overdue(at(2), node, ObjectId(1), at(0));
        answers.handle_overdue(at(3), node, ObjectId(2), at(1));
        assert_eq!(answers.extra_time(at(3)), Duration::ZERO);
        answers.handle_answer(at(4), node, ObjectId(1));
        assert_eq!([at(5), at(14)].map(|now| answers.extra_time(now).as_secs()), [4, 0]);

        answers.handle_overdue(at(22), node, ObjectId(3), at(20));
        answers.handle_answer(at(60), node, ObjectId(3));
        assert_eq!(answers.extra_time(at(60)), Duration::ZERO, "that node was frozen");
    }
}
