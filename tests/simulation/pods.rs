//! Simulates the pods of all executors, and records every run for the checkers.
//!
//! A job's command is the plan of its pods: `work <milliseconds> <failures>`. Each pod runs for that time, and the
//! first `<failures>` attempts end with exit code 1.
//!
//! - Each pod saves two checkpoints, posts two results and reports its output, at a quarter and at half of its time.
//!   With `sleep` instead of `work`, it does none of this.
//! - A checkpoint stands for a depth: the number of checkpoints that it builds on, itself included. So the start of a
//!   pod shows whether saved work was lost.
//! - All pods of a node end with its process.
//! - Only one rank of a round fails, and the ranks take different times.
//! - Pods run on while the process is paused. Only pods of exclusive jobs end then, when the lease from their node
//!   expires.
//!
//! The ledger lies outside the system under test, so it holds what really ran.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flockwork_model::attempt::Exit;
use flockwork_model::blob::{Blob, BlobId};
use flockwork_model::file::FileRef;
use flockwork_model::id::{AttemptKey, Dot, ObjectId};
use flockwork_model::job::Submission;
use flockwork_model::report::{Progress, ResultRef};
use flockwork_model::request::Receipt;
use flockwork_model::spec::{OnPartition, Spec};
use flockwork_model::time::Timestamp;
use flockwork_model::timeouts::LEASE_TIMEOUT;
use flockwork_protocol::effect::{OutputTails, PodArtifacts, PodEnd, PodEvent, PodReport, PodStart, Rejected};

use crate::network::short;
use crate::results::files_of_attempt;
use crate::rounds::RankRun;
use crate::world::{SimEvent, World};

/// The pods of a sequence are postponed behind a pod that runs for longer.
const MAX_POD_TIME_IN_SEQUENCE: Duration = Duration::from_millis(10);

/// One pod, from its start to its end.
#[derive(Debug, Clone)]
pub struct Run {
    pub job: ObjectId,
    pub claim: Dot,
    pub number: u32,
    pub node: usize,
    /// Zero for a hook.
    pub slots: u32,
    /// When its process began to run; `None` if it never did.
    pub started: Option<Duration>,
    /// When its process ended.
    pub ended: Option<Duration>,
    /// The number of checkpoints, each continuing the one before, on which its work builds.
    pub depth: u64,
    /// The depth with which it began.
    pub first_depth: u64,
    pub rank: Option<RankRun>,
    /// How its process ended, if its node did not end it.
    pub exit: Option<Exit>,
    /// The value of `OMP_NUM_THREADS` that it got for sharing the CPUs.
    pub threads: Option<u32>,
    serial: u64,
    plan: Plan,
}

#[derive(Debug, Clone, Copy)]
struct Plan {
    takes: Duration,
    exit: Exit,
    /// True for exclusive jobs: the pod ends if its node is paused for longer than the lease.
    leased: bool,
}

/// All pods of the run, and what they reported.
#[derive(Debug, Default)]
pub struct Ledger {
    pub runs: Vec<Run>,
    /// The nodes on which all pods fail, as jobs do that need the network.
    pub failing_nodes: BTreeSet<usize>,
    pub nodes_without_program: BTreeSet<usize>,
    /// The directory that each pod of these jobs leaves.
    pub left_files: BTreeMap<ObjectId, FileRef>,
    /// The runs, by their attempt and their node.
    by_key: BTreeMap<(AttemptKey, usize), usize>,
    live: BTreeMap<(AttemptKey, usize), usize>,
    /// Attempts that were stopped before their pod started.
    stopped_before_start: BTreeSet<(AttemptKey, usize)>,
    /// The pods of a sequence that wait for the end of a run.
    followers: BTreeMap<usize, Vec<PodStart>>,
    /// How many pods have started after another one in a sequence, and how many were postponed.
    pub followed: usize,
    pub postponed: usize,
    /// Pairs of runs of one job that ran at the same time.
    pub overlaps: Vec<(usize, usize)>,
    /// The depth of every checkpoint, by its content.
    saved: BTreeMap<BlobId, u64>,
    submissions: BTreeMap<ObjectId, Arc<Submission>>,
    /// Jobs that ran with two submissions, because their key was used again where no node knew of them. The vector
    /// clock of the second submission's owner says nothing about the executors' writes for the first.
    pub submitted_twice: BTreeSet<ObjectId>,
    /// Reports by number, with their job and content. `None` after the answer.
    reports: BTreeMap<u64, Option<(ObjectId, PodUpload)>>,
    /// The newest result of each attempt that was acknowledged to its pod as stored.
    pub safe_results: BTreeMap<ObjectId, BTreeMap<Dot, ResultRef>>,
}

impl Ledger {
    /// The spec of a job that had a pod.
    pub fn spec_of(&self, job: ObjectId) -> Option<&Spec> {
        self.submissions.get(&job).map(|submission| &submission.spec)
    }

    /// Whether a job that had a pod is a task of an array.
    pub fn is_task(&self, job: ObjectId) -> bool {
        self.submissions.get(&job).is_some_and(|submission| submission.task_of.is_some())
    }

    /// The pods that run now.
    pub fn running(&self) -> impl Iterator<Item = &Run> {
        self.live.values().map(|run| &self.runs[*run]).filter(|run| run.started.is_some())
    }

    /// The positions in `runs` of the pods that have not ended.
    pub fn live_runs(&self) -> impl Iterator<Item = usize> {
        self.live.values().copied()
    }

    /// The position in `runs` of the pod that an attempt has or had on `node`.
    pub fn run_on(&self, node: usize, key: AttemptKey) -> Option<usize> {
        self.by_key.get(&(key, node)).copied()
    }

    /// Ends all pods of a node, because its process died.
    pub fn end_all(&mut self, node: usize, now: Duration) {
        for run in self.live.values().copied().filter(|run| self.runs[*run].node == node).collect::<Vec<_>>() {
            self.runs[run].ended = Some(now);
        }
        let runs = &self.runs;
        self.live.retain(|_, run| runs[*run].node != node);
    }

    /// All runs of a job, in the order of their start.
    pub fn runs_of(&self, job: ObjectId) -> impl Iterator<Item = &Run> {
        self.runs.iter().filter(move |run| run.job == job)
    }

    /// The number of slots that the live pods of a node use.
    fn slots_taken(&self, node: usize) -> u32 {
        self.live.values().map(|run| &self.runs[*run]).filter(|run| run.node == node).map(|run| run.slots).sum()
    }
}

/// A checkpoint or a result that a pod handed to its node.
#[derive(Debug, Clone, Copy)]
enum PodUpload {
    Checkpoint(BlobId),
    Result(Dot, ResultRef),
}

/// A job that runs for `ms` milliseconds, and whose first `failures` attempts fail.
pub fn work(ms: u64, failures: u32) -> Spec {
    Spec { command: vec!["work".into(), ms.to_string(), failures.to_string()], ..Spec::default() }
}

fn plan_of(spec: &Spec, number: u32) -> Plan {
    // The plan of a hook is the argument of its shell.
    let words =
        spec.command.iter().flat_map(|text| text.split(' ')).skip_while(|word| ["/bin/sh", "-c"].contains(word));
    let word = |at: usize| words.clone().nth(at).and_then(|word| word.parse::<u64>().ok()).unwrap_or(0);
    let takes = Duration::from_millis(word(1));
    let fails = u64::from(number) <= word(2);
    let leased = spec.on_partition == OnPartition::Pause;
    match spec.timeout {
        Some(limit) if limit < takes => Plan { takes: limit, exit: Exit::TimedOut, leased },
        Some(_) | None => Plan { takes, exit: Exit::Code(i32::from(fails)), leased },
    }
}

fn plan_of_rank(spec: &Spec, number: u32, job: ObjectId, rank: &RankRun) -> Plan {
    let plan = plan_of(spec, number);
    let position = if spec.launcher { 0 } else { (job.0 as usize).wrapping_add(rank.number) % rank.nodes };
    match plan.exit {
        Exit::TimedOut => plan,
        // The failure comes first, so the other ranks must be stopped.
        Exit::Code(1) if position == 0 => Plan { takes: plan.takes / 3, ..plan },
        Exit::Code(_) | Exit::Signal(_) => {
            Plan { takes: plan.takes - plan.takes * position as u32 / 8, exit: Exit::Code(0), ..plan }
        }
    }
}

/// The sum of slots multiplied by time that a job needs at most, with all its attempts and all its tasks.
pub fn slot_time_needed(spec: &Spec) -> Duration {
    let mut takes = Duration::ZERO;
    for plan in (1..=spec.retries.saturating_add(1)).map(|number| plan_of(spec, number)) {
        takes += plan.takes * spec.slots;
        if plan.exit == Exit::Code(0) {
            break;
        }
    }
    let tasks = spec.array.as_ref().and_then(|array| array.numbers().ok()).map_or(1, |numbers| numbers.len());
    takes * tasks as u32 * spec.nodes.unwrap_or(1)
}

impl World {
    pub fn start_pod(&mut self, node: usize, start: PodStart) {
        let PodStart { key, number, submission, checkpoint, rank, threads, .. } = start;
        let Some(process) = self.process(node).map(|process| process.number) else {
            return;
        };
        let (job, claim) = (key.job, key.claim);
        let spec = &submission.spec;
        let run = self.ledger.runs.len();
        let text = || format!("n{node} starts {} {claim}", short(job.0));
        let (is_first, is_stopped) = (
            self.ledger.by_key.insert((key, node), run).is_none(),
            self.ledger.stopped_before_start.contains(&(key, node)),
        );
        self.check("an attempt has one pod", is_first, text);
        self.check("a stopped attempt does not start", !is_stopped, text);
        if !self.options.is_benchmark {
            self.check_claim_is_safe(node, job, claim);
            self.check_conditions(node, job, &submission);
        }
        self.check_not_sealed(node, job, claim, &submission);
        self.check_array_has_not_ended(node, &submission);
        self.check_steps_are_stored(node, &submission);
        let first = self.ledger.submissions.entry(job).or_insert_with(|| Arc::clone(&submission));
        if *first != submission {
            self.ledger.submitted_twice.insert(job);
        }
        let rank = rank.map(|rank| {
            let (number, nodes, is_idle) = (rank.number, rank.hosts.len(), spec.launcher && rank.number > 0);
            RankRun { number, nodes, is_idle, end: None, is_released: false, last_event: None }
        });
        let mut plan =
            rank.as_ref().map_or_else(|| plan_of(spec, number), |rank| plan_of_rank(spec, number, job, rank));
        let quirks = self.nodes[node].quirks;
        if spec.timeout.is_none() {
            plan.takes += plan.takes * quirks.extra_time;
        }
        let slots = if submission.hook_of.is_some() { 0 } else { spec.slots };
        if slots == 0 {
            let mut live = self.ledger.live.values().map(|run| &self.ledger.runs[*run]);
            let is_free = !live.any(|run| run.node == node && run.slots == 0);
            self.check("a node runs one hook at a time", is_free, text);
        }
        let depth = match checkpoint {
            Some(blob) => {
                let is_on_disk = self.nodes[node].disk.blobs.contains_key(&blob.id);
                self.check("a checkpoint is on disk before its attempt starts", is_on_disk, text);
                self.ledger.saved.get(&blob.id).copied().unwrap_or(0)
            }
            None => 0,
        };
        self.check_starts_from_checkpoint(node, job, claim, checkpoint);
        if rank.is_some() {
            self.check_start_of_rank(node, key, depth);
        }
        let (started, ended, exit, first_depth) = (None, None, None, depth);
        let run_of = Run {
            job,
            claim,
            number,
            node,
            slots,
            started,
            ended,
            depth,
            first_depth,
            rank,
            exit,
            threads,
            serial: 0,
            plan,
        };
        self.ledger.runs.push(run_of);
        self.ledger.live.insert((key, node), run);
        if !self.options.is_benchmark {
            let (taken, has) = (self.ledger.slots_taken(node), self.nodes[node].slots);
            self.check("no node uses more slots than it has", taken <= has, || {
                format!("n{node} uses {taken} slots for its pods, but has only {has}")
            });
        }
        let takes = self.rng.ms(1.0, 20.0) + if spec.has_input_files() { quirks.fetch_time } else { Duration::ZERO };
        self.schedule(takes, SimEvent::PodStarts { node, process, run });
    }

    /// Starts the first pod. The others follow when it has ended.
    pub fn start_sequence(&mut self, node: usize, mut starts: Vec<PodStart>) {
        let run = self.ledger.runs.len();
        self.start_pod(node, starts.remove(0));
        if !starts.is_empty() && run < self.ledger.runs.len() {
            self.ledger.followers.insert(run, starts);
        }
    }

    /// Starts or postpones the pods that wait for this run.
    fn continue_sequence(&mut self, node: usize, process: u64, run: usize) {
        let Some(followers) = self.ledger.followers.remove(&run) else { return };
        let is_in_time = self.ledger.runs[run].ended.is_some()
            && self.process(node).is_some_and(|up| !up.paused)
            && self.rng.chance(80.0);
        if is_in_time && !self.ledger.stopped_before_start.contains(&(followers[0].key, node)) {
            self.ledger.followed += 1;
            return self.start_sequence(node, followers);
        }
        self.ledger.postponed += followers.len();
        let events = followers.iter().map(|start| PodEvent::Postponed { key: start.key }).collect();
        self.send_pod_events(node, process, events);
    }

    pub fn stop_pod(&mut self, node: usize, key: AttemptKey) {
        let Some(run) = self.ledger.live.get(&(key, node)).copied() else {
            if !self.ledger.by_key.contains_key(&(key, node)) {
                self.ledger.stopped_before_start.insert((key, node));
            }
            return;
        };
        self.check_stopped_run(run);
        let process = self.process(node).map_or(0, |process| process.number);
        let takes = self.rng.ms(1.0, 100.0);
        self.schedule(takes, SimEvent::PodEnds { node, process, run, end: Some(PodEnd::Stopped(Exit::Signal(15))) });
    }

    /// Schedules the end of the leases of a paused node. The node's guard ends the pods that hold one.
    pub fn schedule_lease_expiry(&mut self, node: usize) {
        let Some(process) = self.process(node).map(|process| process.number) else {
            return;
        };
        let leased = |run: &&usize| self.ledger.runs[**run].node == node && self.ledger.runs[**run].plan.leased;
        for run in self.ledger.live.values().filter(leased).copied().collect::<Vec<_>>() {
            self.schedule(LEASE_TIMEOUT, SimEvent::LeaseExpires { node, process, run, since: self.now });
        }
    }

    pub fn expire_lease(&mut self, node: usize, process: u64, run: usize, since: Duration) {
        if self.process(node).is_some_and(|up| up.number == process && up.paused && up.paused_at == since) {
            self.pod_ends(node, process, run, Some(PodEnd::KilledByGuard));
        }
    }

    fn local_wall(&self, node: usize) -> Timestamp {
        self.local_now(node).wall
    }

    pub fn pod_starts(&mut self, node: usize, process: u64, run: usize) {
        if self.ledger.runs[run].ended.is_some() {
            return;
        }
        if self.ledger.nodes_without_program.contains(&node) {
            return self.pod_ends(
                node,
                process,
                run,
                Some(PodEnd::CouldNotStart { code: 127, reason: "no such file".to_owned() }),
            );
        }
        let (job, claim, number) =
            (self.ledger.runs[run].job, self.ledger.runs[run].claim, self.ledger.runs[run].number);
        self.note(node, || format!("pod: {} attempt {number} runs", short(job.0)));
        self.ledger.runs[run].started = Some(self.now);
        let key = AttemptKey { job, claim };
        let is_of_job = |((other, _), _): &(&(AttemptKey, usize), &usize)| other.job == job;
        let first =
            self.ledger.live.range(..(key, 0)).rev().take_while(is_of_job).last().map_or((key, 0), |(at, _)| *at);
        let of_job = self.ledger.live.range(first..).take_while(is_of_job);
        let beside: Vec<usize> = of_job.filter(|((other, _), _)| *other != key).map(|(_, run)| *run).collect();
        let beside: Vec<usize> =
            beside.into_iter().filter(|other| self.ledger.runs[*other].started.is_some()).collect();
        self.ledger.overlaps.extend(beside.iter().map(|other| (*other, run)));
        let places: Vec<usize> = beside.iter().map(|other| self.ledger.runs[*other].node).collect();
        if self.ledger.runs[run].plan.leased {
            let text = || format!("{} on n{node} and {places:?}", short(job.0));
            self.check("exclusive jobs never overlap", places.is_empty(), text);
        }
        self.check_no_overlap(job, node, &places);
        self.check_queue_limit(run);
        let takes = self.ledger.runs[run].plan.takes;
        let (is_idle, is_follower) =
            self.ledger.runs[run].rank.as_ref().map_or((false, false), |it| (it.is_idle, it.number > 0));
        if !is_idle {
            self.schedule(takes, SimEvent::PodEnds { node, process, run, end: None });
        }
        let sleeps = self.ledger.spec_of(job).and_then(|spec| spec.command.first()).is_some_and(|word| word == "sleep");
        for part in (1..=2).filter(|_| !is_follower && !sleeps) {
            self.schedule(takes * part / 4, SimEvent::PodReports { node, process, run });
        }
        let event = PodEvent::Started { key, at: self.local_wall(node) };
        self.send_pod_events(node, process, vec![event]);
        self.ask_for_sources(node, run);
        self.meet_quirks(node, process, run);
        if takes > MAX_POD_TIME_IN_SEQUENCE {
            self.continue_sequence(node, process, run);
        }
    }

    /// Ends a pod. `end` is `None` if the pod exits as planned.
    pub fn pod_ends(&mut self, node: usize, process: u64, run: usize, end: Option<PodEnd>) {
        let (job, claim) = (self.ledger.runs[run].job, self.ledger.runs[run].claim);
        if self.ledger.runs[run].ended.is_some() {
            return;
        }
        if end.is_none() && self.waits_for_partners(run) {
            return self.schedule(Duration::from_secs(1), SimEvent::PodEnds { node, process, run, end });
        }
        if end.is_none() {
            self.note_finished_run(run);
        }
        let exit =
            if self.ledger.failing_nodes.contains(&node) { Exit::Code(1) } else { self.ledger.runs[run].plan.exit };
        let end = end.unwrap_or(PodEnd::Exited(exit));
        self.note(node, || format!("pod: {} ends, {end:?}", short(job.0)));
        self.ledger.runs[run].ended = Some(self.now);
        if let PodEnd::Exited(exit) = end {
            self.ledger.runs[run].exit = Some(exit);
        }
        let key = AttemptKey { job, claim };
        self.ledger.live.remove(&(key, node));
        let output = Blob::new(format!("{claim} says goodbye{}", ".".repeat(200)));
        let is_follower = self.ledger.runs[run].rank.as_ref().is_some_and(|rank| rank.number > 0);
        let result =
            (end == PodEnd::Exited(Exit::Code(0)) && !is_follower).then(|| Blob::new(format!("{claim} is done")));
        let leaves_files = result.is_some() && self.ledger.spec_of(job).is_some_and(|spec| !spec.files_out.is_empty());
        let own_files = leaves_files.then(|| files_of_attempt(claim));
        let left = PodArtifacts {
            result,
            files: self.ledger.left_files.get(&job).copied().or(own_files),
            usage: self.usage_at_kill(run),
            tails: OutputTails { stdout: Some((0, output)), ..OutputTails::default() },
            ..PodArtifacts::default()
        };
        let mut events = self.events_of_kill(run, &end);
        events.push(PodEvent::Ended { key, at: self.local_wall(node), end: end.clone(), left: Box::new(left) });
        if let Some(rank) = &mut self.ledger.runs[run].rank {
            rank.end = Some(end.clone());
            if rank.number == 0 {
                rank.last_event = events.pop_if(|_| !rank.is_released);
                events.insert(0, PodEvent::Reported { key, report: PodReport::Exited(end) });
            }
        }
        self.send_pod_events(node, process, events);
        self.continue_sequence(node, process, run);
    }

    /// Lets a live pod report its progress, a checkpoint, a result and its output.
    pub fn pod_reports(&mut self, node: usize, process: u64, run: usize) {
        let live = self.process(node).is_some_and(|up| up.number == process) && self.ledger.runs[run].ended.is_none();
        if !live {
            return;
        }
        self.ledger.runs[run].serial += 3;
        self.ledger.runs[run].depth += 1;
        let Run { job, claim, serial, depth, .. } = self.ledger.runs[run];
        let key = AttemptKey { job, claim };
        let progress = Progress { serial: serial - 2, permille: 500, message: String::new() };
        let mut reports = vec![PodReport::Progress(progress)];
        // Small checkpoints are sent within the record's push, and larger ones are fetched. Both occur.
        let size = if depth % 2 == 0 { 100 } else { 80 << 10 };
        let mut content = format!("{job} {claim} {depth} ").into_bytes();
        content.resize(size, b'.');
        let blob = Blob::new(content);
        self.ledger.saved.insert(blob.id(), depth);
        let answer = self.ledger.reports.last_key_value().map_or(1, |(last, _)| last + 1);
        self.ledger.reports.insert(answer, Some((job, PodUpload::Checkpoint(blob.id()))));
        let at = self.local_wall(node);
        reports.push(PodReport::Checkpoint { answer, serial: serial - 1, at, blob, tails: Box::default() });
        let (answer, blob) = (answer + 1, Blob::new(format!("{claim} so far: {serial}")));
        self.ledger
            .reports
            .insert(answer, Some((job, PodUpload::Result(claim, ResultRef::posted(serial, blob.reference())))));
        reports.push(PodReport::Result { answer, serial, blob });
        let stdout = Some((0, Blob::new(format!("{claim} has written {}", "x".repeat(serial as usize)))));
        reports.push(PodReport::Output { at, tails: Box::new(OutputTails { stdout, ..OutputTails::default() }) });
        let events = reports.into_iter().map(|report| PodEvent::Reported { key, report }).collect();
        self.send_pod_events(node, process, events);
    }

    /// Tells a pod whether its checkpoint or result was stored.
    pub fn handle_pod_answer(&mut self, node: usize, answer: u64, result: Result<Receipt, Rejected>) {
        let Some((job, posted)) = self.ledger.reports.insert(answer, None).flatten() else {
            return self.report_violation("a pod report is answered once", format!("n{node} answers {answer} again"));
        };
        self.count_judged("a pod report is answered once", 1);
        if let Ok(receipt) = result
            && receipt.stored >= receipt.wanted
        {
            match posted {
                PodUpload::Checkpoint(content) => self.saved_work.mark_stored(job, content),
                PodUpload::Result(claim, result) => {
                    let safe = self.ledger.safe_results.entry(job).or_default().entry(claim).or_insert(result);
                    *safe = result.max(*safe);
                }
            }
        }
    }

    pub fn send_pod_events(&mut self, node: usize, process: u64, events: Vec<PodEvent>) {
        self.schedule(Duration::from_micros(50), SimEvent::Pod { node, process, events });
    }
}
