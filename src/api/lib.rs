//! Serves the HTTP API, the metrics and the web console of one node.
//!
//! Invariants:
//!
//! - Every node answers for the whole cluster.
//! - The handlers ask the node through its [`Handle`]. They keep only counters, limits, and an index of jobs that
//!   exists while a console is open (`job_index`).
//! - All errors have one form (`errors`).
//! - Every buffer, queue and number of requests has a limit, and every wait has a deadline.
//! - A panic in a handler causes one answer with status 500. The node keeps running.
//! - Clients need a token, except the OS user of the node on its own machine (`access`). Each route names the role that
//!   it needs, in the attribute `security` of its documentation.
//! - The OpenAPI document is generated from the handlers, so it is never out of date.
//!
//! There are two kinds of requests, with separate limits. Short requests are answered at once. Long requests are event
//! streams, followed logs and waits: they keep their connection, and end when the node stops.
#![allow(clippy::disallowed_methods, reason = "the HTTP server sets the deadlines of its sockets and requests")]

mod app;
mod auth;
mod cluster;
mod config;
mod console;
mod diagnostics;
mod http;
mod jobs;
mod limits;
mod router;
mod routes;
mod status;

use std::io;

use futures_util::future::BoxFuture;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use self::app::App;
pub use self::config::ApiConfig;
use self::http::server;
pub use self::http::waiting::answer_while_waiting;
use self::router::router;
pub use self::routes::openapi;
use flockwork_node::handle::Handle;

/// Serves HTTP and HTTPS on all `listeners` until `stop` is cancelled. Open requests then have `shutdown_grace` to
/// finish.
///
/// # Errors
/// The certificate cannot be stored. Clients and a lack of file descriptors cause no error: the server logs a warning and
/// continues.
pub async fn serve(
    listeners: impl IntoIterator<Item = TcpListener>,
    handle: Handle,
    config: ApiConfig,
    stop: CancellationToken,
) -> io::Result<()> {
    serve_boxed(listeners.into_iter().collect(), handle, config, stop).await
}

/// The code of a future is compiled in each crate that polls it. In a box, the server is compiled once, in this crate.
#[inline(never)]
fn serve_boxed(
    listeners: Vec<TcpListener>,
    handle: Handle,
    config: ApiConfig,
    stop: CancellationToken,
) -> BoxFuture<'static, io::Result<()>> {
    let app = App::new(handle, config, stop.clone());
    let router = router(&app);
    Box::pin(server::run(listeners, router, app, stop))
}
