//! Invites, tokens and secrets.

use flockwork_model::roster::{Permission, Role};
use flockwork_model::time::Timestamp;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{NodeRef, Word};

/// A text with which machines join the cluster.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct InviteView {
    /// The text for `flockwork node --join`. Everyone who has it can admit nodes, which then control the cluster.
    pub invite: String,
    /// The addresses of members in the text.
    pub addresses: Vec<String>,
    /// The end of the invite. Nodes that have joined stay.
    #[schema(value_type = String, format = DateTime)]
    pub ends_at: Timestamp,
}

/// A node that was removed for ever.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct RevokedView {
    #[serde(flatten)]
    pub node: NodeRef,
    /// The names of all secrets. The node knows their values, so they must be replaced.
    pub secrets: Vec<String>,
}

/// A new token.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct NewTokenView {
    /// The text for `flockwork login`: the token, and after the `@` the addresses of nodes. No node can show it again.
    pub login: String,
    /// The token alone, for the header `Authorization: Bearer`.
    pub token: String,
    /// Whether all nodes run jobs of the token as another OS user than their own. If not, its owner can control the cluster.
    pub is_isolated: bool,
    #[serde(flatten)]
    pub permission: TokenView,
}

/// A token without its secret.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct TokenView {
    /// Name of the person or program.
    #[schema(example = "alice")]
    pub name: String,
    /// The role of its owner.
    #[schema(value_type = Role)]
    pub role: Word<Role>,
    /// The end of the token.
    #[schema(value_type = String, format = DateTime)]
    pub ends_at: Timestamp,
    /// The OS user of jobs that were submitted with the token. Null gives each attempt a user of its own. The jobs of an
    /// administrator then run as the user of their node.
    pub os_user: Option<String>,
}

impl From<Permission> for TokenView {
    fn from(Permission { name, role, ends_at, os_user, .. }: Permission) -> Self {
        Self { name, role: role.into(), ends_at, os_user }
    }
}

/// All tokens that are not revoked.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct TokensView {
    /// The tokens, sorted by name. Their secrets are stored nowhere.
    pub tokens: Vec<TokenView>,
}

/// A secret without its value. No route returns the value.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct SecretView {
    /// Name of the secret.
    #[schema(example = "DB_PASSWORD")]
    pub name: String,
    /// Time of its last change.
    #[schema(value_type = String, format = DateTime)]
    pub set_at: Timestamp,
}

/// All secrets of the cluster.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct SecretsView {
    /// The secrets, sorted by name.
    pub secrets: Vec<SecretView>,
}
