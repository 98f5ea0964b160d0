//! `Runner` prepares, starts, stops and reports the ranks that run on this node.
//!
//! [`ranks`](crate::ranks) decides. Rank 0 is also the executor of its attempt, so `starts` and `ends` apply to it too.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flockwork_model::attempt::{AttemptOutcome, Usage};
use flockwork_model::end_cause::EndCause;
use flockwork_model::id::{AttemptKey, Dot, ObjectId};
use flockwork_model::job::Job;
use flockwork_model::notes::{Note, NoteKind};
use flockwork_model::report::Checkpoint;
use flockwork_model::round::{RankEnd, Ready, Round, port_of};
use flockwork_model::time::{Moment, Now};

use super::Runner;
use super::ends::{EndedPod, attempt_outcome};
use super::starts::{NO_FREE_CAPACITY, NO_NEW_WORK, send_start};
use crate::effect::{Effect, Host, PodArtifacts, PodEnd, PodStart, RankStart};
use crate::lifecycle::PodState;
use crate::parts::base::Base;
use crate::ranks::{RankAction, RankContext, end_of_rank, lost, outcome_of_round, rank_decides};
use crate::sabotage::Bug;

/// How often a node looks whether the other nodes of its rounds are lost.
const REVIEW_INTERVAL: Duration = Duration::from_millis(200);

/// The ranks on this node that have not ended, by the claims of their attempts.
#[derive(Debug, Default)]
pub(super) struct OwnRanks {
    ranks: BTreeMap<Dot, OwnRank>,
    review_at: Option<Moment>,
}

impl OwnRanks {
    fn entry(&mut self, now: Moment, key: AttemptKey) -> &mut OwnRank {
        self.review_at.get_or_insert(now + REVIEW_INTERVAL);
        let new = OwnRank { job: key.job, known_since: now, held: None, has_exited: false, is_released: false };
        self.ranks.entry(key.claim).or_insert(new)
    }

    pub(super) fn poll_timeout(&self) -> Option<Moment> {
        self.review_at
    }
}

#[derive(Debug)]
struct OwnRank {
    job: ObjectId,
    known_since: Moment,
    /// The start of the pod, while it waits for the other ranks.
    held: Option<PodStart>,
    has_exited: bool,
    is_released: bool,
}

impl Runner {
    /// Reconciles the jobs of this node's ranks from time to time.
    pub(super) fn review_ranks(&mut self, base: &mut Base, now: Now) {
        if self.own_ranks.review_at.take_if(|at| *at <= now.moment).is_none() {
            return;
        }
        for (claim, job) in self.own_ranks.ranks.iter().map(|(claim, own)| (*claim, own.job)).collect::<Vec<_>>() {
            let is_known = base.replica.records().get(job).is_some_and(|held| held.record().round(claim).is_some());
            if is_known {
                base.agenda.reconsider(job);
            } else if self.own_ranks.ranks.remove(&claim).is_some_and(|own| own.held.is_some()) {
                // A seal without this round has replaced the record.
                self.release_start_checkpoint(base, AttemptKey { job, claim });
                self.pods.remove(claim);
            } else if self.pods.get(claim).is_some() {
                self.end_pod(base, now, AttemptKey { job, claim }, EndCause::Superseded);
                base.replica.emit(Effect::ReleaseRank { key: AttemptKey { job, claim }, files: Vec::new() });
            }
            if !is_known && self.pods.get(claim).is_none() {
                base.dispatcher.release_capacity(claim);
            }
        }
        self.own_ranks.review_at = (!self.own_ranks.ranks.is_empty()).then_some(now.moment + REVIEW_INTERVAL);
    }

    /// Carries out the next action for the rank of this node in the attempt `claim`, if it has one.
    pub(super) fn reconcile_rank(&mut self, base: &mut Base, now: Now, job: ObjectId, claim: Dot) {
        let Some(record) = base.replica.records().get(job).map(|held| held.record()) else { return };
        let Some((round, number)) = record.round(claim).and_then(|it| Some((it, it.rank_on(base.cluster.id())?)))
        else {
            return;
        };
        if self.pods.is_recovering(claim) {
            return;
        }
        let (key, rank, pod) = (AttemptKey { job, claim }, &round.ranks[number], self.pods.state(claim));
        if pod == PodState::None && (number == 0 || rank.reported.is_some() || record.is_final()) {
            self.own_ranks.ranks.remove(&claim);
            if number > 0 {
                base.dispatcher.release_capacity(claim);
            }
            return;
        }
        if rank.executor != base.cluster.me() {
            base.replica.write(&base.cluster, now, job, |record, dot| {
                record.change_rank(dot, claim, number, |rank| {
                    rank.note_end(lost(now.wall, "the node was restarted".to_owned()));
                    rank.reported = Some(dot);
                });
            });
            return;
        }
        self.update_pod_timeout(base, &record, claim);
        let own = self.own_ranks.entry(now.moment, key);
        let (known_since, is_held, has_exited) = (own.known_since, own.held.is_some(), own.has_exited);
        let context = RankContext {
            view: base.cluster.view(),
            absences: base.cluster.absences(),
            known_since,
            pod,
            is_held,
            has_exited,
        };
        let mut action = rank_decides(now.moment, &record, claim, number, &context);
        if base.cluster.has_bug(Bug::StartRankAlone) && is_held && matches!(action, RankAction::Wait) {
            action = RankAction::Start;
        }
        if base.cluster.has_bug(Bug::OutliveRound) && pod == PodState::Running && action == RankAction::Stop {
            action = RankAction::Wait;
        }
        self.carry_out(base, now, key, round, number, action);
    }

    fn carry_out(
        &mut self,
        base: &mut Base,
        now: Now,
        key: AttemptKey,
        round: &Round,
        number: usize,
        action: RankAction,
    ) {
        let AttemptKey { job, claim } = key;
        match action {
            RankAction::Wait => {}
            RankAction::Reserve | RankAction::Prepare => {
                let Some(record) = base.replica.records().get(job).map(|held| held.record()) else { return };
                if !base.cluster.takes_jobs() {
                    self.cancel_start(base, now, key, NO_NEW_WORK);
                } else if !self.take_or_await_capacity(base, now, &record, claim) {
                    self.cancel_start(base, now, key, NO_FREE_CAPACITY);
                } else if action == RankAction::Prepare {
                    self.prepare_reserved_pod(base, now, &record, claim);
                }
            }
            RankAction::Start => {
                if let Some(start) = self.own_ranks.entry(now.moment, key).held.take() {
                    send_start(base, start);
                    base.agenda.reconsider_all(round.is_broken().then_some(job));
                }
            }
            // A stop would cancel the start, and only this pod collects the output of the rank that has failed.
            RankAction::Stop
                if number == 0 && round.has_failure() && base.replica.storage_queue().is_about_to_start(key) => {}
            RankAction::Stop => {
                let is_held = self.own_ranks.entry(now.moment, key).held.take().is_some();
                match self.pods.state(claim) {
                    PodState::Ending => {
                        self.cancel_start(base, now, key, self.pods.get(claim).map_or("", |pod| pod.ended_because));
                    }
                    PodState::Running if !is_held => self.end_pod(base, now, key, EndCause::OtherRank),
                    PodState::Running | PodState::None => {
                        let (cause, because) = (Some(EndCause::OtherRank), EndCause::OtherRank.reason());
                        let end = PodEnd::NodeCannotStart { reason: because.to_owned() };
                        self.remove_pod(
                            base,
                            now,
                            key,
                            EndedPod { at: now.wall, end, because, cause, file_times: None, memory_kill: None },
                            PodArtifacts::default(),
                        );
                    }
                }
            }
            RankAction::Return(reason) => {
                self.own_ranks.entry(now.moment, key).held = None;
                self.cancel_start(base, now, key, reason);
            }
            RankAction::AnnounceStop => {
                base.replica.write(&base.cluster, now, job, |record, dot| {
                    record.change_rank(dot, claim, number, |it| it.is_stopping = true);
                });
            }
            RankAction::MarkLost(ranks) => {
                base.replica.write(&base.cluster, now, job, |record, dot| {
                    for (other, reason) in ranks {
                        record.change_rank(dot, claim, other, |rank| rank.note_end(lost(now.wall, reason)));
                    }
                });
            }
            RankAction::Release => {
                if !std::mem::replace(&mut self.own_ranks.entry(now.moment, key).is_released, true) {
                    let left = round.ranks.iter().enumerate().filter(|_| number == 0);
                    let files = left.filter_map(|(other, rank)| Some((other, rank.files?))).collect();
                    if number == 0 {
                        base.replica.emit(Effect::ReleaseRank { key, files });
                    } else {
                        // The start of an idle pod may still wait for the disk.
                        base.replica.emit_when_stored(Effect::ReleaseRank { key, files });
                    }
                }
            }
        }
    }

    /// Keeps the start of a rank's pod until all ranks are ready, and writes that this one is.
    pub(super) fn hold_rank(
        &mut self,
        base: &mut Base,
        now: Now,
        round: &Round,
        start: PodStart,
        checkpoint: Option<&Checkpoint>,
    ) {
        let (key, Some(number)) = (start.key, round.rank_on(base.cluster.id())) else { return };
        let hosts = round.ranks.iter().map(|rank| {
            let node = rank.executor.node;
            let name = base.cluster.view().get(&node).map_or_else(|| node.to_string(), |it| it.info.name.clone());
            Host { node, name, address: rank.address.clone() }
        });
        let rank = RankStart { number, port: port_of(key.job, start.number), hosts: hosts.collect() };
        self.own_ranks.entry(now.moment, key).held = Some(PodStart { rank: Some(Arc::new(rank)), ..start });
        let ready = Some(Ready::with(checkpoint));
        base.replica.write(&base.cluster, now, key.job, |record, dot| {
            record.change_rank(dot, key.claim, number, |rank| rank.ready = ready);
        });
    }

    /// Returns the number of this node's rank in an attempt, if that is above 0.
    pub(super) fn follower_number(&self, base: &Base, key: AttemptKey) -> Option<usize> {
        self.pods
            .get(key.claim)
            .map(|pod| pod.rank)
            .or_else(|| base.replica.records().get(key.job)?.record().round(key.claim)?.rank_on(base.cluster.id()))
            .filter(|number| *number > 0)
    }

    /// Writes the end of the command of rank 0. Its pod stays until the other ranks have ended.
    pub(super) fn handle_exit_of_first_rank(&mut self, base: &mut Base, now: Now, key: AttemptKey, end: PodEnd) {
        self.own_ranks.entry(now.moment, key).has_exited = true;
        let ending @ EndedPod { cause, .. } = self.ended_pod(key, now.wall, end);
        base.replica.write(&base.cluster, now, key.job, |record, dot| {
            let outcome = attempt_outcome(record, key.claim, dot, ending, &mut Vec::new());
            record.change_rank(dot, key.claim, 0, |rank| rank.note_end(end_of_rank(&outcome, cause)));
        });
        base.agenda.reconsider(key.job);
    }
}

/// Writes the end of a rank above 0.
pub(super) fn handle_end_of_follower(
    base: &mut Base,
    now: Now,
    key: AttemptKey,
    number: usize,
    ending: EndedPod,
    left: PodArtifacts,
) {
    let PodArtifacts { usage, files, mut notes, result, .. } = left;
    if result.is_some() {
        notes.push(Note::new(NoteKind::LostResult, "its result is dropped: only rank 0 has one"));
    }
    let cause = ending.cause;
    let concerns_attempt = matches!(cause, Some(EndCause::OutOfMemory | EndCause::Preemption));
    base.replica.write(&base.cluster, now, key.job, |record, dot| {
        if concerns_attempt {
            record.update_attempt(dot, key.claim, |attempt| {
                attempt.rank_cause = attempt.rank_cause.take().or(cause.map(Into::into));
            });
        }
        let end = end_of_rank(&attempt_outcome(record, key.claim, dot, ending, &mut notes), cause);
        record.add_rank_losses(dot, key.claim, number as u32, &notes);
        record.change_rank(dot, key.claim, number, |rank| {
            rank.note_end(end);
            (rank.reported, rank.files, rank.usage) = (Some(dot), files, usage);
        });
    });
    // Rank 0 may not have read all of the output yet.
    base.replica.emit(Effect::ReleaseLog { key, has_tails: false });
}

/// Returns the outcome of an attempt whose executor's pod has the outcome `own`. For a round, also writes the end of rank 0
/// and the use of all ranks.
pub(super) fn conclude_attempt(
    record: &mut Job,
    claim: Dot,
    mut own: AttemptOutcome,
    notes: &mut Vec<Note>,
    cause: Option<EndCause>,
) -> AttemptOutcome {
    own.describe(notes);
    record.change_rank(own.dot, claim, 0, |rank| {
        let end = end_of_rank(&own, cause);
        // The rank has ended when its command did.
        let at = rank.end.as_ref().filter(|known| known.phase == end.phase).map_or(end.at, |known| known.at);
        rank.note_end(RankEnd { at, ..end });
    });
    let Some(round) = record.round(claim).cloned() else { return own };
    let first = record.attempts.get(&claim).and_then(|attempt| attempt.usage.as_deref().copied());
    let used = || round.followers().iter().filter_map(|rank| rank.usage).chain(first);
    let cpu_ms = used().filter_map(|usage| usage.cpu_ms).reduce(u64::saturating_add);
    let peak_memory_bytes = used().filter_map(|usage| usage.peak_memory_bytes).max();
    if used().next().is_some() {
        record.record_usage(own.dot, claim, Usage { cpu_ms, peak_memory_bytes });
    }
    let losses = record.attempts.get(&claim).map_or(&[][..], |attempt| &attempt.rank_losses);
    outcome_of_round(&round, losses, own, notes, record.stop.is_some() || record.is_superseded(claim))
}
