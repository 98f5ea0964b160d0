//! Stores an ordered set of small values for [`Records`](super::records::Records) in little memory.
//!
//! A `BTreeSet` splits a full node in the middle. If values arrive in ascending order, the left half never fills again,
//! so half of the memory stays unused. There are millions of jobs, and most sets of them grow in ascending order of
//! time.
//!
//! This set stores sorted chunks of up to `CHUNK_LEN` values. If a chunk is full and the new value belongs behind it,
//! the chunk stays full and a new one begins. A chunk is split only if the new value belongs between its values.
//!
//! Each chunk is stored under a key. These rules always hold:
//!
//! - The values of a chunk are in ascending order.
//! - No value of a chunk is less than the chunk's key.
//! - Each value of a chunk is less than the key of the next chunk.

use std::collections::BTreeMap;
use std::fmt;

/// The maximum length of a chunk. A higher value makes insertions into the middle of a chunk slower.
const CHUNK_LEN: usize = 128;
/// How many values of the last chunk move to a new one when a value belongs between them. The number is small because
/// values arrive nearly in order, so the chunk that stays behind should be nearly full.
const SPLIT_LEN: usize = CHUNK_LEN / 16;

/// An ordered set of values that arrive mostly in ascending order.
#[derive(Clone)]
pub struct ChunkedSortedSet<T> {
    /// The chunks, by a key that is not greater than their first value.
    chunks: BTreeMap<T, Vec<T>>,
}

impl<T: Copy + Ord> ChunkedSortedSet<T> {
    pub fn first(&self) -> Option<T> {
        self.chunks.first_key_value().and_then(|(_, chunk)| chunk.first().copied())
    }

    pub fn contains(&self, value: T) -> bool {
        self.chunks.range(..=value).next_back().is_some_and(|(_, chunk)| chunk.binary_search(&value).is_ok())
    }

    /// Inserts `value`. Does nothing if the set contains it already.
    pub fn insert(&mut self, value: T) {
        let is_last = self.chunks.last_key_value().is_none_or(|(key, _)| *key <= value);
        let Some((_, chunk)) = self.chunks.range_mut(..=value).next_back() else {
            // The value is less than all others, so the first chunk gets it as its new key, or the set is empty.
            let mut first = self.chunks.pop_first().map(|(_, chunk)| chunk).unwrap_or_default();
            if first.len() < CHUNK_LEN {
                first.insert(0, value);
                self.chunks.insert(value, first);
            } else {
                self.chunks.insert(first[0], first);
                self.chunks.insert(value, vec![value]);
            }
            return;
        };
        let Err(at) = chunk.binary_search(&value) else {
            return;
        };
        if chunk.len() < CHUNK_LEN {
            chunk.insert(at, value);
            return;
        }
        let moved = if at == CHUNK_LEN {
            Vec::new()
        } else {
            chunk.split_off(if is_last { CHUNK_LEN - SPLIT_LEN } else { CHUNK_LEN / 2 })
        };
        if let Some(key) = moved.first() {
            self.chunks.insert(*key, moved);
            self.insert(value);
        } else {
            self.chunks.insert(value, vec![value]);
        }
    }

    pub fn remove(&mut self, value: T) {
        let Some((key, chunk)) = self.chunks.range_mut(..=value).next_back() else {
            return;
        };
        let Ok(at) = chunk.binary_search(&value) else {
            return;
        };
        chunk.remove(at);
        if chunk.is_empty() {
            let key = *key;
            self.chunks.remove(&key);
        } else if chunk.len() < chunk.capacity() / 4 {
            chunk.shrink_to(chunk.len() * 2);
        }
    }

    /// Returns all values in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = T> + '_ {
        self.chunks.values().flatten().copied()
    }

    /// Returns the values less than `end` in descending order.
    pub fn down_from(&self, end: T) -> impl Iterator<Item = T> + '_ {
        let chunks = self.chunks.range(..end).rev();
        chunks.flat_map(move |(_, chunk)| chunk[..chunk.partition_point(|value| *value < end)].iter().rev().copied())
    }
}

impl<T> Default for ChunkedSortedSet<T> {
    fn default() -> Self {
        Self { chunks: BTreeMap::new() }
    }
}

impl<T: Copy + Ord> FromIterator<T> for ChunkedSortedSet<T> {
    fn from_iter<I: IntoIterator<Item = T>>(values: I) -> Self {
        let mut values: Vec<T> = values.into_iter().collect();
        values.sort_unstable();
        values.dedup();
        Self { chunks: values.chunks(CHUNK_LEN).map(|chunk| (chunk[0], chunk.to_vec())).collect() }
    }
}

impl<T: Copy + Ord> PartialEq for ChunkedSortedSet<T> {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl<T: Copy + Ord + fmt::Debug> fmt::Debug for ChunkedSortedSet<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.iter()).finish()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn fill_ratio(set: &ChunkedSortedSet<u32>) -> f64 {
        let capacity: usize = set.chunks.values().map(Vec::capacity).sum();
        set.iter().count() as f64 / capacity as f64
    }

    #[test]
    fn ascending_values_fill_the_chunks() {
        let mut in_order = ChunkedSortedSet::default();
        (0..90_000).for_each(|value| in_order.insert(value));
        assert!(fill_ratio(&in_order) > 0.99, "{}", fill_ratio(&in_order));
        let mut nearly = ChunkedSortedSet::default();
        // Each value is at most 30 positions away from its sorted position.
        (0..90_000_u32).for_each(|value| nearly.insert(value / 30 * 30 + 29 - value % 30));
        assert!(fill_ratio(&nearly) > 0.9, "{}", fill_ratio(&nearly));
        let mut backwards = ChunkedSortedSet::default();
        (0..90_000).rev().for_each(|value| backwards.insert(value));
        assert!(fill_ratio(&backwards) > 0.9, "{}", fill_ratio(&backwards));
        assert!(in_order == nearly && nearly == backwards);
    }

    #[test]
    fn removed_values_free_their_memory() {
        let mut set: ChunkedSortedSet<u32> = (0..100_000).collect();
        (0..100_000).filter(|value| value % 16 > 0).for_each(|value| set.remove(value));
        assert_eq!(set.iter().count(), 6_250);
        assert!(fill_ratio(&set) >= 0.25, "{}", fill_ratio(&set));
        (0..100_000).for_each(|value| set.remove(value));
        assert!(set.chunks.is_empty());
    }

    proptest! {
        #[test]
        fn equals_btree_set(steps in prop::collection::vec((any::<bool>(), 0..600_u32), 0..3_000), end in 0..600_u32) {
            let (mut set, mut model) = (ChunkedSortedSet::default(), BTreeSet::new());
            for (is_insert, value) in steps {
                if is_insert {
                    set.insert(value);
                    model.insert(value);
                } else {
                    set.remove(value);
                    model.remove(&value);
                }
                prop_assert_eq!(set.contains(value), is_insert);
            }
            prop_assert!(set.iter().eq(model.iter().copied()));
            prop_assert_eq!(set.first(), model.first().copied());
            prop_assert!(set.down_from(end).eq(model.range(..end).rev().copied()));
            prop_assert_eq!(&set, &model.iter().copied().collect());
        }
    }
}
