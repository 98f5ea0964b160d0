//! Keeps a semaphore for each client of a server, as long as the client uses it.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::Semaphore;

/// A semaphore for each key that is in use.
#[derive(Debug)]
pub(crate) struct Semaphores<Key>(Mutex<BTreeMap<Key, Weak<Semaphore>>>);

impl<Key> Default for Semaphores<Key> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<Key: Ord> Semaphores<Key> {
    /// Returns the semaphore of `key`. It is created with this number of permits if nothing uses it yet.
    pub(crate) fn get(&self, key: Key, permits: usize) -> Arc<Semaphore> {
        let mut semaphores = self.0.lock();
        semaphores.retain(|_, semaphore| semaphore.strong_count() > 0);
        semaphores.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| {
            let semaphore = Arc::new(Semaphore::new(permits));
            semaphores.insert(key, Arc::downgrade(&semaphore));
            semaphore
        })
    }
}
