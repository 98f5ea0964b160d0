//! `PathChecks` finds the members that answer probes although no path carries their records.
//!
//! 1. A member that owes an answer and makes no progress gets a large message in each round, and sends it back.
//! 2. If none comes back in [`PATH_CHECK_ROUNDS`] rounds, this node *ignores* the probes and the gossip of the member.
//! 3. The node reports that. All other nodes then check their own paths to the member.
//! 4. The member counts again when its answers arrive.
//!
//! Ignoring turns a half broken network into a plain network partition, for which the protocol has all rules. So it needs
//! no vote, and cannot break a promise. A mistake costs little: records still pass, and one other member that has a
//! path keeps the member alive through indirect probes.
//!
//! Rounds are counted, and not seconds, so a pause of this process is no evidence.

use std::collections::{BTreeMap, BTreeSet};

use flockwork_model::config::Timing;
use flockwork_model::id::{Generation, NodeId};
use flockwork_model::member::{ClusterView, Member, MemberState};
use flockwork_model::scale::Scale;
use flockwork_model::time::Moment;
use flockwork_model::timeouts::{self, PATH_CHECK_ROUNDS};

use super::probation::Probation;
use crate::sabotage::{Bug, Sabotage};
use crate::verdict::Wait;

/// Replaces [`PATH_CHECK_ROUNDS`] for a member that another node already ignores.
const FAILED_ROUNDS_IF_REPORTED: u32 = 4;
/// The same while other messages of the member arrive. One of the two nodes is probably overloaded then.
const FAILED_ROUNDS_IF_HEARD: u32 = 40;
/// For how many rounds a check that has passed is not repeated.
const VALID_ROUNDS: u32 = 6;
/// An ignored member loses its proofs after so many rounds without an answer.
const MAX_GAP_ROUNDS: u32 = 3;
/// An ignored member whose probes have not arrived for so many rounds is simply out of reach.
const SILENT_ROUNDS: u32 = 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Idle,
    Checking,
    Passed,
    Ignored {
        /// A later start of the member gets a new check.
        generation: Generation,
        proofs: u32,
        silent_rounds: u32,
    },
}

#[derive(Debug)]
struct Check {
    stage: Stage,
    /// The rounds since the stage began, or since the last answer.
    rounds: u32,
    /// The value of `rounds` at the last message of any kind.
    heard_in_round: u32,
    probation: Probation,
}

impl Check {
    fn enter(&mut self, stage: Stage) {
        (self.stage, self.rounds, self.heard_in_round) = (stage, 0, 0);
    }
}

#[derive(Debug, Default)]
pub(crate) struct PathChecks {
    checks: BTreeMap<NodeId, Check>,
    /// The waits of this node in the last round, each with its progress.
    waits: BTreeSet<(Wait, u64)>,
    round_began_at: Moment,
}

impl PathChecks {
    pub(crate) fn is_round_due(&self, now: Moment, timing: &Timing, scale: Scale) -> bool {
        now.since(self.round_began_at) >= timeouts::path_check_round(timing, scale)
    }

    /// Returns the members that get a large message now. A failed check casts doubt on those in `reported`.
    pub(crate) fn begin_round(
        &mut self,
        now: Moment,
        view: &ClusterView,
        waits: &[(Wait, u64)],
        reported: &BTreeSet<NodeId>,
        sabotage: Sabotage,
    ) -> Vec<NodeId> {
        let before = std::mem::replace(&mut self.waits, waits.iter().copied().collect());
        let stalled = self.waits.intersection(&before).filter_map(|(wait, _)| wait.debtor());
        for node in stalled.chain(reported.iter().copied()) {
            let idle = Check { stage: Stage::Idle, rounds: 0, heard_in_round: 0, probation: Probation::default() };
            let check = self.checks.entry(node).or_insert(idle);
            if check.stage == Stage::Idle {
                check.enter(Stage::Checking);
            }
        }
        self.checks.retain(|node, _| view.get(node).is_some_and(can_be_checked));

        let last_round = std::mem::replace(&mut self.round_began_at, now);
        let mut asked = Vec::new();
        for (node, check) in &mut self.checks {
            let member = &view[node];
            // A member that refutes one suspicion after another may be suspect at the start of each round.
            let seems_alive = member.state == MemberState::Alive || member.is_live() && member.since > last_round;
            let limit = if reported.contains(node) { FAILED_ROUNDS_IF_REPORTED } else { PATH_CHECK_ROUNDS };
            match &mut check.stage {
                Stage::Idle => continue,
                Stage::Passed if check.rounds >= VALID_ROUNDS => check.enter(Stage::Idle),
                Stage::Passed => {}
                Stage::Checking if !seems_alive => continue,
                Stage::Checking => {
                    let has_failed = check.rounds >= FAILED_ROUNDS_IF_HEARD.min(check.heard_in_round + limit);
                    if has_failed && !sabotage.has(Bug::TrustProbesAlone) {
                        check.probation.handle_failure(now);
                        check.enter(Stage::Ignored { generation: member.info.generation, proofs: 0, silent_rounds: 0 });
                    }
                    asked.push(*node);
                }
                Stage::Ignored { .. } if sabotage.has(Bug::ReturnWithoutProof) && check.rounds > PATH_CHECK_ROUNDS => {
                    check.enter(Stage::Idle);
                }
                Stage::Ignored { silent_rounds, .. } => {
                    *silent_rounds += 1;
                    asked.push(*node);
                }
            }
            check.rounds += 1;
        }
        asked
    }

    pub(crate) fn handle_message(&mut self, from: NodeId) {
        if let Some(check) = self.checks.get_mut(&from) {
            check.heard_in_round = check.rounds;
        }
    }

    pub(crate) fn handle_answer(&mut self, now: Moment, from: NodeId) {
        let Some(check) = self.checks.get_mut(&from) else { return };
        if let Stage::Ignored { proofs, .. } = &mut check.stage {
            *proofs = if std::mem::take(&mut check.rounds) > MAX_GAP_ROUNDS { 1 } else { *proofs + 1 };
            if *proofs < check.probation.factor() {
                return;
            }
            check.probation.handle_recovery(now);
        }
        check.enter(Stage::Passed);
    }

    /// Returns whether a probe from this start of a member counts.
    pub(crate) fn admit_probe(&mut self, from: NodeId, start: Generation) -> bool {
        let Some(check) = self.checks.get_mut(&from) else { return true };
        let Stage::Ignored { generation, silent_rounds, .. } = &mut check.stage else { return true };
        if start > *generation {
            check.enter(Stage::Checking);
            return true;
        }
        *silent_rounds = 0;
        false
    }

    pub(crate) fn ignored(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.ignored_and_heard_within(u32::MAX)
    }

    /// The ignored members whose probes still arrive.
    pub(crate) fn without_path(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.ignored_and_heard_within(SILENT_ROUNDS)
    }

    fn ignored_and_heard_within(&self, rounds: u32) -> impl Iterator<Item = NodeId> + '_ {
        let is_heard = move |stage| matches!(stage, Stage::Ignored { silent_rounds, .. } if silent_rounds <= rounds);
        self.checks.iter().filter(move |(_, check)| is_heard(check.stage)).map(|(node, _)| *node)
    }
}

fn can_be_checked(member: &Member) -> bool {
    member.state != MemberState::Left
}

#[cfg(test)]
mod tests {
    use flockwork_model::member::NodeInfo;

    use super::*;

    const OTHER: NodeId = NodeId(2);

    struct Node {
        checks: PathChecks,
        view: ClusterView,
        waits: Vec<(Wait, u64)>,
        reported: BTreeSet<NodeId>,
    }

    impl Node {
        fn waiting_for(state: MemberState) -> Self {
            let member = Member { info: NodeInfo::sample(2), state, since: Moment::START };
            let (view, waits) = ([(OTHER, member)].into(), vec![(Wait::PushAnswer(OTHER), 0)]);
            Self { checks: PathChecks::default(), view, waits, reported: BTreeSet::new() }
        }

        /// Returns the number of large messages.
        fn run(&mut self, rounds: u32, is_answered: bool) -> usize {
            let mut messages = 0;
            for _ in 0..rounds {
                let now = self.checks.round_began_at + timeouts::MIN_PATH_CHECK_ROUND;
                for node in self.checks.begin_round(now, &self.view, &self.waits, &self.reported, Sabotage::default()) {
                    messages += 1;
                    if is_answered {
                        self.checks.handle_answer(now, node);
                    }
                }
            }
            messages
        }

        fn admits(&mut self) -> bool {
            self.checks.admit_probe(OTHER, self.view[&OTHER].info.generation)
        }
    }

    #[test]
    fn member_is_ignored_until_it_answers_and_a_relapse_doubles_the_proof() {
        let mut node = Node::waiting_for(MemberState::Alive);
        for proofs in [1, 2, 4] {
            node.run(PATH_CHECK_ROUNDS, false);
            assert!(node.admits());
            node.run(100, false);
            assert_eq!(node.checks.without_path().count(), 0, "no probe has arrived");
            node.run(proofs - 1, true);
            assert!(!node.admits() && node.checks.without_path().eq([OTHER]));
            node.run(1, true);
            assert!(node.admits());
        }
    }

    #[test]
    fn member_that_only_works_slowly_is_checked_seldom() {
        let mut node = Node::waiting_for(MemberState::Alive);
        assert_eq!(node.run(80, true), 10);
        assert!(node.admits());
    }

    #[test]
    fn other_messages_extend_a_check() {
        let mut node = Node::waiting_for(MemberState::Alive);
        for _ in 0..FAILED_ROUNDS_IF_HEARD + 2 {
            assert!(node.admits());
            node.checks.handle_message(OTHER);
            node.run(1, false);
        }
        assert!(!node.admits());
    }

    #[test]
    fn down_members_are_not_checked() {
        assert_eq!(Node::waiting_for(MemberState::Down).run(100, false), 0);
    }

    #[test]
    fn member_that_is_declared_down_in_the_last_round_fails_no_check() {
        let mut node = Node::waiting_for(MemberState::Alive);
        node.run(PATH_CHECK_ROUNDS + 1, false);
        let member = node.view.get_mut(&OTHER).unwrap();
        member.state = MemberState::Down;
        member.since = node.checks.round_began_at + timeouts::MIN_PATH_CHECK_ROUND;
        node.run(1, false);
        assert_eq!(node.checks.without_path().count(), 0);
    }

    #[test]
    fn report_begins_a_shorter_check_and_a_restart_a_new_one() {
        let mut node = Node { waits: Vec::new(), ..Node::waiting_for(MemberState::Alive) };
        assert_eq!(node.run(100, false), 0);
        node.reported.insert(OTHER);
        node.run(FAILED_ROUNDS_IF_REPORTED + 1, false);
        assert!(!node.admits());
        assert!(node.checks.admit_probe(OTHER, Generation(u64::MAX)));
    }
}
