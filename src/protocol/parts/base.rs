//! `Base` bundles the parts that all others borrow. Its methods are the small steps that take two of them.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::Rng;
use rand::rngs::StdRng;

use flockwork_model::id::{KeyId, NodeId, ObjectId, Partition};
use flockwork_model::job::JobState;
use flockwork_model::member::Member;
use flockwork_model::request::{JobDraft, Request, Response};
use flockwork_model::time::{Moment, Now};
use flockwork_model::wire::Message;

use crate::absences::Concerned;
use crate::client_requests::{ClientRequests, Requester};
use crate::counters::PeerCounters;
use crate::parts::agenda::{Action, Agenda, MAX_WORK_PER_STEP};
use crate::parts::cluster::Cluster;
use crate::parts::replica::Replica;
use crate::parts::successes::{Successes, is_missed_by_a_member};
use crate::placement::dispatcher::{Context, Dispatcher};
use crate::pods::Pods;
use crate::sabotage::Bug;

/// The total weight of the due jobs that one step begins to review. Each may be reconciled twice, before and after its change.
const MAX_REVIEW_WEIGHT_PER_STEP: usize = MAX_WORK_PER_STEP / 4;

/// The lower parts of a `Peer`. Each keeps its own state private.
#[derive(Debug)]
pub(crate) struct Base {
    pub(crate) agenda: Agenda,
    pub(crate) cluster: Cluster,
    pub(crate) replica: Replica,
    pub(crate) dispatcher: Dispatcher,
    pub(crate) client_requests: ClientRequests,
    pub(crate) successes: Successes,
    pub(crate) rng: StdRng,
    pub(crate) counters: PeerCounters,
}

impl Base {
    pub(crate) fn request(&mut self, now: Moment, requester: Requester, request: Request, to: Option<NodeId>) {
        let routing = self.cluster.routing();
        self.client_requests.handle_request(now, requester, request, to, routing);
    }

    pub(crate) fn submit(&mut self, now: Now, requester: Requester, drafts: Vec<JobDraft>) {
        let routing = self.cluster.routing();
        self.client_requests.handle_submit(now, requester, drafts, routing, &mut self.rng);
    }

    pub(crate) fn handle_response(&mut self, now: Now, from: NodeId, call: u64, response: Response) {
        let routing = self.cluster.routing();
        self.client_requests.handle_response(now.moment, from, call, response, routing);
    }

    /// Sends a message to a member, which may be this node.
    pub(crate) fn tell(&mut self, to: NodeId, message: Message) {
        if to == self.cluster.id() {
            self.agenda.defer(Action::Deliver(Box::new(message)));
        } else {
            self.replica.send(&self.cluster, to, message);
        }
    }

    /// Sends a message to all live members, including this node.
    pub(crate) fn tell_all(&mut self, message: &Message) {
        let members = self.cluster.view().values().filter(|member| member.is_live());
        for node in members.map(|member| member.info.node).collect::<Vec<_>>() {
            self.tell(node, message.clone());
        }
    }

    /// Gives the dispatcher an input. `Peer` carries out its actions later in this step.
    pub(crate) fn dispatch<T>(
        &mut self,
        pods: &Pods,
        now: Now,
        input: impl FnOnce(&mut Dispatcher, &Context<'_>) -> T,
    ) -> T {
        let context = context_of(&self.agenda, &self.cluster, &self.replica, pods, now);
        input(&mut self.dispatcher, &context)
    }

    pub(crate) fn placement_context<'a>(&'a self, pods: &'a Pods, now: Now) -> Context<'a> {
        context_of(&self.agenda, &self.cluster, &self.replica, pods, now)
    }

    /// Tells the members at once if this node's drivers or the stage of its restart have changed.
    pub(crate) fn publish_intake(&mut self) {
        if self.cluster.update_intake_info() {
            self.dispatcher.handle_view_change();
            self.dispatcher.wake();
        }
    }

    pub(crate) fn count_work(&mut self, job: ObjectId) {
        self.agenda.add_work(self.replica.records().get(job).map_or(1, |held| held.weight()));
    }

    /// Counts a decision about the job. Returns `false` if the record is quarantined: this node must not act on it
    /// then.
    pub(crate) fn may_decide(&mut self, job: ObjectId) -> bool {
        if self.agenda.count_decision(job) {
            self.counters.quarantined_records += 1;
            self.agenda.defer(Action::StopDeciding(job));
        }
        !self.agenda.quarantine().holds(job)
    }

    /// Reconciles the jobs of a partition that are open, owe hooks or may need a flag, because this node has begun or stopped deciding.
    pub(crate) fn reconcile_partition(&mut self, partition: Partition) {
        let with_hooks = !self.cluster.has_bug(Bug::ForgetHooksAtTakeover);
        let jobs = self.replica.records().in_partition(partition);
        let open = jobs.filter(|(_, held)| {
            !held.state().is_terminal() || with_hooks && held.summary.owes_hooks() || is_missed_by_a_member(self, held)
        });
        let open: Vec<ObjectId> = open.map(|(job, _)| job).collect();
        self.agenda.reconsider_all(open);
    }

    pub(crate) fn reconcile_open_jobs(&mut self, concerned: Concerned) {
        let has_run = |job: &ObjectId| self.replica.records().get(*job).is_some_and(|held| held.summary.has_attempts());
        let is_concerned = |job: &ObjectId| concerned == Concerned::AllJobs || has_run(job);
        self.agenda.reconsider_all(self.replica.records().open().iter().copied().filter(is_concerned));
    }

    /// Reconciles the successes that a member which is down may not know.
    pub(crate) fn reconcile_recent_successes(&mut self) {
        let records = self.replica.records();
        let is_missed = |job: &ObjectId| records.get(*job).is_some_and(|held| is_missed_by_a_member(self, &held));
        let missed: Vec<ObjectId> = records.to_seal().iter().copied().filter(is_missed).collect();
        self.agenda.reconsider_all(missed);
    }

    /// Lets the owner look at all jobs with a token again, if a further token was revoked.
    pub(crate) fn handle_revoked_tokens(&mut self, now: Now, tokens: BTreeSet<KeyId>) {
        if self.cluster.set_revoked_tokens(tokens) {
            for job in self.replica.records().open_with_token().collect::<Vec<_>>() {
                // Running jobs come first. There are few of them.
                if self.replica.records().get(job).is_some_and(|held| held.state() == JobState::Running) {
                    self.agenda.reconsider(job);
                } else {
                    self.replica.schedule_review(job, Some(now.moment));
                }
            }
        }
    }

    /// Begins one batch of the reviews that are due. The others stay due, so a new job never waits behind thousands of them.
    pub(crate) fn begin_reviews(&mut self, now: Moment) {
        if self.agenda.review_batch().next_begins_at(now) > now {
            return;
        }
        let (mut jobs, mut weight) = (Vec::new(), 0);
        while let Some(job) = self.replica.take_due_review(now) {
            weight += self.replica.records().get(job).map_or(1, |held| held.weight());
            self.agenda.reconsider(job);
            jobs.push(job);
            if weight >= MAX_REVIEW_WEIGHT_PER_STEP {
                return self.agenda.begin_review_batch(now, jobs);
            }
        }
    }

    pub(crate) fn jittered(&mut self, interval: Duration) -> Duration {
        let share = f64::from(self.rng.next_u32()) / f64::from(u32::MAX);
        interval.mul_f64(0.75 + share / 2.0)
    }

    /// Returns one of the other live members that are `wanted`, or `None` if there are none.
    pub(crate) fn random_member(&mut self, wanted: impl Fn(&Member) -> bool) -> Option<NodeId> {
        let is_wanted = |member: &&Member| member.is_live() && member.info.node != self.cluster.id() && wanted(member);
        let members = self.cluster.view().values().filter(is_wanted);
        let nodes: Vec<NodeId> = members.map(|member| member.info.node).collect();
        (!nodes.is_empty()).then(|| nodes[self.rng.next_u32() as usize % nodes.len()])
    }
}

/// Borrows the parts one by one, so that the dispatcher can change meanwhile.
fn context_of<'a>(
    agenda: &'a Agenda,
    cluster: &'a Cluster,
    replica: &'a Replica,
    pods: &'a Pods,
    now: Now,
) -> Context<'a> {
    Context {
        now,
        me: cluster.info(),
        takes_jobs: cluster.takes_jobs(),
        view: cluster.view(),
        census: cluster.census(),
        ring: cluster.ring(),
        scale: cluster.scale(),
        gossip_interval: cluster.config().timing.gossip_interval,
        exclusive_start_delay: cluster.exclusive_start_delay(),
        records: replica.records(),
        changed: agenda.jobs_to_reconcile(),
        pods,
    }
}
