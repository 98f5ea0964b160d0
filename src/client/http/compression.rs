//! Compresses the files, outputs and lists that travel between the command and a node on another machine.
//!
//! The client compresses an upload only after a response, which says where the node runs and has `Accept-Encoding: zstd`.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, UdpSocket};

use bytes::Bytes;
use flockwork_io::compression::locality::{MACHINE_HEADER, machine_tag};
use flockwork_io::compression::{MIN_PACKED_BYTES, Unpacker, ZSTD, frame, is_compressible};
use flockwork_model::file::MAX_FILE_BYTES;
use futures_util::TryStreamExt;
use parking_lot::Mutex;
use reqwest::header::{ACCEPT_ENCODING, CONTENT_ENCODING};
use reqwest::{Body, RequestBuilder, Response};

use super::Stream;

/// What the responses have shown about the nodes, by their base URLs.
#[derive(Debug, Default)]
pub(super) struct Links(Mutex<BTreeMap<String, Link>>);

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Link {
    /// Within one machine, copying is faster than compressing.
    is_local: bool,
    node_unpacks: bool,
}

impl Links {
    pub(super) fn to(&self, base: &str) -> Link {
        self.0.lock().get(base).copied().unwrap_or_default()
    }

    pub(super) fn handle_response(&self, base: &str, response: &Response) {
        let first = || Link { is_local: is_from_this_machine(response), ..Link::default() };
        let mut links = self.0.lock();
        let link = links.entry(base.to_owned()).or_insert_with(first);
        link.node_unpacks = response.headers().get(ACCEPT_ENCODING).is_some_and(|value| value == ZSTD);
    }
}

/// If one side cannot read its boot id, or a proxy answers, only the address can tell.
fn is_from_this_machine(response: &Response) -> bool {
    match response.headers().get(MACHINE_HEADER).zip(machine_tag()) {
        Some((of_node, own)) => of_node == own,
        None => response.remote_addr().is_none_or(|address| is_of_this_machine(address.ip())),
    }
}

fn is_of_this_machine(address: IpAddr) -> bool {
    address.is_loopback() || UdpSocket::bind((address, 0)).is_ok()
}

impl Link {
    pub(super) fn download(self, request: RequestBuilder) -> RequestBuilder {
        if self.is_local { request } else { request.header(ACCEPT_ENCODING, ZSTD) }
    }

    pub(super) async fn upload_bytes(self, request: RequestBuilder, bytes: Bytes) -> RequestBuilder {
        let size = bytes.len() as u64;
        if self.packs_uploads()
            && size >= MIN_PACKED_BYTES
            && is_compressible(&bytes)
            && let Ok(packed) = frame_on_thread(bytes.clone()).await
        {
            return with_frames(request, packed.into(), size);
        }
        request.body(bytes)
    }

    pub(super) async fn upload_json(self, request: RequestBuilder, json: Bytes) -> RequestBuilder {
        if self.packs_uploads()
            && json.len() as u64 >= MIN_PACKED_BYTES
            && let Ok(packed) = frame_on_thread(json.clone()).await
        {
            return request.header(CONTENT_ENCODING, ZSTD).body(packed);
        }
        request.body(json)
    }

    pub(super) fn upload_parts(
        self,
        request: RequestBuilder,
        parts: impl futures_util::Stream<Item = io::Result<Bytes>> + Send + 'static,
    ) -> RequestBuilder {
        if self.packs_uploads() {
            return with_frames(request, Body::wrap_stream(parts.and_then(frame_on_thread)), MAX_FILE_BYTES);
        }
        request.body(Body::wrap_stream(parts))
    }

    pub(super) fn packs_uploads(self) -> bool {
        self.node_unpacks && !self.is_local
    }
}

fn with_frames(request: RequestBuilder, frames: Body, max_size: u64) -> RequestBuilder {
    request.header(CONTENT_ENCODING, ZSTD).query(&[("max_size", max_size)]).body(frames)
}

async fn frame_on_thread(part: Bytes) -> io::Result<Bytes> {
    tokio::task::spawn_blocking(move || frame(&part)).await?
}

pub(super) fn is_packed(response: &Response) -> bool {
    response.headers().get(CONTENT_ENCODING).is_some_and(|value| value == ZSTD)
}

pub(super) fn unpack(packed: Vec<u8>, max_bytes: usize) -> io::Result<Vec<u8>> {
    let mut unpacker = Unpacker::new(max_bytes as u64)?;
    unpacker.handle_input(packed.into());
    let mut raw = Vec::new();
    while let Some(part) = unpacker.poll_part()? {
        raw.extend_from_slice(&part);
    }
    unpacker.finish(0).map(|()| raw)
}

/// The raw bytes of a file or an output that a node sends.
#[derive(Debug)]
pub struct FileStream<'a> {
    stream: Stream<'a>,
    unpacker: Option<Unpacker>,
    /// A compressed response must unpack to at least so many bytes.
    length: u64,
}

#[derive(Debug, Clone)]
pub enum ReadError {
    /// The connection has broken. The next node can send the rest.
    Broken(String),
    /// The bytes so far may be wrong too.
    Damaged(String),
}

impl<'a> FileStream<'a> {
    /// A compressed response must unpack to exactly `length` bytes.
    pub(super) fn new(stream: Stream<'a>, length: u64) -> io::Result<Self> {
        let is_packed = is_packed(&stream.response);
        Ok(Self { stream, unpacker: is_packed.then(|| Unpacker::new(length)).transpose()?, length })
    }

    pub(super) fn of_any_length(stream: Stream<'a>) -> io::Result<Self> {
        Ok(Self { length: 0, ..Self::new(stream, u64::MAX)? })
    }

    pub async fn next(&mut self) -> Result<Option<Bytes>, ReadError> {
        let Some(unpacker) = &mut self.unpacker else { return self.stream.next().await.map_err(ReadError::Broken) };
        let damaged = |error: io::Error| ReadError::Damaged(error.to_string());
        loop {
            if let Some(part) = unpacker.poll_part().map_err(damaged)? {
                return Ok(Some(part));
            }
            match self.stream.next().await.map_err(ReadError::Broken)? {
                Some(packed) => unpacker.handle_input(packed),
                None => return unpacker.finish(self.length).map(|()| None).map_err(damaged),
            }
        }
    }

    /// See [`Stream::give_up`].
    pub fn give_up(self, why: &str) -> String {
        self.stream.give_up(why)
    }
}
