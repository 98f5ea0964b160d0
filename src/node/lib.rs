//! Starts and stops a node: one `Peer`, the loop that drives it, and the IO services around it.
//!
//! - [`Node::start`] binds the sockets, opens the store, and starts the IO services and then the loop. If a step fails,
//!   the node has not joined the cluster yet.
//! - [`Node::shut_down`] ends the pods, whose jobs continue elsewhere. It then hands off the records, announces that
//!   the node leaves, and closes the files.

#![allow(clippy::disallowed_methods, reason = "a node has a clock and tasks, and passes them to the lower layers")]

mod address;
mod builder;
mod calls;
mod cluster_access;
pub mod counters;
pub mod export;
pub mod files;
mod gpu_watch;
pub mod handle;
mod info_changes;
mod joining;
mod logs;
mod naming;
mod node_loop;
mod publisher;
pub mod released;
mod reminders;
pub mod restarts;
mod results;
mod saved_shares;
mod scrubbing;
mod seeds;
mod transfers;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::net::{TcpListener, UdpSocket};
use tokio::sync::{broadcast, mpsc, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::restarts::{Inheritance, Restarts};
use flockwork_executor::{Adoption, PodEvents};
use flockwork_executor::{Executor, ExecutorConfig, GuardProgram, Handlers, remove_containers_of, remove_work_dirs_of};
use flockwork_io::calls::Caller;
use flockwork_io::clock::Clock;
use flockwork_io::credentials::{Credentials, CredentialsError};
use flockwork_io::datagram::Datagrams;
use flockwork_io::gossip::{Gossip, GossipConfig, GossipError};
use flockwork_io::gpu_state::GpuState;
use flockwork_io::machine::{DiskSpace, Machine, hostname};
use flockwork_io::node_options::NodeOptions;
use flockwork_io::routes::has_address;
use flockwork_io::store::{CommitDone, Loaded, Store, StoreError, lock_dir};
use flockwork_io::transport::{Listener, Transport, TransportConfig, ask_who_listens};
use flockwork_model::config::Config;
use flockwork_model::features::FEATURE_LEVEL;
use flockwork_model::gpu::GpuShares;
use flockwork_model::id::{Generation, Incarnation, NodeId};
use flockwork_model::member::{Fingerprint, Load, NodeInfo, PartitionSet, Status, WIRE_VERSION};
use flockwork_model::previous_run::PreviousRunOutcomes;
use flockwork_model::reach::{alias, node_of_alias};
use flockwork_model::spec::{Driver as PodDriver, InvalidField};
use flockwork_model::wire::Hello;
use flockwork_protocol::effect::PodEvent;
use flockwork_protocol::membership::explain_duplicate;
use flockwork_protocol::peer::{Peer, PeerStart};
use flockwork_protocol::snapshot::QuarantinedRecord;

pub use builder::NodeBuilder;
use files::ClusterFiles;
use flockwork_io::log::warn;
use handle::Handle;
use naming::{Naming, NodeName};
use node_loop::{Inputs, IoServices, NodeLoop};
pub use results::WaitError;
use seeds::Seeds;
pub use seeds::Unreached;

/// The directory of the executor, in the data directory.
const PODS_DIR: &str = "pods";

/// The maximum number of client requests that wait for the loop.
const MAX_WAITING_COMMANDS: usize = 1_024;
/// The maximum number of frames and link events that wait for the loop.
const MAX_WAITING_INCOMING: usize = 4_096;
/// The maximum number of probes that wait for the loop.
const MAX_WAITING_PROBES: usize = 1_024;
/// The number of events that a slow receiver may lag behind before it misses some.
const MAX_EVENT_LAG: usize = 4_096;
/// The maximum number of attempts to find a port that is free for both TCP and UDP.
const MAX_PORT_ATTEMPTS: usize = 32;
/// The label `limits=enforced` marks nodes that enforce the CPU and memory reservations of their jobs. Jobs can require
/// this label.
const LIMITS_LABEL: &str = "limits";
/// The label `gpu=yes` marks nodes that offer GPUs to jobs.
const GPU_LABEL: &str = "gpu";
/// The label with the model of the GPUs, for example `gpu.model=h200`. Nodes with several models do not have it.
const GPU_MODEL_LABEL: &str = "gpu.model";

/// How long to wait for an answer from the address of the last start. The answer tells whether a process with this
/// node's id still runs there.
const LAST_ADDRESS_TIMEOUT: Duration = Duration::from_secs(1);

/// How long the IO services may take to stop after the loop has ended.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// The reason why a node could not start. The node has not joined the cluster.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// An option has an invalid value.
    #[error(transparent)]
    Options(#[from] InvalidField),
    /// The data directory cannot be used.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The node cannot listen on its cluster address.
    #[error("cannot listen on {addr} for peers: {error}")]
    Listen {
        /// The address.
        addr: SocketAddr,
        /// The error of the operating system.
        error: io::Error,
    },
    /// Another process runs with the id that is stored in this data directory.
    #[error("{}", explain_duplicate(*.node, *.addr))]
    Duplicate {
        /// The id of the node.
        node: NodeId,
        /// The address of the other process.
        addr: SocketAddr,
    },
    /// The node has no key, or belongs to another cluster.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// The cluster does not admit this node.
    #[error("{0}")]
    NotAdmitted(String),
    /// No member answers. Without an answer, the node cannot prove that it belongs to the cluster.
    #[error("no member of the cluster answers: {0}")]
    NoMember(String),
    /// The advertised host has no address.
    #[error("cannot advertise {host}: {error}")]
    Advertise {
        /// The name of the host.
        host: String,
        /// The error of the lookup.
        error: io::Error,
    },
    /// The node cannot run pods.
    #[error("cannot run pods: {0}")]
    Executor(io::Error),
    /// Gossip cannot start.
    #[error(transparent)]
    Gossip(#[from] GossipError),
}

/// The reason why a node stopped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Stopped {
    /// The node was asked to stop, and has left the cluster.
    Left,
    /// The node must not run, because another process has its id, or because its key was revoked. The text gives the
    /// details.
    Refused(String),
    /// The node failed. The text gives the reason.
    Failed(String),
}

impl std::fmt::Display for Stopped {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Left => f.write_str("it has left the cluster"),
            Self::Refused(reason) | Self::Failed(reason) => f.write_str(reason),
        }
    }
}

/// A running node. Dropping it does not stop it: see [`shut_down`](Self::shut_down).
#[derive(Debug)]
pub struct Node {
    handle: Handle,
    credentials: Option<Arc<Credentials>>,
    id: NodeId,
    name: NodeName,
    seeds: Seeds,
    cluster_addr: SocketAddr,
    leave: CancellationToken,
    stopped: watch::Receiver<Option<Stopped>>,
    restarts: Option<Restarts>,
}

impl Node {
    /// Removes the containers that the node of this data directory has left, unless this node still runs. Returns whether there
    /// were any. `docker` is the socket of the daemon.
    ///
    /// Call this if a port of the node is in use. Containers outlive a node that is killed with its guard, and can take its ports.
    pub async fn remove_leftover_containers(data_dir: &Path, docker: Option<PathBuf>) -> bool {
        let pods = data_dir.join(PODS_DIR);
        let Some(Ok(_lock)) = pods.exists().then(|| lock_dir(data_dir)) else { return false };
        remove_containers_of(&pods, docker).await
    }

    /// Prepares the start of a node. Options that are newer than version 0.3.0 are methods of the builder.
    pub fn builder(options: NodeOptions) -> NodeBuilder {
        NodeBuilder::new(options)
    }

    /// Starts a node, with defaults for the other options of its [builder](Self::builder).
    ///
    /// - `handlers` are the functions for jobs with the driver `handler`.
    /// - `guard` is the program that ends the pods if this process is killed.
    ///
    /// Programs that this process starts later do not inherit its open files.
    ///
    /// # Errors
    /// See [`StartError`]. Everything that was already started is stopped again.
    pub async fn start(options: NodeOptions, handlers: Handlers, guard: GuardProgram) -> Result<Self, StartError> {
        Self::builder(options).handlers(handlers).guard(guard).start().await
    }

    /// The code of a future is compiled in each crate that polls it. In a box, the node is compiled once, in this crate.
    #[inline(never)]
    fn start_boxed(builder: NodeBuilder) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(Self::start_from(builder))
    }

    async fn start_from(builder: NodeBuilder) -> Result<Self, StartError> {
        let NodeBuilder {
            options,
            handlers,
            guard,
            store_timeout,
            max_ttl,
            ignores_gpu_state,
            inherited_env,
            waits_for_seed,
            restart_orders,
            inheritance,
        } = builder;
        options.validate()?;
        let clock = Clock::with_faults(options.faults.clone());
        let cannot_listen = |error| StartError::Listen { addr: options.listen, error };
        let (tcp, udp) =
            match inheritance.as_ref().map_or(Ok(None), |it| it.sockets(options.listen)).map_err(cannot_listen)? {
                Some(inherited) => inherited,
                None => match bind(options.listen).await {
                    Err(_) if Self::remove_leftover_containers(&options.data_dir, options.docker.clone()).await => {
                        bind(options.listen).await?
                    }
                    bound => bound?,
                },
            };
        let bound = tcp.local_addr().map_err(cannot_listen)?;
        let [tcp_copy, udp_copy] =
            [tcp.as_fd(), udp.as_fd()].map(|socket| socket.try_clone_to_owned().map_err(cannot_listen));
        let sockets = [tcp_copy?, udp_copy?];
        let dialled_at = advertised_addr(bound, options.advertise.as_deref()).await?;

        let (store, loaded, commits_done) = open_store(&options, &clock, inheritance.is_some()).await?;
        let finds_address = options.advertise.is_none() && !bound.ip().is_loopback();
        let mut reach =
            if options.advertise.is_none() { address::check(bound, &options.seeds, &loaded).await } else { None };
        let naming = Naming::new(&loaded, options.name.is_some(), hostname().as_deref());
        let (identity, name) = (loaded.identity, naming.name());
        let mut cluster_addr = if reach.is_some() { alias(identity.node, bound.port()) } else { dialled_at };
        let hello = Hello {
            cluster: options.config.cluster.name.clone(),
            wire_version: WIRE_VERSION,
            node: identity.node,
            generation: identity.generation,
            cluster_addr,
        };
        let credentials = if options.insecure {
            None
        } else {
            Some(Arc::new(Credentials::open(&options.data_dir, identity.node, options.invite.as_ref())?))
        };
        let mut transport_config = TransportConfig {
            faults: options.faults.clone(),
            credentials: credentials.clone(),
            ..TransportConfig::new(hello)
        };
        // This check comes before all services. Otherwise peers and pods would treat this process as a restart of the
        // other process, which still runs.
        if let Some(addr) =
            identity.last_cluster_addr.filter(|addr| *addr != dialled_at && node_of_alias(*addr).is_none())
            && inheritance.is_none()
            && ask_who_listens(&transport_config, addr, LAST_ADDRESS_TIMEOUT).await == Listener::Duplicate
        {
            return Err(StartError::Duplicate { node: identity.node, addr });
        }
        joining::join(&transport_config, &options.seeds, waits_for_seed).await?;
        if identity.last_cluster_addr.is_none()
            && options.advertise.is_none()
            && let Some(found) = address::check_local_seeds(&transport_config, &options.seeds).await
        {
            (reach, cluster_addr) = (Some(found), alias(identity.node, bound.port()));
            transport_config.hello.cluster_addr = cluster_addr;
        }
        if let Some(credentials) = &credentials {
            credentials.store()?;
        }
        if identity.name.is_none() {
            store.set_name(name.get().to_owned());
        }
        store.set_cluster_addr(cluster_addr);
        let quarantined = loaded.damaged.into_iter();
        let quarantined =
            quarantined.map(|damaged| QuarantinedRecord { job: damaged.id, reason: damaged.reason }).collect();

        let tracker = TaskTracker::new();
        let stop = CancellationToken::new();
        let (pod_events, pods) = PodEvents::channel();
        let (damaged_to, damaged) = mpsc::unbounded_channel();
        let blob_reader = store.blob_reader(damaged_to);
        let executor_config = ExecutorConfig {
            log_limit_bytes: options.log_limit_bytes,
            cache_limit_bytes: options.cache_limit_bytes,
            slots: options.config.capacity.slots,
            handlers,
            guard,
            generation: inheritance.as_ref().map_or(identity.generation, |it| it.node.peer.pods_since),
            blobs: Some(blob_reader.clone()),
            docker: options.docker.clone(),
            client_addr: loopback_addr(options.http_addr),
            address: dialled_at.ip(),
            credentials: credentials.clone(),
            ..ExecutorConfig::new(options.data_dir.join(PODS_DIR), name.get())
        };
        let mut config = options.config.clone();
        offer_gpus(&mut config);
        let (executor, previous_run, adoption) =
            start_executor(executor_config, &mut config, pod_events, &tracker, inheritance.as_ref()).await?;
        executor.inherit_env(inherited_env);

        let http_addr = SocketAddr::new(client_ip(dialled_at.ip(), options.http_addr.ip()), options.http_addr.port());
        let mut node_info =
            initial_node_info(&config, identity.node, identity.generation, name.get(), cluster_addr, http_addr);
        let (saved_shares, earlier_shares) = saved_shares::SavedShares::load(&options.data_dir).await;
        node_info.load.sharing = earlier_shares;
        inheritance.iter().for_each(|it| it.node.peer.announce_in(&mut node_info));
        let (incoming_to, incoming) = mpsc::channel(MAX_WAITING_INCOMING);
        let (transport, gossip_frames) =
            Transport::listen(tcp, transport_config.clone(), incoming_to, tracker.clone(), stop.clone());
        transport.change_own_reach(|own| *own = reach);
        let (probes_to, probes) = mpsc::channel(MAX_WAITING_PROBES);
        let listen_error = |error| StartError::Listen { addr: bound, error };
        let (datagrams, gossip_packets) = Datagrams::start(
            udp,
            probes_to,
            clock.clone(),
            options.faults.clone(),
            credentials.clone(),
            &tracker,
            stop.clone(),
        )
        .map_err(listen_error)?;
        let gossip_config = GossipConfig { interval: config.timing.gossip_interval, seeds: options.seeds.clone() };
        let gossip = Gossip::start(
            &node_info,
            gossip_config,
            (datagrams.clone(), gossip_packets),
            (transport.clone(), gossip_frames),
            &tracker,
            stop.clone(),
        )
        .await?;
        let others = loaded.members.iter().filter(|member| member.node != node_info.node);
        gossip.contact(others.map(|member| member.cluster_addr));
        let seeds = Seeds::watch(
            options.seeds.clone(),
            transport_config,
            gossip.node_infos(),
            config.timing.join_grace,
            &tracker,
            stop.clone(),
        );

        let caller = Caller::new(node_info.generation, transport.clone());
        let start = PeerStart {
            has_seeds: !options.seeds.is_empty(),
            records: loaded.records,
            known_at: loaded.known_at,
            blobs: loaded.blobs,
            members: loaded.members,
            previous_run,
            seed: rand::random(),
            config,
            node_info,
        };
        let gpu_state = start.config.gpus.as_deref().filter(|_| !ignores_gpu_state).and_then(GpuState::of);

        let now = clock.now();
        let mut peer = Peer::new(now, start);

        peer.set_open(now, options.starts_open);
        peer.allow_ttl(max_ttl);
        inheritance.iter().for_each(|it| peer.adopt(now, it.node.peer.clone()));
        executor.set_store_timeout(store_timeout);
        let (commands_to, commands) = mpsc::channel(MAX_WAITING_COMMANDS);
        let mut first_snapshot = peer.snapshot(now);
        address::add_paths(&mut first_snapshot, &transport, &datagrams);
        let (snapshots_to, snapshots) = watch::channel(Arc::new(first_snapshot));
        let (events, _) = broadcast::channel(MAX_EVENT_LAG);
        let leave = CancellationToken::new();
        let (fetched_to, fetched) = mpsc::unbounded_channel();
        let handle =
            Handle::with_channels(released::CommandSender::Loop(commands_to), snapshots.clone(), events.clone());
        // Without encryption, the node must not appear in a network that the user has not named.
        if finds_address && !options.insecure {
            let (following, stop) =
                (address::follow(bound, transport.clone(), gossip.clone(), handle.clone()), stop.clone());
            tracker.spawn(async move { stop.run_until_cancelled(following).await });
        }
        let transfers = Arc::new(transfers::Transfers::new(
            handle.clone(),
            transport.clone(),
            options.faults.clone(),
            blob_reader,
            caller.clone(),
        ));
        let server = calls::CallServer::new(executor.clone(), &transfers, restart_orders.clone());
        transport.serve_tunnels(Box::new(server.clone()));
        let services = IoServices {
            calls: Arc::new(calls::Calls::new(caller, server, snapshots)),
            clock,
            machine: Machine::new(&options.data_dir),
            transport,
            datagrams,
            gossip: gossip.clone(),
            seeds: seeds.clone(),
            naming,
            executor,
            transfers,
            fetched: fetched_to,
            store,
            tracker: tracker.clone(),
            faults: options.faults.clone(),
            quarantined,
            saved_shares,
        };
        let (assessments_to, assessments) = watch::channel(Arc::new(peer.assess(now)));
        let handle = handle.of_node(&services.calls, &services.transfers, assessments, options.config.clone());
        services.executor.set_files(Arc::new(ClusterFiles::new(handle.clone())));
        services.executor.set_cluster(Arc::new(handle.clone()));
        // No step after this one can fail.
        if let Some(adoption) = adoption {
            services.executor.adopt(adoption).await.map_err(StartError::Executor)?;
        }
        let withheld_gpus = gpu_watch::start(gpu_state, services.executor.clone(), &tracker).await;
        peer.withhold_gpus(*withheld_gpus.borrow());
        let (to_loop, restart_commands) = mpsc::unbounded_channel();
        let lost_address = identity
            .last_cluster_addr
            .filter(|addr| finds_address && node_of_alias(*addr).is_none() && !has_address(*addr));
        let restarts = restart_orders.map(|_| Restarts {
            commands: to_loop,
            executor: services.executor.clone(),
            sockets,
            lost_address,
        });
        let inputs = Inputs {
            revoked_tokens: credentials
                .as_ref()
                .map_or_else(|| watch::channel(BTreeSet::new()).1, |credentials| credentials.revoked_with_jobs()),
            incoming,
            probes,
            node_infos: gossip.shared_infos(),
            pods,
            restarts: restart_commands,
            withheld_gpus,
            fetched,
            damaged,
            commits_done,
            commands,
            leave: leave.clone(),
        };
        for key in services.executor.recover_pods().await {
            peer.handle_pod(now, PodEvent::Recovering { key });
        }
        let node_loop =
            NodeLoop::new(peer, services, snapshots_to, assessments_to, events.clone(), options.config.retention);
        let stopped = supervise(tokio::spawn(node_loop.run(inputs)), stop, tracker);
        Ok(Self {
            handle,
            credentials,
            id: identity.node,
            name,
            seeds,
            cluster_addr: dialled_at,
            leave,
            stopped,
            restarts,
        })
    }

    /// Returns a handle, which sends requests to the node.
    pub fn handle(&self) -> Handle {
        self.handle.clone()
    }

    /// The credentials of the node, with which it serves HTTPS and checks tokens. `None` if it runs without security.
    pub fn credentials(&self) -> Option<Arc<Credentials>> {
        self.credentials.clone()
    }

    /// Present if the builder was made [restartable](NodeBuilder::restartable).
    #[doc(hidden)]
    pub fn restarts(&self) -> Option<&Restarts> {
        self.restarts.as_ref()
    }

    /// The id of the node.
    pub fn id(&self) -> NodeId {
        self.id
    }

    /// The name of the node. A node that is named after its host adds its id when it meets a member with that name.
    pub fn name(&self) -> &str {
        self.name.get()
    }

    /// Calls the seeds and some of the known members, and returns what it observes at each address. This explains why a
    /// node is alone. The list is empty if the node knows of no other one. Takes at most four seconds.
    pub async fn unreached(&self) -> Vec<Unreached> {
        let snapshot = self.handle.snapshot();
        let others = snapshot.view.values().filter(|member| member.info.node != self.id);
        self.seeds
            .check_with(
                others.map(|member| member.info.cluster_addr).filter(|addr| node_of_alias(*addr).is_none()).collect(),
            )
            .await
    }

    /// The address for other nodes.
    pub fn cluster_addr(&self) -> SocketAddr {
        self.cluster_addr
    }

    /// Waits until the node has stopped, and returns the reason.
    pub async fn stopped(&self) -> Stopped {
        let mut stopped = self.stopped.clone();
        match stopped.wait_for(Option::is_some).await {
            Ok(why) => why.clone().unwrap_or(Stopped::Left),
            Err(_) => Stopped::Failed("the supervisor task of the node has stopped".to_owned()),
        }
    }

    /// Leaves the cluster and waits until the node has stopped. This takes at most about 30 seconds, beside the
    /// time for the grace periods and the files of its jobs.
    pub async fn shut_down(&self) -> Stopped {
        self.leave.cancel();
        self.stopped().await
    }
}

/// Adds the GPUs of the node to its capacity and its labels. Labels of the operator stay as they are.
fn offer_gpus(config: &mut Config) {
    let gpus = config.gpus.as_deref().unwrap_or_default();
    config.capacity.gpus = GpuShares::whole(gpus.len());
    let Some(first) = gpus.first() else { return };
    config.labels.entry(GPU_LABEL.to_owned()).or_insert_with(|| "yes".to_owned());
    if let Some(model) = first.model_label()
        && gpus.iter().all(|gpu| gpu.model == first.model)
    {
        config.labels.entry(GPU_MODEL_LABEL.to_owned()).or_insert(model);
    }
}

/// Starts the executor, and adds its drivers and labels to the settings of the node.
async fn start_executor(
    executor_config: ExecutorConfig,
    config: &mut Config,
    pod_events: PodEvents,
    tracker: &TaskTracker,
    inheritance: Option<&Inheritance>,
) -> Result<(Executor, PreviousRunOutcomes, Option<Adoption>), StartError> {
    if executor_config.handlers.names().next().is_some() {
        config.drivers.insert(PodDriver::Handler);
    }
    let started = match inheritance {
        Some(Inheritance { node, files, .. }) => {
            let started =
                Executor::start_after(executor_config, pod_events, tracker.clone(), (&node.executor, files)).await;
            started.map(|(executor, adoption)| (executor, Some(adoption)))
        }
        None => Executor::start_anew(executor_config, pod_events, tracker.clone()).map(|executor| (executor, None)),
    };
    let (executor, adoption) = started.map_err(StartError::Executor)?;
    executor.offer_memory(config.capacity.memory);
    // Leftover pods must end before other nodes see this start, because it tells them that all earlier pods have ended.
    let leftovers = if adoption.is_some() { Vec::new() } else { executor.reap_leftovers().await };
    for key in &leftovers {
        warn!(job = %key.job, claim = %key.claim, "ended a leftover pod of an earlier start of this node");
    }
    let previous_run = executor.previous_outcomes(&leftovers).await;
    if executor.enforces_limits() {
        config.labels.entry(LIMITS_LABEL.to_owned()).or_insert_with(|| "enforced".to_owned());
    }
    if executor.has_containers() {
        config.drivers.insert(PodDriver::Container);
    }
    Ok((executor, previous_run, adoption))
}

/// Opens the data directory. The receiver gets the result of each commit.
async fn open_store(
    options: &NodeOptions,
    clock: &Clock,
    has_pods: bool,
) -> Result<(Store, Loaded, mpsc::UnboundedReceiver<CommitDone>), StartError> {
    let (committed, commits_done) = mpsc::unbounded_channel();
    let (dir, name, wall) = (options.data_dir.clone(), options.name.clone(), clock.now().wall);
    let opening = tokio::task::spawn_blocking(move || {
        // The jobs of an earlier start may have left no space for the first writes.
        let pods = dir.join(PODS_DIR);
        if !has_pods
            && pods.exists()
            && DiskSpace::at(&dir).free_bytes_for_people() == 0
            && let Ok(_lock) = lock_dir(&dir)
        {
            remove_work_dirs_of(&pods);
        }
        Store::open(&dir, name.as_deref(), wall, move |done| {
            // The loop may have ended already.
            let _ = committed.send(done);
        })
    });
    let (store, loaded) = opening.await.map_err(|error| StartError::Executor(io::Error::other(error)))??;
    Ok((store, loaded, commits_done))
}

/// The node info of a node that has just started.
fn initial_node_info(
    config: &Config,
    node: NodeId,
    generation: Generation,
    name: &str,
    cluster_addr: SocketAddr,
    http_addr: SocketAddr,
) -> NodeInfo {
    NodeInfo {
        node,
        name: name.to_owned(),
        generation,
        incarnation: Incarnation(0),
        cluster_addr,
        http_addr,
        status: Status::Joining,
        revision: 0,
        capacity: config.capacity.clone(),
        gpus: config.gpus.clone().unwrap_or_default(),
        weight: config.weight,
        load: Load::default(),
        idle_since: None,
        leaves_when_idle: config.leaves_when_idle,
        waiting: Vec::new(),
        services: Vec::new(),
        labels: config.labels.clone(),
        drivers: config.drivers.clone(),
        held_partitions: PartitionSet::default(),
        ring: Fingerprint::default(),
        cluster: config.cluster.clone(),
        wire_version: WIRE_VERSION,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        feature_level: FEATURE_LEVEL,
        suspicions: BTreeMap::new(),
        departed: BTreeMap::new(),
        dismissed: BTreeMap::new(),
        awaited: None,
        hides_alias: false,
    }
}

/// Waits for the end of the loop, stops the IO services, and passes on the reason.
fn supervise(
    loop_task: JoinHandle<Stopped>,
    stop: CancellationToken,
    tracker: TaskTracker,
) -> watch::Receiver<Option<Stopped>> {
    let (stopped_to, stopped) = watch::channel(None);
    tokio::spawn(async move {
        let why = match loop_task.await {
            Ok(why) => why,
            Err(error) => Stopped::Failed(format!("the node loop failed: {error}")),
        };
        stop.cancel();
        tracker.close();
        if tokio::time::timeout(STOP_TIMEOUT, tracker.wait()).await.is_err() {
            warn!(tasks = tracker.len(), "some tasks of the node did not stop in time");
        }
        // There may be no receiver.
        let _ = stopped_to.send(Some(why));
    });
    stopped
}

/// Binds TCP and UDP to the same port. With port 0, it looks for a port that is free for both.
async fn bind(addr: SocketAddr) -> Result<(TcpListener, UdpSocket), StartError> {
    let wrong = |error| StartError::Listen { addr, error };
    let mut tries = if addr.port() == 0 { MAX_PORT_ATTEMPTS } else { 1 };
    loop {
        let tcp = TcpListener::bind(addr).await.map_err(wrong)?;
        let bound = tcp.local_addr().map_err(wrong)?;
        tries -= 1;
        match UdpSocket::bind(bound).await {
            Ok(udp) => return Ok((tcp, udp)),
            Err(error) if tries == 0 => return Err(wrong(error)),
            Err(_) => {}
        }
    }
}

/// The address that other nodes use: the bound address, or the advertised host with the bound port.
async fn advertised_addr(bound: SocketAddr, host: Option<&str>) -> Result<SocketAddr, StartError> {
    let Some(host) = host else {
        return Ok(bound);
    };
    let wrong = |error| StartError::Advertise { host: host.to_owned(), error };
    let found: BTreeSet<SocketAddr> = tokio::net::lookup_host((host, bound.port())).await.map_err(wrong)?.collect();
    let same_family = found.iter().find(|addr| addr.is_ipv4() == bound.is_ipv4());
    same_family.or(found.first()).copied().ok_or_else(|| wrong(io::Error::other("the host has no address")))
}

/// The address at which programs on this machine reach the HTTP listener. `None` if there is no listener.
fn loopback_addr(http: SocketAddr) -> Option<SocketAddr> {
    let ip = if http.ip().is_loopback() { http.ip() } else { Ipv4Addr::LOCALHOST.into() };
    (http.port() != 0).then(|| SocketAddr::new(ip, http.port()))
}

/// The IP address for clients. If the HTTP listener uses all interfaces, this is the cluster address.
fn client_ip(cluster: IpAddr, http: IpAddr) -> IpAddr {
    if http.is_unspecified() { cluster } else { http }
}
