//! Decides for a driver whether a process has ended because its machine shuts down.
//!
//! A shutdown signals the node and its jobs in any order, so a job can end before the node knows the cause. The report of
//! an exit therefore waits briefly for the node's own signal. A job that handles SIGTERM can exit with any code.
//!
//! Even a signal that the node gets first can show late: its handler may wait for a CPU. Only blocking it in all threads
//! would prevent that, and jobs would inherit the block.

use std::time::Duration;

use tokio::time::timeout;

use crate::context::Core;
use crate::pod::Pod;
use flockwork_io::handover::must_stop;
use flockwork_model::attempt::Exit;

/// The wait after an exit that names a signal of a shutdown.
const SIGNAL_WAIT: Duration = Duration::from_secs(1);

/// How long a node may take from its signal to the stop of its pods.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether the node stops together with a pod that has just exited by itself. If so, `pod.stop` is cancelled.
pub(crate) async fn has_interrupted(core: &Core, pod: &Pod, exit: Exit) -> bool {
    if let Some(wait) = wait_after(exit, pod.activity.begin().elapsed()) {
        let _ = timeout(wait, pod.stop.cancelled()).await;
    }
    has_begun(core, pod).await
}

/// Like [`has_interrupted`], without the wait for the node's signal.
pub(crate) async fn has_begun(core: &Core, pod: &Pod) -> bool {
    (must_stop() || core.storing.leaving.is_cancelled()) && timeout(STOP_TIMEOUT, pod.stop.cancelled()).await.is_ok()
}

/// An ordinary exit costs a short task nothing, and other jobs at most a 200th of their run time.
fn wait_after(exit: Exit, run_time: Duration) -> Option<Duration> {
    let names = |signal: i32| exit == Exit::Signal(signal) || exit == Exit::Code(128 + signal);
    if names(libc::SIGTERM) || names(libc::SIGHUP) {
        Some(SIGNAL_WAIT)
    } else if run_time < SIGNAL_WAIT {
        None
    } else {
        Some((run_time / 200).min(SIGNAL_WAIT / 4))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_signals_and_long_jobs_wait() {
        let short = Duration::from_millis(900);
        assert_eq!(wait_after(Exit::Code(0), short), None);
        assert_eq!(wait_after(Exit::Code(1), short), None);
        assert_eq!(wait_after(Exit::Code(143), short), Some(SIGNAL_WAIT));
        assert_eq!(wait_after(Exit::Code(0), Duration::from_secs(1000)), Some(Duration::from_millis(250)));
    }
}
