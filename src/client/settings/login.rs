//! Finds the token of the user, and decides which nodes get it.

use std::net::SocketAddr;

use flockwork_model::invite::Token;

use super::state::StateFolder;
use crate::output::error::Failure;
use crate::settings::process::variable;

/// The environment variable with the token.
pub const TOKEN_VARIABLE: &str = "FLOCKWORK_TOKEN";

/// A token, and where it is used.
#[derive(Debug, Clone)]
pub struct Login {
    pub token: Token,
    /// Whether the token comes from the environment. It is then used for every node.
    pub is_from_environment: bool,
}

impl Login {
    /// Returns the token from the environment, else that of the last `flockwork login`.
    pub fn read(state: &StateFolder) -> Result<Option<Self>, Failure> {
        match variable(TOKEN_VARIABLE) {
            Some(text) => {
                let token = text.parse().map_err(|error| Failure::usage(format!("{TOKEN_VARIABLE}: {error}")))?;
                Ok(Some(Self { token, is_from_environment: true }))
            }
            None => Ok(state.login().map(|token| Self { token, is_from_environment: false })),
        }
    }

    /// Whether a node gets the token. `address` is `host:port`. A user who has logged in to another machine can still
    /// use nodes of their own.
    pub(crate) fn applies_to(&self, address: &str) -> bool {
        let is_local = address.starts_with("localhost:")
            || address.parse().is_ok_and(|address: SocketAddr| address.ip().is_loopback());
        self.is_from_environment || !is_local || self.token.addresses.iter().any(|known| known == address)
    }
}
