//! Reaches the processes of a job for a client: opens a tunnel to a running attempt, or ends idle workers.

use axum::body::Bytes;
use axum::extract::State;
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use serde::Deserialize;

use crate::app::App;
use crate::auth::access::TokenWatch;
use crate::auth::requester::Requester;
use crate::http::errors::ApiError;
use crate::http::input::{JobPath, NoQuery, Query, read_json};
use flockwork_io::log::info;
use flockwork_io::tunnel::upgrade::Upgrade;
use flockwork_model::call::EndWorkers;
use flockwork_model::id::{AttemptKey, NodeId};
use flockwork_model::job::{CacheKey, Job, JobState};
use flockwork_model::kind::Kind;
use flockwork_model::request::{ErrorCode, RequestError};
use flockwork_model::spec::{Driver, Spec};
use flockwork_model::tunnel::{Target, Terminal, TunnelRequest};
use flockwork_views::ErrorBody;

/// The largest body of a request.
const MAX_BODY_BYTES: usize = 256 << 10;

/// End the workers of a job
///
/// Ends the idle workers that would take a job like this one, on the node of its last attempt. Only the submitter and administrators may do this.
#[utoipa::path(delete, path = "/v1/jobs/{id}/workers", tag = "jobs", operation_id = "end_job_workers", security(("token" = ["submit"])),
    params(("id" = String, Path, description = "ID of the job, or its first digits")),
    responses((status = 204, description = "The workers have ended"),
        (status = 409, description = "The node is no member", body = ErrorBody)))]
pub(crate) async fn end_workers(
    State(app): State<App>,
    JobPath(prefix): JobPath,
    _: NoQuery,
) -> Result<StatusCode, ApiError> {
    let job = app.job(prefix).await?.record;
    Requester::current().check_change(job.shown_id(), job.spec())?;
    if let Some((claim, attempt)) = job.attempts.iter().max_by_key(|(_, attempt)| attempt.fence()) {
        let (calls, _slot) = (app.handle().calls()?, app.long_slot()?);
        let workers = EndWorkers {
            attempt: AttemptKey { job: job.id, claim: *claim },
            spec: CacheKey::of(&job.spec().of_worker()),
        };
        calls.end_workers(attempt.claim.executor.node, workers).await?;
    }
    Ok(StatusCode::NO_CONTENT)
}

/// The far end of a tunnel: a command, a port, or with only `terminal` the terminal of the job itself.
#[derive(Debug, Default, Deserialize, utoipa::ToSchema)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct TunnelBody {
    /// A program with its arguments. It runs with the user, directory, environment and limits of the attempt.
    #[schema(example = json!(["ls", "-l"]))]
    command: Vec<String>,
    /// The terminal of the client. Without it, the command gets pipes.
    terminal: Option<Terminal>,
    /// A port that the job has declared in `serve`.
    port: Option<u16>,
}

impl TunnelBody {
    fn target(self, spec: &Spec) -> Result<Target, ApiError> {
        let Self { command, terminal, port } = self;
        if command.iter().any(|word| word.contains('\0')) {
            return Err(ApiError::invalid("command", "must not contain a NUL character"));
        }
        if terminal.as_ref().is_some_and(|it| it.name.len() > 256 || it.name.contains('\0')) {
            return Err(ApiError::invalid("terminal.name", "must have at most 256 bytes, and no NUL character"));
        }
        match (command.is_empty(), terminal, port) {
            (false, terminal, None) => Ok(Target::Command { command, terminal }),
            (true, Some(terminal), None) => Ok(Target::Terminal(terminal)),
            (true, None, Some(port)) if spec.serve.iter().any(|service| service.port == port) => Ok(Target::Port(port)),
            (true, None, Some(port)) => Err(ApiError::invalid("port", format!("the job has not declared port {port}"))
                .with_hint(format!("submit it with `--serve NAME={port}`"))),
            (true, None, None) => Err(ApiError::invalid("body", "must have one of command, terminal and port")),
            (.., Some(_)) => Err(ApiError::invalid("port", "must be absent with command or terminal")),
        }
    }
}

/// Open a tunnel into a running job
///
/// The request needs the headers `Connection: upgrade` and `Upgrade: flockwork-tunnel`. After the answer 101, the connection
/// carries the messages that the reference of the HTTP interface describes. Only the submitter of the job and administrators
/// may open a tunnel, and no token of a job.
#[utoipa::path(post, path = "/v1/jobs/{id}/tunnel", tag = "jobs", operation_id = "open_tunnel", security(("token" = ["submit"])),
    params(("id" = String, Path, description = "ID of the job, or its first digits"),
        ("dry_run" = Option<bool>, Query, description = "Only check the request. The job may still be pending")),
    request_body = TunnelBody,
    responses((status = 101, description = "The connection is a tunnel now"),
        (status = 204, description = "With `dry_run`: the request is allowed"),
        (status = 409, description = "The job does not run, or does not listen on the port", body = ErrorBody)))]
pub(crate) async fn open(
    State(app): State<App>,
    JobPath(prefix): JobPath,
    mut query: Query,
    mut request: Parts,
    body: Bytes,
) -> Result<Response, ApiError> {
    let is_dry_run = query.take_flag("dry_run")?;
    query.finish()?;
    if body.len() > MAX_BODY_BYTES {
        return Err(ApiError::invalid("command", "must have at most 256 KiB"));
    }
    let body: TunnelBody = read_json(&body, r#"{"command": ["ls", "-l"]}"#)?;
    let token = TokenWatch::of(&app, &request);
    if token.is_of_job() {
        return Err(ApiError::forbidden("the token of a job cannot enter jobs").with_hint("use the token of a person"));
    }
    let record = app.job(prefix).await?.record;
    let requester = Requester::current();
    requester.check_entry(record.shown_id(), record.spec())?;
    let target = body.target(record.spec())?;
    check_kind(&record)?;
    if is_dry_run && !record.state().is_terminal() {
        return Ok(StatusCode::NO_CONTENT.into_response());
    }
    let (node, attempt) = running_attempt(&record)?;
    let upgrade = Upgrade::of(&mut request).map_err(|message| ApiError::malformed(message).with_field("upgrade"))?;
    if let Target::Command { command, .. } = &target {
        info!(target: "audit", by = requester.name(), job = %record.id, program = command.first(), "ran a command in a job");
    }
    let slot = app.long_slot()?;
    let executor = app.handle().calls()?.open_tunnel(node, TunnelRequest { attempt, target }).await?;
    Ok(upgrade.join(executor, async move {
        let _slot = slot;
        app.stop().run_until_cancelled(token.ended()).await;
    }))
}

pub(super) fn check_kind(record: &Job) -> Result<(), ApiError> {
    let id = record.shown_id();
    if record.kind() != Kind::Job {
        return Err(ApiError::conflict(format!(
            "job {id} runs no command itself: name one of its tasks, steps or runs"
        ))
        .with_hint("`flockwork top` lists those that run now"));
    }
    if record.spec().driver == Driver::Handler {
        return Err(ApiError::conflict(format!("job {id} is a handler, which has no process of its own")));
    }
    Ok(())
}

pub(super) fn running_attempt(record: &Job) -> Result<(NodeId, AttemptKey), ApiError> {
    let id = record.shown_id();
    // Clients repeat the request, so `exec` may follow `submit` at once.
    if record.state() == JobState::Pending {
        return Err(RequestError::new(ErrorCode::Unavailable, format!("job {id} has not started yet")).into());
    }
    let (claim, attempt) = record.current_attempt().filter(|(_, attempt)| attempt.is_live()).ok_or_else(|| {
        ApiError::conflict(format!("job {id} does not run: its state is {}", record.state().as_str()))
    })?;
    Ok((attempt.claim.executor.node, AttemptKey { job: record.id, claim }))
}
