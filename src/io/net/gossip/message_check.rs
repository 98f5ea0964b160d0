//! Checks each received message for the gossip library, which trusts its peers.
//!
//! Some messages that the library can parse make its task panic, and this would end all gossip of the node. It panics
//! if:
//!
//! - the first character of a key is not ASCII,
//! - a version goes backwards within one message,
//! - a peer sends newer keys of this node's present run than the node has published,
//! - the digest of all known nodes no longer fits into a message.
//!
//! [`MessageCheck`] reads every message first, in the library's own format, and passes on only safe ones. It counts all
//! runs of nodes that it has let in, because together they decide how much space the digest has left.
//!
//! The format is as follows. All integers are little-endian. A text is its length in bytes (two bytes) and its bytes.
//!
//! ```text
//! message: 45139 (2 bytes), 0, then  0 digest text | 1 digest delta | 2 delta | 3
//! digest:  count (2), for each an id, heartbeat (8), collected up to (8), version (8)
//! id:      text, generation (8), 4 or 6 and the address, port (2)
//! delta:   blocks, each  1 length (2) zstd | 2 length (2) plain,  then 0; inside them operations:
//!          0 id, collected up to (8), from version (8) | 1 key, value, version (8), status (1) | 2 version (8)
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use chitchat::{ChitchatId, ChitchatMessage, DeletionStatus, Deserializable, VersionedValue};

use flockwork_model::id::{Generation, NodeId};

use super::news;
use super::node_info::MAX_VALUE_BYTES;
use super::view::EPOCH_BITS;
use super::wire::Unpacker;

/// The longest message that the library accepts.
pub(super) const MAX_MESSAGE_BYTES: usize = 65_507;
/// The largest digest of all known runs, in bytes. The rest of a message must hold a delta with the largest value. The
/// limit is enough for about 1,140 runs with IPv4 addresses. The library panics at about 1,330.
pub(super) const MAX_DIGEST_BYTES: usize = 56_000;
/// The digest size from which on a warning is logged, in bytes. Then there is still time to look for the reason.
pub(super) const CROWDED_DIGEST_BYTES: usize = 40_000;
/// The largest size of an unpacked delta. The info of a thousand nodes takes less than two megabytes.
const MAX_DELTA_BYTES: usize = 8 << 20;
const MAX_BLOCK_BYTES: usize = 65_535;
/// The number of keys that one run of a node may have. This version uses at most two dozen. Later versions may use
/// more.
const MAX_KEYS: usize = 48;
const MAX_KEY_BYTES: usize = 64;
pub(super) const MAGIC: u16 = 45_139;

/// One run of a node, as the library identifies it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct NodeRun {
    pub(super) node: NodeId,
    /// The library's generation, which contains the node's generation and the epoch.
    pub(super) generation: u64,
    pub(super) addr: SocketAddr,
}

impl NodeRun {
    /// Converts the library's id. `None` if its name is not a node id.
    pub(super) fn of(id: &ChitchatId) -> Option<Self> {
        let node = id.node_id.parse().ok()?;
        Some(Self { node, generation: id.generation_id, addr: id.gossip_advertise_addr })
    }

    /// The library's id of this run.
    pub(super) fn id(&self) -> ChitchatId {
        ChitchatId::new(self.node.to_string(), self.generation, self.addr)
    }

    /// The size of this run's entry in a digest.
    fn digest_bytes(&self) -> usize {
        let address = if self.addr.is_ipv4() { 4 } else { 16 };
        2 + 8 + 8 + 1 + address + 2 + 3 * 8
    }
}

/// The number of runs that may be known only from datagrams, whose senders can be forged. Handshakes with members soon
/// succeed. In clusters of more than about 150 nodes, gossip messages are larger than a datagram.
const MAX_UNCONFIRMED: usize = 256;

/// Why a message is not passed on to the library.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum UnsafeMessage {
    #[error("the bytes are not a gossip message: {0}")]
    Malformed(&'static str),
    #[error("the unpacked message is larger than {MAX_DELTA_BYTES} bytes")]
    Bomb,
    #[error("a key is not 1 to {MAX_KEY_BYTES} characters out of a-z, 0-9 and `._/-`")]
    ForeignKey,
    #[error("a value has {0} bytes; at most {MAX_VALUE_BYTES} are allowed")]
    LargeValue(usize),
    #[error("a node has more than {MAX_KEYS} keys")]
    TooManyKeys,
    #[error("the name of a node is not a node id")]
    ForeignId,
    #[error("the versions of a node's keys go backwards")]
    Backwards,
    #[error("the message contains newer keys of this node's present run than the node has published")]
    InOurName,
}

/// A message that the library can handle safely.
#[derive(Debug)]
pub(super) struct CheckedMessage {
    pub(super) message: ChitchatMessage,
    /// The number of runs that were removed from the message, because this node's own digest would become too large, or
    /// because datagrams have named too many. The other runs in the message are kept.
    pub(super) kept_out: usize,
    /// A run that was removed because its generation is too far in the future.
    pub(super) from_the_future: Option<NodeRun>,
    /// The number of entries in the message's digest.
    pub(super) digest_entries: usize,
    /// The unknown runs whose keys have arrived as news. The library ignores them, because no digest has named them.
    pub(super) introduced: Vec<Introduction>,
    /// Whether an unknown run begins a comparison, and knows only itself.
    pub(super) is_first_call: bool,
}

/// The number of runs that a message names if it begins a comparison. 0 for all other messages.
pub(super) fn digest_entries_of_call(message: &[u8]) -> usize {
    match message.strip_prefix(&MAGIC.to_le_bytes()) {
        Some([0, 0, low, high, ..]) => u16::from_le_bytes([*low, *high]).into(),
        Some(_) | None => 0,
    }
}

/// A run with all its keys.
pub(super) type Introduction = (NodeRun, Vec<(String, VersionedValue)>);

/// The known state of one run of a node.
#[derive(Debug, Default)]
struct KnownRun {
    keys: BTreeSet<String>,
    /// A peer has named the run over a link, or a handshake with this node has succeeded.
    is_confirmed: bool,
    /// The version up to which the library has all keys, as far as the messages show.
    version: u64,
}

/// The highest generation and heartbeat of this node that other nodes know.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct GenerationSeen {
    pub(super) generation: u64,
    pub(super) heartbeat: u64,
}

/// Checks messages before the library reads them.
#[derive(Debug)]
pub(super) struct MessageCheck {
    own: NodeId,
    /// The library's generation of this node's present run, and its address. Other nodes may mention earlier runs of
    /// this node, and other processes that use the same id.
    present: (u64, Option<SocketAddr>),
    /// The highest version of the keys that the present run has published.
    published_version: u64,
    /// Every run that the library knows, or is about to learn, with its keys.
    known: BTreeMap<NodeRun, KnownRun>,
    /// The runs named in the last message that was passed on. The library may not have read that message yet when
    /// [`Self::retain`] is called.
    latest: BTreeSet<NodeRun>,
    /// The latest run of this node that other nodes mention.
    reported_run: Option<GenerationSeen>,
    unpacker: Unpacker,
}

impl MessageCheck {
    pub(super) fn new(own: NodeId) -> Self {
        Self {
            own,
            present: (0, None),
            published_version: 0,
            known: BTreeMap::new(),
            latest: BTreeSet::new(),
            reported_run: None,
            unpacker: Unpacker::default(),
        }
    }

    /// Sets the present run of this node: the library's generation, and the address where the node listens. The run
    /// begins with `keys` keys.
    pub(super) fn begin(&mut self, generation: u64, addr: SocketAddr, keys: usize) {
        self.present = (generation, Some(addr));
        self.published_version = keys as u64;
        self.known.values_mut().for_each(|known| known.version = 0);
    }

    /// Sets the version of this node's latest key. Must be called before any peer can learn of that key.
    pub(super) fn set_published_version(&mut self, version: u64) {
        self.published_version = version;
    }

    /// Whether `run` is a run of this node. False for another process that started with the same generation at
    /// another address.
    fn is_own(&self, run: &NodeRun) -> bool {
        let (generation, addr) = self.present;
        let same_generation = run.generation >> EPOCH_BITS == generation >> EPOCH_BITS;
        run.node == self.own && !(same_generation && addr.is_some_and(|addr| addr != run.addr))
    }

    /// Checks a message and removes runs that the library must not learn. No node can have a generation above `latest`.
    /// A run counts as confirmed if the message arrived over a link, or if a handshake with that node has succeeded.
    ///
    /// # Errors
    /// The message is malformed or unsafe.
    pub(super) fn admit(
        &mut self,
        bytes: &[u8],
        latest: Generation,
        is_confirmed: impl Fn(&NodeRun) -> bool,
    ) -> Result<CheckedMessage, UnsafeMessage> {
        if bytes.len() > MAX_MESSAGE_BYTES {
            return Err(UnsafeMessage::Malformed("it is longer than 65,507 bytes"));
        }
        // The library may not know a run without keys: it does not see the first call of a node that is referred to others.
        let is_unknown = |run: &NodeRun| self.known.get(run).is_none_or(|known| known.version == 0);
        let contents = Contents::read(bytes, &mut self.unpacker, is_unknown)?;
        let reported_run =
            |entry: &DigestEntry| GenerationSeen { generation: entry.run.generation, heartbeat: entry.heartbeat };
        self.reported_run = contents
            .digest
            .iter()
            .filter(|entry| self.is_own(&entry.run))
            .map(reported_run)
            .max()
            .max(self.reported_run);
        // Peers often return keys that this node has published after it asked them. The library ignores these.
        let is_newer = |delta: &Delta| delta.latest_version > self.published_version;
        let mut deltas = contents.deltas.iter();
        if deltas.any(|(run, delta)| self.is_own(run) && run.generation == self.present.0 && is_newer(delta)) {
            // The maximum makes this visible even if this node's own heartbeat is higher by now.
            self.reported_run =
                self.reported_run.max(Some(GenerationSeen { generation: self.present.0, heartbeat: u64::MAX }));
            return Err(UnsafeMessage::InOurName);
        }
        for (run, Delta { keys, .. }) in &contents.deltas {
            let known = self.known.get(run).into_iter().flat_map(|known| &known.keys);
            let known = known.filter(|key| !keys.contains(*key)).count();
            if known + keys.len() > MAX_KEYS {
                return Err(UnsafeMessage::TooManyKeys);
            }
        }
        let in_news = contents.deltas.iter().filter(|(run, delta)| delta.values.is_some() && !self.is_own(run));
        let mentioned = contents.digest.iter().map(|entry| entry.run).chain(in_news.map(|(run, _)| *run));
        let (mut named, mut space) = (BTreeSet::new(), None);
        let (mut from_the_future, mut kept_out) = (None, 0);
        for run in mentioned {
            if run.generation >> EPOCH_BITS > latest.0 {
                from_the_future = Some(run);
                continue;
            }
            if !self.known.contains_key(&run) && !named.contains(&run) {
                let (room, places) = space.get_or_insert_with(|| self.free_space());
                let place = usize::from(!is_confirmed(&run));
                let (Some(left), true) = (room.checked_sub(run.digest_bytes()), *places >= place) else {
                    kept_out += 1;
                    continue;
                };
                (*room, *places) = (left, *places - place);
            }
            named.insert(run);
        }
        let left_out = contents.digest.iter().filter(|entry| !named.contains(&entry.run)).count();
        let without = (left_out > 0).then(|| contents.encode_only(&named));
        let message = ChitchatMessage::deserialize(&mut without.as_deref().unwrap_or(bytes))
            .map_err(|_| UnsafeMessage::Malformed("the library cannot parse it"))?;
        let is_first_call = matches!(message, ChitchatMessage::Syn { .. })
            && contents.digest.len() == 1
            && named.first().is_some_and(|run| !self.known.contains_key(run));
        for run in &named {
            let known = self.known.entry(*run).or_default();
            known.is_confirmed = known.is_confirmed || is_confirmed(run);
        }
        let mut introduced = Vec::new();
        for (run, Delta { mut keys, values, from_version, latest_version }) in contents.deltas {
            // The library ignores keys of a node that no digest has named.
            if let Some(known) = self.known.get_mut(&run) {
                keys.retain(|key| !known.keys.contains(key));
                known.keys.extend(keys);
                if from_version <= known.version {
                    known.version = known.version.max(latest_version);
                }
                introduced.extend(values.map(|values| (run, values)));
            }
        }
        self.latest = named;
        Ok(CheckedMessage {
            message,
            kept_out,
            from_the_future,
            digest_entries: contents.digest.len(),
            introduced,
            is_first_call,
        })
    }

    /// Removes the runs from news that the library has in this version already: each change arrives from several neighbours.
    /// Returns `None` if nothing is left. Other messages stay as they are.
    pub(super) fn without_old_news(&self, message: Vec<u8>) -> Option<Vec<u8>> {
        let Some(Ok(runs)) = news::operations_in(&message).map(split_runs) else { return Some(message) };
        let is_new = |run, version| self.known.get(&run).is_none_or(|known| known.version < version);
        let fresh: Vec<&[u8]> =
            runs.into_iter().filter(|(run, version, _)| is_new(*run, *version)).map(|(.., bytes)| bytes).collect();
        (!fresh.is_empty()).then(|| news::message(&fresh.concat()))
    }

    /// The bytes that the digest may still grow, and the number of further runs that only datagrams may name.
    fn free_space(&self) -> (usize, usize) {
        let unconfirmed = self.known.values().filter(|known| !known.is_confirmed).count();
        (MAX_DIGEST_BYTES.saturating_sub(self.digest_bytes()), MAX_UNCONFIRMED.saturating_sub(unconfirmed))
    }

    /// Removes the runs that the library has forgotten, and confirms those whose node has completed a handshake.
    pub(super) fn retain(&mut self, actual: &BTreeSet<NodeRun>, is_greeted: impl Fn(&NodeRun) -> bool) {
        self.known.retain(|run, _| actual.contains(run) || self.latest.contains(run));
        for run in actual {
            let known = self.known.entry(*run).or_default();
            known.is_confirmed = known.is_confirmed || is_greeted(run);
        }
    }

    /// The number of known runs, and the size of a digest of them in bytes.
    pub(super) fn size(&self) -> (usize, usize) {
        (self.known.len(), self.digest_bytes())
    }

    /// The latest run of another node at `addr`.
    pub(super) fn run_at(&self, addr: SocketAddr) -> Option<NodeRun> {
        let there = self.known.keys().filter(|run| run.addr == addr && run.node != self.own);
        there.max_by_key(|run| run.generation).copied()
    }

    /// The address of the latest run of `node`.
    #[cfg(test)]
    fn addr_of(&self, node: NodeId) -> Option<SocketAddr> {
        let runs = self.known.keys().filter(|run| run.node == node);
        runs.max_by_key(|run| run.generation).map(|run| run.addr)
    }

    /// The latest run of this node that other nodes have mentioned.
    pub(super) fn reported_run(&self) -> Option<GenerationSeen> {
        self.reported_run
    }

    fn digest_bytes(&self) -> usize {
        2 + self.known.keys().map(NodeRun::digest_bytes).sum::<usize>()
    }
}

struct DigestEntry<'a> {
    run: NodeRun,
    heartbeat: u64,
    raw: &'a [u8],
}

/// The parts of a message that the check needs.
struct Contents<'a> {
    /// The bytes before the digest.
    head: &'a [u8],
    digest: Vec<DigestEntry<'a>>,
    /// The bytes after the digest.
    tail: &'a [u8],
    deltas: BTreeMap<NodeRun, Delta>,
}

/// The part of a message that describes the keys of one run.
#[derive(Debug, Default)]
struct Delta {
    keys: BTreeSet<String>,
    /// The version after which the delta begins.
    from_version: u64,
    /// The highest version that occurs in the delta, including that of deleted keys.
    latest_version: u64,
    /// The values, if they are all of an unknown run and arrive without a digest.
    values: Option<Vec<(String, VersionedValue)>>,
}

impl<'a> Contents<'a> {
    fn read(
        message: &'a [u8],
        unpacker: &mut Unpacker,
        is_unknown: impl Fn(&NodeRun) -> bool,
    ) -> Result<Self, UnsafeMessage> {
        let mut bytes = ByteReader(message);
        if bytes.u16()? != MAGIC || bytes.u8()? != 0 {
            return Err(UnsafeMessage::Malformed("it does not begin with the protocol number"));
        }
        let kind = bytes.u8()?;
        let head = &message[..message.len() - bytes.0.len()];
        let digest = if kind <= 1 { read_digest(&mut bytes)? } else { Vec::new() };
        let mut contents = Self { head, digest, tail: bytes.0, deltas: BTreeMap::new() };
        match kind {
            0 => {
                bytes.text()?;
            }
            1 | 2 => contents.read_delta(&unpack(&mut bytes, unpacker)?, |run| kind == 2 && is_unknown(run))?,
            3 => {}
            _ => return Err(UnsafeMessage::Malformed("its kind is unknown")),
        }
        if bytes.0.is_empty() { Ok(contents) } else { Err(UnsafeMessage::Malformed("bytes follow after its end")) }
    }

    /// The message, with only those digest entries whose run is in `named`.
    fn encode_only(&self, named: &BTreeSet<NodeRun>) -> Vec<u8> {
        let kept: Vec<&[u8]> =
            self.digest.iter().filter(|entry| named.contains(&entry.run)).map(|entry| entry.raw).collect();
        let count = (kept.len() as u16).to_le_bytes();
        [self.head, &count, &kept.concat(), self.tail].concat()
    }

    fn read_delta(&mut self, operations: &[u8], wants_values: impl Fn(&NodeRun) -> bool) -> Result<(), UnsafeMessage> {
        let mut operations = ByteReader(operations);
        // The run that the operations describe, and the highest version of its keys so far.
        let mut current: Option<(&mut Delta, u64)> = None;
        let headless = || UnsafeMessage::Malformed("an operation precedes the node that it belongs to");
        while !operations.0.is_empty() {
            match operations.u8()? {
                0 => {
                    let run = operations.node_run()?;
                    let (deleted_up_to, from) = (operations.u64()?, operations.u64()?);
                    if self.deltas.contains_key(&run) {
                        return Err(UnsafeMessage::Malformed("a node occurs twice"));
                    }
                    let delta = self.deltas.entry(run).or_default();
                    (delta.from_version, delta.latest_version) = (from, deleted_up_to);
                    delta.values = (from == 0 && wants_values(&run)).then(Vec::new);
                    current = Some((delta, 0));
                }
                1 => {
                    let (key, value) = (operations.text()?, operations.text()?);
                    let (version, status) = (operations.u64()?, operations.u8()?);
                    let (delta, highest) = current.as_mut().ok_or_else(headless)?;
                    let plain = |c: u8| c.is_ascii_lowercase() || c.is_ascii_digit() || b"._/-".contains(&c);
                    if key.is_empty() || key.len() > MAX_KEY_BYTES || !key.bytes().all(plain) {
                        return Err(UnsafeMessage::ForeignKey);
                    }
                    if value.len() > MAX_VALUE_BYTES {
                        return Err(UnsafeMessage::LargeValue(value.len()));
                    }
                    if version <= *highest {
                        return Err(UnsafeMessage::Backwards);
                    }
                    if status > 2 {
                        return Err(UnsafeMessage::Malformed("the status of a key is unknown"));
                    }
                    *highest = version;
                    delta.latest_version = delta.latest_version.max(version);
                    delta.keys.insert(key.to_owned());
                    if let Some(values) = &mut delta.values {
                        let value = VersionedValue { value: value.to_owned(), version, status: DeletionStatus::Set };
                        values.push((key.to_owned(), value));
                    }
                }
                2 => {
                    let version = operations.u64()?;
                    let (delta, highest) = current.as_mut().ok_or_else(headless)?;
                    if version < *highest {
                        return Err(UnsafeMessage::Backwards);
                    }
                    *highest = version;
                    delta.latest_version = delta.latest_version.max(version);
                }
                _ => return Err(UnsafeMessage::Malformed("an operation is unknown")),
            }
        }
        Ok(())
    }
}

/// A run in news, with its highest version and its operations.
type RunInNews<'a> = (NodeRun, u64, &'a [u8]);

fn split_runs(operations: &[u8]) -> Result<Vec<RunInNews<'_>>, UnsafeMessage> {
    let (mut bytes, mut runs) = (ByteReader(operations), Vec::new());
    while !bytes.0.is_empty() {
        let (before, mut version) = (bytes.0, 0);
        if bytes.u8()? != 0 {
            return Err(UnsafeMessage::Malformed("news has only runs and their keys"));
        }
        let run = bytes.node_run()?;
        bytes.take(16)?;
        while bytes.0.first() == Some(&1) {
            bytes.u8()?;
            for _ in ["key", "value"] {
                let length = bytes.u16()?;
                bytes.take(length.into())?;
            }
            version = bytes.u64()?;
            bytes.u8()?;
        }
        runs.push((run, version, &before[..before.len() - bytes.0.len()]));
    }
    Ok(runs)
}

fn read_digest<'a>(bytes: &mut ByteReader<'a>) -> Result<Vec<DigestEntry<'a>>, UnsafeMessage> {
    let mut digest = Vec::new();
    for _ in 0..bytes.u16()? {
        let before = bytes.0;
        let run = bytes.node_run()?;
        let heartbeat = bytes.u64()?;
        let (_collected_up_to, _version) = (bytes.u64()?, bytes.u64()?);
        digest.push(DigestEntry { run, heartbeat, raw: &before[..before.len() - bytes.0.len()] });
    }
    Ok(digest)
}

/// Unpacks the blocks of a delta and returns its operations.
fn unpack(bytes: &mut ByteReader<'_>, unpacker: &mut Unpacker) -> Result<Vec<u8>, UnsafeMessage> {
    let mut unpacked = Vec::new();
    loop {
        let kind = bytes.u8()?;
        if kind == 0 {
            return Ok(unpacked);
        }
        let length = usize::from(bytes.u16()?);
        let block = bytes.take(length)?;
        match kind {
            1 => {
                let plain = unpacker.decompress(block, MAX_BLOCK_BYTES);
                unpacked.extend(plain.ok_or(UnsafeMessage::Malformed("a block cannot be decompressed"))?);
            }
            2 => unpacked.extend_from_slice(block),
            _ => return Err(UnsafeMessage::Malformed("the kind of a block is unknown")),
        }
        if unpacked.len() > MAX_DELTA_BYTES {
            return Err(UnsafeMessage::Bomb);
        }
    }
}

/// The bytes that are not read yet.
struct ByteReader<'a>(&'a [u8]);

impl<'a> ByteReader<'a> {
    fn take(&mut self, length: usize) -> Result<&'a [u8], UnsafeMessage> {
        let (taken, rest) = self.0.split_at_checked(length).ok_or(UnsafeMessage::Malformed("it ends too early"))?;
        self.0 = rest;
        Ok(taken)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], UnsafeMessage> {
        let (taken, rest) = self.0.split_first_chunk().ok_or(UnsafeMessage::Malformed("it ends too early"))?;
        self.0 = rest;
        Ok(*taken)
    }

    fn u8(&mut self) -> Result<u8, UnsafeMessage> {
        self.array().map(u8::from_le_bytes)
    }

    fn u16(&mut self) -> Result<u16, UnsafeMessage> {
        self.array().map(u16::from_le_bytes)
    }

    fn u64(&mut self) -> Result<u64, UnsafeMessage> {
        self.array().map(u64::from_le_bytes)
    }

    fn text(&mut self) -> Result<&'a str, UnsafeMessage> {
        let length = usize::from(self.u16()?);
        std::str::from_utf8(self.take(length)?).map_err(|_| UnsafeMessage::Malformed("a text is not UTF-8"))
    }

    fn node_run(&mut self) -> Result<NodeRun, UnsafeMessage> {
        let name = self.text()?;
        let node: NodeId = name.parse().map_err(|_| UnsafeMessage::ForeignId)?;
        // Only one spelling is allowed. Otherwise one node could take several entries in the digest.
        if node.to_string() != name {
            return Err(UnsafeMessage::ForeignId);
        }
        let generation = self.u64()?;
        let ip = match self.u8()? {
            4 => IpAddr::from(self.array::<4>()?),
            6 => IpAddr::from(self.array::<16>()?),
            _ => return Err(UnsafeMessage::Malformed("the kind of an address is unknown")),
        };
        Ok(NodeRun { node, generation, addr: SocketAddr::new(ip, self.u16()?) })
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Builds messages that the library would never write.
    #[derive(Default)]
    pub(in crate::net::gossip) struct Forgery {
        digest: Vec<u8>,
        entries: u16,
        operations: Vec<u8>,
    }

    fn text(text: &str) -> Vec<u8> {
        [&u16::try_from(text.len()).unwrap().to_le_bytes()[..], text.as_bytes()].concat()
    }

    fn id(name: &str, generation: u64, port: u16) -> Vec<u8> {
        [text(name), generation.to_le_bytes().to_vec(), vec![4, 127, 0, 0, 1], port.to_le_bytes().to_vec()].concat()
    }

    impl Forgery {
        pub(in crate::net::gossip) fn name(mut self, node: &str, generation: u64, heartbeat: u64) -> Self {
            self.digest.extend(id(node, generation, 1_000));
            self.digest.extend(heartbeat.to_le_bytes());
            self.digest.extend([0; 16]);
            self.entries += 1;
            self
        }

        pub(in crate::net::gossip) fn about(mut self, node: &str, generation: u64) -> Self {
            self.operations.push(0);
            self.operations.extend(id(node, generation, 1_000));
            self.operations.extend([0; 16]);
            self
        }

        pub(in crate::net::gossip) fn set(mut self, key: &str, value: &str, version: u64) -> Self {
            self.operations.extend([vec![1], text(key), text(value), version.to_le_bytes().to_vec(), vec![0]].concat());
            self
        }

        fn raise(mut self, version: u64) -> Self {
            self.operations.push(2);
            self.operations.extend(version.to_le_bytes());
            self
        }

        pub(in crate::net::gossip) fn forge(self) -> Vec<u8> {
            let mut message = [&MAGIC.to_le_bytes()[..], &[0, 1], &self.entries.to_le_bytes(), &self.digest].concat();
            for block in self.operations.chunks(60_000) {
                message.push(2);
                message.extend(u16::try_from(block.len()).unwrap().to_le_bytes());
                message.extend(block);
            }
            message.push(0);
            message
        }
    }

    const LATEST: Generation = Generation(1_000);

    fn admit(check: &mut MessageCheck, message: &[u8]) -> Result<CheckedMessage, UnsafeMessage> {
        check.admit(message, LATEST, |_| true)
    }

    fn refused(forgery: Forgery) -> UnsafeMessage {
        let mut check = MessageCheck::new(NodeId(1));
        check.begin(7, SocketAddr::from(([127, 0, 0, 1], 1_000)), 4);
        admit(&mut check, &forgery.forge()).expect_err("the message is refused")
    }

    #[test]
    fn valid_message_is_passed_on() {
        let mut check = MessageCheck::new(NodeId(1));
        let message = Forgery::default().name("00000002", 7, 3).about("00000002", 7).set("a.b/c-1", "x", 5).raise(6);
        let admitted = admit(&mut check, &message.forge()).unwrap();
        assert!(matches!(admitted, CheckedMessage { message: ChitchatMessage::SynAck { .. }, kept_out: 0, .. }));
        let addr = SocketAddr::from(([127, 0, 0, 1], 1_000));
        assert_eq!((check.run_at(addr).map(|run| run.node), check.addr_of(NodeId(2))), (Some(NodeId(2)), Some(addr)));
        assert_eq!(check.size().0, 1);
        // When the library forgets a run, the check forgets it after the next message.
        assert!(admit(&mut check, &Forgery::default().forge()).is_ok());
        check.retain(&BTreeSet::new(), |_| false);
        assert_eq!(check.size().0, 0);
    }

    #[test]
    fn messages_that_make_the_library_panic_are_refused() {
        let about = || Forgery::default().about("00000002", 7);
        assert_eq!(refused(about().set("é", "x", 1)), UnsafeMessage::ForeignKey);
        assert_eq!(refused(about().set("", "x", 1)), UnsafeMessage::ForeignKey);
        assert_eq!(refused(about().set("k", &"x".repeat(MAX_VALUE_BYTES + 1), 1)), UnsafeMessage::LargeValue(4_097));
        assert_eq!(refused(about().set("a", "x", 5).set("b", "x", 5)), UnsafeMessage::Backwards);
        assert_eq!(refused(about().set("a", "x", 5).raise(3)), UnsafeMessage::Backwards);
        assert_eq!(refused(Forgery::default().about("00000001", 7).set("a", "x", 5)), UnsafeMessage::InOurName);
        assert_eq!(refused(Forgery::default().name("node-one", 7, 1)), UnsafeMessage::ForeignId);
        assert_eq!(refused(Forgery::default().name("0000000A", 7, 1)), UnsafeMessage::ForeignId);
        let many = (0..=MAX_KEYS as u64).fold(about(), |all, n| all.set(&format!("k{n}"), "", n + 1));
        assert_eq!(refused(many), UnsafeMessage::TooManyKeys);
        assert!(matches!(refused(Forgery::default().set("a", "x", 1)), UnsafeMessage::Malformed(_)));
    }

    #[test]
    fn own_keys_that_come_back_late_are_no_fault() {
        let mut check = MessageCheck::new(NodeId(1));
        check.begin(7, SocketAddr::from(([127, 0, 0, 1], 1_000)), 4);
        let returned = |version| Forgery::default().about("00000001", 7).set("a", "x", version).forge();
        assert!(admit(&mut check, &returned(4)).is_ok());
        check.set_published_version(5);
        assert!(admit(&mut check, &returned(5)).is_ok());
        assert_eq!(check.reported_run(), None);
        assert_eq!(admit(&mut check, &returned(6)).unwrap_err(), UnsafeMessage::InOurName);
        assert!(check.reported_run().is_some());
    }

    #[test]
    fn news_introduces_a_run_once() {
        let mut check = MessageCheck::new(NodeId(1));
        let of = |node, version| Forgery::default().about(node, 7).set("a", "x", version).operations;
        let first = news::message(&of("00000002", 5));
        assert_eq!(admit(&mut check, &first).unwrap().introduced.len(), 1);
        assert_eq!(check.without_old_news(first), None);
        let mixed = news::message(&[of("00000002", 4), of("00000003", 1)].concat());
        assert_eq!(check.without_old_news(mixed), Some(news::message(&of("00000003", 1))));
        let newer = check.without_old_news(news::message(&of("00000002", 6))).unwrap();
        assert!(admit(&mut check, &newer).unwrap().introduced.is_empty());
    }

    #[test]
    fn key_limit_counts_the_keys_of_all_messages() {
        let mut check = MessageCheck::new(NodeId(1));
        let mut said = |n: u64| {
            let message = Forgery::default().name("00000002", 7, n).about("00000002", 7);
            admit(&mut check, &message.set(&format!("k{n}"), "", n).forge()).map(|_| ())
        };
        assert!((1..=MAX_KEYS as u64).all(|n| said(n).is_ok()));
        assert_eq!(said(MAX_KEYS as u64 + 1), Err(UnsafeMessage::TooManyKeys));
        assert_eq!(said(3), Ok(()), "a known key may change");
    }

    #[test]
    fn new_nodes_are_refused_before_the_digest_is_too_large() {
        let mut check = MessageCheck::new(NodeId(1));
        let crowd = |range: std::ops::Range<u32>| {
            range.fold(Forgery::default(), |all, n| all.name(&NodeId(n).to_string(), 7, 1)).forge()
        };
        assert!(admit(&mut check, &crowd(2..802)).is_ok());
        assert!(check.size().1 < CROWDED_DIGEST_BYTES);
        assert!(admit(&mut check, &crowd(700..1_100)).is_ok());
        assert!(check.size().1 > CROWDED_DIGEST_BYTES);
        let kept_out = admit(&mut check, &crowd(1_000..1_300)).unwrap().kept_out;
        assert!(kept_out > 100 && check.size().1 <= MAX_DIGEST_BYTES);
        assert_eq!(check.size().0 + kept_out, 1_298, "all nodes that fit are known");
        assert_eq!(admit(&mut check, &crowd(900..1_100)).unwrap().kept_out, 0, "known nodes are never refused");
    }

    #[test]
    fn truncated_and_damaged_messages_do_not_panic() {
        let whole = Forgery::default().name("00000002", 7, 3).about("00000002", 7).set("key", "value", 5).forge();
        for length in 0..whole.len() {
            assert!(admit(&mut MessageCheck::new(NodeId(1)), &whole[..length]).is_err());
        }
        for at in 0..whole.len() {
            for bit in 0..8 {
                let mut flipped = whole.clone();
                flipped[at] ^= 1 << bit;
                let _ = admit(&mut MessageCheck::new(NodeId(1)), &flipped);
            }
        }
    }

    #[test]
    fn message_that_unpacks_to_too_many_bytes_is_refused() {
        let zeros = zstd::bulk::compress(&[2; 60_000], 1).unwrap();
        let mut message = [&MAGIC.to_le_bytes()[..], &[0, 2]].concat();
        while message.len() + zeros.len() + 4 < MAX_MESSAGE_BYTES {
            message.push(1);
            message.extend(u16::try_from(zeros.len()).unwrap().to_le_bytes());
            message.extend(&zeros);
        }
        message.push(0);
        assert!(matches!(admit(&mut MessageCheck::new(NodeId(1)), &message), Err(UnsafeMessage::Bomb)));
    }

    #[test]
    fn datagrams_alone_add_a_limited_number_of_nodes() {
        let mut check = MessageCheck::new(NodeId(1));
        let crowd = |range: std::ops::Range<u32>| {
            range.fold(Forgery::default(), |all, n| all.name(&NodeId(n).to_string(), 7, 1)).forge()
        };
        for from in (1_000..40_000).step_by(1_000) {
            assert!(check.admit(&crowd(from..from + 30), LATEST, |_| false).is_ok());
        }
        assert_eq!(check.size().0, MAX_UNCONFIRMED);
        assert_eq!(check.admit(&crowd(2..4), LATEST, |run| run.node == NodeId(2)).unwrap().kept_out, 1);
        assert!(check.addr_of(NodeId(2)).is_some(), "its handshake has succeeded");
        assert_eq!(
            check.admit(&crowd(2..602), LATEST, |_| true).unwrap().kept_out,
            0,
            "links may name any number of nodes"
        );
    }

    #[test]
    fn node_with_a_generation_far_in_the_future_is_ignored() {
        let mut check = MessageCheck::new(NodeId(1));
        let message = Forgery::default().name("00000002", 1_001 << EPOCH_BITS, 3).name("00000003", 7, 3);
        let admitted = admit(&mut check, &message.forge()).unwrap();
        assert_eq!((admitted.kept_out, admitted.from_the_future.map(|run| run.node)), (0, Some(NodeId(2))));
        assert_eq!((check.size().0, check.addr_of(NodeId(2))), (1, None));
    }
}
