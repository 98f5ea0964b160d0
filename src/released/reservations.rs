//! The `Reservations` of version 0.2.0, which keep capacity for one waiting job by themselves.

use std::time::Duration;

use flockwork_model::id::{Dot, ObjectId};
use flockwork_model::resources::Resources;
use flockwork_model::time::Moment;

use flockwork_protocol::placement::reservations;

/// How long a growing reservation lasts after the last call of `grow`.
const GROWING_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub struct Reservations {
    inner: reservations::Reservations,
    capacity: Resources,
    growing: Option<(ObjectId, Resources, Moment)>,
}

impl Reservations {
    delegate! {
        fn cancel(self: &mut Self, job: ObjectId);
        fn gpus_of(self: &Self, claim: Dot) -> impl Iterator<Item = usize>;
        fn holds(self: &Self, claim: Dot) -> bool;
        fn holds_any_of(self: &Self, job: ObjectId) -> bool;
        fn release(self: &mut Self, claim: Dot) -> bool;
        fn share(self: &mut Self, job: ObjectId, claim: Dot, holder: Dot);
        fn take_activity(self: &mut Self) -> bool;
    }

    pub fn new(capacity: Resources) -> Self {
        Self { inner: reservations::Reservations::new(capacity.clone()), capacity, growing: None }
    }

    pub fn used(&self) -> Resources {
        self.capacity.minus(&self.free())
    }

    pub fn free(&self) -> Resources {
        self.growing.iter().fold(self.inner.idle(), |idle, (_, need, _)| idle.minus(&idle.choose(need)))
    }

    pub fn free_for(&self, job: ObjectId) -> Resources {
        if self.grows_for_other(job) { self.free() } else { self.inner.idle() }
    }

    fn grows_for_other(&self, job: ObjectId) -> bool {
        self.growing.as_ref().is_some_and(|(other, ..)| *other != job)
    }

    pub fn grow(&mut self, now: Moment, job: ObjectId, need: Resources) {
        if !self.grows_for_other(job) {
            self.growing = Some((job, need, now + GROWING_TIMEOUT));
        }
    }

    pub fn reserve(&mut self, now: Moment, job: ObjectId, need: &Resources) -> bool {
        self.cancel(job);
        let fits = self.inner.reserve(now, job, need, &self.free_for(job));
        self.growing.take_if(|(own, ..)| fits && *own == job);
        fits
    }

    #[must_use]
    pub fn take(&mut self, job: ObjectId, claim: Dot, need: &Resources) -> bool {
        self.cancel(job);
        let fits = self.inner.take(job, claim, need, &self.free_for(job));
        self.growing.take_if(|(own, ..)| fits && *own == job);
        fits
    }

    pub fn passes_on_to(&self, task: ObjectId) -> bool {
        self.growing.is_none() && self.inner.passes_on_to(task)
    }

    pub fn poll_timeout(&self) -> Option<Moment> {
        self.growing.iter().map(|(.., until)| *until).chain(self.inner.poll_timeout()).min()
    }

    pub fn handle_timeout(&mut self, now: Moment) -> bool {
        self.inner.handle_timeout(now) | self.growing.take_if(|(.., until)| *until <= now).is_some()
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
        assert!(reservations.handle_timeout(reservations.poll_timeout().unwrap()), "the second reservation expired");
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
