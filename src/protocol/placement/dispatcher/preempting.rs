//! Asks executors to make room for the waiting jobs of this owner, and stops preemptible pods for the jobs of any owner.

use std::collections::BTreeMap;

use flockwork_model::id::{AttemptKey, NodeId, ObjectId};
use flockwork_model::resources::Resources;
use flockwork_model::sharing::{Reclaimable, weight_of};
use flockwork_model::time::Timestamp;
use flockwork_model::wire::Message;

use crate::lifecycle::PodState;
use crate::placement::dispatcher::{Action, Context, Dispatcher};
use crate::placement::preemption::{MIN_RUN_TIME, REQUEST_INTERVAL, Victim, choose_victims};
use crate::pods::Pod;
use crate::sabotage::Bug;

/// For how many jobs of one owner executors make room at the same time.
const MAX_OPEN_REQUESTS: usize = 256;

impl Dispatcher {
    /// The preemptible pods that have had their minimum run time, with their capacity. Some may be ending already.
    pub(super) fn preemptible_pods<'a>(
        &'a self,
        cx: &'a Context<'a>,
    ) -> impl Iterator<Item = (AttemptKey, &'a Pod, &'a Resources)> {
        let has_run =
            move |pod: &Pod| cx.now.moment.since(pod.decided) >= MIN_RUN_TIME || self.sabotage.has(Bug::PreemptAtOnce);
        cx.pods.iter().filter_map(move |key| {
            let pod = cx.pods.get(key.claim).filter(|pod| pod.is_preemptible && has_run(pod))?;
            Some((key, pod, self.reservations.capacity_of(key.claim)?))
        })
    }

    /// Returns the capacity that the preemptible pods of this node would give up.
    pub(super) fn reclaimable(&self, cx: &Context<'_>) -> Option<Reclaimable> {
        let saved_at = self.preemptible_pods(cx).map(|(_, pod, _)| pod.saved_at).max()?;
        let resources = self.preemptible_pods(cx).fold(Resources::default(), |sum, (.., used)| sum.plus(used));
        Some(Reclaimable { resources, saved_at: Timestamp::from_secs(cx.now.wall_at(saved_at).to_secs().into()) })
    }

    /// Asks executors to make room for the waiting jobs of this node, and repeats the open requests.
    pub(super) fn request_preemptions(&mut self, cx: &Context<'_>) {
        match self.reclaimable(cx) {
            Some(own) => self.preemption_requests.executors.insert(cx.me.node, own),
            None => self.preemption_requests.executors.remove(&cx.me.node),
        };
        if !self.preemption_requests.poll_round(cx.now.moment) {
            return;
        }
        let mut open = std::mem::take(&mut self.preemption_requests.open);
        open.retain(|job, (node, _)| {
            cx.view.get(node).is_some_and(|member| member.takes_work()) && self.would_use_room(cx, *job, *node)
        });
        self.preemption_requests.open = open;
        self.choose_executors(cx);
        for (job, (node, need)) in self.preemption_requests.open.clone() {
            self.send(cx, node, Message::Preempt { job, need });
        }
    }

    /// Whether a job would be offered to `node` after a preemption. It waits behind the first job of its class, which may
    /// avoid that node for longer. The node would then keep the room empty.
    fn would_use_room(&self, cx: &Context<'_>, job: ObjectId, node: NodeId) -> bool {
        let first = self.scheduler.first_of_its_class(job);
        first.is_some_and(|first| [job, first].into_iter().all(|job| self.may_run_later_on(cx, job, node)))
    }

    /// Opens a request for each job that has waited, and that fits on a node without its preemptible jobs.
    fn choose_executors(&mut self, cx: &Context<'_>) {
        let (scheduler, view) = (&self.scheduler, cx.view);
        let mut rooms = self.preemption_requests.rooms(|node| Some(view.get(&node)?.info.free()));
        let mut open = std::mem::take(&mut self.preemption_requests.open);
        let mut of_queues: BTreeMap<&str, usize> = BTreeMap::new();
        for queue in open.keys().filter_map(|job| scheduler.queue_of(*job)) {
            *of_queues.entry(&queue.name).or_default() += 1;
        }
        for jobs in scheduler.jobs_that_may_preempt(cx.now.moment, REQUEST_INTERVAL) {
            for (at, job) in jobs.enumerate() {
                let has_free_node = || self.choose_nodes(cx, job, false).is_some();
                if open.len() >= MAX_OPEN_REQUESTS || at == 0 && has_free_node() {
                    break;
                }
                let is_served = open.contains_key(&job) || self.hold_requests.get(&job).is_some_and(|it| it.preempts());
                // The request cannot name a size of GPUs, so such a job preempts only where it holds capacity.
                let Some(class) = scheduler.class_of(job).filter(|it| !is_served && it.ticket.gpu_memory.is_none())
                else {
                    continue;
                };
                let need = class.shape.need.clone();
                let fits = |node: NodeId, room: &Resources| room.fits(&need) && self.would_use_room(cx, job, node);
                let Some((node, room)) = rooms.iter_mut().find(|(node, room)| fits(*node, room)) else { break };
                if let Some(queue) = scheduler.queue_of(job) {
                    let requested = of_queues.entry(&queue.name).or_default();
                    if *requested >= self.free_places(cx, queue) {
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
    pub(super) fn make_room(&mut self, cx: &Context<'_>, job: ObjectId, need: Resources) -> bool {
        let (now, is_ending) = (cx.now.moment, |claim| cx.pods.state(claim) == PodState::Ending);
        if !cx.takes_jobs {
            return false;
        }
        if self.reservations.jobs().any(|other| other == job) || self.holds.renew_preemption(now, job, is_ending) {
            return true;
        }
        self.update_forecast(cx);
        let place = self.holds.first().map(|(.., place)| place);
        let (own, other) = if self.has_place(job) { (place, None) } else { (None, place) };
        let usable = |all: &Resources| {
            own.iter().fold(self.without_withheld(all.clone()), |all, it| it.ticket.usable(all, cx.me))
        };
        let (mut soon_free, mut all) = (usable(&self.room(cx, Some(job), None)), self.idle());
        let (mut ending, mut victims) = (Vec::new(), Vec::new());
        for (AttemptKey { claim, .. }, pod, resources) in self.preemptible_pods(cx) {
            all = all.plus(resources);
            if is_ending(claim)
                || self.actions.iter().any(|action| matches!(action, Action::Preempt(key) if key.claim == claim))
            {
                soon_free = soon_free.plus(&usable(resources));
                ending.push(claim);
            } else {
                let unsaved_work =
                    now.since(pod.saved_at).as_millis() * u128::from(weight_of(resources, &cx.me.capacity));
                victims.push(Victim { claim, resources: usable(resources), unsaved_work });
            }
        }
        // Pods must not be stopped for capacity that another job would then hold.
        let is_held = other.is_some_and(|it| {
            !it.ticket.lane.preemptible && !self.holds.beside_preemptions(all.minus(&it.forecast.claimed)).fits(&need)
        });
        let chosen = choose_victims(victims, &self.holds.beside_preemptions(soon_free), &need).filter(|_| !is_held);
        // The holder also waits for pods that are too young to be stopped.
        let Some(chosen) = chosen.or(own.map(|_| Vec::new())) else { return false };
        self.actions.extend(cx.pods.iter().filter(|key| chosen.contains(&key.claim)).map(Action::Preempt));
        ending.extend(chosen);
        self.holds.begin_preemption(now, job, need, ending);
        true
    }
}
