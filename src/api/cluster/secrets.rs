//! Handles requests that set, list and remove the secrets of the cluster.

use std::collections::BTreeSet;

use axum::body::Bytes;
use axum::extract::State;
use axum::http::StatusCode;
use serde::Deserialize;

use crate::app::App;
use crate::http::errors::ApiError;
use crate::http::input::{NamePath, NoQuery, read_json};
use crate::http::json::Json;
use flockwork_model::request::ErrorCause;
use flockwork_model::roster::{MAX_SECRET_BYTES, check_secret_name};
use flockwork_model::time::Timestamp;
use flockwork_views::{ErrorBody, SecretView, SecretsView};

/// A new value of a secret.
#[derive(Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct SecretBody {
    /// Name of the secret, and of the environment variable that jobs get.
    #[schema(example = "DB_PASSWORD")]
    name: String,
    /// The value: at most 64 KiB, without NUL characters.
    value: String,
}

/// Set a secret
///
/// Jobs that name it in `secrets` get its value as an environment variable. Running jobs keep the old value.
#[utoipa::path(post, path = "/v1/secrets", tag = "nodes", operation_id = "set_secret", security(("token" = ["admin"])),
    request_body(content = SecretBody, description = "The secret"),
    responses((status = 204, description = "The secret is set. All nodes that this one can reach know it within a second"),
        (status = 409, description = "The node runs with --insecure, or there are too many secrets", body = ErrorBody)))]
pub(crate) async fn set(State(app): State<App>, _: NoQuery, body: Bytes) -> Result<StatusCode, ApiError> {
    let SecretBody { name, value } = read_json(&body, "{\"name\": \"NAME\", \"value\": \"VALUE\"}")?;
    check_secret_name(&name).map_err(|message| ApiError::invalid("name", message))?;
    if value.len() > MAX_SECRET_BYTES || value.contains('\0') {
        let message = format!("must have at most {MAX_SECRET_BYTES} bytes, and no NUL character");
        return Err(ApiError::invalid("value", message));
    }
    app.answer(app.handle().set_secret(name, Some(value.into_bytes()))).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// List the secrets
///
/// The answer has their names, but not their values.
#[utoipa::path(get, path = "/v1/secrets", tag = "nodes", operation_id = "list_secrets", security(("token" = ["submit"])),
    responses((status = 200, body = SecretsView), (status = 409, description = "The node runs with --insecure", body = ErrorBody)))]
pub(crate) async fn list(State(app): State<App>, _: NoQuery) -> Result<Json<SecretsView>, ApiError> {
    let secrets = all(&app)?.into_iter().map(|(name, set_at)| SecretView { name, set_at });
    Ok(Json(SecretsView { secrets: secrets.collect() }))
}

/// Remove a secret
///
/// Jobs that need it and have not started yet wait until it is set again.
#[utoipa::path(delete, path = "/v1/secrets/{name}", tag = "nodes", operation_id = "remove_secret", security(("token" = ["admin"])),
    params(("name" = String, Path, description = "Name of the secret")),
    responses((status = 204, description = "The secret is removed"),
        (status = 404, description = "There is no such secret", body = ErrorBody),
        (status = 409, description = "The node runs with --insecure", body = ErrorBody)))]
pub(crate) async fn remove(
    State(app): State<App>,
    NamePath(name): NamePath,
    _: NoQuery,
) -> Result<StatusCode, ApiError> {
    app.answer(app.handle().set_secret(name, None)).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Returns the names of all secrets.
///
/// # Errors
/// The node runs with `--insecure`.
pub(crate) fn names(app: &App) -> Result<BTreeSet<String>, ApiError> {
    Ok(all(app)?.into_iter().map(|(name, _)| name).collect())
}

/// Returns the names of all secrets, each with the time of its last change.
pub(crate) fn all(app: &App) -> Result<Vec<(String, Timestamp)>, ApiError> {
    let insecure = || {
        ApiError::conflict("this node runs with --insecure, so it has no secrets")
            .with_cause(ErrorCause::Insecure)
            .with_field("secrets")
    };
    app.config().credentials.as_ref().map(|credentials| credentials.secrets()).ok_or_else(insecure)
}
