//! Checks that owners mark attempts of down executors as lost, and that late reports are recorded.
//!
//! The check that every job ends would find neither bug. After the last fault, all executors are back and report their
//! attempts themselves. A job that continued on another node ends even if the report of its first executor is ignored.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flockwork_model::attempt::Attempt;
use flockwork_model::id::{Dot, ObjectId};
use flockwork_model::job::Job;
use flockwork_model::member::{MemberState, majority_in_reach};
use flockwork_model::spec::OnPartition;
use flockwork_protocol::lifecycle::RESTART_TIMEOUT;
use flockwork_protocol::peer::Peer;

use crate::network::short;
use crate::pods::Run;
use crate::world::World;

/// How long after an executor is down its owner may take to mark its attempts as lost, beyond the wait for their work.
/// In this time the owner finds out whether a majority misses the executor, too.
const MARK_LOST_TIMEOUT: Duration = Duration::from_secs(15);
/// How often the attempts are checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The attempts on down nodes, as their owners see them.
#[derive(Debug, Default)]
pub struct Attempts {
    /// Live attempts, by the process of their owner, and since when they were seen.
    on_down_nodes: BTreeMap<(u64, ObjectId, Dot), Duration>,
    /// Attempts that an owner has marked as lost.
    marked_lost: BTreeSet<(ObjectId, Dot)>,
    next_check: Duration,
}

impl World {
    /// Checks that an owner marks attempts as lost when their executor is down, and does not wait for its return.
    pub fn check_lost_attempts(&mut self) {
        if self.now < self.attempts.next_check {
            return;
        }
        self.attempts.next_check = self.now + CHECK_INTERVAL;
        self.check_rounds();
        let processes = self.nodes.iter().filter_map(|node| node.process.as_ref()).filter(|process| !process.paused);
        let (mut live, mut marked) = (Vec::new(), Vec::new());
        for process in processes {
            let Some(node) = self.place_of(process.peer.membership().me().node) else { continue };
            for (record, claim) in attempts_on_down_nodes(&process.peer) {
                if !record.attempts[&claim].is_live() {
                    marked.push((record.id, claim));
                } else if !self.may_still_wait(node, &record, claim) {
                    live.push((process.number, record.id, claim));
                }
            }
        }
        // Most attempts are marked between two checks, so they are never seen live on a down node.
        let newly_marked = marked.into_iter().filter(|one| self.attempts.marked_lost.insert(*one)).count();
        self.count_judged("attempts on down nodes are marked lost", newly_marked);
        let before = std::mem::take(&mut self.attempts.on_down_nodes);
        for one in live {
            let since = before.get(&one).copied().unwrap_or(self.now);
            self.attempts.on_down_nodes.insert(one, since);
            if !before.contains_key(&one) || self.now - since < MARK_LOST_TIMEOUT {
                continue;
            }
            let (_, job, claim) = one;
            self.report_violation(
                "attempts on down nodes are marked lost",
                format!("{}, claim {claim}, since {since:?}", short(job.0)),
            );
            self.attempts.on_down_nodes.remove(&one);
        }
    }

    /// Whether the owner `node` has a reason to leave an attempt on a down node unmarked.
    fn may_still_wait(&self, node: usize, record: &Job, claim: Dot) -> bool {
        let (Some(peer), now) = (self.peer(node), self.local_now(node)) else { return false };
        let (view, attempt) = (peer.membership().view(), &record.attempts[&claim]);
        let down_for = now.moment.since(view[&attempt.claim.executor.node].since);
        let for_work = attempt.started_at.map_or(Duration::ZERO, |started_at| now.wall.since(started_at) / 10);
        let for_majority = match record.spec().on_partition {
            _ if majority_in_reach(view) => Duration::ZERO,
            OnPartition::Pause => Duration::MAX,
            OnPartition::Run => self.options.repair_after,
        };
        let has_old_copies = view.values().any(|member| member.is_live() && member.info.awaited.is_some());
        let is_restarting =
            view[&attempt.claim.executor.node].info.restart_stage().is_some() && down_for < RESTART_TIMEOUT;
        is_restarting || has_old_copies || down_for < record.spec().lost_after.unwrap_or(for_work).max(for_majority)
    }

    /// Checks that every executor which is still the same process has reported how its attempts ended, whatever other
    /// nodes assumed meanwhile.
    pub fn judge_reports(&mut self, record: &Job) {
        const CHECKER: &str = "late reports of executors are recorded";
        let lives = |run: &Run, generation| self.process(run.node).is_some_and(|up| up.generation == generation);
        let ended = self.ledger.runs_of(record.id).filter(|run| run.ended.is_some());
        let expected = ended.filter_map(|run| {
            let attempt = record.attempts.get(&run.claim)?;
            let follower = run.rank.as_ref().and_then(|rank| attempt.followers().get(rank.number.checked_sub(1)?));
            let (executor, is_reported) = follower
                .map_or((attempt.claim.executor, attempt.outcome.reported_by_executor), |it| {
                    (it.executor, it.reported.is_some())
                });
            lives(run, executor.generation).then_some((run, is_reported))
        });
        let (reported, missing): (Vec<_>, Vec<_>) = expected.partition(|(_, is_reported)| *is_reported);
        let reported = reported.len();
        let text = |run: &Run| format!("n{} has not reported how {} ended", run.node, run.claim);
        let missing: Vec<_> = missing.into_iter().map(|(run, _)| (run.node, text(run))).collect();
        self.count_judged(CHECKER, reported);
        for (node, text) in missing {
            if self.overruled_by_seals.contains(&record.id) || self.sealed_while_away.contains(&(record.id, node)) {
                self.record_exception(CHECKER, text);
            } else {
                self.report_violation(CHECKER, text);
            }
        }
    }
}

/// The attempts without a report for which this node decides, and whose executors it knows to be down.
fn attempts_on_down_nodes(peer: &Peer) -> impl Iterator<Item = (Arc<Job>, Dot)> {
    let (records, view) = (peer.records(), peer.membership().view());
    let decided = records.open().iter().filter(|job| peer.decides_for(records.partition_of(**job)));
    let running = decided.filter_map(|job| records.get(*job)).filter(|held| held.summary.has_unreported_attempts());
    running.map(|held| held.record()).flat_map(|record| {
        let is_down = |node| view.get(&node).is_some_and(|member| member.state == MemberState::Down);
        let is_unreported = |attempt: &Attempt| attempt.is_live() || !attempt.outcome.reported_by_executor;
        let unreported = record.attempts.iter().filter(|(_, attempt)| is_unreported(attempt));
        let on_down_nodes = unreported.filter(|(_, attempt)| is_down(attempt.claim.executor.node));
        on_down_nodes.map(|(claim, _)| (Arc::clone(&record), *claim)).collect::<Vec<_>>()
    })
}
