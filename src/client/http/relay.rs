//! Passes a request of the web console on to any node that answers.

use axum::http::request::Parts;
use bytes::{Bytes, BytesMut};
use reqwest::header::{self, HeaderMap};
use reqwest::{Method, StatusCode};

use super::{AddressError, Breakdown, Client, Request, RetrySafety, Stream};
use crate::output::error::Failure;

/// The other headers of a browser describe its connection to the proxy, or belong to other programs on loopback.
const REQUEST_HEADERS: [&str; 3] = ["flockwork-packs", "last-event-id", "range"];

impl Client {
    /// `path` includes the query.
    pub async fn relay(
        &self,
        head: &Parts,
        path: String,
        body: Bytes,
    ) -> Result<(StatusCode, HeaderMap, Stream<'_>), Failure> {
        let text = |name: &str| head.headers.get(name)?.to_str().ok();
        let repeat = if head.method == Method::GET { RetrySafety::Freely } else { RetrySafety::OnlyIfUnsent };
        let mut request = Request::new(head.method.clone(), path, repeat);
        request.accept = text("accept").unwrap_or("*/*").to_owned().into();
        request.body = (!body.is_empty()).then_some(("application/json", body));
        request.headers.extend(REQUEST_HEADERS.into_iter().filter_map(|name| Some((name, text(name)?.to_owned()))));
        let open = async |base: &str| {
            let sent = tokio::time::timeout(request.answer_within, self.send(base, &request, None)).await;
            let response = sent.map_err(|_| AddressError::Lost(Breakdown::TimedOut))??;
            Ok(Stream { client: self, base: base.to_owned(), response, unread: BytesMut::new() })
        };
        let stream = Box::pin(self.try_addresses(&request, open)).await?;
        let mut headers = stream.response.headers().clone();
        for name in [header::CONNECTION, header::TRANSFER_ENCODING, header::WWW_AUTHENTICATE] {
            headers.remove(name);
        }
        Ok((stream.response.status(), headers, stream))
    }
}
