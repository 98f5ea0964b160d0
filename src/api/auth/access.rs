//! Checks who sends a request, and whether they may.
//!
//! A client is known in one of two ways:
//!
//! - By a token, which works from everywhere. It has a role, and each route names the role that it needs.
//! - By the OS user who runs it. Every user of a machine can reach its loopback addresses, so the node asks the kernel
//!   once for each connection who has opened it (`io::socket_user`). The node's own user and root may do everything.
//!
//! [`browser_checks`] has the further checks for requests of browsers.

use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use data_encoding::BASE64;
use futures_util::StreamExt;
use tokio::net::TcpStream;
use tokio::time::sleep;

use super::browser_checks;
use super::operations::needed_role;
use super::requester::Requester;
use crate::app::App;
use crate::cluster::tokens::time_of_cluster;
use crate::http::errors::ApiError;
use crate::limits::processor_turns::ProcessorTurns;
use crate::limits::request_slots::count_until_sent;
use flockwork_io::clock;
use flockwork_io::log::{info, warn};
use flockwork_io::socket_user::user_of_peer;
use flockwork_model::invite::Token;
use flockwork_model::roster::{Permission, Role};

/// Routes without job data that every user of this machine may read, so that programs which monitor it need no token.
const LOCAL_ROUTES: [&str; 2] = ["/metrics", "/debug/convergence"];

/// How often the token of a request is checked again while the request is open.
const TOKEN_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// A connection of a client.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Connection {
    pub(crate) client: Client,
    pub(crate) is_encrypted: bool,
}

/// The program at the other end of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Client {
    /// A program on this machine that runs as this OS user.
    User(u32),
    /// The client is on another machine, has closed its end of the connection, or the kernel does not name its user.
    Unknown,
}

impl Client {
    pub(crate) fn of(socket: &TcpStream) -> Self {
        match user_of_peer(socket) {
            Ok(user) => user.map_or(Self::Unknown, Self::User),
            Err(error) => {
                warn!(%error, "refused a client: the kernel does not name its user; --insecure answers all");
                Self::Unknown
            }
        }
    }

    /// Whether the client may do everything on a node that runs as the OS user `own`.
    pub(crate) fn is_trusted(self, own: u32) -> bool {
        matches!(self, Self::User(user) if user == own || user == ROOT)
    }
}

/// The OS user who can read the node's memory and files in any case.
const ROOT: u32 = 0;

/// Passes a request on if it is allowed. This check comes before all other work for the request.
pub(crate) async fn admit(State(app): State<App>, request: Request, next: Next) -> Response {
    let needed = needed_role(&request);
    let caller = match check_caller(&app, needed, &request) {
        Ok(caller) => caller,
        Err(error) => return browser_checks::refusal(&request, error),
    };
    if let Some(answer) = browser_checks::check(&app, &caller, &request).transpose() {
        return answer.into_response();
    }
    let change = (needed == Some(Role::Admin) && request.method() != Method::GET)
        .then(|| (request.method().clone(), request.uri().path().to_owned()));
    let token = matches!(caller, Requester::Token(_)).then(|| (connection_of(&request), token_in(request.headers())));
    let turns = request.extensions().get::<ProcessorTurns>().cloned().filter(|_| token.is_some());
    let answering = async {
        if let Some(turns) = turns {
            turns.switch_to(app.share_for_turns());
        }
        count_until_sent(&app, next.run(request).await).await
    };
    let token = token.and_then(|(connection, token)| Some((connection, token.ok()??)));
    let token_ends = async {
        let Some((connection, token)) = token.clone() else { return std::future::pending().await };
        end_of_token(app.clone(), connection, token).await
    };
    let mut response = tokio::select! {
        biased;
        response = caller.clone().handles(answering) => response,
        error = token_ends => return error.into_response(),
    };
    if let Some((connection, token)) = token
        && response.body().size_hint().exact().is_none()
    {
        response = response
            .map(|body| Body::from_stream(body.into_data_stream().take_until(end_of_token(app, connection, token))));
    }
    if let Some((method, path)) = change {
        let by = if let Requester::Token(permission) = &caller { &permission.name } else { "the OS user of the node" };
        info!(target: "audit", by, %method, path, status = response.status().as_u16(), "changed the cluster");
    }
    response
}

/// Returns when a token is not valid any more, with the reason. So uploads, waits and streams also end then.
async fn end_of_token(app: App, connection: Connection, token: String) -> ApiError {
    loop {
        sleep(TOKEN_CHECK_INTERVAL).await;
        if let Err(error) = check_token(&app, connection, &token) {
            return error;
        }
    }
}

/// The token of a request whose connection outlives its answer.
pub(crate) struct TokenWatch(Option<(App, Connection, String)>);

impl TokenWatch {
    pub(crate) fn of(app: &App, request: &Parts) -> Self {
        let token = token_in(&request.headers).ok().flatten().filter(|_| !app.config().insecure);
        Self(token.zip(request.extensions.get()).map(|(token, connection)| (app.clone(), *connection, token)))
    }

    /// Whether a job has got the token through `api` in its spec.
    pub(crate) fn is_of_job(&self) -> bool {
        let known =
            self.0.as_ref().and_then(|(app, _, token)| app.config().credentials.as_ref().zip(token.parse().ok()));
        known.is_some_and(|(credentials, token)| !credentials.is_in_roster(&token))
    }

    /// Returns when the token is not valid any more. Never returns for a request without a token.
    pub(crate) async fn ended(self) {
        let Some((app, connection, token)) = self.0 else { return std::future::pending().await };
        end_of_token(app, connection, token).await;
    }
}

pub(super) fn connection_of(request: &Request) -> Connection {
    let unknown = Connection { client: Client::Unknown, is_encrypted: false };
    request.extensions().get().copied().unwrap_or(unknown)
}

/// Finds out who sends the request, and checks that they have the role `needed`.
fn check_caller(app: &App, needed: Option<Role>, request: &Request) -> Result<Requester, ApiError> {
    let connection = connection_of(request);
    let own = rustix::process::geteuid().as_raw();
    let caller = if app.config().insecure {
        Requester::Trusted
    } else if let Some(token) = token_in(request.headers())?.filter(|_| needed.is_some()) {
        Requester::Token(check_token(app, connection, &token)?)
    } else if pulls_image(request.headers()) {
        return Err(ApiError::forbidden("this node is no registry of container images"));
    } else if connection.client.is_trusted(own) {
        Requester::Trusted
    } else {
        Requester::Stranger
    };
    let path = request.uri().path();
    let is_open = needed.is_none() || (connection.client != Client::Unknown && LOCAL_ROUTES.contains(&path));
    if is_open || caller.role() >= needed {
        return Ok(caller);
    }
    match caller {
        Requester::Token(Permission { name, role, .. }) => {
            let needed = needed.unwrap_or(Role::Admin);
            let message = format!("{} {path} needs the role {needed}, and {name} has {role}", request.method());
            let hint = format!("an administrator can run `flockwork token create {name} --role {needed}`");
            Err(ApiError::forbidden(message).with_hint(hint))
        }
        Requester::Trusted | Requester::Stranger => Err(refuse_without_token(app, connection, own)),
    }
}

/// Whether a container engine sends the request. The engine runs as root, but the registry of any job can redirect it to this
/// node. A registry cannot change the header `User-Agent`.
fn pulls_image(headers: &HeaderMap) -> bool {
    let agent = headers.get(header::USER_AGENT).map_or(&[][..], |agent| agent.as_bytes());
    ["docker/", "containerd/", "containers/"].iter().any(|engine| agent.starts_with(engine.as_bytes()))
}

fn refuse_without_token(app: &App, connection: Connection, own: u32) -> ApiError {
    let login = "an administrator makes one with `flockwork token create NAME`; log in with `flockwork login TOKEN`, set \
                 FLOCKWORK_TOKEN, or send the header `Authorization: Bearer TOKEN`";
    match connection.client {
        Client::User(user) => ApiError::unauthorized(format!(
            "this node needs a token: it answers only the OS user who started it ({own}) and root without one, not the \
             OS user {user}"
        ))
        .with_hint(login),
        Client::Unknown if connection.is_encrypted => {
            ApiError::unauthorized("this node needs a token").with_hint(login)
        }
        Client::Unknown if app.config().credentials.is_some() => {
            ApiError::unauthorized("this node answers other machines only over https, and with a token")
                .with_hint(login)
        }
        Client::Unknown => ApiError::unauthorized(format!(
            "this node answers only the OS user who started it ({own}) and root, on the same machine"
        ))
        .with_hint("run the command as that user, or with sudo"),
    }
}

/// Returns the token of a request: `Bearer TOKEN`, or `Basic` with the token as the password, which browsers send.
fn token_in(headers: &HeaderMap) -> Result<Option<String>, ApiError> {
    let Some(value) = single_header(headers, header::AUTHORIZATION.as_str())? else { return Ok(None) };
    let invalid = || ApiError::unauthorized("the header Authorization is invalid: use `Bearer TOKEN`");
    let (scheme, content) = value.split_once(' ').ok_or_else(invalid)?;
    if scheme.eq_ignore_ascii_case("bearer") {
        return Ok(Some(content.trim().to_owned()));
    }
    let decoded = BASE64.decode(content.trim().as_bytes()).ok().and_then(|bytes| String::from_utf8(bytes).ok());
    let password = decoded.as_deref().and_then(|text| text.split_once(':')).map(|(_, password)| password.to_owned());
    password.filter(|_| scheme.eq_ignore_ascii_case("basic")).map(Some).ok_or_else(invalid)
}

/// Returns what a token permits, if it is valid now.
fn check_token(app: &App, connection: Connection, token: &str) -> Result<Permission, ApiError> {
    if !connection.is_encrypted && connection.client == Client::Unknown {
        return Err(ApiError::unauthorized("this token was sent without encryption: others may have read it")
            .with_hint("use https://, and replace the token"));
    }
    let hint = "an administrator can make a new one with `flockwork token create NAME`. If you have added the hosts \
                yourself, run `flockwork login --ssh HOST`";
    let token: Token = token.parse().map_err(|error: flockwork_model::invite::ParseTokenError| {
        ApiError::unauthorized(error.to_string()).with_hint(hint)
    })?;
    let permission = app.config().credentials.as_ref().and_then(|credentials| credentials.permission(&token));
    let permission =
        permission.ok_or_else(|| ApiError::unauthorized("the token is unknown or revoked").with_hint(hint))?;
    let now = time_of_cluster(clock::wall(), &app.handle().snapshot());
    if permission.ends_at <= now {
        let message = format!("the token ended at {}, and it is {now} now", permission.ends_at);
        return Err(ApiError::unauthorized(message).with_hint(hint));
    }
    Ok(permission)
}

/// Returns the value of a header. It is an error if the header occurs twice.
pub(super) fn single_header(headers: &HeaderMap, name: &str) -> Result<Option<String>, ApiError> {
    let mut values = headers.get_all(name).iter();
    match (values.next(), values.next()) {
        (None, _) => Ok(None),
        (Some(value), None) => match value.to_str() {
            Ok(text) => Ok(Some(text.trim().to_owned())),
            Err(_) => Err(ApiError::malformed(format!("the header {name} is not valid text")).with_field(name)),
        },
        (Some(_), Some(_)) => Err(ApiError::malformed(format!("the header {name} occurs twice")).with_field(name)),
    }
}
