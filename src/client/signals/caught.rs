//! `CaughtSignals` keeps a command alive that stands between a job and its script, so that it can pass signals on.

use rustix::process::Signal;
use tokio::signal::unix;
use tokio::signal::unix::SignalKind;

use crate::output::error::Failure;

/// Signals that end this program by default, although the script may handle them.
const HANDLED_SIGNALS: [Signal; 5] = [Signal::HUP, Signal::INT, Signal::TERM, Signal::USR1, Signal::USR2];

/// Catches signals, so that they do not end this process. Child processes do not inherit this.
#[derive(Debug)]
pub struct CaughtSignals(Vec<(Signal, unix::Signal)>);

impl CaughtSignals {
    pub fn new() -> Result<Self, Failure> {
        let catch = |signal: Signal| Ok((signal, unix::signal(SignalKind::from_raw(signal.as_raw()))?));
        let caught: std::io::Result<_> = HANDLED_SIGNALS.into_iter().map(catch).collect();
        caught.map(Self).map_err(|error| Failure::internal(format!("cannot handle signals: {error}")))
    }

    /// Waits for a signal.
    pub async fn next(&mut self) -> Signal {
        std::future::poll_fn(|context| {
            let arrived =
                self.0.iter_mut().find_map(|(signal, stream)| stream.poll_recv(context).is_ready().then_some(*signal));
            arrived.map_or(std::task::Poll::Pending, std::task::Poll::Ready)
        })
        .await
    }
}
