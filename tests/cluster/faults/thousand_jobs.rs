//! Tests the main promise: 1,000 jobs on five nodes succeed although one node is killed while they run.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::{eventually, seconds};

const JOBS: usize = 1_000;
const NODES: usize = 5;
const VICTIM: usize = 2;

#[tokio::test]
#[ignore = ".ci/long"]
async fn thousand_jobs_succeed_although_a_node_is_killed() {
    let mut cluster = Cluster::with_whole_machine(NODES).await;
    let ledger = tempfile::NamedTempFile::new().unwrap();
    let marker = cluster.node(VICTIM).data_dir().with_file_name("runs-a-job");
    let spec = |number: usize| {
        // The first job on the victim stays there until the kill, however late that comes.
        const SCRIPT: &str = "[ $FLOCKWORK_NODE = node-2 ] && mkdir $3 2>/dev/null && sleep 600; \
                              sleep 0.$(($1 % 3)); echo $1 squared is $(($1 * $1)); echo $1 >> $2";
        json!({"command": ["sh", "-c", SCRIPT, "sh", number.to_string(), ledger.path(), marker]})
    };
    let specs: Vec<Value> = (0..JOBS).map(spec).collect();
    // One request to each node, alternately as an array and as lines.
    let shares = specs.chunks(JOBS / NODES).enumerate();
    let submits = shares.map(|(via, share)| cluster.submit_all(via, share, via % 2 == 1));
    let ids = futures_util::future::join_all(submits).await.concat();
    assert_eq!(ids.iter().collect::<BTreeSet<_>>().len(), JOBS);

    cluster.ended(0, &ids[10]).await;
    eventually("the victim runs a job", seconds(60), async || marker.metadata().map_err(|error| error.to_string()))
        .await;
    cluster.kill(VICTIM).await;
    let jobs = cluster.all_ended(0, &ids).await;
    for job in &jobs {
        assert_eq!(job["state"], "succeeded", "{job}");
    }
    let interrupted = jobs.iter().filter(|job| job["attempts"].as_array().unwrap().len() > 1).count();
    assert!(interrupted > 0, "the killed node ran no jobs");
    assert!(cluster.list(0, 500, "&state=succeeded&node=node-2").await.len() < JOBS, "the killed node ran all jobs");
    cluster.converge().await;
    let debug = cluster.flockwork(&[0], &["debug", "-o", "json"]).await.success();
    assert_eq!(serde_json::from_str::<Value>(&debug).unwrap()["converged"], true, "{debug}");

    for via in cluster.live() {
        assert_eq!(cluster.metric(via, "flockwork_gossip_restarts_total").await, 0.0);
    }

    cluster.restart(&[VICTIM]).await;
    cluster.converge().await;
    let listed = cluster.list(VICTIM, 300, "&state=succeeded").await;
    assert_eq!(listed.keys().collect::<BTreeSet<_>>(), ids.iter().collect(), "the restarted node must list all jobs");
    let outputs = cluster.outputs(VICTIM, &ids).await;
    for (number, output) in outputs.iter().enumerate() {
        assert_eq!(*output, format!("{number} squared is {}\n", number * number));
    }

    // The jobs' own ledger must match the job records.
    let mut runs = vec![0; JOBS];
    for line in std::fs::read_to_string(ledger.path()).unwrap().lines() {
        runs[line.parse::<usize>().unwrap()] += 1;
    }
    for (job, runs) in jobs.iter().zip(runs) {
        let attempts = job["attempts"].as_array().unwrap().len();
        assert!((1..=attempts).contains(&runs), "the job finished {runs} times in {attempts} attempts: {job}");
    }
}
