//! `Peer` lets its parts work in turn, and passes the outputs of each to the others.
//!
//! A write only stores and pushes a record. All other parts learn of it in `hand_out`, before the next decision.

use flockwork_model::end_cause::EndCause;
use flockwork_model::id::ObjectId;
use flockwork_model::request::{EventKind, Response};
use flockwork_model::service::MAX_SERVICES_OF_NODE;
use flockwork_model::time::Now;
use flockwork_model::wire::Message;

use super::Peer;
use crate::absences::Concerned;
use crate::client_requests::Requester;
use crate::effect::Effect;
use crate::parts::agenda::{Action, MAX_WORK_PER_STEP};
use crate::parts::clients::{Caller, answer_at_once};
use crate::parts::cluster::ClusterEvent;
use crate::parts::cluster::own_info::Workload;
use crate::parts::owner::claims::claim_job;
use crate::parts::owner::losses::pause_if_expired;
use crate::parts::replica::ReplicaEvent;
use crate::parts::successes;
use crate::placement::dispatcher::{Action as Placed, Dispatcher};
use crate::sabotage::Bug;
use crate::storage_queue::Outgoing;

impl Peer {
    /// Returns the next effect to carry out, or `None` when nothing is left to do.
    pub fn poll_effect(&mut self, now: Now) -> Option<Effect> {
        loop {
            match self.base.replica.poll_outgoing() {
                Some(Outgoing::Effect(Effect::StartPod(start))) => {
                    if self.runner.check_start(&mut self.base, now, &start) {
                        return Some(Effect::StartPod(start));
                    }
                }
                Some(Outgoing::Effect(effect)) => return Some(effect),
                Some(Outgoing::Answer { call, response }) => {
                    self.base.handle_response(now, self.base.cluster.id(), call, response);
                }
                Some(Outgoing::Stored { to, seq, copies }) => {
                    return Some(self.base.replica.acknowledge(&self.base.cluster, to, seq, copies));
                }
                None if self.run_internal_steps(now) => {}
                None => break,
            }
        }
        // The remaining work follows in the next step, after the inputs that have arrived in the meantime.
        let has_work = self.clients.end_step() | self.base.dispatcher.end_step()
            || self.repair.has_work()
            || self.retention.has_work();
        self.base.agenda.update_review_batch(|job| {
            self.base.replica.storage_queue().is_stored(job) && self.base.replica.replication().is_complete(job)
        });
        self.base.agenda.end_step(now.moment, has_work);
        self.base.replica.poll_commit(&self.base.cluster, now).map(Effect::Commit)
    }

    pub fn handle_timeout(&mut self, now: Now) {
        let moment = now.moment;
        self.base.cluster.handle_timeout(now);
        self.share_lag();
        self.base.replica.handle_timeout(&self.base.cluster, now);
        self.hand_out(now);
        self.repair.handle_timeout(moment);
        self.base.dispatch(self.runner.pods(), now, Dispatcher::handle_timeout);
        self.runner.handle_timeout(&mut self.base, now);
        self.hand_out(now);
        self.base.client_requests.handle_timeout(moment, self.base.cluster.routing());
        for partition in self.base.cluster.take_due_takeovers(moment) {
            self.repair.begin_takeover(&mut self.base, moment, partition, None);
        }
        self.repair.end_overdue_delays(&mut self.base, now);
        self.base.begin_reviews(moment);
        self.clients.wake_overdue(moment);
        self.retention.ask_about_candidates(&mut self.base, now);
        self.base.replica.retry_full_disk(&mut self.base.cluster, now);
        if self.next_routine <= moment {
            self.next_routine = moment + self.base.jittered(self.base.cluster.config().timing.compare_interval);
            if self.base.cluster.update_clock(now) {
                self.base.replica.save_clock(&self.base.cluster);
            }
            self.repair.compare_with_random_member(&mut self.base, now);
            self.base.replica.resend_overdue_objects(&self.base.cluster, &mut self.base.agenda, moment);
            self.base.replica.review_unlisted_holders(&self.base.cluster, moment);
            self.base.successes.forget_sealed(self.base.replica.records());
            self.retention.review(&mut self.base, self.owner.flows(), now);
            self.base.replica.evict_idle(self.base.cluster.census().slots().all as usize);
        }
    }

    /// Delays the timeouts whose end would add work to members that are already slow.
    fn share_lag(&mut self) {
        let lag = self.base.cluster.membership().lag();
        self.base.client_requests.set_lag(lag);
        self.base.replica.set_lag(lag);
        self.base.dispatcher.set_lag(lag);
        self.repair.set_lag(lag);
    }

    /// Gives each part a turn. Returns whether any had something to do.
    fn run_internal_steps(&mut self, now: Now) -> bool {
        let mut progress = self.base.cluster.read_membership(now.moment) | self.hand_out(now);
        if self.base.cluster.update_hold_back() {
            self.base.reconcile_open_jobs(Concerned::AllJobs);
            self.base.replica.save_changed_members(&self.base.cluster);
        }
        progress |= self.base.cluster.search_old_disk(now) | self.hand_out(now);
        if self.repair.refresh_ring(&mut self.base, now) {
            progress = true;
            let (cluster, unlisted) = (&self.base.cluster, self.base.replica.unlisted_holders());
            self.verdict.handle_view(cluster.view(), cluster.ring(), unlisted);
        }
        if let Some(concerned) = self.base.cluster.update_absences(now) {
            progress = true;
            self.base.reconcile_open_jobs(concerned);
            self.base.reconcile_recent_successes();
        }
        progress |= self.repair.carry_out_comparisons(&mut self.base, now);
        progress |= self.exchange_requests(now);
        while self.base.agenda.work() < MAX_WORK_PER_STEP / 2
            && (self.repair.continue_fetch(&mut self.base, now.moment) || self.retention.keep_next(&mut self.base, now))
        {
            progress = true;
        }
        progress |= self.hand_out(now);
        while !self.base.agenda.is_exhausted()
            && let Some(job) = self.base.agenda.take_job_to_reconcile()
        {
            progress = true;
            self.reconcile(now, job);
        }
        progress |= self.owner.run_changed_arrays(&mut self.base, self.runner.pods(), now) | self.hand_out(now);
        progress |= self.owner.look_up_equal_jobs(&mut self.base, now);
        progress |= self.place(now);
        progress |= self.base.replica.send_pushes(&self.base.cluster, now.moment);
        progress |= self.base.replica.fetch_blobs(&self.base.cluster, now);
        progress |= self.repair.send_questions(&mut self.base, now);
        progress | self.hand_out(now) | self.gossip(now)
    }

    /// Sends and serves the requests that are ready, and passes each answer to the part that has asked.
    fn exchange_requests(&mut self, now: Now) -> bool {
        let mut progress = false;
        while let Some((node, call, request)) = self.base.client_requests.poll_call() {
            progress = true;
            if node == self.base.cluster.id() {
                self.clients.serve(
                    &mut self.base,
                    &mut self.owner,
                    self.runner.pods(),
                    now,
                    Caller::LocalClient { call },
                    request,
                );
                self.hand_out(now);
            } else {
                self.base.replica.send(&self.base.cluster, node, Message::Request { call, request });
            }
        }
        progress |= self.clients.serve_heavy(&mut self.base, &mut self.owner, self.runner.pods(), now);
        while let Some((requester, response)) = self.base.client_requests.poll_reply() {
            progress = true;
            match requester {
                Requester::Client(request) => self.base.replica.emit(Effect::Reply { request, response }),
                Requester::EventFollower(node) => {
                    self.clients.handle_followed_events(&mut self.base, now.moment, node, response);
                }
                Requester::Dependency(job) => self.owner.handle_dependency(&mut self.base, now, job, &response),
                Requester::Cache(input) => self.owner.handle_cache_answer(&mut self.base, now, input, &response),
                Requester::Hook(job) => self.owner.handle_hook_answer(&mut self.base, now, job, response),
                Requester::ReplacedPart(job) => successes::handle_answer(&mut self.base, now, job, &response),
                Requester::Flow(flow, question) => {
                    self.owner.handle_flow_answer(&mut self.base, now, flow, question, &response);
                }
            }
        }
        progress
    }

    /// Computes and starts the next action for a job.
    fn reconcile(&mut self, now: Now, job: ObjectId) {
        self.base.count_work(job);
        if self.base.may_decide(job) {
            self.runner.reconcile_own_attempts(&mut self.base, now, job);
            self.hand_out(now);
            self.owner.reconcile(&mut self.base, self.runner.pods(), now, job);
            successes::review(&mut self.base, now, job);
            self.hand_out(now);
            self.repair.drop_if_confirmed(&mut self.base, self.runner.pods(), now, job);
        }
        self.hand_out(now);
    }

    /// Lets the dispatcher work. Returns whether anything followed.
    fn place(&mut self, now: Now) -> bool {
        self.base.dispatch(self.runner.pods(), now, Dispatcher::review);
        let mut progress = self.carry_out_placement(now);
        if self.base.dispatcher.wants_pass() {
            progress |= self.runner.start_early_claims(&mut self.base, now) | self.hand_out(now);
            self.base.dispatch(self.runner.pods(), now, Dispatcher::pass);
            progress |= self.carry_out_placement(now);
            progress |= self.owner.claim_early(&mut self.base, self.runner.pods(), now);
        }
        progress
    }

    pub(super) fn carry_out_placement(&mut self, now: Now) -> bool {
        let mut progress = false;
        while let Some(action) = self.base.dispatcher.poll_action() {
            progress = true;
            match action {
                Placed::Send(to, message) => self.base.replica.send(&self.base.cluster, to, *message),
                Placed::Claim(job, nodes) => claim_job(&mut self.base, self.runner.pods(), now, job, &nodes),
                Placed::Reconsider(job) => self.base.agenda.reconsider(job),
                Placed::Freed(node, need) => self.base.cluster.lower_load(node, &need),
                Placed::Preempt(key) => {
                    self.base.counters.preempted += 1;
                    self.runner.end_pod(&mut self.base, now, key, EndCause::Preemption);
                }
                Placed::Relieve(key) => {
                    let reason = "it was preempted, because its machine had run out of memory and was swapping";
                    self.runner.end_pod_with_reason(&mut self.base, now, key, EndCause::Preemption, reason);
                }
                Placed::MarkStraggler(key) => {
                    self.base.replica.write(&self.base.cluster, now, key.job, |record, dot| {
                        record.update_attempt(dot, key.claim, |attempt| attempt.is_straggler = true);
                    });
                }
                Placed::Note(array, notes) => {
                    self.base
                        .replica
                        .write(&self.base.cluster, now, array, |record, dot| record.set_placement_notes(dot, notes));
                }
            }
            self.hand_out(now);
        }
        progress
    }

    /// Passes on all events and actions of the parts, also those that follow from them. Returns whether there were any.
    pub(super) fn hand_out(&mut self, now: Now) -> bool {
        let mut progress = false;
        loop {
            if let Some(event) = self.base.cluster.poll_event() {
                self.handle_cluster_event(now, event);
            } else if let Some(event) = self.base.replica.poll_event() {
                self.handle_replica_event(now, event);
            } else if !self.base.cluster.has_bug(Bug::LeaveActionsWaiting)
                && let Some(action) = self.base.agenda.poll_action()
            {
                self.carry_out_action(now, action);
            } else if !self.clients.serve_woken(&mut self.base, &mut self.owner, self.runner.pods(), now) {
                return progress;
            }
            progress = true;
        }
    }

    fn handle_cluster_event(&mut self, now: Now, event: ClusterEvent) {
        match event {
            ClusterEvent::Effect(effect) => self.base.replica.emit(effect),
            ClusterEvent::Send { to, message } => self.base.replica.send(&self.base.cluster, to, message),
            ClusterEvent::MemberGone(node) => {
                self.base.replica.handle_node_down(node);
                self.repair.handle_node_down(node);
                self.base.agenda.reconsider_all(self.base.dispatcher.handle_node_down(node));
            }
            ClusterEvent::MemberBack(node) => {
                self.base.replica.handle_node_returned(node);
                self.base.dispatch(self.runner.pods(), now, |dispatcher, cx| dispatcher.read_sharing_of(cx, node));
            }
            ClusterEvent::Publish(kind) => self.clients.publish_event(&mut self.base, now, kind),
            ClusterEvent::MembersChanged => {
                if self.base.cluster.note_changed_members(now.moment) {
                    self.base.replica.save_changed_members(&self.base.cluster);
                }
            }
            ClusterEvent::PartitionsLost => self.repair.start_over(),
            ClusterEvent::OldDiskSearched(old_disk) => {
                for job in old_disk.unknown() {
                    pause_if_expired(&mut self.base, self.runner.pods(), now, &old_disk, *job);
                }
            }
        }
    }

    fn handle_replica_event(&mut self, now: Now, event: ReplicaEvent) {
        match event {
            ReplicaEvent::Changed { before, after } => {
                self.base.agenda.reconsider(after.id);
                successes::handle_change(&mut self.base, now, before.as_deref(), &after);
                self.owner.handle_task_change(&mut self.base, &after);
                self.retention.note_new_files(&self.base, now, before.as_deref(), &after);
                let records = self.base.replica.records();
                let again = self.base.dispatcher.handle_change(now.moment, before.as_deref(), &after, records);
                self.base.agenda.reconsider_all(again);
                self.clients.handle_change(&mut self.base, now, before.as_deref(), &after);
            }
            ReplicaEvent::Merged { from, before, after } => {
                self.clients.publish_attempts_missing_in_seal(&mut self.base, now, &after, &before);
                self.owner.handle_ends_on(&mut self.base, now, from, &before, &after);
            }
            ReplicaEvent::Rejected { job, from, reason } => {
                self.base.agenda.note_refused(job, format!("rejected an invalid record from node {from}: {reason}"));
                self.clients.publish_event(&mut self.base, now, EventKind::Rejected { job, from, reason });
            }
            ReplicaEvent::Dropped(job) => {
                self.owner.stop_deciding(&mut self.base, job);
                self.base.agenda.end_quarantine(job);
            }
            ReplicaEvent::Reconsider(job) => self.base.agenda.reconsider(job),
            ReplicaEvent::BlobSettled(job) => self.runner.start_waiting_pods(&mut self.base, now, job),
            ReplicaEvent::SubmitCopied { submit, at, outcome } => {
                self.clients.add_submit_outcome(&mut self.base, submit, at, outcome);
            }
            ReplicaEvent::ClaimCopied { key, has_enough } => {
                self.owner.handle_copied_claim(&mut self.base, now, key, has_enough);
            }
        }
    }

    fn carry_out_action(&mut self, now: Now, action: Action) {
        match action {
            Action::Deliver(message) => self.deliver(now, self.base.cluster.id(), *message),
            Action::StartPod(key) => self.runner.start_pod(&mut self.base, now, key.job, key.claim),
            Action::CountEnd { record, claim } => self.owner.handle_own_end(now.moment, &record, claim),
            Action::StopDeciding(job) => self.owner.stop_deciding(&mut self.base, job),
            Action::KeepDependenciesOf(job) => self.retention.keep_dependencies_of(job),
            Action::FreeFilesOf(job) => self.retention.free_files_of(now.moment, job),
            Action::Drain { caller, order } => {
                let progress = self.serve_drain(now, order);
                answer_at_once(&mut self.base, caller, Response::Drain(progress));
            }
        }
    }

    /// Publishes this node's info if it has changed and the gossip interval is over, or at once if the change is
    /// urgent. Returns whether there may be more to do.
    fn gossip(&mut self, now: Now) -> bool {
        if !self.base.cluster.must_gossip(now.moment) {
            return false;
        }
        let is_due = self.base.cluster.is_gossip_due(now.moment);
        self.base.replica.time_disk(&mut self.base.cluster, now, self.verdict.defects_of_others());
        let mut load = self.base.dispatcher.load(&self.base.placement_context(self.runner.pods(), now));
        let idle_since = self.base.dispatch(self.runner.pods(), now, |dispatcher, cx| dispatcher.idle_since(cx));
        let waiting = if self.base.cluster.wants_backlog(now.moment, &load) {
            self.owner.waiting_demands(&self.base, self.runner.pods(), now)
        } else {
            load.backlog = self.base.cluster.info().load.backlog;
            self.base.cluster.info().waiting.clone()
        };
        load.sharing =
            self.base.dispatch(self.runner.pods(), now, |dispatcher, cx| dispatcher.sharing_to_gossip(cx, &load));
        let services = self.runner.pods().services().take(MAX_SERVICES_OF_NODE).cloned().collect();
        let held_partitions = self.base.replica.held_or_on_disk();
        self.base.cluster.set_workload(Workload { load, idle_since, waiting, services, held_partitions });

        let backlog = self.base.replica.review_repair(&self.base.cluster, now.moment, self.verdict.reports_of_others());
        // The report travels with the ring, so a member that sees the new ring also sees the copies that must move.
        let observation = self.repair.observe(&self.base, self.runner.pods(), now, backlog);
        self.base.cluster.check_paths(now.moment, &observation.waits, self.verdict.defects_of_others());
        let has_new_report = self.verdict.handle_observation(now, observation, self.base.cluster.view());
        if let Some(effect) = self.base.cluster.take_changed_info(now.moment, self.verdict.own_report(), has_new_report)
        {
            self.base.replica.emit(effect);
        }
        if is_due {
            self.base.cluster.try_to_join(now);
            self.base.replica.save_members_when_due(&mut self.base.cluster, now.moment);
            self.repair.compare_with_handoff_targets(&self.base, now.moment);
            self.clients.follow_events(&mut self.base, now.moment);
        }
        true
    }
}
