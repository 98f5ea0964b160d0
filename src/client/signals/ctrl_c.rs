//! Ctrl-C cancels the jobs of a command that waits for them. A second Ctrl-C leaves them running.

use std::fmt::Display;
use std::time::Duration;

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::http::{Client, outage};
use crate::output::error::Failure;
use crate::output::render::{joined, note};

/// How long `run` waits for a second Ctrl-C, which leaves the job running, before it cancels the job.
const SECOND_CTRL_C_TIMEOUT: Duration = Duration::from_secs(1);

/// Handles Ctrl-C from the moment when this value is created. Until then, Ctrl-C ends the program at once.
#[derive(Debug)]
pub struct CtrlC {
    signals: Signal,
    /// True if Ctrl-C was pressed and the job is not cancelled yet.
    is_pressed: bool,
}

impl CtrlC {
    pub fn listen() -> Result<Self, Failure> {
        let kind = SignalKind::interrupt();
        let signals = outage::limit_waiting_after(kind.as_raw_value()).and_then(|()| signal(kind));
        let signals = signals.map_err(|error| Failure::internal(format!("cannot handle Ctrl-C: {error}")))?;
        Ok(Self { signals, is_pressed: false })
    }

    /// Runs `operation` to its end, and remembers whether Ctrl-C was pressed meanwhile. Returns `None` if Ctrl-C was
    /// pressed twice.
    pub async fn defer<T>(&mut self, operation: impl Future<Output = T>) -> Option<T> {
        tokio::pin!(operation);
        loop {
            tokio::select! {
                done = &mut operation => return Some(done),
                _ = self.signals.recv() => {}
            }
            if self.is_pressed {
                note("stopped waiting; the job may have been accepted: see `flockwork ps`");
                return None;
            }
            self.is_pressed = true;
            note("Ctrl-C: waiting for the job's id to cancel it; Ctrl-C again stops that");
        }
    }

    /// Returns as soon as Ctrl-C has been pressed.
    pub async fn pressed(&mut self) {
        if !self.is_pressed {
            self.signals.recv().await;
            self.is_pressed = true;
        }
    }

    /// Waits for Ctrl-C, and cancels the jobs. Returns if Ctrl-C is pressed again; within [`SECOND_CTRL_C_TIMEOUT`], the
    /// jobs are not cancelled.
    pub async fn cancels(mut self, client: &Client, jobs: &[impl Display]) {
        self.pressed().await;
        note("Ctrl-C: cancelling the job; press Ctrl-C again now to let it run");
        let second_ctrl_c = tokio::time::timeout(SECOND_CTRL_C_TIMEOUT, self.signals.recv()).await;
        let ids = joined(jobs);
        if second_ctrl_c.is_ok() {
            note(&format!("not cancelled: {ids} continues to run"));
            return;
        }
        let cancelling = async {
            for id in jobs {
                client.cancel(id, Some("Ctrl-C")).await?;
            }
            Ok::<_, Failure>(())
        };
        tokio::select! {
            cancelled = cancelling => match cancelled {
                Ok(()) => note("cancelled; waiting until the job has ended (Ctrl-C stops waiting)"),
                Err(failure) => note(&format!("cannot cancel the job: {failure}")),
            },
            _ = self.signals.recv() => {
                note(&format!("stopped waiting; {ids} may still run"));
                return;
            }
        }
        self.signals.recv().await;
        note(&format!("stopped waiting for the end of {ids}"));
    }
}
