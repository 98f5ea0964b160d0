//! Counts the work of each node in encrypted clusters of 25 and of 100 nodes, so that growth shows without a clock.
//!
//! The nodes consist of transport and gossip. They have no regular rounds, whose number would depend on time.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tempfile::TempDir;

use super::node_info::tests::info;
use super::tests::{any_port, sockets};
use super::*;
use crate::io::clock::Clock;
use crate::io::credentials::Credentials;
use crate::io::faults::Faults;
use crate::io::keys::found_cluster;
use crate::io::transport::{Incoming, LinkEvent, LinkState, TransportConfig};
use crate::model::invite::Invite;
use crate::model::member::WIRE_VERSION;
use crate::model::wire::Hello;

const TEST_TIMEOUT: Duration = Duration::from_secs(240);
/// How long a node may lack news before it calls the node that has it. This replaces the rounds.
const PATIENCE: Duration = Duration::from_secs(5);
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
        let links = Transport::start(listener, config, events, tracker.clone(), stop.clone());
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
        if let Some(seed) = nodes.first() {
            node.gossip.contact([seed.me.cluster_addr]);
            node.learn(&seed.me).await;
            seed.learn(&node.me).await;
        }
        nodes.push(node);
    }
    for node in &nodes {
        node.gossip.contact([nodes[0].me.cluster_addr]);
        for other in nodes.iter().filter(|other| other.me.node != node.me.node) {
            node.learn(&other.me).await;
        }
    }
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

/// Returns the mean numbers of signature checks and of handshakes of a node, and the digest entries for an urgent change.
async fn work_of_a_node(size: u32) -> [u64; 3] {
    let mut nodes = cluster(size, NEVER).await;
    let mut entries = u64::MAX;
    // The first changes open links to new neighbours, and each new link begins with a comparison.
    for _ in 0..8 {
        entries = entries.min(refute(&mut nodes).await);
    }
    let mean =
        |count: fn(&Transport) -> u64| nodes.iter().map(|node| count(&node.transport)).sum::<u64>() / u64::from(size);
    [mean(Transport::signature_checks), mean(Transport::handshakes), entries]
}

#[test]
fn work_of_a_node_grows_slowly_from_25_to_100_nodes() {
    let [few, many] = [25, 100].map(|size| {
        // The nodes end with their runtime.
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let work = runtime.block_on(async { timeout(TEST_TIMEOUT, work_of_a_node(size)).await.unwrap() });
        let [signature_checks, _, digest_entries] = work;
        assert!(signature_checks <= u64::from(size) * 11 / 10, "each admission is checked about once: {work:?}");
        assert_eq!(digest_entries, 0, "news needs no digest");
        work
    });
    println!("signature checks, handshakes, digest entries: {few:?} at 25 nodes, {many:?} at 100");
    assert!(many[1] < few[1] * 3 && many[1] < 60, "the links must not form a mesh: {few:?}, {many:?}");
}

#[tokio::test]
async fn unused_links_close_without_an_alarm_and_news_still_arrives() {
    let closing = async {
        let mut nodes = cluster(20, Duration::from_secs(3)).await;
        // The first node had a link with each other one.
        let is_closed = |link: &crate::io::transport::LinkStatus| {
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
