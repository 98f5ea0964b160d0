//! Connects the standard streams of a process to a tunnel.

use std::io;
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, ready};
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, StreamExt};
use rustix::process::Signal;
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::unix::pipe::{Receiver, Sender};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};

use flockwork_io::tunnel::{MAX_CONTENT_BYTES, Message, Tunnel};
use flockwork_model::tunnel::WindowSize;

/// How long in all the node waits for output after the end of a process. Its children may hold the output open.
const LAST_OUTPUT_TIMEOUT: Duration = Duration::from_millis(300);

/// The byte that ends the input of a terminal.
const CTRL_D: u8 = 4;

pub(super) type Input = Pin<Box<dyn AsyncWrite + Send>>;
pub(super) type Resize = Box<dyn Fn(WindowSize) -> BoxFuture<'static, ()> + Send + Sync>;

/// The node's ends of the streams of a process. Dropping them hangs up.
pub(crate) struct ProcessIo {
    pub(super) input: Input,
    pub(super) output: BoxStream<'static, Message>,
    /// Present if the process has a terminal.
    pub(super) resize: Option<Resize>,
    /// The last messages, which follow the output.
    pub(super) end: BoxFuture<'static, Vec<Message>>,
    /// Asks the task that supervises the process to send SIGHUP.
    pub(super) hang_up: Option<DropGuard>,
    /// Asks that task to send other signals.
    pub(super) signals: Option<mpsc::Sender<Signal>>,
}

impl std::fmt::Debug for ProcessIo {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ProcessIo").finish_non_exhaustive()
    }
}

impl ProcessIo {
    /// The streams of the first process of a pod. Its client reads the exit code from the job.
    pub(super) fn until(
        ended: &CancellationToken,
        input: Input,
        output: BoxStream<'static, Message>,
        resize: Option<Resize>,
    ) -> Self {
        let end = ended.clone().cancelled_owned().map(|()| vec![Message::Exited(0)]).boxed();
        Self { input, output, resize, end, hang_up: None, signals: None }
    }

    /// Stands for a command that could not start.
    pub(super) fn failed(code: u8, reason: &str) -> Self {
        let (input, end) = (Box::pin(tokio::io::sink()), ready(failure(code, reason)).boxed());
        Self { input, output: stream::empty().boxed(), resize: None, end, hang_up: None, signals: None }
    }

    /// Returns when the process has ended and its output was sent, or when the client has left.
    pub(super) async fn serve(self, Tunnel { sender, mut receiver }: Tunnel) {
        let Self { mut input, output, resize, end, hang_up: _hang_up, signals } = self;
        let feeding = async {
            while let Some(message) = receiver.next().await {
                // If the process has closed its input, the rest is dropped.
                match (message, &resize) {
                    (Message::Data(bytes), _) => drop(input.write_all(&bytes).await),
                    // The first one may only end a line.
                    (Message::EndOfData, Some(_)) => drop(input.write_all(&[CTRL_D; 2]).await),
                    (Message::EndOfData, None) => {
                        drop(std::mem::replace(&mut input, Box::pin(tokio::io::sink())).shutdown().await);
                    }
                    (Message::Resize(size), Some(resize)) => resize(size).await,
                    (Message::Signal(number), _) => {
                        if let Some((signals, signal)) = signals.as_ref().zip(Signal::from_named_raw(number.into())) {
                            // An error means that the process has ended.
                            let _ = signals.send(signal).await;
                        }
                    }
                    (Message::Resize(_) | Message::Stderr(_) | Message::Started | Message::Exited(_), _) => {}
                }
            }
        };
        let mut messages =
            stream::iter([Message::Started]).chain(output).chain(end.map(stream::iter).flatten_stream()).boxed();
        let sending = async {
            while let Some(message) = messages.next().await {
                sender.send(message).await;
            }
        };
        tokio::select! {
            () = feeding => {}
            () = sending => {}
            () = sender.closed() => {}
        }
    }
}

/// The last messages of a command that the node has ended, or could not start.
pub(super) fn failure(code: u8, reason: &str) -> Vec<Message> {
    let reason = &reason[..reason.floor_char_boundary(MAX_CONTENT_BYTES / 2)];
    vec![Message::Stderr(format!("flockwork: {reason}\n").into()), Message::Exited(code)]
}

/// Registers the node's end of a pipe, socket or terminal for writing.
pub(super) fn input_to(file: OwnedFd) -> io::Result<Input> {
    rustix::io::ioctl_fionbio(&file, true)?;
    Ok(Box::pin(Sender::from_owned_fd_unchecked(file)?))
}

/// Reads the node's end of a pipe or terminal until its end, or until shortly after `ended` is cancelled.
pub(super) fn output_of(
    file: OwnedFd,
    wrap: fn(Bytes) -> Message,
    ended: &CancellationToken,
) -> io::Result<BoxStream<'static, Message>> {
    rustix::io::ioctl_fionbio(&file, true)?;
    let state = (Receiver::from_owned_fd_unchecked(file)?, ended.clone(), LAST_OUTPUT_TIMEOUT);
    let parts = stream::unfold(state, move |(mut file, ended, mut patience)| async move {
        let mut part = Vec::with_capacity(MAX_CONTENT_BYTES);
        if ended.run_until_cancelled(file.read_buf(&mut part)).await.is_none() {
            let began = Instant::now();
            timeout(patience, file.read_buf(&mut part)).await.ok()?.ok()?;
            patience = patience.saturating_sub(began.elapsed());
        }
        // A terminal reports its end as an error.
        (!part.is_empty()).then(|| (wrap(part.into()), (file, ended, patience)))
    });
    Ok(parts.boxed())
}
