//! Frees a connection for a new client, at the cost of the address with the most connections.
//!
//! Otherwise a few addresses could together keep out all others, also an administrator who wants to revoke their token.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::task::{AbortHandle, Id};

use super::client_shares::Share;

/// The tasks of all connections that have limits, by their id.
#[derive(Debug, Default)]
pub(crate) struct OpenConnections(BTreeMap<Id, (Arc<Share>, AbortHandle)>);

impl OpenConnections {
    /// `share` is that of the client's address or OS user.
    pub(crate) fn add(&mut self, share: Arc<Share>, task: AbortHandle) {
        self.0.insert(task.id(), (share, task));
    }

    pub(crate) fn remove(&mut self, task: Id) {
        self.0.remove(&task);
    }

    /// Closes a connection of the address with most connections, if it has at least two more than `share`. Returns whether it
    /// has closed one.
    pub(crate) fn make_room_for(&mut self, share: &Arc<Share>) -> bool {
        let mut tasks: BTreeMap<*const Share, Vec<Id>> = BTreeMap::new();
        for (id, (share, _)) in &self.0 {
            tasks.entry(Arc::as_ptr(share)).or_default().push(*id);
        }
        let own = tasks.get(&Arc::as_ptr(share)).map_or(0, Vec::len);
        let most = tasks.into_values().max_by_key(Vec::len).filter(|most| most.len() >= own + 2);
        let closed = most.and_then(|most| self.0.remove(most.first()?));
        closed.inspect(|(_, task)| task.abort()).is_some()
    }
}

#[cfg(test)]
mod tests {
    use tokio::task::JoinSet;

    use super::*;
    use crate::limits::client_shares::Remotes;

    #[tokio::test]
    async fn address_with_most_connections_loses_one() {
        let (mut open, mut tasks) = (OpenConnections::default(), JoinSet::<()>::new());
        let [eve, bob, ana] = [(); 3].map(|()| Remotes::unlimited());
        for share in [&eve, &eve, &eve, &bob] {
            open.add(Arc::clone(share), tasks.spawn(std::future::pending()));
        }
        assert!(!open.make_room_for(&eve) && open.make_room_for(&bob));
        assert!(tasks.join_next().await.unwrap().unwrap_err().is_cancelled());
        assert!(!open.make_room_for(&bob) && open.make_room_for(&ana) && !open.make_room_for(&ana));
    }
}
