//! Chooses which answers the node compresses with gzip, for clients that accept it. The command gets zstd.
//!
//! A client must see each piece of a stream at once. So streams get no gzip, and lines of JSON get a zstd frame that is
//! flushed whenever no further line is ready.

use std::io;

use axum::body::{Body, HttpBody};
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, Response, header};
use axum::middleware::Next;
use bytes::Bytes;
use flockwork_io::compression::locality::{MACHINE_HEADER, machine_tag};
use flockwork_io::compression::{MIN_PACKED_BYTES, Packer, Unpacker, ZSTD, frame};
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use tower_http::compression::Predicate;

/// Compressing so many bytes occupies a thread of the node for a few milliseconds.
const FRAME_BYTES: usize = 1 << 20;

/// The most lines between two flushes. So many lines of a log have about [`FRAME_BYTES`].
const MAX_UNFLUSHED_LINES: usize = 16;

type Parts = BoxStream<'static, io::Result<Bytes>>;

/// Accepts answers of known length above [`MIN_PACKED_BYTES`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct CompleteAnswer;

impl Predicate for CompleteAnswer {
    fn should_compress<B: HttpBody>(&self, response: &Response<B>) -> bool {
        response.body().size_hint().exact().is_some_and(|bytes| bytes > MIN_PACKED_BYTES)
    }
}

/// Tells clients that they may compress uploads, and lets them see whether that is useful.
pub(crate) async fn offer_zstd(mut response: Response<Body>) -> Response<Body> {
    response.headers_mut().insert(header::ACCEPT_ENCODING, HeaderValue::from_static(ZSTD));
    if let Some(tag) = machine_tag() {
        response.headers_mut().insert(MACHINE_HEADER, HeaderValue::from_static(tag));
    }
    response
}

/// Compresses JSON for a client that accepts only zstd. On a new connection, each doubling of an answer costs a round trip.
pub(crate) async fn pack_json(request: Request, next: Next) -> Response<Body> {
    let accepts_zstd = request.headers().get(header::ACCEPT_ENCODING).is_some_and(is_zstd);
    let mut response = next.run(request).await;
    let is_json = response.headers().get(header::CONTENT_TYPE).is_some_and(|value| value == "application/json");
    let is_lines = response.headers().get(header::CONTENT_TYPE).is_some_and(|value| value == "application/x-ndjson");
    let is_long_json = is_json && CompleteAnswer.should_compress(&response);
    if !(accepts_zstd && response.status().is_success() && (is_lines || is_long_json)) {
        return response;
    }
    response.headers_mut().remove(header::CONTENT_LENGTH);
    response.headers_mut().insert(header::CONTENT_ENCODING, HeaderValue::from_static(ZSTD));
    response.headers_mut().append(header::VARY, header::ACCEPT_ENCODING.into());
    response.map(|body| {
        let parts = body.into_data_stream().map_err(io::Error::other).boxed();
        Body::from_stream(if is_lines { packed_lines(parts) } else { packed(parts) })
    })
}

fn packed_lines(lines: Parts) -> Parts {
    let mut packer = match Packer::new() {
        Ok(packer) => packer,
        Err(error) => return stream::iter([Err(error)]).boxed(),
    };
    // The end of the frame travels with the last line. A client stops reading there, and can then reuse its connection.
    let with_end = lines.map_ok(Some).chain(stream::iter([Ok(None)]));
    let pack = move |ready: Vec<io::Result<Option<Bytes>>>| packer.pack(ready.into_iter().collect::<io::Result<_>>()?);
    with_end.ready_chunks(MAX_UNFLUSHED_LINES).map(pack).boxed()
}

/// Whether a client gets so many bytes of a file compressed. Browsers and libraries name zstd among other encodings
/// without being asked. They get the raw bytes, because their users rely on the length.
pub(crate) fn wants_zstd(headers: &HeaderMap, length: u64) -> bool {
    length >= MIN_PACKED_BYTES && headers.get(header::ACCEPT_ENCODING).is_some_and(is_zstd)
}

pub(crate) fn is_zstd(encoding: &HeaderValue) -> bool {
    encoding.as_bytes().eq_ignore_ascii_case(ZSTD.as_bytes())
}

pub(crate) fn packed(parts: Parts) -> Parts {
    let frames_of = |part: Bytes| {
        let starts = (0..part.len()).step_by(FRAME_BYTES);
        stream::iter(starts.map(move |start| frame(&part[start..part.len().min(start + FRAME_BYTES)])))
    };
    parts.map_ok(frames_of).try_flatten().boxed()
}

pub(crate) fn unpacked(parts: Parts, max_bytes: u64) -> io::Result<Parts> {
    let raw = stream::try_unfold((parts, Unpacker::new(max_bytes)?), |(mut parts, mut unpacker)| async move {
        loop {
            if let Some(part) = unpacker.poll_part()? {
                return Ok(Some((part, (parts, unpacker))));
            }
            match parts.try_next().await? {
                Some(packed) => unpacker.handle_input(packed),
                None => return unpacker.finish(0).map(|()| None),
            }
        }
    });
    Ok(raw.fuse().boxed())
}
