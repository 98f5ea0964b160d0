//! Tests the limit of a queue, and flows, on real nodes. The jobs write a ledger, which decides how many ran at once.

use serde_json::json;

use crate::cluster::Cluster;

const LIMIT: usize = 3;

/// Appends `+` and the name of the node to the ledger when the job begins, and `-` when it ends.
const SCRIPT: &str = "echo + $FLOCKWORK_NODE >> $1; sleep 0.1; echo - $FLOCKWORK_NODE >> $1";

#[tokio::test]
#[ignore = ".ci/run"]
async fn queue_keeps_its_limit_while_its_owner_is_killed_twice() {
    let mut cluster = Cluster::of(5).await;
    let ledger = tempfile::NamedTempFile::new().unwrap();
    let spec = json!({"command": ["sh", "-c", SCRIPT, "sh", ledger.path()], "queue": {"name": "db", "limit": LIMIT}});
    let ids = cluster.submit_all(0, &vec![spec; 200], false).await;
    for ended in [20, 80] {
        cluster.ended(cluster.live()[0], &ids[ended]).await;
        let (_, place) = cluster.get(cluster.live()[0], &format!("/v1/jobs/{}/where", ids[0])).await;
        let owner = cluster.place_of(&place["owner"]["name"]);
        let line = format!("killed {}\n", place["owner"]["name"].as_str().unwrap());
        let mut appender = std::fs::File::options().append(true).open(ledger.path()).unwrap();
        std::io::Write::write_all(&mut appender, line.as_bytes()).unwrap();
        cluster.kill(owner).await;
        cluster.sees(cluster.live()[0], owner, "down").await;
    }
    let via = cluster.live()[0];
    let listed = cluster.flockwork(&[via], &["queue", "ls"]).await.success();
    assert!(listed.contains("db") && listed.contains("LIMIT"), "{listed}");
    for job in cluster.all_ended(via, &ids).await {
        assert_eq!(job["state"], "succeeded", "{job}");
    }
    let (mut running, mut killed, mut most) = (Vec::new(), Vec::new(), 0);
    let lines = std::fs::read_to_string(ledger.path()).unwrap();
    for line in lines.lines() {
        match line.split_once(' ').unwrap() {
            ("+", node) => running.push(node),
            ("-", node) => {
                running.remove(running.iter().position(|other| *other == node).unwrap());
            }
            // The jobs of a killed node end with it, without a line of their own.
            (_, node) => killed.push(node),
        }
        most = most.max(running.iter().filter(|node| !killed.contains(node)).count());
    }
    assert!((2..=LIMIT).contains(&most), "{most} jobs ran at the same time");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn retry_of_a_flow_runs_the_failed_step_and_its_successors() {
    let cluster = Cluster::of(3).await;
    let (flag, ledger) = (tempfile::NamedTempFile::new().unwrap(), tempfile::NamedTempFile::new().unwrap());
    let files = format!("L={} F={}", ledger.path().display(), flag.path().display());
    let steps = [
        ("extract", "echo extract >> $L", ""),
        ("train", "echo train >> $L; [ ! -e $F ]", "after = [\"extract\"]"),
        ("check", "echo check >> $L", "after = [\"extract\"]"),
        ("report", "echo report >> $L", "after = [\"train\", \"check\"]"),
    ];
    let steps = steps.map(|(name, run, after)| format!("[steps.{name}]\nrun = '{files}; {run}'\n{after}\n"));
    let flow = tempfile::Builder::new().suffix(".toml").tempfile().unwrap();
    std::fs::write(flow.path(), steps.concat()).unwrap();
    let ids = cluster.flockwork(&[0], &["submit", "-f", flow.path().to_str().unwrap()]).await.success();
    let ids: Vec<String> = ids.lines().map(str::to_owned).collect();
    let ended = cluster.all_ended(1, &ids).await;
    let skipped = ended.iter().find(|job| job["name"] == "report").unwrap();
    assert_eq!((&skipped["state"], &skipped["skipped"]), (&json!("cancelled"), &json!(true)), "{skipped}");
    assert_eq!(cluster.flockwork(&[2], &["wait", skipped["id"].as_str().unwrap()]).await.code, Some(1));

    drop(flag);
    std::fs::write(ledger.path(), "").unwrap();
    // Any job of the flow names it.
    let again = cluster.flockwork(&[2], &["retry", "--flow", &ids[0]]).await.success();
    let again: Vec<String> = again.lines().map(str::to_owned).collect();
    for job in cluster.all_ended(0, &again).await {
        assert_eq!(job["state"], "succeeded", "{job}");
    }
    assert_eq!(std::fs::read_to_string(ledger.path()).unwrap(), "train\nreport\n");
}

#[tokio::test]
async fn reason_names_the_pause_of_a_queue_and_then_its_set_limit() {
    // One of four nodes has no copy of the queue's settings.
    let cluster = Cluster::of(4).await;
    let check_reason = async |id: &str, expected: &str| {
        for (via, path) in (0..4).flat_map(|via| [(via, ""), (via, "/wait?timeout=0"), (via, "/explain")]) {
            let (_, answer) = cluster.get(via, &format!("/v1/jobs/{id}{path}")).await;
            assert!(answer["reason"].as_str().is_some_and(|reason| reason.contains(expected)), "{path}: {answer}");
        }
    };
    cluster.flockwork(&[0], &["queue", "pause", "db"]).await.success();
    cluster.flockwork(&[0], &["queue", "set", "db", "--limit", "2"]).await.success();
    let spec = json!({"command": ["sleep", "600"], "queue": {"name": "db"}});
    let ids = cluster.submit_all(0, &vec![spec.clone(); 2], false).await;
    check_reason(&ids[0], "paused until `flockwork queue resume db`").await;

    cluster.flockwork(&[0], &["queue", "resume", "db"]).await.success();
    for id in &ids {
        cluster.runs_on(0, id).await;
    }
    check_reason(&cluster.submit(0, spec).await, "runs 2 jobs at once").await;
}
