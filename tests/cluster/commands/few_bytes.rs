//! Tests that a small question moves few bytes, and that many small questions share a request.

use reqwest::Method;
use serde_json::json;

use super::round_trips::reads_of;
use crate::cluster::Cluster;
use crate::files::Desk;
use crate::harness::hosts::{Hosts, SEED};
use crate::processes::long_sleep;

const RECEIVED: &str = "received() { awk '/eth0/ { print $2 }' /proc/net/dev; }";

/// Runs a script on a laptop, which is logged in to a node on another host, and returns the printed numbers.
async fn numbers_on_laptop(script: &str) -> Option<Vec<u64>> {
    let mut hosts = Hosts::connect(2)?;
    hosts.start(0, &format!("flockwork node --listen {SEED} --http 0.0.0.0:7070")).await;
    let login = hosts.run(0, "flockwork token create laptop --role submit").await.success();
    let printed = hosts.run(1, &format!("set -e; {} >&2; {RECEIVED}; {script}", login.trim())).await.success();
    Some(printed.lines().map(|line| line.parse().unwrap()).collect())
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn tail_of_a_long_output_moves_few_bytes() {
    let script = "flockwork submit --wait -- sh -c 'head -c 3M /dev/urandom | base64; echo 7' >&2
        for follow in '' -f; do before=$(received); flockwork logs $follow --tail 1 last; echo $(($(received) - before)); done";
    let Some(numbers) = numbers_on_laptop(script).await else { return };
    assert!(matches!(numbers[..], [7, 0..100_000, 7, 0..200_000]), "{numbers:?}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn output_travels_compressed() {
    let script = "flockwork run -- sh -c 'yes a line of text | head -c 3M' | wc -c; received";
    let Some(numbers) = numbers_on_laptop(script).await else { return };
    assert!(numbers[0] == 3 << 20 && numbers[1] < 300_000, "{numbers:?}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn compressed_line_arrives_while_its_job_runs() {
    let cluster = Cluster::of(1).await;
    let script = format!("echo ready; sleep {}", long_sleep());
    let id = cluster.submit(0, json!({"command": ["sh", "-c", script]})).await;
    let request = cluster.request(0, Method::GET, &format!("/v1/jobs/{id}/logs?follow=true"));
    let request = request.header("Accept", "application/x-ndjson").header("Accept-Encoding", "zstd");
    let mut response = request.send().await.unwrap();
    let mut decoder = zstd::stream::write::Decoder::new(Vec::new()).unwrap();
    while !String::from_utf8_lossy(decoder.get_ref()).contains("ready") {
        std::io::Write::write_all(&mut decoder, &response.chunk().await.unwrap().unwrap()).unwrap();
        std::io::Write::flush(&mut decoder).unwrap();
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn tail_is_right_if_its_lines_are_longer_than_the_first_guess() {
    let cluster = Cluster::of(1).await;
    let script = "echo early >&2; sleep 0.1; for n in 1 2 3 4; do printf '%0100000d\\n' $n; done";
    let id = cluster.submit(0, json!({"command": ["sh", "-c", script]})).await;
    cluster.ended(0, &id).await;
    let line = |number: u32| format!("{}{number}\n", "0".repeat(99_999));
    for (tail, lines) in [("0", 5..5), ("1", 4..5), ("3", 2..5), ("9", 1..5)] {
        for options in [&[][..], &["-f"]] {
            let logs = cluster.flockwork(&[0], &[&["logs", &id, "--tail", tail], options].concat()).await;
            assert_eq!(logs.err, if tail == "9" { "early\n" } else { "" });
            assert!(logs.success() == lines.clone().map(line).collect::<String>(), "{tail} {options:?}");
        }
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn followed_tail_has_all_output_of_a_later_attempt() {
    let cluster = Cluster::of(1).await;
    let script = r#"flockwork submit --retries 1 -- sh -c '[ $FLOCKWORK_ATTEMPT = 1 ] || exec seq 200000
            seq 100000; while [ ! -e "$0" ]; do sleep 0.1; done; false' "$PWD/go" >&2
        until flockwork logs last --tail 1 | grep -qx 100000; do sleep 0.1; done
        flockwork logs last -f --tail 1 | { read -r first; echo $first; touch go; cksum; }
        seq 200000 | cksum"#;
    let printed = Desk::at(&cluster).shell(script).await.success();
    assert!(matches!(printed.lines().collect::<Vec<_>>()[..], ["100000", got, all] if got == all), "{printed}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn small_files_of_an_array_come_with_one_request() {
    let cluster = Cluster::of(1).await;
    let script = "case {} in 2) seq 10000;; 3) ;; *) echo {};; esac > {}.out";
    let spec = json!({"command": ["sh", "-c", script], "array": {"range": "1-6"}, "files_out": ["{}.out"]});
    let id = cluster.submit(0, spec).await;
    cluster.ended(0, &id).await;
    let to = tempfile::tempdir().unwrap();
    cluster.flockwork(&[0], &["fetch", &id, "--to", to.path().to_str().unwrap()]).await.success();
    let read = |number: u32| std::fs::read_to_string(to.path().join(format!("{number}.out"))).unwrap();
    assert_eq!([1, 3, 4, 5, 6].map(read), ["1\n", "", "4\n", "5\n", "6\n"]);
    assert_eq!(read(2).lines().count(), 10_000);
    assert_eq!(reads_of(&cluster, "/v1/file-lists").await, 1);
    assert_eq!(reads_of(&cluster, "/v1/jobs/{id}/files").await, 0);
    assert_eq!(reads_of(&cluster, "/v1/jobs/{id}/files/{path}").await, 1, "only task 2 has a large file");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn parallel_reads_short_outputs_without_a_request_for_each() {
    let cluster = Cluster::of(1).await;
    let command = "echo {}; test {} != 3";
    let ended = cluster.flockwork(&[0], &["parallel", "-k", command, ":::", "1", "2", "3", "4", "5", "6"]).await;
    assert_eq!((ended.code, ended.out.as_str()), (Some(1), "1\n2\n3\n4\n5\n6\n"), "{ended:?}");
    assert_eq!(reads_of(&cluster, "/v1/jobs/{id}/logs").await, 1, "only task 3 has failed");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn blocks_that_are_submitted_together_keep_their_order_and_have_slots_of_their_own() {
    let cluster = Cluster::of(1).await;
    let script = "seq 200000 | flockwork parallel -k -j4 --pipe --block 100k 'mkdir {%} && cat && rmdir {%}' > copy
        seq 200000 | cmp - copy";
    Desk::at(&cluster).shell(script).await.success();
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn last_line_says_that_no_node_has_the_directory() {
    let cluster = Cluster::of(1).await;
    for (cwd, expected) in [("/no/such/directory", true), ("/", false)] {
        let id = cluster.submit(0, json!({"command": ["true"], "cwd": cwd, "cwd_optional": true})).await;
        let request = cluster.request(0, Method::GET, &format!("/v1/jobs/{id}/logs?follow=true"));
        let request = request.header("Accept", "application/x-ndjson").header("Flockwork-With-Job", "1");
        let last = request.header("Flockwork-Check-Cwd", "true").send().await.unwrap().text().await.unwrap();
        assert_eq!(last.contains(r#""cwd_on_no_node":true"#), expected, "{last}");
    }
}
