//! Breaks a minority of the nodes for good, and checks that the majority finishes new jobs.

use std::time::Duration;

use anyhow::Context;
use flockwork_io::faults::DiskFault;
use serde_json::{Value, json};

use crate::Options;
use crate::cluster::{Cluster, Node, elapsed};

const JOBS: usize = 24;
const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub async fn check_progress(cluster: &Cluster, options: &Options) -> anyhow::Result<()> {
    let (core, broken) = cluster.nodes.split_at(cluster.nodes.len() / 2 + 1);
    for (node, kind) in broken.iter().zip(options.seed % 3..) {
        let all = cluster.nodes.iter().map(|other| other.cluster_addr).collect();
        match kind % 3 {
            0 => node.plan().block_tcp = all,
            1 => node.plan().disk = DiskFault::Full,
            _ => node.plan().drop_from = all,
        }
        println!("{} {} stays broken: {:?}", elapsed(), node.name, node.plan());
    }
    let running = async {
        for node in broken {
            while !cluster.sync_fault_plan(node).await {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        for (number, node) in core.iter().cycle().take(JOBS).enumerate() {
            // A submit may fail until the faults are noticed.
            while !has_succeeded(cluster, node, number).await.unwrap_or(false) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    };
    tokio::time::timeout(Duration::from_secs(options.calm_within), running).await.context("a job has not ended")?;
    println!("{} {JOBS} jobs have succeeded beside the lasting faults", elapsed());
    Ok(())
}

/// Submits the job with this number, unless it exists.
async fn has_succeeded(cluster: &Cluster, node: &Node, number: usize) -> reqwest::Result<bool> {
    let spec = json!({"command": ["true"], "key": format!("lasting-{number}")});
    let answer = cluster.http.post(format!("http://{}/v1/jobs", node.http_addr)).json(&spec).send().await?;
    Ok(answer.json::<Value>().await?["state"] == "succeeded")
}
