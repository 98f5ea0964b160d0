//! Tests that each command says what it lacks after nodes have vanished with all copies of some jobs.

use std::time::Duration;

use axum::http::{Method, Uri};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::net::TcpListener;

use crate::cluster::{Cluster, http_client, text};

/// Kills three of five nodes. They have all copies of about a tenth of the records.
async fn lose_guests(cluster: &mut Cluster) {
    cluster.converge().await;
    // Between two kills, the other nodes would make new copies.
    for guest in 2..5 {
        cluster.freeze(guest);
    }
    cluster.kill_all(&[2, 3, 4]).await;
    for guest in 2..5 {
        cluster.sees(0, guest, "down").await;
    }
    cluster.agree().await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn lists_status_and_forget_tell_of_the_jobs_of_vanished_nodes() {
    let mut cluster = Cluster::of(5).await;
    cluster.submit_all(0, &vec![json!({"command": ["true"], "delay": "1h", "name": "old"}); 200], false).await;
    lose_guests(&mut cluster).await;

    let listed = cluster.flockwork(&[0], &["ps", "--all", "-o", "id"]).await;
    assert!(listed.out.lines().count() < 200 && listed.err.contains("the list is incomplete"), "{listed:?}");
    assert_eq!(cluster.get(0, "/v1/jobs").await.1["partial"], true);
    for by_name in [
        &["rm", "old"][..],
        &["wait", "old"],
        &["fetch", "old"],
        &["results", "old"],
        &["logs", "old"],
        &["update", "old", "--ttl", "30days"],
        &["submit", "--after", "old", "--", "true"],
        &["submit", "--files-from", "in=old", "--", "true"],
    ] {
        let refused = cluster.flockwork(&[0], by_name).await;
        assert!(refused.code == Some(5) && refused.err.contains("may have this name too"), "{refused:?}");
    }
    let status = cluster.flockwork(&[0], &["status"]).await.success();
    for part in ["split: ", "% of the jobs", "may be more jobs", "only if you know", "forget node-2 node-3 node-4"] {
        assert!(status.contains(part), "{part} is missing in:\n{status}");
    }
    let each = cluster.flockwork(&[0], &["run", "--each-node", "--", "true"]).await;
    assert!(each.code == Some(1) && each.err.contains("node-3 (down)"), "{each:?}");

    for (wrong, code) in [("node-1", 4), ("unknown", 3)] {
        assert_eq!(cluster.flockwork(&[0], &["forget", "node-2", wrong]).await.code, Some(code));
    }
    for command in [&["forget", "node-2", "node-3"][..], &["forget", "node-4"]] {
        let forgotten = cluster.flockwork(&[0], command).await;
        assert!(forgotten.code == Some(0) && forgotten.err.contains("They are lost"), "{forgotten:?}");
    }
    cluster.agree().await;
    assert_eq!(cluster.get(0, "/v1/jobs").await.1["partial"], false);
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn fetch_copies_the_files_that_are_left_and_names_the_others() {
    let mut cluster = Cluster::of(5).await;
    let mut array = String::new();
    // The record of the array must outlast the guests.
    for _ in 0..30 {
        let script = "head -c 3000 /dev/urandom >o";
        let submit = ["submit", "-o", "json", "--array", "1-100", "--own-dir", "--out", "o", "--", "sh", "-c", script];
        let job: Value = serde_json::from_str(&cluster.flockwork(&[0], &submit).await.success()).unwrap();
        array = text(&job["id"]);
        let replicas = job["receipt"]["replicas"].to_string();
        if (0..2).any(|node| replicas.contains(&cluster.node(node).id)) {
            break;
        }
        cluster.cancel(0, &array, "only the guests store it").await;
    }
    cluster.flockwork(&[0], &["wait", &array]).await.success();
    lose_guests(&mut cluster).await;

    let to = TempDir::new().unwrap();
    // The command first waits a minute, in which the nodes could restart.
    let fetching = cluster.begin(&[0], &["fetch", &array, "--to", to.path().to_str().unwrap()]);
    let fetched = fetching.finish_within(Duration::from_mins(3)).await;
    let copied = (1..=100).filter(|task| to.path().join(format!("{task}/o")).exists()).count();
    assert!(copied > 0 && fetched.code != Some(0), "{fetched:?}");
    assert_eq!(copied + fetched.err.matches("not copied: ").count(), 100, "{fetched:?}");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn lost_results_are_named_with_the_retry_that_makes_them_again() {
    let mut cluster = Cluster::with(2, |_| "--replicas 1 --slots 4".to_owned()).await;
    let sweep = async |cluster: &Cluster, round: u32| {
        let script = format!("echo {{}}0{round} >r.json");
        let options = "submit -o id --array 1-24 --own-dir --out r.json --cache --wait -- sh -c";
        cluster.flockwork(&[0], &options.split(' ').chain([script.as_str()]).collect::<Vec<_>>()).await
    };
    // The record of the array must outlast node 1.
    let mut round = 0;
    let array = loop {
        let array = sweep(&cluster, round).await.success().trim().to_owned();
        if cluster.get(0, &format!("/v1/jobs/{array}/where")).await.1["owner"]["name"] == "node-0" {
            break array;
        }
        round += 1;
        assert!(round < 30, "node 0 owns no array");
    };
    cluster.kill(1).await;
    cluster.sees(0, 1, "down").await;
    let before = cluster.begin(&[0], &["results", &array]).finish_within(Duration::from_mins(3)).await;
    cluster.flockwork(&[0], &["forget", "node-1"]).await.success();
    cluster.agree().await;
    let after = cluster.flockwork(&[0], &["results", &array]).await;
    for table in [&before, &after] {
        let values = table.out.lines().filter(|row| row.ends_with(&format!("0{round}"))).count();
        assert_eq!(values + table.err.matches("not read: ").count(), 24, "{table:?}");
    }

    let retry_in = |err: &str| err.split('`').find(|part| part.starts_with("flockwork retry ")).expect(err).to_owned();
    let (retry, dir) = (retry_in(&after.err), TempDir::new().unwrap());
    let (words, to) = (retry.split(' ').skip(1).chain(["--wait"]).collect::<Vec<_>>(), dir.path().to_str().unwrap());
    let all = cluster.flockwork(&[0], &["fetch", &array, "--to", to]).await;
    let one = cluster.flockwork(&[0], &["fetch", words[1], "--to", to]).await;
    for failed in [&before, &after, &all, &one] {
        assert!(failed.code != Some(0) && failed.err.contains("are down or forgotten"), "{failed:?}");
    }
    assert_eq!(retry_in(&all.err), retry);

    cluster.flockwork(&[0], &words).await.success();
    cluster.flockwork(&[0], &["results", &array]).await.success();
    sweep(&cluster, round).await.success();
}

/// Returns the address of a proxy for node 0, in whose lists of tasks no node has answered for task 2.
async fn start_proxy_without_second_task(cluster: &Cluster) -> String {
    let base = cluster.node(0).url("");
    let http = http_client().build().unwrap();
    let router = axum::Router::new().fallback(move |method: Method, uri: Uri| {
        let request = http.request(method, format!("{base}{uri}"));
        async move {
            let response = request.send().await.unwrap();
            let status = response.status();
            let mut body = response.bytes().await.unwrap().to_vec();
            if uri.query().is_some_and(|query| query.contains("array=")) {
                let mut page: Value = serde_json::from_slice(&body).unwrap();
                page["jobs"].as_array_mut().unwrap().retain(|task| task["number"] != 2);
                page["partial"] = json!(true);
                page["missing"] = json!(["b0b0b0b0"]);
                body = page.to_string().into_bytes();
            }
            (status, body)
        }
    });
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move { axum::serve(listener, router).await });
    address
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn fetch_copies_the_tasks_of_an_incomplete_list_and_names_the_others() {
    let cluster = Cluster::of(1).await;
    let submit = ["submit", "-o", "id", "--array", "1-3", "--own-dir", "--out", "o", "--", "sh", "-c", "echo {} >o"];
    let submitted = cluster.flockwork(&[0], &submit).await.success();
    let array = submitted.trim();
    cluster.flockwork(&[0], &["wait", array]).await.success();

    let proxy = start_proxy_without_second_task(&cluster).await;
    let to = TempDir::new().unwrap();
    let fetched =
        cluster.flockwork(&[0], &["--addr", &proxy, "fetch", array, "--to", to.path().to_str().unwrap()]).await;
    assert_eq!(fetched.code, Some(5), "{fetched:?}");
    assert!(fetched.err.contains(&format!("not copied: the files of {array:.12}.2\n")), "{fetched:?}");
    assert_eq!(["1/o", "2/o", "3/o"].map(|file| to.path().join(file).exists()), [true, false, true]);
}
