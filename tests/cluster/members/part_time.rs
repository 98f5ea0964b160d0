//! Tests real nodes with `--part-time`: users keep their work when such nodes vanish or are cut off.

use reqwest::Method;
use serde_json::json;

use crate::cluster::Cluster;
use crate::files::Desk;

/// Starts a part-time node with the label `kind=laptop`.
async fn add_laptop(cluster: &mut Cluster, name: &str) -> usize {
    let laptop = cluster.add(name, None);
    cluster.add_settings(laptop, &["--part-time", "--label", "kind=laptop", "--enable-fault-injection"]);
    cluster.restart(&[laptop]).await;
    cluster.agree().await;
    laptop
}

#[tokio::test]
async fn work_outlasts_part_time_nodes_that_vanish() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::of(1).await;
    let laptops = [add_laptop(&mut cluster, "ada").await, add_laptop(&mut cluster, "bob").await];
    let shown = cluster.flockwork(&[0], &["nodes"]).await.success();
    assert!(shown.contains("PART-TIME") && shown.matches(" yes ").count() == 2, "{shown}");

    let script = "echo printed; echo written > out.txt; echo 42 | flockwork pod result -";
    let options = ["--require", "node=ada", "--cwd", dir.path().to_str().unwrap(), "--out", "out.txt"];
    let submit = [&["submit", "-o", "id"], &options[..], &["--", "sh", "-c", script]].concat();
    let ended = cluster.flockwork(&laptops[1..], &submit).await.success().trim().to_owned();
    assert_eq!(cluster.ended(laptops[1], &ended).await["state"], "succeeded");
    assert_eq!(cluster.output(laptops[1], &ended).await, "printed\n");

    // The job ends only on a laptop that joins later.
    let script = format!("until test -e {}/go; do sleep 0.1; done; echo again", dir.path().display());
    let running = cluster.submit(0, json!({"command": ["sh", "-c", script], "require": {"kind": "laptop"}})).await;
    cluster.runs_on(0, &running).await;
    cluster.kill_all(&laptops).await;
    for laptop in laptops {
        cluster.sees(0, laptop, "down").await;
    }

    let script = format!(
        "flockwork run --on-partition pause -- echo exclusive && flockwork logs {ended} \
         && flockwork fetch {ended} >&2 && cat out.txt"
    );
    assert_eq!(Desk::at(&cluster).shell(&script).await.success(), "exclusive\nprinted\nwritten\n");
    let result = cluster.request(0, Method::GET, &format!("/v1/jobs/{ended}/result")).send().await.unwrap();
    assert_eq!(result.text().await.unwrap(), "42\n");
    cluster.job_where(0, &ended, |job| job["final"] == true).await;
    let (_, summary) = cluster.get(0, "/v1/summary").await;
    let names_a_node = summary["attention"].as_array().unwrap().iter().any(|entry| !entry["node"].is_null());
    assert!(summary["condition"] == "agreed" && !names_a_node, "{summary}");

    std::fs::write(dir.path().join("go"), "").unwrap();
    let third = cluster.add("cy", None);
    cluster.add_settings(third, &["--part-time", "--label", "kind=laptop"]);
    cluster.restart(&[third]).await;
    assert_eq!(cluster.ended(0, &running).await["state"], "succeeded");
    assert_eq!(cluster.output(0, &running).await, "again\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn part_time_node_that_is_cut_off_refuses_jobs_and_delivers_its_files_later() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::with(1, |_| "--enable-fault-injection".to_owned()).await;
    let laptop = add_laptop(&mut cluster, "ada").await;
    let folder = dir.path().to_str().unwrap();
    let script =
        format!("until test -e {folder}/go; do sleep 0.1; done; echo written > out.txt; echo $$ > {folder}/pid");
    let options = ["--require", "node=ada", "--lost-after", "1h", "--cwd", folder, "--out", "out.txt"];
    let submit = [&["submit", "-o", "id"], &options[..], &["--", "sh", "-c", &script]].concat();
    let id = cluster.flockwork(&[0], &submit).await.success().trim().to_owned();
    cluster.runs_on(0, &id).await;

    cluster.cut_off(&[laptop]).await;
    cluster.sees(laptop, 0, "down").await;
    std::fs::write(dir.path().join("go"), "").unwrap();
    let ends = format!("until test -s {folder}/pid && ! test -e /proc/$(cat {folder}/pid); do sleep 0.1; done");
    Desk::at(&cluster).shell(&ends).await.success();
    cluster.wait_for_complaint(laptop, "ada is part-time, and reaches no node that stores jobs").await;
    let (status, refusal) = cluster.post(laptop, &json!({"command": ["true"]})).await;
    assert!(status == 503 && refusal.to_string().contains("ada is part-time"), "{refusal}");
    assert_eq!(cluster.get(laptop, "/v1/jobs").await.0, 503, "an empty list would be wrong");

    cluster.heal().await;
    let job = cluster.ended(0, &id).await;
    assert!(job["state"] == "succeeded" && job["attempts"].as_array().unwrap().len() == 1, "{job}");
    let fetched = Desk::at(&cluster).shell(&format!("flockwork fetch {id} >&2 && cat out.txt")).await;
    assert_eq!(fetched.success(), "written\n");
}
