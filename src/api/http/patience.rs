//! `Patient` gives a handler an `App` that waits for slow replicas, if the client asks for that.

use std::time::Duration;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;

use super::errors::ApiError;
use crate::app::App;
use flockwork_model::timeouts::{MAX_REPLICA_WAIT, WAIT_HEADER};

/// The operations whose handlers use [`Patient`].
pub(super) const OPERATIONS: [&str; 8] = [
    "submit_jobs",
    "retry_job",
    "retry_many",
    "get_job",
    "store_file",
    "store_directory",
    "join_pieces",
    "renew_lease",
];

pub(super) const DESCRIPTION: &str =
    "How many seconds the node may wait for replicas that are slow but alive. More than 60 count as 60";

pub(crate) struct Patient(pub(crate) App);

impl FromRequestParts<App> for Patient {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, app: &App) -> Result<Self, ApiError> {
        let Some(value) = parts.headers.get(WAIT_HEADER) else { return Ok(Self(app.clone())) };
        let Some(seconds) = value.to_str().ok().and_then(|text| text.parse::<u64>().ok()) else {
            return Err(ApiError::invalid(WAIT_HEADER, "must be a whole number of seconds, such as 60"));
        };
        Ok(Self(app.with_patience(Duration::from_secs(seconds).min(MAX_REPLICA_WAIT))))
    }
}
