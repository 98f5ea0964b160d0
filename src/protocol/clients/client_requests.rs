//! Sends the requests of this node's clients to the nodes that can answer them, and merges the answers.
//!
//! Each request consists of *parts*. A part goes to one node at a time:
//!
//! | part | requests | if the node does not answer |
//! |---|---|---|
//! | for the owner of a partition | about one job, and each job of a submit | the next active replica is asked |
//! | for a set of partitions | lists and counts | other active replicas are asked |
//! | for one node | about the node's own copies and events | the same node is asked again |
//!
//! - A late answer counts if it is still the first one.
//! - If the owner has no space for a job, the next active replica is asked to store it.
//! - An owner's "no such job" counts only when it is [confirmed](absence).
//! - Each request has a deadline. After that the client gets the answers that have arrived, or an error.
//! - A client can [extend](ClientRequests::extend) its request, which then waits for replicas that are slow but alive.
//! - Repeating a call is always safe. A submit carries the IDs of its jobs, so it creates the same jobs however often
//!   it arrives.
//! - Calls to this node itself take the same path as calls to other nodes.
//!
//! **A new kind of request** needs a variant of [`Request`], a line in `route`, and an arm in `Clients::serve_now`.

mod absence;
mod calls;
mod extension;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::iter;
use std::sync::Arc;
use std::time::Duration;

use rand::Rng;

use flockwork_model::features::require_spec;
use flockwork_model::id::{Generation, NodeId, ObjectId, Partition};
use flockwork_model::job::Submission;
use flockwork_model::member::{ClusterView, MemberState, PartitionSet};
use flockwork_model::part_time::{full_time_members, no_replica};
use flockwork_model::request::{
    ErrorCode, JobDraft, JobFilter, JobPage, JobToCreate, NodeImpact, Request, RequestError, Response, SubmitOutcome,
};
use flockwork_model::ring::Placement;
use flockwork_model::schedule::id_of_retry;
use flockwork_model::time::{Moment, Now, Timestamp};
use flockwork_model::timeouts::{FILE_TIMEOUT, GATHER_TIMEOUT, REQUEST_TIMEOUT, SUBMIT_TIMEOUT};
use flockwork_model::wire::MAX_SUBMIT_JOBS;

use self::absence::Rejoins;
use self::calls::{Call, CallState, Calls, EarlierCalls};
use self::extension::Extension;
use crate::flows::FlowQuestion;
use crate::sabotage::{Bug, Sabotage};

/// The number of a client request within this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

/// The sender of a request. Each has at most one open request at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Requester {
    /// A client of this node.
    Client(RequestId),
    /// The [`EventFollower`](super::event_follower::EventFollower), which reads the events of this member.
    EventFollower(NodeId),
    /// The owner of jobs that wait for this job. See [`Dependencies`](crate::dependencies::Dependencies).
    Dependency(ObjectId),
    /// The owner of this flow.
    Flow(ObjectId, FlowQuestion),
    /// The owner of due jobs with `cache`. It reads an input or a reused file, or with `None` searches equal jobs.
    Cache(Option<ObjectId>),
    /// The owner of this failed array or flow. It searches a failed task or step for the hooks.
    Hook(ObjectId),
    /// The owner of this task or step. It tells the array or the flow that the result was replaced.
    ReplacedPart(ObjectId),
}

/// How long a busy node may take to search equal jobs. A repeated call goes to several nodes, so an early one would
/// slow all of them down until the jobs run again.
const EQUAL_JOBS_PATIENCE: Duration = Duration::from_secs(3);
/// How long to wait before asking again if no node is the owner yet.
const NOT_OWNER_DELAY: Duration = Duration::from_millis(40);

/// The hint for a submit that a node has received and not answered.
const MAY_BE_STORED: &str = "the job may have been stored: submit it again with the same key to find out";

/// The context for the choice of the node that answers.
#[derive(Debug, Clone, Copy)]
pub struct Routing<'a> {
    pub me: NodeId,
    /// All members as this node sees them.
    pub view: &'a ClusterView,
    pub placement: &'a Placement,
    /// Whether members that were stopped after this node have yet to return. They may have jobs that no other node has.
    pub awaits_stopped_members: bool,
}

/// A part of a request. One node answers it.
#[derive(Debug, Clone)]
enum Part {
    /// The records at these positions of a request that writes.
    Jobs(Vec<usize>),
    /// The whole request, for the owner of the partition.
    Owner(Partition),
    /// The request for these partitions only.
    Partitions(PartitionSet),
    /// The whole request, for this node and no other.
    Node(NodeId),
    /// The question whether a member has a copy of a job that its owner lacks. The request does not wait for the answer.
    Copy,
}

/// Returns the first part of a request, how long the answer may take in addition to the patience of the request, and
/// the empty answer to which the answers of several nodes are added.
fn route(request: &Request, routing: Routing<'_>) -> (Part, Duration, Option<Response>) {
    let placement = routing.placement;
    let owner = |job: ObjectId| (Part::Owner(placement.partition_of(job)), REQUEST_TIMEOUT, None);
    let owners = |timeout| {
        // No owner has accepted any of the records yet.
        let outcomes = vec![SubmitOutcome::NotOwner; request.written_ids().len()];
        (Part::Jobs((0..outcomes.len()).collect()), timeout, Some(Response::Submitted(outcomes)))
    };
    let replicas = |empty| (Part::Partitions(placement.all().collect()), GATHER_TIMEOUT, Some(empty));
    match request {
        Request::Submit { .. }
        | Request::Keep { .. }
        | Request::Remove { .. }
        | Request::Collect { .. }
        | Request::MarkReplacedPart { .. } => owners(SUBMIT_TIMEOUT),
        Request::StoreFile { .. } | Request::UseFile { .. } => owners(FILE_TIMEOUT),
        Request::Job(job)
        | Request::JobToRead(job)
        | Request::Cancel { job, .. }
        | Request::Pause { job, .. }
        | Request::Schedule { job, .. }
        | Request::Update { job, .. }
        | Request::Explain(job) => owner(job.low),
        Request::Watch { job, .. } => owner(*job),
        // One owner has all tasks of an array.
        Request::List { filter: JobFilter { array: Some(array), .. }, .. } => owner(*array),
        Request::List { .. } => replicas(Response::EncodedJobs(JobPage::default())),
        Request::NodeImpact(_) => replicas(Response::NodeImpact(NodeImpact::default())),
        Request::Queues { .. } => replicas(Response::Queues(Vec::new())),
        Request::EqualJobs { .. } => {
            // The replica of a silent node must get the time to answer, or its jobs would run again.
            let (part, _, empty) = replicas(Response::EqualJobs(Vec::new()));
            (part, REQUEST_TIMEOUT, empty)
        }
        Request::Drain(_) => (Part::Node(routing.me), REQUEST_TIMEOUT, None),
        Request::Copy(_) | Request::Events { .. } => (Part::Node(routing.me), GATHER_TIMEOUT, None),
    }
}

/// The open requests of this node's clients, and the calls to other nodes that they need.
#[derive(Debug)]
pub struct ClientRequests {
    resend_after: Duration,
    acknowledge_timeout: Duration,
    lag: Duration,
    /// The latest submit time that was given to a job with an idempotency key, to make sure that two submits never get
    /// the same time. Old entries are removed.
    submitted_at: BTreeMap<ObjectId, Timestamp>,
    open: BTreeMap<Requester, OpenRequest>,
    deadlines: BTreeSet<(Moment, Requester)>,
    calls: Calls,
    to_send: VecDeque<(NodeId, u64, Request)>,
    replies: VecDeque<(Requester, Response)>,
    rejoins: Rejoins,
    sabotage: Sabotage,
}

#[derive(Debug)]
struct OpenRequest {
    request: Request,
    /// See [`Request::written_ids`].
    written: Vec<ObjectId>,
    deadline: Moment,
    /// The answers that have arrived, if several nodes answer.
    answer: Option<Response>,
    /// The replicas of partitions for which no node could answer.
    unreachable: BTreeSet<NodeId>,
    extension: Option<Extension>,
    /// The members that have said that they have no copy of the job.
    without_copy: BTreeSet<NodeId>,
}

impl OpenRequest {
    /// Returns the end of the extension, if the nodes that owe an answer are only slow.
    fn extended_until(&self, now: Moment, routing: Routing<'_>) -> Option<Moment> {
        let extension = self.extension.as_ref()?;
        // A retry, a flow and a job with `after` also read jobs, and those answers wait for the same disks.
        let read = if let Request::Job(job) | Request::JobToRead(job) = &self.request {
            Some(job.low)
        } else if let Request::List { filter, .. } = &self.request {
            filter.array
        } else {
            None
        };
        let mut awaited = self.without_outcome(&self.written).copied().chain(read);
        awaited.any(|id| extension.expects_answer(now, id, routing)).then_some(extension.until())
    }

    /// Returns those of the request's `records` that no node has written or refused yet.
    fn without_outcome<'a, T>(&'a self, records: &'a [T]) -> impl Iterator<Item = &'a T> {
        let outcomes = if let Some(Response::Submitted(outcomes)) = &self.answer { &outcomes[..] } else { &[] };
        records
            .iter()
            .zip(outcomes)
            .filter(|(_, outcome)| **outcome == SubmitOutcome::NotOwner)
            .map(|(record, _)| record)
    }
}

impl ClientRequests {
    /// Plants a bug, see [`crate::sabotage`].
    #[cfg(feature = "sabotage")]
    pub fn plant(&mut self, sabotage: Sabotage) {
        self.sabotage = sabotage;
    }

    /// Creates the state of a node's present run. Calls that are not answered within `resend_after` are sent again.
    pub fn new(start: Generation, resend_after: Duration, acknowledge_timeout: Duration) -> Self {
        Self {
            resend_after,
            acknowledge_timeout,
            lag: Duration::ZERO,
            submitted_at: BTreeMap::new(),
            open: BTreeMap::new(),
            deadlines: BTreeSet::new(),
            calls: Calls::new(start),
            to_send: VecDeque::new(),
            replies: VecDeque::new(),
            rejoins: Rejoins::default(),
            sabotage: Sabotage::default(),
        }
    }

    /// Handles a submit. The answer has one outcome for each draft, in the same order.
    pub fn handle_submit(
        &mut self,
        now: Now,
        requester: Requester,
        drafts: Vec<JobDraft>,
        routing: Routing<'_>,
        rng: &mut impl Rng,
    ) {
        self.submitted_at.retain(|_, at| (now.wall..now.wall + SUBMIT_TIMEOUT).contains(at));
        let (mut jobs, mut outcomes) = (Vec::with_capacity(drafts.len()), Vec::with_capacity(drafts.len()));
        let mut accepted = Vec::with_capacity(drafts.len());
        let flow = if let Requester::Flow(flow, _) = requester { Some(flow) } else { None };
        let count = drafts.len();
        for (at, draft) in drafts.into_iter().enumerate() {
            let valid = draft.spec.validate().map_err(RequestError::from);
            match valid.and_then(|()| require_spec(&draft.spec, routing.view)) {
                Ok(()) => {
                    accepted.push(at);
                    outcomes.push(SubmitOutcome::NotOwner);
                }
                Err(error) => outcomes.push(SubmitOutcome::Refused(error)),
            }
            // Lists are sorted by the time of the submit, and show the steps of a flow in their order.
            let earlier = Duration::from_millis(flow.map_or(0, |_| (count - 1 - at) as u64));
            jobs.push(self.new_job(now.wall - earlier, draft, flow, routing, rng));
        }
        let request = Request::Submit { jobs, accept_without_ownership: false };
        self.open(requester, now.moment + SUBMIT_TIMEOUT, request, Some(Response::Submitted(outcomes)));
        self.ask(now.moment, requester, Part::Jobs(accepted), &EarlierCalls::default(), routing);
        self.reply_if_complete(requester);
    }

    /// Handles any request except submits and files. If `to` names a node, only that node is asked.
    pub fn handle_request(
        &mut self,
        now: Moment,
        requester: Requester,
        request: Request,
        to: Option<NodeId>,
        routing: Routing<'_>,
    ) {
        let (part, timeout, answer) = match to {
            Some(node) => (Part::Node(node), GATHER_TIMEOUT, None),
            None => route(&request, routing),
        };
        let is_file = matches!(request, Request::StoreFile { .. } | Request::UseFile { .. });
        let timeout = if is_file { FILE_TIMEOUT } else { timeout };
        self.open(requester, now + request.patience() + timeout, request, answer);
        self.ask(now, requester, part, &EarlierCalls::default(), routing);
        self.reply_if_complete(requester);
    }

    /// Lets an open request wait for slow replicas, at most `until` this time.
    pub(crate) fn extend(&mut self, requester: Requester, until: Moment) {
        if let Some(open) = self.open.get_mut(&requester) {
            open.extension = Some(Extension::new(until, &open.request));
        }
    }

    /// Gives the calls of extended requests this much more time.
    pub(crate) fn set_lag(&mut self, lag: Duration) {
        self.lag = lag;
    }

    /// Handles a change of the members or of the ring: calls to nodes that are no longer alive are sent again, to other
    /// nodes if possible.
    pub fn handle_view_change(&mut self, now: Moment, routing: Routing<'_>) {
        self.rejoins.handle_view_change(now, routing.view);
        for call in self.calls.to_nodes(|node| routing.doubts(node)) {
            self.resend(now, call, routing);
        }
    }

    pub fn handle_response(&mut self, now: Moment, from: NodeId, call: u64, response: Response, routing: Routing<'_>) {
        let Some(asked) = self.calls.get(call).filter(|call| call.asked == from) else {
            return;
        };
        if response == Response::NotOwner {
            return self.calls.postpone(call, now + NOT_OWNER_DELAY);
        }
        if asked.state == CallState::Overdue && !counts_late(asked, &response, routing) {
            return;
        }
        let Some(Call { requester, part, mut earlier, .. }) = self.calls.take_answered(call) else {
            return;
        };
        let is_absent = matches!(&response, Response::Refused(error) if error.code == ErrorCode::NotFound);
        if is_absent && matches!(part, Part::Owner(_)) && self.doubt_absence(now, requester, &part, routing) {
            return;
        }
        let Some(open) = self.open.get_mut(&requester) else {
            return;
        };
        let is_merged = match (&part, &mut open.answer, response) {
            (Part::Owner(_) | Part::Node(_), _, response) => return self.reply(requester, response),
            (Part::Copy, _, response) => return self.handle_copy(requester, from, response),
            (Part::Jobs(jobs), Some(Response::Submitted(outcomes)), Response::Submitted(new)) => {
                earlier.unresponsive.insert(from);
                let (mut without_owner, mut without_space) = (Vec::new(), Vec::new());
                let mut without_copies = Vec::new();
                for (at, outcome) in jobs.iter().zip(new.into_iter().chain(iter::repeat(SubmitOutcome::NotOwner))) {
                    if outcome == SubmitOutcome::NotOwner {
                        without_owner.push(*at);
                    } else if let Some(extension) = &mut open.extension
                        && extension.handle_outcome(now, *at, open.written[*at], &outcome, routing)
                    {
                        without_copies.push(*at);
                    } else if is_full(&outcome) && has_other_replica(open.written[*at], &earlier.unresponsive, routing)
                    {
                        without_space.push(*at);
                    } else {
                        outcomes[*at] = outcome;
                    }
                }
                if !without_owner.is_empty() {
                    self.wait_for_owner(now, requester, Part::Jobs(without_owner), routing);
                }
                if !without_copies.is_empty() {
                    self.wait_for_copies(now, requester, without_copies, from);
                }
                if !without_space.is_empty() {
                    self.ask(now, requester, Part::Jobs(without_space), &earlier, routing);
                }
                true
            }
            (Part::Jobs(jobs), Some(Response::Submitted(outcomes)), Response::Refused(error)) => {
                jobs.iter().for_each(|at| outcomes[*at] = SubmitOutcome::Refused(error.clone()));
                true
            }
            (Part::Partitions(_), Some(answer), response) => answer.merge(response),
            (Part::Jobs(_) | Part::Partitions(_), ..) => false,
        };
        if !is_merged {
            // An answer of the wrong kind is a fault of the other node, and is treated like no answer.
            earlier.unresponsive.insert(from);
            self.ask(now, requester, part, &earlier, routing);
        }
        self.reply_if_complete(requester);
    }

    /// Returns the jobs whose submits are still open. Another node may yet be asked to store them.
    pub fn submitting(&self) -> BTreeSet<ObjectId> {
        self.open.values().flat_map(|open| open.without_outcome(&open.written)).copied().collect()
    }

    pub(crate) fn open_submits(&self) -> impl Iterator<Item = &JobToCreate> {
        self.open.values().flat_map(|open| open.without_outcome(open.request.new_records()))
    }

    /// Returns the next call to send: the receiver, the number of the call, and the message.
    pub fn poll_call(&mut self) -> Option<(NodeId, u64, Request)> {
        self.to_send.pop_front()
    }

    /// Returns the next answer. An error is a [`Response::Refused`].
    pub fn poll_reply(&mut self) -> Option<(Requester, Response)> {
        self.replies.pop_front()
    }

    /// Returns when the next call must be repeated, or the next deadline passes.
    pub fn poll_timeout(&self) -> Option<Moment> {
        let resend = self.calls.next_resend().map(|(at, _)| at);
        let deadline = self.deadlines.first().map(|(at, _)| *at);
        [resend, deadline].into_iter().flatten().min()
    }

    /// Repeats unanswered calls, and replies to requests whose deadline has passed.
    pub fn handle_timeout(&mut self, now: Moment, routing: Routing<'_>) {
        while let Some((_, requester)) = self.deadlines.first().copied().filter(|(at, _)| *at <= now) {
            if let Some(open) = self.open.get_mut(&requester)
                && let Some(until) = open.extended_until(now, routing)
            {
                self.deadlines.remove(&(open.deadline, requester));
                open.deadline = until.min(now + self.acknowledge_timeout);
                self.deadlines.insert((open.deadline, requester));
            } else {
                self.reply_with_gathered(requester);
            }
        }
        while let Some((_, call)) = self.calls.next_resend().filter(|(at, _)| *at <= now) {
            if self.calls.get(call).is_some_and(|call| self.may_lag(call)) {
                self.calls.wait_longer(call, now + self.lag);
            } else {
                self.resend(now, call, routing);
            }
        }
    }

    /// A request without an extension must try the next replica before its deadline.
    fn may_lag(&self, call: &Call) -> bool {
        let is_extended = self.open.get(&call.requester).is_some_and(|open| open.extension.is_some());
        is_extended && matches!(call.state, CallState::Sent(_))
    }

    fn open(&mut self, requester: Requester, deadline: Moment, request: Request, answer: Option<Response>) {
        self.deadlines.insert((deadline, requester));
        let open = OpenRequest {
            written: request.written_ids(),
            request,
            deadline,
            answer,
            unreachable: BTreeSet::new(),
            extension: None,
            without_copy: BTreeSet::new(),
        };
        self.open.insert(requester, open);
    }

    /// Sends a part of a request to the nodes that should answer it, except for the unresponsive ones.
    fn ask(&mut self, now: Moment, requester: Requester, part: Part, earlier: &EarlierCalls, routing: Routing<'_>) {
        let unresponsive = &earlier.unresponsive;
        let Some(open) = self.open.get_mut(&requester) else {
            return;
        };
        if let Some(refusal) = routing.refusal_without_replicas(&part) {
            let (Part::Jobs(jobs), Some(Response::Submitted(outcomes))) = (part, &mut open.answer) else {
                return self.reply(requester, Response::Refused(refusal));
            };
            let refusal = if unresponsive.is_empty() { refusal } else { refusal.with_hint(MAY_BE_STORED) };
            return jobs.into_iter().for_each(|at| outcomes[at] = SubmitOutcome::Refused(refusal.clone()));
        }
        let mut calls = Vec::new();
        match (part, &open.request) {
            (Part::Owner(partition), request) => {
                let node = choose_replica(partition, unresponsive, routing);
                calls.push((node, Part::Owner(partition), request.clone()));
            }
            (Part::Node(node), _) if node != routing.me && !routing.is_live(node) => {
                let error = RequestError::new(ErrorCode::Unavailable, "the node is down or has left the cluster");
                return self.reply(requester, Response::Refused(error));
            }
            // It is asked again when the owner has answered again.
            (Part::Copy, _) => {}
            (Part::Node(node), request) => calls.push((node, Part::Node(node), request.clone())),
            (Part::Jobs(positions), request) => {
                let mut by_node: BTreeMap<(NodeId, bool), Vec<usize>> = BTreeMap::new();
                for at in positions {
                    let partition = routing.placement.partition_of(open.written[at]);
                    let node = choose_replica(partition, unresponsive, routing);
                    let is_not_owner = routing.placement.owner(partition) != Some(node);
                    by_node.entry((node, is_not_owner)).or_default().push(at);
                }
                for ((node, is_not_owner), positions) in by_node {
                    for chunk in positions.chunks(MAX_SUBMIT_JOBS) {
                        let request = request.for_positions(chunk, is_not_owner);
                        calls.push((node, Part::Jobs(chunk.to_vec()), request));
                    }
                }
            }
            (Part::Partitions(partitions), request) => {
                let mut by_node: BTreeMap<NodeId, PartitionSet> = BTreeMap::new();
                for partition in partitions.iter() {
                    let replicas = routing.placement.active_replicas(partition);
                    match replicas.iter().find(|node| !unresponsive.contains(node)) {
                        Some(node) => by_node.entry(*node).or_default().insert(partition),
                        None => open.unreachable.extend(replicas),
                    }
                }
                let all = routing.placement.all().count() as u32;
                for (node, partitions) in by_node {
                    let request = request.for_partitions(partitions.clone(), all);
                    calls.push((node, Part::Partitions(partitions), request));
                }
            }
        }
        for (node, part, request) in calls {
            let state = CallState::Sent(now + self.patience(&request) + self.resend_after * earlier.backoff(node));
            let number = self.calls.add(Call { requester, part, asked: node, earlier: earlier.clone(), state });
            self.to_send.push_back((node, number, request));
        }
    }

    /// How long a node may take for this request before it counts as unresponsive, in addition to `resend_after`.
    fn patience(&self, request: &Request) -> Duration {
        match request {
            Request::Submit { .. }
            | Request::StoreFile { .. }
            | Request::UseFile { .. }
            | Request::Keep { .. }
            | Request::Remove { .. }
            | Request::Collect { .. }
            | Request::MarkReplacedPart { .. } => self.acknowledge_timeout,
            Request::EqualJobs { .. } => EQUAL_JOBS_PATIENCE,
            // The answer can be large.
            Request::List { .. } | Request::NodeImpact(_) | Request::Queues { .. } => self.resend_after,
            Request::Job(_)
            | Request::JobToRead(_)
            | Request::Drain(_)
            | Request::Watch { .. }
            | Request::Cancel { .. }
            | Request::Pause { .. }
            | Request::Schedule { .. }
            | Request::Update { .. }
            | Request::Explain(_)
            | Request::Copy(_)
            | Request::Events { .. } => request.patience(),
        }
    }

    /// Repeats a part after a short delay. It then goes to the nodes that own its jobs by that time.
    fn wait_for_owner(&mut self, now: Moment, requester: Requester, part: Part, routing: Routing<'_>) {
        let state = CallState::Postponed(now + NOT_OWNER_DELAY);
        self.calls.add(Call { requester, part, asked: routing.me, earlier: EarlierCalls::default(), state });
    }

    /// Asks the node that has written these records to wait once more for their copies.
    fn wait_for_copies(&mut self, now: Moment, requester: Requester, positions: Vec<usize>, node: NodeId) {
        let Some(open) = self.open.get(&requester) else {
            return;
        };
        let mut request = open.request.for_positions(&positions, true);
        if let Request::StoreFile { usage, .. } | Request::UseFile { usage, .. } = &mut request {
            usage.is_repeated = true;
        }
        // The node has just answered, and pushes the records. An early call to another replica would only add work.
        let state = CallState::Sent(now + self.acknowledge_timeout * 2);
        let part = Part::Jobs(positions);
        let number = self.calls.add(Call { requester, part, asked: node, earlier: EarlierCalls::default(), state });
        self.to_send.push_back((node, number, request));
    }

    /// Repeats a call that got no answer or reached a node that is not the owner. Asks another node if possible.
    fn resend(&mut self, now: Moment, call: u64, routing: Routing<'_>) {
        let Some(Call { requester, part, asked, mut earlier, .. }) = self.calls.take_for_resend(call) else {
            return;
        };
        if asked != routing.me || !routing.is_alive(asked) {
            earlier.unresponsive.insert(asked);
        }
        self.ask(now, requester, part, &earlier, routing);
        self.reply_if_complete(requester);
    }

    /// Gives a job its ID and all other fields that never change.
    fn new_job(
        &mut self,
        mut submitted_at: Timestamp,
        draft: JobDraft,
        flow: Option<ObjectId>,
        routing: Routing<'_>,
        rng: &mut impl Rng,
    ) -> JobToCreate {
        let JobDraft { spec, retry_of } = draft;
        let id = spec.in_its_queue(match &spec.key {
            Some(key) if !self.sabotage.has(Bug::ForgetKeys) => spec.id_with_key(key),
            Some(_) | None => ObjectId(u128::from(rng.next_u64()) << 64 | u128::from(rng.next_u64())),
        });
        // A flow derives the ids of its steps itself.
        let id = retry_of.filter(|_| flow.is_none()).map_or(id, |old| id_of_retry(id, &spec, old));
        let preference_list = routing.placement.preference_list(routing.placement.partition_of(id)).to_vec();
        if spec.key.is_some() {
            // The owner compares submit times to distinguish a repeated call from another submit of the same job.
            if let Some(latest) = self.submitted_at.get(&id) {
                submitted_at = *latest + Duration::from_millis(1);
            }
            self.submitted_at.insert(id, submitted_at);
        }
        let submission =
            Submission { retry_of, flow, ..Submission::new(spec, submitted_at, routing.me, preference_list) };
        JobToCreate { id, submission: Arc::new(submission), blob: None, imported: None }
    }

    fn reply_if_complete(&mut self, requester: Requester) {
        if self.calls.awaited_by(requester).next().is_none() {
            self.reply_with_gathered(requester);
        }
    }

    /// Replies with the answers that have arrived.
    fn reply_with_gathered(&mut self, requester: Requester) {
        let Some(open) = self.open.get_mut(&requester) else {
            return;
        };
        let unavailable = || {
            RequestError::new(ErrorCode::Unavailable, "no node that could answer this request did so in time")
                .with_hint("check the nodes with `flockwork debug`, then repeat the request: that is safe")
        };
        let mut response = open.answer.take().unwrap_or_else(|| Response::Refused(unavailable()));
        match (&mut response, &open.request) {
            (Response::Submitted(outcomes), _) => {
                if let Some(extension) = open.extension.take() {
                    extension.complete(outcomes);
                }
                for outcome in outcomes.iter_mut().filter(|outcome| **outcome == SubmitOutcome::NotOwner) {
                    *outcome = SubmitOutcome::Refused(unavailable().with_hint(MAY_BE_STORED));
                }
            }
            (Response::EncodedJobs(page), Request::List { limit, .. }) => {
                page.missing = open.unreachable.iter().copied().chain(self.calls.awaited_by(requester)).collect();
                page.sort_and_truncate(*limit as usize);
            }
            _ => {}
        }
        self.reply(requester, response);
    }

    fn reply(&mut self, requester: Requester, response: Response) {
        let Some(open) = self.open.remove(&requester) else {
            return;
        };
        self.deadlines.remove(&(open.deadline, requester));
        self.calls.remove_all_of(requester);
        self.replies.push_back((requester, response));
    }
}

impl Routing<'_> {
    /// Returns the error of a part-time node that reaches no replica. While the node or a full-time member starts,
    /// single jobs wait for one.
    fn refusal_without_replicas(&self, part: &Part) -> Option<RequestError> {
        // If one partition has no active replica, all have none.
        if !self.placement.is_part_time(self.me) || self.placement.owner(Partition(0)).is_some() {
            return None;
        }
        let me = &self.view.get(&self.me)?.info;
        let awaits_member = || full_time_members(self.view).any(|it| it.is_live() && it.info.status.is_starting());
        let is_refused = match part {
            Part::Jobs(_) | Part::Owner(_) => !me.status.is_starting() && !awaits_member(),
            Part::Partitions(_) => true,
            Part::Node(_) | Part::Copy => false,
        };
        let hint = "connect this machine, or start a node without --part-time";
        is_refused.then(|| RequestError::new(ErrorCode::Unavailable, no_replica(me)).with_hint(hint))
    }

    fn doubts(&self, node: NodeId) -> bool {
        node != self.me && !self.is_alive(node)
    }

    fn is_alive(&self, node: NodeId) -> bool {
        self.view.get(&node).is_some_and(|member| member.state == MemberState::Alive)
    }

    fn is_live(&self, node: NodeId) -> bool {
        self.view.get(&node).is_some_and(|member| member.is_live())
    }
}

/// Whether the answer to an overdue call may end the calls that have replaced it.
fn counts_late(call: &Call, response: &Response, routing: Routing<'_>) -> bool {
    match (&call.part, response) {
        // The next replica may have stored a job that this node has refused.
        (Part::Jobs(_), Response::Submitted(all)) => all.iter().all(|it| matches!(it, SubmitOutcome::Written(_))),
        (Part::Jobs(_), _) => false,
        (Part::Copy, _) => true,
        // A node that was frozen or cut off may lack the newest jobs.
        (Part::Owner(_) | Part::Partitions(_) | Part::Node(_), _) => !routing.doubts(call.asked),
    }
}

fn is_full(outcome: &SubmitOutcome) -> bool {
    matches!(outcome, SubmitOutcome::Refused(error) if error.code == ErrorCode::Full)
}

/// Whether an active replica of the job is not in `unresponsive`.
fn has_other_replica(job: ObjectId, unresponsive: &BTreeSet<NodeId>, routing: Routing<'_>) -> bool {
    let replicas = routing.placement.active_replicas(routing.placement.partition_of(job));
    replicas.iter().any(|node| !unresponsive.contains(node))
}

/// Returns the first active replica that is not in `unresponsive`. If all are, returns the first one again.
fn choose_replica(partition: Partition, unresponsive: &BTreeSet<NodeId>, routing: Routing<'_>) -> NodeId {
    let replicas = routing.placement.active_replicas(partition);
    replicas
        .iter()
        .find(|node| !unresponsive.contains(node))
        .or_else(|| replicas.first())
        .copied()
        .unwrap_or(routing.me)
}
