//! Knows the nodes of the running job, and spreads tasks over nodes as Slurm does.

use flockwork_client::output::error::Failure;

use super::queries::host_lists::hosts_of_option;

/// The nodes of a job that has several, in the order of their ranks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct JobNodes {
    pub(super) names: Vec<String>,
    /// Lists of nodes have the addresses, because programs connect to their entries.
    pub(super) addresses: Vec<String>,
}

impl JobNodes {
    /// Reads the nodes from the environment. `None` unless this is rank 0 of a job with several nodes.
    pub(super) fn of_this_job() -> Option<Self> {
        let list = |name: &str| Some(std::env::var(name).ok()?.split(',').map(str::to_owned).collect::<Vec<_>>());
        let nodes = Self { names: list("FLOCKWORK_NODE_NAMES")?, addresses: list("FLOCKWORK_HOSTS")? };
        (nodes.addresses.len() > 1 && list("FLOCKWORK_RANK")? == ["0"]).then_some(nodes)
    }

    /// Returns the ranks of the nodes in the value of an option such as `--nodelist`.
    pub(super) fn ranks_of(&self, option: &str, list: &str) -> Result<Vec<usize>, Failure> {
        let mut ranks = Vec::new();
        for host in hosts_of_option(list)? {
            let is_meant = |rank: &usize| self.addresses[*rank] == host || self.names.get(*rank) == Some(&host);
            let meant: Vec<usize> = (0..self.addresses.len()).filter(is_meant).collect();
            if meant.is_empty() {
                return Err(Failure::usage(format!("{option}={list}: {host} is no node of this job")));
            }
            // Nodes on one machine share their address.
            ranks.extend(meant.into_iter().find(|rank| !ranks.contains(rank)));
        }
        Ok(ranks)
    }

    /// Returns a host file for Open MPI with this number of processes for each node.
    pub(super) fn host_file(&self, tasks: &[u32]) -> String {
        flockwork_model::round::host_file(self.addresses.iter().map(String::as_str).zip(tasks.iter().copied()))
    }
}

/// Returns the number of tasks on each node. The first nodes get the remainder.
pub(super) fn spread(tasks: u32, nodes: u32) -> Vec<u32> {
    (0..nodes).map(|node| tasks / nodes + u32::from(node < tasks % nodes)).collect()
}

/// Writes a number for each node in Slurm's short form, such as `3,2(x4)`.
pub(super) fn per_node_text(numbers: &[u32]) -> String {
    let write = |equal: &[u32]| match equal.len() {
        1 => equal[0].to_string(),
        nodes => format!("{}(x{nodes})", equal[0]),
    };
    numbers.chunk_by(u32::eq).map(write).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tasks_are_spread_evenly() {
        assert_eq!(per_node_text(&spread(7, 3)), "3,2(x2)");
        assert_eq!(per_node_text(&spread(4, 1)), "4");
    }

    #[test]
    fn nodes_are_found_by_name_and_address() {
        let list = |text: &str| text.split(' ').map(str::to_owned).collect();
        let nodes = JobNodes { names: list("n1 n2 n3"), addresses: list("::1 ::1 ::3") };
        assert_eq!(nodes.ranks_of("-w", "n[2-3]").unwrap(), [1, 2]);
        assert_eq!(nodes.ranks_of("-w", "::1,::1").unwrap(), [0, 1]);
        assert!(nodes.ranks_of("-w", "n4").unwrap_err().message.contains("n4 is no node of this job"));
    }
}
