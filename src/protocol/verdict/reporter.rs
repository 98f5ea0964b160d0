//! `Reporter` times the waits of this node, and writes its sync report.
//!
//! - A wait is a problem after [`PROBLEM_AFTER`] without progress. A busy node always waits, but makes progress.
//! - Partitions that begin to differ just after a change of the ring count at once, because their records must move.
//! - A pause of this process does not count as waiting.
//! - A change of only the numbers is reported at a limited rate.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flockwork_model::config::Timing;
use flockwork_model::id::{Generation, NodeId, ObjectId, Partition};
use flockwork_model::member::Fingerprint;
use flockwork_model::scale::Scale;
use flockwork_model::stored::RepairBacklog;
use flockwork_model::sync_report::{Defects, MAX_NAMED_MEMBERS, Problem, ProblemKind, SyncReport};
use flockwork_model::time::Moment;

const PROBLEM_AFTER: Duration = Duration::from_secs(5);
/// The shortest time without progress after which a wait is stuck.
const STUCK_AFTER: Duration = Duration::from_secs(30);
/// A wait is not stuck before so many routine comparisons have had their chance.
const STUCK_AFTER_COMPARISONS: u32 = 4;
/// A longer time between two observations, in gossip intervals, is a pause of this process.
const MAX_STEP_INTERVALS: u32 = 4;
/// The shortest time between two reports of a small cluster that differ only in their numbers.
const NUMBERS_INTERVAL: Duration = Duration::from_secs(1);

/// An event for which this node waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Wait {
    Commit,
    Start,
    PushAnswer(NodeId),
    ComparisonAnswer(NodeId),
    SameRing(NodeId),
    EqualCopies,
}

impl Wait {
    fn kind(self) -> ProblemKind {
        match self {
            Self::Commit => ProblemKind::Commit,
            Self::Start => ProblemKind::Start,
            Self::PushAnswer(_) | Self::ComparisonAnswer(_) => ProblemKind::Unanswered,
            Self::SameRing(_) => ProblemKind::Ring,
            Self::EqualCopies => ProblemKind::Copies,
        }
    }

    /// The member that owes an answer.
    pub(crate) fn debtor(self) -> Option<NodeId> {
        self.member().filter(|_| self.kind() == ProblemKind::Unanswered)
    }

    fn member(self) -> Option<NodeId> {
        match self {
            Self::PushAnswer(member) | Self::ComparisonAnswer(member) | Self::SameRing(member) => Some(member),
            Self::Commit | Self::Start | Self::EqualCopies => None,
        }
    }
}

/// The state of this node at one moment.
#[derive(Debug, Clone, Default)]
pub(crate) struct Observation {
    pub(crate) ring: Fingerprint,
    pub(crate) live_members: usize,
    pub(crate) records: usize,
    /// The number of commits that have ended.
    pub(crate) commits: u64,
    /// Each wait with a number that changes whenever the wait makes progress.
    pub(crate) waits: Vec<(Wait, u64)>,
    pub(crate) defects: Defects,
    pub(crate) backlog: RepairBacklog,
    pub(crate) is_stopping: bool,
    /// The partitions that are behind or have misplaced copies, each with the first of those copies.
    pub(crate) differing: BTreeMap<Partition, Option<ObjectId>>,
    /// Those of them that differ only in large pieces which are arriving.
    pub(crate) awaiting_pieces: BTreeSet<Partition>,
}

#[derive(Debug)]
pub(super) struct Reporter {
    max_step: Duration,
    stuck_after: Duration,
    observed_at: Moment,
    /// The time for which this process has run, without its pauses. The times below are read from it.
    uptime: Duration,
    ring: Fingerprint,
    ring_changed_at: Duration,
    /// Each wait with its latest progress, and the time of that progress.
    waits: BTreeMap<Wait, (u64, Duration)>,
    differences: BTreeMap<Partition, Difference>,
    report: SyncReport,
    next_numbers_at: Duration,
}

#[derive(Debug, Clone, Copy)]
struct Difference {
    first_misplaced: Option<ObjectId>,
    counts_from: Duration,
}

impl Reporter {
    pub(super) fn new(now: Moment, generation: Generation, timing: &Timing) -> Self {
        Self {
            max_step: timing.gossip_interval * MAX_STEP_INTERVALS,
            stuck_after: STUCK_AFTER.max(timing.compare_interval * STUCK_AFTER_COMPARISONS),
            observed_at: now,
            uptime: Duration::ZERO,
            ring: Fingerprint::default(),
            ring_changed_at: Duration::ZERO,
            waits: BTreeMap::new(),
            differences: BTreeMap::new(),
            report: SyncReport {
                generation,
                members: 1,
                records: 0,
                differing: 0,
                problem: None,
                defects: Defects::default(),
                backlog: RepairBacklog::default(),
                is_stopping: false,
            },
            next_numbers_at: Duration::ZERO,
        }
    }

    pub(super) fn report(&self) -> &SyncReport {
        &self.report
    }

    /// Returns whether the report has changed.
    pub(super) fn handle_observation(&mut self, now: Moment, observation: Observation) -> bool {
        let Observation {
            ring,
            live_members,
            records,
            commits,
            mut waits,
            defects,
            backlog,
            is_stopping,
            differing,
            awaiting_pieces,
        } = observation;
        self.uptime += now.since(self.observed_at).min(self.max_step);
        self.observed_at = now;
        if ring != self.ring {
            (self.ring, self.ring_changed_at, self.next_numbers_at) = (ring, self.uptime, self.uptime);
        }
        let differing = self.time_differences(differing);
        let unexplained = differing.difference(&awaiting_pieces).count() as u64;
        if unexplained > 0 {
            // The commit of a piece is no progress for other differences.
            let progress = if backlog.is_moving() { records as u64 } else { commits };
            waits.push((Wait::EqualCopies, progress + unexplained));
        }
        self.time_waits(waits);

        let scale = Scale(live_members);
        let mut problem = self.worst_problem(scale);
        if problem.is_none() && !differing.is_empty() {
            problem =
                Some(Problem { kind: ProblemKind::Copies, members: Vec::new(), is_stuck: false, awaits_pieces: true });
        }
        let report = SyncReport {
            generation: self.report.generation,
            members: live_members as u32,
            records: records as u64,
            differing: differing.len() as u32,
            problem,
            defects,
            backlog,
            is_stopping,
        };
        let is_due = report.problem != self.report.problem
            || report.defects != self.report.defects
            || report.is_stopping != self.report.is_stopping
            || report != self.report && self.next_numbers_at <= self.uptime;
        if is_due {
            self.report = report;
            self.next_numbers_at = self.uptime + scale.pace(NUMBERS_INTERVAL);
        }
        is_due
    }

    /// Returns the differing partitions that count.
    fn time_differences(&mut self, differing: BTreeMap<Partition, Option<ObjectId>>) -> BTreeSet<Partition> {
        let now = self.uptime;
        let counts_from = if now < self.ring_changed_at + PROBLEM_AFTER { now } else { now + PROBLEM_AFTER };
        let before = std::mem::take(&mut self.differences);
        for (partition, first_misplaced) in differing {
            // An executor of a large array always has some misplaced copies, but each one only for a moment.
            let lasts = |known: &&Difference| known.counts_from <= now || known.first_misplaced == first_misplaced;
            let known = before.get(&partition).filter(lasts);
            let counts_from = known.map_or(counts_from, |known| known.counts_from.min(counts_from));
            self.differences.insert(partition, Difference { first_misplaced, counts_from });
        }
        let counted = self.differences.iter().filter(|(_, difference)| difference.counts_from <= now);
        counted.map(|(partition, _)| *partition).collect()
    }

    fn time_waits(&mut self, waits: Vec<(Wait, u64)>) {
        let before = std::mem::take(&mut self.waits);
        for (wait, progress) in waits {
            let unchanged = before.get(&wait).filter(|(known, _)| *known == progress);
            self.waits.insert(wait, unchanged.copied().unwrap_or((progress, self.uptime)));
        }
    }

    fn worst_problem(&self, scale: Scale) -> Option<Problem> {
        let mut problems = Vec::new();
        for (wait, (_, since)) in &self.waits {
            let waited = self.uptime - *since;
            // The differences have had their own delay.
            if waited >= scale.for_comparisons(PROBLEM_AFTER) || *wait == Wait::EqualCopies {
                problems.push((*wait, waited >= scale.round(self.stuck_after)));
            }
        }
        let (worst, is_stuck) = *problems.iter().min_by_key(|(wait, is_stuck)| (!is_stuck, wait.kind()))?;
        let of_kind = problems.iter().filter(|(wait, _)| wait.kind() == worst.kind());
        let members: BTreeSet<NodeId> = of_kind.filter_map(|(wait, _)| wait.member()).collect();
        Some(Problem {
            kind: worst.kind(),
            members: members.into_iter().take(MAX_NAMED_MEMBERS).collect(),
            is_stuck,
            awaits_pieces: false,
        })
    }
}

#[cfg(test)]
mod tests {
    use flockwork_model::config::Profile;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn settled() -> Reporter {
        let mut reporter = Reporter::new(Moment::START, Generation(1), &Timing::of(Profile::Lan));
        observe(&mut reporter, 10, |_| Observation::default());
        reporter
    }

    /// Observes once a second. Returns the kind of the last problem, and whether it is stuck.
    fn observe(reporter: &mut Reporter, seconds: u64, at: impl Fn(u64) -> Observation) -> Option<(ProblemKind, bool)> {
        for second in 0..seconds {
            reporter.handle_observation(reporter.observed_at + SECOND, at(second));
        }
        reporter.report().problem.as_ref().map(|problem| (problem.kind, problem.is_stuck))
    }

    fn pushing(answers: u64) -> Observation {
        Observation { waits: vec![(Wait::PushAnswer(NodeId(2)), answers)], ..Observation::default() }
    }

    fn misplaced(job: u64) -> Observation {
        let differing = BTreeMap::from([(Partition(1), Some(ObjectId(job.into())))]);
        Observation { differing, commits: job, ..Observation::default() }
    }

    #[test]
    fn wait_without_progress_becomes_a_problem_and_then_stuck() {
        let mut reporter = settled();
        assert_eq!(observe(&mut reporter, 5, |_| pushing(0)), None);
        assert_eq!(observe(&mut reporter, 25, |_| pushing(0)), Some((ProblemKind::Unanswered, false)));
        assert_eq!(observe(&mut reporter, 1, |_| pushing(0)), Some((ProblemKind::Unanswered, true)));
        assert_eq!(observe(&mut reporter, 1, |_| pushing(1)), None);
    }

    #[test]
    fn busy_node_has_no_problem() {
        assert_eq!(observe(&mut settled(), 100, pushing), None);
        assert_eq!(observe(&mut settled(), 100, misplaced), None);
    }

    #[test]
    fn copies_count_at_once_after_a_ring_change_and_are_stuck_only_when_they_stop_moving() {
        let mut reporter = settled();
        let moving = |job| Observation { ring: Fingerprint(1), ..misplaced(job) };
        assert_eq!(observe(&mut reporter, 1, moving), Some((ProblemKind::Copies, false)));
        assert_eq!(observe(&mut reporter, 100, moving), Some((ProblemKind::Copies, false)));
        assert_eq!(observe(&mut reporter, 31, |_| moving(100)), Some((ProblemKind::Copies, true)));
    }

    #[test]
    fn arriving_pieces_excuse_only_their_own_partitions() {
        let repairing = |partition, commits| {
            let awaiting_pieces = BTreeSet::from([Partition(partition)]);
            let mut observation = Observation { awaiting_pieces, commits, ..misplaced(1) };
            observation.backlog.due_bytes = 1;
            observation
        };
        assert_eq!(observe(&mut settled(), 100, |_| repairing(1, 0)), Some((ProblemKind::Copies, false)));
        assert_eq!(observe(&mut settled(), 100, |second| repairing(2, second)), Some((ProblemKind::Copies, true)));
    }

    #[test]
    fn own_pause_blames_no_member() {
        let mut reporter = settled();
        observe(&mut reporter, 1, |_| pushing(0));
        reporter.handle_observation(reporter.observed_at + SECOND * 600, pushing(0));
        assert_eq!(reporter.report().problem, None);
    }

    #[test]
    fn idle_node_has_nothing_new_to_gossip() {
        let mut reporter = settled();
        assert!(!(0..100).any(|_| reporter.handle_observation(reporter.observed_at + SECOND, Observation::default())));
    }
}
