//! Tests of jobs whose threads get so little processor time that they could block others.

use std::path::Path;
use std::process::{Child, Command, Stdio};

use flockwork_io::machine::OwnGroups;
use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::docker::{Docker, IMAGE};
use crate::processes::{long_sleep, sleepers, wait_for_one};
use crate::skip::skip;
use crate::{eventually, seconds};

/// C source of a program that stays blocked in the kernel until its input ends, like one that waits for a lock.
const BLOCKED_PROGRAM: &str = "#include <unistd.h>\nint main(void) { char c; if (!vfork()) _exit(read(0, &c, 1)); }";

fn start_blocked_program(dir: &Path) -> Child {
    let (source, program) = (dir.join("blocked.c"), dir.join("blocked"));
    std::fs::write(&source, BLOCKED_PROGRAM).unwrap();
    assert!(Command::new("cc").arg(&source).arg("-o").arg(&program).status().unwrap().success());
    Command::new(program).stdin(Stdio::piped()).spawn().unwrap()
}

/// Runs 100 busy processes on a tenth of a processor, and expects that the node pauses and resumes them.
async fn assert_paused_and_resumed(cluster: &Cluster, mut spec: Value) {
    let (_, nodes) = cluster.get(0, "/v1/nodes").await;
    let can_pause = rustix::process::geteuid().is_root() && OwnGroups::of_this_process().unified.is_some();
    if !can_pause || nodes["nodes"][0]["labels"]["limits"] != "enforced" {
        return skip("this needs root, and control groups of version 2");
    }
    let sleep = long_sleep();
    let script =
        format!("sleep {sleep} & for n in {}; do (sleep 2; while :; do :; done) & done; wait", "x ".repeat(100));
    (spec["command"], spec["user"], spec["cpus"]) = (json!(["sh", "-c", script]), json!("isolated"), json!(0.1));
    let id = cluster.submit(0, spec).await;
    wait_for_one(&sleep, seconds(30)).await;
    let group = OwnGroups::of_process(&sleepers(&sleep)[0].to_string()).unified.unwrap();
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let mut blocked = start_blocked_program(dir.path());
    for expected in ["frozen 1", "frozen 0"] {
        eventually(expected, seconds(60), async || {
            let events = std::fs::read_to_string(group.join("cgroup.events")).unwrap();
            events.contains(expected).then_some(()).ok_or(events)
        })
        .await;
    }
    cluster.cancel(0, &id, "").await;
    assert_eq!(cluster.ended(0, &id).await["state"], "cancelled");
    blocked.wait().unwrap();
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn starving_job_is_paused_briefly_while_another_program_is_blocked() {
    assert_paused_and_resumed(&Cluster::of(1).await, json!({})).await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn starving_container_is_paused_briefly_while_another_program_is_blocked() {
    let Some(docker) = Docker::start() else { return };
    let cluster = Cluster::with(1, |_| format!("--docker {}", docker.host())).await;
    assert_paused_and_resumed(&cluster, json!({"driver": "container", "image": IMAGE, "pull": "never"})).await;
}
