//! Reads the waiting jobs of a [`Scheduler`] by their lanes, for the [order](crate::order) of the cluster.
//!
//! The cost depends on the number of lanes. So many classes of one person never hide the jobs of another.

use std::collections::BTreeSet;
use std::ops::Deref;
use std::time::Duration;

use super::{Position, Scheduler};
use flockwork_model::id::ObjectId;
use flockwork_model::shape::Shape;
use flockwork_model::sharing::{Head, Lane, Ticket};
use flockwork_model::spec::Driver;
use flockwork_model::time::Moment;

/// How many classes of one lane are searched for a job that fits.
const MAX_CLASSES_PER_LANE: usize = 32;

/// The first jobs of classes, in the order of their ranks and also by their lanes.
#[derive(Debug, Default)]
pub(super) struct Heads {
    all: BTreeSet<Position>,
    by_lane: BTreeSet<(u32, Position)>,
}

impl Deref for Heads {
    type Target = BTreeSet<Position>;

    fn deref(&self) -> &Self::Target {
        &self.all
    }
}

impl Heads {
    pub(super) fn insert(&mut self, position: Position) {
        self.all.insert(position);
        self.by_lane.insert((position.lane, position));
    }

    pub(super) fn extend(&mut self, positions: impl IntoIterator<Item = Position>) {
        positions.into_iter().for_each(|position| self.insert(position));
    }

    pub(super) fn remove(&mut self, position: &Position) -> bool {
        self.by_lane.remove(&(position.lane, *position));
        self.all.remove(position)
    }

    fn beginning_with(&self, lane: u32) -> impl Iterator<Item = Position> + '_ {
        let lowest = Position { rank: i64::MIN, job: ObjectId(0), lane };
        self.by_lane.range((lane, lowest)..).map(|(_, position)| *position)
    }

    pub(super) fn of_lane(&self, lane: u32) -> impl Iterator<Item = Position> + '_ {
        self.beginning_with(lane).take_while(move |position| position.lane == lane)
    }

    /// The best position of each lane.
    fn firsts(&self) -> impl Iterator<Item = Position> + '_ {
        let next = |before: &Position| self.beginning_with(before.lane.checked_add(1)?).next();
        std::iter::successors(self.beginning_with(0).next(), next)
    }
}

/// Administrators choose the names of people, so equal values occur only by chance.
pub(super) fn hash_of(lane: &Lane) -> u32 {
    crc32fast::hash(lane.person.as_bytes()) ^ u32::from(lane.preemptible) ^ (u32::from(lane.urgent) << 1)
}

impl Scheduler {
    fn entry(&self, position: Position) -> Option<(ObjectId, &Lane, i64)> {
        Some((position.job, &self.waiting.get(&position.job)?.class.ticket.lane, position.rank))
    }

    /// The place of a waiting job. A hook has none.
    pub fn ticket_of(&self, job: ObjectId) -> Option<Ticket> {
        let waiting = self.waiting.get(&job).filter(|waiting| !waiting.class.is_of_hooks())?;
        let rank = waiting.position.rank;
        let millis = Some(rank.rem_euclid(1_000) as u16);
        Some(Ticket { rank: rank.div_euclid(1_000), millis, ..waiting.class.ticket.clone() })
    }

    /// Whether the job waits, or is offered to a node.
    pub fn contains(&self, job: ObjectId) -> bool {
        self.waiting.contains_key(&job) || self.offers.get(job).is_some()
    }

    /// The best job of each lane, with the lane and its rank.
    pub fn first_of_each_lane(&self) -> impl Iterator<Item = (ObjectId, &Lane, i64)> {
        self.heads.firsts().filter_map(|position| self.entry(position))
    }

    /// Each lane that has jobs of a `wanted` shape, with the best rank among these.
    pub fn lanes_with(&self, wanted: impl Fn(&Shape) -> bool) -> Vec<(&Lane, i64)> {
        let is_wanted = |position: &Position| self.waiting.get(&position.job).is_some_and(|it| wanted(&it.class.shape));
        let best = |first: Position| self.heads.of_lane(first.lane).take(MAX_CLASSES_PER_LANE).find(is_wanted);
        let entries = self.heads.firsts().filter_map(best).filter_map(|position| self.entry(position));
        entries.map(|(_, lane, rank)| (lane, rank)).collect()
    }

    /// The worst rank among the first jobs of the classes.
    pub fn last_rank(&self) -> Option<i64> {
        self.heads.last().map(|position| position.rank)
    }

    /// The best job of each lane that `fits`, with the lane and its rank.
    pub fn best_of_each_lane(&self, fits: impl Fn(ObjectId) -> bool) -> impl Iterator<Item = (ObjectId, &Lane, i64)> {
        let best =
            move |first: Position| self.heads.of_lane(first.lane).take(MAX_CLASSES_PER_LANE).find(|it| fits(it.job));
        self.heads.firsts().filter_map(best).filter_map(|position| self.entry(position))
    }

    /// The first jobs of up to `most` classes of each lane, each with the number of classes before it in its lane.
    pub fn heads(&self, most: usize) -> impl Iterator<Item = (usize, ObjectId, Head)> + '_ {
        let of_lanes = self.heads.firsts().flat_map(move |first| self.heads.of_lane(first.lane).take(most).enumerate());
        of_lanes.filter_map(|(before, position)| {
            let shape = &self.waiting.get(&position.job)?.class.shape;
            let driver = (shape.driver != Driver::Process).then(|| shape.driver.as_str().to_owned());
            let (need, require) = (shape.need.clone(), shape.require.clone());
            Some((
                before,
                position.job,
                Head { ticket: self.ticket_of(position.job)?, need, driver, require, ..Head::default() },
            ))
        })
    }

    /// For each class for one node that is not preemptible, its jobs from the best one on, as far as they have been due for `wait`.
    pub fn jobs_that_may_preempt(
        &self,
        now: Moment,
        wait: Duration,
    ) -> impl Iterator<Item = impl Iterator<Item = ObjectId>> {
        let heads = self.heads.firsts().flat_map(|first| self.heads.of_lane(first.lane).take(MAX_CLASSES_PER_LANE));
        let classes = heads.filter_map(|head| Some(&self.waiting.get(&head.job)?.class));
        let has_waited = move |job: &ObjectId| self.has_waited(now, *job, wait);
        let jobs = classes
            .filter(|class| !class.ticket.lane.preemptible && class.width() == 1)
            .filter_map(|class| self.classes.get(class));
        jobs.map(move |positions| positions.iter().map(|position| position.job).take_while(has_waited))
    }
}
