//! `Peer` makes all decisions of one node: it connects the state machines of `protocol`, without IO.
//!
//! How the node loop uses a [`Peer`]:
//!
//! 1. It passes in each event with a `handle_*` method: a message, gossip, the end of a pod, a client request, a
//!    finished commit, the time.
//! 2. It carries out the effects that [`poll_effect`](Peer::poll_effect) returns, until there are none.
//! 3. It calls [`handle_timeout`](Peer::handle_timeout) no later than [`poll_timeout`](Peer::poll_timeout) says.
//!
//! The same inputs, times and random seed always give the same effects.
//!
//! The smaller state machines do not know each other. `Peer` takes the outputs of one and passes them to the others:
//!
//! | state machine | what it knows or decides |
//! |---|---|
//! | [`Membership`] | the members of the cluster, and which of them are alive |
//! | [`Ring`] | the replicas and the owner of each partition |
//! | [`Absences`] | when the attempts on a down member count as lost |
//! | [`OldCopies`] | whether the records of this node may be old, after it was stopped |
//! | [`ClusterClock`], [`OldDisk`] | by which time this node deletes, and which of its jobs may have expired elsewhere |
//! | [`Intake`] | whether this node takes jobs, or prepares a restart |
//! | [`Ownership`] | for which partitions this node decides |
//! | [`Records`], [`Blobs`] | the job records of this node, and the contents that belong to them |
//! | [`Replication`], [`Comparison`] | which other nodes have the same records, and what to send them |
//! | [`Agreement`] | which ended records can be sealed |
//! | [`UnlistedHolders`] | which nodes hold records, although gossip does not say so yet |
//! | [`Handoff`] | which nodes have the same records as this node, while it leaves |
//! | [`Dispatcher`] | which waiting job starts on which nodes, and who has the capacity of this node |
//! | [`TaskRates`], [`EarlyClaims`] | how many short tasks are claimed early, and which wait for a slot of this node |
//! | [`Pods`] | the attempts that run on this node |
//! | [`Arrays`] | which tasks of an array exist, and how far it is |
//! | [`CacheLookups`] | which due jobs reuse the attempt of an equal job |
//! | [`ClientRequests`] | the requests of this node's clients |
//! | [`VerdictMonitor`] | whether the whole cluster is converged, converging, split or stuck |
//! | [`StorageQueue`] | what must be on disk before an effect may leave |
//!
//! [`lifecycle`](super::lifecycle) decides the next action for a job, as a pure function. The files of this folder
//! carry out the decisions.

mod attempts;
mod clocks;
mod copies;
mod drain;
mod early_claims;
mod events;
mod full_disk;
mod imports;
mod kept_work;
mod kinds;
mod losses;
mod members;
mod newer_checkpoints;
mod node_impact;
mod placing;
mod pod_reports;
mod ranks;
mod reconcile;
mod restarting;
mod ring_changes;
mod serve;
mod updates;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use crate::attempts::intake::Intake;
use crate::cluster::clock::ClusterClock;
use crate::copies::old_disk::OldDisk;
use crate::counters::PeerCounters;
use flockwork_model::blob::{Blob, BlobRef};
use flockwork_model::config::Config;
use flockwork_model::file::FileContent;
use flockwork_model::id::{Actor, Dot, KeyId, NodeId, ObjectId};
use flockwork_model::job::Job;
use flockwork_model::member::{NodeInfo, Status};
use flockwork_model::packed::PackedRecord;
use flockwork_model::request::{JobDraft, Request, Response};
use flockwork_model::restart::RestartStage;
use flockwork_model::spec::OnPartition;
use flockwork_model::time::{Moment, Now, Timestamp};
use flockwork_model::wire::Message;

use self::full_disk::{FullDisk, FullDiskStep};
use self::kinds::files::KeptFiles;
use self::kinds::needed_jobs::NeededJobs;
use self::newer_checkpoints::NewerCheckpoint;
use self::ranks::OwnRanks;
use super::absences::Absences;
use super::agreement::Agreement;
use super::arrays::Arrays;
use super::blobs::Blobs;
use super::cache_lookups::CacheLookups;
use super::client_requests::{ClientRequests, RequestId, Requester};
use super::comparison::{Comparison, ComparisonAction, ComparisonAnswer};
use super::convergence::{ConvergenceTimer, Rebalance};
use super::dependencies::Dependencies;
use super::early_claims::{EarlyClaims, TaskRates};
use super::effect::Effect;
use super::event_follower::EventFollower;
use super::event_log::EventLog;
use super::flows::Flows;
use super::handoff::Handoff;
use super::heavy_requests::HeavyRequests;
use super::hooks::FailureSearches;
use super::job_statistics::JobStatistics;
use super::long_polls::LongPolls;
use super::membership::Membership;
use super::old_copies::{HoldBack, OldCopies};
use super::ownership::Ownership;
use super::pending_submits::PendingSubmits;
use super::placement::dispatcher::Dispatcher;
use super::pods::Pods;
use super::records::Records;
use super::replication::Replication;
use super::reported_outcomes::ReportedOutcomes;
use super::review_batch::ReviewBatch;
use super::ring::Ring;
use super::sabotage::Sabotage;
use super::storage_queue::{Outgoing, StorageQueue};
use super::unlisted_holders::UnlistedHolders;
use super::verdict::VerdictMonitor;
use flockwork_model::previous_run::PreviousRunOutcomes;

use copies::comparing::{InSyncReplicas, OpenFetch};
use copies::quarantine::Quarantine;
use serve::Caller;

pub use self::restarting::{CarriedPeer, Settling};

/// How much a node works before it handles new inputs, as the total weight of the records. A node that becomes the owner of
/// a million jobs stays responsive.
const MAX_WORK_PER_STEP: usize = 512;

/// The total weight of the due jobs that one step begins to review. Each may be reconciled twice, before and after its change.
const MAX_REVIEW_WEIGHT_PER_STEP: usize = MAX_WORK_PER_STEP / 4;

/// The settings and the stored state with which a [`Peer`] starts.
#[derive(Debug)]
pub struct PeerStart {
    pub config: Config,
    /// The first node info that this node gossips. Its status must be `Joining`.
    pub node_info: NodeInfo,
    /// Whether the node was given seed addresses. Without any, it may begin a new cluster.
    pub has_seeds: bool,
    pub records: Vec<PackedRecord>,
    /// For jobs that wait for a time: when this node learned of them, by its own wall clock.
    pub known_at: BTreeMap<ObjectId, Timestamp>,
    pub blobs: Vec<BlobRef>,
    /// The members that this node knew when it last ran. Its own info is among them.
    pub members: Vec<NodeInfo>,
    /// How the pods of this node's earlier runs ended, as far as that is known.
    pub previous_run: PreviousRunOutcomes,
    pub seed: u64,
}

/// All protocol state machines of one node. The module documentation explains how to use it.
#[derive(Debug)]
pub struct Peer {
    config: Config,
    me: Actor,
    rng: StdRng,
    next_write: u64,
    started: Moment,
    has_seeds: bool,

    membership: Membership,
    ring: Ring,
    absences: Absences,
    old_copies: OldCopies,
    /// The jobs that `old_copies` holds back.
    hold_back: Option<HoldBack>,
    records: Records,
    blobs: Blobs,
    storage_queue: StorageQueue,
    replication: Replication<CopyWaiter>,
    comparison: Comparison,
    dispatcher: Dispatcher,
    intake: Intake,
    task_rates: TaskRates,
    early_claims: EarlyClaims,
    arrays: Arrays,
    flows: Flows,
    failure_searches: FailureSearches,
    clock: ClusterClock,
    /// Present until this node knows which jobs only its old disk has.
    old_disk: Option<OldDisk>,
    /// The revoked tokens whose jobs are cancelled.
    revoked_tokens: BTreeSet<KeyId>,
    client_requests: ClientRequests,

    ownership: Ownership,
    in_sync_replicas: InSyncReplicas,
    agreement: Agreement,
    unlisted_holders: UnlistedHolders,
    rebalance: Rebalance,
    convergence: ConvergenceTimer,
    verdict: VerdictMonitor,
    /// When the next routine comparison with a random member begins.
    next_comparison: Moment,
    pods: Pods,
    own_ranks: OwnRanks,
    /// How the pods of this node's earlier runs ended.
    previous_run: PreviousRunOutcomes,
    reported_outcomes: ReportedOutcomes,
    kept_files: KeptFiles,
    needed_jobs: NeededJobs,
    /// Newer checkpoints of jobs, whose contents are being fetched.
    newer_checkpoints: BTreeMap<ObjectId, NewerCheckpoint>,
    /// The nodes whose push of a record was not acknowledged yet, because blobs are missing or this node would not keep
    /// it.
    unacknowledged_pushes: BTreeMap<ObjectId, BTreeSet<NodeId>>,
    /// Claims of this node as owner whose executors have not started their pods yet.
    pending_claims: BTreeMap<ObjectId, PendingClaim>,
    /// Jobs whose next action must be computed again.
    jobs_to_reconcile: BTreeSet<ObjectId>,
    /// The ID at which the next step continues with `jobs_to_reconcile`. So busy jobs with low IDs starve no others.
    reconcile_from: ObjectId,
    review_batch: ReviewBatch,
    /// The work since the last step ended. See [`MAX_WORK_PER_STEP`].
    work: usize,
    /// When to continue, if a step ended with work left.
    continue_at: Option<Moment>,
    quarantine: Quarantine,

    pending_submits: PendingSubmits<Caller>,
    long_polls: LongPolls<Caller>,
    heavy_requests: HeavyRequests<(Caller, Request)>,
    /// The fetches of other nodes that are not answered completely, in the order of their arrival.
    fetches: VecDeque<OpenFetch>,
    event_log: EventLog,
    event_follower: EventFollower,
    dependencies: Dependencies,
    cache_lookups: CacheLookups,

    /// The node info that was gossiped last, and when.
    published: Option<(Moment, NodeInfo)>,
    gossip_urgently: bool,
    next_backlog_update: Moment,
    /// When the members are saved, if they have changed in a large cluster.
    save_members_at: Option<Moment>,
    full_disk: FullDisk,
    /// The progress of the handoff, while this node shuts down.
    leaving: Option<Handoff>,
    counters: PeerCounters,
    statistics: JobStatistics,
    sabotage: Sabotage,
}

/// A request or action that waits until enough nodes have stored a record.
#[derive(Debug)]
enum CopyWaiter {
    /// One job of a submit.
    Submit {
        submit: u64,
        /// The position of the job in it.
        at: usize,
        existed: bool,
    },
    /// A claim whose executor may start the pod when enough copies exist.
    Claim(Dot),
    /// A report of a pod. The number identifies the answer that the pod waits for.
    Pod(u64),
}

/// A claim that must be stored on enough nodes before its executor starts the pod.
#[derive(Debug)]
struct PendingClaim {
    claim: Dot,
    /// `None` while the owner waits for copies. Then the time at which the executor is told again, if it has not
    /// started.
    tell_again_at: Option<Moment>,
}

impl Peer {
    pub fn new(now: Now, start: PeerStart) -> Self {
        let PeerStart { config, mut node_info, has_seeds, members, previous_run, seed, .. } = start;
        let (stored, known_at, stored_blobs) = (start.records, start.known_at, start.blobs);
        if !stored.is_empty() && node_info.status == Status::Joining {
            node_info.status = Status::Restarting;
        }
        let moment = now.moment;
        let me = Actor { node: node_info.node, generation: node_info.generation };
        let mut rng = StdRng::seed_from_u64(seed);
        let timing = &config.timing;
        // Only the wall clock continued while this process was stopped. `known_at` was read from the same clock, so
        // clock differences between machines do not matter. `submitted_at` comes from the coordinator's clock and is
        // used only without it.
        let known_at = |job: ObjectId, submitted_at| known_at.get(&job).copied().unwrap_or(submitted_at);
        let known_since = |job, submitted_at| moment - now.wall.since(known_at(job, submitted_at));
        let mut records = Records::load(config.cluster.partitions, stored, moment, known_since);
        // An ended job is reconciled now only if an executor has not reported its outcome. Open jobs are reconciled
        // when the ring is known.
        let unreported = records.iter().filter(|(_, held)| held.summary.has_unreported_attempts());
        let jobs_to_reconcile = unreported.map(|(job, _)| job).collect();
        let mut blobs = Blobs::new();
        let mut storage_queue = StorageQueue::default();
        let naming = || records.iter().filter(|(_, held)| held.summary.names_blobs());
        let named = naming().flat_map(|(job, held)| held.record().blobs().into_iter().map(move |blob| (job, blob)));
        for unnamed in blobs.load(&stored_blobs, named) {
            storage_queue.save_blob(unnamed);
        }
        let lacking: Vec<ObjectId> = if blobs.missing_count() == 0 {
            Vec::new()
        } else {
            let lacks_any = |record: &Job| record.blobs().iter().any(|blob| blobs.is_missing(blob.id));
            naming().filter(|(_, held)| lacks_any(&held.record())).map(|(job, _)| job).collect()
        };
        for job in lacking {
            records.set_lacks_blobs(job, true);
        }
        let outlasting = members.iter().find(|member| member.node == me.node).and_then(|own| own.awaited.clone());
        let old_copies = OldCopies::new(outlasting.unwrap_or_default(), moment + timing.repair_after);
        node_info.awaited = old_copies.to_gossip();
        let (clock, old_disk) = clocks::at_start(now, me, &config, has_seeds, &members, &records);
        let intake = Intake::new(node_info.drivers.clone());
        let dispatcher = Dispatcher::new(now, config.capacity.clone(), node_info.load.sharing.as_deref(), !seed);
        let membership = Membership::new(now, &config, node_info, members, rng.next_u64());
        Self {
            me,
            next_write: 1,
            started: moment,
            has_seeds,
            ring: Ring::new(me.node, &config, membership.view()),
            absences: Absences::default(),
            hold_back: old_copies.hold_back(),
            old_copies,
            storage_queue,
            blobs,
            replication: Replication::new(me.generation, timing.resend_after),
            comparison: Comparison::new(me.generation, timing.resend_after * 4),
            dispatcher,
            intake,
            task_rates: TaskRates::default(),
            early_claims: EarlyClaims::default(),
            arrays: Arrays::default(),
            flows: Flows::default(),
            failure_searches: FailureSearches::default(),
            needed_jobs: NeededJobs::default(),
            clock,
            old_disk,
            revoked_tokens: BTreeSet::new(),
            client_requests: ClientRequests::new(me.generation, timing.resend_after, timing.acknowledge_within),
            ownership: Ownership::default(),
            in_sync_replicas: InSyncReplicas::default(),
            agreement: Agreement::new(me.generation),
            unlisted_holders: UnlistedHolders::default(),
            rebalance: Rebalance::default(),
            convergence: ConvergenceTimer::new(now),
            verdict: VerdictMonitor::new(now, me, timing),
            next_comparison: moment + timing.compare_interval,
            pods: Pods::default(),
            own_ranks: OwnRanks::default(),
            previous_run,
            reported_outcomes: ReportedOutcomes::default(),
            newer_checkpoints: BTreeMap::new(),
            kept_files: KeptFiles::new(moment, me.generation, config.file_retention, records.files()),
            unacknowledged_pushes: BTreeMap::new(),
            pending_claims: BTreeMap::new(),
            quarantine: Quarantine::default(),
            pending_submits: PendingSubmits::default(),
            long_polls: LongPolls::default(),
            heavy_requests: HeavyRequests::default(),
            fetches: VecDeque::new(),
            event_log: EventLog::new(me.generation),
            event_follower: EventFollower::default(),
            dependencies: Dependencies::default(),
            cache_lookups: CacheLookups::default(),
            published: None,
            gossip_urgently: true,
            next_backlog_update: moment,
            save_members_at: None,
            full_disk: FullDisk::default(),
            leaving: None,
            counters: PeerCounters::default(),
            statistics: JobStatistics::default(),
            sabotage: Sabotage::default(),
            config,
            rng,
            membership,
            records,
            jobs_to_reconcile,
            reconcile_from: ObjectId(0),
            review_batch: ReviewBatch::default(),
            work: 0,
            continue_at: None,
        }
    }

    /// Activates planted bugs, to test that the simulator's checkers find them.
    #[cfg(feature = "sabotage")]
    pub fn plant(&mut self, sabotage: Sabotage) {
        self.sabotage = sabotage;
        self.client_requests.plant(sabotage);
        self.dispatcher.plant(sabotage);
        self.arrays.plant(sabotage);
    }

    /// Handles a submit of a client of this node. It gets exactly one [`Effect::Reply`], with one outcome for each
    /// draft in the same order.
    pub fn handle_submit(&mut self, now: Now, request: RequestId, drafts: Vec<JobDraft>) {
        let routing = self.ring.routing(self.membership.view());
        self.client_requests.handle_submit(
            self.clock.corrected(now),
            Requester::Client(request),
            drafts,
            routing,
            &mut self.rng,
        );
    }

    /// Stores a part of a file for a client of this node. `blob` has the bytes of a piece. The answer is that of a
    /// submit with one job.
    pub fn handle_file(&mut self, now: Now, request: RequestId, content: FileContent, blob: Option<Blob>) {
        let routing = self.ring.routing(self.membership.view());
        self.client_requests.handle_file(now, Requester::Client(request), content, blob, routing);
    }

    /// Handles any other request of a client of this node. It gets exactly one [`Effect::Reply`]. With `to`, only that
    /// node is asked.
    pub fn handle_request(&mut self, now: Now, id: RequestId, request: Request, to: Option<NodeId>) {
        self.request(now.moment, Requester::Client(id), request, to);
    }

    fn request(&mut self, now: Moment, requester: Requester, request: Request, to: Option<NodeId>) {
        let routing = self.ring.routing(self.membership.view());
        self.client_requests.handle_request(now, requester, request, to, routing);
    }

    fn handle_response(&mut self, now: Now, from: NodeId, call: u64, response: Response) {
        let routing = self.ring.routing(self.membership.view());
        self.client_requests.handle_response(now.moment, from, call, response, routing);
    }

    /// Sets whether a client of this node follows the events of the cluster.
    pub fn set_listening(&mut self, now: Now, on: bool) {
        if self.event_follower.set_active(on) {
            self.follow_events(now.moment);
        }
    }

    pub fn handle_message(&mut self, now: Now, from: NodeId, message: Message) {
        self.membership.handle_message_from(now, from);
        self.deliver(now, from, message);
    }

    /// Passes on a message of a member, which may be this node.
    fn deliver(&mut self, now: Now, from: NodeId, message: Message) {
        if self.status() == Status::Left {
            // This node is about to stop. If it accepted data now, the sender would count a copy that disappears.
            return;
        }
        self.note_copies(from, &message);
        match message {
            push @ Message::Push { .. } => self.handle_push(now, from, push),
            Message::RequestPush { jobs } => self.handle_request_push(from, &jobs),
            Message::Stored { seq, versions } => {
                for job in self.replication.handle_stored(now.moment, from, seq, &versions) {
                    self.check_copies(now, job);
                }
            }
            Message::AbsentMembers { members } => {
                if self.membership.is_live(from) {
                    self.membership.handle_absent_members(now, members);
                }
            }
            Message::Compare { round, takeover, horizon, digests } => {
                self.handle_horizon(now, from, horizon);
                self.handle_compare(now, from, round, takeover, horizon, &digests);
            }
            Message::Differences { round, horizon, partitions, unsaved } => {
                self.handle_horizon(now, from, horizon);
                let answer = ComparisonAnswer { round, horizon, partitions, unsaved };
                // A node that has only misplaced copies hands them off. If it also fetched newer versions, it would
                // never finish.
                let (me, ring, records) = (self.membership.me(), &self.ring, &self.records);
                let wants = |job: ObjectId| {
                    let (partition, held) = (records.partition_of(job), records.get(job));
                    (if held.is_some() { ring.is_replica(partition) } else { ring.should_keep(me.node, partition) })
                        || held.is_some_and(|held| held.runs_on(me))
                };
                let difference = self.comparison.handle_differences(now.moment, from, answer, records, wants);
                self.apply_difference(now, from, &difference);
            }
            Message::Fetch { round, jobs } => self.handle_fetch(from, round, jobs),
            Message::Fetched { round, records, known_for, last } => {
                let known_for: BTreeMap<ObjectId, Duration> = known_for.into_iter().collect();
                let mut came = Vec::with_capacity(records.len());
                for record in records {
                    let job = record.id;
                    let version = self.absorb_known(now, from, record, known_for.get(&job));
                    came.extend(version.map(|version| (job, version)));
                }
                self.comparison.handle_fetched(now.moment, from, round, came, last);
            }
            Message::Check { round, versions } => self.handle_check(from, round, &versions),
            Message::Checked { round, same } => self.handle_checked(now, from, round, &same),
            Message::KeepFiles { files, until, are_parts } => self.handle_keep_files(now, &files, until, are_parts),
            Message::KeepJobs { jobs, with_files } => self.handle_keep_jobs(&jobs, with_files),
            Message::DurableSave { save } => self.end_earlier_saves(now, save),
            Message::RemovedJobs { jobs } => {
                for job in jobs {
                    self.storage_queue.send(Effect::DeleteJobFiles(job));
                }
            }
            Message::RemovedAttempts { claims } => self.handle_removed_attempts(now, &claims),
            Message::ReleasedFiles { files } => self.handle_released_files(now, &files),
            Message::AskNeeded { round, ids } => self.answer_sweep(now, from, round, ids),
            Message::Needed { round, ids } => self.handle_needed(now, from, round, &ids),
            Message::AskKnown { round, jobs } => self.answer_old_disk(now, from, round, jobs),
            Message::Known { round, horizon, jobs } => self.handle_known(from, round, horizon, &jobs),
            Message::Verify { jobs } => self.begin_to_verify(from, jobs),
            Message::Verified { jobs } => self.handle_verified_copies(now.moment, from, jobs),
            Message::Offer { .. }
            | Message::OfferAnswer { .. }
            | Message::CancelOffer { .. }
            | Message::RequestWork { .. }
            | Message::RequestTurn { .. }
            | Message::Heads { .. }
            | Message::KeepCapacity { .. }
            | Message::Preempt { .. }
            | Message::CannotPreempt { .. } => self.handle_placement_message(now, from, message),
            Message::Start { record, claim } => {
                let job = record.id;
                if self.absorb(now, from, record).is_some() {
                    self.start_pod(now, job, claim);
                }
            }
            Message::Request { call, request } => self.serve(now, Caller::Peer { node: from, call }, request),
            Message::Response { call, response } => self.handle_response(now, from, call, response),
        }
    }

    /// Handles the success of commit `number`: its contents are on disk.
    pub fn handle_committed(&mut self, now: Now, number: u64) {
        let durable = self.storage_queue.handle_committed(number);
        for found in self.blobs.handle_stored(&durable.blobs) {
            self.continue_after_blob(now, found);
        }
        for (job, revision) in durable.records {
            self.replication.handle_stored_here(job, revision);
            self.check_copies(now, job);
        }
        if self.status() == Status::ReadOnly {
            self.full_disk.handle_success(now.moment);
        }
    }

    /// Handles the failure of commit `number` because the disk is full. The disk is unchanged.
    pub fn handle_commit_failed(&mut self, now: Now, number: u64) {
        self.storage_queue.handle_commit_failed(number);
        self.full_disk.handle_failure(now.moment, self.status());
        if self.status() != Status::ReadOnly {
            self.membership.set_status(now, Status::ReadOnly);
        }
    }

    /// Returns the next effect to carry out, or `None` when nothing is left to do.
    pub fn poll_effect(&mut self, now: Now) -> Option<Effect> {
        loop {
            match self.storage_queue.poll() {
                Some(Outgoing::Effect(Effect::StartPod(start))) => {
                    let is_exclusive = start.submission.spec.on_partition == OnPartition::Pause;
                    match self.pods.reason_not_to_start(now.moment, start.key.claim, is_exclusive) {
                        Some(reason) => self.cancel_start(now, start.key, reason),
                        None => {
                            // The executor has ignored a time limit that came before the pod.
                            if let Some(timeout) = self.pods.get(start.key.claim).and_then(|pod| pod.changed_timeout) {
                                self.storage_queue.send(Effect::SetPodTimeout { key: start.key, timeout });
                            }
                            return Some(Effect::StartPod(start));
                        }
                    }
                    continue;
                }
                Some(Outgoing::Effect(effect)) => return Some(effect),
                Some(Outgoing::Answer { call, response }) => {
                    self.handle_response(now, self.me.node, call, response);
                    continue;
                }
                Some(Outgoing::Stored { to, seq, copies }) => return Some(self.acknowledge(to, seq, copies)),
                None => {}
            }
            if !self.run_internal_steps(now) {
                // The remaining jobs are reconciled in the next step, after the inputs that arrived in the meantime.
                self.work = 0;
                self.quarantine.end_step();
                self.review_batch.update(|job| {
                    !self.jobs_to_reconcile.contains(&job)
                        && self.storage_queue.is_stored(job)
                        && self.replication.is_complete(job)
                });
                let has_work = self.heavy_requests.end_step() | self.dispatcher.end_step()
                    || !self.jobs_to_reconcile.is_empty()
                    || !self.fetches.is_empty()
                    || self.kept_files.has_work()
                    || self.needed_jobs.has_work();
                self.continue_at = has_work.then_some(now.moment);
                if self.leaving.is_some() || self.intake.stage() == Some(RestartStage::Announced) {
                    self.storage_queue.end_delay();
                }
                return self
                    .storage_queue
                    .poll_commit(self.clock.corrected(now), &self.records, &self.blobs)
                    .map(Effect::Commit);
            }
        }
    }

    /// Returns the latest time for the next call of [`handle_timeout`](Self::handle_timeout).
    pub fn poll_timeout(&self) -> Option<Moment> {
        // An idle node of a large cluster does its periodic work when a probe wakes it.
        let is_idle = !self.membership.scale().is_quick() && self.records.open().is_empty();
        let pause = self.config.timing.gossip_interval * if is_idle { 2 } else { 1 };
        let gossip = self.published.as_ref().map(|(at, _)| *at + pause);
        [
            self.membership.poll_timeout(),
            self.replication.poll_timeout(),
            self.comparison.poll_timeout(),
            self.dispatcher.poll_timeout(),
            self.own_ranks.poll_timeout(),
            self.early_claims.poll_timeout(),
            self.storage_queue.poll_timeout(),
            self.client_requests.poll_timeout(),
            self.ownership.poll_timeout(),
            self.ring.poll_timeout(),
            self.absences.poll_timeout(),
            self.records.next_review_at().map(|due| self.review_batch.next_begins_at(due)),
            self.long_polls.poll_timeout(),
            self.blobs.poll_timeout(),
            self.pods.poll_timeout(),
            self.full_disk.poll_timeout(),
            self.kept_files.poll_timeout(),
            Some(self.next_comparison),
            self.continue_at,
            gossip,
        ]
        .into_iter()
        .flatten()
        .min()
    }

    pub fn handle_timeout(&mut self, now: Now) {
        let moment = now.moment;
        self.membership.handle_timeout(now);
        for job in self.replication.handle_timeout(moment) {
            self.check_copies(now, job);
        }
        self.comparison.handle_timeout(moment);
        self.storage_queue.handle_timeout(moment);
        self.dispatch(now, Dispatcher::handle_timeout);
        self.review_ranks(now);
        self.return_overdue_early_claims(now);
        self.client_requests.handle_timeout(moment, self.ring.routing(self.membership.view()));
        for partition in self.ownership.handle_timeout(moment) {
            self.begin_takeover(moment, partition, None);
        }
        self.end_overdue_delays(now);
        self.begin_reviews(moment);
        while let Some((caller, request)) = self.long_polls.take_overdue(moment) {
            self.serve(now, caller, request);
        }
        self.blobs.handle_timeout(moment);
        self.sweep(now);
        self.start_without_checkpoints(now);
        match self.full_disk.handle_timeout(moment) {
            Some(FullDiskStep::Retry) => self.storage_queue.resume(),
            Some(FullDiskStep::Recovery) => {
                let status = self.full_disk.status_before.filter(|_| self.leaving.is_none());
                self.membership.set_status(now, status.unwrap_or(Status::Draining));
            }
            None => {}
        }
        if self.next_comparison <= moment {
            self.next_comparison = moment + self.jittered(self.config.timing.compare_interval);
            self.update_clock(now);
            self.compare_with_random_member(now);
            self.resend_overdue_objects(moment);
            let gossip_interval = self.membership.scale().for_comparisons(self.config.timing.gossip_interval);
            self.unlisted_holders.review(moment, self.membership.view(), gossip_interval);
            self.ask_for_agreement(now);
            self.expire_objects(now);
            self.keep_needed_files(now);
            self.name_needed_jobs(now);
            self.records.evict_idle();
        }
    }

    /// Begins one batch of the reviews that are due. The others stay due, so a new job never waits behind thousands of them.
    fn begin_reviews(&mut self, now: Moment) {
        if self.review_batch.next_begins_at(now) > now {
            return;
        }
        let (mut jobs, mut weight) = (Vec::new(), 0);
        while let Some(job) = self.records.take_due_review(now) {
            weight += self.records.get(job).map_or(1, |held| held.weight());
            self.jobs_to_reconcile.insert(job);
            jobs.push(job);
            if weight >= MAX_REVIEW_WEIGHT_PER_STEP {
                return self.review_batch.handle_full(now, jobs);
            }
        }
    }

    /// Passes the outputs of each state machine to the others. Returns whether there were any.
    fn run_internal_steps(&mut self, now: Now) -> bool {
        let mut progress = self.drain_membership(now);
        self.refresh_hold_back();
        progress |= self.check_old_disk(now);
        progress |= self.refresh_ring(now);
        progress |= self.refresh_absences(now);
        while let Some(step) = self.comparison.poll_action() {
            progress = true;
            match step {
                ComparisonAction::Ask(peer, message) => self.send(peer, message),
                ComparisonAction::Done(compared) => self.finish_comparison(now, compared),
            }
        }
        while let Some((node, call, request)) = self.client_requests.poll_call() {
            progress = true;
            if node == self.me.node {
                self.serve(now, Caller::LocalClient { call }, request);
            } else {
                self.send(node, Message::Request { call, request });
            }
        }
        while let Some((caller, request)) = self.heavy_requests.poll(now.moment) {
            progress = true;
            self.serve_now(now, caller, request);
        }
        while self.work < MAX_WORK_PER_STEP / 2
            && (self.continue_fetch(now.moment) || self.keep_next_file(now) || self.keep_next_job(now))
        {
            progress = true;
        }
        while self.work < MAX_WORK_PER_STEP
            && let Some(job) = self.take_job_to_reconcile()
        {
            progress = true;
            self.count_work(job);
            self.reconcile(now, job);
        }
        progress |= self.run_changed_arrays(now);
        progress |= self.look_up_equal_jobs(now);
        progress |= self.place(now);
        while let Some((to, message)) = self.replication.poll_push(now.moment, &self.records, &mut self.blobs) {
            progress = true;
            self.send(to, message);
        }
        progress |= self.fetch_blobs(now);
        progress |= self.ask_for_verification(now.moment);
        while let Some((to, message)) = self.comparison.poll_message(now.moment, self.horizon(now), &self.records) {
            progress = true;
            self.send(to, message);
        }
        while let Some((requester, response)) = self.client_requests.poll_reply() {
            progress = true;
            match requester {
                Requester::Client(request) => self.storage_queue.send(Effect::Reply { request, response }),
                Requester::EventFollower(node) => self.handle_followed_events(now.moment, node, response),
                Requester::Dependency(job) => self.handle_dependency(now, job, &response),
                Requester::Cache(input) => self.handle_cache_answer(now, input, &response),
                Requester::Hook(job) => self.handle_hook_answer(now, job, response),
                Requester::Flow(flow, question) => self.handle_flow_answer(now, flow, question, &response),
            }
        }
        progress | self.gossip(now)
    }

    fn take_job_to_reconcile(&mut self) -> Option<ObjectId> {
        let jobs = &mut self.jobs_to_reconcile;
        let job = *jobs.range(self.reconcile_from..).next().or_else(|| jobs.first())?;
        jobs.remove(&job);
        self.reconcile_from = if jobs.is_empty() { ObjectId(0) } else { job };
        Some(job)
    }

    fn count_work(&mut self, job: ObjectId) {
        self.work += self.records.get(job).map_or(1, |held| held.weight());
    }

    fn status(&self) -> Status {
        self.membership.me().status
    }

    fn is_part_time(&self) -> bool {
        self.ring.is_part_time(self.me.node)
    }

    /// Returns the ID of this node's next write. Each ID is used once, for all records together.
    fn next_dot(&mut self) -> Dot {
        let dot = Dot { actor: self.me, counter: self.next_write };
        self.next_write += 1;
        dot
    }

    fn send(&mut self, to: NodeId, message: Message) {
        // These messages are repeated.
        if self.old_disk.is_some() && matches!(message, Message::Push { .. } | Message::Fetched { .. }) {
            return;
        }
        self.note_sent_copies(to, &message);
        self.storage_queue.send(Effect::Send { to, message });
    }

    fn jittered(&mut self, interval: Duration) -> Duration {
        let share = f64::from(self.rng.next_u32()) / f64::from(u32::MAX);
        interval.mul_f64(0.75 + share / 2.0)
    }
}
