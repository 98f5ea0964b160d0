//! Tells a rank its place and the other nodes, in the variables that torchrun, Lightning, gloo and NCCL read.

use std::ffi::OsString;
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use super::mpi;
use flockwork_model::pod::{Host, PodStart, RankStart};
use flockwork_model::round::{INTERFACE_VARIABLES, for_hydra, host_file};

/// The name of the file with the hosts, in the directory of the checkpoint.
pub(super) const HOST_FILE: &str = "hosts";

/// Returns the variables that describe the round. They replace those of the job's own `env`. `exchange` is the directory of
/// the checkpoint, as the job sees it.
pub(crate) fn fixed(rank: &RankStart, exchange: &Path) -> Vec<(&'static str, OsString)> {
    let list = |of: fn(&Host) -> &str| rank.hosts.iter().map(of).collect::<Vec<_>>().join(",");
    vec![
        ("FLOCKWORK_RANK", rank.number.to_string().into()),
        ("FLOCKWORK_NODES", rank.hosts.len().to_string().into()),
        ("FLOCKWORK_NODE_NAMES", list(|host| &host.name).into()),
        ("FLOCKWORK_HOSTS", list(|host| &host.address).into()),
        ("FLOCKWORK_HOSTFILE", exchange.join(HOST_FILE).into()),
    ]
}

/// Returns the variables for other programs. The job's own `env` replaces them. Blocks.
pub(crate) fn defaults(start: &PodStart, exchange: &Path) -> Vec<(&'static str, String)> {
    let Some(rank) = &start.rank else { return Vec::new() };
    let (spec, first, port) = (&start.submission.spec, &rank.hosts[0].address, rank.port.to_string());
    let mut variables = vec![("MASTER_ADDR", first.clone()), ("MASTER_PORT", port.clone())];
    // Gloo would use the address of the host name, which is often one of the loopback interface.
    if let Some(name) = interface_with(&rank.hosts[rank.number].address) {
        // With InfiniBand, NCCL and UCX choose a better network by themselves.
        let has_infiniband =
            std::fs::read_dir("/sys/class/infiniband").is_ok_and(|mut devices| devices.next().is_some());
        let names = INTERFACE_VARIABLES
            .into_iter()
            .filter(|it| !has_infiniband || !it.starts_with("NCCL") && !it.starts_with("UCX"));
        variables.extend(names.map(|variable| (variable, name.clone())));
    }
    // Every rank gets these. So `mpirun` in another rank than 0 fails with a hint, instead of doing the work once more.
    variables.extend(mpi::variables(spec, rank, exchange));
    // A launcher may start torchrun on only some of its nodes.
    if !spec.launcher {
        let gpus = spec.gpus.millis / 1_000;
        variables.extend([
            ("PET_NNODES", rank.hosts.len().to_string()),
            ("PET_NODE_RANK", rank.number.to_string()),
            ("NODE_RANK", rank.number.to_string()),
            ("PET_MASTER_ADDR", first.clone()),
            ("PET_MASTER_PORT", port),
        ]);
        variables.extend((gpus > 0).then(|| ("PET_NPROC_PER_NODE", gpus.to_string())));
    }
    variables
}

fn interface_with(address: &str) -> Option<String> {
    let address: IpAddr = address.parse().ok()?;
    if_addrs::get_if_addrs().ok()?.into_iter().find(|interface| interface.ip() == address).map(|found| found.name)
}

/// Writes the files for launchers into `exchange`, if the pod is a rank. Returns their paths. Blocks.
pub(crate) fn write_files(start: &PodStart, exchange: &Path) -> io::Result<Vec<PathBuf>> {
    let Some(rank) = &start.rank else { return Ok(Vec::new()) };
    let spec = &start.submission.spec;
    let slots = [spec.gpus.millis / 1_000, spec.cpus.millis / 1_000].into_iter().find(|amount| *amount > 0);
    let hosts = host_file(rank.hosts.iter().map(|host| (&*host.address, slots.unwrap_or(spec.slots))));
    let write = |(name, content, mode): (&str, &str, u32)| {
        let path = exchange.join(name);
        std::fs::write(&path, content)?;
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).map(|()| path)
    };
    [
        (HOST_FILE, &*hosts, 0o644),
        (mpi::HYDRA_HOST_FILE, &for_hydra(&hosts), 0o644),
        (mpi::RSH_FILE, mpi::RSH_SCRIPT, 0o755),
    ]
    .into_iter()
    .map(write)
    .collect()
}
