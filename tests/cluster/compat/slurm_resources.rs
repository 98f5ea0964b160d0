//! Tests that a script of `sbatch` gets the resources, signals and variables of its job.

use crate::cluster::Cluster;
use crate::files::Desk;

/// Runs a shell script that has the commands of Slurm, beside nodes with these options.
async fn with_slurm(nodes: &[&str], script: &str) -> String {
    let cluster = Cluster::with(nodes.len(), |node| nodes[node].to_owned()).await;
    Desk::at(&cluster).shell(&format!("flockwork slurm install bin; PATH=$PWD/bin:$PATH\n{script}")).await.success()
}
