//! Finds the nodes that have room for a waiting job, and lets the [rule](crate::placement::spread) choose among them.
//!
//! - The rule compares, in this order: a node that has the job's large input, the owner, the first nodes of the job's walk
//!   on the ring, and the least loaded node. So the work for a job does not grow with the cluster.
//! - Above 32 nodes, a single job leaves out the least loaded node, because hundreds of owners would choose the same one.
//! - All tasks of an array have one walk. So a few at a time stay on the nodes that have their files and warm workers.
//! - A job with GPUs goes to the nodes with the fewest free GPUs instead, so that whole nodes stay free.
//! - Gossip is old, and other owners choose at the same time. If the answer to an offer shows a busier node than the owner
//!   has assumed, the owner withdraws the offer and chooses again.

use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::job::JobState;
use flockwork_model::load::{Amounts, NodeLoad, Share};
use flockwork_model::member::{Member, MemberState};
use flockwork_model::resources::Resources;
use flockwork_model::stored::Disk;

use super::{Context, Dispatcher};
use crate::placement::choices::{Choice, Reason};
use crate::placement::rented::is_rented;
use crate::placement::scheduler::{JobClass, Scheduler};
use crate::placement::spread::{self, Candidate};
use crate::sabotage::Bug;

/// The start of the walk on the ring for all jobs with GPUs. So all owners fill the same one of several idle nodes first.
const PACKING_ORIGIN: ObjectId = ObjectId(0);
/// How many nodes of its walk a job compares.
const MAX_WALKED_NODES: usize = 8;
/// How many nodes the search for the least loaded one reads, once it has found any.
const MAX_SEARCHED_NODES: usize = 256;

/// The nodes for one job, in the order of their ranks.
#[derive(Debug)]
pub(super) struct Chosen {
    pub(super) nodes: Vec<NodeId>,
    pub(super) choice: Choice,
}

impl From<Choice> for Chosen {
    fn from(choice: Choice) -> Self {
        Self { nodes: vec![choice.candidate.node], choice }
    }
}

impl Dispatcher {
    /// Returns as many nodes as the job needs, or `None` if it cannot start now.
    pub(super) fn choose_nodes(&self, cx: &Context<'_>, job: ObjectId, may_run_here: bool) -> Option<Chosen> {
        let class = self.scheduler.class_of(job).filter(|_| !cx.changed.contains(&job))?;
        if class.width() > 1 || !class.shape.need.gpus.is_empty() {
            return self.choose_by_sorting(cx, job, class, may_run_here);
        }
        let fits = |node: &NodeId| (*node != cx.me.node || may_run_here) && self.room_on(cx, job, *node).is_some();
        if let Some(node) = self.holding_nodes(job).find(fits) {
            return self.chosen(cx, job, node, Reason::Hold);
        }
        if class.is_of_hooks() {
            let node = [cx.me.node].into_iter().chain(cx.ring.walk_lazily(job)).find(fits)?;
            return self.chosen(cx, job, node, Reason::FreeSlot);
        }
        let against = &class.evidence.against;
        let choice = match self.choose_by_load(cx, job, class, may_run_here, |node| !against.contains_key(&node)) {
            None if !against.is_empty() => self.choose_by_load(cx, job, class, may_run_here, |_| true),
            choice => choice,
        };
        choice.map(Chosen::from)
    }

    /// Describes the choice of one node for a waiting job.
    pub(super) fn chosen(&self, cx: &Context<'_>, job: ObjectId, node: NodeId, reason: Reason) -> Option<Chosen> {
        let candidate = self.candidate(cx, node, (&self.scheduler.class_of(job)?.shape.need).into())?;
        Some(Choice { candidate, reason }.into())
    }

    fn holding_nodes(&self, job: ObjectId) -> impl Iterator<Item = NodeId> {
        self.hold_requests.get(&job).into_iter().flat_map(|request| request.nodes())
    }

    fn choose_by_load(
        &self,
        cx: &Context<'_>,
        job: ObjectId,
        class: &JobClass,
        may_run_here: bool,
        is_wanted: impl Fn(NodeId) -> bool,
    ) -> Option<Choice> {
        let (me, need) = (cx.me.node, Amounts::from(&class.shape.need));
        let fits = |node: NodeId| {
            let has_slot = if node == me { may_run_here } else { self.scheduler.has_open_slot(node, cx.census) };
            has_slot && is_wanted(node) && self.room_on(cx, job, node).is_some()
        };
        let with_room = |node: NodeId| if fits(node) { self.candidate(cx, node, need) } else { None };
        let preferred = self.producer_choice(cx, job, need, may_run_here).or_else(|| {
            Some(Choice { candidate: with_room(self.node_of_large_input(cx, job)?)?, reason: Reason::Input })
        });
        let owner = with_room(me);
        let mut proposed: Vec<Candidate> = preferred.map(|choice| choice.candidate).into_iter().chain(owner).collect();

        let is_task = is_task(cx, job);
        let origin = if is_task { ObjectId(job.without_task_number()) } else { job };
        let fills_all_slots = self.fills_all_slots(cx, job, class);
        let reason_to_stay = if is_task || preferred.is_some() { None } else { self.reason_to_stay(cx) };
        let takes_any = fills_all_slots || reason_to_stay.is_some() && owner.is_some();
        let has_memory = |proposed: &[Candidate]| proposed.iter().any(|candidate| !candidate.lacks_memory);
        let is_unbeatable = proposed.first().is_some_and(|first| !first.lacks_memory && first.load == Share::ZERO);
        let is_decided = is_unbeatable || takes_any && has_memory(&proposed);
        if !is_decided && self.scheduler.others_have_free_slots(me, cx.census) {
            proposed.extend(walk(cx, origin).filter_map(with_room).take(if takes_any { 1 } else { usize::MAX }));
            // All owners know the same least loaded node. So a single job tries that node only if it can still withdraw.
            let may_try_least = cx.scale.is_quick() && self.choices.may_withdraw(cx.now.moment, job);
            let wants_least = !takes_any && (is_task || may_try_least);
            if wants_least || !has_memory(&proposed) {
                let best = proposed.iter().copied().min_by_key(Candidate::rating);
                proposed.extend(self.better_node(cx, origin, need, best, wants_least, fits));
            }
        }

        let at = if self.sabotage.has(Bug::IgnoreLoad) { 0 } else { spread::choose(&proposed)? };
        let candidate = *proposed.get(at)?;
        let reason = match (preferred, reason_to_stay) {
            (Some(preferred), _) if at == 0 => preferred.reason,
            _ if fills_all_slots => Reason::FreeSlot,
            (_, Some(reason)) if candidate.node == me => reason,
            _ => Reason::Load { owner_load: owner.map(|owner| owner.load) },
        };
        Some(Choice { candidate, reason })
    }

    /// Returns why a single job stays on this owner. Elsewhere it costs an offer, and a further copy of its record.
    fn reason_to_stay(&self, cx: &Context<'_>) -> Option<Reason> {
        if self.short_jobs.is_streaming(cx.now.moment) {
            return Some(Reason::ShortJobs);
        }
        // Slow answers alone may come from a distant member.
        let is_overloaded = self.choices.is_busy(cx.now.moment) && self.scheduler.has_slow_answers(cx.now.moment);
        // If other programs make this owner slow, they would slow down its jobs too.
        let has_machine_to_itself = self.load_of(cx, cx.me.node)?.of_others() == Share::ZERO;
        (is_overloaded && has_machine_to_itself).then_some(Reason::Overload)
    }

    /// Whether more such jobs could start than slots are free. Then the order of the nodes does not matter, and to fill one
    /// after the other lets the jobs share messages and commits.
    fn fills_all_slots(&self, cx: &Context<'_>, job: ObjectId, class: &JobClass) -> bool {
        let uncreated = self.array_of(job).map_or(0, |array| array.uncreated);
        let jobs = self.scheduler.jobs_of(class) + uncreated as usize;
        // The census may still count jobs that have ended, so one job alone always compares the nodes.
        let open = self.scheduler.open_slots(cx.census);
        let fills = |jobs: usize| jobs > 1 && jobs as u64 * u64::from(class.shape.need.slots) > open;
        fills(jobs) && class.queue.as_ref().is_none_or(|queue| fills(self.free_places(cx, queue)))
    }

    /// Searches the other nodes for one that `fits` and beats `best`: the least loaded with the job, or else any that has the memory.
    fn better_node(
        &self,
        cx: &Context<'_>,
        origin: ObjectId,
        need: Amounts,
        mut best: Option<Candidate>,
        wants_least: bool,
        fits: impl Fn(NodeId) -> bool,
    ) -> Option<Candidate> {
        let first = NodeId(crc32fast::hash(&origin.0.to_le_bytes()));
        // The shares are rounded down, so the steps of equal nodes can differ by one.
        let step = cx.census.smallest_step(need).min(spread::MAX_STEP) + Share(1);
        let mut found = None;
        for (read, (at_least, node)) in cx.census.least_loaded(first).enumerate() {
            let is_final = |best: Candidate| !best.lacks_memory && (!wants_least || best.rating().1 <= at_least + step);
            if best.is_some_and(|best| is_final(best) || read >= MAX_SEARCHED_NODES) {
                break;
            }
            if node != cx.me.node
                && self.scheduler.has_open_slot(node, cx.census)
                && let Some(candidate) = self.candidate(cx, node, need)
                && best.is_none_or(|best| candidate.rating() < best.rating())
                && fits(node)
            {
                (best, found) = (Some(candidate), Some(candidate));
            }
        }
        found
    }

    /// Chooses for a job with GPUs, or with several nodes.
    fn choose_by_sorting(
        &self,
        cx: &Context<'_>,
        job: ObjectId,
        class: &JobClass,
        may_run_here: bool,
    ) -> Option<Chosen> {
        let is_packed = !class.shape.need.gpus.is_empty();
        let producer = self.producer_of(job);
        let rated = |node: NodeId| {
            let room = if node != cx.me.node || may_run_here { self.room_on(cx, job, node)? } else { return None };
            let candidate = self.candidate(cx, node, (&class.shape.need).into())?;
            let is_held = self.holding_nodes(job).any(|holding| holding == node);
            let sharing = cx.view.get(&node)?.info.load.sharing.as_ref();
            let is_failing = is_packed && sharing.is_some_and(|sharing| sharing.fails_gpu_jobs);
            let is_avoided = class.evidence.against.contains_key(&node) || is_failing;
            let is_part_time = class.width() > 1 && cx.ring.is_part_time(node);
            let cost = if is_packed { room.gpus.total().millis.into() } else { candidate.load.0 };
            Some((
                (!is_held, is_avoided, candidate.lacks_memory, is_part_time, cost, Some(node) != producer),
                candidate,
            ))
        };
        let walk = cx.ring.walk_lazily(if is_packed { PACKING_ORIGIN } else { job });
        let mut all: Vec<_> = walk.filter_map(rated).collect();
        all.sort_by_key(|(rating, _)| *rating);
        let chosen = all.get(..class.width())?;
        let first = chosen[0].1;
        let reason = match is_packed {
            _ if self.holding_nodes(job).any(|node| node == first.node) => Reason::Hold,
            true => Reason::Gpus,
            false => Reason::Ranks,
        };
        let lacks_memory = chosen.iter().any(|(_, candidate)| candidate.lacks_memory);
        let nodes = chosen.iter().map(|(_, candidate)| candidate.node).collect();
        Some(Chosen { nodes, choice: Choice { candidate: Candidate { lacks_memory, ..first }, reason } })
    }

    /// Whether the answer of a node that has accepted an offer shows that the choice was wrong.
    pub(super) fn is_mistaken(&self, cx: &Context<'_>, job: ObjectId, node: NodeId) -> bool {
        let (Some(class), Some(choice)) = (self.scheduler.class_of_offer(job), self.choices.offered(job)) else {
            return false;
        };
        let Some(member) = cx.view.get(&node).filter(|_| node != cx.me.node && class.width() == 1) else {
            return false;
        };
        if choice.reason == Reason::Hold || !self.choices.may_withdraw(cx.now.moment, job) {
            return false;
        }
        let need = Amounts::from(&class.shape.need);
        let mut found = rate(cx, node, NodeLoad::of(&member.info).without(need), need);
        if found.lacks_memory && !choice.candidate.lacks_memory {
            return true;
        }
        match choice.reason {
            Reason::Producer => found.load = found.load - self.cost_of_fetch(job, found.step),
            Reason::Load { .. } | Reason::Input => {}
            Reason::FreeSlot
            | Reason::Hold
            | Reason::Gpus
            | Reason::Ranks
            | Reason::ShortJobs
            | Reason::Overload
            | Reason::EarlyClaim => {
                return false;
            }
        }
        if found.load <= choice.candidate.load {
            return false;
        }
        let has_room = |other: NodeId, room: Resources| {
            other != node && class.shape.fits(&cx.view[&other]) && room.fits(&class.shape.need)
        };
        let has_room_here = cx.takes_jobs && has_room(cx.me.node, self.room(cx, None, None));
        let owner = if has_room_here { self.candidate(cx, cx.me.node, need) } else { None };
        let fits = |other: NodeId| has_room(other, self.scheduler.free_on(&cx.view[&other]));
        let mut proposed: Vec<Candidate> = [found].into_iter().chain(owner).collect();
        if is_task(cx, job) || cx.scale.is_quick() {
            proposed.extend(self.better_node(cx, job, need, Some(found), true, fits));
        } else {
            let open = walk(cx, job).filter(|other| self.scheduler.has_open_slot(*other, cx.census) && fits(*other));
            proposed.extend(open.filter_map(|other| self.candidate(cx, other, need)));
        }
        spread::choose(&proposed) != Some(0)
    }

    /// Rates a node with the offers that are on their way to it.
    pub(super) fn candidate(&self, cx: &Context<'_>, node: NodeId, need: Amounts) -> Option<Candidate> {
        Some(rate(cx, node, self.load_of(cx, node)?, need))
    }

    pub(super) fn load_of(&self, cx: &Context<'_>, node: NodeId) -> Option<NodeLoad> {
        if node != cx.me.node {
            return Some(self.scheduler.load_on(cx.view.get(&node)?));
        }
        let (capacity, reserved) = ((&cx.me.capacity).into(), self.reservations.used().into());
        Some(NodeLoad { capacity, reserved, other: self.other_use.present() })
    }

    /// Returns what a node seems to have free for a waiting job, if the job could start there.
    pub(super) fn room_on(&self, cx: &Context<'_>, job: ObjectId, node: NodeId) -> Option<Resources> {
        let (class, member) = (self.scheduler.class_of(job)?, cx.view.get(&node)?);
        let need = &class.shape.need;
        let room = if node == cx.me.node {
            let is_open = cx.takes_jobs && (class.width() == 1 || !self.scheduler.has_declined(node));
            is_open.then(|| self.room(cx, Some(job), self.scheduler.ticket_of(job).as_ref()))?
        } else if self.hold_requests.get(&job).is_some_and(|request| request.fits_on(node)) {
            return Some(need.clone());
        } else if self.scheduler.has_declined(node)
            || member.info.load.used.slots.saturating_add(need.slots) > member.info.capacity.slots
        {
            return None;
        } else {
            class.ticket.usable(self.scheduler.free_on(member), &member.info)
        };
        (room.fits(need) && self.may_run_on(cx, job, node)).then_some(room)
    }

    /// Remembers the choice for an offer or an early claim.
    pub(super) fn note_choice(&mut self, cx: &Context<'_>, job: ObjectId, need: &Resources, choice: Choice) {
        self.choices.handle_offer(cx.now.moment, job, choice);
        if need.memory.bytes > 0
            && let Some(array) = self.arrays.get_mut(&job.without_task_number())
        {
            let Candidate { node, lacks_memory, .. } = choice.candidate;
            array.memory_waits.handle_offer(cx.now.moment, job, node, !lacks_memory);
        }
    }
}

/// A suspect may never answer, a rented node should become idle, and a nearly full disk fails jobs. So all these count as full.
fn rate(cx: &Context<'_>, node: NodeId, load: NodeLoad, need: Amounts) -> Candidate {
    let mut candidate = Candidate::new(node, load, need);
    let Some(member) = cx.view.get(&node) else { return candidate };
    let is_spared =
        node != cx.me.node && (member.state != MemberState::Alive || is_rented(&member.info, cx.view, cx.census));
    let is_full = |member: &Member| Disk::of(member).is_some_and(Disk::is_nearly_full);
    // Nodes on one machine share their disk, which then says nothing about the choice.
    if is_spared || is_full(member) && cx.view.values().any(|other| other.takes_work() && !is_full(other)) {
        candidate.load = candidate.load + Share::FULL;
    }
    candidate
}

/// The other nodes that the ring proposes.
fn walk(cx: &Context<'_>, origin: ObjectId) -> impl Iterator<Item = NodeId> {
    cx.ring.walk_lazily(origin).take(MAX_WALKED_NODES).filter(|node| *node != cx.me.node)
}

fn is_task(cx: &Context<'_>, job: ObjectId) -> bool {
    cx.records.get(job).is_some_and(|held| held.summary.is_task())
}

/// Whether a job is offered to a node, or runs.
pub(super) fn is_placed(scheduler: &Scheduler, cx: &Context<'_>, job: ObjectId) -> bool {
    scheduler.class_of_offer(job).is_some() || cx.records.get(job).is_some_and(|held| held.state() == JobState::Running)
}
