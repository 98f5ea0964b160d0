//! Runs the loop that passes events to the `Peer` and carries out its effects.
//!
//! - The loop owns the `Peer`, so no state of jobs or members is shared or locked.
//! - The loop never waits for IO. IO services run slow work in tasks of their own, and report the end as another input.
//! - One round handles all inputs that are waiting, then all effects. So under load many messages share one commit, and
//!   an idle node handles a single message at once. Messages that take longer than `YIELD_INTERVAL` get several rounds.

mod blobs;
mod calls;
mod drain;
mod handover;
mod other_use;
mod protocol_log;
mod usage;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::{broadcast, mpsc, oneshot, watch};
use tokio::time::{Interval, MissedTickBehavior};
use tokio_util::sync::CancellationToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use self::blobs::BlobNews;
use self::other_use::OtherUseMeter;
use self::protocol_log::ProtocolLog;
use super::restarts::RestartCommand;
use crate::calls::{Calls, unsupported};
use crate::scrubbing::Scrubbing;
use crate::transfers::Transfers;
use flockwork_executor::Executor;
use flockwork_io::clock::Clock;
use flockwork_io::crash_points::{self, CrashPoint};
use flockwork_io::datagram::Datagrams;
use flockwork_io::faults::{DiskFault, Faults};
use flockwork_io::gossip::{Gossip, SharedInfos};
use flockwork_io::machine::{DiskSpace, Machine};
use flockwork_io::store::{CommitDone, CommitError, Store, is_reserve_low};
use flockwork_io::transport::{Incoming, LinkEvent, RosterError, Transport};
use flockwork_model::attempt::Phase;
use flockwork_model::blob::{Blob, BlobId};
use flockwork_model::gpu::WithheldGpus;
use flockwork_model::id::{Actor, KeyId, NodeId};
use flockwork_model::member::{Member, MemberState, NodeInfo, Status};
use flockwork_model::part_time::full_time_members;
use flockwork_model::request::{ErrorCause, ErrorCode, Event, EventKind, RequestError, Response};
use flockwork_model::spec::Driver as PodDriver;
use flockwork_model::time::{Moment, Now};
use flockwork_model::timeouts::LEAVE_TIMEOUT;
use flockwork_model::verdict::{ClusterState, ClusterVerdict};
use flockwork_model::wire::{Frame, Message, Probe, UnknownFrame};
use flockwork_protocol::client_requests::RequestId;
use flockwork_protocol::effect::{Commit, Effect, PodEvent};
use flockwork_protocol::histogram::Histogram;
use flockwork_protocol::peer::Peer;

use flockwork_protocol::snapshot::{QuarantinedRecord, Snapshot};

use super::Stopped;
use super::counters::IoCounts;
use super::handle::{Command, ReplySender};
use super::info_changes::InfoChanges;
use super::naming::Naming;
use super::publisher::Publisher;
use super::reminders::Reminders;
use super::saved_shares::SavedShares;
use super::seeds::Seeds;
use flockwork_io::log::{debug, error, info, trace, warn};

/// The maximum number of inputs of one kind that one round handles.
const MAX_INPUTS_PER_ROUND: usize = 512;
/// How long the loop may run round after round. The runtime reads sockets only when its thread is free, so a busy loop could
/// otherwise keep probes and requests from arriving.
const YIELD_INTERVAL: Duration = Duration::from_millis(20);
/// The time between two measurements of the machine's load. A large cluster gossips them less often, because all nodes hear of a change.
const MACHINE_LOAD_INTERVAL: Duration = Duration::from_secs(2);
/// The maximum age of the published snapshot.
const SNAPSHOT_INTERVAL: Duration = Duration::from_secs(2);
/// The time between two searches for logs of jobs whose retention is over.
const LOG_CLEANUP_INTERVAL: Duration = Duration::from_secs(3_600);
/// The first pauses are shorter, because a node learns only after its join which jobs were removed while it was off.
const FIRST_LOG_CLEANUP_PAUSES: [Duration; 3] =
    [Duration::from_secs(5), Duration::from_secs(30), Duration::from_secs(300)];

/// The IO services that the loop controls.
#[derive(Debug)]
pub(super) struct IoServices {
    pub(super) clock: Clock,
    pub(super) machine: Machine,
    pub(super) transport: Transport,
    pub(super) datagrams: Datagrams,
    pub(super) gossip: Gossip,
    pub(super) seeds: Seeds,
    pub(super) naming: Naming,
    pub(super) executor: Executor,
    pub(super) calls: Arc<Calls>,
    pub(super) transfers: Arc<Transfers>,
    /// Receives the results of blob fetches.
    pub(super) fetched: mpsc::UnboundedSender<BlobNews>,
    pub(super) store: Store,
    pub(super) tracker: TaskTracker,
    pub(super) faults: Faults,
    /// Records on the disk that were invalid or damaged at the start.
    pub(super) quarantined: Vec<QuarantinedRecord>,
    pub(super) saved_shares: SavedShares,
}

/// The inputs of the loop.
#[derive(Debug)]
pub(super) struct Inputs {
    pub(super) incoming: mpsc::Receiver<Incoming>,
    pub(super) probes: mpsc::Receiver<(SocketAddr, Probe)>,
    pub(super) node_infos: watch::Receiver<SharedInfos>,
    pub(super) pods: mpsc::UnboundedReceiver<PodEvent>,
    pub(super) withheld_gpus: watch::Receiver<WithheldGpus>,
    pub(super) fetched: mpsc::UnboundedReceiver<BlobNews>,
    pub(super) damaged: mpsc::UnboundedReceiver<BlobId>,
    pub(super) commits_done: mpsc::UnboundedReceiver<CommitDone>,
    pub(super) commands: mpsc::Receiver<Command>,
    /// The revoked tokens whose jobs are cancelled. Closed on a node without security.
    pub(super) revoked_tokens: watch::Receiver<BTreeSet<KeyId>>,
    pub(super) leave: CancellationToken,
    pub(super) restarts: mpsc::UnboundedReceiver<RestartCommand>,
}

/// The channels on which the loop publishes for the handles.
#[derive(Debug)]
pub(super) struct Outputs {
    pub(super) snapshots: watch::Sender<Arc<Snapshot>>,
    pub(super) events: broadcast::Sender<(NodeId, Event)>,
}

/// The state of the loop: the `Peer`, the IO services, and the requests that wait for an answer.
#[derive(Debug)]
pub(super) struct NodeLoop {
    peer: Peer,
    services: IoServices,
    outputs: Outputs,
    publisher: Publisher,
    /// The client requests that the `Peer` has not answered yet.
    pending_replies: BTreeMap<RequestId, ReplySender<Response>>,
    next_request: u64,
    leave_deadline: Option<Moment>,
    /// When the node began to write to its disk, if it has not finished.
    committing_since: Option<Instant>,
    commit_times: Histogram,
    /// The reason why this node must stop: another process has its id, or its key was revoked.
    refused: Option<String>,
    /// The reason why this node cannot serve, as it was logged last.
    conflict: Option<String>,
    protocol_log: ProtocolLog,
    reminders: Reminders,
    scrubbing: Scrubbing,
    /// The invalid records that the log already names.
    logged_quarantined: Vec<QuarantinedRecord>,
    /// Whether the published snapshot must be renewed in this round.
    snapshot_is_stale: bool,
    /// The epoch of the cluster view in the published snapshot.
    snapshot_epoch: u64,
    retention: Duration,
    /// The task that hands off the long logs. It stays after its end, for as long as the node drains.
    log_handoff: Option<AbortOnDropHandle<()>>,
}

/// Whether the loop continues.
enum LoopAction {
    Continue,
    Stop(Stopped),
}

impl NodeLoop {
    pub(super) fn new(peer: Peer, services: IoServices, outputs: Outputs, retention: Duration) -> Self {
        let publisher = Publisher::start(services.gossip.clone(), &services.tracker);
        Self {
            peer,
            services,
            outputs,
            publisher,
            pending_replies: BTreeMap::new(),
            next_request: 1,
            leave_deadline: None,
            committing_since: None,
            commit_times: Histogram::default(),
            refused: None,
            conflict: None,
            protocol_log: ProtocolLog::default(),
            reminders: Reminders::default(),
            scrubbing: Scrubbing::new(),
            logged_quarantined: Vec::new(),
            snapshot_is_stale: false,
            snapshot_epoch: 0,
            log_handoff: None,
            retention,
        }
    }

    /// Runs until the node has left or has failed.
    pub(super) async fn run(mut self, mut inputs: Inputs) -> Stopped {
        let mut machine = ticks(MACHINE_LOAD_INTERVAL);
        let mut snapshot = ticks(SNAPSHOT_INTERVAL);
        let mut sweep = ticks(LOG_CLEANUP_INTERVAL);
        let mut sweep_pauses = FIRST_LOG_CLEANUP_PAUSES.into_iter();
        let mut incoming = Vec::with_capacity(MAX_INPUTS_PER_ROUND);
        let mut probes = Vec::with_capacity(MAX_INPUTS_PER_ROUND);
        let mut pods = Vec::with_capacity(MAX_INPUTS_PER_ROUND);
        let mut done = Vec::new();
        let mut commands = Vec::with_capacity(MAX_INPUTS_PER_ROUND);
        let (mut yielded_at, mut next_load_at) = (Instant::now(), Instant::now());
        let mut info_changes = InfoChanges::new();
        let mut other_use = OtherUseMeter::new();
        self.peer.handle_revoked_tokens(self.services.clock.now(), inputs.revoked_tokens.borrow_and_update().clone());
        let stopped = loop {
            self.update_name();
            if let LoopAction::Stop(why) = self.carry_out_effects() {
                break why;
            }
            self.hand_off_logs();
            if self.leave_deadline.is_some() && self.committing_since.is_none() && self.is_last_to_leave() {
                break self.announce_leaving().await;
            }
            let epoch = self.peer.membership().view_epoch();
            // A snapshot copies all members. In a large cluster they change often, so it waits for its timer.
            let is_stale = self.snapshot_is_stale || self.snapshot_epoch != epoch;
            if is_stale && self.peer.membership().scale().is_small() {
                (self.snapshot_is_stale, self.snapshot_epoch) = (false, epoch);
                self.publish_snapshot();
            }
            if yielded_at.elapsed() >= YIELD_INTERVAL {
                tokio::task::yield_now().await;
                yielded_at = Instant::now();
            }
            let (wake, has_backlog) = (self.wake_at(), !incoming.is_empty());
            tokio::select! {
                () = std::future::ready(()), if has_backlog => {}
                taken = inputs.incoming.recv_many(&mut incoming, MAX_INPUTS_PER_ROUND), if !has_backlog => {
                    if taken == 0 { break Stopped::Failed("the transport task has stopped".to_owned()); }
                }
                taken = inputs.probes.recv_many(&mut probes, MAX_INPUTS_PER_ROUND) => {
                    if taken == 0 { break Stopped::Failed("the datagram task has stopped".to_owned()); }
                }
                changed = inputs.node_infos.changed() => {
                    if changed.is_err() { break Stopped::Failed("the gossip task has stopped".to_owned()); }
                    let node_infos = info_changes.take(Arc::clone(&inputs.node_infos.borrow_and_update()));
                    self.report_followed_addresses();
                    self.peer.handle_node_infos(self.services.clock.now(), node_infos);
                    self.peer.handle_sync_reports(self.services.gossip.sync_reports());
                }
                taken = inputs.pods.recv_many(&mut pods, MAX_INPUTS_PER_ROUND) => {
                    if taken == 0 { break Stopped::Failed("the executor has stopped".to_owned()); }
                }
                taken = inputs.commits_done.recv_many(&mut done, MAX_INPUTS_PER_ROUND) => {
                    if taken == 0 { break Stopped::Failed("the store has stopped".to_owned()); }
                }
                Some(command) = inputs.restarts.recv() => match self.handle_restart(command, &mut inputs).await {
                    Ok(None) => {}
                    Ok(Some(handover)) => return self.stand_still(handover).await,
                    Err(why) => break why,
                },
                Some(news) = inputs.fetched.recv() => self.handle_blob_news(news),
                Some(blob) = inputs.damaged.recv() => self.peer.handle_blob_damaged(blob),
                Ok(()) = inputs.revoked_tokens.changed() => {
                    self.peer.handle_revoked_tokens(self.services.clock.now(), inputs.revoked_tokens.borrow_and_update().clone());
                }
                // Only handles send commands. All of them may be dropped while the node runs on.
                _ = inputs.commands.recv_many(&mut commands, MAX_INPUTS_PER_ROUND), if !inputs.commands.is_closed() || !inputs.commands.is_empty() => {}
                () = inputs.leave.cancelled(), if self.leave_deadline.is_none() => self.begin_leaving(),
                () = tokio::time::sleep_until(wake.into()) => {}
                _ = machine.tick() => {
                    let load = self.services.machine.sample();
                    let jobs = self.services.executor.take_use();
                    let (others, pods) = other_use.measure(&self.services.machine, load, jobs, self.peer.membership().me());
                    self.peer.handle_measurement(self.services.clock.now(), others, &pods);
                    if next_load_at <= Instant::now() + MACHINE_LOAD_INTERVAL / 2 {
                        next_load_at = Instant::now() + self.peer.membership().scale().pace(MACHINE_LOAD_INTERVAL);
                        self.peer.handle_machine_load(load.cpu_permille, load.memory_available_bytes);
                    }
                    self.peer.withhold_gpus(*inputs.withheld_gpus.borrow());
                    self.peer.handle_driver(PodDriver::Container, self.services.executor.has_containers());
                    if self.services.transport.has_had_submitters() {
                        self.services.store.keep_reserve();
                    } else {
                        self.services.store.keep_small_reserve();
                    }
                    self.care_for_blobs();
                }
                _ = snapshot.tick() => self.publish_snapshot(),
                _ = sweep.tick() => {
                    let doubted = self.peer.doubted_time(self.services.clock.now());
                    self.services.executor.sweep_older(self.retention + LOG_CLEANUP_INTERVAL + doubted);
                    sweep.reset_after(sweep_pauses.next().unwrap_or(LOG_CLEANUP_INTERVAL));
                }
            }
            // Handle all inputs that arrived in the meantime in the same round.
            drain_waiting(&mut inputs.incoming, &mut incoming);
            drain_waiting(&mut inputs.probes, &mut probes);
            drain_waiting(&mut inputs.commands, &mut commands);
            done.extend(inputs.commits_done.try_recv());
            let now = self.services.clock.now();
            for done in done.drain(..) {
                if let LoopAction::Stop(why) = self.handle_commit_done(done) {
                    self.close().await;
                    return why;
                }
            }
            for (from, probe) in probes.drain(..) {
                self.peer.handle_probe(now, from, probe, false);
            }
            self.handle_some_incoming(&mut incoming);
            if pods.iter().any(|event| matches!(event, PodEvent::Reported { .. })) {
                // A job can fill the disk in an instant, and then send a checkpoint.
                self.measure_disk();
            }
            for event in pods.drain(..) {
                observe_pod_event(&event);
                self.peer.handle_pod(now, event);
            }
            let mut snapshot_of_round = None;
            for command in commands.drain(..) {
                self.handle_command(command, &mut snapshot_of_round);
            }
            let now = self.services.clock.now();
            self.peer.set_listening(now, self.outputs.events.receiver_count() > 0);
            if self.peer.poll_timeout().is_some_and(|at| at <= now.moment) {
                self.peer.handle_timeout(now);
            }
            if let Some(deadline) = self.leave_deadline.as_mut().filter(|_| self.services.executor.is_storing()) {
                *deadline = (now.moment + LEAVE_TIMEOUT / 3).max(*deadline);
            }
            if self.must_stop() || self.has_left(now.moment) {
                break self.announce_leaving().await;
            }
        };
        self.close().await;
        stopped
    }

    fn update_name(&mut self) {
        let IoServices { naming, transport, .. } = &mut self.services;
        let listens_at = |info: &NodeInfo| transport.listens_at(info.node, info.cluster_addr);
        let Some(name) = naming.poll_new_name(self.peer.membership(), listens_at, self.conflict.is_some()) else {
            return;
        };
        self.services.store.set_name(name.clone());
        self.services.executor.rename_node(name.clone());
        self.peer.rename(name);
        self.snapshot_is_stale = true;
    }

    fn wake_at(&self) -> Instant {
        let wake = [self.peer.poll_timeout(), self.leave_deadline].into_iter().flatten().min();
        let latest = Instant::now() + SNAPSHOT_INTERVAL;
        wake.map_or(latest, |moment| self.services.clock.instant(moment).min(latest))
    }

    /// Handles messages of other nodes for [`YIELD_INTERVAL`]. The others stay for the next round, so that heavy records
    /// delay no probe.
    fn handle_some_incoming(&mut self, incoming: &mut Vec<Incoming>) {
        let begun = Instant::now();
        for arrived in incoming.extract_if(.., |_| true) {
            self.handle_incoming(arrived);
            if begun.elapsed() >= YIELD_INTERVAL {
                return;
            }
        }
    }

    fn handle_incoming(&mut self, arrived: Incoming) {
        let now = self.services.clock.now();
        match arrived {
            Incoming::Unknown { from, frame } => self.answer_unknown(now, from, frame),
            // `_memory` counts the frame's memory, and releases it at the end of this function.
            Incoming::Frame { from, frame, memory: _memory } => match frame {
                Frame::Message(message) => {
                    self.protocol_log.handle_message(&self.peer, from, &message);
                    self.peer.handle_message(now, from, message);
                }
                // The transport handles these frames itself, or passes them directly to gossip.
                Frame::Gossip(_) | Frame::Roster { .. } | Frame::Relay(_) => {}
                Frame::Probe(probe) => {
                    if let Some(addr) = self.addr_of(from) {
                        self.peer.handle_probe(now, addr, probe, true);
                    }
                }
                Frame::Call { id, call } => self.answer_call(from, id, call),
                Frame::Answer { id, answer } => self.services.calls.caller.handle_answer(from, id, answer),
            },
            Incoming::Link { node, addr, event } => match event {
                LinkEvent::Up => {
                    debug!(%node, %addr, "connected");
                    self.peer.handle_link_up(now, node);
                }
                LinkEvent::Refused => {
                    debug!(%node, %addr, "the node's machine refuses connections");
                    self.peer.handle_refused(now, node);
                }
                LinkEvent::NoConnection(reason) => {
                    debug!(%node, %addr, reason, "this node cannot open a connection");
                    self.peer.handle_no_connection(now, node);
                }
                LinkEvent::Unreachable(reason) => {
                    debug!(%node, %addr, reason, "the node cannot be reached");
                    self.peer.handle_link_down(now, node);
                }
                LinkEvent::Closed(reason) => {
                    debug!(%node, %addr, reason, "the connection was closed");
                    self.peer.handle_link_down(now, node);
                }
            },
        }
    }

    /// Handles a frame that only a newer version knows. If a node waits for an answer, it gets an error.
    fn answer_unknown(&mut self, now: Now, from: NodeId, frame: UnknownFrame) {
        let refusal = unsupported(&format!("node {}", self.peer.membership().me().name));
        match frame {
            UnknownFrame::Request(call) => {
                self.send(from, &Frame::Message(Message::Response { call, response: Response::Refused(refusal) }));
            }
            UnknownFrame::Call(id) => self.send(from, &Frame::Answer { id, answer: Err(refusal) }),
            // This node cannot read the answer to its own request, so its own version is too old in this case as well.
            UnknownFrame::Response(call) => {
                self.peer.handle_message(now, from, Message::Response { call, response: Response::Refused(refusal) });
            }
            UnknownFrame::Answer(id) => self.services.calls.caller.handle_answer(from, id, Err(refusal)),
            UnknownFrame::Other => {}
        }
    }

    /// Handles a request of a client. All requests of one round share `snapshot`, which takes long to make.
    fn handle_command(&mut self, command: Command, snapshot: &mut Option<Arc<Snapshot>>) {
        let now = self.services.clock.now();
        match command {
            Command::Submit(drafts, patience, answer) => {
                let id = self.expect_reply(answer);
                self.peer.handle_submit(now, id, drafts);
                self.peer.extend_request(now, id, patience);
            }
            Command::Ask(request, to, patience, answer) => {
                let id = self.expect_reply(answer);
                self.peer.handle_request(now, id, request, to);
                self.peer.extend_request(now, id, patience);
            }
            Command::ReadLog(node, request, answer) => self.read_log(node, request, answer),
            Command::ReadActivity(node, job, answer) => self.read_activity(node, job, answer),
            Command::ReadMerges(node, job, answer) => self.read_merges(node, job, answer),
            Command::ReadBlob(blob, nodes, answer) => self.read_blob(blob, &nodes, answer),
            Command::Drain(on, answer) => {
                self.peer.drain(now, on);
                send_reply(answer, Ok(()));
            }
            Command::DrainNow(answer) => {
                self.peer.drain_now(now);
                send_reply(answer, Ok(()));
            }
            Command::SetOpen(is_open, answer) => {
                self.peer.set_open(now, is_open);
                send_reply(answer, Ok(()));
            }
            Command::NoteScalingRequest { min_nodes } => self.peer.handle_scaling_request(now, min_nodes),
            Command::Forget(node, answer) => send_reply(answer, self.peer.forget(now, node)),
            Command::ReleaseFile(file, answer) => {
                self.peer.release_file(file);
                send_reply(answer, Ok(()));
            }
            Command::Invite(valid_for, answer) => {
                self.change_roster(answer, move |transport| transport.invite(valid_for));
            }
            Command::Revoke(node, answer) => self.change_roster(answer, move |transport| transport.revoke(node)),
            Command::CreateToken(permission, addresses, answer) => {
                self.change_roster(answer, move |transport| transport.create_token(permission, addresses));
            }
            Command::RevokeToken(tokens, cancels_jobs, answer) => {
                self.change_roster(answer, move |transport| transport.revoke_token(&tokens, cancels_jobs));
            }
            Command::SetSecret(name, value, answer) => {
                self.change_roster(answer, move |transport| transport.set_secret(name, value));
            }
            Command::Snapshot(answer) => {
                if snapshot.is_none() {
                    self.count_usage(now);
                    self.report_paths_and_seeds();
                }
                let fresh = Arc::clone(snapshot.get_or_insert_with(|| Arc::new(self.snapshot())));
                let published = Arc::clone(&self.outputs.snapshots.borrow());
                // A client that has seen this verdict must not get an earlier one with its next request.
                let has_new_verdict = fresh.assessment.verdict != published.assessment.verdict
                    || fresh.assessment.unreached != published.assessment.unreached;
                if has_new_verdict || fresh.node_info.http_addr != published.node_info.http_addr {
                    self.publish_snapshot();
                }
                send_reply(answer, Ok(fresh));
            }
            Command::Members(answer) => {
                let mut report = self.peer.membership().report(now);
                report.complaints.extend(self.io_warnings());
                send_reply(answer, Ok(Box::new(report)));
            }
        }
    }

    /// Changes the roster in a thread of its own, because that waits for the disk.
    fn change_roster<T: Send + 'static>(
        &self,
        answer: ReplySender<T>,
        change: impl FnOnce(&Transport) -> Result<T, RosterError> + Send + 'static,
    ) {
        let transport = self.services.transport.clone();
        self.services.tracker.spawn_blocking(move || {
            let changed = change(&transport);
            let code = |error: &RosterError| match error {
                RosterError::UnknownToken(_) | RosterError::UnknownSecret(_) => ErrorCode::NotFound,
                RosterError::NotStored => ErrorCode::Full,
                RosterError::Insecure
                | RosterError::UnknownNode
                | RosterError::TooManySecrets
                | RosterError::Key(_) => ErrorCode::Conflict,
            };
            let refusal = |error: RosterError| RequestError {
                cause: (error == RosterError::Insecure).then_some(ErrorCause::Insecure),
                ..RequestError::new(code(&error), error.to_string())
            };
            send_reply(answer, changed.map_err(refusal));
        });
    }

    fn expect_reply(&mut self, answer: ReplySender<Response>) -> RequestId {
        let id = RequestId(self.next_request);
        self.next_request += 1;
        self.pending_replies.insert(id, answer);
        id
    }

    fn handle_commit_done(&mut self, done: CommitDone) -> LoopAction {
        let now = self.services.clock.now();
        let begun = self.committing_since.take();
        match done.result {
            Ok(()) => {
                self.commit_times.observe(begun.map_or(Duration::ZERO, |begun| begun.elapsed()));
                self.peer.handle_committed(now, done.number);
            }
            Err(CommitError::Full(reason)) => {
                error!(reason, "the disk is full: this node is read-only until disk space is free again");
                self.peer.handle_commit_failed(now, done.number);
            }
            Err(CommitError::Fatal(reason)) => return stop_after_disk_error(&reason),
        }
        LoopAction::Continue
    }

    /// Measures the disk of the data directory, and tells the `Peer`.
    fn measure_disk(&mut self) -> DiskSpace {
        let space = DiskSpace::at(self.services.machine.disk());
        self.peer.handle_free_disk(space.free_bytes_for_people());
        self.peer.set_low_reserve(!space.has_space_for_files(0) && is_reserve_low(self.services.machine.disk()));
        space
    }

    fn commit(&mut self, commit: Commit) -> LoopAction {
        self.committing_since = Some(Instant::now());
        let simulated_error = match self.services.faults.disk() {
            DiskFault::Real => {
                let pieces = bytes_of_pieces(&commit, &self.services.store);
                if !self.measure_disk().has_space_for_files(pieces) {
                    let now = self.services.clock.now();
                    if pieces > 0 {
                        self.committing_since = None;
                        self.peer.refuse_pieces(now, commit.number);
                        return LoopAction::Continue;
                    }
                    self.peer.note_nearly_full_disk(now);
                }
                return match self.services.store.commit(commit) {
                    Ok(()) => LoopAction::Continue,
                    Err(error) => stop_after_disk_error(&error.to_string()),
                };
            }
            DiskFault::Full => CommitError::Full("simulated fault: the disk is full".to_owned()),
            DiskFault::FailsToSync => CommitError::Fatal("simulated fault: the disk fails to sync".to_owned()),
        };
        self.handle_commit_done(CommitDone { number: commit.number, result: Err(simulated_error) })
    }

    /// Carries out all effects of the `Peer`.
    fn carry_out_effects(&mut self) -> LoopAction {
        while let Some(effect) = self.peer.poll_effect(self.services.clock.now()) {
            self.protocol_log.handle_effect(&self.peer, &effect);
            match effect {
                Effect::Commit(commit) => {
                    let me = self.peer.membership().me();
                    pass_commit_crash_point(&commit, Actor { node: me.node, generation: me.generation });
                    if let LoopAction::Stop(why) = self.commit(commit) {
                        return LoopAction::Stop(why);
                    }
                }
                Effect::Send { to, message } => self.send(to, &Frame::Message(message)),
                Effect::Probe { to, addr, probe, by_link: true } => {
                    self.services.transport.send_frame(to, addr, &Frame::Probe(probe));
                }
                Effect::Probe { to, addr, probe, by_link: false } => self.send_probe(to, addr, probe),
                Effect::Gossip { node_info, report, urgent } => {
                    self.publisher.publish(*node_info, *report, urgent);
                }
                Effect::ExchangeGossip { addr } => self.services.gossip.contact([addr]),
                Effect::IgnoreGossip { from } => self.services.gossip.ignore(from),
                Effect::StartPod(start) => {
                    crash_points::pass(CrashPoint::Start);
                    debug!(job = %start.key.job, attempt = start.number, "starting a pod");
                    self.services.executor.start_pod(start);
                }
                Effect::StartSequence(starts) => self.services.executor.start_sequence(starts),
                Effect::StopPod(key) => {
                    debug!(job = %key.job, "stopping a pod");
                    self.services.executor.stop_pod(key);
                }
                Effect::ReleaseRank { key, files } => self.services.executor.release_rank(key, files),
                Effect::SetPodTimeout { key, timeout } => self.services.executor.set_timeout(key, timeout),
                Effect::StopFetch(key) => self.services.executor.stop_fetch(key),
                Effect::RevokePodAccess(key) => self.services.executor.silence(key),
                Effect::AnswerPod { answer, result } => self.services.executor.answer_pod(answer, result),
                Effect::FetchBlob { from, blob, repair } => self.fetch_blob(from, blob, repair),
                Effect::VerifyBlobs { asker, blobs } => self.verify_blobs(asker, blobs),
                Effect::Reply { request, response } => {
                    if let Some(answer) = self.pending_replies.remove(&request) {
                        let result = if let Response::Refused(error) = response { Err(error) } else { Ok(response) };
                        send_reply(answer, result);
                    }
                }
                Effect::PublishEvent { node, event } => {
                    // There may be no receiver.
                    let _ = self.outputs.events.send((node, event));
                }
                Effect::DeleteJobFiles(job) => self.services.executor.sweep(job),
                Effect::HoldFiles(directory) => self.services.executor.hold_files(directory),
                Effect::DeleteCachedFiles(files) => {
                    self.services.executor.delete_cached_files(&files);
                    self.services.store.erase_deleted();
                }
                Effect::EraseDeleted => self.services.store.erase_deleted(),
                Effect::ReleaseLog { key, has_tails } => self.services.executor.release_log(key, has_tails),
                Effect::LogEvent(event) => self.log_event(&event),
            }
        }
        LoopAction::Continue
    }

    /// Sends a probe as a datagram where that may work, and over the link where it may not.
    fn send_probe(&self, to: NodeId, addr: SocketAddr, probe: Probe) {
        let IoServices { transport, datagrams, .. } = &self.services;
        // A node without keys for datagrams gets them by the connection.
        let is_sent = !transport.needs_link(to, addr) && datagrams.send_probe(addr, &probe);
        if !is_sent || datagrams.are_in_doubt(addr) && transport.is_connected(to) {
            transport.send_frame(to, addr, &Frame::Probe(probe));
        }
    }

    fn send(&self, to: NodeId, frame: &Frame) {
        if let Some(addr) = self.addr_of(to) {
            self.services.transport.send_frame(to, addr, frame);
        }
    }

    fn addr_of(&self, node: NodeId) -> Option<SocketAddr> {
        let known = self.peer.membership().view().get(&node).map(|member| member.info.cluster_addr);
        known.or_else(|| self.services.transport.address_of(node))
    }

    /// Writes an event into the log, and tells the IO services about a changed member.
    fn log_event(&mut self, event: &Event) {
        match &event.kind {
            EventKind::Member { node, name, state, status, was, reason } => {
                match state {
                    MemberState::Down => warn!(%node, name, ?was, reason, "member is down"),
                    MemberState::Suspect => info!(%node, name, reason, "member is suspected"),
                    MemberState::Alive => info!(%node, name, ?status, ?was, reason, "member is alive"),
                    MemberState::Left => info!(%node, name, reason, "member left"),
                }
                if matches!(state, MemberState::Down | MemberState::Left) {
                    self.services.calls.caller.handle_node_down(*node);
                }
                if let Some(addr) = self.addr_of(*node) {
                    self.services.gossip.handle_member(*node, addr, *state, *was);
                }
                self.snapshot_is_stale = true;
            }
            EventKind::Forgotten { node, name } => {
                info!(%node, name, "member is forgotten");
                self.snapshot_is_stale = true;
            }
            EventKind::Job { job, state, attempt, node, reason, .. } => {
                debug!(%job, ?state, ?attempt, ?node, reason, "job changed");
            }
            EventKind::Overlap { job, attempts, certain, .. } => {
                warn!(%job, ?attempts, certain, "attempts ran, or may have run, at the same time");
            }
            // The next snapshot contains the rejected record, which is logged then.
            EventKind::Rejected { .. } => self.snapshot_is_stale = true,
        }
    }

    /// Returns the state of the `Peer`, with the counters of the IO services.
    fn snapshot(&self) -> Snapshot {
        let mut snapshot = self.peer.snapshot(self.services.clock.now());
        snapshot.complaints.extend(self.io_warnings());
        snapshot.seeds_unanswered = self.services.seeds.count_unanswered();
        snapshot.quarantined.extend_from_slice(&self.services.quarantined);
        let counts = IoCounts {
            records_set_aside: self.services.quarantined.len() as u64,
            gossip: self.services.gossip.status(),
            links: self.services.transport.traffic(),
            handshakes: self.services.transport.handshakes(),
            signature_checks: self.services.transport.signature_checks(),
            datagrams: self.services.datagrams.status(),
        };
        snapshot.counters.extend(counts.values());
        let skew_of = |(node, member): (&NodeId, &Member)| {
            let skew = self.services.datagrams.skew_of(member.info.cluster_addr)?;
            Some((*node, skew))
        };
        snapshot.clock_skews_ms = snapshot.view.iter().filter_map(skew_of).collect();
        super::address::add_paths(&mut snapshot, &self.services.transport, &self.services.datagrams);
        snapshot.commit_times = self.commit_times;
        snapshot.free_disk_bytes = self.services.machine.free_disk_bytes();
        snapshot
    }

    fn io_warnings(&self) -> impl Iterator<Item = String> {
        self.services.gossip.warning().into_iter().chain(self.services.seeds.warning())
    }

    fn report_followed_addresses(&mut self) {
        let mut addresses = BTreeMap::new();
        self.services.transport.update_followed_addresses(&mut addresses);
        self.peer.handle_followed_addresses(addresses);
    }

    fn report_paths_and_seeds(&mut self) {
        self.report_followed_addresses();
        self.peer.handle_relayed_links(self.services.transport.detours());
        self.peer.handle_seed_search(self.services.seeds.search());
    }

    fn publish_snapshot(&mut self) {
        self.count_usage(self.services.clock.now());
        self.report_paths_and_seeds();
        let snapshot = self.snapshot();
        let ClusterVerdict { state, reason, .. } = &snapshot.assessment.verdict;
        if *state == ClusterState::Stuck && self.outputs.snapshots.borrow().assessment.verdict.state != *state {
            warn!(reason, "the cluster is stuck");
        }
        self.peer.handle_clock_skews(snapshot.now, snapshot.clock_skews_ms.iter().map(|(_, skew)| *skew));
        if !snapshot.node_info.status.is_starting() {
            self.services.executor.accept_reports();
        }
        let conflict = self.peer.membership().conflict();
        for warning in self.reminders.due(snapshot.now.moment, &snapshot.complaints) {
            warn!("{warning}");
        }
        for record in snapshot.quarantined.iter().filter(|record| !self.logged_quarantined.contains(record)) {
            let (job, reason) = (record.job.map(|job| job.to_string()), &record.reason);
            error!(job, reason, "quarantined an invalid record");
        }
        self.logged_quarantined.clone_from(&snapshot.quarantined);
        if conflict != self.conflict {
            match &conflict {
                Some(conflict) => error!(conflict, "this node cannot serve"),
                None => info!("this node can serve again"),
            }
            self.conflict = conflict;
        }
        self.services.saved_shares.save(snapshot.node_info.load.sharing.as_deref(), false, &self.services.tracker);
        self.outputs.snapshots.send_replace(Arc::new(snapshot));
    }

    fn begin_leaving(&mut self) {
        info!("leaving the cluster");
        let now = self.services.clock.now();
        let may_return = self.refused.is_none() && self.peer.membership().me().status != Status::Draining;
        if may_return {
            self.services.executor.keep_cached_inputs();
        }
        self.services.executor.begin_leaving();
        self.peer.leave(now);
        self.leave_deadline = Some(now.moment + LEAVE_TIMEOUT + self.peer.longest_stop_grace());
    }

    /// Whether the node must stop at once, because another process with its id is the member, or because its key was
    /// revoked. In the first case, a node that serves first hands off its records. Nobody takes those of a revoked node.
    fn must_stop(&mut self) -> bool {
        if self.refused.is_some() {
            return false;
        }
        let is_revoked = self.services.transport.is_revoked();
        let revoked = is_revoked.then(|| "the key of this node was revoked by another member".to_owned());
        self.refused = revoked.or_else(|| self.peer.membership().must_stop());
        let Some(reason) = &self.refused else { return false };
        error!(reason, "this node must stop");
        let stops_at_once = is_revoked || self.peer.membership().me().status.is_starting();
        if !stops_at_once && self.leave_deadline.is_none() {
            self.begin_leaving();
        }
        stops_at_once
    }

    fn has_left(&self, now: Moment) -> bool {
        match self.leave_deadline {
            Some(until) if until <= now => {
                info!("leaving although other nodes have not confirmed all copies in time");
                true
            }
            Some(_) => self.peer.has_handed_off(),
            None => false,
        }
    }

    /// Returns whether this node runs no pods and no other node can take its records, because all others are down or
    /// leave as well. Members that are down keep their places on the ring. Without this rule, a whole cluster with such
    /// a member would take [`LEAVE_TIMEOUT`] to stop.
    fn is_last_to_leave(&self) -> bool {
        let leaves = |member: &Member| matches!(member.info.status, Status::Draining | Status::Left);
        let placement = self.peer.placement();
        full_time_members(self.peer.membership().view()).all(|member| !member.is_live() || leaves(member))
            && placement.all().all(|partition| placement.active_replicas(partition).is_empty())
            && self.peer.snapshot(self.services.clock.now()).jobs.pods == 0
    }

    /// Announces that this node leaves. Each announcement goes to some other nodes, so it is repeated.
    async fn announce_leaving(&mut self) -> Stopped {
        self.hand_off_usage();
        let now = self.services.clock.now();
        let jobs = self.peer.count_too_few_copies();
        if jobs > 0 {
            warn!(
                jobs,
                "some jobs have too few copies on other nodes: keep this node's data directory, and start it again"
            );
        }
        self.peer.say_goodbye(now);
        while let Some(effect) = self.peer.poll_effect(now) {
            if let Effect::Gossip { node_info, report, .. } = effect {
                for _ in 0..LEAVE_ANNOUNCEMENTS {
                    self.publisher.publish(NodeInfo::clone(&node_info), (*report).clone(), true);
                    self.publisher.wait_until_published().await;
                    tokio::time::sleep(ANNOUNCEMENT_INTERVAL).await;
                }
            }
        }
        self.refused.take().map_or(Stopped::Left, Stopped::Refused)
    }

    async fn close(mut self) {
        self.count_usage(self.services.clock.now());
        self.save_usage(&self.services.tracker);
        let sharing = self.peer.membership().me().load.sharing.as_deref();
        self.services.saved_shares.save(sharing, true, &self.services.tracker);
        self.services.executor.shut_down().await;
        let store = self.services.store;
        let closing = tokio::task::spawn_blocking(move || store.close());
        if self.committing_since.is_some_and(|since| since.elapsed() >= LEAVE_TIMEOUT / 2) {
            error!("a write to the data directory does not finish: this node stops without it");
        } else if closing.await.is_err() {
            error!("the store failed while it closed");
        }
    }
}

/// The number of announcements of a leaving node, and the time between them.
const LEAVE_ANNOUNCEMENTS: u32 = 3;
const ANNOUNCEMENT_INTERVAL: Duration = Duration::from_millis(50);

fn ticks(every: Duration) -> Interval {
    let mut interval = tokio::time::interval(every);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    interval
}

fn drain_waiting<T>(from: &mut mpsc::Receiver<T>, to: &mut Vec<T>) {
    while to.len() < MAX_INPUTS_PER_ROUND {
        match from.try_recv() {
            Ok(item) => to.push(item),
            Err(_) => return,
        }
    }
}

/// Sends a reply. The receiver may be gone, which is no error.
fn send_reply<T>(answer: oneshot::Sender<T>, value: T) {
    let _ = answer.send(value);
}

/// The bytes of stored files that a commit writes.
fn bytes_of_pieces(commit: &Commit, store: &Store) -> u64 {
    let files = commit.put.iter().filter(|record| record.is_file());
    let pieces: BTreeSet<BlobId> = files.flat_map(|record| record.blobs()).map(|blob| blob.id).collect();
    commit
        .put_blobs
        .iter()
        .filter(|blob| pieces.contains(&blob.id()) && !store.is_staged(blob.id()))
        .map(Blob::size)
        .sum()
}

fn stop_after_disk_error(reason: &str) -> LoopAction {
    error!(reason, "this node cannot write to its disk, and stops");
    LoopAction::Stop(Stopped::Failed(reason.to_owned()))
}

/// Passes the crash points of a commit, for attempts of this start (`me`) only: records of earlier starts are written
/// again when they are sealed.
fn pass_commit_crash_point(commit: &Commit, me: Actor) {
    if cfg!(debug_assertions) {
        let attempts = commit.put.iter().flat_map(|record| record.attempts.values());
        for attempt in attempts.filter(|attempt| attempt.claim.executor == me) {
            match attempt.outcome.phase {
                Phase::Claimed => crash_points::pass(CrashPoint::Claim),
                Phase::Succeeded => crash_points::pass(CrashPoint::Save),
                Phase::Running | Phase::Lost | Phase::Returned | Phase::Failed | Phase::Stopped => {}
            }
        }
    }
}

/// Logs an event, and passes its crash point.
#[expect(clippy::wildcard_enum_match_arm, reason = "the other events are details")]
fn observe_pod_event(event: &PodEvent) {
    match event {
        PodEvent::Started { key, .. } => {
            debug!(job = %key.job, "pod started");
            crash_points::pass(CrashPoint::Running);
        }
        PodEvent::Postponed { key } => debug!(job = %key.job, "pod postponed"),
        PodEvent::Ended { key, end, .. } => {
            debug!(job = %key.job, ?end, "pod ended");
            crash_points::pass(CrashPoint::Report);
        }
        _ => trace!(?event, "pod reports"),
    }
}
