//! Counts the work of each node in encrypted clusters of 25 and of 100 nodes, so that growth shows without a clock.
//!
//! The nodes consist of transport and gossip. They have no regular rounds, whose number would depend on time.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tempfile::TempDir;

use super::node_info::tests::info;
use super::tests::{any_port, sockets};
use super::*;
use crate::clock::Clock;
use crate::credentials::Credentials;
use crate::faults::Faults;
use crate::keys::found_cluster;
use crate::transport::{Incoming, LinkEvent, LinkState, TransportConfig};
use flockwork_model::invite::Invite;
use flockwork_model::member::WIRE_VERSION;
use flockwork_model::wire::Hello;

const TEST_TIMEOUT: Duration = Duration::from_secs(180);
/// How long a node may lack news before it calls the node that has it. This replaces the rounds.
const PATIENCE: Duration = Duration::from_secs(2);
/// The same limit holds for all sizes. In a full mesh of 100 nodes, each would do 99.
const MAX_HANDSHAKES_OF_A_NODE: u64 = 50;
const NEVER: Duration = Duration::from_secs(3_600);

struct Node {
    me: NodeInfo,
    gossip: Gossip,
    transport: Transport,
    incoming: mpsc::Receiver<Incoming>,
    _dir: TempDir,
}

impl Node {
    async fn start(id: u32, invite: &Invite, close_unused_after: Duration) -> Self {
        let ((socket, listener), dir) = (sockets(any_port()).await, TempDir::new().unwrap());
        let me = info(id, 1, listener.local_addr().unwrap());
        let credentials = Some(Arc::new(Credentials::open(dir.path(), me.node, Some(invite)).unwrap()));
        let NodeInfo { node, generation, cluster_addr, .. } = me;
        let cluster = me.cluster.name.clone();
        let hello = Hello { cluster, wire_version: WIRE_VERSION, node, generation, cluster_addr };
        let config =
            TransportConfig { credentials: credentials.clone(), close_unused_after, ..TransportConfig::new(hello) };
        let (tracker, stop) = (TaskTracker::new(), CancellationToken::new());
        let ((events, incoming), (probes, _)) = (mpsc::channel(4_096), mpsc::channel(1));
        let links = Transport::listen(listener, config, events, tracker.clone(), stop.clone());
        let (clock, faults, transport) = (Clock::new(), Faults::disarmed(), links.0.clone());
        let datagrams = Datagrams::start(socket, probes, clock, faults, credentials, &tracker, stop.clone()).unwrap();
        let config = GossipConfig { interval: NEVER, seeds: Vec::new() };
        let gossip = Gossip::start(&me, config, datagrams, links, &tracker, stop).await.unwrap();
        Self { me, gossip, transport, incoming, _dir: dir }
    }

    async fn learn(&self, other: &NodeInfo) {
        let mut infos = self.gossip.shared_infos();
        while timeout(PATIENCE, infos.wait_for(|infos| infos.iter().any(|info| **info == *other))).await.is_err() {
            self.gossip.contact([other.cluster_addr]);
        }
    }
}

/// Starts nodes that join through the first one, and waits until all know all.
async fn cluster(size: u32, close_unused_after: Duration) -> Vec<Node> {
    let most = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: most, maximum: most }).unwrap();
    let (invite, mut nodes) = (found_cluster(Vec::new()), Vec::<Node>::new());
    for place in 1..=size {
        // The ids are spread as random ones are.
        let node = Node::start(place.wrapping_mul(0x9e37_79b9), &invite, close_unused_after).await;
        node.gossip.contact(nodes.first().map(|seed| seed.me.cluster_addr));
        if let Some(seed) = nodes.first() {
            let mut infos = node.gossip.shared_infos();
            while timeout(PATIENCE, infos.wait_for(|infos| !infos.is_empty())).await.is_err() {
                node.gossip.contact([seed.me.cluster_addr]);
            }
        }
        nodes.push(node);
    }
    let learn_all = async |node: &Node| {
        let mut infos = node.gossip.shared_infos();
        while timeout(PATIENCE, infos.wait_for(|infos| infos.len() + 1 == nodes.len())).await.is_err() {
            node.gossip.contact(nodes.iter().map(|other| other.me.cluster_addr).sample(&mut rand::rng(), 2));
        }
    };
    futures_util::future::join_all(nodes.iter().map(learn_all)).await;
    nodes
}

/// Lets the last node refute a suspicion. Returns the digest entries that all nodes have received until they know this.
async fn refute(nodes: &mut [Node]) -> u64 {
    let entries = |nodes: &[Node]| nodes.iter().map(|node| node.gossip.status().digest_entries).sum::<u64>();
    let before = entries(nodes);
    let (last, others) = nodes.split_last_mut().unwrap();
    last.me.incarnation.0 += 1;
    last.gossip.publish(&last.me, true).await.unwrap();
    for other in others {
        other.learn(&last.me).await;
    }
    entries(nodes) - before
}

/// Returns the mean numbers of signature checks and of handshakes of a node. Returns only when an urgent change has
/// reached all nodes without any digest entry.
async fn work_of_a_node(size: u32) -> [u64; 2] {
    let mut nodes = cluster(size, NEVER).await;
    // The first changes open links to new neighbours, and each new link begins with a comparison.
    while refute(&mut nodes).await > 0 {}
    let mean =
        |count: fn(&Transport) -> u64| nodes.iter().map(|node| count(&node.transport)).sum::<u64>() / u64::from(size);
    [mean(Transport::signature_checks), mean(Transport::handshakes)]
}

async fn assert_little_work(size: u32) {
    let [checks, handshakes] = timeout(TEST_TIMEOUT, work_of_a_node(size)).await.expect("news needs no digest");
    println!("{size} nodes: each has checked {checks} signatures, and done {handshakes} handshakes");
    assert!(checks <= u64::from(size) * 11 / 10, "each admission is checked about once: {checks}");
    assert!(handshakes <= MAX_HANDSHAKES_OF_A_NODE, "the links must not form a mesh: {handshakes}");
}

#[tokio::test]
async fn work_of_a_node_is_bounded_with_25_nodes() {
    assert_little_work(25).await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn work_of_a_node_is_bounded_with_100_nodes() {
    assert_little_work(100).await;
}

#[tokio::test]
async fn unused_links_close_without_an_alarm_and_news_still_arrives() {
    let closing = async {
        let mut nodes = cluster(20, Duration::from_secs(3)).await;
        // The first node had a link with each other one.
        let is_closed = |link: &crate::transport::LinkStatus| {
            link.state == LinkState::Closed && link.last_error.as_ref().is_some_and(|why| why.contains("not used"))
        };
        while nodes[0].transport.links().iter().filter(|link| is_closed(link)).count() < 10 {
            sleep(Duration::from_millis(50)).await;
        }
        refute(&mut nodes).await;
        for node in &mut nodes {
            while let Ok(event) = node.incoming.try_recv() {
                assert!(!matches!(event, Incoming::Link { event: LinkEvent::Closed(_), .. }), "{event:?}");
            }
        }
    };
    timeout(TEST_TIMEOUT, closing).await.unwrap();
}
