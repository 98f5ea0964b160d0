//! Sets the variables with which Open MPI 4, Open MPI 5 and MPICH run on the nodes of a job.

use std::net::Ipv4Addr;
use std::path::Path;

use super::variables::HOST_FILE;
use flockwork_model::pod::{PodStart, RankStart};
use flockwork_model::round::HOST_FILE_VARIABLES;
use flockwork_model::spec::{Spec, is_mpi_launcher};

pub(super) const HYDRA_HOST_FILE: &str = "hydra-hosts";

/// The launcher of MPICH takes only the path of a program, without arguments.
pub(super) const RSH_FILE: &str = "rsh";
pub(super) const RSH_SCRIPT: &str = "#!/bin/sh\nexec flockwork pod rsh \"$@\"\n";

const LAUNCHER_SETTINGS: [(&str, &str); 13] = [
    // In a script of sbatch, the launchers would ask Slurm.
    ("OMPI_MCA_ras", "^slurm"),
    ("PRTE_MCA_ras", "^slurm"),
    ("HYDRA_RMK", "user"),
    ("OMPI_MCA_plm", "rsh"),
    ("PRTE_MCA_plm", "ssh"),
    ("HYDRA_LAUNCHER", "rsh"),
    ("OMPI_MCA_plm_rsh_agent", "flockwork pod rsh"),
    ("PRTE_MCA_plm_ssh_agent", "flockwork pod rsh"),
    // `flockwork pod rsh` passes the variables on. MPICH would add those that describe rank 0, such as its GPUs.
    ("HYDRA_ENV", "none"),
    // The daemons stay in their tunnels, and end with them.
    ("OMPI_MCA_orte_leave_session_attached", "1"),
    ("PRTE_MCA_prte_leave_session_attached", "1"),
    // Only rank 0 may start commands in other ranks.
    ("OMPI_MCA_plm_rsh_no_tree_spawn", "1"),
    ("PRTE_MCA_plm_ssh_no_tree_spawn", "1"),
];

/// `exchange` is the directory with the files for launchers, as the job sees it.
pub(super) fn variables(spec: &Spec, rank: &RankStart, exchange: &Path) -> Vec<(&'static str, String)> {
    let path = |name: &str| exchange.join(name).display().to_string();
    let mut variables = vec![("HYDRA_HOST_FILE", path(HYDRA_HOST_FILE)), ("HYDRA_LAUNCHER_EXEC", path(RSH_FILE))];
    variables.extend(HOST_FILE_VARIABLES.map(|name| (name, path(HOST_FILE))));
    variables.extend(LAUNCHER_SETTINGS.map(|(name, value)| (name, value.to_owned())));
    // Open MPI would try `docker0`, which has the same address on all machines. It refuses a list of exclusions beside this one.
    let network = common_network(rank.hosts.iter().map(|host| &*host.address))
        .filter(|_| !inherits_settings(spec, rank) && !mentions(spec, "btl_tcp_if_exclude"));
    variables.extend(network.map(|network| ("OMPI_MCA_btl_tcp_if_include", network)));
    // `mpirun` sends this path to the other nodes, where the job has its files in another directory.
    variables.extend(is_mpi_launcher(&spec.command).then(|| ("PWD", "/proc/self/cwd".to_owned())));
    variables
}

/// Open MPI would pin the first process of each job to CPU 0. A mapping with `PE=` needs a binding.
pub(crate) fn without_binding(start: &PodStart) -> impl Iterator<Item = (&'static str, String)> {
    let spec = &start.submission.spec;
    let inherits = start.rank.as_ref().is_some_and(|rank| inherits_settings(spec, rank));
    let may_use_mpi = spec.nodes.is_some() || is_mpi_launcher(&spec.command) || spec.env.contains_key("SLURM_JOB_USER");
    let is_wanted =
        may_use_mpi && !inherits && ![":pe=", "rankfile", "bind-to"].iter().any(|word| mentions(spec, word));
    let names = ["OMPI_MCA_hwloc_base_binding_policy", "PRTE_MCA_hwloc_default_binding_policy"];
    names.into_iter().filter(move |_| is_wanted).map(|name| (name, "none".to_owned()))
}

/// Whether the commands of this rank get their settings from rank 0. Its own spec lacks the user's command and script.
fn inherits_settings(spec: &Spec, rank: &RankStart) -> bool {
    spec.launcher && rank.number > 0
}

/// Whether the job has a setting of its own. The script of `sbatch` is in the standard input.
fn mentions(spec: &Spec, word: &str) -> bool {
    let texts = spec.command.iter().chain(spec.env.keys()).chain(spec.env.values()).map(String::as_bytes);
    texts
        .chain(spec.stdin.iter().map(|stdin| &stdin.0[..]))
        .any(|text| text.windows(word.len()).any(|part| part.eq_ignore_ascii_case(word.as_bytes())))
}

/// Returns the smallest IPv4 network with all addresses. All nodes get this value, and their interfaces may have different names.
fn common_network<'a>(addresses: impl Iterator<Item = &'a str>) -> Option<String> {
    let all: Vec<u32> = addresses.map(|text| text.parse().ok().map(Ipv4Addr::to_bits)).collect::<Option<_>>()?;
    let length = all.iter().map(|other| (other ^ all[0]).leading_zeros()).min().filter(|it| (8..32).contains(it))?;
    let network = Ipv4Addr::from_bits(all[0] & (u32::MAX << (32 - length)));
    (!network.is_loopback()).then(|| format!("{network}/{length}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn network_has_all_hosts() {
        assert_eq!(common_network("10.1.2.3 10.1.3.9 10.1.2.4".split(' ')).unwrap(), "10.1.2.0/23");
        for hosts in ["10.0.0.1 192.168.0.1", "10.0.0.1 10.0.0.1", "::1 ::2", "127.0.0.1 127.0.0.2"] {
            assert_eq!(common_network(hosts.split(' ')), None);
        }
    }
}
