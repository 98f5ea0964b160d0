//! Chooses which answers the node compresses with gzip, for clients that accept it.
//!
//! Event streams and followed logs are never compressed, because a client must see each piece at once. Their length is
//! unknown when the answer begins.

use axum::body::HttpBody;
use axum::http::Response;
use tower_http::compression::Predicate;

/// Shorter answers are not compressed: they fit into one packet anyway.
const MIN_BYTES: u64 = 1 << 10;

/// Accepts answers of known length above [`MIN_BYTES`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct CompleteAnswer;

impl Predicate for CompleteAnswer {
    fn should_compress<B: HttpBody>(&self, response: &Response<B>) -> bool {
        response.body().size_hint().exact().is_some_and(|bytes| bytes > MIN_BYTES)
    }
}
