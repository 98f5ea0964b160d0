//! Asks `nvidia-smi` which GPUs have an error, and which are used heavily by processes outside of flockwork.
//!
//! - Heavy use is a quarter of the memory, or half of the time in two samples in a row. A desktop stays below that.
//! - A GPU of which they hold less memory is only marked, so that jobs get the empty ones first.
//! - The time counts only if the GPU has a process. Without persistence mode, `nvidia-smi` itself loads an idle GPU.
//! - On a GPU that a job has, only the memory of processes counts that are neither below this node nor in a container.

use std::collections::BTreeSet;
use std::process::Stdio;
use std::time::Duration;

use super::procfs;
use flockwork_model::gpu::{Gpu, WithheldGpus};
use tokio::process::Command;
use tokio::time::timeout;

/// How long `nvidia-smi` may take. Without persistence mode, it initializes the GPUs in turn.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);
const HEAVY_MEMORY_DIVISOR: u64 = 4;
const HEAVY_BUSY_PERCENT: u8 = 50;
/// More used memory than this reveals a process that `nvidia-smi` does not list, as in another container.
const MAX_IDLE_MEMORY_BYTES: u64 = 100 << 20;
pub(super) const GPU_QUERY: &str = "--query-gpu=index,uuid,utilization.gpu,memory.used";
/// What `nvidia-smi` prints in the place of a value.
const ERRORS: [&str; 4] = ["Unknown Error", "ERR!", "requires reset", "is lost"];

/// The GPUs of a node, and those that were busy without a job in the last sample.
#[derive(Debug)]
pub struct GpuState {
    gpus: Vec<Gpu>,
    were_busy: u64,
}

impl GpuState {
    /// Returns `None` if `nvidia-smi` has described none of the GPUs.
    pub fn of(gpus: &[Gpu]) -> Option<Self> {
        gpus.iter().any(is_watched).then(|| Self { gpus: gpus.to_vec(), were_busy: 0 })
    }

    /// Returns `None` if `nvidia-smi` does not answer. `of_jobs` returns the indexes of the GPUs that jobs have.
    pub async fn sample(&mut self, of_jobs: impl Fn() -> BTreeSet<String>) -> Option<WithheldGpus> {
        let mut taken = of_jobs();
        let (is_complete, mut lines) = ask(&[GPU_QUERY]).await?;
        // One lost GPU can fail the query for all.
        for at in (0..self.gpus.len()).take_while(|_| !is_complete) {
            lines += &ask(&[GPU_QUERY, &format!("--id={}", self.gpus[at].index)]).await?.1;
        }
        let (_, processes) = ask(&["--query-compute-apps=gpu_uuid,pid,used_memory"]).await?;
        taken.extend(of_jobs());
        Some(self.judge(&lines, &processes, &taken))
    }

    fn judge(&mut self, lines: &str, processes: &str, taken: &BTreeSet<String>) -> WithheldGpus {
        let (mut withheld, were_busy) = (WithheldGpus::default(), std::mem::take(&mut self.were_busy));
        for (at, gpu) in self.gpus.iter().enumerate().filter(|(_, gpu)| is_watched(gpu)) {
            let line = rows(lines).find(|[index, uuid, _, _]| *index == gpu.index || uuid.starts_with(&gpu.index));
            let has_error = |value: &&str| ERRORS.iter().any(|error| value.contains(error));
            let Some([_, uuid, busy, used]) = line.filter(|line| !line.iter().any(has_error)) else {
                withheld.faulty |= 1 << at;
                continue;
            };
            let memory_of = |wanted: fn(&str) -> bool| -> u64 {
                rows(processes).filter(|[on, pid, _]| *on == uuid && wanted(pid)).map(|[.., mib]| bytes_of(mib)).sum()
            };
            let is_taken = taken.contains(&gpu.index);
            let foreign =
                if is_taken { memory_of(is_foreign) } else { bytes_of(used).saturating_sub(memory_of(is_below_node)) };
            let has_process = bytes_of(used) > MAX_IDLE_MEMORY_BYTES || rows(processes).any(|[on, _, _]| on == uuid);
            let is_busy = has_process && busy.parse().is_ok_and(|busy: u8| busy >= HEAVY_BUSY_PERCENT);
            self.were_busy |= u64::from(!is_taken && is_busy) << at;
            withheld.foreign |= u64::from(foreign > gpu.memory.unwrap_or_default().bytes / HEAVY_MEMORY_DIVISOR) << at;
            withheld.partly_used |= u64::from(foreign > MAX_IDLE_MEMORY_BYTES) << at;
        }
        withheld.foreign |= were_busy & self.were_busy;
        withheld
    }
}

/// Only `nvidia-smi` tells the memory. It has no figures for a part of a GPU.
fn is_watched(gpu: &Gpu) -> bool {
    gpu.memory.is_some() && !gpu.index.starts_with("MIG-")
}

/// Returns whether `nvidia-smi` has succeeded, and its output.
pub(super) async fn ask(query: &[&str]) -> Option<(bool, String)> {
    let mut command = Command::new(super::gpus::nvidia_smi());
    command.args(query).arg("--format=csv,noheader,nounits").stdin(Stdio::null()).kill_on_drop(true);
    let output = timeout(ANSWER_TIMEOUT, command.output()).await.ok()?.ok()?;
    Some((output.status.success(), String::from_utf8_lossy(&output.stdout).into_owned()))
}

fn rows<const N: usize>(output: &str) -> impl Iterator<Item = [&str; N]> {
    output.lines().filter_map(|line| line.split(',').map(str::trim).collect::<Vec<_>>().try_into().ok())
}

fn bytes_of(mebibytes: &str) -> u64 {
    mebibytes.parse().map_or(0, |mebibytes: u32| u64::from(mebibytes) << 20)
}

fn is_below_node(pid: &str) -> bool {
    let process = pid.parse().ok().and_then(procfs::pid);
    process.is_some_and(|process| procfs::ancestors(process).any(|ancestor| ancestor == rustix::process::getpid()))
}

fn is_foreign(pid: &str) -> bool {
    let groups = pid.parse().ok().and_then(procfs::pid).and_then(|process| procfs::read(process, "cgroup"));
    groups.is_some_and(|groups| !groups.contains("docker") && !groups.contains("libpod")) && !is_below_node(pid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_and_heavy_use_count_but_not_a_desktop_or_own_processes() {
        let gpu = |index: u32| Gpu { index: index.to_string(), model: None, memory: "24GiB".parse().ok() };
        let mut state = GpuState::of(&(0..7).map(gpu).collect::<Vec<_>>()).unwrap();
        let lines = "0, GPU-a, 9, 900\n1, GPU-b, 0, 20000\n2, GPU-c, 99, 20000\n3, GPU-d, 0, 20000\n\
            4, GPU-e, 99, 500\n5, GPU-f, [GPU requires reset], 0\n";
        let (processes, taken) = (format!("GPU-d, {}, 19900", std::process::id()), ["2".to_owned()].into());
        assert_eq!(
            state.judge(lines, &processes, &taken),
            WithheldGpus { foreign: 0b10, faulty: 0b110_0000, unchecked: 0, partly_used: 0b1_0011 }
        );
        assert_eq!(state.judge(lines, &processes, &taken).foreign, 0b1_0010);
    }

    #[test]
    fn load_without_a_process_does_not_count() {
        let gpu = |index: u32| Gpu { index: index.to_string(), model: None, memory: "24GiB".parse().ok() };
        let mut state = GpuState::of(&[0, 1, 2].map(gpu)).unwrap();
        let lines = "0, GPU-a, 97, 0\n1, GPU-b, 97, 4\n2, GPU-c, 97, [N/A]\n";
        let mut sample = || state.judge(lines, "GPU-c, 1, [N/A]", &BTreeSet::new()).foreign;
        assert_eq!([sample(), sample()], [0, 0b100]);
    }
}
