//! `Clients` answers requests about jobs, from other nodes and from this node's own clients.
//!
//! - An answer that contains a record waits until the record is on this node's disk. A crash cannot take back what a
//!   client was told.
//! - A request can wait for news, for example for a change of a job or for the next event (*long poll*). It is answered
//!   when the news arrives or when its time is over.
//! - Only a node that is caught up as owner of a partition says that a job does not exist. Other nodes answer
//!   `NotOwner`.

mod events;
mod explaining;
mod jobs;
mod node_impact;
mod submits;
#[cfg(test)]
mod tests;
mod uncreated_tasks;

use std::collections::VecDeque;
use std::time::Duration;

use flockwork_model::id::{Actor, JobIdPrefix, NodeId, ObjectId};
use flockwork_model::job::StopKind;
use flockwork_model::request::{Request, Response};
use flockwork_model::stored::FileRequest;
use flockwork_model::time::{Moment, Now};
use flockwork_model::wire::{MAX_LIST_RECORDS, Message};

use self::explaining::explain;
use self::jobs::{act_on_schedule, find, job_answer, pause_schedule, update_job};
use self::node_impact::node_impact;
use self::submits::{mark_collected, remove_jobs};
use self::uncreated_tasks::task_without_record;
use crate::effect::Effect;
use crate::event_follower::EventFollower;
use crate::event_log::EventLog;
use crate::heavy_requests::{HeavyRequests, MAX_WEIGHT_PER_STEP};
use crate::long_polls::{LongPolls, Topic};
use crate::parts::agenda::Action;
use crate::parts::base::Base;
use crate::parts::owner::Owner;
use crate::parts::owner::cached_jobs::equal_jobs;
use crate::parts::successes;
use crate::pending_submits::PendingSubmits;
use crate::pods::Pods;
use crate::records::Held;
use crate::storage_queue::Outgoing;

/// The sender of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Caller {
    /// A client of this node.
    LocalClient {
        /// The number of the call, by which its sender finds the request again.
        call: u64,
    },
    /// Another node, which coordinates the request of its client.
    Peer {
        node: NodeId,
        /// The number of the call, by which its sender finds the request again.
        call: u64,
    },
}

/// The requests that wait on this node, and its events.
#[derive(Debug)]
pub(crate) struct Clients {
    pending_submits: PendingSubmits<Caller>,
    long_polls: LongPolls<Caller>,
    /// The long polls that must be served again.
    woken: VecDeque<(Caller, Request)>,
    heavy_requests: HeavyRequests<(Caller, Request)>,
    event_log: EventLog,
    event_follower: EventFollower,
    /// The longest `ttl` that the operator allows the role `submit`.
    allowed_ttl: Duration,
}

impl Clients {
    pub(crate) fn new(me: Actor) -> Self {
        Self {
            pending_submits: PendingSubmits::default(),
            long_polls: LongPolls::default(),
            woken: VecDeque::new(),
            heavy_requests: HeavyRequests::default(),
            event_log: EventLog::new(me.generation),
            event_follower: EventFollower::default(),
            allowed_ttl: Duration::ZERO,
        }
    }

    /// Serves a request at once, or when it is its turn among the heavy ones.
    pub(crate) fn serve(
        &mut self,
        base: &mut Base,
        owner: &mut Owner,
        pods: &Pods,
        now: Now,
        caller: Caller,
        request: Request,
    ) {
        match weight_if_heavy(base, &request) {
            Some(weight) => {
                let deadline = now.moment + base.cluster.config().timing.resend_after * 2;
                self.heavy_requests.insert(deadline, weight, (caller, request));
            }
            None => self.serve_now(base, owner, pods, now, caller, request),
        }
    }

    /// Answers a request, or lets it wait for news.
    fn serve_now(
        &mut self,
        base: &mut Base,
        owner: &mut Owner,
        pods: &Pods,
        now: Now,
        caller: Caller,
        request: Request,
    ) {
        if let Some(task) = task_without_record(base, &request) {
            if let Some(response) = self.serve_task_without_record(base, owner, pods, now, (caller, request), task) {
                base.replica.emit_when_stored(outgoing(caller, response));
            }
            return;
        }
        let (Ok(response) | Err(response)) = match request {
            Request::Submit { jobs, accept_without_ownership } => {
                let usage = FileRequest::default();
                let written = jobs
                    .into_iter()
                    .map(|job| self.create_record(base, now, job, &usage, accept_without_ownership))
                    .collect();
                return self.await_copies(base, now, caller, written);
            }
            Request::StoreFile { file, usage, accept_without_ownership } => {
                let written = self.create_record(base, now, file, &usage, accept_without_ownership);
                return self.await_copies(base, now, caller, vec![written]);
            }
            Request::UseFile { file, usage } => {
                let written = base.replica.use_file(&base.cluster, now, file, &usage);
                return self.await_copies(base, now, caller, vec![written]);
            }
            Request::Keep { jobs, ttl, token } => {
                let written = jobs.into_iter().map(|job| self.keep_on_request(base, now, job, ttl, token)).collect();
                return self.await_copies(base, now, caller, written);
            }
            Request::Remove { jobs } => {
                let written = remove_jobs(base, now, &jobs);
                return self.await_copies(base, now, caller, written);
            }
            Request::Collect { jobs } => {
                let written = jobs.into_iter().map(|job| mark_collected(base, now, job)).collect();
                return self.await_copies(base, now, caller, written);
            }
            Request::MarkReplacedPart { jobs } => {
                let written = jobs.into_iter().map(|job| successes::mark_replaced_part(base, now, job)).collect();
                return self.await_copies(base, now, caller, written);
            }
            Request::Job(prefix) => find(base, prefix).map(|job| job_answer(base, now, job)),
            Request::JobToRead(prefix) => find(base, prefix).map(|job| {
                successes::handle_read(base, now, job);
                job_answer(base, now, job)
            }),
            request @ Request::Watch { job, known, patience } => {
                let found = find(base, JobIdPrefix::from(job));
                let is_known = found.is_ok() && base.replica.records().get(job).map(|held| held.version) == known;
                if is_known && !self.long_polls.refuses(patience) {
                    return self.long_polls.insert(now.moment, Topic::Job(job), caller, request);
                }
                found.map(|job| job_answer(base, now, job))
            }
            Request::Cancel { job, reason } => find(base, job).map(|job| {
                if base.replica.records().get(job).is_some_and(|held| !held.state().is_terminal()) {
                    base.replica.stop_job(&base.cluster, now, job, StopKind::Cancelled, reason, false);
                }
                job_answer(base, now, job)
            }),
            Request::Pause { job, is_paused } => find(base, job).map(|job| pause_schedule(base, now, job, is_paused)),
            Request::Schedule { job, action } => find(base, job).map(|job| act_on_schedule(base, now, job, action)),
            Request::Update { job, update } => find(base, job).map(|job| update_job(base, now, job, &update)),
            Request::Explain(prefix) => find(base, prefix).map(|job| explain(base, pods, now, job)),
            Request::List { filter, after, limit, partitions, accepts_encoded } => {
                let limit = (limit as usize).min(MAX_LIST_RECORDS);
                let page = base.replica.records().list(&filter, after, limit, &partitions);
                match accepts_encoded {
                    true => Ok(Response::EncodedJobs(page)),
                    false => page.decode().map(Response::Jobs).map_err(Response::Refused),
                }
            }
            Request::Queues { partitions } => {
                let is_wanted = |name: &str| {
                    let any_job = ObjectId(0).in_queue(name);
                    partitions.contains(base.replica.records().partition_of(any_job))
                };
                Ok(Response::Queues(base.replica.records().queues().statuses(is_wanted)))
            }
            Request::Copy(prefix) => {
                Ok(Response::Copy(base.replica.records().with_prefix(prefix).next().map(|(_, held)| held.record())))
            }
            // The asking owner stores its own copy, so this answer need not wait for the disk.
            Request::EqualJobs { keys } => return answer_at_once(base, caller, equal_jobs(base, &keys)),
            Request::Drain(order) => return base.agenda.defer(Action::Drain { caller, order }),
            Request::NodeImpact(node) => {
                return answer_at_once(base, caller, Response::NodeImpact(node_impact(base, node)));
            }
            request @ Request::Events { after: Some(known), patience }
                if !self.event_log.has_news(known) && !self.long_polls.refuses(patience) =>
            {
                return self.long_polls.insert(now.moment, Topic::Events, caller, request);
            }
            Request::Events { after, .. } => Ok(self.event_log.read(after)),
        };
        // The answer leaves as soon as everything that this node has written so far is on its disk.
        base.replica.emit_when_stored(outgoing(caller, response));
    }

    /// Ends the wait of the requests for news about `topic`.
    fn wake(&mut self, now: Moment, topic: Topic) {
        self.woken.extend(self.long_polls.take(now, topic));
    }

    pub(crate) fn wake_overdue(&mut self, now: Moment) {
        while let Some(overdue) = self.long_polls.take_overdue(now) {
            self.woken.push_back(overdue);
        }
    }

    /// Serves one request again whose wait has ended. Returns `false` if there is none.
    pub(crate) fn serve_woken(&mut self, base: &mut Base, owner: &mut Owner, pods: &Pods, now: Now) -> bool {
        let Some((caller, request)) = self.woken.pop_front() else { return false };
        self.serve(base, owner, pods, now, caller, request);
        true
    }

    /// Serves the heavy requests whose turn it is. Returns whether there were any.
    pub(crate) fn serve_heavy(&mut self, base: &mut Base, owner: &mut Owner, pods: &Pods, now: Now) -> bool {
        let mut progress = false;
        while let Some((caller, request)) = self.heavy_requests.poll(now.moment) {
            progress = true;
            self.serve_now(base, owner, pods, now, caller, request);
        }
        progress
    }

    pub(crate) fn set_listening(&mut self, on: bool) -> bool {
        self.event_follower.set_active(on)
    }

    pub(crate) fn end_step(&mut self) -> bool {
        self.heavy_requests.end_step()
    }

    pub(crate) fn poll_timeout(&self) -> Option<Moment> {
        self.long_polls.poll_timeout()
    }
}

fn weight_if_heavy(base: &Base, request: &Request) -> Option<usize> {
    let weight_of = |job| base.replica.records().get(job).filter(Held::is_heavy).map(|held| held.weight());
    if let Some(task) = task_without_record(base, request) {
        return weight_of(task.array);
    }
    let job = match request {
        Request::List { .. } | Request::NodeImpact(_) | Request::Queues { .. } => return Some(MAX_WEIGHT_PER_STEP),
        Request::Job(job)
        | Request::JobToRead(job)
        | Request::Cancel { job, .. }
        | Request::Pause { job, .. }
        | Request::Schedule { job, .. }
        | Request::Update { job, .. }
        | Request::Explain(job) => find(base, *job).ok()?,
        Request::Copy(prefix) => base.replica.records().with_prefix(*prefix).next()?.0,
        Request::Watch { job, .. } => *job,
        Request::EqualJobs { keys } => return Some(keys.len().clamp(1, MAX_WEIGHT_PER_STEP)),
        Request::Submit { .. }
        | Request::StoreFile { .. }
        | Request::UseFile { .. }
        | Request::Keep { .. }
        | Request::Remove { .. }
        | Request::Collect { .. }
        | Request::MarkReplacedPart { .. }
        | Request::Events { .. }
        | Request::Drain(_) => {
            return None;
        }
    };
    weight_of(job)
}

pub(crate) fn answer_at_once(base: &mut Base, caller: Caller, response: Response) {
    base.replica.emit(outgoing(caller, response));
}

fn outgoing(caller: Caller, response: Response) -> Outgoing {
    match caller {
        Caller::LocalClient { call } => Outgoing::Answer { call, response },
        Caller::Peer { node, call } => {
            Outgoing::Effect(Effect::Send { to: node, message: Message::Response { call, response } })
        }
    }
}
