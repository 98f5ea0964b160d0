//! Holds idle capacity of this node for waiting jobs, and says which other jobs may use it meanwhile.
//!
//! - A hold is a lease, which the job's owner renews. So an owner that is down blocks capacity only briefly.
//! - One hold at a time has a *place* in the order. It admits jobs that delay its job by little or nothing, and those for
//!   which a job in the way may wait.
//! - A hold that *preempts* admits no preemptible job. Without a place, the order gives its capacity to any other job.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use flockwork_model::id::{Dot, NodeId, ObjectId};
use flockwork_model::resources::Resources;
use flockwork_model::sharing::Ticket;
use flockwork_model::time::Moment;

use crate::placement::forecast::{Forecast, Wait};
use crate::sabotage::{Bug, Sabotage};

/// How long a place lasts after the owner's last request.
const PLACE_TIMEOUT: Duration = Duration::from_secs(10);
/// The same for a preemption.
const PREEMPTION_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a job may take to start in capacity that was freed for it, before more pods are stopped.
const START_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub(super) struct Holds {
    by_job: BTreeMap<ObjectId, Hold>,
    pub(super) suspended: Option<SuspendedHold>,
    took_jobs: bool,
    pub(super) sabotage: Sabotage,
}

#[derive(Debug, Default)]
struct Hold {
    need: Resources,
    place: Option<Place>,
    preemption: Option<Preemption>,
}

#[derive(Debug)]
pub(super) struct Place {
    pub(super) owner: NodeId,
    pub(super) ticket: Ticket,
    pub(super) forecast: Forecast,
    /// Other jobs may use the capacity until this time.
    pub(super) backfill_until: Option<Moment>,
    /// The jobs in the way on any node of the holder. Their own submits pass.
    pub(super) submitters: Vec<ObjectId>,
    /// Whether the owner was told since its last request that the job fits.
    pub(super) is_announced: bool,
    until: Moment,
}

/// The request for a place, as it passes a restart of the node.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct SuspendedHold {
    pub(super) owner: NodeId,
    pub(super) job: ObjectId,
    pub(super) need: Resources,
    pub(super) ticket: Ticket,
}

#[derive(Debug)]
struct Preemption {
    victims: Vec<Dot>,
    /// When a victim was last seen to be still ending.
    waited_at: Moment,
    until: Moment,
}

impl Holds {
    pub(super) fn is_empty(&self) -> bool {
        self.by_job.is_empty()
    }

    /// The job that has the place, with its need.
    pub(super) fn first(&self) -> Option<(ObjectId, &Resources, &Place)> {
        self.by_job.iter().find_map(|(job, hold)| Some((*job, &hold.need, hold.place.as_ref()?)))
    }

    /// Notes whether the node takes jobs. Returns whether it has just begun to.
    pub(super) fn handle_intake(&mut self, takes_jobs: bool) -> bool {
        !std::mem::replace(&mut self.took_jobs, takes_jobs) && takes_jobs
    }

    /// Puts the place aside until the node takes jobs again. Its owner would release it meanwhile.
    pub(super) fn suspend(&mut self) {
        if let Some((job, need, place)) = self.first() {
            self.suspended =
                Some(SuspendedHold { owner: place.owner, job, need: need.clone(), ticket: place.ticket.clone() });
            self.remove(job);
        }
    }

    pub(super) fn place_mut(&mut self) -> Option<&mut Place> {
        self.by_job.values_mut().find_map(|hold| hold.place.as_mut())
    }

    /// Gives the place to a job, or renews it. Nodes see different orders, so a fixed one settles a conflict: two jobs never each
    /// hold a part of what both need.
    pub(super) fn give_place(
        &mut self,
        now: Moment,
        (owner, job): (NodeId, ObjectId),
        need: Resources,
        ticket: Ticket,
        forecast: Forecast,
    ) {
        if let Some((other, _, place)) = self.first().filter(|(other, ..)| *other != job) {
            if (place.ticket.lane.preemptible, place.ticket.rank_ms(), other)
                < (ticket.lane.preemptible, ticket.rank_ms(), job)
            {
                return;
            }
            self.remove(other);
        }
        let place = Place {
            owner,
            ticket,
            forecast,
            backfill_until: None,
            submitters: Vec::new(),
            is_announced: false,
            until: now + PLACE_TIMEOUT,
        };
        self.by_job.entry(job).or_insert(Hold { need, ..Hold::default() }).place = Some(place);
    }

    /// Notes that the job waits for the end of these pods.
    pub(super) fn begin_preemption(&mut self, now: Moment, job: ObjectId, need: Resources, victims: Vec<Dot>) {
        let preemption = Preemption { victims, waited_at: now, until: now + PREEMPTION_TIMEOUT };
        self.by_job.entry(job).or_insert(Hold { need, ..Hold::default() }).preemption = Some(preemption);
    }

    /// Handles a repeated request. Returns `false` if the request is new, or if another job has got the capacity.
    pub(super) fn renew_preemption(&mut self, now: Moment, job: ObjectId, is_ending: impl Fn(Dot) -> bool) -> bool {
        let Some(hold) = self.by_job.get_mut(&job) else { return false };
        if let Some(preemption) = &mut hold.preemption {
            preemption.until = now + PREEMPTION_TIMEOUT;
            if preemption.victims.iter().any(|victim| is_ending(*victim)) {
                preemption.waited_at = now;
            }
        }
        hold.preemption.take_if(|it| now.since(it.waited_at) >= START_TIMEOUT);
        hold.preemption.is_some()
    }

    pub(super) fn remove(&mut self, job: ObjectId) -> bool {
        self.by_job.remove(&job).is_some()
    }

    /// Ends the leases that were not renewed. Returns whether there were any.
    pub(super) fn expire(&mut self, now: Moment) -> bool {
        let mut has_changed = false;
        self.by_job.retain(|_, Hold { place, preemption, .. }| {
            let has_expired =
                place.take_if(|it| it.until <= now).is_some() | preemption.take_if(|it| it.until <= now).is_some();
            let stays = place.is_some() || preemption.is_some();
            has_changed |= has_expired || !stays;
            stays
        });
        has_changed
    }

    /// Returns the part of `capacity` that no preemption without a place is meant to free.
    pub(super) fn beside_preemptions(&self, capacity: Resources) -> Resources {
        let preempting = self.by_job.values().filter(|hold| hold.preemption.is_some() && hold.place.is_none());
        preempting.fold(capacity, |left, hold| left.minus(&left.choose(&hold.need)))
    }

    /// Returns the part of `idle` that a job may use. Without a ticket, it gets no held capacity.
    pub(super) fn room(
        &self,
        now: Moment,
        mut idle: Resources,
        job: Option<ObjectId>,
        ticket: Option<&Ticket>,
    ) -> Resources {
        if let Some((holder, _, place)) = self.first()
            && job != Some(holder)
            && !ticket.is_some_and(|ticket| self.admits(now, holder, place, ticket))
        {
            idle = idle.minus(&place.forecast.kept);
        }
        // The forecast counts on the remaining preemptible pods. So it would give away what their neighbours have freed.
        let is_preemptible = ticket.is_some_and(|ticket| ticket.lane.preemptible);
        let preempting = self.by_job.values().filter(|hold| is_preemptible && hold.preemption.is_some());
        preempting.fold(idle, |left, hold| left.minus(&left.choose(&hold.need)))
    }

    fn admits(&self, now: Moment, holder: ObjectId, place: &Place, other: &Ticket) -> bool {
        let is_about_to_start = self.by_job[&holder].preemption.is_some()
            || place.forecast.wait == Wait::None && place.ticket.other_nodes == 0;
        let gives_way = other.lane.preemptible && !place.ticket.lane.preemptible && !is_about_to_start;
        let ends_in_time = other.time().is_some_and(|time| Some(now + time) <= place.backfill_until);
        other.outranks(&place.ticket)
            || other.submitters.iter().any(|job| place.submitters.contains(job))
            || (gives_way || ends_in_time) && !self.sabotage.has(Bug::NeverBackfill)
            || self.sabotage.has(Bug::IgnoreHolds)
    }
}

#[cfg(test)]
mod tests {
    use flockwork_model::sharing::Lane;

    use super::*;

    const NOW: Moment = Moment::START;

    fn slots(slots: u32) -> Resources {
        Resources { slots, ..Resources::default() }
    }

    fn ticket(rank: i64, person: &str, preemptible: bool) -> Ticket {
        Ticket { rank, lane: Lane { person: person.to_owned(), preemptible, urgent: false }, ..Ticket::default() }
    }

    fn hold(holds: &mut Holds, job: u128, rank: i64) {
        let forecast = Forecast { wait: Wait::Since(NOW), claimed: slots(2), kept: slots(2), in_the_way: Vec::new() };
        holds.give_place(NOW, (NodeId(1), ObjectId(job)), slots(4), ticket(rank, "ana", false), forecast);
    }

    #[test]
    fn held_capacity_admits_only_jobs_that_give_way_end_in_time_or_come_first() {
        let mut holds = Holds::default();
        hold(&mut holds, 1, 50);
        holds.place_mut().unwrap().backfill_until = Some(NOW + Duration::from_secs(100));
        let room = |ticket| holds.room(NOW, slots(3), None, Some(&ticket)).slots;
        let limited = |seconds| Ticket { seconds: Some(seconds), ..ticket(60, "ana", false) };
        assert_eq!([ticket(60, "bo", true), limited(100), ticket(40, "ana", false)].map(room), [3; 3]);
        assert_eq!([ticket(60, "ana", false), limited(101), ticket(40, "bo", false)].map(room), [1; 3]);
        assert!(holds.expire(NOW + PLACE_TIMEOUT) && holds.is_empty());
    }

    #[test]
    fn same_job_wins_a_conflict_in_any_order_of_arrival() {
        for requests in [[(1, 9), (2, 5), (3, 5)], [(3, 5), (2, 5), (1, 9)]] {
            let mut holds = Holds::default();
            requests.into_iter().for_each(|(job, rank)| hold(&mut holds, job, rank));
            assert_eq!(holds.first().unwrap().0, ObjectId(2));
        }
    }

    #[test]
    fn preemption_keeps_preemptible_jobs_only_from_the_capacity_that_it_needs() {
        let mut holds = Holds::default();
        holds.begin_preemption(NOW, ObjectId(1), slots(1), Vec::new());
        assert_eq!([true, false].map(|it| holds.room(NOW, slots(3), None, Some(&ticket(0, "", it))).slots), [2, 3]);
    }

    #[test]
    fn capacity_that_was_freed_for_the_holder_goes_to_no_preemptible_job() {
        let slots = |slots| Resources { slots, ..Resources::default() };
        let (mut holds, mut filler, now, job) = (Holds::default(), Ticket::default(), Moment::START, ObjectId(1));
        filler.lane.preemptible = true;
        let wide = Ticket { other_nodes: 1, ..Ticket::default() };
        let forecast = Forecast { wait: Wait::None, claimed: slots(2), kept: slots(0), in_the_way: Vec::new() };
        holds.give_place(now, (NodeId(1), job), slots(2), wide, forecast);
        assert_eq!(holds.room(now, slots(3), None, Some(&filler)).slots, 3);
        holds.begin_preemption(now, job, slots(2), Vec::new());
        assert_eq!(holds.room(now, slots(3), None, Some(&filler)).slots, 1);
    }
}
