//! Gives random jobs several nodes, and checks that the ranks of a round start, end and succeed together.
//!
//! Two such jobs in a deadlock would break the checker "every job ends".

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flockwork_model::attempt::{Exit, Phase};
use flockwork_model::id::{AttemptKey, Dot, NodeId, ObjectId};
use flockwork_model::job::Job;
use flockwork_model::request::Request;
use flockwork_model::round::RankPhase;
use flockwork_model::shape::Shape;
use flockwork_model::spec::{OnPartition, Spec};
use flockwork_protocol::effect::{PodEnd, PodEvent};

use crate::network::short;
use crate::pods::Run;
use crate::world::{SimEvent, World};

/// How long a rank may run without faults while another one has not started, or has ended badly.
const MAX_TIME_ALONE: Duration = Duration::from_secs(3);

const SUCCESS: PodEnd = PodEnd::Exited(Exit::Code(0));

/// The part of a [`Run`] that only a rank has.
#[derive(Debug, Clone)]
pub struct RankRun {
    pub number: usize,
    pub nodes: usize,
    /// Whether the pod runs until its node ends it, as the followers of a launcher do.
    pub is_idle: bool,
    pub end: Option<PodEnd>,
    /// For rank 0: whether the node has released the pod, and the report of its end that waits for that.
    pub is_released: bool,
    pub last_event: Option<PodEvent>,
}

/// Since when each run has been without the other ranks of its round.
#[derive(Debug, Default)]
pub struct Rounds {
    alone_since: BTreeMap<usize, Duration>,
}

impl World {
    /// Gives a spec several nodes with a small chance.
    pub fn with_random_nodes(&mut self, spec: Spec) -> Spec {
        let is_small = spec.array.as_ref().is_none_or(|array| array.numbers().is_ok_and(|numbers| numbers.len() < 9));
        if !self.rng.chance(6.0) || spec.on_partition == OnPartition::Pause || !is_small {
            return spec;
        }
        let nodes = self.rng.number(1..self.options.nodes.min(4) as u64 + 1) as u32;
        Spec { nodes: Some(nodes), launcher: self.rng.chance(30.0), ..spec }
    }

    /// Cancels the jobs that need more nodes than are left, as their users would.
    pub fn cancel_jobs_that_never_fit(&mut self) {
        let stays = |node: &usize| self.process(*node).is_some_and(|process| process.leave_until.is_none());
        let staying: Vec<usize> = self.up().into_iter().filter(stays).collect();
        let records = staying.iter().filter_map(|node| self.peer(*node)).map(|peer| peer.records());
        let open = records.flat_map(|records| records.open().iter().filter_map(|job| records.get(*job)));
        let too_large = open.filter(|held| held.record().spec().nodes > Some(staying.len() as u32));
        for job in too_large.map(|held| held.job()).collect::<BTreeSet<ObjectId>>() {
            self.ask(staying[0], Request::Cancel { job: job.into(), reason: "too few nodes are left".into() });
        }
    }

    /// The number of nodes that have free capacity for a job now, and that it does not avoid.
    pub fn nodes_free_for(&self, shape: &Shape, avoided: &BTreeSet<NodeId>) -> usize {
        let nodes = self.up().into_iter().filter_map(|node| self.peer(node)).map(|peer| peer.membership().me());
        nodes.filter(|info| info.free().fits(&shape.need) && !avoided.contains(&info.node)).count()
    }

    fn ranks_of(&self, job: ObjectId, claim: Dot) -> impl Iterator<Item = (&Run, &RankRun)> {
        let runs = self.ledger.runs_of(job).filter(move |run| run.claim == claim);
        runs.filter_map(|run| Some((run, run.rank.as_ref()?)))
    }

    /// Checks a rank that is about to start from a checkpoint of this `depth`.
    pub fn check_start_of_rank(&mut self, node: usize, key: AttemptKey, depth: u64) {
        let text = || format!("n{node} starts a rank of {} by {}", short(key.job.0), key.claim);
        let record = self.peer(node).and_then(|peer| peer.records().get(key.job)).map(|held| held.record());
        let are_ready = record.is_none_or(|record| record.round(key.claim).is_none_or(|round| round.are_all_ready()));
        self.check("a rank starts only when all ranks are ready", are_ready, text);
        let is_same = self.ranks_of(key.job, key.claim).all(|(run, _)| run.first_depth == depth);
        self.check("all ranks get the same checkpoint", is_same, text);
    }

    /// Lets the pod of a rank end.
    pub fn release_rank(&mut self, node: usize, key: AttemptKey) {
        let (Some(run), Some(process)) = (self.ledger.run_on(node, key), self.process(node)) else { return };
        let (process, rank) = (process.number, self.ledger.runs[run].rank.as_mut().expect("the pod is a rank"));
        rank.is_released = true;
        if rank.is_idle {
            self.schedule(Duration::from_millis(5), SimEvent::PodEnds { node, process, run, end: Some(SUCCESS) });
        } else if let Some(event) = rank.last_event.take() {
            self.send_pod_events(node, process, vec![event]);
        }
    }

    /// Checks that no rank runs for long while another one has not started, or has ended without success.
    pub fn check_rounds(&mut self) {
        const CHECKER: &str = "no round stays half started";
        let is_alone = |run: &Run| {
            let is_well = |(other, rank): &(&Run, &RankRun)| other.ended.is_none() || rank.end == Some(SUCCESS);
            run.rank.as_ref().is_some_and(|own| self.ranks_of(run.job, run.claim).filter(is_well).count() < own.nodes)
        };
        let alone: Vec<usize> = self.ledger.live_runs().filter(|run| is_alone(&self.ledger.runs[*run])).collect();
        let before = std::mem::take(&mut self.rounds.alone_since);
        if self.has_recent_fault() {
            return;
        }
        self.count_judged(CHECKER, self.ledger.running().filter(|run| run.rank.is_some()).count());
        for run in alone {
            let since = before.get(&run).copied().unwrap_or(self.now);
            if self.now - since < MAX_TIME_ALONE {
                self.rounds.alone_since.insert(run, since);
            } else {
                let Run { job, node, .. } = self.ledger.runs[run];
                self.report_violation(CHECKER, format!("{} runs alone on n{node} since {since:?}", short(job.0)));
            }
        }
    }

    /// Whether a rank is stopped because of another one, whose node has ended it or was out of reach.
    pub fn follows_other_rank(&self, record: &Job, run: usize) -> bool {
        let Run { claim, started, .. } = self.ledger.runs[run];
        let ranks = record.round(claim).into_iter().flat_map(|round| &round.ranks);
        ranks.into_iter().any(|rank| {
            let has_ended = rank.phase().is_some_and(|phase| phase != RankPhase::Succeeded && phase != RankPhase::Lost);
            let was_apart = |node| !self.was_with_majority_since(node, started);
            rank.is_stopping || has_ended || self.place_of(rank.executor.node).is_none_or(was_apart)
        })
    }

    /// Checks that each round that counts as a success had one on every node, and that no rank is left.
    pub fn judge_rounds(&mut self, record: &Job) {
        for (claim, attempt) in record.attempts.iter().filter(|(claim, _)| record.reuse_of(**claim).is_none()) {
            let Some(round) = attempt.round.as_ref() else { continue };
            let text = || format!("{} by {claim}: {round:?}", short(record.id.0));
            let is_over = self.ranks_of(record.id, *claim).all(|(run, _)| run.ended.is_some());
            self.check("no round stays half started", is_over || !record.state().is_terminal(), text);
            if attempt.phase() == Phase::Succeeded {
                let first_end =
                    self.ranks_of(record.id, *claim).find(|(_, rank)| rank.number == 0).and_then(|it| it.0.ended);
                let is_success = |(run, rank): &(&Run, &RankRun)| {
                    rank.end == Some(SUCCESS) && (!rank.is_idle || run.ended >= first_end)
                };
                let successes = self.ranks_of(record.id, *claim).filter(is_success).count();
                self.check("a round succeeds only with all its ranks", successes == round.ranks.len(), text);
            }
        }
    }
}
