//! Counts the capacity that this node's pods use, and reserves capacity for offered jobs.
//!
//! - An accepted offer reserves capacity for `RESERVATION_TIMEOUT`. The claim turns the reservation into use, and the
//!   end of the attempt frees the capacity.
//! - The capacity of a crashed service is [kept](super::restarts) as a reservation, also through a restart of the node.
//! - No capacity is given away twice, so accepted offers never overload the machine.
//! - Attempts that run one after the other can share capacity. It is free when the last of them has ended.
//! - A reservation or an attempt with GPUs has certain ones, and keeps them until its end.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use flockwork_model::id::{Dot, ObjectId};
use flockwork_model::resources::Resources;
use flockwork_model::time::Moment;

use crate::invariant::{BrokenInvariant, ensure_equal};
use crate::sabotage::{Bug, Sabotage};

/// How long capacity stays reserved for an accepted offer without a claim.
const RESERVATION_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the place of a service stays reserved after a restart of this node. Its owner must first see that the node is
/// back, and the job may get another owner meanwhile.
const TIMEOUT_AFTER_RESTART: Duration = Duration::from_secs(10);

#[derive(Debug)]
struct Reservation {
    capacity: Resources,
    until: Moment,
    /// The pause before the next attempt, if this is the place of a crashed service.
    backoff: Option<Duration>,
}

/// The place of a crashed service, as it passes a restart of the node.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct KeptPlace {
    job: ObjectId,
    capacity: Resources,
    backoff: Duration,
}

/// The capacity of this node, and what is used or reserved of it.
#[derive(Debug)]
pub struct Reservations {
    capacity: Resources,
    in_use: BTreeMap<Dot, (ObjectId, Arc<Resources>)>,
    reserved: BTreeMap<ObjectId, Reservation>,
    used: Resources,
    lag: Duration,
    /// One bit for each GPU of which other programs hold memory.
    pub(super) partly_used_gpus: u64,

    /// Whether an attempt has taken capacity since the last call of [`Reservations::take_activity`].
    was_taken: bool,
    pub(super) sabotage: Sabotage,
}

impl Reservations {
    /// Creates the table of a node on which all of `capacity` is free.
    pub fn new(capacity: Resources) -> Self {
        let used = Resources::default();
        Self {
            capacity,
            in_use: BTreeMap::new(),
            reserved: BTreeMap::new(),
            used,
            lag: Duration::ZERO,
            partly_used_gpus: 0,
            was_taken: false,
            sabotage: Sabotage::default(),
        }
    }

    /// Returns the capacity that is used or reserved.
    pub fn used(&self) -> &Resources {
        &self.used
    }

    /// Returns the rest of the capacity.
    pub fn idle(&self) -> Resources {
        self.capacity.minus(&self.used)
    }

    /// Reserves capacity for an offered job out of `room`, which is a part of the idle capacity. Returns false if there is too
    /// little. A second call for the same job renews the reservation.
    pub fn reserve(&mut self, now: Moment, job: ObjectId, need: &Resources, room: &Resources) -> bool {
        let backoff = self.reserved.get(&job).and_then(|known| known.backoff);
        let Some(capacity) = self.allot(job, need, room) else { return false };
        self.reserved.insert(job, Reservation { capacity, until: now + RESERVATION_TIMEOUT, backoff });
        true
    }

    fn allot(&mut self, job: ObjectId, need: &Resources, room: &Resources) -> Option<Resources> {
        if let Some(reserved) = self.reserved.remove(&job) {
            return Some(reserved.capacity);
        }
        let gpus = room.fits(need).then(|| room.gpus.choose_avoiding(&need.gpus, self.partly_used_gpus))?;
        let chosen = Resources { gpus, ..need.clone() };
        self.used = self.used.plus(&chosen);
        Some(chosen)
    }

    /// Reserves the capacity that a service has just released for its next attempt, which is due after `backoff`.
    pub(super) fn keep(&mut self, now: Moment, job: ObjectId, capacity: Resources, backoff: Duration) {
        if !self.is_reserved(job) && self.idle().fits(&capacity) {
            self.used = self.used.plus(&capacity);
            let until = now + backoff + RESERVATION_TIMEOUT;
            self.reserved.insert(job, Reservation { capacity, until, backoff: Some(backoff) });
        }
    }

    /// Keeps the places of crashed services from expiring. The caller repeats this while the node restarts.
    pub(super) fn renew_kept_places(&mut self, now: Moment) {
        for reservation in self.reserved.values_mut() {
            if let Some(backoff) = reservation.backoff {
                reservation.until = now + backoff + TIMEOUT_AFTER_RESTART;
            }
        }
    }

    pub(crate) fn kept_places(&self) -> Vec<KeptPlace> {
        let kept = self.reserved.iter().filter_map(|(job, reservation)| {
            Some(KeptPlace { job: *job, backoff: reservation.backoff?, capacity: reservation.capacity.clone() })
        });
        kept.collect()
    }

    pub(super) fn restore_kept_places(&mut self, now: Moment, places: Vec<KeptPlace>) {
        for KeptPlace { job, capacity, backoff } in places {
            self.keep(now, job, capacity, backoff);
        }
        self.renew_kept_places(now);
    }

    pub fn is_reserved(&self, job: ObjectId) -> bool {
        self.reserved.contains_key(&job)
    }

    /// Returns each part of the used or reserved capacity once, with a job that has it.
    pub(super) fn parts(&self) -> Vec<(ObjectId, &Resources)> {
        let mut parts: Vec<_> = self.reserved.iter().map(|(job, reserved)| (*job, &reserved.capacity)).collect();
        for (job, part) in self.in_use.values() {
            if Arc::strong_count(part) == 1 || !parts.iter().any(|(_, known)| std::ptr::eq(*known, &**part)) {
                parts.push((*job, part));
            }
        }
        parts
    }

    pub(crate) fn check_invariants(&self) -> Result<(), BrokenInvariant> {
        // GPUs that were once used keep a share of zero.
        let zero = self.used.minus(&self.used);
        let sum = self.parts().into_iter().fold(zero, |sum, (_, part)| sum.plus(part));
        ensure_equal("reserved capacity", &self.used, &sum)
    }

    pub fn cancel(&mut self, job: ObjectId) {
        if let Some(reserved) = self.reserved.remove(&job) {
            self.used = self.used.minus(&reserved.capacity);
        }
    }

    /// Marks the capacity of an attempt as used: the job's reservation if that still exists, and else a part of `room`. Returns
    /// false if there is too little, which happens if the reservation expired and another job got the capacity.
    #[must_use]
    pub fn take(&mut self, job: ObjectId, claim: Dot, need: &Resources, room: &Resources) -> bool {
        if !self.holds(claim)
            && let Some(chosen) = self.allot(job, need, room)
        {
            self.was_taken = true;
            self.in_use.insert(claim, (job, Arc::new(chosen)));
        }
        self.holds(claim)
    }

    pub(super) fn restore(&mut self, job: ObjectId, claim: Dot, capacity: Resources) {
        self.used = self.used.plus(&capacity);
        self.in_use.insert(claim, (job, Arc::new(capacity)));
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
            Some(_) if self.sabotage.has(Bug::LeakCapacity) => false,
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

    /// Returns the attempts of this job for which capacity is marked as used.
    pub(crate) fn claims_of(&self, job: ObjectId) -> Vec<Dot> {
        self.in_use.iter().filter(|(_, (of, _))| *of == job).map(|(claim, _)| *claim).collect()
    }

    /// Whether another task of the same array uses capacity that `task` can get afterwards.
    pub fn passes_on_to(&self, task: ObjectId) -> bool {
        let is_of_array = |other: &ObjectId| other.without_task_number() == task.without_task_number();
        self.in_use.values().any(|(other, _)| is_of_array(other))
    }

    /// Returns when the next reservation expires.
    pub fn poll_timeout(&self) -> Option<Moment> {
        self.reserved.values().map(|reserved| reserved.until + self.lag).min()
    }

    /// Gives all claims this much more time.
    pub(crate) fn set_lag(&mut self, lag: Duration) {
        self.lag = lag;
    }

    /// Removes the reservations that have expired. Returns whether there were any.
    pub fn handle_timeout(&mut self, now: Moment) -> bool {
        let expired: Vec<ObjectId> = self
            .reserved
            .iter()
            .filter(|(_, reserved)| reserved.until + self.lag <= now)
            .map(|(job, _)| *job)
            .collect();
        for job in &expired {
            self.cancel(*job);
        }
        !expired.is_empty()
    }
}
