//! Counts the capacity that this node's pods use, and reserves capacity for offered jobs.
//!
//! - An accepted offer reserves capacity for `RESERVATION_TIMEOUT`. The claim turns the reservation into use, and the
//!   end of the attempt frees the capacity.
//! - No capacity is given away twice, so accepted offers never overload the machine.
//! - Attempts that run one after the other can share capacity. It is free when the last of them has ended.
//! - A reservation or an attempt with GPUs has certain ones, and keeps them until its end.
//! - A *growing reservation* serves a job that needs more than is ever free at once. Capacity that becomes free is kept
//!   for this job until it fits, and other offers are declined meanwhile. A node has at most one growing reservation.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flockwork_model::id::{Dot, ObjectId};
use flockwork_model::resources::Resources;
use flockwork_model::time::Moment;

/// How long capacity stays reserved for an accepted offer without a claim.
const RESERVATION_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a growing reservation lasts after the last request of the job's owner. An owner that is down thus blocks
/// capacity only briefly.
const GROWING_TIMEOUT: Duration = Duration::from_secs(10);

/// The capacity of this node, and what is used or reserved of it.
#[derive(Debug)]
pub struct Reservations {
    capacity: Resources,
    in_use: BTreeMap<Dot, (ObjectId, Arc<Resources>)>,
    reserved: BTreeMap<ObjectId, (Resources, Moment)>,
    used: Resources,
    growing: Option<Growing>,
    /// Whether an attempt has taken capacity since the last call of [`Reservations::take_activity`].
    was_taken: bool,
}

/// Capacity that is kept for one job until there is enough.
#[derive(Debug)]
struct Growing {
    job: ObjectId,
    need: Resources,
    until: Moment,
    /// The place of the job among the waiting ones, if it runs on several nodes.
    rank: Option<i64>,
}

impl Reservations {
    /// Creates the table of a node on which all of `capacity` is free.
    pub fn new(capacity: Resources) -> Self {
        let used = Resources::default();
        Self { capacity, in_use: BTreeMap::new(), reserved: BTreeMap::new(), used, growing: None, was_taken: false }
    }

    /// Returns the capacity that is used, reserved, or kept by the growing reservation.
    pub fn used(&self) -> Resources {
        self.capacity.minus(&self.free())
    }

    /// Returns the capacity that is free for every job.
    pub fn free(&self) -> Resources {
        let free = self.capacity.minus(&self.used);
        match &self.growing {
            Some(growing) => free.minus(&free.choose(&growing.need)),
            None => free,
        }
    }

    /// Returns the capacity that is free for this job. It includes the growing reservation if that belongs to the job.
    pub fn free_for(&self, job: ObjectId) -> Resources {
        if self.has_growing(job) { self.capacity.minus(&self.used) } else { self.free() }
    }

    /// Whether the growing reservation belongs to this job.
    pub fn has_growing(&self, job: ObjectId) -> bool {
        self.growing.as_ref().is_some_and(|growing| growing.job == job)
    }

    /// Starts a growing reservation for the job, or renews the one it has. Does nothing if another job has the growing
    /// reservation.
    pub fn grow(&mut self, now: Moment, job: ObjectId, need: Resources) {
        if self.growing.is_none() || self.has_growing(job) {
            self.growing = Some(Growing { job, need, until: now + GROWING_TIMEOUT, rank: None });
        }
    }

    /// Like [`grow`](Self::grow), for a job that runs on several nodes. It takes over from another such job with a higher `rank`.
    pub fn grow_for_round(&mut self, now: Moment, job: ObjectId, need: Resources, rank: i64) {
        let yields = |other: &Growing| other.job == job || other.rank.is_some_and(|it| (it, other.job) > (rank, job));
        if self.growing.as_ref().is_none_or(yields) {
            self.growing = Some(Growing { job, need, until: now + GROWING_TIMEOUT, rank: Some(rank) });
        }
    }

    /// Whether the growing reservation belongs to a job that runs on several nodes.
    pub fn grows_for_round(&self) -> bool {
        self.growing.as_ref().is_some_and(|growing| growing.rank.is_some())
    }

    /// Reserves capacity for an offered job. Returns false if there is too little. A second call for the same job
    /// renews the reservation.
    pub fn reserve(&mut self, now: Moment, job: ObjectId, need: &Resources) -> bool {
        self.cancel(job);
        let free = self.free_for(job);
        if !free.fits(need) {
            return false;
        }
        let chosen = free.choose(need);
        // Another node of a round may decline, and its owner then cancels this offer.
        self.growing.take_if(|growing| growing.job == job && growing.rank.is_none());
        self.used = self.used.plus(&chosen);
        self.reserved.insert(job, (chosen, now + RESERVATION_TIMEOUT));
        true
    }

    pub fn cancel(&mut self, job: ObjectId) {
        if let Some((need, _)) = self.reserved.remove(&job) {
            self.used = self.used.minus(&need);
        }
    }

    /// Marks the capacity of an attempt as used, in exchange for the job's reservation if that still exists. Returns
    /// false if there is too little capacity, which happens if the reservation expired and another job got the
    /// capacity.
    #[must_use]
    pub fn take(&mut self, job: ObjectId, claim: Dot, need: &Resources) -> bool {
        if self.holds(claim) {
            return true;
        }
        self.cancel(job);
        let free = self.free_for(job);
        let fits = free.fits(need);
        if fits {
            let chosen = free.choose(need);
            self.growing.take_if(|growing| growing.job == job);
            self.was_taken = true;
            self.used = self.used.plus(&chosen);
            self.in_use.insert(claim, (job, Arc::new(chosen)));
        }
        fits
    }

    /// Lets an attempt use the capacity of `holder`. The caller makes sure that their pods never run at the same time.
    pub fn share(&mut self, job: ObjectId, claim: Dot, holder: Dot) {
        if let Some((_, capacity)) = self.in_use.get(&holder) {
            self.in_use.insert(claim, (job, Arc::clone(capacity)));
        }
    }

    /// Returns whether an attempt has taken capacity since the last call.
    pub fn take_activity(&mut self) -> bool {
        std::mem::take(&mut self.was_taken)
    }

    /// Frees the capacity of an attempt that has ended. Returns whether any capacity became free.
    pub fn release(&mut self, claim: Dot) -> bool {
        match self.in_use.remove(&claim).and_then(|(_, shared)| Arc::into_inner(shared)) {
            Some(need) => {
                self.used = self.used.minus(&need);
                true
            }
            None => false,
        }
    }

    /// Returns the positions of the GPUs that this attempt uses.
    pub fn gpus_of(&self, claim: Dot) -> impl Iterator<Item = usize> {
        self.in_use.get(&claim).into_iter().flat_map(|(_, used)| used.gpus.positions())
    }

    /// Returns the capacity that this attempt uses.
    pub fn capacity_of(&self, claim: Dot) -> Option<&Resources> {
        self.in_use.get(&claim).map(|(_, used)| &**used)
    }

    /// Returns the jobs for which capacity is used or reserved.
    pub fn jobs(&self) -> impl Iterator<Item = ObjectId> + '_ {
        self.in_use.values().map(|(job, _)| *job).chain(self.reserved.keys().copied())
    }

    /// Whether capacity is marked as used for this attempt.
    pub fn holds(&self, claim: Dot) -> bool {
        self.in_use.contains_key(&claim)
    }

    /// Whether capacity is marked as used for any attempt of this job. The search is linear, but a machine runs few
    /// attempts at once.
    pub fn holds_any_of(&self, job: ObjectId) -> bool {
        self.in_use.values().any(|(of, _)| *of == job)
    }

    /// Whether another task of the same array uses capacity that `task` can get afterwards.
    pub fn passes_on_to(&self, task: ObjectId) -> bool {
        let is_of_array = |other: &ObjectId| other.without_task_number() == task.without_task_number();
        self.growing.is_none() && self.in_use.values().any(|(other, _)| is_of_array(other))
    }

    /// Returns when the next reservation expires, the growing one included.
    pub fn poll_timeout(&self) -> Option<Moment> {
        let reserved = self.reserved.values().map(|(_, until)| *until);
        reserved.chain(self.growing.as_ref().map(|growing| growing.until)).min()
    }

    /// Removes the reservations that have expired, the growing one included. Returns whether there were any.
    pub fn handle_timeout(&mut self, now: Moment) -> bool {
        let expired: Vec<ObjectId> =
            self.reserved.iter().filter(|(_, (_, until))| *until <= now).map(|(job, _)| *job).collect();
        for job in &expired {
            self.cancel(*job);
        }
        let has_stopped_growing = self.growing.take_if(|growing| growing.until <= now).is_some();
        has_stopped_growing || !expired.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flockwork_model::gpu::GpuShares;
    use flockwork_model::id::{Actor, Generation, NodeId};
    use flockwork_model::resources::Gpus;

    fn slots(slots: u32) -> Resources {
        Resources { slots, ..Resources::default() }
    }

    fn claim(counter: u64) -> Dot {
        Dot { actor: Actor { node: NodeId(1), generation: Generation(1) }, counter }
    }

    #[test]
    fn reserved_capacity_is_used_once() {
        let mut reservations = Reservations::new(slots(2));
        assert!(reservations.reserve(Moment::START, ObjectId(1), &slots(1)));
        assert!(reservations.reserve(Moment::START, ObjectId(1), &slots(1)), "renewed, not doubled");
        assert!(reservations.reserve(Moment::START, ObjectId(2), &slots(1)));
        assert!(!reservations.reserve(Moment::START, ObjectId(3), &slots(1)));
        assert!(reservations.take(ObjectId(1), claim(1), &slots(1)));
        assert!(reservations.take(ObjectId(1), claim(1), &slots(1)), "the capacity is counted once");
        assert_eq!(reservations.free(), slots(0));
        assert!(!reservations.take(ObjectId(3), claim(3), &slots(1)), "nothing is reserved for this job");
        assert!(reservations.handle_timeout(Moment::START + RESERVATION_TIMEOUT), "the second reservation expired");
        assert_eq!(reservations.free(), slots(1));
        assert!(reservations.release(claim(1)) && !reservations.release(claim(1)));
        assert_eq!(reservations.used(), slots(0));
    }

    #[test]
    fn growing_reservation_keeps_freed_resources_for_its_job() {
        let mut reservations = Reservations::new(slots(4));
        for counter in 1..=4 {
            assert!(reservations.take(ObjectId(counter.into()), claim(counter), &slots(1)));
        }
        reservations.grow(Moment::START, ObjectId(9), slots(2));
        reservations.grow(Moment::START, ObjectId(8), slots(4));
        assert!(reservations.release(claim(1)));
        assert!(!reservations.reserve(Moment::START, ObjectId(5), &slots(1)), "the free slot is kept");
        assert!(!reservations.reserve(Moment::START, ObjectId(9), &slots(2)), "one slot is not enough");
        assert_eq!(reservations.used(), slots(4), "other nodes send no offers");
        assert!(reservations.release(claim(2)));
        assert!(reservations.reserve(Moment::START, ObjectId(9), &slots(2)));
        assert!(reservations.release(claim(3)));
        assert!(reservations.reserve(Moment::START, ObjectId(5), &slots(1)), "the reservation has ended");
    }

    #[test]
    fn each_attempt_has_gpus_of_its_own_until_its_end() {
        let gpus = |millis| Resources { gpus: GpuShares::needed(Gpus { millis }), ..Resources::default() };
        let mut reservations = Reservations::new(gpus(4_000));
        let mut take = |counter: u64, millis| {
            let has_capacity = reservations.take(ObjectId(counter.into()), claim(counter), &gpus(millis));
            has_capacity.then(|| reservations.gpus_of(claim(counter)).collect::<Vec<_>>())
        };
        assert_eq!(take(1, 500), Some(vec![0]));
        assert_eq!(take(2, 1_000), Some(vec![1]));
        assert_eq!((take(3, 3_000), take(4, 2_000), take(5, 500)), (None, Some(vec![2, 3]), Some(vec![0])));
        assert!(reservations.release(claim(2)) && reservations.release(claim(1)));
        assert!(!reservations.reserve(Moment::START, ObjectId(6), &gpus(2_000)), "one half of a GPU is still in use");
        // The growing reservation keeps the free GPU, and the one that is half free.
        reservations.grow(Moment::START, ObjectId(6), gpus(2_000));
        assert!(!reservations.reserve(Moment::START, ObjectId(7), &gpus(500)));
        assert!(reservations.release(claim(5)) && reservations.reserve(Moment::START, ObjectId(6), &gpus(2_000)));
    }

    #[test]
    fn growing_reservation_ends_without_its_owner() {
        let mut reservations = Reservations::new(slots(1));
        reservations.grow(Moment::START, ObjectId(9), slots(2));
        assert_eq!(reservations.free(), slots(0));
        assert!(reservations.handle_timeout(Moment::START + GROWING_TIMEOUT));
        assert_eq!(reservations.free(), slots(1));
    }
}
