//! Tests the peer connections: delivery, refused connections, and the limits of what a faulty peer can do.
#![allow(clippy::unwrap_used, reason = "a test stops at what it cannot do")]
#![allow(clippy::disallowed_methods, reason = "a test of sockets owns its clock")]

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::AtomicU8;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flockwork_io::transport::{GossipFrame, Incoming, LinkEvent, LinkState, LinkStatus, Transport, TransportConfig};
use flockwork_model::id::{Generation, NodeId, ObjectId};
use flockwork_model::member::WIRE_VERSION;
use flockwork_model::wire::{Frame, Hello, Message};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

const TEST_TIMEOUT: Duration = Duration::from_secs(20);

/// A node that consists only of a transport.
struct Node {
    id: NodeId,
    addr: SocketAddr,
    transport: Transport,
    incoming: mpsc::Receiver<Incoming>,
    gossip: mpsc::Receiver<GossipFrame>,
    tracker: TaskTracker,
    stop: CancellationToken,
}

impl Node {
    async fn start(id: u32) -> Self {
        Self::start_with(TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap(), id, 1, |_| {})
    }

    fn start_with(listener: TcpListener, id: u32, generation: u64, set: impl Fn(&mut TransportConfig)) -> Self {
        let addr = listener.local_addr().unwrap();
        let (id, tracker, stop) = (NodeId(id), TaskTracker::new(), CancellationToken::new());
        let mut config = TransportConfig::new(Hello { generation: Generation(generation), ..hello(id, addr) });
        set(&mut config);
        let (sender, incoming) = mpsc::channel(64);
        let (transport, gossip) = Transport::listen(listener, config, sender, tracker.clone(), stop.clone());
        Self { id, addr, transport, incoming, gossip, tracker, stop }
    }

    fn send(&self, to: &Self, seq: u64) {
        self.transport.send_frame(to.id, to.addr, &numbered(seq));
    }

    async fn next(&mut self) -> Incoming {
        timeout(TEST_TIMEOUT, self.incoming.recv())
            .await
            .expect("something arrives in time")
            .expect("the transport runs")
    }

    /// The number in the next frame. Ignores changes of links.
    async fn next_number(&mut self) -> (NodeId, u64) {
        loop {
            match self.next().await {
                Incoming::Frame { from, frame, .. } => return (from, number_of(&frame)),
                Incoming::Unknown { .. } | Incoming::Link { .. } => {}
            }
        }
    }

    /// The next change of a link. Ignores frames.
    async fn next_event(&mut self) -> (NodeId, LinkEvent) {
        loop {
            match self.next().await {
                Incoming::Frame { .. } | Incoming::Unknown { .. } => {}
                Incoming::Link { node, event, .. } => return (node, event),
            }
        }
    }

    fn link(&self, to: NodeId) -> LinkStatus {
        self.transport.links().into_iter().find(|link| link.node == to).expect("there is a link")
    }

    async fn wait_until_refused(&self, connections: u64) {
        let refused = async {
            while self.transport.refused_connections() < connections {
                tokio::task::yield_now().await;
            }
        };
        timeout(TEST_TIMEOUT, refused).await.expect("the connection is refused");
    }

    async fn stop(self) {
        self.stop.cancel();
        self.tracker.close();
        timeout(TEST_TIMEOUT, self.tracker.wait()).await.expect("all tasks end");
    }
}

fn hello(node: NodeId, cluster_addr: SocketAddr) -> Hello {
    Hello { cluster: "test".to_owned(), wire_version: WIRE_VERSION, node, generation: Generation(1), cluster_addr }
}

fn numbered(seq: u64) -> Frame {
    Frame::Message(Message::Stored { seq, versions: Vec::new() })
}

fn number_of(frame: &Frame) -> u64 {
    let Frame::Message(Message::Stored { seq, .. }) = frame else { panic!("unexpected {frame:?}") };
    *seq
}

fn framed(payload: &[u8]) -> Vec<u8> {
    [&u32::try_from(payload.len()).unwrap().to_be_bytes()[..], payload].concat()
}

fn greeting(hello: &Hello) -> Vec<u8> {
    framed(&rmp_serde::to_vec_named(hello).unwrap())
}

/// Sends `bytes` to `node` and waits until the node closes the connection.
async fn send_raw(node: &Node, bytes: &[u8]) {
    let mut stream = TcpStream::connect(node.addr).await.unwrap();
    // The node may close the connection before it has read everything.
    let _ = stream.write_all(bytes).await;
    let _ = timeout(TEST_TIMEOUT, stream.read_to_end(&mut Vec::new())).await.expect("the node closes the connection");
}

#[tokio::test]
async fn frames_arrive_in_order_in_both_directions_over_one_connection() {
    let (mut a, mut b) = (Node::start(1).await, Node::start(2).await);
    for seq in 0..500 {
        a.send(&b, seq);
    }
    for seq in 0..500 {
        assert_eq!(b.next_number().await, (a.id, seq));
    }
    for seq in 0..500 {
        b.send(&a, seq);
    }
    for seq in 0..500 {
        assert_eq!(a.next_number().await, (b.id, seq));
    }
    // The second node answered on the connection that the first one had opened.
    assert_eq!((a.link(b.id).state, b.link(a.id).state), (LinkState::Open, LinkState::Open));
    assert_eq!(a.transport.refused_connections() + b.transport.refused_connections(), 0);
    a.stop().await;
    b.stop().await;
}

#[tokio::test]
async fn nodes_that_call_each_other_at_the_same_time_lose_no_frames() {
    let (mut a, mut b) = (Node::start(1).await, Node::start(2).await);
    for seq in 0..50 {
        a.send(&b, seq);
        b.send(&a, seq);
    }
    let mut heard = [Vec::new(), Vec::new()];
    for _ in 0..50 {
        heard[0].push(b.next_number().await.1);
        heard[1].push(a.next_number().await.1);
    }
    for numbers in &mut heard {
        numbers.sort_unstable();
        assert_eq!(*numbers, (0..50).collect::<Vec<_>>());
    }
}

#[tokio::test]
async fn invalid_greetings_are_refused_and_do_not_disturb_other_peers() {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let mut node = Node::start_with(listener, 1, 1, |config| config.hello_within = Duration::from_millis(200));
    let unknown = hello(NodeId(9), node.addr);
    send_raw(&node, b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n").await;
    send_raw(&node, &framed(b"\xc1 garbage")).await;
    send_raw(&node, &framed(&vec![0; 5_000])).await;
    send_raw(&node, &greeting(&Hello { cluster: "other".to_owned(), ..unknown.clone() })).await;
    send_raw(&node, &greeting(&Hello { wire_version: WIRE_VERSION + 1, ..unknown.clone() })).await;
    send_raw(&node, &greeting(&hello(node.id, node.addr))).await;
    send_raw(&node, &greeting(&Hello { generation: Generation(7), ..hello(node.id, node.addr) })).await;
    send_raw(&node, b"").await;
    node.wait_until_refused(8).await;
    assert!(node.transport.links().is_empty());

    let mut good = Node::start(2).await;
    good.send(&node, 1);
    assert_eq!(node.next_number().await, (good.id, 1));
    node.send(&good, 2);
    assert_eq!(good.next_number().await, (node.id, 2));
}

#[tokio::test]
async fn invalid_frame_closes_only_the_connection_that_brought_it() {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let mut node = Node::start_with(listener, 1, 1, |config| config.max_frame_bytes = 10_000);
    let good = Node::start(2).await;
    good.send(&node, 1);
    assert_eq!(node.next_number().await.1, 1);

    let faulty = NodeId(9);
    for bad in [framed(b"\xc1"), framed(&vec![0x90; 9_000]), 20_000_u32.to_be_bytes().to_vec()] {
        send_raw(&node, &[greeting(&hello(faulty, node.addr)), bad].concat()).await;
        assert_eq!(node.next_event().await, (faulty, LinkEvent::Up));
        let (from, event) = node.next_event().await;
        assert!(from == faulty && matches!(event, LinkEvent::Closed(_)), "{event:?}");
    }
    good.send(&node, 2);
    assert_eq!(node.next_number().await, (good.id, 2));
    // The node itself does not send frames that are too long either.
    node.transport.send_frame(good.id, good.addr, &Frame::Gossip(vec![0; 20_000]));
    assert_eq!(node.link(good.id).dropped_frames, 1);
}

#[tokio::test]
async fn silent_connections_do_not_keep_out_other_peers() {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let mut node = Node::start_with(listener, 1, 1, |config| {
        (config.max_unknown, config.hello_within) = (4, Duration::from_millis(300));
    });
    let mut silent = Vec::new();
    for _ in 0..8 {
        silent.push(TcpStream::connect(node.addr).await.unwrap());
    }
    let good = Node::start(2).await;
    good.send(&node, 1);
    assert_eq!(node.next_number().await, (good.id, 1));
    node.wait_until_refused(8).await;
}

#[tokio::test]
async fn restarted_peer_replaces_its_earlier_run_which_is_then_refused() {
    let mut node = Node::start(1).await;
    let peer_addr = node.addr;
    let start = |generation| Hello { generation: Generation(generation), ..hello(NodeId(2), peer_addr) };
    let mut first = TcpStream::connect(node.addr).await.unwrap();
    first.write_all(&greeting(&start(5))).await.unwrap();
    assert_eq!(node.next_event().await, (NodeId(2), LinkEvent::Up));

    let mut second = TcpStream::connect(node.addr).await.unwrap();
    second.write_all(&greeting(&start(6))).await.unwrap();
    assert!(matches!(node.next_event().await, (NodeId(2), LinkEvent::Closed(_))));
    assert_eq!(node.next_event().await, (NodeId(2), LinkEvent::Up));
    let _ = timeout(TEST_TIMEOUT, first.read_to_end(&mut Vec::new()))
        .await
        .expect("the connection of the earlier run is closed");

    send_raw(&node, &greeting(&start(5))).await;
    assert_eq!(node.transport.refused_connections(), 1);
    second.write_all(&framed(&rmp_serde::to_vec_named(&numbered(3)).unwrap())).await.unwrap();
    assert_eq!(node.next_number().await, (NodeId(2), 3));
    drop(second);
    assert!(matches!(node.next_event().await, (NodeId(2), LinkEvent::Closed(_))));

    // The membership decides which of two processes with one id is the member. A process at the address that the
    // membership names is accepted, even if the other one has started later.
    let elsewhere = Node::start_with(TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap(), 2, 5, |_| {});
    node.transport.send_frame(NodeId(2), elsewhere.addr, &numbered(4));
    assert_eq!(node.next_event().await, (NodeId(2), LinkEvent::Up));
    assert_eq!(node.link(NodeId(2)).state, LinkState::Open);
}

/// Listens at a loopback address of its own. At 127.0.0.1, another test can get the port as soon as it is closed.
async fn listener_to_close() -> TcpListener {
    static HOST: AtomicU8 = AtomicU8::new(1);
    TcpListener::bind((Ipv4Addr::new(127, 0, 9, HOST.fetch_add(1, Ordering::Relaxed)), 0)).await.unwrap()
}

#[tokio::test]
async fn closed_port_is_reported_and_the_link_recovers_when_the_peer_returns() {
    let mut node = Node::start(1).await;
    let listener = listener_to_close().await;
    let (peer, addr) = (NodeId(2), listener.local_addr().unwrap());
    drop(listener);
    node.transport.send_frame(peer, addr, &numbered(0));
    assert_eq!(node.next_event().await, (peer, LinkEvent::Refused));
    let link = node.link(peer);
    assert_eq!((link.queued_frames, link.dropped_frames), (0, 1));
    assert!(link.last_error.is_some());
    // During the backoff, frames are dropped. After it, the next frame starts another attempt.
    let again = async {
        while !matches!(node.link(peer).state, LinkState::HalfOpen) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(TEST_TIMEOUT, again).await.expect("backoff ends");
    let mut back = Node::start_with(TcpListener::bind(addr).await.unwrap(), 2, 2, |_| {});
    node.transport.send_frame(peer, addr, &numbered(1));
    assert_eq!(back.next_number().await, (node.id, 1));
    assert_eq!(node.next_event().await, (peer, LinkEvent::Up));
    assert_eq!(node.link(peer).state, LinkState::Open);
}

#[tokio::test]
async fn call_is_repeated_if_the_peer_closes_the_connection_before_the_greeting() {
    let mut node = Node::start(1).await;
    let dying = listener_to_close().await;
    let (peer, addr) = (NodeId(2), dying.local_addr().unwrap());
    node.transport.send_frame(peer, addr, &numbered(0));
    let (socket, _) = dying.accept().await.unwrap();
    drop((dying, socket));
    assert!(matches!(node.next_event().await, (_, LinkEvent::Unreachable(_))));
    // The link calls again although no further frame is sent.
    assert_eq!(node.next_event().await, (peer, LinkEvent::Refused));
}

#[tokio::test]
async fn connection_is_refused_if_another_node_answers_at_the_address() {
    let mut node = Node::start(1).await;
    let other = Node::start(3).await;
    node.transport.send_frame(NodeId(2), other.addr, &numbered(0));
    let (whom, event) = node.next_event().await;
    assert!(whom == NodeId(2) && matches!(event, LinkEvent::Unreachable(_)), "{event:?}");
}

#[tokio::test]
async fn node_does_not_connect_to_itself() {
    let mut node = Node::start(1).await;
    node.transport.send_frame(NodeId(2), node.addr, &numbered(0));
    assert!(matches!(node.next_event().await, (NodeId(2), LinkEvent::Unreachable(_))));
    node.transport.send_frame(node.id, node.addr, &numbered(0));
    assert_eq!(node.transport.links().len(), 1);
}

#[tokio::test]
async fn peer_that_never_reads_is_disconnected_and_does_not_delay_others() {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let mut node = Node::start_with(listener, 1, 1, |config| {
        (config.write_within, config.queue_bytes) = (Duration::from_millis(500), 4 << 20);
    });
    let mut stalled = TcpStream::connect(node.addr).await.unwrap();
    stalled.write_all(&greeting(&hello(NodeId(9), node.addr))).await.unwrap();
    assert_eq!(node.next_event().await, (NodeId(9), LinkEvent::Up));

    let mut good = Node::start(2).await;
    let bulk = Frame::Gossip(vec![7; 1 << 20]);
    for _ in 0..40 {
        node.transport.send_frame(NodeId(9), node.addr, &bulk);
        assert!(node.link(NodeId(9)).queued_bytes <= 4 << 20);
    }
    assert!(node.link(NodeId(9)).dropped_frames > 0, "the queue is bounded");
    for seq in 0..100 {
        node.send(&good, seq);
        assert_eq!(good.next_number().await, (node.id, seq));
    }
    loop {
        if let (NodeId(9), LinkEvent::Closed(_)) = node.next_event().await {
            break;
        }
    }
    drop(stalled);
}

#[tokio::test]
async fn fast_sender_waits_for_a_slow_reader_and_loses_no_frames() {
    let (node, mut slow) = (Node::start(1).await, Node::start(2).await);
    // This is far more than the receiver's channel holds. The rest waits in sockets and in the sender's queue.
    for seq in 0..5_000 {
        node.send(&slow, seq);
    }
    for seq in 0..5_000 {
        assert_eq!(slow.next_number().await, (node.id, seq));
    }
}

#[tokio::test]
async fn gossip_arrives_while_other_frames_are_not_read() {
    let (node, mut busy) = (Node::start(1).await, Node::start(2).await);
    for seq in 0..3 {
        node.send(&busy, seq);
        node.transport.send_frame(busy.id, busy.addr, &Frame::Gossip(vec![u8::try_from(seq).unwrap()]));
    }
    for seq in 0..3 {
        let heard = timeout(TEST_TIMEOUT, busy.gossip.recv()).await.expect("the message arrives in time");
        assert_eq!(heard, Some((node.id, vec![seq])));
    }
    // If gossip is not read, it is dropped, and other frames still arrive.
    for _ in 0..1_000 {
        node.transport.send_frame(busy.id, busy.addr, &Frame::Gossip(vec![7; 100]));
    }
    node.send(&busy, 3);
    for seq in 0..4 {
        assert_eq!(busy.next_number().await, (node.id, seq));
    }
    assert!(busy.link(node.id).dropped_frames > 0);
}

#[tokio::test]
async fn last_frames_of_a_stopping_node_arrive() {
    let (node, mut peer) = (Node::start(1).await, Node::start(2).await);
    node.send(&peer, 0);
    assert_eq!(peer.next_number().await.1, 0);
    node.transport.send_frame(peer.id, peer.addr, &Frame::Message(Message::CancelOffer { job: ObjectId(1) }));
    node.stop().await;
    loop {
        if let Incoming::Frame { frame, .. } = peer.next().await {
            assert_eq!(frame, Frame::Message(Message::CancelOffer { job: ObjectId(1) }));
            break;
        }
    }
}

#[tokio::test]
async fn traffic_is_counted_and_comparisons_also_separately() {
    let (one, mut other) = (Node::start(1).await, Node::start(2).await);
    one.send(&other, 1);
    let compare = Message::Compare { round: 2, takeover: false, horizon: 0, digests: Vec::new() };
    one.transport.send_frame(other.id, other.addr, &Frame::Message(compare));
    for _ in 0..2 {
        while !matches!(other.next().await, Incoming::Frame { .. }) {}
    }
    let (sent, received) = (one.transport.traffic(), other.transport.traffic());
    assert_eq!((sent.sent, sent.comparison_sent), (received.received, received.comparison_received));
    assert_eq!((sent.sent.frames, sent.comparison_sent.frames, sent.received.frames), (2, 1, 0));
    let (all, compared) = (sent.sent.bytes, sent.comparison_sent.bytes);
    assert!(compared > 40 && all > compared + 10, "{sent:?}");
}
