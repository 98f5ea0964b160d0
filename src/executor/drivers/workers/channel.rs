//! `Channel` is the Unix socket through which a node gives attempts to a worker.
//!
//! | sender | message | meaning |
//! |---|---|---|
//! | worker | one byte | The attempt has ended with this exit code. The worker has closed both outputs. |
//! | node | a length of four bytes, little-endian, and so many bytes of `NAME=value\0` | the variables of the next attempt |
//! | | attached descriptors | its standard input, output and error, and then its own inputs in the order of their paths |
//! | worker | one byte | The worker begins the attempt. If it exits instead, the attempt gets another process. |
//! | node | the end of the stream | The worker shall exit. |

use std::ffi::OsString;
use std::io::{self, ErrorKind, IoSlice};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;

use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, Shutdown};
use tokio::net::UnixStream;

/// The node's end of the socket.
#[derive(Debug)]
pub(super) struct Channel(UnixStream);

impl Channel {
    /// Also returns the worker's end, which is in blocking mode.
    pub(super) fn pair() -> io::Result<(Self, OwnedFd)> {
        let (near, far) = std::os::unix::net::UnixStream::pair()?;
        near.set_nonblocking(true)?;
        Ok((Self(UnixStream::from_std(near)?), far.into()))
    }

    /// A caller can drop the future without losing the byte.
    pub(super) async fn read_byte(&self) -> io::Result<u8> {
        let mut byte = [0];
        loop {
            self.0.readable().await?;
            match self.0.try_read(&mut byte) {
                Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
                Ok(_) => return Ok(byte[0]),
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Sends an attempt without blocking. The message is small, so it fits if the worker has read the earlier ones.
    pub(super) fn send_attempt(&self, variables: &[(&str, OsString)], files: &[OwnedFd]) -> io::Result<()> {
        let mut text = Vec::new();
        for (name, value) in variables {
            text.extend([name.as_bytes(), b"=", value.as_bytes(), b"\0"].concat());
        }
        let length = u32::try_from(text.len()).map_err(io::Error::other)?.to_le_bytes();
        let files: Vec<BorrowedFd<'_>> = files.iter().map(AsFd::as_fd).collect();
        let rights = SendAncillaryMessage::ScmRights(&files);
        // The buffer needs some bytes to align itself.
        let mut space = vec![MaybeUninit::uninit(); rights.size() + size_of::<u128>()];
        let mut attached = SendAncillaryBuffer::new(&mut space);
        if !attached.push(rights) {
            return Err(ErrorKind::OutOfMemory.into());
        }
        let parts = [IoSlice::new(&length), IoSlice::new(&text)];
        let sent = rustix::net::sendmsg(&self.0, &parts, &mut attached, SendFlags::NOSIGNAL)?;
        if sent == length.len() + text.len() { Ok(()) } else { Err(ErrorKind::WriteZero.into()) }
    }

    /// Asks the worker to exit. It cannot accept an attempt afterwards.
    pub(super) fn close(&self) {
        // An error means that the worker has closed its end.
        let _ = rustix::net::shutdown(&self.0, Shutdown::Both);
    }
}
