//! Tells a rank its place and the other nodes, in the variables that torchrun, gloo and Open MPI read.

use std::ffi::OsString;
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use flockwork_model::pod::{Host, PodStart, RankStart};
use flockwork_model::round::host_file;
use flockwork_model::spec::{Spec, is_mpi_launcher};

/// The name of the file with the hosts, in the directory of the checkpoint.
const HOST_FILE: &str = "hosts";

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
        variables.extend([("FLOCKWORK_INTERFACE", name.clone()), ("GLOO_SOCKET_IFNAME", name)]);
    }
    // Every rank gets these. So `mpirun` in another rank than 0 fails with a hint, instead of doing the work once more.
    variables.extend(of_mpirun(spec, exchange));
    // A launcher may start torchrun on only some of its nodes.
    if !spec.launcher {
        let gpus = spec.gpus.millis / 1_000;
        variables.extend([
            ("PET_NNODES", rank.hosts.len().to_string()),
            ("PET_NODE_RANK", rank.number.to_string()),
            ("PET_MASTER_ADDR", first.clone()),
            ("PET_MASTER_PORT", port),
        ]);
        variables.extend((gpus > 0).then(|| ("PET_NPROC_PER_NODE", gpus.to_string())));
    }
    variables
}

fn of_mpirun(spec: &Spec, exchange: &Path) -> Vec<(&'static str, String)> {
    let mut variables = vec![
        ("OMPI_MCA_orte_default_hostfile", exchange.join(HOST_FILE).display().to_string()),
        // In a script of sbatch, Open MPI would ask Slurm.
        ("OMPI_MCA_ras", "^slurm".to_owned()),
        ("OMPI_MCA_plm", "rsh".to_owned()),
        ("OMPI_MCA_plm_rsh_agent", "flockwork pod rsh".to_owned()),
        // Its daemons stay in their tunnels, and end with them.
        ("OMPI_MCA_orte_leave_session_attached", "1".to_owned()),
        // Only rank 0 may start commands in other ranks.
        ("OMPI_MCA_plm_rsh_no_tree_spawn", "1".to_owned()),
    ];
    // `mpirun` sends this path to the other nodes, where the job has its files in another directory.
    if is_mpi_launcher(&spec.command) {
        variables.push(("PWD", "/proc/self/cwd".to_owned()));
    }
    variables
}

fn interface_with(address: &str) -> Option<String> {
    let address: IpAddr = address.parse().ok()?;
    if_addrs::get_if_addrs().ok()?.into_iter().find(|interface| interface.ip() == address).map(|found| found.name)
}

/// Writes the file with the hosts into `exchange`, if the pod is a rank. Returns its path. Blocks.
pub(crate) fn write_host_file(start: &PodStart, exchange: &Path) -> io::Result<Option<PathBuf>> {
    let Some(rank) = &start.rank else { return Ok(None) };
    let path = exchange.join(HOST_FILE);
    let spec = &start.submission.spec;
    let slots = [spec.gpus.millis / 1_000, spec.cpus.millis / 1_000].into_iter().find(|amount| *amount > 0);
    std::fs::write(&path, host_file(rank.hosts.iter().map(|host| (&*host.address, slots.unwrap_or(spec.slots)))))?;
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o644))?;
    Ok(Some(path))
}
