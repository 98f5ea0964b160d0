//! Packs and unpacks HTTP bodies of any length with `Content-Encoding: zstd`, in bounded memory.

use std::io::{self, Write};

use bytes::{Buf, Bytes};
use zstd::stream::raw::{DParameter, Decoder, InBuffer, Operation, OutBuffer};

use super::{LEVEL, is_compressible};

/// The name in `Content-Encoding` and `Accept-Encoding`.
pub const ZSTD: &str = "zstd";

/// A shorter body fits into one packet anyway.
pub const MIN_PACKED_BYTES: u64 = 1 << 10;

/// 8 MiB, the largest window that HTTP allows. The decoder keeps so many of the unpacked bytes.
const MAX_WINDOW_LOG: u32 = 23;

/// The most bytes that are unpacked at once.
const PART_BYTES: usize = 256 << 10;

/// 128 KiB. Lines of a log resemble their neighbours, and a node keeps this window for each follower.
const STREAM_WINDOW_LOG: u32 = 17;

/// Returns a frame with a checksum. A body is a row of frames, so each part gets the effort that pays for it.
pub fn frame(part: &[u8]) -> io::Result<Bytes> {
    // The lowest level does little more than copy.
    let level = if is_compressible(part) { LEVEL } else { *zstd::compression_level_range().start() };
    let mut compressor = zstd::bulk::Compressor::new(level)?;
    compressor.include_checksum(true)?;
    Ok(compressor.compress(part)?.into())
}

/// Packs one frame whose parts come over time. Later parts refer to earlier ones, so single lines shrink too.
pub struct Packer(zstd::Encoder<'static, Vec<u8>>);

impl std::fmt::Debug for Packer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Packer").finish_non_exhaustive()
    }
}

impl Packer {
    pub fn new() -> io::Result<Self> {
        let mut encoder = zstd::Encoder::new(Vec::new(), LEVEL)?;
        encoder.window_log(STREAM_WINDOW_LOG)?;
        Ok(Self(encoder))
    }

    /// Returns bytes from which the receiver can unpack all parts so far. `None` ends the frame.
    pub fn pack(&mut self, parts: Vec<Option<Bytes>>) -> io::Result<Bytes> {
        for part in parts.iter().flatten() {
            self.0.write_all(part)?;
        }
        if parts.contains(&None) {
            self.0.do_finish()?;
        } else {
            self.0.flush()?;
        }
        Ok(std::mem::take(self.0.get_mut()).into())
    }
}

/// Unpacks frames that arrive in parts.
pub struct Unpacker {
    decoder: Decoder<'static>,
    input: Bytes,
    unpacked_bytes: u64,
    max_bytes: u64,
    is_within_frame: bool,
}

impl std::fmt::Debug for Unpacker {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Unpacker").field("unpacked_bytes", &self.unpacked_bytes).finish_non_exhaustive()
    }
}

impl Unpacker {
    pub fn new(max_bytes: u64) -> io::Result<Self> {
        let mut decoder = Decoder::new()?;
        decoder.set_parameter(DParameter::WindowLogMax(MAX_WINDOW_LOG))?;
        Ok(Self { decoder, input: Bytes::new(), unpacked_bytes: 0, max_bytes, is_within_frame: false })
    }

    /// Call this only after [`poll_part`](Self::poll_part) has returned `None`.
    pub fn handle_input(&mut self, packed: Bytes) {
        debug_assert!(self.input.is_empty());
        self.input = packed;
    }

    /// Returns the next raw bytes, or `None` if they need more input.
    pub fn poll_part(&mut self) -> io::Result<Option<Bytes>> {
        let mut part = Vec::with_capacity(PART_BYTES);
        while part.is_empty() && (self.is_within_frame || !self.input.is_empty()) {
            let mut input = InBuffer::around(&self.input);
            let awaited = self.decoder.run(&mut input, &mut OutBuffer::around(&mut part));
            self.is_within_frame = awaited.map_err(|error| invalid(&format!("cannot be unpacked: {error}")))? > 0;
            self.input.advance(input.pos());
            if self.input.is_empty() {
                break;
            }
        }
        self.unpacked_bytes += part.len() as u64;
        if self.unpacked_bytes > self.max_bytes {
            return Err(invalid(&format!("unpack to more than {} bytes", self.max_bytes)));
        }
        Ok((!part.is_empty()).then(|| part.into()))
    }

    /// Checks the end of the input.
    pub fn finish(&self, min_bytes: u64) -> io::Result<()> {
        if self.is_within_frame || self.unpacked_bytes < min_bytes { Err(invalid("end too early")) } else { Ok(()) }
    }
}

fn invalid(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the compressed data {why}"))
}
