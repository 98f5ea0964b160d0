//! Describes the disk of a node and the transfers of an attempt, for `df`, `status` and `job`.

use serde::{Deserialize, Serialize};

use crate::member::{ClusterView, Member, MemberState};
use crate::part_time::{full_time_members, is_part_time};
use crate::resources::Memory;

/// The disk of a node's data directory, in bytes, as the node gossips it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Disk {
    pub size: u64,
    pub free: u64,
    /// The part of `free` that stored files may not take.
    pub reserved: u64,
    /// Files, checkpoints, results and log tails.
    pub stored: u64,
    /// Cached inputs, which give way to stored files.
    pub cached: u64,
}

impl Disk {
    /// Returns `None` until the node has gossiped its disk.
    pub fn of(member: &Member) -> Option<Self> {
        member.info.load.sharing.as_ref()?.disk
    }

    /// The bytes of files that the node can still take.
    pub fn room(self) -> u64 {
        self.free.saturating_add(self.cached).saturating_sub(self.reserved)
    }

    /// Whether the difference is worth gossip: a hundredth of a value, and at least 1 MiB.
    pub fn differs_from(self, other: Self) -> bool {
        let pairs = [(self.free, other.free), (self.stored, other.stored), (self.cached, other.cached)];
        pairs.iter().any(|(one, other)| one.abs_diff(*other) >= (one / 100).max(128 << 10))
    }

    pub fn is_nearly_full(self) -> bool {
        self.free <= self.reserved || self.room() < (self.size / 20).min(20 << 30)
    }

    /// Says for people that the node `name` takes no files, or soon takes none.
    pub fn warning(self, name: &str) -> Option<String> {
        let (free, size) = (Memory { bytes: self.free }.rounded(), Memory { bytes: self.size }.rounded());
        let effect = if self.free <= self.reserved { "refuses" } else { "will soon refuse" };
        self.is_nearly_full()
            .then(|| format!("the disk of {name} is nearly full ({free} of {size} free), so it {effect} files"))
    }
}

/// The most bytes of new files for which the live members may have space. `None` if one does not tell.
pub fn room_in(view: &ClusterView, replicas: usize) -> Option<u64> {
    let rooms =
        full_time_members(view).filter(|member| member.is_live()).map(|member| Disk::of(member).map(Disk::room));
    let mut rooms: Vec<u64> = rooms.collect::<Option<_>>().filter(|all: &Vec<u64>| !all.is_empty())?;
    rooms.sort_unstable();
    // The fullest replicas of a piece only add copies.
    Some(rooms[replicas.clamp(1, rooms.len()) - 1..].iter().fold(0, |sum, room| sum.saturating_add(*room)))
}

/// The members that are away, and may hold a job that no other member knows. A part-time node creates no record.
pub fn absent_holders(view: &ClusterView) -> impl Iterator<Item = &Member> {
    view.values().filter(|it| {
        !it.is_live()
            && !is_part_time(it)
            && (it.state == MemberState::Down || it.info.held_partitions.iter().next().is_some())
    })
}

/// The progress with which an attempt gets or stores files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Transfer {
    Fetching { bytes: u64 },
    Storing { bytes: u64 },
}

impl std::fmt::Display for Transfer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (action, bytes) = match *self {
            Self::Fetching { bytes } => ("fetches its inputs", bytes),
            Self::Storing { bytes } => ("stores its files", bytes),
        };
        write!(f, "{action}: {} so far", Memory { bytes }.rounded())
    }
}
