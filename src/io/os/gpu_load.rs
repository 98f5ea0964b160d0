//! Asks `nvidia-smi` how busy the GPUs of this machine are, at most once in two seconds.

use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use super::gpu_state::{GPU_QUERY, ask};
use flockwork_model::activity::GpuSample;

/// How long an answer is used again. The absence of an answer is too.
const MAX_AGE: Duration = Duration::from_secs(2);

/// How long `nvidia-smi` may take. The figures of processors and memory wait meanwhile.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(1_500);

/// The last output of `nvidia-smi`, with its time.
#[derive(Debug, Default)]
pub struct GpuLoad(Mutex<Option<(Instant, String)>>);

impl GpuLoad {
    /// Sets the figures of these GPUs, as far as the driver tells them.
    pub async fn measure(&self, gpus: Vec<&mut GpuSample>) {
        if gpus.is_empty() {
            return;
        }
        let mut last = self.0.lock().await;
        let (_, output) = match &mut *last {
            Some(fresh) if fresh.0.elapsed() < MAX_AGE => fresh,
            stale => {
                let output = ask_nvidia_smi().await.unwrap_or_default();
                stale.insert((Instant::now(), output))
            }
        };
        for gpu in gpus {
            fill_in(gpu, output);
        }
    }
}

async fn ask_nvidia_smi() -> Option<String> {
    let (has_succeeded, output) = timeout(ANSWER_TIMEOUT, ask(&[GPU_QUERY])).await.ok()??;
    has_succeeded.then_some(output)
}

/// Finds the GPU in lines such as `0, GPU-8932f937, 87, 30512`. The last field counts MiB. Unknown values are `[N/A]`.
fn fill_in(gpu: &mut GpuSample, output: &str) {
    for line in output.lines() {
        if let [index, uuid, busy, mib] = line.split(',').map(str::trim).collect::<Vec<_>>()[..]
            && (gpu.index == index || gpu.index == uuid)
        {
            gpu.busy_percent = busy.parse().ok();
            gpu.memory_bytes = mib.parse().ok().map(|mib: u32| u64::from(mib) << 20);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gpu_is_found_by_index_or_uuid_and_may_lack_figures() {
        let figures = |index: &str| {
            let mut gpu = GpuSample { index: index.to_owned(), busy_percent: None, memory_bytes: None };
            fill_in(&mut gpu, "0, GPU-a, 87, 3\n1, GPU-b, 5, [N/A]\n");
            (gpu.busy_percent, gpu.memory_bytes)
        };
        assert_eq!(["0", "GPU-b", "2"].map(figures), [(Some(87), Some(3 << 20)), (Some(5), None), (None, None)]);
    }
}
