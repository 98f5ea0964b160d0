//! Wraps the socket of a client so that a stuck client cannot hold its connection.
//!
//! - If a client reads nothing for 30 seconds, the connection ends with an error.
//! - Closing a connection waits for the client. Example: the node refuses a large body and closes the connection, but
//!   the client still sends. The kernel would then reset the connection, and the client might not get the answer. So
//!   the socket first closes its write side, and then reads and drops a limited part of what still arrives.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Sleep, sleep};

/// Longest time in which a client reads nothing.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// Longest time in which a closing connection waits for its client.
const LINGER_TIMEOUT: Duration = Duration::from_secs(2);

/// Highest number of bytes that a closing connection reads and drops. Further bytes stay in the buffers of the kernel.
/// The client can then send no more, and reads the answer.
const MAX_LINGER_BYTES: usize = 4 << 20;

/// A socket with a write timeout, and a limited wait when it closes.
#[derive(Debug)]
pub(crate) struct TimeoutStream {
    socket: TcpStream,
    stalled: Option<Pin<Box<Sleep>>>,
    linger: Option<Linger>,
}

#[derive(Debug)]
struct Linger {
    deadline: Pin<Box<Sleep>>,
    bytes_left: usize,
}

impl TimeoutStream {
    pub(crate) fn new(socket: TcpStream) -> Self {
        Self { socket, stalled: None, linger: None }
    }

    /// Returns the result of a write, or an error if the client has read nothing for [`WRITE_TIMEOUT`].
    fn check_write_timeout<T>(&mut self, cx: &mut Context<'_>, wrote: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if wrote.is_ready() {
            self.stalled = None;
            return wrote;
        }
        let stalled = self.stalled.get_or_insert_with(|| Box::pin(sleep(WRITE_TIMEOUT)));
        ready!(stalled.as_mut().poll(cx));
        Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "the client has read nothing for 30 seconds")))
    }
}

impl AsyncRead for TimeoutStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_read(cx, buffer)
    }
}

impl AsyncWrite for TimeoutStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let wrote = Pin::new(&mut self.socket).poll_write(cx, bytes);
        self.check_write_timeout(cx, wrote)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let wrote = Pin::new(&mut self.socket).poll_write_vectored(cx, slices);
        self.check_write_timeout(cx, wrote)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = &mut *self;
        if this.linger.is_none() {
            ready!(Pin::new(&mut this.socket).poll_shutdown(cx))?;
        }
        let linger = this
            .linger
            .get_or_insert_with(|| Linger { deadline: Box::pin(sleep(LINGER_TIMEOUT)), bytes_left: MAX_LINGER_BYTES });
        let mut scratch = [0_u8; 16 << 10];
        loop {
            if linger.deadline.as_mut().poll(cx).is_ready() {
                return Poll::Ready(Ok(()));
            }
            if linger.bytes_left == 0 {
                return Poll::Pending;
            }
            let mut buffer = ReadBuf::new(&mut scratch);
            // After an error the client is gone, so there is nothing to wait for.
            match ready!(Pin::new(&mut this.socket).poll_read(cx, &mut buffer)) {
                Ok(()) if !buffer.filled().is_empty() => {
                    linger.bytes_left = linger.bytes_left.saturating_sub(buffer.filled().len());
                }
                Ok(()) | Err(_) => return Poll::Ready(Ok(())),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn client_that_still_sends_gets_its_answer() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (socket, _) = listener.accept().await.unwrap();
        tokio::spawn(async move {
            let mut stream = TimeoutStream::new(socket);
            stream.write_all(b"too large").await.unwrap();
            stream.shutdown().await.unwrap();
        });
        client.write_all(&vec![0; MAX_LINGER_BYTES + (256 << 10)]).await.unwrap();
        let mut answer = String::new();
        client.read_to_string(&mut answer).await.unwrap();
        assert_eq!(answer, "too large");
    }
}
