//! `PieceRepair` decides when a replica copies the large pieces for which no client and no job waits.
//!
//! The first row that applies to a partition counts:
//!
//! | the partition | its missing pieces |
//! |---|---|
//! | has fewer than two complete copies in reach, or a draining node hands it off | [`RepairPace::Urgent`] |
//! | is handed off by another node that stays | [`RepairPace::Relaxed`] |
//! | has a copy on a member that stops or starts, or has been absent for less than [`deferral`] and was not replaced | wait |
//! | any other | [`RepairPace::Relaxed`] |
//!
//! Records are repaired without this delay. So nodes gossip a [`RepairBacklog`], which says whose copies are incomplete.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flockwork_model::blob::{BlobFetchResult, BlobId, BlobRef};
use flockwork_model::config::Timing;
use flockwork_model::file::PIECE_BYTES;
use flockwork_model::id::{NodeId, Partition};
use flockwork_model::member::{ClusterView, Member, Status};
use flockwork_model::stored::{RepairBacklog, RepairPace};
use flockwork_model::sync_report::SyncReport;
use flockwork_model::time::Moment;

use crate::cluster::successors::is_replaced;
use crate::ring::Ring;

/// With so many complete copies, a piece outlasts the next failure.
pub(crate) const SAFE_COPIES: usize = 2;

/// One piece travels while the one before it is written.
const MAX_OPEN_BYTES: u64 = 2 * PIECE_BYTES as u64;
const MAX_OPEN_FETCHES: usize = 8;

/// The estimate of the remaining time follows about this much of the past.
const RATE_WINDOW: Duration = Duration::from_mins(1);

/// How long pieces with [`SAFE_COPIES`] wait for an absent member. This outlasts a reboot.
pub(crate) fn deferral(timing: &Timing) -> Duration {
    (timing.repair_after * 10).min(Duration::from_mins(10))
}

/// The cluster as this node sees it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Surroundings<'a> {
    pub(crate) now: Moment,
    pub(crate) ring: &'a Ring,
    pub(crate) view: &'a ClusterView,
    /// See [`deferral`].
    pub(crate) deferral: Duration,
}

enum Decision {
    Copy(RepairPace),
    WaitUntil(Moment),
}

/// Why the copies of a partition differ. If there are several causes, the last one counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DifferenceCause {
    /// Pieces wait for the return of a member.
    DeferredPieces,
    /// Pieces are arriving.
    MovingPieces,
    Unexplained,
}

#[derive(Debug, Default)]
pub(crate) struct PieceRepair {
    own_backlog: RepairBacklog,
    /// The backlogs of the other members, unless they are empty.
    backlogs: BTreeMap<NodeId, RepairBacklog>,
    stopping: BTreeSet<NodeId>,
    /// The nodes that drop their copies of a partition as soon as this node has the pieces.
    handoffs: BTreeMap<Partition, BTreeSet<NodeId>>,
    /// The partitions to copy. The last one has its turn.
    due: Vec<(RepairPace, Partition)>,
    open: BTreeMap<BlobId, u64>,
    has_failed: bool,
    /// The bytes that have arrived since a moment.
    arrived: Option<(Moment, u64)>,
}

impl PieceRepair {
    pub(crate) fn handle_reports<'a>(&mut self, reports: impl Iterator<Item = (NodeId, &'a SyncReport)>) {
        self.backlogs.clear();
        self.stopping.clear();
        for (node, report) in reports {
            if report.backlog != RepairBacklog::default() {
                self.backlogs.insert(node, report.backlog.clone());
            }
            if report.is_stopping {
                self.stopping.insert(node);
            }
        }
    }

    /// Notes that `from`, which is no replica of the partition, has pushed the record of a missing piece.
    pub(crate) fn handle_handoff(&mut self, from: NodeId, partition: Partition) {
        self.handoffs.entry(partition).or_default().insert(from);
    }

    /// Whether another member reports that it lacks pieces of the partition.
    pub(crate) fn is_incomplete(&self, node: NodeId, partition: Partition) -> bool {
        self.backlogs.get(&node).is_some_and(|backlog| backlog.concerns(partition))
    }

    /// Returns why replicas of the partition lack pieces.
    pub(crate) fn cause_of_missing_pieces(&self, ring: &Ring, partition: Partition) -> DifferenceCause {
        let cause = |backlog: &RepairBacklog| match backlog.due_bytes {
            0 => DifferenceCause::DeferredPieces,
            _ if backlog.is_moving() => DifferenceCause::MovingPieces,
            _ => DifferenceCause::Unexplained,
        };
        let others = ring.other_replicas(partition).filter_map(|node| self.backlogs.get(&node));
        let concerned = others.chain([&self.own_backlog]).filter(|backlog| backlog.concerns(partition));
        concerned.map(cause).max().unwrap_or(DifferenceCause::Unexplained)
    }

    /// The number of other replicas that have all pieces of the partition.
    pub(crate) fn complete_copies(&self, ring: &Ring, partition: Partition) -> usize {
        let is_complete = |node: &NodeId| ring.should_keep(*node, partition) && !self.is_incomplete(*node, partition);
        ring.other_replicas(partition).filter(is_complete).count()
    }

    /// Decides anew about all partitions, given their `missing` bytes. Returns the backlog of this node.
    pub(crate) fn review(&mut self, around: Surroundings<'_>, missing: &BTreeMap<Partition, u64>) -> RepairBacklog {
        self.handoffs.retain(|partition, nodes| {
            let replicas = around.ring.active_replicas(*partition);
            nodes.retain(|node| !replicas.contains(node) && around.view.get(node).is_some_and(Member::is_live));
            missing.contains_key(partition)
        });
        self.due.clear();
        let mut backlog = RepairBacklog::default();
        let expected = if missing.is_empty() { Vec::new() } else { self.expected_members(around) };
        // A misplaced copy is handed off without its piece.
        for (partition, bytes) in missing.iter().filter(|(partition, _)| around.ring.is_replica(**partition)) {
            backlog.add_partition(*partition);
            match self.decide(around, &expected, *partition) {
                Decision::Copy(pace) => {
                    self.due.push((pace, *partition));
                    backlog.due_bytes += bytes;
                }
                Decision::WaitUntil(until) => {
                    backlog.deferred_bytes += bytes;
                    backlog.deferred_minutes =
                        backlog.deferred_minutes.max(until.since(around.now).as_secs().div_ceil(60));
                }
            }
        }
        self.due.sort_unstable_by_key(|entry| Reverse(*entry));
        self.has_failed &= backlog.due_bytes > 0;
        backlog.is_stalled = self.has_failed;
        backlog.seconds_left = self.estimate_seconds(around.now, backlog.due_bytes);
        self.own_backlog.clone_from(&backlog);
        backlog
    }

    /// The members that should soon serve again with their disks, each with the end of the wait for it.
    fn expected_members<'a>(&self, around: Surroundings<'a>) -> Vec<(&'a Member, Moment)> {
        let mut expected = Vec::new();
        for member in around.view.values().filter(|member| !around.ring.is_part_time(member.info.node)) {
            if is_replaced(around.view, member.info.node) {
                continue;
            }
            if !member.is_live() {
                expected.push((member, member.since + around.deferral));
            } else if member.info.status.is_starting() || self.stopping.contains(&member.info.node) {
                expected.push((member, around.now + around.deferral));
            }
        }
        expected
    }

    fn decide(&self, around: Surroundings<'_>, expected: &[(&Member, Moment)], partition: Partition) -> Decision {
        let givers = self.handoffs.get(&partition).into_iter().flatten().filter(|node| !self.stopping.contains(node));
        let givers: Vec<&Member> = givers.filter_map(|node| around.view.get(node)).collect();
        let is_drained = givers.iter().any(|member| member.info.status == Status::Draining);
        if is_drained || self.complete_copies(around.ring, partition) + givers.len() < SAFE_COPIES {
            return Decision::Copy(RepairPace::Urgent);
        }
        let holders = expected.iter().filter(|(member, _)| member.info.held_partitions.contains(partition));
        match holders.map(|(_, until)| *until).max() {
            Some(until) if until > around.now && givers.is_empty() => Decision::WaitUntil(until),
            Some(_) | None => Decision::Copy(RepairPace::Relaxed),
        }
    }

    fn estimate_seconds(&mut self, now: Moment, due_bytes: u64) -> Option<u64> {
        if due_bytes == 0 || self.has_failed {
            self.arrived = None;
            return None;
        }
        let (since, bytes) = *self.arrived.get_or_insert((now, 0));
        let elapsed = now.since(since);
        if elapsed > RATE_WINDOW * 2 {
            self.arrived = Some((now - elapsed / 2, bytes / 2));
        }
        (bytes > 0).then(|| (elapsed.as_secs_f64() * due_bytes as f64 / bytes as f64).ceil() as u64)
    }

    /// Returns the next piece to fetch, and from which node. `next_in` returns both for a partition.
    pub(crate) fn poll_fetch(
        &mut self,
        mut next_in: impl FnMut(Partition) -> Option<(NodeId, BlobRef)>,
    ) -> Option<(NodeId, BlobRef, RepairPace)> {
        while self.open.len() < MAX_OPEN_FETCHES && self.open.values().sum::<u64>() < MAX_OPEN_BYTES {
            let (pace, partition) = *self.due.last()?;
            if let Some((from, piece)) = next_in(partition) {
                self.open.insert(piece.id, piece.size);
                return Some((from, piece, pace));
            }
            self.due.pop();
        }
        None
    }

    pub(crate) fn handle_fetched(&mut self, id: BlobId, result: &BlobFetchResult) {
        let Some(size) = self.open.remove(&id) else { return };
        if let BlobFetchResult::Found(_) = result {
            self.has_failed = false;
            if let Some((_, bytes)) = &mut self.arrived {
                *bytes += size;
            }
        }
    }

    /// Notes that all candidates were asked for a piece in vain.
    pub(crate) fn handle_failed_search(&mut self) {
        self.has_failed |= self.open.is_empty();
    }
}
