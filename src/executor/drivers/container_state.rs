//! Reads the state of a container for the container driver.
//!
//! bollard rejects a whole answer if it has a status that only Podman knows, such as `stopped`.

use std::io;
use std::path::Path;

use axum::body::{Body, to_bytes};
use bollard::errors::Error;
use hyper::{Request, StatusCode};
use serde::Deserialize;

use super::docker::{self, call};

/// The answer repeats the command and the variables of the job.
const MAX_ANSWER_BYTES: usize = 64 << 20;

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct ContainerState {
    status: String,
    running: bool,
    exit_code: Option<i64>,
    #[serde(rename = "OOMKilled")]
    pub(super) oom_killed: bool,
    pub(super) error: String,
}

#[derive(Deserialize)]
struct Inspection {
    #[serde(default, rename = "State")]
    state: ContainerState,
}

impl ContainerState {
    pub(super) async fn of(socket: Option<&Path>, name: &str) -> Result<Self, Error> {
        call(Self::read(socket, format!("/containers/{name}/json"))).await
    }

    /// Uses Podman's own API. In the API of Docker, newer versions show `stopping` as `running`.
    pub(super) async fn in_podman(socket: Option<&Path>, name: &str) -> Result<Self, Error> {
        call(Self::read(socket, format!("/v4.0.0/libpod/containers/{name}/json"))).await
    }

    async fn read(socket: Option<&Path>, path: String) -> Result<Self, Error> {
        let response = docker::send_raw(socket, Request::get(path), "", StatusCode::OK).await?;
        let body = to_bytes(Body::new(response.into_body()), MAX_ANSWER_BYTES).await.map_err(io::Error::other)?;
        Ok(serde_json::from_slice::<Inspection>(&body)?.state)
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.status == "stopping"
    }

    pub(super) fn has_ended(&self) -> bool {
        !self.running && !self.is_stopping() && self.status != "paused"
    }

    /// `None` if the daemon has lost the code.
    pub(super) fn exit_code(&self) -> Option<i64> {
        self.exit_code.filter(|code| *code >= 0)
    }
}
