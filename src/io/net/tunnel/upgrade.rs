//! Takes over the HTTP connection of a client, and copies bytes between it and the connection to an executor.

use axum::http::request::Parts;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::io::copy_bidirectional_with_sizes;

use super::{MAX_CONTENT_BYTES, PROTOCOL};
use crate::http_connection::Stream;
use crate::log::debug;

/// A request whose connection can become a tunnel.
#[derive(Debug)]
pub struct Upgrade(OnUpgrade);

impl Upgrade {
    /// # Errors
    /// The request asks for no tunnel. The text says how it can.
    pub fn of(request: &mut Parts) -> Result<Self, String> {
        let is_asked = request.headers.get(header::UPGRADE).is_some_and(|name| name == PROTOCOL);
        let upgrade = request.extensions.remove().filter(|_| is_asked);
        upgrade.map(Self).ok_or_else(|| format!("a tunnel needs HTTP/1.1 and the header `Upgrade: {PROTOCOL}`"))
    }

    /// Returns the answer to the request. A task then copies bytes, at most until `limit` returns.
    pub fn join(self, mut executor: Box<dyn Stream>, limit: impl Future<Output = ()> + Send + 'static) -> Response {
        let copying = async move {
            let mut client = TokioIo::new(self.0.await.map_err(std::io::Error::other)?);
            copy_bidirectional_with_sizes(&mut client, &mut executor, MAX_CONTENT_BYTES, MAX_CONTENT_BYTES).await
        };
        tokio::spawn(async move {
            tokio::select! {
                copied = copying => debug!(?copied, "the tunnel of a client has ended"),
                () = limit => {}
            }
        });
        (StatusCode::SWITCHING_PROTOCOLS, [(header::CONNECTION, "upgrade"), (header::UPGRADE, PROTOCOL)])
            .into_response()
    }
}
