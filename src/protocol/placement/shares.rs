//! Counts how much of this node each person uses, and adds the counts of all nodes.
//!
//! [`sharing`](flockwork_model::sharing) defines the unit. Capacity counts from the moment at which it is reserved.

use std::collections::BTreeMap;
use std::time::Duration;

use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::member::ClusterView;
use flockwork_model::sharing::{MAX_PEOPLE, PersonUse, left_after};
use flockwork_model::time::{Moment, Timestamp};

/// A running job counts as if it had already run for this much longer. So free slots alternate between people with equal
/// past use. With a higher value, past use needs longer to have an effect.
pub const ADVANCE: Duration = Duration::from_secs(60);

/// Returns the number by which people are compared, in slots multiplied by milliseconds.
pub fn score(used: &PersonUse) -> u64 {
    used.slot_ms.saturating_add(used.running_millis.saturating_mul(ADVANCE.as_secs()))
}

/// Adds the use that the members gossip, by person. `except` is left out.
pub fn sum_of_members(view: &ClusterView, now: Timestamp, except: Option<NodeId>) -> BTreeMap<String, PersonUse> {
    let mut sums: BTreeMap<String, PersonUse> = BTreeMap::new();
    for member in view.values().filter(|member| Some(member.info.node) != except) {
        for PersonUse { person, slot_ms, running_millis } in
            member.info.load.sharing.iter().flat_map(|it| it.people_at(now))
        {
            let sum = sums.entry(person.clone()).or_insert(PersonUse { person, ..PersonUse::default() });
            sum.slot_ms = sum.slot_ms.saturating_add(slot_ms);
            sum.running_millis = sum.running_millis.saturating_add(if member.is_live() { running_millis } else { 0 });
        }
    }
    sums
}

/// The use of the cluster by each person, as this node knows it.
#[derive(Debug, Default)]
pub struct Shares {
    accounts: BTreeMap<String, Account>,
    /// The jobs that have capacity of this node, each with its person and its weight.
    holders: BTreeMap<ObjectId, (String, u64)>,
    of_others: BTreeMap<String, PersonUse>,
    added_at: Option<Moment>,
    has_changed: bool,
}

#[derive(Debug, Clone, Copy)]
struct Account {
    slot_ms: f64,
    running_millis: u64,
    at: Moment,
}

impl Account {
    fn at(self, now: Moment) -> Self {
        let time = now.since(self.at);
        let slot_ms = self.slot_ms * left_after(time) + self.running_millis as f64 * time.as_secs_f64();
        Self { slot_ms, at: now, ..self }
    }

    fn used(self, person: String) -> PersonUse {
        PersonUse { person, slot_ms: self.slot_ms as u64, running_millis: self.running_millis }
    }
}

impl Shares {
    /// Continues with the past use that this node has counted before its start.
    pub fn new(now: Moment, earlier: impl Iterator<Item = PersonUse>) -> Self {
        let account =
            |used: PersonUse| (used.person, Account { slot_ms: used.slot_ms as f64, running_millis: 0, at: now });
        Self { accounts: earlier.map(account).collect(), ..Self::default() }
    }

    /// Notes that a job has got capacity of this node. Does nothing if that is known.
    pub fn begin(&mut self, now: Moment, job: ObjectId, person: &str, weight: u64) {
        if self.holders.contains_key(&job) {
            return;
        }
        let account =
            self.accounts.entry(person.to_owned()).or_insert(Account { slot_ms: 0.0, running_millis: 0, at: now });
        *account = Account { running_millis: account.running_millis + weight, ..account.at(now) };
        self.holders.insert(job, (person.to_owned(), weight));
        self.has_changed = true;
    }

    /// Notes that a job has no capacity of this node any more.
    pub fn end(&mut self, now: Moment, job: ObjectId) {
        if let Some((person, weight)) = self.holders.remove(&job)
            && let Some(account) = self.accounts.get_mut(&person)
        {
            *account = Account { running_millis: account.running_millis - weight, ..account.at(now) };
            self.has_changed = true;
        }
    }

    /// The jobs that have capacity of this node.
    pub fn holders(&self) -> impl Iterator<Item = ObjectId> + '_ {
        self.holders.keys().copied()
    }

    /// Whether a job has begun or ended since the last [`report`](Self::report).
    pub fn has_changed(&self) -> bool {
        self.has_changed
    }

    /// Returns the use of this node for gossip, the largest first. Forgets the people whose use has faded.
    pub fn report(&mut self, now: Moment) -> Vec<PersonUse> {
        self.has_changed = false;
        self.accounts.values_mut().for_each(|account| *account = account.at(now));
        self.accounts.retain(|_, account| account.slot_ms >= 1.0 || account.running_millis > 0);
        let mut people: Vec<_> = self.accounts.iter().map(|(person, account)| account.used(person.clone())).collect();
        people.sort_by_key(|used| std::cmp::Reverse(score(used)));
        people.truncate(MAX_PEOPLE);
        people
    }

    /// Replaces the use of the other nodes by `sums`, if it is older than `interval`.
    pub fn refresh(&mut self, now: Moment, interval: Duration, sums: impl FnOnce() -> BTreeMap<String, PersonUse>) {
        if self.added_at.is_none_or(|at| now.since(at) >= interval) {
            (self.of_others, self.added_at) = (sums(), Some(now));
        }
    }

    /// The [`score`] of a person on all nodes together.
    pub fn score_of(&self, now: Moment, person: &str) -> u64 {
        let here = self.accounts.get(person).map_or(0, |account| score(&account.at(now).used(String::new())));
        here.saturating_add(self.of_others.get(person).map_or(0, score))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flockwork_model::sharing::HALF_LIFE;

    #[test]
    fn running_job_counts_at_once_and_its_time_fades() {
        let (start, mut shares) = (Moment::from_start(Duration::ZERO), Shares::default());
        shares.begin(start, ObjectId(1), "ana", 2_000);
        shares.begin(start, ObjectId(1), "ana", 2_000);
        assert_eq!((shares.score_of(start, "ana"), shares.score_of(start, "bo")), (120_000, 0));
        let end = start + Duration::from_secs(8);
        shares.end(end, ObjectId(1));
        assert_eq!((shares.score_of(end, "ana"), shares.score_of(end + HALF_LIFE, "ana")), (16_000, 8_000));
        let restarted = Shares::new(start, shares.report(end).into_iter());
        assert_eq!(restarted.score_of(start, "ana"), 16_000);
    }
}
