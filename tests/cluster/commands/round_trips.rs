//! Tests that commands need few requests and connections, because each costs a distant client time.

use reqwest::Method;
use serde_json::json;

use crate::cluster::Cluster;
use crate::harness::hosts::{Hosts, SEED};
use crate::processes::long_sleep;

pub(super) async fn reads_of(cluster: &Cluster, route: &str) -> u32 {
    let metrics = cluster.request(0, Method::GET, "/metrics").send().await.unwrap().text().await.unwrap();
    let name = format!("flockwork_http_requests_total{{method=\"GET\",route=\"{route}\",status=\"200\"}} ");
    metrics.lines().find_map(|line| line.strip_prefix(&name)).map_or(0, |count| count.parse().unwrap())
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn run_learns_of_its_success_with_the_output() {
    let cluster = Cluster::of(1).await;
    assert_eq!(cluster.flockwork(&[0], &["run", "echo", "hi"]).await.success(), "hi\n");
    assert_eq!(reads_of(&cluster, "/v1/jobs/{id}/logs").await, 1);
    assert_eq!(reads_of(&cluster, "/v1/jobs/{id}/wait").await, 0);
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn short_outputs_come_together_and_look_as_they_do_alone() {
    let cluster = Cluster::of(1).await;
    let script = "case {} in 2) seq 40000;; 3) ;; *) echo a{}; echo e{} >&2; printf b{};; esac; test {} != 4";
    let id = cluster.submit(0, json!({"command": ["sh", "-c", script], "array": {"range": "1-5"}})).await;
    cluster.ended(0, &id).await;
    let tagged = cluster.flockwork(&[0], &["logs", &id, "--tag", "--stream", "stdout", "-n", "1"]).await;
    assert_eq!(tagged.err, "");
    assert_eq!(tagged.success(), "1\tb1\n2\t40000\n4\tb4\n5\tb5\n");
    assert_eq!(reads_of(&cluster, "/v1/jobs/{id}/logs").await, 1, "only task 2 has a long output");

    for options in [&["-f"][..], &["-t"], &["-o", "jsonl"], &["--attempt", "all", "--stream", "stderr"]] {
        let logs = async |job: &str| cluster.flockwork(&[0], &[&["logs", job], options].concat()).await;
        let mut alone = (String::new(), String::new());
        for number in 1..=5 {
            let task = logs(&format!("{id}.{number}")).await;
            alone.0 += &task.err;
            alone.1 += &task.success().replace('\n', "");
        }
        let together = logs(&id).await;
        // The harness adds a missing last line end.
        assert!((together.err.clone(), together.success().replace('\n', "")) == alone, "{options:?}");
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn output_of_an_unfinished_array_is_called_partial() {
    let cluster = Cluster::of(1).await;
    let script = format!("test {{}} = 1 || sleep {}; echo {{}}", long_sleep());
    let id = cluster.submit(0, json!({"command": ["sh", "-c", script], "array": {"range": "1-2"}})).await;
    cluster.job_where(0, &id, |array| array["tasks"]["succeeded"] == 1).await;
    cluster.runs_on(0, &format!("{id}.2")).await;
    let logs = cluster.flockwork(&[0], &["logs", &id]).await;
    assert!(logs.err.contains("the output is partial"), "{logs:?}");
    assert_eq!(logs.success(), "1\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn laptop_sends_a_known_folder_over_one_connection_and_lists_travel_compressed() {
    let Some(mut hosts) = Hosts::connect(2) else { return };
    hosts.start(0, &format!("flockwork node --listen {SEED} --http 0.0.0.0:7070")).await;
    let login = hosts.run(0, "flockwork token create laptop --role submit").await.success();
    let script = format!(
        "set -e; {} >&2; mkdir in; for i in $(seq -f %0200g 500); do echo 1 > in/$i; done
        flockwork run --in in --out out -- cp -r in out; flockwork fetch last >&2; diff -r in out >&2
        awk '/eth0/ {{ print $2 + $10 }}' /proc/net/dev
        opened() {{ awk '/^Tcp: [0-9]/ {{ print $6 }}' /proc/net/snmp; }}
        before=$(opened); flockwork submit --in in -- true >&2; echo $(($(opened) - before))",
        login.trim()
    );
    let printed = hosts.run(1, &script).await.success();
    let (bytes, connections) = printed.trim().split_once('\n').unwrap();
    assert!(bytes.parse::<u32>().unwrap() < 150_000, "each raw list has 130,000 bytes: {printed}");
    assert_eq!(connections, "1");
}
