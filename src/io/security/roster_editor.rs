//! Changes the roster for an administrator: makes invites and tokens, revokes them and the keys of nodes, and sets secrets.
//!
//! - Each change goes to the other nodes first, and then to the disk. The functions wait for the disk.
//! - A failed write is an error only for a revocation. The transport repeats failed writes.

use std::time::Duration;

use super::credentials::Credentials;
use super::keys::KeyError;
use crate::clock;
use flockwork_model::id::NodeId;
use flockwork_model::invite::{Invite, Token};
use flockwork_model::roster::{MAX_SECRETS, Permission, Statement, TokenSelection};
use flockwork_model::time::Timestamp;

/// The reason why this node cannot change the roster.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RosterError {
    /// The node has no credentials.
    #[error("this node runs with --insecure, so it admits every node that knows its address")]
    Insecure,
    /// No key of this node is in the roster.
    #[error("the roster does not contain this node")]
    UnknownNode,
    /// There is no token with this name.
    #[error("there is no token with the name {0}")]
    UnknownToken(String),
    /// There is no secret with this name.
    #[error("there is no secret with the name {0}")]
    UnknownSecret(String),
    /// The cluster has too many secrets.
    #[error("a cluster has at most {MAX_SECRETS} secrets: remove one first")]
    TooManySecrets,
    /// A revocation is in effect, but not on the disk of this node.
    #[error(
        "the revocation is in effect, but this node cannot write it to its disk, so a restart may undo it: free some \
         disk space, and the node tries again"
    )]
    NotStored,
    /// The cryptography library has failed.
    #[error(transparent)]
    Key(#[from] KeyError),
}

/// Signs changes of the roster with the key of this node, and publishes them.
pub(crate) struct RosterEditor<'a, Spread> {
    pub(crate) credentials: &'a Credentials,
    /// Sends new statements to the other nodes.
    pub(crate) spread: Spread,
}

impl<Spread: Fn(&[Statement])> RosterEditor<'_, Spread> {
    /// Makes an invite that admits nodes for `valid_for`, with these addresses of members. Also returns its end.
    pub(crate) fn invite(
        &self,
        valid_for: Duration,
        addresses: Vec<String>,
    ) -> Result<(Invite, Timestamp), RosterError> {
        let (invite, ends_at, news) = self.credentials.invite(valid_for, addresses, clock::wall())?;
        self.spread_and_store(&news);
        Ok((invite, ends_at))
    }

    /// Makes a token with these addresses of nodes for clients.
    pub(crate) fn create_token(&self, permission: Permission, addresses: Vec<String>) -> Result<Token, RosterError> {
        let (token, news) = self.credentials.create_token(permission, addresses)?;
        self.spread_and_store(&news);
        Ok(token)
    }

    /// Revokes the selected tokens. With `cancels_jobs`, the nodes cancel the jobs of those with the role `submit`.
    pub(crate) fn revoke_token(&self, tokens: &TokenSelection, cancels_jobs: bool) -> Result<(), RosterError> {
        let news = self
            .credentials
            .revoke_token(tokens, cancels_jobs)?
            .ok_or_else(|| RosterError::UnknownToken(tokens.to_string()))?;
        (self.spread)(&news);
        self.credentials.store().map_err(|_| RosterError::NotStored)
    }

    /// Sets the value of a secret. `None` removes it.
    pub(crate) fn set_secret(&self, name: String, value: Option<Vec<u8>>) -> Result<(), RosterError> {
        let is_removed = value.is_none();
        let news = self.credentials.set_secret(&name, value, clock::wall())?;
        let refused = || if is_removed { RosterError::UnknownSecret(name) } else { RosterError::TooManySecrets };
        self.spread_and_store(&news.ok_or_else(refused)?);
        Ok(())
    }

    /// Ends all invites. If there is a `node`, its keys no longer belong to the cluster.
    pub(crate) fn revoke(&self, node: Option<NodeId>) -> Result<(), RosterError> {
        let news = self.credentials.revoke(node)?.ok_or(RosterError::UnknownNode)?;
        (self.spread)(&news);
        self.credentials.store().map_err(|_| RosterError::NotStored)
    }

    fn spread_and_store(&self, news: &[Statement]) {
        (self.spread)(news);
        let _ = self.credentials.store();
    }
}
