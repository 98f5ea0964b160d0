//! Keeps the rosters of all nodes equal.
//!
//! - A node that learns new statements sends them to all connected peers at once. In a large cluster, admissions of nodes
//!   wait for the comparisons.
//! - Two nodes compare the versions of their rosters when they connect, and again at regular intervals, because a frame
//!   can be lost. If the versions differ, the second node sends all of its statements, and the first one those that
//!   were missing. Both then have the union.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use rand::seq::IteratorRandom;

use super::connection;
use super::link::LinkHandle;
use super::{Shared, Transport};
use crate::log::warn;
use crate::net::pause::pause;
use crate::security::roster_editor::{RosterEditor, RosterError};
use flockwork_model::id::NodeId;
use flockwork_model::invite::{Invite, Token};
use flockwork_model::job::Version;
use flockwork_model::roster::{Permission, Statement, StatementId, TokenSelection};
use flockwork_model::time::Timestamp;
use flockwork_model::wire::{Frame, MAX_ROSTER_STATEMENTS};

/// The time between two comparisons of the roster with a random peer.
const COMPARE_INTERVAL: Duration = Duration::from_secs(5);
/// The shortest time between two writes of what other nodes of a large cluster have sent.
const STORE_INTERVAL: Duration = Duration::from_secs(5);
/// How much longer both times are on a busy machine in a large cluster.
const MAX_BUSY_DELAY: Duration = Duration::from_secs(10);

/// Compares the roster with one random peer again and again, until the node stops.
pub(super) async fn compare_regularly(shared: Arc<Shared>) {
    let Some(credentials) = &shared.config.credentials else { return };
    let most_delay = || if credentials.scale().is_quick() { Duration::ZERO } else { MAX_BUSY_DELAY };
    while shared.stop.run_until_cancelled(pause(COMPARE_INTERVAL, most_delay())).await.is_some() {
        let peer = shared.peers().values().filter(|peer| peer.is_open()).choose(&mut rand::rng()).cloned();
        if let Some(peer) = peer {
            shared.compare_roster_with(&peer);
        }
    }
}

/// Writes the roster after each change, and repeats failed writes, until the node stops.
pub(super) async fn keep_stored(shared: Arc<Shared>) {
    let Some(credentials) = &shared.config.credentials else { return };
    let (mut is_outdated, mut has_warned) = (credentials.is_file_outdated(), false);
    loop {
        tokio::select! {
            biased;
            _ = is_outdated.wait_for(|is_outdated| *is_outdated) => {}
            () = shared.stop.cancelled() => return,
        }
        let is_small = credentials.scale().is_small();
        let credentials = Arc::clone(credentials);
        let Ok(stored) = tokio::task::spawn_blocking(move || credentials.store()).await else { return };
        let Err(error) = stored else {
            has_warned = false;
            if !is_small {
                // The next write follows at once if the node stops.
                shared.stop.run_until_cancelled(pause(STORE_INTERVAL, MAX_BUSY_DELAY)).await;
            }
            continue;
        };
        if !std::mem::replace(&mut has_warned, true) {
            // After a restart, the node gets the statements from other members.
            warn!(%error, "the roster is not on the disk");
        }
        if tokio::time::timeout(COMPARE_INTERVAL, shared.stop.cancelled()).await.is_ok() {
            return;
        }
    }
}

impl Shared {
    /// Compares the rosters after a connection was opened. In a large cluster, only a node that had no other link does this.
    pub(super) fn compare_roster_on_new_link(&self, peer: &LinkHandle) {
        let is_small = self.config.credentials.as_ref().is_none_or(|credentials| credentials.scale().is_small());
        if is_small || !self.peers().values().any(|other| other.node != peer.node && other.is_open()) {
            self.compare_roster_with(peer);
        }
    }

    /// Tells `peer` the version of this node's roster.
    fn compare_roster_with(&self, peer: &LinkHandle) {
        self.send_roster(peer, Vec::new(), true);
    }

    fn send_roster(&self, peer: &LinkHandle, mut statements: Vec<Statement>, wants_answer: bool) {
        let Some(credentials) = &self.config.credentials else { return };
        statements.truncate(MAX_ROSTER_STATEMENTS);
        let frame = Frame::Roster { version: credentials.roster_version(), statements, wants_answer };
        if let Ok(encoded) = connection::encode(&frame, self.config.max_frame_bytes)
            && peer.queue(peer.addr(), encoded, false, self.config.queue_bytes).is_err()
        {
            // The next comparison repeats it.
            peer.count_dropped(1);
        }
    }

    /// Handles the roster of a peer.
    pub(super) fn handle_roster(
        &self,
        peer: &LinkHandle,
        version: Version,
        statements: Vec<Statement>,
        wants_answer: bool,
    ) {
        let Some(credentials) = &self.config.credentials else { return };
        let known: BTreeSet<StatementId> = statements.iter().map(Statement::id).collect();
        let mut news = credentials.merge(statements);
        if !credentials.scale().is_small() && news.iter().all(Statement::belongs_to_join) {
            news.clear();
        }
        self.spread(&news);
        if wants_answer && credentials.roster_version() != version {
            let mut missing = credentials.statements();
            missing.retain(|statement| !known.contains(&statement.id()));
            // The answer to a plain comparison is this node's whole roster. Then the peer knows what is missing here.
            self.send_roster(peer, missing, known.is_empty());
        }
    }

    /// Sends new statements to all connected peers, and ends the connections that they forbid.
    pub(super) fn spread(&self, news: &[Statement]) {
        if news.is_empty() {
            return;
        }
        let peers: Vec<Arc<LinkHandle>> = self.peers().values().cloned().collect();
        for peer in peers {
            if peer.is_open() {
                self.send_roster(&peer, news.to_vec(), false);
            }
            peer.recheck();
        }
    }
}

impl Transport {
    /// Makes an invite that admits nodes for `valid_for`. Also returns its end.
    ///
    /// # Errors
    /// See [`RosterError`].
    pub fn invite(&self, valid_for: Duration) -> Result<(Invite, Timestamp), RosterError> {
        let addresses = self.addresses_for_joining().iter().map(ToString::to_string).collect();
        self.roster_editor()?.invite(valid_for, addresses)
    }

    /// Makes a token with these addresses of nodes for clients.
    ///
    /// # Errors
    /// See [`RosterError`].
    pub fn create_token(&self, permission: Permission, addresses: Vec<String>) -> Result<Token, RosterError> {
        self.roster_editor()?.create_token(permission, addresses)
    }

    /// Revokes the selected tokens. With `cancels_jobs`, the nodes cancel the jobs of those with the role `submit`.
    ///
    /// # Errors
    /// See [`RosterError`].
    pub fn revoke_token(&self, tokens: &TokenSelection, cancels_jobs: bool) -> Result<(), RosterError> {
        self.roster_editor()?.revoke_token(tokens, cancels_jobs)
    }

    /// Sets the value of a secret. `None` removes it.
    ///
    /// # Errors
    /// See [`RosterError`].
    pub fn set_secret(&self, name: String, value: Option<Vec<u8>>) -> Result<(), RosterError> {
        self.roster_editor()?.set_secret(name, value)
    }

    /// Ends all invites. If there is a `node`, its keys no longer belong to the cluster.
    ///
    /// # Errors
    /// See [`RosterError`].
    pub fn revoke(&self, node: Option<NodeId>) -> Result<(), RosterError> {
        self.roster_editor()?.revoke(node)
    }

    fn roster_editor(&self) -> Result<RosterEditor<'_, impl Fn(&[Statement])>, RosterError> {
        let credentials = self.shared.config.credentials.as_ref().ok_or(RosterError::Insecure)?;
        Ok(RosterEditor { credentials, spread: |news: &[Statement]| self.shared.spread(news) })
    }

    /// Whether the key of this node was revoked. The node must then stop.
    pub fn is_revoked(&self) -> bool {
        self.shared.config.credentials.as_ref().is_some_and(|credentials| !credentials.is_admitted())
    }

    /// Whether the cluster ever had a token with the role `submit`.
    pub fn has_had_submitters(&self) -> bool {
        self.shared.config.credentials.as_ref().is_some_and(|credentials| credentials.has_had_submitters())
    }

    /// Whether connections are neither encrypted nor checked.
    pub fn is_insecure(&self) -> bool {
        self.shared.config.credentials.is_none()
    }
}
