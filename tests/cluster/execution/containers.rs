//! Tests of jobs that run as containers: they must behave and end like process jobs.

use serde_json::{Value, json};
use tokio::time::Instant;

use crate::cluster::{Cluster, last_attempt};
use crate::docker::{Docker, IMAGE};
use crate::processes::{long_sleep, sleepers, wait_for_one, wait_until_gone};
use crate::{eventually, seconds};

/// Starts a cluster whose nodes all use this Docker daemon.
async fn cluster_with(docker: &Docker, nodes: usize) -> Cluster {
    Cluster::with(nodes, |_| format!("--slots 8 --docker {}", docker.host())).await
}

/// Returns the spec of a job that runs a shell script in a container.
fn container_spec(script: &str) -> Value {
    json!({"driver": "container", "image": IMAGE, "pull": "never", "command": ["sh", "-c", script]})
}

/// Adds fields to a spec.
fn with(mut spec: Value, more: Value) -> Value {
    spec.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    spec
}

/// Waits until all containers of the nodes have been removed.
async fn wait_until_no_containers(docker: &Docker) {
    eventually("no container is left", seconds(30), async || {
        let left = docker.containers();
        if left.is_empty() { Ok(()) } else { Err(format!("{left:?}")) }
    })
    .await;
}

#[tokio::test]
async fn container_job_has_the_features_of_a_process_job() {
    let Some(docker) = Docker::start() else { return };
    let cluster = cluster_with(&docker, 1).await;
    // The script uses the job's environment, input and temporary directory, its outputs, its result and the pod API.
    let script = "echo $GREETING from $(id -un) in $(pwd), attempt $FLOCKWORK_ATTEMPT; cat; echo complaint >&2
                  echo mine > $FLOCKWORK_TMPDIR/file && cat $FLOCKWORK_TMPDIR/file
                  post() { wget -q -O - --header \"Authorization: Bearer $FLOCKWORK_POD_TOKEN\" --post-data \"$2\" \\
                           \"$FLOCKWORK_POD_URL?kind=$1\" > /dev/null; }
                  post progress '{\"fraction\": 0.5, \"message\": \"half\"}' || exit 98
                  echo -n 42 > $FLOCKWORK_RESULT_FILE; exit 7";
    let more = json!({"env": {"GREETING": "hello"}, "user": "guest", "cwd": "/home", "stdin": "given\n"});
    let id = cluster.submit(0, with(container_spec(script), more)).await;
    let job = cluster.ended(0, &id).await;
    assert_eq!(
        (&job["state"], &job["exit_code"], &job["signal"]),
        (&json!("failed"), &json!(7), &Value::Null),
        "{job}"
    );
    assert_eq!(cluster.output(0, &id).await, "hello from guest in /home, attempt 1\ngiven\nmine\n");
    let complaint = cluster.flockwork(&[0], &["logs", "--stream", "stderr", &id]).await;
    assert_eq!(complaint.err, "complaint\n", "{complaint:?}");
    assert_eq!((&job["progress"]["message"], &job["result"]), (&json!("half"), &json!("42")), "{job}");

    // `flockwork run`, a program that does not exist in the image, and a long output.
    let ran = cluster.flockwork(&[0], &["run", "--driver", "container", "--image", IMAGE, "--", "echo", "hi"]).await;
    assert_eq!((ran.code, ran.out.as_str()), (Some(0), "hi\n"), "{ran:?}");
    let absent = cluster.submit(0, with(container_spec(""), json!({"command": ["no-such-program"]}))).await;
    assert_eq!(cluster.ended(0, &absent).await["exit_code"], 127);
    let much =
        cluster.submit(0, container_spec("i=0; while [ $i -lt 20000 ]; do echo line $i; i=$((i+1)); done")).await;
    assert_eq!(cluster.ended(0, &much).await["state"], "succeeded");
    let lines: String = (0..20_000).map(|number| format!("line {number}\n")).collect();
    assert_eq!(cluster.output(0, &much).await, lines);
    wait_until_no_containers(&docker).await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn container_timeout_cancel_signal_and_memory_limit_work() {
    let Some(docker) = Docker::start() else { return };
    let cluster = cluster_with(&docker, 1).await;

    let polite = container_spec("trap 'echo saved; exit 3' TERM; echo ready; while :; do sleep 0.1; done");
    let id = cluster.submit(0, with(polite, json!({"timeout": "1s"}))).await;
    let job = cluster.ended(0, &id).await;
    assert_eq!((&job["state"], &job["attempts"][0]["phase"]), (&json!("failed"), &json!("failed")), "{job}");
    assert!(job["attempts"][0]["reason"].as_str().unwrap_or_default().contains("time"), "{job}");
    assert_eq!(cluster.output(0, &id).await, "ready\nsaved\n");

    let (sleep, begun) = (long_sleep(), Instant::now());
    let deaf = container_spec(&format!("trap '' TERM; setsid sleep {sleep} & while :; do sleep 1; done"));
    let id = cluster.submit(0, deaf).await;
    wait_for_one(&sleep, seconds(30)).await;
    cluster.cancel(0, &id, "enough").await;
    assert_eq!(cluster.ended(0, &id).await["state"], "cancelled");
    eventually("the attempt ends", seconds(30), async || {
        let job = cluster.job(0, &id).await;
        if job["attempts"][0]["phase"] == "stopped" { Ok(()) } else { Err(job.to_string()) }
    })
    .await;
    assert!(begun.elapsed() > seconds(5), "SIGTERM and the grace period must come before SIGKILL");
    assert!(sleepers(&sleep).is_empty(), "a process in its own session must end, too");

    let id = cluster.submit(0, container_spec("kill -USR1 $$; sleep 60")).await;
    let job = cluster.ended(0, &id).await;
    assert_eq!(job["signal"], 10, "{job}");

    // `tail` doubles its buffer until it reaches the memory limit.
    let id = cluster.submit(0, with(container_spec("tail -c 1000000000 /dev/zero"), json!({"memory": "24MiB"}))).await;
    let job = cluster.ended(0, &id).await;
    assert_eq!((&job["state"], &job["signal"]), (&json!("failed"), &json!(9)), "{job}");
    let reason = job["attempts"][0]["reason"].as_str().unwrap_or_default();
    assert!(reason.contains("out of memory") && reason.contains("24MiB"), "{job}");

    let pipeline = container_spec("tail -c 1000000000 /dev/zero | wc -c");
    let id = cluster.submit(0, with(pipeline, json!({"memory": "24MiB"}))).await;
    let job = cluster.ended(0, &id).await;
    assert!(job["state"] == "failed" && job["reason"].to_string().contains("out of memory"), "{job}");
    wait_until_no_containers(&docker).await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn shared_memory_of_a_container_is_as_large_as_its_memory_limit() {
    let Some(docker) = Docker::start() else { return };
    let cluster = cluster_with(&docker, 1).await;
    let id = cluster
        .submit(0, with(container_spec("busybox grep /dev/shm /proc/mounts"), json!({"memory": "200MiB"})))
        .await;
    cluster.ended(0, &id).await;
    let mount = cluster.output(0, &id).await;
    assert!(mount.contains("size=204800k"), "{mount}");
    let id = cluster.submit(0, container_spec("busybox dd if=/dev/zero of=/dev/shm/batch bs=1M count=80")).await;
    assert_eq!(cluster.ended(0, &id).await["state"], "succeeded");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn job_with_an_unavailable_image_fails_with_a_reason() {
    let Some(docker) = Docker::start() else { return };
    let cluster = cluster_with(&docker, 1).await;
    for (image, pull, expected) in [
        ("nowhere:1", "never", "pull policy is `never`"),
        // No registry listens at this address.
        ("127.0.0.1:9/nowhere", "missing", "cannot be pulled"),
        ("127.0.0.1:9/nowhere:2", "always", "cannot be pulled"),
    ] {
        let spec = json!({"driver": "container", "image": image, "pull": pull, "command": ["true"]});
        let id = cluster.submit(0, spec).await;
        let job = cluster.ended(0, &id).await;
        assert_eq!((&job["state"], &job["exit_code"]), (&json!("failed"), &json!(125)), "{job}");
        let reason = job["attempts"][0]["reason"].as_str().unwrap_or_default();
        assert!(reason.contains(expected) && reason.contains(image), "{job}");
    }
    wait_until_no_containers(&docker).await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn containers_end_with_their_node_and_the_next_attempt_uses_the_checkpoint() {
    let Some(docker) = Docker::start() else { return };
    let mut cluster = cluster_with(&docker, 2).await;
    let sleep = long_sleep();
    let script = format!(
        "if [ -e $FLOCKWORK_CHECKPOINT_FILE ]; then cat $FLOCKWORK_CHECKPOINT_FILE; exit 0; fi
         wget -q -O - --header \"Authorization: Bearer $FLOCKWORK_POD_TOKEN\" --post-data 'work so far' \\
              \"$FLOCKWORK_POD_URL?kind=checkpoint\" > /dev/null || exit 98
         env -i setsid sleep {sleep} & exec env -i sleep {sleep}"
    );
    let id = cluster.submit(0, container_spec(&script)).await;
    let place = cluster.runs_on(0, &id).await;
    eventually("both processes of the first attempt sleep", seconds(30), async || {
        let count = sleepers(&sleep).len();
        if count == 2 { Ok(()) } else { Err(format!("{count} sleep")) }
    })
    .await;
    assert_eq!(docker.containers().len(), 1);
    // The guard must end the container's processes, although they have removed the pod marker from their environment.
    cluster.kill(place).await;
    wait_until_gone(&sleep, seconds(15)).await;
    let via = 1 - place;
    let job = cluster.ended(via, &id).await;
    assert_eq!((&job["state"], &last_attempt(&job)["number"]), (&json!("succeeded"), &json!(2)), "{job}");
    assert_eq!(cluster.output(via, &id).await, "work so far");
    wait_until_no_containers(&docker).await;

    // Without a guard, the next start of the node must end the container.
    cluster.restart(&[place]).await;
    cluster.agree().await;
    let sleep = long_sleep();
    let id = cluster.submit(via, container_spec(&format!("[ $FLOCKWORK_ATTEMPT = 1 ] && exec sleep {sleep}"))).await;
    let place = cluster.runs_on(via, &id).await;
    wait_for_one(&sleep, seconds(30)).await;
    cluster.kill_with_its_guard(place).await;
    assert_eq!(sleepers(&sleep).len(), 1, "without its guard and its node, the container must keep running");
    cluster.restart(&[place]).await;
    wait_until_gone(&sleep, seconds(15)).await;
    cluster.ended(place, &id).await;
    wait_until_no_containers(&docker).await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn exclusive_container_of_a_frozen_node_ends() {
    let Some(docker) = Docker::start() else { return };
    let mut cluster = cluster_with(&docker, 1).await;
    let sleep = long_sleep();
    let spec = container_spec(&format!("[ $FLOCKWORK_ATTEMPT = 1 ] && exec sleep {sleep}; exit 0"));
    let id = cluster.submit(0, with(spec, json!({"on_partition": "pause"}))).await;
    wait_for_one(&sleep, seconds(30)).await;
    cluster.freeze(0);
    wait_until_gone(&sleep, seconds(10)).await;
    cluster.resume(0);
    let job = cluster.ended(0, &id).await;
    assert_eq!((&job["state"], &job["attempts"][0]["phase"]), (&json!("succeeded"), &json!("returned")), "{job}");
    wait_until_no_containers(&docker).await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn node_without_docker_gets_no_container_jobs() {
    let cluster = Cluster::with(1, |_| "--slots 8 --docker off".to_owned()).await;
    let (_, nodes) = cluster.get(0, "/v1/nodes").await;
    assert_eq!(nodes["nodes"][0]["drivers"], json!(["process"]), "{nodes}");
    let id = cluster.submit(0, container_spec("true")).await;
    let explained = cluster.flockwork(&[0], &["explain", &id]).await;
    assert!(explained.out.contains("has no container driver"), "{explained:?}");
    assert_eq!(cluster.job(0, &id).await["state"], "pending");
    cluster.cancel(0, &id, "in vain").await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn docker_daemon_restart_costs_at_most_one_attempt() {
    let Some(mut docker) = Docker::start() else { return };
    docker.crash();
    let cluster = cluster_with(&docker, 1).await;
    let sleep = long_sleep();
    let script = format!("[ $FLOCKWORK_ATTEMPT = 1 ] || exit 0; sleep {sleep}");
    let id = cluster.submit(0, container_spec(&script)).await;
    assert_eq!(cluster.job(0, &id).await["state"], "pending");
    docker.restart();
    cluster.runs_on(0, &id).await;
    wait_for_one(&sleep, seconds(10)).await;
    docker.crash();
    docker.restart();
    let job = cluster.ended(0, &id).await;
    assert_eq!(job["state"], "succeeded", "{job}");
    assert_eq!(job["attempts"][0]["phase"], "returned", "{job}");
    assert!(sleepers(&sleep).is_empty());
    wait_until_no_containers(&docker).await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn health_check_of_an_image_is_turned_off() {
    let Some(docker) = Docker::start() else { return };
    let cluster = cluster_with(&docker, 1).await;
    let sleep = long_sleep();
    cluster.submit(0, container_spec(&format!("exec sleep {sleep}"))).await;
    wait_for_one(&sleep, seconds(30)).await;
    let id = docker.ask(&["ps", "--quiet"]).unwrap();
    let check = docker.ask(&["inspect", "--format", "{{.Config.Healthcheck.Test}}", id.trim()]).unwrap();
    assert_eq!(check.trim(), "[NONE]");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn leftover_container_cannot_keep_the_port_of_its_node() {
    let Some(docker) = Docker::start() else { return };
    let mut cluster = cluster_with(&docker, 1).await;
    for address in [cluster.node(0).http_addr().to_owned(), cluster.node(0).cluster_addr().to_owned()] {
        let take_port = format!("until busybox httpd -f -p {address}; do sleep 0.05; done");
        let id = cluster.submit(0, with(container_spec(&take_port), json!({"lost_limit": 0}))).await;
        cluster.runs_on(0, &id).await;
        cluster.kill_with_its_guard(0).await;
        eventually("the container has the port", seconds(10), async || {
            std::net::TcpStream::connect(&address).map(drop).map_err(|error| error.to_string())
        })
        .await;
        cluster.restart(&[0]).await;
        wait_until_no_containers(&docker).await;
    }
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn isolated_container_gets_the_rules_for_system_calls() {
    let Some(docker) = Docker::start() else { return };
    let cluster = cluster_with(&docker, 1).await;
    let sleep = long_sleep();
    let script = format!("busybox unshare --user true || exec sleep {sleep}");
    cluster.submit(0, with(container_spec(&script), json!({"user": "isolated"}))).await;
    wait_for_one(&sleep, seconds(30)).await;
    // If the test tried two processes that trace each other, a failure would leave them until the machine restarts.
    let id = docker.ask(&["ps", "--quiet"]).unwrap();
    let options = docker.ask(&["inspect", "--format", "{{.HostConfig.SecurityOpt}}", id.trim()]).unwrap();
    assert!(options.contains("ptrace"), "{options}");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn volume_that_docker_cannot_delete_is_deleted() {
    let Some(docker) = Docker::start() else { return };
    docker.ask(&["import", "--change", "VOLUME /tmp", docker.path("image.tar").to_str().unwrap(), "volume:1"]).unwrap();
    docker.limit_open_files(200);
    let cluster = cluster_with(&docker, 1).await;
    let script = format!("busybox mkdir -p /tmp/{}", "d/".repeat(500));
    let id = cluster.submit(0, with(container_spec(&script), json!({"image": "volume:1", "user": "isolated"}))).await;
    assert_eq!(cluster.ended(0, &id).await["state"], "succeeded");
    wait_until_no_containers(&docker).await;
    let mut volumes = std::fs::read_dir(docker.path("data/volumes")).unwrap().flatten();
    assert!(volumes.all(|volume| !volume.path().is_dir()));
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn containers_are_the_ranks_of_a_round() {
    let Some(docker) = Docker::start() else { return };
    let cluster = cluster_with(&docker, 2).await;
    let script = "echo $FLOCKWORK_RANK of $PET_NNODES at $MASTER_ADDR: $(cat $FLOCKWORK_HOSTFILE)";
    let id = cluster.submit(0, with(container_spec(script), json!({"nodes": 2}))).await;
    let job = cluster.ended(0, &id).await;
    assert_eq!(job["state"], "succeeded", "{job}");
    let expected = [0, 1].map(|rank| format!("[{rank}] {rank} of 2 at 127.0.0.1: 127.0.0.1 slots=2"));
    assert_eq!(crate::jobs::rounds::sorted(&cluster.output(0, &id).await), expected);
    wait_until_no_containers(&docker).await;
}
