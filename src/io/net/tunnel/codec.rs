//! Encodes the messages of a tunnel: one byte for the kind, four for the length (big-endian), and the content.

use std::io;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use tokio_util::codec::{Decoder, Encoder};

use flockwork_model::tunnel::WindowSize;

/// The largest content of a message.
pub const MAX_CONTENT_BYTES: usize = 64 << 10;

const HEADER_BYTES: usize = 5;

/// A message uses this much of the window beside its data, so that tiny messages cannot fill the memory.
const OVERHEAD_BYTES: usize = 64;

/// A message between a client and an executor.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Message {
    /// Standard input, standard output, or the bytes of a connection.
    Data(Bytes),
    Stderr(Bytes),
    /// The sender has no more `Data`.
    EndOfData,
    Resize(WindowSize),
    /// The process runs.
    Started,
    /// The process has ended with this exit code, in the form of a shell. This is the last message.
    Exited(u8),
    /// The process group of a command gets the signal with this number.
    Signal(u8),
}

impl Message {
    /// The part of the window that this message uses until the receiver has handled it.
    pub(super) fn cost(&self) -> u32 {
        let data = if let Self::Data(bytes) | Self::Stderr(bytes) = self { bytes.len() } else { 0 };
        (data + OVERHEAD_BYTES) as u32
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Packet {
    Message(Message),
    /// The sender has handled messages with this cost.
    Credit(u32),
}

#[derive(Debug)]
pub(super) struct PacketCodec;

impl Encoder<Packet> for PacketCodec {
    type Error = io::Error;

    fn encode(&mut self, packet: Packet, buffer: &mut BytesMut) -> io::Result<()> {
        let (kind, content): (u8, &[u8]) = match &packet {
            Packet::Credit(cost) => (0, &cost.to_be_bytes()),
            Packet::Message(Message::Data(bytes)) => (1, bytes),
            Packet::Message(Message::Stderr(bytes)) => (2, bytes),
            Packet::Message(Message::EndOfData) => (3, &[]),
            Packet::Message(Message::Resize(size)) => (4, &[size.rows, size.columns].map(u16::to_be_bytes).concat()),
            Packet::Message(Message::Started) => (5, &[]),
            Packet::Message(Message::Exited(code)) => (6, &[*code]),
            Packet::Message(Message::Signal(number)) => (7, &[*number]),
        };
        buffer.put_u8(kind);
        buffer.put_u32(content.len() as u32);
        buffer.put_slice(content);
        Ok(())
    }
}

impl Decoder for PacketCodec {
    type Item = Packet;
    type Error = io::Error;

    fn decode(&mut self, buffer: &mut BytesMut) -> io::Result<Option<Packet>> {
        let Some(mut header) = buffer.get(..HEADER_BYTES) else { return Ok(None) };
        let (kind, length) = (header.get_u8(), header.get_u32() as usize);
        let invalid = || io::Error::other(format!("a message of kind {kind} with {length} bytes is invalid"));
        if length > MAX_CONTENT_BYTES {
            return Err(invalid());
        }
        let Some(mut content) = buffer.get(HEADER_BYTES..HEADER_BYTES + length) else {
            buffer.reserve(HEADER_BYTES + length - buffer.len());
            return Ok(None);
        };
        let packet = match (kind, length) {
            (0, 4) => Packet::Credit(content.get_u32()),
            // A slice of one byte would keep the whole buffer in memory, so the content is copied.
            (1, _) => Packet::Message(Message::Data(Bytes::copy_from_slice(content))),
            (2, _) => Packet::Message(Message::Stderr(Bytes::copy_from_slice(content))),
            (3, 0) => Packet::Message(Message::EndOfData),
            (4, 4) => {
                Packet::Message(Message::Resize(WindowSize { rows: content.get_u16(), columns: content.get_u16() }))
            }
            (5, 0) => Packet::Message(Message::Started),
            (6, 1) => Packet::Message(Message::Exited(content.get_u8())),
            (7, 1) => Packet::Message(Message::Signal(content.get_u8())),
            _ => return Err(invalid()),
        };
        buffer.advance(HEADER_BYTES + length);
        Ok(Some(packet))
    }
}
