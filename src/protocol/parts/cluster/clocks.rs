//! `Cluster` knows by which time this node deletes, and whether its disk is older than the cluster.

use std::collections::BTreeSet;
use std::time::Duration;

use flockwork_model::config::Config;
use flockwork_model::id::{Actor, NodeId, ObjectId};
use flockwork_model::member::NodeInfo;
use flockwork_model::sequence_numbers::SequenceNumbers;
use flockwork_model::time::{Moment, Now};
use flockwork_model::wire::Message;

use super::{Cluster, ClusterEvent};
use crate::cluster::clock::{ClusterClock, TOLERANCE, distance};
use crate::copies::old_disk::{OldDisk, Step};
use crate::records::Records;
use crate::sabotage::Bug;

/// How long a doubt about the time lasts at least, also with a shorter retention.
const MIN_PATIENCE: Duration = Duration::from_hours(24);

impl Cluster {
    /// Sets by how many milliseconds the clock of this node is ahead of the median clock of the members.
    pub(crate) fn set_clock_lead(&mut self, ms: i64) {
        self.clock.set_lead(ms);
    }

    /// By how much ages that come from the wall clock may be too high.
    pub(crate) fn doubted_time(&self, now: Now) -> Duration {
        now.wall.since(self.clock.earliest(now))
    }

    /// Records that expire before this hour are deleted.
    pub(crate) fn horizon(&self, now: Now) -> u32 {
        if self.sabotage.has(Bug::DropFilesAtStart) { now.wall } else { self.clock.earliest(now) }.hour()
    }

    /// Whether this node may delete files whose time has passed.
    pub(crate) fn may_drop_files(&self, now: Moment) -> bool {
        let calm_since = self.ring.majority_since().unwrap_or(now).max(self.started);
        self.sabotage.has(Bug::DropFilesAtStart) || now.since(calm_since) >= self.config.file_retention / 2
    }

    /// Returns whether the clock must be saved.
    pub(crate) fn update_clock(&mut self, now: Now) -> bool {
        // An old disk must still look old after a crash.
        self.old_disk.is_none() && self.clock.update(now, self.membership.view().keys().copied())
    }

    pub(crate) fn handle_horizon(&mut self, now: Now, from: NodeId, hour: u32) {
        if self.old_disk.is_none() {
            self.clock.handle_horizon(now, from, hour);
        }
    }

    pub(crate) fn handle_known(&mut self, from: NodeId, round: u64, horizon: u32, jobs: &[ObjectId]) {
        if let Some(old_disk) = &mut self.old_disk {
            old_disk.handle_known(from, round, horizon, jobs);
        }
    }

    /// Continues the search for jobs that only this node's old disk has. Returns whether it has just ended.
    pub(crate) fn search_old_disk(&mut self, now: Now) -> bool {
        let Some(mut old_disk) = self.old_disk.take() else { return false };
        let others =
            self.membership.view().values().filter(|member| member.is_live() && member.info.node != self.me.node);
        match old_disk.poll(now.moment, &others.map(|member| member.info.node).collect::<Vec<_>>()) {
            Step::Wait => {}
            Step::Ask { nodes, round, jobs } => {
                for to in nodes {
                    let message = Message::AskKnown { round, jobs: jobs.clone() };
                    self.events.push_back(ClusterEvent::Send { to, message });
                }
            }
            Step::Done => {
                self.events.push_back(ClusterEvent::OldDiskSearched(Box::new(old_disk)));
                return true;
            }
        }
        self.old_disk = Some(old_disk);
        false
    }
}

/// Returns both state machines for a node that starts with these stored `members`.
pub(super) fn at_start(
    now: Now,
    me: Actor,
    config: &Config,
    has_seeds: bool,
    members: &[NodeInfo],
    records: &Records,
) -> (ClusterClock, Option<OldDisk>) {
    let saved = members.iter().find(|info| info.node == me.node).and_then(|own| own.load.sharing.as_ref()?.saved_clock);
    let others: BTreeSet<NodeId> = members.iter().map(|info| info.node).filter(|node| *node != me.node).collect();
    let old = saved.filter(|saved| distance(saved.trusted, now.wall) > TOLERANCE && (has_seeds || !others.is_empty()));
    let old_disk = old.map(|saved| {
        let (open, round) = (records.open().iter().copied().collect(), SequenceNumbers::of(me.generation).take());
        OldDisk::new(saved.trusted, open, round, now.moment + config.timing.join_grace)
    });
    (ClusterClock::new(now, saved, others, config.retention.max(MIN_PATIENCE), has_seeds), old_disk)
}
