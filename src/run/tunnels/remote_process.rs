//! Connects the standard streams of this program to the process at the far end of a tunnel.

use flockwork_client::output::error::{Failure, Kind};
use flockwork_io::tunnel::{Message, Tunnel, TunnelReceiver, TunnelSender};
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::terminal::{EscapeKeys, RESTORE_SCREEN, RawMode, window_size};

/// The streams of a process in a job.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Streams {
    /// Whether the process gets the standard input of this program.
    pub(crate) has_input: bool,
    pub(crate) has_terminal: bool,
}

/// How a connection has ended, with an exit code.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Ending {
    Exited(u8),
    /// A signal has ended this program's part.
    Interrupted(u8),
}

impl Ending {
    pub(crate) fn code(self) -> u8 {
        let (Self::Exited(code) | Self::Interrupted(code)) = self;
        code
    }
}

/// Passes input and output until the process ends.
///
/// # Errors
/// The connection has ended first, or the output cannot be written.
pub(crate) async fn connect(Tunnel { sender, receiver }: Tunnel, streams: Streams) -> Result<Ending, Failure> {
    let listen = |kind| signal(kind).map_err(|error| Failure::internal(format!("cannot handle signals: {error}")));
    let (mut interrupt, mut terminate) = (listen(SignalKind::interrupt())?, listen(SignalKind::terminate())?);
    let resized = listen(SignalKind::window_change())?;
    let raw = (streams.has_input && streams.has_terminal).then(RawMode::enter).flatten();
    let input = async {
        match streams {
            _ if raw.is_some() => return send_keys(&sender).await,
            Streams { has_input: true, .. } => sender.send_all(tokio::io::stdin()).await,
            Streams { has_terminal: false, .. } => sender.send_all(tokio::io::empty()).await,
            Streams { .. } => {}
        }
        std::future::pending::<()>().await;
    };
    let ending = tokio::select! {
        code = show_output(receiver, raw.is_some()) => code.map(Ending::Exited),
        () = input => Err(Failure::new(Kind::Disconnected, "the connection to the job was closed")),
        never = send_sizes(&sender, resized), if streams.has_terminal => never,
        _ = interrupt.recv() => Ok(Ending::Interrupted(130)),
        _ = terminate.recv() => Ok(Ending::Interrupted(143)),
    };
    if raw.is_some() && !matches!(ending, Ok(Ending::Exited(_))) {
        // The terminal may be closed.
        let _ = std::io::Write::write_all(&mut std::io::stderr(), RESTORE_SCREEN);
    }
    ending
}

/// Returns when the user ends the connection, or closes the terminal.
async fn send_keys(sender: &TunnelSender) {
    let (mut input, mut escape, mut typed) = (tokio::io::stdin(), EscapeKeys::default(), vec![0; 4_096]);
    while let Ok(length @ 1..) = input.read(&mut typed).await
        && let Some(keys) = escape.filter(&typed[..length])
    {
        sender.send(Message::Data(keys.into())).await;
    }
}

async fn send_sizes(sender: &TunnelSender, mut resized: Signal) -> ! {
    loop {
        sender.send(Message::Resize(window_size())).await;
        resized.recv().await;
    }
}

pub(crate) async fn show_output(mut receiver: TunnelReceiver, is_raw: bool) -> Result<u8, Failure> {
    async fn write(output: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> std::io::Result<()> {
        output.write_all(bytes).await?;
        output.flush().await
    }
    let (mut stdout, mut stderr) = (tokio::io::stdout(), tokio::io::stderr());
    loop {
        match receiver.next().await.ok_or_else(lost_connection)? {
            Message::Data(bytes) => write(&mut stdout, &bytes).await?,
            // A process with a terminal has only one output, so this is a line of its node.
            Message::Stderr(line) if is_raw => write(&mut stderr, &[RESTORE_SCREEN, &line[..], b"\r"].concat()).await?,
            Message::Stderr(bytes) => write(&mut stderr, &bytes).await?,
            Message::Exited(code) => return Ok(code),
            Message::Started | Message::EndOfData | Message::Resize(_) | Message::Signal(_) => {}
        }
    }
}

pub(crate) fn lost_connection() -> Failure {
    Failure::new(Kind::Disconnected, "the connection to the job was lost")
        .with_hint("a node or the network has failed, or the token has ended")
}
