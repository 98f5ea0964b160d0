//! Tests of job output: its order, its storage, and what is reported if some of it is lost.

use flockwork_io::crash_points::CrashPoint;
use reqwest::Method;
use serde_json::json;

use crate::cluster::Cluster;
use crate::faults::disks::TinyDisk;
use crate::{eventually, seconds};

#[tokio::test]
async fn short_output_is_in_order_on_every_node_and_leaves_no_file() {
    let mut cluster = Cluster::with(3, |place| format!("--slots 8 --label place={place}")).await;
    let clock = tempfile::NamedTempFile::new().unwrap();
    let script =
        "for n in 1 3 5; do date +%s%3N >>$0; echo $n; sleep 0.05; echo $((n + 1)) >&2; sleep 0.05; done; sleep 1";
    let id = cluster.submit(0, json!({"command": ["sh", "-c", script, clock.path()], "require": {"place": "2"}})).await;
    assert_eq!(cluster.ended(0, &id).await["state"], "succeeded");
    let logs = cluster.node(2).data_dir().join("pods").join(&id);
    eventually("its files are removed", seconds(20), async || {
        if logs.exists() { Err(logs.display().to_string()) } else { Ok(()) }
    })
    .await;
    let read = async |cluster: &Cluster, via| {
        let asked = cluster.request(via, Method::GET, &format!("/v1/jobs/{id}/logs")).send().await;
        asked.unwrap().text().await.unwrap()
    };
    for via in [0, 1, 2] {
        assert_eq!(read(&cluster, via).await, "1\n2\n3\n4\n5\n6\n");
    }
    cluster.converge().await;
    let times = async |cluster: &Cluster| {
        let lines = cluster.flockwork(&[0], &["logs", "-t", "--stream", "stdout", &id]).await.success();
        let lines = lines.lines().map(|line| line.split_once(' ').unwrap());
        let (times, texts): (Vec<_>, Vec<&str>) =
            lines.map(|(time, text)| (time.parse::<jiff::Timestamp>().unwrap(), text)).unzip();
        assert_eq!(texts, ["1", "3", "5"]);
        times
    };
    let written = times(&cluster).await;
    // A busy node reads a line late, so its distance to the next one proves nothing. The job's own clock does.
    let before: Vec<i64> = std::fs::read_to_string(clock.path()).unwrap().lines().flat_map(str::parse).collect();
    for (at, time) in written.iter().map(|time| time.as_millisecond()).enumerate() {
        let is_before_next = before.get(at + 1).is_none_or(|next| time < *next);
        assert!(time + 1 >= before[at] && is_before_next, "{written:?}, and by the job's clock {before:?}");
    }
    let since = ["logs", "--since", &written[1].to_string(), &id];
    assert_eq!(cluster.flockwork(&[1], &since).await.success(), "3\n5\n");
    cluster.kill(2).await;
    cluster.sees(0, 2, "down").await;
    assert_eq!(read(&cluster, 0).await, "1\n2\n3\n4\n5\n6\n");
    assert_eq!(times(&cluster).await, written);
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn logs_says_why_a_job_did_not_start() {
    let cluster = Cluster::of(1).await;
    let id = cluster.submit(0, json!({"command": ["no-such-program"]})).await;
    for arguments in [&["logs", "-f", &id][..], &["logs", &id]] {
        let logs = cluster.flockwork(&[0], arguments).await;
        assert!(logs.out.is_empty() && logs.err.contains("no-such-program"), "{}", logs.err);
        assert_eq!(logs.err.matches("did not start").count(), 1, "{}", logs.err);
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn output_lost_to_a_full_disk_is_reported_as_an_error() {
    let mut cluster = Cluster::of(1).await;
    let Some(_disk) = TinyDisk::of_node(&mut cluster, 0, "8m").await else { return };
    let run = cluster.flockwork(&[0], &["run", "--", "sh", "-c", "yes | head -c 12000000"]).await;
    assert_eq!(run.code, Some(125), "{}", run.err);
    let missing = 12_000_000 - run.out.len();
    assert!(missing > 4_000_000, "{missing}");
    let message = format!("{missing} of 12000000 bytes of stdout of attempt 1 are missing");
    assert!(run.err.contains(&message), "{message}: {}", run.err);
    assert!(run.err.contains("bytes of output are lost"), "{}", run.err);

    let (_, jobs) = cluster.get(0, "/v1/jobs").await;
    let id = jobs["jobs"][0]["id"].as_str().unwrap();
    let logs = cluster.flockwork(&[0], &["logs", id]).await;
    assert!(logs.code == Some(1) && logs.out == run.out && logs.err.contains(&message), "{}", logs.err);
    cluster.leave(0).await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn output_of_an_attempt_that_is_lost_before_it_reports_its_start_is_reported_as_missing() {
    let mut cluster = Cluster::with(3, |place| format!("--label place={place}")).await;
    cluster.leave(2).await;
    cluster.restart_with_crash_at(2, CrashPoint::Spawn).await;
    cluster.sees(0, 2, "alive").await;
    let id = cluster.submit(0, json!({"command": ["echo", "hi"], "require": {"place": "2"}})).await;
    cluster.wait_for_crash(2).await;
    cluster.restart(&[2]).await;
    assert_eq!(cluster.ended(0, &id).await["state"], "succeeded");

    let lost = cluster.flockwork(&[0], &["logs", "--attempt", "1", &id]).await;
    assert!(lost.err.contains("stdout of attempt 1 may be missing"), "{}", lost.err);
    assert_eq!(cluster.flockwork(&[0], &["logs", &id]).await.success(), "hi\n");
}
