//! Tests that people share real nodes: order, usage, changes of jobs, preemption, and nodes that return their jobs.

use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::files::Desk;
use crate::{eventually, seconds};

/// A job that saves a checkpoint after SIGTERM, and needs longer for that than the usual grace period. The next attempt
/// prints the checkpoint. The progress shows that the job is ready for the signal.
const SAVES_SLOWLY: &str = r#"
    saving() { flockwork submit --stop-grace 5m "$@" -- sh -c '
        if test -e "$FLOCKWORK_CHECKPOINT_FILE"; then exec cat "$FLOCKWORK_CHECKPOINT_FILE"; fi
        trap "sleep $SAVE; echo saved | flockwork pod checkpoint -; exit 0" TERM
        flockwork pod progress 0.5
        while :; do sleep 0.1; done'; }
"#;

async fn start_saving_job(cluster: &Cluster, desk: &Desk<'_>, options: &str) -> String {
    let id = desk.shell(&format!("{SAVES_SLOWLY} saving {options}")).await.success().trim().to_owned();
    cluster.job_where(0, &id, |job| job["progress"].is_object()).await;
    id
}

async fn assert_continued(cluster: &Cluster, id: &str, reason: &str) {
    let job = cluster.ended(0, id).await;
    let first = &job["attempts"][0];
    assert!(job["state"] == "succeeded" && first["phase"] == "returned", "{job}");
    assert!(first["reason"].as_str().unwrap().contains(reason), "{job}");
    assert_eq!(cluster.output(0, id).await, "saved\n");
}

#[tokio::test]
async fn priority_and_second_person_pass_a_backlog() {
    let cluster = Cluster::with(3, |_| "--slots 1".to_owned()).await;
    // The backlog takes a quarter of an hour, which is longer than the test may wait.
    cluster.submit_all(0, &vec![json!({"command": ["sleep", "3"]}); 900], true).await;
    let script = r#"
        export bo=$(flockwork token create bo --role submit -o id)
        for node in node-0 node-1 node-2; do
            flockwork submit --priority 1000 --require node=$node -- true >> ids
            FLOCKWORK_TOKEN=$bo flockwork submit --own-dir --require node=$node -- true >> ids
        done
        flockwork wait $(cat ids) >&2
        FLOCKWORK_TOKEN=$bo flockwork ps --mine -o wide | grep -c ' bo  *true$'
        FLOCKWORK_TOKEN=$bo flockwork ps --mine -q | wc -l
        other=$(flockwork ps --mine --state pending -n 1 -q)
        FLOCKWORK_TOKEN=$bo flockwork update $other --priority 5 2>&1 | grep -o 'belongs to an administrator'
        flockwork usage -o json
    "#;
    let printed = Desk::at(&cluster).shell(script).await.success();
    let usage = printed.strip_prefix("3\n3\nbelongs to an administrator\n").unwrap_or_else(|| panic!("{printed}"));
    let usage: Value = serde_json::from_str(usage).unwrap();
    let bo = usage["people"].as_array().unwrap().iter().find(|sums| sums["person"] == "bo").unwrap();
    assert!(bo["jobs"] == 3 && usage["since"].is_string(), "{usage}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn usage_of_a_node_outlasts_its_leave() {
    let mut cluster = Cluster::of(2).await;
    cluster.flockwork(&[0], &["run", "--require", "node=node-1", "--", "true"]).await.success();
    // A request for the usage would copy the counters too, so none comes before the leave.
    cluster.leave(1).await;
    eventually("the other node has the counters", seconds(30), async || {
        let usage = cluster.get(0, "/v1/usage").await.1;
        if usage["days"][0].is_object() { Ok(()) } else { Err(usage.to_string()) }
    })
    .await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn list_selects_by_end_and_user_and_reveals_nothing_more() {
    let cluster = Cluster::of(1).await;
    let script = r#"
        al=$(flockwork token create al --role submit -o id); bo=$(flockwork token create bo --role submit -o id)
        flockwork wait $(FLOCKWORK_TOKEN=$al flockwork submit --own-dir --env WORD=private -- false) >&2 || true
        flockwork submit --name waits --require no=node -- true >&2
        for job in 1 2 3; do flockwork run -- true; done
        flockwork ps --state failed --since 1h | grep -c ' al  *false$'
        flockwork ps --since 0s -n 1 | grep -c waits
        flockwork ps --since 1h -n 2 -q | wc -l
        flockwork ps --user '(no token)' -q | wc -l
        flockwork ps --user bo -q | wc -l
        flockwork ps --user al -o jsonl | grep -c private
        export FLOCKWORK_TOKEN=$bo
        flockwork ps --state failed -o wide | grep -c ' al  *false$'
        flockwork ps --user al --since 1h -o jsonl > seen
        wc -l < seen; grep private seen | wc -l
    "#;
    assert_eq!(Desk::at(&cluster).shell(script).await.success(), "1\n1\n2\n4\n0\n1\n1\n1\n0\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn job_without_limits_reports_its_usage_and_shares_survive_a_restart() {
    let mut cluster = Cluster::of(1).await;
    // The kernel reports a peak that exceeds the size of the node, however short it is.
    let bytes = cluster.node(0).peak_memory() * 2 + (200 << 20);
    let program = format!("import time\nx = b'x' * {bytes}\nwhile time.process_time() < 0.3: pass");
    let array = cluster.submit(0, json!({"command": ["python3", "-c", program], "array": {"range": "1"}})).await;
    cluster.ended(0, &array).await;
    let task = cluster.job(0, &format!("{array}.1")).await;
    let usage = &task["attempts"][0]["usage"];
    assert!(usage["cpu_ms"].as_u64() >= Some(250) && usage["peak_memory_bytes"].as_u64() >= Some(bytes), "{task}");
    let shown = cluster.flockwork(&[0], &["job", &array]).await.success();
    assert!(shown.contains("memory of 1 tasks: median"), "{shown}");
    let has_share = async |cluster: &Cluster| {
        let shares = cluster.get(0, "/v1/shares").await.1;
        if shares["people"][0]["recent_slot_seconds"].as_f64() >= Some(0.25) { Ok(()) } else { Err(shares.to_string()) }
    };
    eventually("the use is counted", seconds(90), async || has_share(&cluster).await).await;
    cluster.leave(0).await;
    cluster.restart(&[0]).await;
    has_share(&cluster).await.unwrap();
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn changed_timeout_reaches_the_running_attempt_and_a_retry() {
    let cluster = Cluster::of(2).await;
    let id = cluster.submit(0, json!({"command": ["sleep", "600"], "timeout": "1h"})).await;
    cluster.runs_on(0, &id).await;
    let refused = cluster.flockwork(&[0], &["update", &id, "--timeout", "1s", "--parallel", "2"]).await;
    assert!(refused.code == Some(4) && refused.err.contains("is no array"), "{refused:?}");
    assert_eq!(cluster.job(0, &id).await["spec"]["timeout"], "1h");
    cluster.flockwork(&[1], &["update", &id, "--timeout", "1s"]).await.success();
    let job = cluster.ended(0, &id).await;
    assert!(job["timed_out"] == true && job["changed"] == json!(["timeout"]), "{job}");
    cluster.flockwork(&[0], &["update", &id, "--timeout", "1s"]).await.success();
    let refused = cluster.flockwork(&[0], &["update", &id, "--timeout", "2s"]).await;
    assert!(refused.code == Some(4) && refused.err.contains("so it cannot change"), "{refused:?}");
    let retry = cluster.flockwork(&[0], &["retry", &id, "-o", "id"]).await.success();
    assert_eq!(cluster.job(0, retry.trim()).await["spec"]["timeout"], "1s");

    // This attempt would be stopped long before its end, if it started with the limit of its spec.
    let held = cluster.submit(0, json!({"command": ["sleep", "1"], "timeout": "500ms", "hold": true})).await;
    cluster.flockwork(&[0], &["update", &held, "--timeout", "none"]).await.success();
    cluster.flockwork(&[0], &["resume", &held]).await.success();
    assert_eq!(cluster.ended(0, &held).await["state"], "succeeded");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn held_flow_resumes_whole_and_slurm_holds_and_changes_jobs() {
    let cluster = Cluster::of(1).await;
    let script = r#"
        printf '[steps.a]\nrun = "true"\n[steps.b]\nrun = "true"\nafter = ["a"]\n' > flow.toml
        steps=$(flockwork submit -f flow.toml --hold)
        flockwork ps | grep -c paused
        flockwork submit -f flow.toml --hold --every 1h 2>&1 | grep -o 'not allowed with a schedule'
        flockwork resume last | grep -o 'resumed.*'
        flockwork wait $steps >&2
        flockwork slurm install bin >&2; PATH=$PWD/bin:$PATH
        job=$(sbatch --parsable --hold --time=10 --wrap true)
        scontrol update JobId=$job TimeLimit+=5
        squeue -h -j $job -o '%r %l'
        scontrol release $job
        flockwork wait $(printf %015x $job) >&2
        scontrol hold $job 2>&1 | grep -o "job $job has ended" | sed "s/$job/N/"
    "#;
    let printed = Desk::at(&cluster).shell(script).await.success();
    assert_eq!(
        printed,
        "2\nnot allowed with a schedule\nresumed 2 of its 2 steps\nJobHeldUser 15:00\njob N has ended\n"
    );
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn preempted_job_saves_its_work_within_its_grace_and_continues() {
    let cluster = Cluster::with(1, |_| "--slots 1".to_owned()).await;
    let desk = Desk::at(&cluster);
    let id = start_saving_job(&cluster, &desk, "--preemptible -e SAVE=6").await;
    assert_eq!(desk.shell("flockwork run -- echo urgent").await.success(), "urgent\n");
    assert_continued(&cluster, &id, "preempted").await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn desktop_returns_its_job_when_its_command_fails_and_when_it_is_drained() {
    let dir = tempfile::tempdir().unwrap();
    let busy = dir.path().join("busy");
    let mut cluster = Cluster::of(1).await;
    let desktop = cluster.add("desktop", None);
    cluster.add_settings(desktop, &["--only-when", &format!("test ! -e {}", busy.display())]);
    cluster.restart(&[desktop]).await;
    cluster.agree().await;
    let desk = Desk::at(&cluster);
    let options = "--require node=desktop -e SAVE=0";

    let id = start_saving_job(&cluster, &desk, options).await;
    std::fs::write(&busy, "").unwrap();
    cluster.job_where(0, &id, |job| job["reason"].as_str().is_some_and(|it| it.contains("closed to jobs"))).await;
    eventually("the node is shown as closed", seconds(90), async || {
        let shown = desk.shell("flockwork nodes && flockwork undrain desktop 2>&1").await.success();
        let is_closed = shown.contains(" closed ") && shown.contains("when the command of --only-when succeeds");
        if is_closed { Ok(()) } else { Err(shown) }
    })
    .await;
    std::fs::remove_file(&busy).unwrap();
    assert_continued(&cluster, &id, "--only-when").await;

    let id = start_saving_job(&cluster, &desk, options).await;
    desk.shell("flockwork drain desktop --now && flockwork undrain desktop").await.success();
    assert_continued(&cluster, &id, "drained with --now").await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn usage_outlives_its_job_its_node_and_its_cluster() {
    let usage = async |cluster: &Cluster, via: usize| {
        let printed = cluster.flockwork(&[via], &["usage", "--since", "30days", "-o", "json"]).await.success();
        let usage: Value = serde_json::from_str(&printed).unwrap();
        assert!(usage["complete_since"].is_string() && usage["people"][0]["jobs"] == 1, "{usage}");
        usage["people"][0]["slot_seconds"].clone()
    };
    let mut cluster = Cluster::of(2).await;
    let id = cluster.submit(0, json!({"command": ["sleep", "600"]})).await;
    let executor = cluster.runs_on(0, &id).await;
    let other = 1 - executor;
    cluster.job_where(0, &id, |job| job["attempts"][0]["started_at"].is_string()).await;
    cluster.cancel(0, &id, "enough").await;
    cluster.job_where(0, &id, |job| job["attempts"][0]["ended_at"].is_string()).await;
    let counted = usage(&cluster, other).await;
    assert!(counted.as_f64() > Some(0.0));
    cluster.flockwork(&[0], &["rm", &id]).await.success();
    assert_eq!(usage(&cluster, other).await, counted);
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("backup").display().to_string();
    cluster.flockwork(&[0], &["export", &file]).await.success();
    cluster.leave(executor).await;
    assert_eq!(usage(&cluster, other).await, counted);

    let mut new = Cluster::of(1).await;
    for _ in 0..2 {
        new.flockwork(&[0], &["import", &file]).await.success();
    }
    new.kill(0).await;
    new.restart(&[0]).await;
    assert_eq!(usage(&new, 0).await, counted);
}
