//! Defines the id types of nodes, jobs, attempts, partitions and writes.
//!
//! - Separate types let the compiler reject an id of the wrong kind.
//! - JSON and command line use text: 8 hexadecimal digits for a node (`a3f19c02`), 32 for a job.
//! - The wire and the disk use plain numbers.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// The error for a text that is not a valid id.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{text}` is not {expected}")]
pub struct ParseIdError {
    text: String,
    expected: &'static str,
}

macro_rules! hexadecimal_id {
    ($name:ident($inner:ty), $digits:literal, $expected:literal) => {
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!("{:0", $digits, "x}"), self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }

        impl FromStr for $name {
            type Err = ParseIdError;

            fn from_str(text: &str) -> Result<Self, ParseIdError> {
                let digits: usize = $digits.parse().expect("the digit count is a number");
                if text.len() == digits && text.bytes().all(|b| b.is_ascii_hexdigit()) {
                    if let Ok(value) = <$inner>::from_str_radix(text, 16) {
                        return Ok(Self(value));
                    }
                }
                Err(ParseIdError { text: text.to_owned(), expected: $expected })
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                if serializer.is_human_readable() { serializer.collect_str(self) } else { self.0.serialize(serializer) }
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                if deserializer.is_human_readable() {
                    String::deserialize(deserializer)?.parse().map_err(de::Error::custom)
                } else {
                    <$inner>::deserialize(deserializer).map(Self)
                }
            }
        }
    };
}

/// The id of a node. It stays the same as long as the node keeps its data directory.
///
/// It has only 32 bits because every gossip digest repeats it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(pub u32);
hexadecimal_id!(NodeId(u32), "8", "a node id (8 hexadecimal digits)");

impl NodeId {
    /// Whether `text` is `name` with this id, as in `desk-2c940fe6`. A node has that form while its name is taken.
    #[doc(hidden)]
    pub fn is_long_name(self, name: &str, text: &str) -> bool {
        text.strip_prefix(name).and_then(|rest| rest.strip_prefix('-')).is_some_and(|id| id == self.to_string())
    }
}

/// The id of a public key: the first 128 bits of its BLAKE3 hash.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyId(pub u128);
hexadecimal_id!(KeyId(u128), "32", "a key id (32 hexadecimal digits)");

impl KeyId {
    /// Returns the id of a public key.
    pub fn of(public_key: &[u8]) -> Self {
        Self(u128::from_be_bytes(blake3::hash(public_key).as_bytes()[..16].try_into().expect("16 of 32 bytes")))
    }

    /// The first eight digits, for people.
    pub fn short(self) -> String {
        format!("{:08x}", self.0 >> 96)
    }
}

/// The id of a job, an array, a schedule or a stored file. It has 128 bits, and the top bits are its [`Partition`]. The
/// id of a job is random or derived from an idempotency key. The id of a file is derived from its content.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ObjectId(pub u128);
hexadecimal_id!(ObjectId(u128), "32", "a job id (32 hexadecimal digits)");

impl ObjectId {
    /// The number of leading bits that come from the idempotency key, if the job has one.
    const KEY_BITS: u32 = 80;

    /// Derives the id of a job from its idempotency key and its spec.
    ///
    /// Every node derives the same id. So a submit that is repeated on both sides of a network partition is one job.
    /// Both arguments are hashes, of which only the leading bits are used.
    pub fn from_key(key_hash: &[u8; 32], spec_hash: &[u8; 32]) -> Self {
        let take = |bytes: &[u8; 32]| u128::from_be_bytes(bytes[..16].try_into().expect("16 of 32 bytes"));
        let spec_bits = 128 - Self::KEY_BITS;
        Self((take(key_hash) >> spec_bits << spec_bits) | (take(spec_hash) >> Self::KEY_BITS))
    }

    /// The lowest and the highest id that share this id's idempotency key, both inclusive.
    pub fn key_range(self) -> (Self, Self) {
        let spec_mask = u128::MAX >> Self::KEY_BITS;
        (Self(self.0 & !spec_mask), Self(self.0 | spec_mask))
    }

    /// Replaces the first 16 bits of a job's id by a hash of its queue's name. So all jobs of a queue lie in one
    /// partition.
    pub fn in_queue(self, queue: &str) -> Self {
        let hash = blake3::hash(queue.as_bytes());
        let shared = u16::from_be_bytes([hash.as_bytes()[0], hash.as_bytes()[1]]);
        Self(u128::from(shared) << 112 | self.0 << 16 >> 16)
    }

    /// The number of trailing bits that hold the number of a task.
    const TASK_NUMBER_BITS: u32 = 32;

    /// Derives the id of a task from the id of its array. It consists of:
    ///
    /// - the first 16 bits of the array's id, so that both lie in one partition
    /// - 80 bits of the hash of the array's id
    /// - the number of the task, in 32 bits
    pub fn of_task(self, number: u32) -> Self {
        let hash = u128::from_be_bytes(
            blake3::hash(&self.0.to_be_bytes()).as_bytes()[..16].try_into().expect("16 of 32 bytes"),
        );
        Self(self.0 >> 112 << 112 | hash >> 48 << Self::TASK_NUMBER_BITS | u128::from(number))
    }

    /// The number of a task, from its id.
    pub fn task_number(self) -> u32 {
        self.0 as u32
    }

    /// The part of a task's id that all tasks of its array share.
    pub fn without_task_number(self) -> u128 {
        self.0 >> Self::TASK_NUMBER_BITS
    }

    /// The partition of this job. `partitions` is the number of partitions, a power of two.
    pub fn partition(self, partitions: u32) -> Partition {
        debug_assert!(partitions.is_power_of_two());
        match partitions.trailing_zeros() {
            0 => Partition(0),
            bits => Partition((self.0 >> (128 - bits)) as u16),
        }
    }
}

/// The first digits of a job id, as users type them. Users name a task by its array and its number: `3f2a.17`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobIdPrefix {
    /// The lowest id with this prefix.
    pub low: ObjectId,
    /// The highest id with this prefix.
    pub high: ObjectId,
    /// The number of a task, if the text names one. The prefix then belongs to its array.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub task: Option<u32>,
}

impl JobIdPrefix {
    /// The minimum number of digits. Ids with a shorter common prefix could belong to several partitions.
    pub const MIN_DIGITS: usize = 4;
}

/// Writes the digits that all ids with the prefix share.
impl fmt::Display for JobIdPrefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shared = (self.low.0 ^ self.high.0).leading_zeros() as usize / 4;
        f.write_str(&self.low.to_string()[..shared])?;
        self.task.map_or(Ok(()), |number| write!(f, ".{number}"))
    }
}

impl From<ObjectId> for JobIdPrefix {
    fn from(id: ObjectId) -> Self {
        Self { low: id, high: id, task: None }
    }
}

impl FromStr for JobIdPrefix {
    type Err = ParseIdError;

    fn from_str(text: &str) -> Result<Self, ParseIdError> {
        let (job, task) = match text.split_once('.') {
            Some((job, number)) => (job, number.parse().map(Some)),
            None => (text, Ok(None)),
        };
        let usable = (Self::MIN_DIGITS..=32).contains(&job.len()) && job.bytes().all(|b| b.is_ascii_hexdigit());
        let digits = usable.then(|| u128::from_str_radix(job, 16).ok()).flatten();
        let (Some(digits), Ok(task)) = (digits, task) else {
            let expected = "a job id, or at least the first 4 of its 32 hexadecimal digits";
            return Err(ParseIdError { text: text.to_owned(), expected });
        };
        let open_bits = 128 - 4 * job.len() as u32;
        let low = if open_bits == 0 { digits } else { digits << open_bits };
        let high = low | 1u128.checked_shl(open_bits).map_or(0, |bit| bit - 1);
        Ok(Self { low: ObjectId(low), high: ObjectId(high), task })
    }
}

/// The number of one start of a node. Each start has a higher number than all earlier ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Generation(pub u64);

/// A number that a member raises to refute a suspicion about itself (SWIM, section 4.2).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Incarnation(pub u64);

/// A fixed slice of the id space. All jobs of a partition have the same replicas and the same owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Partition(pub u16);

/// The writer of an entry in a vector clock: a node in one of its starts.
///
/// A node can crash before its last writes are synced. Its next start has a new generation, so no counter is used
/// twice.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Actor {
    #[serde(rename = "n")]
    pub node: NodeId,
    #[serde(rename = "g")]
    pub generation: Generation,
}

impl fmt::Display for Actor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.node, self.generation.0)
    }
}

impl fmt::Debug for Actor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The id of one write: the actor, and the number of its write. Unlike `crdts::Dot`, it has a total order, which map
/// keys need.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Dot {
    #[serde(rename = "a")]
    pub actor: Actor,
    #[serde(rename = "c")]
    pub counter: u64,
}

impl From<Dot> for crdts::Dot<Actor> {
    fn from(dot: Dot) -> Self {
        Self::new(dot.actor, dot.counter)
    }
}

impl fmt::Display for Dot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.actor, self.counter)
    }
}

impl fmt::Debug for Dot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The set of writes that a copy of a record contains.
pub type Clock = crdts::VClock<Actor>;

/// A fencing token: a number that grows with every attempt of a job.
///
/// Systems that the job writes to can refuse a token that is lower than one they have seen. The attempt's number is in
/// the upper 32 bits and its node id in the lower 32 bits. So two attempts that got the same number during a network
/// partition still have different tokens.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Fence(u64);

impl Fence {
    /// The token of attempt `number` on `node`.
    pub fn new(number: u32, node: NodeId) -> Self {
        Self(u64::from(number) << 32 | u64::from(node.0))
    }

    /// The token of an attempt in a queue. It grows with every attempt of any job in the queue.
    pub fn of_queue(token: u64) -> Self {
        Self(token)
    }
}

impl fmt::Display for Fence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The id of one attempt: its job, and the write id of its claim.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct AttemptKey {
    pub job: ObjectId,
    pub claim: Dot,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_the_text_that_it_writes() {
        let job = ObjectId(0x00ff_0000_0000_0000_0000_0000_0000_0001);
        assert_eq!(job.to_string().parse(), Ok(job));
        assert_eq!("000000ff".parse(), Ok(NodeId(255)));
        assert!("+00000ff".parse::<NodeId>().is_err());
        assert!("ff".parse::<NodeId>().is_err());
    }

    #[test]
    fn prefix_covers_all_ids_that_start_with_it() {
        let prefix: JobIdPrefix = "00ff".parse().unwrap();
        assert_eq!(prefix.low, ObjectId(0x00ff << 112));
        assert_eq!(prefix.high, ObjectId((0x0100 << 112) - 1));
        let task: JobIdPrefix = "00ff.17".parse().unwrap();
        assert_eq!((task.low, task.task, task.to_string().as_str()), (prefix.low, Some(17), "00ff.17"));
        assert!("00ff.".parse::<JobIdPrefix>().is_err() && "00ff.x".parse::<JobIdPrefix>().is_err());
        let whole = ObjectId(7);
        assert_eq!(whole.to_string().parse(), Ok(JobIdPrefix::from(whole)));
        assert!("00f".parse::<JobIdPrefix>().is_err());
        assert!("xyzw".parse::<JobIdPrefix>().is_err());
    }

    #[test]
    fn partition_depends_on_the_key_and_not_on_the_spec() {
        let (a, b) = (ObjectId::from_key(&[7; 32], &[1; 32]), ObjectId::from_key(&[7; 32], &[2; 32]));
        assert_ne!(a, b);
        assert_eq!(a.partition(1 << 16), b.partition(1 << 16));
        assert_eq!(a.key_range(), b.key_range());
        assert!(a.key_range().0 <= a && a <= a.key_range().1);
    }
}
