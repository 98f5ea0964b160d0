//! `Peer` passes each message of a member to the part that it concerns.

use flockwork_model::id::NodeId;
use flockwork_model::member::{Load, Status};
use flockwork_model::time::Now;
use flockwork_model::wire::Message;

use super::Peer;
use crate::comparison::ComparisonAnswer;
use crate::effect::Effect;
use crate::parts::clients::Caller;
use crate::parts::repair::comparing::answer_old_disk;
use crate::parts::retention::freeing::answer_sweep;
use crate::parts::retention::seals::handle_check;

impl Peer {
    pub fn handle_message(&mut self, now: Now, from: NodeId, message: Message) {
        self.base.cluster.handle_message_from(now, from);
        self.hand_out(now);
        self.deliver(now, from, message);
    }

    /// Passes on a message of a member, which may be this node.
    pub(super) fn deliver(&mut self, now: Now, from: NodeId, message: Message) {
        if self.base.cluster.status() == Status::Left {
            // This node is about to stop. If it accepted data now, the sender would count a copy that disappears.
            return;
        }
        self.base.replica.note_copies(&self.base.cluster, from, &message);
        match message {
            push @ Message::Push { .. } => self.base.replica.handle_push(&self.base.cluster, now, from, push),
            Message::RequestPush { jobs } => self.base.replica.handle_request_push(&self.base.cluster, from, &jobs),
            Message::Stored { seq, versions } => {
                self.base.replica.handle_stored(&self.base.cluster, now, from, seq, &versions);
            }
            Message::AbsentMembers { members } => {
                if self.base.cluster.is_live(from) {
                    self.base.cluster.handle_absent_members(now, members);
                }
            }
            question @ Message::Compare { .. } => self.repair.handle_compare(&mut self.base, now, from, question),
            Message::Differences { round, horizon, partitions, unsaved } => {
                self.base.cluster.handle_horizon(now, from, horizon);
                self.repair.handle_differences(
                    &mut self.base,
                    now,
                    from,
                    ComparisonAnswer { round, horizon, partitions, unsaved },
                );
            }
            Message::Fetch { round, jobs } => self.repair.handle_fetch(from, round, jobs),
            fetched @ Message::Fetched { .. } => self.repair.handle_fetched(&mut self.base, now, from, fetched),
            Message::Check { round, versions } => handle_check(&mut self.base, from, round, &versions),
            Message::Checked { round, same } => self.retention.handle_checked(&mut self.base, now, from, round, &same),
            Message::KeepFiles { files, until, are_parts } => {
                self.retention.handle_keep_files(&self.base, now, &files, until, are_parts);
            }
            Message::KeepJobs { jobs, with_files } => self.retention.handle_keep_jobs(&self.base, &jobs, with_files),
            Message::DurableSave { save } => self.retention.end_earlier_saves(&mut self.base, now, save),
            Message::AbandonedSave { save } => self.retention.handle_abandoned_save(&self.base, now, save),
            Message::RemovedJobs { jobs } => {
                for job in jobs {
                    self.base.replica.emit(Effect::DeleteJobFiles(job));
                }
                self.base.replica.emit(Effect::EraseDeleted);
            }
            Message::RemovedAttempts { claims } => self.retention.handle_removed_attempts(&self.base, now, &claims),
            Message::ReleasedFiles { files } => self.retention.handle_released_files(&self.base, now, &files),
            Message::FreedFiles { files } => self.base.replica.emit(Effect::DeleteCachedFiles(files)),
            Message::AskNeeded { round, ids } => answer_sweep(&mut self.base, from, round, ids),
            Message::Needed { round, ids } => self.retention.handle_needed(&mut self.base, now, from, round, &ids),
            Message::AskKnown { round, jobs } => answer_old_disk(&mut self.base, now, from, round, jobs),
            Message::Known { round, horizon, jobs } => self.base.cluster.handle_known(from, round, horizon, &jobs),
            Message::CheckPath { padding } => self.base.tell(from, Message::PathChecked { padding }),
            Message::PathChecked { .. } => self.base.cluster.handle_checked_path(now.moment, from),
            Message::Verify { jobs } => self.repair.begin_to_verify(&mut self.base, from, jobs),
            Message::Verified { jobs } => self.repair.handle_verified_copies(&mut self.base, now.moment, from, jobs),
            Message::Offer { .. }
            | Message::OfferAnswer { .. }
            | Message::CancelOffer { .. }
            | Message::RequestWork { .. }
            | Message::RequestTurn { .. }
            | Message::Heads { .. }
            | Message::KeepCapacity { .. }
            | Message::Preempt { .. }
            | Message::CannotPreempt { .. } => {
                if let Message::OfferAnswer { job, load, .. } = &message {
                    let used = self.base.dispatcher.queue().without_withdrawn(*job, load.used.clone());
                    let is_task = self.base.replica.records().get(*job).is_some_and(|held| held.summary.is_task());
                    self.base.cluster.handle_answered_load(now.moment, from, Load { used, ..load.clone() }, is_task);
                }
                self.base
                    .dispatch(self.runner.pods(), now, |dispatcher, cx| dispatcher.handle_message(cx, from, message));
                self.carry_out_placement(now);
            }
            Message::Start { record, claim } => {
                let job = record.id;
                if self.base.replica.absorb(&self.base.cluster, now, from, record).is_some() {
                    self.hand_out(now);
                    self.runner.start_pod(&mut self.base, now, job, claim);
                }
            }
            Message::Request { call, request } => self.clients.serve(
                &mut self.base,
                &mut self.owner,
                self.runner.pods(),
                now,
                Caller::Peer { node: from, call },
                request,
            ),
            Message::Response { call, response } => self.base.handle_response(now, from, call, response),
        }
    }
}
