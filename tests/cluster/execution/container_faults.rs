//! Tests with a real daemon that containers keep their work when Docker stops, and under a node without root.

use std::fs;
use std::os::unix::fs::{PermissionsExt, chown};

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::cluster::Cluster;
use crate::docker::{Docker, IMAGE};
use crate::processes::{long_sleep, wait_for_one};
use crate::{eventually, seconds};

const NOBODY: u32 = 65534;

/// `write NAME TEXT` writes an output that only the container's user can read.
const FUNCTIONS: &str = r#"
set -e; umask 077
write() { busybox mkdir -p model; echo -n "$2" > "model/$1"; }
checkpoint() {
    wget -q -O /dev/null --header "Authorization: Bearer $FLOCKWORK_POD_TOKEN" --post-data "$1" "$FLOCKWORK_POD_URL?kind=checkpoint"
}
"#;

fn spec(user: &str, script: &str) -> Value {
    let command = ["sh", "-c", &format!("{FUNCTIONS}{script}")];
    json!({"driver": "container", "image": IMAGE, "user": user, "files_out": ["model/*"], "command": command})
}

async fn node_without_root(docker: &Docker) -> Cluster {
    let program = docker.path("flockwork");
    fs::copy(env!("CARGO_BIN_EXE_flockwork"), &program).unwrap();
    let wrapper = docker.path("as-nobody");
    let script = format!(
        "#!/bin/sh\nchown {NOBODY} \"$HOME\" \"$XDG_STATE_HOME\"\n\
         exec setpriv --reuid {NOBODY} --regid {NOBODY} --clear-groups {} \"$@\"\n",
        program.display()
    );
    fs::write(&wrapper, script).unwrap();
    fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755)).unwrap();
    admit_node(docker);
    Cluster::of_program(1, wrapper.as_os_str(), &format!("--slots 8 --docker {}", docker.host())).await
}

fn admit_node(docker: &Docker) {
    for name in [".", "socket"] {
        chown(docker.path(name), Some(NOBODY), None).unwrap();
    }
}

/// Returns the text and the mode of an output.
async fn fetch(cluster: &Cluster, arguments: &[&str], name: &str) -> (String, u32) {
    let dir = TempDir::new().unwrap();
    let arguments = [&["fetch", "--to", dir.path().to_str().unwrap()][..], arguments].concat();
    let fetched = cluster.flockwork(&[0], &arguments).await;
    let file = dir.path().join("model").join(name);
    assert!(file.exists(), "{name}: {fetched:?}");
    (fs::read_to_string(&file).unwrap(), file.metadata().unwrap().permissions().mode() & 0o777)
}

async fn wait_until_nothing_is_left(cluster: &Cluster, docker: &Docker) {
    eventually("no directory and no container is left", seconds(60), async || {
        let found =
            std::process::Command::new("find").arg(cluster.node(0).data_dir()).args(["-name", "model"]).output();
        let left = String::from_utf8(found.unwrap().stdout).unwrap() + docker.ask(&["ps", "-aq"]).unwrap().as_str();
        if left.is_empty() { Ok(()) } else { Err(left) }
    })
    .await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn container_that_docker_stops_continues_from_its_checkpoint() {
    let Some(mut docker) = Docker::start() else { return };
    let cluster = node_without_root(&docker).await;
    for (code, restarts_daemon) in [(0, true), (1, true), (0, false)] {
        let sleep = long_sleep();
        let script = format!(
            "if [ -e $FLOCKWORK_CHECKPOINT_FILE ]; then write second $(cat $FLOCKWORK_CHECKPOINT_FILE); exit; fi
             trap 'write first saved; checkpoint 7; exit {code}' TERM; sleep {sleep} & wait"
        );
        let id = cluster.submit(0, spec("root", &script)).await;
        wait_for_one(&sleep, seconds(60)).await;
        cluster.runs_on(0, &id).await;
        if restarts_daemon {
            docker.stop();
            docker.restart();
            admit_node(&docker);
        } else {
            // The node sees the same if systemd holds the socket during a restart.
            docker.ask(&["stop", &docker.containers()[0]]).unwrap();
        }
        let job = cluster.ended(0, &id).await;
        assert_eq!((&job["state"], &job["attempts"][0]["phase"]), (&json!("succeeded"), &json!("returned")), "{job}");
        assert_eq!(fetch(&cluster, &[&id], "first").await.0, "saved");
        assert_eq!(fetch(&cluster, &[&id], "second").await.0, "7");
        wait_until_nothing_is_left(&cluster, &docker).await;
    }
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn node_without_root_stores_private_outputs_and_results() {
    let Some(docker) = Docker::start() else { return };
    let cluster = node_without_root(&docker).await;
    for (user, uid) in [("root", "0"), ("guest", "1234")] {
        let id = cluster.submit(0, spec(user, "write weights $(id -u); echo -n 42 > $FLOCKWORK_RESULT_FILE")).await;
        let job = cluster.ended(0, &id).await;
        assert_eq!((&job["state"], &job["result"]), (&json!("succeeded"), &json!("42")), "{job}");
        assert_eq!(fetch(&cluster, &[&id], "weights").await, (uid.to_owned(), 0o600));
    }
    wait_until_nothing_is_left(&cluster, &docker).await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn private_outputs_of_a_running_container_survive_a_node_without_root() {
    let Some(docker) = Docker::start() else { return };
    let mut cluster = node_without_root(&docker).await;
    for user in ["root", "guest"] {
        let sleep = long_sleep();
        let script = format!(
            "[ ! -e $FLOCKWORK_CHECKPOINT_FILE ] || exit 0
             echo > key; write weights saved; checkpoint 1; write weights torn; write log new
             [ $(busybox stat -c %a:%U key) = 600:{user} ]; exec sleep {sleep}"
        );
        let id = cluster.submit(0, spec(user, &script)).await;
        wait_for_one(&sleep, seconds(60)).await;
        assert_eq!(fetch(&cluster, &[&id, "--running"], "log").await.0, "new");

        let sleep = long_sleep();
        let script = format!("cd $FLOCKWORK_TMPDIR; write a b; [ $FLOCKWORK_ATTEMPT != 1 ] || exec sleep {sleep}");
        let mut without_outputs = spec(user, &script);
        without_outputs["files_out"] = json!([]);
        cluster.submit(0, without_outputs).await;
        wait_for_one(&sleep, seconds(60)).await;

        cluster.kill(0).await;
        cluster.restart(&[0]).await;
        assert_eq!(cluster.ended(0, &id).await["state"], "succeeded");
        assert_eq!(fetch(&cluster, &[&id], "weights").await.0, "saved");
        wait_until_nothing_is_left(&cluster, &docker).await;
    }
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn stop_signal_of_the_image_interrupts_a_job_only_in_a_stop() {
    let Some(mut docker) = Docker::start() else { return };
    docker.ask(&["create", "--name", "base", "--stop-signal", "SIGUSR1", IMAGE, "true"]).unwrap();
    docker.ask(&["commit", "base", IMAGE]).unwrap();
    let cluster = Cluster::with(1, |_| format!("--docker {}", docker.host())).await;
    for (action, attempts) in [("kill", 1), ("stop", 2), ("restart of the daemon", 2)] {
        let sleep = long_sleep();
        let script =
            format!("write a b; [ $FLOCKWORK_ATTEMPT = 1 ] || exit 0; trap 'exit 0' USR1; sleep {sleep} & wait");
        let id = cluster.submit(0, spec("root", &script)).await;
        wait_for_one(&sleep, seconds(60)).await;
        cluster.runs_on(0, &id).await;
        let container = &docker.containers()[0];
        match action {
            "kill" => drop(docker.ask(&["kill", "--signal", "USR1", container]).unwrap()),
            "stop" => drop(docker.ask(&["stop", container]).unwrap()),
            _ => {
                docker.stop();
                docker.restart();
            }
        }
        let job = cluster.ended(0, &id).await;
        assert_eq!(job["state"], "succeeded", "{action}: {job}");
        assert_eq!(job["attempts"].as_array().unwrap().len().min(2), attempts, "{action}: {job}");
    }
}
