//! Tests `flockwork restart` and `flockwork upgrade` under running jobs.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::cluster::{Cluster, last_attempt};
use crate::files::Desk;
use crate::processes::{long_sleep, signal, sleepers, wait_for_one, wait_until_gone};
use crate::{eventually, seconds};

const PROGRAM: &str = env!("CARGO_BIN_EXE_flockwork");

async fn two_nodes(options: &str) -> Cluster {
    Cluster::with(2, |place| format!("--slots 8 --cpus 8 --label place={place} {options}")).await
}

async fn restart(cluster: &Cluster, via: usize, node: usize) -> String {
    cluster.flockwork(&[via], &["restart", &cluster.node(node).name]).await.success()
}

/// Starts a script on node 1.
async fn start(cluster: &Cluster, script: &str, mut spec: Value) -> String {
    (spec["command"], spec["require"]) = (json!(["sh", "-ec", script]), json!({"place": "1"}));
    let id = cluster.submit(0, spec).await;
    cluster.job_where(0, &id, |job| job["attempts"][0]["phase"] == "running").await;
    id
}

async fn only_attempt(cluster: &Cluster, id: &str) -> Value {
    let job = cluster.ended(0, id).await;
    assert_eq!(job["attempts"].as_array().unwrap().len(), 1, "{job}");
    job
}

fn descriptors(cluster: &Cluster, node: usize) -> usize {
    fs::read_dir(format!("/proc/{}/fd", cluster.pid(node))).unwrap().count()
}

async fn wait_until_frozen(pid: u32) {
    let stat = async || Some(fs::read_to_string(format!("/proc/{pid}/stat")).unwrap()).filter(|it| it.contains(") T "));
    eventually("the node stops at its step", seconds(60), async || stat().await.ok_or(String::new())).await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn jobs_print_each_line_once_through_twenty_restarts() {
    let cluster = two_nodes("").await;
    let script =
        "i=0; until [ -e stop ]; do seq $((i + 1)) $((i + 200)); i=$((i + 200)); sleep 0.02; done; echo $i >&2";
    let mut jobs = Vec::new();
    for (via, spec) in [(0, json!({})), (1, json!({"user": "isolated"}))] {
        let id = start(&cluster, script, spec).await;
        let follow = |words: &[&str]| tokio::spawn(cluster.begin(&[via], words).finish_within(seconds(600)));
        jobs.push((follow(&["logs", "-f", &id]), follow(&["wait", &id]), id));
    }
    let mut counts = Vec::new();
    for round in 0..20 {
        assert!(restart(&cluster, round % 2, 1).await.contains("2 jobs run on"));
        counts.push(descriptors(&cluster, 1));
    }
    assert!(counts[15..].iter().min() <= counts[..5].iter().max(), "{counts:?}");
    for (logs, wait, id) in jobs {
        cluster.flockwork(&[0], &["exec", &id, "--", "touch", "stop"]).await;
        wait.await.unwrap().success();
        only_attempt(&cluster, &id).await;
        let stored = cluster.flockwork(&[0], &["logs", &id]).await;
        let expected: String =
            (1..=stored.err.trim().parse::<u32>().unwrap()).map(|line| format!("{line}\n")).collect();
        let followed = logs.await.unwrap();
        assert!(stored.out == expected && followed.out == expected, "{}", followed.err);
    }
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn exit_and_checkpoint_between_the_two_binaries_count() {
    let (mut cluster, dir) = (two_nodes("").await, tempfile::tempdir().unwrap());
    cluster.leave(1).await;
    cluster.restart_with(1, "FLOCKWORK_FREEZE_AT", "restart-executed").await;
    let (spec, wait) = (json!({"cwd": dir.path()}), "until [ -e go ]; do sleep 0.1; done");
    let exits = start(&cluster, &format!("{wait}; echo last; touch ends; exit 7"), spec.clone()).await;
    let script = format!(
        "echo a | flockwork pod checkpoint -; touch saved; {wait}; echo bb | flockwork pod checkpoint -; exit 1"
    );
    let saves = start(&cluster, &script, spec).await;
    let exists = async |name: &str| {
        eventually(name, seconds(60), async || dir.path().join(name).metadata().map_err(|it| it.to_string())).await
    };
    exists("saved").await;
    let restarting = cluster.begin(&[0], &["restart", &cluster.node(1).name]);
    wait_until_frozen(cluster.pid(1)).await;
    fs::write(dir.path().join("go"), "").unwrap();
    exists("ends").await;
    cluster.sees(0, 1, "down").await;
    signal(cluster.pid(1), Signal::CONT);
    restarting.finish().await.success();
    only_attempt(&cluster, &exits).await;
    assert_eq!(cluster.flockwork(&[0], &["wait", &exits]).await.code, Some(7));
    assert_eq!(cluster.output(0, &exits).await, "last\n");
    assert_eq!(only_attempt(&cluster, &saves).await["checkpoint"]["size"], 3);
}

#[tokio::test]
async fn job_keeps_its_gpu_files_input_and_token() {
    let cluster = Cluster::with(1, |_| "--slots 4 --gpus 0,1".to_owned()).await;
    let script = r#"mkdir d; echo data > d/a; seq 30000 > input
        first=$(flockwork submit --gpus 1 -- sleep 600)
        until flockwork exec $first -- true; do sleep 0.1; done
        id=$(FLOCKWORK_TOKEN=$(flockwork token create ana --role submit -o id) flockwork submit --gpus 1 --api read --data d --out out -- sh -ec '
            until [ -e go ]; do sleep 0.1; done; cat d/a > out; echo $CUDA_VISIBLE_DEVICES; touch $FLOCKWORK_CACHE_DIR/x
            curl -fso /dev/null -H "Authorization: Bearer $FLOCKWORK_TOKEN" $FLOCKWORK_ADDR/v1/nodes || [ -z "$FLOCKWORK_TOKEN" ]')
        reads=$(flockwork submit --stdin input -- sh -c 'until [ -e go ]; do sleep 0.1; done; cmp - input')
        until flockwork exec $id -- true && flockwork exec $reads -- true; do sleep 0.1; done
        flockwork cancel $first >&2; flockwork restart --all >&2
        flockwork run --gpus 1 -- sh -c 'echo $CUDA_VISIBLE_DEVICES'
        touch go; flockwork exec $id -- touch go || :; flockwork wait $id $reads >&2
        flockwork logs $id; flockwork fetch $id >&2; cat out"#;
    assert_eq!(Desk::at(&cluster).shell(script).await.success(), "0\n1\ndata\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn limits_hold_through_restarts() {
    let cluster = two_nodes("").await;
    let limited = start(&cluster, "sleep 600", json!({"timeout": "8s"})).await;
    let greedy = start(
        &cluster,
        "until [ -e go ]; do sleep 0.1; done; head -c 200M /dev/zero | tail >/dev/null",
        json!({"memory": "50MiB"}),
    )
    .await;
    eventually("the time limit ends the job", seconds(120), async || {
        restart(&cluster, 0, 1).await;
        Some(cluster.job(0, &limited).await).filter(|job| job["state"] == "failed").ok_or(String::new())
    })
    .await;
    assert_eq!(cluster.flockwork(&[0], &["wait", &limited]).await.code, Some(124));
    cluster.flockwork(&[0], &["exec", &greedy, "--", "touch", "go"]).await;
    let enforcing = cluster.get(0, "/v1/nodes").await.1.to_string().matches("enforced").count();
    let was_killed =
        last_attempt(&only_attempt(&cluster, &greedy).await)["reason"].to_string().contains("out of memory");
    assert!([(0, false), (2, true)].contains(&(enforcing, was_killed)));
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn exclusive_job_is_named_and_returned_only_with_now() {
    let cluster = Cluster::of(1).await;
    let id = cluster.submit(0, json!({"command": ["sleep", "600"], "on_partition": "pause"})).await;
    cluster.runs_on(0, &id).await;
    let mut waiting = cluster.begin(&[0], &["restart", "--all"]);
    waiting.wait_for_message(&format!("{}: it has --on-partition pause", &id[..12])).await;
    signal(waiting.pid(), Signal::INT);
    assert_eq!(waiting.finish().await.code, Some(130));
    cluster.flockwork(&[0], &["run", "--", "true"]).await.success();
    let stopping = cluster.flockwork(&[0], &["restart", "--all", "--now"]).await;
    assert!(stopping.code == Some(0) && stopping.err.contains(&format!("has stopped {}", &id[..12])), "{stopping:?}");
    let job = cluster.job_where(0, &id, |job| job["attempts"][1]["phase"] == "running").await;
    assert_eq!(job["attempts"][0]["phase"], "returned");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn new_settings_apply_and_wrong_ones_are_refused() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let mut cluster = two_nodes(&format!("--config {}", file.path().display())).await;
    cluster.leave(1).await;
    cluster.restart_with(1, "HTTPS_PROXY", "proxy.example").await;
    for (line, field) in [
        ("log_limit = \"much\"", "log_limit"),
        ("replicas = 5", "replicas"),
        ("inherit_env = [\"A=b\"]", "inherit-env"),
    ] {
        fs::write(&file, format!("[node]\n{line}")).unwrap();
        let refused = cluster.flockwork(&[0], &["restart", "--all"]).await;
        assert!(refused.code == Some(4) && refused.err.contains(field), "{refused:?}");
    }
    fs::write(&file, "[node]\ninherit_env = [\"HTTPS_PROXY\"]").unwrap();
    let script = "FLOCKWORK_TOKEN=$(flockwork token create ana --role submit -o id) flockwork restart --all || echo $?; flockwork restart --all >&2
        for own in A=b HTTPS_PROXY=own; do flockwork run --require place=1 -e $own -- printenv HTTPS_PROXY; done";
    assert_eq!(Desk::at(&cluster).shell(script).await.success(), "4\nproxy.example\nown\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn kill_at_each_step_leaves_no_process_and_loses_no_record() {
    let mut cluster = Cluster::of(1).await;
    for step in ["settle", "frozen", "closed", "executed", "guard", "adopted"] {
        cluster.leave(0).await;
        cluster.restart_with(0, "FLOCKWORK_DIE_AT", &format!("restart-{step}")).await;
        let (ended, sleep) = (cluster.shell(0, "echo done").await, long_sleep());
        let running = cluster.shell(0, &format!("setsid sleep {sleep} & wait")).await;
        cluster.ended(0, &ended).await;
        wait_for_one(&sleep, seconds(60)).await;
        let restarting = cluster.begin(&[0], &["restart", "--all"]);
        cluster.wait_for_crash(0).await;
        wait_until_gone(&sleep, seconds(30)).await;
        cluster.restart(&[0]).await;
        assert!(restarting.finish().await.err.contains("started anew"), "{step}");
        assert_eq!(only_attempt(&cluster, &ended).await["state"], "succeeded", "{step}");
        cluster.job_where(0, &running, |job| job["attempts"][1]["phase"] == "running").await;
        cluster.cancel(0, &running, "enough").await;
    }
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn sigterm_between_the_two_binaries_stops_the_node_in_order() {
    let mut cluster = two_nodes("").await;
    cluster.leave(1).await;
    cluster.restart_with(1, "FLOCKWORK_FREEZE_AT", "restart-executed").await;
    let id = start(&cluster, "sleep 600", json!({})).await;
    let _restarting = cluster.begin(&[0], &["restart", &cluster.node(1).name]);
    wait_until_frozen(cluster.pid(1)).await;
    signal(cluster.pid(1), Signal::TERM);
    signal(cluster.pid(1), Signal::CONT);
    assert!(cluster.wait_for_exit(1).await.success());
    cluster.job_where(0, &id, |job| job["attempts"][0]["phase"] == "returned").await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn failing_binary_costs_no_job_and_is_not_installed() {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let (installed, new) = (dir.path().join("flockwork"), dir.path().join("new"));
    fs::set_permissions(&dir, fs::Permissions::from_mode(0o755)).unwrap();
    fs::hard_link(PROGRAM, &installed).unwrap();
    let cluster = Cluster::of_program(1, installed.as_os_str(), "").await;
    let sleep = long_sleep();
    let id = cluster.shell(0, &format!("exec sleep {sleep}")).await;
    let process = wait_for_one(&sleep, seconds(60)).await;
    let after_check =
        |rest| format!("#!/bin/sh\ncase $* in *--check-restart*) ;; *) {rest} ;; esac; exec '{PROGRAM}' \"$@\"");
    for (binary, message) in [
        ("no program".to_owned(), "no node was restarted"),
        ("#!/bin/sh\nexit 0".to_owned(), "is not flockwork"),
        (after_check("set -- --no-such-option"), "runs its old binary again"),
        (after_check("set -- \"$@\" --inherit-env A=b"), "runs its old binary again"),
    ] {
        fs::write(&new, binary).unwrap();
        let failed = cluster.flockwork(&[0], &["upgrade", "--binary", new.to_str().unwrap()]).await;
        assert!(failed.code != Some(0) && failed.err.contains(message), "{failed:?}");
    }
    assert_eq!(installed.metadata().unwrap().len(), fs::metadata(PROGRAM).unwrap().len());
    assert!(restart(&cluster, 0, 0).await.contains("its job runs on"));
    assert_eq!(sleepers(&sleep), [process]);
    cluster.cancel(0, &id, "enough").await;
    only_attempt(&cluster, &id).await;
}
