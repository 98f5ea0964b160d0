//! Tests commands that name tasks before they exist, that cancel many jobs, and that print many results.

use std::path::Path;

use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::compat::slurm::Site;
use crate::harness::admission::{PLACES, admit};

/// Submits an array whose tasks run one at a time, as soon as the file `gate` exists.
async fn gated_array(cluster: &Cluster, gate: &Path, array: Value) -> String {
    let script = "until [ -e $0 ]; do sleep 0.05; done; echo task $1";
    cluster.submit(0, json!({"command": ["sh", "-c", script, gate, "{}"], "array": array, "parallel": 1})).await
}

#[tokio::test]
async fn commands_take_a_task_that_is_not_created_yet() {
    let (cluster, dir) = (Cluster::of(2).await, tempfile::tempdir().unwrap());
    let gate = dir.path().join("gate");
    let id = gated_array(&cluster, &gate, json!({"range": "1-6"})).await;
    let [fourth, fifth, unknown] = [4, 5, 7].map(|number| format!("{id}.{number}"));
    let run = async |arguments: &[&str]| cluster.flockwork(&[1], arguments).await;

    let shown = run(&["job", &fifth]).await.success();
    assert!(shown.contains(&fifth) && shown.contains("waits for its turn in array"), "{shown}");
    assert!(!shown.contains(cluster.job(0, &fifth).await["id"].as_str().unwrap()), "{shown}");
    assert!(run(&["explain", &fifth]).await.success().contains(&fifth));
    assert!(run(&["fetch", &fifth]).await.err.contains(&format!("job {fifth} has left no such files")));
    assert!(run(&["wait", &unknown]).await.err.contains("has no task 7"));
    assert_eq!(run(&["cancel", &fourth]).await.success(), format!("{fourth}  cancelled\n"));
    let next = run(&["submit", "--after", &fifth, "--", "true"]).await.success();
    assert!(run(&["job", next.trim()]).await.success().contains(&format!("waits until {fifth} succeeds")));
    let [waiting, following, following_all] =
        [&["wait", &fifth][..], &["logs", "-f", &fifth], &["logs", "-f", &id]].map(|words| cluster.begin(&[1], words));

    std::fs::write(&gate, "").unwrap();
    assert!(waiting.finish().await.success().starts_with(&format!("{fifth}  succeeded")));
    assert_eq!(following.finish().await.success(), "task 5\n");
    assert_eq!(following_all.finish().await.success(), "task 1\ntask 2\ntask 3\ntask 5\ntask 6\n");
    assert_eq!(cluster.ended(0, next.trim()).await["state"], "succeeded");
    let tasks = &cluster.ended(0, &id).await["tasks"];
    assert_eq!((&tasks["succeeded"], &tasks["cancelled"]), (&json!(5), &json!(1)));
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn number_of_a_task_names_the_job_that_runs_it_with_others() {
    let (cluster, dir) = (Cluster::of(1).await, tempfile::tempdir().unwrap());
    let gate = dir.path().join("gate");
    let id = gated_array(&cluster, &gate, json!({"range": "1-6", "tasks_per_job": 3})).await;
    let fifth = format!("{id}.5");
    let refused = cluster.flockwork(&[0], &["cancel", &fifth]).await;
    assert!(refused.code == Some(4) && refused.err.contains(&format!("name {id}.4 to cancel all")), "{refused:?}");
    let following = cluster.begin(&[0], &["logs", "-f", &fifth]);
    std::fs::write(&gate, "").unwrap();
    assert_eq!(following.finish().await.success(), "task 4\ntask 5\ntask 6\n");
    let refused = cluster.flockwork(&[0], &["retry", &fifth]).await;
    assert!(refused.err.contains("one job runs the tasks 4-6"), "{refused:?}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn scancel_takes_tasks_that_are_not_created_yet() {
    let (cluster, site) = (Cluster::of(1).await, Site::new().await);
    let script = "until [ -e gate ]; do sleep 0.05; done; echo $SLURM_ARRAY_TASK_ID >> ran";
    let number = site.run(&cluster, &[0], &["sbatch", "--parsable", "--array=1-6%1", "--wrap", script]).await.success();
    let number = number.trim();
    site.run(&cluster, &[0], &["scancel", &format!("{number}_2"), &format!("{number}_[4-5]")]).await.success();
    site.write("gate", "");
    cluster.ended(0, &format!("{:015x}", number.parse::<u64>().unwrap())).await;
    assert_eq!(site.read("ran"), "1\n3\n6\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn cancel_of_many_jobs_starts_none_of_them() {
    // Beside other tests, a debug build takes so long for 1,100 jobs that the other node declares it down.
    admit(PLACES);
    let cluster = Cluster::with(2, |_| "--slots 2".to_owned()).await;
    let spec = json!({"command": ["sleep", "1000"], "name": "nap", "cpus": 0});
    let running = cluster.submit_all(0, &vec![spec.clone(); 4], false).await;
    for id in &running {
        cluster.runs_on(0, id).await;
    }
    cluster.submit_all(0, &vec![spec; 1_100], false).await;
    let cancelled = cluster.flockwork(&[1], &["cancel", "--name", "nap", "--yes"]).await.success();
    assert_eq!(cancelled.lines().count(), 1_104);
    cluster.all_ended(0, &running).await;
    // One copy acknowledges a cancel.
    cluster.converge().await;
    let jobs = cluster.list(0, 1_000, "").await;
    assert_eq!((jobs.len(), jobs.values().find(|job| job["state"] != "cancelled")), (1_104, None));
    assert_eq!(jobs.values().filter(|job| job["attempts"] != json!([])).count(), 4);
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn json_array_is_one_document_for_any_number_of_jobs() {
    let cluster = Cluster::of(1).await;
    let documents = async |arguments: &[&str]| -> Vec<Value> {
        let out = cluster.flockwork(&[0], arguments).await.out;
        serde_json::Deserializer::from_str(&out).into_iter().map(Result::unwrap).collect()
    };
    let array = async |arguments: &[&str]| {
        let [Value::Array(elements)] = &documents(arguments).await[..] else { panic!("{arguments:?}") };
        elements.iter().map(|element| element["id"].as_str().unwrap().to_owned()).collect::<Vec<_>>()
    };
    let one = array(&["submit", "--json-array", "--", "true"]).await.remove(0);
    let two = cluster.shell(0, "exit 3").await;
    let both = [one.as_str(), two.as_str()];
    assert_eq!(documents(&["wait", &one, &two, "-o", "json"]).await.len(), 2);
    assert_eq!(array(&["wait", &one, &two, "--json-array"]).await, both);
    assert_eq!(array(&["wait", &one, "--json-array"]).await, both[..1]);
    assert_eq!(array(&["cancel", &one, "ffff0000", &two, "--json-array"]).await, both);
    assert_eq!(array(&["cancel", "--name", "none", "--yes", "--json-array"]).await, [""; 0]);
    assert_eq!(array(&["retry", &one, &two, "--json-array"]).await.len(), 2);
    let files = cluster.submit(0, json!({"command": ["touch", "a", "b"], "files_out": ["a", "b"]})).await;
    cluster.ended(0, &files).await;
    let to = tempfile::tempdir().unwrap();
    let fetched = documents(&["fetch", &files, "--to", to.path().to_str().unwrap(), "--json-array"]).await;
    assert_eq!(fetched, [json!([to.path().join("a"), to.path().join("b")])]);
}
