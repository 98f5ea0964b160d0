//! `Sweep` finds the stored files and removed jobs to which no member refers any more.
//!
//! - A *candidate* is unused if all members say so in two rounds, and its record is the same in both. One round could miss a
//!   reference that moves between two members.
//! - A candidate that is needed is asked about again for two minutes, because the record that needed it may have been an old copy.
//! - Nothing here is stored. After a start, the removed jobs are the first candidates.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flockwork_model::id::{Dot, Generation, NodeId, ObjectId};
use flockwork_model::job::Version;
use flockwork_model::sequence_numbers::SequenceNumbers;
use flockwork_model::stored::Save;
use flockwork_model::time::Moment;
use flockwork_model::wire::MAX_KEPT_FILES;
use flockwork_model::wire::Message;

pub(crate) const MIN_PAUSE: Duration = Duration::from_secs(1);
const MAX_PAUSE: Duration = Duration::from_secs(64);
const ROUND_TIMEOUT: Duration = Duration::from_secs(5);
/// A longer promise is that of an upload, which lasts until the file expires.
const LONG_PROMISE: Duration = Duration::from_hours(2);

#[derive(Debug)]
pub(crate) struct Sweep {
    numbers: SequenceNumbers,
    candidates: BTreeMap<ObjectId, Candidate>,
    /// The claims of removed attempts, whose saves end with the other uses of the candidates.
    removed: BTreeSet<Dot>,
    /// The failed saves, which end in the same way.
    abandoned: BTreeSet<Save>,
    round: Option<Round>,
    next_at: Option<Moment>,
}

#[derive(Debug)]
struct Candidate {
    due: Moment,
    pause: Duration,
    /// The version that was unused in the last round.
    unused: Option<Version>,
}

#[derive(Debug)]
struct Round {
    number: u64,
    /// The candidates that no member has needed so far, each with the time between its two rounds.
    asked: BTreeMap<ObjectId, (Version, Duration)>,
    awaited: BTreeSet<NodeId>,
}

/// The state of a candidate on this node.
pub(crate) enum Standing {
    Gone,
    /// A client may rely on it for this long.
    Promised(Duration),
    /// The members are asked about this version, twice, with this time in between.
    Open(Version, Duration),
}

impl Sweep {
    pub(crate) fn new(start: Generation) -> Self {
        Self {
            numbers: SequenceNumbers::of(start),
            candidates: BTreeMap::new(),
            removed: BTreeSet::new(),
            abandoned: BTreeSet::new(),
            round: None,
            next_at: None,
        }
    }

    pub(crate) fn add(&mut self, now: Moment, id: ObjectId) {
        if self.candidates.get(&id).is_none_or(|known| known.unused.is_none()) {
            self.candidates.insert(id, Candidate { due: now, pause: MIN_PAUSE, unused: None });
        }
        if self.round.is_none() {
            self.next_at = self.next_at.into_iter().chain([now + MIN_PAUSE]).min();
        }
    }

    pub(crate) fn add_of_removed(&mut self, now: Moment, id: ObjectId, claim: Dot) {
        self.removed.insert(claim);
        self.add(now, id);
    }

    pub(crate) fn add_of_abandoned(&mut self, now: Moment, id: ObjectId, save: Save) {
        self.abandoned.insert(save);
        self.add(now, id);
    }

    /// Whether this save ends for a candidate that is unused.
    pub(crate) fn ends(&self, save: &Save) -> bool {
        self.removed.contains(&save.series.0) || self.abandoned.contains(save)
    }

    pub(crate) fn poll_timeout(&self) -> Option<Moment> {
        self.next_at
    }

    /// Begins a round, and returns its question. `members` is `None` while one of them cannot answer.
    pub(crate) fn handle_timeout(
        &mut self,
        now: Moment,
        members: Option<BTreeSet<NodeId>>,
        standing: impl Fn(ObjectId) -> Standing,
    ) -> Option<Message> {
        (self.round, self.next_at) = (None, Some(now + ROUND_TIMEOUT));
        let (awaited, mut asked) = (members?, BTreeMap::new());
        self.candidates.retain(|id, candidate| {
            if candidate.due <= now && asked.len() < MAX_KEPT_FILES {
                match standing(*id) {
                    Standing::Gone => return false,
                    Standing::Promised(time) => candidate.due = now + time.max(MIN_PAUSE),
                    Standing::Open(version, gap) => _ = asked.insert(*id, (version, gap)),
                }
            }
            true
        });
        if self.candidates.values().all(|candidate| candidate.due > now + LONG_PROMISE) {
            self.removed.clear();
            self.abandoned.clear();
        }
        if asked.is_empty() {
            self.next_at = self.candidates.values().map(|candidate| candidate.due).min();
            return None;
        }
        let round = self.round.insert(Round { number: self.numbers.take(), asked, awaited });
        Some(Message::AskNeeded { round: round.number, ids: round.asked.keys().copied().collect() })
    }

    /// Handles an answer. Returns the candidates that are unused in these versions.
    pub(crate) fn handle_needed(
        &mut self,
        now: Moment,
        from: NodeId,
        number: u64,
        needed: &[ObjectId],
    ) -> Vec<(ObjectId, Version)> {
        let Some(round) = self.round.as_mut().filter(|round| round.number == number) else { return Vec::new() };
        round.awaited.remove(&from);
        for id in needed.iter().filter(|id| round.asked.remove(id).is_some()) {
            if let Some(Candidate { pause, .. }) = self.candidates.remove(id).filter(|it| it.pause <= MAX_PAUSE) {
                self.candidates.insert(*id, Candidate { due: now + pause, pause: pause * 2, unused: None });
            }
        }
        let Some(round) = self.round.take_if(|round| round.awaited.is_empty()) else { return Vec::new() };
        let mut unused = Vec::new();
        for (id, (version, gap)) in round.asked {
            match self.candidates.remove(&id) {
                Some(candidate) if candidate.unused == Some(version) => unused.push((id, version)),
                Some(candidate) => {
                    _ = self.candidates.insert(id, Candidate { due: now + gap, unused: Some(version), ..candidate });
                }
                None => {}
            }
        }
        self.next_at = Some(now + MIN_PAUSE / 10);
        unused
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: ObjectId = ObjectId(7);

    /// Each round has a version, and the answer of the second member. Returns the round that finds the file unused.
    fn freed_in(rounds: &[(u128, Option<&[ObjectId]>)]) -> Option<usize> {
        let (mut sweep, mut now) = (Sweep::new(Generation(1)), Moment::START);
        sweep.add(now, FILE);
        rounds.iter().position(|(version, answer)| {
            now = now + ROUND_TIMEOUT;
            let question = sweep
                .handle_timeout(now, Some([1, 2].map(NodeId).into()), |_| Standing::Open(Version(*version), MIN_PAUSE));
            let Some(Message::AskNeeded { round: number, .. }) = question else { panic!("no question") };
            assert!(sweep.handle_needed(now, NodeId(1), number, &[]).is_empty());
            answer.is_some_and(|needed| !sweep.handle_needed(now, NodeId(2), number, needed).is_empty())
        })
    }

    #[test]
    fn all_members_must_agree_twice_about_one_version() {
        let unused = (1, Some(&[][..]));
        assert_eq!(freed_in(&[unused, unused]), Some(1));
        assert_eq!(freed_in(&[unused, (1, None), (1, None)]), None);
        assert_eq!(freed_in(&[unused, (1, Some(&[FILE])), unused, unused]), Some(3));
        assert_eq!(freed_in(&[(2, Some(&[])), unused, unused]), Some(2));
    }
}
