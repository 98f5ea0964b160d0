//! Computes when a waiting job fits on this node, and which idle capacity must stay idle until then.
//!
//! This is the reservation of EASY backfilling (Lifka, "The ANL/IBM SP Scheduling System", 1995), for one node. A job without a
//! time limit is expected to run for as long again as it has run.

use std::time::Duration;

use crate::placement::preemption::fewest_to_fit;
use flockwork_model::crowding::Program;
use flockwork_model::id::ObjectId;
use flockwork_model::ports::Ports;
use flockwork_model::resources::Resources;
use flockwork_model::time::Moment;

/// A job that has capacity of this node.
#[derive(Debug, Clone, Copy)]
pub(super) struct Occupant {
    pub(super) job: ObjectId,
    pub(super) since: Moment,
    /// Its time limit with its grace.
    pub(super) time: Option<Duration>,
    pub(super) is_preemptible: bool,
    pub(super) program: Option<Program>,
}

impl Occupant {
    /// Whether this is a service that neither has a time limit nor gives way. `part` is its capacity.
    pub(super) fn stays(&self, part: &Resources) -> bool {
        !part.ports.is_empty() && self.time.is_none() && !self.is_preemptible
    }

    /// A job that is overdue, for example because its files cannot be stored, has no known end.
    fn end(&self, now: Moment) -> Option<Moment> {
        self.time.map(|time| self.since + time).filter(|end| *end > now)
    }
}

/// An [`Outlook`](flockwork_model::bid::Outlook) by the monotonic clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Wait {
    None,
    Until(Moment),
    Since(Moment),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Forecast {
    pub(super) wait: Wait,
    /// The idle or preemptible capacity that the job needs. The jobs in its way will free the rest.
    pub(super) claimed: Resources,
    /// The part of `claimed` that is idle.
    pub(super) kept: Resources,
    /// The jobs for whose ends it waits.
    pub(super) in_the_way: Vec<ObjectId>,
}

impl Forecast {
    /// Returns `None` if the job would not fit even after the end of all `occupants`.
    pub(super) fn of(
        now: Moment,
        need: &Resources,
        idle: &Resources,
        occupants: &[(Occupant, Resources)],
    ) -> Option<Self> {
        let sum =
            |parts: &[&(Occupant, Resources)]| parts.iter().fold(Resources::default(), |sum, (_, part)| sum.plus(part));
        let (preemptible, mut others): (Vec<_>, Vec<_>) = occupants.iter().partition(|(it, _)| it.is_preemptible);
        let at_hand = idle.plus(&sum(&preemptible));
        others.sort_by_key(|(it, _)| it.end(now).map_or(now.since(it.since), |end| end.since(now)));
        let mut in_the_way = fewest_to_fit(others.clone(), |(_, part)| part, &at_hand, need)?;
        let unlimited = in_the_way.iter().filter(|(it, _)| it.end(now).is_none()).map(|(it, _)| it.since).min();
        let last_end = in_the_way.iter().filter_map(|(it, _)| it.end(now)).max();
        let wait = unlimited.map(Wait::Since).or(last_end.map(Wait::Until)).unwrap_or(Wait::None);
        if let Wait::Until(last) = wait {
            in_the_way = others.into_iter().filter(|(it, _)| it.end(now).is_some_and(|end| end <= last)).collect();
        }
        let freed = sum(&in_the_way);
        let mut claimed = at_hand.choose(&freed.choose(need).minus(&freed));
        if !freed.gpus.plus(&claimed.gpus).fits(&need.gpus) {
            // The freed part of a GPU is of use only with the rest of the same GPU.
            claimed.gpus = at_hand.plus(&freed).choose(need).gpus.minus(&freed.gpus);
        }
        let kept = Resources { ports: Ports::default(), ..claimed.minus(&sum(&preemptible)) };
        let in_the_way = in_the_way.iter().map(|(occupant, _)| occupant.job).collect();
        Some(Self { wait, claimed: Resources { ports: Ports::default(), ..claimed }, kept, in_the_way })
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    const NOW: Moment = Moment::START;
    const HOUR: Duration = Duration::from_secs(3_600);

    fn slots(slots: u32) -> Resources {
        Resources { slots, ..Resources::default() }
    }

    fn running(hours: Option<u32>, part: Resources) -> (Occupant, Resources) {
        (
            Occupant {
                job: ObjectId(1),
                since: NOW,
                time: hours.map(|hours| HOUR * hours),
                is_preemptible: false,
                program: None,
            },
            part,
        )
    }

    #[test]
    fn only_capacity_is_kept_that_the_earliest_ends_do_not_bring() {
        let occupants = [running(Some(9), slots(2)), running(Some(1), slots(1)), running(Some(2), slots(3))];
        let of = |need| Forecast::of(NOW, &slots(need), &slots(2), &occupants).map(|it| (it.wait, it.kept.slots));
        assert_eq!(of(2), Some((Wait::None, 2)));
        assert_eq!(of(3), Some((Wait::Until(NOW + HOUR), 2)));
        assert_eq!(of(4), Some((Wait::Until(NOW + HOUR * 2), 0)));
        assert_eq!((of(7), of(9)), (Some((Wait::Until(NOW + HOUR * 9), 1)), None));
    }

    #[test]
    fn job_that_waits_for_a_license_keeps_no_slot() {
        let licensed = Resources { named: [("license".to_owned(), 1)].into(), ..slots(1) };
        let forecast =
            Forecast::of(NOW, &licensed, &slots(1), &[running(None, slots(1)), running(None, licensed.clone())])
                .unwrap();
        assert!(forecast.kept.is_zero() && forecast.wait == Wait::Since(NOW));
    }
}
