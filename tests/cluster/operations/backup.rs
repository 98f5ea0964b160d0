//! Tests that `export` and `import` carry the unfinished work of a lost cluster into a new one.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};

use flockwork_model::export::{Entry, Reader, Writer};
use reqwest::Method;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::cluster::{Cluster, send_request};
use crate::program::{CommandResult, Running, program};
use crate::{eventually, seconds};

/// A directory that outlives the clusters. Jobs write a ledger there, and wait for its file `gate`.
struct Place(TempDir);

impl Place {
    fn new() -> Self {
        Self(TempDir::new().unwrap())
    }

    fn path(&self, name: &str) -> String {
        self.0.path().join(name).to_str().unwrap().to_owned()
    }

    /// Submits a script that can call `gate` and `log TEXT`, and returns the id.
    async fn submit(&self, cluster: &Cluster, options: &str, script: &str) -> String {
        let (gate, ledger) = (self.path("gate"), self.path("ledger"));
        let script = format!(
            "gate() {{ until [ -e {gate} ]; do sleep 0.1; done; }}; log() {{ echo \"$@\" >>{ledger}; }}; set -e; {script}"
        );
        let arguments = ["submit"].into_iter().chain(options.split_whitespace()).chain(["--", "sh", "-c", &script]);
        cluster.flockwork(&[0], &arguments.collect::<Vec<_>>()).await.success().trim().to_owned()
    }

    fn open_gate(&self) {
        fs::write(self.path("gate"), "").unwrap();
    }

    fn ledger(&self) -> Vec<String> {
        let text = fs::read_to_string(self.path("ledger")).unwrap_or_default();
        let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
        lines.sort();
        lines
    }

    async fn run(&self, cluster: &Cluster, command: &str) -> CommandResult {
        cluster.flockwork(&[0], &[command, &self.path("backup"), "-o", "json"]).await
    }

    async fn summary(&self, cluster: &Cluster, command: &str) -> Value {
        serde_json::from_str(&self.run(cluster, command).await.success()).unwrap()
    }
}

fn counts(jobs: u32, schedules: u32, queue_settings: u32, ended_jobs: u32) -> Value {
    json!({"jobs": jobs, "schedules": schedules, "queue_settings": queue_settings, "ended_jobs": ended_jobs})
}

async fn until(cluster: &Cluster, job: &str, is_right: impl Fn(&Value) -> bool) {
    eventually("the job reaches its state", seconds(90), async || {
        let (_, job) = cluster.get(0, &format!("/v1/jobs/{job}")).await;
        if is_right(&job) { Ok(()) } else { Err(job.to_string()) }
    })
    .await;
}

async fn listed(cluster: &Cluster) -> Vec<String> {
    cluster.flockwork(&[0], &["ps", "--all", "-o", "id"]).await.success().lines().map(str::to_owned).collect()
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn after_the_loss_of_all_nodes_each_unfinished_job_runs_once_and_each_schedule_exists_once() {
    let (place, mut old) = (Place::new(), Cluster::of(3).await);
    let done = place.submit(&old, "--own-dir --out model", "log done; echo weights >model").await;
    let unneeded = place.submit(&old, "", "log unneeded").await;
    let resume = format!(
        "test -e $FLOCKWORK_CHECKPOINT_FILE || {{ echo step7 | {} pod checkpoint -; sleep 1000; }}; \
         gate; log resumed $(cat $FLOCKWORK_CHECKPOINT_FILE)",
        env!("CARGO_BIN_EXE_flockwork")
    );
    let running = place.submit(&old, "--lost-limit 0 --key nightly", &resume).await;
    let task = "test {} -le 3 || gate; log task {}; echo {} >part{}; test {} != 2";
    let array = place.submit(&old, "--own-dir --array 1-6 --parallel 2 --out part*", task).await;
    let parts = json!({"command": ["sh", "-c", format!("echo parts $(cat a/*) >>{}", place.path("ledger"))],
        "after": [format!("{array}:any")], "files_from": {"a": array}});
    let collector = old.submit(0, parts).await;
    let follower =
        place.submit(&old, &format!("--after {running} --files-from m={done}"), "log got $(cat m/model)").await;
    let handler = place.submit(&old, &format!("--after {running} --after {done}:failed"), "log rollback").await;
    fs::create_dir_all(place.path("data/empty")).unwrap();
    let large: Vec<u8> = (0..9_000_000u32).map(|at| (at % 251) as u8).collect();
    fs::write(place.path("data/large"), &large).unwrap();
    symlink("large", place.path("data/link")).unwrap();
    old.flockwork(&[0], &["queue", "set", "db", "--limit", "3", "--rate", "50/1s"]).await.success();
    old.flockwork(&[0], &["queue", "pause", "db"]).await.success();
    let check = format!("test -d data/empty -a -L data/link; cmp data/link {}; log queued", place.path("data/large"));
    let queued = place.submit(&old, &format!("--queue db --in {}", place.path("data")), &check).await;
    let schedule = place.submit(&old, "--every 24h", "gate; log run").await;
    let run = old.flockwork(&[0], &["trigger", &schedule]).await.success().trim().to_owned();
    let paused = place.submit(&old, "--cron @yearly", "log paused").await;
    old.flockwork(&[0], &["pause", &paused]).await.success();
    old.all_ended(0, &[done.clone(), unneeded]).await;
    until(&old, &running, |job| !job["checkpoint"].is_null()).await;
    until(&old, &array, |job| job["tasks"]["succeeded"] == 2 && job["tasks"]["failed"] == 1).await;
    let next_runs = old.get(0, &format!("/v1/jobs/{schedule}")).await.1["next_runs"].clone();

    let all = counts(6, 2, 2, 4);
    assert_eq!(place.summary(&old, "export").await["exported"], all);
    assert_eq!(fs::metadata(place.path("backup")).unwrap().permissions().mode() & 0o777, 0o600);
    old.kill_all(&[0, 1, 2]).await;
    drop(old);

    let new = Cluster::of(2).await;
    assert_eq!(place.summary(&new, "import").await["imported"], all);
    let again = place.summary(&new, "import").await;
    assert_eq!((&again["imported"], &again["existed"]), (&counts(0, 0, 0, 0), &all));
    place.open_gate();
    let ended = new.all_ended(0, &[running, array, collector, follower, handler, run]).await;
    let states: Vec<&Value> = ended.iter().map(|job| &job["state"]).collect();
    assert_eq!(states, ["succeeded", "failed", "succeeded", "succeeded", "cancelled", "succeeded"], "{ended:?}");
    assert_eq!(new.get(0, &format!("/v1/jobs/{queued}")).await.1["state"], "pending", "its queue is paused");
    new.flockwork(&[0], &["queue", "resume", "db"]).await.success();
    assert_eq!(new.ended(0, &queued).await["state"], "succeeded");

    assert_eq!(place.summary(&new, "import").await["imported"], counts(0, 0, 0, 0));
    let queue = new.get(0, "/v1/queues").await.1["queues"][0].clone();
    assert_eq!((&queue["limit"], &queue["rate"]), (&json!(3), &json!("50/1s")), "the pause has not returned");
    assert_eq!(listed(&new).await.len(), 9);
    assert!(next_runs.is_array());
    assert_eq!(new.get(0, &format!("/v1/jobs/{schedule}")).await.1["next_runs"], next_runs);
    assert_eq!(new.get(0, &format!("/v1/jobs/{paused}")).await.1["paused"], true);
    let once = "done|got weights|parts 1 2 3 4 5 6|queued|resumed step7|run|task 1|task 2|task 3|task 4|task 5|task 6|unneeded";
    assert_eq!(place.ledger().join("|"), once);
}

#[tokio::test]
async fn job_of_a_person_keeps_its_submitter_and_needs_its_secrets() {
    let (place, old) = (Place::new(), Cluster::of(1).await);
    let set_secret = async |cluster: &Cluster, name| {
        let request = cluster.request(0, Method::POST, "/v1/secrets").json(&json!({"name": name, "value": "hunter2"}));
        assert_eq!(request.send().await.unwrap().status(), 204);
    };
    set_secret(&old, "DB").await;
    set_secret(&old, "KEY").await;
    let token = old.flockwork(&[0], &["token", "create", "alice", "--role", "submit", "-o", "id"]).await.success();
    let as_alice = async |arguments: &[&str]| {
        let mut command = program(place.0.path());
        command.env("FLOCKWORK_TOKEN", token.trim());
        Running::start(command, arguments).finish().await
    };
    let job =
        as_alice(&["submit", "--delay", "24h", "--secret", "DB", "--secret", "KEY", "--", "true"]).await.success();
    place.submit(&old, "--delay 24h", "true").await;
    place.summary(&old, "export").await;
    let file = fs::read(place.path("backup")).unwrap();
    assert!(!String::from_utf8_lossy(&file).contains("hunter2"));
    for command in ["export", "import"] {
        let refused = as_alice(&[command, &place.path("backup")]).await;
        assert!(refused.code == Some(4) && refused.err.contains("needs the role admin"), "{refused:?}");
    }
    drop(old);

    let new = Cluster::of(1).await;
    let refused = place.run(&new, "import").await;
    assert!(refused.code == Some(4) && refused.err.contains("lacks: DB, KEY"), "{refused:?}");
    assert_eq!(listed(&new).await, [""; 0]);
    set_secret(&new, "DB").await;
    set_secret(&new, "KEY").await;
    for _ in 0..2 {
        place.summary(&new, "import").await;
    }
    let spec = new.get(0, &format!("/v1/jobs/{}", job.trim())).await.1["spec"].clone();
    assert_eq!((&spec["submitted_by"], &spec["user"]), (&json!("alice"), &json!("isolated")));
    assert_eq!(new.flockwork(&[0], &["token", "ls", "-o", "id"]).await.success(), "alice\n");
    new.flockwork(&[0], &["token", "revoke", "alice"]).await.success();
    assert_eq!(new.ended(0, job.trim()).await["state"], "cancelled");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn unusable_file_changes_nothing_and_other_files_are_not_replaced() {
    let (place, old) = (Place::new(), Cluster::of(1).await);
    place.submit(&old, "--delay 24h", "true").await;
    place.summary(&old, "export").await;
    drop(old);
    let (whole, new) = (fs::read(place.path("backup")).unwrap(), Cluster::of(1).await);
    let changed = whole.windows(4).position(|bytes| bytes == b"true").unwrap();
    for (content, message) in [
        (whole[..whole.len() - 1].to_vec(), "is truncated"),
        ([&whole[..changed], b"fals", &whole[changed + 4..]].concat(), "is damaged"),
        (b"flockwork export 2\n".to_vec(), "has format 2"),
        (b"my thesis".to_vec(), "is no file of `flockwork export`"),
    ] {
        fs::write(place.path("backup"), content).unwrap();
        let refused = place.run(&new, "import").await;
        assert!(refused.code == Some(2) && refused.err.contains(message), "{refused:?}");
    }
    assert_eq!(listed(&new).await, [""; 0]);
    assert_eq!(place.run(&new, "export").await.code, Some(2));
    assert_eq!(fs::read_to_string(place.path("backup")).unwrap(), "my thesis");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn export_warns_of_one_absent_node_and_fails_without_most_copies() {
    let (place, mut cluster) = (Place::new(), Cluster::of(3).await);
    place.submit(&cluster, "--delay 24h --durability all", "true").await;
    cluster.kill(2).await;
    cluster.sees(0, 2, "down").await;
    cluster.agree().await;
    let summary = place.summary(&cluster, "export").await;
    assert!(summary["warnings"][0].as_str().unwrap().contains("node-2") && summary["gaps"] == json!([]), "{summary}");
    let earlier = fs::read(place.path("backup")).unwrap();

    cluster.kill(1).await;
    cluster.sees(0, 1, "down").await;
    let failed = place.run(&cluster, "export").await;
    assert!(failed.code == Some(5) && failed.err.contains("node-1, node-2"), "{failed:?}");
    assert_eq!((fs::read(place.path("backup")).unwrap(), fs::read_dir(&place.0).unwrap().count()), (earlier, 1));
    let partial = cluster.flockwork(&[0], &["export", &place.path("backup"), "--partial"]).await;
    assert_eq!((partial.code, partial.out.as_str()), (Some(1), "exported 1 unfinished job\n"));
    let checked = cluster.flockwork(&[0], &["import", &place.path("backup"), "--dry-run"]).await;
    assert!(checked.err.contains("the export is partial"), "{checked:?}");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn drained_node_exports() {
    let place = Place::new();
    let cluster = Cluster::of(2).await;
    place.submit(&cluster, "--delay 24h", "true").await;
    cluster.flockwork(&[0], &["drain", "--self"]).await.success();
    assert_eq!(place.summary(&cluster, "export").await["exported"]["jobs"], 1);
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn refused_job_keeps_out_only_the_jobs_that_wait_for_it() {
    let (place, old) = (Place::new(), Cluster::of(1).await);
    let first = place.submit(&old, "--delay 24h --key nightly", "true").await;
    let second = place.submit(&old, &format!("--after {first}:any"), "true").await;
    let other = place.submit(&old, "--delay 24h", "true").await;
    place.summary(&old, "export").await;
    drop(old);
    let new = Cluster::of(1).await;
    let own = place.submit(&new, "--delay 24h --key nightly", "false").await;
    let imported = place.run(&new, "import").await;
    assert!(imported.code == Some(1) && imported.err.contains("the key was used"), "{imported:?}");
    assert!(imported.out.contains(&first) && imported.out.contains(&second), "{imported:?}");
    assert_eq!(listed(&new).await, [own, other]);
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn array_of_an_interrupted_import_waits_for_the_next_import() {
    let (place, mut old) = (Place::new(), Cluster::of(1).await);
    let array = place.submit(&old, "--array 1-2", "test {} = 1 || gate; log {}").await;
    until(&old, &array, |job| job["tasks"]["succeeded"] == 1).await;
    place.summary(&old, "export").await;
    old.kill(0).await;
    drop(old);

    // This is the first request of an import.
    let (mut reader, (mut writer, mut body)) = (Reader::default(), Writer::begin());
    reader.handle_bytes(&fs::read(place.path("backup")).unwrap());
    while let Some((_, entry)) = reader.poll_entry().unwrap() {
        if let Entry::Job(mut job) = entry
            && job.record.has_tasks()
        {
            job.await_tasks();
            body.extend(writer.write(&Entry::Job(job)));
        }
    }
    body.extend(writer.finish());
    let new = Cluster::of(1).await;
    place.open_gate();
    let request = new.request(0, Method::POST, "/v1/import").header("content-type", "application/octet-stream");
    assert_eq!(send_request(request.body(body)).await.0, 201);
    assert!(new.flockwork(&[0], &["explain", &array]).await.success().contains("flockwork import"));
    assert_eq!(new.get(0, &format!("/v1/jobs?array={array}")).await.1["jobs"], json!([]));
    assert_eq!(place.summary(&new, "import").await["imported"], counts(1, 0, 0, 1));
    assert_eq!(new.ended(0, &array).await["state"], "succeeded");
    assert_eq!(place.ledger(), ["1", "2"]);
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn flows_continue_with_the_steps_that_had_not_ended() {
    let (place, mut old) = (Place::new(), Cluster::of(1).await);
    let (gate, ledger) = (place.path("gate"), place.path("ledger"));
    let step = |script: &str| json!({"command": ["sh", "-c", script], "files_out": ["out"]});
    let steps = json!([
        {"name": "a", "spec": step(&format!("echo a >>{ledger}; echo data >out"))},
        {"name": "b", "spec": step(&format!("until [ -e {gate} ]; do sleep 0.1; done; echo b >>{ledger}")), "after": ["a"]},
        {"name": "c", "spec": step(&format!("cat a/out >>{ledger}")), "after": ["a", "b"], "files_from": {"a": "a"}},
        {"name": "undo", "spec": step(&format!("echo undo >>{ledger}")), "after": ["b:failed"]},
    ]);
    let flow = old.submit(0, json!({"steps": steps})).await;
    let schedule = old.submit(0, json!({"steps": steps, "schedule": {"every": "24h"}})).await;
    let run = old.flockwork(&[0], &["trigger", &schedule]).await.success().trim().to_owned();
    let last = place.submit(&old, &format!("--after {flow}"), "log last").await;
    eventually("both flows run their second step", seconds(90), async || {
        let ended = old.get(0, "/v1/jobs?state=succeeded").await.1;
        if ended["jobs"].as_array().unwrap().len() == 2 { Ok(()) } else { Err(ended.to_string()) }
    })
    .await;
    assert_eq!(place.summary(&old, "export").await["exported"], counts(7, 1, 0, 2));
    old.kill(0).await;
    drop(old);

    let new = Cluster::of(2).await;
    assert_eq!(place.summary(&new, "import").await["imported"], counts(7, 1, 0, 2));
    assert_eq!(place.summary(&new, "import").await["imported"], counts(0, 0, 0, 0));
    place.open_gate();
    for job in new.all_ended(0, &[flow, run, last]).await {
        assert_eq!(job["state"], "succeeded", "{job}");
    }
    assert_eq!(place.ledger(), ["a", "a", "b", "b", "data", "data", "last"]);
}
