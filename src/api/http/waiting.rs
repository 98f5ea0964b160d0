//! Answers clients with status 503 and the cause, for a node that waits for its seed.
//!
//! Such a node belongs to no cluster yet. So it has no certificate for HTTPS, and can check no token.

use axum::extract::Request;
use axum::http::{HeaderValue, header};
use axum::response::{IntoResponse, Response};
use futures_util::future::{BoxFuture, select_all};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::errors::ApiError;
use super::json::Json;
use super::server::{ACCEPT_RETRY_DELAY, MAX_HEADER_BYTES};
use crate::ApiConfig;
use crate::diagnostics::health::LiveView;
use flockwork_io::http_connection::{self, HeaderLimits};

/// The number of connections that are answered at a time. Each has one request.
const MAX_CONNECTIONS: usize = 64;

/// Answers on `listeners` with the present `cause`, until the future is dropped.
pub fn answer_while_waiting(listeners: &[TcpListener], cause: watch::Receiver<String>) -> BoxFuture<'_, !> {
    Box::pin(async move {
        let mut connections: FuturesUnordered<BoxFuture<'static, ()>> = FuturesUnordered::new();
        loop {
            let has_room = connections.len() < MAX_CONNECTIONS;
            let accepted = tokio::select! {
                Some(()) = connections.next() => continue,
                accepted = accept(listeners), if has_room => accepted,
            };
            match accepted {
                Some(socket) => connections.push(serve(socket, cause.borrow().clone()).boxed()),
                None => sleep(ACCEPT_RETRY_DELAY).await,
            }
        }
    })
}

async fn accept(listeners: &[TcpListener]) -> Option<TcpStream> {
    let accepting = select_all(listeners.iter().map(|listener| Box::pin(listener.accept())));
    let (accepted, ..) = accepting.await;
    accepted.ok().map(|(socket, _)| socket)
}

async fn serve(socket: TcpStream, cause: String) {
    let limits = HeaderLimits { timeout: ApiConfig::default().header_timeout, max_bytes: MAX_HEADER_BYTES };
    let handler = move |request: Request| answer(request, cause.clone()).boxed();
    let stop = CancellationToken::new();
    let serving = http_connection::serve(Box::new(socket), limits, Box::new(handler), &stop);
    // An error concerns only this client.
    let _ = timeout(limits.timeout, serving).await;
}

async fn answer(request: Request, cause: String) -> Result<Response, !> {
    let mut response = if request.uri().path() == "/livez" {
        Json(LiveView { alive: true }).into_response()
    } else {
        ApiError::unavailable(cause)
            .with_hint("start this node with an invite; its log has the commands")
            .into_response()
    };
    response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    // With an unread body, the kernel resets the connection, and the client may lose the answer.
    let mut body = request.into_body().into_data_stream();
    while let Some(Ok(_)) = body.next().await {}
    Ok(response)
}
