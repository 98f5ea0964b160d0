//! Gives a pod what it needs from the credentials of its node: secrets, and a token for the HTTP interface.

use std::sync::{Arc, OnceLock};

use super::failure::{could_not_start, node_cannot_start};
use crate::config::ExecutorConfig;
use flockwork_io::credentials::Credentials;
use flockwork_model::id::ObjectId;
use flockwork_model::invite::Token;
use flockwork_model::pod::PodEnd;
use flockwork_model::roster::{Permission, Role};
use flockwork_model::spec::{ISOLATED_USER, Spec};
use flockwork_model::time::Timestamp;

/// The token of a running attempt. It ends when this value is dropped.
#[derive(Debug)]
pub(crate) struct ApiToken {
    credentials: Arc<Credentials>,
    token: Token,
}

impl ApiToken {
    pub(crate) fn hand_over(&self) -> String {
        self.token.to_header()
    }

    pub(crate) fn adopt(text: &str, config: &ExecutorConfig, job: ObjectId, spec: &Spec) -> Option<Self> {
        let (credentials, token) = (config.credentials.clone()?, text.parse().ok()?);
        credentials.restore_attempt(&token, permission_of(job, spec, spec.api?), spec.submitted_by.is_some());
        Some(Self { credentials, token })
    }
}

impl Drop for ApiToken {
    fn drop(&mut self) {
        self.credentials.forget_attempt(&self.token);
    }
}

/// Returns the environment variables with the secrets of the job, and with its token, which `api_token` keeps.
/// `needs_token` is false if the node answers the job's OS user without one.
pub(crate) fn variables(
    config: &ExecutorConfig,
    api_token: &OnceLock<ApiToken>,
    job: ObjectId,
    spec: &Spec,
    needs_token: bool,
) -> Result<Vec<(String, String)>, PodEnd> {
    // A copy with a later attempt can revive a job that `rm` has removed.
    spec.check_inherited_values().map_err(|invalid| could_not_start(126, invalid.to_string()))?;
    let Some(credentials) = &config.credentials else {
        return if spec.secrets.is_empty() {
            Ok(Vec::new())
        } else {
            Err(could_not_start(126, "this node runs with --insecure, so it has no secrets".to_owned()))
        };
    };
    let mut variables = Vec::new();
    for name in &spec.secrets {
        // Another node may know the secret already, or it may be set again.
        let value = credentials.secret(name).and_then(|value| String::from_utf8(value).ok());
        let value = value.ok_or_else(|| node_cannot_start(&format!("this node does not know the secret {name}")))?;
        variables.push((name.clone(), value));
    }
    if let (Some(role), Some(addr), true) = (spec.api, config.client_addr, needs_token) {
        let token = credentials.admit_attempt(permission_of(job, spec, role), spec.submitted_by.is_some());
        variables.push(("FLOCKWORK_ADDR".to_owned(), addr.to_string()));
        variables.push(("FLOCKWORK_TOKEN".to_owned(), token.to_header()));
        // `api_token` is set only here.
        let _ = api_token.set(ApiToken { credentials: Arc::clone(credentials), token });
    }
    Ok(variables)
}

fn permission_of(job: ObjectId, spec: &Spec, role: Role) -> Permission {
    let name = spec.submitted_by.clone().unwrap_or_else(|| job.to_string());
    let os_user = spec.user.clone().filter(|user| user != ISOLATED_USER);
    // The token ends with the attempt, whatever the clocks say.
    Permission { name, role, ends_at: Timestamp(u64::MAX), os_user, token_id: spec.token_id }
}
