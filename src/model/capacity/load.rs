//! Computes the load of a node for placement: what its jobs have reserved, what they use beyond that, and what other programs use.
//!
//! A reservation counts at once, and ends with its job. A measurement is seconds old, so it only adds to the reservations.

use std::fmt;
use std::ops::{Add, Sub};

use serde::{Deserialize, Serialize};

use crate::encoding::is_default;
use crate::member::{ClusterView, NodeInfo};
use crate::resources::Resources;
use crate::shape::Shape;

/// A node with less than this part of its memory available counts as full: 20 means a twentieth.
pub const SPARE_MEMORY_DIVISOR: u64 = 20;

/// A part of one node, in millionths. A load can exceed the whole node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Share(pub u64);

impl Share {
    pub const ZERO: Self = Self(0);
    pub const FULL: Self = Self(1_000_000);

    /// Zero if the node has none of the resource.
    pub fn of(part: u64, all: u64) -> Self {
        let millionths = (u128::from(part.min(all)) * u128::from(Self::FULL.0)).checked_div(all.into());
        Self(millionths.unwrap_or(0) as u64)
    }

    /// Rounds up, so that only an idle node shows 0%.
    pub fn percent(self) -> u32 {
        self.0.div_ceil(Self::FULL.0 / 100) as u32
    }
}

impl Add for Share {
    type Output = Self;

    fn add(self, more: Self) -> Self {
        Self(self.0 + more.0)
    }
}

impl Sub for Share {
    type Output = Self;

    /// Ends at zero.
    fn sub(self, less: Self) -> Self {
        Self(self.0.saturating_sub(less.0))
    }
}

impl fmt::Display for Share {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}%", self.percent())
    }
}

/// The use of a node's machine that differs from the reservations of its jobs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct OtherUse {
    /// The CPU load that the node and its jobs do not explain, in thousandths of the machine.
    #[serde(skip_serializing_if = "is_default")]
    pub cpu_permille: u16,
    /// The part of the node's offered memory that is in use without a reservation.
    #[serde(skip_serializing_if = "is_default")]
    pub memory_bytes: u64,
    /// The part of `memory_bytes` that the node's own jobs use.
    #[serde(skip_serializing_if = "is_default")]
    pub undeclared_bytes: u64,
    /// The CPU load of the node's jobs beyond their reservations, in thousandths of the usable CPUs.
    #[serde(skip_serializing_if = "is_default")]
    pub excess_cpu_permille: u16,
    /// Whether jobs run and all of them are nearly idle, as when they wait for a partner.
    #[serde(skip_serializing_if = "is_default")]
    pub are_jobs_idle: bool,
}

/// The resources that count for the load.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Amounts {
    pub slots: u64,
    cpu_millis: u64,
    memory_bytes: u64,
}

impl From<&Resources> for Amounts {
    fn from(resources: &Resources) -> Self {
        let Resources { slots, cpus, memory, .. } = resources;
        Self { slots: (*slots).into(), cpu_millis: cpus.millis.into(), memory_bytes: memory.bytes }
    }
}

impl Add for Amounts {
    type Output = Self;

    fn add(self, more: Self) -> Self {
        Self {
            slots: self.slots + more.slots,
            cpu_millis: self.cpu_millis + more.cpu_millis,
            memory_bytes: self.memory_bytes.saturating_add(more.memory_bytes),
        }
    }
}

impl Sub for Amounts {
    type Output = Self;

    /// Each amount ends at zero.
    fn sub(self, less: Self) -> Self {
        Self {
            slots: self.slots.saturating_sub(less.slots),
            cpu_millis: self.cpu_millis.saturating_sub(less.cpu_millis),
            memory_bytes: self.memory_bytes.saturating_sub(less.memory_bytes),
        }
    }
}

/// The figures of one node from which its load follows.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct NodeLoad {
    pub capacity: Amounts,
    pub reserved: Amounts,
    pub other: OtherUse,
}

impl NodeLoad {
    pub fn of(info: &NodeInfo) -> Self {
        let other = info.load.sharing.as_ref().map(|sharing| sharing.other_use).unwrap_or_default();
        Self { capacity: (&info.capacity).into(), reserved: (&info.load.used).into(), other }
    }

    #[must_use]
    pub fn with(self, more: Amounts) -> Self {
        Self { reserved: self.reserved + more, ..self }
    }

    #[must_use]
    pub fn without(self, less: Amounts) -> Self {
        Self { reserved: self.reserved - less, ..self }
    }

    /// The load as a job with this need sees it: the largest reserved share of what it needs, plus the use without a reservation.
    pub fn for_job(&self, need: Amounts) -> Share {
        let (slots, cpus) = self.slots_and_cpus();
        // The job reserves no CPUs, but it runs on them. With the maximum, one large job would hide many such jobs.
        let mut reserved = if need.cpu_millis == 0 { slots + cpus } else { slots.max(cpus) };
        if need.memory_bytes > 0 {
            reserved = reserved.max(Share::of(self.reserved.memory_bytes, self.capacity.memory_bytes));
        }
        reserved + self.unreserved()
    }

    /// No job sees a lower load than this.
    pub fn at_least(&self) -> Share {
        let (slots, cpus) = self.slots_and_cpus();
        slots.max(cpus) + self.unreserved()
    }

    fn slots_and_cpus(&self) -> (Share, Share) {
        let Self { capacity, reserved, .. } = self;
        (Share::of(reserved.slots, capacity.slots), Share::of(reserved.cpu_millis, capacity.cpu_millis))
    }

    /// The CPU load without a reservation. It is the whole node if nearly all memory is in use without one.
    fn unreserved(&self) -> Share {
        let all = self.capacity.memory_bytes;
        if all.saturating_sub(self.other.memory_bytes) < all / SPARE_MEMORY_DIVISOR {
            return Share::FULL;
        }
        // An owner learns of the end of a job before the next measurement.
        let excess = if self.reserved.slots > 0 { self.other.excess_cpu_permille } else { 0 };
        Share::of(u64::from(self.other.cpu_permille) + u64::from(excess), 1_000)
    }

    /// The part of the load that other programs cause.
    pub fn of_others(&self) -> Share {
        self.without_jobs().unreserved()
    }

    /// The memory that neither a job has reserved, nor another program uses.
    pub fn free_memory_bytes(&self) -> u64 {
        (self.capacity - self.reserved).memory_bytes.saturating_sub(self.other.memory_bytes)
    }

    /// Whether other programs use memory that a job with this need would reserve.
    pub fn lacks_memory_for(&self, need: Amounts) -> bool {
        self.other.memory_bytes > 0 && self.free_memory_bytes() < need.memory_bytes
    }

    /// The load after the end of all jobs.
    #[must_use]
    pub fn without_jobs(self) -> Self {
        let memory_bytes = self.other.memory_bytes.saturating_sub(self.other.undeclared_bytes);
        let other = OtherUse { cpu_permille: self.other.cpu_permille, memory_bytes, ..OtherUse::default() };
        Self { capacity: self.capacity, reserved: Amounts::default(), other }
    }
}

/// Returns a warning if other programs use the memory for such jobs on every node that fits.
pub fn memory_warning(shape: &Shape, view: &ClusterView) -> Option<String> {
    if shape.need.memory.bytes == 0 {
        return None;
    }
    let fitting = view.values().filter(|member| shape.fits(member));
    let mut loads = fitting.map(|member| NodeLoad::of(&member.info).without_jobs()).peekable();
    loads.peek()?;
    let memory = shape.need.memory.rounded();
    loads.all(|load| load.lacks_memory_for((&shape.need).into())).then(|| {
        format!("other programs leave no node {memory} of memory; the job still starts, and may run out of memory")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;
    const PLAIN: Amounts = amounts(1, 0, 0);

    const fn amounts(slots: u64, cpus: u64, gibibytes: u64) -> Amounts {
        Amounts { slots, cpu_millis: cpus * 1_000, memory_bytes: gibibytes * GIB }
    }

    fn node(cpu_permille: u16, gibibytes: u64) -> NodeLoad {
        let other = OtherUse { cpu_permille, memory_bytes: gibibytes * GIB, ..OtherUse::default() };
        NodeLoad { capacity: amounts(10, 10, 40), reserved: Amounts::default(), other }
    }

    #[test]
    fn load_is_the_largest_reserved_share_plus_other_programs() {
        let load = node(300, 0).with(amounts(1, 2, 20));
        assert_eq!(load.for_job(amounts(1, 1, 0)).percent(), 50);
        assert_eq!(load.for_job(amounts(1, 1, 1)).percent(), 80);
        assert_eq!(load.at_least().percent(), 50);
    }

    #[test]
    fn use_of_jobs_beyond_their_reservations_counts_until_they_end() {
        let mut idle = node(0, 30);
        idle.other = OtherUse { excess_cpu_permille: 900, undeclared_bytes: 30 * GIB, ..idle.other };
        let busy = idle.with(PLAIN);
        assert_eq!([busy, idle].map(|load| load.for_job(PLAIN).percent()), [100, 0]);
        assert_eq!(busy.of_others(), Share::ZERO);
        let need = amounts(1, 0, 16);
        assert!(busy.lacks_memory_for(need) && !busy.without_jobs().lacks_memory_for(need));
    }

    #[test]
    fn large_job_hides_no_small_ones() {
        let load = node(0, 0).with(amounts(1, 5, 0));
        assert_eq!([load, load.with(PLAIN)].map(|load| load.for_job(PLAIN).percent()), [60, 70]);
    }

    #[test]
    fn machine_without_memory_counts_as_full() {
        assert_eq!([37, 39].map(|used| node(0, used).for_job(PLAIN)), [Share::ZERO, Share::FULL]);
    }

    #[test]
    fn reservations_count_against_the_memory_that_other_programs_leave() {
        let need = amounts(1, 0, 8);
        assert!(!node(0, 30).lacks_memory_for(need) && node(0, 30).with(need).lacks_memory_for(need));
        assert!(!node(0, 0).with(amounts(5, 0, 40)).lacks_memory_for(need), "a full node is only full");
    }
}
