//! `MergeLog` remembers this node's last merges of concurrent copies, for the debug pages.
//!
//! It is only in memory, and no decision depends on it.

use std::collections::VecDeque;

use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::job::Job;
use flockwork_model::merge_trace::{MergeTrace, Sides};
use flockwork_model::time::Timestamp;

/// For all jobs together. A merge takes about 1 KiB.
const MAX_MERGES: usize = 1_000;
const MAX_MERGES_IN_ANSWER: usize = 8;

#[derive(Debug, Default)]
pub(crate) struct MergeLog {
    newest_first: VecDeque<(ObjectId, MergeTrace)>,
}

impl MergeLog {
    pub(crate) fn handle_merge(&mut self, at: Timestamp, sender: NodeId, copies: &Sides<&Job>) {
        if !copies.merged.is_file()
            && let Some(trace) = MergeTrace::of(at, sender, copies)
        {
            self.newest_first.truncate(MAX_MERGES - 1);
            self.newest_first.push_front((copies.merged.id, trace));
        }
    }

    pub(crate) fn of(&self, job: ObjectId) -> Vec<MergeTrace> {
        let of_job = self.newest_first.iter().filter(|(id, _)| *id == job);
        of_job.map(|(_, trace)| trace.clone()).take(MAX_MERGES_IN_ANSWER).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use flockwork_model::id::{Actor, Dot, Generation};
    use flockwork_model::job::Submission;
    use flockwork_model::spec::Spec;

    use super::*;

    /// Merges the first write of node 1 with the second write of `writer`.
    fn merge(log: &mut MergeLog, job: u128, writer: u32) {
        let submission = Arc::new(Submission::new(Spec::default(), Timestamp(1), NodeId(1), Vec::new()));
        let copy = |node, counter| {
            let actor = Actor { node: NodeId(node), generation: Generation(1) };
            Job::new(ObjectId(job), Arc::clone(&submission), Dot { actor, counter })
        };
        let own = copy(1, 1);
        let received = copy(writer, 2);
        let mut merged = own.clone();
        merged.merge(&received);
        log.handle_merge(Timestamp(2), NodeId(2), &Sides { own: &own, received: &received, merged: &merged });
    }

    #[test]
    fn only_the_last_concurrent_merges_are_kept() {
        let mut log = MergeLog::default();
        merge(&mut log, 1, 1);
        assert!(log.of(ObjectId(1)).is_empty());
        merge(&mut log, 1, 2);
        assert_eq!(
            log.of(ObjectId(1))[0].clocks.map(|clock| clock.dots.len()),
            Sides { own: 1, received: 1, merged: 2 }
        );
        for _ in 0..MAX_MERGES {
            merge(&mut log, 2, 2);
        }
        assert!(log.of(ObjectId(1)).is_empty());
        assert_eq!(log.of(ObjectId(2)).len(), MAX_MERGES_IN_ANSWER);
    }
}
