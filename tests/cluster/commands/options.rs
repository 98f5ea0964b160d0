//! Tests that options have their effect on real nodes, or are refused at once.

use std::collections::BTreeMap;
use std::path::Path;

use reqwest::Method;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::cluster::{Cluster, send_request, text};

/// Runs a command whose first arguments are the words of `options`.
async fn flockwork(cluster: &Cluster, options: &str, rest: &[&str]) -> crate::program::CommandResult {
    cluster.flockwork(&[0], &options.split(' ').chain(rest.iter().copied()).collect::<Vec<_>>()).await
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn tasks_get_their_own_directories_and_literal_braces() {
    let (cluster, dir) = (Cluster::of(1).await, TempDir::new().unwrap());
    let top = dir.path().canonicalize().unwrap().display().to_string();
    for name in ["s1", "s2", "all{}"] {
        std::fs::create_dir(dir.path().join(name)).unwrap();
    }
    std::fs::write(dir.path().join("list"), format!("{top}/s2\n{top}/s1/\n")).unwrap();
    for (options, output) in [
        (format!("--array 1-2 --cwd {top}/s{{}} pwd"), format!("{top}/s1\n{top}/s2\n")),
        (format!("-a {top}/list --cwd {{}} pwd"), format!("{top}/s2\n{top}/s1\n")),
        (format!("--array 1 --cwd {top}/all{{}} pwd"), format!("{top}/all{{}}\n")),
        (format!("--array 1 --tasks-per-job 2 --cwd {top}/all{{}} pwd"), format!("{top}/all{{}}\n")),
        ("--array 3 -e A{}={braces} printenv A3".to_owned(), "{}\n".to_owned()),
        ("--array 3-4 --tasks-per-job 2 echo {} {braces}".to_owned(), "3 {}\n4 {}\n".to_owned()),
    ] {
        flockwork(&cluster, &format!("submit --wait {options}"), &[]).await.success();
        assert_eq!(flockwork(&cluster, "logs last", &[]).await.success(), output, "{options}");
    }
    let refused = flockwork(&cluster, "submit --array 1-2 --tasks-per-job 2 --cwd s{} pwd", &[]).await;
    assert!(refused.code == Some(4) && refused.err.contains("cwd"), "{refused:?}");
}

/// Writes a list of 24 lines that needs three arrays, and returns the option that names it.
pub fn long_list(dir: &Path) -> String {
    std::fs::write(dir.join("list"), format!("{}\n", "x".repeat(100_000)).repeat(24)).unwrap();
    format!("--arg-file={}/list", dir.display())
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn parallel_and_last_cover_all_arrays_of_a_list() {
    let (cluster, dir) = (Cluster::with(1, |_| "--slots 8".to_owned()).await, TempDir::new().unwrap());
    // A task fails if another one runs at the same time.
    let script = format!("flock --nonblock {}/lock sleep 0.05 && echo {{#}}", dir.path().display());
    let options = format!("submit {} --key k --parallel 1 sh -c", long_list(dir.path()));
    let ids = flockwork(&cluster, &options, &[&script]).await.success();
    assert_eq!(ids.lines().count(), 3);
    assert_eq!(flockwork(&cluster, "wait -o id last", &[]).await.success(), ids);
    let numbers: String = (1..=24).map(|number| format!("{number}\n")).collect();
    assert_eq!(flockwork(&cluster, "logs last", &[]).await.success(), numbers);
    assert_eq!(flockwork(&cluster, "logs last.2 last.11 last.24", &[]).await.success(), "2\n11\n24\n");
    assert_eq!(flockwork(&cluster, &options, &[&script]).await.success(), ids);
    let after = flockwork(&cluster, "submit --dry-run --after last true", &[]).await.success();
    assert!(ids.lines().all(|id| after.contains(id)), "{after}");
    assert!(flockwork(&cluster, "job -o json last", &[]).await.err.contains("only the last array"));
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn halt_and_cancel_start_no_task_of_a_later_array() {
    let (cluster, dir) = (Cluster::of(1).await, TempDir::new().unwrap());
    let list = long_list(dir.path());
    let halted = flockwork(&cluster, &format!("submit {list} --wait --halt now,fail=1 false"), &[]).await;
    assert_eq!(halted.code, Some(1), "{halted:?}");
    let cancelled = flockwork(&cluster, &format!("submit {list} --parallel 1 sh -c"), &["sleep 600"]).await.success();
    flockwork(&cluster, "cancel last", &[]).await.success();
    for (ids, first_state) in [(halted.out, "failed"), (cancelled, "cancelled")] {
        let ids: Vec<String> = ids.lines().map(str::to_owned).collect();
        let states: Vec<String> = cluster.all_ended(0, &ids).await.iter().map(|job| text(&job["state"])).collect();
        assert_eq!(states, [first_state, "cancelled", "cancelled"]);
        for later in &ids[1..] {
            assert_eq!(cluster.get(0, &format!("/v1/jobs?array={later}")).await.1["jobs"], json!([]));
        }
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn job_cannot_wait_for_the_success_or_failure_of_a_schedule() {
    let cluster = Cluster::of(1).await;
    let schedule = cluster.submit(0, json!({"command": ["false"], "schedule": {"every": "1day"}})).await;
    for option in ["--after ID", "--after ID:failed", "--files-from in=ID"] {
        let refused = flockwork(&cluster, &format!("submit {} true", option.replace("ID", &schedule)), &[]).await;
        assert!(refused.code == Some(4) && refused.err.contains("is a schedule"), "{refused:?}");
        assert!(refused.err.contains("CMD || HANDLER"), "{refused:?}");
    }
    let last = cluster.submit(0, json!({"command": ["true"], "after": [format!("{schedule}:any")]})).await;
    cluster.cancel(0, &schedule, "enough").await;
    assert_eq!(cluster.ended(0, &last).await["state"], "succeeded");
}

async fn store(cluster: &Cluster, via: usize, content: &str) -> Value {
    let request = cluster.request(via, Method::POST, "/v1/files").header("content-type", "application/octet-stream");
    let (_, stored) = send_request(request.body(content.to_owned())).await;
    json!({"id": text(&stored["id"]), "size": stored["size"]})
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn unknown_input_file_is_refused_unless_an_absent_node_may_have_it() {
    let mut cluster = Cluster::of(4).await;
    let spec = |file: &Value| json!({"command": ["cat", "f"], "files_in": {"f": file}});
    let stored = store(&cluster, 0, "text").await;
    for via in 0..4 {
        cluster.submit(via, spec(&stored)).await;
    }
    let unknown = spec(&json!({"id": "3f2a9c0417be5d6880aa10c2fe49b7d1", "size": 4}));
    let (status, answer) = cluster.post(1, &unknown).await;
    assert_eq!((status, &answer["error"]["field"]), (422, &json!("files_in")), "{answer}");
    let (status, answer) = cluster.post(1, &json!([unknown, spec(&stored)])).await;
    assert!(status == 207 && answer["jobs"][0]["error"].is_object() && answer["jobs"][1]["id"].is_string(), "{answer}");
    cluster.kill(3).await;
    cluster.sees(0, 3, "down").await;
    let (status, answer) = cluster.post(0, &unknown).await;
    assert!(answer["id"].is_string(), "{status}: {answer}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn spec_with_too_many_input_files_is_refused() {
    let cluster = Cluster::of(1).await;
    let file = store(&cluster, 0, "text").await;
    let files: BTreeMap<String, &Value> = (0..10_000).map(|number| (number.to_string(), &file)).collect();
    // On a busy machine, so large a directory takes longer than `acknowledge_within`.
    let post = async |path: &str, body: Value| {
        let request = cluster.request(0, Method::POST, path).header("Flockwork-Wait", "60");
        let (status, answer) = send_request(request.json(&body)).await;
        assert_eq!(status, 201, "{answer}");
        answer
    };
    let dir = post("/v1/directories", json!({"files": files})).await;
    let spec = |copies: usize| {
        let entry = |number| (format!("{number}/"), json!({"id": text(&dir["id"]), "size": dir["size"]}));
        json!({"command": ["true"], "delay": "1day", "files_in": (0..copies).map(entry).collect::<BTreeMap<_, _>>()})
    };
    post("/v1/jobs", spec(199)).await;
    let (status, answer) = cluster.post(0, &spec(200)).await;
    assert!(status == 422 && text(&answer["error"]["message"]).contains("2000200 files"), "{answer}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn rate_alone_keeps_the_limit_of_a_queue() {
    let cluster = Cluster::of(1).await;
    for (options, limit, rate) in
        [("--rate 4/1s", 100_000, "4/1s"), ("--limit 2 --rate 5/1s", 2, "5/1s"), ("--rate 6/1s", 2, "6/1s")]
    {
        flockwork(&cluster, &format!("queue set q {options}"), &[]).await.success();
        let (_, listed) = cluster.get(0, "/v1/queues").await;
        assert_eq!((&listed["queues"][0]["limit"], &listed["queues"][0]["rate"]), (&json!(limit), &json!(rate)));
    }
    assert_eq!(flockwork(&cluster, "queue set q", &[]).await.code, Some(2));
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn settings_and_schedules_are_no_waiting_jobs_in_metrics() {
    let cluster = Cluster::of(1).await;
    flockwork(&cluster, "queue set q --limit 2", &[]).await.success();
    flockwork(&cluster, "submit --every 1day true", &[]).await.success();
    flockwork(&cluster, "submit --require a=b true", &[]).await.success();
    crate::eventually("only the job waits", crate::cluster::JOB_TIMEOUT, async || {
        let count = async |role: &str| cluster.metric(0, &format!("flockwork_jobs{{role=\"{role}\"}}")).await;
        let counts = [count("open").await, count("waiting").await, count("impossible").await];
        if counts == [3.0, 1.0, 1.0] { Ok(()) } else { Err(format!("{counts:?}")) }
    })
    .await;
}
