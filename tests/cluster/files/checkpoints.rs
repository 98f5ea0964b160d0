//! Tests that checkpoints, results and log tails survive the death of the node that ran the job.

use std::path::Path;

use serde_json::{Value, json};

use crate::cluster::{Cluster, last_attempt};
use crate::{eventually, seconds};

/// The example `resumable.py` counts the primes below this number.
const LIMIT: u64 = 600_000;
const STEP: u64 = 10_000;
const PRIMES_BELOW_LIMIT: u64 = 49_098;

/// How often the job's node is killed.
const DEATHS: usize = 3;

/// Reads the job's own ledger: for each line the event, the position in the range, and the attempt.
fn read_ledger(path: &Path) -> Vec<(String, u64, u32)> {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    let entry = |line: &str| {
        let mut words = line.split(' ');
        let word = words.next().unwrap().to_owned();
        (word, words.next().unwrap().parse().unwrap(), words.next().unwrap().parse().unwrap())
    };
    // A killed process may leave half a line at the end.
    text.lines().filter(|line| line.split(' ').count() == 3).map(entry).collect()
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn job_resumes_from_its_last_checkpoint_after_each_node_death() {
    let mut cluster = Cluster::of(3).await;
    let dir = tempfile::tempdir().unwrap();
    let ledger = dir.path().join("ledger");
    let program = Path::new(env!("CARGO_MANIFEST_DIR")).join("examples/resumable.py");
    let (limit, step) = (LIMIT.to_string(), STEP.to_string());
    let command = json!(["python3", program, limit, "--step", step, "--pause", "0.05", "--ledger", ledger]);
    let id = cluster.submit(0, json!({"command": command, "lost_limit": 20})).await;

    let mut via = 0;
    for death in 0..DEATHS {
        let steps_before = read_ledger(&ledger).len();
        let place = cluster.runs_on(via, &id).await;
        eventually("the attempt does some work", seconds(60), async || {
            let steps = read_ledger(&ledger).len() - steps_before;
            if steps >= 10 { Ok(()) } else { Err(format!("{steps} entries")) }
        })
        .await;
        cluster.kill(place).await;
        via = (place + 1) % 3;
        let number = death + 2;
        cluster
            .job_where(via, &id, |job| last_attempt(job)["number"] == number && last_attempt(job)["phase"] == "running")
            .await;
        cluster.restart(&[place]).await;
    }
    let job = cluster.ended(via, &id).await;
    assert_eq!(job["state"], "succeeded", "{job}");
    let result: Value = serde_json::from_str(job["result"].as_str().unwrap()).unwrap();
    assert_eq!((&result["primes"], &result["next"]), (&json!(PRIMES_BELOW_LIMIT), &json!(LIMIT)));
    assert_eq!(job["progress"]["fraction"], 1.0);
    assert_eq!(job["checkpoint"]["attempt"], last_attempt(&job)["number"], "{job}");

    // No attempt may start before the last acknowledged checkpoint.
    let (mut safe, mut begun, mut repeated) = (0, 0, 0);
    let mut attempt_before = 0;
    for (what, at, attempt) in read_ledger(&ledger) {
        match what.as_str() {
            "begin" => {
                if attempt != attempt_before {
                    assert!(
                        at >= safe,
                        "attempt {attempt} starts at {at}, but the checkpoint at {safe} was acknowledged"
                    );
                    repeated += u64::from(at < begun + STEP && attempt > 1);
                }
                attempt_before = attempt;
                begun = at;
            }
            "saved" => safe = at,
            "unsafe" => {}
            other => panic!("{other}"),
        }
    }
    assert_eq!(safe, LIMIT);
    assert!(repeated <= DEATHS as u64, "{repeated}");

    // Another node shows the complete log.
    let logs = cluster.flockwork(&[via], &["logs", &id]).await.success();
    assert!(logs.contains(&format!("{PRIMES_BELOW_LIMIT} primes below {LIMIT}")), "{logs}");
    assert!(logs.contains("continues at"), "{logs}");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn result_and_log_tail_survive_the_node_of_an_ended_job() {
    let mut cluster = Cluster::with(3, |place| format!("--slots 8 --label place={place}")).await;
    let script = "seq 1 4000; echo problem >&2; printf 42 > $FLOCKWORK_RESULT_FILE";
    let bound = json!({"command": ["sh", "-c", script], "require": {"place": "2"}, "keep_output": "0"});
    let id = cluster.submit(0, bound).await;
    assert_eq!(cluster.ended(1, &id).await["result"], "42");
    cluster.converge().await;

    cluster.kill(2).await;
    cluster.sees(0, 2, "down").await;
    for via in [0, 1] {
        assert_eq!(cluster.job(via, &id).await["result"], "42");
        let logs = cluster.flockwork(&[via], &["logs", "--stream", "stdout", &id]).await;
        assert!(logs.out.ends_with("3999\n4000\n") && logs.out.len() <= 16 << 10, "{logs:?}");
        assert_eq!(logs.code, Some(5), "{logs:?}");
        let missing = 18_893 - logs.out.len();
        assert!(logs.err.contains(&format!("missing here: {missing} bytes of stdout of attempt 1")), "{logs:?}");
        assert!(logs.err.contains("cannot be reached") && logs.err.contains("--partial"), "{logs:?}");
        let partial = cluster.flockwork(&[via], &["logs", "--partial", "--stream", "stdout", &id]).await;
        assert_eq!((partial.code, &partial.out), (Some(0), &logs.out));
        let logs = cluster.flockwork(&[via], &["logs", "--stream", "stderr", &id]).await;
        assert_eq!((logs.code, logs.err.as_str()), (Some(0), "problem\n"), "a short output must be complete");
    }
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn result_and_log_tail_survive_the_node_of_a_running_job() {
    let mut cluster = Cluster::with(3, |place| format!("--slots 8 --label place={place}")).await;
    let script = "echo begun; echo first > r; flockwork pod result r || exit $?; echo second > r
                  flockwork pod result r || exit $?; flockwork pod progress 0.5 posted; sleep 600";
    let bound = json!({"command": ["sh", "-c", script], "require": {"place": "2"}, "lost_limit": 20});
    let id = cluster.submit(0, bound).await;
    // Every node shows the result while the job still runs.
    let job = cluster.job_where(0, &id, |job| job["progress"]["message"] == "posted").await;
    assert_eq!(
        (&job["state"], &job["result"], &job["result_attempt"]),
        (&json!("running"), &json!("second\n"), &json!(1))
    );
    cluster.job_where(0, &id, |job| job["attempts"][0]["stdout_bytes"] == 6).await;
    cluster.kill(2).await;
    cluster.sees(0, 2, "down").await;
    for via in [0, 1] {
        let job = cluster.job_where(via, &id, |job| job["attempts"][0]["phase"] == "lost").await;
        assert_eq!(job["result"], "second\n", "{job}");
        let logs = cluster.flockwork(&[via], &["logs", "--stream", "stdout", &id]).await;
        assert_eq!((logs.code, logs.out.as_str()), (Some(5), "begun\n"), "{logs:?}");
        assert!(logs.err.contains("is shown as it was at 20"), "{logs:?}");
    }
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn cancelled_job_keeps_its_result() {
    let cluster = Cluster::of(3).await;
    let script = "echo posted | flockwork pod result -; flockwork pod progress 0.5 ready; sleep 600 & wait";
    let with_file = format!("trap 'printf left > $FLOCKWORK_RESULT_FILE; exit 1' TERM; {script}");
    for (script, result) in [(script, "posted\n"), (&with_file, "left")] {
        let id = cluster.submit(0, json!({"command": ["sh", "-c", script]})).await;
        cluster.job_where(0, &id, |job| job["progress"]["message"] == "ready").await;
        cluster.cancel(1, &id, "enough").await;
        let job = cluster.ended(2, &id).await;
        assert_eq!((&job["state"], &job["result"]), (&json!("cancelled"), &json!(result)), "{job}");
    }
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn truncated_log_is_reported_and_large_result_is_stored() {
    let cluster = Cluster::with(1, |_| "--slots 2 --log-limit 64KiB".to_owned()).await;
    let id = cluster
        .shell(0, "head -c 999999 /dev/zero | tr '\\0' x; echo; head -c 70000 /dev/zero > $FLOCKWORK_RESULT_FILE")
        .await;
    let job = cluster.ended(0, &id).await;
    assert_eq!(job["attempts"][0]["stdout_bytes"], 1_000_000, "{job}");
    let result = cluster.request(0, reqwest::Method::GET, &format!("/v1/jobs/{id}/result")).send().await.unwrap();
    assert_eq!(result.bytes().await.unwrap().len(), 70_000);
    let logs = cluster.flockwork(&[0], &["logs", &id]).await;
    let gone = 1_000_000 - logs.out.len();
    assert!(
        gone > 900_000 && logs.err.contains(&format!("{gone} bytes of stdout of attempt 1")),
        "{gone} {}",
        logs.err
    );
    let plain = cluster.request(0, reqwest::Method::GET, &format!("/v1/jobs/{id}/logs")).send().await.unwrap();
    assert_eq!(plain.headers()["x-flockwork-log-from"], gone.to_string().as_str());
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn job_without_heartbeat_is_retried() {
    let cluster = Cluster::of(3).await;
    let script = "if [ $FLOCKWORK_ATTEMPT = 1 ]; then sleep 600; else echo spoke; fi";
    let spec = json!({"command": ["sh", "-c", script], "retries": 1, "heartbeat_timeout": "1s",
                      "backoff": {"initial": "50ms"}});
    let id = cluster.submit(0, spec).await;
    let job = cluster.ended(1, &id).await;
    assert_eq!(job["state"], "succeeded", "{job}");
    let first = &job["attempts"][0];
    assert_eq!((&first["phase"], &first["reason"]), (&json!("failed"), &json!("no heartbeat for 1s")), "{job}");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn large_checkpoint_is_available_on_another_node() {
    let mut cluster = Cluster::with(3, |place| format!("--slots 8 --label place={place}")).await;
    // The first attempt saves 9 MB and hangs. The second one, on another node, prints the checksum of what it finds.
    let script = "if [ -e $FLOCKWORK_CHECKPOINT_FILE ]; then cksum < $FLOCKWORK_CHECKPOINT_FILE; exit; fi
                  head -c 9000000 /dev/urandom > work; cksum < work; flockwork pod checkpoint work || exit $?
                  flockwork pod progress 0.5 saved; sleep 600";
    let id = cluster.submit(0, json!({"command": ["sh", "-c", script], "lost_limit": 20})).await;
    let job = cluster.job_where(0, &id, |job| job["progress"]["message"] == "saved").await;
    assert_eq!(job["checkpoint"]["size"], 9_000_000, "{job}");
    let place = cluster.runs_on(0, &id).await;
    let first = cluster.output(0, &id).await;
    cluster.kill(place).await;
    let via = (place + 1) % 3;
    let ended = cluster.ended(via, &id).await;
    assert_eq!(
        (&ended["state"], &ended["attempts"][1]["phase"]),
        (&json!("succeeded"), &json!("succeeded")),
        "{ended}"
    );
    assert_eq!(cluster.output(via, &id).await, first.repeat(2), "each attempt prints the checksum: {ended}");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn large_file_and_directory_reach_the_next_attempts_after_the_loss_of_a_disk() {
    const SCRIPT: &str = r#"
        saved=$FLOCKWORK_CHECKPOINT_FILE
        seq 2400000 > model
        if [ -d "$saved" ]; then
            cd "$saved"; cmp latest "$OLDPWD/model"; echo more >> a/step
            echo $(cat a/step; readlink latest; stat -c %a a/step; ls -d empty)
        elif [ -e "$saved" ]; then
            cmp "$saved" model
            mkdir -p all/a all/empty; mv model all/a; ln -s a/model all/latest
            echo 2 > all/a/step; chmod 600 all/a/step
            flockwork pod checkpoint all; flockwork pod requeue; sleep 600
        else
            flockwork pod checkpoint model; flockwork pod progress 0.5; sleep 600
        fi
    "#;
    let mut cluster = Cluster::of(3).await;
    let id = cluster.submit(0, json!({"command": ["sh", "-ec", SCRIPT], "lost_limit": 20})).await;
    let job = cluster.job_where(0, &id, |job| job["progress"]["fraction"] == 0.5).await;
    assert_eq!(job["checkpoint"]["size"], 18_088_896);
    let place = cluster.place_of(&last_attempt(&job)["node_name"]);
    cluster.kill(place).await;
    cluster.delete_data(place);
    let via = (place + 1) % 3;
    let job = cluster.ended(via, &id).await;
    assert_eq!(job["state"], "succeeded", "{job}");
    assert_eq!(cluster.output(via, &id).await, "2 more a/model 600 empty\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn directory_that_cannot_be_saved_leaves_the_earlier_checkpoint() {
    let cluster = Cluster::of(1).await;
    let script = "echo 1 | flockwork pod checkpoint -; mkdir d; ln -s /etc d/away; flockwork pod checkpoint d 2>&1";
    let id = cluster.shell(0, script).await;
    let job = cluster.ended(0, &id).await;
    assert_eq!((&job["exit_code"], &job["checkpoint"]["size"]), (&json!(4), &json!(2)), "{job}");
    assert!(cluster.output(0, &id).await.contains("cannot save d/away: a link must be relative"));
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn attempt_starts_from_the_beginning_if_a_file_of_its_checkpoint_is_missing() {
    const SCRIPT: &str = r#"
import glob, json, os, sys, time, urllib.request
def post(kind, body):
    headers = {"Authorization": "Bearer " + os.environ["FLOCKWORK_POD_TOKEN"]}
    request = urllib.request.Request(os.environ["FLOCKWORK_POD_URL"] + "?kind=" + kind, body, headers)
    return json.load(urllib.request.urlopen(request))
if os.environ["FLOCKWORK_ATTEMPT"] == "1":
    files = {"a": post("checkpoint-file", b"work")["file"], "b": post("checkpoint-file", bytes(1 << 20))["file"]}
    post("checkpoint-directory", json.dumps({"files": files}).encode())
    os.remove(*glob.glob(sys.argv[1] + "/blobs/*"))
    post("requeue", b"")
    time.sleep(600)
print(os.path.exists(os.environ["FLOCKWORK_CHECKPOINT_FILE"]))
"#;
    let cluster = Cluster::of(1).await;
    let id = cluster.submit(0, json!({"command": ["python3", "-c", SCRIPT, cluster.node(0).data_dir()]})).await;
    let job = cluster.ended(0, &id).await;
    assert!(last_attempt(&job)["reason"].as_str().unwrap().contains("started from the beginning"), "{job}");
    assert_eq!(cluster.output(0, &id).await, "False\n");
}
