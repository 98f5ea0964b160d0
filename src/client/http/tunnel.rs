//! Opens a tunnel into a running job, through any node that answers.

use std::fmt::Display;

use flockwork_io::tunnel::Tunnel;
use reqwest::StatusCode;
use serde_json::Value;

use super::call::Call;
use super::{AddressError, Breakdown, Client, Request, RetrySafety, parse_answer, read_body};
use crate::output::error::Failure;

impl Client {
    /// Fails if [`tunnel`](Self::tunnel) would be refused.
    pub fn check_tunnel(&self, job: impl Display, target: &Value) -> Call<'_, Value> {
        self.call(
            Request::post(format!("/v1/jobs/{job}/tunnel"), RetrySafety::Freely).flag("dry_run", true).json(target),
        )
    }

    /// `target` is the body of the request.
    pub async fn tunnel(&self, job: impl Display, target: &Value) -> Result<Tunnel, Failure> {
        let request = Request::post(format!("/v1/jobs/{job}/tunnel"), RetrySafety::OnlyIfUnsent).json(target);
        let request = request.header("Connection", "upgrade").header("Upgrade", flockwork_io::tunnel::PROTOCOL);
        let open = async |base: &str| {
            let sent = tokio::time::timeout(request.answer_within, self.send(base, &request, None)).await;
            let response = sent.map_err(|_| AddressError::Lost(Breakdown::TimedOut))??;
            if response.status() != StatusCode::SWITCHING_PROTOCOLS {
                return Ok(Err((response.status(), read_body(response).await?)));
            }
            response.upgrade().await.map(Ok).map_err(|error| AddressError::Lost(Breakdown::of(&error)))
        };
        Box::pin(self.try_addresses(&request, open)).await?.map(Tunnel::over).map_err(|(status, body)| {
            let unexpected =
                || Failure::internal(format!("the node answered with status {status} instead of a tunnel"));
            parse_answer(status, &body).err().unwrap_or_else(unexpected)
        })
    }
}
