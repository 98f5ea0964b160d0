//! Starts a node, step by step. If a step fails, the node has not joined the cluster.

mod data_dir;
mod identity;
mod network;
mod pods;
mod sockets;
mod wiring;

use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::data_dir::DataDir;
use self::identity::Identity;
use self::network::Network;
use self::pods::Pods;
use self::sockets::Sockets;
use crate::restarts::{Inheritance, Order};
use crate::{Node, NodeBuilder, StartError, Stopped};
use flockwork_io::clock::Clock;
use flockwork_io::log::warn;
use flockwork_io::node_options::NodeOptions;
use flockwork_model::member::NodeInfo;
use flockwork_protocol::peer::{Peer, PeerStart};

/// How long the IO services may take to stop after the loop has ended.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// The options and services that all steps share.
struct Start {
    options: NodeOptions,
    restart_orders: Option<mpsc::Sender<Order>>,
    inheritance: Option<Inheritance>,
    wait_cause: watch::Sender<String>,
    clock: Clock,
    tracker: TaskTracker,
    /// Ends the IO services.
    stop: CancellationToken,
}

/// The code of a future is compiled in each crate that polls it. In a box, the node is compiled once, in this crate.
#[inline(never)]
pub(crate) fn start(builder: NodeBuilder) -> BoxFuture<'static, Result<Node, StartError>> {
    Box::pin(async move {
        let NodeBuilder { options, handlers, guard, restart_orders, inheritance, wait_cause } = builder;
        options.validate()?;
        let clock = Clock::with_faults(options.faults.clone());
        let (tracker, stop) = (TaskTracker::new(), CancellationToken::new());
        let start = Start { options, restart_orders, inheritance, wait_cause, clock, tracker, stop };

        let sockets = Sockets::bind(&start).await?;
        let mut data = DataDir::open(&start).await?;
        let identity = Identity::prove(&start, &sockets, &data).await?;
        // Leftover pods must end before other nodes see this start, because it tells them that all earlier pods have ended.
        let pods = Pods::prepare(&start, &identity, &data, handlers, guard).await?;
        let node_info = identity.first_node_info(&start, &pods.config, &data);
        let network = Network::start(&start, sockets, &identity, &node_info, &data.loaded.members).await?;
        let peer = load_peer(&start, &mut data, &pods, node_info);
        wiring::run(start, peer, identity, data, pods, network).await
    })
}

/// Moves the records of the data directory into a new `Peer`.
fn load_peer(start: &Start, data: &mut DataDir, pods: &Pods, node_info: NodeInfo) -> Peer {
    let stored = PeerStart {
        config: pods.config.clone(),
        node_info,
        has_seeds: !start.options.seeds.is_empty(),
        records: std::mem::take(&mut data.loaded.records),
        known_at: std::mem::take(&mut data.loaded.known_at),
        blobs: std::mem::take(&mut data.loaded.blobs),
        members: std::mem::take(&mut data.loaded.members),
        previous_run: pods.executor.previous_run.clone(),
        seed: rand::random(),
    };
    let now = start.clock.now();
    let mut peer = Peer::new(now, stored);
    peer.set_open(now, start.options.starts_open);
    peer.allow_ttl(start.options.max_ttl);
    if let Some(inheritance) = &start.inheritance {
        peer.adopt(now, inheritance.node.peer.clone());
    }
    peer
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
