//! Decides which waiting job of the whole cluster gets the free capacity of this node.
//!
//! Owners gossip their best waiting jobs. The node with the capacity compares those that fit, and asks the owner of the best.
//!
//! 1. Preemptible jobs come after all others.
//! 2. Between people, a priority of an administrator comes first, and then the person with the least [use](super::shares).
//! 3. Otherwise the rank decides. While jobs start in [haste](Haste), a job that is at hand wins unless another is
//!    better by more than [`TOLERANCE`].
//!
//! Each node decides only for its own capacity. So nodes with different gossip never wait for each other.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::shares::ADVANCE;
use flockwork_model::id::{Generation, NodeId, ObjectId};
use flockwork_model::sharing::{Head, Lane};
use flockwork_model::time::Moment;

/// The difference of two ranks that counts as none in haste, in seconds. With a lower value, all nodes would ask one owner for
/// the jobs of a large submit.
pub const TOLERANCE: i64 = 10;
/// How long capacity stays idle for the answer of an owner.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);
/// After a missing answer, this node waits for no owner for this time.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long an owner that did not answer is left out.
const SILENT_OWNER_DELAY: Duration = Duration::from_secs(5);
/// How many jobs of one lane are searched for one that fits.
const MAX_SEARCHED_HEADS: usize = 64;

/// The mean time between two starts in the cluster below which it is in haste, and the time over which they count.
const CALM_START_INTERVAL: Duration = Duration::from_millis(150);
const HASTE_WINDOW: Duration = Duration::from_secs(10);

/// Estimates from the starts on this node whether gossip is too slow for an exact order. It is a leaky bucket.
#[derive(Debug, Default)]
pub struct Haste {
    empty_at: Moment,
    is_on: bool,
}

impl Haste {
    /// Each of the `members` is assumed to start as many jobs.
    pub fn count_start(&mut self, now: Moment, members: usize) {
        self.empty_at = (self.empty_at.max(now) + CALM_START_INTERVAL * members as u32).min(now + HASTE_WINDOW * 2);
        self.update(now);
    }

    pub fn update(&mut self, now: Moment) {
        self.is_on = self.empty_at > now + if self.is_on { Duration::ZERO } else { HASTE_WINDOW };
    }

    pub fn is_on(&self) -> bool {
        self.is_on
    }
}

/// The source of a waiting job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source<'a> {
    /// This node owns the job.
    Own(ObjectId),
    /// Another node offers the job.
    Offer,
    /// This owner gossips the job.
    Owner(NodeId, &'a Head),
}

/// A waiting job that fits into the free capacity.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Candidate<'a> {
    pub source: Source<'a>,
    pub lane: &'a Lane,
    /// In milliseconds.
    pub rank: i64,
}

/// Sorts the candidates, the best first. Of equal ones the earlier stays first. `score_of` returns the use by a person.
/// `tolerance` is in seconds.
pub fn sort(candidates: &mut [Candidate<'_>], tolerance: i64, score_of: impl Fn(&str) -> u64) {
    let has_several_people = |preemptible: bool| {
        let mut people = candidates.iter().filter(|it| it.lane.preemptible == preemptible).map(|it| &it.lane.person);
        people.next().is_some_and(|first| people.any(|person| person != first))
    };
    let is_shared = [has_several_people(false), has_several_people(true)];
    let has_offer = candidates.iter().any(|candidate| candidate.source == Source::Offer);
    candidates.sort_by_cached_key(|Candidate { source, lane, rank }| {
        let score = (is_shared[usize::from(lane.preemptible)] && !lane.urgent).then(|| score_of(&lane.person));
        let is_at_hand = match source {
            Source::Offer => true,
            Source::Own(_) => !has_offer,
            Source::Owner(..) => false,
        };
        (lane.preemptible, score, rank.saturating_sub(if is_at_hand { tolerance * 1_000 } else { 0 }))
    });
}

/// Returns how many jobs of this weight the lane of the first candidate gets until it is the turn of another person.
pub fn length_of_turn(sorted: &[Candidate<'_>], weight: u64, score_of: impl Fn(&str) -> u64) -> u32 {
    let Some(first) = sorted.first().map(|first| first.lane).filter(|lane| !lane.urgent) else { return u32::MAX };
    let next = sorted.iter().find(|it| it.lane.preemptible == first.preemptible && it.lane.person != first.person);
    let lead = next.map_or(u64::MAX, |next| score_of(&next.lane.person).saturating_sub(score_of(&first.person)));
    u32::try_from(lead / (weight.max(1) * ADVANCE.as_secs())).unwrap_or(u32::MAX).saturating_add(1)
}

/// The best waiting jobs of the other owners, and the open request to one of them.
#[derive(Debug, Default)]
pub struct OtherOwners {
    /// The heads of each owner, with their generation and revision.
    owners: BTreeMap<NodeId, ((Generation, u64), Vec<Head>)>,
    /// The rank, the owner and the position there of each head.
    lanes: BTreeMap<Lane, BTreeSet<(i64, NodeId, usize)>>,
    /// Until when the jobs of one lane of an owner are left out, or those of all its lanes.
    ignored: Vec<(NodeId, Option<Lane>, Moment)>,
    request: Option<(NodeId, Head, Moment)>,
    no_request_until: Option<Moment>,
}

impl OtherOwners {
    /// Handles the heads of an owner, unless newer ones are known. Returns whether they are news.
    pub fn handle_heads(&mut self, owner: NodeId, version: (Generation, u64), heads: &[Head]) -> bool {
        if self.owners.get(&owner).is_some_and(|(known, _)| *known >= version) {
            return false;
        }
        self.remove(owner);
        for (at, Head { ticket, .. }) in heads.iter().enumerate() {
            self.lanes.entry(ticket.lane.clone()).or_default().insert((ticket.rank_ms(), owner, at));
        }
        self.owners.insert(owner, (version, heads.to_vec()));
        true
    }

    /// Forgets the jobs of an owner.
    pub fn remove(&mut self, owner: NodeId) {
        let heads = self.owners.remove(&owner).map(|(_, heads)| heads).unwrap_or_default();
        for (at, Head { ticket, .. }) in heads.iter().enumerate() {
            if let Some(ranks) = self.lanes.get_mut(&ticket.lane) {
                ranks.remove(&(ticket.rank_ms(), owner, at));
                if ranks.is_empty() {
                    self.lanes.remove(&ticket.lane);
                }
            }
        }
    }

    /// The lanes with waiting jobs, each with its best rank.
    pub fn lanes(&self) -> impl Iterator<Item = (&Lane, i64)> {
        self.lanes.iter().filter_map(|(lane, ranks)| Some((lane, ranks.first()?.0)))
    }

    /// Each lane that has `wanted` jobs, with the best rank among these.
    pub fn lanes_with(&self, wanted: impl Fn(&Head) -> bool) -> Vec<(&Lane, i64)> {
        let rank_if_wanted = |&(rank, owner, at): &(i64, NodeId, usize)| {
            self.heads_of(owner).get(at).is_some_and(&wanted).then_some(rank)
        };
        self.lanes.iter().filter_map(|(lane, ranks)| Some((lane, ranks.iter().find_map(rank_if_wanted)?))).collect()
    }

    pub fn all_heads(&self) -> impl Iterator<Item = &Head> {
        self.owners.values().flat_map(|(_, heads)| heads)
    }

    /// The best jobs that an owner has named.
    pub fn heads_of(&self, owner: NodeId) -> &[Head] {
        self.owners.get(&owner).map_or(&[], |(_, heads)| heads)
    }

    /// The best job of each lane that `fits`, and for which this node may ask now.
    pub fn candidates(&self, now: Moment, fits: impl Fn(NodeId, &Head) -> bool) -> Vec<Candidate<'_>> {
        if self.no_request_until > Some(now) {
            return Vec::new();
        }
        let is_ignored = |owner: NodeId, lane: &Lane| {
            self.ignored
                .iter()
                .any(|(node, of, until)| *node == owner && of.as_ref().is_none_or(|of| of == lane) && *until > now)
        };
        let candidate = |&(rank, owner, at): &(i64, NodeId, usize)| {
            let head = self.heads_of(owner).get(at).filter(|head| fits(owner, head))?;
            let lane = &head.ticket.lane;
            (!is_ignored(owner, lane)).then_some(Candidate { source: Source::Owner(owner, head), lane, rank })
        };
        self.lanes.values().filter_map(|ranks| ranks.iter().take(MAX_SEARCHED_HEADS).find_map(candidate)).collect()
    }

    /// Notes that this node asks `owner` for the job `head`.
    pub fn ask(&mut self, now: Moment, owner: NodeId, head: Head) {
        self.ignored.retain(|(_, _, until)| *until > now);
        self.request = Some((owner, head, now + ANSWER_TIMEOUT));
    }

    /// The owner and the lane for which the free capacity waits.
    pub fn awaited(&self) -> Option<(NodeId, &Lane)> {
        self.request.as_ref().map(|(owner, head, _)| (*owner, &head.ticket.lane))
    }

    /// Ends the request. If the owner has offered nothing although the job still waits, its lane is left out until
    /// `retry_at`: the job avoids this node.
    pub fn handle_answer(&mut self, owner: NodeId, has_offered: bool, retry_at: Moment) {
        if let Some((_, head, _)) = self.request.take_if(|(asked, ..)| *asked == owner)
            && !has_offered
            && self.heads_of(owner).contains(&head)
        {
            self.ignored.push((owner, Some(head.ticket.lane), retry_at));
        }
    }

    /// When the answer to the request is overdue.
    pub fn poll_timeout(&self) -> Option<Moment> {
        self.request.as_ref().map(|(.., until)| *until)
    }

    /// Ends a request that got no answer in time. Returns whether there was one.
    pub fn handle_timeout(&mut self, now: Moment) -> bool {
        let Some((owner, ..)) = self.request.take_if(|(.., until)| *until <= now) else { return false };
        self.ignored.push((owner, None, now + SILENT_OWNER_DELAY));
        self.no_request_until = Some(now + RETRY_DELAY);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    use flockwork_model::sharing::Ticket;

    fn lane(person: &str, urgent: bool, preemptible: bool) -> Lane {
        Lane { person: person.to_owned(), urgent, preemptible }
    }

    /// The positions of the jobs in their order. A person with a longer name has used more.
    fn order(jobs: &[(Lane, i64)]) -> Vec<u128> {
        let own = (0..).zip(jobs).map(|(at, (lane, rank))| Candidate {
            source: Source::Own(ObjectId(at)),
            lane,
            rank: *rank,
        });
        let mut candidates: Vec<_> = own.collect();
        sort(&mut candidates, 0, |person| person.len() as u64);
        candidates.iter().filter_map(|it| if let Source::Own(job) = it.source { Some(job.0) } else { None }).collect()
    }

    #[test]
    fn urgent_jobs_come_first_then_the_least_use_and_preemptible_jobs_last() {
        let jobs = [
            (lane("", false, true), 0),
            (lane("ana", false, false), -900),
            (lane("bo", false, false), 50),
            (lane("carla", true, false), 99),
        ];
        assert_eq!(order(&jobs), [3, 2, 1, 0]);
    }

    #[test]
    fn old_job_passes_an_urgent_one_of_the_same_person() {
        assert_eq!(order(&[(lane("", true, false), 500), (lane("", false, false), 0)]), [1, 0]);
    }

    #[test]
    fn old_gossip_and_silent_owners_keep_no_capacity_idle() {
        let ticket = Ticket { rank: 5, ..Ticket::default() };
        let heads = [Head { ticket, ..Head::default() }];
        let (now, mut owners) = (Moment::from_start(Duration::ZERO), OtherOwners::default());
        owners.handle_heads(NodeId(1), (Generation(1), 2), &[]);
        owners.handle_heads(NodeId(1), (Generation(1), 1), &heads);
        assert_eq!(owners.candidates(now, |_, _| true), []);
        owners.handle_heads(NodeId(1), (Generation(2), 1), &heads);
        assert_eq!(owners.candidates(now, |_, _| true).len(), 1);
        owners.ask(now, NodeId(1), heads[0].clone());
        assert!(owners.handle_timeout(now + ANSWER_TIMEOUT));
        assert_eq!((owners.awaited(), owners.candidates(now + RETRY_DELAY * 2, |_, _| true).len()), (None, 0));
    }
}
