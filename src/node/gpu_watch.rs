//! Samples the state of the GPUs beside the node loop, so that a slow `nvidia-smi` delays nothing.

use std::time::Duration;

use flockwork_executor::Executor;
use flockwork_io::gpu_state::GpuState;
use flockwork_io::tasks::spawn_boxed;
use flockwork_model::gpu::WithheldGpus;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::task::TaskTracker;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// How long the start of the node waits for the first sample.
const FIRST_SAMPLE_TIMEOUT: Duration = Duration::from_secs(3);

/// Samples until the receiver is dropped. Without an answer of `nvidia-smi`, the last one stays.
pub(super) async fn start(
    state: Option<GpuState>,
    executor: Executor,
    tracker: &TaskTracker,
) -> watch::Receiver<WithheldGpus> {
    let (samples, mut receiver) = watch::channel(WithheldGpus::default());
    let Some(mut state) = state else { return receiver };
    samples.send_replace(WithheldGpus { unchecked: u64::MAX, ..WithheldGpus::default() });
    receiver.mark_unchanged();
    spawn_boxed(tracker, async move {
        let sampling = async {
            loop {
                let last = WithheldGpus { unchecked: 0, ..*samples.borrow() };
                samples.send_replace(state.sample(|| executor.gpus_in_use()).await.unwrap_or(last));
                sleep(SAMPLE_INTERVAL).await;
            }
        };
        tokio::select! {
            () = sampling => {}
            () = samples.closed() => {}
        }
    });
    // A later sample reaches the node loop.
    let _ = timeout(FIRST_SAMPLE_TIMEOUT, receiver.changed()).await;
    receiver
}
