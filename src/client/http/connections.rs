//! `Connections` lets all clients of one command use the same connections, because a new one costs two round trips.

use std::collections::BTreeMap;

use flockwork_model::id::KeyId;
use parking_lot::Mutex;

use super::{Client, Pools};
use crate::settings::login::Login;

/// The pools of open connections, by the cluster whose certificates they trust.
#[derive(Debug, Default)]
pub struct Connections(Mutex<BTreeMap<Option<KeyId>, Pools>>);

impl Connections {
    /// Returns the same client with the shared pool. `login` is that of the client.
    pub(crate) fn share_with(&self, client: Client, login: Option<&Login>) -> Client {
        let http = self.0.lock().entry(login.map(|login| login.token.cluster)).or_insert(client.http).clone();
        Client { http, ..client }
    }
}
