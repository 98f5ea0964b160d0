//! Tests GPUs and named resources on real nodes. A script takes the place of `nvidia-smi`, so no GPU is needed.

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt;

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::cluster::{Cluster, JOB_TIMEOUT};
use crate::eventually;

const FOUR_GPUS: &str = "for i in 0 1 2 3; do echo \"$i, GPU-0000000$i, NVIDIA H200, 143771 MiB\"; done";

/// Writes `+` and the GPUs of the job to the ledger when the job begins, and `-` when it ends.
const LEDGER_SCRIPT: &str = "echo + $CUDA_VISIBLE_DEVICES >> $1; sleep 0.3; echo - $CUDA_VISIBLE_DEVICES >> $1";

/// Starts a node whose `nvidia-smi` is this shell script.
async fn node_with(nvidia_smi: &str) -> (Cluster, TempDir) {
    let programs = TempDir::new().unwrap();
    let program = programs.path().join("nvidia-smi");
    std::fs::write(&program, format!("#!/bin/sh\n{nvidia_smi}\n")).unwrap();
    std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).unwrap();
    let mut cluster = Cluster::with(1, |_| "--slots 16 --resource license=1".to_owned()).await;
    cluster.leave(0).await;
    let path = format!("{}:{}", programs.path().display(), std::env::var("PATH").unwrap());
    cluster.set_environment(0, "PATH", &path);
    cluster.restart(&[0]).await;
    (cluster, programs)
}

/// Waits until the node reports these free parts of its GPUs. It updates its load about once a second.
async fn wait_for_free_gpus(cluster: &Cluster, expected: [f64; 4]) {
    eventually("the node reports its free GPUs", JOB_TIMEOUT, async || {
        let (_, view) = cluster.get(0, "/v1/nodes").await;
        let gpus = view["nodes"][0]["gpus"].as_array().unwrap();
        let free: Vec<f64> = gpus.iter().map(|gpu| gpu["free"].as_f64().unwrap()).collect();
        if free == expected { Ok(()) } else { Err(format!("{free:?}")) }
    })
    .await;
}

#[tokio::test]
async fn running_jobs_never_share_a_whole_gpu_or_a_license() {
    let (cluster, _programs) = node_with(FOUR_GPUS).await;
    let (gpus, licenses) = (tempfile::NamedTempFile::new().unwrap(), tempfile::NamedTempFile::new().unwrap());
    let needs_gpu = json!({"command": ["sh", "-c", LEDGER_SCRIPT, "sh", gpus.path()], "gpus": 1});
    let needs_license =
        json!({"command": ["sh", "-c", LEDGER_SCRIPT, "sh", licenses.path()], "resources": {"license": 1}});
    let mut ids = cluster.submit_all(0, &vec![needs_gpu; 8], false).await;
    ids.extend(cluster.submit_all(0, &vec![needs_license; 3], false).await);
    for job in cluster.all_ended(0, &ids).await {
        assert_eq!(job["state"], "succeeded", "{job}");
    }
    let most_at_once = |ledger: &tempfile::NamedTempFile| {
        let (mut running, mut most) = (BTreeSet::new(), 0);
        for line in std::fs::read_to_string(ledger.path()).unwrap().lines() {
            let (event, gpus) = line.split_at(1);
            let is_consistent = if event == "+" { running.insert(gpus.to_owned()) } else { running.remove(gpus) };
            assert!(is_consistent, "two jobs had GPU{gpus} at the same time");
            most = most.max(running.len());
        }
        most
    };
    assert!((2..=4).contains(&most_at_once(&gpus)));
    assert_eq!(most_at_once(&licenses), 1);

    let with = cluster
        .flockwork(&[0], &["run", "--gpus", "2", "--", "sh", "-c", "echo $CUDA_VISIBLE_DEVICES $FLOCKWORK_GPUS"]);
    assert_eq!(with.await.success(), "0,1 2\n");
    let show = "echo \"GPUs: ${CUDA_VISIBLE_DEVICES-all}.\"";
    let without = cluster.flockwork(&[0], &["run", "--", "sh", "-c", show]).await;
    assert_eq!(without.success(), "GPUs: .\n", "a job that asked for no GPU sees none");
    let chosen = cluster.flockwork(&[0], &["run", "--env", "CUDA_VISIBLE_DEVICES=3", "--", "sh", "-c", show]).await;
    assert_eq!(chosen.success(), "GPUs: 3.\n");

    eventually("the list of nodes shows that all is free again", JOB_TIMEOUT, async || {
        let nodes = cluster.flockwork(&[0], &["nodes"]).await.success();
        let is_free = nodes.contains("0/4") && nodes.contains("license=0/1") && nodes.contains("gpu.model=h200");
        if is_free { Ok(()) } else { Err(nodes) }
    })
    .await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn parts_of_gpus_are_packed_and_free_again_after_a_crash() {
    let (mut cluster, _programs) = node_with(FOUR_GPUS).await;
    let half = json!({"command": ["sh", "-c", "echo $CUDA_VISIBLE_DEVICES; sleep 300"], "gpus": 0.5, "lost_limit": 0});
    let mut halves = Vec::new();
    for _ in 0..3 {
        let id = cluster.submit(0, half.clone()).await;
        cluster.runs_on(0, &id).await;
        halves.push(id);
    }
    wait_for_free_gpus(&cluster, [0.0, 0.5, 1.0, 1.0]).await;
    let large = cluster.submit(0, json!({"command": ["true"], "gpus": 3})).await;
    let (_, explanation) = cluster.get(0, &format!("/v1/jobs/{large}/explain")).await;
    let reason = "waits for free resources: no node has 3 GPUs that no other job uses";
    // After a while, the reason also names a reservation.
    assert!(explanation["reason"].as_str().unwrap().starts_with(reason), "{explanation}");

    cluster.kill(0).await;
    cluster.restart(&[0]).await;
    assert_eq!(cluster.ended(0, &large).await["state"], "succeeded");
    for job in cluster.all_ended(0, &halves).await {
        assert_eq!(job["state"], "failed", "{job}");
    }
    wait_for_free_gpus(&cluster, [1.0; 4]).await;

    let (status, answer) = cluster.post(0, &json!({"command": ["true"], "gpus": 1.5})).await;
    assert_eq!((status, &answer["error"]["field"]), (422, &Value::from("gpus")), "{answer}");
    let (_, answer) = cluster.post(0, &json!({"command": ["true"], "gpus": 5})).await;
    assert_eq!(answer["warning"], "no live node can run this job: 1 of 1 has 4 GPUs, and the job takes 5");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn node_starts_although_nvidia_smi_hangs() {
    let (cluster, _programs) = node_with("exec sleep 300").await;
    let log = cluster.node(0).log();
    assert!(log.contains("nvidia-smi cannot tell which GPUs this machine has: it has not answered"), "{log}");
    assert_eq!(cluster.flockwork(&[0], &["run", "--", "echo", "hi"]).await.success(), "hi\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn nvidia_smi_gets_another_try() {
    let fails_once = format!("[ -e $0.tried ] || {{ : > $0.tried; exit 9; }}; {FOUR_GPUS}");
    let (cluster, _programs) = node_with(&fails_once).await;
    wait_for_free_gpus(&cluster, [1.0; 4]).await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn top_shows_the_use_of_the_gpus_of_a_job() {
    let busy = "case $1 in *utilization*) for i in 0 1 2 3; do echo \"$i, GPU-$i, 40, 1024\"; done; exit;; esac";
    let (cluster, _programs) = node_with(&format!("{busy}\n{FOUR_GPUS}")).await;
    let id = cluster.submit(0, json!({"command": ["sleep", crate::processes::long_sleep()], "gpus": 2})).await;
    eventually("`top` shows the sums of both GPUs", JOB_TIMEOUT, async || {
        let table = cluster.flockwork(&[0], &["top"]).await.success();
        if table.contains("80% 2.0GiB") { Ok(()) } else { Err(table) }
    })
    .await;
    cluster.cancel(0, &id, "the test is over").await;
    cluster.ended(0, &id).await;
}

/// Four GPUs, of which the last two are large. The file `state` beside the script has their use, and `slow` blocks it.
const CHANGING_GPUS: &str = r#"cd "$(dirname "$0")"; case $1 in
    *utilization*) while [ -e slow ]; do touch asked; sleep 0.2; done; cat state || printf '%s, GPU-x, 0, 0\n' 0 1 2 3;;
    *compute-apps*) ;;
    *) printf '%s, GPU-%s, NVIDIA RTX, %s MiB\n' 0 a 8192 1 b 8192 2 c 24564 3 d 24564;;
esac"#;

#[tokio::test]
#[ignore = ".ci/run"]
async fn jobs_get_no_busy_broken_or_small_gpu_even_while_the_driver_is_slow() {
    let (cluster, programs) = node_with(CHANGING_GPUS).await;
    let script = r#"
        gpu() { flockwork run "$@" -- printenv CUDA_VISIBLE_DEVICES; }
        gpu --gpus 2 --gpu-mem 24G; flockwork submit --gpus 3 --gpu-mem 24G -- true 2>&1 | grep -o '2 GPUs with 24GiB'
        printf '0, GPU-a, 0, 7000\n1, GPU-b, 3, 300\n2, GPU-c, [Unknown Error], 0\n3, GPU-d, 0, 0\n' > new; mv new state
        until flockwork nodes 2>&1 | grep -o 'GPU . of.*'; do sleep 0.2; done
        touch slow; until [ -e asked ]; do sleep 0.2; done
        gpu --gpus 2; rm state slow; gpu --gpus 4
    "#;
    let expected = "2,3\n2 GPUs with 24GiB\nGPU 0 of node-0 is not given out: other processes use it\n\
        GPU 2 of node-0 is not given out: the driver reports an error\n1,3\n0,1,2,3\n";
    let script = format!("cd {}; {script}", programs.path().display());
    assert_eq!(crate::files::Desk::at(&cluster).shell(&script).await.success(), expected);
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn job_gets_an_empty_gpu_before_one_that_another_program_partly_uses() {
    let nvidia_smi = r"case $1 in
        *memory.total*) printf '0, GPU-a, NVIDIA L4, 24564 MiB\n1, GPU-b, NVIDIA L4, 24564 MiB\n';;
        *utilization*) printf '0, GPU-a, 0, 5500\n1, GPU-b, 0, 0\n';;
        esac";
    let (cluster, _programs) = node_with(nvidia_smi).await;
    let script = "for count in 1 2; do flockwork run --gpus $count -- printenv CUDA_VISIBLE_DEVICES; done";
    assert_eq!(crate::files::Desk::at(&cluster).shell(script).await.success(), "1\n0,1\n");
}
