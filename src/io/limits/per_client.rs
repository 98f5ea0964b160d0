//! Keeps the limits of each client of a server, as long as the client uses them.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::Semaphore;

/// The limits of each client that has something open. They are dropped with the last reference to them.
#[derive(Debug)]
pub struct PerClient<Client, Limits>(Mutex<BTreeMap<Client, Weak<Limits>>>);

/// A semaphore for each client. A permit keeps its semaphore in use.
pub type Semaphores<Client> = PerClient<Client, Semaphore>;

impl<Client, Limits> Default for PerClient<Client, Limits> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<Client: Ord, Limits> PerClient<Client, Limits> {
    /// Returns the limits of `client`. They are created if nothing uses them yet.
    pub fn get_or_create(&self, client: Client, create: impl FnOnce() -> Arc<Limits>) -> Arc<Limits> {
        let mut in_use = self.0.lock();
        in_use.retain(|_, limits| limits.strong_count() > 0);
        in_use.get(&client).and_then(Weak::upgrade).unwrap_or_else(|| {
            let limits = create();
            in_use.insert(client, Arc::downgrade(&limits));
            limits
        })
    }
}

impl<Client: Ord> Semaphores<Client> {
    /// Returns the semaphore of `client`. It is created with this number of permits if nothing uses it yet.
    pub fn get(&self, client: Client, permits: usize) -> Arc<Semaphore> {
        self.get_or_create(client, || Arc::new(Semaphore::new(permits)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_is_dropped_with_its_last_permit() {
        let semaphores = Semaphores::default();
        let permit = semaphores.get("ana", 1).try_acquire_owned().unwrap();
        assert!(semaphores.get("ana", 1).try_acquire_owned().is_err());
        drop(permit);
        let _other = semaphores.get("bob", 1);
        assert_eq!(semaphores.0.lock().keys().collect::<Vec<_>>(), [&"bob"]);
    }
}
