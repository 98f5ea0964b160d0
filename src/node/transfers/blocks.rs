//! Writes and reads the bytes of a blob on a connection.
//!
//! With [`BlobEncoding::Blocks`], each [`BLOCK_BYTES`] of the blob begin with their length on the wire, in four bytes. A
//! block that is shorter there is a zstd frame. The receiver knows the size of each block, which bounds its memory.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use flockwork_io::compression;
use flockwork_model::call::BlobEncoding;

/// How long a transfer may be without progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The kernel takes further bytes only when much of its buffer has left, so the receiver notices a stall first.
const WRITE_TIMEOUT: Duration = STALL_TIMEOUT.saturating_mul(3);
const CHUNK_BYTES: usize = 64 << 10;
pub(super) const BLOCK_BYTES: usize = 256 << 10;

/// Returns the number of bytes on the wire. `count` gets the raw size of each block that has left.
pub(super) async fn send(
    to: &mut (impl AsyncWrite + Unpin),
    mut bytes: Bytes,
    encoding: BlobEncoding,
    count: impl Fn(usize),
) -> io::Result<usize> {
    let mut sent = 0;
    while !bytes.is_empty() {
        let size = bytes.len().min(BLOCK_BYTES);
        let mut block = bytes.split_to(size);
        if encoding == BlobEncoding::Blocks {
            if compression::is_compressible(&block) {
                block = spawn_blocking(move || compression::pack(&block).map_or(block, Bytes::from)).await?;
            }
            timeout(WRITE_TIMEOUT, to.write_u32(block.len() as u32)).await??;
        }
        for chunk in block.chunks(CHUNK_BYTES) {
            timeout(WRITE_TIMEOUT, to.write_all(chunk)).await??;
        }
        sent += block.len();
        count(size);
    }
    timeout(WRITE_TIMEOUT, to.flush()).await??;
    Ok(sent)
}

/// Reads until `bytes` has this length, and returns the number of bytes on the wire. After an error, `bytes` has what
/// has arrived. So it has after the future is dropped. `count` gets the raw size of each block.
pub(super) async fn receive(
    from: &mut (impl AsyncRead + Unpin),
    bytes: &mut Vec<u8>,
    length: usize,
    encoding: BlobEncoding,
    count: impl Fn(usize),
) -> io::Result<usize> {
    let mut received = 0;
    bytes.reserve_exact(length - bytes.len());
    while bytes.len() < length {
        let size = BLOCK_BYTES.min(length - bytes.len());
        let wire_size = match encoding {
            BlobEncoding::Raw => size,
            BlobEncoding::Blocks => timeout(STALL_TIMEOUT, from.read_u32()).await?? as usize,
        };
        if wire_size == size {
            append(from, bytes, size).await?;
        } else {
            bytes.extend_from_slice(&receive_packed(from, wire_size, size).await?);
        }
        received += wire_size;
        count(size);
    }
    Ok(received)
}

async fn receive_packed(from: &mut (impl AsyncRead + Unpin), wire_size: usize, size: usize) -> io::Result<Vec<u8>> {
    let wrong_size = || io::Error::new(io::ErrorKind::InvalidData, "a block of a blob has the wrong size");
    if wire_size > size {
        return Err(wrong_size());
    }
    let mut packed = Vec::with_capacity(wire_size);
    append(from, &mut packed, wire_size).await?;
    let block = spawn_blocking(move || compression::unpack(&packed, size)).await??;
    if block.len() == size { Ok(block) } else { Err(wrong_size()) }
}

async fn append(from: &mut (impl AsyncRead + Unpin), bytes: &mut Vec<u8>, count: usize) -> io::Result<()> {
    let mut rest = from.take(count as u64);
    while rest.limit() > 0 {
        if timeout(STALL_TIMEOUT, rest.read_buf(bytes)).await?? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn encoded(bytes: &[u8]) -> Vec<u8> {
        let mut wire = Vec::new();
        send(&mut wire, Bytes::copy_from_slice(bytes), BlobEncoding::Blocks, drop).await.unwrap();
        wire
    }

    #[tokio::test]
    async fn a_broken_transfer_continues_at_its_raw_offset() {
        let mut blob = vec![b'a'; 3 * BLOCK_BYTES];
        blob.extend((0..BLOCK_BYTES + 7).map(|_| rand::random::<u8>()));
        let wire = encoded(&blob).await;
        assert!(wire.len() < blob.len() / 3);
        let mut bytes = Vec::new();
        receive(&mut &wire[..wire.len() / 2], &mut bytes, blob.len(), BlobEncoding::Blocks, drop).await.unwrap_err();
        assert!(bytes.len() > 3 * BLOCK_BYTES);
        let rest = encoded(&blob[bytes.len()..]).await;
        receive(&mut &rest[..], &mut bytes, blob.len(), BlobEncoding::Blocks, drop).await.unwrap();
        assert!(bytes == blob);
    }

    #[tokio::test]
    async fn blocks_that_are_damaged_or_have_another_size_are_refused() {
        let wire = encoded(&[0; 10_000]).await;
        let mut damaged = wire.clone();
        damaged[4] ^= 1;
        for (wire, length) in [(&wire[..], 9_999), (&wire, 10_001), (&damaged, 10_000), (&[255; 8], 10_000)] {
            let mut bytes = Vec::new();
            let error = receive(&mut &wire[..], &mut bytes, length, BlobEncoding::Blocks, drop).await.unwrap_err();
            assert_eq!((error.kind(), bytes.len()), (io::ErrorKind::InvalidData, 0));
        }
    }
}
