//! `Dispatcher` is the state machine that decides which waiting job starts on which nodes.
//!
//! | file | role of this node | decides |
//! |---|---|---|
//! | `offering` | owner | when a job is offered, and when it is claimed |
//! | `choosing` | owner | to which nodes a job is offered. This node may be one of them |
//! | `avoiding` | owner | whether a job leaves out a node, why, and until when |
//! | `locality` | owner | which node has the large inputs of a job |
//! | `holding` | owner | which nodes hold capacity for a job that fits nowhere, and for how long |
//! | `arrays` | owner | what follows from the times of an array's tasks, and from the memory that they need |
//! | `gating` | executor | how many jobs of one program run after the machine has run out of memory |
//! | `separating` | both | which jobs run apart, because they were lost together |
//! | `admitting` | executor | whether an offer is accepted, and for which job capacity is held |
//! | `pulling` | executor | which owner is asked for work |
//! | `preempting` | both | which preemptible jobs give way |
//! | `reporting`, `explaining`, `noting` | both | what other nodes and users are told |
//!
//! The caller carries out all [`Action`]s after each input. `docs/guide/scheduling.md` describes the result.

mod admitting;
mod arrays;
mod avoiding;
mod choosing;
mod explaining;
mod gating;
mod holding;
mod locality;
mod noting;
mod offering;
mod preempting;
mod pulling;
mod reporting;
mod separating;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use flockwork_model::bid::Bid;
use flockwork_model::id::{AttemptKey, NodeId, ObjectId};
use flockwork_model::member::{ClusterView, NodeInfo};
use flockwork_model::placement_notes::PlacementNote;
use flockwork_model::resources::Resources;
use flockwork_model::ring::Placement;
use flockwork_model::shared_losses::SharedLosses;
use flockwork_model::sharing::{Sharing, Ticket};
use flockwork_model::stored::Disk;
use flockwork_model::time::{Moment, Now};
use flockwork_model::wire::Message;

use crate::census::Census;
use crate::placement::choices::Choices;
use crate::placement::declined_owners::DeclinedOwners;
use crate::placement::failing_nodes::Streak;
use crate::placement::forecast::Occupant;
use crate::placement::holds::Holds;
use crate::placement::memory_gates::MemoryGates;
use crate::placement::order::{Haste, OtherOwners};
use crate::placement::other_use::OtherUseFilter;
use crate::placement::own_use::OwnUse;
use crate::placement::preemption::PreemptionRequests;
use crate::placement::rented::ScalingRequests;
use crate::placement::reservations::Reservations;
use crate::placement::restarts::Restarts;
use crate::placement::scheduler::Scheduler;
use crate::placement::shares::Shares;
use crate::placement::short_jobs::ShortJobs;
use crate::pods::Pods;
use crate::records::Records;
use crate::sabotage::Sabotage;

use flockwork_model::gpu::WithheldGpus;
use flockwork_model::scale::Scale;
use rand::SeedableRng;
use rand::rngs::StdRng;

use self::arrays::OwnedArray;
use self::holding::HoldRequest;
use self::locality::Producer;
use self::reporting::Report;

/// The state of the rest of the node, as the dispatcher reads it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Context<'a> {
    pub(crate) now: Now,
    pub(crate) me: &'a NodeInfo,
    pub(crate) takes_jobs: bool,
    pub(crate) view: &'a ClusterView,
    pub(crate) census: &'a Census,
    pub(crate) ring: &'a Placement,
    pub(crate) scale: Scale,
    pub(crate) gossip_interval: Duration,
    /// How long a lost exclusive job keeps its place in a queue.
    pub(crate) exclusive_start_delay: Duration,
    pub(crate) records: &'a Records,
    /// The jobs that have changed since they were queued, and may be stopped.
    pub(crate) changed: &'a BTreeSet<ObjectId>,
    pub(crate) pods: &'a Pods,
}

#[derive(Debug)]
pub(crate) enum Action {
    Send(NodeId, Box<Message>),
    /// These nodes have reserved capacity for the job. The caller claims it, or removes it.
    Claim(ObjectId, Vec<NodeId>),
    /// The caller enqueues the job again, if it is still due.
    Reconsider(ObjectId),
    /// The node will release these resources, because an offer was withdrawn.
    Freed(NodeId, Box<Resources>),
    Preempt(AttemptKey),
    /// The caller stops this preemptible pod, because the machine swaps.
    Relieve(AttemptKey),
    /// The caller marks the attempt as a [straggler](flockwork_model::attempt::Attempt::is_straggler).
    MarkStraggler(AttemptKey),
    /// The caller stores these notes in the record of an array.
    Note(ObjectId, Vec<PlacementNote>),
}

#[derive(Debug)]
pub(crate) struct Dispatcher {
    scheduler: Scheduler,
    choices: Choices,
    short_jobs: ShortJobs,
    /// By the common part of the ids of their tasks.
    arrays: BTreeMap<u128, OwnedArray>,
    producers: BTreeMap<ObjectId, Producer>,
    hold_requests: BTreeMap<ObjectId, HoldRequest>,
    preemption_requests: PreemptionRequests,

    reservations: Reservations,
    occupants: BTreeMap<ObjectId, Occupant>,
    /// Only for the occupants that have any.
    occupant_losses: BTreeMap<ObjectId, SharedLosses>,
    withheld_gpus: WithheldGpus,
    disk: Option<Disk>,
    other_use: OtherUseFilter,
    own_use: OwnUse,
    memory_gates: MemoryGates,
    /// When a pod of this node last ended.
    last_end: Moment,
    scaling_requests: ScalingRequests,
    restarts: Restarts,
    gpu_failures: Streak,
    holds: Holds,
    bid: Option<Bid>,
    /// The key of the first job for this node, and since when it is that.
    first_since: (Option<u32>, Moment),

    other_owners: OtherOwners,
    declined_owners: DeclinedOwners,
    haste: Haste,
    /// Whether this node has declined a job for a better one of another owner, and must ask for that.
    has_yielded: bool,
    /// When this node last asked a random owner for work, and the number of idle slots that it had then.
    asked_for_work: Option<(Moment, u32)>,
    shares: Shares,
    report: Report,

    reviewed_at: Moment,
    actions: VecDeque<Action>,
    rng: StdRng,
    sabotage: Sabotage,
}

impl Dispatcher {
    /// `saved` has the past use that this node has counted before its start.
    pub(crate) fn new(now: Now, capacity: Resources, saved: Option<&Sharing>, seed: u64) -> Self {
        Self {
            scheduler: Scheduler::default(),
            choices: Choices::default(),
            short_jobs: ShortJobs::default(),
            arrays: BTreeMap::new(),
            producers: BTreeMap::new(),
            hold_requests: BTreeMap::new(),
            preemption_requests: PreemptionRequests::default(),
            reservations: Reservations::new(capacity),
            occupants: BTreeMap::new(),
            occupant_losses: BTreeMap::new(),
            withheld_gpus: WithheldGpus::default(),
            disk: None,
            other_use: OtherUseFilter::default(),
            own_use: OwnUse::default(),
            memory_gates: MemoryGates::default(),
            last_end: now.moment,
            scaling_requests: ScalingRequests::default(),
            restarts: Restarts::default(),
            gpu_failures: Streak::default(),
            holds: Holds::default(),
            bid: None,
            first_since: (None, now.moment),
            other_owners: OtherOwners::default(),
            declined_owners: DeclinedOwners::default(),
            haste: Haste::default(),
            has_yielded: false,
            asked_for_work: None,
            shares: Shares::new(now.moment, saved.into_iter().flat_map(|saved| saved.people_at(now.wall))),
            report: Report::default(),
            reviewed_at: now.moment,
            actions: VecDeque::new(),
            rng: StdRng::seed_from_u64(seed),
            sabotage: Sabotage::default(),
        }
    }

    #[cfg(feature = "sabotage")]
    pub(crate) fn plant(&mut self, sabotage: Sabotage) {
        (self.sabotage, self.holds.sabotage) = (sabotage, sabotage);
        self.reservations.sabotage = sabotage;
        self.scheduler.plant(sabotage);
    }

    /// The waiting jobs.
    pub(crate) fn queue(&self) -> &Scheduler {
        &self.scheduler
    }

    /// The capacity that jobs have.
    pub(crate) fn reservations(&self) -> &Reservations {
        &self.reservations
    }

    /// Handles a message about placement.
    #[expect(clippy::wildcard_enum_match_arm, reason = "`Peer` lists all messages, and passes on only these")]
    pub(crate) fn handle_message(&mut self, cx: &Context<'_>, from: NodeId, message: Message) {
        match message {
            Message::Offer { job, need, grow, ticket } => {
                let accepted = self.handle_offer(cx, from, job, &need, ticket.as_ref());
                if from != cx.me.node && !cx.scale.is_small() {
                    self.declined_owners.handle_offer(from, accepted);
                }
                if grow && !accepted {
                    let ticket = ticket.unwrap_or(Ticket { rank: cx.now.wall.to_secs().into(), ..Ticket::default() });
                    self.handle_hold(cx, from, job, need, ticket);
                }
                self.send(cx, from, Message::OfferAnswer { job, accepted, load: self.load_to_answer(cx) });
            }
            Message::OfferAnswer { job, accepted, .. } => self.handle_answer(cx, from, job, accepted),
            Message::CancelOffer { job } => {
                self.reservations.cancel(job);
                self.wake();
            }
            Message::RequestWork { free } => {
                let free = self.scheduler.without_offers(from, free);
                self.offer_work(cx, from, free, None, u32::MAX);
            }
            Message::RequestTurn { free, until, jobs } => self.handle_request_turn(cx, from, free, &until, jobs),
            Message::Heads { has_offered, revision, heads } => {
                self.handle_heads(cx, from, has_offered, revision, &heads);
            }
            Message::KeepCapacity { job, need, ticket } => self.handle_hold(cx, from, job, need, ticket),
            Message::Preempt { job, need } => {
                let has_room = self.make_room(cx, job, need);
                if !has_room {
                    self.send(cx, from, Message::CannotPreempt { job });
                }
            }
            Message::CannotPreempt { job } => self.preemption_requests.handle_refusal(cx.now.moment, from, job),
            _ => {}
        }
    }

    /// A message to this node is handled at once.
    fn send(&mut self, cx: &Context<'_>, to: NodeId, message: Message) {
        if to == cx.me.node {
            self.handle_message(cx, to, message);
        } else {
            self.actions.push_back(Action::Send(to, Box::new(message)));
        }
    }

    pub(crate) fn poll_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    pub(crate) fn waiting_actions(&self) -> usize {
        self.actions.len()
    }

    /// Handles news by which a waiting job may fit.
    pub(crate) fn wake(&mut self) {
        self.scheduler.is_due = true;
    }

    /// Handles a change of the members or of what they can run.
    pub(crate) fn handle_view_change(&mut self) {
        self.scheduler.handle_view_change();
    }

    /// Returns the jobs that were offered to the node.
    pub(crate) fn handle_node_down(&mut self, node: NodeId) -> Vec<ObjectId> {
        self.other_owners.remove(node);
        self.preemption_requests.executors.remove(&node);
        self.scheduler.handle_node_down(node)
    }

    pub(crate) fn wants_pass(&self) -> bool {
        self.scheduler.wants_pass() || self.has_yielded && self.other_owners.awaited().is_none()
    }

    /// Offers the waiting jobs that fit somewhere, and finds work for the idle capacity of this node.
    pub(crate) fn pass(&mut self, cx: &Context<'_>) {
        self.scheduler.begin_pass();
        self.update_forecast(cx);
        self.announce_fit(cx);
        self.offer_hooks(cx);
        self.offer_restarts(cx);
        self.offer_holders(cx);
        let may_run_here = self.fill_in_order(cx);
        self.offer_in_order(cx, may_run_here);
    }

    /// Ends the step. Returns whether the next step must continue a pass.
    pub(crate) fn end_step(&mut self) -> bool {
        self.scheduler.end_step()
    }

    /// The periodic work has no timer of its own: gossip wakes the node as often.
    pub(crate) fn poll_timeout(&self) -> Option<Moment> {
        [self.scheduler.poll_timeout(), self.other_owners.poll_timeout(), self.reservations.poll_timeout()]
            .into_iter()
            .flatten()
            .min()
    }

    pub(crate) fn set_lag(&mut self, lag: Duration) {
        self.scheduler.set_lag(lag);
        self.reservations.set_lag(lag);
    }

    pub(crate) fn handle_timeout(&mut self, cx: &Context<'_>) {
        let now = cx.now.moment;
        if cx.me.restart_stage().is_some() || cx.me.status.is_starting() {
            self.reservations.renew_kept_places(now);
        }
        for (job, node) in self.scheduler.handle_timeout(now) {
            self.send(cx, node, Message::CancelOffer { job });
            self.actions.push_back(Action::Reconsider(job));
        }
        self.scheduler.is_due |= self.reservations.handle_timeout(now) | self.other_owners.handle_timeout(now);
    }

    /// Does the periodic work, if it is due.
    pub(crate) fn review(&mut self, cx: &Context<'_>) {
        let now = cx.now.moment;
        if now.since(self.reviewed_at) < cx.gossip_interval {
            return;
        }
        self.reviewed_at = now;
        self.haste.update(now);
        self.scheduler.is_due |= self.holds.expire(now);
        self.scheduler.review(now, cx.view, |job| cx.records.get(job).map(|held| held.state()));
        self.review_full_queues(cx);
        self.choices.prune(|job| choosing::is_placed(&self.scheduler, cx, job));
        self.review_arrays(cx);
        self.update_forecast(cx);
        let heads = self.update_heads(cx);
        self.update_bid(cx);
        self.request_preemptions(cx);
        self.request_holds(cx, &heads);
        self.ask_for_work(cx);
    }
}
