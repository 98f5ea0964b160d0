//! Finds the GPUs of this machine when a node starts.
//!
//! 1. The operator's list counts, else the `CUDA_VISIBLE_DEVICES` of this process. So a node inside of a Slurm job
//!    offers only the GPUs of that job.
//! 2. `nvidia-smi` reports the GPUs. Without a list, all of them are offered.
//! 3. If `nvidia-smi` is missing, hangs or fails repeatedly, the files of the NVIDIA driver tell the same, except the memory.
//!
//! The index of a GPU is its position in the order of the PCI addresses. The number in `/dev/nvidiaN` may differ.

use std::collections::BTreeSet;
use std::fmt;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::process::Stdio;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::process::Command;

use crate::log::{debug, info};
use flockwork_model::gpu::{Gpu, MAX_GPU_TEXT_BYTES, MAX_GPUS};

/// How long all tries of `nvidia-smi` may take. It can hang if a GPU or its driver has failed.
const NVIDIA_SMI_TIMEOUT: Duration = Duration::from_secs(15);

/// Further time for each GPU that the driver knows. Without persistence mode, `nvidia-smi` initializes them in turn.
const TIMEOUT_PER_GPU: Duration = Duration::from_secs(3);

/// Limit of the further time. With it, a node is ready before systemd gives up its start after 90 s.
const MAX_TIMEOUT_FOR_GPUS: Duration = Duration::from_secs(48);

/// How often `nvidia-smi` runs if it fails, and the pause between two tries. It fails while the driver is loading.
const NVIDIA_SMI_TRIES: u32 = 3;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The time after which the log says why the node is not ready yet.
const NOTICE_DELAY: Duration = Duration::from_secs(1);

/// The GPUs that an operator chose: indexes or UUIDs. Users write `0,1`, or `none` for an empty list.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct GpuList(Vec<String>);

impl GpuList {
    /// Distributes these GPUs evenly over `nodes` nodes of one machine.
    pub fn split(&self, nodes: usize) -> Vec<Self> {
        let part = |node| Self(self.0.iter().skip(node).step_by(nodes.max(1)).cloned().collect());
        (0..nodes).map(part).collect()
    }

    /// Reads `CUDA_VISIBLE_DEVICES`. As in CUDA, the list ends at the first entry that names no GPU.
    fn of_variable(text: &str) -> Self {
        Self(text.split(',').map(str::trim).take_while(|index| is_index(index)).map(str::to_owned).collect())
    }
}

impl FromIterator<Gpu> for GpuList {
    fn from_iter<I: IntoIterator<Item = Gpu>>(gpus: I) -> Self {
        Self(gpus.into_iter().map(|gpu| gpu.index).collect())
    }
}

/// Whether `text` can be the index or the UUID of a GPU or of a part of one: `0`, `GPU-8932f937-…`, `MIG-…/1/0`.
fn is_index(text: &str) -> bool {
    let is_uuid = text.starts_with("GPU-") || text.starts_with("MIG-");
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-/".contains(&byte);
    let is_number = !text.is_empty() && text.len() <= 4 && text.bytes().all(|byte| byte.is_ascii_digit());
    is_number || is_uuid && text.len() <= MAX_GPU_TEXT_BYTES && text.bytes().all(is_plain)
}

impl FromStr for GpuList {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == "none" {
            return Ok(Self::default());
        }
        let list: Vec<String> = text.split(',').map(|index| index.trim().to_owned()).collect();
        if let Some(wrong) = list.iter().find(|index| !is_index(index)) {
            return Err(format!("`{wrong}` is no GPU: write indexes or UUIDs, such as 0,1, or none"));
        }
        if list.iter().collect::<BTreeSet<_>>().len() < list.len() {
            return Err("it names a GPU twice".to_owned());
        }
        if list.len() > MAX_GPUS {
            return Err(format!("it names {} GPUs; a node offers at most {MAX_GPUS}", list.len()));
        }
        Ok(Self(list))
    }
}

impl TryFrom<String> for GpuList {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<GpuList> for String {
    fn from(list: GpuList) -> Self {
        list.to_string()
    }
}

impl fmt::Display for GpuList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() { f.write_str("none") } else { f.write_str(&self.0.join(",")) }
    }
}

/// A GPU with its UUID, by which a list can name it too.
#[derive(Debug, Clone, PartialEq, Eq)]
struct FoundGpu {
    uuid: String,
    gpu: Gpu,
}

/// The result of [`find`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Found {
    /// The GPUs that a node offers to jobs. `None` if the machine has none, and no list says otherwise.
    pub gpus: Option<Vec<Gpu>>,
    /// Problems that the operator should know, one sentence each.
    pub warnings: Vec<String>,
}

/// Finds the GPUs that a node offers to jobs: those of `chosen`, else those that this process may use.
pub async fn find(chosen: Option<GpuList>) -> Found {
    let visible = std::env::var("CUDA_VISIBLE_DEVICES").ok();
    let chosen = chosen.or_else(|| visible.as_deref().map(GpuList::of_variable));
    if chosen.as_ref().is_some_and(|list| list.0.is_empty()) {
        return Found { gpus: Some(Vec::new()), warnings: Vec::new() };
    }
    let mut warnings = Vec::new();
    let mut found = match ask_nvidia_smi().await {
        Ok(found) => found,
        Err(reason) => {
            warnings
                .extend(reason.map(|reason| format!("nvidia-smi cannot tell which GPUs this machine has: {reason}")));
            read_driver_files(Path::new("/"))
        }
    };
    let gpus = match chosen {
        None => {
            if found.len() > MAX_GPUS {
                warnings.push(format!("this machine has {} GPUs; a node offers at most {MAX_GPUS}", found.len()));
                found.truncate(MAX_GPUS);
            }
            (!found.is_empty()).then(|| found.into_iter().map(|found| found.gpu).collect())
        }
        Some(chosen) => {
            let (mut gpus, mut named) = (Vec::new(), BTreeSet::new());
            for index in chosen.0.into_iter().take(MAX_GPUS) {
                let known = found.iter().find(|found| found.gpu.index == index || found.uuid == index);
                if known.is_none() && !found.is_empty() && !index.starts_with("MIG-") {
                    warnings.push(format!("this machine reports no GPU {index}; jobs that get it may fail"));
                }
                if known.is_some_and(|found| !named.insert(&found.uuid)) {
                    warnings
                        .push(format!("GPU {index} is offered once, although it is named by its index and its UUID"));
                    continue;
                }
                let (model, memory) = known.map_or((None, None), |found| (found.gpu.model.clone(), found.gpu.memory));
                gpus.push(Gpu { index, model, memory });
            }
            Some(gpus)
        }
    };
    Found { gpus, warnings }
}

/// The name by which `nvidia-smi` starts. WSL 2 has it outside the `PATH` of a service.
pub(super) fn nvidia_smi() -> &'static str {
    const IN_WSL: &str = "/usr/lib/wsl/lib/nvidia-smi";
    if Path::new(IN_WSL).exists() { IN_WSL } else { "nvidia-smi" }
}

/// Returns the GPUs that `nvidia-smi` reports. An error without a text means that there is no such program.
async fn ask_nvidia_smi() -> Result<Vec<FoundGpu>, Option<String>> {
    let tries = async {
        for _ in 1..NVIDIA_SMI_TRIES {
            match run_nvidia_smi().await {
                Err(Some(reason)) => debug!(reason, "nvidia-smi has failed; trying again"),
                answer => return answer,
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        run_nvidia_smi().await
    };
    let overdue = async {
        tokio::time::sleep(NOTICE_DELAY).await;
        info!("waiting for nvidia-smi to list the GPUs");
        tokio::time::sleep(NVIDIA_SMI_TIMEOUT - NOTICE_DELAY).await;
        // The GPUs are counted only now, because `nvidia-smi` may have loaded the driver.
        let gpus = u32::try_from(read_driver_files(Path::new("/")).len()).unwrap_or(u32::MAX);
        let further = TIMEOUT_PER_GPU.saturating_mul(gpus).min(MAX_TIMEOUT_FOR_GPUS);
        tokio::time::sleep(further).await;
        NVIDIA_SMI_TIMEOUT + further
    };
    tokio::select! {
        biased;
        answer = tries => answer,
        waited = overdue => Err(Some(format!("it has not answered within {} seconds", waited.as_secs()))),
    }
}

async fn run_nvidia_smi() -> Result<Vec<FoundGpu>, Option<String>> {
    let mut command = Command::new(nvidia_smi());
    command.args(["--query-gpu=index,uuid,name,memory.total", "--format=csv,noheader"]);
    let output = command.stdin(Stdio::null()).kill_on_drop(true).output().await;
    let output = output.map_err(|error| (error.kind() != ErrorKind::NotFound).then(|| error.to_string()))?;
    let text = String::from_utf8_lossy(&output.stdout);
    if !output.status.success() {
        let first_line = text.lines().next().unwrap_or_default().trim();
        return Err(Some(format!("it ended with {}: {first_line}", output.status)));
    }
    text.lines().map(|line| read_line(line).ok_or_else(|| Some(format!("it printed `{line}`")))).collect()
}

/// Reads a line such as `0, GPU-8932f937-…, NVIDIA H200, 143771 MiB`.
fn read_line(line: &str) -> Option<FoundGpu> {
    let mut fields = line.split(',').map(str::trim);
    let (index, uuid, model, memory) = (fields.next()?, fields.next()?, fields.next()?, fields.next()?);
    if !is_index(index) {
        return None;
    }
    // A GPU that shares the memory of the machine reports `[N/A]`.
    let gpu = Gpu { index: index.to_owned(), model: printable(model), memory: memory.parse().ok() };
    Some(FoundGpu { uuid: uuid.to_owned(), gpu })
}

/// Reads the files of the NVIDIA driver. In a container, they also describe GPUs that the container may not use.
fn read_driver_files(root: &Path) -> Vec<FoundGpu> {
    let read = || -> io::Result<Vec<FoundGpu>> {
        let entries = fs::read_dir(root.join("proc/driver/nvidia/gpus"))?;
        let mut by_address = entries.map(|entry| entry.map(|entry| entry.path())).collect::<io::Result<Vec<_>>>()?;
        by_address.sort();
        let mut found: Vec<FoundGpu> = Vec::new();
        for directory in by_address {
            let text = fs::read_to_string(directory.join("information"))?;
            let value = |name| text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).map(str::trim);
            let is_usable = |minor| root.join(format!("dev/nvidia{minor}")).exists();
            if value("Device Minor").is_some_and(is_usable) {
                let (index, model) = (found.len().to_string(), value("Model").and_then(printable));
                let uuid = value("GPU UUID").unwrap_or_default().to_owned();
                found.push(FoundGpu { uuid, gpu: Gpu { index, model, memory: None } });
            }
        }
        Ok(found)
    };
    // Without a driver there are no such files.
    read().unwrap_or_default()
}

/// Returns the name of a model without characters that a node could not gossip.
fn printable(model: &str) -> Option<String> {
    let plain = model.chars().filter(|c| c.is_ascii_graphic() && !"\"\\".contains(*c) || *c == ' ');
    Some(plain.take(MAX_GPU_TEXT_BYTES).collect::<String>()).filter(|model| !model.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;
    use flockwork_model::resources::Memory;

    #[test]
    fn list_has_indexes_or_uuids() {
        let read = |text: &str| text.parse::<GpuList>().map(|list| list.0);
        assert_eq!(read("none"), Ok(Vec::new()));
        assert_eq!(read("0, GPU-8932f937"), Ok(vec!["0".to_owned(), "GPU-8932f937".to_owned()]));
        assert_eq!(read("MIG-GPU-8932f937/1/0").unwrap().len(), 1);
        for wrong in ["", "all", "0,", "-1", "0,0", "0-3", "GPU-\"", &["0"; 65].join(",")] {
            assert!(read(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn variable_ends_at_the_first_entry_that_is_no_gpu() {
        let of = |text| GpuList::of_variable(text).to_string();
        assert_eq!(
            (of("2,3"), of("1,-1,2"), of(""), of("NoDevFiles")),
            ("2,3".into(), "1".into(), "none".into(), "none".into())
        );
    }

    #[test]
    fn nodes_of_one_machine_share_its_gpus() {
        let parts = "0,1,2,3".parse::<GpuList>().unwrap().split(3);
        assert_eq!(parts.iter().map(GpuList::to_string).collect::<Vec<_>>(), ["0,3", "1", "2"]);
        assert_eq!(GpuList::default().split(1)[0].to_string(), "none");
    }

    #[test]
    fn reads_the_output_of_nvidia_smi() {
        let found = read_line("3, GPU-8932f937-d72c, NVIDIA H200, 143771 MiB").unwrap();
        let gpu =
            Gpu { index: "3".into(), model: Some("NVIDIA H200".into()), memory: Some(Memory { bytes: 143_771 << 20 }) };
        assert_eq!(found, FoundGpu { uuid: "GPU-8932f937-d72c".into(), gpu });
        assert_eq!(read_line("0, GPU-1, NVIDIA GB10, [N/A]").unwrap().gpu.memory, None);
        assert_eq!(read_line("No devices were found"), None);
    }

    #[test]
    fn driver_files_are_ordered_by_address_and_need_a_device() {
        let root = tempfile::tempdir().unwrap();
        for (address, minor) in [("0000:c1:00.0", 0), ("0000:41:00.0", 1), ("0000:81:00.0", 2)] {
            let directory = root.path().join("proc/driver/nvidia/gpus").join(address);
            fs::create_dir_all(&directory).unwrap();
            let text = format!("Model: \t\t NVIDIA H200\nGPU UUID: \t GPU-{minor}\nDevice Minor: \t {minor}\n");
            fs::write(directory.join("information"), text).unwrap();
        }
        fs::create_dir(root.path().join("dev")).unwrap();
        for minor in [0, 1] {
            fs::write(root.path().join(format!("dev/nvidia{minor}")), "").unwrap();
        }
        let found = read_driver_files(root.path());
        let found: Vec<_> = found.iter().map(|found| (found.gpu.index.as_str(), found.uuid.as_str())).collect();
        assert_eq!(found, [("0", "GPU-1"), ("1", "GPU-0")]);
        assert!(read_driver_files(Path::new("/nowhere")).is_empty());
    }
}
