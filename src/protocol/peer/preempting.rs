//! `Peer` asks executors to make room for its waiting jobs, and stops its own preemptible pods for the jobs of any owner.
//!
//! [`preemption`](crate::preemption) decides, and this file carries it out.

use std::collections::BTreeMap;

use crate::lifecycle::PodState;
use crate::pods::Pod;
use crate::preemption::{MIN_RUN_TIME, REQUEST_INTERVAL, Victim, choose_victims};
use crate::sabotage::Bug;
use flockwork_model::attempt::Phase;
use flockwork_model::end_cause::EndCause;
use flockwork_model::id::{AttemptKey, NodeId, ObjectId};
use flockwork_model::job::{Job, JobState};
use flockwork_model::resources::Resources;
use flockwork_model::sharing::{Reclaimable, weight_of};
use flockwork_model::time::{Now, Timestamp};
use flockwork_model::wire::Message;

use super::Peer;

/// For how many jobs of one owner executors make room at the same time.
const MAX_OPEN_REQUESTS: usize = 256;

impl Peer {
    /// The preemptible pods that have had their minimum run time, with their capacity. Some may be ending already.
    fn preemptible_pods(&self, now: Now) -> impl Iterator<Item = (AttemptKey, &Pod, &Resources)> {
        let has_run =
            move |pod: &Pod| now.moment.since(pod.decided) >= MIN_RUN_TIME || self.sabotage.has(Bug::PreemptAtOnce);
        self.pods.iter().filter_map(move |key| {
            let pod = self.pods.get(key.claim).filter(|pod| pod.is_preemptible && has_run(pod))?;
            Some((key, pod, self.reservations.capacity_of(key.claim)?))
        })
    }

    /// Returns the capacity that the preemptible pods of this node would give up.
    pub(super) fn reclaimable(&self, now: Now) -> Option<Reclaimable> {
        let saved_at = self.preemptible_pods(now).map(|(_, pod, _)| pod.saved_at).max()?;
        let resources = self.preemptible_pods(now).fold(Resources::default(), |sum, (.., used)| sum.plus(used));
        Some(Reclaimable { resources, saved_at: Timestamp::from_secs(now.wall_at(saved_at).to_secs().into()) })
    }

    /// Asks executors to make room for the waiting jobs of this node, and repeats the open requests.
    pub(super) fn preempt(&mut self, now: Now) {
        self.scheduler.is_due |= self.promises.expire(now.moment);
        match self.reclaimable(now) {
            Some(own) => self.preemption_requests.executors.insert(self.me.node, own),
            None => self.preemption_requests.executors.remove(&self.me.node),
        };
        if !self.preemption_requests.poll_round(now.moment) {
            return;
        }
        let (scheduler, view) = (&self.scheduler, self.membership.view());
        self.preemption_requests.open.retain(|job, (node, _)| {
            scheduler.contains(*job) && view.get(node).is_some_and(|member| member.takes_work())
        });
        self.choose_executors(now);
        for (job, (node, need)) in self.preemption_requests.open.clone() {
            if node != self.me.node {
                self.send(node, Message::Preempt { job, need });
            } else if !self.make_room(now, job, need) {
                self.preemption_requests.handle_refusal(now.moment, node, job);
            }
        }
    }

    /// Opens a request for each job that has waited, and that fits on a node without its preemptible jobs.
    fn choose_executors(&mut self, now: Now) {
        let (scheduler, view, me) = (&self.scheduler, self.membership.view(), self.me.node);
        let mut rooms = self.preemption_requests.rooms(|node| Some(view.get(&node)?.info.free()));
        let mut open = std::mem::take(&mut self.preemption_requests.open);
        let mut of_queues: BTreeMap<&str, usize> = BTreeMap::new();
        for queue in open.keys().filter_map(|job| scheduler.queue_of(*job)) {
            *of_queues.entry(&queue.name).or_default() += 1;
        }
        for jobs in scheduler.jobs_that_may_preempt(now.moment, REQUEST_INTERVAL) {
            for (at, job) in jobs.enumerate() {
                let has_free_node =
                    || scheduler.choose_among(now.moment, job, view.keys().copied(), me, view).is_some();
                if open.len() >= MAX_OPEN_REQUESTS || at == 0 && has_free_node() {
                    break;
                }
                let Some(need) = scheduler.need_of(job).filter(|_| !open.contains_key(&job)) else { continue };
                let fits = |node: NodeId, room: &Resources| {
                    room.fits(&need) && scheduler.may_run_on(now.moment, job, node, view)
                };
                let Some((node, room)) = rooms.iter_mut().find(|(node, room)| fits(*node, room)) else { break };
                if let Some(queue) = scheduler.queue_of(job) {
                    let requested = of_queues.entry(&queue.name).or_default();
                    if *requested >= self.free_places(now, queue) {
                        break;
                    }
                    *requested += 1;
                }
                *room = room.minus(&room.choose(&need));
                open.insert(job, (*node, need));
            }
        }
        self.preemption_requests.open = open;
    }

    /// Stops preemptible pods until the job will fit. Returns `false` if they have too little capacity.
    pub(super) fn make_room(&mut self, now: Now, job: ObjectId, need: Resources) -> bool {
        if !self.takes_jobs() {
            return false;
        }
        if self.reservations.jobs().any(|holder| holder == job)
            || self.promises.renew(now.moment, job, |claim| self.pods.state(claim) == PodState::Ending)
        {
            return true;
        }
        let (mut soon_free, mut ending, mut victims) = (self.reservations.free_for(job), Vec::new(), Vec::new());
        for (AttemptKey { claim, .. }, pod, resources) in self.preemptible_pods(now) {
            if self.pods.state(claim) == PodState::Ending {
                soon_free = soon_free.plus(resources);
                ending.push(claim);
            } else {
                let unsaved_work = now.moment.since(pod.saved_at).as_millis()
                    * u128::from(weight_of(resources, &self.config.capacity));
                victims.push(Victim { claim, resources: resources.clone(), unsaved_work });
            }
        }
        let Some(chosen) = choose_victims(victims, &self.promises.left_of(soon_free), &need) else { return false };
        for key in self.pods.iter().filter(|key| chosen.contains(&key.claim)).collect::<Vec<_>>() {
            self.counters.preempted += 1;
            self.end_pod(now, key, EndCause::Preemption);
        }
        ending.extend(chosen);
        self.promises.insert(now.moment, job, need, ending);
        true
    }

    /// Says that the last attempt of a job is being stopped or was preempted. `name` returns the name of a node.
    pub(super) fn explain_preemption(record: &Job, name: impl Fn(NodeId) -> String) -> Option<String> {
        let attempt = record.representative_attempt()?;
        if record.state() == JobState::Pending
            && attempt.outcome.phase == Phase::Returned
            && attempt.end_cause() == Some(EndCause::Preemption)
        {
            let (number, node) = (attempt.claim.number, name(attempt.claim.executor.node));
            return Some(format!("attempt {number} was preempted on {node}, which used no retry"));
        }
        attempt.reason_for_stopping().map(|reason| format!("it is being stopped, because {reason}"))
    }
}
