//! Connects the started parts of a node with its handle and its loop, and runs the loop.

use std::collections::BTreeSet;
use std::sync::Arc;

use tokio::sync::{broadcast, mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::{DataDir, Identity, Network, Pods, Start, supervise};
use crate::calls::{CallServer, Calls};
use crate::files::ClusterFiles;
use crate::handle::{Command, Handle};
use crate::node_loop::{Inputs, IoServices, NodeLoop, Outputs};
use crate::restarts::Restarts;
use crate::transfers::Transfers;
use crate::usage::{UsageStore, save_regularly};
use crate::{Node, StartError, address, gpu_watch};
use flockwork_executor::PreparedExecutor;
use flockwork_io::calls::Caller;
use flockwork_io::gpu_state::GpuState;
use flockwork_io::machine::Machine;
use flockwork_io::routes::has_address;
use flockwork_io::store::BlobReader;
use flockwork_model::pod::PodEvent;
use flockwork_protocol::peer::Peer;

/// The maximum number of client requests that wait for the loop.
const MAX_WAITING_COMMANDS: usize = 1_024;

/// The number of events that a slow receiver may lag behind before it misses some.
const MAX_EVENT_LAG: usize = 4_096;

/// The handle of a node, the loop's ends of its channels, and the services that use it.
struct Front {
    handle: Handle,
    commands: mpsc::Receiver<Command>,
    outputs: Outputs,
    transfers: Arc<Transfers>,
    calls: Arc<Calls>,
}

impl Front {
    fn new(
        start: &Start,
        peer: &Peer,
        network: &Network,
        blobs: BlobReader,
        executor: PreparedExecutor,
        usage: Arc<UsageStore>,
    ) -> Self {
        let (now, transport) = (start.clock.now(), &network.transport);
        let mut snapshot = peer.snapshot(now);
        address::add_paths(&mut snapshot, transport, &network.datagrams);
        let caller = Caller::new(snapshot.generation, transport.clone());
        let outputs = Outputs {
            snapshots: watch::Sender::new(Arc::new(snapshot)),
            events: broadcast::Sender::new(MAX_EVENT_LAG),
        };
        let (commands_to, commands) = mpsc::channel(MAX_WAITING_COMMANDS);
        let mut handle = Handle::new(commands_to, outputs.snapshots.subscribe(), outputs.events.clone());
        let faults = start.options.faults.clone();
        let transfers = Arc::new(Transfers::new(handle.clone(), transport.clone(), faults, blobs, caller.clone()));
        // The executor makes calls through the handle, and also answers calls.
        let calls = Arc::new_cyclic(|calls| {
            handle = handle.clone().of_node(calls, &transfers, start.options.config.clone());
            let executor = executor.build(Arc::new(ClusterFiles::new(handle.clone())), Arc::new(handle.clone()));
            Calls::new(
                caller,
                CallServer::new(executor, &transfers, start.restart_orders.clone(), usage),
                handle.snapshots(),
            )
        });
        transport.serve_tunnels(Box::new(calls.server.clone()));
        Self { handle, commands, outputs, transfers, calls }
    }
}

pub(super) async fn run(
    start: Start,
    mut peer: Peer,
    identity: Identity,
    data: DataDir,
    pods: Pods,
    network: Network,
) -> Result<Node, StartError> {
    let usage = UsageStore::load(&start.options.data_dir).await;
    let Front { handle, commands, outputs, transfers, calls } =
        Front::new(&start, &peer, &network, data.blobs, pods.executor, usage);
    network.follow_address(&start, handle.clone());
    let executor = calls.server.executor().clone();
    // No step after this one can fail.
    if let Some(adoption) = pods.adoption {
        executor.adopt(adoption).await.map_err(StartError::Executor)?;
    }
    let gpu_state = pods.config.gpus.as_deref().filter(|_| !start.options.ignores_gpu_state).and_then(GpuState::of);
    let withheld_gpus = gpu_watch::start(gpu_state, executor.clone(), &start.tracker).await;
    peer.withhold_gpus(*withheld_gpus.borrow());
    for key in executor.recover_pods().await {
        peer.handle_pod(start.clock.now(), PodEvent::Recovering { key });
    }

    let (restart_commands_to, restart_commands) = mpsc::unbounded_channel();
    let restarts = start.restart_orders.map(|_| Restarts {
        commands: restart_commands_to,
        executor: executor.clone(),
        sockets: network.socket_copies,
        lost_address: identity.last_address.filter(|addr| network.found_address.is_some() && !has_address(*addr)),
    });
    let (fetched_to, fetched) = mpsc::unbounded_channel();
    let (name, credentials, leave) = (identity.naming.name(), identity.transport.credentials, CancellationToken::new());
    let inputs = Inputs {
        incoming: network.incoming,
        probes: network.probes,
        node_infos: network.gossip.shared_infos(),
        pods: pods.events,
        withheld_gpus,
        fetched,
        damaged: data.damaged_blobs,
        commits_done: data.commits_done,
        commands,
        revoked_tokens: match &credentials {
            Some(credentials) => credentials.revoked_with_jobs(),
            None => watch::channel(BTreeSet::new()).1,
        },
        leave: leave.clone(),
        restarts: restart_commands,
    };
    let services = IoServices {
        clock: start.clock,
        machine: Machine::new(&start.options.data_dir),
        transport: network.transport,
        datagrams: network.datagrams,
        gossip: network.gossip,
        seeds: network.seeds.clone(),
        naming: identity.naming,
        executor,
        calls,
        transfers,
        fetched: fetched_to,
        store: data.store,
        tracker: start.tracker.clone(),
        faults: start.options.faults,
        quarantined: data.quarantined,
        saved_shares: data.saved_shares,
    };
    start.tracker.spawn(start.stop.clone().run_until_cancelled_owned(crate::work::keep_all_hourly(handle.clone())));
    start.tracker.spawn(start.stop.clone().run_until_cancelled_owned(save_regularly(handle.clone())));
    let node_loop = NodeLoop::new(peer, services, outputs, pods.config.retention);
    let stopped = supervise(tokio::spawn(node_loop.run(inputs)), start.stop, start.tracker);
    let (id, cluster_addr) = (identity.transport.hello.node, identity.dialled_at);
    Ok(Node { handle, credentials, id, name, seeds: network.seeds, cluster_addr, leave, stopped, restarts })
}
