//! `DailyUsage` holds the counters of one UTC day for each user and each start of a node.
//!
//! - One start of one node writes a counter, and only raises it. So a crash can lose time, but counts nothing twice.
//! - A merge takes the maximum or the minimum of each value, so it is commutative, associative and idempotent.
//! - A *page* is a packed day, for disks, calls and exports. Its times are rounded down by less than two millionths.
//!   Rounding keeps the order of values, so pages merge by the same laws.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use serde::{Deserialize, Serialize};

use crate::encoding::{self, read_untrusted};
use crate::id::{Actor, Generation, NodeId};
use crate::time::Timestamp;

pub const DAY: Duration = Duration::from_hours(24);

/// How long a day is kept after its end.
pub const USAGE_RETENTION: Duration = Duration::from_hours(400 * 24);

/// The most pages in one [`UsageExchange`].
pub const MAX_PAGES: usize = 8;

/// A packed time has five bits of exponent, and this many of fraction.
const FRACTION_BITS: u32 = 19;
const TIME_BYTES: usize = 3;

pub type PageBytes = Bytes;

/// Returns the start of the UTC day.
pub fn day_of(at: Timestamp) -> Timestamp {
    Timestamp(at.0 - at.0 % (DAY.as_secs() * 1_000))
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct UsageCounts {
    /// The jobs whose first attempt started.
    pub jobs: u64,
    pub slot_ms: u64,
    pub cpu_ms: u64,
    pub gpu_ms: u64,
}

impl UsageCounts {
    pub fn increase(&mut self, other: Self) {
        self.combine(other, u64::saturating_add);
    }

    fn combine(&mut self, other: Self, with: fn(u64, u64) -> u64) {
        self.jobs = with(self.jobs, other.jobs);
        self.slot_ms = with(self.slot_ms, other.slot_ms);
        self.cpu_ms = with(self.cpu_ms, other.cpu_ms);
        self.gpu_ms = with(self.gpu_ms, other.gpu_ms);
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DailyUsage {
    pub day: Timestamp,
    /// The counters have no use before this time.
    pub first_use: Option<Timestamp>,
    /// The last time at which a member was too old to count. Only pages of earlier releases have it.
    pub uncounted_until: Option<Timestamp>,
    /// The first start of each node on this day, among the starts that have counted anything.
    pub starts: BTreeMap<NodeId, Timestamp>,
    /// By user. Jobs without a token have an empty name.
    #[serde(skip)]
    pub counters: BTreeMap<Actor, BTreeMap<String, UsageCounts>>,
}

#[derive(Serialize, Deserialize)]
struct Page {
    head: DailyUsage,
    people: Vec<String>,
    /// For each actor: its node, its generation, a bit for each of `people`, and the counts for each set bit.
    counters: Bytes,
}

impl DailyUsage {
    pub fn new(day: Timestamp) -> Self {
        Self { day, ..Self::default() }
    }

    /// Merges another copy of the same day.
    pub fn merge(&mut self, other: Self) {
        self.first_use = self.first_use.into_iter().chain(other.first_use).min();
        self.uncounted_until = self.uncounted_until.max(other.uncounted_until);
        for (node, at) in other.starts {
            let start = self.starts.entry(node).or_insert(at);
            *start = at.min(*start);
        }
        for (actor, people) in other.counters {
            let known = self.counters.entry(actor).or_default();
            for (person, counts) in people {
                known.entry(person).or_default().combine(counts, u64::max);
            }
        }
    }

    /// Equal days give equal pages.
    pub fn pack(self) -> PageBytes {
        let people: BTreeSet<&String> = self.counters.values().flat_map(BTreeMap::keys).collect();
        let people: Vec<String> = people.into_iter().cloned().collect();
        let mut bytes = Vec::new();
        for (actor, counters) in &self.counters {
            bytes.put_u32(actor.node.0);
            put_varint(&mut bytes, actor.generation.0);
            for eight in people.chunks(8) {
                bytes.push(
                    eight.iter().rfold(0_u8, |bits, person| (bits << 1) | u8::from(counters.contains_key(person))),
                );
            }
            for counts in counters.values() {
                put_varint(&mut bytes, counts.jobs);
                for ms in [counts.slot_ms, counts.cpu_ms, counts.gpu_ms] {
                    put_time(&mut bytes, ms);
                }
            }
        }
        let page = Page { head: self, people, counters: bytes.into() };
        encoding::to_vec(&page).expect("MessagePack can write every page").into_boxed_slice().into()
    }

    /// Returns `None` if the bytes are no page.
    pub fn unpack(page: &[u8]) -> Option<Self> {
        let Page { head: mut usage, people, counters } = read_untrusted(page).ok()?;
        let mut bytes = &counters[..];
        while !bytes.is_empty() {
            let node = NodeId(bytes.try_get_u32().ok()?);
            let generation = Generation(take_varint(&mut bytes)?);
            let bits = bytes.split_off(..people.len().div_ceil(8))?;
            let of_actor = usage.counters.entry(Actor { node, generation }).or_default();
            for (_, person) in people.iter().enumerate().filter(|(at, _)| bits[at / 8] & (1 << (at % 8)) != 0) {
                let counts = UsageCounts {
                    jobs: take_varint(&mut bytes)?,
                    slot_ms: take_time(&mut bytes)?,
                    cpu_ms: take_time(&mut bytes)?,
                    gpu_ms: take_time(&mut bytes)?,
                };
                of_actor.insert(person.clone(), counts);
            }
        }
        (usage.day == day_of(usage.day)).then_some(usage)
    }
}

/// One turn of two nodes that compare their pages. The call and its answer have this form.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageExchange {
    /// The sender takes no earlier day.
    pub first_day: Timestamp,
    /// The hash of each page that the sender has.
    pub hashes: BTreeMap<Timestamp, u64>,
    #[serde(deserialize_with = "encoding::at_most::<_, _, MAX_PAGES>")]
    pub pages: Vec<PageBytes>,
}

pub fn hash_of_page(page: &[u8]) -> u64 {
    blake3::hash(page).as_bytes().as_slice().get_u64()
}

fn put_varint(bytes: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        bytes.push(value as u8 | 0x80);
        value >>= 7;
    }
    bytes.push(value as u8);
}

fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut value = 0;
    for shift in (0..u64::BITS).step_by(7) {
        let byte = bytes.try_get_u8().ok()?;
        value |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

/// Writes a floating-point number, which is exact up to 17 minutes and ends at 35,000 years.
fn put_time(bytes: &mut Vec<u8>, ms: u64) {
    let shift = ms.max(1).ilog2().saturating_sub(FRACTION_BITS);
    let packed = (u64::from(shift) << FRACTION_BITS) + (ms >> shift);
    bytes.put_uint(packed.min((1 << (8 * TIME_BYTES)) - 1), TIME_BYTES);
}

fn take_time(bytes: &mut &[u8]) -> Option<u64> {
    let packed = bytes.try_get_uint(TIME_BYTES).ok()?;
    let shift = (packed >> FRACTION_BITS).saturating_sub(1);
    Some((packed - (shift << FRACTION_BITS)) << shift)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_use_of_200_nodes_by_20_users_for_400_days_takes_under_20_mb() {
        let mut usage = DailyUsage::new(day_of(Timestamp(1_800_000_000_000)));
        let counts = UsageCounts { jobs: 10_000, slot_ms: 987_654_321, cpu_ms: 876_543_210, gpu_ms: 76_543_210 };
        for node in 0..200 {
            let actor = Actor { node: NodeId(u32::MAX - node), generation: Generation(1_800_000_000) };
            usage.counters.insert(actor, (0..20).map(|user| (format!("first.last-{user}"), counts)).collect());
        }
        let page = usage.pack();
        let on_disk = page.len().next_multiple_of(4_096) * 401;
        assert_eq!(on_disk / 100_000, 197, "{on_disk} bytes");
        assert_eq!(DailyUsage::unpack(&page[..page.len() - 1]), None);
    }
}
