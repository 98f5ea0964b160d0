//! Lets rank 0 of a round start commands in its other ranks, through a tunnel.
//!
//! The token of the pod is the only right that this needs. The command runs in the same attempt, as the same person.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::Response;
use serde::Deserialize;

use super::{ErrorResponse, PodSession, ReportError};
use flockwork_io::tunnel::upgrade::Upgrade;
use flockwork_model::request::{ErrorCode, RequestError};
use flockwork_model::spec::MAX_SPEC_BYTES;
use flockwork_model::tunnel::{Target, TunnelRequest};

/// The pause before a rank is asked again that still fetches its files, or whose node does not answer.
const RETRY_DELAY: Duration = Duration::from_millis(100);

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct CommandBody {
    /// The number of a rank, or the name or the address of its node.
    host: String,
    command: Vec<String>,
    #[serde(default)]
    env: BTreeMap<String, String>,
}

/// Starts the command, and turns the connection into its tunnel. Waits for a rank that has not started, while the round lasts.
pub(super) async fn start(session: &PodSession, request: Request) -> Result<Response, ErrorResponse> {
    let conflict = |message: &str| ErrorResponse::new(StatusCode::CONFLICT, "conflict", message);
    let rank = session.rank.get().ok_or_else(|| conflict("this job has no other nodes: submit it with --nodes"))?;
    if rank.number > 0 {
        let hint = Some("with --launcher, the command of the job runs only on rank 0");
        return Err(ErrorResponse { hint, ..conflict("only rank 0 starts commands on other nodes") });
    }
    let (mut parts, body) = request.into_parts();
    let memory = session.reserve_memory(MAX_SPEC_BYTES as u64 / 2).await?;
    let reading = tokio::time::timeout(super::BODY_TIMEOUT, axum::body::to_bytes(body, MAX_SPEC_BYTES / 2)).await;
    let too_large = ReportError::TooLarge { what: "command", limit_bytes: MAX_SPEC_BYTES as u64 / 2 };
    let body = reading.ok().and_then(Result::ok).ok_or(too_large)?;
    let CommandBody { host, command, env } =
        serde_json::from_slice(&body).map_err(|error| ErrorResponse::invalid("body", error.to_string()))?;
    drop(memory);
    let by_number = host.parse().ok().and_then(|number: usize| rank.hosts.get(number));
    let found = by_number.or_else(|| rank.hosts.iter().find(|other| other.name == host || other.address == host));
    let unknown = || ErrorResponse::invalid("host", format!("`{host}` is no rank, node or address of this job"));
    let node = found.ok_or_else(unknown)?.node;
    let upgrade = Upgrade::of(&mut parts).map_err(|message| ErrorResponse::invalid("upgrade", message))?;
    let others = session.shared.cluster.get().ok_or(ReportError::Unavailable)?;
    let request = TunnelRequest { attempt: session.key, target: Target::Task { command, env } };
    let opening = async {
        loop {
            match others.open_tunnel(node, request.clone()).await {
                Err(RequestError { code: ErrorCode::Unavailable, .. }) => tokio::time::sleep(RETRY_DELAY).await,
                opened => return opened,
            }
        }
    };
    let opened = session.revoked.run_until_cancelled(opening).await.ok_or(ReportError::Stale)?;
    let tunnel = opened.map_err(|error| conflict(&error.message))?;
    if node != rank.hosts[0].node {
        session.entered_other_rank.get_or_init(|| ());
    }
    Ok(upgrade.join(tunnel, session.shared.closing.clone().cancelled_owned()))
}
