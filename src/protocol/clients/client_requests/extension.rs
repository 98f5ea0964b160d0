//! `Extension` decides for a patient client whether its request goes on waiting for slow replicas.
//!
//! - An owner always answers after `acknowledge_within`. The coordinator then repeats the call.
//! - The wait needs enough replicas that serve. A full or stalled disk makes a node read-only, and so ends the wait.
//! - A suspect counts only while a majority is in reach. So a node that is cut off answers as soon as it notices.
//! - A later refusal or silence never hides a receipt.

use std::collections::BTreeMap;

use flockwork_model::file::PIECE_BYTES;
use flockwork_model::id::ObjectId;
use flockwork_model::member::{Member, MemberState, Status, majority_in_reach};
use flockwork_model::request::{Request, SubmitOutcome};
use flockwork_model::stored::Disk;
use flockwork_model::time::Moment;

use super::Routing;
use crate::ring::majority;

#[derive(Debug)]
pub(super) struct Extension {
    until: Moment,
    is_file: bool,
    /// The best outcome so far of each record that waits, by its position in the request.
    provisional: BTreeMap<usize, SubmitOutcome>,
}

impl Extension {
    pub(super) fn new(until: Moment, request: &Request) -> Self {
        let is_file = matches!(request, Request::StoreFile { .. } | Request::UseFile { .. });
        Self { until, is_file, provisional: BTreeMap::new() }
    }

    pub(super) fn until(&self) -> Moment {
        self.until
    }

    /// Handles the outcome of the record at position `at`. Returns whether its sender must be asked again.
    pub(super) fn handle_outcome(
        &mut self,
        now: Moment,
        at: usize,
        id: ObjectId,
        outcome: &SubmitOutcome,
        routing: Routing<'_>,
    ) -> bool {
        let wanted = match outcome {
            SubmitOutcome::Written(written) if written.receipt.stored < written.receipt.wanted => {
                written.receipt.wanted
            }
            SubmitOutcome::Refused(error) if error.is_late_write() => 1,
            SubmitOutcome::Written(_) | SubmitOutcome::Refused(_) | SubmitOutcome::NotOwner => return false,
        };
        if self.provisional.get(&at).is_none_or(|best| copies(best) < copies(outcome)) {
            self.provisional.insert(at, outcome.clone());
        }
        now < self.until && self.able_replicas(id, routing) >= wanted
    }

    /// Whether an answer about this record is still likely, although none has come in the usual time.
    pub(super) fn expects_answer(&self, now: Moment, id: ObjectId, routing: Routing<'_>) -> bool {
        let preferred = routing.placement.preference_list(routing.placement.partition_of(id));
        now < self.until && self.able_replicas(id, routing) >= majority(preferred.len())
    }

    /// Replaces each outcome that says less than an earlier one.
    pub(super) fn complete(self, outcomes: &mut [SubmitOutcome]) {
        for (at, earlier) in self.provisional {
            if outcomes[at] == SubmitOutcome::NotOwner || copies(&outcomes[at]) < copies(&earlier) {
                outcomes[at] = earlier;
            }
        }
    }

    fn able_replicas(&self, id: ObjectId, routing: Routing<'_>) -> u32 {
        let has_space = |disk: Disk| disk.free.saturating_sub(disk.reserved) > 2 * PIECE_BYTES as u64;
        let is_able = |member: &&Member| {
            (member.state == MemberState::Alive || member.info.node == routing.me || majority_in_reach(routing.view))
                && member.is_live()
                && member.info.status == Status::Serving
                && (!self.is_file || Disk::of(member).is_none_or(has_space))
        };
        let replicas = routing.placement.active_replicas(routing.placement.partition_of(id));
        replicas.iter().filter_map(|node| routing.view.get(node)).filter(is_able).count() as u32
    }
}

fn copies(outcome: &SubmitOutcome) -> u32 {
    match outcome {
        SubmitOutcome::Written(written) => written.receipt.stored,
        SubmitOutcome::Refused(_) | SubmitOutcome::NotOwner => 0,
    }
}
