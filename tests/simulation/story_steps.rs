//! `World` carries out the steps of stories: it sends a request or causes a fault, and waits for the result.

use std::collections::BTreeSet;
use std::time::Duration;

use flockwork_model::attempt::Phase;
use flockwork_model::id::ObjectId;
use flockwork_model::job::{Job, JobState, Update};
use flockwork_model::member::{MemberState, Status};
use flockwork_model::request::{JobDraft, Request, RequestError, Response, SubmitOutcome, Submitted};
use flockwork_model::spec::Spec;
use flockwork_protocol::client_requests::RequestId;

use crate::network::short;
use crate::world::{Process, World};

/// Longer than any step of a test takes.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

pub const SECOND: Duration = Duration::from_secs(1);

impl World {
    pub fn converged(&self, node: usize) -> bool {
        let convergence = self.peer(node).map(|peer| peer.snapshot(self.local_now(node)).convergence);
        convergence.is_some_and(|seen| seen.converged && seen.missing_copies.copied_from.is_none())
    }

    /// Starts all nodes, and hands each the gossip of the others until they serve. So a large cluster forms quickly.
    pub fn start_all_at_once(&mut self) {
        self.network.mutes_gossip = true;
        (0..self.nodes.len()).for_each(|node| self.start(node));
        let (deadline, mut calm_rounds) = (self.now + WAIT_TIMEOUT * 10, 0);
        while calm_rounds < 3 {
            assert!(self.now < deadline, "timed out while waiting for: all nodes serve");
            calm_rounds += usize::from((0..self.nodes.len()).all(|node| self.status(node) == Status::Serving));
            self.share_gossip();
            self.run_unchecked_for(SECOND * 2);
        }
        self.network.mutes_gossip = false;
    }

    #[track_caller]
    pub fn wait_until(&mut self, what: &str, done: impl FnMut(&Self) -> bool) {
        assert!(self.run_until(WAIT_TIMEOUT, done), "timed out while waiting for: {what}");
    }

    #[track_caller]
    pub fn answer(&mut self, request: RequestId) -> Result<Response, RequestError> {
        self.wait_until("the client is answered", |world| world.clients.answers.contains_key(&request));
        let response = self.clients.answers.remove(&request).expect("it was found above");
        if let Response::Refused(error) = response { Err(error) } else { Ok(response) }
    }

    pub fn ask_to_submit(&mut self, node: usize, spec: Spec) -> RequestId {
        self.submit_drafts(node, vec![JobDraft { spec, retry_of: None }]).expect("the node is up")
    }

    #[track_caller]
    pub fn outcome(&mut self, ask: RequestId) -> Result<Submitted, RequestError> {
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
    pub fn submit(&mut self, node: usize, spec: Spec) -> ObjectId {
        let ask = self.ask_to_submit(node, spec);
        self.outcome(ask).expect("the submit is acknowledged").id
    }

    pub fn state(&self, job: ObjectId) -> Option<JobState> {
        self.merged(job).map(|record| record.state())
    }

    #[track_caller]
    pub fn wait_for(&mut self, job: ObjectId, state: JobState) -> Job {
        let text = format!("{} is {}", short(job.0), state.as_str());
        self.wait_until(&text, |world| world.state(job) == Some(state));
        self.merged(job).expect("a node holds the record")
    }

    /// Waits until a pod of the job runs. Returns its node.
    #[track_caller]
    pub fn wait_for_pod(&mut self, job: ObjectId) -> usize {
        let runs = |world: &Self| {
            let mut live = world.ledger.runs_of(job).filter(|run| run.started.is_some() && run.ended.is_none());
            live.next().map(|run| run.node)
        };
        self.wait_until("a pod runs", |world| runs(world).is_some());
        runs(self).expect("it was found above")
    }

    /// Waits until a node decides for the job. Returns that node.
    #[track_caller]
    pub fn owner(&mut self, job: ObjectId) -> usize {
        let owner = |world: &Self| {
            let decides = |process: &Process| process.peer.decides_for(process.peer.records().partition_of(job));
            let awake = |node: &usize| world.process(*node).is_some_and(|process| !process.paused && decides(process));
            world.up().into_iter().find(awake)
        };
        self.wait_until("a node decides for the job", |world| owner(world).is_some());
        owner(self).expect("it was found above")
    }

    pub fn others(&self, than: &[usize]) -> Vec<usize> {
        self.up().into_iter().filter(|node| !than.contains(node)).collect()
    }

    pub fn cancel(&mut self, node: usize, job: ObjectId) -> Result<Response, RequestError> {
        let cancel = Request::Cancel { job: job.into(), reason: "enough".into() };
        let request = self.ask(node, cancel).expect("the node is up");
        self.answer(request)
    }

    pub fn status(&self, node: usize) -> Status {
        self.peer(node).map_or(Status::Left, |peer| peer.membership().me().status)
    }

    pub fn counter(&self, node: usize, name: &str) -> u64 {
        let counters = self.peer(node).expect("the node is up").snapshot(self.local_now(node)).counters;
        counters.iter().find(|(counter, _)| *counter == name).expect("the counter exists").1
    }

    /// The number of pods that the job has had.
    pub fn pods(&self, job: ObjectId) -> usize {
        self.ledger.runs_of(job).count()
    }

    pub fn has(&self, node: usize, job: ObjectId) -> bool {
        self.peer(node).is_some_and(|peer| peer.records().get(job).is_some())
    }

    /// Waits until `find` returns a value, and checks every millisecond.
    #[track_caller]
    pub fn poll_until_some<T>(&mut self, what: &str, find: impl Fn(&Self) -> Option<T>) -> T {
        for _ in 0..WAIT_TIMEOUT.as_millis() {
            if let Some(found) = find(self) {
                return found;
            }
            self.run_for(SECOND / 1_000);
        }
        panic!("timed out while waiting for: {what}");
    }

    pub fn jobs_held(&self) -> BTreeSet<ObjectId> {
        self.up()
            .iter()
            .filter_map(|node| self.peer(*node))
            .flat_map(|peer| peer.records().iter())
            .map(|(job, _)| job)
            .collect()
    }

    /// Asks `node` to forget `other`.
    pub fn forget(&mut self, node: usize, other: usize) -> Result<(), RequestError> {
        let (now, other) = (self.local_now(node), self.nodes[other].id);
        let mut outcome = Ok(());
        self.call(node, |peer| outcome = peer.forget(now, other));
        self.pump(node);
        outcome
    }

    /// Whether a running node knows the job as final.
    pub fn is_sealed(&self, job: ObjectId) -> bool {
        self.merged(job).is_some_and(|record| record.is_final())
    }

    /// Waits until all running nodes see the node as down.
    #[track_caller]
    pub fn wait_until_down(&mut self, node: usize) {
        let misses = |world: &Self, other: &usize| world.sees(*other, node) == Some(MemberState::Down);
        self.wait_until("all running nodes see the node as down", |world| {
            world.up().iter().all(|other| misses(world, other))
        });
    }

    /// The state in which `node` sees `other`.
    pub fn sees(&self, node: usize, other: usize) -> Option<MemberState> {
        let view = self.peer(node)?.membership().view();
        view.get(&self.nodes[other].id).map(|member| member.state)
    }

    /// Ends all faults, waits until the cluster is at rest, and fails if any checker found a violation.
    #[track_caller]
    pub fn assert_recovers(mut self) -> Self {
        self.heal_and_check();
        let violations: Vec<String> = self.findings.violations.iter().map(ToString::to_string).collect();
        assert!(violations.is_empty(), "\n{}", violations.join("\n"));
        self
    }

    /// Starts a job that may run anywhere on each slot of `nodes`.
    pub fn fill(&mut self, nodes: &[usize], spec: &Spec) -> Vec<ObjectId> {
        let idle = self.others(nodes);
        idle.iter().for_each(|node| self.drain(*node, true));
        self.run_for(SECOND * 2);
        let slots = nodes.len() * self.options.slots as usize;
        let jobs: Vec<ObjectId> = (0..slots).map(|_| self.submit(nodes[0], spec.clone())).collect();
        jobs.iter().for_each(|job| _ = self.wait_for_pod(*job));
        idle.iter().for_each(|node| self.drain(*node, false));
        self.run_for(SECOND * 15);
        jobs
    }

    pub fn cut_off_for(&mut self, nodes: &[usize], time: Duration) {
        self.partition_network(nodes);
        self.run_for(time);
        self.heal();
    }

    #[track_caller]
    pub fn assert_first_attempts_succeed(self, jobs: &[ObjectId]) -> Self {
        let world = self.assert_recovers();
        for record in jobs.iter().map(|job| world.merged(*job).unwrap()) {
            let decisive = record.representative_attempt().map(|attempt| (attempt.claim.number, attempt.phase()));
            assert_eq!(decisive, Some((1, Phase::Succeeded)), "{record:#?}");
        }
        world
    }

    /// Submits jobs through n0 until one runs on `node`, and cancels the others.
    pub fn run_on(&mut self, node: usize, spec: &Spec) -> ObjectId {
        let jobs: Vec<ObjectId> = (0..self.nodes.len() * 4).map(|_| self.submit(0, spec.clone())).collect();
        let places: Vec<usize> = jobs.iter().map(|job| self.wait_for_pod(*job)).collect();
        let chosen = jobs[places.iter().position(|place| *place == node).expect("all slots are in use")];
        for job in jobs.into_iter().filter(|job| *job != chosen) {
            self.cancel(0, job).unwrap();
        }
        chosen
    }

    pub fn restart_as(&mut self, node: usize, is_part_time: bool) {
        self.kill(node);
        self.nodes[node].starts_part_time = is_part_time;
        self.start(node);
    }

    pub fn update(&mut self, node: usize, job: ObjectId, update: Update) -> Result<Response, RequestError> {
        let request = self.ask(node, Request::Update { job: job.into(), update }).expect("the node is up");
        self.answer(request)
    }

    pub fn explanation(&mut self, job: ObjectId) -> String {
        let request = self.ask(0, Request::Explain(job.into())).expect("the node is up");
        let Ok(Response::Explanation(explanation)) = self.answer(request) else { panic!("no explanation") };
        explanation.reason
    }

    #[track_caller]
    pub fn assert_no_violation(&self) {
        let violations: Vec<String> = self.findings.violations.iter().map(ToString::to_string).collect();
        assert!(violations.is_empty(), "\n{}", violations.join("\n"));
    }

    pub fn stop(&mut self, node: usize) {
        self.leave(node);
        self.wait_until("the node has left", |world| world.nodes[node].has_left);
    }

    pub fn awaited_by(&self, node: usize) -> Vec<usize> {
        let hold_back = self.peer(node).unwrap().snapshot(self.local_now(node)).hold_back;
        hold_back.into_iter().flat_map(|hold| hold.awaited).filter_map(|id| self.place_of(id)).collect()
    }
}
