//! Shares the list of running process groups between the node and its guard.
//!
//! The table is a file in memory (memfd). Each slot has four bytes: the id of a process group, or zero if the slot is
//! free. The guard inherits the file as its standard output, because passing another file descriptor would need unsafe
//! code. The guard can only read the file, so output that its program prints is lost.
//!
//! Invariants:
//! - When [`add`](ProcessGroupTable::add) returns, the group is in the table, even if the node is killed right after.
//! - The file exists for as long as the guard has it open, even after the node has ended.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};

use rustix::fs::MemfdFlags;

/// Size of one slot.
const SLOT_BYTES: usize = size_of::<i32>();

/// How much the guard reads at once.
const READ_BYTES: usize = 4 << 10;

/// The node's side of the table.
#[derive(Debug)]
pub(crate) struct ProcessGroupTable {
    file: OwnedFd,
    free: Vec<ProcessGroupSlot>,
    slots: u64,
}

/// The position of a group in the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ProcessGroupSlot(u64);

impl ProcessGroupTable {
    /// Creates an empty table.
    ///
    /// # Errors
    /// The system cannot create a file in memory, or there is no `/proc` through which the file can be opened again.
    pub(crate) fn new() -> io::Result<Self> {
        let file = rustix::fs::memfd_create("pods", MemfdFlags::CLOEXEC)?;
        let table = Self { file, free: Vec::new(), slots: 0 };
        table.share().map(|_| table)
    }

    /// Opens the file again, read-only, for the guard.
    pub(crate) fn share(&self) -> io::Result<File> {
        File::open(format!("/proc/self/fd/{}", self.file.as_raw_fd()))
    }

    /// Adds a group. Returns `None` if the file cannot grow.
    pub(crate) fn add(&mut self, group: i32) -> Option<ProcessGroupSlot> {
        let slot = self.free.pop().unwrap_or(ProcessGroupSlot(self.slots));
        if self.write(slot, group) {
            self.slots = self.slots.max(slot.0 + 1);
            return Some(slot);
        }
        if slot.0 < self.slots {
            self.free.push(slot);
        }
        None
    }

    pub(crate) fn remove(&mut self, slot: ProcessGroupSlot) {
        // The slot is already part of the file, so writing needs no space. If writing fails, the slot is not reused.
        if self.write(slot, 0) {
            self.free.push(slot);
        }
    }

    fn write(&self, slot: ProcessGroupSlot, group: i32) -> bool {
        let at = slot.0 * SLOT_BYTES as u64;
        rustix::io::retry_on_intr(|| rustix::io::pwrite(&self.file, &group.to_ne_bytes(), at)) == Ok(SLOT_BYTES)
    }
}

/// Reads the groups in the table. The guard calls this after its node has ended.
pub(crate) fn read(file: BorrowedFd<'_>) -> Vec<i32> {
    let mut groups = Vec::new();
    let mut slots = [0; READ_BYTES];
    let mut at = 0;
    // After a read error, the guard still finds the remaining pods by their markers.
    while let Ok(read @ 1..) = rustix::io::retry_on_intr(|| rustix::io::pread(file, &mut slots[..], at)) {
        let (whole, _) = slots[..read].as_chunks::<SLOT_BYTES>();
        groups.extend(whole.iter().map(|slot| i32::from_ne_bytes(*slot)).filter(|group| *group > 1));
        at += read as u64;
    }
    groups
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::fd::AsFd;

    use super::*;

    #[test]
    fn guard_reads_added_groups_and_no_removed_ones() {
        let mut table = ProcessGroupTable::new().unwrap();
        let mut guard_file = table.share().unwrap();
        assert!(guard_file.write_all(b"test result: ok").is_err());
        assert!(read(guard_file.as_fd()).is_empty());
        // More groups than one read returns.
        let slots: Vec<ProcessGroupSlot> = (2..3_002).map(|group| table.add(group).unwrap()).collect();
        assert_eq!(read(guard_file.as_fd()), Vec::from_iter(2..3_002));
        for slot in &slots[1..] {
            table.remove(*slot);
        }
        assert_eq!(read(guard_file.as_fd()), [2]);
        // Free slots are reused, and the file does not grow.
        assert!(slots.contains(&table.add(77).unwrap()));
        drop(table);
        let mut left = read(guard_file.as_fd());
        left.sort_unstable();
        assert_eq!(left, [2, 77]);
    }
}
