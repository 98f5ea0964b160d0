//! Keeps recently unpacked heavy records, because one change reads a record several times.
//!
//! The cache holds copies of packed records. It changes how fast a record is read, and never what is read.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use flockwork_model::job::{Job, Version};

/// The total [weight](flockwork_model::packed::weight_of) of the cached records: about 32 MiB.
const MAX_WEIGHT: usize = 8_192;

/// Unpacked records by their versions. Readers with a shared reference fill it.
#[derive(Debug, Default)]
pub struct HeavyRecords(Mutex<Cache>);

#[derive(Debug, Default)]
struct Cache {
    records: BTreeMap<Version, Arc<Job>>,
    /// The versions with their weights, oldest first.
    order: VecDeque<(Version, usize)>,
    weight: usize,
}

impl HeavyRecords {
    /// Returns the record with this version. Calls `unpack` if it is not cached.
    pub fn get_or_insert(&self, version: Version, weight: usize, unpack: impl FnOnce() -> Arc<Job>) -> Arc<Job> {
        let mut cache = self.cache();
        if let Some(record) = cache.records.get(&version) {
            return Arc::clone(record);
        }
        cache.shrink_to(MAX_WEIGHT.saturating_sub(weight));
        let record = unpack();
        cache.records.insert(version, Arc::clone(&record));
        cache.order.push_back((version, weight));
        cache.weight += weight;
        record
    }

    /// Drops the older half, so that an idle node frees the memory.
    pub fn evict_older(&self) {
        let mut cache = self.cache();
        let half = cache.weight / 2;
        cache.shrink_to(half);
    }

    fn cache(&self) -> MutexGuard<'_, Cache> {
        self.0.lock()
    }
}

impl Cache {
    fn shrink_to(&mut self, most: usize) {
        while self.weight > most
            && let Some((version, weight)) = self.order.pop_front()
        {
            self.records.remove(&version);
            self.weight -= weight;
        }
    }
}
