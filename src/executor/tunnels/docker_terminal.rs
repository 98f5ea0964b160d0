//! Opens the terminal of a container, or of a command in it, as a stream of raw bytes.
//!
//! bollard takes output that begins with byte 0, 1 or 2 for the header of a frame, but a terminal has no frames.

use std::io;
use std::path::Path;

use axum::body::{Body, to_bytes};
use bollard::container::{AttachContainerResults, LogOutput};
use bollard::errors::Error;
use futures_util::StreamExt;
use hyper::header::{CONNECTION, CONTENT_TYPE, HOST, UPGRADE};
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::net::UnixStream;
use tokio_util::io::ReaderStream;

const MAX_ERROR_BYTES: usize = 64 << 10;

/// Sends a request that turns its connection into the terminal.
pub(crate) async fn open(
    socket: Option<&Path>,
    path: &str,
    body: &'static str,
) -> Result<AttachContainerResults, Error> {
    let stream = UnixStream::connect(socket.ok_or_else(|| io::Error::other("this node has no Docker"))?).await?;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection.with_upgrades());
    let request = Request::post(path).header(HOST, "docker").header(CONNECTION, "Upgrade").header(UPGRADE, "tcp");
    let response =
        sender.send_request(request.header(CONTENT_TYPE, "application/json").body(Body::from(body))?).await?;
    let status = response.status();
    if status != StatusCode::SWITCHING_PROTOCOLS {
        let text = to_bytes(Body::new(response.into_body()), MAX_ERROR_BYTES).await.unwrap_or_default();
        let message = String::from_utf8_lossy(&text).trim().to_owned();
        return Err(Error::DockerResponseServerError { status_code: status.as_u16(), message });
    }
    let (output, input) = tokio::io::split(TokioIo::new(hyper::upgrade::on(response).await?));
    let output = ReaderStream::new(output).map(|read| Ok(LogOutput::Console { message: read? }));
    Ok(AttachContainerResults { output: output.boxed(), input: Box::pin(input) })
}
