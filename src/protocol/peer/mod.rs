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
use std::sync::Arc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use flockwork_model::blob::{Blob, BlobRef};
use flockwork_model::config::Config;
use flockwork_model::file::FileContent;
use flockwork_model::id::{Actor, AttemptKey, Dot, KeyId, NodeId, ObjectId};
use flockwork_model::job::Job;
use flockwork_model::member::{DrainOrder, Load, NodeInfo, Status};
use flockwork_model::packed::PackedRecord;
use flockwork_model::previous_run::PreviousRunOutcomes;
use flockwork_model::request::{EventKind, JobDraft, Request, Response, SubmitOutcome};
use flockwork_model::restart::RestartStage;
use flockwork_model::time::{Moment, Now, Timestamp};
use flockwork_model::wire::Message;

use self::clocks::at_start;
use self::copies::comparing::{InSyncReplicas, OpenFetch};
use self::copies::quarantine::Quarantine;
use self::full_disk::{FullDisk, FullDiskStep};
use self::kinds::files::KeptFiles;
use self::kinds::needed_jobs::NeededJobs;
use self::newer_checkpoints::NewerCheckpoint;
use self::ranks::OwnRanks;
use self::serve::Caller;
use crate::absences::{Absences, Concerned};
use crate::agreement::Agreement;
use crate::arrays::Arrays;
use crate::attempts::intake::Intake;
use crate::blobs::Blobs;
use crate::cache_lookups::CacheLookups;
use crate::client_requests::{ClientRequests, RequestId, Requester};
use crate::cluster::clock::ClusterClock;
use crate::comparison::{Comparison, ComparisonAnswer};
use crate::convergence::{ConvergenceTimer, Rebalance};
use crate::copies::old_disk::OldDisk;
use crate::copies::sweep::Sweep;
use crate::copies::verification::Verification;
use crate::counters::{PeerCounters, RecordCounters};
use crate::dependencies::Dependencies;
use crate::early_claims::{EarlyClaims, TaskRates};
use crate::effect::{Commit, Effect};
use crate::event_follower::EventFollower;
use crate::event_log::EventLog;
use crate::flows::Flows;
use crate::handoff::Handoff;
use crate::heavy_requests::HeavyRequests;
use crate::hooks::FailureSearches;
use crate::job_statistics::JobStatistics;
use crate::long_polls::LongPolls;
use crate::membership::Membership;
use crate::old_copies::{HoldBack, OldCopies};
use crate::ownership::Ownership;
use crate::pending_submits::PendingSubmits;
use crate::placement::dispatcher::Dispatcher;
use crate::pods::Pods;
use crate::records::Records;
use crate::replication::Replication;
use crate::reported_outcomes::ReportedOutcomes;
use crate::review_batch::ReviewBatch;
use crate::ring::Ring;
use crate::sabotage::Sabotage;
use crate::storage_queue::{Outgoing, StorageQueue};
use crate::unlisted_holders::UnlistedHolders;
use crate::verdict::VerdictMonitor;

pub use crate::peer::restarting::{CarriedPeer, Settling};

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

/// A request or action that waits until enough nodes have stored a record.
#[derive(Debug)]
pub(crate) enum CopyWaiter {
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

/// A job for another part, which `Peer` passes on before the next decision.
#[derive(Debug)]
pub(crate) enum Action {
    /// Handle a message that this node has sent to itself.
    Deliver(Box<Message>),
    /// Start the pod of a claim that has enough copies.
    StartPod(AttemptKey),
    /// Count an attempt that has ended on this node.
    CountEnd { record: Arc<Job>, claim: Dot },
    /// Forget a job whose record is quarantined.
    StopDeciding(ObjectId),
    /// Keep the jobs for which this job waits.
    KeepDependenciesOf(ObjectId),
    /// Free the files of this removed job, unless they are needed.
    FreeFilesOf(ObjectId),
    /// Carry out an order to drain, and answer with the progress.
    Drain { caller: Caller, order: Option<DrainOrder> },
}

/// A change in the cluster that concerns other parts.
#[derive(Debug)]
enum ClusterEvent {
    /// A probe or an exchange of gossip.
    Effect(Effect),
    Send {
        to: NodeId,
        message: Message,
    },
    /// The member is down, has left or was forgotten.
    MemberGone(NodeId),
    /// The member is new, or live again.
    MemberBack(NodeId),
    /// The members have changed as this event for clients says.
    MembersChanged(EventKind),
    /// This node has given up all partitions. Comparisons from before prove nothing.
    PartitionsLost,
    /// All members were asked about the jobs on this node's old disk.
    OldDiskSearched(Box<OldDisk>),
}

/// A change among the records that concerns other parts.
#[derive(Debug)]
enum ReplicaEvent {
    Changed {
        before: Option<Arc<Job>>,
        after: Arc<Job>,
    },
    /// The copy of node `from` has changed a record. `Changed` follows.
    Merged {
        from: NodeId,
        before: Arc<Job>,
        after: Arc<Job>,
    },
    /// Node `from` has sent an invalid record.
    Rejected {
        job: ObjectId,
        from: NodeId,
        reason: String,
    },
    /// The record has expired, or had no space.
    Dropped(ObjectId),
    /// The record is unchanged, but its job may have another next action.
    Reconsider(ObjectId),
    /// A blob of the job has arrived, or no live node has it.
    BlobSettled(ObjectId),
    /// The record at position `at` of a submit has its copies, or its time is over.
    SubmitCopied {
        submit: u64,
        at: usize,
        outcome: SubmitOutcome,
    },
    /// The same for a claim.
    ClaimCopied {
        key: AttemptKey,
        has_enough: bool,
    },
}

/// All protocol state machines of one node. The module documentation explains how to use it.
#[derive(Debug)]
pub struct Peer {
    /// Jobs whose next action must be computed again.
    jobs_to_reconcile: BTreeSet<ObjectId>,
    /// The ID at which the next step continues with `jobs_to_reconcile`. So busy jobs with low IDs starve no others.
    reconcile_from: ObjectId,
    actions: VecDeque<Action>,
    review_batch: ReviewBatch,
    /// The work since the last step ended. See [`MAX_WORK_PER_STEP`].
    work: usize,
    /// When to continue, if a step ended with work left.
    continue_at: Option<Moment>,
    quarantine: Quarantine,

    config: Config,
    me: Actor,
    started: Moment,
    has_seeds: bool,
    membership: Membership,
    ring: Ring,
    ownership: Ownership,
    absences: Absences,
    old_copies: OldCopies,
    /// The jobs that `old_copies` holds back.
    hold_back: Option<HoldBack>,
    clock: ClusterClock,
    /// Present until this node knows which jobs only its old disk has.
    old_disk: Option<OldDisk>,
    /// The revoked tokens whose jobs are cancelled.
    revoked_tokens: BTreeSet<KeyId>,
    intake: Intake,
    /// Whether this node shuts down.
    is_leaving: bool,
    /// The node info that was gossiped last, and when.
    published: Option<(Moment, NodeInfo)>,
    gossip_urgently: bool,
    next_backlog_update: Moment,
    /// When the members are saved, if they have changed in a large cluster.
    save_members_at: Option<Moment>,
    cluster_events: VecDeque<ClusterEvent>,
    sabotage: Sabotage,

    records: Records,
    blobs: Blobs,
    /// Newer checkpoints of jobs, whose contents are being fetched.
    newer_checkpoints: BTreeMap<ObjectId, NewerCheckpoint>,
    /// The checkpoints that starting pods have yet to read.
    unread_checkpoints: BTreeMap<ObjectId, Vec<BlobRef>>,
    next_write: Dot,
    reported_outcomes: ReportedOutcomes,
    storage_queue: StorageQueue,
    full_disk: FullDisk,
    replication: Replication<CopyWaiter>,
    /// The nodes whose push of a record was not acknowledged yet, because blobs are missing or this node would not keep
    /// it.
    unacknowledged_pushes: BTreeMap<ObjectId, BTreeSet<NodeId>>,
    in_sync_replicas: InSyncReplicas,
    unlisted_holders: UnlistedHolders,
    replica_events: VecDeque<ReplicaEvent>,
    record_counters: RecordCounters,
    statistics: JobStatistics,

    dispatcher: Dispatcher,
    client_requests: ClientRequests,
    rng: StdRng,
    counters: PeerCounters,

    agreement: Agreement,
    kept_files: KeptFiles,
    needed_jobs: NeededJobs,
    sweep: Sweep,

    comparison: Comparison,
    /// The fetches of other nodes that are not answered completely, in the order of their arrival.
    fetches: VecDeque<OpenFetch>,
    rebalance: Rebalance,
    convergence: ConvergenceTimer,
    verification: Verification,
    /// The progress of the handoff, while this node shuts down.
    leaving: Option<Handoff>,

    pods: Pods,
    own_ranks: OwnRanks,
    early_claims: EarlyClaims,
    /// How the pods of this node's earlier runs ended.
    previous_run: PreviousRunOutcomes,

    /// Claims of this node as owner whose executors have not started their pods yet.
    pending_claims: BTreeMap<ObjectId, PendingClaim>,
    task_rates: TaskRates,
    arrays: Arrays,
    flows: Flows,
    dependencies: Dependencies,
    cache_lookups: CacheLookups,
    failure_searches: FailureSearches,

    pending_submits: PendingSubmits<Caller>,
    long_polls: LongPolls<Caller>,
    /// The long polls that must be served again.
    woken: VecDeque<(Caller, Request)>,
    heavy_requests: HeavyRequests<(Caller, Request)>,
    event_log: EventLog,
    event_follower: EventFollower,
    /// The longest `ttl` that the operator allows the role `submit`.
    allowed_ttl: Duration,

    verdict: VerdictMonitor,
    /// When the work is due that repeats once in each `compare_interval`.
    next_routine: Moment,
}

impl Peer {
    pub fn new(now: Now, start: PeerStart) -> Self {
        let PeerStart { config, mut node_info, has_seeds, members, previous_run, seed, .. } = start;
        let (stored, known_at, stored_blobs) = (start.records, start.known_at, start.blobs);
        if !stored.is_empty() && node_info.status == Status::Joining {
            node_info.status = Status::Restarting;
        }
        let me = Actor { node: node_info.node, generation: node_info.generation };
        let mut rng = StdRng::seed_from_u64(seed);
        let timing = &config.timing;
        let next_routine = now.moment + timing.compare_interval;
        let verdict = VerdictMonitor::new(now, me, timing);
        let client_requests = ClientRequests::new(me.generation, timing.resend_after, timing.acknowledge_within);
        let dispatcher = Dispatcher::new(now, config.capacity.clone(), node_info.load.sharing.as_deref(), !seed);
        // Only the wall clock continued while this process was stopped. `known_at` was read from the same clock, so
        // clock differences between machines do not matter. `submitted_at` comes from the coordinator's clock and is
        // used only without it.
        let known_at = |job: ObjectId, submitted_at| known_at.get(&job).copied().unwrap_or(submitted_at);
        let known_since = |job, submitted_at| now.moment - now.wall.since(known_at(job, submitted_at));
        let mut records = Records::load(config.cluster.partitions, stored, now.moment, known_since);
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
        let replication = Replication::new(me.generation, config.timing.resend_after);
        // An ended job is reconciled now only if an executor has not reported its outcome. Open jobs are reconciled
        // when the ring is known.
        let unreported = records.iter().filter(|(_, held)| held.summary.has_unreported_attempts());
        let jobs_to_reconcile = unreported.map(|(job, _)| job).collect();
        let mut sweep = Sweep::new(me.generation);
        for job in records.files().removed_jobs() {
            sweep.add(now.moment, *job);
        }
        let kept_files = KeptFiles::new(now.moment, config.file_retention);
        let comparison = Comparison::new(me.generation, config.timing.resend_after * 4);
        let seed = rng.next_u64();
        let outlasting = members.iter().find(|member| member.node == me.node).and_then(|own| own.awaited.clone());
        let old_copies = OldCopies::new(outlasting.unwrap_or_default(), now.moment + config.timing.repair_after);
        node_info.awaited = old_copies.to_gossip();
        let (clock, old_disk) = at_start(now, me, &config, has_seeds, &members, &records);
        let intake = Intake::new(node_info.drivers.clone());
        let membership = Membership::new(now, &config, node_info, members, seed);
        let ring = Ring::new(me.node, &config, membership.view());
        let hold_back = old_copies.hold_back();
        Self {
            jobs_to_reconcile,
            reconcile_from: ObjectId(0),
            actions: VecDeque::new(),
            review_batch: ReviewBatch::default(),
            work: 0,
            continue_at: None,
            quarantine: Quarantine::default(),
            config,
            me,
            started: now.moment,
            has_seeds,
            membership,
            ring,
            ownership: Ownership::default(),
            absences: Absences::default(),
            old_copies,
            hold_back,
            clock,
            old_disk,
            revoked_tokens: BTreeSet::new(),
            intake,
            is_leaving: false,
            published: None,
            gossip_urgently: true,
            next_backlog_update: now.moment,
            save_members_at: None,
            cluster_events: VecDeque::new(),
            sabotage: Sabotage::default(),
            records,
            blobs,
            newer_checkpoints: BTreeMap::new(),
            unread_checkpoints: BTreeMap::new(),
            next_write: Dot { actor: me, counter: 1 },
            reported_outcomes: ReportedOutcomes::default(),
            storage_queue,
            full_disk: FullDisk::default(),
            replication,
            unacknowledged_pushes: BTreeMap::new(),
            in_sync_replicas: InSyncReplicas::default(),
            unlisted_holders: UnlistedHolders::default(),
            replica_events: VecDeque::new(),
            record_counters: RecordCounters::default(),
            statistics: JobStatistics::default(),
            dispatcher,
            client_requests,
            rng,
            counters: PeerCounters::default(),
            agreement: Agreement::new(me.generation),
            kept_files,
            needed_jobs: NeededJobs::default(),
            sweep,
            comparison,
            fetches: VecDeque::new(),
            rebalance: Rebalance::default(),
            convergence: ConvergenceTimer::new(now),
            verification: Verification::default(),
            leaving: None,
            pods: Pods::default(),
            own_ranks: OwnRanks::default(),
            early_claims: EarlyClaims::default(),
            previous_run,
            pending_claims: BTreeMap::new(),
            task_rates: TaskRates::default(),
            arrays: Arrays::default(),
            flows: Flows::default(),
            dependencies: Dependencies::default(),
            cache_lookups: CacheLookups::default(),
            failure_searches: FailureSearches::default(),
            pending_submits: PendingSubmits::default(),
            long_polls: LongPolls::default(),
            woken: VecDeque::new(),
            heavy_requests: HeavyRequests::default(),
            event_log: EventLog::new(me.generation),
            event_follower: EventFollower::default(),
            allowed_ttl: Duration::ZERO,
            verdict,
            next_routine,
        }
    }

    /// Activates planted bugs, to test that the simulator's checkers find them.
    #[cfg(feature = "sabotage")]
    pub fn plant(&mut self, sabotage: Sabotage) {
        self.sabotage.clone_from(&sabotage);
        self.client_requests.plant(sabotage);
        self.dispatcher.plant(sabotage);
        self.arrays.plant(sabotage);
    }

    /// Handles a submit of a client of this node. It gets exactly one [`Effect::Reply`], with one outcome for each
    /// draft in the same order.
    pub fn handle_submit(&mut self, now: Now, request: RequestId, drafts: Vec<JobDraft>) {
        let now = self.clock.corrected(now);
        self.submit(now, Requester::Client(request), drafts);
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
        self.hand_out(now);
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
            Message::Stored { seq, versions } => self.handle_stored(now, from, seq, &versions),
            Message::AbsentMembers { members } => {
                if self.membership.is_live(from) {
                    self.membership.handle_absent_members(now, members);
                }
            }
            question @ Message::Compare { .. } => self.handle_compare(now, from, question),
            Message::Differences { round, horizon, partitions, unsaved } => {
                self.handle_horizon(now, from, horizon);
                self.handle_differences(now, from, ComparisonAnswer { round, horizon, partitions, unsaved });
            }
            Message::Fetch { round, jobs } => self.handle_fetch(from, round, jobs),
            fetched @ Message::Fetched { .. } => self.handle_fetched(now, from, fetched),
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
            Message::AskNeeded { round, ids } => self.answer_sweep(from, round, ids),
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
            | Message::CannotPreempt { .. } => {
                if let Message::OfferAnswer { load, .. } = &message {
                    let sharing = self.membership.view().get(&from).and_then(|member| member.info.load.sharing.clone());
                    self.membership.update_load(from, Load { sharing, ..load.clone() });
                }
                self.dispatch(now, |dispatcher, cx| dispatcher.handle_message(cx, from, message));
                self.carry_out_placement(now);
            }
            Message::Start { record, claim } => {
                let job = record.id;
                if self.absorb(now, from, record).is_some() {
                    self.hand_out(now);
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
                    if self.check_start(now, &start) {
                        return Some(Effect::StartPod(start));
                    }
                }
                Some(Outgoing::Effect(effect)) => return Some(effect),
                Some(Outgoing::Answer { call, response }) => self.handle_response(now, self.me.node, call, response),
                Some(Outgoing::Stored { to, seq, copies }) => return Some(self.acknowledge(to, seq, copies)),
                None if self.run_internal_steps(now) => {}
                None => break,
            }
        }
        // The remaining work follows in the next step, after the inputs that have arrived in the meantime.
        let has_work = self.heavy_requests.end_step() | self.dispatcher.end_step()
            || self.repair_has_work()
            || self.retention_has_work();
        self.review_batch.update(|job| {
            !self.jobs_to_reconcile.contains(&job)
                && self.storage_queue.is_stored(job)
                && self.replication.is_complete(job)
        });
        self.end_agenda_step(now.moment, has_work);
        self.next_commit(now).map(Effect::Commit)
    }

    /// Returns the latest time for the next call of [`handle_timeout`](Self::handle_timeout).
    pub fn poll_timeout(&self) -> Option<Moment> {
        let timeouts = [
            self.continue_at,
            self.cluster_timeout(),
            self.next_gossip_at(self.records.open().is_empty()),
            self.replica_timeout(),
            self.records.next_review_at().map(|due| self.review_batch.next_begins_at(due)),
            self.dispatcher.poll_timeout(),
            self.client_requests.poll_timeout(),
            self.comparison.poll_timeout(),
            self.retention_timeout(),
            self.runner_timeout(),
            self.long_polls.poll_timeout(),
            Some(self.next_routine),
        ];
        timeouts.into_iter().flatten().min()
    }

    pub fn handle_timeout(&mut self, now: Now) {
        let moment = now.moment;
        self.membership.handle_timeout(now);
        self.handle_replica_timeout(now);
        self.hand_out(now);
        self.comparison.handle_timeout(moment);
        self.dispatch(now, Dispatcher::handle_timeout);
        self.handle_runner_timeout(now);
        self.hand_out(now);
        self.client_requests.handle_timeout(moment, self.ring.routing(self.membership.view()));
        for partition in self.ownership.handle_timeout(moment) {
            self.begin_takeover(moment, partition, None);
        }
        self.end_overdue_delays(now);
        self.begin_reviews(moment);
        self.wake_overdue(moment);
        self.ask_about_candidates(now);
        self.retry_full_disk(now);
        if self.next_routine <= moment {
            self.next_routine = moment + self.jittered(self.config.timing.compare_interval);
            if self.update_clock(now) {
                self.save_clock();
            }
            self.compare_with_random_member(now);
            self.resend_overdue_objects(moment);
            self.review_unlisted_holders(moment);
            self.review_retention(now);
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

    /// Gives each part a turn. Returns whether any had something to do.
    fn run_internal_steps(&mut self, now: Now) -> bool {
        let mut progress = self.read_membership() | self.hand_out(now);
        if self.update_hold_back() {
            self.reconcile_open_jobs(Concerned::AllJobs);
            self.save_changed_members();
        }
        progress |= self.search_old_disk(now) | self.hand_out(now);
        progress |= self.refresh_ring(now);
        if let Some(concerned) = self.update_absences(now) {
            progress = true;
            self.reconcile_open_jobs(concerned);
        }
        progress |= self.carry_out_comparisons(now);
        progress |= self.exchange_requests(now);
        while self.work < MAX_WORK_PER_STEP / 2 && (self.continue_fetch(now.moment) || self.keep_next(now)) {
            progress = true;
        }
        progress |= self.hand_out(now);
        while !self.is_exhausted()
            && let Some(job) = self.take_job_to_reconcile()
        {
            progress = true;
            self.reconcile(now, job);
        }
        progress |= self.run_changed_arrays(now) | self.hand_out(now);
        progress |= self.look_up_equal_jobs(now);
        progress |= self.place(now);
        progress |= self.send_pushes(now.moment);
        progress |= self.fetch_blobs(now);
        progress |= self.send_questions(now);
        progress | self.hand_out(now) | self.gossip(now)
    }

    fn take_job_to_reconcile(&mut self) -> Option<ObjectId> {
        let jobs = &mut self.jobs_to_reconcile;
        let job = *jobs.range(self.reconcile_from..).next().or_else(|| jobs.first())?;
        jobs.remove(&job);
        self.reconcile_from = if jobs.is_empty() { ObjectId(0) } else { job };
        Some(job)
    }

    fn count_work(&mut self, job: ObjectId) {
        self.add_work(self.records.get(job).map_or(1, |held| held.weight()));
    }

    fn status(&self) -> Status {
        self.membership.me().status
    }

    fn is_part_time(&self) -> bool {
        self.ring.is_part_time(self.me.node)
    }

    /// Returns the ID of this node's next write. Each ID is used once, for all records together.
    fn next_dot(&mut self) -> Dot {
        let dot = self.next_write;
        self.next_write.counter += 1;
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

    fn submit(&mut self, now: Now, requester: Requester, drafts: Vec<JobDraft>) {
        let routing = self.ring.routing(self.membership.view());
        self.client_requests.handle_submit(now, requester, drafts, routing, &mut self.rng);
    }

    /// Plans another step at once, if jobs are left or `has_other_work` is true.
    fn end_agenda_step(&mut self, now: Moment, has_other_work: bool) {
        self.work = 0;
        self.quarantine.end_step();
        self.continue_at = (has_other_work || !self.jobs_to_reconcile.is_empty()).then_some(now);
    }

    fn add_work(&mut self, weight: usize) {
        self.work += weight;
    }

    /// Whether this step has reached its limit.
    fn is_exhausted(&self) -> bool {
        self.work >= MAX_WORK_PER_STEP
    }

    /// Call this only when no other work is left, so that the commit has as many changes as possible.
    fn next_commit(&mut self, now: Now) -> Option<Commit> {
        if self.is_leaving || self.intake.stage() == Some(RestartStage::Announced) {
            self.storage_queue.end_delay();
        }
        self.storage_queue.poll_commit(self.clock.corrected(now), &self.records, &self.blobs)
    }

    fn cluster_timeout(&self) -> Option<Moment> {
        let timeouts = [
            self.membership.poll_timeout(),
            self.ownership.poll_timeout(),
            self.ring.poll_timeout(),
            self.absences.poll_timeout(),
        ];
        timeouts.into_iter().flatten().min()
    }

    fn replica_timeout(&self) -> Option<Moment> {
        let timeouts = [
            self.replication.poll_timeout(),
            self.storage_queue.poll_timeout(),
            self.blobs.poll_timeout(),
            self.full_disk.poll_timeout(),
        ];
        timeouts.into_iter().flatten().min()
    }

    fn retention_timeout(&self) -> Option<Moment> {
        self.kept_files.poll_timeout().into_iter().chain(self.sweep.poll_timeout()).min()
    }

    fn runner_timeout(&self) -> Option<Moment> {
        [self.own_ranks.poll_timeout(), self.early_claims.poll_timeout(), self.pods.poll_timeout()]
            .into_iter()
            .flatten()
            .min()
    }

    fn repair_has_work(&self) -> bool {
        !self.fetches.is_empty()
    }

    fn retention_has_work(&self) -> bool {
        self.kept_files.has_work() || self.needed_jobs.has_work()
    }

    fn handle_replica_timeout(&mut self, now: Now) {
        for job in self.replication.handle_timeout(now.moment) {
            self.check_copies(now, job);
        }
        self.storage_queue.handle_timeout(now.moment);
        self.blobs.handle_timeout(now.moment);
    }

    fn handle_runner_timeout(&mut self, now: Now) {
        self.review_ranks(now);
        self.return_overdue_early_claims(now);
        self.start_without_checkpoints(now);
    }

    /// Writes or serves again, when the pause after a full disk is over.
    fn retry_full_disk(&mut self, now: Now) {
        match self.full_disk.handle_timeout(now.moment) {
            Some(FullDiskStep::Retry) => self.storage_queue.resume(),
            Some(FullDiskStep::Recovery) => {
                let status = self.full_disk.status_before.filter(|_| !self.is_leaving);
                self.membership.set_status(now, status.unwrap_or(Status::Draining));
            }
            None => {}
        }
    }

    /// Does the work that is due once in each `compare_interval`.
    fn review_retention(&mut self, now: Now) {
        self.ask_for_agreement(now);
        self.expire_objects(now);
        self.keep_needed_files(now);
        self.name_needed_jobs(now);
    }

    /// Keeps one file or job for longer. Returns `false` if none is left.
    fn keep_next(&mut self, now: Now) -> bool {
        self.keep_next_file(now) || self.keep_next_job(now)
    }

    /// Sends and serves the requests that are ready, and passes each answer to the part that has asked.
    fn exchange_requests(&mut self, now: Now) -> bool {
        let mut progress = false;
        while let Some((node, call, request)) = self.client_requests.poll_call() {
            progress = true;
            if node == self.me.node {
                self.serve(now, Caller::LocalClient { call }, request);
                self.hand_out(now);
            } else {
                self.send(node, Message::Request { call, request });
            }
        }
        progress |= self.serve_heavy(now);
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
        progress
    }

    /// Passes on all events and actions of the parts, also those that follow from them. Returns whether there were any.
    fn hand_out(&mut self, now: Now) -> bool {
        let mut progress = false;
        loop {
            if let Some(event) = self.cluster_events.pop_front() {
                self.handle_cluster_event(now, event);
            } else if let Some(event) = self.replica_events.pop_front() {
                self.handle_replica_event(now, event);
            } else if let Some(action) = self.actions.pop_front() {
                self.carry_out_action(now, action);
            } else if !self.serve_woken(now) {
                return progress;
            }
            progress = true;
        }
    }

    fn handle_cluster_event(&mut self, now: Now, event: ClusterEvent) {
        match event {
            ClusterEvent::Effect(effect) => self.storage_queue.send(effect),
            ClusterEvent::Send { to, message } => self.send(to, message),
            ClusterEvent::MemberGone(node) => {
                self.replication.handle_node_down(node);
                self.comparison.handle_node_down(node);
                self.jobs_to_reconcile.extend(self.dispatcher.handle_node_down(node));
            }
            ClusterEvent::MemberBack(node) => {
                self.blobs.handle_node_returned(node);
                self.dispatch(now, |dispatcher, cx| dispatcher.read_sharing_of(cx, node));
            }
            ClusterEvent::MembersChanged(kind) => {
                self.publish_event(now, kind);
                if self.note_changed_members(now.moment) {
                    self.save_changed_members();
                }
            }
            ClusterEvent::PartitionsLost => self.comparison.start_over(),
            ClusterEvent::OldDiskSearched(old_disk) => {
                for job in old_disk.unknown() {
                    self.pause_if_expired(now, &old_disk, *job);
                }
            }
        }
    }

    fn handle_replica_event(&mut self, now: Now, event: ReplicaEvent) {
        match event {
            ReplicaEvent::Changed { before, after } => {
                self.jobs_to_reconcile.insert(after.id);
                self.handle_task_change(&after);
                self.note_new_files(now, before.as_deref(), &after);
                if !after.attempts.values().any(|attempt| attempt.is_live()) {
                    self.jobs_to_reconcile.extend(self.dispatcher.handle_rest(now.moment, &after));
                }
                self.handle_change(now, before.as_deref(), &after);
            }
            ReplicaEvent::Merged { from, before, after } => {
                self.publish_attempts_missing_in_seal(now, &after, &before);
                self.handle_ends_on(now, from, &before, &after);
            }
            ReplicaEvent::Rejected { job, from, reason } => {
                self.quarantine.note_refused(job, format!("rejected an invalid record from node {from}: {reason}"));
                self.publish_event(now, EventKind::Rejected { job, from, reason });
            }
            ReplicaEvent::Dropped(job) => {
                self.stop_deciding(job);
                self.quarantine.forget(job);
            }
            ReplicaEvent::Reconsider(job) => _ = self.jobs_to_reconcile.insert(job),
            ReplicaEvent::BlobSettled(job) => self.start_waiting_pods(now, job),
            ReplicaEvent::SubmitCopied { submit, at, outcome } => self.add_submit_outcome(submit, at, outcome),
            ReplicaEvent::ClaimCopied { key, has_enough } => self.handle_copied_claim(now, key, has_enough),
        }
    }

    fn carry_out_action(&mut self, now: Now, action: Action) {
        match action {
            Action::Deliver(message) => self.deliver(now, self.me.node, *message),
            Action::StartPod(key) => self.start_pod(now, key.job, key.claim),
            Action::CountEnd { record, claim } => self.handle_own_end(now.moment, &record, claim),
            Action::StopDeciding(job) => self.stop_deciding(job),
            Action::KeepDependenciesOf(job) => self.needed_jobs.handle_waiting(job),
            Action::FreeFilesOf(job) => self.sweep.add(now.moment, job),
            Action::Drain { caller, order } => {
                let progress = self.serve_drain(now, order);
                self.answer_at_once(caller, Response::Drain(progress));
            }
        }
    }
}
