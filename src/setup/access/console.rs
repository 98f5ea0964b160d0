//! `flockwork console` lets a browser use the web console with the login of this command, through a proxy on loopback.
//!
//! - The token stays in this process, so the proxy's address gives its rights. That address has a secret in its path.
//! - Other users can read command lines. So the browser gets the name of a private file, which leads to the address.
//! - A page can set neither `Host` nor `Origin`. They keep out the pages of other sites, also if the secret has leaked.
//! - Each request goes to any node that answers. The page itself opens a broken stream again.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use flockwork_client::http::Client;
use flockwork_client::output::error::{Failure, Kind, Outcome, exit};
use flockwork_client::output::render::{OutputForm, note};
use flockwork_client::session::Session;
use flockwork_client::signals::interrupts::Interrupts;
use flockwork_io::http_connection::{self, HeaderLimits};
use flockwork_io::private;
use futures_util::stream::{self, FuturesUnordered};
use futures_util::{FutureExt, StreamExt};
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};
use tokio::process::Command;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

const HEADER_LIMITS: HeaderLimits = HeaderLimits { timeout: Duration::from_mins(1), max_bytes: 64 << 10 };
/// The console sends only small JSON.
const MAX_BODY_BYTES: usize = 1 << 20;
/// The usual reason for a failed `accept` is that no file descriptor is free.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// A request of the browser, and the way back. The client cannot move to the tasks that serve the connections.
type Exchange = (Request, oneshot::Sender<Response>);

struct Proxy {
    client: Client,
    address: SocketAddr,
    secret: String,
}

pub async fn console(session: &Session) -> Outcome {
    let client = session.client()?;
    client.summary().raw().await?;
    let cannot_listen = |error: io::Error| Failure::new(Kind::Failed, format!("cannot listen on loopback: {error}"));
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.map_err(cannot_listen)?;
    let address = listener.local_addr().map_err(cannot_listen)?;
    let proxy = Proxy { client, address, secret: format!("{:032x}", rand::random::<u128>()) };
    let url = format!("http://{address}/{}/", proxy.secret);
    let mut interrupts = Interrupts::listen()?;
    let mut page = open_browser(session, &url);
    note(if page.is_some() { "if no browser opens, use this address:" } else { "open this address in a browser:" });
    match session.printer.form {
        OutputForm::Json | OutputForm::Jsonl => session.printer.json(&json!({ "url": url }))?,
        OutputForm::Table | OutputForm::Wide | OutputForm::Id => session.printer.line(&url)?,
    }
    note("the console works until you press Ctrl-C");
    let (sender, mut requests) = mpsc::channel::<Exchange>(1);
    let mut exchanges = FuturesUnordered::new();
    loop {
        tokio::select! {
            () = interrupts.next() => return Ok(exit::SUCCESS),
            accepted = listener.accept() => match accepted {
                Ok((socket, _)) => drop(tokio::spawn(serve(socket, sender.clone()))),
                Err(_) => tokio::time::sleep(ACCEPT_RETRY_DELAY).await,
            },
            Some(exchange) = requests.recv() => {
                let is_from_file = exchange.0.headers().get("sec-fetch-site").is_some_and(|site| site == "cross-site");
                if is_from_file && proxy.admit(&exchange.0).is_some() {
                    drop(page.take());
                }
                exchanges.push(proxy.answer(exchange));
            }
            Some(()) = exchanges.next() => {}
        }
    }
}

struct TemporaryFile(PathBuf);

impl Drop for TemporaryFile {
    fn drop(&mut self) {
        // The secret in it ends with this command.
        let _ = std::fs::remove_file(&self.0);
    }
}

/// Starts the first program of `BROWSER`, or else that of the desktop, and returns the file that leads it to `url`.
fn open_browser(session: &Session, url: &str) -> Option<TemporaryFile> {
    let has_desktop = ["DISPLAY", "WAYLAND_DISPLAY"].iter().any(|name| std::env::var_os(name).is_some());
    let chosen = std::env::var("BROWSER").ok().and_then(|list| shlex::split(list.split(':').next()?));
    let words =
        chosen.filter(|words| !words.is_empty()).or_else(|| has_desktop.then(|| vec!["xdg-open".to_owned()]))?;
    let html = format!("<!doctype html><meta http-equiv=refresh content=\"0;url={url}\">");
    // A browser that is a snap has its own /tmp, and can read no hidden directory of the home.
    let name = format!("flockwork-console-{:016x}.html", rand::random::<u64>());
    let in_home = std::env::home_dir().map(|home| home.join(name)).filter(|path| private::write(path, &html).is_ok());
    let page = TemporaryFile(in_home.or_else(|| session.state.write_page(&html).ok())?);
    let mut command = Command::new(&words[0]);
    command.args(words[1..].iter().filter(|word| *word != "%s")).arg(&page.0);
    // In a group of its own, the browser outlasts Ctrl-C.
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).process_group(0).spawn().ok()?;
    Some(page)
}

async fn serve(socket: TcpStream, exchanges: mpsc::Sender<Exchange>) {
    let handler = move |request: Request| {
        let (exchanges, (sender, response)) = (exchanges.clone(), oneshot::channel());
        async move {
            let _ = exchanges.send((request, sender)).await;
            let mut response = response.await.unwrap_or_else(|_| StatusCode::BAD_GATEWAY.into_response());
            response.headers_mut().insert(header::REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
            Ok::<_, !>(response)
        }
        .boxed()
    };
    // A browser may close a connection at any time.
    let _ = socket.set_nodelay(true);
    let _ = http_connection::serve(Box::new(socket), HEADER_LIMITS, Box::new(handler), &CancellationToken::new()).await;
}

impl Proxy {
    /// Returns the path and the query for the node, or `None` if the request may not use the login.
    fn admit(&self, request: &Request) -> Option<String> {
        let header = |name: &str| request.headers().get(name).map(|value| value.to_str().unwrap_or_default());
        let (secret, rest) = request.uri().path_and_query()?.as_str().strip_prefix('/')?.split_once('/')?;
        let port = self.address.port();
        let host =
            header("host").filter(|host| *host == self.address.to_string() || *host == format!("localhost:{port}"))?;
        let is_own_origin = header("origin").is_none_or(|origin| origin == format!("http://{host}"));
        // The file that leads here is another site.
        let is_own_site =
            rest.is_empty() || header("sec-fetch-site").is_none_or(|site| ["same-origin", "none"].contains(&site));
        // Hashes are compared in constant time.
        let has_secret = blake3::hash(secret.as_bytes()) == blake3::hash(self.secret.as_bytes());
        (has_secret && is_own_origin && is_own_site).then(|| format!("/{rest}"))
    }

    /// Ends with the response, or when the browser no longer waits for it.
    async fn answer(&self, (request, mut browser): Exchange) {
        let Some(path) = self.admit(&request) else {
            let refusal =
                "only the address that `flockwork console` has printed works here, and only from its own pages";
            return drop(browser.send(error(StatusCode::FORBIDDEN, &Failure::usage(refusal))));
        };
        let (head, body) = request.into_parts();
        let Ok(body) = to_bytes(body, MAX_BODY_BYTES).await else {
            return drop(browser.send(StatusCode::PAYLOAD_TOO_LARGE.into_response()));
        };
        let is_page = path == "/";
        let relayed = tokio::select! {
            relayed = self.client.relay(&head, path, body) => relayed,
            () = browser.closed() => return,
        };
        let (status, headers, mut content) = match relayed {
            Ok(relayed) => relayed,
            Err(failure) if is_page => {
                let text = format!("No node answers. Reload this page when one is back.\n\n{}", failure.message);
                return drop(browser.send((StatusCode::BAD_GATEWAY, text).into_response()));
            }
            Err(failure) => return drop(browser.send(error(StatusCode::BAD_GATEWAY, &failure))),
        };
        let (sender, mut parts) = mpsc::channel(1);
        let body = Body::from_stream(stream::poll_fn(move |context| parts.poll_recv(context)));
        let _ = browser.send((status, headers, body).into_response());
        loop {
            let part = tokio::select! {
                part = content.next() => part,
                () = sender.closed() => return,
            };
            match part {
                Ok(Some(bytes)) => drop(sender.send(Ok(bytes)).await),
                Ok(None) => return,
                // The browser must not take a part of a file for all of it.
                Err(why) => return drop(sender.send(Err(io::Error::other(content.give_up(&why)))).await),
            }
        }
    }
}

/// Answers as a node would, so that the page shows the message.
fn error(status: StatusCode, Failure { message, hint, .. }: &Failure) -> Response {
    (status, axum::Json(json!({"error": {"message": message, "hint": hint}}))).into_response()
}
