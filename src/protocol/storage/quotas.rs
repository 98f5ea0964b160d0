//! Limits the records that a node holds for each person with the role `submit`, and for stored files.
//!
//! Each job takes memory until it expires, and each unfinished job causes work. Without a limit, one person could fill the
//! memory of all nodes, or keep their loops busy.
//!
//! - The counts follow from the records that this node holds. Nodes exchange nothing about them.
//! - Only new records are refused. A node always accepts the copies that other nodes send.
//! - A person may store as much on a disk as is still free there. So no person can fill a disk, whatever its size and its
//!   other contents (Choudhury and Hahne, "Dynamic queue length thresholds for shared-memory packet switches", 1998).
//! - A person can go beyond the limit of unfinished jobs only with tasks, so that arrays cannot block themselves.

use std::collections::BTreeMap;

/// The maximum number of unfinished jobs of one person on a node. Tasks and runs are created up to twice this number.
pub const MAX_UNFINISHED: u64 = 50_000;

/// The records of one person may take the memory that a node offers to jobs, divided by this number.
const PERSON_MEMORY_DIVISOR: u64 = 8;

/// The same for the records of all stored files. These do not name the person who stored them.
const FILES_MEMORY_DIVISOR: u64 = 4;

/// The party for which a record counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum QuotaHolder {
    /// The person with this [hash of the name](flockwork_model::packed::Submitter::name_hash).
    Person(u32),
    Files,
}

/// The part of a quota that one or more records use.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct QuotaUsage {
    /// The memory of the records.
    pub bytes: u64,
    /// The [size of the large records](super::records::Records::large_bytes), without compression.
    pub large_bytes: u64,
    /// The size of the records and of their blobs on the disk.
    pub disk_bytes: u64,
    /// The unfinished jobs. One record can count as [several](flockwork_model::packed::Submitter::jobs), and counts at
    /// least as its [weight](flockwork_model::packed::weight_of).
    pub unfinished: u64,
}

/// A limit that a holder has reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exceeded {
    Memory,
    Disk,
    Unfinished,
}

/// The usage of all holders.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Quotas(BTreeMap<QuotaHolder, QuotaUsage>);

impl Quotas {
    pub fn add(&mut self, holder: QuotaHolder, usage: QuotaUsage) {
        let sum = self.0.entry(holder).or_default();
        sum.bytes += usage.bytes;
        sum.large_bytes += usage.large_bytes;
        sum.disk_bytes += usage.disk_bytes;
        sum.unfinished += usage.unfinished;
    }

    /// Subtracts a usage that was added before.
    pub fn subtract(&mut self, holder: QuotaHolder, usage: QuotaUsage) {
        let sum = self.0.entry(holder).or_default();
        sum.bytes -= usage.bytes;
        sum.large_bytes -= usage.large_bytes;
        sum.disk_bytes -= usage.disk_bytes;
        sum.unfinished -= usage.unfinished;
        if *sum == QuotaUsage::default() {
            self.0.remove(&holder);
        }
    }

    /// Returns what a holder uses.
    pub fn usage(&self, holder: QuotaHolder) -> QuotaUsage {
        self.0.get(&holder).copied().unwrap_or_default()
    }

    /// Returns the limit that forbids a further record of the holder. `node_memory` is in bytes, or 0 if it is not known.
    pub fn exceeded(&self, holder: QuotaHolder, is_task: bool, node_memory: u64) -> Option<Exceeded> {
        let usage = self.0.get(&holder)?;
        let divisor = if holder == QuotaHolder::Files { FILES_MEMORY_DIVISOR } else { PERSON_MEMORY_DIVISOR };
        if node_memory > 0 && usage.bytes >= node_memory / divisor {
            return Some(Exceeded::Memory);
        }
        (usage.unfinished >= if is_task { 2 * MAX_UNFINISHED } else { MAX_UNFINISHED }).then_some(Exceeded::Unfinished)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn person_with_too_many_arrays_gets_only_tasks_and_blocks_no_other_person() {
        let (mut quotas, ana) = (Quotas::default(), QuotaHolder::Person(1));
        let array = QuotaUsage { bytes: 1_000, unfinished: 100, ..QuotaUsage::default() };
        (0..500).for_each(|_| quotas.add(ana, array));
        assert_eq!([false, true].map(|is_task| quotas.exceeded(ana, is_task, 0)), [Some(Exceeded::Unfinished), None]);
        assert_eq!(quotas.exceeded(ana, true, 4_000_000), Some(Exceeded::Memory));
        assert_eq!(quotas.exceeded(QuotaHolder::Person(2), false, 4_000_000), None);
        quotas.subtract(ana, array);
        assert_eq!(quotas.exceeded(ana, false, 4_000_000), None);
    }
}
