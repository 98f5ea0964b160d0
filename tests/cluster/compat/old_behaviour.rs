//! Tests that scripts for earlier versions get their results, unchanged or with one more option.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use tempfile::NamedTempFile;

use crate::cluster::Cluster;

fn file_with(text: &str) -> (NamedTempFile, String) {
    let file = NamedTempFile::new().unwrap();
    std::fs::write(&file, text).unwrap();
    let path = file.path().display().to_string();
    (file, path)
}

/// Runs a command that must succeed, and returns the lines of its output.
async fn lines_of(cluster: &Cluster, arguments: &[&str]) -> Vec<String> {
    cluster.flockwork(&[0], arguments).await.success().lines().map(str::to_owned).collect()
}

#[tokio::test]
async fn job_per_line_with_a_key_finds_the_jobs_of_its_lines() {
    let cluster = Cluster::of(1).await;
    let (_file, lines) = file_with("a\nb\nc\n");
    // The job of the second line exists. The first job has expired, and the third line is new.
    let old = cluster.submit(0, json!({"command": ["echo", "b"], "name": "say 2", "key": "K/2"})).await;
    let submit = ["submit", "-a", &lines, "--job-per-line", "--key", "K", "--name", "say {#}", "--wait", "--", "echo"];
    let ids = lines_of(&cluster, &submit).await;
    assert_eq!((ids.len(), &ids[1]), (3, &old));
    assert_eq!(lines_of(&cluster, &submit).await, ids);
    assert_eq!(cluster.list(0, 10, "").await.len(), 3);

    // Without the option, the key names an array.
    let other = ["submit", "-a", &lines, "--key", "K", "--", "true"];
    let array = lines_of(&cluster, &other).await;
    assert_eq!(cluster.job(0, &array[0]).await["spec"]["array"]["lines"], json!(["a", "b", "c"]));
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn job_per_line_prints_each_id_and_fills_the_input() {
    let cluster = Cluster::of(1).await;
    let ((_lines, lines), (_input, input)) = (file_with("a\nb\n"), file_with("line {#} is {}"));
    let submit = ["submit", "-a", &lines, "--job-per-line", "--wait"];
    let ids = lines_of(&cluster, &[&submit[..], &["--stdin", &input, "--", "cat"]].concat()).await;
    assert_eq!(cluster.outputs(0, &ids).await, ["line 1 is a", "line 2 is b"]);
    for option in [["--parallel", "1"], ["--halt", "now,fail=1"], ["--every", "1h"], ["--stdin", "{}"]] {
        let refused = cluster.flockwork(&[0], &[&submit[..], &option, &["--", "cat"]].concat()).await;
        assert!(refused.code == Some(2) && refused.err.contains(option[0]), "{refused:?}");
    }
    assert_eq!(cluster.list(0, 10, "").await.len(), 2);
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn job_with_own_dir_does_not_start_in_the_current_directory() {
    let cluster = Cluster::of(1).await;
    assert!(lines_of(&cluster, &["run", "--", "ls", "-A"]).await.contains(&"Cargo.toml".to_owned()));
    assert_eq!(lines_of(&cluster, &["run", "--own-dir", "--", "ls", "-A"]).await, [""; 0]);
    for option in [["--cwd", "/"], ["--image", "debian"]] {
        let refused = cluster.flockwork(&[0], &["run", "--own-dir", option[0], option[1], "--", "ls"]).await;
        assert!(refused.code == Some(2) && refused.err.contains(option[0]), "{refused:?}");
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn ps_finds_tasks_of_all_arrays_by_name() {
    let cluster = Cluster::of(1).await;
    let mut arrays = Vec::new();
    for lines in [["a?", "ab"], ["b", "a?"]] {
        arrays.push(cluster.submit(0, json!({"command": ["true"], "name": "n-{}", "array": {"lines": lines}})).await);
        cluster.ended(0, &arrays[arrays.len() - 1]).await;
    }
    let found = async |options: &[&str]| -> Vec<Value> {
        let tasks = lines_of(&cluster, &[&["ps", "--tasks", "-o", "jsonl", "--name", "n-a?"], options].concat()).await;
        let tasks = tasks.iter().map(|task| serde_json::from_str::<Value>(task).unwrap());
        tasks.map(|task| json!([task["array"], task["number"]])).collect()
    };
    let all = [json!([arrays[1], 2]), json!([arrays[0], 1]), json!([arrays[0], 2])];
    assert_eq!(found(&[]).await, all);
    assert_eq!(found(&["--exact"]).await, all[..2]);
    assert_eq!(found(&["-n", "2"]).await, all[..2]);
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn cancel_prints_whole_jobs_and_selects_an_exact_name() {
    let cluster = Cluster::of(1).await;
    let mut ids = Vec::new();
    for name in ["a*", "ab", "ac"] {
        ids.push(cluster.submit(0, json!({"command": ["true"], "name": name, "delay": "1h"})).await);
    }
    assert_eq!(lines_of(&cluster, &["cancel", "--name", "a*", "--exact", "--yes", "-o", "id"]).await, ids[..1]);
    let cancelled = cluster.flockwork(&[0], &["cancel", "-o", "json", &ids[1], &"0".repeat(32), &ids[2]]).await;
    assert_eq!(cancelled.code, Some(3), "{cancelled:?}");
    let jobs = serde_json::Deserializer::from_str(&cancelled.out).into_iter::<Value>().map(Result::unwrap);
    let jobs: Vec<Value> = jobs.map(|job| json!([job["spec"]["name"], job["state"]])).collect();
    assert_eq!(jobs, [json!(["ab", "cancelled"]), json!(["ac", "cancelled"])]);
    let retried = lines_of(&cluster, &["retry", "--state", "cancelled", "--name", "a*", "--exact"]).await;
    assert_eq!((retried.len(), &cluster.job(0, &retried[0]).await["retry_of"]), (1, &json!(ids[0])));
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn job_of_an_administrator_gets_12_000_arguments_and_1_200_variables() {
    let cluster = Cluster::of(2).await;
    let command = [&["sh", "-c", "echo $# $V1199", "sh"], &["a"; 12_000][..]].concat();
    let env: BTreeMap<_, _> = (0..1_200).map(|number| (format!("V{number}"), number.to_string())).collect();
    let id = cluster.submit(0, json!({"command": command, "env": env, "durability": "all"})).await;
    assert_eq!(cluster.ended(1, &id).await["state"], "succeeded");
    assert_eq!(cluster.output(1, &id).await, "12000 1199\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn key_of_an_array_from_a_file_covers_the_options_for_arrays() {
    let cluster = Cluster::of(1).await;
    let json = r#"{"name": "1", "command": ["true"], "array": {"range": "1-4"}}"#;
    let flow = "[steps.1]\ncommand = ['true']\narray = { range = '1-4' }";
    for (format, text) in [("json", json), ("flow", flow)] {
        let (_file, path) = file_with(text);
        let submit = async |key: &str, parallel: &str| {
            let options = ["--parallel", parallel, "--halt", "now,fail=1", "--tasks-per-job", "2"];
            cluster.flockwork(&[0], &[&["submit", "-f", &path, "--key", key], &options[..]].concat()).await
        };
        let (old, new) = (format!("{format} without"), format!("{format} with"));
        let mut spec: Value = serde_json::from_str(json).unwrap();
        spec["key"] = json!(format!("{old}/1"));
        cluster.submit(0, spec.clone()).await;
        assert_eq!(submit(&old, "2").await.code, Some(4));
        spec["key"] = json!(format!("{new}/1"));
        (spec["parallel"], spec["halt"], spec["array"]["tasks_per_job"]) = (json!(2), json!("now,fail=1"), json!(2));
        assert_eq!(cluster.submit(0, spec).await, submit(&new, "2").await.success().trim());
        assert_eq!(submit(&new, "3").await.code, Some(4));
        assert_eq!(cluster.job(0, submit(format, "2").await.success().trim()).await["spec"]["parallel"], 2);
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn key_finds_the_array_of_a_list_without_its_byte_order_mark() {
    let cluster = Cluster::of(1).await;
    let (_file, path) = file_with("\u{feff}a\r\nb\r\n");
    for (queue, options) in [(Value::Null, &[][..]), (json!({"name": "db"}), &["--queue", "db"])] {
        let submit = async |key: &str| {
            lines_of(&cluster, &[&["submit", "-a", &path, "--key", key], options, &["--", "echo"]].concat()).await
        };
        let spec = json!({"command": ["echo", "{}"], "array": {"lines": ["a", "b"]}, "key": "known", "queue": queue});
        assert_eq!([cluster.submit(0, spec).await], *submit("known").await);
        assert_eq!(cluster.job(0, &submit("new").await[0]).await["spec"]["array"]["lines"], json!(["a", "b"]));
    }
}
