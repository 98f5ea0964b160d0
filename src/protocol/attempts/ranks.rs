//! Decides what a node does about its rank of a round, and which outcome a round has.
//!
//! The rules are pure functions of the merged record, like those of [`lifecycle`](crate::lifecycle). The ranks
//! send each other no orders:
//!
//! 1. Rank 0 becomes ready when the owner has confirmed the claim. The other ranks follow when they see that.
//! 2. Each rank starts its pod when all are ready with the same checkpoint.
//! 3. Each rank writes its end. After any end but a success, all others stop their pods.
//! 4. Rank 0 reports the outcome when all ranks have ended. So a failure counts only if no node has vanished meanwhile.
//!
//! Rank 0 marks other ranks as lost, and these mark only rank 0. They wait as long as an owner does for any attempt.

use std::time::Duration;

use crate::absences::Absences;
use crate::lifecycle::PodState;
use flockwork_model::attempt::{Attempt, AttemptOutcome, Exit, Phase};
use flockwork_model::end_cause::EndCause;
use flockwork_model::id::Dot;
use flockwork_model::job::Job;
use flockwork_model::member::{ClusterView, MemberState};
use flockwork_model::notes::{Note, NoteKind};
use flockwork_model::old_notes::read_remark;
use flockwork_model::round::{Rank, RankEnd, RankPhase, Round};
use flockwork_model::time::{Moment, Timestamp};

/// How long a rank waits until all are ready. This is longer than a node waits for a checkpoint.
pub const START_TIMEOUT: Duration = Duration::from_secs(45);

/// The input of a rank besides the record.
#[derive(Debug, Clone, Copy)]
pub struct RankContext<'a> {
    /// All members as this node sees them.
    pub view: &'a ClusterView,
    /// The members that are down.
    pub absences: &'a Absences,
    /// When this node first knew of the round.
    pub known_since: Moment,
    /// The state of the pod. A pod exists from the moment at which its rank is ready.
    pub pod: PodState,
    /// Whether the pod waits for the other ranks, and has not started.
    pub is_held: bool,
    /// Whether this is rank 0, and its command has ended.
    pub has_exited: bool,
}

/// The next action of a node for its rank.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RankAction {
    /// Nothing until the record, the members or the time change.
    Wait,
    /// Take capacity for the rank, and wait for rank 0.
    Reserve,
    /// Get the checkpoint, and write that the rank is ready.
    Prepare,
    /// Start the pod that is held.
    Start,
    /// End the rank because the round is over, with or without a pod.
    Stop,
    /// Give the rank back before its start, for this reason.
    Return(&'static str),
    /// Write that the pod is ending for a reason of this node.
    AnnounceStop,
    /// Mark these ranks as lost, for these reasons.
    MarkLost(Vec<(usize, String)>),
    /// Let the pod end, because the ranks for which it waits have ended.
    Release,
}

/// Returns the next action for rank `number` of the attempt `claim`. The rank has not reported its end.
pub fn rank_decides(now: Moment, record: &Job, claim: Dot, number: usize, context: &RankContext<'_>) -> RankAction {
    let Some((attempt, round)) = record.attempts.get(&claim).zip(record.round(claim)) else { return RankAction::Wait };
    let (own, first) = (&round.ranks[number], &round.ranks[0]);
    let is_late = now.since(context.known_since) >= START_TIMEOUT;
    let watched = round.ranks.iter().enumerate().filter(|(other, _)| (*other == 0) != (number == 0));
    // Rank 0 may have exited. Its node must still report the outcome, and collect the output.
    let awaited = watched.filter(|(other, rank)| rank.end.is_none() || *other == 0 && !round.is_broken());
    let lost: Vec<(usize, String)> = awaited
        .filter_map(|(other, rank)| Some((other, loss_of(now, record, claim, rank, is_late, context)?)))
        .collect();
    if !lost.is_empty() && !has_outcome(attempt) && !record.is_final() {
        return RankAction::MarkLost(lost);
    }
    let is_over = has_outcome(attempt) || record.is_superseded(claim) || number > 0 && record.state().is_terminal();
    let is_idle = number > 0 && record.spec().launcher && context.pod == PodState::Running && !context.is_held;
    // A launcher gets the time to end its own processes on the other nodes.
    let must_stop = is_over || (round.is_broken() || record.stop.is_some()) && (!is_idle || first.end.is_some());
    let have_followers_ended = round.followers().iter().all(|rank| rank.end.is_some());
    let may_start = context.is_held && round.ranks.iter().all(|rank| rank.ready == own.ready);
    match context.pod {
        _ if context.has_exited && (have_followers_ended || record.is_final()) => RankAction::Release,
        PodState::Running if context.has_exited => RankAction::Wait,
        PodState::Ending if context.is_held => RankAction::Stop,
        PodState::Ending if !must_stop && !round.is_broken() => RankAction::AnnounceStop,
        PodState::Ending => RankAction::Wait,
        // Only the pod of rank 0 can collect the output and the files of a rank that has failed at once.
        PodState::Running if may_start && number == 0 && round.has_failure() && !is_over && record.stop.is_none() => {
            RankAction::Start
        }
        PodState::Running | PodState::None if must_stop => RankAction::Stop,
        PodState::Running if is_idle && first.phase() == Some(RankPhase::Succeeded) => RankAction::Release,
        PodState::Running if !context.is_held => RankAction::Wait,
        PodState::Running if may_start => RankAction::Start,
        PodState::Running if round.are_all_ready() => RankAction::Return("the ranks have different checkpoints"),
        PodState::Running | PodState::None if is_late => RankAction::Return("not all ranks became ready in time"),
        PodState::Running => RankAction::Wait,
        // The rank has run, and this is an older copy of its record.
        PodState::None if own.ready.is_some() => RankAction::Stop,
        PodState::None if first.ready.is_some() => RankAction::Prepare,
        PodState::None => RankAction::Reserve,
    }
}

/// Whether rank 0 has reported the outcome. A lost mark is none, because rank 0 may refute it.
fn has_outcome(attempt: &Attempt) -> bool {
    !attempt.is_live() && attempt.outcome.reported_by_executor
}

/// Returns why a rank counts as lost now. A round that is broken or has not started has no work to wait for.
fn loss_of(
    now: Moment,
    record: &Job,
    claim: Dot,
    rank: &Rank,
    is_late: bool,
    context: &RankContext<'_>,
) -> Option<String> {
    let (node, attempt, round) = (rank.executor.node, record.attempts.get(&claim)?, record.round(claim)?);
    let Some(member) = context.view.get(&node) else {
        // The owner may know a new member before this node does.
        return is_late.then(|| format!("node {node} is not a member"));
    };
    let what = match member.state {
        MemberState::Left if member.info.generation >= rank.executor.generation => "left",
        _ if member.info.generation > rank.executor.generation => "was restarted",
        MemberState::Down => {
            let has_waited = || {
                let loss = context.absences.down().get(&node).and_then(|down| down.loss_of(record, claim, attempt));
                loss.is_some_and(|(at, _)| at <= now)
            };
            (round.is_broken() || !round.are_all_ready() || has_waited()).then_some("is down")?
        }
        MemberState::Alive | MemberState::Suspect | MemberState::Left => return None,
    };
    Some(format!("node {} {what}", member.info.name))
}

/// Returns the end of a rank, from the outcome that its pod would have as a whole attempt.
pub fn end_of_rank(outcome: &AttemptOutcome, cause: Option<EndCause>) -> RankEnd {
    let phase = match outcome.phase {
        Phase::Succeeded => RankPhase::Succeeded,
        Phase::Failed => RankPhase::Failed,
        Phase::Lost => RankPhase::Lost,
        Phase::Returned if cause != Some(EndCause::OtherRank) => RankPhase::Returned,
        Phase::Returned | Phase::Stopped | Phase::Claimed | Phase::Running => RankPhase::Stopped,
    };
    RankEnd { phase, at: outcome.at, exit: outcome.exit, reason: outcome.reason.clone() }
}

/// Returns the end of a rank whose node has vanished.
pub fn lost(at: Timestamp, reason: String) -> RankEnd {
    RankEnd { phase: RankPhase::Lost, at, exit: None, reason }
}

/// Returns the outcome of a round. `own` is that of the pod of rank 0, whose end the round has already. `is_over` says that
/// the job was stopped, or continues in another attempt. `notes` are those of rank 0, and become those of the round.
/// `losses` are the notes of the other ranks that have a loss.
pub fn outcome_of_round(
    round: &Round,
    losses: &[Note],
    own: AttemptOutcome,
    notes: &mut Vec<Note>,
    is_over: bool,
) -> AttemptOutcome {
    let Some((number, worst)) = round.worst_end().filter(|_| own.phase != Phase::Lost) else { return own };
    let own_notes = std::mem::take(notes);
    let has_followers = round.ranks.len() > 1;
    let of_rank = |number: usize, note: Note| Note { rank: has_followers.then_some(number as u32), ..note };
    let notes_of = |number: usize, end: &RankEnd| {
        let is_own = number == 0 && end.reason == own.reason;
        let mut notes: Vec<Note> = losses.iter().filter(|note| note.rank == Some(number as u32)).cloned().collect();
        if notes.is_empty() {
            notes =
                if is_own { own_notes.clone() } else { read_remark(&end.reason, end.phase != RankPhase::Succeeded) };
        }
        notes.into_iter().map(|note| of_rank(number, note)).collect::<Vec<_>>()
    };
    let end_reason = |text: &str| vec![Note::new(NoteKind::EndReason, text)];
    let (phase, exit, of_round) = match worst.phase {
        RankPhase::Succeeded if round.ranks.iter().all(|rank| rank.end.is_some()) => {
            let ends = round.ranks.iter().filter_map(|rank| rank.end.as_ref());
            (own.phase, own.exit, ends.enumerate().flat_map(|(number, end)| notes_of(number, end)).collect())
        }
        RankPhase::Failed => (Phase::Failed, worst.exit, notes_of(number, worst)),
        RankPhase::Succeeded | RankPhase::Stopped | RankPhase::Returned | RankPhase::Lost if is_over => {
            (Phase::Stopped, own.exit, end_reason("the job was stopped or had ended"))
        }
        RankPhase::Succeeded | RankPhase::Stopped => {
            (Phase::Returned, None, end_reason("a node stopped its rank before the others had ended"))
        }
        RankPhase::Returned => (Phase::Returned, worst.exit, notes_of(number, worst)),
        RankPhase::Lost => (Phase::Lost, worst.exit, notes_of(number, worst)),
    };
    *notes = of_round;
    if notes.is_empty() && has_followers && worst.phase != RankPhase::Succeeded && exit != Some(Exit::TimedOut) {
        notes.push(Note::new(NoteKind::Other, format!("rank {number} failed first")));
    }
    // Rank 0 stores the files of all ranks, so its losses count whichever rank has ended the round.
    notes.extend(own_notes.into_iter().filter(|note| !note.leaves_result_whole()).map(|note| of_rank(0, note)));
    let mut outcome = AttemptOutcome { phase, exit, ..own };
    outcome.describe(notes);
    outcome
}

#[cfg(test)]
mod tests {
    use super::*;
    use flockwork_model::id::{Actor, Generation, NodeId};

    fn outcome(phases: &[Option<RankPhase>]) -> (Phase, String) {
        let executor = Actor { node: NodeId(1), generation: Generation(1) };
        let (at, exit) = (Timestamp(1), Some(Exit::Code(0)));
        let rank = |phase: &Option<RankPhase>| Rank {
            end: phase.map(|phase| RankEnd { phase, at, exit, reason: String::new() }),
            ..Rank::new(executor, String::new())
        };
        let (dot, reason) = (Dot { actor: executor, counter: 1 }, String::new());
        let own = AttemptOutcome { phase: Phase::Succeeded, reported_by_executor: true, dot, at, exit, reason };
        let outcome =
            outcome_of_round(&Round { ranks: phases.iter().map(rank).collect() }, &[], own, &mut Vec::new(), false);
        (outcome.phase, outcome.reason)
    }

    #[test]
    fn loss_of_a_rank_keeps_its_kind_whatever_its_text_is() {
        let executor = Actor { node: NodeId(1), generation: Generation(1) };
        let (at, exit) = (Timestamp(1), Some(Exit::Code(0)));
        let rank = |reason: &str| Rank {
            end: Some(RankEnd { phase: RankPhase::Succeeded, at, exit, reason: reason.to_owned() }),
            ..Rank::new(executor, String::new())
        };
        let (dot, reason) = (Dot { actor: executor, counter: 1 }, String::new());
        let own = AttemptOutcome { phase: Phase::Succeeded, reported_by_executor: true, dot, at, exit, reason };
        let losses = [Note { rank: Some(1), ..Note::new(NoteKind::LostOutput, "gone") }];
        let mut notes = Vec::new();
        outcome_of_round(&Round { ranks: vec![rank(""), rank("worded otherwise")] }, &losses, own, &mut notes, false);
        assert_eq!(notes, losses);
    }

    #[test]
    fn round_succeeds_only_if_every_rank_has() {
        let success = Some(RankPhase::Succeeded);
        assert_eq!(outcome(&[success, success]), (Phase::Succeeded, String::new()));
        assert_eq!(outcome(&[success, None]).0, Phase::Returned);
        assert_eq!(outcome(&[success, Some(RankPhase::Stopped)]).0, Phase::Returned);
        assert_eq!(outcome(&[success, Some(RankPhase::Lost)]).0, Phase::Lost);
        assert_eq!(outcome(&[success, Some(RankPhase::Failed)]), (Phase::Failed, "note: rank 1 failed first".into()));
    }
}
