//! Receives the signals that ask a command to stop: SIGINT (Ctrl-C), SIGTERM and SIGHUP (closed terminal).
//!
//! - An ignored SIGHUP stays ignored. SIGINT always counts: a script ignores it for each command behind `&`, and may
//!   still stop that command with `kill -INT`.
//! - The end of standard input can count as a signal, so that a node never outlives the program that started it.

use std::sync::Once;
use std::time::{Duration, Instant};

use flockwork_io::handover;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::oneshot;

use crate::output::error::Failure;

/// SIGTERMs within this time are one request. At a shutdown, a parent passes on the signal that its child also gets.
const DUPLICATE_WINDOW: Duration = Duration::from_secs(1);

/// Receives stop signals from the moment when this value is created.
#[derive(Debug)]
pub struct Interrupts {
    interrupt: Signal,
    terminate: Signal,
    hangup: Option<Signal>,
    first_terminate_at: Option<Instant>,
    stdin_closed: Option<oneshot::Receiver<()>>,
}

impl Interrupts {
    /// Starts to receive signals. Until then, they end the program at once.
    pub fn listen() -> Result<Self, Failure> {
        let listen = |kind| signal(kind).map_err(|error| Failure::internal(format!("cannot handle signals: {error}")));
        let hangup = SignalKind::hangup();
        Ok(Self {
            interrupt: listen(SignalKind::interrupt())?,
            terminate: listen(SignalKind::terminate())?,
            hangup: if flockwork_io::inherited::is_ignored(hangup.as_raw_value()) {
                None
            } else {
                Some(listen(hangup)?)
            },
            first_terminate_at: None,
            stdin_closed: None,
        })
    }

    /// Like [`listen`](Self::listen), and sets [`handover::must_stop`] in the handler itself, before any task runs.
    pub fn listen_as_node() -> Result<Self, Failure> {
        // Tokio installs its handlers once, and they call those that were there before.
        static CATCH: Once = Once::new();
        CATCH.call_once(handover::catch_stop_signals);
        Self::listen()
    }

    /// Counts the end of standard input as a signal, too.
    pub fn watch_stdin(&mut self) {
        let (closed, receiver) = oneshot::channel();
        // The read needs its own thread, because it cannot be cancelled.
        std::thread::spawn(move || {
            let _ = std::io::copy(&mut std::io::stdin().lock(), &mut std::io::sink());
            // The receiver may have been dropped.
            let _ = closed.send(());
        });
        self.stdin_closed = Some(receiver);
    }

    /// Returns when the next signal arrives.
    pub async fn next(&mut self) {
        self.receive().await;
    }

    /// Whether a SIGTERM has arrived.
    pub fn was_terminated(&self) -> bool {
        self.first_terminate_at.is_some()
    }

    /// Returns when a command that is stopping must end at once: after Ctrl-C, a repeated SIGTERM, or the end of its input.
    pub async fn urgent(&mut self) {
        while !self.receive().await {}
    }

    /// Waits for a signal, and returns whether it is [urgent](Self::urgent).
    async fn receive(&mut self) -> bool {
        let stdin_closed = async {
            match &mut self.stdin_closed {
                Some(closed) => drop(closed.await),
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            _ = self.interrupt.recv() => true,
            _ = self.terminate.recv() => self.first_terminate_at.get_or_insert_with(Instant::now).elapsed() >= DUPLICATE_WINDOW,
            Some(()) = async { self.hangup.as_mut()?.recv().await } => false,
            () = stdin_closed => {
                self.stdin_closed = None;
                true
            }
        }
    }
}
