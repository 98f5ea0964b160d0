//! Tests gossip between nodes over real sockets, and that properties of the library do no harm.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::message_check::tests::Forgery;
use super::node_info::tests::info;
use super::*;
use crate::clock::Clock;
use crate::faults::Faults;
use crate::transport::{Incoming, TransportConfig};
use flockwork_model::id::Incarnation;
use flockwork_model::member::{Load, Status, WIRE_VERSION};
use flockwork_model::wire::{Frame, Hello};

const TEST_TIMEOUT: Duration = Duration::from_secs(20);
const SHORT_INTERVAL: Duration = Duration::from_millis(50);
/// So long that only urgent changes are sent within a test.
const LONG_INTERVAL: Duration = Duration::from_secs(600);

struct Node {
    me: NodeInfo,
    gossip: Gossip,
    others: watch::Receiver<Arc<Vec<NodeInfo>>>,
    _unread: mpsc::Receiver<Incoming>,
    tracker: TaskTracker,
    stop: CancellationToken,
}

/// A UDP and a TCP socket with the same port.
pub(super) async fn sockets(addr: SocketAddr) -> (UdpSocket, TcpListener) {
    loop {
        let listener = TcpListener::bind(addr).await.unwrap();
        match UdpSocket::bind(listener.local_addr().unwrap()).await {
            Ok(socket) => return (socket, listener),
            Err(error) => assert!(addr.port() == 0, "{error}"),
        }
    }
}

pub(super) fn any_port() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 0))
}

impl Node {
    async fn start(id: u32, interval: Duration, seeds: &[&Self]) -> Self {
        Self::start_at(any_port(), id, 1, interval, &addresses(seeds), |_| {}).await
    }

    async fn start_at(
        addr: SocketAddr,
        id: u32,
        generation: u64,
        interval: Duration,
        seeds: &[String],
        set: impl Fn(&mut NodeInfo),
    ) -> Self {
        let (socket, listener) = sockets(addr).await;
        let mut me = info(id, generation, listener.local_addr().unwrap());
        set(&mut me);
        let (tracker, stop) = (TaskTracker::new(), CancellationToken::new());
        let hello = Hello {
            cluster: me.cluster.name.clone(),
            wire_version: WIRE_VERSION,
            node: me.node,
            generation: me.generation,
            cluster_addr: me.cluster_addr,
        };
        // Gossip must arrive although this channel is not read.
        let (incoming, unread) = mpsc::channel(64);
        let config = TransportConfig::new(hello);
        let transport = Transport::listen(listener, config, incoming, tracker.clone(), stop.clone());
        let (probes, _) = mpsc::channel(1);
        let datagrams =
            Datagrams::start(socket, probes, Clock::new(), Faults::disarmed(), None, &tracker, stop.clone()).unwrap();
        let config = GossipConfig { interval, seeds: seeds.to_vec() };
        let gossip = Gossip::start(&me, config, datagrams, transport, &tracker, stop.clone()).await.unwrap();
        Self { me, others: gossip.node_infos(), gossip, _unread: unread, tracker, stop }
    }

    async fn publish(&mut self, urgent: bool, change: impl Fn(&mut NodeInfo)) {
        change(&mut self.me);
        self.gossip.publish(&self.me, urgent).await.unwrap();
    }

    /// Waits until this node has exactly the info that `node` has published.
    async fn wait_until_it_lists(&mut self, node: &NodeInfo) {
        let (own, name) = (self.me.node, node.node);
        let known = self.others.wait_for(|others| others.contains(node));
        assert!(
            timeout(TEST_TIMEOUT, known).await.is_ok(),
            "{own} never received the info of {name}: {:?}",
            self.gossip
        );
    }

    async fn stop(self) -> SocketAddr {
        self.stop.cancel();
        self.tracker.close();
        timeout(TEST_TIMEOUT, self.tracker.wait()).await.expect("all tasks end");
        self.me.cluster_addr
    }
}

fn addresses(nodes: &[&Node]) -> Vec<String> {
    nodes.iter().map(|node| node.me.cluster_addr.to_string()).collect()
}

async fn wait_until_all_know_all(nodes: &mut [Node]) {
    let all: Vec<NodeInfo> = nodes.iter().map(|node| node.me.clone()).collect();
    for node in nodes {
        let own = node.me.node;
        for info in all.iter().filter(|info| info.node != own) {
            node.wait_until_it_lists(info).await;
        }
        assert_eq!(node.others.borrow().len(), all.len() - 1);
    }
}

#[tokio::test]
async fn node_that_is_too_old_is_refused_until_it_is_upgraded() {
    let mut new = Node::start(1, SHORT_INTERVAL, &[]).await;
    let seeds = addresses(&[&new]);
    let old = Node::start_at(any_port(), 2, 1, SHORT_INTERVAL, &seeds, |info| info.feature_level = 0).await;
    new.wait_until_it_lists(&old.me).await;
    let NodeInfo { node, generation, cluster_addr, .. } = old.me;
    let caller =
        Hello { cluster: old.me.cluster.name.clone(), wire_version: WIRE_VERSION, node, generation, cluster_addr };
    let mut stream = TcpStream::connect(new.me.cluster_addr).await.unwrap();
    let greeting = rmp_serde::to_vec_named(&caller).unwrap();
    stream.write_u32(greeting.len() as u32).await.unwrap();
    stream.write_all(&greeting).await.unwrap();
    timeout(TEST_TIMEOUT, stream.read_to_end(&mut Vec::new())).await.expect("the node closes the connection").unwrap();

    let addr = old.stop().await;
    let mut upgraded = Node::start_at(addr, 2, 2, SHORT_INTERVAL, &seeds, |_| {}).await;
    upgraded.wait_until_it_lists(&new.me).await;
    new.wait_until_it_lists(&upgraded.me).await;
}

/// A faulty member, which sends messages that the library would never write.
struct Faulty(TcpStream);

impl Faulty {
    async fn greet(node: &Node) -> Self {
        let stream = TcpStream::connect(node.me.cluster_addr).await.unwrap();
        let (cluster, cluster_addr) = (node.me.cluster.name.clone(), stream.local_addr().unwrap());
        let (wire_version, node, generation) = (WIRE_VERSION, NodeId(99), Generation(1));
        let mut faulty = Self(stream);
        faulty.send(&Hello { cluster, wire_version, node, generation, cluster_addr }).await;
        let length = faulty.0.read_u32().await.unwrap();
        faulty.0.read_exact(&mut vec![0; length as usize]).await.unwrap();
        faulty
    }

    async fn send(&mut self, frame: &impl serde::Serialize) {
        let bytes = rmp_serde::to_vec_named(frame).unwrap();
        self.0.write_u32(bytes.len() as u32).await.unwrap();
        self.0.write_all(&bytes).await.unwrap();
    }

    async fn send_gossip(&mut self, message: &[u8]) {
        self.send(&Frame::Gossip(message.to_vec())).await;
    }
}

/// Sends `message` to `node` as a datagram, from a socket that belongs to no node.
async fn inject(node: &Node, message: &[u8]) {
    let socket = UdpSocket::bind(any_port()).await.unwrap();
    let compressed = zstd::bulk::compress(message, 1).unwrap();
    let datagram = [&[WIRE_VERSION as u8, 1, 1], &compressed[..]].concat();
    socket.send_to(&datagram, node.me.cluster_addr).await.unwrap();
}

async fn wait_for_status(node: &Node, condition: impl Fn(&GossipStatus) -> bool) {
    let reached = async {
        while !condition(&node.gossip.status()) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    assert!(timeout(TEST_TIMEOUT, reached).await.is_ok(), "{:?}", node.gossip);
}

#[tokio::test]
async fn five_nodes_learn_each_others_info_and_changes() {
    let mut nodes = vec![Node::start(1, SHORT_INTERVAL, &[]).await];
    for id in 2..=5 {
        nodes.push(Node::start(id, SHORT_INTERVAL, &[&nodes[0]]).await);
    }
    wait_until_all_know_all(&mut nodes).await;
    nodes[3].publish(false, |me| me.load = Load { backlog: 77, ..me.load.clone() }).await;
    nodes[4].publish(true, |me| me.status = Status::Draining).await;
    wait_until_all_know_all(&mut nodes).await;
    for node in nodes {
        assert_eq!(node.gossip.status().restarts, 0);
        node.stop().await;
    }
}

#[tokio::test]
async fn infos_that_arrived_before_the_subscription_wake_the_subscriber() {
    let mut nodes = vec![Node::start(1, LONG_INTERVAL, &[]).await];
    nodes.push(Node::start(2, LONG_INTERVAL, &[&nodes[0]]).await);
    wait_until_all_know_all(&mut nodes).await;
    assert!(nodes[1].gossip.shared_infos().has_changed().unwrap());
}

#[tokio::test]
async fn urgent_changes_are_sent_before_the_next_round() {
    let mut nodes = vec![Node::start(1, LONG_INTERVAL, &[]).await];
    for id in 2..=4 {
        // Each new node calls only the first node. A new member is an urgent change, so the first node and the new one
        // send it on to the others.
        nodes.push(Node::start(id, LONG_INTERVAL, &[&nodes[0]]).await);
        wait_until_all_know_all(&mut nodes).await;
    }
    nodes[2].publish(true, |me| me.incarnation = Incarnation(1)).await;
    wait_until_all_know_all(&mut nodes).await;
    nodes[3].publish(true, |me| me.suspicions.clear()).await;
    wait_until_all_know_all(&mut nodes).await;
    // A change that is not urgent waits, and is sent together with the next urgent one.
    nodes[1].publish(false, |me| me.load = Load { backlog: 3, ..me.load.clone() }).await;
    nodes[1].publish(true, |me| me.incarnation = Incarnation(1)).await;
    wait_until_all_know_all(&mut nodes).await;
}

#[tokio::test]
async fn large_messages_use_the_peer_connection() {
    let hard_to_compress = |me: &mut NodeInfo| {
        let text = |n: u64| blake3::hash(&(u64::from(me.node.0) << 32 | n).to_be_bytes()).to_hex().to_string();
        me.labels = (0..16).map(|n| (text(n), text(n + 100))).collect();
    };
    let first = Node::start_at(any_port(), 1, 1, SHORT_INTERVAL, &[], hard_to_compress).await;
    let second = Node::start_at(any_port(), 2, 1, SHORT_INTERVAL, &addresses(&[&first]), hard_to_compress).await;
    let mut nodes = [first, second];
    wait_until_all_know_all(&mut nodes).await;
    assert!(nodes.iter().any(|node| node.gossip.status().sent_over_links.bytes > 0));
}

#[tokio::test]
async fn seed_address_given_by_name_is_found_when_its_node_starts_later() {
    let (socket, listener) = sockets(any_port()).await;
    let addr = listener.local_addr().unwrap();
    drop((socket, listener));
    let by_name = [format!("localhost:{}", addr.port()), "no port in it".to_owned()];
    let mut early = Node::start_at(any_port(), 1, 1, SHORT_INTERVAL, &by_name, |_| {}).await;
    let mut late = Node::start_at(addr, 2, 1, SHORT_INTERVAL, &[], |_| {}).await;
    early.wait_until_it_lists(&late.me).await;
    late.wait_until_it_lists(&early.me).await;
}

#[tokio::test]
async fn messages_that_make_the_library_panic_do_not_reach_it() {
    let mut nodes = [Node::start(1, SHORT_INTERVAL, &[]).await];
    let poisoned = |key| Forgery::default().name("00000009", 7, 1).about("00000009", 7).set(key, "x", 1).forge();
    let mut faulty = Faulty::greet(&nodes[0]).await;
    faulty.send_gossip(&poisoned("é")).await;
    faulty.send_gossip(b"nothing").await;
    wait_for_status(&nodes[0], |status| status.refused_messages == 2).await;
    let mut other = Node::start(2, SHORT_INTERVAL, &[&nodes[0]]).await;
    other.wait_until_it_lists(&nodes[0].me).await;
    nodes[0].wait_until_it_lists(&other.me).await;
    assert_eq!(nodes[0].gossip.status().restarts, 0);
}

#[tokio::test]
async fn oversized_node_info_is_refused_and_the_previous_info_stays() {
    let mut nodes = [Node::start(1, SHORT_INTERVAL, &[]).await, Node::start(2, SHORT_INTERVAL, &[]).await];
    nodes[1].gossip.contact([nodes[0].me.cluster_addr]);
    let large = NodeInfo { version: "9".repeat(30_000), ..nodes[0].me.clone() };
    let refused = nodes[0].gossip.publish(&large, true).await;
    assert!(matches!(refused, Err(GossipError::NodeInfo(EncodeNodeInfoError::TooLarge { .. }))));
    wait_until_all_know_all(&mut nodes).await;
    nodes[0].publish(false, |me| me.load = Load { backlog: 5, ..me.load.clone() }).await;
    wait_until_all_know_all(&mut nodes).await;
}

#[tokio::test]
async fn node_restarted_with_the_same_generation_is_still_heard() {
    let mut stays = Node::start(1, SHORT_INTERVAL, &[]).await;
    let mut goes = Node::start(2, SHORT_INTERVAL, &[&stays]).await;
    for backlog in 0..20 {
        goes.publish(false, |me| me.load = Load { backlog, ..me.load.clone() }).await;
    }
    stays.wait_until_it_lists(&goes.me).await;
    let addr = goes.stop().await;
    let mut back = Node::start_at(addr, 2, 1, SHORT_INTERVAL, &addresses(&[&stays]), |me| me.weight = 9).await;
    stays.wait_until_it_lists(&back.me).await;
    back.wait_until_it_lists(&stays.me).await;
    assert!(back.gossip.status().restarts > 0);
}

#[tokio::test]
async fn two_processes_with_one_node_id_are_both_reported_and_the_earlier_one_notices() {
    let mut stays = Node::start(1, SHORT_INTERVAL, &[]).await;
    let earlier = Node::start(2, SHORT_INTERVAL, &[&stays]).await;
    stays.wait_until_it_lists(&earlier.me).await;
    let mut later = Node::start_at(any_port(), 2, 2, SHORT_INTERVAL, &addresses(&[&stays]), |_| {}).await;
    stays.wait_until_it_lists(&later.me).await;
    // The library continues to list both runs, and here both processes are alive.
    later.publish(false, |me| me.load = Load { backlog: 5, ..me.load.clone() }).await;
    stays.wait_until_it_lists(&later.me).await;
    // The membership decides which one counts. They may be two processes with one node id.
    let starts: Vec<_> = stays.others.borrow().iter().map(|info| (info.node, info.generation)).collect();
    assert_eq!(starts, [(later.me.node, earlier.me.generation), (later.me.node, later.me.generation)]);
    wait_for_status(&earlier, |status| status.outdone_by == Some(Generation(2))).await;
    assert!(stays.gossip.status().known_starts >= 3);
}

#[tokio::test]
async fn new_nodes_are_refused_with_a_warning_before_the_digest_overflows() {
    // An unoptimised build needs long for digests with a thousand entries.
    let interval = 4 * SHORT_INTERVAL;
    let mut nodes = [Node::start(1, interval, &[]).await, Node::start(2, interval, &[]).await];
    nodes[1].gossip.contact([nodes[0].me.cluster_addr]);
    wait_until_all_know_all(&mut nodes).await;
    let mut faulty = Faulty::greet(&nodes[0]).await;
    for hundreds in 1..=20 {
        let named = |all: Forgery, n: u32| all.name(&NodeId(hundreds * 100 + n).to_string(), 7, 1);
        faulty.send_gossip(&(0..100).fold(Forgery::default(), named).forge()).await;
    }
    wait_for_status(&nodes[0], |status| status.crowded && status.known_starts > 1_000 && status.kept_out_starts > 0)
        .await;
    // Known nodes still exchange their info, although their digests now need the peer connection.
    nodes[0].publish(true, |me| me.status = Status::Draining).await;
    nodes[1].publish(false, |me| me.load = Load { backlog: 5, ..me.load.clone() }).await;
    wait_until_all_know_all(&mut nodes).await;
    for node in &nodes {
        let status = node.gossip.status();
        assert!(status.digest_bytes <= status.digest_limit_bytes && status.restarts == 0, "{status:?}");
    }
}

#[tokio::test]
async fn gossip_continues_after_the_librarys_task_has_failed() {
    let mut nodes = vec![Node::start(1, SHORT_INTERVAL, &[]).await];
    for id in 2..=3 {
        nodes.push(Node::start(id, SHORT_INTERVAL, &[&nodes[0]]).await);
    }
    wait_until_all_know_all(&mut nodes).await;
    nodes[0].gossip.shared.handle().unwrap().abort();
    wait_for_status(&nodes[0], |status| status.restarts == 1 && status.running).await;
    assert_eq!(nodes[0].others.borrow().len(), 2, "known node info stays known");
    nodes[0].publish(false, |me| me.load = Load { backlog: 1, ..me.load.clone() }).await;
    nodes[1].publish(false, |me| me.load = Load { backlog: 2, ..me.load.clone() }).await;
    wait_until_all_know_all(&mut nodes).await;
    assert!(nodes[0].gossip.status().last_failure.is_some());
}

#[tokio::test]
async fn datagrams_from_addresses_without_a_handshake_are_ignored() {
    let mut nodes = [Node::start(1, SHORT_INTERVAL, &[]).await, Node::start(2, SHORT_INTERVAL, &[]).await];
    nodes[1].gossip.contact([nodes[0].me.cluster_addr]);
    wait_until_all_know_all(&mut nodes).await;
    for n in 100..130 {
        inject(&nodes[0], &Forgery::default().name(&NodeId(n).to_string(), 7, 1).forge()).await;
    }
    wait_for_status(&nodes[0], |status| status.datagrams_from_strangers == 30).await;
    assert_eq!(nodes[0].gossip.status().known_starts, 2);
}
