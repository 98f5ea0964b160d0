//! Catches the signals, besides Ctrl-C, after which a command cancels its tasks or cleans up.

use flockwork_io::inherited::is_ignored;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::http::outage;
use crate::output::error::Failure;

/// The caught signals, with their numbers.
#[derive(Debug)]
pub struct Termination(Vec<(i32, Signal)>);

impl Termination {
    /// Catches SIGTERM. A joblog also needs SIGHUP: tasks that end without the command get no line.
    /// An ignored signal stays ignored, as `nohup` needs it.
    pub fn listen(with_hangup: bool) -> Result<Self, Failure> {
        let kinds = [SignalKind::terminate()].into_iter().chain(with_hangup.then(SignalKind::hangup));
        let kinds = kinds.filter(|kind| !is_ignored(kind.as_raw_value()));
        let catch = |kind: SignalKind| {
            outage::limit_waiting_after(kind.as_raw_value())?;
            Ok((kind.as_raw_value(), signal(kind)?))
        };
        let caught: std::io::Result<_> = kinds.map(catch).collect();
        caught.map(Self).map_err(|error| Failure::internal(format!("cannot handle signals: {error}")))
    }

    /// Waits for a signal, and returns the exit code that a shell shows for it.
    pub async fn next(&mut self) -> u8 {
        std::future::poll_fn(|context| {
            let arrived =
                self.0.iter_mut().find_map(|(number, stream)| stream.poll_recv(context).is_ready().then_some(*number));
            arrived.map_or(std::task::Poll::Pending, |number| std::task::Poll::Ready(128 + number as u8))
        })
        .await
    }
}
