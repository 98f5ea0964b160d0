//! Checks during a replay that no job starves, and that no capacity idles without a reason.

use std::collections::BTreeMap;

use flockwork_model::bid::Bid;
use flockwork_model::id::ObjectId;

use super::central::Timeline;
use super::{NODES, Row};
use crate::network::short;
use crate::world::World;

/// The time for gossip, for a fault, and for the wait after a lost attempt, in seconds.
pub(super) const SLACK: u64 = 900;

#[derive(Debug, Default)]
pub(super) struct Checks {
    /// The job that is first in the order, and the time by which all jobs must have ended that ran when it became so.
    first: Option<(ObjectId, u64)>,
    /// Since when each job could have started on a node.
    could_start: BTreeMap<(ObjectId, usize), u64>,
}

impl Checks {
    pub(super) fn look(&mut self, world: &mut World, jobs: &[(ObjectId, &Row)]) {
        let (now, row_of) = (world.now.as_secs(), |job| jobs.iter().find(|(id, _)| *id == job).map(|(_, row)| *row));
        let mut nodes = vec![Timeline::default(); NODES];
        // Rank 0 keeps its capacity until the other ranks have ended.
        let awaiting = world.ledger.runs.iter().filter(|run| {
            run.rank.as_ref().is_some_and(|it| it.last_event.is_some())
                && world.ledger.runs_of(run.job).any(|other| other.claim == run.claim && other.ended.is_none())
        });
        for run in world.ledger.running().chain(awaiting) {
            nodes[run.node].0.extend(row_of(run.job).map(|row| (run.started.unwrap_or(world.now).as_secs(), row)));
        }
        let is_open = |job: &ObjectId| {
            (0..NODES).filter_map(|node| world.peer(node)).any(|peer| peer.records().open().contains(job))
        };
        let waits = |job: ObjectId| is_open(&job) && world.ledger.runs_of(job).all(|run| run.ended.is_some());
        let waiting: Vec<_> = jobs.iter().copied().filter(|(job, _)| waits(*job)).collect();
        // A job that has run may avoid nodes.
        let is_new = |job: ObjectId| world.ledger.runs_of(job).next().is_none();

        let before = std::mem::take(&mut self.could_start);
        for (node, timeline) in nodes.iter().enumerate() {
            let holder = bid_of(world, node).and_then(|bid| bid.holder);
            let promised = holder.filter(|job| waits(*job)).and_then(row_of).map(|row| timeline.fits_by(now, row.gpus));
            for (job, row) in
                waiting.iter().filter(|(job, row)| row.nodes == 1 && timeline.free_at(now) >= row.gpus && is_new(*job))
            {
                if holder == Some(*job) || promised.is_none_or(|time| now + row.limit < time) {
                    self.could_start.insert((*job, node), before.get(&(*job, node)).copied().unwrap_or(now));
                }
            }
        }
        // Between users, the order depends on their use.
        let first = waiting
            .first()
            .filter(|(job, first)| is_new(*job) && waiting.iter().all(|(_, row)| row.user == first.user));
        let all_ended = nodes.iter().map(|timeline| timeline.fits_by(now, super::GPUS)).max().unwrap_or(now);
        self.first = first.map(|(job, _)| self.first.filter(|(known, _)| known == job).unwrap_or((*job, all_ended)));

        if let Some((job, deadline)) = self.first {
            world.check("no job starves", now <= deadline + SLACK, || {
                format!("{} was due at {deadline} s", short(job.0))
            });
        }
        for ((job, node), since) in &self.could_start {
            let bid = bid_of(world, *node);

            world.check("no capacity idles without a reason", now <= since + SLACK, || {
                format!(
                    "{} has fitted on n{node} since {since} s: {:?}, {bid:?}, {:?}",
                    short(job.0),
                    row_of(*job),
                    nodes[*node]
                )
            });
        }
    }
}

pub(super) fn bid_of(world: &World, node: usize) -> Option<Bid> {
    world.peer(node)?.membership().me().load.sharing.as_ref()?.bid
}
