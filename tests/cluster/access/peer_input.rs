//! Tests of what a node accepts from peers: messages of newer versions, invalid records, and frames and datagrams that
//! would use too much memory or traffic.
//!
//! The nodes run with `--insecure`. Otherwise the test peer would have no effect at all (see `security`).
#![allow(
    clippy::wildcard_enum_match_arm,
    reason = "the test peer waits for one kind of message and ignores all others"
)]

use std::sync::Arc;
use std::time::SystemTime;

use flockwork_model::attempt::Phase;
use flockwork_model::id::{Actor, Dot, Generation, JobIdPrefix, NodeId, ObjectId};
use flockwork_model::job::{Job, Submission};
use flockwork_model::member::WIRE_VERSION;
use flockwork_model::request::{Request, Response};
use flockwork_model::spec::Spec;
use flockwork_model::time::Timestamp;
use flockwork_model::unknown::UnknownFields;
use flockwork_model::wire::{Frame, Hello, Message};
use serde::Serialize;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::time::timeout;

use crate::cluster::{Cluster, JOB_TIMEOUT, Node, text};
use crate::{eventually, seconds};

/// A test client that speaks the nodes' protocol without being a member, and sends what a test needs.
pub struct Peer {
    actor: Actor,
    stream: TcpStream,
}

impl Peer {
    /// Connects to a node and exchanges greetings.
    pub async fn connect(node: &Node) -> Self {
        let stream = TcpStream::connect(node.cluster_addr()).await.unwrap();
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
        let actor = Actor { node: NodeId(77), generation: Generation(now) };
        let mut peer = Self { actor, stream };
        let cluster_addr = peer.stream.local_addr().unwrap();
        let (cluster, generation) = ("stories".to_owned(), actor.generation);
        peer.send(&Hello { cluster, wire_version: WIRE_VERSION, node: actor.node, generation, cluster_addr }).await;
        peer.receive().await.expect("the node did not answer the greeting");
        peer
    }

    async fn send(&mut self, message: &impl Serialize) {
        self.send_bytes(&rmp_serde::to_vec_named(message).unwrap()).await;
    }

    async fn send_bytes(&mut self, message: &[u8]) {
        self.stream.write_u32(message.len() as u32).await.unwrap();
        // Ignore errors: the node may close the connection before it has read everything.
        let _ = self.stream.write_all(message).await;
    }

    /// Returns the next frame, or `None` if the node closes the connection.
    async fn receive(&mut self) -> Option<Vec<u8>> {
        let receiving = async {
            let mut bytes = vec![0; self.stream.read_u32().await.ok()? as usize];
            self.stream.read_exact(&mut bytes).await.ok()?;
            Some(bytes)
        };
        timeout(JOB_TIMEOUT, receiving).await.expect("the node sent nothing in time")
    }

    /// Waits for the next message for which `pick` returns a value.
    async fn next<T>(&mut self, pick: impl Fn(Message) -> Option<T>) -> T {
        loop {
            let bytes = self.receive().await.expect("the node closed the connection");
            if let Ok(Frame::Message(message)) = rmp_serde::from_slice(&bytes)
                && let Some(picked) = pick(message)
            {
                return picked;
            }
        }
    }

    async fn answer_to(&mut self, wanted: u64) -> Response {
        self.next(|message| match message {
            Message::Response { call, response } if call == wanted => Some(response),
            _ => None,
        })
        .await
    }

    /// Pushes a record. Returns the version that the node stored, or `None` if it refused the record.
    pub async fn push(&mut self, record: &Job) -> Option<flockwork_model::job::Version> {
        let (seq, records) = (record.id.0 as u64, vec![Arc::new(record.clone())]);
        let push = Message::Push {
            seq,
            records,
            blobs: Vec::new(),
            lacking: Vec::new(),
            known_for: Vec::new(),
            awaited: Vec::new(),
        };
        self.send(&Frame::Message(push)).await;
        self.next(|message| match message {
            Message::Stored { seq: answered, versions } if answered == seq => Some(versions[0]),
            _ => None,
        })
        .await
    }

    fn dot(&self, counter: u64) -> Dot {
        Dot { actor: self.actor, counter }
    }

    fn record(&self, id: u128, spec: Spec) -> Job {
        let submission = Submission::new(spec, Timestamp(1_700_000_000_000), self.actor.node, vec![self.actor.node]);
        Job::new(ObjectId(id), Arc::new(submission), self.dot(1))
    }
}

fn echo() -> Spec {
    Spec { command: vec!["echo".into(), "hi".into()], ..Spec::default() }
}

#[tokio::test]
async fn unknown_fields_are_kept_and_unknown_messages_are_ignored() {
    let cluster = Cluster::insecure(1).await;
    let mut peer = Peer::connect(cluster.node(0)).await;
    let mut spec = echo();
    spec.unknown = UnknownFields::one("driver", &"wasm").unwrap();
    spec.unknown.merge(&UnknownFields::one("robots", &2).unwrap());
    let mut newer = peer.record(0xabc << 100, spec);
    newer.unknown = UnknownFields::one("gate", &json!({"state": "open"})).unwrap();
    assert_eq!(peer.push(&newer).await, Some(newer.version()), "the node must keep the fields that it does not know");

    let prefix = JobIdPrefix::from(newer.id);
    peer.send(&Frame::Message(Message::Request { call: 1, request: Request::Copy(prefix) })).await;
    let Response::Copy(Some(copy)) = peer.answer_to(1).await else { panic!("the node has no copy of the job") };
    assert_eq!(*copy, newer);

    // The node must not run the job, because it does not know the driver "wasm" or the field "robots".
    let id = newer.id.to_string();
    let (_, explained) = cluster.get(0, &format!("/v1/jobs/{id}/explain")).await;
    assert!(explained["reason"].as_str().is_some_and(|reason| reason.contains("does not know")), "{explained}");
    let job = cluster.job(0, &id).await;
    assert_eq!((&job["state"], &job["attempts"]), (&json!("pending"), &json!([])), "{job}");

    peer.send(&json!({"Message": {"Teleport": {"to": 9}}})).await;
    peer.send(&json!({"Letter": {"text": "hello"}})).await;
    peer.send(&json!({"Message": {"Request": {"call": 2, "request": {"Halt": {"group": 5}}}}})).await;
    let Response::Refused(refusal) = peer.answer_to(2).await else { panic!("the node must refuse the request") };
    let version = env!("CARGO_PKG_VERSION");
    assert_eq!(refusal.message, format!("node node-0 runs {version}, which does not support this request"));
}

/// Returns a record that makes nodes of version 0.1.0 hang: its only attempt has the highest possible number, and
/// another attempt is due.
pub fn invalid_record(peer: &Peer) -> Job {
    let (id, claim) = (0xdef << 100, peer.dot(2));
    let mut record = peer.record(id, Spec { retries: 9, ..echo() });
    record.claim(claim, peer.actor, Timestamp(1));
    let attempt = record.attempts.get_mut(&claim).unwrap();
    attempt.claim.number = u32::MAX;
    (attempt.outcome.phase, attempt.outcome.reported_by_executor) = (Phase::Failed, true);
    record
}

/// Checks that the node lists the record as quarantined, with the reason.
pub async fn assert_quarantined(cluster: &Cluster, record: &Job) {
    let (_, view) = cluster.get(0, "/debug/convergence").await;
    let named = &view["quarantined"][0];
    assert_eq!(named["job"], record.id.to_string());
    assert!(named["reason"].as_str().is_some_and(|reason| reason.contains("number 4294967295")), "{named}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn invalid_record_is_quarantined_and_the_node_keeps_serving() {
    let cluster = Cluster::insecure(1).await;
    let mut peer = Peer::connect(cluster.node(0)).await;
    let record = invalid_record(&peer);
    assert_eq!(peer.push(&record).await, None);
    assert_quarantined(&cluster, &record).await;
    let id = cluster.shell(0, "echo I serve on").await;
    assert_eq!(cluster.ended(0, &id).await["state"], "succeeded");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn frame_cannot_use_much_more_memory_than_its_size() {
    let cluster = Cluster::insecure(1).await;
    let mut peer = Peer::connect(cluster.node(0)).await;
    let record = peer.record(0xaaa << 100, Spec { command: vec!["x".into()], ..Spec::default() });
    let push = Message::Push {
        seq: 1,
        records: vec![Arc::new(record)],
        blobs: Vec::new(),
        lacking: Vec::new(),
        known_for: Vec::new(),
        awaited: Vec::new(),
    };
    let frame = rmp_serde::to_vec_named(&Frame::Message(push)).unwrap();
    // Replace the command's only argument by 30 million empty ones, of one byte each.
    let one_argument = [0x91, 0xa1, b'x'];
    let at = frame.windows(3).position(|bytes| bytes == one_argument).unwrap();
    let count = 30_000_000_u32;
    let arguments = [&[0xdd][..], &count.to_be_bytes(), &vec![0xa0; count as usize]].concat();
    let frame = [&frame[..at], &arguments, &frame[at + 3..]].concat();
    let before = cluster.node(0).peak_memory();
    peer.send_bytes(&frame).await;
    assert!(peer.receive().await.is_none(), "the node must close the connection");
    let more = cluster.node(0).peak_memory() - before;
    assert!(more < 150 << 20, "the frame used {} MiB of memory", more >> 20);
}

/// A gossip message that names nodes at `addr`, as `io/net/gossip/message_check.rs` describes it.
fn naming(nodes: std::ops::Range<u32>, addr: std::net::SocketAddrV4) -> Vec<u8> {
    let mut datagram = vec![WIRE_VERSION as u8, 1, 0];
    datagram.extend([&45_139_u16.to_le_bytes()[..], &[0, 1], &(nodes.len() as u16).to_le_bytes()].concat());
    for node in nodes {
        datagram.extend([&8_u16.to_le_bytes()[..], format!("{node:08x}").as_bytes()].concat());
        datagram.extend([&(1_u64 << 20).to_le_bytes()[..], &[4], &addr.ip().octets()].concat());
        datagram.extend([&addr.port().to_le_bytes()[..], &1_u64.to_le_bytes(), &[0; 16]].concat());
    }
    datagram.push(0);
    datagram
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn datagrams_from_unknown_senders_have_no_effect() {
    let mut cluster = Cluster::insecure(2).await;
    let victim = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let std::net::SocketAddr::V4(addr) = victim.local_addr().unwrap() else { panic!("it has an IPv4 address") };
    let hears = UdpSocket::bind(addr).await.unwrap();
    let stranger = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    for from in (0x1000..0x1000 + 60 * 100).step_by(100) {
        stranger.send_to(&naming(from..from + 100, addr), cluster.node(0).cluster_addr()).await.unwrap();
        // The node reads small datagrams, but only from known senders.
        stranger.send_to(&naming(from..from + 20, addr), cluster.node(0).cluster_addr()).await.unwrap();
    }
    let late = cluster.add("late", None);
    cluster.restart(&[late]).await;
    cluster.agree().await;
    let id = cluster.shell(late, "echo hi").await;
    assert_eq!(text(&cluster.ended(0, &id).await["state"]), "succeeded");
    let mut buffer = [0; 64];
    let called = async {
        tokio::select! {
            _ = victim.accept() => "by TCP",
            _ = hears.recv(&mut buffer) => "by UDP",
        }
    };
    // Gossip runs several times a second, so the node would have contacted the address by now.
    assert_eq!(timeout(seconds(1), called).await.ok(), None);
    eventually("the node has counted them", seconds(5), async || {
        let count = cluster.metric(0, "flockwork_gossip_datagrams_from_strangers_total").await;
        if count > 0.0 { Ok(()) } else { Err(count.to_string()) }
    })
    .await;
}
