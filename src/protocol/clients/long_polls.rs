//! Keeps requests that wait for news (*long polls*), until news arrives or their time is over.
//!
//! `Clients` then serves each request again. If there is no news for a request, the request waits for the rest of its
//! time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flockwork_model::id::ObjectId;
use flockwork_model::request::Request;
use flockwork_model::time::Moment;

/// The maximum time that a request waits.
const MAX_PATIENCE: Duration = Duration::from_secs(30);
const MAX_WAITING: usize = 50_000;

/// The news for which a request waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Topic {
    Job(ObjectId),
    Events,
}

/// The waiting requests. `C` identifies the sender of a request.
#[derive(Debug)]
pub struct LongPolls<C> {
    waiting: BTreeMap<(Topic, u64), WaitingRequest<C>>,
    deadlines: BTreeSet<(Moment, Topic, u64)>,
    next: u64,
}

#[derive(Debug)]
struct WaitingRequest<C> {
    caller: C,
    request: Request,
    until: Moment,
}

impl<C> Default for LongPolls<C> {
    fn default() -> Self {
        Self { waiting: BTreeMap::new(), deadlines: BTreeSet::new(), next: 0 }
    }
}

impl<C> LongPolls<C> {
    /// Whether a request with this patience must be answered at once: it does not wait, or too many others do.
    pub fn refuses(&self, patience: Duration) -> bool {
        patience.is_zero() || self.waiting.len() >= MAX_WAITING
    }

    /// Keeps a request until there are news about `topic`, for at most its patience.
    pub fn insert(&mut self, now: Moment, topic: Topic, caller: C, request: Request) {
        let until = now + request.patience().min(MAX_PATIENCE);
        self.deadlines.insert((until, topic, self.next));
        self.waiting.insert((topic, self.next), WaitingRequest { caller, request, until });
        self.next += 1;
    }

    /// Removes and returns the requests that wait for news about `topic`, with the patience that is left.
    pub fn take(&mut self, now: Moment, topic: Topic) -> Vec<(C, Request)> {
        let numbers: Vec<u64> =
            self.waiting.range((topic, 0)..=(topic, u64::MAX)).map(|((_, number), _)| *number).collect();
        numbers.into_iter().filter_map(|number| self.remove(now, topic, number)).collect()
    }

    /// Returns the jobs from `first` to `last` for whose news requests wait.
    pub fn watched_jobs(&self, first: ObjectId, last: ObjectId) -> BTreeSet<ObjectId> {
        let waiting = self.waiting.range((Topic::Job(first), 0)..=(Topic::Job(last), u64::MAX));
        waiting.filter_map(|((topic, _), _)| if let Topic::Job(job) = topic { Some(*job) } else { None }).collect()
    }

    /// Removes and returns a request whose time is over. It has no patience left.
    pub fn take_overdue(&mut self, now: Moment) -> Option<(C, Request)> {
        let (_, topic, number) = self.deadlines.first().copied().filter(|(until, ..)| *until <= now)?;
        self.remove(now, topic, number)
    }

    pub fn poll_timeout(&self) -> Option<Moment> {
        self.deadlines.first().map(|(until, ..)| *until)
    }

    fn remove(&mut self, now: Moment, topic: Topic, number: u64) -> Option<(C, Request)> {
        let WaitingRequest { caller, request, until } = self.waiting.remove(&(topic, number))?;
        self.deadlines.remove(&(until, topic, number));
        Some((caller, request.with_patience(until.since(now))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(ms: u64) -> Moment {
        Moment::START + Duration::from_millis(ms)
    }

    fn watch(job: u128, ms: u64) -> Request {
        Request::Watch { job: ObjectId(job), known: None, patience: Duration::from_millis(ms) }
    }

    #[test]
    fn requests_return_with_the_patience_that_is_left() {
        let mut polls = LongPolls::default();
        for (caller, job, patience) in [("a", 1, 500), ("b", 2, 100), ("c", 1, 300)] {
            polls.insert(after(0), Topic::Job(ObjectId(job)), caller, watch(job, patience));
        }
        assert_eq!(polls.take(after(50), Topic::Events), []);
        assert_eq!(polls.take(after(50), Topic::Job(ObjectId(1))), [("a", watch(1, 450)), ("c", watch(1, 250))]);
        assert_eq!((polls.poll_timeout(), polls.take_overdue(after(99))), (Some(after(100)), None));
        assert_eq!(polls.take_overdue(after(101)), Some(("b", watch(2, 0))));
        assert_eq!((polls.poll_timeout(), polls.waiting.len()), (None, 0));
    }
}
