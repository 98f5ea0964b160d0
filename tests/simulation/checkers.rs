//! Checks the promises of flockwork in the simulated world, and collects what breaks them.
//!
//! - Functions named `check_*` run while the world runs. Clients, pods and disks report to [`World::report_violation`]
//!   as well.
//! - Functions named `judge_*` run at the end. Before that, all faults are ended, all machines are on, the clients are
//!   quiet, and the cluster has had a limited time to finish all jobs and to agree.
//! - Each checker counts the cases that it judged, and those that a fault excused. `case_counts` fails a batch of runs
//!   in which a checker judged nothing, or excused too much.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flockwork_model::attempt::{Attempt, Phase};
use flockwork_model::bid::{Bid, Outlook};
use flockwork_model::blob::BlobId;
use flockwork_model::id::{Dot, NodeId, ObjectId, Partition};
use flockwork_model::job::{Job, JobState, Seal, Submission};
use flockwork_model::member::{ClusterView, Member, MemberState, Status};
use flockwork_model::part_time::{PART_TIME_WEIGHT, full_time_members};
use flockwork_model::request::Receipt;
use flockwork_model::shape::Shape;
use flockwork_model::sharing::Ticket;
use flockwork_model::spec::OnPartition;
use flockwork_model::verdict::ClusterState;
use flockwork_protocol::effect::Commit;
use flockwork_protocol::lifecycle::must_wait_for_majority;
use flockwork_protocol::peer::Peer;
use flockwork_protocol::pending_reason::{WaitingFor, pending_reason, wait_for_nodes};

use crate::avoidance::AVOIDANCE_CHECKER;
use crate::case_counts::CaseCounts;
use crate::network::short;
use crate::pods::{Run, slot_time_needed};
use crate::world::{Node, Process, WRITE_TIMEOUT, World};

/// How long the cluster may take to come to rest after the last fault, in addition to the time that its slots need for
/// the open jobs. The longest jobs of the clients take less than half of it, with all their attempts.
pub const RECOVERY_TIMEOUT: Duration = Duration::from_secs(240);
/// The longest time for which the repair of large pieces may wait.
const MAX_DEFERRAL: Duration = Duration::from_mins(10);

/// How long after a fault a job may run twice at once because of it: an owner that was cut off, or a suspicion, may be
/// that old.
const FAULT_EFFECT_TIMEOUT: Duration = Duration::from_secs(20);
/// The time after which the nodes that were started first know each other.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(10);
/// The shortest pause that a node notices: the time between two of its ticks, and the lateness that it allows.
const MIN_NOTICED_PAUSE: Duration = Duration::from_millis(600);
/// The longest pause that slow answers excuse: the time between two ticks, and half of `suspicion_max`.
const MAX_EXCUSED_PAUSE: Duration = Duration::from_millis(1_750);
/// How long a decided attempt may take to begin in a healthy network: its claim must be written to disk, and sent.
const POD_START_TIMEOUT: Duration = Duration::from_millis(500);

/// For how many seconds a due job may wait although a node has free capacity: its owner may have to take over first.
const MAX_NEEDLESS_WAIT_SECONDS: u32 = 20;

/// Whether `job` is a task that was created before its array got a lower `parallel`, and enough others are ahead of it.
fn exceeds_parallel(peer: &Peer, job: ObjectId) -> bool {
    let records = peer.records();
    let Some(array) = records.array_of_task(job) else { return false };
    let is_running = |task: &ObjectId| records.get(*task).is_some_and(|held| held.state() == JobState::Running);
    let ahead = records.open_tasks(array).filter(|task| *task < job || is_running(task)).count();
    records.get(array).and_then(|held| held.record().parallel()).is_some_and(|most| ahead >= most as usize)
}

fn owes_hooks(peer: &Peer) -> bool {
    peer.records().iter().any(|(_, held)| held.summary.owes_hooks())
}

/// The findings of the checkers.
#[derive(Debug, Default)]
pub struct Findings {
    pub violations: Vec<Violation>,
    /// How many cases each checker judged and excused.
    pub cases: CaseCounts,
}

/// A broken promise.
#[derive(Debug, Clone)]
pub struct Violation {
    pub checker: &'static str,
    pub at: Duration,
    pub what: String,
}

impl std::fmt::Display for Violation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "at {:.3} s: {}: {}", self.at.as_secs_f64(), self.checker, self.what)
    }
}

impl World {
    /// Reports a broken promise. `checker` is the name in the report, by which a developer finds the check.
    pub fn report_violation(&mut self, checker: &'static str, what: String) {
        self.write_line(|| format!("VIOLATION of \"{checker}\": {what}"));
        self.findings.violations.push(Violation { checker, at: self.now, what });
    }

    /// Judges one case: reports a violation if the promise was not kept.
    pub fn check(&mut self, checker: &'static str, is_kept: bool, what: impl FnOnce() -> String) {
        self.count_judged(checker, 1);
        if !is_kept {
            self.report_violation(checker, what());
        }
    }

    /// Counts cases in which the checker would have reported a broken promise.
    pub fn count_judged(&mut self, checker: &'static str, cases: usize) {
        self.findings.cases.of(checker).judged += cases as u64;
    }

    /// Counts a case that would be a violation if there had been no faults.
    pub fn record_exception(&mut self, checker: &'static str, what: String) {
        self.write_line(|| format!("exception from \"{checker}\": {what}"));
        self.findings.cases.of(checker).excused += 1;
    }

    /// Ends all faults, waits until the cluster is at rest, and runs the final checks.
    pub fn heal_and_check(&mut self) {
        self.restarts.are_over = true;
        self.write_line(|| "calm".into());
        self.set_client_pace(None);
        self.heal();
        for node in 0..self.nodes.len() {
            self.nodes[node].disk.repair();
            self.resume(node);
            // If a leaving node could not hand off its records, they are on its disk. The node logs that, so its
            // operator starts it again.
            if !self.nodes[node].has_left || self.nodes[node].is_still_needed {
                self.start(node);
            }
            self.drain(node, false);
        }
        let mut until = self.now + RECOVERY_TIMEOUT + self.work_left();
        let deferrals_end = until + MAX_DEFERRAL;
        let last_answers = self.now + RECOVERY_TIMEOUT / 2;
        let mut waited_seconds = BTreeMap::new();
        loop {
            let waiting_clients = self.clients.waiting();
            // Nodes do not learn at once that a fault has ended.
            self.run_for(Duration::from_secs(1));
            // A submit that a client repeats may bring its work only now.
            if self.now < last_answers && self.clients.waiting() < waiting_clients {
                until = until.max(self.now + RECOVERY_TIMEOUT + self.work_left());
            }
            self.resume_held_jobs();
            self.cancel_jobs_that_never_fit();
            self.check_free_capacity_is_used(&mut waited_seconds);
            if self.now + RECOVERY_TIMEOUT / 2 >= until {
                self.start_awaited_nodes();
            }
            if self.now >= until || self.is_at_rest() {
                if self.now >= deferrals_end || !self.has_deferred_pieces() {
                    break;
                }
                until = until.max(self.now + RECOVERY_TIMEOUT);
            }
        }
        self.judge();
    }

    /// Whether a replica waits for the return of a stopped node, before it makes the third copy of a large piece.
    fn has_deferred_pieces(&self) -> bool {
        let mut assessments =
            self.up().into_iter().filter_map(|node| Some(self.peer(node)?.assess(self.local_now(node))));
        assessments.any(|seen| seen.reports.values().any(|report| report.backlog.deferred_bytes > 0))
    }

    /// Starts the stopped nodes for which exclusive jobs wait after a stop of the cluster. That wait has no time limit, and
    /// `flockwork status` names these nodes to the operator.
    fn start_awaited_nodes(&mut self) {
        let awaited_by = |node: usize| {
            let (peer, now) = (self.peer(node)?, self.local_now(node));
            let hold = peer.snapshot(now).hold_back.filter(|hold| hold.deadline <= now.moment)?;
            let mut open = peer.records().open().iter().filter_map(|job| peer.records().get(*job));
            open.any(|held| hold.holds(now.moment, &held.record(), peer.membership().view())).then_some(hold.awaited)
        };
        let awaited = self.up().into_iter().filter_map(awaited_by).flatten();
        for node in awaited.filter_map(|id| self.place_of(id)).collect::<BTreeSet<usize>>() {
            self.start(node);
        }
    }

    /// Whether the node lets the job wait for members that may have newer data, after a stop of the cluster.
    fn holds_back(&self, node: usize, record: &Job) -> bool {
        let (Some(peer), now) = (self.peer(node), self.local_now(node)) else { return false };
        peer.snapshot(now).hold_back.is_some_and(|hold| hold.holds(now.moment, record, peer.membership().view()))
    }

    /// Checks that a due job starts soon if a node has free capacity for it, even if other jobs wait, unless there is
    /// evidence against that node. `waited_seconds` holds for how many seconds each job has waited although a node was free.
    fn check_free_capacity_is_used(&mut self, waited_seconds: &mut BTreeMap<ObjectId, u32>) {
        let peers = || self.up().into_iter().filter_map(|node| self.peer(node));
        let open: BTreeSet<ObjectId> = peers().flat_map(|peer| peer.records().open().iter().copied()).collect();
        let waits_needlessly = |job: &ObjectId| {
            let record = self.merged(*job)?;
            let avoided = record.unsuitable_nodes();
            let (shape, wall) = (Shape::of_job(&record), self.local_now(self.up()[0]).wall);
            let can_run = |peer: &Peer| {
                let view = peer.membership().view();
                let info = peer.membership().me();
                let reason = pending_reason(&record, view, wall, None)?;
                let fits = view.get(&info.node).is_some_and(|member| shape.fits(member));
                // A hold that preempts, as for the ranks of a job, admits no preemptible job.
                let preempts = |bid: Bid| bid.holder.is_some() && bid.outlook == Outlook::Now;
                let is_kept_out = Ticket::of(&record, i64::MAX).lane.preemptible
                    && view.get(&info.node).and_then(Bid::of).is_some_and(preempts);
                let is_free = info.capacity.minus(&info.load.used).fits(&shape.need) && !is_kept_out;
                let is_due = matches!(reason.waiting_for, WaitingFor::Resources | WaitingFor::Queue);
                (is_due && fits && is_free && !self.has_evidence_against(&record, info)).then_some(())
            };
            // An exclusive job also waits for attempts that may still run elsewhere, and a job in a queue for its place.
            let has_to_wait = record.spec().on_partition == OnPartition::Pause
                || self.up().into_iter().any(|node| self.holds_back(node, &record))
                || peers().any(|peer| exceeds_parallel(peer, *job))
                || record.spec().nodes.is_some_and(|nodes| self.nodes_free_for(&shape, &avoided) < nodes as usize)
                || record.spec().queue.as_ref().is_some_and(|queue| {
                    peers().any(|peer| peer.records().queues().running(&queue.name, |_| true) > 0)
                });
            (!has_to_wait && peers().any(|peer| can_run(peer).is_some())).then_some(*job)
        };
        let jobs: BTreeSet<ObjectId> = open.iter().filter_map(waits_needlessly).collect();
        let waited = waited_seconds.len();
        waited_seconds.retain(|job, _| jobs.contains(job));
        self.count_judged(AVOIDANCE_CHECKER, waited - waited_seconds.len());
        for job in jobs {
            let seconds = waited_seconds.entry(job).or_default();
            *seconds += 1;
            if *seconds == MAX_NEEDLESS_WAIT_SECONDS {
                let what = format!("{} has waited for {seconds} s although a node has free capacity", short(job.0));
                self.report_violation(AVOIDANCE_CHECKER, what);
            }
        }
    }

    /// How long all slots together need for the open jobs, at most. If nodes leave for good, a single node may have to
    /// run the jobs of many. Jobs need not end sooner than the capacity allows. The limit depends only on the amount of
    /// work, so the checkers still find a job that no node runs.
    fn work_left(&self) -> Duration {
        let peers = self.up().into_iter().filter_map(|node| self.peer(node));
        let open: BTreeSet<ObjectId> = peers.flat_map(|peer| peer.records().open().iter().copied()).collect();
        let slots: u32 = self.up().into_iter().map(|node| self.nodes[node].slots).sum();
        let slots = slots.max(1);
        let time_needed = |record: &Job| {
            let spec = record.spec();
            // In the worst case, all jobs with a limit are in one queue.
            let limits = [record.parallel(), spec.queue.as_ref().map(|queue| queue.limit)];
            slot_time_needed(spec) / limits.into_iter().flatten().fold(slots, u32::min).max(1)
        };
        let slowest = self.nodes.iter().map(|node| 1 + node.quirks.extra_time).max().unwrap_or(1);
        // One copy may lack an update that has lowered `parallel`.
        let records = open.into_iter().filter_map(|job| self.merged(job));
        records.map(|record| time_needed(&record)).sum::<Duration>() * slowest
    }

    fn is_at_rest(&self) -> bool {
        self.clients.waiting() == 0
            && self.clients.keys.values().all(|keyed| keyed.job.is_some() || keyed.misused)
            && self.up().iter().filter_map(|node| self.peer(*node)).all(|peer| peer.records().open().is_empty())
            && self.up().iter().filter_map(|node| self.peer(*node)).all(Peer::is_fully_replicated)
            && self.up().iter().all(|node| self.sees_all(*node) && self.is_converged(*node) && self.is_on_disk(*node))
            && !self.up().iter().any(|node| self.is_leaving(*node))
            && !self.up().iter().filter_map(|node| self.peer(*node)).any(owes_hooks)
    }

    /// Whether the node was asked to leave just before the faults ended, and still leaves.
    fn is_leaving(&self, node: usize) -> bool {
        self.process(node).is_some_and(|process| process.leave_until.is_some())
    }

    /// Whether the disk is idle. A slow disk may still write what all nodes already know.
    fn is_on_disk(&self, node: usize) -> bool {
        self.nodes[node].disk.writing.is_none()
    }

    /// Whether the node sees all running nodes as alive. Just after a network partition has ended, both sides are at
    /// rest, but each sees only itself.
    fn sees_all(&self, node: usize) -> bool {
        let view = self.peer(node).map(|peer| peer.membership().view());
        let is_seen = |other: &usize| {
            let member = view.and_then(|view| view.get(&self.nodes[*other].id));
            member.is_some_and(|member| member.state == MemberState::Alive)
        };
        self.up().iter().all(is_seen)
    }

    fn is_converged(&self, node: usize) -> bool {
        let now = self.local_now(node);
        let convergence = self.peer(node).map(|peer| peer.snapshot(now).convergence);
        convergence.is_some_and(|seen| seen.converged && seen.missing_copies.copied_from.is_none())
            && self.verdict(node).state == ClusterState::Converged
    }

    fn judge(&mut self) {
        self.check_overdue_requests();
        self.judge_views();
        self.judge_verdicts();
        self.judge_quarantine();
        self.judge_replicas();
        self.judge_blobs();
        let jobs: BTreeSet<ObjectId> = self
            .up()
            .into_iter()
            .filter_map(|node| self.peer(node))
            .flat_map(|peer| peer.records().iter().filter(|(_, held)| !held.summary.is_file()).map(|(job, _)| job))
            .collect();
        self.judge_files();
        let hooks = self.hooks();
        for job in &jobs {
            let record = self.merged(*job).expect("a node holds the record");
            self.judge_record(&record);
            self.judge_saved_work(&record);
            self.judge_results(&record);
            self.judge_shown_success(&record);
            self.judge_read_successes(&record);
            self.judge_reports(&record);
            self.judge_exits(&record);
            self.judge_array(&record);
            self.judge_flow(&record);
            self.judge_hooks(&record, &hooks);
            self.judge_rounds(&record);
        }
        for (job, tracked) in self.clients.jobs.clone() {
            if !jobs.contains(&job) && self.may_have_expired(job) {
                continue;
            }
            let is_known = jobs.contains(&job);
            self.check("acknowledged jobs are known", is_known, || format!("no node knows {}", short(job.0)));
            if !is_known {
                continue;
            }
            let record = self.merged(job).expect("a node holds the record");
            if let Some(told) = tracked.told {
                self.check_final_state(job, told, record.state());
            }
            if tracked.cancelled {
                // The nodes that knew of the cancel had left or were forgotten, or the other nodes never heard of them.
                let is_overruled = record.is_final() && self.overruled_by_seals.contains(&job);
                if record.stop.is_none() && is_overruled {
                    self.record_exception("an acknowledged cancel is not lost", short(job.0));
                } else {
                    self.check("an acknowledged cancel is not lost", record.stop.is_some(), || short(job.0));
                }
            }
        }
        self.judge_expiry();
        self.judge_keys(&jobs);
        self.judge_overlaps();
    }

    /// Checks that nodes write only valid records, so none is quarantined.
    fn judge_quarantine(&mut self) {
        for node in self.up() {
            let snapshot = self.peer(node).expect("the node is up").snapshot(self.local_now(node));
            let quarantined = snapshot.quarantined;
            self.check("no record is quarantined", quarantined.is_empty(), || format!("n{node}: {quarantined:?}"));
        }
    }

    /// Checks that all nodes see the same members in the same states, and compute the same ring.
    fn judge_views(&mut self) {
        let up = self.up();
        let mut faults = Vec::new();
        for node in &up {
            let snapshot = self.peer(*node).expect("the node is up").snapshot(self.local_now(*node));
            for other in &up {
                let process = self.process(*other).expect("the node is up");
                match snapshot.view.get(&self.nodes[*other].id) {
                    Some(member)
                        if member.state == MemberState::Alive
                            && member.info.generation == process.generation
                            && member.info.status == Status::Serving => {}
                    seen => {
                        let seen = seen.map(|member| (member.state, member.info.generation, member.info.status));
                        faults.push(format!("n{node} sees n{other} as {seen:?}"));
                    }
                }
            }
            let first = self.peer(up[0]).expect("the node is up").snapshot(self.local_now(up[0]));
            let (mine, theirs) = (snapshot.placement.fingerprint(), first.placement.fingerprint());
            if mine != theirs {
                let absent = |view: &ClusterView| -> Vec<_> {
                    let absent = view.values().filter(|member| member.state != MemberState::Alive);
                    absent.map(|member| (member.info.name.clone(), member.state, member.info.status)).collect()
                };
                let (absent_here, absent_there) = (absent(&snapshot.view), absent(&first.view));
                faults.push(format!(
                    "the rings of n{node} and n{} differ; absent members: {absent_here:?} and {absent_there:?}",
                    up[0]
                ));
            }
            let convergence = snapshot.convergence;
            if !convergence.converged {
                let (behind, misplaced) = (convergence.behind, convergence.misplaced_copies);
                let not_ready = snapshot.not_ready;
                faults.push(format!(
                    "n{node} is not converged: behind {behind:?}, misplaced copies {misplaced}, {not_ready:?}"
                ));
            }
        }
        self.count_judged("all nodes have the same view", up.len());
        for fault in faults {
            self.report_violation("all nodes have the same view", fault);
        }
    }

    /// Checks that all active replicas of a record have the same copy, in memory and on disk, and that no other node
    /// has one.
    fn judge_replicas(&mut self) {
        let up = self.up();
        let Some(first) = up.first().and_then(|node| self.peer(*node)) else {
            return;
        };
        let placement = first.snapshot(self.local_now(up[0])).placement;
        let mut copies: BTreeMap<ObjectId, BTreeMap<usize, Arc<Job>>> = BTreeMap::new();
        let mut faults = Vec::new();
        for node in &up {
            let peer = self.peer(*node).expect("the node is up");
            let disk = &self.nodes[*node].disk.records;
            for (job, held) in peer.records().iter() {
                let record = held.record();
                if disk.get(&job) != Some(&record) {
                    faults.push((
                        "records in memory are on disk",
                        format!("n{node} has another version of {} on disk", short(job.0)),
                    ));
                }
                if held.version != record.version() {
                    faults.push((
                        "stored versions are correct",
                        format!("n{node} stores a wrong version for {}", short(job.0)),
                    ));
                }
                copies.entry(job).or_default().insert(*node, record);
            }
            if disk.len() != peer.records().len() {
                let (on_disk, known) = (disk.len(), peer.records().len());
                faults.push((
                    "records in memory are on disk",
                    format!("n{node} has {on_disk} records on disk and {known} in memory"),
                ));
            }
        }
        for checker in ["records in memory are on disk", "stored versions are correct"] {
            self.count_judged(checker, copies.values().map(BTreeMap::len).sum());
        }
        for checker in ["every record is on its active replicas", "replicas are equal"] {
            self.count_judged(checker, copies.len());
        }
        for (job, copies) in copies {
            let active: BTreeSet<usize> = placement
                .active_replicas(placement.partition_of(job))
                .iter()
                .filter_map(|id| self.place_of(*id))
                .collect();
            let holders: BTreeSet<usize> = copies.keys().copied().collect();
            if holders != active {
                let text = format!("{} is held by {holders:?}, and its active replicas are {active:?}", short(job.0));
                faults.push(("every record is on its active replicas", text));
            }
            let versions: BTreeSet<_> = copies.values().map(|record| record.version()).collect();
            if versions.len() != 1 {
                faults.push(("replicas are equal", format!("{} has {} versions", short(job.0), versions.len())));
            }
        }
        for (checker, fault) in faults {
            self.report_violation(checker, fault);
        }
    }

    /// Checks that a node has the blobs of its records, and no other blobs.
    fn judge_blobs(&mut self) {
        let anywhere: BTreeSet<BlobId> = self.nodes.iter().flat_map(|node| node.disk.blobs.keys().copied()).collect();
        let (mut faults, mut losses, mut cases) = (Vec::new(), Vec::new(), 0);
        for node in self.up() {
            let disk = &self.nodes[node].disk;
            let named: BTreeMap<BlobId, ObjectId> =
                disk.records.values().flat_map(|r| r.blobs().into_iter().map(|blob| (blob.id, r.id))).collect();
            cases += named.len();
            for (blob, job) in named.iter().filter(|(blob, _)| !disk.blobs.contains_key(blob)) {
                let text = format!("n{node} lacks {blob:?} of {}", short(job.0));
                if anywhere.contains(blob) { faults.push(text) } else { losses.push(text) }
            }
            let unnamed = disk.blobs.keys().filter(|blob| !named.contains_key(blob)).count();
            if unnamed > 0 {
                faults.push(format!("n{node} keeps {unnamed} blobs that belong to no record"));
            }
        }
        self.count_judged("a node has exactly the blobs of its records", cases);
        for fault in faults {
            self.report_violation("a node has exactly the blobs of its records", fault);
        }
        if !self.disturbances.any {
            self.count_judged("no blob is lost without faults", cases);
        }
        for loss in losses {
            if self.disturbances.any {
                self.record_exception("no blob is lost without faults", loss);
            } else {
                self.report_violation("no blob is lost without faults", loss);
            }
        }
    }

    fn judge_record(&mut self, record: &Job) {
        let name = short(record.id.0);
        let validity = record.validate();
        self.check("records are valid", validity.is_ok(), || format!("{name}: {validity:?}"));
        if record.state().is_terminal() {
            self.count_judged("every job ends", 1);
        } else {
            let attempts: Vec<_> = record.attempts.values().map(|a| (a.claim.executor, a.outcome.phase)).collect();
            let reason_on = |node: usize| {
                let seen = self.peer(node)?.snapshot(self.local_now(node));
                wait_for_nodes(record, &seen.view, seen.now, &seen.absences, seen.hold_back.as_ref())
                    .or_else(|| Some(pending_reason(record, &seen.view, seen.now.wall, None)?.sentence))
            };
            let reasons: BTreeSet<String> = self.up().into_iter().filter_map(reason_on).collect();
            let text = format!("{name} is {}: {attempts:?}, {reasons:?}", record.state().as_str());
            // More than half of the known members are down for good, and no operator has forgotten them.
            let must_wait = |node: &usize| {
                self.peer(*node).is_some_and(|peer| must_wait_for_majority(record, peer.membership().view()))
            };
            if self.up().iter().all(must_wait) {
                self.record_exception("every job ends", format!("waits for a majority of the members: {text}"));
            } else {
                self.report_violation("every job ends", text);
            }
        }
        for (dot, attempt) in &record.attempts {
            let seen = &attempt.claim.known_writes;
            let knew = |write: &Dot| seen.get(&write.actor) >= write.counter;
            let text = || format!("{name}, claim {dot}");
            // If the job was submitted twice, the second owner had dropped the first record, and did not know its
            // attempts and its stop request.
            let was_submitted_twice = self.ledger.submitted_twice.contains(&record.id);
            let mut check = |checker, is_kept: bool| {
                if was_submitted_twice && !is_kept {
                    self.record_exception(checker, text());
                } else {
                    self.check(checker, is_kept, text);
                }
            };
            if let Some(stop) = &record.stop {
                check("no attempt is claimed after a known stop request", !knew(&stop.dot));
            }
            let ended: Vec<&Attempt> = record
                .attempts
                .values()
                .map(|other| &**other)
                .filter(|other| !other.is_live() && knew(&other.outcome.dot))
                .collect();
            // A failure uses no retry if its node was cut off, or if its attempt ran beside another one after a lost mark.
            let is_excused = |failed: &Attempt| {
                failed.failed_cut_off
                    || record.overlaps().iter().any(|overlap| {
                        let pair = [&record.attempts[&overlap.first], &record.attempts[&overlap.second]];
                        pair.iter().any(|one| one.claim == failed.claim) && pair.iter().any(|one| one.mark > 0)
                    })
            };
            let count = |phase| {
                let counts =
                    |other: &&&Attempt| other.phase() == phase && (phase != Phase::Failed || !is_excused(other));
                let numbers = ended.iter().filter(counts).map(|other| other.claim.number);
                numbers.collect::<BTreeSet<u32>>().len() as u32
            };
            let spec = record.spec();
            let is_within_limits = count(Phase::Failed) <= spec.retries
                && count(Phase::Lost) <= spec.lost_limit
                && count(Phase::Succeeded) == 0;
            check("attempts stay within their limits", is_within_limits);
        }
    }

    /// Checks that a final state which a client received from an owner is still the job's state.
    pub fn check_final_state(&mut self, job: ObjectId, told: JobState, now: JobState) {
        if told == now {
            return self.count_judged("a final state never changes", usize::from(!self.disturbances.suspicion));
        }
        let text = format!("a client was told that {} is {}, and it is {}", short(job.0), told.as_str(), now.as_str());
        let executor_died = self.merged(job).is_some_and(|record| {
            let executors = record.attempts.values().flat_map(|attempt| attempt.nodes());
            executors.filter_map(|node| self.place_of(node)).any(|node| self.nodes[node].crashes > 0)
        });
        // All nodes that knew this state died before another node could learn it.
        let knows = |node: usize| self.nodes[node].disk.records.get(&job).is_some_and(|record| record.state() == told);
        let is_down = |node: usize| self.process(node).is_none() && !self.nodes[node].has_left;
        let (down, others): (Vec<usize>, Vec<usize>) = (0..self.nodes.len()).partition(|node| is_down(*node));
        let only_down_nodes_know = down.into_iter().any(knows) && !others.into_iter().any(knows);
        if self.disturbances.suspicion || executor_died || only_down_nodes_know {
            self.record_exception("a final state never changes", text);
        } else {
            self.report_violation("a final state never changes", text);
        }
    }

    fn judge_keys(&mut self, jobs: &BTreeSet<ObjectId>) {
        let mut by_key: BTreeMap<String, Vec<ObjectId>> = BTreeMap::new();
        for job in jobs {
            let record = self.merged(*job).expect("a node holds the record");
            let spec = record.spec();
            if let Some(key) = &spec.key
                && self.clients.keys.get(key).is_some_and(|keyed| keyed.spec == *spec)
            {
                by_key.entry(key.clone()).or_default().push(*job);
            }
        }
        for (key, jobs) in by_key {
            let text = || format!("{key} is {} jobs", jobs.len());
            self.check("one key with one spec is one job", jobs.len() == 1, text);
        }
        for (key, keyed) in self.clients.keys.clone().into_iter().filter(|(_, keyed)| !keyed.misused) {
            self.check("a repeated submit is acknowledged in the end", keyed.job.is_some(), || key);
        }
    }

    /// Checks that the record shows every two pods that ran at the same time.
    fn judge_overlaps(&mut self) {
        for (one, other) in self.ledger.overlaps.clone() {
            let (one, other) = (&self.ledger.runs[one], &self.ledger.runs[other]);
            let (job, pair) = (one.job, BTreeSet::from([one.claim, other.claim]));
            let on = (one.node, other.node);
            let Some(record) = self.merged(job) else {
                continue;
            };
            let is_shown =
                record.overlaps().iter().any(|overlap| BTreeSet::from([overlap.first, overlap.second]) == pair);
            let text = format!("{} on n{} and n{} by {pair:?}", short(job.0), on.0, on.1);
            let is_given_up =
                self.overruled_by_seals.contains(&job) && pair.iter().any(|claim| !record.attempts.contains_key(claim));
            if is_given_up {
                self.record_exception("every overlap is reported", text);
            } else {
                self.check("every overlap is reported", is_shown, || text);
            }
        }
    }
}

// These checks run while the world runs.
impl World {
    /// Checks a pod that starts on `node` while other pods of its job run on `others`: there must be a fault that can
    /// make a live node look down.
    pub fn check_no_overlap(&mut self, job: ObjectId, node: usize, others: &[usize]) {
        let last = self.fault_log.last().cloned();
        let text = || format!("{} on n{node} and {others:?}; the last fault was {last:?}", short(job.0));
        if !self.has_recent_fault() {
            self.check("no overlap without a fault", others.is_empty(), text);
        } else if !others.is_empty() {
            self.record_exception("no overlap without a fault", text());
        }
    }

    /// Whether a fault that can make a live node look down still has an effect.
    pub fn has_recent_fault(&self) -> bool {
        let last = self.fault_log.last();
        last.is_some_and(|(at, _)| self.now - *at <= FAULT_EFFECT_TIMEOUT) || self.is_disturbed()
    }

    /// Checks before a pod starts that enough disks have its claim. It applies only to runs without any fault.
    pub fn check_claim_is_safe(&mut self, node: usize, job: ObjectId, claim: Dot) {
        let is_quiet = self.fault_log.is_empty() && self.faults.joins + self.faults.leaves + self.faults.drains == 0;
        let Some(owner) = self.place_of(claim.actor.node).and_then(|owner| self.peer(owner)).filter(|_| is_quiet)
        else {
            return;
        };
        let placement = owner.placement();
        let partition = placement.partition_of(job);
        let (preferred, active) =
            (placement.preference_list(partition).len(), placement.active_replicas(partition).len());
        let wanted = (preferred / 2 + 1).min(active);
        let has_claim =
            |node: &Node| node.disk.records.get(&job).is_some_and(|record| record.attempts.contains_key(&claim));
        let have = self.nodes.iter().filter(|node| has_claim(node)).count();
        if self.now > STARTUP_TIMEOUT {
            let text = || format!("n{node} starts {} by {claim}, which is on {have} of {wanted} disks", short(job.0));
            self.check("a pod starts only after its claim is replicated", have >= wanted, text);
        }
    }

    /// Checks that a node decides for no partition right after a long pause, because others may have taken over. It
    /// must compare with them first, even if it saw them as alive before. Partitions without another active replica are
    /// excepted, and so is a short pause on a slow network, if no node has declared this one down.
    pub fn check_resumed(&mut self, node: usize, paused_for: Duration) {
        const CHECKER: &str = "a resumed node compares before it decides";
        let Some(peer) = self.peer(node).filter(|_| paused_for > MIN_NOTICED_PAUSE) else {
            return;
        };
        let (me, placement) = (self.nodes[node].id, peer.placement());
        let is_shared = |partition: &Partition| placement.active_replicas(*partition).iter().any(|id| *id != me);
        let decides = placement.all().filter(|partition| is_shared(partition) && peer.decides_for(*partition)).count();
        let text =
            || format!("n{node} was paused for {paused_for:?} and decides for {decides} partitions without comparing");
        let is_live_for_all =
            self.up().into_iter().filter_map(|other| self.peer(other)).all(|other| other.membership().is_live(me));
        if decides > 0 && paused_for < MAX_EXCUSED_PAUSE && self.faults.bad_networks > 0 && is_live_for_all {
            self.record_exception(CHECKER, text());
        } else {
            self.check(CHECKER, decides == 0, text);
        }
    }

    /// Checks a node that leaves after a complete handoff: other nodes must have all its records. The check does not
    /// apply if all other nodes had left.
    pub fn check_handoff(&mut self, node: usize) {
        if !self.process(node).is_some_and(|process| process.handed_off) {
            return;
        }
        let has = |other: usize, job: &ObjectId| other != node && self.nodes[other].disk.records.contains_key(job);
        let is_safe =
            |job: &ObjectId| (0..self.nodes.len()).any(|other| has(other, job)) || self.may_have_expired(*job);
        let left_behind = self.nodes[node].disk.records.keys().filter(|job| !is_safe(job)).count();
        let kept = self.nodes[node].disk.records.len();
        self.check("leaving nodes hand off their records", left_behind == 0, || {
            format!("n{node} leaves with {kept} records, of which {left_behind} are on no other node")
        });
    }

    /// Whether `node` knows another full-time node that serves, and so takes jobs and records.
    pub fn sees_serving_node(&self, node: usize) -> bool {
        let serves = |member: &Member| member.is_live() && member.info.status == Status::Serving;
        let others = |peer: &Peer| {
            let me = peer.membership().me().node;
            full_time_members(peer.membership().view()).any(|member| member.info.node != me && serves(member))
        };
        self.peer(node).is_some_and(others)
    }

    /// Whether a full-time node other than `node` serves, and has not stopped draining within the last `long`.
    pub fn another_node_serves(&self, node: usize, long: Duration) -> bool {
        let serves = |process: &Process| {
            let drained = process.drained_until.is_some_and(|until| self.now < until + long);
            !drained && process.peer.membership().me().status == Status::Serving
        };
        self.up()
            .into_iter()
            .any(|other| other != node && !self.nodes[other].is_part_time && self.process(other).is_some_and(serves))
    }

    /// Checks a sealed record just before it is written to a disk: all seals of a job have the same final state.
    pub fn check_seal(&mut self, node: usize, record: &Arc<Job>) {
        self.check_new_seal(node, record);
        let Some(first) = self.seals.get(&record.id) else {
            self.seals.insert(record.id, Arc::clone(record));
            return;
        };
        if !self.sealed_again.contains(&record.id) {
            let text = || format!("{} was sealed in two different states", short(record.id.0));
            let is_same = first.state() == record.state();
            if !is_same && self.is_seal_out_of_reach(node, record.id) {
                self.sealed_again.insert(record.id);
                self.record_exception("a final state never changes", text());
            } else {
                self.check("a final state never changes", is_same, text);
            }
        }
        let first = &self.seals[&record.id];

        if record.expires_hour() > first.expires_hour() && unsealed(record) == unsealed(first) {
            // Another job needs this one, so its expiry was postponed.
            self.seals.insert(record.id, Arc::clone(record));
        }
    }

    /// Checks a seal when it first leaves its sealer, for the sealer's disk or for another node.
    ///
    /// - No node may know anything that the seal lacks, because that would be lost for good. Machines that are off
    ///   count, too.
    /// - No pod of the job may run.
    /// - Nodes that have left or were forgotten do not count, if the sealer knows that. Their pods do not count either,
    ///   and neither does information that other nodes have only from them.
    /// - The same holds for part-time nodes that the sealer sees as down.
    /// - An older copy that contains less than the seal does no harm: when the two merge, the seal stays.
    pub fn check_new_seal(&mut self, node: usize, record: &Arc<Job>) {
        let is_judged = |seal: &Seal| self.seals_judged.get(&record.id).is_some_and(|judged| judged.contains(seal));
        let Some(seal) = record.seal.as_deref().map(|seal| **seal).filter(|seal| !is_judged(seal)) else {
            return;
        };
        let is_another = self.seals.get(&record.id).is_some_and(|first| first.seal != record.seal);
        if is_another || self.place_of(seal.dot.actor.node) != Some(node) {
            return;
        }
        let Some(peer) = self.peer(node) else {
            return;
        };
        let view = peer.membership().view();
        let is_awaited = |member: &Member| match member.state {
            MemberState::Alive | MemberState::Suspect => true,
            MemberState::Down => member.info.weight != PART_TIME_WEIGHT,
            MemberState::Left => false,
        };
        let counts = |at: &usize| view.get(&self.nodes[*at].id).is_some_and(is_awaited);
        let (others, ignored): (Vec<usize>, Vec<usize>) =
            (0..self.nodes.len()).filter(|at| *at != node).partition(counts);
        self.seals_judged.entry(record.id).or_default().push(seal);
        let away = ignored.iter().filter(|at| self.nodes[**at].is_part_time);
        self.sealed_while_away.extend(away.map(|at| (record.id, *at)));
        if self.disks_with(record.id).iter().any(|at| ignored.contains(at)) {
            self.sealed_without_absent.insert(record.id);
        }
        let copies_at = |at: usize| {
            let in_memory = self.peer(at).and_then(|peer| peer.records().get(record.id)).map(|held| held.record());
            in_memory.into_iter().chain(self.nodes[at].disk.records.get(&record.id).cloned())
        };
        let has_more = |at: &usize| copies_at(*at).any(|copy| lacks(record, &copy));
        let ignored_but_better_informed: Vec<usize> = ignored.iter().copied().filter(has_more).collect();
        let mut known = Job { seal: None, ..Job::clone(record) };
        let of_this = |copy: &Arc<Job>| !copy.is_final() && copy.submission == record.submission;
        ignored.iter().flat_map(|at| copies_at(*at)).filter(of_this).for_each(|copy| known.merge(&copy));
        let more_at = |at: &usize| copies_at(*at).find(|copy| lacks(&known, copy));
        let (same, another): (Vec<_>, Vec<_>) = others
            .into_iter()
            .filter_map(|at| more_at(&at).map(|copy| (at, copy)))
            .partition(|(_, copy)| copy.submission == record.submission);
        let better_informed: Vec<usize> = same.into_iter().map(|(at, _)| at).collect();
        let is_under_way = |run: &Run| run.started.is_some() && run.ended.is_none() && !ignored.contains(&run.node);
        let is_at_work = self.ledger.runs_of(record.id).any(is_under_way);
        let name = short(record.id.0);
        const CHECKER: &str = "a seal loses nothing that a node knows";
        if !ignored_but_better_informed.is_empty() {
            self.overruled_by_seals.insert(record.id);
            let text =
                format!("n{node} seals {name}; {ignored_but_better_informed:?} knew more, but left or were forgotten");
            self.record_exception(CHECKER, text);
        }
        let text = || format!("n{node} seals {name}, but {better_informed:?} know more");
        self.check(CHECKER, better_informed.is_empty(), text);
        if !another.is_empty() {
            // The key was used again where no node knew of the job.
            self.overruled_by_seals.insert(record.id);
            self.record_exception(CHECKER, format!("n{node} seals {name}, which was submitted again on another node"));
        } else {
            self.check(CHECKER, !is_at_work, || format!("n{node} seals {name} while one of its pods runs"));
        }
    }

    /// Checks before a pod starts that its job is not sealed. A key can be used again on the side of a network
    /// partition that has no copy of the job. A new record is created there, and that side cannot know the seal. Such a
    /// record has another submission, and the seal replaces it when the two merge.
    pub fn check_not_sealed(&mut self, node: usize, job: ObjectId, claim: Dot, submission: &Arc<Submission>) {
        const CHECKER: &str = "no pod starts after its job was sealed";
        let Some(sealed) = self.seals.get(&job) else {
            return self.count_judged(CHECKER, 1);
        };
        let text = format!("n{node} starts {} by {claim}", short(job.0));
        if sealed.submission != *submission {
            self.overruled_by_seals.insert(job);
            self.saved_work.forget(job);
            self.record_exception(CHECKER, format!("for a second submission, where the seal is not known: {text}"));
        } else if self.is_seal_out_of_reach(node, job) {
            self.overruled_by_seals.insert(job);
            self.record_exception(CHECKER, format!("where no node in reach knows the seal: {text}"));
        } else {
            self.report_violation(CHECKER, text);
        }
    }

    /// Whether a pod of a sealed job may start on `node`. The job must have been sealed without a node that may return
    /// with a copy, and `node` must reach no node that knows the seal.
    fn is_seal_out_of_reach(&self, node: usize, job: ObjectId) -> bool {
        let reaches = |peer: &Peer, at: usize| {
            // A node that joins or restarts has not exchanged its records yet.
            let has_come = |member: &Member| !matches!(member.info.status, Status::Joining | Status::Restarting);
            // An attempt that was decided before the member came into reach may still begin.
            let is_new = |member: &Member| self.local_now(node).moment.since(member.since) < POD_START_TIMEOUT;
            let member = peer.membership().view().get(&self.nodes[at].id);
            member.is_some_and(|member| member.is_live() && has_come(member) && !is_new(member))
        };
        // The same holds after a freeze, of which the node's own view shows nothing.
        let resumed_at = self.process(node).and_then(|process| process.resumed_at);
        let has_just_woken = resumed_at.is_some_and(|at| self.now - at < POD_START_TIMEOUT);
        let is_in_reach =
            |at: &usize| *at == node || !has_just_woken && self.peer(node).is_some_and(|peer| reaches(peer, *at));
        let seal = self.seals.get(&job).and_then(|sealed| sealed.seal.clone());
        let knows = |peer: &Peer| peer.records().get(job).is_some_and(|held| held.record().seal == seal);
        let in_reach = self.up().into_iter().filter(is_in_reach).filter_map(|at| self.peer(at));
        self.sealed_without_absent.contains(&job) && !in_reach.into_iter().any(knows)
    }

    /// Whether a clock has passed the hour at which a seal of the job expires.
    pub fn may_have_expired(&self, job: ObjectId) -> bool {
        if self.clients.files.contains_key(&job) {
            return self.now >= self.options.file_retention;
        }
        let hour = (0..self.nodes.len()).map(|node| self.local_now(node).wall.hour()).max();
        let mut seals = self.seals_judged.get(&job).into_iter().flatten();
        seals.any(|seal| hour.is_some_and(|hour| seal.expires_hour < hour))
    }

    /// Checks that no node holds a record that has expired by every clock.
    fn judge_expiry(&mut self) {
        let Some(hour) = (0..self.nodes.len()).map(|node| self.local_now(node).wall.hour()).min() else {
            return;
        };
        let is_past = |record: &Job| record.seal.as_ref().is_some_and(|seal| seal.expires_hour < hour);
        let past: Vec<ObjectId> =
            self.seals.values().filter(|record| is_past(record)).map(|record| record.id).collect();
        for job in past {
            let holders: Vec<usize> = self
                .up()
                .into_iter()
                .filter(|node| self.peer(*node).is_some_and(|peer| peer.records().get(job).is_some()))
                .collect();
            let text = || format!("{} is held by {holders:?}", short(job.0));
            self.check("expired records do not come back", holders.is_empty(), text);
        }
    }
}

/// The content that a seal fixes. The mark of removal is no part of it, so it is always set.
fn unsealed(record: &Job) -> Job {
    let mut content = Job { seal: None, ..record.clone() };
    content.removed = true;
    content
}

/// Whether an unsealed copy says anything that the sealed record does not.
fn lacks(sealed: &Job, copy: &Job) -> bool {
    if copy.is_final() {
        return false;
    }
    let mut content = unsealed(sealed);
    // The success that counts would still count with these flags, and its readers have the right files.
    if let Some((claim, _)) = sealed.counted_success()
        && let (Some(own), Some(other)) = (content.attempts.get_mut(&claim), copy.attempts.get(&claim))
    {
        own.is_accepted |= other.is_accepted;
        own.was_read |= other.was_read;
    }
    let mut both = content.clone();
    both.merge(copy);
    // A seal does not contain the vector clock.
    both.clock.clone_from(&content.clock);
    both != content
}

impl World {
    /// Whether the node drains or leaves, or has just done so.
    fn drops_copies(&self, node: usize) -> bool {
        let Some(process) = self.process(node) else {
            return self.nodes[node].has_left;
        };
        let drained = process.drained_until.is_some_and(|until| self.now < until + WRITE_TIMEOUT);
        drained || process.peer.membership().me().status == Status::Draining || process.leave_until.is_some()
    }

    /// Checks a node that drops a record while it neither drains nor leaves. By its own ring, as many other disks must
    /// have the record as there should be copies. Machines that are off count, too.
    fn check_dropped_copy(&mut self, node: usize, job: ObjectId) {
        let Some(process) = self.process(node) else {
            return;
        };
        let hour = self.local_now(node).wall.hour();
        let tombstone = self.nodes[node].disk.records.get(&job).filter(|record| record.is_freed());
        if tombstone.and_then(|record| record.expires_hour()).is_some_and(|last_hour| last_hour < hour) {
            return self.note(node, || format!("drops the expired tombstone of {}", short(job.0)));
        }
        let goes = self.drops_copies(node);
        let placement = process.peer.placement();
        let wanted = placement.preference_list(placement.partition_of(job)).len();
        let on: Vec<usize> = self.disks_with(job).into_iter().filter(|at| *at != node).collect();
        // A node that left or drained has dropped its copy, and others may not know that yet.
        let active = placement.active_replicas(placement.partition_of(job));
        let gave_up = |at: &usize| !on.contains(at) && active.contains(&self.nodes[*at].id) && self.drops_copies(*at);
        let given_up = (0..self.nodes.len()).filter(gave_up).count();
        if !goes {
            let is_kept = on.len() + given_up >= wanted || self.may_have_expired(job);
            let text = || format!("n{node} drops {}; only {on:?} have copies, and {wanted} nodes should", short(job.0));
            self.check("a copy is dropped only if enough others exist", is_kept, text);
        }
    }

    /// Checks records when the node drops them from memory. If the disk is full, they stay there for long. Until they
    /// are deleted, other copies may disappear, and the node may stop draining. A part-time node may drop a task
    /// while there are only two replicas, and learn of a third one before its delayed commit.
    pub fn track_pending_deletes(&mut self, node: usize) {
        let may_linger = |peer: &&Peer| {
            self.nodes[node].is_part_time
                || matches!(peer.membership().me().status, Status::ReadOnly | Status::Draining)
        };
        let Some(peer) = self.peer(node).filter(may_linger) else {
            return;
        };
        let disk = &self.nodes[node].disk;
        let lingers = |job: &ObjectId| peer.records().get(*job).is_none() && !disk.pending_deletes.contains(job);
        let pending_deletes: Vec<ObjectId> = disk.records.keys().copied().filter(lingers).collect();
        for job in pending_deletes {
            self.check_dropped_copy(node, job);
            self.nodes[node].disk.pending_deletes.insert(job);
        }
    }

    /// Notes which records `node` drops while enough others have them, by its own current ring. The ring may have
    /// changed since the decision: the node may already be an active replica again and wait for the record, or another
    /// node may have just become one. A temporary replica does not get older records while a majority of the preference
    /// list is active.
    pub fn note_handoffs(&mut self, node: usize, commit: &Commit) {
        for job in &commit.delete {
            let disk = &self.nodes[node].disk;
            if disk.records.contains_key(job) && !disk.pending_deletes.contains(job) {
                self.check_dropped_copy(node, *job);
            }
            let Some(placement) = self.peer(node).map(Peer::placement) else { continue };
            let partition = placement.partition_of(*job);
            let (preferred, active) = (placement.preference_list(partition), placement.active_replicas(partition));
            let active_preferred = active.iter().filter(|id| preferred.contains(*id)).count();
            let has_temporary_replicas = active_preferred < preferred.len() && active_preferred > preferred.len() / 2;
            let keeps = |id: &NodeId| !has_temporary_replicas || preferred.contains(id);
            let others = active.iter().filter(|id| **id != self.nodes[node].id && keeps(id)).count();
            let on: Vec<usize> = self.disks_with(*job).into_iter().filter(|at| *at != node).collect();
            if others > 0 && on.len() >= others {
                self.note(node, || format!("drops {}; {on:?} have copies", short(job.0)));
                self.nodes[node].disk.handed_off.insert(*job);
            }
        }
    }

    /// Checks that the nodes which a receipt counts have the record on disk. Nodes that have handed it off since are
    /// excepted, because a receipt may be on its way for seconds, behind others of its batch.
    pub fn check_receipt(&mut self, job: ObjectId, receipt: &Receipt) {
        let keeps = |id: &NodeId| {
            self.place_of(*id).map(|place| &self.nodes[place]).is_some_and(|node| {
                node.disk.records.contains_key(&job) || node.disk.handed_off.contains(&job) || node.has_left
            })
        };
        let is_true = receipt.replicas.iter().all(keeps) && !self.disks_with(job).is_empty();
        let is_kept = receipt.stored as usize == receipt.replicas.len() && (is_true || self.may_have_expired(job));
        let on = self.disks_with(job);
        self.check("a receipt counts only synced copies", is_kept, || {
            format!("{} is on the disks of {on:?}, but its receipt is {receipt:?}", short(job.0))
        });
    }
}
