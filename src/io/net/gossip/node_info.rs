//! Converts node info to gossip keys and back for the gossip library.
//!
//! - Each key holds values that change about equally often, because a changed key is sent again as a whole. For
//!   example, the identity of a node never changes in one run, but its load changes all the time.
//! - Values are compact JSON. JSON compresses well among many nodes, and people can read it. The set of held partitions
//!   is MessagePack in base64.
//! - No value is longer than [`MAX_VALUE_BYTES`]. At the first value that is too large for its packets, the library
//!   stops sending a node's keys without an error. So larger node info is refused.
//! - All keys are ASCII constants of this file. The library panics at the receiver if the first character of a key
//!   takes more than one byte.
//! - Keys are never deleted. A reader ignores unknown keys. If a key is missing, the node info is incomplete, and is
//!   not reported.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use data_encoding::BASE64_NOPAD;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use flockwork_model::gpu::Gpu;
use flockwork_model::id::{Generation, Incarnation, NodeId};
use flockwork_model::member::{
    ClusterSettings, Fingerprint, Load, NodeInfo, PartitionSet, Status, WaitingDemand, known_drivers,
};
use flockwork_model::reach::Reach;
use flockwork_model::resources::Resources;
use flockwork_model::service::ServiceInstance;
use flockwork_model::spec::Driver;
use flockwork_model::sync_report::SyncReport;
use flockwork_model::time::Timestamp;

/// The longest value that is published.
pub(super) const MAX_VALUE_BYTES: usize = 4 << 10;

const IDENTITY: &str = "identity";
const STATUS: &str = "standing";
const SUSPICIONS: &str = "suspicions";
const DEPARTED: &str = "departed";
const DISMISSED: &str = "dismissed";
const LOAD: &str = "load";
const RING: &str = "ring";
const HELD: &str = "held";
/// The sync report. Keys are sent in the order of their names, so it arrives before the ring that it belongs to.
const REPORT: &str = "report";
/// Only a node that does not listen at its cluster address has this key.
const REACH: &str = "reach";
/// A node's labels take as many keys as they need: `labels.0`, `labels.1`, …
const LABELS: &str = "labels.";
/// The GPUs of a node, [`GPUS_PER_VALUE`] in each key: `gpus.0`, `gpus.1`, …
const GPUS: &str = "gpus.";
/// How many GPUs fit into one value, however long their texts are.
const GPUS_PER_VALUE: usize = 16;

/// The services always take the same number of keys, because a key cannot be deleted.
const SERVICES: &str = "services.";
const SERVICE_KEYS: usize = 7;

/// The keys whose changes are sent on at once. They decide which members are considered alive.
pub(super) const URGENT: [&str; 3] = [STATUS, SUSPICIONS, REACH];

/// The keys that change often. [`update`] reads them without the others.
pub(super) const FREQUENT: [&str; 4] = [LOAD, REPORT, RING, SUSPICIONS];

/// Gossip keys with their values.
pub(super) type Keys = BTreeMap<String, String>;

/// The part of the node info that does not change in one run of a node.
#[derive(Serialize, Deserialize)]
struct Identity {
    name: String,
    generation: Generation,
    cluster_addr: SocketAddr,
    http_addr: SocketAddr,
    capacity: Resources,
    weight: u16,
    /// The total number of labels in the label keys.
    labels: usize,
    /// The total number of GPUs in the GPU keys.
    #[serde(default)]
    gpus: usize,
    #[serde(deserialize_with = "known_drivers")]
    drivers: BTreeSet<Driver>,
    cluster: ClusterSettings,
    wire_version: u16,
    version: String,
    #[serde(default)]
    feature_level: u16,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    leaves_when_idle: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    lacks_root: bool,
}

#[derive(Serialize, Deserialize)]
struct CurrentStatus {
    status: Status,
    incarnation: Incarnation,
    #[serde(default)]
    revision: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    awaited: Option<BTreeSet<NodeId>>,
}

/// The values that change when jobs start and end.
#[derive(Serialize, Deserialize)]
struct Work {
    #[serde(flatten)]
    load: Load,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    idle_since: Option<Timestamp>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    waiting: Vec<WaitingDemand>,
}

/// Why node info cannot be published. Nothing has changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EncodeNodeInfoError {
    /// A part of the node info is larger than a gossip value may be.
    #[error("the node info `{key}` takes {bytes} bytes; gossip allows at most {MAX_VALUE_BYTES}")]
    TooLarge {
        /// The gossip key of that part.
        key: String,
        /// The length of its value in bytes.
        bytes: usize,
    },
    /// A part of the node info cannot be written as JSON or MessagePack.
    #[error("the node info `{key}` cannot be encoded: {reason}")]
    Unencodable {
        /// The gossip key of that part.
        key: String,
        /// The error of the encoder.
        reason: String,
    },
}

/// Why a node's keys are not valid node info.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum DecodeNodeInfoError {
    /// A key is missing. It may arrive later.
    #[error("the gossip key `{0}` is missing")]
    Incomplete(&'static str),
    #[error("the gossip key `{key}` cannot be read: {reason}")]
    Unreadable { key: String, reason: String },
    #[error("the generation in `identity` differs from the one in the node's gossip id")]
    Contradiction,
}

/// Converts node info to keys and values.
pub(super) fn encode(info: &NodeInfo) -> Result<Keys, EncodeNodeInfoError> {
    let identity = Identity {
        name: info.name.clone(),
        generation: info.generation,
        cluster_addr: info.cluster_addr,
        http_addr: info.http_addr,
        capacity: info.capacity.clone(),
        weight: info.weight,
        labels: info.labels.len(),
        gpus: info.gpus.len(),
        drivers: info.drivers.clone(),
        cluster: info.cluster.clone(),
        wire_version: info.wire_version,
        version: info.version.clone(),
        feature_level: info.feature_level,
        leaves_when_idle: info.leaves_when_idle,
        lacks_root: info.lacks_root,
    };
    let current = CurrentStatus {
        status: info.status,
        incarnation: info.incarnation,
        revision: info.revision,
        awaited: info.awaited.clone(),
    };
    let mut work = Work { load: info.load.clone(), idle_since: info.idle_since, waiting: info.waiting.clone() };
    // The smallest demands come last. Without them, only the number of needed nodes is less exact.
    while json(LOAD, &work)?.len() > MAX_VALUE_BYTES && work.waiting.pop().is_some() {}
    // Without some ports, the node gets offers that it must decline.
    while !work.load.used.ports.is_empty() && json(LOAD, &work)?.len() > MAX_VALUE_BYTES {
        work.load.used.ports.keep_lower_half();
    }
    let held = rmp_serde::to_vec(&info.held_partitions)
        .map_err(|error| EncodeNodeInfoError::Unencodable { key: HELD.to_owned(), reason: error.to_string() })?;
    let mut keys = Keys::from([
        (IDENTITY.to_owned(), json(IDENTITY, &identity)?),
        (STATUS.to_owned(), json(STATUS, &current)?),
        (SUSPICIONS.to_owned(), suspicions_that_fit(&info.suspicions)?),
        (DEPARTED.to_owned(), json(DEPARTED, &info.departed)?),
        (DISMISSED.to_owned(), json(DISMISSED, &info.dismissed)?),
        (LOAD.to_owned(), json(LOAD, &work)?),
        (RING.to_owned(), json(RING, &info.ring)?),
        (HELD.to_owned(), BASE64_NOPAD.encode(&held)),
    ]);
    for (at, some) in spread_labels(&info.labels)?.into_iter().enumerate() {
        keys.insert(format!("{LABELS}{at}"), some);
    }
    keys.extend(spread_services(&info.services)?);
    for (at, some) in info.gpus.chunks(GPUS_PER_VALUE).enumerate() {
        keys.insert(format!("{GPUS}{at}"), json(GPUS, &some)?);
    }
    match keys.iter().find(|(_, value)| value.len() > MAX_VALUE_BYTES) {
        Some((key, value)) => Err(EncodeNodeInfoError::TooLarge { key: key.clone(), bytes: value.len() }),
        None => Ok(keys),
    }
}

/// Adds the reach of this node to its keys. If it has none any more, the key holds an empty object.
pub(super) fn add_reach(keys: &mut Keys, reach: Option<&Reach>) {
    match reach.and_then(|reach| json(REACH, reach).ok()) {
        Some(value) => drop(keys.insert(REACH.to_owned(), value)),
        None => keys.get_mut(REACH).into_iter().for_each(|value| "{}".clone_into(value)),
    }
}

pub(super) fn add_report(keys: &mut Keys, report: &SyncReport) -> Result<(), EncodeNodeInfoError> {
    keys.insert(REPORT.to_owned(), json(REPORT, report)?);
    Ok(())
}

pub(super) fn decode_report(keys: &Keys) -> Option<SyncReport> {
    read(keys, REPORT).ok()
}

/// Reads the reach of a node from all its keys.
pub(super) fn decode_reach(keys: &Keys) -> Option<Reach> {
    read(keys, REACH).ok()
}

/// Encodes the suspicion votes that fit into one value: those against the lowest node ids. If many members fail at
/// once, all voters leave out the same votes, so the votes that remain still add up. The other votes are sent when some
/// of the suspects are decided.
fn suspicions_that_fit(
    suspicions: &BTreeMap<NodeId, (Generation, Incarnation)>,
) -> Result<String, EncodeNodeInfoError> {
    let mut some = suspicions.clone();
    loop {
        let value = json(SUSPICIONS, &some)?;
        if value.len() <= MAX_VALUE_BYTES {
            return Ok(value);
        }
        // This never empties the map, because a single vote is far smaller than a value may be.
        let kept = some.len() * MAX_VALUE_BYTES / value.len();
        some = some.into_iter().take(kept).collect();
    }
}

/// Distributes the services over the keys. Services that do not fit are left out.
fn spread_services(services: &[ServiceInstance]) -> Result<Keys, EncodeNodeInfoError> {
    let mut keys = Keys::new();
    let mut rest = services;
    for at in 0..SERVICE_KEYS {
        let key = format!("{SERVICES}{at}");
        let (mut count, mut bytes) = (0, 2);
        for service in rest {
            bytes += json(&key, service)?.len() + 1;
            if bytes > MAX_VALUE_BYTES {
                break;
            }
            count += 1;
        }
        let (some, others) = rest.split_at(count);
        rest = others;
        let value = json(&key, &some)?;
        keys.insert(key, value);
    }
    Ok(keys)
}

/// Distributes the labels over as few values as possible.
fn spread_labels(labels: &BTreeMap<String, String>) -> Result<Vec<String>, EncodeNodeInfoError> {
    let mut values = Vec::new();
    let mut some = BTreeMap::new();
    for (name, value) in labels {
        some.insert(name, value);
        if some.len() > 1 && json(LABELS, &some)?.len() > MAX_VALUE_BYTES {
            some.remove(name);
            values.push(json(LABELS, &some)?);
            some = BTreeMap::from([(name, value)]);
        }
    }
    if !some.is_empty() {
        values.push(json(LABELS, &some)?);
    }
    Ok(values)
}

/// Reads the info of `node` in its run `generation` from its gossip keys.
pub(super) fn decode(node: NodeId, generation: Generation, keys: &Keys) -> Result<NodeInfo, DecodeNodeInfoError> {
    let identity: Identity = read(keys, IDENTITY)?;
    let current: CurrentStatus = read(keys, STATUS)?;
    let suspicions = read(keys, SUSPICIONS)?;
    let departed = read(keys, DEPARTED)?;
    let dismissed = read(keys, DISMISSED)?;
    let Work { load, idle_since, waiting } = read(keys, LOAD)?;
    let ring: Fingerprint = read(keys, RING)?;
    let held = keys.get(HELD).ok_or(DecodeNodeInfoError::Incomplete(HELD))?;
    let unreadable = |reason: String| DecodeNodeInfoError::Unreadable { key: HELD.to_owned(), reason };
    let held = BASE64_NOPAD.decode(held.as_bytes()).map_err(|error| unreadable(error.to_string()))?;
    let held: PartitionSet = rmp_serde::from_slice(&held).map_err(|error| unreadable(error.to_string()))?;
    let mut labels = BTreeMap::new();
    for (key, value) in keys.range(LABELS.to_owned()..).take_while(|(key, _)| key.starts_with(LABELS)) {
        labels.append(&mut parse::<BTreeMap<String, String>>(key, value)?);
    }
    let mut services = Vec::new();
    for (key, value) in keys.range(SERVICES.to_owned()..).take_while(|(key, _)| key.starts_with(SERVICES)) {
        services.append(&mut parse::<Vec<ServiceInstance>>(key, value)?);
    }
    if labels.len() != identity.labels {
        return Err(DecodeNodeInfoError::Incomplete(LABELS));
    }
    let mut gpus = Vec::new();
    for (key, value) in keys.range(GPUS.to_owned()..).take_while(|(key, _)| key.starts_with(GPUS)) {
        gpus.append(&mut parse::<Vec<Gpu>>(key, value)?);
    }
    if gpus.len() != identity.gpus {
        return Err(DecodeNodeInfoError::Incomplete(GPUS));
    }
    if identity.generation != generation {
        return Err(DecodeNodeInfoError::Contradiction);
    }
    Ok(NodeInfo {
        node,
        name: identity.name,
        generation,
        incarnation: current.incarnation,
        cluster_addr: identity.cluster_addr,
        http_addr: identity.http_addr,
        status: current.status,
        revision: current.revision,
        capacity: identity.capacity,
        gpus,
        weight: identity.weight,
        load,
        idle_since,
        leaves_when_idle: identity.leaves_when_idle,
        lacks_root: identity.lacks_root,
        waiting,
        services,
        labels,
        drivers: identity.drivers,
        held_partitions: held,
        ring,
        cluster: identity.cluster,
        wire_version: identity.wire_version,
        version: identity.version,
        feature_level: identity.feature_level,
        suspicions,
        departed,
        dismissed,
        awaited: current.awaited,
        hides_alias: false,
    })
}

/// Returns `info` with the changes in `keys`, which are [`FREQUENT`] ones.
pub(super) fn update(info: &NodeInfo, keys: &Keys) -> Result<NodeInfo, DecodeNodeInfoError> {
    let mut info = info.clone();
    if let Some(value) = keys.get(LOAD) {
        Work { load: info.load, idle_since: info.idle_since, waiting: info.waiting } = parse(LOAD, value)?;
    }
    if let Some(value) = keys.get(RING) {
        info.ring = parse(RING, value)?;
    }
    if let Some(value) = keys.get(SUSPICIONS) {
        info.suspicions = parse(SUSPICIONS, value)?;
    }
    Ok(info)
}

/// Whether the node runs no job, and the infos differ at most in the CPU load and the free memory of its machine.
/// No decision depends on such a change.
pub(super) fn is_idle_change(before: &NodeInfo, after: &NodeInfo) -> bool {
    if !after.load.used.is_zero() || before.ring != after.ring {
        return false;
    }
    let mut expected = before.clone();
    expected.load.cpu_permille = after.load.cpu_permille;
    expected.load.memory_available_bytes = after.load.memory_available_bytes;
    expected == *after
}

/// Like [`is_idle_change`], for two versions of this node's keys. `info` belongs to `after`.
pub(super) fn is_idle_change_of_keys(before: &Keys, after: &Keys, info: &NodeInfo) -> bool {
    after.iter().all(|(key, value)| key == LOAD || before.get(key) == Some(value))
        && update(info, before).is_ok_and(|earlier| is_idle_change(&earlier, info))
}

fn json<T: Serialize>(key: &str, value: &T) -> Result<String, EncodeNodeInfoError> {
    serde_json::to_string(value)
        .map_err(|error| EncodeNodeInfoError::Unencodable { key: key.to_owned(), reason: error.to_string() })
}

fn read<T: DeserializeOwned>(keys: &Keys, key: &'static str) -> Result<T, DecodeNodeInfoError> {
    parse(key, keys.get(key).ok_or(DecodeNodeInfoError::Incomplete(key))?)
}

fn parse<T: DeserializeOwned>(key: &str, value: &str) -> Result<T, DecodeNodeInfoError> {
    serde_json::from_str(value)
        .map_err(|error| DecodeNodeInfoError::Unreadable { key: key.to_owned(), reason: error.to_string() })
}

#[cfg(test)]
pub(super) mod tests {
    use std::time::Duration;

    use super::*;
    use flockwork_model::gpu::{GpuShares, MAX_GPU_TEXT_BYTES, MAX_GPUS};
    use flockwork_model::id::{ObjectId, Partition};
    use flockwork_model::member::WIRE_VERSION;
    use flockwork_model::ports::Ports;
    use flockwork_model::resources::{Cpus, MAX_NAMED_RESOURCES, Memory};
    use flockwork_model::service::MAX_SERVICES_OF_NODE;

    pub(in crate::net::gossip) fn info(node: u32, generation: u64, cluster_addr: SocketAddr) -> NodeInfo {
        NodeInfo {
            node: NodeId(node),
            name: format!("node-{node}"),
            generation: Generation(generation),
            incarnation: Incarnation(0),
            cluster_addr,
            http_addr: SocketAddr::from(([127, 0, 0, 1], 8_080)),
            status: Status::Serving,
            revision: 4,
            awaited: Some(BTreeSet::from([NodeId(8)])),
            hides_alias: false,
            capacity: Resources {
                cpus: Cpus { millis: 1_500 },
                memory: Memory { bytes: 7_777 },
                slots: 4,
                gpus: GpuShares::whole(1),
                named: BTreeMap::from([("license".to_owned(), 3)]),
                ports: Ports::default(),
            },
            gpus: vec![Gpu { index: "0".to_owned(), model: Some("NVIDIA H200".to_owned()), memory: None }],
            weight: 3,
            load: Load { backlog: 9, cpu_permille: 250, ..Load::default() },
            idle_since: Some(Timestamp(1_700_000_000_123)),
            leaves_when_idle: true,
            lacks_root: true,
            waiting: vec![WaitingDemand {
                need: Resources { memory: Memory { bytes: 7_777 }, slots: 2, ..Resources::default() },
                jobs: 41,
                oldest: Timestamp(1_600_000_000_001),
            }],
            services: vec![service("web")],
            labels: BTreeMap::from([("zone".to_owned(), "süd".to_owned())]),
            drivers: BTreeSet::from([Driver::Process]),
            held_partitions: [Partition(3), Partition(1_023)].into_iter().collect(),
            ring: Fingerprint(u64::MAX),
            cluster: ClusterSettings {
                name: "test".to_owned(),
                partitions: 1_024,
                replicas: 3,
                forget_after: Duration::from_millis(86_400_001),
            },
            wire_version: WIRE_VERSION,
            version: "1.2.3".to_owned(),
            feature_level: 77,
            departed: BTreeMap::from([(NodeId(9), Generation(3))]),
            dismissed: BTreeMap::from([(NodeId(8), (Generation(4), Incarnation(1)))]),
            suspicions: BTreeMap::from([(NodeId(7), (Generation(5), Incarnation(2)))]),
        }
    }

    fn service(name: &str) -> ServiceInstance {
        ServiceInstance { name: name.to_owned(), port: 8_080, job: ObjectId(u128::MAX), is_healthy: true }
    }

    fn addr() -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], 7_070))
    }

    #[test]
    fn node_info_survives_encoding_and_decoding() {
        let info = info(1, 2, addr());
        let keys = encode(&info).unwrap();
        assert_eq!(decode(NodeId(1), Generation(2), &keys), Ok(info));
        assert_eq!(decode(NodeId(1), Generation(3), &keys), Err(DecodeNodeInfoError::Contradiction));
    }

    #[test]
    fn node_info_without_one_of_its_keys_is_incomplete() {
        let keys = encode(&info(1, 2, addr())).unwrap();
        for missing in keys.keys().filter(|key| !key.starts_with(SERVICES)) {
            let mut some = keys.clone();
            some.remove(missing);
            let decoded = decode(NodeId(1), Generation(2), &some);
            assert!(matches!(decoded, Err(DecodeNodeInfoError::Incomplete(_))), "{missing}: {decoded:?}");
        }
    }

    #[test]
    fn largest_labels_and_partition_set_fit_into_gossip_values() {
        let mut info = info(1, 2, addr());
        // Sixteen labels of the greatest length, in characters that JSON must escape.
        let long = |at: u32| format!("{at:02}{}", "\u{1}".repeat(126));
        info.labels = (0..16).map(|at| (long(at), long(at))).collect();
        info.services = vec![service(&"x".repeat(63)); MAX_SERVICES_OF_NODE];
        info.held_partitions = (0..1 << 14).map(Partition).collect();
        let gpu = Gpu {
            index: "x".repeat(MAX_GPU_TEXT_BYTES),
            model: Some("x".repeat(MAX_GPU_TEXT_BYTES)),
            memory: Some(Memory { bytes: 999_999 << 20 }),
        };
        (info.gpus, info.capacity.gpus) = (vec![gpu; MAX_GPUS], GpuShares::whole(MAX_GPUS));
        info.capacity.named =
            (0..MAX_NAMED_RESOURCES).map(|at| (format!("{at:02}{}", "x".repeat(30)), u32::MAX)).collect();
        info.load.used = info.capacity.clone();
        let keys = encode(&info).unwrap();
        assert!(keys.values().all(|value| value.len() <= MAX_VALUE_BYTES));
        let plain = |c: u8| c.is_ascii_lowercase() || c.is_ascii_digit() || b"._/-".contains(&c);
        assert!(keys.keys().all(|key| key.bytes().all(plain)));
        assert_eq!(decode(NodeId(1), Generation(2), &keys), Ok(info));
    }

    #[test]
    fn ports_that_do_not_fit_into_a_gossip_value_are_left_out() {
        let mut info = info(1, 2, addr());
        let gossiped = |info: &NodeInfo| decode(NodeId(1), Generation(2), &encode(info).unwrap()).unwrap().free().ports;
        info.load.used.ports = Ports::needed([80, 8_080]);
        assert_eq!(gossiped(&info), info.free().ports);
        info.load.used.ports = Ports::needed(1..5_000);
        assert!(!gossiped(&info).fits(&Ports::needed([80])));
    }

    #[test]
    fn all_voters_drop_the_same_votes_if_there_are_too_many() {
        let vote = (Generation(u64::MAX), Incarnation(u64::MAX));
        let mut info = info(1, 2, addr());
        info.suspicions = (0..5_000).map(|node| (NodeId(node), vote)).collect();
        let keys = encode(&info).unwrap();
        let kept = decode(NodeId(1), Generation(2), &keys).unwrap().suspicions;
        assert!(kept.len() > 50 && kept.keys().copied().eq((0..kept.len() as u32).map(NodeId)));
    }

    #[test]
    fn only_the_machine_load_of_a_node_without_jobs_is_an_idle_change() {
        let is_idle = |used_slots, change: fn(&mut NodeInfo)| {
            let mut before = info(1, 2, addr());
            before.load.used.slots = used_slots;
            let mut after = before.clone();
            change(&mut after);
            is_idle_change_of_keys(&encode(&before).unwrap(), &encode(&after).unwrap(), &after)
        };
        assert!(is_idle(0, |info| info.load.cpu_permille = 950));
        assert!(is_idle(0, |info| info.load.memory_available_bytes = 1));
        assert!(!is_idle(1, |info| info.load.cpu_permille = 950));
        assert!(!is_idle(1, |info| info.load.used.slots = 0));
        assert!(!is_idle(0, |info| info.load.backlog = 0));
        assert!(!is_idle(0, |info| info.services.clear()));
    }

    #[test]
    fn oversized_node_info_is_refused() {
        let mut info = info(1, 2, addr());
        info.name = "x".repeat(5_000);
        assert!(matches!(encode(&info), Err(EncodeNodeInfoError::TooLarge { key, .. }) if key == IDENTITY));
    }
}
