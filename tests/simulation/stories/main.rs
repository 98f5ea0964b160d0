//! Tests one fault at a time in a simulated cluster, in a few lines each.
//!
//! Each test ends with [`World::assert_recovers`], in which all checkers check the whole world.
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod arrays;
mod cache;
mod checkers;
mod copies;
mod deaths;
mod dependencies;
mod files;
mod flows;
mod hooks;
mod jobs;
mod members;
mod on_partition;
mod outages;
mod part_time;
mod partitions;
mod queues;
mod random_runs;
mod rounds;
mod schedules;
mod seals;
mod sharing;
mod stops;

use std::collections::BTreeSet;
use std::time::Duration;

use flockwork_model::id::ObjectId;
use flockwork_model::job::{Job, JobState};
use flockwork_model::member::{MemberState, Status};
use flockwork_model::request::{JobDraft, Request, RequestError, Response, SubmitOutcome, Submitted};
use flockwork_model::spec::Spec;
use flockwork_protocol::client_requests::RequestId;

use flockwork_simulation::network::short;
use flockwork_simulation::world::{Options, Process, World};

/// Longer than any step of a test takes.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

const SECOND: Duration = Duration::from_secs(1);

/// A cluster whose nodes have found each other.
fn cluster(nodes: usize) -> World {
    cluster_of(Options::new(1, nodes))
}

fn cluster_of(options: Options) -> World {
    let mut world = World::new(options);
    for node in 0..world.nodes.len() {
        world.start(node);
    }
    world.wait_until("the cluster converges", |world| world.up().iter().all(|node| world.converged(*node)));
    world
}

impl World {
    fn converged(&self, node: usize) -> bool {
        let convergence = self.peer(node).map(|peer| peer.snapshot(self.local_now(node)).convergence);
        convergence.is_some_and(|seen| seen.converged && seen.missing_copies.copied_from.is_none())
    }

    #[track_caller]
    fn wait_until(&mut self, what: &str, done: impl FnMut(&Self) -> bool) {
        assert!(self.run_until(WAIT_TIMEOUT, done), "timed out while waiting for: {what}");
    }

    #[track_caller]
    fn answer(&mut self, request: RequestId) -> Result<Response, RequestError> {
        self.wait_until("the client is answered", |world| world.clients.answers.contains_key(&request));
        let response = self.clients.answers.remove(&request).expect("it was found above");
        if let Response::Refused(error) = response { Err(error) } else { Ok(response) }
    }

    fn ask_to_submit(&mut self, node: usize, spec: Spec) -> RequestId {
        self.submit_drafts(node, vec![JobDraft { spec, retry_of: None }]).expect("the node is up")
    }

    #[track_caller]
    fn outcome(&mut self, ask: RequestId) -> Result<Submitted, RequestError> {
        match self.answer(ask) {
            Ok(Response::Submitted(outcomes)) => match outcomes.as_slice() {
                [SubmitOutcome::Written(submitted)] => Ok(submitted.clone()),
                [SubmitOutcome::Refused(error)] => Err(error.clone()),
                other => panic!("expected one submitted job, got {other:?}"),
            },
            other => panic!("expected submitted jobs, got {other:?}"),
        }
    }

    #[track_caller]
    fn submit(&mut self, node: usize, spec: Spec) -> ObjectId {
        let ask = self.ask_to_submit(node, spec);
        self.outcome(ask).expect("the submit is acknowledged").id
    }

    fn state(&self, job: ObjectId) -> Option<JobState> {
        self.merged(job).map(|record| record.state())
    }

    #[track_caller]
    fn wait_for(&mut self, job: ObjectId, state: JobState) -> Job {
        let text = format!("{} is {}", short(job.0), state.as_str());
        self.wait_until(&text, |world| world.state(job) == Some(state));
        self.merged(job).expect("a node holds the record")
    }

    /// Waits until a pod of the job runs. Returns its node.
    #[track_caller]
    fn wait_for_pod(&mut self, job: ObjectId) -> usize {
        let runs = |world: &Self| {
            let mut live = world.ledger.runs_of(job).filter(|run| run.started.is_some() && run.ended.is_none());
            live.next().map(|run| run.node)
        };
        self.wait_until("a pod runs", |world| runs(world).is_some());
        runs(self).expect("it was found above")
    }

    /// Waits until a node decides for the job. Returns that node.
    #[track_caller]
    fn owner(&mut self, job: ObjectId) -> usize {
        let owner = |world: &Self| {
            let decides = |process: &Process| process.peer.decides_for(process.peer.records().partition_of(job));
            let awake = |node: &usize| world.process(*node).is_some_and(|process| !process.paused && decides(process));
            world.up().into_iter().find(awake)
        };
        self.wait_until("a node decides for the job", |world| owner(world).is_some());
        owner(self).expect("it was found above")
    }

    fn others(&self, than: &[usize]) -> Vec<usize> {
        self.up().into_iter().filter(|node| !than.contains(node)).collect()
    }

    fn cancel(&mut self, node: usize, job: ObjectId) -> Result<Response, RequestError> {
        let cancel = Request::Cancel { job: job.into(), reason: "enough".into() };
        let request = self.ask(node, cancel).expect("the node is up");
        self.answer(request)
    }

    fn status(&self, node: usize) -> Status {
        self.peer(node).map_or(Status::Left, |peer| peer.membership().me().status)
    }

    fn counter(&self, node: usize, name: &str) -> u64 {
        let counters = self.peer(node).expect("the node is up").snapshot(self.local_now(node)).counters;
        counters.iter().find(|(counter, _)| *counter == name).expect("the counter exists").1
    }

    /// The number of pods that the job has had.
    fn pods(&self, job: ObjectId) -> usize {
        self.ledger.runs_of(job).count()
    }

    fn has(&self, node: usize, job: ObjectId) -> bool {
        self.peer(node).is_some_and(|peer| peer.records().get(job).is_some())
    }

    /// Waits until `find` returns a value, and checks every millisecond.
    #[track_caller]
    fn poll_until_some<T>(&mut self, what: &str, find: impl Fn(&Self) -> Option<T>) -> T {
        for _ in 0..WAIT_TIMEOUT.as_millis() {
            if let Some(found) = find(self) {
                return found;
            }
            self.run_for(SECOND / 1_000);
        }
        panic!("timed out while waiting for: {what}");
    }

    fn jobs_held(&self) -> BTreeSet<ObjectId> {
        self.up()
            .iter()
            .filter_map(|node| self.peer(*node))
            .flat_map(|peer| peer.records().iter())
            .map(|(job, _)| job)
            .collect()
    }

    /// Asks `node` to forget `other`.
    fn forget(&mut self, node: usize, other: usize) -> Result<(), RequestError> {
        let (now, other) = (self.local_now(node), self.nodes[other].id);
        let mut outcome = Ok(());
        self.call(node, |peer| outcome = peer.forget(now, other));
        self.pump(node);
        outcome
    }

    /// Whether a running node knows the job as final.
    fn is_sealed(&self, job: ObjectId) -> bool {
        self.merged(job).is_some_and(|record| record.is_final())
    }

    /// Waits until all running nodes see the node as down.
    #[track_caller]
    fn wait_until_down(&mut self, node: usize) {
        let misses = |world: &Self, other: &usize| world.sees(*other, node) == Some(MemberState::Down);
        self.wait_until("all running nodes see the node as down", |world| {
            world.up().iter().all(|other| misses(world, other))
        });
    }

    /// The state in which `node` sees `other`.
    fn sees(&self, node: usize, other: usize) -> Option<MemberState> {
        let view = self.peer(node)?.membership().view();
        view.get(&self.nodes[other].id).map(|member| member.state)
    }

    /// Ends all faults, waits until the cluster is at rest, and fails if any checker found a violation.
    #[track_caller]
    fn assert_recovers(mut self) -> Self {
        self.heal_and_check();
        let violations: Vec<String> = self.findings.violations.iter().map(ToString::to_string).collect();
        assert!(violations.is_empty(), "\n{}", violations.join("\n"));
        self
    }
}

/// Submits a job whose owner is `node`. It starts after [`WAIT_TIMEOUT`].
fn submit_owned_by(world: &mut World, node: usize, spec: Spec) -> ObjectId {
    for _ in 0..200 {
        let job = world.submit(node, Spec { delay: Some(WAIT_TIMEOUT), ..spec.clone() });
        if world.owner(job) == node {
            return job;
        }
        world.cancel(node, job).expect("the job is cancelled");
    }
    panic!("n{node} decided for none of 200 jobs");
}
