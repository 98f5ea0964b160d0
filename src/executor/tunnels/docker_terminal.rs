//! Opens the terminal of a container, or of a command in it, as a stream of raw bytes.
//!
//! bollard takes output that begins with byte 0, 1 or 2 for the header of a frame, but a terminal has no frames.

use std::path::Path;

use bollard::container::{AttachContainerResults, LogOutput};
use bollard::errors::Error;
use futures_util::StreamExt;
use hyper::header::{CONNECTION, CONTENT_TYPE, UPGRADE};
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use tokio_util::io::ReaderStream;

use crate::drivers::docker;

/// Sends a request that turns its connection into the terminal.
pub(crate) async fn open(
    socket: Option<&Path>,
    path: &str,
    body: &'static str,
) -> Result<AttachContainerResults, Error> {
    let request = Request::post(path).header(CONNECTION, "Upgrade").header(UPGRADE, "tcp");
    let request = request.header(CONTENT_TYPE, "application/json");
    let response = docker::send_raw(socket, request, body, StatusCode::SWITCHING_PROTOCOLS).await?;
    let (output, input) = tokio::io::split(TokioIo::new(hyper::upgrade::on(response).await?));
    let output = ReaderStream::new(output).map(|read| Ok(LogOutput::Console { message: read? }));
    Ok(AttachContainerResults { output: output.boxed(), input: Box::pin(input) })
}
