//! `Peer` connects [`ClusterClock`] and [`OldDisk`] with its members and its records.

use std::collections::BTreeSet;
use std::time::Duration;

use flockwork_model::attempt::LostMark;
use flockwork_model::config::Config;
use flockwork_model::features::STORAGE_LEVEL;
use flockwork_model::id::{Actor, NodeId, ObjectId};
use flockwork_model::job::Update;
use flockwork_model::kind::Kind;
use flockwork_model::member::NodeInfo;
use flockwork_model::sequence_numbers::SequenceNumbers;
use flockwork_model::time::Now;
use flockwork_model::wire::Message;

use super::{ClusterEvent, Peer};
use crate::cluster::clock::{ClusterClock, TOLERANCE, distance};
use crate::copies::old_disk::{OldDisk, Step};
use crate::records::Records;
use crate::sabotage::Bug;

/// How long a doubt about the time lasts at least, also with a shorter retention.
const MIN_PATIENCE: Duration = Duration::from_hours(24);

impl Peer {
    /// Handles by how many milliseconds the clocks of other members are ahead of this node's.
    pub fn handle_clock_skews(&mut self, now: Now, skews: impl IntoIterator<Item = i64>) {
        let is_first = self.clock.handle_skews(now, skews) && now.moment.since(self.started) < Duration::from_mins(1);
        let agreed = self.clock.corrected(now).wall;
        if !is_first || agreed == now.wall {
            return;
        }
        // The ages of the stored jobs, from which delays and time limits count, came from the wrong clock.
        for job in self.records.open().iter().copied().collect::<Vec<_>>() {
            let Some(held) = self.records.get(job) else { continue };
            let since = if agreed < now.wall {
                (held.known_since + now.wall.since(agreed)).min(self.started.max(held.known_since))
            } else if held.summary.is_task() {
                continue;
            } else {
                held.known_since.min(now.moment - agreed.since(held.record().submission.submitted_at))
            };
            self.records.set_known_since(job, since);
            self.jobs_to_reconcile.insert(job);
        }
    }

    /// Sets by how many milliseconds the clock of this node is ahead of the median clock of the members.
    pub fn set_clock_lead(&mut self, ms: i64) {
        self.clock.set_lead(ms);
    }

    /// By how much ages that come from the wall clock may be too high.
    pub fn doubted_time(&self, now: Now) -> Duration {
        now.wall.since(self.clock.earliest(now))
    }

    /// Records that expire before this hour are deleted.
    pub(super) fn horizon(&self, now: Now) -> u32 {
        if self.sabotage.has(Bug::DropFilesAtStart) { now.wall } else { self.clock.earliest(now) }.hour()
    }

    /// Returns whether the clock must be saved.
    pub(super) fn update_clock(&mut self, now: Now) -> bool {
        // An old disk must still look old after a crash.
        self.old_disk.is_none() && self.clock.update(now, self.membership.view().keys().copied())
    }

    pub(super) fn handle_horizon(&mut self, now: Now, from: NodeId, hour: u32) {
        if self.old_disk.is_none() {
            self.clock.handle_horizon(now, from, hour);
        }
    }

    pub(super) fn answer_old_disk(&mut self, now: Now, from: NodeId, round: u64, mut jobs: Vec<ObjectId>) {
        let is_old = |job| self.old_disk.as_ref().is_some_and(|own| own.unknown().contains(&job));
        jobs.retain(|job| self.records.get(*job).is_some() && !is_old(*job));
        // A new node has deleted nothing, whatever its clock says.
        let horizon = if self.clock.is_stranger() { 0 } else { self.horizon(now) };
        self.tell(from, Message::Known { round, horizon, jobs });
    }

    pub(super) fn handle_known(&mut self, from: NodeId, round: u64, horizon: u32, jobs: &[ObjectId]) {
        if let Some(old_disk) = &mut self.old_disk {
            old_disk.handle_known(from, round, horizon, jobs);
        }
    }

    pub(super) fn pause_if_expired(&mut self, now: Now, old_disk: &OldDisk, job: ObjectId) {
        let Some(record) = self.records.get(job).map(|held| held.record()) else { return };
        let retention = record.spec().ttl.unwrap_or(self.config.retention);
        if record.state().is_terminal() || record.stop.is_some() || !old_disk.may_have_expired(retention) {
            return;
        }
        let (at, hold) = (self.clock.agreed(now), Update { hold: Some(true), ..Update::default() });
        match record.kind() {
            Kind::Schedule => self.write(now, job, |record, dot| record.set_paused(dot, true, at)),
            Kind::Job | Kind::Array => self.write(now, job, |record, dot| record.update(dot, at, &hold)),
            Kind::Flow | Kind::QueueSetting | Kind::File => return,
        };
        let live = record.attempts.iter().filter(|(_, attempt)| attempt.is_live());
        let lost = live.map(|(claim, _)| (*claim, "only an old disk knows of it".to_owned())).collect();
        self.mark_lost(now, job, lost, LostMark::Firm);
        self.quarantine.note_paused(job);
    }

    /// Names the jobs from an old disk that still wait for a decision.
    pub(super) fn old_disk_warning(&self) -> Option<String> {
        let records = self.quarantine.paused().filter_map(|job| Some(self.records.get(job)?.record()));
        let paused = records.filter(|it| it.is_held() || it.is_paused() && it.stop.is_none());
        let ids: Vec<String> = paused.map(|record| record.shown_id()).take(10).collect();
        (!ids.is_empty()).then(|| {
            let (name, ids) = (&self.membership.me().name, ids.join(" "));
            format!(
                "the old disk of {name} has jobs that no other node knows, and that may have ended long ago. \
                     They are paused: resume or cancel {ids}"
            )
        })
    }

    /// Saves the members in any case, because the node's own entry has its clock.
    pub(super) fn save_clock(&mut self) {
        let members = self.unlisted_holders.save(self.members_to_save());
        self.storage_queue.save_members(members);
    }

    /// Continues the search for jobs that only this node's old disk has. Returns whether it has just ended.
    pub(super) fn search_old_disk(&mut self, now: Now) -> bool {
        let Some(mut old_disk) = self.old_disk.take() else { return false };
        let others =
            self.membership.view().values().filter(|member| member.is_live() && member.info.node != self.me.node);
        if others.clone().any(|member| member.info.feature_level < STORAGE_LEVEL) {
            return true;
        }
        match old_disk.poll(now.moment, &others.map(|member| member.info.node).collect::<Vec<_>>()) {
            Step::Wait => {}
            Step::Ask { nodes, round, jobs } => {
                for to in nodes {
                    let message = Message::AskKnown { round, jobs: jobs.clone() };
                    self.cluster_events.push_back(ClusterEvent::Send { to, message });
                }
            }
            Step::Done => {
                self.cluster_events.push_back(ClusterEvent::OldDiskSearched(Box::new(old_disk)));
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
