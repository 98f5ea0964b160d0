//! Remembers for some seconds until when stored files are promised, because no node frees a file before that time.
//!
//! One submit asks about each pack of its project at several steps, and `make` repeats that for each recipe.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use flockwork_io::clock;
use flockwork_model::id::ObjectId;
use flockwork_model::time::Timestamp;

/// A file can still be lost with its disks, so a promise is read again after this time.
const TRUST_TIME: Duration = Duration::from_secs(3);

/// Each takes about 60 bytes of memory.
const MAX_FILES: usize = 10_000;

/// The end of each promise, and when this node has learnt it.
#[derive(Debug, Default)]
pub(super) struct Promises(BTreeMap<ObjectId, (Timestamp, Instant)>);

impl Promises {
    pub(super) fn note(&mut self, file: ObjectId, until: Timestamp) {
        if self.0.len() >= MAX_FILES {
            self.0.clear();
        }
        self.0.insert(file, (until, Instant::now()));
    }

    /// Whether the file is known to stay for `time`.
    pub(super) fn covers(&self, file: ObjectId, time: Duration) -> bool {
        self.0.get(&file).is_some_and(|(until, noted)| noted.elapsed() < TRUST_TIME && *until >= clock::wall() + time)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn promise_covers_only_its_own_file_and_time() {
        let (mut promises, hour) = (Promises::default(), Duration::from_hours(1));
        promises.note(ObjectId(1), clock::wall() + 2 * hour);
        let asked = [(1, hour), (1, 3 * hour), (2, hour)];
        assert_eq!(asked.map(|(file, time)| promises.covers(ObjectId(file), time)), [true, false, false]);
    }
}
