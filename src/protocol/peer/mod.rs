//! `Peer` connects the parts that make all decisions of one node, without IO.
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
//! `Peer` gives each input to a part, and passes the outputs of each part to the others:
//!
//! | part | subject |
//! |---|---|
//! | [`Agenda`] | the work that is left, and its limit for one step |
//! | [`Cluster`] | the members, the ring, the time, and the role of this node |
//! | [`Replica`] | the records and blobs of this node, its disk, and the queue of effects |
//! | [`Dispatcher`] | which waiting job starts on which nodes, and who has the capacity of this node |
//! | [`ClientRequests`] | the requests that this node has sent |
//! | [`Repair`] | comparisons, takeovers and handoffs |
//! | [`Retention`] | seals, expiry, and the freeing of files |
//! | [`Owner`] | the next action for each job that this node owns |
//! | [`Runner`] | the attempts that run on this node |
//! | [`Clients`] | the requests that this node answers, and its events |
//! | [`VerdictMonitor`] | whether the whole cluster is converged, converging, split or stuck |
//!
//! The first five form the [`Base`], which the next five borrow.

mod messages;
mod reading;
mod steps;
mod stopping;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use flockwork_model::blob::{Blob, BlobId, BlobRef};
use flockwork_model::config::Config;
use flockwork_model::daily_usage::{DailyUsage, USAGE_RETENTION, day_of};
use flockwork_model::id::{Actor, KeyId, NodeId, ObjectId};
use flockwork_model::load::OtherUse;
use flockwork_model::member::{NodeInfo, Status};
use flockwork_model::packed::PackedRecord;
use flockwork_model::pod::PodsSample;
use flockwork_model::previous_run::PreviousRunOutcomes;
use flockwork_model::request::{JobDraft, Request, RequestError};
use flockwork_model::spec::Driver;
use flockwork_model::stored::Disk;
use flockwork_model::sync_report::SyncReport;
use flockwork_model::time::{Moment, Now, Timestamp};
use flockwork_model::wire::{Message, Probe};

use crate::client_requests::{ClientRequests, RequestId, Requester};
use crate::effect::{BlobFetchResult, PodEvent};
use crate::parts::agenda::Agenda;
use crate::parts::base::Base;
use crate::parts::clients::Clients;
use crate::parts::cluster::Cluster;
use crate::parts::owner::Owner;
use crate::parts::repair::Repair;
use crate::parts::replica::Replica;
use crate::parts::retention::Retention;
use crate::parts::runner::Runner;
use crate::placement::dispatcher::Dispatcher;
#[cfg(feature = "sabotage")]
use crate::sabotage::Sabotage;
use crate::verdict::{SeedSearch, VerdictMonitor};

pub use crate::parts::runner::restarting::{CarriedPeer, Settling};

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
    base: Base,
    retention: Retention,
    repair: Repair,
    runner: Runner,
    owner: Owner,
    clients: Clients,
    verdict: VerdictMonitor,
    /// When the work is due that repeats once in each `compare_interval`.
    next_routine: Moment,
    /// Whether the node may have logs that a drain must hand off. The node loop sets it, because `Peer` has no disk.
    has_logs: bool,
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
        let replica = Replica::new(now, me, &config, stored, &known_at, &stored_blobs);
        let agenda = Agenda::new(replica.records());
        let retention = Retention::new(now, me, &config, replica.records());
        let repair = Repair::new(now, me, &config);
        let runner = Runner::new(previous_run);
        let owner = Owner::default();
        let clients = Clients::new(me);
        let cluster = Cluster::new(now, config, node_info, members, has_seeds, replica.records(), rng.next_u64());
        let (successes, counters) = Default::default();
        let base = Base { agenda, cluster, replica, dispatcher, client_requests, successes, rng, counters };
        Self { base, retention, repair, runner, owner, clients, verdict, next_routine, has_logs: false }
    }

    /// Activates planted bugs, to test that the simulator's checkers find them.
    #[cfg(feature = "sabotage")]
    pub fn plant(&mut self, sabotage: Sabotage) {
        self.base.cluster.plant(sabotage);
        self.base.client_requests.plant(sabotage);
        self.base.dispatcher.plant(sabotage);
        self.base.replica.plant(sabotage);
        self.owner.plant(sabotage);
    }

    /// Handles a submit of a client of this node. It gets exactly one `Effect::Reply`, with one outcome for each
    /// draft in the same order.
    pub fn handle_submit(&mut self, now: Now, request: RequestId, drafts: Vec<JobDraft>) {
        let now = self.base.cluster.clock().corrected(now);
        self.base.submit(now, Requester::Client(request), drafts);
    }

    /// Handles any other request of a client of this node. It gets exactly one `Effect::Reply`. With `to`, only that
    /// node is asked.
    pub fn handle_request(&mut self, now: Now, id: RequestId, request: Request, to: Option<NodeId>) {
        self.base.request(now.moment, Requester::Client(id), request, to);
    }

    /// Lets an open request wait for slow replicas, for at most `patience`.
    pub fn extend_request(&mut self, now: Now, id: RequestId, patience: Duration) {
        if !patience.is_zero() {
            self.base.client_requests.extend(Requester::Client(id), now.moment + patience);
        }
    }

    /// Sets whether a client of this node follows the events of the cluster.
    pub fn set_listening(&mut self, now: Now, on: bool) {
        if self.clients.set_listening(on) {
            self.clients.follow_events(&mut self.base, now.moment);
        }
    }

    /// Returns the latest time for the next call of [`handle_timeout`](Self::handle_timeout).
    pub fn poll_timeout(&self) -> Option<Moment> {
        let timeouts = [
            self.base.agenda.continue_at(),
            self.base.cluster.poll_timeout(),
            self.base.cluster.next_gossip_at(self.base.replica.records().open().is_empty()),
            self.base.replica.poll_timeout(),
            self.base.replica.records().next_review_at().map(|due| self.base.agenda.review_batch().next_begins_at(due)),
            self.base.dispatcher.poll_timeout(),
            self.base.client_requests.poll_timeout(),
            self.repair.poll_timeout(),
            self.retention.poll_timeout(),
            self.runner.poll_timeout(),
            self.clients.poll_timeout(),
            Some(self.next_routine),
        ];
        timeouts.into_iter().flatten().min()
    }

    pub fn handle_node_infos(&mut self, now: Now, node_infos: Vec<NodeInfo>) {
        let nodes: Vec<NodeId> = node_infos.iter().map(|info| info.node).collect();
        self.base.cluster.handle_node_infos(now, node_infos);
        for node in nodes {
            self.base.dispatch(self.runner.pods(), now, |dispatcher, cx| dispatcher.read_sharing_of(cx, node));
        }
    }

    pub fn handle_probe(&mut self, now: Now, from: SocketAddr, probe: Probe, by_link: bool) {
        self.base.cluster.handle_probe(now, from, probe, by_link);
    }

    /// Handles a refused connection: no process listens at the address of `node`.
    pub fn handle_refused(&mut self, now: Now, node: NodeId) {
        self.base.cluster.handle_refused(now, node);
        self.verdict.handle_refused(now.moment, node);
    }

    /// Handles a connection attempt to `node` that got no answer.
    pub fn handle_no_connection(&mut self, now: Now, node: NodeId) {
        self.base.cluster.handle_no_connection(now, node);
    }

    pub fn handle_link_up(&mut self, now: Now, node: NodeId) {
        self.base.cluster.handle_link_up(now, node);
        self.verdict.handle_link_up(node);
    }

    /// Handles the loss of the last connection to `node`, or a failed attempt to open one.
    pub fn handle_link_down(&mut self, now: Now, node: NodeId) {
        self.base.cluster.handle_link_down(now, node);
    }

    /// Handles the sync reports of all nodes that gossip knows. Pass their node infos first.
    pub fn handle_sync_reports(&mut self, reports: Vec<(NodeId, SyncReport)>) {
        self.verdict.handle_reports(reports, self.base.cluster.view());
    }

    /// Sets the members to which the direct link fails, each with the member that relays it.
    pub fn handle_relayed_links(&mut self, relayed: BTreeMap<NodeId, NodeId>) {
        self.verdict.handle_relayed_links(relayed);
    }

    /// Sets the members whose machines have got another address since their start. The ranks of jobs meet there.
    pub fn handle_followed_addresses(&mut self, addresses: BTreeMap<NodeId, SocketAddr>) {
        self.base.cluster.handle_followed_addresses(addresses);
    }

    pub fn handle_seed_search(&mut self, seeds: SeedSearch) {
        self.verdict.handle_seed_search(seeds);
    }

    /// Sets whether this node can run jobs that need `driver`.
    pub fn handle_driver(&mut self, driver: Driver, is_available: bool) {
        self.base.cluster.set_driver(driver, is_available);
        self.base.publish_intake();
    }

    /// Gossips a measurement of the disk, if it has changed much.
    pub fn handle_disk(&mut self, disk: Disk) {
        self.base.replica.handle_disk(&disk);
        self.base.dispatcher.report_disk(disk);
    }

    /// Sets the GPUs that this node does not give out.
    pub fn withhold_gpus(&mut self, gpus: flockwork_model::gpu::WithheldGpus) {
        self.base.dispatcher.withhold_gpus(gpus);
    }

    /// Handles the present set of revoked tokens whose jobs are cancelled.
    pub fn handle_revoked_tokens(&mut self, now: Now, tokens: BTreeSet<KeyId>) {
        self.base.handle_revoked_tokens(now, tokens);
    }

    /// Forgets a member that is down or has left, before `forget_after` has passed. An operator does this if the member
    /// will not return.
    ///
    /// # Errors
    /// If the member is alive or suspect, or if no such member is known.
    pub fn forget(&mut self, now: Now, node: NodeId) -> Result<(), RequestError> {
        self.base.cluster.forget(now, node)
    }

    /// Frees a stored file when its leases have ended, unless a job needs it.
    pub fn release_file(&mut self, file: ObjectId) {
        self.base.tell_all(&Message::ReleasedFiles { files: vec![file] });
    }

    /// Updates the load of the machine: CPU load in thousandths, and free memory in bytes.
    pub fn handle_machine_load(&mut self, cpu_permille: u16, memory_available_bytes: u64) {
        self.base.cluster.handle_machine_load(cpu_permille, memory_available_bytes);
    }

    /// Handles a measurement of what other programs use of the machine, and of the pods.
    pub fn handle_measurement(&mut self, now: Now, others: OtherUse, pods: &PodsSample) {
        self.base.dispatch(self.runner.pods(), now, |dispatcher, cx| dispatcher.handle_measurement(cx, others, pods));
    }

    /// Notes that a client has asked how many nodes the jobs need. It keeps at least `min_nodes`.
    pub fn handle_scaling_request(&mut self, now: Now, min_nodes: u32) {
        self.base.dispatcher.handle_scaling_request(now.moment, min_nodes);
    }

    /// Changes the name of this node, and tells the other members at once.
    pub fn rename(&mut self, name: String) {
        self.base.cluster.rename(name);
    }

    /// Sets by how many milliseconds the clock of this node is ahead of the median clock of the members.
    pub fn set_clock_lead(&mut self, ms: i64) {
        self.base.cluster.set_clock_lead(ms);
    }

    /// Handles by how many milliseconds the clocks of other members are ahead of this node's.
    pub fn handle_clock_skews(&mut self, now: Now, skews: impl IntoIterator<Item = i64>) {
        self.base.replica.handle_clock_skews(&mut self.base.cluster, &mut self.base.agenda, now, skews);
    }

    /// Handles the result of an `Effect::FetchBlob`.
    pub fn handle_blob(&mut self, now: Now, from: NodeId, id: BlobId, fetched: BlobFetchResult) {
        self.base.replica.handle_blob(&self.base.cluster, now, from, id, fetched);
    }

    /// Takes a blob that this node has fetched for a client, so that it need not be fetched again.
    pub fn handle_read_blob(&mut self, now: Now, blob: Blob) {
        self.base.replica.handle_read_blob(&self.base.cluster, now, blob);
    }

    /// Handles a blob that was damaged on disk and deleted. It is fetched again from another node.
    pub fn handle_blob_damaged(&mut self, id: BlobId) {
        self.base.replica.handle_blob_damaged(&self.base.cluster, id);
    }

    /// Handles the success of commit `number`: its contents are on disk.
    pub fn handle_committed(&mut self, now: Now, number: u64) {
        self.base.replica.handle_committed(&self.base.cluster, now, number);
    }

    /// Handles the failure of commit `number` because the disk is full. The disk is unchanged.
    pub fn handle_commit_failed(&mut self, now: Now, number: u64) {
        self.base.replica.handle_commit_failed(&mut self.base.cluster, now, number);
    }

    /// Gives up the pieces in commit `number`, because they would fill the disk. The other writes of the commit are
    /// repeated.
    pub fn refuse_pieces(&mut self, now: Now, number: u64) {
        self.base.replica.refuse_pieces(&self.base.cluster, now, number);
    }

    /// For a while, this node takes no new files.
    pub fn note_nearly_full_disk(&mut self, now: Now) {
        self.base.replica.note_nearly_full_disk(now);
    }

    /// Says whether the rest of the disk is needed to read and to remove jobs.
    pub fn set_low_reserve(&mut self, is_low: bool) {
        self.base.replica.set_low_reserve(is_low);
    }

    /// Handles a measurement of the disk: people with the role `submit` share `bytes` free bytes.
    pub fn handle_free_disk(&mut self, bytes: u64) {
        self.base.replica.handle_free_disk(bytes);
    }

    /// Answers the draining node, and fetches the damaged blobs from it.
    pub fn handle_verified(&mut self, node: NodeId, damaged: &[BlobId]) {
        self.repair.handle_verified(&mut self.base, node, damaged);
    }

    pub fn handle_pod(&mut self, now: Now, event: PodEvent) {
        self.runner.handle_pod(&mut self.base, now, event);
    }

    /// Returns this start's usage counters for the days that have changed since the last call.
    pub fn poll_usage(&mut self, now: Now) -> Vec<DailyUsage> {
        self.runner.poll_usage(&self.base, now)
    }

    /// The first day whose usage counters are kept.
    pub fn first_usage_day(&self, now: Now) -> Timestamp {
        day_of(self.base.cluster.clock().earliest(now) - USAGE_RETENTION)
    }

    /// Lets people with the role `submit` ask for this `ttl`, also if the retention is shorter.
    pub fn allow_ttl(&mut self, ttl: Duration) {
        self.clients.allow_ttl(ttl);
    }
}
