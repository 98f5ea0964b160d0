//! Serves one HTTP/1 connection, for the API of the node and for the pod API.
//!
//! The stream and the handler are boxed, so that the program contains the large code of hyper's server only once.

use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use futures_util::future::BoxFuture;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::sync::CancellationToken;

/// The bytes of a connection, with or without encryption.
pub trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Stream for S {}

/// Answers one request.
pub type Handler = dyn Fn(Request) -> BoxFuture<'static, Result<Response, !>> + Send + Sync;

/// The limits for the headers of each request.
#[derive(Debug, Clone, Copy)]
pub struct HeaderLimits {
    /// Longest time in which a client sends the headers, and longest idle time between two requests.
    pub timeout: Duration,
    pub max_bytes: usize,
}

/// Answers requests until the connection ends. When `stop` is cancelled, the open request is still answered.
pub async fn serve(
    stream: Box<dyn Stream>,
    limits: HeaderLimits,
    handler: Box<Handler>,
    stop: &CancellationToken,
) -> hyper::Result<()> {
    let service = service_fn(move |request: Request<Incoming>| handler(request.map(Body::new)));
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(limits.timeout)
        .max_buf_size(limits.max_bytes)
        .serve_connection(TokioIo::new(stream), service)
        .with_upgrades();
    tokio::pin!(connection);
    tokio::select! {
        ended = connection.as_mut() => ended,
        () = stop.cancelled() => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    }
}
