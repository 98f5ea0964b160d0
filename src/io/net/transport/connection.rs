//! Does the handshake on a TCP connection, and reads and writes its frames.
//!
//! - A frame is a length (four bytes, big-endian) and that many bytes of MessagePack.
//! - The first frame in each direction is a [`Hello`]. Until it has arrived, frames may be at most 64 KiB long.
//! - The caller sends its `Hello` first. The other end answers even if it refuses the caller, so that both ends can log
//!   the difference.
//! - A caller may pad its `Hello`, and the answer is padded too. A path that loses large packets then fails at once.
//! - Between nodes with credentials, all of this is encrypted, and a [`Credential`] follows each `Hello`. If one end
//!   does not admit the other, it says why, and closes the connection.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use futures_util::StreamExt;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;
use tokio_util::codec::{Encoder, FramedRead, LengthDelimitedCodec};
use tokio_util::sync::CancellationToken;

use flockwork_model::encoding;
use flockwork_model::id::{Generation, KeyId, NodeId};
use flockwork_model::reach::PADDING_BYTES;
use flockwork_model::roster::NotAdmitted;
use flockwork_model::wire::{Credential, Frame, Hello, UnreadableFrame, memory_for};

use super::TransportConfig;
use super::greeted::GreetedAddresses;
use crate::clock;
use crate::credentials::Credentials;
use crate::faults::Faults;
use crate::http_connection::Stream;
use crate::reserved_ports::connect_from_reserved_port;
use crate::security::tls::{Encrypted, ExportedKey, FIRST_TLS_BYTE};

/// The longest greeting. This version sends about 150 bytes and the padding. Later versions may send more.
const MAX_HELLO_BYTES: usize = 64 << 10;
/// The memory for all received frames that were not handled yet. While it is used up, no further frames are read.
pub(super) const FRAMES_MEMORY_BYTES: usize = 128 << 20;
/// The memory that one frame may need. A frame that needs more than [`FRAMES_MEMORY_BYTES`] is read when there is no other.
const MAX_FRAME_MEMORY_BYTES: usize = 512 << 20;
/// Longer frames are decoded on a blocking thread, so that they do not delay other tasks.
const LARGE_FRAME_BYTES: usize = 256 << 10;
/// How long a connection may be silent before the kernel checks whether the other machine still answers, and how often
/// it then checks. Probes notice a dead peer of a link much sooner, so there the checks only keep firewalls open.
const KEEPALIVE_DELAY: Duration = Duration::from_secs(10);
const LINK_KEEPALIVE_DELAY: Duration = Duration::from_secs(120);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(3);
/// The bytes that may wait in the kernel to be sent. A probe cannot overtake them.
const MAX_UNSENT_BYTES: u32 = 256 << 10;

/// How long a tunnel outlasts a network that drops everything. A link is simply opened again, but a terminal would be lost.
const TUNNEL_OUTAGE_MS: u32 = 120_000;

/// The reason for the end of a connection that one side has closed on purpose. It says nothing about the peer's health.
pub(super) const UNUSED: &str = "it was not used for a while";

type Reader = FramedRead<Box<dyn AsyncRead + Send + Unpin>, LengthDelimitedCodec>;
type Writer = Box<dyn AsyncWrite + Send + Sync + Unpin>;

/// The use of a connection after its handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Purpose {
    /// Frames.
    #[default]
    Link,
    /// Frames, on a path that has failed before.
    DoubtedLink,
    /// The bytes of one tunnel.
    Tunnel,
}

/// Adds the purpose to the fields of a `Hello`.
#[derive(Serialize)]
struct SentGreeting<'a> {
    #[serde(flatten)]
    hello: &'a Hello,
    #[serde(skip_serializing_if = "encoding::is_default")]
    purpose: Purpose,
    #[serde(skip_serializing_if = "String::is_empty")]
    padding: String,
}

/// Reads only the purpose from a [`SentGreeting`].
#[derive(Deserialize)]
struct StatedPurpose {
    purpose: Purpose,
}

/// Why a connection was refused. The refusal has no other effect.
#[derive(Debug, thiserror::Error)]
pub(super) enum HandshakeError {
    #[error("the node there belongs to another cluster, `{0}`")]
    OtherCluster(String),
    #[error("the node there uses wire version {0}, this node another one: run the same version on both")]
    OtherVersion(u16),
    #[error("the address is that of this node itself")]
    Ourselves,
    #[error("another running process uses this node's id {0}: stop one of the two")]
    SameId(NodeId),
    #[error("node {found} answers there instead of node {expected}")]
    OtherNode { expected: NodeId, found: NodeId },
    #[error("the node's generation {} (its start time) is over 2^36 s after 1970: correct its clock", .0.0)]
    FutureGeneration(Generation),
    #[error("the node's generation {} is older than its known generation {}", .found.0, .known.0)]
    OlderGeneration { found: Generation, known: Generation },
    #[error("the node listens at {found}, but another process with its id, at {known}, is connected")]
    SecondProcess { found: SocketAddr, known: SocketAddr },
    #[error("the first frame is not a valid `Hello`: {0}")]
    NotAHello(String),
    /// This node does not admit the other one.
    #[error("{0}")]
    NotAdmitted(#[from] NotAdmitted),
    /// Gossip says that the other node runs a version that is too old.
    #[error("{0}")]
    TooOld(String),
    /// The other node does not admit this one.
    #[error("{0}")]
    NotAdmittedThere(String),
    /// A node has founded a cluster at an address that the members of another one call. The usual advice for a caller would
    /// move all those members into the empty cluster.
    #[error(
        "the node at {addr} has cluster {}, but a node of cluster {} expects a member there. If {addr} has lost its data: \
         stop it, delete the file `roster` in its data directory, and start it with the command that `flockwork invite` \
         prints on {member}", founded.short(), calling.short()
    )]
    FoundedAnew { addr: SocketAddr, founded: KeyId, member: SocketAddr, calling: KeyId },
    #[error("the node there uses --insecure, and this node does not: use the same setting on all nodes")]
    Plaintext,
    #[error(
        "the node there encrypts its connections, and this node uses --insecure: use the same setting on all nodes"
    )]
    Ciphertext,
    #[error("no `Hello` arrived in time")]
    Silent,
    #[error(
        "the connection was closed before a `Hello` arrived: the node is ending, packets are lost, or only one side uses --insecure"
    )]
    ClosedEarly,
    /// The connection could not be opened.
    #[error("{0}")]
    Connect(io::Error),
    /// The connection was opened, and failed afterwards.
    #[error("{0}")]
    Io(#[from] io::Error),
}

impl HandshakeError {
    /// Whether a job on this machine may have taken all ports, or all places of this address at the other node (`callers`).
    fn may_be_caused_by_job(&self) -> bool {
        use io::ErrorKind::{AddrNotAvailable, BrokenPipe, ConnectionReset};
        matches!(self, Self::ClosedEarly)
            || matches!(self, Self::Connect(error) | Self::Io(error)
                if [AddrNotAvailable, BrokenPipe, ConnectionReset].contains(&error.kind()))
    }

    /// Whether the other machine itself said that no process listens on the port.
    pub(super) fn is_connection_refused(&self) -> bool {
        matches!(self, Self::Connect(error) if error.kind() == io::ErrorKind::ConnectionRefused)
    }

    /// Whether no connection could be opened, and the other machine did not answer.
    pub(super) fn is_connect_failure(&self) -> bool {
        matches!(self, Self::Connect(_)) && !self.is_connection_refused()
    }

    /// Whether a process accepted the connection and closed it before the greeting. Most likely that process is just
    /// ending.
    pub(super) fn is_closed_early(&self) -> bool {
        match self {
            Self::ClosedEarly => true,
            Self::Io(error) => matches!(
                error.kind(),
                io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe | io::ErrorKind::UnexpectedEof
            ),
            Self::OtherCluster(_)
            | Self::OtherVersion(_)
            | Self::Ourselves
            | Self::SameId(_)
            | Self::OtherNode { .. }
            | Self::FutureGeneration(_)
            | Self::OlderGeneration { .. }
            | Self::SecondProcess { .. }
            | Self::NotAHello(_)
            | Self::NotAdmitted(_)
            | Self::NotAdmittedThere(_)
            | Self::TooOld(_)
            | Self::FoundedAnew { .. }
            | Self::Plaintext
            | Self::Ciphertext
            | Self::Connect(_)
            | Self::Silent => false,
        }
    }
}

/// Why a frame cannot be sent.
#[derive(Debug, thiserror::Error)]
pub(super) enum EncodeError {
    #[error("the frame cannot be encoded: {0}")]
    Encode(#[from] rmp_serde::encode::Error),
    #[error("the frame has {0} bytes, more than `max_frame_bytes` allows")]
    TooLong(usize),
}

/// Encodes `frame` without its length field.
pub(super) fn encode(frame: &Frame, max_bytes: usize) -> Result<Bytes, EncodeError> {
    let encoded = frame.to_vec()?;
    if encoded.len() > max_bytes { Err(EncodeError::TooLong(encoded.len())) } else { Ok(encoded.into()) }
}

/// Appends an encoded frame with its length field to `buffer`.
pub(super) fn append(encoded: Bytes, buffer: &mut BytesMut) -> io::Result<()> {
    codec(encoded.len()).encode(encoded, buffer)
}

fn codec(max_bytes: usize) -> LengthDelimitedCodec {
    LengthDelimitedCodec::builder().max_frame_length(max_bytes).new_codec()
}

/// An open connection before the handshake of this layer.
struct Channel {
    reader: Reader,
    writer: Writer,
    /// The result of the TLS handshake. `None` without encryption.
    tls: Option<Authenticated>,
    purpose: Purpose,
    /// A second descriptor of the socket, for options that depend on the purpose.
    socket: OwnedFd,
}

/// The other end of an encrypted connection.
struct Authenticated {
    key: KeyId,
    side: Side,
    /// The keys for datagrams to the other end, and from it.
    datagram_keys: [ExportedKey; 2],
}

/// A connection after a successful handshake.
pub(super) struct HandshakeResult {
    pub(super) hello: Hello,
    /// The key of the other node. `None` without encryption.
    pub(super) key: Option<KeyId>,
    /// The member that relays the connection.
    pub(super) hub: Option<NodeId>,
    pub(super) purpose: Purpose,
    reader: Reader,
    writer: Writer,
}

impl std::fmt::Debug for HandshakeResult {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("HandshakeResult").field("hello", &self.hello).finish_non_exhaustive()
    }
}

/// Does handshakes, as caller and as called end.
#[derive(Debug)]
pub(super) struct Handshake {
    hello: Hello,
    max_frame_bytes: usize,
    connect_within: Duration,
    hello_within: Duration,
    write_within: Duration,
    faults: Faults,
    credentials: Option<Arc<Credentials>>,
    addresses: GreetedAddresses,
    /// The runs whose version is too old, each with the reason for people.
    old_runs: parking_lot::Mutex<BTreeMap<(NodeId, Generation), String>>,
    completed: AtomicU64,
}

impl Handshake {
    pub(super) fn new(config: &TransportConfig) -> Self {
        Self {
            hello: config.hello.clone(),
            max_frame_bytes: config.max_frame_bytes,
            connect_within: config.connect_within,
            hello_within: config.hello_within,
            write_within: config.write_within,
            faults: config.faults.clone(),
            credentials: config.credentials.clone(),
            addresses: GreetedAddresses::default(),
            old_runs: parking_lot::Mutex::default(),
            completed: AtomicU64::new(0),
        }
    }

    /// The number of handshakes that have succeeded.
    pub(super) fn completed(&self) -> u64 {
        self.completed.load(Ordering::Relaxed)
    }

    /// The addresses where nodes of the cluster were found.
    pub(super) fn addresses(&self) -> &GreetedAddresses {
        &self.addresses
    }

    /// Refuses these runs from now on. A `Hello` names no version, so a run is admitted until its gossip has arrived.
    pub(super) fn set_old_runs(&self, runs: BTreeMap<(NodeId, Generation), String>) {
        *self.old_runs.lock() = runs;
    }

    pub(super) fn check_version(&self, node: NodeId, generation: Generation) -> Result<(), HandshakeError> {
        match self.old_runs.lock().get(&(node, generation)) {
            Some(reason) => Err(HandshakeError::TooOld(reason.clone())),
            None => Ok(()),
        }
    }

    /// Calls `addr` and does the handshake. If `expected` is `None`, any node of the cluster may answer.
    pub(super) async fn call(
        &self,
        expected: Option<NodeId>,
        addr: SocketAddr,
        purpose: Purpose,
    ) -> Result<HandshakeResult, HandshakeError> {
        if self.faults.separates_from(addr) {
            // As with an unplugged cable, there is no answer at all.
            tokio::time::sleep(self.connect_within).await;
            return Err(HandshakeError::Connect(io::ErrorKind::TimedOut.into()));
        }
        match self.call_over(TcpStream::connect(addr), expected, addr, purpose).await {
            Err(first) if first.may_be_caused_by_job() && self.credentials.is_some() => {
                let second = self.call_over(connect_from_reserved_port(addr), expected, addr, purpose).await;
                // A firewall may refuse such ports, so a failed connection says nothing about the node.
                second.map_err(|second| if matches!(second, HandshakeError::Connect(_)) { first } else { second })
            }
            called => called,
        }
    }

    /// Does the handshake on the connection that `connecting` opens.
    pub(super) async fn call_over(
        &self,
        connecting: impl Future<Output = io::Result<TcpStream>>,
        expected: Option<NodeId>,
        addr: SocketAddr,
        purpose: Purpose,
    ) -> Result<HandshakeResult, HandshakeError> {
        let connected =
            timeout(self.connect_within, connecting).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        let stream = connected.map_err(HandshakeError::Connect)?;
        let greeting = async {
            let mut channel = Channel { purpose, ..self.open(stream, Side::Caller).await? };
            self.greet(&mut channel, None).await?;
            let (hello, credential) = receive_greeting(&mut channel).await?;
            Ok::<_, HandshakeError>((channel, hello, credential))
        };
        let (channel, hello, credential) =
            timeout(self.hello_within, greeting).await.map_err(|_| HandshakeError::Silent)??;
        let checked = self.check_hello(&hello);
        if checked.is_ok()
            && let (Some(credentials), Some(tls), Some(credential)) = (&self.credentials, &channel.tls, &credential)
            && let Some(reason) = &credential.refusal
        {
            let (founded, calling) = (credential.cluster, credentials.cluster());
            if founded != calling && credentials.has_other_members() {
                return Err(HandshakeError::FoundedAnew { addr, founded, member: self.hello.cluster_addr, calling });
            }
            credentials.handle_refusal(tls.key, credential.clone());
            return Err(HandshakeError::NotAdmittedThere(reason.clone()));
        }
        self.check_credential(&channel, &hello, credential.as_ref(), checked)?;
        self.addresses.note_answer(addr, hello.node);
        self.check_version(hello.node, hello.generation)?;
        if let Some(expected) = expected.filter(|expected| *expected != hello.node) {
            return Err(HandshakeError::OtherNode { expected, found: hello.node });
        }
        Ok(self.greeted(hello, channel))
    }

    /// Does the handshake with the caller at the other end of `stream`.
    pub(super) async fn answer(&self, stream: TcpStream) -> Result<HandshakeResult, HandshakeError> {
        let remote = stream.peer_addr()?.ip();
        let greeting = async {
            let mut channel = self.open(stream, Side::Called).await?;
            let (hello, credential) = receive_greeting(&mut channel).await?;
            if self.faults.separates_from(hello.cluster_addr) {
                return std::future::pending().await;
            }
            let checked = self.check_credential(&channel, &hello, credential.as_ref(), self.check_hello(&hello));
            let checked = checked.and_then(|()| self.check_version(hello.node, hello.generation));
            self.greet(&mut channel, checked.as_ref().err()).await?;
            if let Err(HandshakeError::NotAdmitted(NotAdmitted::OtherCluster { ours, theirs })) = checked
                && self.credentials.as_ref().is_some_and(|credentials| !credentials.has_other_members())
            {
                let (addr, member) = (self.hello.cluster_addr, hello.cluster_addr);
                return Err(HandshakeError::FoundedAnew { addr, founded: ours, member, calling: theirs });
            }
            checked.map(|()| (channel, hello))
        };
        let (channel, hello) = timeout(self.hello_within, greeting).await.map_err(|_| HandshakeError::Silent)??;
        self.addresses.note_call(remote, hello.cluster_addr, hello.node);
        Ok(self.greeted(hello, channel))
    }

    /// Sets the options of a socket that carries frames.
    pub(super) fn prepare(&self, stream: &TcpStream) -> io::Result<()> {
        stream.set_nodelay(true)?;
        let keepalive = socket2::TcpKeepalive::new().with_time(KEEPALIVE_DELAY).with_interval(KEEPALIVE_INTERVAL);
        socket2::SockRef::from(stream).set_tcp_keepalive(&keepalive)?;
        // Some sandboxes lack this option. Probes then wait longer behind large frames.
        #[cfg(target_os = "linux")]
        let _ = socket2::SockRef::from(stream).set_tcp_notsent_lowat(MAX_UNSENT_BYTES);
        // The kernel sends no keepalive packets while sent data is unacknowledged. This timeout covers that case.
        #[cfg(target_os = "linux")]
        rustix::net::sockopt::set_tcp_user_timeout(
            stream,
            u32::try_from(self.write_within.as_millis()).unwrap_or(u32::MAX),
        )
        .map_err(io::Error::from)?;
        Ok(())
    }

    /// Begins the encryption on a socket. All frames enter and leave the process here.
    async fn open(&self, stream: TcpStream, side: Side) -> Result<Channel, HandshakeError> {
        self.prepare(&stream)?;
        let socket = stream.as_fd().try_clone_to_owned()?;
        let is_encrypted = match side {
            Side::Caller => None,
            Side::Called => {
                let mut first = [0];
                // Nothing arrives if the caller closes the connection at once. The next read reports that.
                (stream.peek(&mut first).await? > 0).then_some(first[0] == FIRST_TLS_BYTE)
            }
        };
        let Some(credentials) = &self.credentials else {
            if is_encrypted == Some(true) {
                return Err(HandshakeError::Ciphertext);
            }
            let (reader, writer) = stream.into_split();
            return Ok(Channel::new(Box::new(reader), Box::new(writer), None, socket));
        };
        if is_encrypted == Some(false) {
            return Err(HandshakeError::Plaintext);
        }
        let encrypted = match side {
            Side::Caller => credentials.tls().call(stream).await,
            Side::Called => credentials.tls().answer(stream).await,
        };
        let Encrypted { stream, key, datagram_keys: [of_caller, of_called] } = encrypted.map_err(|error| {
            let is_closed = error.kind() == io::ErrorKind::UnexpectedEof;
            if is_closed { HandshakeError::ClosedEarly } else { HandshakeError::Io(error) }
        })?;
        let datagram_keys = match side {
            Side::Caller => [of_caller, of_called],
            Side::Called => [of_called, of_caller],
        };
        let (reader, writer) = tokio::io::split(stream);
        Ok(Channel::new(Box::new(reader), Box::new(writer), Some(Authenticated { key, side, datagram_keys }), socket))
    }

    /// Sends this node's `Hello`, and its credential if the connection is encrypted. `refusal` is the reason why this
    /// node closes the connection afterwards.
    async fn greet(&self, channel: &mut Channel, refusal: Option<&HandshakeError>) -> Result<(), HandshakeError> {
        let mut buffer = BytesMut::new();
        let padding = if channel.purpose == Purpose::Link { String::new() } else { " ".repeat(PADDING_BYTES) };
        let encoded = encoding::to_vec(&SentGreeting { hello: &self.hello, purpose: channel.purpose, padding })
            .map_err(io::Error::other)?;
        append(encoded.into(), &mut buffer)?;
        if let (Some(credentials), Some(Authenticated { key, .. })) = (&self.credentials, &channel.tls) {
            let credential = match refusal {
                Some(HandshakeError::NotAdmitted(reason)) => credentials.credential(*key, Some(reason)),
                Some(HandshakeError::TooOld(reason)) => {
                    Credential { refusal: Some(reason.clone()), ..credentials.credential(*key, None) }
                }
                // The other end finds all other reasons in the `Hello`.
                Some(_) | None => credentials.credential(*key, None),
            };
            append(encoding::to_vec(&credential).map_err(io::Error::other)?.into(), &mut buffer)?;
        }
        channel.writer.write_all(&buffer).await?;
        Ok(channel.writer.flush().await?)
    }

    /// Checks whether the node at the other end belongs to the cluster, and starts to use the keys for its datagrams.
    /// `checked` is the result of [`Self::check_hello`].
    ///
    /// Two processes with one id refuse each other, but they need keys: each asks the other by datagram whether it
    /// still runs, to decide which of them must stop.
    fn check_credential(
        &self,
        channel: &Channel,
        hello: &Hello,
        credential: Option<&Credential>,
        checked: Result<(), HandshakeError>,
    ) -> Result<(), HandshakeError> {
        if !matches!(checked, Ok(()) | Err(HandshakeError::SameId(_))) {
            return checked;
        }
        let (Some(credentials), Some(tls), Some(credential)) = (&self.credentials, &channel.tls, credential) else {
            // Without credentials, `open` has made a plain connection.
            return checked;
        };
        credentials.admit(tls.key, credential, clock::wall())?;
        if channel.purpose == Purpose::Tunnel {
            return checked;
        }
        let [sending, accepted] = tls.datagram_keys;
        let peer = (tls.key, hello.cluster_addr);
        credentials.datagram_keys().add(peer, tls.side == Side::Caller, sending, accepted);
        checked
    }

    /// Checks whether this node can communicate with a node that sends `hello`.
    fn check_hello(&self, hello: &Hello) -> Result<(), HandshakeError> {
        if hello.cluster != self.hello.cluster {
            return Err(HandshakeError::OtherCluster(
                hello.cluster.chars().filter(|c| !c.is_control()).take(64).collect(),
            ));
        }
        if hello.wire_version != self.hello.wire_version {
            return Err(HandshakeError::OtherVersion(hello.wire_version));
        }
        if hello.generation > clock::latest_generation() {
            return Err(HandshakeError::FutureGeneration(hello.generation));
        }
        if hello.node != self.hello.node {
            return Ok(());
        }
        let itself = hello.generation == self.hello.generation && hello.cluster_addr == self.hello.cluster_addr;
        Err(if itself { HandshakeError::Ourselves } else { HandshakeError::SameId(hello.node) })
    }

    fn greeted(&self, hello: Hello, channel: Channel) -> HandshakeResult {
        self.completed.fetch_add(1, Ordering::Relaxed);
        let Channel { mut reader, writer, tls, purpose, socket } = channel;
        if purpose == Purpose::Tunnel {
            // After a failure, the shorter timeout of links stays.
            let _ = rustix::net::sockopt::set_tcp_user_timeout(socket, TUNNEL_OUTAGE_MS);
        } else {
            // After a failure, the checks stay frequent.
            let _ = rustix::net::sockopt::set_tcp_keepidle(socket, LINK_KEEPALIVE_DELAY);
        }
        reader.decoder_mut().set_max_frame_length(self.max_frame_bytes);
        HandshakeResult { hello, key: tls.map(|tls| tls.key), hub: None, purpose, reader, writer }
    }
}

/// The role of this node in a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Side {
    Caller,
    Called,
}

impl Channel {
    fn new(
        reader: Box<dyn AsyncRead + Send + Unpin>,
        writer: Writer,
        tls: Option<Authenticated>,
        socket: OwnedFd,
    ) -> Self {
        Self { reader: FramedRead::new(reader, codec(MAX_HELLO_BYTES)), writer, tls, purpose: Purpose::Link, socket }
    }
}

/// Receives the `Hello` of the other end, and its credential if the connection is encrypted.
async fn receive_greeting(channel: &mut Channel) -> Result<(Hello, Option<Credential>), HandshakeError> {
    let greeting = receive(&mut channel.reader).await?;
    let hello = decode(&greeting)?;
    if let Ok(StatedPurpose { purpose }) = decode(&greeting) {
        channel.purpose = purpose;
    }
    let credential = if channel.tls.is_some() { Some(decode(&receive(&mut channel.reader).await?)?) } else { None };
    Ok((hello, credential))
}

async fn receive(reader: &mut Reader) -> Result<BytesMut, HandshakeError> {
    let frame = reader.next().await.ok_or(HandshakeError::ClosedEarly)?;
    frame.map_err(|error| {
        // The codec reports a frame that is too long in this way.
        let too_long = error.kind() == io::ErrorKind::InvalidData;
        if too_long { HandshakeError::NotAHello(error.to_string()) } else { HandshakeError::Io(error) }
    })
}

fn decode<T: DeserializeOwned>(frame: &[u8]) -> Result<T, HandshakeError> {
    rmp_serde::from_slice(frame).map_err(|error| HandshakeError::NotAHello(error.to_string()))
}

/// The writing half of a connection. The reading half is a task that ends together with it.
pub(super) struct Connection {
    /// The key of the other node. `None` without encryption.
    pub(super) key: Option<KeyId>,
    /// The member that relays the connection.
    pub(super) hub: Option<NodeId>,
    writer: Writer,
    end: End,
}

/// Ends both halves of a connection and holds the reason.
#[derive(Debug, Clone)]
struct End {
    ended: CancellationToken,
    reason: Arc<OnceLock<String>>,
}

impl End {
    fn because(&self, reason: impl Into<String>) {
        // Only the first reason counts, because later errors follow from it.
        self.reason.get_or_init(|| reason.into());
        self.ended.cancel();
    }
}

/// A received frame, or the reason why it cannot be read.
#[derive(Debug)]
pub(super) struct Received {
    pub(super) frame: Result<Frame, UnreadableFrame>,
    /// Its size on the wire, without the length field.
    pub(super) bytes: usize,
    /// Its share of the memory for received frames. It is held until the frame has been handled.
    pub(super) memory: OwnedSemaphorePermit,
}

/// Decodes a frame as soon as there is memory for it.
async fn read(encoded: Bytes, memory: &Arc<Semaphore>) -> Result<Received, String> {
    let bytes = encoded.len();
    let is_large = bytes > LARGE_FRAME_BYTES;
    let apart = |error: tokio::task::JoinError| format!("decoding a frame has failed: {error}");
    let needed = if is_large {
        let encoded = encoded.clone();
        tokio::task::spawn_blocking(move || memory_for(&encoded)).await.map_err(apart)?
    } else {
        memory_for(&encoded)
    };
    if needed > MAX_FRAME_MEMORY_BYTES {
        return Err(format!("a frame of {bytes} bytes needs more memory than is allowed"));
    }
    let reserved = needed.min(FRAMES_MEMORY_BYTES) as u32;
    let memory = Arc::clone(memory).acquire_many_owned(reserved).await.map_err(|error| error.to_string())?;
    let frame = if is_large {
        tokio::task::spawn_blocking(move || Frame::read(&encoded)).await.map_err(apart)?
    } else {
        Frame::read(&encoded)
    };
    Ok(Received { frame, bytes, memory })
}

impl HandshakeResult {
    /// Returns the bytes that follow the handshake, without frames.
    pub(super) fn into_stream(mut self) -> Box<dyn Stream> {
        let read_ahead = io::Cursor::new(self.reader.read_buffer_mut().split());
        Box::new(tokio::io::join(AsyncReadExt::chain(read_ahead, self.reader.into_inner()), self.writer))
    }

    /// Starts to use the connection. `receive` gets each frame. While it runs, nothing further is read, and reading
    /// ends when it returns false. `on_end` is called when reading has ended.
    pub(super) fn split<R: Future<Output = bool> + Send>(
        self,
        memory: Arc<Semaphore>,
        receive: impl Fn(Received) -> R + Send + Sync,
        on_end: impl FnOnce() + Send,
    ) -> (Connection, impl Future<Output = ()> + Send) {
        let Self { mut reader, writer, key, hub, .. } = self;
        let end = End { ended: CancellationToken::new(), reason: Arc::default() };
        let connection = Connection { key, hub, writer, end: end.clone() };
        let reading = async move {
            let frames = async {
                loop {
                    let encoded = match reader.next().await {
                        // Only `Connection::close` sends the farewell of TLS.
                        None if key.is_some() => return UNUSED.to_owned(),
                        None => return "the peer closed the connection".to_owned(),
                        // TLS reports a peer that has ended without a farewell in this way.
                        Some(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => {
                            return "the peer closed the connection".to_owned();
                        }
                        Some(Err(error)) => return error.to_string(),
                        Some(Ok(encoded)) => encoded,
                    };
                    let received = match read(encoded.freeze(), &memory).await {
                        Ok(received) => received,
                        Err(reason) => return reason,
                    };
                    if let Err(UnreadableFrame { reason, kind: None }) = &received.frame {
                        return format!("the peer sent an unreadable frame: {reason}");
                    }
                    if !receive(received).await {
                        return "this node is stopping".to_owned();
                    }
                }
            };
            tokio::select! {
                () = end.ended.cancelled() => {}
                reason = frames => end.because(reason),
            }
            on_end();
        };
        (connection, reading)
    }
}

impl Connection {
    /// The reason why the connection has ended, or `None` if it is open.
    pub(super) fn ended(&self) -> Option<&str> {
        self.end.ended.is_cancelled().then(|| self.end.reason.get().map_or("closed", String::as_str))
    }

    /// Ends the connection for `reason`, including its reading half.
    pub(super) fn end(&self, reason: impl Into<String>) {
        self.end.because(reason);
    }

    /// Closes a connection on purpose. Frames that the peer has already sent are still read, until the peer
    /// closes its side too.
    pub(super) async fn close(mut self, patience: Duration) {
        let closing = async {
            if self.writer.shutdown().await.is_ok() {
                self.end.ended.cancelled().await;
            }
        };
        // Dropping the connection ends it in any case.
        let _ = timeout(patience, closing).await;
    }

    /// Writes all of `batch` and flushes it. The time limit `patience` starts again after each progress. Returns false
    /// if the connection has ended.
    pub(super) async fn write(&mut self, batch: &mut BytesMut, patience: Duration) -> bool {
        let ended = self.end.ended.clone();
        let writing = async {
            while batch.has_remaining() {
                match timeout(patience, self.writer.write_buf(batch)).await {
                    Ok(Ok(0)) => return Err("the peer accepts no more data".to_owned()),
                    Ok(Ok(_)) => {}
                    Ok(Err(error)) => return Err(error.to_string()),
                    Err(_) => return Err(format!("the peer has read nothing for {patience:?}")),
                }
            }
            match timeout(patience, self.writer.flush()).await {
                Ok(Ok(())) => Ok(()),
                Ok(Err(error)) => Err(error.to_string()),
                Err(_) => Err(format!("the peer has read nothing for {patience:?}")),
            }
        };
        let written = tokio::select! {
            written = writing => written,
            () = ended.cancelled() => return false,
        };
        written.map_err(|reason| self.end.because(reason)).is_ok()
    }
}

/// Dropping a connection also ends its reading half.
impl Drop for Connection {
    fn drop(&mut self) {
        self.end.ended.cancel();
    }
}
