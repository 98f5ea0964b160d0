//! Tests that the result of a job has only files that the job has finished.

use serde_json::json;

use crate::cluster::Cluster;
use crate::files::Desk;

/// Saves a whole model, and begins to write two files. From a checkpoint, it writes a third one.
const TRAIN: &str = r#"
    mkdir out; [ ! -e "$FLOCKWORK_CHECKPOINT_FILE" ] || { echo last > out/last; exit; }
    save() { echo 1 | flockwork pod checkpoint -; }
    idle() { flockwork pod progress 0.5; while :; do sleep 0.1; done; }
    echo whole > out/best; save; echo newer > out/best; echo part > out/part
"#;

async fn train(cluster: &Cluster, then: &str, retries: u32) -> String {
    let spec = json!({"command": ["sh", "-c", format!("{TRAIN}{then}")], "files_out": ["out"], "stop_grace": "5s",
        "retries": retries, "lost_limit": retries});
    cluster.submit(0, spec).await
}

async fn idle_training(cluster: &Cluster, first: &str, retries: u32) -> String {
    let id = train(cluster, &format!("{first}; idle"), retries).await;
    cluster.job_where(0, &id, |job| job["progress"].is_object()).await;
    id
}

/// Returns the contents of the files, and the warnings.
async fn fetch(cluster: &Cluster, id: &str, options: &str) -> (String, String) {
    let code = u8::from(cluster.ended(0, id).await["state"] != "succeeded" && options.is_empty());
    let script =
        format!("code=0; flockwork fetch {id} {options} >&2 || code=$?; test $code = {code}; echo $(cat out/*)");
    let result = Desk::at(cluster).shell(&script).await;
    let warnings = result.err.clone();
    (result.success().trim().to_owned(), warnings)
}

#[tokio::test]
async fn failed_attempt_hands_on_the_files_of_its_checkpoint() {
    let cluster = Cluster::of(1).await;
    let (retried, failed) = (train(&cluster, "exit 1", 1).await, train(&cluster, "exit 1", 0).await);
    let (files, warnings) = fetch(&cluster, &retried, "").await;
    assert_eq!(files, "whole last");
    assert!(warnings.contains("`--attempt 1` copies its last version of `out/best`, `out/part`"), "{warnings}");
    assert_eq!(fetch(&cluster, &retried, "--attempt 1").await.0, "newer part");
    assert_eq!(fetch(&cluster, &failed, "").await.0, "newer part");
    let resumed = cluster.flockwork(&[0], &["retry", &failed, "--resume", "-o", "id"]).await.success();
    assert_eq!(fetch(&cluster, resumed.trim(), "").await.0, "whole last");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn files_that_a_crash_has_cut_replace_no_saved_ones() {
    let mut cluster = Cluster::of(1).await;
    let (continued, lost) = (idle_training(&cluster, ":", 1).await, idle_training(&cluster, ":", 0).await);
    cluster.kill(0).await;
    cluster.restart(&[0]).await;
    for id in [&continued, &lost] {
        cluster.job_where(0, id, |job| job["attempts"][0]["remark"].is_string()).await;
    }
    assert_eq!(fetch(&cluster, &continued, "").await.0, "whole last");
    let (files, warnings) = fetch(&cluster, &lost, "").await;
    assert_eq!(files, "whole part");
    assert!(warnings.contains("may not have finished `out/part`") && !warnings.contains("replaced"), "{warnings}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn stopped_attempt_hands_on_later_files_only_if_it_ends_in_order() {
    let cluster = Cluster::with(1, |_| "--slots 8".to_owned()).await;
    let requeued = train(&cluster, "flockwork pod requeue; idle", 0).await;
    assert_eq!(fetch(&cluster, &requeued, "").await.0, "newer last part");
    let mut jobs = Vec::new();
    for (handler, expected) in [
        ("-", "whole last"),
        ("exit 0", "newer last part"),
        ("save; exit 1", "newer last part"),
        ("save", "whole last part"),
    ] {
        jobs.push((idle_training(&cluster, &format!("trap '{handler}' TERM"), 0).await, handler, expected));
    }
    cluster.flockwork(&[0], &["drain", "node-0", "--now", "--no-wait"]).await.success();
    cluster.flockwork(&[0], &["undrain", "node-0"]).await.success();
    for (id, handler, expected) in jobs {
        assert_eq!(fetch(&cluster, &id, "").await.0, expected, "{handler}");
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn unchanged_input_is_an_output_only_of_a_success() {
    let script = "echo 7 > r.json
        flockwork submit --wait --array 0-2 --in r.json --out r.json -- sh -c '[ {} != 2 ] || echo 8 > r.json; exit {}' >&2 || :
        flockwork results last | cut -d, -f5";
    assert_eq!(Desk::at(&Cluster::of(1).await).shell(script).await.success(), "result\n7\n\n8\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn waiting_command_names_left_files_before_the_array_ends() {
    let script = "flockwork submit --own-dir --array 0,600 -- sh -c 'touch made; sleep {}' >&2
        flockwork wait last > said 2>&1 &
        until grep -qs fetch said; do sleep 0.1; done
        flockwork cancel last >&2; wait; grep -c '[.]0: 1 file .* stays on its node' said";
    assert_eq!(Desk::at(&Cluster::of(1).await).shell(script).await.success(), "1\n");
}
